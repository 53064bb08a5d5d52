//! Polls the state of the leader's disk. A follower that knows that the leader is low on space refuses writes
//! immediately, instead of sending events that the leader must reject.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster_state::view::ClusterView;
use crate::peer::client::PeerClient;
use crate::peer::message::DiskStateRequest;
use crate::timing::RPC_TIMEOUT;
use crate::write::batcher::Batcher;
use crate::write::resource_limits::ResourceLimits;

/// Interval between requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the member stops.
pub(crate) async fn poll_leader_disk(
    view: ClusterView,
    peers: PeerClient,
    resource_limits: Arc<ResourceLimits>,
    batcher: Arc<Batcher>,
) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((leader, node)) = view.remote_leader() else {
            resource_limits.set_leader_low_on_space(false);
            continue;
        };
        if let Ok(disk) = peers
            .call(leader, &node, DiskStateRequest, RPC_TIMEOUT)
            .await
            && resource_limits.set_leader_low_on_space(!disk.has_space)
        {
            batcher.wake();
        }
    }
}
