//! Deletes the names that the registry would keep although somebody has deleted them. PURE.
//!
//! A *member deletion* removes a durable channel that was deleted on its last nsqd, or a name that this member's own late event
//! has *revived* after its deletion over HTTP. Only the owner can recognize these names, because a `Release` in the log also stands
//! for the names that a restarted nsqd lacks.
//!
//! | what happens | a channel that a session has unregistered | a revived name |
//! |---|---|---|
//! | the release is applied | goes on waiting if no other nsqd has it, and otherwise stays | is due if it is idle |
//! | the session sends a PING, at least 15 s later | waits for the nsqd's statistics | is due |
//! | the statistics confirm the deletion (`visits::member_deletions`) | is due | |
//! | they do not, or nobody can read them | stays | |
//! | the session unregisters the topic | stays | goes on waiting |
//! | the session ends | stays | stays |
//! | anybody registers, creates, declares or pins it | stays | stays |
//!
//! A name that is due is deleted if it is idle, which includes that it is neither declared nor pinned. The leader checks
//! that again, and withdraws the deletion otherwise. It cannot see a use that has left the name idle, such as a creation. If
//! that overtakes the deletion, this member creates the name again.

mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{ProducerId, Requester, is_ephemeral};

use super::queries::is_persistent;
use super::session::name_bytes;
use super::{Effect, Owner, SessionId};
use table::{State, WaitingNames};

/// A script that shuts an nsqd down may delete the channels some seconds before it deletes their topic, or stops the nsqd.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(15);

/// How long a channel waits for the statistics. It is forgotten at the next PING after that.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Keeps the locks from being held for more than about a millisecond. Further names wait for the next PING.
const MAX_NAMES_PER_PING: usize = 1_024;

/// A name takes less than 500 bytes. Beyond the limit, names stay in the registry.
const MAX_NAMES: usize = 100_000;

const MAX_DELETIONS_PER_BATCH: usize = 256;

#[derive(Debug, Default)]
pub(super) struct MemberDeletions {
    waiting: WaitingNames,
    /// For each session, the channels whose check its last PING has begun, until the visits take them.
    to_check: BTreeMap<SessionId, Vec<SharedRegistrationKey>>,
    /// The names for the next batches.
    due: BTreeMap<SharedRegistrationKey, Deletion>,
    /// The names in the one batch in flight that has deletions.
    proposed: BTreeMap<SharedRegistrationKey, Deletion>,
}

#[derive(Debug)]
struct Deletion {
    /// The nsqd on which the channel was deleted; `None` for a revived name.
    nsqd: Option<Arc<ProducerId>>,
    /// Whether the name has been used since the proposal, so that it must not be proposed again.
    is_cancelled: bool,
}

impl MemberDeletions {
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.due.len() + self.proposed.len()
    }

    /// Whether a batch in flight has deletions.
    pub(super) fn is_deleting(&self) -> bool {
        !self.proposed.is_empty()
    }

    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.waiting
            .take_of_session(session, Duration::MAX, usize::MAX);
        self.to_check.remove(&session);
    }

    /// Handles a REGISTER or an applied event, after which a name and its topic are in use. Unless it `is_new_use`, it may
    /// be the late commit of the very REGISTER that has revived the name.
    pub(super) fn cancel(&mut self, name: &SharedRegistrationKey, is_new_use: bool) {
        // The REGISTERs of a fleet rarely find anything here.
        if self.len() == 0 {
            return;
        }
        for name in with_topic(name) {
            // A use that follows the release in the log is new in any case.
            self.waiting.remove_if(&name, |state| {
                is_new_use || matches!(state, State::Released | State::Checking)
            });
            self.due.remove(&name);
            if let Some(deletion) = self.proposed.get_mut(&name) {
                deletion.is_cancelled = true;
            }
        }
    }

    pub(super) fn check_invariants(&self, is_open: impl Fn(SessionId) -> bool) {
        self.waiting.check_invariants(is_open);
    }

    fn set_due(&mut self, name: SharedRegistrationKey, nsqd: Option<Arc<ProducerId>>) {
        let is_cancelled = false;
        self.due.insert(name, Deletion { nsqd, is_cancelled });
    }
}

/// A name and, if it is a channel, its topic.
fn with_topic(name: &SharedRegistrationKey) -> impl Iterator<Item = SharedRegistrationKey> {
    let (topic, channel) = name;
    let topic = channel.as_ref().map(|_| (topic.clone(), None));
    std::iter::once(name.clone()).chain(topic)
}

/// How a member deletion begins.
impl Owner {
    /// Handles an UNREGISTER, before the session forgets the name.
    pub(super) fn track_unregistered(&mut self, id: SessionId, name: &SharedRegistrationKey) {
        let (topic, channel) = name;
        let Some(channel) = channel else {
            // Its channels have gone only because the topic has.
            let waiting = &mut self.member_deletions.waiting;
            for (name, state) in waiting.of_topic(id, topic) {
                if state != State::Revived {
                    waiting.remove(Some(id), &name);
                }
            }
            return;
        };
        let session = self.sessions.get(&id);
        let had_channel = session.is_some_and(|open| open.claims.contains(topic, Some(channel)));
        if had_channel && !is_ephemeral(channel) {
            let state = match self.member_deletions.waiting.state(Some(id), name) {
                Some(State::Revived) => State::Revived,
                _ => State::Unregistered,
            };
            self.add_member_deletion(Some(id), name.clone(), state);
        }
    }

    /// Handles an applied deletion over HTTP, which this member's undecided events may be about to undo.
    pub(super) fn track_revival(&mut self, name: &SharedRegistrationKey) {
        let mut late = Vec::from_iter(self.batches.is_creating(name).then_some(None));
        for (_, producer) in self.changing_producers() {
            let is_undecided = producer.undecided.affects(name);
            for id in producer.lifecycle.sessions() {
                let session = self.sessions.get(id);
                if is_undecided || session.is_some_and(|open| !open.is_confirmed(name)) {
                    late.push(Some(*id));
                }
            }
        }
        for session in late {
            self.add_member_deletion(session, name.clone(), State::Revived);
        }
    }

    fn add_member_deletion(
        &mut self,
        session: Option<SessionId>,
        name: SharedRegistrationKey,
        state: State,
    ) {
        if self.member_deletions.len() >= MAX_NAMES {
            return self.effects.push(Effect::TooManyMemberDeletions);
        }
        let delay = match state {
            State::Checking => CHECK_TIMEOUT,
            State::Unregistered | State::Released | State::Revived => CONFIRMATION_DELAY,
        };
        let until = self.now.monotonic + delay;
        self.member_deletions
            .waiting
            .insert(session, name, state, until);
    }
}

/// When a deletion is due.
impl Owner {
    /// Handles this member's applied release.
    pub(super) fn check_released_name(
        &mut self,
        id: &ProducerId,
        name: &SharedRegistrationKey,
        db: &RegistrationDb,
    ) {
        let Some(producer) = self
            .producers
            .get(id)
            .filter(|_| self.member_deletions.len() > 0)
        else {
            return;
        };
        // Otherwise, a later receipt decides about the name.
        if producer.undecided.contains(name) {
            return;
        }
        for &session in producer.lifecycle.sessions() {
            let waiting = &mut self.member_deletions.waiting;
            let affected = match name {
                (topic, None) => waiting.of_topic(session, topic),
                (_, Some(_)) => {
                    let state = waiting.state(Some(session), name);
                    Vec::from_iter(state.map(|state| (name.clone(), state)))
                }
            };
            for (name, state) in affected {
                let waiting = &mut self.member_deletions.waiting;
                match (state, &name) {
                    // This is asked now and not at the PING, by which the other nsqd may merely have stopped.
                    (State::Unregistered, (topic, Some(channel)))
                        if db.is_channel_held(topic, channel) =>
                    {
                        waiting.remove(Some(session), &name);
                    }
                    (State::Unregistered, _) => waiting.set_released(session, &name),
                    (State::Revived, _) if is_idle(&name, db) => {
                        waiting.remove(Some(session), &name);
                        self.member_deletions.set_due(name, None);
                    }
                    (State::Revived | State::Released | State::Checking, _) => {}
                }
            }
        }
    }

    /// Handles this member's applied creation of an orphan.
    pub(super) fn check_created_name(&mut self, name: &SharedRegistrationKey) {
        for name in with_topic(name) {
            if self.member_deletions.waiting.remove(None, &name).is_some() {
                self.member_deletions.set_due(name, None);
            }
        }
    }

    /// Handles a PING. It does not show that a channel is gone, because an exiting nsqd goes on sending PINGs.
    pub(super) fn advance_member_deletions(&mut self, session: SessionId) {
        let (now, waiting) = (self.now.monotonic, &mut self.member_deletions.waiting);
        let mut to_check = Vec::new();
        for (name, state) in waiting.take_of_session(session, now, MAX_NAMES_PER_PING) {
            match state {
                State::Released => {
                    to_check.push(name.clone());
                    self.add_member_deletion(Some(session), name, State::Checking);
                }
                State::Revived => self.member_deletions.set_due(name, None),
                // Without its release, it is still unknown whether another nsqd has the channel. The release may be
                // waiting for a quorum.
                State::Unregistered if self.is_busy() => {
                    self.add_member_deletion(Some(session), name, state);
                }
                State::Unregistered | State::Checking => {}
            }
        }
        if !to_check.is_empty() {
            self.member_deletions.to_check.insert(session, to_check);
        }
    }

    /// Takes the channels for which a session's last PING has requested the nsqd's statistics.
    pub fn take_channels_to_check(&mut self, session: SessionId) -> Vec<SharedRegistrationKey> {
        self.member_deletions
            .to_check
            .remove(&session)
            .unwrap_or_default()
    }

    /// Handles statistics which show that a channel was deleted on a session's nsqd.
    pub fn confirm_deletion(&mut self, session: SessionId, name: SharedRegistrationKey) {
        let waiting = &mut self.member_deletions.waiting;
        // Otherwise, something has happened to the channel since the PING.
        if waiting.state(Some(session), &name) == Some(State::Checking)
            && let Some(open) = self.sessions.get(&session)
        {
            waiting.remove(Some(session), &name);
            self.member_deletions
                .set_due(name, Some(open.producer.clone()));
        }
    }
}

fn is_idle((topic, channel): &SharedRegistrationKey, db: &RegistrationDb) -> bool {
    db.is_idle(topic, channel.as_deref())
}

/// How a deletion is proposed.
impl Owner {
    /// Whether the next batch may have deletions. An old registry could lack a claim or a pin.
    pub(super) fn can_propose_deletions(&self) -> bool {
        !self.member_deletions.due.is_empty()
            && !self.member_deletions.is_deleting()
            && !self.outage.is_ongoing()
            && !self.batches.was_removals_only()
    }

    /// Returns the events that delete the next names, as far as they fit into this many bytes.
    pub(super) fn propose_deletions(
        &mut self,
        max_bytes: usize,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        for _ in 0..MAX_DELETIONS_PER_BATCH {
            let Some(next) = self
                .member_deletions
                .due
                .first_entry()
                .filter(|_| bytes < max_bytes)
            else {
                break;
            };
            let (name, deletion) = next.remove_entry();
            if !is_idle(&name, db) {
                continue;
            }
            let client = Requester::member(deletion.nsqd.as_deref());
            bytes += name_bytes(&name) + client.address.len();
            events.push(Event::RequestedBy { client });
            let (topic, channel) = &name;
            let topic = topic.to_string();
            events.push(match channel.as_deref().map(String::from) {
                Some(channel) => Event::DeleteChannel { topic, channel },
                None => Event::DeleteTopic { topic },
            });
            self.member_deletions.proposed.insert(name, deletion);
        }
        events
    }

    /// Handles an applied event that has used a name.
    pub(super) fn on_used(&mut self, name: SharedRegistrationKey, is_new_use: bool) {
        self.member_deletions.cancel(&name, is_new_use);
        let is_proposed = |name| self.member_deletions.proposed.contains_key(&name);
        if !self.member_deletions.is_deleting() || !with_topic(&name).any(is_proposed) {
            self.outage.orphans_mut().forget(&name);
        } else if is_new_use && is_persistent(&name) {
            // The event has overtaken this member's deletion, which undoes it if the name is idle again.
            self.keep_lost_names([name]);
        }
    }

    /// Handles the applied batch whose deletions begin at this position.
    pub(super) fn on_deletions_applied(&mut self, first: usize, refused: &[(u32, Refusal)]) {
        // The events are in the order of the names, and each deletion follows its `RequestedBy`.
        let positions = (first + 1..).step_by(2);
        for ((name, deletion), position) in std::mem::take(&mut self.member_deletions.proposed)
            .into_iter()
            .zip(positions)
        {
            let found = refused.binary_search_by_key(&position, |(at, _)| *at as usize);
            if found.is_err() {
                self.effects
                    .push(Effect::MemberDeletionApplied(name, deletion.nsqd));
            } else if !deletion.is_cancelled {
                // A change of the leader withdraws it too. It is proposed again only if the name is still idle.
                self.member_deletions.due.insert(name, deletion);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_use_cancels_the_due_deletions_of_its_channel_and_topic_and_no_other() {
        let name = |channel: Option<&str>| (Arc::from("orders"), channel.map(Arc::from));
        for is_new_use in [false, true] {
            let mut deletions = MemberDeletions::default();
            for channel in [None, Some("audit"), Some("billing")] {
                deletions.set_due(name(channel), None);
            }
            deletions.cancel(&name(Some("audit")), is_new_use);
            assert!(deletions.due.keys().eq([&name(Some("billing"))]));
        }
    }
}
