//! Replies to waiting commands: when their change is decided, when a barrier has proven that the change is recorded
//! already, or when they time out.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::budget::{LatencyTracker, SampleStart};
use super::producer::{MAX_QUEUED_NAMES, ProducerState, ProposedChange, WaitCondition, Withdrawal};
use super::{CloseReason, CommandReply, Effect, Now, SessionId, Ticket, Verdict};
use super::{Owner, WaitingCommand};

/// How long a command may wait behind the changes of other sessions. The rest of nsqd's second is for the time that the
/// command and its response spend in the queues of a busy member.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(800);

impl Owner {
    /// Makes a command wait for its change, for at most `timeout`. Replies at once if the timeout is zero.
    pub(super) fn wait_for(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        timeout: Duration,
    ) -> CommandReply {
        if timeout.is_zero() {
            self.mark_overdue(session, id, &condition);
            return CommandReply::Now(condition.verdict_if_uncommitted());
        }
        let ticket = self.issue_ticket(session, id, condition.clone(), None);
        if let Some(producer) = self.producers.get_mut(id) {
            producer.waiters.entry(condition).or_default().push(ticket);
        }
        CommandReply::Wait(ticket, timeout)
    }

    /// Makes a command wait for a barrier, which proves that the command changes nothing. Returns `None` if the
    /// session's wait budget is exhausted.
    pub(super) fn wait_for_barrier(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        db: &RegistrationDb,
    ) -> Option<CommandReply> {
        let timeout = self.wait_timeout(session, &self.barrier_latency);
        if timeout.is_zero() {
            return None;
        }
        let ticket = self.issue_ticket(session, id, condition, Some(self.start_sample(db)));
        Some(CommandReply::WaitForBarrier(ticket, timeout))
    }

    fn issue_ticket(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        barrier: Option<SampleStart>,
    ) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let waiting = WaitingCommand {
            session,
            producer: id.clone(),
            condition,
            last_register: self.last_register,
            started_at: self.now.monotonic,
            barrier,
        };
        self.waiting_commands.insert(ticket, waiting);
        ticket
    }

    pub(super) fn start_sample(&self, db: &RegistrationDb) -> SampleStart {
        SampleStart {
            at: self.now.monotonic,
            applied_events: db.applied_events(),
        }
    }

    /// How long a command of the session may wait for a commit.
    pub(super) fn commit_timeout(&self, session: SessionId, can_commit: bool) -> Duration {
        if !can_commit {
            return Duration::ZERO;
        }
        self.wait_timeout(session, &self.commit_latency)
    }

    fn wait_timeout(&self, session: SessionId, latency: &LatencyTracker) -> Duration {
        self.sessions
            .get(&session)
            .map_or(Duration::ZERO, |session| {
                session
                    .budget
                    .timeout(self.now.monotonic, self.settings.commit_timeout, latency)
            })
    }

    /// Charges the wait of a command to its session.
    fn charge_wait(&mut self, waiting: &WaitingCommand) {
        let latency = match waiting.barrier {
            Some(_) => &self.barrier_latency,
            None => &self.commit_latency,
        };
        let Some(session) = self.sessions.get_mut(&waiting.session) else {
            return;
        };
        let (since, now) = (waiting.started_at, self.now.monotonic);
        session.budget.charge(since, now, latency);
        if let WaitCondition::Claim(name) = &waiting.condition
            && !session.has_pinged
            && session.start.record_wait(name, now.saturating_sub(since))
            && !self.settings.fast_nsqd_start
        {
            let producer = (*waiting.producer).clone();
            self.effects.push(Effect::SlowStart(producer));
        }
    }

    /// Returns how much longer a command should wait after its timeout, because it is only behind the changes of other
    /// sessions. Rejecting it would not relieve the cluster.
    pub fn extension(&self, now: Now, ticket: Ticket) -> Option<Duration> {
        let waiting = self.waiting_commands.get(&ticket)?;
        let waited = now.monotonic.saturating_sub(waiting.started_at);
        let may_wait = (self.settings.commit_timeout..BACKLOG_TIMEOUT).contains(&waited);
        (may_wait && self.is_behind_backlog(waiting))
            .then(|| BACKLOG_TIMEOUT.saturating_sub(waited))
    }

    /// Whether this member's batches were committed while the command waited, as fast as their size allows.
    fn is_behind_backlog(&self, waiting: &WaitingCommand) -> bool {
        self.is_busy() && self.last_commit_at > waiting.started_at && self.commit_latency.is_fast()
    }

    /// Expires a command that was not decided in time. Returns its verdict.
    pub fn expire(&mut self, now: Now, ticket: Ticket) -> Verdict {
        self.now = now;
        let Some(waiting) = self.waiting_commands.remove(&ticket) else {
            return Verdict::Unavailable;
        };
        let waited = now.monotonic.saturating_sub(waiting.started_at);
        if waited >= self.settings.commit_timeout && !self.is_behind_backlog(&waiting) {
            let latency = match waiting.barrier {
                Some(_) => &mut self.barrier_latency,
                None => &mut self.commit_latency,
            };
            latency.record_timeout(self.settings.commit_timeout);
        }
        self.charge_wait(&waiting);
        self.mark_overdue(waiting.session, &waiting.producer, &waiting.condition);
        let Some(producer) = self.producers.get_mut(&waiting.producer) else {
            return waiting.condition.verdict_if_uncommitted();
        };
        if let Some(others) = producer.waiters.get_mut(&waiting.condition) {
            others.retain(|other| *other != ticket);
            if others.is_empty() {
                producer.waiters.remove(&waiting.condition);
            }
        }
        if let WaitCondition::Claim(name) = &waiting.condition
            && self.sessions.contains_key(&waiting.session)
        {
            producer.registered.insert(name.clone());
            self.enqueue(&waiting.producer);
        }
        waiting.condition.verdict_if_uncommitted()
    }

    pub(super) fn reply(&mut self, ticket: Ticket, verdict: Verdict) {
        let Some(waiting) = self.waiting_commands.remove(&ticket) else {
            return;
        };
        self.charge_wait(&waiting);
        self.effects.push(Effect::Reply(ticket, verdict));
    }

    /// Replies to the commands that wait for a committed change, except REGISTERs after this number.
    pub(super) fn reply_to_committed(&mut self, change: &ProposedChange, last_register: u64) {
        let Some(producer) = self.producers.get_mut(change.producer()) else {
            return;
        };
        let mut tickets = Vec::new();
        let mut take =
            |condition: &WaitCondition| tickets.extend(producer.waiters.remove(condition));
        match change {
            ProposedChange::Attached(_) => take(&WaitCondition::Attached),
            ProposedChange::Detached(_) | ProposedChange::Vacated(_) => {
                take(&WaitCondition::SessionEnded);
            }
            ProposedChange::Active(..) => take(&WaitCondition::Active),
            ProposedChange::Claimed(_, name) => take(&WaitCondition::Claim(name.clone())),
            ProposedChange::Released(_, name) => take(&WaitCondition::Release(name.clone())),
        }
        let mut later = Vec::new();
        for ticket in tickets.into_iter().flatten() {
            let waiting = self.waiting_commands.get(&ticket);
            let is_claim = matches!(change, ProposedChange::Claimed(..));
            if waiting.is_some_and(|waiting| is_claim && waiting.last_register > last_register) {
                later.push(ticket);
            } else {
                self.reply(ticket, Verdict::Done);
            }
        }
        if let ProposedChange::Claimed(id, name) = change
            && !later.is_empty()
            && let Some(producer) = self.producers.get_mut(id)
        {
            let waiters = producer.waiters.entry(WaitCondition::Claim(name.clone()));
            waiters.or_default().extend(later);
        }
    }

    /// Replies to closing sessions once their claims are removed.
    pub(super) fn reply_to_closing_sessions(&mut self, id: &Arc<ProducerId>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        if !producer.has_withdrawn_all() {
            return;
        }
        if producer.sessions.is_empty() && producer.keep_claims_until.is_none() {
            // The commit of the `Detach` completes the wait.
            return;
        }
        let waiting = producer.waiters.remove(&WaitCondition::SessionEnded);
        for ticket in waiting.into_iter().flatten() {
            self.reply(ticket, Verdict::Done);
        }
    }

    pub(super) fn drop_if_idle(&mut self, id: &Arc<ProducerId>) {
        self.reply_to_closing_sessions(id);
        if self.producers.get(id).is_some_and(ProducerState::is_idle) {
            self.producers.remove(id);
            if !self.outage.closed_sessions.contains_key(id) {
                self.outage.overdue.remove(id);
            }
        }
    }

    /// Continues a command after the barrier of its [`CommandReply::WaitForBarrier`].
    pub fn confirm(&mut self, now: Now, ticket: Ticket, db: &RegistrationDb) -> CommandReply {
        self.now = now;
        let Some(waiting) = self.waiting_commands.remove(&ticket) else {
            return CommandReply::Now(Verdict::Unavailable);
        };
        if let Some(started) = waiting.barrier {
            self.barrier_latency
                .record(started, now.monotonic, db.applied_events());
        }
        self.charge_wait(&waiting);
        let WaitingCommand {
            session,
            producer: id,
            condition,
            last_register,
            ..
        } = waiting;
        match condition {
            WaitCondition::Claim(name) => {
                if self.is_claim_settled(&id, &name, db) {
                    self.confirm_registers(&id, name, last_register);
                    return CommandReply::Now(Verdict::Done);
                }
                self.enqueue_registered(&id, name.clone());
                let timeout = self.commit_timeout(session, true);
                self.wait_for(session, &id, WaitCondition::Claim(name), timeout)
            }
            WaitCondition::Release(name) if self.needs_release(&id, &name, db) => {
                let withdrawn = Withdrawal::explicit(&name);
                self.queue_release(session, &id, name, withdrawn, true)
            }
            WaitCondition::Release(_)
            | WaitCondition::Attached
            | WaitCondition::Active
            | WaitCondition::SessionEnded => CommandReply::Now(Verdict::Done),
        }
    }

    /// Whether the claim is recorded, and no change of it or of its attachment is undecided.
    pub(super) fn is_claim_settled(
        &self,
        id: &Arc<ProducerId>,
        name: &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        let (Some(local), Some(producer)) = (self.local, self.producers.get(id)) else {
            return false;
        };
        let is_current = || {
            let attached = db.recorded_attachment(local.member, id);
            attached.is_some_and(|known| known.incarnation == local.incarnation && !known.vacant)
        };
        let (topic, channel) = name;
        !producer.undecided.attachment
            && db.is_claim_recorded(local.member, id, topic, channel.as_deref())
            && !producer.undecided.contains(name)
            && is_current()
    }

    /// Whether an UNREGISTER may change something.
    pub(super) fn needs_release(
        &self,
        id: &Arc<ProducerId>,
        name: &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        let (topic, channel) = name;
        let channel = channel.as_deref();
        let (Some(producer), Some(local)) = (self.producers.get(id), self.local) else {
            return true;
        };
        let is_undecided = producer.undecided.attachment || producer.undecided.affects(name);
        !self.is_wanted(id, topic, channel)
            && (is_undecided
                || db.is_claim_recorded(local.member, id, topic, channel)
                || db.release_has_effect(local.member, id, topic, channel))
    }

    pub(super) fn queue_release(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        name: SharedRegistrationKey,
        withdrawn: Withdrawal,
        can_commit: bool,
    ) -> CommandReply {
        if let Some(producer) = self.producers.get_mut(id) {
            // Without a quorum, the queue would otherwise grow with each repetition.
            let (_, channel) = &name;
            let has_other_names = channel.is_none() && !withdrawn.channels.is_empty();
            if producer.unregistered.insert(name.clone()) || has_other_names {
                producer.withdrawn.push_back(withdrawn);
            }
            if producer.withdrawn.len() > MAX_QUEUED_NAMES {
                self.force_close(session, CloseReason::SessionUndecidedLimit);
                return CommandReply::Now(Verdict::Unavailable);
            }
        }
        self.enqueue(id);
        let timeout = self.commit_timeout(session, can_commit);
        if timeout.is_zero() {
            self.count_unregistered(id);
            self.enforce_undecided_limits(session);
        }
        self.wait_for(session, id, WaitCondition::Release(name), timeout)
    }

    /// Counts the queued UNREGISTERs of a producer as undecided changes of its newest session.
    pub(super) fn count_unregistered(&mut self, id: &ProducerId) {
        let Some(producer) = self.producers.get(id) else {
            return;
        };
        let mut queued = producer.unregistered.len();
        for session in producer.sessions.clone().into_iter().rev() {
            let queued = std::mem::take(&mut queued);
            self.update_session(session, |session| session.queued_unregisters = queued);
        }
    }

    /// Confirms the REGISTERs of a name up to this number.
    pub(super) fn confirm_registers(
        &mut self,
        id: &Arc<ProducerId>,
        name: SharedRegistrationKey,
        last_register: u64,
    ) {
        for session in self.session_ids(id) {
            self.update_session(session, |session| session.confirm(&name, last_register));
        }
        self.requeue_if_unconfirmed(id, name);
    }

    /// Queues a name for comparison while a REGISTER of it is unconfirmed.
    pub(super) fn requeue_if_unconfirmed(
        &mut self,
        id: &Arc<ProducerId>,
        name: SharedRegistrationKey,
    ) {
        if self.sessions_of(id).any(|open| open.is_unconfirmed(&name)) {
            self.enqueue_registered(id, name);
        }
    }
}
