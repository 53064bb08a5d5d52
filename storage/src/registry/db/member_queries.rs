//! Answers a member's queries about its own attachments and claims, for comparison with its
//! sessions.

use std::sync::Arc;

use super::{OwnedProducer, RegistrationDb};
use crate::registry::close::Close;
use crate::registry::event::NO_CONNECTION;
use crate::registry::rows::AttachmentNumber;
use crate::registry::values::{HttpOrigin, MemberId, ProducerId, UnixMillis, is_ephemeral};

/// A topic, and optionally one of its channels, with strings that are shared with the registry.
pub type SharedRegistrationKey = (Arc<str>, Option<Arc<str>>);

/// A producer's attachment at one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedAttachment {
    /// The incarnation of the member that recorded it.
    pub incarnation: u64,
    /// When the nsqd sent IDENTIFY.
    pub at: UnixMillis,
    /// Whether the member reports that it receives PINGs.
    pub active: bool,
    /// Whether it has no session, and its claims are only kept for the nsqd's return.
    pub vacant: bool,
}

/// The position of a scan of [`RegistrationDb::producers_without_session`]: an incarnation, and an attachment that it
/// recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InheritedCursor {
    incarnation: u64,
    attachment: AttachmentNumber,
}

impl RegistrationDb {
    /// The attachment of a producer at a member.
    pub fn recorded_attachment(
        &self,
        member: MemberId,
        producer: &ProducerId,
    ) -> Option<RecordedAttachment> {
        let number = self.attachment_of(member, producer)?;
        let row = &self.attachments.get(&number)?.row;
        Some(RecordedAttachment {
            incarnation: row.incarnation,
            at: row.at,
            active: row.active,
            vacant: self.vacant_since.contains_key(&number),
        })
    }

    /// A producer as a member has recorded it.
    pub fn recorded_producer(&self, member: MemberId, id: ProducerId) -> Option<OwnedProducer> {
        let row = &self.attachments.get(&self.attachment_of(member, &id)?)?.row;
        Some(OwnedProducer {
            id,
            remote_address: row.remote_address.clone(),
            info: row.info.clone(),
            attached_at: row.at,
        })
    }

    /// The present members to which a producer is connected, each with the time of the IDENTIFY.
    pub fn present_connections(
        &self,
        producer: &ProducerId,
    ) -> impl Iterator<Item = (MemberId, UnixMillis)> {
        self.attachments_of(producer)
            .filter(|(_, number)| self.is_present(*number))
            .filter_map(|(_, number)| self.attachments.get(&number))
            // A reader can come between such an attachment and its end.
            .filter(|attachment| attachment.row.remote_address != NO_CONNECTION)
            .map(|attachment| (attachment.row.member, attachment.row.at))
    }

    /// Whether a producer's claim at a member is recorded.
    pub fn is_claim_recorded(
        &self,
        member: MemberId,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
    ) -> bool {
        self.topics.get(topic).is_some_and(|topic| {
            let number = self.attachment_of(member, producer);
            number.is_some_and(|number| topic.is_claimed_by(number, channel))
        })
    }

    /// The registry's own copy of a name, which callers can share instead of allocating.
    pub fn shared_key(&self, topic: &str, channel: Option<&str>) -> Option<SharedRegistrationKey> {
        let (name, topic) = self.topics.get_key_value(topic)?;
        let channel = match channel {
            Some(channel) => Some(topic.channels.find(channel)?.name.clone()),
            None => None,
        };
        Some((name.clone(), channel))
    }

    /// A producer's recorded claims at a member that follow `after`, in order, a topic before its channels. Returns at
    /// most `limit`, and fewer only if there are no others.
    pub fn recorded_claims_after(
        &self,
        member: MemberId,
        producer: &ProducerId,
        after: Option<&SharedRegistrationKey>,
        limit: usize,
    ) -> Vec<SharedRegistrationKey> {
        use std::ops::Bound::{Excluded, Unbounded};
        let mut names = Vec::new();
        let attachment = self.attachment_of(member, producer);
        let Some((number, attachment)) =
            attachment.and_then(|number| Some((number, self.attachments.get(&number)?)))
        else {
            return names;
        };
        let mut from = Unbounded;
        if let Some((topic, channel)) = after {
            from = Excluded(topic.clone());
            if attachment.topics.contains(topic) {
                self.add_channels(topic, number, channel.as_deref(), limit, &mut names);
            }
        }
        for topic in attachment.topics.range((from, Unbounded)) {
            if names.len() >= limit {
                break;
            }
            if self.is_topic_claimed_by(topic, number) {
                names.push((topic.clone(), None));
                self.add_channels(topic, number, None, limit, &mut names);
            }
        }
        debug_assert!(
            names.len() <= limit && names.is_sorted(),
            "recorded names are out of order, or too many"
        );
        names
    }

    fn is_topic_claimed_by(&self, topic: &str, number: AttachmentNumber) -> bool {
        let topic = self.topics.get(topic);
        topic.is_some_and(|topic| topic.is_claimed_by(number, None))
    }

    /// Adds the channels after `cursor` that an attachment claims in a topic, until there are `limit` names.
    fn add_channels(
        &self,
        name: &Arc<str>,
        number: AttachmentNumber,
        cursor: Option<&str>,
        limit: usize,
        names: &mut Vec<SharedRegistrationKey>,
    ) {
        let Some(topic) = self.topics.get(name) else {
            return;
        };
        let claim = topic.claims.get(&number);
        if let Some(claim) = claim.filter(|claim| !claim.releasing) {
            let remaining = limit.saturating_sub(names.len());
            let channels = claim
                .channels
                .names_after(&topic.channels, cursor, remaining)
                .into_iter();
            names.extend(channels.map(|channel| (name.clone(), Some(channel))));
        }
    }

    /// The producers that are connected from this origin, as far as the registry knows.
    pub fn producers_at(&self, origin: HttpOrigin) -> impl Iterator<Item = &ProducerId> {
        self.by_origin
            .range((origin, AttachmentNumber::MIN)..=(origin, AttachmentNumber::MAX))
            // The nsqd of an absent attachment may have stopped, and left its address to a successor.
            .filter(|(_, number)| self.is_present(*number))
            .filter_map(|(_, number)| self.attachments.get(number))
            .filter(|attachment| attachment.row.active)
            .filter_map(|attachment| self.producers.get(&attachment.row.producer))
            // So may one that another member has seen disconnect, if this attachment's member has only just begun to hang.
            .filter(|producer| !producer.row.ended.is_some_and(Close::counts))
            .map(|producer| &producer.row.id)
    }

    /// Finds another producer that any member has recorded with this origin, whether or not it is still connected.
    pub fn other_recorded_at(&self, origin: HttpOrigin, id: &ProducerId) -> Option<&ProducerId> {
        self.by_origin
            .range((origin, AttachmentNumber::MIN)..=(origin, AttachmentNumber::MAX))
            .filter_map(|(_, number)| self.attachments.get(number))
            .filter_map(|attachment| self.producers.get(&attachment.row.producer))
            .map(|producer| &producer.row.id)
            .find(|other| *other != id)
    }

    /// Whether any attachment of a producer claims a topic, also one whose claim is being removed step by step.
    pub fn has_any_claim(&self, producer: &ProducerId, topic: &str) -> bool {
        let Some((number, topic)) = self
            .producers_by_id
            .get(producer)
            .zip(self.topics.get(topic))
        else {
            return false;
        };
        let mut holders = topic
            .claims
            .keys()
            .filter_map(|held| self.attachments.get(held));
        holders.any(|attachment| attachment.row.producer == *number)
    }

    /// Whether an UNREGISTER at a member has an effect although the name is not recorded there: an
    /// absent attachment claims it, or it is an ephemeral name without claims.
    pub fn release_has_effect(
        &self,
        member: MemberId,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
    ) -> bool {
        let held = self.claims_of_absent_attachments(producer, topic, channel);
        if held.iter().any(|(holder, _)| *holder != member) {
            return true;
        }
        let Some(found) = self.topics.get(topic) else {
            return false;
        };
        match channel {
            None => is_ephemeral(topic) && found.claims.is_empty(),
            Some(channel) => {
                is_ephemeral(channel) && found.channels.claim_count(channel) == Some(0)
            }
        }
    }

    /// Producers that have an attachment at a member.
    pub fn attached_producers(&self, member: MemberId) -> Vec<ProducerId> {
        let attachments = self
            .members
            .get(&member)
            .into_iter()
            .flat_map(|known| &known.attachments);
        attachments
            .filter_map(|(_, number)| self.producer_of(*number))
            .collect()
    }

    fn producer_of(&self, attachment: AttachmentNumber) -> Option<ProducerId> {
        let attachment = self.attachments.get(&attachment)?;
        Some(self.producers.get(&attachment.row.producer)?.row.id.clone())
    }

    /// Producers whose attachments at a member date from before this incarnation and have had time to reconnect: the
    /// first start after the attachment was at `started_until` or earlier. Returns at most `limit`.
    pub fn abandoned_producers(
        &self,
        member: MemberId,
        incarnation: u64,
        started_until: UnixMillis,
        limit: usize,
    ) -> Vec<ProducerId> {
        let Some(known) = self.members.get(&member) else {
            return Vec::new();
        };
        known
            .attachments
            .range(..(incarnation, 0))
            .take_while(|(recorded, _)| {
                let start = known.start_after(*recorded);
                start.is_some_and(|start| start.at <= started_until)
            })
            .take(limit)
            .filter_map(|(_, number)| self.producer_of(*number))
            .collect()
    }

    /// Producers that have an inherited attachment at a member, but no session at any present member. A last session
    /// must have ended no later than `ended_until`. Examines up to `limit` attachments after `cursor`, and returns the
    /// next cursor if there are more.
    pub fn producers_without_session(
        &self,
        member: MemberId,
        incarnation: u64,
        ended_until: UnixMillis,
        cursor: Option<InheritedCursor>,
        limit: usize,
    ) -> (Vec<ProducerId>, Option<InheritedCursor>) {
        use std::ops::Bound::{Excluded, Unbounded};
        let Some(known) = self.members.get(&member) else {
            return (Vec::new(), None);
        };
        let from = cursor.map_or(Unbounded, |cursor| {
            Excluded((cursor.incarnation, cursor.attachment))
        });
        let inherited = known.attachments.range((from, Excluded((incarnation, 0))));
        let (mut found, mut last) = (Vec::new(), None);
        for (examined, (recorded, number)) in inherited.enumerate() {
            if examined == limit {
                return (found, last);
            }
            last = Some(InheritedCursor {
                incarnation: *recorded,
                attachment: *number,
            });
            let producer = self
                .attachments
                .get(number)
                .and_then(|known| self.producers.get(&known.row.producer));
            found.extend(producer.and_then(|producer| {
                let mut attachments = producer.attachments.values();
                let ended_at = producer.row.ended.and_then(Close::time);
                let is_over = ended_at.is_none_or(|at| at <= ended_until);
                let is_present = attachments.any(|number| self.is_present(*number));
                (is_over && !is_present).then(|| producer.row.id.clone())
            }));
        }
        (found, None)
    }

    /// The number of a member's attachments that were recorded before this incarnation.
    pub fn inherited_count(&self, member: MemberId, incarnation: u64) -> usize {
        let member = self.members.get(&member);
        member.map_or(0, |member| {
            member.attachments.range(..(incarnation, 0)).count()
        })
    }
}
