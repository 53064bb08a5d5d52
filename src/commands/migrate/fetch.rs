//! Reads everything that the two sides of a migration list: an nsqlookupd, or a cluster at any member that answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hyper::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::api::{Channels, ErrorMessage, ListedNsqd, Nodes, Topics};
use crate::commands::address::Address;
use crate::commands::credentials::{Https, authorization};
use crate::commands::endpoints::Target;
use crate::commands::http_client::{Answer, HttpClient, NoAnswer, each};
use crate::commands::migrate::Registries;
use crate::commands::migrate::inventory::{Inventory, Listing, NsqdAddress, TopicContents};
use crate::commands::output::note;
use crate::error::Failed;
use crate::nsqd::protocol::is_valid_name;

/// The contents of running nsqlookupds and of a cluster.
pub(super) struct Sides {
    /// Each nsqlookupd, by its address.
    pub(super) each: Vec<(String, Inventory)>,
    /// The nsqlookupds together.
    pub(super) there: Inventory,
    /// The cluster.
    pub(super) here: Inventory,
    /// The cluster, to write to.
    pub(super) cluster: Lookupd,
}

impl Sides {
    /// Reads both.
    pub(super) async fn read(registries: Registries) -> Result<Sides, Failed> {
        let https = &registries.https;
        let token = authorization(registries.token_file.as_deref())?;
        let cluster = cluster(registries.to, https, token).await?;
        // The nsqlookupds must not learn the cluster's token.
        let token = match registries.from_token_file.as_deref() {
            Some(file) => authorization(Some(file))?,
            None => None,
        };
        let role = Role::Source {
            stale: registries.stale,
        };
        let sources = registries.from.into_iter().map(|address| {
            let name = address.to_string();
            Ok((
                name,
                Lookupd::new(role, vec![address], https, token.clone())?,
            ))
        });
        let sources = sources.collect::<Result<Vec<_>, Failed>>()?;
        // Reading can take long; a wrong address should show at once.
        for registry in sources.iter().map(|(_, source)| source).chain([&cluster]) {
            registry.ping().await?;
        }
        let mut each = Vec::new();
        for (name, source) in sources {
            let inventory = inventory(&source, &name).await?;
            each.push((name, inventory));
        }
        let here = inventory(&cluster, "the cluster").await?;
        Ok(Sides {
            there: Inventory::union(each.iter().map(|(_, inventory)| inventory)),
            each,
            here,
            cluster,
        })
    }
}

/// Reads these nsqlookupds together, or else the cluster.
pub(super) async fn all(target: &Target, from: &[Address]) -> Result<Inventory, Failed> {
    if from.is_empty() {
        let token = authorization(target.token_file.as_deref())?;
        let endpoints = target.endpoints.clone();
        let cluster = Lookupd::new(Role::Target, endpoints, &target.https, token)?;
        return inventory(&cluster, "the cluster").await;
    }
    let mut each = Vec::new();
    for address in from {
        let role = Role::Source { stale: false };
        // The nsqlookupds must not learn the cluster's token.
        let source = Lookupd::new(role, vec![address.clone()], &target.https, None)?;
        each.push(inventory(&source, &address.to_string()).await?);
    }
    Ok(Inventory::union(&each))
}

/// Where a member listens by default.
const HERE: &str = "http://127.0.0.1:4161";

/// The named cluster, or the member on this machine. An nsqlookupd that listens there instead is most
/// likely one of the sources: nothing would differ.
async fn cluster(
    named: Option<Vec<Address>>,
    https: &Https,
    token: Option<HeaderValue>,
) -> Result<Lookupd, Failed> {
    if let Some(named) = named {
        return Lookupd::new(Role::Target, named, https, token);
    }
    let here = Address::parse(HERE).map_err(Failed::other)?;
    let cluster = Lookupd::new(Role::Target, vec![here], https, token)?;
    cluster.ping().await?;
    if !cluster.is_raftlookupd().await {
        let what = format!("{HERE} is not a raftlookupd; name a member with --to");
        return Err(Failed::other(what));
    }
    Ok(cluster)
}

/// The longest list of topics, or of producers with their topics, in bytes.
const LONGEST_LIST: usize = 64 << 20;

/// The longest list of one topic's channels, in bytes: more than 100,000 channels.
const LONGEST_CHANNELS: usize = 8 << 20;

/// The most topics and channels of one registry. All of them are held in memory.
const MOST_NAMES: usize = 5_000_000;

/// How many invalid names are shown, and how much of each, in characters.
const ODD_NAMES: (usize, usize) = (10, 64);

/// Invalid names, which are skipped.
#[derive(Default)]
struct Odd {
    count: usize,
    shown: Vec<String>,
}

/// Reads everything that the registry lists; notes call it `name`.
pub(super) async fn inventory(registry: &Lookupd, name: &str) -> Result<Inventory, Failed> {
    // Producers first: the lists that are read later contain whatever they have registered.
    let nodes: Nodes = registry.get("/nodes", &[], LONGEST_LIST).await?;
    let Topics { topics } = registry.get("/topics", &[], LONGEST_LIST).await?;
    let mut odd = Odd::default();
    let topics: BTreeSet<String> = odd.without(topics).into_iter().collect();

    let mut inventory = Inventory::default();
    let mut names = topics.len();
    let mut progress = Progress::new(format!("reading {name}, topics"), topics.len());
    let read = |topic: String| {
        let registry = registry.clone();
        async move {
            let arguments = [("topic", topic.as_str())];
            let read: Channels = registry
                .get("/channels", &arguments, LONGEST_CHANNELS)
                .await?;
            Ok((topic, read.channels))
        }
    };
    each(topics, read, |(topic, channels)| {
        let channels = odd.without(channels);
        names += channels.len();
        if names > MOST_NAMES {
            let what = format!("{name}: more than {MOST_NAMES} topics and channels");
            return Err(Failed::other(what));
        }
        let read = TopicContents {
            channels: channels.into_iter().collect(),
            ..TopicContents::default()
        };
        inventory.topics.insert(topic, read);
        progress.step();
        Ok(())
    })
    .await?;
    for node in nodes.producers {
        inventory.list(node);
    }
    odd.note(name);
    Ok(inventory)
}

impl Inventory {
    /// Adds an nsqd to its topics. A topic that is not listed was deleted in between.
    fn list(&mut self, node: ListedNsqd) {
        for (number, name) in node.topics.iter().enumerate() {
            let Some(topic) = self.topics.get_mut(name) else {
                continue;
            };
            let producer = NsqdAddress {
                broadcast_address: node.producer.broadcast_address.clone(),
                tcp_port: node.producer.tcp_port,
            };
            let tombstoned = node.tombstones.get(number).copied().unwrap_or(false);
            let http_port = node.producer.http_port;
            topic.list(
                producer,
                Listing {
                    http_port,
                    tombstoned,
                },
            );
        }
    }
}

impl Odd {
    /// The valid names; the others are noted.
    fn without(&mut self, names: Vec<String>) -> Vec<String> {
        let (valid, odd): (Vec<String>, Vec<String>) = names
            .into_iter()
            .partition(|name| is_valid_name(name.as_bytes()));
        let (most, longest) = ODD_NAMES;
        self.count += odd.len();
        for name in odd.iter().take(most - self.shown.len().min(most)) {
            let start: String = name.chars().take(longest).collect();
            self.shown.push(format!("{start:?}"));
        }
        valid
    }

    fn note(&self, name: &str) {
        if self.count > 0 {
            let (count, shown) = (self.count, self.shown.join(", "));
            note(&format!(
                "{name}: skipped {count} invalid names, such as {shown}"
            ));
        }
    }
}

/// The time between two lines.
const INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one task.
pub(super) struct Progress {
    what: String,
    total: usize,
    done: usize,
    said: Instant,
}

impl Progress {
    pub(super) fn new(what: String, total: usize) -> Progress {
        Progress {
            what,
            total,
            done: 0,
            said: Instant::now(),
        }
    }

    /// Counts a finished step.
    pub(super) fn step(&mut self) {
        self.done += 1;
        if self.said.elapsed() >= INTERVAL {
            self.said = Instant::now();
            note(&format!("{}: {} of {}", self.what, self.done, self.total));
        }
    }
}

/// Deadline for connecting.
const CONNECT: Duration = Duration::from_secs(5);

/// Deadline for one response, its body included. /nodes of a large nsqlookupd takes long.
const ANSWER: Duration = Duration::from_secs(30);

/// How long a registry that has answered before may be unreachable or without a quorum. An election
/// and the restart of a member take much less.
const PATIENCE: Duration = Duration::from_secs(15);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(200);

/// The longest cluster status, in bytes.
const LONGEST_STATUS: usize = 1024 * 1024;

/// The longest body of an error that is read, in bytes.
const LONGEST_ERROR: usize = 4096;

/// How much of an error about a response is shown, in characters.
const LONGEST_REASON: usize = 200;

/// Follows the error of a source that has no quorum.
const STALE_ADVICE: &str =
    ": this member has no quorum, so its answers may be stale; --stale takes them";

/// What a registry is to a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Only read. `stale` also takes answers that no quorum has confirmed.
    Source { stale: bool },
    /// The cluster: what is missing there is decided by linearizable reads only.
    Target,
}

/// A client of one registry. Clones share its state.
#[derive(Debug, Clone)]
pub(super) struct Lookupd {
    role: Role,
    http: HttpClient,
    addresses: Arc<[Address]>,
    /// The address that answered last; it is tried first.
    current: Arc<AtomicUsize>,
    /// Whether it ever answered. If not, the address is more likely wrong than restarting.
    answered: Arc<AtomicBool>,
}

/// Why a request failed.
enum Failure {
    /// There was no response.
    NoAnswer(String),
    /// The registry cannot do it now, or does not know the outcome.
    NotNow(String),
    /// A retry would not help.
    Final(String),
}

impl Lookupd {
    /// A client of the registry at these addresses, which sends this token, if any.
    pub(super) fn new(
        role: Role,
        addresses: Vec<Address>,
        https: &Https,
        token: Option<HeaderValue>,
    ) -> Result<Lookupd, Failed> {
        let mut headers = HeaderMap::new();
        // Before 1.0, nsqlookupd answered in another form unless it was asked for this one.
        let form = HeaderValue::from_static("application/vnd.nsq; version=1.0");
        headers.insert(ACCEPT, form);
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        let tls = https.tls(&addresses).map_err(Failed::other)?;
        Ok(Lookupd {
            role,
            http: HttpClient::new(tls, CONNECT, headers),
            addresses: addresses.into(),
            current: Arc::default(),
            answered: Arc::default(),
        })
    }

    /// Checks that the registry answers.
    pub(super) async fn ping(&self) -> Result<(), Failed> {
        let answer = self.ask(&Method::GET, "/ping", &[], LONGEST_ERROR);
        answer.await.map(|_| ())
    }

    /// Whether it is a raftlookupd: only those have a cluster status.
    async fn is_raftlookupd(&self) -> bool {
        let status = self.ask(&Method::GET, "/cluster/status", &[], LONGEST_STATUS);
        status.await.is_ok()
    }

    /// Reads something; linearizable if it is a cluster, unless stale answers are allowed.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
        longest: usize,
    ) -> Result<T, Failed> {
        // nsqlookupd ignores it. Without it, a member without a quorum gives a stale answer.
        let consistency = match self.role {
            Role::Source { stale: true } => "stale",
            Role::Source { stale: false } | Role::Target => "linearizable",
        };
        let arguments = [arguments, &[("consistency", consistency)]].concat();
        let (url, body) = self.ask(&Method::GET, path, &arguments, longest).await?;
        serde_json::from_slice(&body).map_err(|error| {
            // It may quote the response.
            let reason: String = error.to_string().chars().take(LONGEST_REASON).collect();
            Failed::other(format!("{url} did not answer like an nsqlookupd: {reason}"))
        })
    }

    /// Sends an idempotent write.
    /// If it is not acknowledged in time, it may have happened.
    pub(super) async fn post(&self, path: &str, arguments: &[(&str, &str)]) -> Result<(), Failed> {
        let answer = self.ask(&Method::POST, path, arguments, LONGEST_ERROR);
        answer.await.map(|_| ())
    }

    async fn ask(
        &self,
        method: &Method,
        path: &str,
        arguments: &[(&str, &str)],
        longest: usize,
    ) -> Result<(String, Vec<u8>), Failed> {
        let started = Instant::now();
        loop {
            let mut reasons = Vec::new();
            let mut is_there = self.answered.load(Ordering::Relaxed);
            let first = self.current.load(Ordering::Relaxed);
            for number in first..first + self.addresses.len() {
                let number = number % self.addresses.len();
                let url = self.addresses[number].url(path, arguments);
                let failed = |reason: String| format!("{url}: {reason}");
                match self.exchange(method, &url, longest).await {
                    Ok(body) => {
                        self.current.store(number, Ordering::Relaxed);
                        self.answered.store(true, Ordering::Relaxed);
                        return Ok((url, body));
                    }
                    Err(Failure::Final(reason)) => return Err(Failed::other(failed(reason))),
                    Err(Failure::NotNow(reason)) => {
                        is_there = true;
                        reasons.push(failed(reason));
                    }
                    Err(Failure::NoAnswer(reason)) => reasons.push(failed(reason)),
                }
            }
            if !is_there || started.elapsed() > PATIENCE {
                return Err(Failed::other(reasons.join("; ")));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn exchange(
        &self,
        method: &Method,
        url: &str,
        longest: usize,
    ) -> Result<Vec<u8>, Failure> {
        let longest = |status: StatusCode| match status.is_success() {
            true => longest,
            false => LONGEST_ERROR,
        };
        let answer = self.http.ask(method, url, longest, ANSWER).await;
        let Answer { status, body, .. } = answer.map_err(|reason| match reason {
            NoAnswer::Lost(reason) => Failure::NoAnswer(reason),
            too_long @ NoAnswer::TooLong(..) => Failure::Final(too_long.to_string()),
        })?;
        match status.as_u16() {
            200 => Ok(body),
            // 502 comes from a proxy in front of it.
            502..=504 => Err(Failure::NotNow(self.refusal(status, &body))),
            _ => Err(Failure::Final(self.refusal(status, &body))),
        }
    }

    /// Such as `answered 503 NO_QUORUM`.
    fn refusal(&self, status: StatusCode, body: &[u8]) -> String {
        match serde_json::from_slice(body) {
            Ok(ErrorMessage { message, .. }) => {
                let advice = match (self.role, &*message) {
                    (Role::Source { stale: false }, "NO_QUORUM") => STALE_ADVICE,
                    _ => "",
                };
                let message = message.escape_debug();
                format!("answered {} {message}{advice}", status.as_u16())
            }
            Err(_) => format!("answered {status}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::migrate::diff::tests::inventory;

    #[test]
    fn producers_and_their_tombstones() {
        let mut read = inventory(&["a: x", "b:"]);
        let nodes = r#"{"producers":[
            {"remote_address":"1.2.3.4:5","hostname":"h","broadcast_address":"h","tcp_port":1,
             "http_port":2,"version":"1.3.0","tombstones":[false,true,false],"topics":["a","b","gone"]},
            {"broadcast_address":"h","tcp_port":1,"http_port":2,"tombstones":[false],"topics":["b"]},
            {"broadcast_address":"i","tcp_port":1,"http_port":2,"tombstones":[],"topics":["a"]}]}"#;
        let nodes: Nodes = serde_json::from_str(nodes).unwrap();
        nodes.producers.into_iter().for_each(|node| read.list(node));
        assert_eq!(read, inventory(&["a: x +h:1 +i:1", "b: -h:1"]));
    }

    #[test]
    fn odd_names_are_left_out() {
        let mut odd = Odd::default();
        let long = "ä".repeat(1000);
        let names = ["a", "*", "b#ephemeral", "c d", &long].map(String::from);
        assert_eq!(odd.without(names.to_vec()), ["a", "b#ephemeral"]);
        assert_eq!(odd.count, 3);
        assert_eq!(odd.shown[..2], [r#""*""#, r#""c d""#]);
        assert_eq!(odd.shown[2].chars().count(), 64 + 2);
        odd.without(vec!["*".into(); 100]);
        assert_eq!((odd.count, odd.shown.len()), (103, 10));
    }
}
