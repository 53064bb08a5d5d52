//! Simulates a member without sockets, disks or threads: the owner, its registry, and the batcher
//! between them.

use raftlookupd::nsqd::owner::{
    Now, Owner, OwnerSettings, PendingRegistrations, PendingScan, PendingScope,
};
use raftlookupd_raft::owner::Room;
use raftlookupd_raft::storage::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use raftlookupd_raft::storage::registry::db::{Applying, Lifetimes, RegistrationDb};
use raftlookupd_raft::storage::registry::values::MemberId;

/// A change requested over HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Request(pub u32);

/// The batcher's progress in its incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for a barrier, because the first batch carries the cluster's time.
    Late,
    /// Committing the empty first batch, which fences off the batches of earlier incarnations.
    Fence,
    /// Waiting for a barrier, to see the changes of earlier incarnations.
    Behind,
    Live,
    /// Another process has replaced this one.
    Superseded,
}

/// The batch in flight.
#[derive(Debug)]
pub struct Flight {
    pub batch: MemberBatch,
    requests: Vec<Request>,
}

/// The effects of a decided batch.
pub struct Decided {
    /// The requests in the batch, with the reasons for refusals.
    pub requests: Vec<(Request, Option<Refusal>)>,
}

pub struct Member {
    pub id: MemberId,
    pub incarnation: u64,
    pub owner: Owner,
    /// `None` until it has loaded.
    pub db: Option<RegistrationDb>,
    /// Number of applied log entries.
    pub applied: usize,
    pub stage: Stage,
    pub flight: Option<Flight>,
    /// Whether the batcher was notified.
    pub woken: bool,
    /// Whether to propose a batch even if it is empty, which ends the member's absence.
    pub present: bool,
    sequence: u64,
    requests: Vec<(Request, Event)>,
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
            stage: Stage::Late,
            flight: None,
            woken: false,
            present: false,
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
    pub fn install(&mut self, now: Now, db: RegistrationDb, applied: usize) {
        self.db = Some(db);
        self.applied = applied;
        self.incarnation += 1;
        self.owner
            .begin_incarnation(now, self.id, self.incarnation, true);
        self.stage = Stage::Late;
        self.flight = None;
        self.sequence = 0;
    }

    /// Applies the next entry of the log.
    pub fn apply(&mut self, now: Now, entry: &Proposal) {
        let Some(db) = &mut self.db else {
            return;
        };
        let mut applying = Applying::new(entry, Some(self.id));
        loop {
            let step = applying.step(db).expect("the registry is usable");
            if !step.notes.is_empty() {
                self.owner.applied(now, step.notes, db);
                self.woken |= self.owner.has_work();
            }
            if step.done {
                break;
            }
        }
        self.applied += 1;
    }

    /// Advances to the next stage after a barrier.
    pub fn has_caught_up(&mut self) {
        self.stage = match self.stage {
            Stage::Late => Stage::Fence,
            Stage::Behind => Stage::Live,
            other => other,
        };
        self.woken = true;
    }

    pub fn ask(&mut self, request: Request, event: Event) {
        self.requests.push((request, event));
        self.woken = true;
    }

    /// Creates the next batch, if none is in flight and there is something to propose.
    pub fn propose(&mut self, now: Now, room: Room) -> Option<&MemberBatch> {
        let db = self.db.as_ref().filter(|_| self.flight.is_none())?;
        let mut batch = MemberBatch {
            member: self.id,
            incarnation: self.incarnation,
            sequence: self.sequence + 1,
            at: now.cluster,
            events: Vec::new(),
        };
        let mut requests = Vec::new();
        match self.stage {
            Stage::Fence => {}
            Stage::Live if self.woken || self.present => {
                let present = std::mem::take(&mut self.present);
                self.woken = false;
                for (request, event) in self.requests.drain(..) {
                    requests.push(request);
                    batch.events.push(event);
                }
                let room = Room {
                    first: batch.events.len(),
                    ..room
                };
                loop {
                    let found = self.owner.propose(now, batch.sequence, room, db);
                    let found_any = !found.is_empty();
                    batch.events.extend(found);
                    if found_any || !self.owner.has_work() {
                        break;
                    }
                }
                if batch.events.is_empty() && !present {
                    return None;
                }
            }
            _ => return None,
        }
        self.sequence = batch.sequence;
        let flight = self.flight.insert(Flight { batch, requests });
        Some(&flight.batch)
    }

    /// Handles the outcome of a batch of this member.
    pub fn decided(
        &mut self,
        now: Now,
        batch: (u64, u64),
        result: &BatchResult,
    ) -> Option<Decided> {
        let is_this = |flight: &Flight| (flight.batch.incarnation, flight.batch.sequence) == batch;
        let flight = self.flight.take_if(|flight| is_this(flight))?;
        let BatchResult::Applied { refused } = result else {
            self.stage = Stage::Superseded;
            return None;
        };
        if self.stage == Stage::Fence {
            self.stage = Stage::Behind;
            return None;
        }
        self.owner.committed(now, flight.batch.sequence, refused);
        // The batcher checks for more after each batch.
        self.woken = true;
        let refusal = |position: usize| {
            let found = refused.iter().find(|(at, _)| *at as usize == position);
            found.map(|(_, refusal)| *refusal)
        };
        let requests = flight
            .requests
            .iter()
            .zip(0..)
            .map(|(request, position)| (*request, refusal(position)));
        Some(Decided {
            requests: requests.collect(),
        })
    }

    /// Whether the batcher has nothing left to do.
    pub fn is_idle(&self) -> bool {
        self.stage == Stage::Live
            && self.flight.is_none()
            && self.requests.is_empty()
            && !self.owner.has_work()
    }

    /// Returns the pending registrations that this member adds to a response. The registry must have loaded.
    pub fn pending(&self, scope: PendingScope, lifetimes: Lifetimes) -> PendingRegistrations {
        let db = self.db.as_ref().expect("the registry has loaded");
        let mut scan = PendingScan::new(scope, lifetimes);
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
