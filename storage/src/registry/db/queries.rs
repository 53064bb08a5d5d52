//! Implements the queries. Each takes time proportional to the size of its result. Queries that count all producers run
//! in bounded steps, so that other readers and the state machine continue in between.
//!
//! Queries and [explanations](super::explain) use the same functions to decide whether a topic lists a producer, so
//! they cannot disagree.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::registry::close::Close;
use crate::registry::db::topic::{Topic, TopicClaim};
use crate::registry::db::{Attachment, Change, Invalidations, Producer, RegistrationDb};
use crate::registry::rows::{AttachmentNumber, AttachmentRow, MemberRow, ProducerNumber};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, UnixMillis};

/// The clock and the timeouts that queries about producers depend on.
#[derive(Debug, Clone, Copy)]
pub struct QueryContext {
    /// The cluster's time.
    pub now: UnixMillis,
    /// How long a tombstone hides a producer, in milliseconds.
    pub tombstone_lifetime_ms: u64,
    /// How long a member may be away before its attachments are hidden, in milliseconds.
    pub away_timeout_ms: u64,
}

/// A producer as listed by /lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerView<'a> {
    /// The address that consumers dial.
    pub id: &'a ProducerId,
    /// The nsqd's address in its newest session.
    pub remote_address: &'a str,
    /// What the nsqd reported about itself in its newest session.
    pub info: &'a PeerInfo,
    /// When that session began.
    pub attached_at: UnixMillis,
}

/// A producer that a topic lists. Lookups list producers in this type's order: connected ones first, because consumers
/// dial in order, and wait a second for each nsqd that has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedProducer {
    /// Whether only absent attachments list it, so that it may have stopped.
    pub is_absent: bool,
    /// Its number.
    pub number: ProducerNumber,
}

/// The registry's totals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Topics.
    pub topics: usize,
    /// Channels.
    pub channels: usize,
    /// Producers, inactive ones included.
    pub producers: usize,
    /// Attachments: one for each producer and member with sessions of it.
    pub attachments: usize,
    /// Claims on topics and channels.
    pub claims: usize,
}

impl RegistrationDb {
    /// All topics, in order.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = &str> {
        self.topics.keys().map(|name| &**name)
    }

    /// The topic's channels, in order; `None` if the topic is not listed.
    pub fn channels(&self, topic: &str) -> Option<impl ExactSizeIterator<Item = &str>> {
        let topic = self.topics.get(topic)?;
        Some(topic.channels.names().map(|name| &**name))
    }

    /// The topic's active producers, without tombstoned ones; `None` if the topic is not listed.
    pub fn producers(
        &self,
        topic: &str,
        context: QueryContext,
    ) -> Option<impl Iterator<Item = ProducerView<'_>>> {
        let topic = self.topics.get(topic)?;
        let listed = self
            .listed_producers(topic, topic.claims.iter(), context)
            .into_iter();
        Some(listed.filter_map(|listed| self.view(self.producers.get(&listed.number)?)))
    }

    /// Whether /nodes lists the producer.
    pub fn lists_producer(&self, id: &ProducerId, context: QueryContext) -> bool {
        self.listed_attachments_of(id, context).next().is_some()
    }

    /// Whether /nodes lists the topic for the producer. /lookup lists the producer then, unless it is tombstoned.
    pub fn lists_topic(&self, id: &ProducerId, topic: &str, context: QueryContext) -> bool {
        self.topics.get(topic).is_some_and(|topic| {
            self.listed_attachments_of(id, context)
                .any(|number| topic.is_claimed_by(number, None))
        })
    }

    /// Whether a tombstone hides the producer from lookups of the topic.
    pub fn is_tombstoned(&self, id: &ProducerId, topic: &str, context: QueryContext) -> bool {
        let found = self.topics.get(topic).zip(self.producers_by_id.get(id));
        found.is_some_and(|(topic, number)| topic.is_tombstoned(*number, context))
    }

    fn listed_attachments_of(
        &self,
        id: &ProducerId,
        context: QueryContext,
    ) -> impl Iterator<Item = AttachmentNumber> {
        self.producers_by_id
            .get(id)
            .and_then(|number| self.producers.get(number))
            .into_iter()
            .flat_map(move |producer| self.listed_attachments(producer, context))
            .map(|(number, _)| number)
    }

    /// The registry's totals.
    pub fn totals(&self) -> Totals {
        Totals {
            topics: self.topics.len(),
            channels: self.channel_count,
            producers: self.producers.len(),
            attachments: self.attachments.len(),
            claims: self.claim_count,
        }
    }

    /// The producers that these claims of a topic list, once each and in order, without tombstoned ones.
    pub(super) fn listed_producers<'a>(
        &self,
        topic: &Topic,
        claims: impl Iterator<Item = (&'a AttachmentNumber, &'a TopicClaim)>,
        context: QueryContext,
    ) -> Vec<ListedProducer> {
        let may_be_absent = self.has_absent_attachments();
        let is_absent = |number| {
            let producer = self.producers.get(&number);
            producer.is_some_and(|producer| !self.is_connected(producer, context))
        };
        let mut listed: Vec<ListedProducer> = claims
            .filter(|(_, claim)| !claim.releasing)
            .filter_map(|(number, _)| self.attachments.get(number))
            .filter(|attachment| self.is_listed(attachment, context))
            .map(|attachment| attachment.row.producer)
            .filter(|number| !topic.is_tombstoned(*number, context))
            .map(|number| ListedProducer {
                is_absent: may_be_absent && is_absent(number),
                number,
            })
            .collect();
        listed.sort_unstable();
        listed.dedup();
        listed
    }

    /// Whether a present attachment lists the producer.
    fn is_connected(&self, producer: &Producer, context: QueryContext) -> bool {
        let mut listed = self.listed_attachments(producer, context);
        listed.any(|(number, _)| self.is_present(number))
    }

    /// The attachments that make their producers listed.
    pub(super) fn listed_attachments<'a>(
        &'a self,
        producer: &'a Producer,
        context: QueryContext,
    ) -> impl Iterator<Item = (AttachmentNumber, &'a Attachment)> {
        producer
            .attachments
            .values()
            .filter_map(|number| Some((*number, self.attachments.get(number)?)))
            .filter(move |(_, attachment)| self.is_listed(attachment, context))
    }

    /// Whether no member is away.
    pub fn no_member_is_away(&self) -> bool {
        let mut members = self.members.values();
        members.all(|member| member.row.removed || member.row.away.is_none())
    }

    pub(super) fn is_releasing(&self, topic: &str, number: AttachmentNumber) -> bool {
        // The set is almost always empty.
        !self.releasing.is_empty()
            && self
                .topics
                .get(topic)
                .is_some_and(|topic| !topic.is_claimed_by(number, None))
    }

    /// Ties are broken by the higher member id, so that every member returns the same result.
    pub(super) fn newest_attachment(&self, producer: &Producer) -> Option<&AttachmentRow> {
        let attachments = producer.attachments.values();
        let rows = attachments.filter_map(|number| Some(&self.attachments.get(number)?.row));
        rows.max_by_key(|row| (row.at, row.member))
    }

    /// Returns a producer as described by its newest session; `None` if no attachment is live.
    pub(super) fn view<'a>(&'a self, producer: &'a Producer) -> Option<ProducerView<'a>> {
        let newest = self.newest_attachment(producer)?;
        Some(ProducerView {
            id: &producer.row.id,
            remote_address: &newest.remote_address,
            info: &newest.info,
            attached_at: newest.at,
        })
    }
}

/// The reason why an attachment does not make a topic list its producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HiddenReason {
    /// It does not claim the topic.
    NotRegistered,
    /// The member receives no PINGs from the producer.
    Inactive,
    /// The member has been away for too long.
    MemberAway,
    /// The member was removed from the cluster.
    MemberRemoved,
    /// It is absent, and the producer has left the member that had adopted it.
    LeftAdopter,
}

impl RegistrationDb {
    /// Whether an attachment makes the topics that it claims list its producer.
    pub(super) fn is_listed(&self, attachment: &Attachment, context: QueryContext) -> bool {
        !attachment.row.is_leaving && self.hidden_reason(&attachment.row, context).is_none()
    }

    /// The reason why a live attachment makes no topic list its producer, if there is one.
    pub(super) fn hidden_reason(
        &self,
        row: &AttachmentRow,
        context: QueryContext,
    ) -> Option<HiddenReason> {
        if !row.active {
            return Some(HiddenReason::Inactive);
        }
        let member = &self.members.get(&row.member)?.row;
        // An adopter leaves no vacant attachment of its own incarnation, so this is all of `is_present` that matters.
        let is_absent = member.away.is_some() || member.incarnation != row.incarnation;
        if is_absent && self.producers.get(&row.producer)?.row.ended == Some(Close::Adopted) {
            return Some(HiddenReason::LeftAdopter);
        }
        member_hidden_reason(member, context)
    }

    /// Whether a member's attachments are hidden: it was removed, or has been away for too long.
    pub fn is_member_hidden(&self, member: MemberId, context: QueryContext) -> bool {
        self.member(member)
            .is_some_and(|row| member_hidden_reason(row, context).is_some())
    }
}

fn member_hidden_reason(row: &MemberRow, context: QueryContext) -> Option<HiddenReason> {
    if row.removed {
        return Some(HiddenReason::MemberRemoved);
    }
    // A time in the future was recorded just now by a clock that is ahead.
    let away = context.now.saturating_sub(row.away?.since);
    (away > context.away_timeout_ms).then_some(HiddenReason::MemberAway)
}

impl Topic {
    /// Whether a tombstone hides the producer.
    pub(super) fn is_tombstoned(&self, number: ProducerNumber, context: QueryContext) -> bool {
        self.tombstone_remaining_ms(number, context).is_some()
    }

    /// For how many more milliseconds a tombstone hides the producer.
    pub(super) fn tombstone_remaining_ms(
        &self,
        number: ProducerNumber,
        context: QueryContext,
    ) -> Option<u64> {
        let QueryContext {
            now,
            tombstone_lifetime_ms,
            ..
        } = context;
        let set_at = *self.tombstones.get(&number)?;
        // A time in the near future was set just now, by a clock that is slightly ahead. A time in
        // the far future was set by a clock that was wrong before the cluster was restarted; it
        // must not hide a producer indefinitely.
        let ends = set_at.saturating_add(tombstone_lifetime_ms);
        (now.abs_diff(set_at) < tombstone_lifetime_ms).then(|| ends.saturating_sub(now))
    }
}

impl RegistrationDb {
    /// Calls `wake` for each watched topic whose channels or producers a step may have changed, at
    /// least once. The work is proportional to the step, however many topics are watched.
    pub fn for_each_affected_watcher<W>(
        &self,
        changes: &[Change],
        invalidations: &Invalidations,
        watched: &HashMap<Arc<str>, W>,
        mut wake: impl FnMut(&W),
    ) {
        if invalidations.members_changed {
            return watched.values().for_each(wake);
        }
        let named = changes.iter().filter_map(|change| match change {
            Change::Topic { name, .. } => watched.get(name),
            Change::Row(_) => None,
        });
        named.for_each(&mut wake);
        for attachment in self.changed_attachments(invalidations) {
            // An nsqd may have far more topics than are watched.
            if attachment.topics.len() <= watched.len() {
                attachment
                    .topics
                    .iter()
                    .filter_map(|name| watched.get(name))
                    .for_each(&mut wake);
            } else {
                let claimed = |(name, _): &(&Arc<str>, &W)| attachment.topics.contains(*name);
                let found = watched.iter().filter(claimed);
                found.for_each(|(_, one)| wake(one));
            }
        }
    }

    /// Whether a step may have changed the list of topics.
    pub fn changes_topic_list(&self, changes: &[Change]) -> bool {
        changes.iter().any(|change| match change {
            Change::Topic { name, created } => *created || !self.topics.contains_key(name),
            Change::Row(_) => false,
        })
    }

    /// The next time at which the topic's producers may change without an event: a tombstone expires, or a member has
    /// been away for too long.
    pub fn next_expiry(&self, topic: &str, context: QueryContext) -> Option<UnixMillis> {
        let topic = self.topics.get(topic)?;
        // A time in the far future, set by a wrong clock, has no effect until it comes close.
        let tombstones = topic.tombstones.values().flat_map(|at| {
            let begins = at
                .saturating_sub(context.tombstone_lifetime_ms)
                .saturating_add(1);
            [begins, at.saturating_add(context.tombstone_lifetime_ms)]
        });
        let hidden = self
            .members
            .values()
            .filter_map(|member| member.row.away)
            .map(|away| {
                away.since
                    .saturating_add(context.away_timeout_ms)
                    .saturating_add(1)
            });
        let later = tombstones.chain(hidden);
        later
            .filter(|at| (context.now + 1..UnixMillis::MAX).contains(at))
            .min()
    }

    /// The attachments of the changed producers, including those that have just ended and still
    /// have claims.
    pub(super) fn changed_attachments(
        &self,
        invalidations: &Invalidations,
    ) -> impl Iterator<Item = &Attachment> {
        let live = invalidations
            .producers
            .iter()
            .filter_map(|number| self.producers.get(number))
            .flat_map(|producer| producer.attachments.values());
        let ended = (!invalidations.producers.is_empty()).then_some(&self.leaving);
        let numbers = live.chain(ended.into_iter().flatten());
        numbers.filter_map(|number| self.attachments.get(number))
    }
}

/// The number of topics or producers that one step examines: far less than a millisecond of work.
pub(super) const MAX_COUNTED_PER_STEP: usize = 512;

/// The number of producers in each state. A producer has one state; those whose sessions have all
/// ended have none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProducerStates {
    /// It is listed, and connected to a member.
    pub listed: usize,
    /// It is listed, but all its attachments are absent: it has not reconnected since its members
    /// restarted or went away.
    pub absent: usize,
    /// A tombstone hides it from lookups of at least one topic.
    pub tombstoned: usize,
    /// No topic lists it: it sends no PINGs, or its members have been away for too long.
    pub inactive: usize,
}

/// Counts the producers by state, in bounded steps.
#[derive(Debug, Default)]
pub struct ProducerCounter {
    states: ProducerStates,
    tombstoned: BTreeSet<ProducerNumber>,
    cursor: CountCursor,
}

/// Where a count continues.
#[derive(Debug)]
enum CountCursor {
    /// At the tombstones of the topics after this one.
    Topic(Option<Arc<str>>),
    /// At the producers after this one.
    Producer(Option<ProducerNumber>),
}

impl Default for CountCursor {
    fn default() -> Self {
        CountCursor::Topic(None)
    }
}

impl ProducerCounter {
    /// Counts some more producers. Returns the result once all are counted.
    pub fn step(&mut self, db: &RegistrationDb, context: QueryContext) -> Option<ProducerStates> {
        match &self.cursor {
            CountCursor::Topic(last) => {
                let last = self.collect_tombstones(db, last.clone(), context);
                self.cursor = last.map_or(CountCursor::Producer(None), |last| {
                    CountCursor::Topic(Some(last))
                });
                None
            }
            CountCursor::Producer(last) => {
                let last = self.count_producers(db, *last, context);
                self.cursor = CountCursor::Producer(last);
                last.is_none().then_some(self.states)
            }
        }
    }

    /// Returns the last topic examined, if there may be more.
    fn collect_tombstones(
        &mut self,
        db: &RegistrationDb,
        last: Option<Arc<str>>,
        context: QueryContext,
    ) -> Option<Arc<str>> {
        let from = last.map_or(Unbounded, Excluded);
        let mut remaining = MAX_COUNTED_PER_STEP;
        for (name, topic) in db.topics.range((from, Unbounded)) {
            let hidden = topic
                .tombstones
                .keys()
                .filter(|number| topic.is_tombstoned(**number, context));
            self.tombstoned.extend(hidden);
            remaining = remaining.saturating_sub(1 + topic.tombstones.len());
            if remaining == 0 {
                return Some(name.clone());
            }
        }
        None
    }

    /// Returns the last producer examined, if there may be more.
    fn count_producers(
        &mut self,
        db: &RegistrationDb,
        last: Option<ProducerNumber>,
        context: QueryContext,
    ) -> Option<ProducerNumber> {
        let from = last.map_or(Unbounded, Excluded);
        let mut last = None;
        let mut examined = 0;
        for (number, producer) in db
            .producers
            .range((from, Unbounded))
            .take(MAX_COUNTED_PER_STEP)
        {
            let is_tombstoned = self.tombstoned.contains(number);
            if let Some(count) = self.counter_for(db, producer, is_tombstoned, context) {
                *count += 1;
            }
            last = Some(*number);
            examined += 1;
        }
        last.filter(|_| examined == MAX_COUNTED_PER_STEP)
    }

    /// Returns the counter for the state of a producer.
    fn counter_for(
        &mut self,
        db: &RegistrationDb,
        producer: &Producer,
        is_tombstoned: bool,
        context: QueryContext,
    ) -> Option<&mut usize> {
        let states = &mut self.states;
        if producer.attachments.is_empty() {
            return None;
        }
        let mut listed = db.listed_attachments(producer, context);
        Some(if listed.next().is_none() {
            &mut states.inactive
        } else if is_tombstoned {
            &mut states.tombstoned
        } else if db.is_connected(producer, context) {
            &mut states.listed
        } else {
            &mut states.absent
        })
    }
}
