//! Implements the repeated operations: registrations, lookups, and their equivalents in etcd.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::clients::etcd::Client;
use crate::clients::http::{Connection, get};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::{Done, Worker};
use crate::targets::Target;

/// Appended to the path of a lookup that needs no barrier.
pub(super) const STALE: &str = "&consistency=stale";

/// Returns the name of a topic, which all nsqds have.
pub(super) fn topic(number: usize) -> String {
    format!("topic-{number:05}")
}

/// Returns the path of a default lookup.
pub(super) fn lookup_path(topic: &str) -> String {
    format!("/lookup?topic={topic}")
}

/// Registers a new topic with a channel in each operation.
#[derive(Debug)]
pub(super) struct Registering {
    session: Session,
    name: String,
    next: usize,
}

impl Registering {
    pub(super) fn new(session: Session, name: String) -> Self {
        let next = 0;
        Registering {
            session,
            name,
            next,
        }
    }
}

impl Worker for Registering {
    async fn operate(&mut self) -> Result<Done> {
        let (name, number) = (&self.name, self.next);
        self.next += 1;
        let line = format!("REGISTER {name}-{number:06} channel");
        self.session.command(&line).await
    }
}

/// Sends lookups one by one.
#[derive(Debug)]
pub(super) struct Asking {
    connection: Connection,
    requests: Arc<[Box<[u8]>]>,
    next: usize,
    /// Whether stale responses count as successes.
    stale: bool,
}

impl Asking {
    /// Opens connections that each cycle through the paths, starting at different ones.
    pub(super) async fn open(
        address: SocketAddr,
        connections: usize,
        paths: impl Iterator<Item = String>,
        stale: bool,
    ) -> Result<Vec<Self>> {
        let requests: Arc<[Box<[u8]>]> = paths.map(|path| get(&path).into()).collect();
        let mut workers = Vec::new();
        for number in 0..connections {
            workers.push(Asking {
                connection: Connection::open(address).await?,
                requests: requests.clone(),
                next: number * requests.len() / connections,
                stale,
            });
        }
        Ok(workers)
    }

    /// Looks up one topic repeatedly. Stale responses count as successes.
    pub(super) async fn one_topic(address: SocketAddr, topic: &str, stale: bool) -> Result<Self> {
        let consistency = if stale { STALE } else { "" };
        let request = get(&(lookup_path(topic) + consistency));
        Ok(Asking {
            connection: Connection::open(address).await?,
            requests: Arc::new([request.into()]),
            next: 0,
            stale: true,
        })
    }
}

impl Worker for Asking {
    async fn operate(&mut self) -> Result<Done> {
        let request = &self.requests[self.next];
        self.next = (self.next + 1) % self.requests.len();
        let response = self.connection.send(request).await?;
        match (response.status(), response.body_length()) {
            (200, 1..) if response.is_stale() && !self.stale => Ok(Done::Refused),
            (200, 1..) => Ok(Done::Ok),
            (503, _) => Ok(Done::Refused),
            (status, length) => Err(Error::Answer(format!(
                "status {status} with {length} bytes to {}",
                String::from_utf8_lossy(request)
                    .lines()
                    .next()
                    .unwrap_or_default()
            ))),
        }
    }
}

/// Limit of connections; more clients share them, like etcd clients within a process.
const MOST_CONNECTIONS: usize = 64;

/// Connects `count` clients, spread over the members starting at `first`.
pub(super) async fn etcd_clients(
    target: &Target,
    count: usize,
    first: usize,
) -> Result<Vec<Client>> {
    let mut connections = Vec::new();
    for number in 0..count.min(MOST_CONNECTIONS) {
        let address = target.member_for(first + number).http;
        connections.push(Client::open(address).await?);
    }
    Ok(connections.iter().cycle().take(count).cloned().collect())
}

/// Puts new keys that resemble registrations.
pub(super) struct Putter {
    client: Client,
    name: String,
    next: usize,
}

impl Putter {
    pub(super) fn new(client: Client, name: String) -> Self {
        Putter {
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

impl Worker for Putter {
    async fn operate(&mut self) -> Result<Done> {
        let key = self.key(self.next);
        self.next += 1;
        self.client.put(key, VALUE.into()).await.map(|()| Done::Ok)
    }
}

/// About the size of an nsqd's description.
const VALUE: &str =
    r#"{"broadcast_address":"nsqd-0.example.org","tcp_port":4150,"http_port":4151}"#;

/// Gets one key with a linearizable read.
pub(super) struct Getter {
    pub(super) client: Client,
    pub(super) key: String,
}

impl Worker for Getter {
    async fn operate(&mut self) -> Result<Done> {
        let found = self.client.has(self.key.clone()).await?;
        Ok(if found { Done::Ok } else { Done::Refused })
    }
}
