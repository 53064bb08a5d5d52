//! Models the replicated log and the resulting registry.

use std::sync::Arc;

use raftlookupd_raft::{LeaderState, withdraw_overtaken_deletions};
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{MemberId, Requester};

pub struct Log {
    entries: Vec<Arc<Proposal>>,
    /// The registry's hash after each entry.
    hashes: Vec<u128>,
    /// The registry with all entries applied.
    pub registry: RegistrationDb,
}

impl Log {
    /// Creates a log whose first entry starts the history, as in a cluster whose members all run this version.
    pub fn new() -> Self {
        let mut log = Log {
            entries: Vec::new(),
            hashes: Vec::new(),
            registry: RegistrationDb::new(),
        };
        let time = Event::ClockTick {
            at: 1,
            max_elapsed_ms: 0,
            retention_ms: 0,
        };
        log.commit(leader_entry(vec![time]));
        log
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn entry(&self, index: usize) -> Arc<Proposal> {
        self.entries[index].clone()
    }

    /// Returns the registry's hash after this many entries.
    pub fn hash_at(&self, applied: usize) -> u128 {
        match applied {
            0 => RegistrationDb::new().state_hash(),
            applied => self.hashes[applied - 1],
        }
    }

    pub fn commit(&mut self, entry: Arc<Proposal>) -> Vec<BatchResult> {
        let applied = self.registry.apply(&entry).expect("the registry is usable");
        self.hashes.push(self.registry.state_hash());
        self.entries.push(entry);
        applied.results
    }

    /// Commits one batch as a leader does, which first records a restarted member as away.
    pub fn commit_batch(&mut self, batch: MemberBatch) -> BatchResult {
        if self.registry.is_unrecorded_restart(&batch) {
            self.commit(leader_entry(vec![Event::away(batch.member, batch.at)]));
        }
        self.commit(self.as_proposed(entry_of(vec![batch])))
            .remove(0)
    }

    /// The entry as a leader would append it now.
    pub fn as_proposed(&self, mut entry: Arc<Proposal>) -> Arc<Proposal> {
        let batches = &mut Arc::make_mut(&mut entry).batches;
        let applied_index = self.len() as u64;
        let leader = LeaderState {
            last_index: Some(applied_index),
            applied_index,
            db: &self.registry,
        };
        withdraw_overtaken_deletions(batches, |topic, channel| leader.is_idle(topic, channel));
        entry
    }

    pub fn is_away(&self, member: MemberId) -> bool {
        let row = self.registry.member(member);
        row.is_some_and(|row| row.away.is_some())
    }

    pub fn is_new(&self, batch: &MemberBatch) -> bool {
        is_new(&self.registry, batch)
    }
}

/// Whether a batch would be applied, rather than recognized as a duplicate.
pub fn is_new(db: &RegistrationDb, batch: &MemberBatch) -> bool {
    db.duplicate_result(batch).is_none()
}

/// The events of a change that an HTTP client has requested.
pub fn requested(event: Event) -> Vec<Event> {
    let client = Requester {
        address: "10.0.0.9:50000".into(),
        token: None,
    };
    vec![Event::RequestedBy { client }, event]
}

pub fn entry_of(batches: Vec<MemberBatch>) -> Arc<Proposal> {
    Arc::new(Proposal {
        batches,
        leader_events: Vec::new(),
    })
}

pub fn leader_entry(leader_events: Vec<Event>) -> Arc<Proposal> {
    Arc::new(Proposal {
        batches: Vec::new(),
        leader_events,
    })
}

/// Returns the registry as it is after a restart, or after being installed from a snapshot.
pub fn reloaded(db: &RegistrationDb) -> RegistrationDb {
    db.reloaded().expect("a registry can be loaded")
}
