//! Runs nsqds, operators and consumers that record all requests and responses.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::fault_run::{FaultRun, GapTimer, MemberPorts, SessionGuard};
use super::history::{Read, RunTime, Write};
use crate::support::http::{self, Response};
use crate::support::nsqd::{FakeNsqd, tombstone_target};

/// The number of topics of each nsqd.
pub const TOPICS_PER_NSQD: usize = 8;

/// How many of an nsqd's topics are exclusive to it. The remaining topics are shared by all nsqds.
const EXCLUSIVE_TOPICS: usize = 5;

/// The number of topics of each operator.
const TOPICS_PER_OPERATOR: usize = 4;

/// The channels that operators create in each of their topics.
const OPERATOR_CHANNELS: [&str; 2] = ["audit", "billing"];

/// The channel of each exclusive topic. It is ephemeral, so it is listed exactly as long as its nsqd has the topic.
const NSQD_CHANNEL: &str = "live#ephemeral";

/// Members must run with this flag, because the history has no write for the expiry of a tombstone.
pub const TOMBSTONE_LIFETIME_FLAG: &str = "--tombstone-lifetime=24h";

/// nsqd gives a lookupd one second for each command.
pub const NSQD_COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between two operations of an nsqd, so that the clients do not starve unoptimized members.
pub const OPERATION_INTERVAL: Duration = Duration::from_millis(15);

/// Lookups are more frequent, because only they can reveal a violation.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(4);

fn host(nsqd: usize) -> String {
    format!("h{nsqd}")
}

fn nsqd_topic(host: &str, number: usize) -> String {
    match number {
        ..EXCLUSIVE_TOPICS => format!("{host}-t{number}"),
        _ => format!("shared-t{number}"),
    }
}

fn operator_topic(operator: usize, number: usize) -> String {
    format!("created-{operator}-{number}")
}

pub fn item_name(topic: &str, host: &str) -> String {
    format!("{topic} of {host}")
}

fn channel_item_name(topic: &str, channel: &str) -> String {
    format!("channel {channel} of {topic}")
}

/// The state of a topic at an nsqd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TopicState {
    Unregistered,
    /// The nsqd registers the topic again in each new session.
    Registered,
    /// A tombstone may hide the nsqd. Only an acknowledged UNREGISTER is sure to end the tombstone.
    Tombstoned,
}

/// An nsqd that registers, unregisters and tombstones its topics at one member, and reconnects when necessary.
pub struct NsqdWriter<'a> {
    run: &'a FaultRun,
    ports: MemberPorts,
    host: String,
    rng: StdRng,
    topics: [TopicState; TOPICS_PER_NSQD],
    session: Option<FakeNsqd>,
    /// Held from the first session until the nsqd quits, because its registrations may be recorded all that time.
    session_guard: Option<SessionGuard<'a>>,
    /// The value of [`Run::exit_count`] at the start of the session.
    exit_count: u64,
}

impl<'a> NsqdWriter<'a> {
    pub fn new(run: &'a FaultRun, ports: MemberPorts, number: usize, seed: u64) -> Self {
        let host = host(number);
        run.add_exclusive_host(ports.member, &host);
        NsqdWriter {
            run,
            ports,
            host,
            rng: StdRng::seed_from_u64(seed ^ ((number as u64) << 32)),
            topics: [TopicState::Unregistered; TOPICS_PER_NSQD],
            session: None,
            session_guard: None,
            exit_count: 0,
        }
    }

    /// Runs until the end of the run.
    pub fn run(mut self) -> FinalRegistrations {
        let mut gap_timer = GapTimer::new(self.run, self.ports.member);
        while !self.run.is_stopped() {
            std::thread::sleep(OPERATION_INTERVAL);
            if self.run.is_blocked(self.ports.member) {
                self.quit();
                continue;
            }
            if self.session.is_none() {
                self.connect();
                continue;
            }
            let topic = self.rng.random_range(0..TOPICS_PER_NSQD);
            match self.rng.random_range(0..100) {
                0..2 => self.disconnect(),
                2..6 => self.ping(),
                6..25 if topic >= EXCLUSIVE_TOPICS && self.is_registered(topic) => {
                    self.tombstone(topic);
                }
                _ => {
                    self.topics[topic] = match self.topics[topic] {
                        TopicState::Unregistered => TopicState::Registered,
                        TopicState::Registered => TopicState::Unregistered,
                        TopicState::Tombstoned => TopicState::Tombstoned,
                    };
                    if self.sync_topic(topic) {
                        gap_timer.record_success(|gaps| &mut gaps.write);
                        self.run.record_commit();
                    }
                }
            }
        }
        // All final registrations must be acknowledged, unless the cluster does not recover.
        let started = Instant::now();
        while started.elapsed() < crate::support::WAIT_TIMEOUT
            && (self.session.is_none() || !(0..TOPICS_PER_NSQD).all(|topic| self.sync_topic(topic)))
        {
            std::thread::sleep(OPERATION_INTERVAL);
            self.connect();
        }
        let registered = (0..TOPICS_PER_NSQD)
            .map(|topic| (nsqd_topic(&self.host, topic), self.is_registered(topic)));
        FinalRegistrations {
            registered: registered.collect(),
            host: self.host,
            _sessions: self.session.into_iter().collect(),
        }
    }

    fn is_registered(&self, topic: usize) -> bool {
        self.topics[topic] == TopicState::Registered
    }

    fn connect(&mut self) {
        if self.session.is_some() {
            return;
        }
        if self.session_guard.is_none() {
            self.session_guard = self.run.try_start_session(self.ports.member);
        }
        if self.session_guard.is_none() {
            return;
        }
        let Ok(mut nsqd) = FakeNsqd::connect(self.ports.tcp) else {
            return;
        };
        nsqd.set_timeout(NSQD_COMMAND_TIMEOUT).unwrap();
        match nsqd.identify(&self.host) {
            Ok(response) if response.starts_with('{') => self.session = Some(nsqd),
            // The member may consider the session ended.
            _ => return self.record_possible_unlisting(),
        }
        self.exit_count = self.run.exit_count(self.ports.member);
        for topic in 0..TOPICS_PER_NSQD {
            if self.is_registered(topic) && self.session.is_some() {
                self.sync_topic(topic);
            }
        }
        self.ping();
    }

    fn ping(&mut self) {
        let Some(nsqd) = &mut self.session else {
            return;
        };
        if let Err(error) = nsqd.command("PING") {
            self.handle_connection_error(&error);
        }
    }

    /// Sends REGISTER or UNREGISTER to match the topic's state. Returns whether it was
    /// acknowledged.
    fn sync_topic(&mut self, topic: usize) -> bool {
        let name = nsqd_topic(&self.host, topic);
        let (listed, started_at) = (self.is_registered(topic), self.run.now());
        let command = match (listed, topic) {
            (true, ..EXCLUSIVE_TOPICS) => format!("REGISTER {name} {NSQD_CHANNEL}"),
            (true, _) => format!("REGISTER {name}"),
            (false, _) => format!("UNREGISTER {name}"),
        };
        let Some(nsqd) = &mut self.session else {
            return false;
        };
        let response = nsqd.command(&command);
        let is_acknowledged = matches!(&response, Ok(response) if response == "OK")
            && is_committed(self.run, self.ports, &name, started_at, self.exit_count);
        let write = Write {
            listed,
            started_at,
            acknowledged_at: is_acknowledged.then(|| self.run.now()),
        };
        self.record_write(topic, write);
        if is_acknowledged && !listed {
            self.topics[topic] = TopicState::Unregistered;
        }
        if let Err(error) = response {
            self.handle_connection_error(&error);
        }
        is_acknowledged
    }

    /// Hides the nsqd from the consumers of a topic, as nsqadmin does before it deletes the topic at the nsqd.
    fn tombstone(&mut self, topic: usize) {
        // A tombstone has no effect on a registration that is committed after it.
        if !self.sync_topic(topic) {
            return;
        }
        let name = nsqd_topic(&self.host, topic);
        let target = tombstone_target(&name, &self.host);
        if let Some(write) = post_change(self.run, self.ports, &target, false) {
            self.topics[topic] = TopicState::Tombstoned;
            self.record_write(topic, write);
        }
    }

    fn record_write(&self, topic: usize, write: Write) {
        let name = nsqd_topic(&self.host, topic);
        self.run.record_write(&item_name(&name, &self.host), write);
        if topic < EXCLUSIVE_TOPICS {
            let channel = channel_item_name(&name, NSQD_CHANNEL);
            self.run.record_write(&channel, write);
        }
    }

    fn disconnect(&mut self) {
        if let Some(nsqd) = self.session.take() {
            self.record_possible_unlisting();
            nsqd.disconnect();
        }
    }

    /// Closes the session and drops the presence guard. The guard may outlive a session, while the member keeps the
    /// registrations for a reconnect.
    fn quit(&mut self) {
        if let Some(_session_guard) = self.session_guard.take() {
            self.record_possible_unlisting();
            if let Some(nsqd) = self.session.take() {
                nsqd.disconnect();
            }
        }
    }

    /// Handles a broken connection or a timeout. If the member's process has exited, the registrations stay. Otherwise
    /// the member may have ended the session as well.
    fn handle_connection_error(&mut self, error: &io::Error) {
        let timed_out = [ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&error.kind());
        let exit_count = self.run.exit_count(self.ports.member);
        if timed_out || exit_count == self.exit_count {
            // Recorded first, because the session ends at the latest when the connection is closed.
            self.record_possible_unlisting();
        }
        self.session = None;
    }

    fn record_possible_unlisting(&self) {
        for topic in (0..TOPICS_PER_NSQD).filter(|topic| self.is_registered(*topic)) {
            let write = Write {
                listed: false,
                started_at: self.run.now(),
                acknowledged_at: None,
            };
            self.record_write(topic, write);
        }
    }
}

/// The final registrations of an nsqd. Its sessions stay open until this is dropped.
pub struct FinalRegistrations {
    pub host: String,
    /// For each topic, whether the nsqd has registered it.
    pub registered: BTreeMap<String, bool>,
    pub _sessions: Vec<FakeNsqd>,
}

/// Whether a command that has just got `OK` must be visible at every member from now on. On receipt, that holds only
/// after a lookup at the same process, which has to wait for the commit. The consumers check that it did.
pub fn is_committed(
    run: &FaultRun,
    ports: MemberPorts,
    topic: &str,
    sent_at: RunTime,
    exit_count: u64,
) -> bool {
    /// After this time, the command may be pending instead.
    const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);
    if !run.acks_on_receipt {
        return true;
    }
    // A member that has just started withholds new topics, and lookups wait only half a second for these.
    let status = http::request(ports.http, "GET", "/cluster/status");
    if !status.is_some_and(|status| {
        status.status == 200 && status.json()["repairs"]["withheld_registrations"] == 0
    }) {
        return false;
    }
    let response = http::request(ports.http, "GET", &format!("/lookup?topic={topic}"));
    response.is_some_and(|response| [200, 404].contains(&response.status) && !response.is_stale())
        && run.now() < sent_at + COMMIT_TIMEOUT
        && run.exit_count(ports.member) == exit_count
}

/// Requests a change over HTTP that lists or unlists items. Returns `None` if the member says that nothing was changed.
fn post_change(run: &FaultRun, ports: MemberPorts, target: &str, listed: bool) -> Option<Write> {
    let started_at = run.now();
    let response = http::request(ports.http, "POST", target);
    let acknowledged_at = match response.map(|response| response.status) {
        Some(200) => Some(run.now()),
        // The deletion of a channel that does not exist.
        Some(404) => return None,
        Some(503) => {
            run.refused_writes.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        _ => None,
    };
    Some(Write {
        listed,
        started_at,
        acknowledged_at,
    })
}

/// An operator who creates and deletes topics and channels at one member.
pub fn run_operator(run: &FaultRun, ports: MemberPorts, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ ((ports.member as u64) << 40));
    while !run.is_stopped() {
        std::thread::sleep(2 * OPERATION_INTERVAL);
        let topic = operator_topic(ports.member, rng.random_range(0..TOPICS_PER_OPERATOR));
        let channel = rng
            .random_bool(0.6)
            .then(|| OPERATOR_CHANNELS.choose(&mut rng).unwrap());
        let listed = rng.random();
        let verb = if listed { "create" } else { "delete" };
        let target = match channel {
            Some(channel) => format!("/channel/{verb}?topic={topic}&channel={channel}"),
            None => format!("/topic/{verb}?topic={topic}"),
        };
        let Some(write) = post_change(run, ports, &target, listed) else {
            continue;
        };
        // Creating a channel creates its topic, and deleting a topic deletes its channels.
        if listed || channel.is_none() {
            run.record_write(&topic, write);
        }
        for other in &OPERATOR_CHANNELS {
            if channel.map_or(!listed, |channel| channel == other) {
                run.record_write(&channel_item_name(&topic, other), write);
            }
        }
    }
}

/// One in this many lookups is for a topic in [`WATCHED_TOPICS`].
const WATCHED_LOOKUP_RATIO: u32 = 6;

/// The topics whose nsqds start and stop during a run.
pub const WATCHED_TOPICS: [&str; 6] = [
    "paths-0", "paths-1", "paths-2", "lives-0", "lives-1", "lives-2",
];

/// A topic that a consumer looks up, and the items that it looks for in the response.
struct Lookup {
    topic: String,
    /// Whether the topic is an item itself.
    is_operator_topic: bool,
    hosts: Vec<String>,
    channels: &'static [&'static str],
}

impl Lookup {
    fn choose(run: &FaultRun, rng: &mut StdRng) -> Lookup {
        let is_operator_topic = rng.random_ratio(1, 5);
        let (topic, hosts, channels): (_, _, &[&str]) = if is_operator_topic {
            let operator = rng.random_range(0..run.member_count());
            let topic = operator_topic(operator, rng.random_range(0..TOPICS_PER_OPERATOR));
            (topic, Vec::new(), &OPERATOR_CHANNELS)
        } else if rng.random_ratio(1, WATCHED_LOOKUP_RATIO) {
            let topic = WATCHED_TOPICS.choose(rng).unwrap();
            (topic.to_string(), run.watched_hosts(topic), &[])
        } else {
            let owner = host(rng.random_range(0..run.nsqd_count));
            let number = rng.random_range(0..TOPICS_PER_NSQD);
            let topic = nsqd_topic(&owner, number);
            match number {
                ..EXCLUSIVE_TOPICS => (topic, vec![owner], &[NSQD_CHANNEL]),
                _ => (topic, (0..run.nsqd_count).map(host).collect(), &[]),
            }
        };
        Lookup {
            topic,
            is_operator_topic,
            hosts,
            channels,
        }
    }

    /// Returns the name of each item, and whether the response lists it.
    fn items(&self, response: &Response) -> Vec<(String, bool)> {
        let topic = &self.topic;
        let itself = (topic.clone(), response.status == 200);
        let hosts = self.hosts.iter();
        let producers = hosts.map(|host| (item_name(topic, host), lists_host(response, host)));
        let channels = self.channels.iter().map(|channel| {
            let listed = response.body.contains(&format!("\"{channel}\""));
            (channel_item_name(topic, channel), listed)
        });
        producers
            .chain(channels)
            .chain(self.is_operator_topic.then_some(itself))
            .collect()
    }
}

/// A consumer that looks up all topics at one member.
pub fn run_consumer(run: &FaultRun, ports: MemberPorts, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ ((ports.member as u64) << 48));
    let mut gap_timer = GapTimer::new(run, ports.member);
    let mut client = http::Client::new(ports.http);
    while !run.is_stopped() {
        std::thread::sleep(LOOKUP_INTERVAL);
        let lookup = Lookup::choose(run, &mut rng);
        let started_at = run.now();
        let fault_counter = run.fault_counters()[ports.member];
        let response = client.get(&format!("/lookup?topic={}", lookup.topic));
        let Some(response) = response.filter(|response| [200, 404].contains(&response.status))
        else {
            run.failed_reads.fetch_add(1, Ordering::Relaxed);
            let now = run.fault_counters()[ports.member];
            if now == fault_counter && now.is_multiple_of(2) {
                run.failed_reads_without_fault
                    .fetch_add(1, Ordering::Relaxed);
            }
            continue;
        };
        gap_timer.record_success(|gaps| &mut gaps.lookup);
        run.reads.fetch_add(1, Ordering::Relaxed);
        if response.is_stale() {
            run.stale_reads.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let ended_at = run.now();
        for (item, listed) in lookup.items(&response) {
            let read = Read {
                listed,
                started_at,
                ended_at,
                member: ports.member,
            };
            run.record_read(&item, read);
        }
    }
}

/// Whether a lookup lists this nsqd.
pub fn lists_host(response: &Response, host: &str) -> bool {
    response
        .body
        .contains(&format!(r#""broadcast_address":"{host}""#))
}
