//! Keeps the durable channels of an ephemeral topic that has ended without an UNREGISTER. PURE.
//!
//! The registry removes such a topic with its last claim. A `Release` in the log stands both for an UNREGISTER and for a topic
//! that a restarted nsqd merely lacks, so only the member that has proposed it can tell the two apart.
//!
//! | the topic ends because its last nsqd | its durable channels are created again by |
//! |---|---|
//! | has gone | every member |
//! | has returned without it | the members that have released it for that reason |
//! | has unregistered it | nobody |

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{ProducerId, is_ephemeral};

use super::Owner;

/// Limits the work of one tick.
const MAX_CHECKS_PER_TICK: usize = 64;

type NsqdTopic = (Arc<ProducerId>, Arc<str>);

/// The ephemeral topics that this member has released for an nsqd without an UNREGISTER. Another member's claim can keep
/// such a topic for minutes, and each entry lasts about as long as that claim.
#[derive(Debug, Default)]
pub(super) struct LackedTopics {
    topics: BTreeSet<NsqdTopic>,
    /// The last entry that was checked.
    cursor: Option<NsqdTopic>,
}

impl LackedTopics {
    pub(super) fn insert(&mut self, id: &Arc<ProducerId>, name: &SharedRegistrationKey) {
        if let Some(topic) = ephemeral_topic(name) {
            self.topics.insert((id.clone(), topic.clone()));
        }
    }

    /// Returns whether the nsqd had lacked the topic.
    pub(super) fn remove(&mut self, id: &Arc<ProducerId>, name: &SharedRegistrationKey) -> bool {
        ephemeral_topic(name).is_some_and(|topic| self.topics.remove(&(id.clone(), topic.clone())))
    }

    /// Checks some of the entries.
    pub(super) fn forget_unclaimed(&mut self, db: &RegistrationDb) {
        let from = self.cursor.take().map_or(Unbounded, Excluded);
        let page = self
            .topics
            .range((from, Unbounded))
            .take(MAX_CHECKS_PER_TICK);
        for entry in Vec::from_iter(page.cloned()) {
            if !db.has_any_claim(&entry.0, &entry.1) {
                self.topics.remove(&entry);
            }
            self.cursor = Some(entry);
        }
    }
}

fn ephemeral_topic((topic, channel): &SharedRegistrationKey) -> Option<&Arc<str>> {
    (channel.is_none() && is_ephemeral(topic)).then_some(topic)
}

impl Owner {
    /// Handles the applied end of an ephemeral topic.
    pub(super) fn on_channels_lost(
        &mut self,
        topic: Arc<str>,
        channels: Vec<Arc<str>>,
        released_by: Option<ProducerId>,
    ) {
        let name = (topic.clone(), None);
        if released_by.is_none_or(|id| self.lacked_topics.remove(&Arc::new(id), &name)) {
            self.keep_lost_names(channels.into_iter().map(|it| (topic.clone(), Some(it))));
        }
    }
}
