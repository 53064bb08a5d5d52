//! Holds the open sessions, and keeps their total size and their revision up to date. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::HttpOrigin;
use raftlookupd_raft::storage::sorted_hash_map::SortedHashMap;

use super::session::{Session, WithheldTopic};
use super::{Now, SessionId};

/// The open sessions. They can be changed only through these methods.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    open: SortedHashMap<SessionId, Session>,
    /// The sessions that have withheld topics.
    withholding: BTreeSet<SessionId>,
    /// The sessions that have pending names.
    pending: BTreeSet<SessionId>,
    by_origin: BTreeSet<(HttpOrigin, SessionId)>,
    last_id: u64,
    last_register: u64,
    undecided_bytes: usize,
    revision: u64,
}

impl Sessions {
    pub(super) fn open(&mut self, session: Session) -> SessionId {
        self.revision += 1;
        self.last_id += 1;
        let id = SessionId(self.last_id);
        self.by_origin
            .extend(origin_of(&session).map(|origin| (origin, id)));
        self.open.insert(id, session);
        id
    }

    /// Changes a session, if it is open.
    pub(super) fn update<T>(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut Session) -> T,
    ) -> Option<T> {
        let session = self.open.get_mut(&id)?;
        self.revision += 1;
        self.undecided_bytes -= session.undecided_bytes();
        let result = change(session);
        self.undecided_bytes += session.undecided_bytes();
        for (index, is_included) in [
            (&mut self.withholding, !session.withheld.is_empty()),
            (&mut self.pending, !session.pending.is_empty()),
        ] {
            if is_included {
                index.insert(id);
            } else {
                index.remove(&id);
            }
        }
        Some(result)
    }

    /// Changes a withheld topic in all sessions. `change` returns whether it stays.
    pub(super) fn update_withheld(
        &mut self,
        topic: &str,
        change: impl Fn(&mut WithheldTopic) -> bool,
    ) {
        for id in self.withholding.clone() {
            self.update(id, |session| {
                if session
                    .withheld
                    .get_mut(topic)
                    .is_some_and(|withheld| !change(withheld))
                {
                    session.withheld.remove(topic);
                }
            });
        }
    }

    /// The sessions that have withheld topics.
    pub(super) fn withholding(&self) -> impl DoubleEndedIterator<Item = (SessionId, &Session)> {
        self.withholding
            .iter()
            .filter_map(|id| Some((*id, self.open.get(id)?)))
    }

    /// The sessions that have pending names.
    pub(super) fn with_pending_names(&self) -> impl Iterator<Item = (&SessionId, &Session)> {
        self.pending
            .iter()
            .filter_map(|id| self.open.get_key_value(id))
    }

    /// The sessions of the nsqds at an origin.
    pub(super) fn at(&self, origin: HttpOrigin) -> impl Iterator<Item = &Session> {
        let entries = self
            .by_origin
            .range((origin, SessionId(0))..=(origin, SessionId(u64::MAX)));
        entries.filter_map(|(_, id)| self.open.get(id))
    }

    /// Returns the session, and whether this was its first PING.
    pub(super) fn record_ping(
        &mut self,
        id: SessionId,
        now: Now,
        inactive_timeout: Duration,
    ) -> Option<(&Session, bool)> {
        let session = self.open.get_mut(&id)?;
        let is_first = !std::mem::replace(&mut session.has_pinged, true);
        // The ordinary PINGs of a fleet change no response, and would keep requests from sharing their scans.
        self.revision += u64::from(is_first || session.is_silent(now.monotonic, inactive_timeout));
        session.last_ping = now.monotonic;
        session.last_heard = now.cluster;
        session.has_left_orphans = false;
        Some((session, is_first))
    }

    pub(super) fn remove(&mut self, id: &SessionId) -> Option<Session> {
        let session = self.open.remove(id)?;
        self.withholding.remove(id);
        self.pending.remove(id);
        if let Some(origin) = origin_of(&session) {
            self.by_origin.remove(&(origin, *id));
        }
        self.revision += 1;
        self.undecided_bytes -= session.undecided_bytes();
        Some(session)
    }

    pub(super) fn take_all(&mut self) -> BTreeMap<SessionId, Session> {
        self.revision += 1;
        let ids: Vec<SessionId> = self.open.keys().copied().collect();
        ids.into_iter()
            .filter_map(|id| Some((id, self.remove(&id)?)))
            .collect()
    }

    /// Numbers a REGISTER. The numbers are in the order of arrival, over all sessions.
    pub(super) fn next_register(&mut self) -> u64 {
        self.last_register += 1;
        self.last_register
    }

    pub(super) fn last_register(&self) -> u64 {
        self.last_register
    }

    pub(super) fn get(&self, id: &SessionId) -> Option<&Session> {
        self.open.get(id)
    }

    /// Those of these sessions that are open.
    pub(super) fn among(&self, ids: &[SessionId]) -> impl DoubleEndedIterator<Item = &Session> {
        ids.iter().filter_map(|id| self.open.get(id))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&SessionId, &Session)> {
        self.open.iter()
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn undecided_bytes(&self) -> usize {
        self.undecided_bytes
    }

    /// Increases with every change of a session, except with an ordinary PING.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Checks the indexes and the total size.
    pub(super) fn check_invariants(&self) {
        let ids_with = |is_included: fn(&Session) -> bool| {
            BTreeSet::from_iter(
                self.iter()
                    .filter(|(_, session)| is_included(session))
                    .map(|(id, _)| *id),
            )
        };
        assert_eq!(
            self.withholding,
            ids_with(|session| !session.withheld.is_empty()),
            "the withholding sessions"
        );
        assert_eq!(
            self.pending,
            ids_with(|session| !session.pending.is_empty()),
            "the sessions with pending names"
        );
        let origins = self
            .iter()
            .filter_map(|(id, session)| Some((origin_of(session)?, *id)));
        assert_eq!(
            self.by_origin,
            origins.collect(),
            "the origins of the sessions"
        );
        let bytes: usize = self.open.values().map(Session::undecided_bytes).sum();
        assert_eq!(
            self.undecided_bytes, bytes,
            "the size of all undecided changes"
        );
        self.open.values().for_each(Session::check_invariants);
    }
}

fn origin_of(session: &Session) -> Option<HttpOrigin> {
    HttpOrigin::new(&session.remote_address, session.info.http_port)
}
