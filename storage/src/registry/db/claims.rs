//! Applies REGISTER and UNREGISTER: changes the claims and channels of a topic, with the state hash and the counts.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::registry::db::row_log::RowLog;
use crate::registry::db::topic::{Released, Topic, TopicClaim};
use crate::registry::db::topics::{find_or_create, topic_mut};
use crate::registry::db::{
    Note, Origin, Outcome, RegistrationDb, Source, found, present, present_mut,
};
use crate::registry::event::Refusal;
use crate::registry::rows::{AttachmentNumber, ProducerNumber, TopicFact};
use crate::registry::values::{MemberId, ProducerId, UnixMillis, is_ephemeral};

impl RegistrationDb {
    /// REGISTER.
    pub(super) fn claim(
        &mut self,
        number: AttachmentNumber,
        topic: &str,
        channel: Option<&str>,
        log: &mut RowLog,
    ) -> Result<Outcome> {
        let (name, topic) = find_or_create(&mut self.topics, topic, log);
        let claim = topic.claims.get(&number);
        if claim.is_some_and(|claim| claim.releasing) {
            return Ok(Err(Refusal::Releasing));
        }
        let attachment = present(&self.attachments, &number, "attachment")?;
        let producer = attachment.row.producer;
        let claimed_before = topic.claims.contains_key(&number)
            || present(&self.producers, &producer, "producer")?.claims(topic, None);
        if !topic.released.is_empty() {
            topic.clear_releases(&name, producer, channel, log);
            if topic.released.is_empty() {
                self.given_up.remove(&name);
            }
        }
        if topic.claim(&name, number, log) {
            let attachment = present_mut(&mut self.attachments, &number, "attachment")?;
            attachment.topics.insert(name.clone());
            if !claimed_before {
                // Claims that are still being removed do not keep the tombstone.
                topic.set_tombstone(&name, producer, None, log);
            }
        }
        if let Some(channel) = channel {
            topic.claim_channel(&name, number, channel, log)?;
        }
        Ok(Ok(()))
    }

    /// UNREGISTER: releases the member's own claim of the name, and those of absent attachments.
    pub(super) fn release(
        &mut self,
        source: Source,
        origin: Origin,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
        log: &mut RowLog,
    ) -> Result<()> {
        if let Some(number) = self.attachment_of(origin.member, producer) {
            self.release_claim(number, topic, channel, log)?;
        }
        for (member, number) in self.held_by_absent(producer, topic, channel) {
            self.release_claim(number, topic, channel, log)?;
            source.note(member, log, || Note::Taken {
                producer: producer.clone(),
                name: Some((topic.into(), channel.map(Into::into))),
            });
        }
        self.remember_release(origin.at, producer, topic, channel, log)?;
        // As in nsqlookupd, this succeeds even if the client never registered the name.
        let Some((name, found)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        let name = name.clone();
        match channel {
            None if is_ephemeral(topic) && found.claims.is_empty() => {
                self.remove_topic(&name, log)?;
            }
            Some(channel) if is_ephemeral(channel) && found.channels.claims(channel) == Some(0) => {
                let topic = topic_mut(&mut self.topics, &name)?;
                topic.delete_channel(&name, channel, log);
            }
            _ => {}
        }
        Ok(())
    }

    /// The claims of a name that a release at a present member also removes: those of absent
    /// attachments, unless a present attachment claims the name as well.
    pub(super) fn held_by_absent(
        &self,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
    ) -> Vec<(MemberId, AttachmentNumber)> {
        let Some(topic) = self.topics.get(topic) else {
            return Vec::new();
        };
        let mut held = Vec::new();
        for (member, number) in self.attachments_of(producer) {
            if topic.is_claimed_by(number, channel) {
                if self.is_present(number) {
                    return Vec::new();
                }
                held.push((member, number));
            }
        }
        held
    }

    /// Removes an attachment's claim of a name, if any. A large claim is removed step by step.
    pub(super) fn release_claim(
        &mut self,
        number: AttachmentNumber,
        topic: &str,
        channel: Option<&str>,
        log: &mut RowLog,
    ) -> Result<()> {
        let Some((name, found)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        if !found.claims.contains_key(&number) {
            return Ok(());
        }
        let name = name.clone();
        let Some(channel) = channel else {
            return self.release_topic(number, &name, log);
        };
        if found.is_claimed_by(number, Some(channel)) {
            let topic = topic_mut(&mut self.topics, &name)?;
            topic.release_channel(&name, number, channel, log)?;
            self.forget_release(&name, number, channel, log)?;
        }
        Ok(())
    }

    /// Removes an attachment's claim of a topic. A large claim is removed step by step.
    pub(super) fn release_topic(
        &mut self,
        number: AttachmentNumber,
        name: &Arc<str>,
        log: &mut RowLog,
    ) -> Result<()> {
        let topic = topic_mut(&mut self.topics, name)?;
        let done = topic.release(name, number, log)?;
        let empty = topic.claims.is_empty();
        let attachment = present_mut(&mut self.attachments, &number, "attachment")?;
        let (producer, leaving) = (attachment.row.producer, attachment.row.leaving);
        if done {
            attachment.topics.remove(name);
            self.releasing.remove(&(name.clone(), number));
        } else if !leaving {
            self.releasing.insert((name.clone(), number));
        }
        if !self.is_name_claimed(name, producer, None) {
            let topic = topic_mut(&mut self.topics, name)?;
            topic.set_tombstone(name, producer, None, log);
        }
        self.forget_releases(name, producer, log)?;
        if empty && is_ephemeral(name) {
            self.remove_topic(name, log)?;
        }
        Ok(())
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
            .is_some_and(|(topic, producer)| producer.claims(topic, channel))
    }
}

/// Describes a missing entry of [`Topic::claims`] in error messages.
const CLAIM: &str = "claim of a topic by attachment";

impl Topic {
    pub(super) fn create(name: &Arc<str>, log: &mut RowLog) -> Topic {
        let mut topic = Topic::default();
        topic.add(name, TopicFact::Topic, log);
        log.topic(name, true);
        topic
    }

    pub(super) fn create_channel(&mut self, name: &Arc<str>, channel: &str, log: &mut RowLog) {
        if self.channels.find(channel).is_some() {
            return;
        }
        self.add(name, TopicFact::Channel(channel), log);
        self.channels.insert(channel.into());
        log.channels += 1;
        log.topic(name, false);
    }

    /// Claims the topic. Returns whether the claim is new.
    pub(super) fn claim(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        log: &mut RowLog,
    ) -> bool {
        if self.claims.contains_key(&number) {
            return false;
        }
        self.add(name, TopicFact::Claim(number, false), log);
        self.claims.insert(number, TopicClaim::default());
        log.claims += 1;
        log.topic(name, false);
        true
    }

    /// Claims a channel of a topic that the attachment already claims.
    fn claim_channel(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        channel: &str,
        log: &mut RowLog,
    ) -> Result<()> {
        self.create_channel(name, channel, log);
        let known = found(self.channels.find(channel), channel, "channel")?;
        let claim = found(self.claims.get_mut(&number), &number, CLAIM)?;
        if claim.channels.has(known) {
            return Ok(());
        }
        let hash = log.fact(name, TopicFact::ChannelClaim(channel, number));
        claim.channels.insert(known, || hash);
        self.add_hash(hash, log);
        if is_ephemeral(channel) {
            *found(self.channels.claims_mut(channel), channel, "channel")? += 1;
        }
        log.claims += 1;
        log.topic(name, false);
        Ok(())
    }

    /// Releases a channel. An ephemeral channel without claims is removed, even if this attachment
    /// never claimed it.
    fn release_channel(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        channel: &str,
        log: &mut RowLog,
    ) -> Result<()> {
        let released = self.remove_claim(name, number, channel, log);
        if released {
            log.topic(name, false);
        }
        if is_ephemeral(channel) {
            self.release_ephemeral(name, channel, u32::from(released), log)?;
        }
        Ok(())
    }

    /// Removes an attachment's claim of a channel. Returns whether there was one.
    fn remove_claim(
        &mut self,
        name: &str,
        number: AttachmentNumber,
        channel: &str,
        log: &mut RowLog,
    ) -> bool {
        let known = self.channels.find(channel);
        let claim = self.claims.get_mut(&number);
        let Some((known, claim)) = known.zip(claim) else {
            return false;
        };
        if !claim.channels.has(known) {
            return false;
        }
        let hash = log.fact(name, TopicFact::ChannelClaim(channel, number));
        claim.channels.remove(known, hash);
        self.subtract_hash(hash, log);
        log.claims -= 1;
        true
    }

    /// Removes the attachment's claim with all its channels. Returns `false` if only part of it
    /// could be removed in this step; queries ignore the rest.
    pub(super) fn release(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        log: &mut RowLog,
    ) -> Result<bool> {
        while let Some(channel) = self.first_ephemeral(number) {
            if !log.has_room() {
                self.mark_releasing(name, number, log)?;
                return Ok(false);
            }
            self.release_channel(name, number, &channel, log)?;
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
        log.charge(claim.channels.rows_to_visit());
        let channels = claim.channels.sum(&self.channels, |channel| {
            log.hash_of(name, TopicFact::ChannelClaim(channel, number))
        });
        self.subtract_hash(channels, log);
        self.subtract(name, TopicFact::Claim(number, claim.releasing), log);
        log.claims -= 1 + isize::try_from(claim.channels.len()).unwrap_or(isize::MAX);
        log.topic(name, false);
        log.discard_claim(claim);
        Ok(true)
    }

    /// Removes a channel and all claims of it.
    pub(super) fn delete_channel(&mut self, name: &Arc<str>, channel: &str, log: &mut RowLog) {
        let holders: Vec<AttachmentNumber> = self
            .claims_of(Some(channel))
            .map(|(number, _)| number)
            .collect();
        for number in holders {
            self.remove_claim(name, number, channel, log);
        }
        self.remove_channel(name, channel, log);
    }

    pub(super) fn set_tombstone(
        &mut self,
        name: &Arc<str>,
        number: ProducerNumber,
        at: Option<UnixMillis>,
        log: &mut RowLog,
    ) {
        let old = match at {
            Some(at) => self.tombstones.insert(number, at),
            None => self.tombstones.remove(&number),
        };
        if let Some(old) = old {
            self.subtract(name, TopicFact::Tombstone(number, old), log);
        }
        if let Some(at) = at {
            self.add(name, TopicFact::Tombstone(number, at), log);
        }
        if old != at {
            log.topic(name, false);
        }
    }

    /// Records that a producer released a name, or clears that record.
    pub(super) fn set_released(
        &mut self,
        name: &Arc<str>,
        released: &Released,
        at: Option<UnixMillis>,
        log: &mut RowLog,
    ) {
        let (number, channel) = released;
        let (number, channel) = (*number, channel.as_deref());
        let old = match at {
            Some(at) => self.released.insert(released.clone(), at),
            None => self.released.remove(released),
        };
        if let Some(old) = old {
            self.subtract(name, TopicFact::Released(number, channel, old), log);
        }
        if let Some(at) = at {
            self.add(name, TopicFact::Released(number, channel, at), log);
        }
        if old != at {
            log.topic(name, false);
        }
    }

    fn mark_releasing(
        &mut self,
        name: &Arc<str>,
        number: AttachmentNumber,
        log: &mut RowLog,
    ) -> Result<()> {
        let claim = found(self.claims.get_mut(&number), &number, CLAIM)?;
        if !std::mem::replace(&mut claim.releasing, true) {
            self.subtract(name, TopicFact::Claim(number, false), log);
            self.add(name, TopicFact::Claim(number, true), log);
            log.topic(name, false);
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
        log: &mut RowLog,
    ) -> Result<()> {
        let Some(count) = self.channels.claims_mut(channel) else {
            return Ok(());
        };
        *count = count.checked_sub(released).ok_or_else(|| {
            Error::invariant(format!(
                "more claims of {name}/{channel} are released than there were"
            ))
        })?;
        if *count == 0 {
            self.remove_channel(name, channel, log);
        }
        Ok(())
    }

    fn remove_channel(&mut self, name: &Arc<str>, channel: &str, log: &mut RowLog) {
        if self.channels.remove(channel) {
            self.subtract(name, TopicFact::Channel(channel), log);
            log.channels -= 1;
            log.topic(name, false);
        }
    }

    fn add(&mut self, name: &str, fact: TopicFact<'_>, log: &mut RowLog) {
        let hash = log.fact(name, fact);
        self.add_hash(hash, log);
    }

    fn subtract(&mut self, name: &str, fact: TopicFact<'_>, log: &mut RowLog) {
        let hash = log.fact(name, fact);
        self.subtract_hash(hash, log);
    }

    fn add_hash(&mut self, hash: u128, log: &mut RowLog) {
        self.hash = self.hash.wrapping_add(hash);
        log.state_hash = log.state_hash.wrapping_add(hash);
    }

    fn subtract_hash(&mut self, hash: u128, log: &mut RowLog) {
        self.hash = self.hash.wrapping_sub(hash);
        log.state_hash = log.state_hash.wrapping_sub(hash);
    }
}
