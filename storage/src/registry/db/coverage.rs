//! Finds which of a topic's connected nsqds have registered which of its channels.
//!
//! A channel gets messages only from the nsqds that have it. The [gaps](super::gaps) are the declared channels that some
//! of the same nsqds lack.

use std::collections::HashMap;
use std::sync::Arc;

use foldhash::fast::RandomState;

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
    /// At most `limit` of the channels that it has claimed at any member, in order.
    fn channels_after(&self, topic: &Topic, after: Option<&str>, limit: usize) -> Vec<Arc<str>> {
        let of_claim =
            |claim: &&TopicClaim| claim.channels.names_after(&topic.channels, after, limit);
        let mut channels = Vec::from_iter(self.claims.iter().flat_map(of_claim));
        channels.sort();
        channels.dedup();
        channels.truncate(limit);
        channels
    }

    pub(super) fn has_claimed(&self, channel: ChannelRef<'_>) -> bool {
        self.claims
            .iter()
            .any(|claim| claim.channels.contains(channel))
    }
}

/// Counts the nsqds of a topic and of each of its channels, in steps of bounded work. It visits only the claims that exist,
/// and not every pair of an nsqd and a channel. The registry may change between the steps.
#[derive(Debug, Default)]
pub struct CoverageScan {
    /// The last claim of the topic that is done.
    claim_cursor: Option<AttachmentNumber>,
    /// A claim whose nsqd has more channels than one step could count, and the last channel that is done.
    channel_cursor: Option<(AttachmentNumber, Arc<str>)>,
    nsqds: usize,
    nsqds_by_channel: HashMap<Arc<str>, usize, RandomState>,
}

impl CoverageScan {
    /// Counts some more claims, and returns whether all are counted.
    pub fn step(&mut self, db: &RegistrationDb, topic: &str) -> bool {
        let Some(topic) = db.topics.get(topic) else {
            return true;
        };
        let (cursor, mut budget) = (self.claim_cursor, MAX_PAIRS_PER_STEP);
        let (claims, next) = topic.claims_after(cursor.as_ref(), MAX_CLAIMS_PER_STEP);
        for (&number, _) in claims {
            if let Some(nsqd) = db.connected_nsqd(topic, number) {
                let resumed = self.channel_cursor.take().filter(|(of, _)| *of == number);
                self.nsqds += usize::from(resumed.is_none());
                let after = resumed.as_ref().map(|(_, channel)| &**channel);
                let channels = nsqd.channels_after(topic, after, budget);
                budget -= channels.len();
                self.channel_cursor = channels
                    .last()
                    .filter(|_| budget == 0)
                    .map(|last| (number, last.clone()));
                for channel in channels {
                    *self.nsqds_by_channel.entry(channel).or_default() += 1;
                }
                if budget == 0 {
                    return false;
                }
            }
            self.claim_cursor = Some(number);
        }
        next.is_none()
    }

    /// The number of connected nsqds that have the topic.
    pub fn topic_nsqds(&self) -> usize {
        self.nsqds
    }

    /// How many of them have this channel.
    pub fn channel_nsqds(&self, channel: &str) -> usize {
        self.nsqds_by_channel.get(channel).copied().unwrap_or(0)
    }
}

impl RegistrationDb {
    /// Calls `on_nsqd` with some of the connected nsqds that a topic has after the cursor, and with whether each has the
    /// channel. Returns the next cursor if there are more.
    pub fn channel_coverage_after(
        &self,
        topic: &str,
        channel: &str,
        cursor: Option<AttachmentNumber>,
        mut on_nsqd: impl FnMut(&ProducerId, bool),
    ) -> Option<AttachmentNumber> {
        let topic = self.topics.get(topic)?;
        let channel = topic.channels.find(channel)?;
        let (claims, next) = topic.claims_after(cursor.as_ref(), MAX_CLAIMS_PER_STEP);
        for nsqd in claims.filter_map(|(number, _)| self.connected_nsqd(topic, *number)) {
            on_nsqd(&nsqd.producer.row.id, nsqd.has_claimed(channel));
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
