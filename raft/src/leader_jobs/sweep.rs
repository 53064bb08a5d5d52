//! Removes the claims of ended attachments, in small steps.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::RegistrationDb;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::write::proposer::Proposer;

/// Interval between checks for rows to sweep. Such rows are invisible in the meantime.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The number of sweeps in one log entry.
const SWEEPS_PER_ENTRY: usize = 8;

/// Sweeps until the member stops.
pub(crate) async fn sweep_periodically(
    view: ClusterView,
    state: Arc<RegistryState>,
    proposer: Arc<Proposer>,
) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        while view.is_leader() && state.read(RegistrationDb::needs_sweep) {
            let sweeps = vec![Event::Sweep; SWEEPS_PER_ENTRY];
            if let Err(error) = proposer.submit_leader_events(sweeps).await {
                tracing::debug!(%error, "sweep not committed; retrying");
                break;
            }
        }
    }
}
