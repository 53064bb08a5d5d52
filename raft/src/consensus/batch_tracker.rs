//! Tells a retried batch from another batch with the same number. PURE.
//!
//! The registry recognizes a retry by its incarnation and sequence number alone. But a process that is restored with its
//! memory, as from a snapshot of a virtual machine, uses numbers again that it had used after the snapshot. The registry
//! skips such a batch, so nobody may report it as applied:
//!
//! | member | rule |
//! |---|---|
//! | the leader | reports a batch as applied only if it remembers applying that same batch. Otherwise it reports no outcome |
//! | the sender, if the leader reports no outcome | looks for the batch among those that it has applied itself. A leader that has restarted may have forgotten it |
//! | the sender, before it applies a batch of its current incarnation that it has not sent | begins a new incarnation, which abandons the batch in flight |

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;

/// The last batches that this process has sent and applied.
#[derive(Debug, Default)]
pub(crate) struct BatchTracker {
    last_sent: Option<Arc<MemberBatch>>,
    /// For each member, the proposal that contains its last applied batch.
    last_applied: BTreeMap<MemberId, Arc<Proposal>>,
}

impl BatchTracker {
    /// Must be called before a batch is sent for the first time.
    pub(crate) fn record_sent(&mut self, batch: Arc<MemberBatch>) {
        self.last_sent = Some(batch);
    }

    /// Whether this process has sent anything under this incarnation.
    pub(crate) fn has_sent_under(&self, incarnation: u64) -> bool {
        let last = self.last_sent.as_ref();
        last.is_some_and(|last| last.incarnation == incarnation)
    }

    /// Whether this process has sent this batch of its member. The batches before the last one were compared when their
    /// outcome was decided.
    pub(crate) fn has_sent(&self, batch: &MemberBatch) -> bool {
        self.last_sent.as_ref().is_some_and(|last| {
            (last.incarnation == batch.incarnation && last.sequence > batch.sequence)
                || is_same_batch(last, batch)
        })
    }

    /// Must be called before `db` applies a proposal.
    pub(crate) fn record_applying(&mut self, proposal: &Arc<Proposal>, db: &RegistrationDb) {
        for batch in &proposal.batches {
            if db.duplicate_result(batch).is_none() {
                self.last_applied.insert(batch.member, proposal.clone());
            }
        }
        for event in &proposal.leader_events {
            if let Event::RemoveMember { member } = event {
                self.last_applied.remove(member);
            }
        }
    }

    /// Whether this is the last batch of its member that this process has applied.
    pub(crate) fn has_applied(&self, batch: &MemberBatch) -> bool {
        let proposal = self.last_applied.get(&batch.member);
        let mut applied = proposal.into_iter().flat_map(|it| &it.batches);
        applied.any(|applied| is_same_batch(applied, batch))
    }
}

/// Whether these are transmissions of one batch. A retry has a new timestamp, and an event that only the leader may
/// propose takes the place of each event that was withdrawn.
fn is_same_batch(a: &MemberBatch, b: &MemberBatch) -> bool {
    let is_same_event =
        |(a, b): (&Event, &Event)| a == b || a.is_leader_only() || b.is_leader_only();
    (a.member, a.incarnation, a.sequence) == (b.member, b.incarnation, b.sequence)
        && a.events.len() == b.events.len()
        && a.events.iter().zip(&b.events).all(is_same_event)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{create_topic, first_batch, proposal_of};

    #[test]
    fn a_skipped_batch_counts_as_applied_only_if_it_is_a_retry() {
        let (mut tracker, mut db) = (BatchTracker::default(), RegistrationDb::new());
        let original = first_batch(1, vec![create_topic("orders")]);
        let withdrawn = first_batch(1, vec![Event::Sweep]);
        let other = first_batch(1, vec![create_topic("clicks")]);
        for (batch, expected) in [(&original, true), (&other, false), (&withdrawn, true)] {
            let proposal = proposal_of(batch.clone());
            tracker.record_applying(&proposal, &db);
            db.apply(&proposal).unwrap();
            assert_eq!(tracker.has_applied(batch), expected, "{batch:?}");
        }

        let mut restarted = BatchTracker::default();
        restarted.record_applying(&proposal_of(other.clone()), &db);
        assert!(!restarted.has_applied(&other));
    }
}
