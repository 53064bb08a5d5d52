//! Transfers leadership while this member's disk or memory is almost full, its disk hangs, or its registry has
//! diverged. On a follower, polls the state of the leader's disk.
//!
//! Every write goes through the leader, so one full disk would make the whole cluster read-only, and one hanging disk
//! would make every write time out. A follower that knows that the leader is low on space refuses writes immediately,
//! instead of sending events that the leader must reject.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::consensus::registry_state::RegistryState;
use crate::members::handover::Stayed;
use crate::members::membership::Membership;
use crate::peer::client::ANSWER;
use crate::peer::message::DiskStateRequest;
use crate::write::batcher::Batcher;
use crate::write::space::DiskSpace;

/// Interval between checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a failed attempt to transfer leadership.
const PAUSE: Duration = Duration::from_secs(10);

/// Watches this member's disk and the leader's.
pub(crate) struct LowDisk {
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) batcher: Arc<Batcher>,
}

impl LowDisk {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let mut not_before = Instant::now();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let view = &self.membership.view;
            if let Some((leader, node)) = view.other_leader() {
                if let Ok(disk) = self
                    .membership
                    .peers
                    .call(leader, &node, DiskStateRequest, ANSWER)
                    .await
                    && self.space.note_leader(!disk.has_space)
                {
                    self.batcher.wake();
                }
                continue;
            }
            self.space.note_leader(false);
            if let Some(reason) = self.reason_to_step_down()
                && view.leads()
                && Instant::now() >= not_before
            {
                not_before = Instant::now() + self.hand_on(reason).await;
            }
        }
    }

    fn reason_to_step_down(&self) -> Option<&'static str> {
        if !self.space.state().takes_writes() {
            Some("this member's disk or memory is almost full, or its disk hangs")
        } else if self.state.is_diverged() {
            Some("this member's registry has diverged from the cluster's")
        } else {
            None
        }
    }

    /// Transfers leadership to another voter. Returns the pause before the next attempt.
    async fn hand_on(&self, reason: &str) -> Duration {
        let _changing = self.membership.changing.lock().await;
        match self.membership.handover.hand_over(None).await {
            Ok(_) => {
                tracing::info!("transferred leadership: {reason}");
                Duration::ZERO
            }
            // The other voters reject the transfer until they have found that their registries match.
            Err(Stayed::NoHeir) if self.state.is_diverged() => Duration::ZERO,
            Err(Stayed::NoHeir) => {
                tracing::debug!("no other voter can accept writes");
                PAUSE
            }
            Err(stayed) => {
                tracing::warn!(%stayed, "{reason}, and leadership could not be transferred");
                PAUSE
            }
        }
    }
}
