//! Records a restarted member as away before its first batch.
//!
//! The member's sessions have ended with its process, so every close that still counts must remove what it recorded.
//! Without this record, the registry would ignore the closes that are more than four seconds older than the batch.

use raftlookupd_storage::event::{Event, MemberBatch};
use tokio::time::timeout;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::peer::message::{RemoteError, RpcResult};
use crate::timing::MAX_SUBMIT_TIMEOUT;
use crate::write::proposer::Proposer;

/// Commits the absence that this batch ends, if it is the first one after a restart. If that fails, the batch is retried.
pub(crate) async fn record_absence_before(
    batch: &MemberBatch,
    view: &ClusterView,
    state: &RegistryState,
    proposer: &Proposer,
) -> RpcResult<()> {
    // Only a first batch ends a restart, and only other members can have seen nsqds stop meanwhile.
    if batch.sequence != 1 || view.other_nodes().is_empty() {
        return Ok(());
    }
    if view.is_leader() {
        // An earlier leader may have committed this very batch, which the registry shows only once this term has begun.
        // After the timeout, the sender has given up on this attempt, so nothing is decided from an older registry.
        timeout(MAX_SUBMIT_TIMEOUT, state.wait_for_term(view.term()))
            .await
            .map_err(|_| RemoteError::NotLeader)?;
    }
    if !state.read(|db| db.is_unrecorded_restart(batch)) {
        return Ok(());
    }
    let absence = Event::away(batch.member, proposer.cluster_time());
    proposer.submit_leader_events(vec![absence]).await
}
