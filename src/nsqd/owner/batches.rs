//! Tracks the producers that wait for a batch, and the batches that are not applied here yet. PURE.
//!
//! - `propose` builds a batch, for which `reconcile` finds the differences of each producer.
//! - `applied` handles its outcome, and the changes by other members.
//! - `audit` looks for differences that the owner has missed.

mod applied;
pub(super) mod audit;
mod propose;
mod reconcile;

use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::budget::SampleStart;
use super::producer::ProposedChange;
use super::receipts::Receipt;
use super::{MonotonicTime, Owner, STALL_TIMEOUT};

/// Limit of batches that are proposed but not applied here yet. A member at the limit is lagging.
pub(super) const MAX_IN_FLIGHT_BATCHES: usize = 64;

/// A proposed batch that is not applied here yet.
#[derive(Debug)]
pub(super) struct InFlightBatch {
    pub(super) sequence: u64,
    /// The receipts, whose events come right before those of the changes.
    pub(super) receipts: Vec<Receipt>,
    /// The position of the first change in the batch.
    pub(super) first_position: usize,
    pub(super) changes: Vec<ProposedChange>,
    /// The last REGISTER before the batch was made. A delete acknowledged before that REGISTER is
    /// applied before this batch.
    pub(super) last_register: u64,
    /// Already recorded names whose REGISTERs this batch confirms.
    pub(super) unconfirmed: Vec<(Arc<ProducerId>, SharedRegistrationKey)>,
    /// The orphans that this batch creates, after its changes.
    pub(super) orphans: Vec<SharedRegistrationKey>,
    pub(super) started: SampleStart,
    /// When the batch became known to be committed, and the waiting commands got their replies.
    pub(super) committed_at: Option<MonotonicTime>,
    /// Whether its names are served as pending, because it is committed but still not applied here.
    pub(super) is_overdue: bool,
}

impl Owner {
    /// Whether there may be something to propose.
    pub fn has_work(&self) -> bool {
        let can_create = self.outage.orphans.is_due() && !self.was_removals_only;
        (!self.producer_queue.is_empty() || !self.receipts.is_empty() || can_create)
            && self.in_flight.len() < MAX_IN_FLIGHT_BATCHES
    }

    /// Whether any change waits to be proposed or applied.
    pub(super) fn is_busy(&self) -> bool {
        !self.producer_queue.is_empty() || !self.receipts.is_empty() || !self.in_flight.is_empty()
    }

    /// Whether this member's changes have not advanced for [`STALL_TIMEOUT`]. This also covers causes that the caller
    /// cannot see, such as a disk that hangs.
    pub(super) fn is_stalled(&self) -> bool {
        self.is_busy() && self.now.monotonic >= self.progress_at + STALL_TIMEOUT
    }

    /// Starts the clock of [`is_stalled`](Self::is_stalled), unless there is work already.
    pub(super) fn begin_work(&mut self) {
        if !self.is_busy() {
            self.progress_at = self.now.monotonic;
        }
    }

    /// Queues a producer for the next batch.
    pub(super) fn enqueue(&mut self, id: &Arc<ProducerId>) {
        self.begin_work();
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        if !std::mem::replace(&mut producer.is_queued, true) {
            self.producer_queue.push_back(id.clone());
        }
    }

    /// Queues a registered name for comparison with the registry.
    pub(super) fn enqueue_registered(&mut self, id: &Arc<ProducerId>, name: SharedRegistrationKey) {
        if let Some(producer) = self.producers.get_mut(id) {
            producer.registered.insert(name);
        }
        self.enqueue(id);
    }

    fn enqueue_all(&mut self) {
        let ids: Vec<Arc<ProducerId>> = self.producers.keys().cloned().collect();
        for id in ids {
            self.enqueue(&id);
        }
    }
}
