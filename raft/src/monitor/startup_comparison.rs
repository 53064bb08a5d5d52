//! Checks, after a start, that this member's registry matches the cluster's. Until then, the member serves no
//! linearizable reads, and provides no read index as the leader.
//!
//! After members were restored from older copies, two logs can have different entries with equal log ids. Raft cannot
//! detect that, and the handshake detects it only if a peer has a record of the lost history. So each start compares
//! state hashes first. That also keeps a diverged member from confirming reads after a restart, without a record
//! on disk.
//!
//! | situation | result |
//! |---|---|
//! | the member started without entries | a match: all of its entries come from this cluster |
//! | a quorum has the same registry, after all entries that the member started with | a match |
//! | the leader has the same registry there, and provides a read index | a match: the member need not reach the others |
//! | the leader's read index is before an entry that the member has applied | the histories have forked |
//!
//! The periodic [comparisons](crate::monitor::state_comparison) find the differences that arise later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::monitor::reports::ReportCollector;
use crate::peer::message::StateHashRequest;
use crate::read::barrier::FetchReadIndex;
use crate::timing::RPC_TIMEOUT;

/// Pause before a peer is asked for the second time. It usually lacks only the announcement of the last commit.
const MIN_BACKOFF: Duration = Duration::from_millis(5);

/// The longest pause, and the pause for a peer that does not respond.
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// How long a comparison waits for entries that the peer has applied. It delays no other comparison.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A comparison that takes longer than this logs what it waits for.
const WAITING_LOG_DELAY: Duration = Duration::from_secs(10);

/// Interval between further log lines.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why the registry of each peer is not known to match.
type Obstacles = Arc<Mutex<BTreeMap<MemberId, String>>>;

/// Compares the registry of one member with the cluster's.
pub(crate) struct StartupComparison<R> {
    pub(crate) collector: ReportCollector,
    pub(crate) read_index_client: R,
    /// Returns the index of the last entry in the log; 0 if there is none.
    pub(crate) last_index: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl<R: FetchReadIndex> StartupComparison<R> {
    /// Returns when the registry has matched.
    pub(crate) async fn run(self) {
        let initial_last_index = (self.last_index)();
        if initial_last_index == 0 {
            return;
        }
        let this = Arc::new(self);
        let view = &this.collector.view;
        let (mut comparisons, mut compared_peers) = (JoinSet::new(), BTreeSet::new());
        let mut matching = BTreeSet::from([view.own_id()]);
        let (obstacles, mut log_at) = (Obstacles::default(), Instant::now() + WAITING_LOG_DELAY);
        while !view.is_quorum(&matching) {
            if Instant::now() >= log_at {
                log_at = Instant::now() + WAITING_LOG_INTERVAL;
                log_waiting(&obstacles);
            }
            for (id, _) in view.other_voters() {
                if compared_peers.insert(id) {
                    let (this, obstacles) = (this.clone(), obstacles.clone());
                    comparisons.spawn(this.wait_for_match(id, initial_last_index, obstacles));
                }
            }
            // Raft publishes the voters only once it runs.
            let pause = if view.voters().is_empty() {
                MIN_BACKOFF
            } else {
                MAX_BACKOFF
            };
            tokio::select! {
                Some(Ok(id)) = comparisons.join_next() => matching.extend(id),
                () = tokio::time::sleep(pause) => {
                    if this.matched_leader().await.is_some_and(|id| matching.contains(&id)) {
                        return;
                    }
                }
            }
        }
    }

    /// Returns the peer once it has the same registry; `None` if it is no longer a member. `initial_last_index` is the
    /// last index of the log at the start.
    async fn wait_for_match(
        self: Arc<Self>,
        id: MemberId,
        initial_last_index: u64,
        obstacles: Obstacles,
    ) -> Option<MemberId> {
        let collector = &self.collector;
        let view = &collector.view;
        let mut backoff = MIN_BACKOFF;
        loop {
            let (node, leader) = (view.node(id)?, view.leader());
            let response = collector
                .peers
                .call(id, &node, StateHashRequest, RPC_TIMEOUT);
            let obstacle = match response.await {
                Ok(theirs) => {
                    let is_match = collector.compare(id, &node, theirs, APPLY_TIMEOUT).await;
                    collector.update_divergence();
                    // Histories are equal up to their fork. Entries that a leader has replaced no longer count.
                    let needed = initial_last_index.min((self.last_index)());
                    if is_match && theirs.index >= needed {
                        obstacles.lock().remove(&id);
                        return Some(id);
                    }
                    if collector.reports.comparisons.has_different_registry(id) {
                        "its registry differs".into()
                    } else {
                        format!(
                            "it has applied entry {}, this member entry {}, and both must reach entry {needed}",
                            theirs.index,
                            collector.state.applied_index()
                        )
                    }
                }
                Err(error) => {
                    backoff = MAX_BACKOFF;
                    error.to_string()
                }
            };
            obstacles
                .lock()
                .insert(id, format!("{}: {obstacle}", node.name));
            if view.leader() == leader {
                view.wait_for_leader_change(backoff).await;
            }
            backoff = if view.leader() == leader {
                (2 * backoff).min(MAX_BACKOFF)
            } else {
                MIN_BACKOFF
            };
        }
    }

    /// The leader, if it is another member and provides a read index, which shows that its own registry has matched.
    async fn matched_leader(&self) -> Option<MemberId> {
        let collector = &self.collector;
        let view = &collector.view;
        let (leader, node) = view.remote_leader()?;
        let applied = collector.state.applied_index();
        let index = self.read_index_client.fetch_read_index().await?;
        if view.leader() != Some(leader) {
            return None;
        }
        if index < applied {
            let compared = &collector.reports.comparisons;
            compared.record_fork(leader, &node.name, true);
            collector.update_divergence();
            return None;
        }
        Some(leader)
    }
}

fn log_waiting(obstacles: &Obstacles) {
    let peers: Vec<String> = obstacles.lock().values().cloned().collect();
    tracing::warn!(
        peers = peers.join("; "),
        "responses are stale until a quorum is known to have this member's registry"
    );
}

#[cfg(test)]
mod tests {
    //! Tests member 1, which has started with ten entries and follows member 2, in virtual time.

    use super::*;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::monitor::reports::tests::{comparing_collector, empty_reports};
    use crate::peer::message::{RemoteError, Response, StateHashResponse};
    use crate::tests::fixtures::{
        FakeMetrics, applied_point, current_levels, empty_registry, fake_peers, run,
    };

    /// A leader that provides this read index.
    struct FakeLeader(Option<u64>);

    impl FetchReadIndex for FakeLeader {
        async fn fetch_read_index(&self) -> Option<u64> {
            self.0
        }
    }

    #[derive(Debug, PartialEq)]
    enum Outcome {
        Matches,
        Waits,
        Diverged,
    }

    /// The index and the state hash of members 2, 3 and so on. Here, the hash after each entry is its index.
    type Peers = &'static [Option<(u64, u128)>];

    async fn compare(others: Peers, read_index: Option<u64>) -> Outcome {
        let (state, progress) = empty_registry();
        for index in 5..=10 {
            let point = AppliedPoint {
                state_hash: index.into(),
                ..applied_point(index)
            };
            state.record_hash(point);
            progress.send_replace(point);
        }
        let peers = fake_peers(move |id, _| async move {
            match others[id as usize - 2] {
                Some((index, state_hash)) => {
                    Response::StateHash(StateHashResponse { index, state_hash })
                }
                None => Response::Error(RemoteError::Loading),
            }
        });
        let voters: Vec<MemberId> = (1..).take(others.len() + 1).collect();
        let metrics = FakeMetrics::new(&[&voters], Some(2));
        let comparison = StartupComparison {
            collector: ReportCollector {
                view: metrics.view(),
                feature_levels: current_levels(),
                peers,
                state: state.clone(),
                reports: empty_reports(),
            },
            read_index_client: FakeLeader(read_index),
            last_index: Box::new(|| 10),
        };
        match tokio::time::timeout(Duration::from_secs(5), comparison.run()).await {
            Ok(()) => Outcome::Matches,
            Err(_) if state.is_diverged() => Outcome::Diverged,
            Err(_) => Outcome::Waits,
        }
    }

    #[test]
    fn a_registry_must_match_a_quorum_or_a_leader_that_has_matched() {
        const SAME: Option<(u64, u128)> = Some((10, 10));
        const OTHER: Option<(u64, u128)> = Some((10, 99));
        let rows: [(Peers, _, _); 7] = [
            (&[None, SAME], None, Outcome::Matches),
            (&[SAME, None, None, None], None, Outcome::Waits),
            (&[SAME, None, None, None], Some(10), Outcome::Matches),
            (&[None, SAME, None, None], Some(10), Outcome::Waits),
            // The histories may fork after entry 7.
            (&[Some((7, 7)), Some((7, 7))], None, Outcome::Waits),
            (&[OTHER, OTHER], Some(10), Outcome::Diverged),
            // The hash after entry 3 is not remembered here.
            (&[Some((3, 3)), None], Some(3), Outcome::Diverged),
        ];
        run(async move {
            for (others, read_index, expected) in rows {
                let outcome = compare(others, read_index).await;
                assert_eq!(outcome, expected, "{others:?}, {read_index:?}");
            }
        });
    }

    /// Member 3 takes over while the read index is fetched.
    struct ReplacedLeader(FakeMetrics);

    impl FetchReadIndex for ReplacedLeader {
        async fn fetch_read_index(&self) -> Option<u64> {
            self.0.set_leader(Some(3));
            Some(10)
        }
    }

    #[test]
    fn the_read_index_of_the_next_leader_says_nothing_about_its_predecessor() {
        run(async {
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
            let comparison = StartupComparison {
                collector: ReportCollector {
                    view: metrics.view(),
                    ..comparing_collector().0
                },
                read_index_client: ReplacedLeader(metrics),
                last_index: Box::new(|| 10),
            };
            assert_eq!(comparison.matched_leader().await, None);
            assert_eq!(comparison.matched_leader().await, Some(3));
        });
    }
}
