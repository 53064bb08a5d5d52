//! Explains why a topic lists a producer, or does not, who deleted what, and which producers had a topic, as far as the
//! history shows.
//!
//! The history names the producers that created a topic or one of its channels, and those that unregistered one. A
//! producer that only registered existing names is unknown once it has disconnected.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::registry::close::Close;
use crate::registry::db::retention::RetentionStatus;
use crate::registry::db::topic::Topic;
use crate::registry::db::{HiddenReason, Producer, QueryContext, RegistrationDb};
use crate::registry::history::{Action, ActionKind, Cause, HistoryEntry};
use crate::registry::rows::{AttachmentNumber, ProducerNumber};
use crate::registry::values::{MemberId, ProducerId, UnixMillis};

/// The maximum number of producers of one host that are searched for an HTTP port.
const MAX_SEARCHED_PRODUCERS_PER_HOST: usize = 256;

/// The reason why a topic lists a producer, or does not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerExplanation {
    /// The producer.
    pub producer: ProducerId,
    /// Whether /lookup lists it.
    pub listed: bool,
    /// The port of its HTTP interface; `None` if it is connected to no member.
    pub http_port: Option<i64>,
    /// For how many more milliseconds a tombstone hides it, if one does.
    pub tombstone_remaining_ms: Option<u64>,
    /// When its last session at a present member ended, if it has not attached anywhere since.
    pub ended: Option<UnixMillis>,
    /// How it lost the topic, if it is not registered for it and the history knows.
    pub loss: Option<TopicLoss>,
    /// Its live attachments, by member. Each one without a [`HiddenReason`] makes the topic list
    /// it, unless a tombstone hides it.
    pub attachments: Vec<ExplainedAttachment>,
}

impl ProducerExplanation {
    /// The explanation for a producer of which the registry knows nothing.
    pub fn unknown(producer: &ProducerId) -> ProducerExplanation {
        ProducerExplanation {
            producer: producer.clone(),
            listed: false,
            http_port: None,
            tombstone_remaining_ms: None,
            ended: None,
            loss: None,
            attachments: Vec::new(),
        }
    }
}

/// The contribution of one attachment to an [`ProducerExplanation`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExplainedAttachment {
    /// The member that has the sessions.
    pub member: MemberId,
    /// When the newest of them began.
    pub since: UnixMillis,
    /// The nsqd's address in that session.
    pub remote_address: String,
    /// Whether an earlier incarnation of the member recorded it, and the nsqd has not reconnected
    /// yet.
    pub inherited: bool,
    /// Since when the member has no session of it, if its claims are kept for its return.
    pub vacant_since: Option<UnixMillis>,
    /// When the member was recorded as away, if it is.
    pub away_since: Option<UnixMillis>,
    /// The reason why it does not make the topic list the producer; `None` if it does.
    pub hidden: Option<HiddenReason>,
}

/// The explanation of a topic, apart from its current producers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicExplanation {
    /// The producers that had the topic, most recent first.
    pub former_producers: Vec<(ProducerId, TopicLoss)>,
    /// Whether the topic will be removed.
    pub retention: RetentionStatus,
    /// Its deleted channels that are not listed again, in order.
    pub deleted_channels: Vec<ChannelDeletion>,
}

/// A channel that was deleted and is not listed again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChannelDeletion {
    /// Its name.
    pub name: String,
    /// When it was deleted.
    pub at: UnixMillis,
    /// Who deleted it, if the history knows.
    pub cause: Option<Cause>,
    /// The nsqd on which it was deleted, if that is the cause.
    pub producer: Option<ProducerId>,
}

impl RegistrationDb {
    /// Explains whether the topic lists this producer; `None` if the topic is not listed.
    pub fn explain(
        &self,
        topic: &str,
        producer: &ProducerId,
        context: QueryContext,
    ) -> Option<ProducerExplanation> {
        let found = self.topics.get(topic)?;
        let explanation = self
            .producers_by_id
            .get(producer)
            .and_then(|number| self.explain_producer(found, *number, context))
            .unwrap_or_else(|| ProducerExplanation::unknown(producer));
        // A producer that has reconnected is not reported as disconnected.
        let is_outdated = |loss: &TopicLoss| {
            matches!(loss, TopicLoss::Disconnected(_)) && !explanation.attachments.is_empty()
        };
        let loss = self
            .topic_loss(topic, producer)
            .filter(|loss| !is_outdated(loss));
        Some(ProducerExplanation {
            loss,
            ..explanation
        })
    }

    /// Explains a topic. It need not be listed.
    pub fn explain_topic(&self, topic: &str) -> TopicExplanation {
        TopicExplanation {
            former_producers: self.former_producers(topic),
            retention: self.retention_status(topic),
            deleted_channels: self.deleted_channels(topic),
        }
    }

    /// Explains the given producers that are registered for the topic, including hidden ones.
    /// [`claimants_after`](Self::claimants_after) returns their numbers.
    pub fn explain_claimants(
        &self,
        topic: &str,
        numbers: &[ProducerNumber],
        context: QueryContext,
    ) -> Vec<ProducerExplanation> {
        let Some(found) = self.topics.get(topic) else {
            return Vec::new();
        };
        numbers
            .iter()
            .filter(|number| self.is_name_claimed(topic, **number, None))
            .filter_map(|number| self.explain_producer(found, *number, context))
            .collect()
    }

    /// The connected producer with this broadcast address and this TCP port, or else this HTTP
    /// port, which tombstones and nsqadmin use to name producers.
    pub fn find_producer(&self, broadcast_address: &str, port: i64) -> Option<&ProducerId> {
        let with_port = |tcp_port| ProducerId {
            broadcast_address: broadcast_address.into(),
            tcp_port,
        };
        if let Some((id, _)) = self.producers_by_id.get_key_value(&with_port(port)) {
            return Some(id);
        }
        self.producers_by_id
            .range(with_port(i64::MIN)..=with_port(i64::MAX))
            .take(MAX_SEARCHED_PRODUCERS_PER_HOST)
            .find(|(_, number)| {
                let view = self
                    .producers
                    .get(number)
                    .and_then(|known| self.view(known));
                view.is_some_and(|view| view.info.http_port == port)
            })
            .map(|(id, _)| id)
    }

    /// The topic's deleted channels that are not listed again, in order, as far as they are
    /// remembered.
    fn deleted_channels(&self, topic: &str) -> Vec<ChannelDeletion> {
        let recent = self.deleted_channels.of_topic(topic);
        let mut deleted: BTreeMap<&str, (UnixMillis, Option<&HistoryEntry>)> =
            recent.map(|(name, at)| (name, (at, None))).collect();
        let deletions = self.deletions_of(topic);
        for entry in &deletions {
            if let Some(channel) = &entry.channel {
                deleted.insert(channel, (entry.at, Some(entry)));
            }
        }
        let listed = self.topics.get(topic).map(|topic| &topic.channels);
        let is_listed = |name: &str| listed.is_some_and(|channels| channels.find(name).is_some());
        deleted
            .into_iter()
            .filter(|(name, _)| !is_listed(name))
            .map(|(name, (at, entry))| ChannelDeletion {
                name: name.into(),
                at,
                cause: entry.map(|entry| entry.cause.clone()),
                producer: entry.and_then(|entry| entry.producer.clone()),
            })
            .collect()
    }

    /// The last removal of a topic, if the history remembers one.
    pub fn last_deletion(&self, topic: &str) -> Option<HistoryEntry> {
        self.deletions_of(topic)
            .into_iter()
            .rfind(|entry| entry.channel.is_none())
            .map(Cow::into_owned)
    }

    /// The removals of a topic and its channels, in order.
    fn deletions_of(&self, topic: &str) -> Vec<Cow<'_, HistoryEntry>> {
        let removals = [Action::Deleted, Action::Expired];
        let mut entries: Vec<&(u64, HistoryEntry)> = removals
            .into_iter()
            .flat_map(|action| {
                let entries = self.history.of_kind(action.kind());
                entries.filter(move |(_, entry)| entry.action == action)
            })
            .filter(|(_, entry)| entry.topic.as_deref() == Some(topic))
            .collect();
        entries.sort_unstable_by_key(|(number, _)| *number);
        entries
            .into_iter()
            .map(|(_, entry)| entry.attributed())
            .collect()
    }

    fn explain_producer(
        &self,
        topic: &Topic,
        number: ProducerNumber,
        context: QueryContext,
    ) -> Option<ProducerExplanation> {
        let producer: &Producer = self.producers.get(&number)?;
        let attachments: Vec<ExplainedAttachment> = producer
            .attachments
            .values()
            .filter_map(|number| self.explain_attachment(topic, *number, context))
            .collect();
        let tombstone_remaining_ms = topic.tombstone_remaining_ms(number, context);
        let mut listing = attachments.iter().filter(|one| one.hidden.is_none());
        Some(ProducerExplanation {
            producer: producer.row.id.clone(),
            listed: tombstone_remaining_ms.is_none() && listing.next().is_some(),
            http_port: self.view(producer).map(|view| view.info.http_port),
            tombstone_remaining_ms,
            ended: producer.row.ended.and_then(Close::time),
            // A registered producer has not lost the topic.
            loss: None,
            attachments,
        })
    }

    fn explain_attachment(
        &self,
        topic: &Topic,
        number: AttachmentNumber,
        context: QueryContext,
    ) -> Option<ExplainedAttachment> {
        let row = &self.attachments.get(&number)?.row;
        let member = &self.members.get(&row.member)?.row;
        let vacant_since = self.vacant_since.get(&number);
        Some(ExplainedAttachment {
            member: row.member,
            since: row.at,
            remote_address: row.remote_address.clone(),
            inherited: row.incarnation != member.incarnation,
            vacant_since: vacant_since.and_then(|at| Close::from(*at).time()),
            away_since: member.away.map(|away| away.since),
            hidden: match self.hidden_reason(row, context) {
                // The adopter has released the topics, although the nsqd may still have them.
                hidden @ Some(HiddenReason::LeftAdopter) => hidden,
                hidden if topic.is_claimed_by(number, None) => hidden,
                _ => Some(HiddenReason::NotRegistered),
            },
        })
    }
}

/// The maximum number of former producers that are returned for a topic.
const MAX_FORMER_PRODUCERS: usize = 100;

/// How a producer lost a topic, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicLoss {
    /// It unregistered the topic.
    Unregistered(UnixMillis),
    /// Its connection to a member ended.
    Disconnected(UnixMillis),
}

impl TopicLoss {
    /// When it happened.
    pub fn at(self) -> UnixMillis {
        let (TopicLoss::Unregistered(at) | TopicLoss::Disconnected(at)) = self;
        at
    }
}

impl RegistrationDb {
    /// The producers that had this topic and no longer do, most recent first.
    pub fn former_producers(&self, topic: &str) -> Vec<(ProducerId, TopicLoss)> {
        let mut candidates: BTreeMap<&ProducerId, (UnixMillis, bool)> = BTreeMap::new();
        for (_, entry) in self.history.of_kind(ActionKind::Name) {
            if entry.topic.as_deref() == Some(topic)
                && let Some(producer) = &entry.producer
            {
                let has_unregistered =
                    entry.action == Action::Unregistered && entry.channel.is_none();
                candidates.insert(producer, (entry.at, has_unregistered));
            }
        }
        candidates.retain(|producer, _| !self.has_topic(producer, topic));
        if candidates.is_empty() {
            return Vec::new();
        }
        let disconnected = self.disconnections();
        let mut former: Vec<(ProducerId, TopicLoss)> = candidates
            .into_iter()
            .filter_map(|(producer, (at, has_unregistered))| {
                let ended = disconnected.get(producer).filter(|ended| **ended >= at);
                let loss = if has_unregistered {
                    TopicLoss::Unregistered(at)
                } else {
                    TopicLoss::Disconnected(*ended?)
                };
                Some((producer.clone(), loss))
            })
            .collect();
        former.sort_by_key(|(_, loss)| std::cmp::Reverse(loss.at()));
        former.truncate(MAX_FORMER_PRODUCERS);
        former
    }

    /// How this producer lost the topic. If it is not known to have had the topic, its last
    /// disconnection.
    pub(super) fn topic_loss(&self, topic: &str, producer: &ProducerId) -> Option<TopicLoss> {
        if self.has_topic(producer, topic) {
            return None;
        }
        let mut of_topic = self
            .former_producers(topic)
            .into_iter()
            .filter(|(former, _)| former == producer);
        let ended = || self.disconnections().get(producer).copied();
        of_topic
            .next()
            .map(|(_, loss)| loss)
            .or_else(|| ended().map(TopicLoss::Disconnected))
    }

    fn has_topic(&self, producer: &ProducerId, topic: &str) -> bool {
        let number = self.producers_by_id.get(producer);
        number.is_some_and(|number| self.is_name_claimed(topic, *number, None))
    }

    /// The time of each producer's last disconnection.
    fn disconnections(&self) -> BTreeMap<&ProducerId, UnixMillis> {
        self.history
            .of_kind(ActionKind::Nsqd)
            .map(|(_, entry)| entry)
            .filter(|entry| entry.action == Action::Disconnected)
            .filter_map(|entry| Some((entry.producer.as_ref()?, entry.at)))
            .collect()
    }
}

#[cfg(test)]
mod tests;
