//! Keeps the cluster's time close to the leader's wall clock.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::UnixMillis;

use crate::cluster_state::view::ClusterView;
use crate::read::clock::ClusterClock;

/// Interval between comparisons of the leader's time with its wall clock.
const CLOCK_SLEW_INTERVAL: Duration = Duration::from_secs(1);

/// Slews the cluster's time towards this member's wall clock while it leads.
pub(crate) async fn slew_to_wall_clock(
    view: ClusterView,
    clock: Arc<ClusterClock>,
    wall_clock: fn() -> UnixMillis,
) {
    loop {
        if view.is_leader() {
            clock.slew_towards(wall_clock());
        }
        tokio::time::sleep(CLOCK_SLEW_INTERVAL).await;
    }
}
