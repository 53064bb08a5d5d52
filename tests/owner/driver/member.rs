//! Simulates a member without sockets, disks or threads: the owner, its registry, and the batcher
//! between them.

use raftlookupd::nsqd::owner::{
    EMPTY_REGISTRY, Effect, Now, Owner, OwnerSettings, PendingRegistrations, PendingScan,
    PendingScope, Register, SessionId,
};
use raftlookupd_raft::owner::BatchBudget;
use raftlookupd_raft::withdraw_obsolete;
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::{ProposalApplier, QueryContext, RegistrationDb};
use raftlookupd_storage::registry::values::{MemberId, PeerInfo, ProducerId};

use super::log::{entry_of, requested};

pub const BATCH_BUDGET: BatchBudget = BatchBudget {
    first_position: 0,
    max_events: 4096,
    max_bytes: 128 * 1024,
    removals_only: false,
};

/// The batcher's progress in its incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatcherStage {
    /// Waiting for a barrier, because the first batch carries the cluster's time.
    AwaitingClock,
    /// Committing the empty first batch, which supersedes the batches of earlier incarnations.
    FirstBatch,
    /// Waiting for a barrier, to see the changes of earlier incarnations.
    CatchingUp,
    Live,
    /// Another process has replaced this one.
    Superseded,
}

/// The batch in flight.
#[derive(Debug)]
pub struct InFlightBatch {
    pub batch: MemberBatch,
    /// The number of events at its start that were requested over HTTP.
    pub request_count: usize,
}

pub struct Member {
    pub id: MemberId,
    pub incarnation: u64,
    pub owner: Owner,
    /// `None` until it has loaded.
    pub db: Option<RegistrationDb>,
    /// Number of applied log entries.
    pub applied: usize,
    pub stage: BatcherStage,
    pub in_flight: Option<InFlightBatch>,
    /// Whether the batcher was notified.
    pub is_woken: bool,
    /// Whether to propose a batch even if it is empty, which ends the member's absence.
    pub needs_empty_batch: bool,
    sequence: u64,
    /// Changes requested over HTTP.
    requests: Vec<Event>,
}

impl Member {
    /// Creates a newly started process.
    pub fn new(id: MemberId, incarnation: u64, settings: OwnerSettings) -> Self {
        Member {
            id,
            incarnation,
            owner: Owner::new(settings),
            db: None,
            applied: 0,
            stage: BatcherStage::AwaitingClock,
            in_flight: None,
            is_woken: false,
            needs_empty_batch: false,
            sequence: 0,
            requests: Vec::new(),
        }
    }

    /// Loads the registry from disk, with this many applied entries.
    pub fn load(&mut self, now: Now, db: RegistrationDb, applied: usize) {
        self.db = Some(db);
        self.applied = applied;
        self.owner
            .begin_incarnation(now, self.id, self.incarnation, false);
    }

    /// Installs a snapshot, which starts a new incarnation.
    pub fn install_snapshot(&mut self, now: Now, db: RegistrationDb, applied: usize) {
        self.db = Some(db);
        self.applied = applied;
        self.incarnation += 1;
        self.owner
            .begin_incarnation(now, self.id, self.incarnation, true);
        self.stage = BatcherStage::AwaitingClock;
        self.in_flight = None;
        self.sequence = 0;
    }

    /// Applies the next entry of the log. Returns whether that would wake a leader's task for expiry.
    pub fn apply(&mut self, now: Now, entry: &Proposal) -> bool {
        let Some(db) = &mut self.db else {
            return false;
        };
        let mut may_expire = false;
        let mut applying = ProposalApplier::new(entry, Some(self.id));
        loop {
            let step = applying.step(db).expect("the registry is usable");
            may_expire |= step.invalidations.may_expire_producers();
            if !step.notifications.is_empty() {
                self.owner.applied(now, step.notifications, db);
                self.is_woken |= self.owner.has_work();
            }
            if step.is_last {
                break;
            }
        }
        self.applied += 1;
        may_expire
    }

    /// Ends a step: checks the owner's invariants, and returns its effects.
    pub fn end_step(&mut self) -> Vec<Effect> {
        self.owner.check_invariants();
        self.owner.take_effects()
    }

    pub fn awaits_barrier(&self) -> bool {
        [BatcherStage::AwaitingClock, BatcherStage::CatchingUp].contains(&self.stage)
    }

    /// Advances to the next stage after a barrier.
    pub fn complete_barrier(&mut self) {
        self.stage = match self.stage {
            BatcherStage::AwaitingClock => BatcherStage::FirstBatch,
            BatcherStage::CatchingUp => BatcherStage::Live,
            other => other,
        };
        self.is_woken = true;
    }

    pub fn enqueue_request(&mut self, event: Event) {
        self.requests.extend(requested(event));
        self.is_woken = true;
    }

    /// Creates the next batch, if none is in flight and there is something to propose.
    pub fn propose(&mut self, now: Now, budget: BatchBudget) -> Option<&MemberBatch> {
        let db = self.db.as_ref().filter(|_| self.in_flight.is_none())?;
        let mut batch = MemberBatch {
            member: self.id,
            incarnation: self.incarnation,
            sequence: self.sequence + 1,
            at: now.cluster,
            events: Vec::new(),
        };
        let mut request_count = 0;
        match self.stage {
            BatcherStage::FirstBatch => {}
            BatcherStage::Live if self.is_woken || self.needs_empty_batch => {
                let needs_empty_batch = std::mem::take(&mut self.needs_empty_batch);
                self.is_woken = false;
                request_count = self.requests.len();
                batch.events.append(&mut self.requests);
                let budget = BatchBudget {
                    first_position: request_count,
                    ..budget
                };
                loop {
                    let events = self.owner.propose(now, batch.sequence, budget, db);
                    let has_events = !events.is_empty();
                    batch.events.extend(events);
                    if has_events || !self.owner.has_work() {
                        break;
                    }
                }
                if batch.events.is_empty() && !needs_empty_batch {
                    return None;
                }
            }
            _ => return None,
        }
        self.sequence = batch.sequence;
        let in_flight = self.in_flight.insert(InFlightBatch {
            batch,
            request_count,
        });
        Some(&in_flight.batch)
    }

    /// Withdraws the obsolete events of the batch in flight, as the batcher does before a retry.
    pub fn prepare_retry(&mut self, now: Now) {
        if let Some(InFlightBatch {
            batch,
            request_count,
        }) = &mut self.in_flight
        {
            withdraw_obsolete(&mut batch.events[*request_count..], |event| {
                self.owner.is_obsolete(now, event)
            });
        }
    }

    /// Handles the outcome of a batch of this member.
    pub fn handle_batch_result(&mut self, now: Now, number: (u64, u64), result: &BatchResult) {
        let is_this = |it: &mut InFlightBatch| (it.batch.incarnation, it.batch.sequence) == number;
        let Some(in_flight) = self.in_flight.take_if(is_this) else {
            return;
        };
        let BatchResult::Applied { refused } = result else {
            self.stage = BatcherStage::Superseded;
            return;
        };
        if self.stage == BatcherStage::FirstBatch {
            self.stage = BatcherStage::CatchingUp;
            return;
        }
        self.owner.committed(now, in_flight.batch.sequence, refused);
        // The batcher checks for more after each batch.
        self.is_woken = true;
    }

    /// Commits and applies the batch in flight, as the only member of a cluster.
    pub fn commit_alone(&mut self, now: Now) {
        let batch = self.in_flight.as_ref().unwrap().batch.clone();
        let number = (batch.incarnation, batch.sequence);
        self.apply(now, &entry_of(vec![batch]));
        let refused = Vec::new();
        self.handle_batch_result(now, number, &BatchResult::Applied { refused });
    }

    /// Opens a session of the nsqd on this host, while the member can commit.
    pub fn identify(&mut self, now: Now, host: &str) -> SessionId {
        let (nsqd, info) = (producer(host), PeerInfo::default());
        let (session, _) =
            self.owner
                .identify(now, nsqd, info, "1:2".into(), self.db.as_ref(), true);
        session
    }

    /// Whether the batcher has nothing left to do.
    pub fn is_idle(&self) -> bool {
        self.stage == BatcherStage::Live
            && self.in_flight.is_none()
            && self.requests.is_empty()
            && !self.owner.has_work()
    }

    /// Returns how a response of this member differs from its registry.
    pub fn pending(
        &self,
        scope: PendingScope,
        query_context: QueryContext,
        has_quorum: bool,
    ) -> PendingRegistrations {
        let db = self.db.as_ref().unwrap_or(&EMPTY_REGISTRY);
        let mut scan = PendingScan::new(scope, query_context, has_quorum);
        loop {
            if let Some(pending) = scan.step(&self.owner, db) {
                return pending;
            }
        }
    }

    pub fn is_recorded_away(&self) -> bool {
        let row = self.db.as_ref().and_then(|db| db.member(self.id));
        row.is_some_and(|row| row.away.is_some())
    }
}

pub fn producer(host: &str) -> ProducerId {
    ProducerId {
        broadcast_address: host.into(),
        tcp_port: 4150,
    }
}

/// A REGISTER of a client that waits for each response, as nsqd does.
pub fn register<'a>(topic: &'a str, channel: Option<&'a str>) -> Register<'a> {
    Register {
        topic,
        channel,
        is_pipelined: false,
    }
}
