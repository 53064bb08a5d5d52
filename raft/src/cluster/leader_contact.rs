//! Tracks what a follower has learned from its leader: whether the local registry is up to date, and whether the leader
//! is stepping down. Also tracks whether this member is stepping down itself.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;

/// The announcement of a leader that is about to step down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Goodbye {
    /// The departing leader.
    pub(crate) leader: MemberId,
    /// The member that should campaign first.
    pub(crate) heir: Option<MemberId>,
}

/// What the leader has told this member.
#[derive(Default)]
pub(crate) struct LeaderContact {
    current: Mutex<Option<Instant>>,
    isolated: Mutex<Option<MemberId>>,
    leaving: Mutex<Option<Goodbye>>,
    goodbye: Notify,
    removed: Notify,
}

impl LeaderContact {
    /// When the local registry last included everything that a leader with a quorum had committed.
    pub(crate) fn current(&self) -> Option<Instant> {
        *self.current.lock()
    }

    /// Records that the local registry included everything committed at that moment.
    pub(crate) fn record_current(&self, at: Instant) {
        let mut current = self.current.lock();
        *current = current.max(Some(at));
    }

    /// The leader, if its last status said that it has lost its quorum.
    pub(crate) fn isolated(&self) -> Option<MemberId> {
        *self.isolated.lock()
    }

    /// Records whether a leader says that it has lost its quorum.
    pub(crate) fn record_isolation(&self, leader: MemberId, is_isolated: bool) {
        let mut isolated = self.isolated.lock();
        *isolated = is_isolated.then_some(leader);
    }

    /// Waits until a leader announces that it is stepping down.
    pub(crate) async fn goodbye(&self) -> Goodbye {
        loop {
            let leaving = self.leaving.lock().take();
            if let Some(goodbye) = leaving {
                return goodbye;
            }
            self.goodbye.notified().await;
        }
    }

    /// Records a leader's announcement that it is about to step down.
    pub(crate) fn record_goodbye(&self, goodbye: Goodbye) {
        *self.leaving.lock() = Some(goodbye);
        self.goodbye.notify_one();
    }

    /// Waits until a leader reports that it has removed this member.
    pub(crate) async fn removal(&self) {
        self.removed.notified().await;
    }

    /// Records a leader's report that it has removed this member.
    pub(crate) fn record_removal(&self) {
        self.removed.notify_one();
    }
}

/// Whether this member is stepping down as the leader.
#[derive(Debug, Default)]
pub(crate) struct Resignation {
    is_silent: AtomicBool,
    stands_last: Period,
}

/// A timer that runs for a given duration.
#[derive(Debug, Default)]
struct Period(Mutex<Option<Instant>>);

impl Period {
    fn begin(&self, duration: Duration) {
        let end = Instant::now().checked_add(duration);
        *self.0.lock() = end;
    }

    fn lasts(&self) -> bool {
        let end = *self.0.lock();
        end.is_some_and(|end| Instant::now() < end)
    }
}

impl Resignation {
    /// Stops all AppendEntries requests and snapshots. Stopping only the heartbeats would not be enough, because
    /// openraft retries unacknowledged entries, and each retry counts as a heartbeat.
    pub(crate) fn begin(&self) {
        self.is_silent.store(true, Ordering::Release);
    }

    /// Allows requests again, because another member leads or none has taken over.
    pub(crate) fn end(&self) {
        self.is_silent.store(false, Ordering::Release);
    }

    /// Whether this leader is stepping down, and sends no AppendEntries requests.
    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Acquire)
    }

    /// Lets all other voters campaign before this member, for this duration.
    pub(crate) fn stand_last_for(&self, duration: Duration) {
        self.stands_last.begin(duration);
    }

    /// Whether all other voters campaign before this member.
    pub(crate) fn stands_last(&self) -> bool {
        self.stands_last.lasts()
    }
}
