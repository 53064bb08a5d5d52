//! Implements the queries. Each takes time proportional to the size of its result. Queries that count all producers run
//! in bounded steps, so that other readers and the state machine continue in between.
//!
//! Queries and [explanations](super::explain) use the same functions to decide whether a topic lists a producer, so
//! they cannot disagree.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::registry::db::topic::{Topic, TopicClaim};
use crate::registry::db::{Attachment, Broad, Change, Producer, RegistrationDb};
use crate::registry::rows::{AttachmentNumber, AttachmentRow, ProducerNumber};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, UnixMillis};

/// The clock and the timeouts that queries about producers depend on.
#[derive(Debug, Clone, Copy)]
pub struct Lifetimes {
    /// The cluster's time.
    pub now: UnixMillis,
    /// How long a tombstone hides a producer, in milliseconds.
    pub tombstone: u64,
    /// How long a member may be away before its attachments are hidden, in milliseconds.
    pub away: u64,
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
        lifetimes: Lifetimes,
    ) -> Option<impl Iterator<Item = ProducerView<'_>>> {
        let topic = self.topics.get(topic)?;
        let numbers = self.listed_producers(topic.claims.iter(), lifetimes);
        let shown = numbers
            .into_iter()
            .filter(move |number| !topic.is_tombstoned(*number, lifetimes));
        Some(shown.filter_map(|number| self.view(self.producers.get(&number)?)))
    }

    /// Whether /nodes lists the producer.
    pub fn lists_producer(&self, id: &ProducerId, lifetimes: Lifetimes) -> bool {
        self.listed_attachments_of(id, lifetimes).next().is_some()
    }

    /// Whether /nodes lists the topic for the producer. /lookup lists the producer then, unless it is tombstoned.
    pub fn lists_topic(&self, id: &ProducerId, topic: &str, lifetimes: Lifetimes) -> bool {
        self.topics.get(topic).is_some_and(|topic| {
            self.listed_attachments_of(id, lifetimes)
                .any(|number| topic.is_claimed_by(number, None))
        })
    }

    /// Whether a tombstone hides the producer from lookups of the topic.
    pub fn is_tombstoned(&self, id: &ProducerId, topic: &str, lifetimes: Lifetimes) -> bool {
        let found = self.topics.get(topic).zip(self.numbers.get(id));
        found.is_some_and(|(topic, number)| topic.is_tombstoned(*number, lifetimes))
    }

    fn listed_attachments_of(
        &self,
        id: &ProducerId,
        lifetimes: Lifetimes,
    ) -> impl Iterator<Item = AttachmentNumber> {
        self.numbers
            .get(id)
            .and_then(|number| self.producers.get(number))
            .into_iter()
            .flat_map(move |producer| self.listed_attachments(producer, lifetimes))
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

    /// The producers that these claims list, once each.
    pub(super) fn listed_producers<'a>(
        &self,
        claims: impl Iterator<Item = (&'a AttachmentNumber, &'a TopicClaim)>,
        lifetimes: Lifetimes,
    ) -> Vec<ProducerNumber> {
        let mut numbers: Vec<ProducerNumber> = claims
            .filter(|(_, claim)| !claim.releasing)
            .filter_map(|(number, _)| self.attachments.get(number))
            .filter(|attachment| self.is_listed(attachment, lifetimes))
            .map(|attachment| attachment.row.producer)
            .collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    }

    /// The attachments that make their producers listed.
    pub(super) fn listed_attachments<'a>(
        &'a self,
        producer: &'a Producer,
        lifetimes: Lifetimes,
    ) -> impl Iterator<Item = (AttachmentNumber, &'a Attachment)> {
        producer
            .attachments
            .values()
            .filter_map(|number| Some((*number, self.attachments.get(number)?)))
            .filter(move |(_, attachment)| self.is_listed(attachment, lifetimes))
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

    /// Returns a producer as described by its newest session; `None` if no attachment is live. Ties are broken by the
    /// higher member id, so that every member returns the same result.
    pub(super) fn view<'a>(&'a self, producer: &'a Producer) -> Option<ProducerView<'a>> {
        let attachments = producer.attachments.values();
        let rows = attachments.filter_map(|number| Some(&self.attachments.get(number)?.row));
        let newest = rows.max_by_key(|row| (row.at, row.member))?;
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
pub enum Hidden {
    /// It does not claim the topic.
    NotRegistered,
    /// The member receives no PINGs from the producer.
    Inactive,
    /// The member has been away for too long.
    MemberAway,
    /// The member was removed from the cluster.
    MemberRemoved,
}

impl RegistrationDb {
    /// Whether an attachment makes the topics that it claims list its producer.
    pub(super) fn is_listed(&self, attachment: &Attachment, lifetimes: Lifetimes) -> bool {
        !attachment.row.leaving && self.hidden(&attachment.row, lifetimes).is_none()
    }

    /// The reason why a live attachment makes no topic list its producer, if there is one.
    pub(super) fn hidden(&self, row: &AttachmentRow, lifetimes: Lifetimes) -> Option<Hidden> {
        if row.active {
            self.hidden_with_member(row.member, lifetimes)
        } else {
            Some(Hidden::Inactive)
        }
    }

    /// Whether a member's attachments are hidden: it was removed, or has been away for too long.
    pub fn is_hidden(&self, member: MemberId, lifetimes: Lifetimes) -> bool {
        self.hidden_with_member(member, lifetimes).is_some()
    }

    fn hidden_with_member(&self, member: MemberId, lifetimes: Lifetimes) -> Option<Hidden> {
        let row = &self.members.get(&member)?.row;
        if row.removed {
            return Some(Hidden::MemberRemoved);
        }
        // A time in the future was recorded just now by a clock that is ahead.
        let away = lifetimes.now.saturating_sub(row.away?.since);
        (away > lifetimes.away).then_some(Hidden::MemberAway)
    }
}

impl Topic {
    /// Whether a tombstone hides the producer.
    pub(super) fn is_tombstoned(&self, number: ProducerNumber, lifetimes: Lifetimes) -> bool {
        self.tombstone_left(number, lifetimes).is_some()
    }

    /// For how many more milliseconds a tombstone hides the producer.
    pub(super) fn tombstone_left(
        &self,
        number: ProducerNumber,
        lifetimes: Lifetimes,
    ) -> Option<u64> {
        let Lifetimes { now, tombstone, .. } = lifetimes;
        let set_at = *self.tombstones.get(&number)?;
        // A time in the near future was set just now, by a clock that is slightly ahead. A time in
        // the far future was set by a clock that was wrong before the cluster was restarted; it
        // must not hide a producer indefinitely.
        let ends = set_at.saturating_add(tombstone);
        (now.abs_diff(set_at) < tombstone).then(|| ends.saturating_sub(now))
    }
}

impl RegistrationDb {
    /// Calls `wake` for each watched topic whose channels or producers a step may have changed, at
    /// least once. The work is proportional to the step, however many topics are watched.
    pub fn affected<W>(
        &self,
        changes: &[Change],
        broad: &Broad,
        watched: &HashMap<Arc<str>, W>,
        mut wake: impl FnMut(&W),
    ) {
        if broad.members {
            return watched.values().for_each(wake);
        }
        let named = changes.iter().filter_map(|change| match change {
            Change::Topic { name, .. } => watched.get(name),
            Change::Row(_) => None,
        });
        named.for_each(&mut wake);
        for attachment in self.changed_attachments(broad) {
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
    pub fn changes_topics(&self, changes: &[Change]) -> bool {
        changes.iter().any(|change| match change {
            Change::Topic { name, created } => *created || !self.topics.contains_key(name),
            Change::Row(_) => false,
        })
    }

    /// The next time at which the topic's producers may change without an event: a tombstone expires, or a member has
    /// been away for too long.
    pub fn next_expiry(&self, topic: &str, lifetimes: Lifetimes) -> Option<UnixMillis> {
        let topic = self.topics.get(topic)?;
        // A time in the far future, set by a wrong clock, has no effect until it comes close.
        let tombstones = topic.tombstones.values().flat_map(|at| {
            let begins = at.saturating_sub(lifetimes.tombstone).saturating_add(1);
            [begins, at.saturating_add(lifetimes.tombstone)]
        });
        let hidden = self
            .members
            .values()
            .filter_map(|member| member.row.away)
            .map(|away| away.since.saturating_add(lifetimes.away).saturating_add(1));
        let later = tombstones.chain(hidden);
        later
            .filter(|at| (lifetimes.now + 1..UnixMillis::MAX).contains(at))
            .min()
    }

    /// The attachments of the changed producers, including those that have just ended and still
    /// have claims.
    pub(super) fn changed_attachments(&self, broad: &Broad) -> impl Iterator<Item = &Attachment> {
        let live = broad
            .producers
            .iter()
            .filter_map(|number| self.producers.get(number))
            .flat_map(|producer| producer.attachments.values());
        let ended = (!broad.producers.is_empty()).then_some(&self.leaving);
        let numbers = live.chain(ended.into_iter().flatten());
        numbers.filter_map(|number| self.attachments.get(number))
    }
}

/// The number of topics or producers that one step examines: far less than a millisecond of work.
const STEP: usize = 512;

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
pub struct ProducerCount {
    states: ProducerStates,
    tombstoned: BTreeSet<ProducerNumber>,
    next: Next,
}

/// Where a count continues.
#[derive(Debug)]
enum Next {
    /// At the tombstones of the topics after this one.
    Topic(Option<Arc<str>>),
    /// At the producers after this one.
    Producer(Option<ProducerNumber>),
}

impl Default for Next {
    fn default() -> Self {
        Next::Topic(None)
    }
}

impl ProducerCount {
    /// Counts some more producers. Returns the result once all are counted.
    pub fn step(&mut self, db: &RegistrationDb, lifetimes: Lifetimes) -> Option<ProducerStates> {
        match &self.next {
            Next::Topic(last) => {
                let last = self.note_tombstones(db, last.clone(), lifetimes);
                self.next = last.map_or(Next::Producer(None), |last| Next::Topic(Some(last)));
                None
            }
            Next::Producer(last) => {
                let last = self.count_producers(db, *last, lifetimes);
                self.next = Next::Producer(last);
                last.is_none().then_some(self.states)
            }
        }
    }

    /// Returns the last topic examined, if there may be more.
    fn note_tombstones(
        &mut self,
        db: &RegistrationDb,
        last: Option<Arc<str>>,
        lifetimes: Lifetimes,
    ) -> Option<Arc<str>> {
        let from = last.map_or(Unbounded, Excluded);
        let mut left = STEP;
        for (name, topic) in db.topics.range((from, Unbounded)) {
            let hidden = topic
                .tombstones
                .keys()
                .filter(|number| topic.is_tombstoned(**number, lifetimes));
            self.tombstoned.extend(hidden);
            left = left.saturating_sub(1 + topic.tombstones.len());
            if left == 0 {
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
        lifetimes: Lifetimes,
    ) -> Option<ProducerNumber> {
        let from = last.map_or(Unbounded, Excluded);
        let mut last = None;
        let mut examined = 0;
        for (number, producer) in db.producers.range((from, Unbounded)).take(STEP) {
            let is_tombstoned = self.tombstoned.contains(number);
            if let Some(count) = self.state_of(db, producer, is_tombstoned, lifetimes) {
                *count += 1;
            }
            last = Some(*number);
            examined += 1;
        }
        last.filter(|_| examined == STEP)
    }

    /// Returns the counter for the state of a producer.
    fn state_of(
        &mut self,
        db: &RegistrationDb,
        producer: &Producer,
        is_tombstoned: bool,
        lifetimes: Lifetimes,
    ) -> Option<&mut usize> {
        let states = &mut self.states;
        if producer.attachments.is_empty() {
            return None;
        }
        let mut listed = db.listed_attachments(producer, lifetimes).peekable();
        Some(if listed.peek().is_none() {
            &mut states.inactive
        } else if is_tombstoned {
            &mut states.tombstoned
        } else if listed.any(|(number, _)| db.is_present(number)) {
            &mut states.listed
        } else {
            &mut states.absent
        })
    }
}
