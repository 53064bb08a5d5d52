//! Fences a process whose data path is a copy: either a duplicate of a running member's data path, or a rolled-back
//! version of its own.
//!
//! No member gives up its data on a peer's word. Its only evidence is a peer's record of it that the data path does not
//! cover. Such a peer is a *witness*, and [`RollbackState`](crate::peer::identity::rollback::RollbackState) keeps what it
//! has shown. A member that has voted or acknowledged entries since the restore has *continued*.
//!
//! | state | evidence | the member | exit | decided in |
//! |---|---|---|---|---|
//! | fenced as a duplicate | another process responds at its address | exits, and leaves its data as it is | the operator stops one of the two | [`stop_when_fenced`] |
//! | fenced as rolled back | a witness that it has dialled, before it has continued | stops, and starts again | it is then waiting | [`stop_when_fenced`] |
//! | waiting | the same at its start, or [stored](crate::cluster_state::rollback_file) by an earlier start | does not start Raft | once it has stored its records: the leader [confirms](quorum_confirmation) a quorum without it, and it sets its data aside; or there is no leader, all other voters respond, and it relearns its history from them | `startup::rollback` |
//! | abstaining | a witness calls it, but it cannot dial that witness, and it has not continued | counts towards no quorum, and asks for the operator | no call for 30 s, or it is fenced | [`RollbackState::abstains`](crate::peer::identity::rollback::RollbackState::abstains) |
//! | outdated | it is its copy's only voter, and has a witness, or a caller with a node id that it has never given out | confirms no reads and no changes | the calls end, or the operator acts | [`only_voter`] |
//! | forked | a witness, after it has continued | keeps running, because its side may have the only quorum | the leader confirms a quorum without it, and it sets its data aside; or the operator chooses a history | [`forks`] |
//! | diverged | its state hash differs from the cluster's, which also reveals a fork without a witness | confirms no reads | the operator sets its data aside | [`startup_comparison`](crate::monitor::startup_comparison), and the periodic comparison |
//!
//! Relearning exists because all members can be restored at once. Each then lacks something that the newer copies have
//! recorded, and none can lead without the others.

pub(super) mod forks;
pub(super) mod only_voter;
pub(super) mod quorum_confirmation;

use std::sync::Arc;
use std::time::Duration;

use crate::consensus::registry_state::RegistryState;
use crate::error::{FatalError, FatalSender};
use crate::health::describe_rollback;
use crate::log_limiter::LogRateLimiter;
use crate::peer::identity::handshake::{FenceReason, LocalIdentity};
use crate::peer::verifier::PeerVerifier;
use crate::runtime::run_blocking;

/// If this member stops before it has stored the watermarks of its peers, it may fail to detect the rollback of a peer
/// whose copy lacks nothing else.
const KNOWN_PEERS_PERSIST_INTERVAL: Duration = Duration::from_secs(2);

/// Stops the member when this process is fenced.
pub(crate) async fn stop_when_fenced(
    local_identity: Arc<LocalIdentity>,
    fatal_sender: FatalSender,
) {
    let mut receiver = local_identity.fence_reason();
    let fenced = receiver.wait_for(Option::is_some).await;
    if let Some(fence_reason) = fenced.ok().and_then(|reason| reason.clone()) {
        let reason = describe_fence_reason(&fence_reason);
        fatal_sender.send_replace(Some(match fence_reason {
            FenceReason::RolledBack { .. } => FatalError::DataPathOutdated(reason),
            FenceReason::DuplicateNode { .. } => FatalError::Membership(reason),
        }));
    }
}

/// Stores the watermarks of the peers periodically, and forgets removed peers, for as long as the member runs.
pub(crate) async fn persist_known_peers_periodically(
    verifier: Arc<PeerVerifier>,
    state: Arc<RegistryState>,
) {
    // A full disk fails every attempt.
    let log_limiter = LogRateLimiter::default();
    loop {
        tokio::time::sleep(KNOWN_PEERS_PERSIST_INTERVAL).await;
        // Unlike the membership, the registry has a removal only once it is committed.
        state.read(|db| {
            verifier.forget_removed(|id| db.member(id).is_some_and(|member| member.removed));
        });
        let verifier = verifier.clone();
        let stored = run_blocking(move || Ok(verifier.persist()?)).await;
        if let Err(error) = stored
            && log_limiter.allows("known peers")
        {
            tracing::warn!(%error, "could not store the known peers");
        }
    }
}

pub(super) fn describe_fence_reason(fence_reason: &FenceReason) -> String {
    match fence_reason {
        FenceReason::RolledBack { reported_by } => describe_rollback("this member", reported_by),
        FenceReason::DuplicateNode {
            reported_by,
            address,
        } => format!(
            "{reported_by} reports another process of this member at {address}: one of the two runs on a copy of the \
             other's data path. Stop the process that should not run; a new member needs an empty --data-path \
             and a name of its own"
        ),
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::event::{Event, Proposal};

    use super::*;
    use crate::peer::identity::boot_history::AckWatermark;
    use crate::tests::fixtures::{
        empty_registry, empty_verifier, load_verifier, local_identity, run, verify_new_process,
    };
    use crate::types::LeaderId;

    #[test]
    fn only_a_peer_whose_removal_is_committed_is_forgotten() {
        run(async {
            let (verifier, (state, _)) = (empty_verifier(), empty_registry());
            for id in [2, 3] {
                verify_new_process(&verifier, id).await;
            }
            let removal = Proposal {
                batches: Vec::new(),
                leader_events: vec![Event::RemoveMember { member: 2 }],
            };
            state.write(|db| db.apply(&removal)).unwrap();
            tokio::spawn(persist_known_peers_periodically(verifier.clone(), state));
            tokio::time::sleep(2 * KNOWN_PEERS_PERSIST_INTERVAL).await;
            assert_eq!(verifier.known_addresses(), [("3".into(), 3)].into());
        });
    }

    #[test]
    fn the_watermarks_of_peers_are_stored_periodically() {
        run(async {
            let dir = tempfile::tempdir().unwrap();
            let load = || load_verifier(1, dir.path());
            let (verifier, watermark) = (load(), AckWatermark::new(LeaderId::new(3, 2), 9));
            verify_new_process(&verifier, 2).await;
            verifier.raise_watermark(2, watermark);
            tokio::spawn(persist_known_peers_periodically(
                verifier,
                empty_registry().0,
            ));
            tokio::time::sleep(2 * KNOWN_PEERS_PERSIST_INTERVAL).await;
            assert_eq!(load().peer_record(2).unwrap().watermark, watermark);
        });
    }

    /// A restart repairs a rollback, but only the operator can decide between two processes.
    #[test]
    fn a_fenced_process_stops() {
        run(async {
            let stop = async |reason| {
                let (me, fatal_sender) = (Arc::new(local_identity(1)), FatalSender::new(None));
                me.fence(reason);
                stop_when_fenced(me, fatal_sender.clone()).await;
                fatal_sender.send_replace(None)
            };
            let rolled_back = stop(FenceReason::RolledBack {
                reported_by: "m2".into(),
            })
            .await;
            assert!(matches!(rolled_back, Some(FatalError::DataPathOutdated(_))));
            let duplicate = FenceReason::DuplicateNode {
                reported_by: "m2".into(),
                address: "1".into(),
            };
            assert!(matches!(
                stop(duplicate).await,
                Some(FatalError::Membership(_))
            ));
        });
    }
}
