//! Runs the real owners and registries of three members around a log that commits at once.

use std::time::Duration;

use raftlookupd_raft::owner::BatchBudget;
use raftlookupd_raft::storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_raft::storage::registry::db::{ProposalApplier, QueryContext, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};
use tokio::time::Instant;

use crate::config::NsqdAck;
use crate::nsqd::owner::{
    CommandReply, EMPTY_REGISTRY, Now, Owner, OwnerSettings, PendingScan, PendingScope,
};
use crate::text::durations::to_millis;

pub(super) const MEMBERS: usize = 3;

/// The member that commits the operator's changes. It has no nsqds.
const OPERATOR_MEMBER_ID: MemberId = 9;

const START_TIME_MS: u64 = 1_000_000;
const AWAY_TIMEOUT_MS: u64 = 3_000;

/// Longer than any test, for tombstones and for silent nsqds.
const LIFETIME: Duration = Duration::from_secs(3_600);

const BATCH_BUDGET: BatchBudget = BatchBudget {
    first_position: 0,
    max_events: 4096,
    max_bytes: 128 << 10,
    removals_only: false,
};

pub(super) struct Member {
    pub(super) id: MemberId,
    pub(super) owner: Owner,
    pub(super) is_cut_off: bool,
    db: RegistrationDb,
    applied: usize,
    incarnation: u64,
    /// The number of batches in this incarnation.
    sequence: u64,
    /// `None` once it has loaded.
    loads_at: Option<Instant>,
    last_heard: u64,
}

impl Member {
    /// What the member believes; `None` until it has loaded.
    pub(super) fn registry(&self) -> Option<&RegistrationDb> {
        self.loads_at.is_none().then_some(&self.db)
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.loads_at.is_none() && !self.is_cut_off
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.sequence > 0
    }

    fn apply(&mut self, now: Now, log: &[Proposal]) {
        for entry in &log[self.applied..] {
            let mut applier = ProposalApplier::new(entry, Some(self.id));
            loop {
                let step = applier.step(&mut self.db).unwrap();
                self.owner.applied(now, step.notifications, &self.db);
                if step.is_last {
                    break;
                }
            }
        }
        self.applied = log.len();
    }

    fn next_batch(&mut self, now: Now) -> Option<MemberBatch> {
        let mut events = Vec::new();
        while self.is_caught_up() && events.is_empty() && self.owner.has_work() {
            events = self
                .owner
                .propose(now, self.sequence + 1, BATCH_BUDGET, &self.db);
        }
        // An empty batch begins an incarnation, or ends an absence.
        if events.is_empty() && self.is_caught_up() && !is_away(&self.db, self.id) {
            return None;
        }
        self.sequence += 1;
        Some(MemberBatch {
            member: self.id,
            incarnation: self.incarnation,
            sequence: self.sequence,
            at: now.cluster,
            events,
        })
    }
}

pub(super) struct Cluster {
    pub(super) members: [Member; MEMBERS],
    /// The registry with all entries applied.
    pub(super) registry: RegistrationDb,
    log: Vec<Proposal>,
    settings: OwnerSettings,
    started_at: Instant,
}

impl Cluster {
    pub(super) fn new(nsqd_ack: NsqdAck) -> Cluster {
        let settings = OwnerSettings {
            nsqd_ack,
            ..OwnerSettings::with_timeout(LIFETIME)
        };
        let members = [1, 2, 3].map(|id| Member {
            id,
            owner: Owner::new(settings),
            is_cut_off: false,
            db: RegistrationDb::new(),
            applied: 0,
            incarnation: 1,
            sequence: 0,
            loads_at: Some(Instant::now()),
            last_heard: START_TIME_MS,
        });
        let mut cluster = Cluster {
            members,
            registry: RegistrationDb::new(),
            log: Vec::new(),
            settings,
            started_at: Instant::now(),
        };
        cluster.commit(
            Vec::new(),
            vec![Event::ClockTick {
                at: START_TIME_MS,
                max_elapsed_ms: 0,
                retention_ms: 0,
            }],
        );
        cluster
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

    pub(super) fn restart(&mut self, member: usize, load_time: Duration) {
        let member = &mut self.members[member];
        let disconnects = member.owner.uncommitted_disconnects();
        member.owner = Owner::new(self.settings);
        member.owner.restore_disconnects(disconnects);
        member.incarnation += 1;
        member.sequence = 0;
        member.loads_at = Some(Instant::now() + load_time);
    }

    /// Passes a command to an owner, with the registry and with whether the member can commit. Nobody waits for its verdict.
    pub(super) fn command(
        &mut self,
        member: usize,
        command: impl FnOnce(&mut Owner, Now, Option<&RegistrationDb>, bool) -> CommandReply,
    ) {
        let now = self.now();
        let member = &mut self.members[member];
        let db = member.loads_at.is_none().then_some(&member.db);
        let reply = command(&mut member.owner, now, db, !member.is_cut_off);
        if let CommandReply::Wait(ticket, _) | CommandReply::WaitForBarrier(ticket, _) = reply {
            member.owner.expire(now, ticket);
        }
    }

    /// Commits a change that an operator requests over HTTP.
    pub(super) fn change(&mut self, event: Event) {
        let last = self
            .registry
            .member(OPERATOR_MEMBER_ID)
            .map_or(0, |row| row.sequence);
        let batch = MemberBatch {
            member: OPERATOR_MEMBER_ID,
            incarnation: 1,
            sequence: last + 1,
            at: self.now().cluster,
            events: vec![event],
        };
        self.commit(vec![batch], Vec::new());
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
        for member in &mut self.members {
            let staleness = member.has_quorum().then_some(Duration::ZERO);
            member.owner.tick(
                now,
                member.loads_at.is_none().then_some(&member.db),
                staleness,
            );
        }
    }

    /// Commits and applies until the members with a quorum have nothing left to propose.
    pub(super) fn replicate(&mut self) {
        let now = self.now();
        loop {
            let mut batches = Vec::new();
            let mut leader_events = Vec::new();
            for member in &mut self.members {
                if member
                    .loads_at
                    .take_if(|at| *at <= Instant::now())
                    .is_some()
                {
                    member
                        .owner
                        .begin_incarnation(now, member.id, member.incarnation, false);
                }
                if member.has_quorum() {
                    member.last_heard = now.cluster;
                    member.apply(now, &self.log);
                    batches.extend(member.next_batch(now));
                } else if member.last_heard + AWAY_TIMEOUT_MS < now.cluster
                    && !is_away(&self.registry, member.id)
                {
                    leader_events.push(Event::Away {
                        member: member.id,
                        last_heard: member.last_heard,
                        at: now.cluster,
                    });
                }
            }
            let (stopped, _) = self.registry.expirable_producers(None, usize::MAX);
            leader_events.extend(
                stopped
                    .into_iter()
                    .map(|(producer, ended)| Event::Expire { producer, ended }),
            );
            if batches.is_empty() && leader_events.is_empty() {
                return;
            }
            self.commit(batches, leader_events);
        }
    }

    fn commit(&mut self, batches: Vec<MemberBatch>, leader_events: Vec<Event>) {
        let entry = Proposal {
            batches,
            leader_events,
        };
        self.registry.apply(&entry).unwrap();
        self.log.push(entry);
    }

    /// Whether a lookup at a member returns the nsqd.
    pub(super) fn lists(&self, member: usize, id: &ProducerId, topic: &str) -> bool {
        let member = &self.members[member];
        let db = member.registry().unwrap_or(&EMPTY_REGISTRY);
        let context = self.query_context();
        let is_recorded = db.lists_topic(id, topic, context);
        if !is_recorded && !member.owner.has_overdue() {
            return false;
        }
        let mut scan = PendingScan::new(
            PendingScope::Lookup(topic.into()),
            context,
            member.has_quorum(),
        );
        loop {
            if let Some(pending) = scan.step(&member.owner, db) {
                return is_recorded && !pending.omits(id) || pending.nsqds.contains_key(id);
            }
        }
    }

    /// Whether any member's copy of the registry has the nsqd, also if that member is still loading it.
    pub(super) fn remembers(&self, id: &ProducerId) -> bool {
        let copies = self.members.iter().map(|member| &member.db);
        copies
            .chain([&self.registry])
            .any(|db| db.lists_producer(id, self.query_context()))
    }
}

fn is_away(db: &RegistrationDb, member: MemberId) -> bool {
    db.member(member).is_some_and(|row| row.away.is_some())
}
