//! Builds the next batch from the differences between wanted and recorded names, and handles applied entries: the
//! outcome of this member's batches, and changes by other members.

use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::owner::Room;
use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{Name, Note, RegistrationDb};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::budget::Latency;
use super::producer::{Fact, Withdrawn};
use super::reconcile::{Found, Reconciler};
use super::{Effect, Now, Ticket, Verdict};
use super::{Flight, MOST_FLIGHTS, Me, Owner};

/// Limit of changes that one producer adds to a batch before other producers have their turn.
const TURN: usize = 64;

const LOOKS: usize = 1024;

/// The size of an event without its names.
const EVENT_BYTES: usize = 64;

/// Delay before a rejected change is retried.
const AGAIN: Duration = Duration::from_secs(1);

struct Draft<'a> {
    db: &'a RegistrationDb,
    room: Room,
    me: Me,
    events: Vec<Event>,
    facts: Vec<Fact>,
    bytes: usize,
    /// How many more names may be compared.
    looks: usize,
    /// Commands whose change turned out to be recorded already.
    done: Vec<Ticket>,
    /// Commands that need a barrier.
    unproven: Vec<Ticket>,
    /// Recorded names whose REGISTERs the batch confirms.
    unconfirmed: Vec<(Arc<ProducerId>, Name)>,
}

impl Draft<'_> {
    fn has_room(&self) -> bool {
        self.events.len() < self.room.events && self.bytes < self.room.bytes
    }
}

impl Owner {
    /// Returns the events of the batch with this sequence number.
    pub fn propose(
        &mut self,
        now: Now,
        sequence: u64,
        room: Room,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        self.now = now;
        let Some(me) = self.me else {
            return Vec::new();
        };
        if std::mem::replace(&mut self.was_removals_only, room.removals_only) && !room.removals_only
        {
            // Any producer may have changes that were held back.
            self.wake_all();
        }
        let mut draft = Draft {
            db,
            room,
            me,
            events: Vec::new(),
            facts: Vec::new(),
            bytes: 0,
            looks: LOOKS,
            done: Vec::new(),
            unproven: Vec::new(),
            unconfirmed: Vec::new(),
        };
        while self.flights.len() < MOST_FLIGHTS
            && draft.has_room()
            && draft.looks > 0
            && let Some(id) = self.ready.pop_front()
        {
            self.take_turn(&id, &mut draft);
        }
        for ticket in std::mem::take(&mut draft.done) {
            self.answer(ticket, Verdict::Done);
        }
        for ticket in std::mem::take(&mut draft.unproven) {
            if self.tickets.contains_key(&ticket) {
                self.effects.push(Effect::Answer(ticket, Verdict::Confirm));
            }
        }
        if draft.events.is_empty() {
            self.repeat_one(&mut draft);
        }
        if !draft.facts.is_empty() {
            self.flights.push_back(Flight {
                sequence,
                first: room.first,
                facts: draft.facts,
                registers: self.registers,
                unconfirmed: draft.unconfirmed,
                started: self.started(db),
                committed_at: None,
                is_overdue: false,
            });
        }
        draft.events
    }

    /// Adds the missing changes of one producer, up to the limit per turn.
    fn take_turn(&mut self, id: &Arc<ProducerId>, draft: &mut Draft<'_>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        producer.is_ready = false;
        if producer.not_before.is_some_and(|at| at > self.now.moment) {
            return;
        }
        let mut reconciler = Reconciler {
            id,
            producer,
            sessions: &self.sessions,
            db: draft.db,
            member: draft.me.member,
            incarnation: draft.me.incarnation,
            now: self.now.moment,
            timeout: self.settings.inactive_producer_timeout,
            clock: self.now.clock,
            removals_only: draft.room.removals_only,
            looks: &mut draft.looks,
            done: &mut draft.done,
            unproven: &mut draft.unproven,
            unconfirmed: &mut draft.unconfirmed,
            audits: &mut self.audits,
            repairs: &mut self.repairs,
        };
        let mut more = true;
        for _ in 0..TURN {
            if draft.events.len() >= draft.room.events || draft.bytes >= draft.room.bytes {
                break;
            }
            match reconciler.next() {
                Found::Change(event, fact) => {
                    draft.bytes += size_of(&event);
                    draft.events.push(*event);
                    draft.facts.push(fact);
                }
                Found::Nothing => {
                    more = false;
                    break;
                }
                Found::Pause => break,
            }
        }
        if more {
            self.wake(id);
        } else {
            self.forget_if_idle(id);
        }
    }

    /// Records one name again, so that there is a batch that can confirm its REGISTER.
    fn repeat_one(&mut self, draft: &mut Draft<'_>) {
        let Some((id, name)) = draft.unconfirmed.first() else {
            return;
        };
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        producer.undecided.names.insert(name.clone());
        let (topic, channel) = name;
        draft.events.push(Event::Claim {
            producer: (**id).clone(),
            topic: topic.to_string(),
            channel: channel.as_deref().map(String::from),
        });
        draft.facts.push(Fact::Claimed(id.clone(), name.clone()));
    }
}

/// The approximate size of an event.
fn size_of(event: &Event) -> usize {
    let (producer, names) = match event {
        Event::Attach {
            producer,
            remote_address,
            info,
            ..
        } => {
            let texts = [
                remote_address,
                &info.hostname,
                &info.version,
                &info.topology_zone,
                &info.topology_region,
            ];
            (producer, texts.into_iter().map(String::len).sum())
        }
        Event::Claim {
            producer,
            topic,
            channel,
        }
        | Event::Release {
            producer,
            topic,
            channel,
        } => (
            producer,
            topic.len() + channel.as_ref().map_or(0, String::len),
        ),
        Event::Detach { producer, .. }
        | Event::Vacate { producer, .. }
        | Event::SetActive { producer, .. } => (producer, 0),
        // The owner proposes no other events.
        _ => return EVENT_BYTES,
    };
    producer.broadcast_address.len() + names + EVENT_BYTES
}

impl Owner {
    /// Replies to the commands that wait for a batch that is now committed.
    pub fn committed(&mut self, now: Now, sequence: u64, refused: &[(u32, Refusal)]) {
        self.now = now;
        let Some(flight) = self
            .flights
            .iter_mut()
            .find(|flight| flight.sequence == sequence)
        else {
            return;
        };
        if flight.committed_at.is_some() {
            return;
        }
        flight.committed_at = Some(now.moment);
        let (first, registers) = (flight.first, flight.registers);
        let facts = std::mem::take(&mut flight.facts);
        let mut refused = positions_from(first, refused);
        for (position, fact) in (first..).zip(&facts) {
            if refused.next_if_eq(&position).is_none() {
                self.answer_decided(fact, registers);
            }
        }
        if let Some(flight) = self
            .flights
            .iter_mut()
            .find(|flight| flight.sequence == sequence)
        {
            flight.facts = facts;
        }
    }

    /// Handles applied log entries, given their effects on this member and the registry after them.
    pub fn applied(&mut self, now: Now, notes: Vec<Note>, db: &RegistrationDb) {
        self.now = now;
        for note in notes {
            match note {
                Note::Batch {
                    incarnation,
                    sequence,
                    refused,
                } => {
                    if self.is(incarnation) {
                        self.batch_applied(sequence, &refused, db);
                    }
                }
                Note::Deleted {
                    topic,
                    channel,
                    holders,
                } => self.deleted(&topic, channel.as_ref(), holders),
                Note::ChannelNotFound { topic, channel } => {
                    self.forget_overdue(&topic, Some(&channel))
                }
                Note::Taken { producer, name } => self.taken(producer, name),
            }
        }
    }

    fn batch_applied(&mut self, sequence: u64, refused: &[(u32, Refusal)], db: &RegistrationDb) {
        // The leader's result may arrive later than the entry, or never.
        self.committed(self.now, sequence, refused);
        let Some(position) = self
            .flights
            .iter()
            .position(|flight| flight.sequence == sequence)
        else {
            return;
        };
        let Some(flight) = self.flights.remove(position) else {
            return;
        };
        let committed_at = flight.committed_at.unwrap_or(self.now.moment);
        self.commit_latency
            .record(flight.started, committed_at, db.applied_events());
        if self.commit_latency.is_fast() {
            // A commit includes the round trip that a barrier needs.
            self.barrier_latency = Latency::default();
        }
        let mut refused = positions_from(flight.first, refused);
        let mut last: Option<Arc<ProducerId>> = None;
        for (position, fact) in (flight.first..).zip(flight.facts) {
            let is_refused = refused.next_if_eq(&position).is_some();
            let id = fact.producer().clone();
            self.fact_applied(fact, is_refused, flight.registers, db);
            if last.as_ref().is_some_and(|last| *last != id) {
                self.facts_applied(last.take());
            }
            last = Some(id);
        }
        self.facts_applied(last);
        for (id, name) in flight.unconfirmed {
            self.recorded_already(&id, name, flight.registers, db);
        }
    }

    /// Confirms the REGISTERs of a name up to this number, if the name is still recorded. It was already recorded when
    /// the applied batch was built.
    fn recorded_already(
        &mut self,
        id: &Arc<ProducerId>,
        name: Name,
        registers: u64,
        db: &RegistrationDb,
    ) {
        let (Some(me), Some(producer)) = (self.me, self.producers.get(id)) else {
            return;
        };
        let (topic, channel) = &name;
        if db.is_recorded(me.member, id, topic, channel.as_deref())
            && !producer.undecided.has(&name)
        {
            self.proven(id, name, registers);
        } else {
            self.register_unconfirmed(id, name);
        }
    }

    /// Continues with a producer once all its changes in the batch are applied.
    fn facts_applied(&mut self, id: Option<Arc<ProducerId>>) {
        let Some(id) = id else {
            return;
        };
        let Some(producer) = self.producers.get_mut(&id) else {
            return;
        };
        producer.unblock();
        if producer.not_before.is_none() {
            self.wake(&id);
        }
        self.resolve_ended(&id);
    }

    fn fact_applied(&mut self, fact: Fact, is_refused: bool, registers: u64, db: &RegistrationDb) {
        let id = fact.producer().clone();
        let (Some(producer), Some(me)) = (self.producers.get_mut(&id), self.me) else {
            return;
        };
        let recorded = || db.recorded(me.member, &id);
        let mut disagrees = false;
        match fact {
            Fact::Attached(_) => {
                producer.undecided.attachment = false;
                disagrees = recorded().is_none_or(|known| known.incarnation != me.incarnation);
            }
            Fact::Detached(_) => {
                producer.undecided.attachment = false;
                disagrees = recorded().is_some();
            }
            Fact::Vacated(_) => {
                producer.undecided.attachment = false;
                disagrees = recorded().is_some_and(|known| !known.vacant);
            }
            Fact::Active(_, active) => {
                producer.undecided.activity = false;
                producer.is_active = active;
                disagrees = recorded().is_some_and(|known| known.active != active);
            }
            Fact::Claimed(_, name) => {
                producer.undecided.names.remove(&name);
                if is_refused {
                    disagrees = true;
                    producer.registered.insert(name);
                    producer.start_review();
                } else {
                    self.claimed(&id, name, registers, db);
                }
            }
            Fact::Released(_, (topic, None)) => {
                producer.undecided.topics.remove(&topic);
            }
            Fact::Released(_, name) => {
                producer.undecided.names.remove(&name);
            }
        }
        if disagrees && let Some(producer) = self.producers.get_mut(&id) {
            // Retry, but not at once: whatever undid the change may do so every time.
            producer.not_before = Some(self.now.moment + AGAIN);
        }
    }

    fn claimed(&mut self, id: &Arc<ProducerId>, name: Name, registers: u64, db: &RegistrationDb) {
        let (topic, channel) = &name;
        let name = db.shared_name(topic, channel.as_deref()).unwrap_or(name);
        let (topic, channel) = &name;
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let sessions = producer.sessions.clone();
        let mut is_wanted = false;
        for session in sessions {
            let wants = self
                .sessions
                .get(&session)
                .is_some_and(|session| session.claims.contains(topic, channel.as_deref()));
            if wants {
                is_wanted = true;
                self.account(session, |session| session.confirm(&name, registers));
            }
        }
        self.register_unconfirmed(id, name.clone());
        let (Some(producer), Some(me)) = (self.producers.get_mut(id), self.me) else {
            return;
        };
        if !is_wanted {
            // The session that registered the name has ended.
            producer.withdrawn.push_back(Withdrawn {
                spoken: false,
                ..Withdrawn::spoken(&name)
            });
        } else if !db.is_recorded(me.member, id, topic, channel.as_deref()) {
            // Deleted right after the claim.
            producer.registered.insert(name);
        }
    }
}

/// The positions of the rejected events from `first` on, in ascending order.
fn positions_from(
    first: usize,
    refused: &[(u32, Refusal)],
) -> Peekable<impl Iterator<Item = usize>> {
    refused
        .iter()
        .filter_map(|(position, _)| usize::try_from(*position).ok())
        .skip_while(move |at| *at < first)
        .peekable()
}

impl Owner {
    pub(super) fn deleted(
        &mut self,
        topic: &Arc<str>,
        channel: Option<&Arc<str>>,
        holders: Vec<ProducerId>,
    ) {
        self.forget_overdue(topic, channel.map(|channel| &**channel));
        let mut ids: Vec<Arc<ProducerId>> = Vec::new();
        for holder in holders {
            ids.extend(
                self.producers
                    .get_key_value(&holder)
                    .map(|(id, _)| id.clone()),
            );
        }
        // Other producers have no recorded claim on the name, but may have an undecided one.
        let unsettled = self.producers.iter().filter(|(_, producer)| {
            producer.all_taken
                || !producer.taken.is_empty()
                || producer.review.is_some()
                || !producer.is_settled()
        });
        ids.extend(unsettled.map(|(id, _)| id.clone()));
        for id in ids {
            let Some(producer) = self.producers.get_mut(&id) else {
                continue;
            };
            let of_name = |(other, sub): &Name| {
                other == topic && channel.is_none_or(|channel| sub.as_ref() == Some(channel))
            };
            producer.taken.retain(|name| !of_name(name));
            for session in producer.sessions.clone() {
                let Some(session) = self.sessions.get_mut(&session) else {
                    continue;
                };
                match channel {
                    None => self.discarded.extend(session.topic_deleted(topic)),
                    Some(channel) => session.channel_deleted(topic, channel),
                }
                // Unconfirmed REGISTERs are ordered after the delete, so they must still be recorded.
                let waiting = session.unconfirmed_of(topic);
                producer.registered.extend(waiting);
            }
            self.wake(&id);
        }
    }

    pub(super) fn taken(&mut self, producer: ProducerId, name: Option<Name>) {
        let Some(producer) = self.producers.get_mut(&producer) else {
            return;
        };
        producer.was_taken = true;
        for session in &producer.sessions {
            if let Some(session) = self.sessions.get_mut(session) {
                session.recorded_until = None;
            }
        }
        match name {
            // Without a session, there is nothing to record again.
            None => producer.all_taken = !producer.sessions.is_empty(),
            Some(name) => {
                producer.taken.insert(name);
            }
        }
    }
}
