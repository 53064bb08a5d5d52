//! Handles the commands of clients (IDENTIFY, REGISTER, UNREGISTER, PING) and the end of their
//! sessions.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{Name, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};

use super::Owner;
use super::producer::{Producer, Want, Withdrawn};
use super::session::Session;
use super::{CloseReason, CommandReply, Effect, Now, SessionId, Verdict};

/// How long a closing session waits for the release of its claims before the connection is closed.
const FAREWELL: Duration = Duration::from_secs(1);

/// How long the response to the first PING of an inactive producer waits for the producer to be listed again.
const REACTIVATED: Duration = Duration::from_millis(250);

/// How long the registrations of an old connection are kept while the new one has not sent its
/// first PING. nsqd sends one every 15 seconds.
const RECONNECTS: Duration = Duration::from_secs(20);

/// Two paths to a member and some half-open connections add up to only a handful of sessions.
const MOST_SESSIONS: usize = 64;

/// Minimum time between two warnings about duplicate sessions of the same producer.
const SHARED_AGAIN: Duration = Duration::from_secs(60);

impl Owner {
    /// Handles IDENTIFY, which starts a session. The response does not depend on the outcome, but waiting gives the
    /// attachment time to be recorded first.
    pub fn identify(
        &mut self,
        now: Now,
        producer: ProducerId,
        info: PeerInfo,
        remote_address: String,
        can_commit: bool,
    ) -> (SessionId, CommandReply) {
        self.now = now;
        self.last_session += 1;
        let session = SessionId(self.last_session);
        let id = self.shared_id(producer);
        self.departed.remove(&id);
        let begun = self.me.map_or(now.moment, |me| me.since.max(now.moment));
        let inherits_until = begun + self.settings.inactive_producer_timeout;
        let known = self.producers.get_or_insert_with(id.clone(), || Producer {
            inherits_until: Some(inherits_until),
            is_active: true,
            ..Producer::default()
        });
        if known.sessions.is_empty() && known.inherits_until.is_none() {
            // Its recorded claims were about to be released.
            known.inherits_until = Some(now.moment + RECONNECTS);
            known.is_reconnecting = true;
        }
        known.sessions.push(session);
        let opened = Session::new(id.clone(), remote_address, info, now.clock, now.moment);
        self.sessions.insert(session, opened);
        self.report_shared(&id);
        self.bound_sessions(&id);
        self.wake(&id);
        let timeout = self.commit_timeout(session, can_commit);
        (
            session,
            self.wait_for(session, &id, Want::Attached, timeout),
        )
    }

    /// Handles REGISTER.
    pub fn register(
        &mut self,
        now: Now,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
        db: Option<&RegistrationDb>,
        can_commit: bool,
    ) -> CommandReply {
        self.now = now;
        let Some((id, name)) = self.producer_and_name(session, topic, channel, db) else {
            return CommandReply::Now(Verdict::Unavailable);
        };
        self.registers += 1;
        let number = self.registers;
        self.account(session, |session| session.register(&name, number));
        let Some(producer) = self.producers.get_mut(&id) else {
            return CommandReply::Now(Verdict::Unavailable);
        };
        let is_back = producer.taken.remove(&name) && channel.is_none();
        if std::mem::take(&mut producer.all_taken) || is_back {
            producer.start_review();
        }
        if self.bound(session) {
            return CommandReply::Now(Verdict::Unavailable);
        }
        let mut timeout = self.commit_timeout(session, can_commit);
        if let Some(db) = db
            && can_commit
            && self.is_settled(&id, &name, db)
        {
            match self.wait_for_barrier(session, &id, Want::Claim(name.clone()), db) {
                Some(reply) => return reply,
                None => timeout = Duration::ZERO,
            }
        }
        if let Some(producer) = self.producers.get_mut(&id) {
            producer.registered.insert(name.clone());
        }
        self.wake(&id);
        self.wait_for(session, &id, Want::Claim(name), timeout)
    }

    /// Handles UNREGISTER. All earlier commands of the session have their responses.
    pub fn unregister(
        &mut self,
        now: Now,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
        db: Option<&RegistrationDb>,
        can_commit: bool,
    ) -> CommandReply {
        self.now = now;
        let Some((id, name)) = self.producer_and_name(session, topic, channel, db) else {
            return CommandReply::Now(Verdict::Unavailable);
        };
        self.overdue.touch(&id);
        let mut channels = None;
        self.account(session, |session| match &name {
            (topic, None) => channels = session.unregister_topic(topic),
            (topic, Some(channel)) => session.unregister_channel(topic, channel),
        });
        self.dequeue_unwanted(&id, &name);
        let mut withdrawn = Withdrawn::spoken(&name);
        if channel.is_none() {
            withdrawn.channels = channels.unwrap_or_default();
        }
        if let Some(producer) = self.producers.get_mut(&id)
            && std::mem::take(&mut producer.all_taken)
        {
            producer.start_review();
        }
        self.withdraw(session, &id, name, withdrawn, db, can_commit)
    }

    /// Handles PING: the nsqd is alive, and has registered all its topics and channels.
    pub fn ping(&mut self, now: Now, session: SessionId, can_commit: bool) -> CommandReply {
        self.now = now;
        let Some(heard) = self.sessions.get_mut(&session) else {
            return CommandReply::Now(Verdict::Done);
        };
        heard.heard = now.moment;
        heard.pinged = true;
        let id = heard.producer.clone();
        let Some(producer) = self.producers.get_mut(&id) else {
            return CommandReply::Now(Verdict::Done);
        };
        let mut changed = false;
        if producer.inherits_until.take().is_some() {
            producer.is_reconnecting = false;
            producer.start_review();
            changed = true;
        }
        if std::mem::take(&mut producer.all_taken) {
            producer.start_review();
            changed = true;
        }
        if !producer.taken.is_empty() {
            let wanted: Vec<Name> = producer
                .taken
                .iter()
                .filter(|(topic, channel)| heard.claims.contains(topic, channel.as_deref()))
                .cloned()
                .collect();
            for name in wanted {
                producer.taken.remove(&name);
                if let (_, None) = name {
                    // The topic's channels were removed with it.
                    producer.start_review();
                }
                producer.registered.insert(name);
                changed = true;
            }
            if producer.sessions.len() == 1 {
                // No other session can want the remaining names.
                producer.taken.clear();
            }
        }
        let reactivates = !producer.is_active;
        if changed || reactivates {
            self.overdue.touch(&id);
            self.wake(&id);
        }
        if !reactivates {
            return CommandReply::Now(Verdict::Done);
        }
        let timeout = self.commit_timeout(session, can_commit).min(REACTIVATED);
        self.wait_for(session, &id, Want::Active, timeout)
    }

    /// Ends a session. The reply resolves when its registrations are removed.
    pub fn close(&mut self, now: Now, session: SessionId, can_commit: bool) -> CommandReply {
        self.now = now;
        let Some(id) = self.remove(session) else {
            return CommandReply::Now(Verdict::Done);
        };
        let timeout = if can_commit { FAREWELL } else { Duration::ZERO };
        self.wait_for(session, &id, Want::Ended, timeout)
    }

    /// Returns the producer of a session and the name in its command, if the session is open.
    fn producer_and_name(
        &self,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
        db: Option<&RegistrationDb>,
    ) -> Option<(Arc<ProducerId>, Name)> {
        let id = self.sessions.get(&session)?.producer.clone();
        let shared = db.and_then(|db| db.shared_name(topic, channel));
        let name = shared.unwrap_or_else(|| (topic.into(), channel.map(Into::into)));
        Some((id, name))
    }

    /// Removes an unregistered name, with its channels, from the comparison queue unless another session wants it. A
    /// read-only member does not drain that queue, which would otherwise grow with every short-lived name.
    fn dequeue_unwanted(&mut self, id: &Arc<ProducerId>, name: &Name) {
        let Some(producer) = self.producers.get(id) else {
            return;
        };
        let (topic, channel) = name;
        let unwanted: Vec<Name> = producer
            .registered
            .range(name.clone()..)
            .take_while(|(queued_topic, queued_channel)| {
                queued_topic == topic && (channel.is_none() || queued_channel == channel)
            })
            .filter(|(topic, channel)| {
                !self
                    .sessions_of(id)
                    .any(|session| session.claims.contains(topic, channel.as_deref()))
            })
            .cloned()
            .collect();
        if let Some(producer) = self.producers.get_mut(id) {
            for name in &unwanted {
                producer.registered.remove(name);
            }
        }
    }

    fn withdraw(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        name: Name,
        withdrawn: Withdrawn,
        db: Option<&RegistrationDb>,
        can_commit: bool,
    ) -> CommandReply {
        let open = self.sessions.get(&session);
        let (topic, _) = &name;
        let topic_name = (topic.clone(), None);
        if open.is_some_and(|open| open.is_unconfirmed(&topic_name))
            && let Some(producer) = self.producers.get_mut(id)
        {
            producer.registered.insert(topic_name);
            self.wake(id);
        }
        // Another session may want the topic, but not all of its channels.
        if let Some(db) = db
            && can_commit
            && withdrawn.channels.is_empty()
            && !self.needs_release(id, &name, db)
        {
            let reply = self.wait_for_barrier(session, id, Want::Release(name), db);
            return reply.unwrap_or(CommandReply::Now(Verdict::Unavailable));
        }
        self.release(session, id, name, withdrawn, can_commit)
    }

    /// Closes a session on this member's initiative.
    pub(super) fn end(&mut self, session: SessionId, reason: CloseReason) {
        if self.remove(session).is_some() {
            self.effects.push(Effect::Close(session, reason));
        }
    }

    /// Forgets a session, and withdraws the names that only it wanted.
    pub(super) fn remove(&mut self, session: SessionId) -> Option<Arc<ProducerId>> {
        let closed = self.sessions.remove(&session)?;
        self.undecided_bytes -= closed.undecided_bytes();
        let id = closed.producer.clone();
        self.overdue.touch(&id);
        if let Some(producer) = self.producers.get_mut(&id) {
            producer.sessions.retain(|open| *open != session);
            producer.ended = self.now.clock;
            // Sessions are ordered by start.
            let newest = producer.sessions.last().copied();
            let newest_pinged = newest.and_then(|newest| Some(self.sessions.get(&newest)?.pinged));
            let comes_back = newest > Some(session) && newest_pinged == Some(false);
            if comes_back && producer.inherits_until.is_none() {
                producer.inherits_until = Some(self.now.moment + RECONNECTS);
                producer.is_reconnecting = true;
            }
            if producer.is_reconnecting && newest_pinged != Some(false) {
                producer.is_reconnecting = false;
                producer.inherits_until = None;
                producer.start_review();
            }
            producer.withdraw_all(closed.claims);
            if producer.has_much_to_compare() {
                producer.compare_all();
            }
            if producer.sessions.is_empty() {
                producer.registered.clear();
                producer.blocked.registered.clear();
                self.overdue.remove(&id);
            }
        }
        self.wake(&id);
        Some(id)
    }

    /// Closes a session if there are too many undecided changes. Returns whether the given session was closed.
    fn bound(&mut self, session: SessionId) -> bool {
        let bytes = self.sessions.get(&session).map(Session::undecided_bytes);
        if bytes.is_some_and(|bytes| bytes > self.settings.most_undecided) {
            self.end(session, CloseReason::TooMuchUndecided);
            return true;
        }
        if self.undecided_bytes <= self.settings.most_undecided_in_total {
            return false;
        }
        let Some((&most, _)) = self
            .sessions
            .iter()
            .max_by_key(|(_, session)| session.undecided_bytes())
        else {
            return false;
        };
        self.end(most, CloseReason::MostUndecided);
        most == session
    }

    /// Closes the longest silent session of a producer that has too many. The limit bounds the cost of comparing each
    /// name with all sessions.
    fn bound_sessions(&mut self, id: &Arc<ProducerId>) {
        let Some(producer) = self.producers.get(id) else {
            return;
        };
        if producer.sessions.len() <= MOST_SESSIONS {
            return;
        }
        let heard = |session: &SessionId| self.sessions.get(session).map(|session| session.heard);
        let longest = producer.sessions.iter().copied().min_by_key(heard);
        if let Some(session) = longest {
            self.end(session, CloseReason::TooManySessions);
        }
    }

    /// Changes a session, and updates the total of undecided bytes.
    pub(super) fn account(&mut self, session: SessionId, change: impl FnOnce(&mut Session)) {
        let Some(session) = self.sessions.get_mut(&session) else {
            return;
        };
        let before = session.undecided_bytes();
        change(session);
        self.undecided_bytes = self.undecided_bytes - before + session.undecided_bytes();
    }

    fn report_shared(&mut self, id: &Arc<ProducerId>) {
        let now = self.now.moment;
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let [.., other, newest] = producer.sessions.as_slice() else {
            return;
        };
        let logged = producer.shared_logged;
        if logged.is_some_and(|at| now.saturating_sub(at) < SHARED_AGAIN) {
            return;
        }
        let address = |session: &SessionId| {
            let session = self.sessions.get(session);
            session.map_or_else(String::new, |session| session.remote_address.clone())
        };
        let remote_addresses = [address(newest), address(other)];
        producer.shared_logged = Some(now);
        self.effects.push(Effect::Shared {
            producer: (**id).clone(),
            remote_addresses,
        });
    }
}
