//! Numbers the steps that change the registry, so that a reader can tell whether a topic or a producer has changed since
//! the last read.
//!
//! Revisions are local to a process, and not part of the replicated state. Unlike hashes, they never return to an
//! earlier value, so a reader that has seen a change between two of its pages cannot mistake its result for the earlier
//! state.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Change, Invalidations, RegistrationDb};
use crate::registry::rows::ProducerNumber;

/// The number of steps that this process has applied.
pub type Revision = u64;

/// If the changed producers of a step have more topics, all topics count as changed. This bounds the work of a step.
const MAX_REVISED_TOPICS: usize = 1024;

/// This many producers with consecutive numbers share a revision, so that a reader checks a page of them at once.
pub const PRODUCERS_PER_REVISION: ProducerNumber = 128;

#[derive(Debug, Default)]
pub(super) struct Revisions {
    current: Revision,
    /// The last step that may have changed any topic.
    last_global_change: Revision,
    /// The last step that changed one of the producers that share a revision. Producer numbers are reused, so this is
    /// bounded by the largest number of producers that the registry has had.
    by_producer_group: BTreeMap<ProducerNumber, Revision>,
}

impl RegistrationDb {
    /// The revision of the last step.
    pub fn revision(&self) -> Revision {
        self.revisions.current
    }

    /// A revision since which no event has changed the channels or the producers of a topic.
    pub fn topic_revision(&self, topic: &str) -> Revision {
        self.topics.get(topic).map_or(self.revision(), |topic| {
            topic.revision.max(self.revisions.last_global_change)
        })
    }

    /// A revision since which no event has changed the [view](super::ProducerView) of the producer with this number.
    pub fn producer_revision(&self, number: ProducerNumber) -> Revision {
        let group = number / PRODUCERS_PER_REVISION;
        let changed = self.revisions.by_producer_group.get(&group).copied();
        changed.unwrap_or(0).max(self.revisions.last_global_change)
    }

    /// Replaces this registry with one from a snapshot, whose revisions continue after the current revision. Returns
    /// the old registry.
    pub fn replace(&mut self, mut new: RegistrationDb) -> RegistrationDb {
        let current = self.revision().max(new.revision()) + 1;
        new.revisions = Revisions {
            current,
            last_global_change: current,
            by_producer_group: BTreeMap::new(),
        };
        std::mem::replace(self, new)
    }

    /// Assigns the next revision to the producers and topics that a step may have changed.
    pub(super) fn bump_revisions(&mut self, changes: &[Change], invalidations: &Invalidations) {
        self.revisions.current += 1;
        let current = self.revisions.current;
        for number in &invalidations.producers {
            let group = number / PRODUCERS_PER_REVISION;
            self.revisions.by_producer_group.insert(group, current);
        }
        let of_producers: Vec<Arc<str>> = self
            .changed_attachments(invalidations)
            .flat_map(|attachment| &attachment.topics)
            .take(MAX_REVISED_TOPICS + 1)
            .cloned()
            .collect();
        if invalidations.members_changed || of_producers.len() > MAX_REVISED_TOPICS {
            self.revisions.last_global_change = current;
            return;
        }
        let named = changes.iter().filter_map(|change| match change {
            Change::Topic { name, .. } => Some(name),
            Change::Row(_) => None,
        });
        for name in named.chain(&of_producers) {
            if let Some(topic) = self.topics.get_mut(name) {
                topic.revision = current;
            }
        }
    }
}
