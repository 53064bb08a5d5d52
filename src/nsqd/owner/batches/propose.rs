//! Builds the next batch from the receipts, the differences between wanted and recorded names, the orphans and the
//! member deletions. PURE.

use std::sync::Arc;

use raftlookupd_raft::owner::BatchBudget;
use raftlookupd_raft::storage::event::Event;
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::InFlightBatch;
use super::reconcile::{ReconcileStep, Reconciler};
use crate::nsqd::owner::producer::{EVENT_OVERHEAD_BYTES, ProposedChange, claim_event, event_size};
use crate::nsqd::owner::queries::is_listed;
use crate::nsqd::owner::receipts::Receipt;
use crate::nsqd::owner::withheld::find_listed_since;
use crate::nsqd::owner::{LocalMember, Now, Owner, Ticket, Verdict};

/// Limit of changes that one producer adds to a batch before other producers have their turn.
const MAX_CHANGES_PER_TURN: usize = 64;

const MAX_COMPARISONS_PER_BATCH: usize = 1024;

struct BatchBuilder<'a> {
    db: &'a RegistrationDb,
    budget: BatchBudget,
    local: LocalMember,
    events: Vec<Event>,
    changes: Vec<ProposedChange>,
    bytes: usize,
    /// How many more names may be compared.
    comparisons_left: usize,
    /// Commands whose change turned out to be recorded already.
    already_recorded: Vec<Ticket>,
    /// Commands that need a barrier.
    need_barrier: Vec<Ticket>,
    /// Recorded names whose REGISTERs the batch confirms.
    names_to_confirm: Vec<(Arc<ProducerId>, SharedRegistrationKey)>,
}

impl BatchBuilder<'_> {
    fn has_room(&self) -> bool {
        self.events.len() < self.budget.max_events && self.bytes < self.budget.max_bytes
    }
}

impl Owner {
    /// Returns the events of the batch with this sequence number.
    pub fn propose(
        &mut self,
        now: Now,
        sequence: u64,
        budget: BatchBudget,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        self.now = now;
        let Some(local) = self.local else {
            return Vec::new();
        };
        if self.batches.in_flight.is_empty() {
            self.batches.progress_at = now.monotonic;
        }
        if std::mem::replace(&mut self.batches.was_removals_only, budget.removals_only)
            && !budget.removals_only
        {
            // Any producer may have changes that were held back.
            self.enqueue_all();
        }
        // Receipts already have their `OK`, and HTTP requests wait for them, so they go first.
        let receipts = self.take_receipts(budget, db);
        let mut events = Vec::with_capacity(receipts.len());
        events.extend(receipts.iter().filter_map(Receipt::event));
        let mut builder = BatchBuilder {
            db,
            budget,
            local,
            events,
            changes: Vec::new(),
            bytes: receipts.iter().map(Receipt::bytes).sum(),
            comparisons_left: MAX_COMPARISONS_PER_BATCH,
            already_recorded: Vec::new(),
            need_barrier: Vec::new(),
            names_to_confirm: Vec::new(),
        };
        let first_position = budget.first_position + builder.events.len();
        while self.batches.has_room()
            && builder.has_room()
            && builder.comparisons_left > 0
            && let Some(id) = self.batches.producer_queue.pop_front()
        {
            self.reconcile_producer(&id, &mut builder);
        }
        for ticket in std::mem::take(&mut builder.already_recorded) {
            self.reply(ticket, Verdict::Done);
        }
        for ticket in std::mem::take(&mut builder.need_barrier) {
            self.request_barrier(ticket);
        }
        if builder.events.is_empty() {
            self.repeat_one_claim(&mut builder);
        }
        self.remember_replaced_attachments(&builder);
        // Last, because a refusal is matched to its change by position, and orphans and deletions have no changes.
        let orphans = self.create_orphans(&mut builder);
        let mut deletions = Vec::new();
        if self.batches.has_room() && builder.has_room() && self.can_propose_deletions() {
            deletions = self.propose_deletions(budget.max_bytes - builder.bytes, db);
        }
        let has_deletions = !deletions.is_empty();
        builder.events.append(&mut deletions);
        if self.batches.has_room() && builder.has_room() {
            let room = budget.max_bytes - builder.bytes;
            let mut closes = self.propose_closes(local, sequence, room, db);
            builder.events.append(&mut closes);
        }
        if !builder.events.is_empty() {
            self.batches.in_flight.push_back(InFlightBatch {
                sequence,
                first_position,
                receipts,
                changes: builder.changes,
                last_register: self.sessions.last_register(),
                unconfirmed: builder.names_to_confirm,
                orphans,
                has_deletions,
                started: self.start_sample(db),
                committed_at: None,
                is_served_as_pending: false,
            });
        }
        builder.events
    }

    /// An `Attach` replaces the time of the earlier one, by which a repair tells a restart of the nsqd from a reconnect.
    fn remember_replaced_attachments(&mut self, builder: &BatchBuilder<'_>) {
        for event in &builder.events {
            if let Event::Attach { producer, at, .. } = event {
                let replaced = builder
                    .db
                    .recorded_attachment(builder.local.member, producer);
                if replaced.is_some_and(|replaced| replaced.at == *at) {
                    // It only repeats the attachment after a PING. The earlier times may all be gone by now.
                    continue;
                }
                for session in self
                    .producers
                    .get(producer)
                    .into_iter()
                    .flat_map(|known| known.lifecycle.sessions())
                {
                    self.sessions.update(*session, |session| {
                        let listed_since =
                            find_listed_since(producer, session.identified_at, builder.db);
                        session.listed_since = listed_since.or(session.listed_since);
                    });
                }
            }
        }
    }

    /// Adds the missing changes of one producer, up to the limit per turn.
    fn reconcile_producer(&mut self, id: &Arc<ProducerId>, builder: &mut BatchBuilder<'_>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        producer.is_queued = false;
        if producer.retry_at.is_some_and(|at| at > self.now.monotonic) {
            // A tick queues the producer again when the delay is over.
            return;
        }
        // The registry may have been loading or out of date at the IDENTIFY, and a restored disconnect has had none.
        if self.adopts {
            producer.inherit_adoption(id, builder.local, builder.db);
        }
        let mut reconciler = Reconciler {
            id,
            producer,
            sessions: &self.sessions,
            db: builder.db,
            member: builder.local.member,
            incarnation: builder.local.incarnation,
            now: self.now.monotonic,
            inactive_timeout: self.settings.inactive_producer_timeout,
            clock: self.now.cluster,
            removals_only: builder.budget.removals_only,
            comparisons_left: &mut builder.comparisons_left,
            already_recorded: &mut builder.already_recorded,
            need_barrier: &mut builder.need_barrier,
            unconfirmed: &mut builder.names_to_confirm,
            lacked_topics: &mut self.lacked_topics,
            audit: &mut self.batches.audit,
        };
        let mut has_more = true;
        for _ in 0..MAX_CHANGES_PER_TURN {
            if builder.events.len() >= builder.budget.max_events
                || builder.bytes >= builder.budget.max_bytes
            {
                break;
            }
            match reconciler.next_step() {
                ReconcileStep::Change(event, change) => {
                    builder.bytes += event_size(&event);
                    builder.events.push(*event);
                    builder.changes.push(change);
                }
                ReconcileStep::Idle => {
                    has_more = false;
                    break;
                }
                ReconcileStep::BudgetExhausted => break,
            }
        }
        if has_more {
            // The producer goes to the back of the queue, so that a large nsqd cannot starve the others.
            self.enqueue_without_revision(id);
        } else {
            self.drop_if_idle(id);
        }
    }

    /// Adds the creations of the orphans that are due, as far as the batch has room. Returns their names.
    fn create_orphans(&mut self, builder: &mut BatchBuilder<'_>) -> Vec<SharedRegistrationKey> {
        let mut created = Vec::new();
        if !self.batches.has_room() {
            return created;
        }
        while builder.has_room() && builder.comparisons_left > 0 && self.can_create_orphans() {
            builder.comparisons_left -= 1;
            let Some(name) = self.outage.orphans_mut().pop_due() else {
                continue;
            };
            if is_listed(&name, builder.db) {
                self.outage
                    .orphans_mut()
                    .forget_or_requeue(self.now.monotonic, name, builder.db);
                continue;
            }
            let (topic, channel) = &name;
            let (topic, channel) = (topic.to_string(), channel.as_deref().map(String::from));
            builder.bytes +=
                topic.len() + channel.as_ref().map_or(0, String::len) + EVENT_OVERHEAD_BYTES;
            builder.events.push(match channel {
                Some(channel) => Event::CreateChannel { topic, channel },
                None => Event::CreateTopic { topic },
            });
            created.push(name);
        }
        created
    }

    /// Whether one of the owner's events in the batch in flight must be left out of a retry.
    pub fn is_obsolete(&self, now: Now, event: &Event) -> bool {
        match event {
            // After an outage, it would list an nsqd that has stopped, and could bring back a name that was deleted
            // meanwhile. But a recent receipt has yet to create its name.
            Event::Claim {
                producer,
                topic,
                channel,
            } => {
                !self.is_wanted(producer, topic, channel.as_deref())
                    && !self.has_recent_receipts_in_flight(now.monotonic)
            }
            // The orphan may have been deleted since. It is queued again, until this member has caught up.
            Event::CreateTopic { .. } | Event::CreateChannel { .. } => true,
            // The name may be in use again. It is examined again once the batch is applied.
            Event::RequestedBy { .. } | Event::DeleteTopic { .. } | Event::DeleteChannel { .. } => {
                true
            }
            // The next batch corrects these, if the nsqd has changed meanwhile.
            Event::Attach { .. }
            | Event::Release { .. }
            | Event::Detach { .. }
            | Event::Vacate { .. }
            | Event::SetActive { .. } => false,
            // The owner does not propose these. But a `Sweep` takes the place of an event that was withdrawn.
            Event::Tombstone { .. }
            | Event::Pin { .. }
            | Event::Declare { .. }
            | Event::AdminAction { .. }
            | Event::Away { .. }
            | Event::Expire { .. }
            | Event::ExpireName { .. }
            | Event::RemoveMember { .. }
            | Event::Sweep
            | Event::ClockTick { .. }
            | Event::UpdateIdle { .. } => false,
        }
    }

    /// Records one name again, so that there is a batch that can confirm its REGISTER.
    fn repeat_one_claim(&mut self, builder: &mut BatchBuilder<'_>) {
        let Some((id, name)) = builder.names_to_confirm.first() else {
            return;
        };
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let change = ProposedChange::Claimed(id.clone(), name.clone());
        producer.undecided.insert(&change);
        builder.events.push(claim_event(id, name));
        builder.changes.push(change);
    }
}
