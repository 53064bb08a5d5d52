//! Paces the audit, which compares all names of one producer after the other with the registry. PURE.
//!
//! An audit is a full scan that should find no difference, because the owner queues every name that changes.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::values::ProducerId;
use raftlookupd_raft::storage::sorted_hash_map::SortedHashMap;

use crate::nsqd::owner::producer::ProducerState;

/// Limit of names audited per tick, about half a millisecond of work. A million registrations of one nsqd
/// take a quarter of an hour.
const MAX_AUDITS_PER_TICK: usize = 256;

/// The progress and the result of the audit.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The producer whose audit began last.
    cursor: Option<Arc<ProducerId>>,
    /// How many more names may be audited before the next tick.
    budget: usize,
    corrections: u64,
}

impl Audit {
    /// Continues the audit of the current producer, or starts that of the next. Returns the producer to reconcile.
    pub(super) fn tick(
        &mut self,
        producers: &mut SortedHashMap<Arc<ProducerId>, ProducerState>,
    ) -> Option<Arc<ProducerId>> {
        self.budget = MAX_AUDITS_PER_TICK;
        if let Some(id) = &self.cursor
            && let Some(producer) = producers.get(id)
            && producer.names.full_scan().is_some_and(|scan| scan.is_audit)
        {
            return Some(id.clone());
        }
        let from = self.cursor.take().map_or(Unbounded, Excluded);
        let (next, _) = producers
            .range::<Arc<ProducerId>, _>((from, Unbounded))
            .next()?;
        let id = self.cursor.insert(next.clone()).clone();
        let producer = producers.get_mut(&id)?;
        (producer.lifecycle.has_sessions() && producer.names.start_audit()).then_some(id)
    }

    /// Takes one name from the budget. Returns `false` if the audit has to wait for the next tick.
    pub(super) fn try_spend(&mut self) -> bool {
        let has_budget = self.budget > 0;
        self.budget = self.budget.saturating_sub(1);
        has_budget
    }

    pub(super) fn record_correction(&mut self) {
        self.corrections += 1;
    }

    /// The number of differences that were found.
    pub(super) fn corrections(&self) -> u64 {
        self.corrections
    }
}
