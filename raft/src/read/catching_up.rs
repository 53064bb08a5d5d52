//! Waits, after a start, until this member has the data of its cluster.
//!
//! A member that serves reads earlier does harm: nsqd trusts an empty list of channels, and its first messages miss the
//! channels. So a member serves reads only once it has applied everything that was committed when it first reached a
//! leader:
//!
//! | member | leader | serves reads |
//! |---|---|---|
//! | new, or with an empty data path | any | once it has caught up |
//! | voter with older data | reached | once it has caught up |
//! | voter with older data | none, or none with a quorum | from the older data, marked stale |
//!
//! A member becomes a voter only when it has caught up, so each voter has data.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::read::barrier::Rounds;

/// Pause before a leader is asked again, unless another one becomes known.
const RETRY: Duration = Duration::from_millis(10);

/// Interval between requests that show whether the leader is still there.
const CHECK: Duration = Duration::from_millis(250);

/// A leader that provides no read index for this long has no quorum.
const HOPELESS: Duration = Duration::from_secs(5);

/// Interval between log lines.
const REMIND: Duration = Duration::from_secs(10);

/// Waits for the data of one member.
pub(crate) struct CatchingUp<R> {
    pub(crate) rounds: R,
    pub(crate) view: View,
    pub(crate) state: Arc<RegistryState>,
    /// A voter stops waiting after this long without contact with a leader.
    pub(crate) patience: Duration,
}

impl<R: Rounds> CatchingUp<R> {
    /// Returns when this member may serve reads.
    pub(crate) async fn run(self) {
        let begun = Instant::now();
        let (mut confirmed, mut reminded) = (begun, begun);
        let mut wanted = None;
        loop {
            let index = self.rounds.index().await;
            if index.is_some() {
                confirmed = Instant::now();
            }
            wanted = wanted.or(index);
            if let Some(wanted) = wanted
                && self.applies(wanted).await
            {
                return;
            }
            let has_quorum = wanted.is_some() || begun.elapsed() < HOPELESS;
            let is_heard =
                self.heard().max(Some(confirmed)) > Instant::now().checked_sub(self.patience);
            if self.view.voters().contains(&self.view.me()) && !(has_quorum && is_heard) {
                tracing::warn!("no leader yet: serving reads from local state, which may be stale");
                return;
            }
            if reminded.elapsed() >= REMIND {
                reminded = Instant::now();
                let applied = self.state.applied();
                tracing::info!(
                    applied,
                    wanted,
                    "still loading: waiting for the leader's data"
                );
            }
            if wanted.is_none() {
                self.view.leader_changed(RETRY).await;
            }
        }
    }

    /// Waits briefly for this index to be applied, and returns whether it is.
    async fn applies(&self, index: u64) -> bool {
        let applied = self.state.wait_applied(index);
        tokio::time::timeout(CHECK, applied).await == Ok(true)
    }

    /// When a leader last sent something.
    fn heard(&self) -> Option<Instant> {
        self.view.contacts().leader_heard().map(Instant::from_std)
    }
}

#[cfg(test)]
mod tests {
    //! Tests when a member begins to serve reads, with a leader that the test controls.

    use std::sync::Mutex;

    use tokio::sync::watch;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::testing::{FakeMetrics, applied, registry, run};

    const PATIENCE: Duration = Duration::from_secs(1);

    /// A leader that provides this read index.
    #[derive(Clone, Default)]
    struct Leader(Arc<Mutex<Option<u64>>>);

    impl Rounds for Leader {
        async fn index(&self) -> Option<u64> {
            *self.0.lock().unwrap()
        }
    }

    /// Member 1 after its start.
    struct Scene {
        leader: Leader,
        applied: watch::Sender<AppliedPoint>,
        view: View,
        running: JoinHandle<()>,
    }

    impl Scene {
        fn new(voters: &[u64]) -> Scene {
            let (state, progress) = registry();
            let (leader, view) = (Leader::default(), FakeMetrics::new(&[voters], None).view());
            let catching_up = CatchingUp {
                rounds: leader.clone(),
                view: view.clone(),
                state,
                patience: PATIENCE,
            };
            Scene {
                leader,
                applied: progress,
                view,
                running: tokio::spawn(catching_up.run()),
            }
        }

        fn commits(&self, index: Option<u64>) {
            *self.leader.0.lock().unwrap() = index;
        }

        /// Whether the member serves reads after this time.
        async fn answers_after(&self, time: Duration) -> bool {
            tokio::time::sleep(time).await;
            self.running.is_finished()
        }
    }

    #[test]
    fn a_member_answers_once_it_has_what_was_committed_when_it_joined() {
        run(async {
            for voters in [&[1, 2, 3][..], &[2, 3]] {
                let scene = Scene::new(voters);
                scene.commits(Some(10));
                assert!(!scene.answers_after(CHECK).await);
                // Others write faster than this member applies.
                scene.commits(Some(1_000));
                scene.applied.send_replace(applied(9));
                assert!(!scene.answers_after(60 * PATIENCE).await, "however long");
                scene.applied.send_replace(applied(10));
                assert!(scene.answers_after(Duration::from_millis(1)).await);
            }
        });
    }

    #[test]
    fn a_voter_without_a_leader_answers_from_what_it_has() {
        run(async {
            let scene = Scene::new(&[1, 2, 3]);
            assert!(!scene.answers_after(PATIENCE - RETRY).await);
            assert!(scene.answers_after(3 * RETRY).await);
            // The leader is lost halfway.
            let scene = Scene::new(&[1, 2, 3]);
            scene.commits(Some(10));
            assert!(!scene.answers_after(5 * PATIENCE).await);
            scene.commits(None);
            assert!(scene.answers_after(PATIENCE + 2 * CHECK).await);
        });
    }

    #[test]
    fn a_new_member_never_answers_without_data() {
        run(async {
            let scene = Scene::new(&[2, 3]);
            assert!(!scene.answers_after(10 * HOPELESS).await);
        });
    }

    #[test]
    fn a_leader_that_is_heard_but_has_no_quorum_is_given_up() {
        run(async {
            let scene = Scene::new(&[1, 2, 3]);
            let view = scene.view.clone();
            let heartbeats = tokio::spawn(async move {
                loop {
                    view.contacts().record_leader_heard();
                    tokio::time::sleep(PATIENCE / 10).await;
                }
            });
            assert!(!scene.answers_after(HOPELESS - PATIENCE).await);
            assert!(scene.answers_after(PATIENCE + 2 * RETRY).await);
            heartbeats.abort();
        });
    }
}
