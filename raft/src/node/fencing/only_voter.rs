//! Keeps an only voter from answering as current while its peers show that it was rolled back.
//!
//! A copy from before the other members were admitted knows nobody to ask, and is a quorum by itself. It would lead a
//! second cluster beside the real one. Its only evidence is the handshakes of the members that call it. That is no reason
//! to give up data, so the member only stops confirming reads and changes, and resumes when the calls have ended.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::peer::identity::handshake::LocalIdentity;

/// Interval between checks whether the calls have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// If this member is the only voter, the name of a peer that has recently shown it what it lacks.
pub(super) fn witness_against_only_voter(
    local_identity: &LocalIdentity,
    view: &ClusterView,
) -> Option<String> {
    let witness = local_identity
        .rollback
        .recent_witnesses()
        .into_iter()
        .next()?;
    view.is_only_voter().then_some(witness.name)
}

/// Marks the registry as outdated while there is such a peer. Runs for as long as the member does.
pub(crate) async fn monitor_only_voter(
    local_identity: Arc<LocalIdentity>,
    view: ClusterView,
    state: Arc<RegistryState>,
) {
    let mut witnesses = local_identity.rollback.watch_witnesses();
    loop {
        if !view.is_only_voter() {
            // This member has caught up. Those calls must not count if the cluster soon shrinks to it again.
            local_identity.rollback.forget_unknown_ids();
        }
        state.set_outdated(witness_against_only_voter(&local_identity, &view).is_some());
        tokio::select! {
            _ = witnesses.changed() => {}
            // A peer may have called while this member was loading, and did not know its voters yet.
            () = view.wait_for_leader_change(CHECK_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::registry::values::MemberId;
    use tokio::time::sleep;

    use super::*;
    use crate::peer::identity::rollback::Evidence;
    use crate::tests::fixtures::{FakeMetrics, empty_registry, local_identity, run, settle};

    fn monitor(voters: &[MemberId]) -> (FakeMetrics, Arc<LocalIdentity>, Arc<RegistryState>) {
        let metrics = FakeMetrics::new(&[voters], Some(1));
        let (me, (state, _)) = (Arc::new(local_identity(1)), empty_registry());
        tokio::spawn(monitor_only_voter(
            me.clone(),
            metrics.view(),
            state.clone(),
        ));
        (metrics, me, state)
    }

    #[test]
    fn an_only_voter_is_outdated_from_the_first_call_until_30_seconds_after_the_last() {
        run(async {
            let (_metrics, me, state) = monitor(&[1]);
            settle().await;
            assert!(!state.is_outdated());
            for _ in 0..2 {
                me.rollback.record_witness(2, "m2", Evidence::UnknownId);
                settle().await;
                assert!(state.is_outdated());
                sleep(Duration::from_secs(29)).await;
                assert!(state.is_outdated());
            }
            sleep(Duration::from_secs(2)).await;
            assert!(!state.is_outdated());
        });
    }

    /// A restored majority may be the only quorum, and one member with newer data must not stop it.
    #[test]
    fn one_of_several_voters_is_not_outdated() {
        run(async {
            let (_metrics, me, state) = monitor(&[1, 2, 3]);
            me.rollback
                .record_witness(2, "m2", Evidence::RecordAfterFork);
            me.rollback.record_witness(3, "m3", Evidence::UnknownId);
            sleep(Duration::from_secs(1)).await;
            assert!(!state.is_outdated());
            let witnesses = me.rollback.recent_witnesses().into_iter();
            assert_eq!(Vec::from_iter(witnesses.map(|it| it.id)), [2]);
        });
    }
}
