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
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{ProducerId, is_ephemeral};

use super::Owner;

/// The ephemeral topics that this member has released for an nsqd without an UNREGISTER. Another member's claim can keep
/// such a topic for minutes, and each entry lasts only as long as a claim.
#[derive(Debug, Default)]
pub(super) struct LackedTopics(BTreeSet<(Arc<ProducerId>, Arc<str>)>);

impl LackedTopics {
    pub(super) fn insert(&mut self, id: &Arc<ProducerId>, name: &SharedRegistrationKey) {
        if let Some(topic) = ephemeral_topic(name) {
            self.0.insert((id.clone(), topic.clone()));
        }
    }

    /// Returns whether the nsqd had lacked the topic.
    pub(super) fn remove(&mut self, id: &Arc<ProducerId>, name: &SharedRegistrationKey) -> bool {
        ephemeral_topic(name).is_some_and(|topic| self.0.remove(&(id.clone(), topic.clone())))
    }

    pub(super) fn forget_unclaimed(&mut self, db: &RegistrationDb) {
        self.0.retain(|(id, topic)| db.has_any_claim(id, topic));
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
