//! Holds everything that can make a response differ from the registry. In a healthy cluster, it is empty. PURE.

mod closed_sessions;
mod orphans;
mod overdue;
pub(super) mod pending;
mod recovery;
mod wanted;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::producer::{ProposedChange, WaitCondition};
use super::session::Session;
use super::{MonotonicTime, Owner, SessionId};
use orphans::Orphans;
use overdue::OverdueProducers;

/// How long outdated claims can outlast an outage. If an nsqd reconnects before they have expired, they stay until its
/// first PING, 15 seconds later.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

/// Limit of names that one check compares with the registry, for each session.
const MAX_NAMES_PER_CHECK: usize = 512;

/// What the owner remembers because this member cannot commit, or recently could not.
#[derive(Debug, Default)]
pub(super) struct OutageState {
    pub(super) overdue: OverdueProducers,
    pub(super) orphans: Orphans,
    /// Sessions that a snapshot has closed. Their names are served until their nsqds are back, but are never recorded.
    pub(super) closed_sessions: BTreeMap<Arc<ProducerId>, Vec<Session>>,
    /// The first and the last tick without a quorum, if the last one was recent.
    pub(super) period: Option<Range<MonotonicTime>>,
}

impl OutageState {
    /// Begins, prolongs or ends the outage. `staleness` is how far the registry may be behind; `None` without a quorum.
    pub(super) fn tick(&mut self, now: MonotonicTime, staleness: Option<Duration>) {
        self.orphans.set_staleness(now, staleness);
        let was_recovering = self.period.is_some();
        if staleness.is_some() {
            self.period
                .take_if(|period| now >= period.end + RECOVERY_PERIOD);
        } else {
            self.period.get_or_insert(now..now).end = now;
        }
        if self.period.is_some() != was_recovering {
            self.overdue.mark_changed();
        }
    }

    /// Takes over the sessions that a snapshot has closed.
    fn on_snapshot(&mut self, now: MonotonicTime, sessions: impl Iterator<Item = Session>) {
        for mut session in sessions {
            session.closed_at = Some(now);
            let closed = self.closed_sessions.entry(session.producer.clone());
            closed.or_default().push(session);
        }
        self.overdue.clear();
        // The snapshot does not show whether an orphan was deleted.
        self.orphans = Orphans::default();
    }
}

impl Owner {
    /// Whether any producer is overdue, or has left orphans.
    pub fn has_overdue(&self) -> bool {
        !self.outage.overdue.all.is_empty() || self.outage.orphans.len() > 0
    }

    /// A number that increases whenever a command or a check may have changed the pending registrations. They also
    /// change with the registry, and when a session falls silent.
    pub fn pending_revision(&self) -> u64 {
        self.outage.overdue.revision
    }

    /// The number of attachments, topics and channels that could not be committed in time.
    pub(super) fn count_pending(&self, db: &RegistrationDb) -> usize {
        let wanted = self
            .outage
            .overdue
            .all
            .iter()
            .filter_map(|id| self.wanted(id, db));
        self.outage.orphans.len() + wanted.map(|wanted| wanted.count_pending()).sum::<usize>()
    }

    pub(super) fn set_overdue(&mut self, id: &Arc<ProducerId>) {
        if self.outage.overdue.all.insert(id.clone()) {
            self.reindex_overdue(id);
        }
    }

    fn set_removals_overdue(&mut self, id: &Arc<ProducerId>) {
        self.set_overdue(id);
        self.outage.overdue.revision +=
            u64::from(self.outage.overdue.with_removals.insert(id.clone()));
    }

    /// Indexes a producer under the topics of its current sessions, if the producer is overdue.
    pub(super) fn reindex_overdue(&mut self, id: &Arc<ProducerId>) {
        if !self.outage.overdue.all.contains(id) {
            return;
        }
        let topics: Vec<Arc<str>> = self
            .served_sessions_of(id)
            .flat_map(|session| session.claims.topics_after(None))
            .cloned()
            .collect();
        self.outage.overdue.remove_from_index(id);
        for topic in &topics {
            self.outage.overdue.add_topic(id, topic);
        }
        self.outage.overdue.revision += 1;
    }

    /// Records that a command gets its response although the registry may not show its change.
    pub(super) fn mark_overdue(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: &WaitCondition,
    ) {
        match (condition, self.sessions.get_mut(&session)) {
            (WaitCondition::Claim(name), Some(session)) if !session.is_confirmed(name) => {
                session.overdue.insert(name);
                session.recorded_until = None;
                // A session can register names although it has stopped its PINGs.
                session.has_left_orphans = false;
                self.set_overdue(id);
            }
            (WaitCondition::Attached | WaitCondition::Active, Some(_)) => self.set_overdue(id),
            (WaitCondition::Release((_, None)) | WaitCondition::SessionEnded, _)
                if self.producers.contains_key(id) =>
            {
                self.set_removals_overdue(id);
            }
            _ => return,
        }
        self.outage.overdue.revision += 1;
    }

    /// Records that an open session has unregistered a name.
    pub(super) fn stop_serving(&mut self, id: &ProducerId, topic: &str, channel: Option<&str>) {
        for session in self
            .outage
            .closed_sessions
            .get_mut(id)
            .into_iter()
            .flatten()
        {
            session.forget(topic, channel);
        }
        let wants_topic = |session: &Session| session.claims.contains(topic, None);
        if !self.served_sessions_of(id).any(wants_topic) {
            self.outage.overdue.remove_topic(id, topic);
        }
        self.outage.overdue.mark_changed();
    }

    /// Stops serving a name that was deleted over HTTP. Otherwise, nsqds would create a deleted channel again.
    pub(super) fn remove_overdue_name(&mut self, topic: &str, channel: Option<&str>) {
        let mut is_removed = self.outage.orphans.delete(topic, channel);
        for session in self.sessions.values_mut() {
            is_removed |= session.overdue.remove(topic, channel);
        }
        for session in self.outage.closed_sessions.values_mut().flatten() {
            is_removed |= session.forget(topic, channel);
        }
        self.outage.overdue.revision += u64::from(is_removed);
    }

    /// Marks as overdue the changes that got `OK` a while ago, but that this member has not applied: the leader may
    /// have failed before it sent the new commit index, or this member's disk may hang.
    pub(super) fn mark_unapplied(&mut self) {
        let deadline = self
            .now
            .monotonic
            .saturating_sub(self.settings.commit_timeout);
        let mut changes = Vec::new();
        for batch in &mut self.in_flight {
            if batch.committed_at.is_some_and(|at| at <= deadline)
                && !std::mem::replace(&mut batch.is_overdue, true)
            {
                changes.extend(batch.changes.iter().cloned());
            }
        }
        for change in changes {
            let (id, condition) = match change {
                ProposedChange::Claimed(id, name) => (id, WaitCondition::Claim(name)),
                ProposedChange::Released(id, name) => (id, WaitCondition::Release(name)),
                _ => continue,
            };
            for session in self.session_ids(&id) {
                self.mark_overdue(session, &id, &condition);
            }
        }
    }

    /// Decides whether a producer is overdue. A producer can also become overdue without a command, for example when
    /// this member is recorded as away and cannot commit its return.
    pub(super) fn check_overdue(&mut self, id: &Arc<ProducerId>, db: &RegistrationDb) {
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
        }
        producer.unlisted_since = is_unlisted.then(|| producer.unlisted_since.unwrap_or(now));
        let is_late = producer
            .unlisted_since
            .is_some_and(|since| since + self.settings.commit_timeout <= now);
        // After a first PING, the comparison of all names finds the topics that the nsqd no longer has.
        let has_removals = is_stalled && producer.is_reconciling()
            || producer.has_unapplied_removals()
                && (is_stalled || self.outage.overdue.with_removals.contains(id));
        if has_removals || self.outage.closed_sessions.contains_key(id) {
            return self.set_removals_overdue(id);
        }
        self.outage.overdue.revision += u64::from(self.outage.overdue.with_removals.remove(id));
        if has_names || is_late {
            self.set_overdue(id);
        } else if !is_unlisted {
            self.outage.overdue.remove(id);
        }
    }

    /// Skips overdue names that the registry has anyway, as when nsqds reconnect to a restarted member that has no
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
        for session in &producer.sessions {
            let Some(session) = self.sessions.get_mut(session) else {
                continue;
            };
            for _ in 0..MAX_NAMES_PER_CHECK {
                let Some(name) = session.next_overdue_name().filter(stays_recorded) else {
                    break;
                };
                session.recorded_until = Some(name);
            }
            is_any_left |= session.next_overdue_name().is_some();
        }
        is_any_left
    }
}
