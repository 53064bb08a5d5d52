//! Runs three members around a log whose commits can be slow.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use raftlookupd_raft::MemberStatus;
use raftlookupd_raft::storage::event::{Event, MemberBatch};
use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};
use tokio::time::Instant;

use super::driver::leader::{MemberMonitor, expiry_events};
use super::driver::log::{Log, entry_of, leader_entry, reloaded, requested};
use super::driver::member::{BATCH_BUDGET, BatcherStage, Member};
use crate::config::NsqdAck;
use crate::nsqd::owner::{CommandReply, EMPTY_REGISTRY, Now, Owner, OwnerSettings, PendingScope};
use crate::text::durations::to_millis;

pub(super) const MEMBERS: usize = 3;

/// The member that leads, and commits the operator's changes. It has no nsqds.
const OPERATOR_MEMBER_ID: MemberId = 9;

const START_TIME_MS: u64 = 1_000_000;

/// Longer than any test, for tombstones and for silent nsqds.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// How often followers ask each other for a report.
const POLL_INTERVAL_SECS: u64 = 2;

pub(super) fn member_ip(member: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, member as u8])
}

/// The address that a member announces. Its name resolves to [`member_ip`].
pub(super) fn v1_address(member: usize) -> String {
    format!("m{member}:4160")
}

/// The member at one of its V1 addresses.
pub(super) fn member_at(address: &str) -> Option<usize> {
    let is_own = |member: &usize| {
        address == v1_address(*member) || address == format!("{}:4160", member_ip(*member))
    };
    (0..MEMBERS).find(is_own)
}

pub(super) struct Node {
    pub(super) member: Member,
    pub(super) is_cut_off: bool,
    /// The members whose addresses its process has learned.
    pub(super) met: BTreeSet<usize>,
    pub(super) is_removed: bool,
    /// `None` once it has loaded.
    loading: Option<Loading>,
    /// When its batch in flight is committed.
    commits_at: Option<Instant>,
    /// Since when it has been down or cut off.
    silent_since: Option<Instant>,
    /// Since when the registry has had it as present.
    present_since: Option<Instant>,
}

/// The registry on a member's disk, with the number of entries in it.
struct Loading {
    ends_at: Instant,
    db: RegistrationDb,
    applied: usize,
}

impl Node {
    pub(super) fn has_quorum(&self) -> bool {
        self.loading.is_none() && !self.is_cut_off
    }

    pub(super) fn is_running(&self) -> bool {
        self.loading.is_none()
    }

    pub(super) fn is_present_for(&self, duration: Duration) -> bool {
        self.present_since
            .is_some_and(|since| since.elapsed() >= duration)
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.member.stage != BatcherStage::AwaitingClock
    }

    /// Applies the log, and proposes the next batch. Returns whether a batch was committed.
    fn replicate(&mut self, now: Now, log: &mut Log, commit_delay: Duration) -> bool {
        let member = &mut self.member;
        while member.applied < log.len() {
            member.apply(now, &log.entry(member.applied));
        }
        member.complete_barrier();
        member.needs_empty_batch = member.is_recorded_away();
        member.propose(now, BATCH_BUDGET);
        let Some(in_flight) = &member.in_flight else {
            return false;
        };
        if *self.commits_at.get_or_insert(Instant::now() + commit_delay) > Instant::now() {
            return false;
        }
        self.commits_at = None;
        let batch = in_flight.batch.clone();
        let number = (batch.incarnation, batch.sequence);
        let result = log.commit_batch(batch);
        member.handle_batch_result(now, number, &result);
        true
    }
}

pub(super) struct Cluster {
    pub(super) nodes: [Node; MEMBERS],
    pub(super) log: Log,
    /// How long a member's batch takes.
    pub(super) commit_delay: Duration,
    /// The times at which a member was killed or cut off.
    pub(super) failures: Vec<Instant>,
    /// The address that all members announce, if any.
    pub(super) balancer: Option<&'static str>,
    monitor: MemberMonitor,
    settings: OwnerSettings,
    started_at: Instant,
}

impl Cluster {
    pub(super) fn new(nsqd_ack: NsqdAck) -> Cluster {
        let settings = OwnerSettings {
            nsqd_ack,
            ..OwnerSettings::with_timeout(LIFETIME)
        };
        let nodes = [1, 2, 3].map(|id| Node {
            member: Member::new(id, 1, settings),
            is_cut_off: false,
            met: BTreeSet::new(),
            is_removed: false,
            loading: Some(Loading {
                ends_at: Instant::now(),
                db: RegistrationDb::new(),
                applied: 0,
            }),
            commits_at: None,
            silent_since: None,
            present_since: None,
        });
        Cluster {
            nodes,
            log: Log::new(),
            commit_delay: Duration::ZERO,
            failures: Vec::new(),
            balancer: None,
            monitor: MemberMonitor::new(),
            settings,
            started_at: Instant::now(),
        }
    }

    pub(super) fn now(&self) -> Now {
        let monotonic = self.started_at.elapsed();
        Now {
            monotonic,
            cluster: START_TIME_MS + to_millis(monotonic),
        }
    }

    pub(super) fn query_context(&self) -> QueryContext {
        QueryContext {
            now: self.now().cluster,
            tombstone_lifetime_ms: to_millis(LIFETIME),
            away_timeout_ms: to_millis(LIFETIME),
        }
    }

    /// The members that were not removed, as one of them sees them.
    pub(super) fn members(&self, viewer: usize) -> Vec<MemberStatus> {
        let silence = |other: usize| {
            let since = [viewer, other].map(|index| self.nodes[index].silent_since);
            let until = since.into_iter().flatten().min().unwrap_or(Instant::now());
            let polls = (until - self.started_at).as_secs() / POLL_INTERVAL_SECS;
            self.started_at.elapsed() - Duration::from_secs(polls * POLL_INTERVAL_SECS)
        };
        let status = |(index, node): (usize, &Node)| MemberStatus {
            id: node.member.id,
            name: format!("m{index}"),
            peer_address: format!("{}:4162", member_ip(index)),
            tcp_address: (index == viewer || self.nodes[viewer].met.contains(&index))
                .then(|| self.balancer.map_or(v1_address(index), String::from)),
            last_contact: (index != viewer).then(|| silence(index)),
            ..MemberStatus::default()
        };
        let nodes = self.nodes.iter().enumerate();
        nodes
            .filter(|(_, node)| !node.is_removed)
            .map(status)
            .collect()
    }

    pub(super) fn restart(&mut self, member: usize, load_time: Duration) {
        self.failures.push(Instant::now());
        let node = &mut self.nodes[member];
        let started = Member::new(node.member.id, node.member.incarnation + 1, self.settings);
        let stopped = std::mem::replace(&mut node.member, started);
        node.member
            .owner
            .restore_disconnects(stopped.owner.uncommitted_disconnects());
        node.commits_at = None;
        node.met.clear();
        let (db, applied) = match node.loading.take() {
            Some(loading) => (loading.db, loading.applied),
            None => (stopped.db.unwrap(), stopped.applied),
        };
        let ends_at = Instant::now() + load_time;
        node.loading = Some(Loading {
            ends_at,
            db,
            applied,
        });
    }

    /// Replaces a member's registry, which closes its sessions.
    pub(super) fn install_snapshot(&mut self, member: usize) {
        let (now, db) = (self.now(), reloaded(&self.log.registry));
        self.nodes[member]
            .member
            .install_snapshot(now, db, self.log.len());
    }

    /// Passes a command to an owner, with the registry and with whether the member can commit. Nobody waits for its verdict.
    pub(super) fn command(
        &mut self,
        member: usize,
        command: impl FnOnce(&mut Owner, Now, Option<&RegistrationDb>, bool) -> CommandReply,
    ) {
        let now = self.now();
        let node = &mut self.nodes[member];
        let member = &mut node.member;
        let reply = command(&mut member.owner, now, member.db.as_ref(), !node.is_cut_off);
        if let CommandReply::Wait(ticket, _) | CommandReply::WaitForBarrier(ticket, _) = reply {
            member.owner.expire(now, ticket);
        }
    }

    /// Commits a change that an operator requests over HTTP.
    pub(super) fn change(&mut self, event: Event) {
        // As a deletion does, before it is proposed.
        if let Event::DeleteTopic { topic } = &event {
            for node in self.nodes.iter_mut().filter(|node| node.has_quorum()) {
                node.member.owner.begin_topic_deletion(topic);
            }
        }
        let last = self
            .log
            .registry
            .member(OPERATOR_MEMBER_ID)
            .map_or(0, |row| row.sequence);
        let batch = MemberBatch {
            member: OPERATOR_MEMBER_ID,
            incarnation: 1,
            sequence: last + 1,
            at: self.now().cluster,
            events: requested(event),
        };
        self.log.commit(entry_of(vec![batch]));
        self.replicate();
    }

    pub(super) fn create(&mut self, topic: &str, channel: &str) {
        self.change(Event::CreateChannel {
            topic: topic.into(),
            channel: channel.into(),
        });
    }

    pub(super) fn delete(&mut self, topic: &str, channel: &str) {
        self.change(Event::DeleteChannel {
            topic: topic.into(),
            channel: channel.into(),
        });
    }

    pub(super) fn set_declared(&mut self, topic: &str, channel: &str, declared: bool) {
        self.change(Event::Declare {
            set: "shop".into(),
            topic: topic.into(),
            channel: Some(channel.into()),
            declared,
        });
    }

    pub(super) fn tick(&mut self) {
        let now = self.now();
        let millis = to_millis(now.monotonic);
        let connected = Vec::from_iter((0..MEMBERS).filter(|it| self.nodes[*it].has_quorum()));
        for node in &mut self.nodes {
            if node.has_quorum() {
                node.met.extend(&connected);
            }
            let staleness = node.has_quorum().then_some(Duration::ZERO);
            let member = &mut node.member;
            member.owner.tick(now, member.db.as_ref(), staleness);
            member.end_step();
            if staleness.is_some() {
                self.monitor.record_request(member.id, millis);
                self.monitor.record_up_to_date(member.id, millis);
            }
        }
        let members: BTreeSet<MemberId> = self
            .nodes
            .iter()
            .filter(|node| !node.is_removed)
            .map(|node| node.member.id)
            .chain([OPERATOR_MEMBER_ID])
            .collect();
        let db = &self.log.registry;
        let absences =
            self.monitor
                .absence_events(millis, now.cluster, &members, OPERATOR_MEMBER_ID, db);
        self.commit_leader_events(absences);
    }

    /// Commits and applies until the members with a quorum have nothing left that is due.
    pub(super) fn replicate(&mut self) {
        let now = self.now();
        loop {
            let mut has_committed = false;
            for node in &mut self.nodes {
                if let Some(loaded) = node
                    .loading
                    .take_if(|loading| loading.ends_at <= Instant::now())
                {
                    node.member.load(now, loaded.db, loaded.applied);
                }
                if node.has_quorum() {
                    node.silent_since = None;
                } else if node.silent_since.is_none() {
                    node.silent_since = Some(Instant::now());
                    self.failures.push(Instant::now());
                }
                let is_present = !node.is_removed && !self.log.is_away(node.member.id);
                node.present_since =
                    is_present.then(|| node.present_since.unwrap_or(Instant::now()));
                has_committed |=
                    node.has_quorum() && node.replicate(now, &mut self.log, self.commit_delay);
            }
            if !self.commit_leader_events(expiry_events(&self.log.registry)) && !has_committed {
                return;
            }
        }
    }

    /// When the next batch is committed.
    pub(super) fn next_commit_at(&self) -> Option<Instant> {
        self.nodes
            .iter()
            .filter(|node| node.has_quorum())
            .filter_map(|node| node.commits_at)
            .min()
    }

    /// Returns whether there were any.
    fn commit_leader_events(&mut self, events: Vec<Event>) -> bool {
        let has_events = !events.is_empty();
        if has_events {
            self.log.commit(leader_entry(events));
        }
        has_events
    }

    /// Whether a lookup at a member returns the nsqd.
    pub(super) fn lists(&self, member: usize, id: &ProducerId, topic: &str) -> bool {
        let node = &self.nodes[member];
        let db = node.member.db.as_ref().unwrap_or(&EMPTY_REGISTRY);
        let context = self.query_context();
        let is_recorded = db.lists_topic(id, topic, context);
        if !is_recorded && !node.member.owner.has_pending() {
            return false;
        }
        let pending = node.member.pending(
            PendingScope::Lookup(topic.into()),
            context,
            node.has_quorum(),
        );
        is_recorded && !pending.omits(id) || pending.nsqds.contains_key(id)
    }

    /// Whether any member's copy of the registry has the nsqd, also if that member is still loading it, or a batch in
    /// flight is about to add the nsqd.
    pub(super) fn remembers(&self, id: &ProducerId) -> bool {
        let copies = self.nodes.iter().filter_map(|node| {
            node.member
                .db
                .as_ref()
                .or(node.loading.as_ref().map(|loading| &loading.db))
        });
        let mut proposed = self
            .nodes
            .iter()
            .flat_map(|node| &node.member.in_flight)
            .flat_map(|it| &it.batch.events);
        proposed.any(|event| matches!(event, Event::Attach { producer, .. } if producer == id))
            || copies
                .chain([&self.log.registry])
                .any(|db| db.lists_producer(id, self.query_context()))
    }
}
