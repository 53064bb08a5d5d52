//! Handles applied entries: the outcome of this member's batches, and changes by other members. PURE.

use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::event::Refusal;
use raftlookupd_raft::storage::registry::db::{
    Notification, RegistrationDb, SharedRegistrationKey,
};
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use crate::nsqd::owner::producer::name_queue::Withdrawal;
use crate::nsqd::owner::producer::session_end::SessionEnd;
use crate::nsqd::owner::producer::{ProducerState, ProposedChange};
use crate::nsqd::owner::session::Channels;
use crate::nsqd::owner::sessions::Sessions;
use crate::nsqd::owner::{Now, Owner};

/// Delay before a rejected change is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Owner {
    /// Replies to the commands that wait for a batch that is now committed.
    pub fn committed(&mut self, now: Now, sequence: u64, rejected: &[(u32, Refusal)]) {
        self.now = now;
        let Some(index) = self.in_flight_index(sequence) else {
            return;
        };
        let batch = &mut self.batches.in_flight[index];
        if batch.committed_at.is_some() {
            // Both the leader's result and the applied entry report the commit, in either order.
            return;
        }
        batch.committed_at = Some(now.monotonic);
        self.batches.last_commit_at = now.monotonic;
        let (first, last_register) = (batch.first_position, batch.last_register);
        let changes = std::mem::take(&mut batch.changes);
        let mut rejected = positions_from(first, rejected);
        for (position, change) in (first..).zip(&changes) {
            if rejected.next_if_eq(&position).is_none() {
                self.reply_to_committed(change, last_register);
            }
        }
        self.batches.in_flight[index].changes = changes;
    }

    fn in_flight_index(&self, sequence: u64) -> Option<usize> {
        self.batches
            .in_flight
            .iter()
            .position(|it| it.sequence == sequence)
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
                    self.remove_pending_name(&topic, Some(&channel));
                    self.track_revival(&(topic, Some(channel)));
                }
                Notification::Used { name, is_new_use } => self.on_used(name, is_new_use),
                Notification::ChannelsLost {
                    topic,
                    channels,
                    released_by,
                } => self.on_channels_lost(topic, channels, released_by),
                Notification::Away => self.on_own_absence(db),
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
        // The receipts come first, as their events do.
        let batch = &mut self.batches.in_flight[index];
        let receipts = std::mem::take(&mut batch.receipts);
        let end_position = batch.first_position;
        self.on_receipts_applied(&receipts, end_position, rejected, db);
        let Some(batch) = self.batches.in_flight.remove(index) else {
            return;
        };
        self.batches.progress_at = self.now.monotonic;
        let committed_at = batch.committed_at.unwrap_or(self.now.monotonic);
        self.waiting.record_commit(batch.started, committed_at, db);
        if batch.has_deletions {
            let first = batch.first_position + batch.changes.len() + batch.orphans.len();
            self.on_deletions_applied(first, rejected);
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
            self.check_created_name(&name);
            self.outage
                .orphans_mut()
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
    pub(in crate::nsqd::owner) fn on_producer_changes_applied(
        &mut self,
        id: Option<Arc<ProducerId>>,
    ) {
        let Some(id) = id else {
            return;
        };
        let Some(producer) = self.producers.get_mut(&id) else {
            return;
        };
        producer.names.unblock();
        if producer.retry_at.is_none() {
            self.enqueue(&id);
        }
        self.reply_to_closing_sessions(&id);
    }

    pub(in crate::nsqd::owner) fn on_change_applied(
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
        // First, so that what remains undecided below is a later change.
        producer.undecided.remove(&change);
        match change {
            // The registry may already show the `Attach` of a receipt that follows.
            ProposedChange::Detached(_) | ProposedChange::Vacated(_)
                if producer.undecided.has_attachment() => {}
            ProposedChange::Attached(_) => {
                // If an expiry has overtaken this event, the claims are gone. This member now vouches for the nsqd again, so
                // it restores them without waiting for a PING.
                producer.restore_attachment();
                // Without a session, there is no `Attach` to retry.
                disagrees = producer.lifecycle.has_sessions()
                    && recorded().is_none_or(|known| known.incarnation != local.incarnation);
            }
            ProposedChange::Detached(_) => {
                disagrees = recorded().is_some();
                if matches!(
                    producer.lifecycle.session_end(),
                    SessionEnd::Abandoned { .. }
                ) {
                    self.report_if_unlisted(&id, db);
                }
            }
            ProposedChange::Vacated(_) => {
                disagrees = recorded().is_some_and(|known| !known.vacant);
            }
            ProposedChange::Active(_, active) => {
                disagrees = recorded().is_some_and(|known| known.active != active);
            }
            ProposedChange::Claimed(_, name) => {
                if is_rejected {
                    // The attachment or the topic's claim may have been removed, and other names with it.
                    producer.names.push_registered(name.clone());
                    producer.names.start_full_scan();
                    // An obsolete claim was withdrawn, which is no reason to hold up the producer.
                    let (topic, channel) = &name;
                    disagrees = self.is_wanted(&id, topic, channel.as_deref());
                } else {
                    let (topic, channel) = &name;
                    let is_recorded =
                        db.is_claim_recorded(local.member, &id, topic, channel.as_deref());
                    let name = db.shared_key(topic, channel.as_deref()).unwrap_or(name);
                    if on_claim_applied(
                        producer,
                        &mut self.sessions,
                        name,
                        last_register,
                        is_recorded,
                    ) {
                        self.enqueue(&id);
                    }
                }
            }
            ProposedChange::Released(_, name) => self.check_released_name(&id, &name, db),
        }
        if disagrees && let Some(producer) = self.producers.get_mut(&id) {
            // Retry, but not at once: whatever undid the change may do so every time.
            producer.retry_at = Some(self.now.monotonic + RETRY_DELAY);
        }
    }
}

/// Confirms the REGISTERs of an applied claim, and queues whatever has happened to the name meanwhile. Returns whether a later
/// REGISTER of it is still unconfirmed.
#[must_use = "the producer may have to be queued"]
fn on_claim_applied(
    producer: &mut ProducerState,
    sessions: &mut Sessions,
    name: SharedRegistrationKey,
    last_register: u64,
    is_recorded: bool,
) -> bool {
    let (topic, channel) = &name;
    let (mut is_wanted, mut is_topic_wanted, mut is_unconfirmed) = (false, false, false);
    for session in producer.lifecycle.sessions() {
        sessions.update(*session, |session| {
            let has_name = session.claims.contains(topic, channel.as_deref());
            // `has_name` implies both, and saves their searches.
            is_wanted |= has_name || session.wants(topic, channel.as_deref());
            is_topic_wanted |= has_name || session.wants(topic, None);
            // If the channel was unregistered since, its topic is what is left of the REGISTER.
            session.confirm(
                &(topic.clone(), channel.clone().filter(|_| has_name)),
                last_register,
            );
            is_unconfirmed |= session.is_unconfirmed(&name);
        });
    }
    if is_unconfirmed {
        producer.names.push_registered(name.clone());
    }
    if channel.is_some() && !is_topic_wanted && !producer.undecided.releases_topic(topic) {
        // The claim has recorded the topic too, perhaps after the deletion that took it from the other sessions.
        producer.names.push_withdrawn(Withdrawal::session_ended(
            topic.clone(),
            Channels::default(),
        ));
    }
    if producer.undecided.contains(&name) {
        // A later receipt decides about the name.
        return is_unconfirmed;
    }
    if !is_wanted {
        // The session that registered the name has ended.
        producer.names.push_withdrawn(Withdrawal {
            is_explicit: false,
            ..Withdrawal::explicit(&name)
        });
    } else if !is_recorded {
        // Deleted right after the claim.
        producer.names.push_registered(name);
    }
    is_unconfirmed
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
    fn on_deleted(
        &mut self,
        topic: &Arc<str>,
        channel: Option<&Arc<str>>,
        holders: Vec<ProducerId>,
    ) {
        self.track_revival(&(topic.clone(), channel.cloned()));
        self.remove_pending_name(topic, channel.map(|channel| &**channel));
        if channel.is_none() {
            self.delete_withheld(topic);
        }
        let known = holders
            .iter()
            .filter_map(|holder| self.producers.get_key_value(holder));
        let mut ids: Vec<Arc<ProducerId>> = known.map(|(id, _)| id.clone()).collect();
        // Other producers have no recorded claim on the name, but may have an undecided one.
        ids.extend(self.changing_producers().map(|(id, _)| id.clone()));
        for id in ids {
            let Some(producer) = self.producers.get_mut(&id) else {
                continue;
            };
            let is_deleted = |(other, sub): &SharedRegistrationKey| {
                other == topic && channel.is_none_or(|channel| sub.as_ref() == Some(channel))
            };
            producer.remote_removals.take_names(is_deleted);
            for &session in producer.lifecycle.sessions() {
                self.sessions.update(session, |session| {
                    match channel {
                        None => self.discarded.extend(session.on_topic_deleted(topic)),
                        Some(channel) => session.on_channel_deleted(topic, channel),
                    }
                    // Unconfirmed REGISTERs are ordered after the delete, so they must still be recorded.
                    for name in session.unconfirmed_names_of_topic(topic) {
                        producer.names.push_registered(name);
                    }
                });
            }
            self.enqueue(&id);
        }
    }

    fn on_removed_remotely(
        &mut self,
        producer: ProducerId,
        name: Option<SharedRegistrationKey>,
        at: UnixMillis,
        db: &RegistrationDb,
    ) {
        let id = self.intern_id(producer);
        self.remove_from_closed_sessions(&id, name.as_ref(), at);
        let Some(producer) = self.producers.get_mut(&id) else {
            return;
        };
        self.batches.mark_changed(&id, producer);
        producer
            .remote_removals
            .record(name.clone(), at, producer.lifecycle.has_sessions());
        let mut has_reconnected = false;
        for session in producer.lifecycle.sessions() {
            self.sessions.update(*session, |session| {
                session.recorded_until = None;
                has_reconnected |= session.identified_at > at;
            });
        }
        // A member that catches up applies removals from before its sessions began.
        if name.is_none() && has_reconnected && producer.restore_attachment() {
            self.enqueue(&id);
        }
        self.keep_orphans_of_dead_sessions(&id, Some(db));
        // An nsqd that was heard since is alive, and must not be unlisted until the next check.
        let wanted = self.wanted(&id, db);
        if wanted.is_some_and(|wanted| name.is_none_or(|name| wanted.is_served(&name))) {
            self.set_pending(&id);
        }
    }

    /// Confirms the REGISTERs of a name up to this number.
    pub(in crate::nsqd::owner) fn confirm_registers(
        &mut self,
        id: &Arc<ProducerId>,
        name: SharedRegistrationKey,
        last_register: u64,
    ) {
        for session in self.session_ids(id) {
            self.sessions
                .update(session, |session| session.confirm(&name, last_register));
        }
        self.requeue_if_unconfirmed(id, name);
    }

    /// Queues a name for comparison while a REGISTER of it is unconfirmed.
    fn requeue_if_unconfirmed(&mut self, id: &Arc<ProducerId>, name: SharedRegistrationKey) {
        if self.sessions_of(id).any(|open| open.is_unconfirmed(&name)) {
            self.enqueue_registered(id, name);
        }
    }
}
