//! Runs nsqds, operators and consumers that record all requests and responses.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::fault_run::{FaultRun, GapTimer, MemberPorts, SessionGuard};
use super::history::{Read, Write};
use super::http::{self, Response};
use super::nsqd::FakeNsqd;

/// The number of topics of each nsqd.
pub const TOPICS_PER_NSQD: usize = 8;

/// How many of an nsqd's topics are exclusive to it. The remaining topics are shared by all nsqds.
const EXCLUSIVE_TOPICS: usize = 5;

/// The number of topics of each operator.
const TOPICS_PER_OPERATOR: usize = 4;

/// nsqd gives a lookupd one second for each command.
pub const NSQD_COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between two operations, so that histories cover more than a few seconds.
pub const OPERATION_INTERVAL: Duration = Duration::from_millis(2);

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

/// An nsqd that registers and unregisters its topics at one member, and reconnects when necessary.
pub struct NsqdWriter<'a> {
    run: &'a FaultRun,
    ports: MemberPorts,
    host: String,
    rng: StdRng,
    /// Its topics, which it registers again in each new session.
    registered: [bool; TOPICS_PER_NSQD],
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
            registered: [false; TOPICS_PER_NSQD],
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
                _ => {
                    self.registered[topic] = !self.registered[topic];
                    if self.sync_topic(topic) {
                        gap_timer.record_success(|gaps| &mut gaps.write);
                        self.run.record_commit();
                    }
                }
            }
        }
        // All final registrations must be acknowledged, unless the cluster does not recover.
        let started = Instant::now();
        while started.elapsed() < super::WAIT_TIMEOUT
            && (self.session.is_none() || !(0..TOPICS_PER_NSQD).all(|topic| self.sync_topic(topic)))
        {
            std::thread::sleep(OPERATION_INTERVAL);
            self.connect();
        }
        let registered = (0..TOPICS_PER_NSQD)
            .map(|topic| (nsqd_topic(&self.host, topic), self.registered[topic]));
        FinalRegistrations {
            registered: registered.collect(),
            host: self.host,
            _sessions: self.session.into_iter().collect(),
        }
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
            if self.registered[topic] && self.session.is_some() {
                self.sync_topic(topic);
            }
        }
        if self.session.is_some() {
            self.ping();
        }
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
        let (listed, started_at) = (self.registered[topic], self.run.now());
        let verb = if listed { "REGISTER" } else { "UNREGISTER" };
        let Some(nsqd) = &mut self.session else {
            return false;
        };
        let response = nsqd.command(&format!("{verb} {name}"));
        let is_acknowledged = matches!(&response, Ok(response) if response == "OK");
        let write = Write {
            listed,
            started_at,
            acknowledged_at: is_acknowledged.then(|| self.run.now()),
        };
        self.run.record_write(&item_name(&name, &self.host), write);
        if let Err(error) = response {
            self.handle_connection_error(&error);
        }
        is_acknowledged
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
            self.session
                .take()
                .into_iter()
                .for_each(FakeNsqd::disconnect);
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
        for topic in (0..TOPICS_PER_NSQD).filter(|topic| self.registered[*topic]) {
            let write = Write {
                listed: false,
                started_at: self.run.now(),
                acknowledged_at: None,
            };
            let name = nsqd_topic(&self.host, topic);
            self.run.record_write(&item_name(&name, &self.host), write);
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

/// An operator who creates and deletes topics at one member.
pub fn run_operator(run: &FaultRun, ports: MemberPorts, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ ((ports.member as u64) << 40));
    let mut exists = [false; TOPICS_PER_OPERATOR];
    while !run.is_stopped() {
        std::thread::sleep(5 * OPERATION_INTERVAL);
        let number = rng.random_range(0..TOPICS_PER_OPERATOR);
        let topic = operator_topic(ports.member, number);
        let listed = !exists[number];
        let verb = if listed { "create" } else { "delete" };
        let started_at = run.now();
        let response = http::request(ports.http, "POST", &format!("/topic/{verb}?topic={topic}"));
        let acknowledged_at = match response.map(|response| response.status) {
            Some(200) => Some(run.now()),
            Some(503) => {
                run.refused_writes.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            _ => None,
        };
        exists[number] = listed;
        run.record_write(
            &topic,
            Write {
                listed,
                started_at,
                acknowledged_at,
            },
        );
    }
}

/// One in this many lookups is for a topic in [`WATCHED_TOPICS`].
const WATCHED_LOOKUP_RATIO: u32 = 6;

/// The topics whose nsqds start and stop during a run.
pub const WATCHED_TOPICS: [&str; 6] = [
    "paths-0", "paths-1", "paths-2", "lives-0", "lives-1", "lives-2",
];

/// A consumer that looks up all topics at one member.
pub fn run_consumer(run: &FaultRun, ports: MemberPorts, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ ((ports.member as u64) << 48));
    let mut gap_timer = GapTimer::new(run, ports.member);
    let mut client = http::Client::new(ports.http);
    while !run.is_stopped() {
        std::thread::sleep(OPERATION_INTERVAL);
        let host = host(rng.random_range(0..run.nsqd_count));
        let is_operator_topic = rng.random_ratio(1, 8);
        let is_watched_topic = !is_operator_topic && rng.random_ratio(1, WATCHED_LOOKUP_RATIO);
        let topic = if is_watched_topic {
            (*WATCHED_TOPICS.choose(&mut rng).unwrap()).to_string()
        } else if is_operator_topic {
            let operator = rng.random_range(0..run.member_count());
            operator_topic(operator, rng.random_range(0..TOPICS_PER_OPERATOR))
        } else {
            nsqd_topic(&host, rng.random_range(0..TOPICS_PER_NSQD))
        };
        let started_at = run.now();
        let fault_counter = run.fault_counters()[ports.member];
        let response = client.get(&format!("/lookup?topic={topic}"));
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
        let read = Read {
            listed: response.status == 200,
            started_at,
            ended_at: run.now(),
            member: ports.member,
        };
        if is_operator_topic {
            run.record_read(&topic, read);
        } else if is_watched_topic {
            for host in run.watched_hosts(&topic) {
                let listed = lists_host(&response, &host);
                run.record_read(&item_name(&topic, &host), Read { listed, ..read });
            }
        } else if topic.starts_with("shared") {
            for number in 0..run.nsqd_count {
                let host = self::host(number);
                let listed = lists_host(&response, &host);
                run.record_read(&item_name(&topic, &host), Read { listed, ..read });
            }
        } else {
            let listed = lists_host(&response, &host);
            run.record_read(&item_name(&topic, &host), Read { listed, ..read });
        }
    }
}

/// Whether a lookup lists this nsqd.
pub fn lists_host(response: &Response, host: &str) -> bool {
    response
        .body
        .contains(&format!(r#""broadcast_address":"{host}""#))
}
