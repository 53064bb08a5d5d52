//! Tracks what a follower has learned from its leader: whether the local registry is up to date, and whether the leader
//! is stepping down. Also tracks whether this member is stepping down itself.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;

/// The announcement of a leader that is about to step down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StepDown {
    /// The departing leader.
    pub(crate) leader: MemberId,
    /// The member that should campaign first.
    pub(crate) transferee: Option<MemberId>,
}

/// What the leader has told this member.
#[derive(Default)]
pub(crate) struct LeaderContact {
    up_to_date_at: Mutex<Option<Instant>>,
    isolated_leader: Mutex<Option<MemberId>>,
    pending_step_down: Mutex<Option<StepDown>>,
    step_down_received: Notify,
    removal_received: Notify,
}

impl LeaderContact {
    /// When the local registry last included everything that a leader with a quorum had committed.
    pub(crate) fn up_to_date_at(&self) -> Option<Instant> {
        *self.up_to_date_at.lock()
    }

    /// Records that the local registry included everything committed at that moment.
    pub(crate) fn record_up_to_date(&self, at: Instant) {
        let mut up_to_date_at = self.up_to_date_at.lock();
        *up_to_date_at = up_to_date_at.max(Some(at));
    }

    /// The leader as shown in the status and the log: the confirmed one, unless it says that it has lost its quorum.
    pub(crate) fn leader_with_quorum(&self, view: &ClusterView) -> Option<MemberId> {
        let isolated = *self.isolated_leader.lock();
        view.confirmed_leader()
            .filter(|leader| isolated != Some(*leader))
    }

    /// Records whether a leader says that it has lost its quorum.
    pub(crate) fn record_isolation(&self, leader: MemberId, is_isolated: bool) {
        *self.isolated_leader.lock() = is_isolated.then_some(leader);
    }

    /// Waits until a leader announces that it is stepping down.
    pub(crate) async fn wait_for_step_down(&self) -> StepDown {
        loop {
            let pending_step_down = self.pending_step_down.lock().take();
            if let Some(step_down) = pending_step_down {
                return step_down;
            }
            self.step_down_received.notified().await;
        }
    }

    /// Records a leader's announcement that it is about to step down.
    pub(crate) fn record_step_down(&self, step_down: StepDown) {
        *self.pending_step_down.lock() = Some(step_down);
        self.step_down_received.notify_one();
    }

    /// Waits until a leader reports that it has removed this member.
    pub(crate) async fn wait_for_removal(&self) {
        self.removal_received.notified().await;
    }

    /// Records a leader's report that it has removed this member.
    pub(crate) fn record_removal(&self) {
        self.removal_received.notify_one();
    }
}

/// Whether this member is stepping down as the leader.
#[derive(Debug, Default)]
pub(crate) struct StepDownState {
    is_stepping_down: AtomicBool,
    low_priority_until: Mutex<Option<Instant>>,
}

impl StepDownState {
    /// Stops all AppendEntries requests and snapshots. Stopping only the heartbeats would not be enough, because
    /// openraft retries unacknowledged entries, and each retry counts as a heartbeat.
    pub(crate) fn begin(&self) {
        self.is_stepping_down.store(true, Ordering::Release);
    }

    /// Allows requests again, because another member leads or none has taken over.
    pub(crate) fn end(&self) {
        self.is_stepping_down.store(false, Ordering::Release);
    }

    /// Whether this leader is stepping down, and sends no AppendEntries requests.
    pub(crate) fn is_stepping_down(&self) -> bool {
        self.is_stepping_down.load(Ordering::Acquire)
    }

    /// Lets all other voters campaign before this member, for this duration.
    pub(crate) fn lower_priority_for(&self, duration: Duration) {
        *self.low_priority_until.lock() = Instant::now().checked_add(duration);
    }

    /// Whether all other voters campaign before this member.
    pub(crate) fn has_low_priority(&self) -> bool {
        let until = *self.low_priority_until.lock();
        until.is_some_and(|until| Instant::now() < until)
    }
}
