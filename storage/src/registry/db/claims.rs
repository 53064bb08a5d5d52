//! Applies REGISTER and UNREGISTER: changes the claims and channels of a topic, with the state hash and the counts.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::registry::db::change_set::ChangeSet;
use crate::registry::db::topic::{ReleaseKey, Topic, TopicClaim};
use crate::registry::db::topics::{find_or_create, topic_mut};
use crate::registry::db::{
    BatchOrigin, EventContext, EventResult, Notification, RegistrationDb, expect_entry,
    expect_entry_mut, expect_found,
};
use crate::registry::event::Refusal;
use crate::registry::rows::{AttachmentNumber, ProducerNumber, TopicRow};
use crate::registry::values::{MemberId, ProducerId, UnixMillis, is_ephemeral};

/// Limits the channels that are reported when an ephemeral topic ends, so that the work of one event is bounded.
const MAX_LOST_CHANNELS: usize = 2_048;

impl RegistrationDb {
    /// REGISTER.
    pub(super) fn claim(
        &mut self,
        number: AttachmentNumber,
        topic: &str,
        channel: Option<&str>,
        change_set: &mut ChangeSet,
    ) -> Result<EventResult> {
        let (name, topic) = find_or_create(&mut self.topics, topic, change_set);
        let claim = topic.claims.get(&number);
        if claim.is_some_and(|claim| claim.releasing) {
            // Reviving the claim would bring back the channels that no sweep has reached yet. The owner retries.
            return Ok(Err(Refusal::Releasing));
        }
        let is_new = claim.is_none();
        if !topic.released.is_empty() {
            let attachment = expect_entry(&self.attachments, &number, "attachment")?;
            // This REGISTER is newer than the remembered UNREGISTER, which must not expire the name later.
            topic.clear_releases(&name, attachment.row.producer, channel, change_set);
            if topic.released.is_empty() {
                self.topics_with_releases.remove(&name);
            }
        }
        if is_new {
            let attachment = expect_entry_mut(&mut self.attachments, &number, "attachment")?;
            attachment.topics.insert(name.clone());
            let producer = attachment.row.producer;
            // Claims that are still being removed do not keep the tombstone. Tombstones are rare, and searching a
            // fleet's claims is slow.
            if topic.tombstones.contains_key(&producer)
                && !expect_entry(&self.producers, &producer, "producer")?.has_claim(topic, None)
            {
                topic.set_tombstone(&name, producer, None, change_set);
            }
            topic.add_claim(&name, number, change_set);
        }
        if let Some(channel) = channel {
            topic.claim_channel(&name, number, channel, change_set)?;
        }
        Ok(Ok(()))
    }

    /// UNREGISTER: releases the member's own claim of the name, and those of absent attachments.
    pub(super) fn release(
        &mut self,
        source: EventContext,
        origin: BatchOrigin,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        if let Some(number) = self.attachment_of(origin.member, producer) {
            self.release_claim(number, topic, channel, change_set)?;
        }
        // An absent attachment has no session that could report this UNREGISTER, and would keep the name listed.
        for (member, number) in self.claims_of_absent_attachments(producer, topic, channel) {
            self.release_claim(number, topic, channel, change_set)?;
            source.notify_member(member, change_set, || Notification::Revoked {
                producer: producer.clone(),
                name: Some((topic.into(), channel.map(Into::into))),
                at: origin.at,
            });
        }
        self.record_release(origin.at, producer, topic, channel, change_set)?;
        // As in nsqlookupd, this succeeds even if the client never registered the name.
        let Some((name, found)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        let name = name.clone();
        match channel {
            None if is_ephemeral(topic) && found.claims.is_empty() => {
                found.report_lost_channels(&name, Some(producer), change_set);
                self.remove_topic(&name, change_set)?;
            }
            Some(channel)
                if is_ephemeral(channel) && found.channels.claim_count(channel) == Some(0) =>
            {
                let topic = topic_mut(&mut self.topics, &name)?;
                topic.delete_channel(&name, channel, change_set);
            }
            _ => {}
        }
        Ok(())
    }

    /// The claims of a name that a release at a present member also removes: those of absent
    /// attachments, unless a present attachment claims the name as well.
    pub(super) fn claims_of_absent_attachments(
        &self,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
    ) -> Vec<(MemberId, AttachmentNumber)> {
        let number = self.producers_by_id.get(producer);
        let Some((topic, number)) = self.topics.get(topic).zip(number) else {
            return Vec::new();
        };
        self.absent_among(*number, |held| topic.is_claimed_by(held, channel))
    }

    /// Removes an attachment's claim of a name, if any. A large claim is removed step by step.
    pub(super) fn release_claim(
        &mut self,
        number: AttachmentNumber,
        topic: &str,
        channel: Option<&str>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let Some((name, found)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        if !found.claims.contains_key(&number) {
            return Ok(());
        }
        let name = name.clone();
        let Some(channel) = channel else {
            return self.release_topic(number, &name, change_set);
        };
        if found.is_claimed_by(number, Some(channel)) {
            let topic = topic_mut(&mut self.topics, &name)?;
            topic.release_channel(&name, number, channel, change_set)?;
            self.prune_channel_release(&name, number, channel, change_set)?;
        }
        Ok(())
    }

    /// Removes an attachment's claim of a topic. A large claim is removed step by step.
    pub(super) fn release_topic(
        &mut self,
        number: AttachmentNumber,
        name: &Arc<str>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let topic = topic_mut(&mut self.topics, name)?;
        let is_done = topic.release(name, number, change_set)?;
        let empty = topic.claims.is_empty();
        let attachment = expect_entry_mut(&mut self.attachments, &number, "attachment")?;
        let (producer, is_leaving) = (attachment.row.producer, attachment.row.is_leaving);
        if is_done {
            attachment.topics.remove(name);
            self.releasing.remove(&(name.clone(), number));
        } else if !is_leaving {
            // Sweeps finish the release. They reach the claims of a leaving attachment through the attachment.
            self.releasing.insert((name.clone(), number));
        }
        if !self.is_name_claimed(name, producer, None) {
            // A tombstone ends with the producer's last claim of the topic at any member.
            let topic = topic_mut(&mut self.topics, name)?;
            topic.set_tombstone(name, producer, None, change_set);
        }
        // Other topics outlive their claims, so that a new nsqd can still learn their channels.
        let has_ended = empty && is_ephemeral(name);
        if has_ended {
            // Another member may have recorded the nsqd's release of the topic.
            let topic = expect_found(self.topics.get(name), name, "topic")?;
            let is_released = !is_leaving || topic.released.contains_key(&(producer, None));
            let nsqd = &expect_entry(&self.producers, &producer, "producer")?.row.id;
            topic.report_lost_channels(name, is_released.then_some(nsqd), change_set);
        }
        self.prune_topic_releases(name, producer, change_set)?;
        if has_ended {
            self.remove_topic(name, change_set)?;
        }
        Ok(())
    }

    /// Whether any nsqd claims a channel, and has not unregistered it at another member.
    pub fn is_channel_held(&self, topic: &str, channel: &Arc<str>) -> bool {
        self.topics.get(topic).is_some_and(|topic| {
            topic
                .claims_of(Some(channel))
                .filter_map(|(number, _)| self.attachments.get(&number))
                .map(|attachment| (attachment.row.producer, Some(channel.clone())))
                .any(|release| !topic.released.contains_key(&release))
        })
    }

    /// Whether a live attachment of the producer claims a topic, or a channel of it.
    pub(super) fn is_name_claimed(
        &self,
        topic: &str,
        number: ProducerNumber,
        channel: Option<&str>,
    ) -> bool {
        let topic = self.topics.get(topic);
        let producer = self.producers.get(&number);
        topic
            .zip(producer)
            .is_some_and(|(topic, producer)| producer.has_claim(topic, channel))
    }
}

/// Describes a missing entry of [`Topic::claims`] in error messages.
const CLAIM_DESCRIPTION: &str = "claim of a topic by attachment";

impl Topic {
    pub(super) fn create(name: &Arc<str>, change_set: &mut ChangeSet) -> Topic {
        let mut topic = Topic::default();
        topic.add_row(name, TopicRow::Topic, change_set);
        change_set.mark_topic_dirty(name, true);
        topic
    }

    pub(super) fn create_channel(
        &mut self,
        name: &Arc<str>,
        channel: &str,
        change_set: &mut ChangeSet,
    ) {
        if self.channels.find(channel).is_some() {
            return;
        }
        self.add_row(name, TopicRow::Channel(channel), change_set);
        self.channels.insert(channel.into());
        change_set.channel_delta += 1;
        change_set.mark_topic_dirty(name, false);
    }

    /// Reports the durable channels of an ephemeral topic that is about to end. Members of earlier versions must get the
    /// same registry, so the channels cannot simply stay.
    fn report_lost_channels(
        &self,
        name: &Arc<str>,
        released_by: Option<&ProducerId>,
        change_set: &mut ChangeSet,
    ) {
        let channels = self.channels.names().take(MAX_LOST_CHANNELS);
        let durable = channels.filter(|channel| !is_ephemeral(channel));
        let channels = Vec::from_iter(durable.cloned());
        if !channels.is_empty() {
            change_set.notify(Notification::ChannelsLost {
                topic: name.clone(),
                channels,
                released_by: released_by.cloned(),
            });
        }
    }

    /// Claims the topic for an attachment that has no claim of it.
    fn add_claim(&mut self, name: &Arc<str>, number: AttachmentNumber, change_set: &mut ChangeSet) {
        self.add_row(name, TopicRow::Claim(number, false), change_set);
        self.claims.insert(number, TopicClaim::default());
        change_set.claim_delta += 1;
        change_set.mark_topic_dirty(name, false);
    }

    /// Claims a channel of a topic that the attachment already claims.
    fn claim_channel(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let known = match self.channels.find(channel) {
            Some(known) => known,
            None => {
                self.create_channel(name, channel, change_set);
                expect_found(self.channels.find(channel), channel, "channel")?
            }
        };
        let claim = expect_found(self.claims.get_mut(&number), &number, CLAIM_DESCRIPTION)?;
        if claim.channels.contains(known) {
            return Ok(());
        }
        let hash = change_set.charge_topic_row(name, TopicRow::ChannelClaim(channel, number));
        claim.channels.insert(known, || hash);
        self.add_hash(hash, change_set);
        if is_ephemeral(channel) {
            // Only an ephemeral channel ends with its last claim, so no other channel needs a count.
            *expect_found(self.channels.claim_count_mut(channel), channel, "channel")? += 1;
        }
        change_set.claim_delta += 1;
        change_set.mark_topic_dirty(name, false);
        Ok(())
    }

    /// Releases a channel. An ephemeral channel without claims is removed, even if this attachment
    /// never claimed it.
    fn release_channel(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let released = self.remove_claim(name, number, channel, change_set);
        if released {
            change_set.mark_topic_dirty(name, false);
        }
        if is_ephemeral(channel) {
            self.release_ephemeral(name, channel, u32::from(released), change_set)?;
        }
        Ok(())
    }

    /// Removes an attachment's claim of a channel. Returns whether there was one.
    fn remove_claim(
        &mut self,
        name: &str,
        number: AttachmentNumber,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> bool {
        let known = self.channels.find(channel);
        let claim = self.claims.get_mut(&number);
        let Some((known, claim)) = known.zip(claim) else {
            return false;
        };
        if !claim.channels.contains(known) {
            return false;
        }
        let hash = change_set.charge_topic_row(name, TopicRow::ChannelClaim(channel, number));
        claim.channels.remove(known, hash);
        self.subtract_hash(hash, change_set);
        change_set.claim_delta -= 1;
        true
    }

    /// Removes the attachment's claim with all its channels. Returns `false` if only part of it
    /// could be removed in this step; queries ignore the rest.
    pub(super) fn release(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        change_set: &mut ChangeSet,
    ) -> Result<bool> {
        // Each ephemeral channel may end with this claim, and so needs work of its own. The claims of all other
        // channels are dropped together below.
        while let Some(channel) = self.first_ephemeral(number) {
            if !change_set.has_budget() {
                self.mark_releasing(name, number, change_set)?;
                return Ok(false);
            }
            self.release_channel(name, number, &channel, change_set)?;
        }
        let Some(claim) = self.claims.remove(&number) else {
            let what =
                format!("attachment {number} releases topic {name}, which it does not claim");
            return Err(Error::invariant(what));
        };
        debug_assert!(
            claim.channels.first_ephemeral(&self.channels).is_none(),
            "a claim is removed before its ephemeral channels"
        );
        change_set.charge(claim.channels.removal_cost());
        let channels = claim.channels.hash_sum(&self.channels, |channel| {
            change_set.hash_of(name, TopicRow::ChannelClaim(channel, number))
        });
        self.subtract_hash(channels, change_set);
        self.remove_row(name, TopicRow::Claim(number, claim.releasing), change_set);
        change_set.claim_delta -= 1 + isize::try_from(claim.channels.len()).unwrap_or(isize::MAX);
        change_set.mark_topic_dirty(name, false);
        change_set.discard_claim(claim);
        Ok(true)
    }

    /// Removes a channel and all claims of it.
    pub(super) fn delete_channel(
        &mut self,
        name: &Arc<str>,
        channel: &str,
        change_set: &mut ChangeSet,
    ) {
        let holders: Vec<AttachmentNumber> = self
            .claims_of(Some(channel))
            .map(|(number, _)| number)
            .collect();
        for number in holders {
            self.remove_claim(name, number, channel, change_set);
        }
        self.remove_channel(name, channel, change_set);
    }

    pub(super) fn set_tombstone(
        &mut self,
        name: &Arc<str>,
        number: ProducerNumber,
        at: Option<UnixMillis>,
        change_set: &mut ChangeSet,
    ) {
        let old = match at {
            Some(at) => self.tombstones.insert(number, at),
            None => self.tombstones.remove(&number),
        };
        if let Some(old) = old {
            self.remove_row(name, TopicRow::Tombstone(number, old), change_set);
        }
        if let Some(at) = at {
            self.add_row(name, TopicRow::Tombstone(number, at), change_set);
        }
        if old != at {
            change_set.mark_topic_dirty(name, false);
        }
    }

    /// Records that a producer released a name, or clears that record.
    pub(super) fn set_released(
        &mut self,
        name: &Arc<str>,
        released: &ReleaseKey,
        at: Option<UnixMillis>,
        change_set: &mut ChangeSet,
    ) {
        let (number, channel) = released;
        let (number, channel) = (*number, channel.as_deref());
        let old = match at {
            Some(at) => self.released.insert(released.clone(), at),
            None => self.released.remove(released),
        };
        if let Some(old) = old {
            self.remove_row(name, TopicRow::Released(number, channel, old), change_set);
        }
        if let Some(at) = at {
            self.add_row(name, TopicRow::Released(number, channel, at), change_set);
        }
        if old != at {
            change_set.mark_topic_dirty(name, false);
        }
    }

    fn mark_releasing(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let claim = expect_found(self.claims.get_mut(&number), &number, CLAIM_DESCRIPTION)?;
        if !std::mem::replace(&mut claim.releasing, true) {
            self.remove_row(name, TopicRow::Claim(number, false), change_set);
            self.add_row(name, TopicRow::Claim(number, true), change_set);
            change_set.mark_topic_dirty(name, false);
        }
        Ok(())
    }

    fn first_ephemeral(&self, number: AttachmentNumber) -> Option<Arc<str>> {
        let claim = self.claims.get(&number)?;
        claim.channels.first_ephemeral(&self.channels).cloned()
    }

    fn release_ephemeral(
        &mut self,
        name: &Arc<str>,
        channel: &str,
        released: u32,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let Some(count) = self.channels.claim_count_mut(channel) else {
            return Ok(());
        };
        *count = count.checked_sub(released).ok_or_else(|| {
            Error::invariant(format!(
                "more claims of {name}/{channel} are released than there were"
            ))
        })?;
        if *count == 0 {
            self.remove_channel(name, channel, change_set);
        }
        Ok(())
    }

    fn remove_channel(&mut self, name: &Arc<str>, channel: &str, change_set: &mut ChangeSet) {
        if self.channels.remove(channel) {
            self.remove_row(name, TopicRow::Channel(channel), change_set);
            change_set.channel_delta -= 1;
            change_set.mark_topic_dirty(name, false);
        }
    }

    fn add_row(&mut self, name: &str, row: TopicRow<'_>, change_set: &mut ChangeSet) {
        let hash = change_set.charge_topic_row(name, row);
        self.add_hash(hash, change_set);
    }

    fn remove_row(&mut self, name: &str, row: TopicRow<'_>, change_set: &mut ChangeSet) {
        let hash = change_set.charge_topic_row(name, row);
        self.subtract_hash(hash, change_set);
    }

    fn add_hash(&mut self, hash: u128, change_set: &mut ChangeSet) {
        self.hash = self.hash.wrapping_add(hash);
        change_set.state_hash = change_set.state_hash.wrapping_add(hash);
    }

    fn subtract_hash(&mut self, hash: u128, change_set: &mut ChangeSet) {
        self.hash = self.hash.wrapping_sub(hash);
        change_set.state_hash = change_set.state_hash.wrapping_sub(hash);
    }
}
