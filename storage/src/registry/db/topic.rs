//! Holds one topic: its channels, claims, tombstones and remembered releases.
//!
//! A claim of a topic holds the channels claimed by the same attachment, so that they are removed
//! with it at once, however many there are. Only `#ephemeral` channels are visited one by one,
//! since each is removed with its last claim.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::channels::{Channels, ClaimedChannels};
use super::revisions::Revision;
use crate::compact_map::CompactMap;
use crate::registry::rows::{AttachmentNumber, ProducerNumber};
use crate::registry::values::UnixMillis;

#[derive(Debug, Default)]
pub(super) struct Topic {
    pub(super) channels: Channels,
    pub(super) claims: CompactMap<AttachmentNumber, TopicClaim>,
    pub(super) tombstones: BTreeMap<ProducerNumber, UnixMillis>,
    /// Names that producers released at a present member while their other attachments still claim
    /// them, with the time of the release.
    pub(super) released: BTreeMap<ReleaseKey, UnixMillis>,
    /// The sum of the hashes of all its rows.
    pub(super) hash: u128,
    /// The last step that changed it, or one of its producers.
    pub(super) revision: Revision,
}

/// A producer and the name that it released: the topic, or one of its channels.
pub(super) type ReleaseKey = (ProducerNumber, Option<Arc<str>>);

/// One attachment's claim of a topic.
#[derive(Debug, Default)]
pub(super) struct TopicClaim {
    pub(super) channels: ClaimedChannels,
    /// Queries ignore the claim while it is being removed step by step.
    pub(super) releasing: bool,
}

impl Topic {
    /// The number of its rows.
    pub(super) fn row_count(&self) -> usize {
        let claims = self.claims.values().map(|claim| 1 + claim.channels.len());
        let other_rows = self.tombstones.len() + self.released.len();
        1 + self.channels.len() + claims.sum::<usize>() + other_rows
    }

    /// Whether an attachment claims the topic, or one of its channels, and is not releasing it.
    pub(super) fn is_claimed_by(&self, number: AttachmentNumber, channel: Option<&str>) -> bool {
        self.claims
            .get(&number)
            .filter(|claim| !claim.releasing)
            .is_some_and(self.channel_filter(channel))
    }

    /// The claims of the topic, or of one of its channels, in order of attachments. Includes those
    /// that are being released.
    pub(super) fn claims_of(
        &self,
        channel: Option<&str>,
    ) -> impl Iterator<Item = (AttachmentNumber, &TopicClaim)> {
        let includes = self.channel_filter(channel);
        self.claims
            .iter()
            .filter(move |(_, claim)| includes(claim))
            .map(|(number, claim)| (*number, claim))
    }

    /// At most `limit` claims after `cursor`, in order, and the next cursor if there are more.
    pub(super) fn claims_after(
        &self,
        cursor: Option<&AttachmentNumber>,
        limit: usize,
    ) -> (
        impl Iterator<Item = (&AttachmentNumber, &TopicClaim)>,
        Option<AttachmentNumber>,
    ) {
        let claims = self.claims.iter_after(cursor).take(limit);
        let last = claims.clone().last().map(|(number, _)| *number);
        let next = last.filter(|last| self.claims.iter_after(Some(last)).next().is_some());
        (claims, next)
    }

    /// Returns a predicate for claims that include this channel. Every claim includes `None`.
    pub(super) fn channel_filter(&self, channel: Option<&str>) -> impl Fn(&TopicClaim) -> bool {
        let found = channel.map(|channel| self.channels.find(channel));
        move |claim| match found {
            None => true,
            Some(channel) => channel.is_some_and(|channel| claim.channels.contains(channel)),
        }
    }

    /// The names that a producer released.
    pub(super) fn releases_of(&self, number: ProducerNumber) -> Vec<ReleaseKey> {
        self.released
            .range((number, None)..)
            .take_while(|((of, _), _)| *of == number)
            .map(|(released, _)| released.clone())
            .collect()
    }
}
