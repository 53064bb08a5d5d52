//! Indexes the names that wait for a member deletion, so that no command has to search them and no tick has to look at them. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;

use crate::nsqd::owner::{MonotonicTime, SessionId};

/// The session that decides about a name. A revived orphan has none.
type DecidingSession = Option<SessionId>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The session has unregistered the channel, and the release is not applied yet.
    Unregistered,
    /// The release is applied, and no other nsqd had the channel.
    Released,
    /// It has waited long enough, and only the nsqd's statistics are missing.
    Checking,
    /// The name was deleted over HTTP while this member's event for it was undecided.
    Revived,
}

#[derive(Debug, Default)]
pub(super) struct WaitingNames {
    by_session: BTreeMap<(DecidingSession, SharedRegistrationKey), (State, MonotonicTime)>,
    by_name: BTreeSet<(SharedRegistrationKey, DecidingSession)>,
    /// For each session, by the end of their waits.
    by_time: BTreeSet<(DecidingSession, MonotonicTime, SharedRegistrationKey)>,
}

impl WaitingNames {
    pub(super) fn len(&self) -> usize {
        self.by_session.len()
    }

    pub(super) fn state(
        &self,
        session: DecidingSession,
        name: &SharedRegistrationKey,
    ) -> Option<State> {
        let (state, _) = self.by_session.get(&(session, name.clone()))?;
        Some(*state)
    }

    pub(super) fn insert(
        &mut self,
        session: DecidingSession,
        name: SharedRegistrationKey,
        state: State,
        until: MonotonicTime,
    ) {
        self.remove(session, &name);
        self.by_name.insert((name.clone(), session));
        self.by_time.insert((session, until, name.clone()));
        self.by_session.insert((session, name), (state, until));
    }

    pub(super) fn remove(
        &mut self,
        session: DecidingSession,
        name: &SharedRegistrationKey,
    ) -> Option<State> {
        let (state, until) = self.by_session.remove(&(session, name.clone()))?;
        self.by_name.remove(&(name.clone(), session));
        self.by_time.remove(&(session, until, name.clone()));
        Some(state)
    }

    /// Records that the release of a name is applied, which does not prolong its wait.
    pub(super) fn set_released(&mut self, session: SessionId, name: &SharedRegistrationKey) {
        if let Some((state, _)) = self.by_session.get_mut(&(Some(session), name.clone())) {
            *state = State::Released;
        }
    }

    /// Removes a name for each session at which its state matches.
    pub(super) fn remove_if(
        &mut self,
        name: &SharedRegistrationKey,
        matches: impl Fn(State) -> bool,
    ) {
        let entries = self.by_name.range((name.clone(), None)..);
        let sessions = entries.take_while(|(other, _)| other == name);
        for session in Vec::from_iter(sessions.map(|(_, session)| *session)) {
            if self.state(session, name).is_some_and(&matches) {
                self.remove(session, name);
            }
        }
    }

    /// A session's names within a topic, the topic included.
    pub(super) fn of_topic(
        &self,
        session: SessionId,
        topic: &Arc<str>,
    ) -> Vec<(SharedRegistrationKey, State)> {
        self.by_session
            .range((Some(session), (topic.clone(), None))..)
            .take_while(|((other, (of_topic, _)), _)| *other == Some(session) && of_topic == topic)
            .map(|((_, name), (state, _))| (name.clone(), *state))
            .collect()
    }

    /// Removes up to `limit` names of a session whose waits have ended by this time.
    pub(super) fn take_of_session(
        &mut self,
        session: SessionId,
        now: MonotonicTime,
        limit: usize,
    ) -> Vec<(SharedRegistrationKey, State)> {
        if self.by_time.is_empty() {
            return Vec::new();
        }
        let first = (Some(session), MonotonicTime::ZERO, (Arc::from(""), None));
        let entries = self.by_time.range(first..).take(limit);
        let ended =
            entries.take_while(|(other, until, _)| *other == Some(session) && *until <= now);
        Vec::from_iter(ended.map(|(_, _, name)| name.clone()))
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.remove(Some(session), &name)?)))
            .collect()
    }

    pub(super) fn check_invariants(&self, is_open: impl Fn(SessionId) -> bool) {
        for ((session, name), (_, until)) in &self.by_session {
            assert!(
                session.is_none_or(&is_open),
                "{name:?} has outlived its session"
            );
            assert!(
                self.by_name.contains(&(name.clone(), *session))
                    && self.by_time.contains(&(*session, *until, name.clone())),
                "{name:?} is not indexed"
            );
        }
        assert_eq!([self.by_name.len(), self.by_time.len()], [self.len(); 2]);
    }
}
