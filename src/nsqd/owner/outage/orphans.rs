//! Keeps pending topics and channels that no session can be expected to claim, and creates them. PURE.
//!
//! nsqlookupd keeps a name that is not ephemeral until it is deleted, so that the next nsqd that opens the topic gets
//! the channel. A pending name therefore outlives its session, as an *orphan*. So does a durable channel whose ephemeral
//! topic has ended without an UNREGISTER.
//!
//! | what happens | the orphan |
//! |---|---|
//! | its session unregisters it, ends or falls silent, or the leader expires its nsqd | is served without an nsqd |
//! | this member has caught up since | is created, unless the registry lists it already |
//! | another member's event lists it | is dropped, because later events decide about it |
//! | it is deleted over HTTP, or its ephemeral topic is unregistered | is dropped |
//! | a snapshot replaces the registry | is dropped, because the snapshot does not show whether it was deleted |
//! | the undecided changes reach their limit | is dropped before any session is closed, the oldest first |

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{ProducerId, is_ephemeral};

use crate::nsqd::owner::queries::{is_listed, is_persistent};
use crate::nsqd::owner::session::{Session, name_bytes};
use crate::nsqd::owner::tracked::Tracked;
use crate::nsqd::owner::{MonotonicTime, Owner};

/// The pending names that are created without an nsqd.
#[derive(Debug, Default)]
pub(in crate::nsqd::owner) struct Orphans {
    names: Tracked<BTreeSet<SharedRegistrationKey>>,
    /// The names that are not in a batch, each with the time at which it was queued. Deleted names stay in the queue
    /// until their turn.
    queue: VecDeque<(MonotonicTime, SharedRegistrationKey)>,
    /// The size of the queue.
    bytes: usize,
    /// This member has applied every deletion before this time. `None` without a quorum.
    caught_up_at: Option<MonotonicTime>,
}

impl Orphans {
    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    pub(in crate::nsqd::owner) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn revision(&self) -> u64 {
        self.names.revision()
    }

    /// The orphans that follow `after`, in order: those of one topic, or all.
    pub(in crate::nsqd::owner) fn after<'a>(
        &'a self,
        after: Option<SharedRegistrationKey>,
        topic: Option<&'a Arc<str>>,
    ) -> impl Iterator<Item = &'a SharedRegistrationKey> {
        let first = topic.map_or(Unbounded, |topic| Included((topic.clone(), None)));
        self.names
            .range((after.map_or(first, Excluded), Unbounded))
            .take_while(move |(other, _)| topic.is_none_or(|topic| topic == other))
    }

    /// Records how far the registry may be behind; `None` without a quorum.
    pub(super) fn set_staleness(&mut self, now: MonotonicTime, staleness: Option<Duration>) {
        self.caught_up_at = staleness.and_then(|staleness| now.checked_sub(staleness));
    }

    /// Whether the next name may be created. Any earlier, it could undo a deletion that this member has not applied.
    pub(in crate::nsqd::owner) fn is_due(&self) -> bool {
        let next = self.queue.front();
        next.is_some_and(|(queued_at, _)| Some(*queued_at) < self.caught_up_at)
    }

    /// Takes the next name that is due off the queue, unless it was deleted. It stays an orphan until
    /// [`forget_or_requeue`](Self::forget_or_requeue).
    pub(in crate::nsqd::owner) fn pop_due(&mut self) -> Option<SharedRegistrationKey> {
        let name = self.is_due().then(|| self.pop()).flatten()?;
        self.names.contains(&name).then_some(name)
    }

    /// Forgets a name that the registry lists. Otherwise queues the name again, because a creation is withdrawn if it is
    /// retried or arrives late.
    pub(in crate::nsqd::owner) fn forget_or_requeue(
        &mut self,
        now: MonotonicTime,
        name: SharedRegistrationKey,
        db: &RegistrationDb,
    ) {
        if self.names.edit().remove(&name) && !is_listed(&name, db) {
            self.insert(now, name);
        }
    }

    /// Drops a name that an applied event has listed.
    pub(in crate::nsqd::owner) fn forget(&mut self, name: &SharedRegistrationKey) {
        if self.names.contains(name) {
            self.names.edit().remove(name);
        }
    }

    /// Drops a channel, or a topic with its channels.
    pub(super) fn delete(&mut self, topic: &str, channel: Option<&str>) {
        let topic = Arc::from(topic);
        let deleted: Vec<SharedRegistrationKey> = match channel {
            Some(channel) => vec![(topic, Some(channel.into()))],
            None => self.after(None, Some(&topic)).cloned().collect(),
        };
        for name in &deleted {
            self.names.edit().remove(name);
        }
    }

    pub(super) fn clear(&mut self) {
        self.names.edit().clear();
        self.queue.clear();
        self.bytes = 0;
        self.caught_up_at = None;
    }

    /// Checks the size, and that each orphan is queued or among the `proposed` ones, so that it will be created.
    pub(in crate::nsqd::owner) fn check_invariants<'a>(
        &'a self,
        proposed: impl Iterator<Item = &'a SharedRegistrationKey>,
    ) {
        let queued = self.queue.iter().map(|(_, name)| name);
        let expected: BTreeSet<_> = queued.chain(proposed).collect();
        let lost = self.names.iter().find(|name| !expected.contains(name));
        assert_eq!(lost, None, "an orphan that is neither queued nor proposed");
        let bytes: usize = self.queue.iter().map(|(_, name)| name_bytes(name)).sum();
        assert_eq!(self.bytes, bytes, "the size of the orphans");
    }

    fn insert(&mut self, now: MonotonicTime, name: SharedRegistrationKey) {
        if self.names.edit().insert(name.clone()) {
            self.bytes += name_bytes(&name);
            self.queue.push_back((now, name));
        }
    }

    fn pop(&mut self) -> Option<SharedRegistrationKey> {
        let (_, name) = self.queue.pop_front()?;
        self.bytes -= name_bytes(&name);
        Some(name)
    }
}

impl Owner {
    /// Keeps those of a session's pending names that outlive it.
    pub(in crate::nsqd::owner) fn keep_orphans(
        &mut self,
        names: Vec<SharedRegistrationKey>,
        db: Option<&RegistrationDb>,
    ) {
        for name in names {
            if is_persistent(&name) && !db.is_some_and(|db| is_listed(&name, db)) {
                self.outage.orphans.insert(self.now.monotonic, name);
            }
        }
        self.drop_excess_orphans();
    }

    /// Has names created again that an applied event has removed by accident.
    pub(in crate::nsqd::owner) fn keep_lost_names(
        &mut self,
        names: impl IntoIterator<Item = SharedRegistrationKey>,
    ) {
        for name in names {
            // This member has applied all earlier deletions, and repeats a later one. It does not wait to catch up any
            // further, because the repair of a new nsqd knows only the channels in the registry.
            self.outage.orphans.insert(MonotonicTime::ZERO, name);
        }
        self.drop_excess_orphans();
    }

    /// Handles an UNREGISTER, which ends an ephemeral topic with all its channels.
    pub(in crate::nsqd::owner) fn drop_ephemeral_orphans(&mut self, name: &SharedRegistrationKey) {
        if let (topic, None) = name
            && is_ephemeral(topic)
        {
            self.outage.orphans.delete(topic, None);
        }
    }

    /// Drops orphans until the undecided changes are within their limit, or none is left.
    pub(in crate::nsqd::owner) fn drop_excess_orphans(&mut self) {
        while self.sessions.undecided_bytes() + self.outage.orphans.bytes
            > self.settings.max_undecided_bytes_total
            && let Some(name) = self.outage.orphans.pop()
        {
            self.outage.orphans.names.edit().remove(&name);
        }
    }

    /// Keeps serving the pending topics and channels of sessions that have fallen silent, or whose nsqd the leader has
    /// expired. A machine that dies does not close its connections.
    pub(in crate::nsqd::owner) fn keep_orphans_of_dead_sessions(
        &mut self,
        id: &ProducerId,
        db: Option<&RegistrationDb>,
    ) {
        let is_expired = self
            .producers
            .get(id)
            .is_some_and(|producer| producer.remote_removals.is_attachment_removed());
        let has_died = |session: &Session| {
            (is_expired || self.is_silent(session)) && !session.has_left_orphans
        };
        let mut dead = self.session_ids(id);
        dead.retain(|session| self.sessions.get(session).is_some_and(has_died));
        for session in dead {
            let pending = self.sessions.update(session, |session| {
                session.has_left_orphans = true;
                session.unrecorded_names(None)
            });
            self.keep_orphans(pending.unwrap_or_default(), db);
        }
    }
}
