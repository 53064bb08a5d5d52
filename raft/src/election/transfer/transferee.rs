//! Asks the voters what [`fitness::successor`](crate::fitness::successor) needs to know in order to choose among them.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::fitness::Cluster;
use crate::fitness::successor::{Candidate, CannotLead, PROBE_TIMEOUT};
use crate::peer::client::PeerClient;
use crate::peer::message::{DiskState, DiskStateRequest, ProbeEntryRequest};
use crate::types::PeerNode;

/// One search for the next leader.
#[derive(Clone)]
pub(crate) struct TransfereeSearch {
    pub(super) view: ClusterView,
    pub(super) peers: PeerClient,
    pub(super) cluster: Cluster,
    /// The voters among which to choose.
    pub(crate) voters: Vec<(MemberId, PeerNode)>,
    /// The number of entries that each member lacks, if the leader has reached it.
    pub(super) lags: BTreeMap<MemberId, u64>,
    /// Timeout for a request that needs no disk.
    pub(crate) rpc_timeout: Duration,
}

impl TransfereeSearch {
    /// Checks that a member can lead.
    pub(crate) async fn check(&self, id: MemberId) -> Result<(), CannotLead> {
        let node = self.view.node(id).ok_or(CannotLead::NoVoter)?;
        let disk = self
            .peers
            .call(id, &node, DiskStateRequest, self.rpc_timeout)
            .await;
        let accepts_writes = disk
            .map(DiskState::accepts_writes)
            .map_err(|error| error.to_string());
        self.cluster
            .check_successor(self.view.own_id(), id, accepts_writes)
    }

    /// Returns the best voter that can lead. The choice waits neither for dead voters nor for slow ones, unless there is
    /// no better one.
    pub(crate) async fn choose(&self) -> Option<MemberId> {
        let (mut probes, mut unanswered) = (JoinSet::new(), BTreeMap::new());
        for (id, node) in self.voters.clone() {
            let unreached = self.cluster.count_unreached(self.view.own_id(), id);
            unanswered.insert(id, unreached);
            let search = self.clone();
            let probe = async move {
                search.check(id).await.ok()?;
                // The response takes a round trip and the voter's usual sync time. An empty entry would skip the latter.
                let (entry, sent_at) = (ProbeEntryRequest(vec![0]), Instant::now());
                let response = search.peers.call(id, &node, entry, PROBE_TIMEOUT).await;
                let delay = response.map_or(PROBE_TIMEOUT, |()| sent_at.elapsed());
                Some(Candidate::new(id, unreached, delay, *search.lags.get(&id)?))
            };
            probes.spawn(async move { (id, probe.await) });
        }
        let mut best: Option<Candidate> = None;
        while let Some(Ok((id, candidate))) = probes.join_next().await {
            unanswered.remove(&id);
            best = best.into_iter().chain(candidate).min();
            if best.is_some_and(|best| unanswered.values().all(|them| best.beats_all_slower(*them)))
            {
                break;
            }
        }
        // A cancelled call would lose its connection.
        probes.detach_all();
        Some(best?.id)
    }
}

#[cfg(test)]
mod tests {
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
            (SyncMillis(millis), Request::ProbeEntry(ProbeEntryRequest(entry)))
                if !entry.is_empty() =>
            {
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
            LagEntries(entries) => (id, entries),
            _ => (id, 0),
        };
        let (view, started_at) = (FakeMetrics::new(configs, Some(1)).view(), Instant::now());
        let search = TransfereeSearch {
            cluster: Cluster {
                voter_sets: view.voter_sets(),
                working: [1, 2, 3].into(),
                broken_links: Vec::new(),
            },
            voters: view.other_voters(),
            view,
            peers,
            lags: [2, 3].map(lag).into(),
            rpc_timeout: Duration::from_millis(250),
        };
        let chosen = search.choose().await;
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
                let chosen = choose(&[&[1, 2, 3]], worse, SyncMillis(5)).await;
                assert_eq!(chosen, (Some(3), 5), "{worse:?}");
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
