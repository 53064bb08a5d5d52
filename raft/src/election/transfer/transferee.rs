//! Chooses the next leader, for every transfer whose target no operator has named.
//!
//! All other voters are probed concurrently. Voters that are shutting down, fenced, low on space, or have a hanging
//! disk are left out. Of the remaining voters, the first to acknowledge a probe entry wins, which takes a round trip
//! plus its usual fsync time. So the choice waits neither for dead members nor for slow ones, unless there is no better
//! one.

use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;

use crate::cluster_state::view::ClusterView;
use crate::peer::client::PeerClient;
use crate::peer::message::{DiskState, DiskStateRequest, ProbeEntryRequest};

/// A voter that lacks no more entries than this catches up in one round trip.
const MAX_LAG_ENTRIES: u64 = 16;

/// Voters whose disks take longer than this are considered equally slow.
const PROBE_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the voter that should lead next; `None` if none can accept writes. `timeout` applies to requests that need
/// no disk, and `lag` returns how many entries a member lacks.
pub(super) async fn choose_transferee(
    view: &ClusterView,
    peers: &PeerClient,
    timeout: Duration,
    lag: impl Fn(MemberId) -> Option<u64>,
) -> Option<MemberId> {
    let change = view.joint_voters();
    let mut probes = JoinSet::new();
    for (id, node) in view.other_voters() {
        if change
            .as_ref()
            .is_some_and(|change| !change.new.contains(&id))
        {
            continue;
        }
        let peers = peers.clone();
        probes.spawn(async move {
            // A member that is shutting down or fenced rejects this request.
            let disk = peers.call(id, &node, DiskStateRequest, timeout).await;
            if !disk.is_ok_and(DiskState::accepts_writes) {
                return None;
            }
            let entry = peers.call(
                id,
                &node,
                ProbeEntryRequest(Vec::new()),
                PROBE_ENTRY_TIMEOUT,
            );
            Some((id, entry.await.is_err()))
        });
    }
    let mut fallbacks = Vec::new();
    while let Some(probed) = probes.join_next().await {
        let Ok(Some((id, is_late))) = probed else {
            continue;
        };
        let Some(lag) = lag(id) else { continue };
        if !is_late && lag <= MAX_LAG_ENTRIES {
            // A cancelled call would lose its connection.
            probes.detach_all();
            return Some(id);
        }
        fallbacks.push((lag, id));
    }
    fallbacks.into_iter().min().map(|(_, id)| id)
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::peer::message::{RemoteError, Request, Response};
    use crate::tests::fixtures::{FakeMetrics, fake_peers, run};

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Voter {
        /// Its syncs take this many milliseconds.
        SyncMillis(u64),
        /// Its disk is fast, but it lacks this many entries.
        LagEntries(u64),
        Full,
        DiskHangs,
        Stopping,
        Silent,
    }

    use Voter::*;

    async fn respond(voter: Voter, request: Request) -> Response {
        match (voter, request) {
            (Silent, _) => std::future::pending().await,
            (Stopping, Request::DiskState(_)) => {
                Response::Error(RemoteError::Rejected("it is stopping".into()))
            }
            (_, Request::DiskState(_)) => Response::DiskState(DiskState {
                has_space: voter != Full,
                is_hanging: voter == DiskHangs,
            }),
            (SyncMillis(millis), _) => {
                tokio::time::sleep(Duration::from_millis(millis)).await;
                Response::ProbeEntry(())
            }
            _ => Response::ProbeEntry(()),
        }
    }

    /// The choice of leader 1 between members 2 and 3, and how many milliseconds it took.
    async fn choose(
        configs: &[&[MemberId]],
        second: Voter,
        third: Voter,
    ) -> (Option<MemberId>, u128) {
        let voter = move |id| if id == 2 { second } else { third };
        let peers = fake_peers(move |id, request| respond(voter(id), request));
        let lag = |id| match voter(id) {
            LagEntries(entries) => Some(entries),
            _ => Some(0),
        };
        let (view, started_at) = (FakeMetrics::new(configs, Some(1)).view(), Instant::now());
        let chosen = choose_transferee(&view, &peers, Duration::from_millis(250), lag).await;
        (chosen, started_at.elapsed().as_millis())
    }

    #[test]
    fn the_fastest_voter_that_takes_writes_is_chosen_without_waiting_for_the_others() {
        run(async {
            for worse in [
                SyncMillis(300),
                LagEntries(1_000),
                Full,
                DiskHangs,
                Stopping,
                Silent,
            ] {
                assert_eq!(
                    choose(&[&[1, 2, 3]], worse, SyncMillis(5)).await,
                    (Some(3), 5),
                    "{worse:?}"
                );
            }
        });
    }

    #[test]
    fn a_slow_or_lagging_voter_is_better_than_none() {
        run(async {
            for (second, third, expected) in [
                (Full, SyncMillis(5_000), Some(3)),
                (LagEntries(1_000), LagEntries(100), Some(3)),
                (Full, Stopping, None),
            ] {
                assert_eq!(choose(&[&[1, 2, 3]], second, third).await.0, expected);
            }
        });
    }

    #[test]
    fn a_voter_that_is_being_removed_is_not_chosen() {
        run(async {
            let (chosen, _) = choose(&[&[1, 2, 3], &[1, 3]], SyncMillis(1), SyncMillis(50)).await;
            assert_eq!(chosen, Some(3));
        });
    }
}
