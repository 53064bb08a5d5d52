//! Remembers what the events of other members have removed of a producer that has sessions here.
//!
//! Such a session may be half-open. So what was removed is recorded again only after a command or a PING has shown that the
//! nsqd is alive.

use std::collections::BTreeSet;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;
use raftlookupd_raft::storage::registry::values::UnixMillis;

use crate::nsqd::owner::session::Session;

/// Members adopt the leader's time, so their clocks differ by the network delay. In milliseconds.
const CLOCK_SKEW_TOLERANCE_MS: UnixMillis = 500;

/// How long a session has to show that its nsqd is alive, after the nsqd has left the other members: three of nsqd's PING
/// intervals, in milliseconds.
const PING_TIMEOUT_MS: UnixMillis = 45_000;

#[derive(Debug, Default)]
pub(in crate::nsqd::owner) struct RemoteRemovals {
    names: BTreeSet<SharedRegistrationKey>,
    /// Whether the attachment was removed with all claims.
    is_attachment_removed: bool,
    /// When the nsqd did what caused the latest removal, on the cluster's clock.
    caused_at: UnixMillis,
    /// Whether something that was removed may not be recorded again yet. This outlasts the two fields at the top.
    needs_restore: bool,
}

impl RemoteRemovals {
    /// Records the removal of a name or, without one, of the attachment.
    pub(in crate::nsqd::owner) fn record(
        &mut self,
        name: Option<SharedRegistrationKey>,
        caused_at: UnixMillis,
        has_sessions: bool,
    ) {
        self.needs_restore = true;
        self.caused_at = self.caused_at.max(caused_at);
        match name {
            // Without a session, there is nothing to record again.
            None => self.is_attachment_removed = has_sessions,
            Some(name) => {
                self.names.insert(name);
            }
        }
    }

    pub(in crate::nsqd::owner) fn is_empty(&self) -> bool {
        !self.is_attachment_removed && self.names.is_empty()
    }

    pub(in crate::nsqd::owner) fn is_attachment_removed(&self) -> bool {
        self.is_attachment_removed
    }

    pub(in crate::nsqd::owner) fn names(&self) -> impl Iterator<Item = &SharedRegistrationKey> {
        self.names.iter()
    }

    /// Whether the name, or its topic, was removed.
    pub(in crate::nsqd::owner) fn covers(&self, name: &SharedRegistrationKey) -> bool {
        let (topic, _) = name;
        !self.names.is_empty()
            && (self.names.contains(name) || self.names.contains(&(topic.clone(), None)))
    }

    /// Whether the session has shown that the nsqd is alive, after whatever caused the removals.
    pub(in crate::nsqd::owner) fn are_refuted_by(&self, session: &Session) -> bool {
        session.last_heard.saturating_sub(CLOCK_SKEW_TOLERANCE_MS) > self.caused_at
    }

    /// Whether the attachment was removed, and the session has missed its chance to show that the nsqd is alive.
    pub(in crate::nsqd::owner) fn is_half_open(&self, session: &Session, now: UnixMillis) -> bool {
        self.is_attachment_removed
            && !self.are_refuted_by(session)
            && now >= self.caused_at.saturating_add(PING_TIMEOUT_MS)
    }

    /// Allows the attachment to be recorded again, and returns whether it was removed.
    pub(in crate::nsqd::owner) fn take_attachment(&mut self) -> bool {
        std::mem::take(&mut self.is_attachment_removed)
    }

    /// Allows a name to be recorded again, and returns whether it was removed.
    pub(in crate::nsqd::owner) fn take_name(&mut self, name: &SharedRegistrationKey) -> bool {
        self.names.remove(name)
    }

    /// Forgets the removals of the matching names, and returns these names.
    pub(in crate::nsqd::owner) fn take_names(
        &mut self,
        matches: impl Fn(&SharedRegistrationKey) -> bool,
    ) -> BTreeSet<SharedRegistrationKey> {
        let taken: BTreeSet<_> = self.names().filter(|name| matches(name)).cloned().collect();
        self.names.retain(|name| !taken.contains(name));
        taken
    }

    pub(in crate::nsqd::owner) fn clear(&mut self) {
        self.names.clear();
        self.is_attachment_removed = false;
    }

    pub(in crate::nsqd::owner) fn needs_restore(&self) -> bool {
        self.needs_restore
    }

    /// Notes that the reconciler has recorded everything that it was allowed to.
    pub(in crate::nsqd::owner) fn on_reconciled(&mut self) {
        self.needs_restore &= !self.is_empty();
    }
}
