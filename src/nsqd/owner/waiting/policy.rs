//! Decides how long a command waits for its response. PURE.
//!
//! The first row that matches applies:
//!
//! | situation | the command |
//! |---|---|
//! | a REGISTER is [withheld](crate::nsqd::owner::withheld) for a repair | gets `OK` at once, or with `--nsqd-ack=commit` is deferred at once |
//! | the member knows that it cannot commit | is refused at once, and becomes pending |
//! | `--nsqd-ack=receipt`, and the change can be queued as a [receipt](crate::nsqd::owner::receipts) | gets `OK` at once, unless it is far ahead of the cluster |
//! | `--nsqd-ack=receipt`, and an IDENTIFY cannot be queued | gets its response at once, and becomes pending |
//! | `--fast-nsqd-start=on`, and a [starting](super::start) nsqd registers a listed name | is deferred at once, and becomes pending |
//! | a REGISTER follows an IDENTIFY that has timed out, and is still not committed | is refused at once, and becomes pending |
//! | the cluster is slow, and the session has spent its [budget](super::budget) | is refused at once, and becomes pending |
//! | the local registry shows the change already | waits for a barrier |
//! | otherwise | waits for its commit |

use std::time::Duration;

use raftlookupd_raft::storage::registry::values::ProducerId;

use crate::config::NsqdAck;
use crate::nsqd::owner::producer::{ProducerState, WaitCondition};
use crate::nsqd::owner::{MonotonicTime, Now, Owner, SessionId, Ticket, Verdict};

/// How long a closing session waits for the release of its claims before the connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the response to the first PING of an inactive producer waits for the producer to be listed again.
const REACTIVATION_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a command may wait behind the changes of other sessions. The rest of nsqd's second is for the time that the
/// command and its response spend in the queues of a busy member.
pub(super) const BACKLOG_TIMEOUT: Duration = Duration::from_millis(800);

/// What the wait of a command depends on, apart from the settings and its session.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::nsqd::owner) struct CommandFacts {
    pub(in crate::nsqd::owner) can_commit: bool,
    /// Whether the local registry shows the change already.
    pub(in crate::nsqd::owner) changes_nothing: bool,
    /// Whether a starting nsqd that has waited long enough registers a name that is listed.
    pub(in crate::nsqd::owner) is_deferrable: bool,
    /// Whether the command can become a [receipt](crate::nsqd::owner::receipts).
    pub(in crate::nsqd::owner) can_queue_receipt: bool,
}

impl CommandFacts {
    /// The facts of a command that only its commit can complete.
    pub(in crate::nsqd::owner) fn needing_commit(can_commit: bool) -> Self {
        CommandFacts {
            can_commit,
            ..CommandFacts::default()
        }
    }
}

/// What a command waits for, and for how long at most.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::nsqd::owner) enum Wait {
    Refused,
    Receipt { is_throttled: bool },
    Deferred,
    Barrier(Duration),
    Commit(Duration),
}

impl Verdict {
    /// Applies the first row of the table at the top of this file.
    pub(crate) fn of_withheld_register(nsqd_ack: NsqdAck) -> Verdict {
        match nsqd_ack {
            NsqdAck::Receipt => Verdict::Done,
            // `OK` would promise that every member lists the nsqd.
            NsqdAck::Commit => Verdict::Withheld,
        }
    }
}

impl Owner {
    /// Applies the other rows of the table at the top of this file.
    pub(in crate::nsqd::owner) fn decide_wait(
        &self,
        session: SessionId,
        condition: &WaitCondition,
        facts: CommandFacts,
    ) -> Wait {
        if !facts.can_commit {
            return Wait::Refused;
        }
        // A session that has ended holds up no nsqd, so it needs no budget.
        if *condition == WaitCondition::SessionEnded {
            return Wait::Commit(CLOSE_TIMEOUT);
        }
        let Some((session, waits)) = self
            .sessions
            .get(&session)
            .zip(self.waiting.sessions.get(&session))
        else {
            return Wait::Refused;
        };
        // Until nsqd has greeted all its lookupds, it creates topics without asking for their channels.
        let is_greeting = *condition == WaitCondition::Attached;
        if facts.can_queue_receipt {
            let is_throttled = !is_greeting && self.has_receipt_backlog(&session.producer);
            return Wait::Receipt { is_throttled };
        }
        if is_greeting && self.settings.nsqd_ack == NsqdAck::Receipt {
            return Wait::Refused;
        }
        // nsqd registers every name twice when it starts, so even the barrier for a recorded name is skipped.
        if self.settings.fast_nsqd_start && facts.is_deferrable {
            return Wait::Deferred;
        }
        // The claim needs the stuck commit and another one. A new nsqd would wait twice at each member in turn, and be
        // missing at the last one for three seconds.
        if matches!(condition, WaitCondition::Claim(_))
            && self.is_attachment_stuck(&session.producer)
        {
            return Wait::Refused;
        }
        let latency = if facts.changes_nothing {
            &self.waiting.barrier_latency
        } else {
            &self.waiting.commit_latency
        };
        match waits
            .budget
            .timeout(self.now.monotonic, self.settings.commit_timeout, latency)
        {
            Duration::ZERO => Wait::Refused,
            timeout if facts.changes_nothing => Wait::Barrier(timeout),
            timeout if *condition == WaitCondition::Active => {
                Wait::Commit(timeout.min(REACTIVATION_TIMEOUT))
            }
            timeout => Wait::Commit(timeout),
        }
    }

    /// Whether commits are slow, and the producer's attachment still waits for one.
    fn is_attachment_stuck(&self, id: &ProducerId) -> bool {
        let is_attaching = |producer: &ProducerState| producer.undecided.is_attaching();
        !self.waiting.commit_latency.is_fast()
            && self.producers.get(id).is_some_and(is_attaching)
            && self.batches.is_oldest_uncommitted()
    }

    /// Returns how much longer a command should wait after its timeout, because it is only behind the changes of other
    /// sessions. Rejecting it would not relieve the cluster.
    pub fn extension(&self, now: Now, ticket: Ticket) -> Option<Duration> {
        let started_at = self.waiting.commands.get(&ticket)?.started_at;
        let waited = now.monotonic.saturating_sub(started_at);
        let max_wait = self.max_wait(started_at);
        (self.settings.commit_timeout..max_wait)
            .contains(&waited)
            .then(|| max_wait.saturating_sub(waited))
    }

    /// How long a change that was received at this time may stay undecided before it becomes pending.
    pub(in crate::nsqd::owner) fn max_wait(&self, received_at: MonotonicTime) -> Duration {
        if self.is_behind_backlog(received_at) {
            BACKLOG_TIMEOUT
        } else {
            self.settings.commit_timeout
        }
    }

    /// Whether this member's batches were committed since this time, as fast as their size allows.
    pub(super) fn is_behind_backlog(&self, since: MonotonicTime) -> bool {
        self.is_busy()
            && self.batches.has_committed_since(since)
            && self.waiting.commit_latency.is_fast()
    }
}
