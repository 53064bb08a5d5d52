//! Simulates nsqds with several connections: two to one member, or one to each.

use std::io::{self, ErrorKind, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::fault_run::{FaultRun, MemberPorts, SessionGuard};
use super::history::{RunTime, Write};
use super::listing::Listing;
use super::workload::{
    FinalRegistrations, NSQD_COMMAND_TIMEOUT, OPERATION_INTERVAL, is_committed, item_name,
};
use crate::support::WAIT_TIMEOUT;
use crate::support::nsqd::{FakeNsqd, identify_bytes};

/// One connection to a member, and the topics registered there.
struct SessionSlot<'a> {
    ports: MemberPorts,
    session: Option<FakeNsqd>,
    /// Held from the first session until the nsqd quits, because its registrations may be recorded all that time.
    session_guard: Option<SessionGuard<'a>>,
    /// The value of [`Run::exit_count`] at the start of the session.
    exit_count: u64,
    wanted: Vec<bool>,
    /// The topics whose REGISTER was acknowledged in this session. Any other claim is only inherited.
    acknowledged: Vec<bool>,
}

/// An nsqd with several connections. Its `broadcast_address` and port are the same on all of them.
pub struct MultiSessionNsqd<'a> {
    run: &'a FaultRun,
    pub host: String,
    topics: Vec<String>,
    listings: Vec<Listing>,
    /// Topics whose listing no longer depends on further commands.
    finalized: Vec<bool>,
    slots: Vec<SessionSlot<'a>>,
}

impl<'a> MultiSessionNsqd<'a> {
    pub fn new(run: &'a FaultRun, host: String, ports: &[MemberPorts], topics: &[&str]) -> Self {
        for topic in topics {
            run.watch_host(topic, &host, None);
        }
        let slot = |ports: &MemberPorts| SessionSlot {
            ports: *ports,
            session: None,
            session_guard: None,
            exit_count: 0,
            wanted: vec![false; topics.len()],
            acknowledged: vec![false; topics.len()],
        };
        MultiSessionNsqd {
            run,
            host,
            topics: topics.iter().map(ToString::to_string).collect(),
            listings: vec![Listing::new(ports.len()); topics.len()],
            finalized: vec![false; topics.len()],
            slots: ports.iter().map(slot).collect(),
        }
    }

    pub fn is_open(&self, slot: usize) -> bool {
        self.slots[slot].session.is_some()
    }

    /// Whether the session is open and its member has not restarted.
    pub fn is_alive(&self, slot: usize) -> bool {
        let slot = &self.slots[slot];
        slot.session.is_some() && self.run.exit_count(slot.ports.member) == slot.exit_count
    }

    /// Whether the nsqd is certainly listed for the topic.
    pub fn is_certainly_listed(&self, topic: usize) -> bool {
        self.listings[topic].is_certainly_listed()
    }

    /// See [`Listing::late_claim_writes`].
    pub fn late_claim_writes(&self, topic: usize, now: RunTime) -> Vec<Write> {
        self.listings[topic].late_claim_writes(now)
    }

    /// Records the final write of the topic's listing. Later changes of sessions no longer affect the topic's history.
    pub fn finalize(&mut self, topic: usize, write: Write) {
        self.record_writes(topic, vec![write]);
        self.finalized[topic] = true;
    }

    fn record_writes(&self, topic: usize, writes: Vec<Write>) {
        if self.finalized[topic] {
            return;
        }
        let item = item_name(&self.topics[topic], &self.host);
        for write in writes {
            self.run.record_write(&item, write);
        }
    }

    /// Changes whether the nsqd wants the topic on this path, without sending a command.
    pub fn set_wanted(&mut self, slot: usize, topic: usize, wanted: bool) {
        self.slots[slot].wanted[topic] = wanted;
    }

    /// Starts a session on this path if there is none, and registers its topics.
    pub fn connect(&mut self, slot: usize) {
        if self.is_open(slot) {
            return;
        }
        let ports = self.slots[slot].ports;
        if self.slots[slot].session_guard.is_none() {
            self.slots[slot].session_guard = self.run.try_start_session(ports.member);
        }
        if self.slots[slot].session_guard.is_none() {
            return;
        }
        let Ok(mut nsqd) = FakeNsqd::connect(ports.tcp) else {
            return;
        };
        nsqd.set_timeout(NSQD_COMMAND_TIMEOUT).unwrap();
        let exit_count = self.run.exit_count(ports.member);
        // After a restart, the member keeps the registrations of all paths only until the first
        // path that reconnects has registered everything.
        for other in 0..self.slots.len() {
            let stale = self.slots[other].exit_count != exit_count || !self.is_open(other);
            if other != slot && self.slots[other].ports.member == ports.member && stale {
                self.record_session_end(other);
            }
        }
        match nsqd.identify(&self.host) {
            Ok(response) if response.starts_with('{') => self.slots[slot].session = Some(nsqd),
            _ => return self.record_session_end(slot),
        }
        self.slots[slot].exit_count = exit_count;
        self.slots[slot].acknowledged.fill(false);
        // A member that installs a snapshot closes all sessions, as in a restart, but its process does not exit. The
        // other paths must notice that before a PING or UNREGISTER on this one releases their registrations.
        for other in 0..self.slots.len() {
            if other != slot && self.slots[other].ports.member == ports.member {
                self.ping(other);
            }
        }
        for topic in 0..self.topics.len() {
            if self.slots[slot].wanted[topic] && self.is_open(slot) {
                self.sync_topic(slot, topic);
            }
        }
        for topic in 0..self.topics.len() {
            if !self.slots[slot].wanted[topic] {
                let writes = self.listings[topic].end_session(slot, self.run.now());
                self.record_writes(topic, writes);
            }
        }
        self.ping(slot);
    }

    pub fn ping(&mut self, slot: usize) {
        let session = self.slots[slot].session.as_mut();
        if let Some(Err(error)) = session.map(|nsqd| nsqd.command("PING")) {
            self.handle_connection_error(slot, &error);
        }
    }

    /// Registers or unregisters the topic to match its state. Returns whether it was acknowledged.
    pub fn sync_topic(&mut self, slot: usize, topic: usize) -> bool {
        let listed = self.slots[slot].wanted[topic];
        let started_at = self.run.now();
        let Some(response) = self.send_registration(slot, topic, listed) else {
            return false;
        };
        let is_acknowledged = matches!(response, Ok(true));
        let acknowledged_at = is_acknowledged.then(|| self.run.now());
        self.slots[slot].acknowledged[topic] |= listed && is_acknowledged;
        let listing = &mut self.listings[topic];
        let writes = if listed {
            listing.register(slot, started_at, acknowledged_at)
        } else {
            listing.unregister(slot, started_at, acknowledged_at)
        };
        self.record_writes(topic, writes);
        if let Err(error) = response {
            self.handle_connection_error(slot, &error);
        }
        is_acknowledged
    }

    /// Unregisters the topic on all paths, for good. Returns whether any member has acknowledged that. The caller must then
    /// [`finalize`](Self::finalize) the topic.
    pub fn send_unregisters(&mut self, topic: usize, started_at: RunTime) -> bool {
        let acknowledged: Vec<bool> = (0..self.slots.len())
            .map(|slot| self.unregister(slot, topic))
            .collect();
        let listing = &mut self.listings[topic];
        let writes = listing.record_unregisters(started_at, &acknowledged, self.run.now());
        self.record_writes(topic, writes);
        acknowledged.contains(&true)
    }

    /// Unregisters the topic on a path. Returns whether that was acknowledged.
    fn unregister(&mut self, slot: usize, topic: usize) -> bool {
        self.set_wanted(slot, topic, false);
        match self.send_registration(slot, topic, false) {
            Some(Ok(is_acknowledged)) => is_acknowledged,
            Some(Err(error)) => {
                self.handle_connection_error(slot, &error);
                false
            }
            None => false,
        }
    }

    /// Returns whether the command was acknowledged; `None` without a session.
    fn send_registration(
        &mut self,
        slot: usize,
        topic: usize,
        listed: bool,
    ) -> Option<io::Result<bool>> {
        let verb = if listed { "REGISTER" } else { "UNREGISTER" };
        let topic = &self.topics[topic];
        let slot = &mut self.slots[slot];
        let sent_at = self.run.now();
        let session = slot.session.as_mut()?;
        let response = session.command(&format!("{verb} {topic}"));
        Some(response.map(|response| {
            response == "OK" && is_committed(self.run, slot.ports, topic, sent_at, slot.exit_count)
        }))
    }

    /// Closes the session, and waits until its member has closed it as well.
    pub fn disconnect(&mut self, slot: usize) {
        if let Some(nsqd) = self.slots[slot].session.take() {
            self.record_session_end(slot);
            self.record_possible_expiry();
            nsqd.disconnect_with_long_timeout();
        }
    }

    /// Closes the session and drops the presence guard. The guard may outlive a session, while the member keeps the
    /// registrations for a reconnect.
    pub fn quit(&mut self, slot: usize) {
        if let Some(_session_guard) = self.slots[slot].session_guard.take() {
            self.record_session_end(slot);
            self.disconnect(slot);
        }
    }

    /// Starts a session if there is none, and registers or unregisters every topic. Returns whether
    /// everything was acknowledged.
    pub fn sync_all_topics(&mut self, slot: usize) -> bool {
        self.connect(slot);
        (0..self.topics.len()).all(|topic| self.sync_topic(slot, topic))
    }

    /// Returns the final registrations on all paths, with the sessions.
    pub fn into_final_registrations(self) -> FinalRegistrations {
        let is_wanted = |topic: usize| self.slots.iter().any(|slot| slot.wanted[topic]);
        let topics = self.topics.iter().enumerate();
        let is_wanted = topics.map(|(number, topic)| (topic.clone(), is_wanted(number)));
        let registered = is_wanted.collect();
        let sessions = self.slots.into_iter().filter_map(|slot| slot.session);
        FinalRegistrations {
            registered,
            host: self.host,
            _sessions: sessions.collect(),
        }
    }

    /// Simulates the exit of the nsqd's process, which closes all connections at the same time.
    pub fn exit(&mut self) {
        for slot in &mut self.slots {
            slot.session = None;
        }
    }

    /// Handles a broken connection or a timeout. If the member's process has exited, the registrations stay.
    fn handle_connection_error(&mut self, slot: usize, error: &io::Error) {
        let timed_out = [ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&error.kind());
        if timed_out || self.is_alive(slot) {
            self.disconnect(slot);
        } else {
            self.slots[slot].session = None;
        }
    }

    /// Records that a session is about to end. If no present member has recorded another, the inherited claims end too.
    fn record_possible_expiry(&mut self) {
        let slots = 0..self.slots.len();
        let is_present = |slot: usize| {
            let SessionSlot {
                ports,
                acknowledged,
                ..
            } = &self.slots[slot];
            self.is_alive(slot)
                && acknowledged.contains(&true)
                && !self.run.may_be_away(ports.member)
        };
        if !slots.clone().any(is_present) {
            for slot in slots {
                (0..self.topics.len()).for_each(|topic| self.record_uncertain_claim(slot, topic));
            }
        }
    }

    fn record_uncertain_claim(&mut self, slot: usize, topic: usize) {
        let writes = self.listings[topic].make_uncertain(slot, self.run.now());
        self.record_writes(topic, writes);
    }

    fn record_session_end(&mut self, slot: usize) {
        for topic in 0..self.topics.len() {
            let writes = self.listings[topic].end_session(slot, self.run.now());
            self.record_writes(topic, writes);
        }
    }
}

/// Runs an nsqd with two connections to one member, or two nsqds with one address. They register
/// and unregister topics independently, reconnect, and sometimes the IDENTIFY of an abandoned
/// connection arrives late.
pub fn run_two_session_nsqd(run: &FaultRun, ports: MemberPorts, seed: u64) -> FinalRegistrations {
    let mut rng = StdRng::seed_from_u64(seed ^ ((ports.member as u64) << 44));
    let host = format!("d{}", ports.member);
    run.add_exclusive_host(ports.member, &host);
    let topics = ["paths-0", "paths-1", "paths-2"];
    let mut nsqd = MultiSessionNsqd::new(run, host, &[ports, ports], &topics);
    let mut abandoned: Option<TcpStream> = None;
    while !run.is_stopped() {
        std::thread::sleep(OPERATION_INTERVAL);
        if run.is_blocked(ports.member) {
            (0..2).for_each(|slot| nsqd.quit(slot));
            continue;
        }
        let slot = rng.random_range(0..2);
        let topic = rng.random_range(0..topics.len());
        match rng.random_range(0..100) {
            _ if !nsqd.is_open(slot) => nsqd.connect(slot),
            0..2 => nsqd.disconnect(slot),
            2..5 => nsqd.ping(slot),
            5..7 => abandoned = TcpStream::connect(("127.0.0.1", ports.tcp)).ok(),
            7..10 => {
                if let Some(stream) = abandoned.take() {
                    nsqd.record_possible_expiry();
                    send_late_identify(stream, &nsqd, slot);
                }
            }
            _ => {
                let wanted = !nsqd.slots[slot].wanted[topic];
                nsqd.set_wanted(slot, topic, wanted);
                nsqd.sync_topic(slot, topic);
            }
        }
    }
    let started = Instant::now();
    while started.elapsed() < WAIT_TIMEOUT && !(0..2).all(|slot| nsqd.sync_all_topics(slot)) {
        std::thread::sleep(OPERATION_INTERVAL);
    }
    nsqd.into_final_registrations()
}

/// Delivers the delayed data of an abandoned connection: IDENTIFY, a topic that the nsqd still has,
/// and the close.
fn send_late_identify(mut stream: TcpStream, nsqd: &MultiSessionNsqd<'_>, slot: usize) {
    let mut bytes = b"  V1".to_vec();
    bytes.extend(identify_bytes(&nsqd.host));
    let wanted = nsqd.slots[slot].wanted.iter().position(|wanted| *wanted);
    if let Some(topic) = wanted
        && nsqd.is_alive(slot)
        && nsqd.is_certainly_listed(topic)
    {
        bytes.extend(format!("REGISTER {}\n", nsqd.topics[topic]).bytes());
    }
    let sent = stream.write_all(&bytes);
    if sent.is_ok() && stream.shutdown(Shutdown::Write).is_ok() {
        FakeNsqd::from_stream(stream).disconnect_with_long_timeout();
    }
}
