//! Serves the names of the sessions that a snapshot has closed, until their nsqds are back. PURE.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::pending_producers::PendingProducers;
use crate::nsqd::owner::Owner;
use crate::nsqd::owner::session::Session;
use crate::text::durations::to_millis;

/// How long the names of a session that a snapshot has closed are still served. nsqd notices the closed connection at
/// its next PING, and reconnects at the one after that, within 30 seconds.
const CLOSED_SESSION_TIMEOUT: Duration = Duration::from_secs(45);

impl Owner {
    /// Keeps serving the names of sessions that a snapshot has closed, because their nsqds are alive.
    pub(in crate::nsqd::owner) fn keep_closed_sessions(
        &mut self,
        sessions: impl Iterator<Item = Session>,
    ) {
        let closed = self.outage.closed_sessions.edit();
        for mut session in sessions {
            session.serve_withheld();
            session.closed_at = Some(self.now.monotonic);
            closed
                .entry(session.producer.clone())
                .or_default()
                .push(session);
        }
        // The snapshot does not show whether an orphan was deleted.
        self.outage.orphans.clear();
        // The index is built anew, because only the closed sessions are left.
        *self.outage.pending_producers.edit() = PendingProducers::default();
        for id in Vec::from_iter(self.outage.closed_sessions.keys().cloned()) {
            self.set_removals_pending(&id);
        }
    }

    /// Forgets the closed sessions of nsqds that have had enough time to reconnect.
    pub(in crate::nsqd::owner) fn expire_closed_sessions(&mut self) {
        let Some(cutoff) = self.now.monotonic.checked_sub(CLOSED_SESSION_TIMEOUT) else {
            return;
        };
        let expired: Vec<Arc<ProducerId>> = self
            .outage
            .closed_sessions
            .iter()
            .filter(|(_, sessions)| sessions.iter().any(|one| one.closed_at <= Some(cutoff)))
            .map(|(id, _)| id.clone())
            .collect();
        for id in expired {
            let Some(sessions) = self.outage.closed_sessions.edit().get_mut(&id) else {
                continue;
            };
            // A later snapshot may have closed another session of the nsqd, whose time is not up yet.
            sessions.retain(|session| session.closed_at > Some(cutoff));
            if sessions.is_empty() {
                self.forget_closed_sessions(&id);
            } else {
                self.reindex_pending(&id);
            }
        }
    }

    /// Applies the removal of a name or, without one, of the nsqd, if the nsqd has caused it at another member after its
    /// last session here was closed. No closed session can refute that.
    pub(in crate::nsqd::owner) fn remove_from_closed_sessions(
        &mut self,
        id: &Arc<ProducerId>,
        name: Option<&SharedRegistrationKey>,
        caused_at: UnixMillis,
    ) {
        let closed = self.outage.closed_sessions.get(id).into_iter().flatten();
        let Some(closed_at) = closed.filter_map(|session| session.closed_at).max() else {
            return;
        };
        let age = to_millis(self.now.monotonic.saturating_sub(closed_at));
        if caused_at < self.now.cluster.saturating_sub(age) {
            return;
        }
        match name {
            Some((topic, channel)) => self.stop_serving(id, topic, channel.as_deref()),
            None => self.forget_closed_sessions(id),
        }
    }

    /// Stops serving the closed sessions of a producer.
    pub(in crate::nsqd::owner) fn forget_closed_sessions(&mut self, id: &Arc<ProducerId>) {
        if self.outage.closed_sessions.edit().remove(id).is_none() {
            return;
        }
        if self.producers.contains_key(id) {
            self.reindex_pending(id);
        } else {
            self.outage.pending_producers.edit().remove(id);
        }
    }

    /// The sessions of a producer that a snapshot has closed, followed by its open sessions.
    pub(super) fn served_sessions_of(&self, id: &ProducerId) -> impl Iterator<Item = &Session> {
        let closed = self.outage.closed_sessions.get(id).into_iter().flatten();
        closed.chain(self.sessions_of(id))
    }
}
