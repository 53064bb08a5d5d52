//! Builds the next batch from the differences between wanted and recorded names, and handles applied entries: the
//! outcome of this member's batches, and changes by other members.

use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::owner::BatchBudget;
use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{
    Notification, RegistrationDb, SharedRegistrationKey,
};
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::budget::LatencyTracker;
use super::orphans::is_listed;
use super::producer::{EVENT_OVERHEAD_BYTES, ProposedChange, Withdrawal, claim_event, event_size};
use super::receipts::Receipt;
use super::reconcile::{ReconcileStep, Reconciler};
use super::session::Channels;
use super::{Effect, Now, Ticket, Verdict};
use super::{InFlightBatch, LocalMember, MAX_IN_FLIGHT_BATCHES, Owner};

/// Limit of changes that one producer adds to a batch before other producers have their turn.
const MAX_CHANGES_PER_TURN: usize = 64;

const MAX_COMPARISONS_PER_BATCH: usize = 1024;

/// Delay before a rejected change is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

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
        if self.in_flight.is_empty() {
            self.progress_at = now.monotonic;
        }
        if std::mem::replace(&mut self.was_removals_only, budget.removals_only)
            && !budget.removals_only
        {
            // Any producer may have changes that were held back.
            self.enqueue_all();
        }
        // Receipts already have their `OK`, and HTTP requests wait for them, so they go first.
        let receipts = self.take_receipts(budget, db);
        let mut builder = BatchBuilder {
            db,
            budget,
            local,
            events: receipts.iter().filter_map(Receipt::event).collect(),
            changes: Vec::new(),
            bytes: receipts.iter().map(Receipt::bytes).sum(),
            comparisons_left: MAX_COMPARISONS_PER_BATCH,
            already_recorded: Vec::new(),
            need_barrier: Vec::new(),
            names_to_confirm: Vec::new(),
        };
        let first_position = budget.first_position + builder.events.len();
        while self.in_flight.len() < MAX_IN_FLIGHT_BATCHES
            && builder.has_room()
            && builder.comparisons_left > 0
            && let Some(id) = self.producer_queue.pop_front()
        {
            self.reconcile_producer(&id, &mut builder);
        }
        for ticket in std::mem::take(&mut builder.already_recorded) {
            self.reply(ticket, Verdict::Done);
        }
        for ticket in std::mem::take(&mut builder.need_barrier) {
            if self.waiting_commands.contains_key(&ticket) {
                self.effects
                    .push(Effect::Reply(ticket, Verdict::NeedsBarrier));
            }
        }
        if builder.events.is_empty() {
            self.repeat_one_claim(&mut builder);
        }
        let orphans = self.create_orphans(&mut builder);
        if !builder.events.is_empty() {
            self.in_flight.push_back(InFlightBatch {
                sequence,
                first_position,
                receipts,
                changes: builder.changes,
                last_register: self.last_register,
                unconfirmed: builder.names_to_confirm,
                orphans,
                started: self.start_sample(db),
                committed_at: None,
                is_overdue: false,
            });
        }
        builder.events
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
            audit: &mut self.audit,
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
            self.enqueue(id);
        } else {
            self.drop_if_idle(id);
        }
    }

    /// Adds the creations of the orphans that are due, as far as the batch has room. Returns their names.
    fn create_orphans(&mut self, builder: &mut BatchBuilder<'_>) -> Vec<SharedRegistrationKey> {
        let mut created = Vec::new();
        if builder.budget.removals_only || self.in_flight.len() >= MAX_IN_FLIGHT_BATCHES {
            return created;
        }
        while builder.has_room() && builder.comparisons_left > 0 && self.outage.orphans.is_due() {
            builder.comparisons_left -= 1;
            let Some(name) = self.outage.orphans.pop_due() else {
                continue;
            };
            if is_listed(&name, builder.db) {
                self.outage
                    .orphans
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
            _ => false,
        }
    }

    /// Whether an open session of the producer has registered the name.
    pub(super) fn is_wanted(&self, id: &ProducerId, topic: &str, channel: Option<&str>) -> bool {
        self.sessions_of(id)
            .any(|session| session.claims.contains(topic, channel))
    }

    /// Whether the registry has this member's claim of the name.
    pub(super) fn is_recorded(
        &self,
        id: &ProducerId,
        (topic, channel): &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        self.local
            .is_some_and(|local| db.is_claim_recorded(local.member, id, topic, channel.as_deref()))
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

impl Owner {
    /// Replies to the commands that wait for a batch that is now committed.
    pub fn committed(&mut self, now: Now, sequence: u64, rejected: &[(u32, Refusal)]) {
        self.now = now;
        let Some(index) = self.in_flight_index(sequence) else {
            return;
        };
        let batch = &mut self.in_flight[index];
        if batch.committed_at.is_some() {
            // Both the leader's result and the applied entry report the commit, in either order.
            return;
        }
        batch.committed_at = Some(now.monotonic);
        self.last_commit_at = now.monotonic;
        let (first, last_register) = (batch.first_position, batch.last_register);
        let changes = std::mem::take(&mut batch.changes);
        let mut rejected = positions_from(first, rejected);
        for (position, change) in (first..).zip(&changes) {
            if rejected.next_if_eq(&position).is_none() {
                self.reply_to_committed(change, last_register);
            }
        }
        self.in_flight[index].changes = changes;
    }

    fn in_flight_index(&self, sequence: u64) -> Option<usize> {
        self.in_flight.iter().position(|it| it.sequence == sequence)
    }

    /// Handles applied log entries, given their effects on this member and the registry after them.
    pub fn applied(&mut self, now: Now, notifications: Vec<Notification>, db: &RegistrationDb) {
        self.now = now;
        for notification in notifications {
            match notification {
                Notification::BatchApplied {
                    incarnation,
                    sequence,
                    refused,
                } => {
                    // Each incarnation numbers its batches from one, so an older batch could be mistaken for ours.
                    if self.is_incarnation(incarnation) {
                        self.on_batch_applied(sequence, &refused, db);
                    }
                }
                Notification::Deleted {
                    topic,
                    channel,
                    holders,
                } => self.on_deleted(&topic, channel.as_ref(), holders),
                Notification::ChannelNotFound { topic, channel } => {
                    self.remove_overdue_name(&topic, Some(&channel));
                }
                Notification::Revoked { producer, name, at } => {
                    self.on_removed_remotely(producer, name, at, db);
                }
            }
        }
    }

    fn on_batch_applied(
        &mut self,
        sequence: u64,
        rejected: &[(u32, Refusal)],
        db: &RegistrationDb,
    ) {
        // The leader's result may arrive later than the entry, or never.
        self.committed(self.now, sequence, rejected);
        let Some(index) = self.in_flight_index(sequence) else {
            return;
        };
        self.on_receipts_applied(index, rejected, db);
        let Some(batch) = self.in_flight.remove(index) else {
            return;
        };
        self.progress_at = self.now.monotonic;
        let committed_at = batch.committed_at.unwrap_or(self.now.monotonic);
        self.commit_latency
            .record(batch.started, committed_at, db.applied_events());
        if self.commit_latency.is_fast() {
            // A commit includes the round trip that a barrier needs.
            self.barrier_latency = LatencyTracker::default();
        }
        let mut rejected = positions_from(batch.first_position, rejected);
        let mut last: Option<Arc<ProducerId>> = None;
        for (position, change) in (batch.first_position..).zip(batch.changes) {
            let is_rejected = rejected.next_if_eq(&position).is_some();
            let id = change.producer().clone();
            self.on_change_applied(change, is_rejected, batch.last_register, db);
            if last.as_ref().is_some_and(|last| *last != id) {
                self.on_producer_changes_applied(last.take());
            }
            last = Some(id);
        }
        self.on_producer_changes_applied(last);
        for (id, name) in batch.unconfirmed {
            self.confirm_if_still_recorded(&id, name, batch.last_register, db);
        }
        for name in batch.orphans {
            self.outage
                .orphans
                .forget_or_requeue(self.now.monotonic, name, db);
        }
    }

    /// Confirms the REGISTERs of a name up to this number, if the name is still recorded. It was already recorded when
    /// the applied batch was built.
    fn confirm_if_still_recorded(
        &mut self,
        id: &Arc<ProducerId>,
        name: SharedRegistrationKey,
        last_register: u64,
        db: &RegistrationDb,
    ) {
        let Some(producer) = self.producers.get(id) else {
            return;
        };
        if self.is_recorded(id, &name, db) && !producer.undecided.contains(&name) {
            self.confirm_registers(id, name, last_register);
        } else {
            self.requeue_if_unconfirmed(id, name);
        }
    }

    /// Continues with a producer once all its changes in the batch are applied.
    pub(super) fn on_producer_changes_applied(&mut self, id: Option<Arc<ProducerId>>) {
        let Some(id) = id else {
            return;
        };
        let Some(producer) = self.producers.get_mut(&id) else {
            return;
        };
        producer.unblock();
        if producer.retry_at.is_none() {
            self.enqueue(&id);
        }
        self.reply_to_closing_sessions(&id);
    }

    pub(super) fn on_change_applied(
        &mut self,
        change: ProposedChange,
        is_rejected: bool,
        last_register: u64,
        db: &RegistrationDb,
    ) {
        let id = change.producer().clone();
        let (Some(producer), Some(local)) = (self.producers.get_mut(&id), self.local) else {
            return;
        };
        let recorded = || db.recorded_attachment(local.member, &id);
        let mut disagrees = false;
        producer.undecided.remove(&change);
        match change {
            // The registry may already show the `Attach` of a receipt that follows.
            ProposedChange::Detached(_) | ProposedChange::Vacated(_)
                if producer.undecided.attach => {}
            ProposedChange::Attached(_) => {
                // Without a session, there is no `Attach` to retry.
                disagrees = !producer.sessions.is_empty()
                    && recorded().is_none_or(|known| known.incarnation != local.incarnation);
            }
            ProposedChange::Detached(_) => {
                disagrees = recorded().is_some();
            }
            ProposedChange::Vacated(_) => {
                disagrees = recorded().is_some_and(|known| !known.vacant);
            }
            ProposedChange::Active(_, active) => {
                producer.is_active = active;
                disagrees = recorded().is_some_and(|known| known.active != active);
            }
            ProposedChange::Claimed(_, name) => {
                if is_rejected {
                    // The attachment or the topic's claim may have been removed, and other names with it.
                    producer.registered.insert(name.clone());
                    producer.start_full_scan();
                    // An obsolete claim was withdrawn, which is no reason to hold up the producer.
                    let (topic, channel) = &name;
                    disagrees = self.is_wanted(&id, topic, channel.as_deref());
                } else {
                    self.on_claim_applied(&id, name, last_register, db);
                }
            }
            ProposedChange::Released(..) => {}
        }
        if disagrees && let Some(producer) = self.producers.get_mut(&id) {
            // Retry, but not at once: whatever undid the change may do so every time.
            producer.retry_at = Some(self.now.monotonic + RETRY_DELAY);
        }
    }

    fn on_claim_applied(
        &mut self,
        id: &Arc<ProducerId>,
        name: SharedRegistrationKey,
        last_register: u64,
        db: &RegistrationDb,
    ) {
        let (topic, channel) = &name;
        let name = db.shared_key(topic, channel.as_deref()).unwrap_or(name);
        let (topic, channel) = &name;
        let is_wanted = self.is_wanted(id, topic, channel.as_deref());
        let leaves_topic = !is_wanted && channel.is_some() && !self.is_wanted(id, topic, None);
        for session in self.session_ids(id) {
            let wants = self
                .sessions
                .get(&session)
                .is_some_and(|session| session.claims.contains(topic, channel.as_deref()));
            // If the channel was unregistered since, its topic is what is left of the REGISTER.
            let confirmed = (topic.clone(), channel.clone().filter(|_| wants));
            self.update_session(session, |session| {
                session.confirm(&confirmed, last_register)
            });
        }
        self.requeue_if_unconfirmed(id, name.clone());
        let (Some(producer), Some(local)) = (self.producers.get_mut(id), self.local) else {
            return;
        };
        if leaves_topic && !producer.undecided.releases_topic(topic) {
            // The claim has recorded the topic too, perhaps after the deletion that took it from the other sessions.
            producer.withdrawn.push_back(Withdrawal::session_ended(
                topic.clone(),
                Channels::default(),
            ));
        }
        if producer.undecided.contains(&name) {
            // A later receipt decides about the name.
            return;
        }
        if !is_wanted {
            // The session that registered the name has ended.
            producer.withdrawn.push_back(Withdrawal {
                is_explicit: false,
                ..Withdrawal::explicit(&name)
            });
        } else if !db.is_claim_recorded(local.member, id, topic, channel.as_deref()) {
            // Deleted right after the claim.
            producer.registered.insert(name);
        }
    }
}

/// The positions of the rejected events from `first` on, in ascending order.
fn positions_from(
    first: usize,
    rejected: &[(u32, Refusal)],
) -> Peekable<impl Iterator<Item = usize>> {
    rejected
        .iter()
        .filter_map(|(position, _)| usize::try_from(*position).ok())
        .skip_while(move |at| *at < first)
        .peekable()
}

impl Owner {
    pub(super) fn on_deleted(
        &mut self,
        topic: &Arc<str>,
        channel: Option<&Arc<str>>,
        holders: Vec<ProducerId>,
    ) {
        self.remove_overdue_name(topic, channel.map(|channel| &**channel));
        let known = holders
            .iter()
            .filter_map(|holder| self.producers.get_key_value(holder));
        let mut ids: Vec<Arc<ProducerId>> = known.map(|(id, _)| id.clone()).collect();
        // Other producers have no recorded claim on the name, but may have an undecided one.
        let changing = self.producers.iter().filter(|(_, producer)| {
            !producer.remote_removals.is_empty()
                || producer.full_scan.is_some()
                || !producer.has_no_changes()
        });
        ids.extend(changing.map(|(id, _)| id.clone()));
        for id in ids {
            let Some(producer) = self.producers.get_mut(&id) else {
                continue;
            };
            let is_deleted = |(other, sub): &SharedRegistrationKey| {
                other == topic && channel.is_none_or(|channel| sub.as_ref() == Some(channel))
            };
            producer.remote_removals.take_names(is_deleted);
            for session in producer.sessions.clone() {
                let Some(session) = self.sessions.get_mut(&session) else {
                    continue;
                };
                match channel {
                    None => self.discarded.extend(session.on_topic_deleted(topic)),
                    Some(channel) => session.on_channel_deleted(topic, channel),
                }
                // Unconfirmed REGISTERs are ordered after the delete, so they must still be recorded.
                let waiting = session.unconfirmed_names_of_topic(topic);
                producer.registered.extend(waiting);
            }
            self.enqueue(&id);
        }
    }

    pub(super) fn on_removed_remotely(
        &mut self,
        producer: ProducerId,
        name: Option<SharedRegistrationKey>,
        at: UnixMillis,
        db: &RegistrationDb,
    ) {
        let id = self.intern_id(producer);
        let Some(producer) = self.producers.get_mut(&id) else {
            return;
        };
        producer
            .remote_removals
            .record(name.clone(), at, !producer.sessions.is_empty());
        let mut has_reconnected = false;
        for session in &producer.sessions {
            if let Some(session) = self.sessions.get_mut(session) {
                session.recorded_until = None;
                has_reconnected |= session.identified_at > at;
            }
        }
        // A member that catches up applies removals from before its sessions began.
        if name.is_none() && has_reconnected && producer.restore_attachment() {
            self.enqueue(&id);
        }
        // An nsqd that was heard since is alive, and must not be unlisted until the next check.
        let wanted = self.wanted(&id, db);
        if wanted.is_some_and(|wanted| name.is_none_or(|name| wanted.is_served(&name))) {
            self.set_overdue(&id);
        }
    }
}
