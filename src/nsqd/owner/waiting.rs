//! Replies to waiting commands: when their change is decided, when a barrier has proven that the change is recorded
//! already, or when they time out. PURE.
//!
//! `policy` decides how long a command waits, with the help of `budget` and `start`. `wait_share` reports the nsqds that
//! wait too much.

pub(super) mod budget;
pub(super) mod policy;
mod start;
mod wait_share;

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::ProducerId;
use raftlookupd_raft::storage::sorted_hash_map::SortedHashMap;

use super::producer::name_queue::Withdrawal;
use super::producer::{ProposedChange, WaitCondition};
use super::{CommandReply, Effect, MonotonicTime, Now, Owner, SessionId, Ticket, Verdict};
use crate::config::NsqdAck;
use budget::{LatencyTracker, SampleStart, WaitBudget};
use policy::{BACKLOG_TIMEOUT, CommandFacts, Wait};
use start::StartProgress;
use wait_share::WaitShare;

/// The commands that wait for their responses, and how long earlier ones have waited.
#[derive(Debug, Default)]
pub(super) struct WaitingCommands {
    commands: BTreeMap<Ticket, WaitingCommand>,
    last_ticket: u64,
    /// Has an entry for each open session.
    sessions: SortedHashMap<SessionId, SessionWaits>,
    commit_latency: LatencyTracker,
    barrier_latency: LatencyTracker,
}

#[derive(Debug)]
struct SessionWaits {
    budget: WaitBudget,
    start: StartProgress,
    share: WaitShare,
}

#[derive(Debug)]
struct WaitingCommand {
    session: SessionId,
    producer: Arc<ProducerId>,
    condition: WaitCondition,
    /// The last REGISTER before this command.
    last_register: u64,
    started_at: MonotonicTime,
    /// Set if the command waits only for a barrier.
    barrier: Option<SampleStart>,
}

impl WaitingCommands {
    pub(super) fn add_session(&mut self, session: SessionId, now: MonotonicTime) {
        let waits = SessionWaits {
            budget: WaitBudget::new(now),
            start: StartProgress::default(),
            share: WaitShare::default(),
        };
        self.sessions.insert(session, waits);
    }

    /// The session's commands keep waiting, because the caller still holds their tickets.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.sessions.remove(&session);
    }

    /// Forgets all sessions and their commands.
    pub(super) fn clear(&mut self) {
        self.commands.clear();
        self.sessions.clear();
    }

    pub(super) fn record_commit(
        &mut self,
        started: SampleStart,
        committed_at: MonotonicTime,
        db: &RegistrationDb,
    ) {
        self.commit_latency
            .record(started, committed_at, db.applied_events());
        if self.commit_latency.is_fast() {
            // A commit includes the round trip that a barrier needs.
            self.barrier_latency = LatencyTracker::default();
        }
    }
}

impl Owner {
    /// Makes a command wait as [`decide_wait`](Self::decide_wait) has decided.
    pub(super) fn begin_wait(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        wait: Wait,
        db: Option<&RegistrationDb>,
    ) -> CommandReply {
        match wait {
            Wait::Refused => {
                self.mark_pending(session, id, &condition);
                CommandReply::Now(condition.verdict_if_uncommitted())
            }
            Wait::Receipt { is_throttled } => {
                let receipt = self.queue_receipt(session, id, condition, db);
                match receipt.filter(|_| is_throttled) {
                    Some(receipt) => CommandReply::Throttle(receipt, BACKLOG_TIMEOUT),
                    None => CommandReply::Now(Verdict::Done),
                }
            }
            Wait::Deferred => {
                self.mark_pending(session, id, &condition);
                CommandReply::Now(Verdict::Deferred)
            }
            Wait::Barrier(timeout) => {
                let started = db.map(|db| self.start_sample(db));
                let ticket = self.issue_ticket(session, id, condition, started);
                CommandReply::WaitForBarrier(ticket, timeout)
            }
            Wait::Commit(timeout) => {
                let ticket = self.issue_ticket(session, id, condition.clone(), None);
                if let Some(producer) = self.producers.get_mut(id) {
                    producer.waiters.entry(condition).or_default().push(ticket);
                }
                CommandReply::Wait(ticket, timeout)
            }
        }
    }

    /// Makes a command wait for a change that the reconciler will propose.
    pub(super) fn wait_for_commit(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        can_commit: bool,
    ) -> CommandReply {
        let wait = self.decide_wait(
            session,
            &condition,
            CommandFacts::needing_commit(can_commit),
        );
        self.begin_wait(session, id, condition, wait, None)
    }

    fn issue_ticket(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        barrier: Option<SampleStart>,
    ) -> Ticket {
        self.waiting.last_ticket += 1;
        let ticket = Ticket(self.waiting.last_ticket);
        let waiting = WaitingCommand {
            session,
            producer: id.clone(),
            condition,
            last_register: self.sessions.last_register(),
            started_at: self.now.monotonic,
            barrier,
        };
        self.waiting.commands.insert(ticket, waiting);
        ticket
    }

    pub(super) fn start_sample(&self, db: &RegistrationDb) -> SampleStart {
        SampleStart {
            at: self.now.monotonic,
            applied_events: db.applied_events(),
        }
    }

    /// Charges the wait of a command to its session.
    fn charge_wait(&mut self, waiting: &WaitingCommand) {
        let is_starting = self.is_starting(waiting.session);
        let latency = match waiting.barrier {
            Some(_) => &self.waiting.barrier_latency,
            None => &self.waiting.commit_latency,
        };
        let Some(waits) = self.waiting.sessions.get_mut(&waiting.session) else {
            return;
        };
        let (since, now) = (waiting.started_at, self.now.monotonic);
        waits.budget.charge(since, now, latency);
        if let WaitCondition::Claim(name) = &waiting.condition
            && is_starting
        {
            waits.start.record_wait(name, now.saturating_sub(since));
        }
        // A command that times out shows an outage, which has warnings of its own.
        if now.saturating_sub(since) < self.settings.commit_timeout {
            waits.share.record(since, now);
        }
    }

    /// Expires a command that was not decided in time. Returns its verdict.
    pub fn expire(&mut self, now: Now, ticket: Ticket) -> Verdict {
        self.now = now;
        let Some(waiting) = self.waiting.commands.remove(&ticket) else {
            return Verdict::Unavailable;
        };
        let waited = now.monotonic.saturating_sub(waiting.started_at);
        if waited >= self.settings.commit_timeout && !self.is_behind_backlog(waiting.started_at) {
            let latency = match waiting.barrier {
                Some(_) => &mut self.waiting.barrier_latency,
                None => &mut self.waiting.commit_latency,
            };
            latency.record_timeout(self.settings.commit_timeout);
        }
        // After the timeout is recorded, because only a wait in a slow cluster is charged.
        self.charge_wait(&waiting);
        self.mark_pending(waiting.session, &waiting.producer, &waiting.condition);
        let Some(producer) = self.producers.get_mut(&waiting.producer) else {
            return waiting.condition.verdict_if_uncommitted();
        };
        producer.remove_waiter(&waiting.condition, ticket);
        if let WaitCondition::Claim(name) = &waiting.condition
            && self.sessions.get(&waiting.session).is_some()
        {
            producer.names.push_registered(name.clone());
            self.enqueue(&waiting.producer);
        }
        waiting.condition.verdict_if_uncommitted()
    }

    pub(super) fn reply(&mut self, ticket: Ticket, verdict: Verdict) {
        let Some(waiting) = self.waiting.commands.remove(&ticket) else {
            return;
        };
        self.charge_wait(&waiting);
        self.effects.push(Effect::Reply(ticket, verdict));
    }

    /// Makes a command that still waits continue with a barrier.
    pub(super) fn request_barrier(&mut self, ticket: Ticket) {
        if self.waiting.commands.contains_key(&ticket) {
            self.effects
                .push(Effect::Reply(ticket, Verdict::NeedsBarrier));
        }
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
            let waiting = self.waiting.commands.get(&ticket);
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
        if producer.lifecycle.has_ended() {
            // The commit of the `Detach` completes the wait.
            return;
        }
        let waiting = producer.waiters.remove(&WaitCondition::SessionEnded);
        for ticket in waiting.into_iter().flatten() {
            self.reply(ticket, Verdict::Done);
        }
    }

    /// Continues a command after the barrier of its [`CommandReply::WaitForBarrier`].
    pub fn confirm(&mut self, now: Now, ticket: Ticket, db: &RegistrationDb) -> CommandReply {
        self.now = now;
        let Some(waiting) = self.waiting.commands.remove(&ticket) else {
            return CommandReply::Now(Verdict::Unavailable);
        };
        if let Some(started) = waiting.barrier {
            self.waiting
                .barrier_latency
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
                if self.is_claim_current(&id, &name, db) {
                    self.confirm_registers(&id, name, last_register);
                    return CommandReply::Now(Verdict::Done);
                }
                self.enqueue_registered(&id, name.clone());
                self.wait_for_commit(session, &id, WaitCondition::Claim(name), true)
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

    /// Counts a REGISTER towards the start of its session. Returns whether the start has waited long enough.
    pub(super) fn may_defer(
        &mut self,
        session: SessionId,
        name: &SharedRegistrationKey,
        is_pipelined: bool,
    ) -> bool {
        self.is_starting(session)
            && self
                .waiting
                .sessions
                .get_mut(&session)
                .is_some_and(|waits| waits.start.register(name, is_pipelined))
    }

    fn is_starting(&self, session: SessionId) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|session| !session.has_pinged)
    }

    pub(super) fn report_if_held_up(&mut self, session: SessionId, db: Option<&RegistrationDb>) {
        if self.settings.nsqd_ack == NsqdAck::Commit
            && let Some(waits) = self.waiting.sessions.get_mut(&session)
            && let Some((session, db)) = self.sessions.get(&session).zip(db)
            && waits
                .share
                .should_report(|| db.members_of(&session.producer).len())
        {
            self.effects
                .push(Effect::NsqdHeldUp((*session.producer).clone()));
        }
    }

    /// Checks that exactly the open sessions have budgets, and that each waiter is a command of its producer.
    pub(super) fn check_waiting_invariants(&self) {
        let open = self.sessions.iter().map(|(id, _)| id);
        assert!(
            self.waiting.sessions.keys().eq(open),
            "the sessions with budgets"
        );
        for (id, producer) in self.producers.iter() {
            for ticket in producer.waiters.values().flatten() {
                let command = self.waiting.commands.get(ticket);
                assert_eq!(
                    command.map(|command| &command.producer),
                    Some(id),
                    "the command of {ticket:?}"
                );
            }
        }
    }
}
