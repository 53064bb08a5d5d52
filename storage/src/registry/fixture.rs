//! Builds events and applies them, for the tests of the registry. `tests/registration_db.rs` includes this file as well.
#![allow(dead_code)] // neither test program uses all of it

use std::collections::BTreeMap;

use super::db::RegistrationDb;
use super::event::{BatchResult, Event, MemberBatch, Proposal};
use super::values::{MemberId, PeerInfo, ProducerId, UnixMillis};

/// A topic, and optionally one of its channels.
pub(crate) type Name<'a> = (&'a str, Option<&'a str>);

/// A registry, its members' sequence numbers, and the time.
pub(crate) struct Fixture {
    pub(crate) db: RegistrationDb,
    pub(crate) now: UnixMillis,
    /// Everything that was applied.
    pub(crate) proposals: Vec<Proposal>,
    /// Whether each proposal must have the same effect on a member that has just restarted. This is too slow for tests
    /// with thousands of proposals.
    pub(crate) checks_restarts: bool,
    /// The incarnation and sequence number of each member's last batch.
    last_batches: BTreeMap<MemberId, (u64, u64)>,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture {
            db: RegistrationDb::new(),
            now: 100_000,
            proposals: Vec::new(),
            checks_restarts: true,
            last_batches: BTreeMap::new(),
        }
    }

    /// A registry whose history has begun. Restarts are not checked.
    pub(crate) fn with_history() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.checks_restarts = false;
        fixture.tick_clock(0, 0);
        fixture
    }

    pub(crate) fn propose(&mut self, proposal: Proposal) -> Vec<BatchResult> {
        let is_checked = self.checks_restarts && self.db.totals().claims < 100;
        let restarted = is_checked.then(|| self.db.reloaded().unwrap());
        let applied = self.db.apply(&proposal).unwrap();
        if let Some(mut restarted) = restarted {
            restarted.apply(&proposal).unwrap();
            assert_eq!(restarted.state_hash(), self.db.state_hash());
        }
        if self.checks_restarts && self.db.totals().claims < 1_000 {
            assert_reloads(&self.db);
        }
        self.proposals.push(proposal);
        applied.results
    }

    /// A proposal with the member's next batch.
    pub(crate) fn next_batch(&mut self, member: MemberId, events: Vec<Event>) -> Proposal {
        let (incarnation, sequence) = self.last_batches.entry(member).or_insert((1, 0));
        *sequence += 1;
        batch_proposal(MemberBatch {
            member,
            incarnation: *incarnation,
            sequence: *sequence,
            at: self.now,
            events,
        })
    }

    pub(crate) fn apply(&mut self, member: MemberId, events: Vec<Event>) -> BatchResult {
        let proposal = self.next_batch(member, events);
        self.propose(proposal).remove(0)
    }

    /// Applies one event, which must be accepted.
    pub(crate) fn apply_accepted(&mut self, member: MemberId, event: Event) {
        let result = self.apply(member, vec![event]);
        assert_eq!(result, BatchResult::Applied { refused: vec![] });
    }

    pub(crate) fn apply_leader_event(&mut self, event: Event) {
        self.propose(leader_proposal(vec![event]));
    }

    pub(crate) fn attach(&mut self, member: MemberId, host: &str) {
        self.apply_accepted(member, attach(host, self.now));
    }

    pub(crate) fn claim(&mut self, member: MemberId, host: &str, name: Name) {
        self.apply_accepted(member, claim(host, name));
    }

    /// Attaches an nsqd to each of these members, and claims the name there.
    pub(crate) fn register(&mut self, members: &[MemberId], host: &str, name: Name) {
        for member in members {
            self.attach(*member, host);
            self.claim(*member, host, name);
        }
    }

    pub(crate) fn release(&mut self, member: MemberId, host: &str, name: Name) {
        self.apply_accepted(member, release(host, name));
    }

    pub(crate) fn detach(&mut self, member: MemberId, host: &str) {
        self.apply_accepted(member, detach(host, self.now));
    }

    /// Starts a new incarnation of the member, with an empty batch.
    pub(crate) fn restart(&mut self, member: MemberId) {
        let (incarnation, sequence) = self.last_batches.entry(member).or_insert((1, 0));
        (*incarnation, *sequence) = (*incarnation + 1, 0);
        self.apply(member, Vec::new());
    }

    pub(crate) fn away(&mut self, member: MemberId, last_heard: UnixMillis) {
        self.apply_leader_event(away(member, last_heard, self.now));
    }

    pub(crate) fn tick_clock(&mut self, max_elapsed_ms: u64, retention_ms: u64) {
        self.apply_leader_event(clock_tick(self.now, max_elapsed_ms, retention_ms));
    }

    /// Sweeps until nothing is left. Returns the number of sweeps.
    pub(crate) fn sweep(&mut self) -> usize {
        let mut sweeps = 0;
        while self.db.needs_sweep() {
            self.apply_leader_event(Event::Sweep);
            sweeps += 1;
        }
        assert_reloads(&self.db);
        sweeps
    }

    /// An event for each name that the leader would expire.
    pub(crate) fn name_expiries(&self) -> Vec<Event> {
        let (names, _) = self.db.expirable_names(None, usize::MAX);
        let events = names.into_iter().map(|found| Event::ExpireName {
            producer: found.producer,
            topic: found.name.0.to_string(),
            channel: found.name.1.as_deref().map(String::from),
            released: found.released,
        });
        events.collect()
    }
}

/// Returns the registry that a restart loads, whose hash is recomputed. It must equal the original.
pub(crate) fn assert_reloads(db: &RegistrationDb) -> RegistrationDb {
    let loaded = db.reloaded().unwrap();
    assert_eq!(loaded.state_hash(), db.state_hash());
    assert_eq!(loaded.totals(), db.totals());
    assert!(loaded.rows().eq(db.rows()));
    loaded
}

pub(crate) fn batch_proposal(batch: MemberBatch) -> Proposal {
    Proposal {
        batches: vec![batch],
        leader_events: Vec::new(),
    }
}

pub(crate) fn leader_proposal(leader_events: Vec<Event>) -> Proposal {
    Proposal {
        batches: Vec::new(),
        leader_events,
    }
}

pub(crate) fn producer(host: &str) -> ProducerId {
    ProducerId {
        broadcast_address: host.into(),
        tcp_port: 4150,
    }
}

pub(crate) fn attach(host: &str, at: UnixMillis) -> Event {
    attach_from(host, "10.0.0.1:5000", at)
}

pub(crate) fn attach_from(host: &str, remote_address: &str, at: UnixMillis) -> Event {
    Event::Attach {
        producer: producer(host),
        remote_address: remote_address.into(),
        info: PeerInfo {
            http_port: 4151,
            ..PeerInfo::default()
        },
        at,
    }
}

pub(crate) fn claim(host: &str, (topic, channel): Name) -> Event {
    Event::Claim {
        producer: producer(host),
        topic: topic.into(),
        channel: channel.map(Into::into),
    }
}

pub(crate) fn release(host: &str, (topic, channel): Name) -> Event {
    Event::Release {
        producer: producer(host),
        topic: topic.into(),
        channel: channel.map(Into::into),
    }
}

pub(crate) fn detach(host: &str, at: UnixMillis) -> Event {
    let producer = producer(host);
    let at = at.into();
    Event::Detach { producer, at }
}

pub(crate) fn vacate(host: &str, at: UnixMillis) -> Event {
    let producer = producer(host);
    let at = at.into();
    Event::Vacate { producer, at }
}

pub(crate) fn set_active(host: &str, active: bool) -> Event {
    let producer = producer(host);
    Event::SetActive { producer, active }
}

pub(crate) fn create(topic: &str, channel: Option<&str>) -> Event {
    let topic = topic.into();
    match channel.map(String::from) {
        None => Event::CreateTopic { topic },
        Some(channel) => Event::CreateChannel { topic, channel },
    }
}

pub(crate) fn delete(topic: &str, channel: Option<&str>) -> Event {
    let topic = topic.into();
    match channel.map(String::from) {
        None => Event::DeleteTopic { topic },
        Some(channel) => Event::DeleteChannel { topic, channel },
    }
}

pub(crate) fn create_and_delete(topic: &str, channel: &str) -> Vec<Event> {
    vec![create(topic, Some(channel)), delete(topic, Some(channel))]
}

pub(crate) fn tombstone(topic: &str, node: &str, at: UnixMillis) -> Event {
    let (topic, node) = (topic.into(), node.into());
    Event::Tombstone { topic, node, at }
}

pub(crate) fn pin((topic, channel): Name, pinned: bool) -> Event {
    Event::Pin {
        topic: topic.into(),
        channel: channel.map(Into::into),
        pinned,
    }
}

pub(crate) fn declare(set: &str, (topic, channel): Name, declared: bool) -> Event {
    Event::Declare {
        set: set.into(),
        topic: topic.into(),
        channel: channel.map(Into::into),
        declared,
    }
}

pub(crate) fn away(member: MemberId, last_heard: UnixMillis, at: UnixMillis) -> Event {
    Event::Away {
        member,
        last_heard,
        at,
    }
}

pub(crate) fn clock_tick(at: UnixMillis, max_elapsed_ms: u64, retention_ms: u64) -> Event {
    Event::ClockTick {
        at,
        max_elapsed_ms,
        retention_ms,
    }
}
