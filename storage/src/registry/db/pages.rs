//! Paginates large queries. Reading a page takes bounded time, so that neither the state machine nor other readers wait
//! while a large response is built.
//!
//! Everything on a page was true when the page was read. A page ends with the cursor for the next page. Producer
//! numbers are reused, so a number from an earlier page may belong to another producer by now; every lookup by number
//! is therefore validated again.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::topic::TopicClaim;
use super::{ListedProducer, Producer, ProducerView, QueryContext, RegistrationDb};
use crate::registry::rows::{AttachmentNumber, ProducerNumber};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, UnixMillis};

/// A producer, copied out of the registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OwnedProducer {
    /// The address that consumers dial.
    pub id: ProducerId,
    /// As [`ProducerView::remote_address`].
    pub remote_address: String,
    /// As [`ProducerView::info`].
    pub info: PeerInfo,
    /// As [`ProducerView::attached_at`].
    pub attached_at: UnixMillis,
}

impl OwnedProducer {
    /// The producer as queries return it.
    pub fn view(&self) -> ProducerView<'_> {
        ProducerView {
            id: &self.id,
            remote_address: &self.remote_address,
            info: &self.info,
            attached_at: self.attached_at,
        }
    }
}

impl From<ProducerView<'_>> for OwnedProducer {
    fn from(view: ProducerView<'_>) -> Self {
        OwnedProducer {
            id: view.id.clone(),
            remote_address: view.remote_address.to_string(),
            info: view.info.clone(),
            attached_at: view.attached_at,
        }
    }
}

/// A producer as listed by /nodes, with some of its topics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePage {
    /// Its number, after which the next page starts.
    pub number: ProducerNumber,
    /// The producer.
    pub producer: OwnedProducer,
    /// Its topics in order, each with whether the producer is tombstoned for it.
    pub topics_with_tombstones: Vec<(Arc<str>, bool)>,
    /// Whether there are more topics.
    pub has_more: bool,
}

/// How far the claims of a topic's channels have been read. The default is the beginning.
#[derive(Debug, Default)]
pub struct ChannelClaimCursor {
    /// The last claim of the topic that is done.
    done: Option<AttachmentNumber>,
    /// A claim that has more channels than fitted on the page, and the last channel that is done.
    unfinished: Option<(AttachmentNumber, Arc<str>)>,
}

impl RegistrationDb {
    /// Returns the topics after `topic`, in order.
    pub fn topics_after(&self, topic: Option<&str>, limit: usize) -> Vec<Arc<str>> {
        let from = topic.map_or(Unbounded, Excluded);
        let topics = self.topics.range::<str, _>((from, Unbounded));
        topics.take(limit).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the topic's channels after `channel`, in order; `None` if the topic is not listed.
    pub fn channels_after(
        &self,
        topic: &str,
        channel: Option<&str>,
        limit: usize,
    ) -> Option<Vec<Arc<str>>> {
        let channels = &self.topics.get(topic)?.channels;
        Some(channels.names_after(channel).take(limit).cloned().collect())
    }

    /// The number of a topic's channels and claims. The time of a query about the topic is
    /// proportional to it.
    pub fn topic_size(&self, topic: &str) -> usize {
        self.topics
            .get(topic)
            .map_or(0, |topic| topic.channels.len() + topic.claims.len())
    }

    /// Returns the active producers after the cursor, with their topics, and the next cursor if there are more
    /// producers. Only the last producer can have further topics.
    pub fn nodes_after(
        &self,
        cursor: Option<ProducerNumber>,
        context: QueryContext,
        limit: usize,
    ) -> (Vec<NodePage>, Option<ProducerNumber>) {
        let from = cursor.map_or(Unbounded, Excluded);
        let mut pages = Vec::new();
        let mut remaining = limit;
        for number in self
            .producers
            .range((from, Unbounded))
            .map(|(number, _)| *number)
        {
            remaining = remaining.saturating_sub(1);
            if let Some(page) = self.node_topics_after(number, None, context, limit) {
                remaining = remaining.saturating_sub(page.topics_with_tombstones.len());
                pages.push(page);
            }
            let has_more = pages.last().is_some_and(|page| page.has_more);
            if remaining == 0 || has_more {
                return (pages, Some(number));
            }
        }
        (pages, None)
    }

    /// Returns an active producer with its topics after `topic`; `None` if the producer is not listed.
    pub fn node_topics_after(
        &self,
        number: ProducerNumber,
        topic: Option<&str>,
        context: QueryContext,
        limit: usize,
    ) -> Option<NodePage> {
        let producer = self.producers.get(&number)?;
        let from = topic.map_or(Unbounded, Excluded);
        let mut listed = self.listed_attachments(producer, context).peekable();
        listed.peek()?;
        let mut names = BTreeSet::new();
        for (attachment_number, attachment) in listed {
            let topics = attachment
                .topics
                .range::<str, _>((from, Unbounded))
                .filter(|name| !self.is_releasing(name, attachment_number));
            names.extend(topics.take(limit + 1).cloned());
        }
        let has_more = names.len() > limit;
        let topics = names.into_iter().take(limit).map(|name| {
            let topic = self.topics.get(&name);
            let tombstoned = topic.is_some_and(|topic| topic.is_tombstoned(number, context));
            (name, tombstoned)
        });
        Some(NodePage {
            number,
            topics_with_tombstones: topics.collect(),
            producer: self.view(producer)?.into(),
            has_more,
        })
    }

    /// Returns the topics after `topic` that /nodes lists for a producer.
    pub fn listed_topics_after(
        &self,
        producer: &ProducerId,
        topic: Option<&str>,
        context: QueryContext,
        limit: usize,
    ) -> Vec<Arc<str>> {
        self.producers_by_id
            .get(producer)
            .and_then(|number| self.node_topics_after(*number, topic, context, limit))
            .into_iter()
            .flat_map(|page| page.topics_with_tombstones)
            .map(|(topic, _)| topic)
            .collect()
    }

    /// Returns the producers after the cursor, and the next cursor if there are more producers. If `active_only` is
    /// set, inactive producers are skipped.
    pub fn producers_after(
        &self,
        cursor: Option<ProducerNumber>,
        active_only: Option<QueryContext>,
        limit: usize,
    ) -> (Vec<OwnedProducer>, Option<ProducerNumber>) {
        let from = cursor.map_or(Unbounded, Excluded);
        let page: Vec<_> = self
            .producers
            .range((from, Unbounded))
            .take(limit)
            .collect();
        let next = page.last().filter(|_| page.len() == limit);
        let is_wanted = |producer: &Producer| {
            active_only
                .is_none_or(|context| self.listed_attachments(producer, context).next().is_some())
        };
        let wanted = page.iter().filter(|(_, producer)| is_wanted(producer));
        let copies =
            wanted.filter_map(|(_, producer)| self.view(producer).map(OwnedProducer::from));
        (copies.collect(), next.map(|(number, _)| **number))
    }

    /// Where the sessions of a producer come from, one for each member that has any.
    pub fn remote_addresses_of(&self, producer: &ProducerId) -> Vec<String> {
        self.attachments_of(producer)
            .filter(|(_, number)| self.is_present(*number))
            .filter_map(|(_, number)| {
                Some(
                    self.attachments
                        .get(&number)?
                        .row
                        .remote_address
                        .to_string(),
                )
            })
            .collect()
    }

    /// The members that have a session of a producer.
    pub fn members_of(&self, producer: &ProducerId) -> Vec<MemberId> {
        self.attachments_of(producer)
            .filter(|(_, number)| self.is_present(*number))
            .map(|(member, _)| member)
            .collect()
    }

    /// Returns the producers that have registered a topic, including inactive producers, in the order of their attachments
    /// after the cursor. Also returns the next cursor if there are more. Returns `None` if the topic is not listed.
    pub fn claimants_after(
        &self,
        topic: &str,
        cursor: Option<AttachmentNumber>,
        limit: usize,
    ) -> Option<(Vec<ProducerNumber>, Option<AttachmentNumber>)> {
        let (claims, next) = self.topics.get(topic)?.claims_after(cursor.as_ref(), limit);
        let numbers = claims.filter_map(|(number, claim)| self.claimant(*number, claim));
        Some((numbers.collect(), next))
    }

    /// Calls `on_claim` with each channel of a topic that a producer has registered after the cursor, and with that
    /// producer. Returns the next cursor if there may be more. It visits only the claims that exist, and not every pair of
    /// a producer and a channel.
    pub fn channel_claims_after(
        &self,
        topic: &str,
        mut cursor: ChannelClaimCursor,
        limit: usize,
        mut on_claim: impl FnMut(Arc<str>, ProducerNumber),
    ) -> Option<ChannelClaimCursor> {
        let topic = self.topics.get(topic)?;
        let (done, mut remaining) = (cursor.done, limit);
        let (claims, next) = topic.claims_after(done.as_ref(), limit);
        for (&number, claim) in claims {
            if let Some(producer) = self.claimant(number, claim) {
                let resumed = cursor.unfinished.take().filter(|(of, _)| *of == number);
                let after = resumed.as_ref().map(|(_, channel)| &**channel);
                let channels = claim
                    .channels
                    .names_after(&topic.channels, after, remaining);
                remaining -= channels.len();
                let last = channels.last().filter(|_| remaining == 0);
                cursor.unfinished = last.map(|last| (number, last.clone()));
                for channel in channels {
                    on_claim(channel, producer);
                }
                if remaining == 0 {
                    return Some(cursor);
                }
            }
            cursor.done = Some(number);
        }
        next.map(|_| cursor)
    }

    /// The producer of a claim, unless the claim is being removed.
    fn claimant(&self, number: AttachmentNumber, claim: &TopicClaim) -> Option<ProducerNumber> {
        let row = &self.attachments.get(&number)?.row;
        (!claim.releasing && !row.is_leaving).then_some(row.producer)
    }

    /// Returns those of the given producers that have registered a topic or one of its channels, including inactive
    /// producers, each with the time of its tombstone.
    pub fn claimants_with_tombstones(
        &self,
        topic: &str,
        channel: Option<&str>,
        numbers: &[ProducerNumber],
    ) -> Vec<(OwnedProducer, Option<UnixMillis>)> {
        // As in nsqlookupd, a tombstone applies to the topic only, not to its channels.
        let marked = self.topics.get(topic).filter(|_| channel.is_none());
        let copy = |number: &ProducerNumber| {
            let view = self.view(self.producers.get(number)?)?;
            let tombstoned_at = marked.and_then(|topic| topic.tombstones.get(number));
            Some((OwnedProducer::from(view), tombstoned_at.copied()))
        };
        let claimants = numbers
            .iter()
            .filter(|number| self.is_name_claimed(topic, **number, channel));
        claimants.filter_map(copy).collect()
    }

    /// Returns the producers that a topic lists through its attachments after the cursor, and the next
    /// cursor if there are more. Returns `None` if the topic is not listed.
    pub fn listed_producers_after(
        &self,
        topic: &str,
        cursor: Option<AttachmentNumber>,
        context: QueryContext,
        limit: usize,
    ) -> Option<(Vec<ListedProducer>, Option<AttachmentNumber>)> {
        let topic = self.topics.get(topic)?;
        let (claims, next) = topic.claims_after(cursor.as_ref(), limit);
        Some((self.listed_producers(topic, claims, context), next))
    }

    /// Returns those of the given producers that a topic lists.
    pub fn listed_producers_among(
        &self,
        topic: &str,
        numbers: &[ProducerNumber],
        context: QueryContext,
    ) -> impl Iterator<Item = ProducerView<'_>> {
        let topic = self.topics.get(topic);
        numbers.iter().filter_map(move |number| {
            let topic = topic?;
            let producer = self.producers.get(number)?;
            let mut listed = self.listed_attachments(producer, context);
            let is_listed = listed.any(|(attachment, _)| topic.is_claimed_by(attachment, None));
            (is_listed && !topic.is_tombstoned(*number, context)).then(|| self.view(producer))?
        })
    }
}
