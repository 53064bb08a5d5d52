//! Holds what can make a response differ from the registry, which is mostly the result of an outage. PURE.
//!
//! This file decides when a producer becomes pending, and `pending_producers` indexes these producers. `orphans` and
//! `closed_sessions` keep names that outlive their sessions, and `recovery` covers the time after an outage. `wanted` has
//! the rules for what responses say, and `pending` applies them to one response.

mod closed_sessions;
mod orphans;
pub(super) mod pending;
mod pending_producers;
mod recovery;
mod wanted;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::producer::{ProposedChange, WaitCondition};
use super::session::Session;
use super::sessions::Sessions;
use super::tracked::Tracked;
use super::{MonotonicTime, Owner, SessionId};
use orphans::Orphans;
use pending_producers::PendingProducers;

/// How long outdated claims can outlast an outage. If an nsqd reconnects before they have expired, they stay until its
/// first PING, 15 seconds later.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

/// Limit of names that one check compares with the registry, for each session.
const MAX_NAMES_PER_CHECK: usize = 512;

/// What the owner remembers because this member cannot commit, or recently could not.
#[derive(Debug, Default)]
pub(super) struct OutageState {
    pending_producers: Tracked<PendingProducers>,
    orphans: Orphans,
    /// Sessions that a snapshot has closed. Their names are served until their nsqds are back, but are never recorded.
    closed_sessions: Tracked<BTreeMap<Arc<ProducerId>, Vec<Session>>>,
    /// The first tick without a quorum, if the last one was recent.
    began_at: Tracked<Option<MonotonicTime>>,
    /// The last tick without a quorum.
    lasted_until: MonotonicTime,
    /// Whether that was the last tick of all.
    is_ongoing: Tracked<bool>,
}

impl OutageState {
    /// Begins, prolongs or ends the outage. `staleness` is how far the registry may be behind; `None` without a quorum.
    pub(super) fn tick(&mut self, now: MonotonicTime, staleness: Option<Duration>) {
        self.orphans.set_staleness(now, staleness);
        if *self.is_ongoing != staleness.is_none() {
            *self.is_ongoing.edit() = staleness.is_none();
        }
        if staleness.is_none() {
            self.lasted_until = now;
            if self.began_at.is_none() {
                *self.began_at.edit() = Some(now);
            }
        } else if self.began_at.is_some() && now >= self.lasted_until + RECOVERY_PERIOD {
            *self.began_at.edit() = None;
        }
    }

    /// Whether this member had no quorum at the last tick.
    pub(super) fn is_ongoing(&self) -> bool {
        *self.is_ongoing
    }

    pub(super) fn orphans(&self) -> &Orphans {
        &self.orphans
    }

    pub(super) fn orphans_mut(&mut self) -> &mut Orphans {
        &mut self.orphans
    }

    pub(super) fn on_topic_registered(&mut self, id: &Arc<ProducerId>, topic: &Arc<str>) {
        self.pending_producers.edit().add_topic(id, topic);
    }

    /// The nsqd was back after the snapshot and has left, so its closed sessions no longer stand for it.
    pub(super) fn on_last_session_ended(&mut self, id: &ProducerId) {
        self.closed_sessions.edit().remove(id);
    }

    pub(super) fn on_producer_forgotten(&mut self, id: &ProducerId) {
        if !self.closed_sessions.contains_key(id) {
            self.pending_producers.edit().remove(id);
        }
    }

    fn revision(&self) -> u64 {
        self.pending_producers.revision()
            + self.orphans.revision()
            + self.closed_sessions.revision()
            + self.began_at.revision()
            + self.is_ongoing.revision()
    }
}

impl Owner {
    /// Whether any producer is pending, has left orphans, or is inherited and must be omitted.
    pub fn has_pending(&self) -> bool {
        !self.outage.pending_producers.all().is_empty()
            || self.outage.orphans.len() > 0
            || self.omits_inherited()
    }

    /// A number that increases whenever a command or a check may have changed the pending registrations. They also
    /// change with the registry, and when a session falls silent.
    pub fn pending_revision(&self) -> u64 {
        // A session counts even if its producer is not pending: during and after an outage, it can decide whether and in
        // which order lookups list its nsqd.
        self.sessions.revision()
            + self.batches.revision()
            + self.outage.revision()
            + self.inherited.revision()
            + self.address_revision
    }

    /// The number of attachments, topics and channels that could not be committed in time.
    pub(super) fn count_pending(&self, db: &RegistrationDb) -> usize {
        let wanted = self
            .outage
            .pending_producers
            .all()
            .iter()
            .filter_map(|id| self.wanted(id, db));
        self.outage.orphans.len() + wanted.map(|wanted| wanted.count_pending()).sum::<usize>()
    }

    pub(super) fn set_pending(&mut self, id: &Arc<ProducerId>) {
        if !self.outage.pending_producers.contains(id) {
            self.index_pending(id);
        }
    }

    /// Handles the record that this member is away. A member whose disk has hung applies it late, so it can hide all
    /// attachments at once. The periodic check would notice that too late.
    pub(super) fn on_own_absence(&mut self, db: &RegistrationDb) {
        if !self
            .local
            .is_some_and(|local| local.is_first_batch_applied(db))
        {
            // It is the absence of an earlier incarnation, and the current sessions have no attachments yet.
            return;
        }
        let connected = self
            .sessions
            .iter()
            .map(|(_, session)| session.producer.clone());
        for id in Vec::from_iter(connected) {
            self.set_pending(&id);
        }
    }

    fn set_removals_pending(&mut self, id: &Arc<ProducerId>) {
        self.set_pending(id);
        if !self.outage.pending_producers.has_removals(id) {
            self.outage.pending_producers.edit().set_removals(id, true);
        }
    }

    /// Updates the topics of a producer that has lost a session, if the producer is pending.
    pub(super) fn reindex_pending(&mut self, id: &Arc<ProducerId>) {
        if self.outage.pending_producers.contains(id) {
            self.index_pending(id);
        }
    }

    fn index_pending(&mut self, id: &Arc<ProducerId>) {
        let topics: Vec<Arc<str>> = self.served_topics_of(id).cloned().collect();
        self.outage.pending_producers.edit().insert(id, &topics);
    }

    fn served_topics_of(&self, id: &ProducerId) -> impl Iterator<Item = &Arc<str>> {
        self.served_sessions_of(id).flat_map(|session| {
            let claimed = session.claims.topics_after(None);
            claimed.chain(session.served_withheld_after(None))
        })
    }

    /// Records that a command gets its response although the registry may not show its change.
    pub(super) fn mark_pending(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: &WaitCondition,
    ) {
        match (condition, self.sessions.get(&session)) {
            (WaitCondition::Claim(name), Some(open)) if !open.is_confirmed(name) => {
                self.sessions.update(session, |session| {
                    session.pending.insert(name);
                    session.recorded_until = None;
                    // A session can register names although it has stopped its PINGs.
                    session.has_left_orphans = false;
                });
                self.set_pending(id);
            }
            (WaitCondition::Attached | WaitCondition::Active, Some(_)) => self.set_pending(id),
            (WaitCondition::Release((_, None)) | WaitCondition::SessionEnded, _)
                if self.producers.contains_key(id) =>
            {
                self.set_removals_pending(id);
            }
            _ => {}
        }
    }

    /// Records that an nsqd has unregistered a name.
    pub(super) fn stop_serving(&mut self, id: &ProducerId, topic: &str, channel: Option<&str>) {
        for session in self
            .outage
            .closed_sessions
            .edit()
            .get_mut(id)
            .into_iter()
            .flatten()
        {
            session.forget(topic, channel);
        }
        // Only now, because the closed sessions count too.
        let wants_topic = |session: &Session| session.claims.contains(topic, None);
        if !self.served_sessions_of(id).any(wants_topic) {
            self.outage.pending_producers.edit().remove_topic(id, topic);
        }
    }

    /// Stops serving a name that was deleted over HTTP. Otherwise, nsqds would create a deleted channel again.
    pub(super) fn remove_pending_name(&mut self, topic: &str, channel: Option<&str>) {
        self.outage.orphans.delete(topic, channel);
        let serving: Vec<SessionId> = self
            .sessions
            .with_pending_names()
            .filter(|(_, session)| session.pending.contains(topic, channel))
            .map(|(id, _)| *id)
            .collect();
        for session in serving {
            self.sessions
                .update(session, |session| session.pending.remove(topic, channel));
        }
        for session in self.outage.closed_sessions.edit().values_mut().flatten() {
            session.forget(topic, channel);
        }
    }

    /// Marks as pending the changes that got `OK` a while ago, but that this member has not applied: the leader may
    /// have failed before it sent the new commit index, or this member's disk may hang.
    pub(super) fn mark_unapplied(&mut self) {
        let deadline = self
            .now
            .monotonic
            .saturating_sub(self.settings.commit_timeout);
        for change in self.batches.mark_pending(deadline) {
            let (id, condition) = match change {
                ProposedChange::Claimed(id, name) => (id, WaitCondition::Claim(name)),
                ProposedChange::Released(id, name) => (id, WaitCondition::Release(name)),
                _ => continue,
            };
            for session in self.session_ids(&id) {
                self.mark_pending(session, &id, &condition);
                // If the channel was unregistered since, its topic is what is left of the REGISTER.
                if let WaitCondition::Claim((topic, Some(_))) = &condition {
                    let topic = (topic.clone(), None);
                    let open = self.sessions.get(&session);
                    if open.is_some_and(|open| open.is_unconfirmed(&topic)) {
                        self.mark_pending(session, &id, &WaitCondition::Claim(topic));
                    }
                }
            }
        }
    }

    /// Decides whether a producer is pending. A producer can also become pending without a command, for example when
    /// this member is recorded as away and cannot commit its return.
    pub(super) fn check_pending(&mut self, id: &Arc<ProducerId>, db: &RegistrationDb) {
        let has_names = self.skip_recorded(id, db);
        let wanted = self.wanted(id, db);
        let is_unlisted = wanted.as_ref().is_some_and(|wanted| wanted.is_unlisted());
        let has_names = has_names && wanted.is_some();
        let is_stalled = self.is_stalled();
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let now = self.now.monotonic;
        if !producer.is_reconciling() {
            producer.remote_removals.on_reconciled();
            producer.lifecycle.on_reconciled();
        }
        producer.unlisted_since = is_unlisted.then(|| producer.unlisted_since.unwrap_or(now));
        let is_late = producer
            .unlisted_since
            .is_some_and(|since| since + self.settings.commit_timeout <= now);
        // After a first PING, the comparison of all names finds the topics that the nsqd no longer has.
        let has_removals = is_stalled && producer.is_reconciling()
            || producer.has_unapplied_removals()
                && (is_stalled || self.outage.pending_producers.has_removals(id));
        if has_removals || self.outage.closed_sessions.contains_key(id) {
            return self.set_removals_pending(id);
        }
        if self.outage.pending_producers.has_removals(id) {
            self.outage.pending_producers.edit().set_removals(id, false);
        }
        if has_names || is_late {
            self.set_pending(id);
        } else if !is_unlisted && self.outage.pending_producers.contains(id) {
            self.outage.pending_producers.edit().remove(id);
        }
    }

    /// Skips pending names that the registry has anyway, as when nsqds reconnect to a restarted member that has no
    /// quorum. Such names are not pending. Returns whether any name is left.
    fn skip_recorded(&mut self, id: &Arc<ProducerId>, db: &RegistrationDb) -> bool {
        let (Some(local), Some(producer)) = (self.local, self.producers.get(id)) else {
            return false;
        };
        let stays_recorded = |name: &SharedRegistrationKey| {
            let (topic, channel) = name;
            !producer.undecided.has_attachment()
                && !producer.undecided.contains(name)
                && db.is_claim_recorded(local.member, id, topic, channel.as_deref())
        };
        let mut is_any_left = false;
        for session in producer.lifecycle.sessions() {
            let next_name = |sessions: &Sessions| sessions.get(session)?.next_pending_name();
            for _ in 0..MAX_NAMES_PER_CHECK {
                let Some(name) = next_name(&self.sessions).filter(stays_recorded) else {
                    break;
                };
                self.sessions
                    .update(*session, |session| session.recorded_until = Some(name));
            }
            is_any_left |= next_name(&self.sessions).is_some();
        }
        is_any_left
    }

    /// Checks that a lookup finds each pending producer under each topic that it wants.
    pub(super) fn check_outage_invariants(&self) {
        let pending = &self.outage.pending_producers;
        pending.check_invariants();
        for id in pending.all() {
            for topic in self.served_topics_of(id) {
                let is_indexed = pending
                    .with_topic(topic)
                    .is_some_and(|ids| ids.contains(id));
                assert!(
                    is_indexed,
                    "{id:?} is pending, but not indexed under {topic}"
                );
            }
        }
    }
}
