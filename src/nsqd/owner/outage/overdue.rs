//! Tracks the overdue producers: those for which this member could not commit a change in time. PURE.
//!
//! With a quorum, and apart from the [`recovery`](super::recovery), responses differ from the registry only for these
//! producers, so [`pending`](super::pending) examines no others. A producer becomes overdue when one of its commands is
//! answered without a commit, or when a periodic check finds a difference that has lasted too long. Only that check ends
//! the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::values::ProducerId;

pub(super) type ProducerSet = BTreeSet<Arc<ProducerId>>;

/// The producers for which responses may differ from the registry.
#[derive(Debug, Default)]
pub(in crate::nsqd::owner) struct OverdueProducers {
    pub(super) all: ProducerSet,
    /// The producers that the registry may list for too many topics.
    pub(super) with_removals: ProducerSet,
    /// The producers that want each topic, so that a lookup costs time in proportion to its response.
    pub(super) by_topic: BTreeMap<Arc<str>, ProducerSet>,
    /// The inverse of `by_topic`.
    topics: BTreeMap<Arc<ProducerId>, BTreeSet<Arc<str>>>,
    /// See [`Owner::pending_revision`].
    pub(super) revision: u64,
}

impl OverdueProducers {
    pub(super) fn clear(&mut self) {
        *self = OverdueProducers {
            revision: self.revision + 1,
            ..OverdueProducers::default()
        };
    }

    pub(in crate::nsqd::owner) fn remove(&mut self, id: &ProducerId) {
        if self.all.remove(id) {
            self.with_removals.remove(id);
            self.remove_from_index(id);
            self.revision += 1;
        }
    }

    /// Records a change of a session or an orphan. The session's producer need not be overdue: during and after an outage,
    /// any session can decide whether and in which order lookups list its nsqd.
    pub(in crate::nsqd::owner) fn mark_changed(&mut self) {
        self.revision += 1;
    }

    /// Records that a producer wants a topic.
    pub(in crate::nsqd::owner) fn add_topic(&mut self, id: &Arc<ProducerId>, topic: &Arc<str>) {
        if self.all.contains(id) {
            let topics = self.topics.entry(id.clone()).or_default();
            if topics.insert(topic.clone()) {
                let producers = self.by_topic.entry(topic.clone()).or_default();
                producers.insert(id.clone());
            }
        }
    }

    /// Records that no session of a producer wants a topic.
    pub(super) fn remove_topic(&mut self, id: &ProducerId, topic: &str) {
        if let Some(topics) = self.topics.get_mut(id) {
            topics.remove(topic);
        }
        if let Some(producers) = self.by_topic.get_mut(topic)
            && producers.remove(id)
            && producers.is_empty()
        {
            self.by_topic.remove(topic);
        }
    }

    pub(super) fn remove_from_index(&mut self, id: &ProducerId) {
        for topic in self.topics.remove(id).into_iter().flatten() {
            self.remove_topic(id, &topic);
        }
    }
}
