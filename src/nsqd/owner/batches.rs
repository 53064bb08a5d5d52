//! Tracks the producers that wait for a batch, and the batches that are not applied here yet. PURE.
//!
//! - `propose` builds a batch, for which `reconcile` finds the differences of each producer.
//! - `applied` handles its outcome, and the changes by other members.
//! - `audit` looks for differences that the owner has missed.

mod applied;
mod audit;
mod propose;
mod reconcile;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::producer::{ProducerState, ProposedChange, UndecidedChanges};
use super::receipts::Receipt;
use super::waiting::budget::SampleStart;
use super::{MonotonicTime, Owner, STALL_TIMEOUT};
use audit::Audit;

/// Limit of batches that are proposed but not applied here yet. A member at the limit is lagging.
const MAX_IN_FLIGHT_BATCHES: usize = 64;

/// The way of this member's changes into the log.
#[derive(Debug, Default)]
pub(super) struct Batches {
    /// The producers with names to compare.
    producer_queue: VecDeque<Arc<ProducerId>>,
    /// Includes all producers that are changing, so that a deletion need not scan the fleet for them.
    recently_changed: BTreeSet<Arc<ProducerId>>,
    /// How often a producer was queued because it had changed.
    revision: u64,
    in_flight: VecDeque<InFlightBatch>,
    /// When work last began or advanced.
    progress_at: MonotonicTime,
    /// When a batch last became known to be committed.
    last_commit_at: MonotonicTime,
    was_removals_only: bool,
    audit: Audit,
}

/// A proposed batch that is not applied here yet.
#[derive(Debug)]
struct InFlightBatch {
    sequence: u64,
    /// The receipts, whose events come right before those of the changes.
    receipts: Vec<Receipt>,
    /// The position of the first change in the batch.
    first_position: usize,
    changes: Vec<ProposedChange>,
    /// The last REGISTER before the batch was made. A delete acknowledged before that REGISTER is
    /// applied before this batch.
    last_register: u64,
    /// Already recorded names whose REGISTERs this batch confirms.
    unconfirmed: Vec<(Arc<ProducerId>, SharedRegistrationKey)>,
    /// The orphans that this batch creates, after its changes.
    orphans: Vec<SharedRegistrationKey>,
    /// Whether it ends with member deletions.
    has_deletions: bool,
    started: SampleStart,
    /// When the batch became known to be committed, and the waiting commands got their replies.
    committed_at: Option<MonotonicTime>,
    /// Whether its names are served as pending, because it is committed but still not applied here.
    is_served_as_pending: bool,
}

impl Batches {
    /// Whether another batch may be proposed.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT_BATCHES
    }

    /// Whether the last batch was limited to removals, because the member is read-only.
    pub(super) fn was_removals_only(&self) -> bool {
        self.was_removals_only
    }

    pub(super) fn has_committed_since(&self, since: MonotonicTime) -> bool {
        self.last_commit_at > since
    }

    pub(super) fn is_oldest_uncommitted(&self) -> bool {
        self.in_flight
            .front()
            .is_some_and(|batch| batch.committed_at.is_none())
    }

    pub(super) fn is_oldest_pending(&self) -> bool {
        self.in_flight
            .front()
            .is_some_and(|batch| batch.is_served_as_pending)
    }

    /// While this member is late in applying, the committed claims of a topic, each with the last REGISTER before its batch.
    pub(super) fn pending_claims(
        &self,
        topic: &Arc<str>,
    ) -> BTreeMap<(Arc<ProducerId>, SharedRegistrationKey), u64> {
        let mut claims = BTreeMap::new();
        for batch in self
            .in_flight
            .iter()
            .filter(|batch| self.is_oldest_pending() && batch.committed_at.is_some())
        {
            for change in batch
                .receipts
                .iter()
                .map(Receipt::change)
                .chain(batch.changes.iter().cloned())
            {
                if let ProposedChange::Claimed(id, (other, channel)) = change
                    && other == *topic
                {
                    claims.insert((id, (other, channel)), batch.last_register);
                }
            }
        }
        claims
    }

    /// Whether a batch in flight creates this name, or a channel of it, as an orphan.
    pub(super) fn is_creating(&self, (topic, channel): &SharedRegistrationKey) -> bool {
        let mut orphans = self.in_flight.iter().flat_map(|batch| &batch.orphans);
        orphans.any(|(other, sub)| other == topic && (channel.is_none() || sub == channel))
    }

    /// The receipts of the batches in flight, the oldest first.
    pub(super) fn receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.in_flight.iter().flat_map(|batch| &batch.receipts)
    }

    pub(super) fn uncommitted_receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.in_flight
            .iter()
            .filter(|batch| batch.committed_at.is_none())
            .flat_map(|batch| &batch.receipts)
    }

    /// The last receipt of the last batch.
    pub(super) fn last_receipt(&self) -> Option<&Receipt> {
        self.in_flight.back()?.receipts.last()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn corrections(&self) -> u64 {
        self.audit.corrections()
    }

    /// Marks the batches that were committed by this time as pending. Returns the changes of those that were not before.
    pub(super) fn mark_pending(&mut self, committed_by: MonotonicTime) -> Vec<ProposedChange> {
        let mut changes = Vec::new();
        for batch in &mut self.in_flight {
            if batch.committed_at.is_some_and(|at| at <= committed_by)
                && !std::mem::replace(&mut batch.is_served_as_pending, true)
            {
                changes.extend(batch.changes.iter().cloned());
            }
        }
        changes
    }

    /// Must be called whenever a producer begins to [change](ProducerState::is_changing).
    pub(super) fn mark_changed(&mut self, id: &Arc<ProducerId>, producer: &mut ProducerState) {
        if !std::mem::replace(&mut producer.has_changed_recently, true) {
            self.recently_changed.insert(id.clone());
        }
    }

    /// Forgets the batches of an incarnation that has ended.
    pub(super) fn abandon_in_flight(&mut self, now: MonotonicTime) {
        self.in_flight.clear();
        self.progress_at = now;
    }
}

impl Owner {
    /// Whether there may be something to propose.
    pub fn has_work(&self) -> bool {
        (!self.batches.producer_queue.is_empty()
            || !self.receipts.is_empty()
            || self.can_create_orphans()
            || self.has_nsqds_to_close()
            || self.can_propose_deletions())
            && self.batches.has_room()
    }

    /// Whether the next batch may create orphans. One that is still listed may be about to go with this member's deletion.
    fn can_create_orphans(&self) -> bool {
        self.outage.orphans().is_due()
            && !self.batches.was_removals_only
            && !self.member_deletions.is_deleting()
    }

    /// Whether any change waits to be proposed or applied.
    pub(super) fn is_busy(&self) -> bool {
        !self.batches.producer_queue.is_empty()
            || !self.receipts.is_empty()
            || !self.batches.in_flight.is_empty()
    }

    /// Whether this member's changes have not advanced for [`STALL_TIMEOUT`]. This also covers causes that the caller
    /// cannot see, such as a disk that hangs.
    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled_for(STALL_TIMEOUT)
    }

    pub(super) fn is_stalled_for(&self, timeout: Duration) -> bool {
        self.is_busy() && self.now.monotonic >= self.batches.progress_at + timeout
    }

    /// Starts the clock of [`is_stalled`](Self::is_stalled), unless there is work already.
    pub(super) fn begin_work(&mut self) {
        if !self.is_busy() {
            self.batches.progress_at = self.now.monotonic;
        }
    }

    /// Queues a producer that has changed for the next batch.
    pub(super) fn enqueue(&mut self, id: &Arc<ProducerId>) {
        self.batches.revision += 1;
        self.enqueue_without_revision(id);
    }

    /// Queues a producer only to continue or repeat its comparison, which changes no response.
    pub(super) fn enqueue_without_revision(&mut self, id: &Arc<ProducerId>) {
        self.begin_work();
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        self.batches.mark_changed(id, producer);
        if !std::mem::replace(&mut producer.is_queued, true) {
            self.batches.producer_queue.push_back(id.clone());
        }
    }

    /// Queues a registered name for comparison with the registry.
    pub(super) fn enqueue_registered(&mut self, id: &Arc<ProducerId>, name: SharedRegistrationKey) {
        if let Some(producer) = self.producers.get_mut(id) {
            producer.names.push_registered(name);
        }
        self.enqueue(id);
    }

    fn enqueue_all(&mut self) {
        let ids: Vec<Arc<ProducerId>> = self.producers.keys().cloned().collect();
        for id in ids {
            self.enqueue(&id);
        }
    }

    /// Drops the producers that are forgotten, and the marks of those that no longer change.
    pub(super) fn dequeue_forgotten(&mut self) {
        self.batches
            .producer_queue
            .retain(|id| self.producers.contains_key(id));
        self.batches.recently_changed.retain(|id| {
            self.producers.get_mut(id).is_some_and(|producer| {
                producer.has_changed_recently = producer.is_changing() || producer.is_queued;
                producer.has_changed_recently
            })
        });
    }

    /// The producers that are [changing](ProducerState::is_changing).
    pub(super) fn changing_producers(
        &self,
    ) -> impl Iterator<Item = (&Arc<ProducerId>, &ProducerState)> {
        let recent = self.batches.recently_changed.iter();
        recent
            .filter_map(|id| self.producers.get_key_value(id))
            .filter(|(_, producer)| producer.is_changing())
    }

    pub(super) fn continue_audit(&mut self) {
        if let Some(id) = self.batches.audit.tick(&mut self.producers) {
            self.enqueue_without_revision(&id);
        }
    }

    /// Checks the queue, the marks of changing producers, and that the undecided changes are those of the batches and receipts.
    pub(super) fn check_batch_invariants(&self) {
        let mut undecided = BTreeMap::<_, UndecidedChanges>::new();
        let proposed = self
            .batches
            .in_flight
            .iter()
            .flat_map(|batch| &batch.changes);
        for change in self
            .unapplied_receipts()
            .map(Receipt::change)
            .chain(proposed.cloned())
        {
            undecided
                .entry(change.producer().clone())
                .or_default()
                .insert(&change);
        }
        for (id, producer) in self.producers.iter() {
            producer
                .undecided
                .check_equals(&undecided.remove(id).unwrap_or_default());
            let places = self
                .batches
                .producer_queue
                .iter()
                .filter(|other| *other == id);
            assert_eq!(
                places.count(),
                usize::from(producer.is_queued),
                "the places of {id:?} in the queue"
            );
            assert!(
                producer.has_changed_recently || !producer.is_changing(),
                "{id:?} is changing, but not marked"
            );
            let is_indexed = self.batches.recently_changed.contains(id);
            assert!(
                is_indexed || !producer.has_changed_recently,
                "{id:?} is marked, but not indexed"
            );
        }
        assert!(
            undecided.is_empty(),
            "changes without a producer: {undecided:?}"
        );
        let in_flight = self.batches.in_flight.iter();
        self.outage
            .orphans()
            .check_invariants(in_flight.flat_map(|batch| &batch.orphans));
    }
}
