//! Replies to waiting commands: when their change is decided, when a barrier has proven that the change is recorded
//! already, or when they time out.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{Name, RegistrationDb};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::budget::{Latency, Started};
use super::producer::{Fact, MOST_LISTED, Producer, Want, Withdrawn};
use super::{CloseReason, CommandReply, Effect, Now, SessionId, Ticket, Verdict};
use super::{Owner, Waiting};

impl Owner {
    /// Makes a command wait for its change, for at most `timeout`. Replies at once if the timeout is zero.
    pub(super) fn wait_for(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        want: Want,
        timeout: Duration,
    ) -> CommandReply {
        if timeout.is_zero() {
            self.mark_overdue(session, &want);
            return CommandReply::Now(want.verdict_if_uncommitted());
        }
        let ticket = self.ticket(session, id, want.clone(), None);
        if let Some(producer) = self.producers.get_mut(id) {
            producer.waiters.entry(want).or_default().push(ticket);
        }
        CommandReply::Wait(ticket, timeout)
    }

    /// Makes a command wait for a barrier, which proves that the command changes nothing. Returns `None` if the
    /// session's wait budget is exhausted.
    pub(super) fn wait_for_barrier(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        want: Want,
        db: &RegistrationDb,
    ) -> Option<CommandReply> {
        let timeout = self.timeout(session, &self.barrier_latency);
        if timeout.is_zero() {
            return None;
        }
        let ticket = self.ticket(session, id, want, Some(self.started(db)));
        Some(CommandReply::Confirm(ticket, timeout))
    }

    fn ticket(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        want: Want,
        barrier: Option<Started>,
    ) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let waiting = Waiting {
            session,
            producer: id.clone(),
            want,
            registers: self.registers,
            since: self.now.moment,
            barrier,
        };
        self.tickets.insert(ticket, waiting);
        ticket
    }

    pub(super) fn started(&self, db: &RegistrationDb) -> Started {
        Started {
            at: self.now.moment,
            applied_events: db.applied_events(),
        }
    }

    /// How long a command of the session may wait for a commit.
    pub(super) fn commit_timeout(&self, session: SessionId, can_commit: bool) -> Duration {
        if !can_commit {
            return Duration::ZERO;
        }
        self.timeout(session, &self.commit_latency)
    }

    fn timeout(&self, session: SessionId, latency: &Latency) -> Duration {
        self.sessions
            .get(&session)
            .map_or(Duration::ZERO, |session| {
                session
                    .budget
                    .timeout(self.now.moment, self.settings.patience, latency)
            })
    }

    /// Charges the wait of a command to its session.
    fn charge(&mut self, waiting: &Waiting) {
        let latency = match waiting.barrier {
            Some(_) => &self.barrier_latency,
            None => &self.commit_latency,
        };
        if let Some(session) = self.sessions.get_mut(&waiting.session) {
            session
                .budget
                .charge(waiting.since, self.now.moment, latency);
        }
    }

    /// Expires a command that was not decided in time. Returns its verdict.
    pub fn expire(&mut self, now: Now, ticket: Ticket) -> Verdict {
        self.now = now;
        let Some(waiting) = self.tickets.remove(&ticket) else {
            return Verdict::Unavailable;
        };
        if now.moment.saturating_sub(waiting.since) >= self.settings.patience {
            match waiting.barrier {
                Some(_) => self.barrier_latency.record_timeout(self.settings.patience),
                None => self.commit_latency.record_timeout(self.settings.patience),
            }
        }
        self.charge(&waiting);
        self.mark_overdue(waiting.session, &waiting.want);
        let Some(producer) = self.producers.get_mut(&waiting.producer) else {
            return waiting.want.verdict_if_uncommitted();
        };
        if let Some(others) = producer.waiters.get_mut(&waiting.want) {
            others.retain(|other| *other != ticket);
            if others.is_empty() {
                producer.waiters.remove(&waiting.want);
            }
        }
        if let Want::Claim(name) = &waiting.want
            && self.sessions.contains_key(&waiting.session)
        {
            producer.registered.insert(name.clone());
            self.wake(&waiting.producer);
        }
        waiting.want.verdict_if_uncommitted()
    }

    pub(super) fn answer(&mut self, ticket: Ticket, verdict: Verdict) {
        let Some(waiting) = self.tickets.remove(&ticket) else {
            return;
        };
        self.charge(&waiting);
        self.effects.push(Effect::Answer(ticket, verdict));
    }

    /// Replies to the commands that wait for a committed change, except REGISTERs after this number.
    pub(super) fn answer_decided(&mut self, fact: &Fact, registers: u64) {
        let Some(producer) = self.producers.get_mut(fact.producer()) else {
            return;
        };
        let mut tickets = Vec::new();
        let mut take = |want: &Want| tickets.extend(producer.waiters.remove(want));
        match fact {
            Fact::Attached(_) => take(&Want::Attached),
            Fact::Detached(_) | Fact::Vacated(_) => take(&Want::Ended),
            Fact::Active(..) => take(&Want::Active),
            Fact::Claimed(_, name) => take(&Want::Claim(name.clone())),
            Fact::Released(_, name) => take(&Want::Release(name.clone())),
        }
        let mut later = Vec::new();
        for ticket in tickets.into_iter().flatten() {
            let waiting = self.tickets.get(&ticket);
            let is_claim = matches!(fact, Fact::Claimed(..));
            if waiting.is_some_and(|waiting| is_claim && waiting.registers > registers) {
                later.push(ticket);
            } else {
                self.answer(ticket, Verdict::Done);
            }
        }
        if let Fact::Claimed(id, name) = fact
            && !later.is_empty()
            && let Some(producer) = self.producers.get_mut(id)
        {
            let waiters = producer.waiters.entry(Want::Claim(name.clone()));
            waiters.or_default().extend(later);
        }
    }

    /// Replies to closing sessions once their claims are removed.
    pub(super) fn resolve_ended(&mut self, id: &Arc<ProducerId>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        if !producer.has_withdrawn_all() {
            return;
        }
        if producer.sessions.is_empty() && producer.inherits_until.is_none() {
            // The commit of the `Detach` completes the wait.
            return;
        }
        let waiting = producer.waiters.remove(&Want::Ended);
        for ticket in waiting.into_iter().flatten() {
            self.answer(ticket, Verdict::Done);
        }
    }

    pub(super) fn forget_if_idle(&mut self, id: &Arc<ProducerId>) {
        self.resolve_ended(id);
        if self.producers.get(id).is_some_and(Producer::is_idle) {
            self.producers.remove(id);
        }
    }

    /// Continues a command after the barrier of its [`CommandReply::Confirm`].
    pub fn confirm(&mut self, now: Now, ticket: Ticket, db: &RegistrationDb) -> CommandReply {
        self.now = now;
        let Some(waiting) = self.tickets.remove(&ticket) else {
            return CommandReply::Now(Verdict::Unavailable);
        };
        if let Some(started) = waiting.barrier {
            self.barrier_latency
                .record(started, now.moment, db.applied_events());
        }
        self.charge(&waiting);
        let Waiting {
            session,
            producer: id,
            want,
            registers,
            ..
        } = waiting;
        match want {
            Want::Claim(name) => {
                if self.is_settled(&id, &name, db) {
                    self.proven(&id, name, registers);
                    return CommandReply::Now(Verdict::Done);
                }
                if let Some(producer) = self.producers.get_mut(&id) {
                    producer.registered.insert(name.clone());
                }
                self.wake(&id);
                let timeout = self.commit_timeout(session, true);
                self.wait_for(session, &id, Want::Claim(name), timeout)
            }
            Want::Release(name) if self.needs_release(&id, &name, db) => {
                let withdrawn = Withdrawn::spoken(&name);
                self.release(session, &id, name, withdrawn, true)
            }
            Want::Release(_) | Want::Attached | Want::Active | Want::Ended => {
                CommandReply::Now(Verdict::Done)
            }
        }
    }

    /// Whether the claim is recorded, and no change of it or of its attachment is undecided.
    pub(super) fn is_settled(
        &self,
        id: &Arc<ProducerId>,
        name: &Name,
        db: &RegistrationDb,
    ) -> bool {
        let (Some(me), Some(producer)) = (self.me, self.producers.get(id)) else {
            return false;
        };
        let is_current = || {
            let attached = db.recorded(me.member, id);
            attached.is_some_and(|known| known.incarnation == me.incarnation && !known.vacant)
        };
        let (topic, channel) = name;
        !producer.undecided.attachment
            && db.is_recorded(me.member, id, topic, channel.as_deref())
            && !producer.undecided.has(name)
            && is_current()
    }

    /// Whether an UNREGISTER may change something.
    pub(super) fn needs_release(
        &self,
        id: &Arc<ProducerId>,
        name: &Name,
        db: &RegistrationDb,
    ) -> bool {
        let (topic, channel) = name;
        let channel = channel.as_deref();
        let (Some(producer), Some(me)) = (self.producers.get(id), self.me) else {
            return true;
        };
        let is_wanted = producer.sessions.iter().any(|session| {
            self.sessions
                .get(session)
                .is_some_and(|session| session.claims.contains(topic, channel))
        });
        let is_open = producer.undecided.attachment
            || match channel {
                // An undecided claim of a channel includes the topic.
                None => producer.undecided.has_below(topic),
                Some(_) => producer.undecided.has(name),
            };
        !is_wanted
            && (is_open
                || db.is_recorded(me.member, id, topic, channel)
                || db.release_matters(me.member, id, topic, channel))
    }

    pub(super) fn release(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        name: Name,
        withdrawn: Withdrawn,
        can_commit: bool,
    ) -> CommandReply {
        if let Some(producer) = self.producers.get_mut(id) {
            producer.withdrawn.push_back(withdrawn);
            if producer.withdrawn.len() > MOST_LISTED {
                self.end(session, CloseReason::TooMuchUndecided);
                return CommandReply::Now(Verdict::Unavailable);
            }
        }
        self.wake(id);
        let timeout = self.commit_timeout(session, can_commit);
        self.wait_for(session, id, Want::Release(name), timeout)
    }

    /// Confirms the REGISTERs of a name up to this number.
    pub(super) fn proven(&mut self, id: &Arc<ProducerId>, name: Name, registers: u64) {
        let sessions = self
            .producers
            .get(id)
            .map(|producer| producer.sessions.clone());
        for session in sessions.into_iter().flatten() {
            self.account(session, |session| session.confirm(&name, registers));
        }
        self.register_unconfirmed(id, name);
    }

    /// Queues a name for comparison while a REGISTER of it is unconfirmed.
    pub(super) fn register_unconfirmed(&mut self, id: &Arc<ProducerId>, name: Name) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let is_unconfirmed = producer
            .sessions
            .iter()
            .filter_map(|session| self.sessions.get(session))
            .any(|session| session.is_unconfirmed(&name));
        if is_unconfirmed {
            producer.registered.insert(name);
            self.wake(id);
        }
    }
}
