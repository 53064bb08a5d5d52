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

    pub(super) fn remove(&mut self, id: &Arc<ProducerId>, name: &SharedRegistrationKey) {
        if let Some(topic) = ephemeral_topic(name) {
            self.topics.remove(&(id.clone(), topic.clone()));
        }
    }
}

fn ephemeral_topic((topic, channel): &SharedRegistrationKey) -> Option<&Arc<str>> {
    (channel.is_none() && is_ephemeral(topic)).then_some(topic)
}

impl Owner {
    /// Checks some of the lacked topics, and forgets those whose end is past.
    pub(super) fn forget_lacked_topics(&mut self, db: &RegistrationDb) {
        let lacked = &mut self.lacked_topics;
        let from = lacked.cursor.take().map_or(Unbounded, Excluded);
        let page = lacked
            .topics
            .range((from, Unbounded))
            .take(MAX_CHECKS_PER_TICK);
        for entry in Vec::from_iter(page.cloned()) {
            let (id, topic) = &entry;
            // A late release ends the topic once more, although another member has created its channels again.
            let is_undecided = self.producers.get(id).is_some_and(|producer| {
                let is_queued = producer.names.has_unregistered(&(topic.clone(), None));
                is_queued || producer.undecided.releases_topic(topic)
            });
            if !is_undecided && !db.has_any_claim(id, topic) {
                lacked.topics.remove(&entry);
            }
            lacked.cursor = Some(entry);
        }
    }

    /// Handles the applied end of an ephemeral topic.
    pub(super) fn on_channels_lost(
        &mut self,
        topic: Arc<str>,
        channels: Vec<Arc<str>>,
        released_by: Option<ProducerId>,
    ) {
        let lacked = &self.lacked_topics.topics;
        if released_by.is_none_or(|id| lacked.contains(&(Arc::new(id), topic.clone()))) {
            self.keep_lost_names(channels.into_iter().map(|it| (topic.clone(), Some(it))));
        }
    }
}
