//! Implements the repeated operations: registrations, lookups, and their equivalents in etcd.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Deserialize;

use crate::clients::etcd::Client;
use crate::clients::http::{Connection, fetch_once, get_request};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::{Outcome, Worker};
use crate::targets::Target;

/// Appended to the path of a lookup that needs no barrier.
pub(super) const STALE_PARAM: &str = "&consistency=stale";

/// Returns the name of a topic, which all nsqds have.
pub(super) fn topic_name(number: usize) -> String {
    format!("topic-{number:05}")
}

/// Returns the name of a channel, which all topics have.
pub(super) fn channel_name(number: usize) -> String {
    format!("channel-{number}")
}

/// Returns the path of a default lookup.
pub(super) fn lookup_path(topic: &str) -> String {
    format!("/lookup?topic={topic}")
}

/// Returns the paths that look up the first `topics` topics. `consistency` is empty or [`STALE_PARAM`].
pub(super) fn lookup_paths(topics: usize, consistency: &str) -> Vec<String> {
    (0..topics)
        .map(|number| lookup_path(&topic_name(number)) + consistency)
        .collect()
}

/// The used fields of /lookup.
#[derive(Default, Deserialize)]
struct LookupResponse {
    producers: Vec<Producer>,
}

#[derive(Deserialize)]
struct Producer {
    tcp_port: u16,
}

/// Returns the TCP ports of the nsqds that a member lists for a topic. Like a consumer, finds none if the lookup fails.
pub(super) async fn listed_ports(member: SocketAddr, topic: &str) -> Vec<u16> {
    let (_, body) = fetch_once(member, &lookup_path(topic))
        .await
        .unwrap_or_default();
    let response: LookupResponse = serde_json::from_slice(&body).unwrap_or_default();
    response
        .producers
        .iter()
        .map(|producer| producer.tcp_port)
        .collect()
}

/// Registers a new topic with a channel in each operation.
#[derive(Debug)]
pub(super) struct RegisterWorker {
    session: Session,
    name: String,
    next: usize,
}

impl RegisterWorker {
    pub(super) fn new(session: Session, name: String) -> Self {
        RegisterWorker {
            session,
            name,
            next: 0,
        }
    }
}

impl Worker for RegisterWorker {
    async fn run_operation(&mut self) -> Result<Outcome> {
        let (name, number) = (&self.name, self.next);
        self.next += 1;
        let line = format!("REGISTER {name}-{number:06} channel");
        self.session.command(&line).await
    }
}

/// Sends lookups one by one.
#[derive(Debug)]
pub(super) struct LookupWorker {
    connection: Connection,
    requests: Arc<[Box<[u8]>]>,
    next: usize,
    /// Whether stale responses count as successes.
    accepts_stale: bool,
    /// What the workers that were opened together have printed.
    reported: Arc<Mutex<BTreeSet<String>>>,
}

impl LookupWorker {
    /// Opens connections that each cycle through the paths, starting at different ones. Stale responses count as
    /// successes if the paths request them.
    pub(super) async fn open(
        address: SocketAddr,
        connections: usize,
        paths: &[String],
    ) -> Result<Vec<Self>> {
        let requests: Arc<[Box<[u8]>]> =
            paths.iter().map(|path| get_request(path).into()).collect();
        let accepts_stale = paths.iter().all(|path| path.ends_with(STALE_PARAM));
        let reported = Arc::default();
        let mut workers = Vec::new();
        for number in 0..connections {
            workers.push(LookupWorker {
                connection: Connection::open(address).await?,
                requests: requests.clone(),
                next: number * requests.len() / connections,
                accepts_stale,
                reported: Arc::clone(&reported),
            });
        }
        Ok(workers)
    }

    /// Opens connections to all lookupds, in an order that sends consecutive lookups of a schedule to different ones.
    pub(super) async fn open_at_all(
        target: &Target,
        connections: usize,
        paths: &[String],
    ) -> Result<Vec<Self>> {
        let mut workers = Vec::new();
        for _ in 0..connections {
            for member in &target.members {
                workers.extend(LookupWorker::open(member.http, 1, paths).await?);
            }
        }
        Ok(workers)
    }

    /// Looks up one topic repeatedly. Stale responses count as successes.
    pub(super) async fn one_topic(address: SocketAddr, topic: &str, stale: bool) -> Result<Self> {
        let consistency = if stale { STALE_PARAM } else { "" };
        let request = get_request(&(lookup_path(topic) + consistency));
        Ok(LookupWorker {
            connection: Connection::open(address).await?,
            requests: Arc::new([request.into()]),
            next: 0,
            accepts_stale: true,
            reported: Arc::default(),
        })
    }

    /// Prints why a lookup does not count as a success, unless that reason was printed before.
    pub(super) fn report(&self, reason: String) {
        let mut reported = self.reported.lock();
        if !reported.contains(&reason) {
            eprintln!("  a lookup did not succeed: {reason}");
            reported.insert(reason);
        }
    }
}

impl Worker for LookupWorker {
    async fn run_operation(&mut self) -> Result<Outcome> {
        let request = &self.requests[self.next];
        self.next = (self.next + 1) % self.requests.len();
        let response = self.connection.send(request).await?;
        match (response.status, response.body_length) {
            (200, 1..) if !response.is_stale || self.accepts_stale => Ok(Outcome::Ok),
            (200, 1..) | (503, _) => {
                self.report(response.reason());
                Ok(Outcome::Refused)
            }
            (status, length) => {
                let request = String::from_utf8_lossy(request);
                let line = request.lines().next().unwrap_or_default();
                let what = format!("status {status} with {length} bytes to {line}");
                Err(Error::UnexpectedResponse(what))
            }
        }
    }
}

/// Limit of connections; more clients share them, like etcd clients within a process.
const MAX_ETCD_CONNECTIONS: usize = 64;

/// Connects `count` clients, spread over the members starting at `first`.
pub(super) async fn etcd_clients(
    target: &Target,
    count: usize,
    first: usize,
) -> Result<Vec<Client>> {
    let mut connections = Vec::new();
    for number in 0..count.min(MAX_ETCD_CONNECTIONS) {
        let address = target.member_for(first + number).http;
        connections.push(Client::connect(address).await?);
    }
    Ok(connections.iter().cycle().take(count).cloned().collect())
}

/// Puts new keys that resemble registrations.
pub(super) struct EtcdPutWorker {
    client: Client,
    name: String,
    next: usize,
}

impl EtcdPutWorker {
    pub(super) fn new(client: Client, name: String) -> Self {
        EtcdPutWorker {
            client,
            name,
            next: 0,
        }
    }

    /// Returns the key with this number.
    pub(super) fn key(&self, number: usize) -> String {
        format!("/registrations/{}-{number:06}/channel", self.name)
    }
}

impl Worker for EtcdPutWorker {
    async fn run_operation(&mut self) -> Result<Outcome> {
        let key = self.key(self.next);
        self.next += 1;
        self.client.put(key, ETCD_VALUE.into()).await?;
        Ok(Outcome::Ok)
    }
}

/// About the size of an nsqd's description.
const ETCD_VALUE: &str =
    r#"{"broadcast_address":"nsqd-0.example.org","tcp_port":4150,"http_port":4151}"#;

/// Gets one key with a linearizable read.
pub(super) struct EtcdGetWorker {
    pub(super) client: Client,
    pub(super) key: String,
}

impl Worker for EtcdGetWorker {
    async fn run_operation(&mut self) -> Result<Outcome> {
        let found = self.client.contains_key(self.key.clone()).await?;
        Ok(if found { Outcome::Ok } else { Outcome::Refused })
    }
}
