//! Finds which of a topic's connected nsqds have registered which of its channels.
//!
//! A channel gets messages only from the nsqds that have it. The [gaps](super::gaps) are the declared channels that some
//! of the same nsqds lack.

use std::sync::Arc;

use super::channels::ChannelRef;
use super::topic::{Topic, TopicClaim};
use super::{Producer, RegistrationDb};
use crate::registry::rows::AttachmentNumber;
use crate::registry::values::{ProducerId, UnixMillis};

/// Limit of the pairs of a claim and a channel that one step compares.
pub(super) const MAX_PAIRS_PER_STEP: usize = 4_096;
pub(super) const MAX_CLAIMS_PER_STEP: usize = 512;

/// A connected nsqd that has registered a topic, with its claims of the topic.
pub(super) struct ConnectedNsqd<'a> {
    pub(super) producer: &'a Producer,
    claims: Vec<&'a TopicClaim>,
    /// When the oldest of its connections that have the topic was made.
    pub(super) connected_at: UnixMillis,
}

impl ConnectedNsqd<'_> {
    pub(super) fn has_claimed(&self, channel: ChannelRef<'_>) -> bool {
        self.claims
            .iter()
            .any(|claim| claim.channels.contains(channel))
    }
}

impl RegistrationDb {
    /// Compares `channels` with the connected nsqds that a topic has after the cursor, and returns the next cursor if
    /// there are more. Calls `on_pair` with each nsqd, the index of each channel, and whether the nsqd has the channel.
    pub fn coverage_after(
        &self,
        topic: &str,
        channels: &[Arc<str>],
        cursor: Option<AttachmentNumber>,
        mut on_pair: impl FnMut(&ProducerId, usize, bool),
    ) -> Option<AttachmentNumber> {
        let topic = self.topics.get(topic)?;
        let listed: Vec<Option<ChannelRef<'_>>> = channels
            .iter()
            .map(|channel| topic.channels.find(channel))
            .collect();
        let limit = MAX_PAIRS_PER_STEP.checked_div(channels.len())?;
        let (claims, next) =
            topic.claims_after(cursor.as_ref(), limit.clamp(1, MAX_CLAIMS_PER_STEP));
        for nsqd in claims.filter_map(|(number, _)| self.connected_nsqd(topic, *number)) {
            for (index, channel) in listed.iter().enumerate() {
                let has_channel = channel.is_some_and(|channel| nsqd.has_claimed(channel));
                on_pair(&nsqd.producer.row.id, index, has_channel);
            }
        }
        next
    }

    /// Returns the nsqd of a claim. To count each nsqd once, only its first connection that has the topic returns it.
    pub(super) fn connected_nsqd<'a>(
        &'a self,
        topic: &'a Topic,
        number: AttachmentNumber,
    ) -> Option<ConnectedNsqd<'a>> {
        let producer = self
            .producers
            .get(&self.attachments.get(&number)?.row.producer)?;
        let mut nsqd = ConnectedNsqd {
            producer,
            claims: Vec::new(),
            connected_at: UnixMillis::MAX,
        };
        for own in producer.attachments.values() {
            let row = &self.attachments.get(own)?.row;
            // The claims of an absent attachment may be those of an earlier nsqd at this address.
            if !row.active || !self.is_present(*own) || !topic.is_claimed_by(*own, None) {
                continue;
            }
            if nsqd.claims.is_empty() && *own != number {
                return None;
            }
            nsqd.claims.extend(topic.claims.get(own));
            nsqd.connected_at = nsqd.connected_at.min(row.at);
        }
        (!nsqd.claims.is_empty()).then_some(nsqd)
    }
}
