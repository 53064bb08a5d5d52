//! Answers the commands that wait: when their change is decided, when a barrier has proven that it is
//! recorded already, or when they are overdue.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{Name, RegistrationDb};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::producer::{Fact, MOST_LISTED, Producer, Want, Withdrawn};
use super::{CloseReason, CommandReply, Effect, Now, SessionId, Ticket, Verdict};
use super::{Owner, Waiting};

impl Owner {
    /// Makes a command of an open session wait for its change.
    pub(super) fn wait(
        &mut self,
        session: SessionId,
        want: Want,
        can_commit: bool,
        patience: Duration,
    ) -> CommandReply {
        let id = self
            .sessions
            .get(&session)
            .map(|session| session.producer.clone());
        match id {
            Some(id) => self.wait_for(session, &id, want, can_commit, patience),
            None => CommandReply::Now(Verdict::Unavailable),
        }
    }

    /// Makes a command wait for its change. Answers it at once if nothing can be committed now.
    pub(super) fn wait_for(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        want: Want,
        can_commit: bool,
        patience: Duration,
    ) -> CommandReply {
        if !can_commit {
            let in_any_case = matches!(want, Want::Attached | Want::Active | Want::Ended);
            if !in_any_case {
                self.note_late(session);
            }
            return CommandReply::Now(match in_any_case {
                true => Verdict::Done,
                false => Verdict::Unavailable,
            });
        }
        let ticket = self.ticket(session, id, want.clone());
        if let Some(producer) = self.producers.get_mut(id) {
            producer.waiters.entry(want).or_default().push(ticket);
        }
        CommandReply::Wait(ticket, patience)
    }

    pub(super) fn ticket(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        want: Want,
    ) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let waiting = Waiting {
            session,
            producer: id.clone(),
            want,
            registers: self.registers,
        };
        self.tickets.insert(ticket, waiting);
        ticket
    }

    /// How long a command of the session may wait: less while an earlier one is overdue.
    pub(super) fn patience(&self, session: SessionId) -> Duration {
        let late = self.sessions.get(&session).and_then(|session| session.late);
        // A batch was committed since, so commands are likely to succeed again.
        match late == Some(self.committed) {
            true => self.settings.patience_when_late,
            false => self.settings.patience,
        }
    }

    /// Expires a command that was not decided in time. Returns its answer.
    pub fn expire(&mut self, ticket: Ticket) -> Verdict {
        let Some(waiting) = self.tickets.remove(&ticket) else {
            return Verdict::Unavailable;
        };
        if let Some(producer) = self.producers.get_mut(&waiting.producer)
            && let Some(others) = producer.waiters.get_mut(&waiting.want)
        {
            others.retain(|other| *other != ticket);
            if others.is_empty() {
                producer.waiters.remove(&waiting.want);
            }
        }
        match waiting.want {
            Want::Claim(name) => {
                if self.note_late(waiting.session) {
                    if let Some(producer) = self.producers.get_mut(&waiting.producer) {
                        producer.registered.insert(name);
                    }
                    self.wake(&waiting.producer);
                }
                Verdict::Unavailable
            }
            Want::Release(_) => {
                self.note_late(waiting.session);
                Verdict::Unavailable
            }
            // These succeed in any case.
            Want::Attached | Want::Active | Want::Ended => Verdict::Done,
        }
    }

    /// Notes that a command of the session is answered `E_UNAVAILABLE`. Returns whether the session
    /// is open.
    fn note_late(&mut self, session: SessionId) -> bool {
        let committed = self.committed;
        let session = self.sessions.get_mut(&session);
        session
            .map(|session| session.late = Some(committed))
            .is_some()
    }

    pub(super) fn answer(&mut self, ticket: Ticket, verdict: Verdict) {
        let Some(waiting) = self.tickets.remove(&ticket) else {
            return;
        };
        if let Some(session) = self.sessions.get_mut(&waiting.session) {
            session.late = None;
        }
        self.effects.push(Effect::Answer(ticket, verdict));
    }

    /// Answers the commands that wait for a committed change, except REGISTERs after this number.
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
            match waiting.is_some_and(|waiting| is_claim && waiting.registers > registers) {
                true => later.push(ticket),
                false => self.answer(ticket, Verdict::Done),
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

    /// Answers closing sessions once their claims are removed.
    pub(super) fn resolve_ended(&mut self, id: &Arc<ProducerId>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        if !producer.has_withdrawn_all() {
            return;
        }
        if producer.sessions.is_empty() && producer.inherits_until.is_none() {
            // The detach will answer it.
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
        let Waiting {
            session,
            producer: id,
            want,
            registers,
        } = waiting;
        match want {
            Want::Claim(name) => {
                if self.is_settled(&id, &name, Some(db)) {
                    self.proven(&id, name, registers);
                    self.note_in_time(session);
                    return CommandReply::Now(Verdict::Done);
                }
                if let Some(producer) = self.producers.get_mut(&id) {
                    producer.registered.insert(name.clone());
                }
                self.wake(&id);
                let patience = self.patience(session);
                self.wait_for(session, &id, Want::Claim(name), true, patience)
            }
            Want::Release(name) => match self.needs_release(&id, &name, Some(db)) {
                true => {
                    let withdrawn = Withdrawn::spoken(&name);
                    self.release(session, &id, name, withdrawn, true)
                }
                false => {
                    self.note_in_time(session);
                    CommandReply::Now(Verdict::Done)
                }
            },
            Want::Attached | Want::Active | Want::Ended => CommandReply::Now(Verdict::Done),
        }
    }

    fn note_in_time(&mut self, session: SessionId) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.late = None;
        }
    }

    /// Whether the claim is recorded, and no change of it or of its attachment is undecided.
    pub(super) fn is_settled(
        &self,
        id: &Arc<ProducerId>,
        name: &Name,
        db: Option<&RegistrationDb>,
    ) -> bool {
        let (Some(me), Some(db), Some(producer)) = (self.me, db, self.producers.get(id)) else {
            return false;
        };
        let is_current = || {
            let attached = db.recorded(me.member, id);
            attached.is_some_and(|known| known.incarnation == me.incarnation && !known.vacant)
        };
        !producer.undecided.attachment
            && db.is_recorded(me.member, id, &name.0, name.1.as_deref())
            && !producer.undecided.has(name)
            && is_current()
    }

    /// Whether an UNREGISTER may change something.
    pub(super) fn needs_release(
        &self,
        id: &Arc<ProducerId>,
        name: &Name,
        db: Option<&RegistrationDb>,
    ) -> bool {
        let (topic, channel) = (&name.0, name.1.as_deref());
        let (Some(producer), Some((me, db))) = (self.producers.get(id), self.me.zip(db)) else {
            return true;
        };
        let is_wanted = producer.sessions.iter().any(|session| {
            let session = self.sessions.get(session);
            session.is_some_and(|session| session.claims.contains(topic, channel))
        });
        let is_open = match &name.1 {
            // An undecided claim of a channel includes the topic.
            None => producer.undecided.has_below(&name.0),
            Some(_) => producer.undecided.has(name),
        };
        let is_open = is_open || producer.undecided.attachment;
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
        let patience = self.patience(session);
        self.wait_for(session, id, Want::Release(name), can_commit, patience)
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
        let mut sessions = producer.sessions.iter();
        let is_unconfirmed = sessions.any(|session| {
            let session = self.sessions.get(session);
            session.is_some_and(|session| session.is_unconfirmed(&name))
        });
        if is_unconfirmed {
            producer.registered.insert(name);
            self.wake(id);
        }
    }
}
