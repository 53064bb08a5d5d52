//! Transfers leadership while this member's disk or memory is almost full, its disk hangs, or its registry has
//! diverged. On a follower, polls the state of the leader's disk.
//!
//! Every write goes through the leader, so one full disk would make the whole cluster read-only, and one hanging disk
//! would make every write time out. A follower that knows that the leader is low on space refuses writes immediately,
//! instead of sending events that the leader must reject.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::election::transfer::{LeadershipTransfer, TransferError};
use crate::membership::changes::MembershipCoordinator;
use crate::peer::client::{PeerClient, RPC_TIMEOUT};
use crate::peer::message::DiskStateRequest;
use crate::write::batcher::Batcher;
use crate::write::resource_limits::ResourceLimits;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a failed transfer, which has held up deletes. A healthy majority must get a leader within ten seconds, so
/// there must be time for another attempt.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(3);

/// Watches this member's disk and the leader's.
pub(crate) struct LowDiskMonitor {
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) leadership_transfer: Arc<LeadershipTransfer>,
    pub(crate) resource_limits: Arc<ResourceLimits>,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) membership: Arc<MembershipCoordinator>,
    pub(crate) batcher: Arc<Batcher>,
}

impl LowDiskMonitor {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let mut not_before = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some((leader, node)) = self.view.remote_leader() {
                if let Ok(disk) = self
                    .peers
                    .call(leader, &node, DiskStateRequest, RPC_TIMEOUT)
                    .await
                    && self
                        .resource_limits
                        .set_leader_low_on_space(!disk.has_space)
                {
                    self.batcher.wake();
                }
                continue;
            }
            self.resource_limits.set_leader_low_on_space(false);
            if let Some(reason) = self.reason_to_step_down()
                && self.view.is_leader()
                && Instant::now() >= not_before
            {
                not_before = Instant::now() + self.transfer_leadership(reason).await;
            }
        }
    }

    fn reason_to_step_down(&self) -> Option<&'static str> {
        if !self.resource_limits.disk_state().accepts_writes() {
            Some("this member's disk or memory is almost full, or its disk hangs")
        } else if self.state.is_diverged() {
            Some("this member's registry has diverged from the cluster's")
        } else {
            None
        }
    }

    /// Transfers leadership to another voter. Returns the pause before the next attempt.
    async fn transfer_leadership(&self, reason: &str) -> Duration {
        let _changing = self.membership.change_lock.lock().await;
        match self.leadership_transfer.transfer(None).await {
            Ok(_) => {
                tracing::info!("transferred leadership: {reason}");
                Duration::ZERO
            }
            // Looking for a transferee pauses nothing, and another voter may get space at any moment.
            Err(TransferError::NoTransferee) => {
                tracing::debug!("no other voter can accept writes");
                Duration::ZERO
            }
            Err(transfer_error) => {
                tracing::warn!(stayed = %transfer_error, "{reason}, and leadership could not be transferred");
                TRANSFER_BACKOFF
            }
        }
    }
}
