//! Tracks the pending producers: those for which this member could not commit a change in time. PURE.
//!
//! With a quorum, and apart from the [`recovery`](super::recovery), responses differ from the registry only for these
//! producers, so [`pending`](super::pending) examines no others. A producer becomes pending when one of its commands is
//! answered without a commit, or when a periodic check finds a difference that has lasted too long. Only that check ends
//! the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::values::ProducerId;

pub(super) type ProducerSet = BTreeSet<Arc<ProducerId>>;

/// The producers for which responses may differ from the registry.
#[derive(Debug, Default)]
pub(super) struct PendingProducers {
    all: ProducerSet,
    /// The producers that the registry may list for too many topics.
    with_removals: ProducerSet,
    /// The producers that want each topic, so that a lookup costs time in proportion to its response.
    by_topic: BTreeMap<Arc<str>, ProducerSet>,
    /// The inverse of `by_topic`.
    topics: BTreeMap<Arc<ProducerId>, BTreeSet<Arc<str>>>,
}

impl PendingProducers {
    pub(super) fn all(&self) -> &ProducerSet {
        &self.all
    }

    pub(super) fn with_removals(&self) -> &ProducerSet {
        &self.with_removals
    }

    pub(super) fn with_topic(&self, topic: &str) -> Option<&ProducerSet> {
        self.by_topic.get(topic)
    }

    pub(super) fn contains(&self, id: &ProducerId) -> bool {
        self.all.contains(id)
    }

    pub(super) fn has_removals(&self, id: &ProducerId) -> bool {
        self.with_removals.contains(id)
    }

    /// Adds a producer that wants these topics, or replaces its topics.
    pub(super) fn insert(&mut self, id: &Arc<ProducerId>, topics: &[Arc<str>]) {
        self.all.insert(id.clone());
        self.remove_from_index(id);
        for topic in topics {
            self.add_topic(id, topic);
        }
    }

    pub(super) fn set_removals(&mut self, id: &Arc<ProducerId>, has_removals: bool) {
        if has_removals {
            self.with_removals.insert(id.clone());
        } else {
            self.with_removals.remove(id);
        }
    }

    pub(super) fn remove(&mut self, id: &ProducerId) {
        self.all.remove(id);
        self.with_removals.remove(id);
        self.remove_from_index(id);
    }

    /// Records that a producer wants a topic.
    pub(super) fn add_topic(&mut self, id: &Arc<ProducerId>, topic: &Arc<str>) {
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

    fn remove_from_index(&mut self, id: &ProducerId) {
        for topic in self.topics.remove(id).into_iter().flatten() {
            self.remove_topic(id, &topic);
        }
    }

    /// Checks that the two indexes are inverses, and have only pending producers.
    pub(super) fn check_invariants(&self) {
        let mut inverse = BTreeMap::<Arc<str>, ProducerSet>::new();
        for (id, topics) in &self.topics {
            assert!(self.all.contains(id), "{id:?} is indexed, but not pending");
            for topic in topics {
                inverse.entry(topic.clone()).or_default().insert(id.clone());
            }
        }
        assert_eq!(self.by_topic, inverse, "the pending producers by topic");
        assert!(
            self.with_removals.is_subset(&self.all),
            "a producer with removals is not pending"
        );
    }
}
