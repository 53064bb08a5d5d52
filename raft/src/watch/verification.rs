//! Verifies, after a start, that this member's registry matches the cluster's. Until then, the member serves no
//! linearizable reads, and provides no read index as the leader.
//!
//! After members were restored from older copies, two logs can have different entries with equal log ids. Raft cannot
//! detect that, and the handshake detects it only if a peer has a record of the lost history. So each start compares
//! state hashes first. That also keeps a diverged member fenced across restarts, without a record on disk.
//!
//! | situation | result |
//! |---|---|
//! | the member started without entries | verified: all of its entries come from this cluster |
//! | a quorum has the same registry, after all entries that the member started with | verified |
//! | the leader has the same registry there, and provides a read index | verified: the member need not reach the others |
//! | the leader's read index is before an entry that the member has applied | the histories have forked |
//!
//! A peer of another version counts as having the same registry, since the hashes cannot be compared. The periodic
//! [comparisons](crate::watch::reports) find the differences that arise later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;

use crate::peer::client::ANSWER;
use crate::peer::message::StateHashRequest;
use crate::read::barrier::Rounds;
use crate::watch::reports::ReportCollection;

/// Pause before a peer is asked for the second time. It usually lacks only the announcement of the last commit.
const MIN_BACKOFF: Duration = Duration::from_millis(5);

/// The longest pause, and the pause for a peer that does not respond.
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// How long a comparison waits for entries that the peer has applied. It delays no other comparison.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Verifies the registry of one member.
pub(crate) struct Verification<R> {
    pub(crate) collection: ReportCollection,
    pub(crate) rounds: R,
    /// Returns the index of the last entry in the log; 0 if there is none.
    pub(crate) last_index: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl<R: Rounds> Verification<R> {
    /// Returns when the registry is verified.
    pub(crate) async fn run(self) {
        let found = (self.last_index)();
        if found == 0 {
            return;
        }
        let this = Arc::new(self);
        let view = &this.collection.levels.view;
        let (mut comparisons, mut asked) = (JoinSet::new(), BTreeSet::new());
        let mut agreeing = BTreeSet::from([view.me()]);
        while !view.is_quorum(&agreeing) {
            for (id, _) in view.other_voters() {
                if asked.insert(id) {
                    comparisons.spawn(this.clone().wait_for_agreement(id, found));
                }
            }
            // Raft publishes the voters only once it runs.
            let pause = if view.voters().is_empty() {
                MIN_BACKOFF
            } else {
                MAX_BACKOFF
            };
            tokio::select! {
                Some(Ok(id)) = comparisons.join_next() => agreeing.extend(id),
                () = tokio::time::sleep(pause) => {
                    if this.verified_leader().await.is_some_and(|id| agreeing.contains(&id)) {
                        return;
                    }
                }
            }
        }
    }

    /// Returns the peer once it has the same registry; `None` if it is no longer a member. `found` is the last index of
    /// the log at the start.
    async fn wait_for_agreement(self: Arc<Self>, id: MemberId, found: u64) -> Option<MemberId> {
        let collection = &self.collection;
        let view = &collection.levels.view;
        let mut backoff = MIN_BACKOFF;
        loop {
            let (node, leader) = (view.node(id)?, view.leader());
            if let Ok(theirs) = collection
                .peers
                .call(id, &node, StateHashRequest, ANSWER)
                .await
            {
                if collection.has_other_version(id) {
                    return Some(id);
                }
                let agrees = collection.compare(id, &node, theirs, APPLY_TIMEOUT).await;
                collection.fence_if_diverged();
                // Histories are equal up to their fork. Entries that a leader has replaced no longer count.
                if agrees && theirs.index >= found.min((self.last_index)()) {
                    return Some(id);
                }
            } else {
                backoff = MAX_BACKOFF;
            }
            if view.leader() == leader {
                view.leader_changed(backoff).await;
            }
            backoff = if view.leader() == leader {
                (2 * backoff).min(MAX_BACKOFF)
            } else {
                MIN_BACKOFF
            };
        }
    }

    /// The leader, if it is another member and provides a read index, which shows that its own registry is verified.
    async fn verified_leader(&self) -> Option<MemberId> {
        let collection = &self.collection;
        let view = &collection.levels.view;
        let (leader, node) = view.other_leader()?;
        let applied = collection.state.applied();
        let index = self.rounds.index().await?;
        if view.leader() != Some(leader) {
            return None;
        }
        if index < applied {
            let compared = &collection.reports.compared;
            compared.record_fork(leader, &node.name, true);
            collection.fence_if_diverged();
            return None;
        }
        Some(leader)
    }
}

#[cfg(test)]
mod tests {
    //! Tests member 1, which has started with ten entries and follows member 2, in virtual time.

    use super::*;
    use crate::cluster::levels::Levels;
    use crate::config::UnusableFiles;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::peer::message::{RemoteError, Response, StateHashResponse};
    use crate::testing::{FakeMetrics, applied, levels, peers, registry, run};
    use crate::watch::reports::{Reports, SettingsReport};
    use crate::write::space::DiskSpace;

    /// A leader that provides this read index.
    struct Leader(Option<u64>);

    impl Rounds for Leader {
        async fn index(&self) -> Option<u64> {
            self.0
        }
    }

    #[derive(Debug, PartialEq)]
    enum Outcome {
        Verified,
        Waits,
        Fenced,
    }

    /// The index and the state hash of members 2, 3 and so on. Here, the hash after each entry is its index.
    type Peers = &'static [Option<(u64, u128)>];

    async fn verify(others: Peers, read_index: Option<u64>) -> Outcome {
        let (state, progress) = registry();
        for index in 5..=10 {
            let point = AppliedPoint {
                state_hash: index.into(),
                ..applied(index)
            };
            state.note(point);
            progress.send_replace(point);
        }
        let peers = peers(move |id, _| async move {
            match others[id as usize - 2] {
                Some((index, state_hash)) => {
                    Response::StateHash(StateHashResponse { index, state_hash })
                }
                None => Response::Error(RemoteError::Loading),
            }
        });
        let voters: Vec<MemberId> = (1..).take(others.len() + 1).collect();
        let metrics = FakeMetrics::new(&[&voters], Some(2));
        let reports = Reports::new(
            "m1".into(),
            Arc::new(DiskSpace::new(std::env::temp_dir(), Some(0), Some(0))),
            SettingsReport::new(Vec::new()),
            Box::new(|| None),
            UnusableFiles::default(),
        );
        let verification = Verification {
            collection: ReportCollection {
                levels: Levels {
                    view: metrics.view(),
                    ..levels()
                },
                peers,
                state: state.clone(),
                reports: Arc::new(reports),
            },
            rounds: Leader(read_index),
            last_index: Box::new(|| 10),
        };
        match tokio::time::timeout(Duration::from_secs(5), verification.run()).await {
            Ok(()) => Outcome::Verified,
            Err(_) if state.is_diverged() => Outcome::Fenced,
            Err(_) => Outcome::Waits,
        }
    }

    #[test]
    fn a_registry_is_verified_by_a_quorum_or_by_a_verified_leader() {
        const SAME: Option<(u64, u128)> = Some((10, 10));
        const OTHER: Option<(u64, u128)> = Some((10, 99));
        let rows: [(Peers, _, _); 7] = [
            (&[None, SAME], None, Outcome::Verified),
            (&[SAME, None, None, None], None, Outcome::Waits),
            (&[SAME, None, None, None], Some(10), Outcome::Verified),
            (&[None, SAME, None, None], Some(10), Outcome::Waits),
            // The histories may fork after entry 7.
            (&[Some((7, 7)), Some((7, 7))], None, Outcome::Waits),
            (&[OTHER, OTHER], Some(10), Outcome::Fenced),
            // The hash after entry 3 is not remembered here.
            (&[Some((3, 3)), None], Some(3), Outcome::Fenced),
        ];
        run(async move {
            for (others, read_index, expected) in rows {
                let outcome = verify(others, read_index).await;
                assert_eq!(outcome, expected, "{others:?}, {read_index:?}");
            }
        });
    }
}
