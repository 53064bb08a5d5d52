//! Shows a simulation each step that a member takes, so that it can check Raft's invariants across all members, and aim
//! faults at these steps. It can also slow down the state machine. The program sets no observer, and no delay.

use std::sync::OnceLock;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;

use crate::types::{Entry, LeaderId, LogId, Vote};

static OBSERVER: OnceLock<fn(Observation<'_>)> = OnceLock::new();
static APPLY_DELAY: OnceLock<fn() -> Option<Duration>> = OnceLock::new();

/// One step of a member.
#[derive(Debug, Clone, Copy)]
pub enum Observation<'a> {
    /// Raft has loaded its state.
    Started {
        /// The member's node id.
        id: MemberId,
        /// The instance of its data path.
        instance: u128,
        /// The stored vote.
        vote: Vote,
        /// The end of the stored log.
        last_entry: Option<LogId>,
        /// The last entry that the registry includes.
        applied: Option<LogId>,
        /// The entry from which Raft has taken the membership.
        membership: Option<LogId>,
    },
    /// The member has stored this vote, and acts on it from now on.
    VoteStored(Vote),
    /// The member grants its vote to a candidate whose log ends with this entry.
    VoteGranted(Option<LogId>),
    /// The member appends an entry to its log. The entry is not durable yet.
    Appended {
        /// The end of the log before that.
        previous: Option<LogId>,
        /// The entry.
        entry: &'a Entry,
    },
    /// The member begins to remove the end of its log, from this entry on.
    Truncated(LogId),
    /// The member begins to remove the beginning of its log, up to and including this entry.
    Purged(LogId),
    /// The member sends entries, a heartbeat or a chunk of a snapshot.
    Sent {
        /// The vote in the message.
        vote: Vote,
        /// The last entry that the message contains or follows.
        last_entry: Option<LogId>,
        /// The last entry that the message announces as committed.
        committed: Option<LogId>,
    },
    /// The last chunk of a snapshot has arrived.
    SnapshotReceived,
    /// The file of a received snapshot is durable.
    SnapshotInstalled,
    /// The member has applied an entry, or the snapshot that ends with it.
    Applied {
        /// The entry.
        entry: Option<LogId>,
        /// The hash of the registry after it.
        state_hash: u128,
    },
    /// The leader steps down because an operator has requested a transfer, or the leader's removal.
    SteppedDownOnRequest,
    /// The member confirms, for a read, that it still has its vote for this leader. It may be the leader itself.
    LeaderConfirmed(LeaderId),
    /// A ReadIndex round of this member has succeeded.
    ReadIndexObtained {
        /// The leader that has provided the index.
        leader: LeaderId,
        /// The read index.
        index: u64,
        /// How long the round has taken.
        duration: Duration,
        /// Whether the index comes with a read lease.
        has_lease: bool,
    },
}

/// From now on, calls `observer` for each step of each member in this process. Only the first call has an effect.
pub fn observe(observer: fn(Observation<'_>)) {
    OBSERVER.get_or_init(|| observer);
}

/// From now on, asks `delay` how long each member in this process takes before it applies committed entries. In virtual
/// time, applying would otherwise be instant. Only the first call has an effect.
pub fn delay_applying(delay: fn() -> Option<Duration>) {
    APPLY_DELAY.get_or_init(|| delay);
}

/// Waits for as long as a simulation has asked with [`delay_applying`].
pub(crate) async fn wait_before_applying() {
    if let Some(delay) = APPLY_DELAY.get().and_then(|delay| delay()) {
        tokio::time::sleep(delay).await;
    }
}

/// Reports a step. Without an observer, `observation` is not called.
pub(crate) fn report<'a>(observation: impl FnOnce() -> Observation<'a>) {
    if let Some(observer) = OBSERVER.get() {
        observer(observation());
    }
}

/// Reports that this member confirms a leader, if it does. Returns `is_confirmed`.
pub(crate) fn report_confirmation(leader: LeaderId, is_confirmed: bool) -> bool {
    if is_confirmed {
        report(|| Observation::LeaderConfirmed(leader));
    }
    is_confirmed
}
