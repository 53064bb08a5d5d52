//! Guarantees that the next local read is at least as new as the request.
//!
//! Requests share rounds: one that arrives during a round joins the next one. A round (`round`)
//! obtains the read index and waits until this member has applied it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::error::{Error, Result};

/// Pause after a failed round.
const RETRY: Duration = Duration::from_millis(20);

/// A member that has not applied the read index by then is too far behind to answer.
const CATCH_UP: Duration = Duration::from_millis(500);

/// After this long without a successful round, requests are refused at once. Longer than an
/// election takes.
const HOPELESS: Duration = Duration::from_secs(3);

/// Pause between rounds without callers, which continue until one succeeds again.
const PROBE: Duration = Duration::from_millis(100);

/// Obtains read indexes from the cluster.
pub(crate) trait Rounds: Send + Sync + 'static {
    /// The index that a read starting now must see applied; `None` if no leader confirmed one.
    fn index(&self) -> impl Future<Output = Option<u64>> + Send;
}

/// Confirms reads for one member.
pub(crate) struct Barrier {
    /// When this member began to answer reads.
    started: Instant,
    state: Arc<RegistryState>,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
    arrived: Notify,
    progress: Mutex<Progress>,
}

struct Progress {
    /// The start of the last successful round. Local reads are at least as new as that.
    confirmed: Option<Instant>,
    /// The time since which every round has failed.
    failing_since: Option<Instant>,
}

impl Barrier {
    /// Starts the task that makes the rounds. It runs on the runtime of the callers: waking a
    /// thread of another runtime takes longer than asking the leader.
    pub(crate) fn start(
        rounds: impl Rounds,
        view: View,
        state: Arc<RegistryState>,
        tasks: &mut JoinSet<()>,
        readers: &Handle,
    ) -> Arc<Self> {
        let barrier = Arc::new(Barrier {
            started: Instant::now(),
            state,
            waiting: Mutex::default(),
            arrived: Notify::new(),
            progress: Mutex::new(Progress {
                confirmed: None,
                failing_since: None,
            }),
        });
        tasks.spawn_on(barrier.clone().run(rounds, view), readers);
        barrier
    }

    /// After `Ok`, a read includes everything acknowledged by any member before this call.
    pub(crate) async fn wait(&self, deadline: Duration) -> Result<()> {
        let failing_since = self.progress().failing_since;
        if failing_since.is_some_and(|since| since.elapsed() > HOPELESS) {
            return Err(Error::NoQuorum);
        }
        let (done, confirmed) = oneshot::channel();
        self.waiting().push(done);
        self.arrived.notify_one();
        match tokio::time::timeout(deadline, confirmed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Error::NoQuorum),
        }
    }

    /// The last time at which this member is known to have been up to date, since it started.
    pub(crate) fn confirmed(&self) -> Option<std::time::Instant> {
        self.progress().confirmed.map(Instant::into_std)
    }

    /// The time since this member began to answer reads.
    pub(crate) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    async fn run(self: Arc<Self>, rounds: impl Rounds, view: View) {
        let mut joined = Vec::new();
        loop {
            let hopeless = self.progress().failing_since.is_some();
            joined.append(&mut self.waiting());
            joined.retain(|waiter| !waiter.is_closed());
            if joined.is_empty() && !hopeless {
                self.arrived.notified().await;
                // Requests that have already arrived on other connections join this round, instead of
                // waiting for the next one.
                tokio::task::yield_now().await;
                continue;
            }
            let started = Instant::now();
            if self.round(&rounds).await {
                let mut progress = self.progress();
                progress.confirmed = Some(started);
                progress.failing_since = None;
                drop(progress);
                for waiter in joined.drain(..) {
                    // The caller may have given up.
                    let _ = waiter.send(());
                }
            } else {
                // Not the round's start: this process may have been suspended since.
                let now = Instant::now();
                self.progress().failing_since.get_or_insert(now);
                let pause = if joined.is_empty() { PROBE } else { RETRY };
                view.leader_changed(pause).await;
            }
        }
    }

    async fn round(&self, rounds: &impl Rounds) -> bool {
        let Some(index) = rounds.index().await else {
            return false;
        };
        let applied = self.state.wait_applied(index);
        matches!(tokio::time::timeout(CATCH_UP, applied).await, Ok(true))
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<oneshot::Sender<()>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    //! Tests the barrier with rounds that the test ends.

    use tokio::sync::{mpsc, watch};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::testing::{FakeMetrics, applied, registry, run, settle};

    /// Ends a round, with this read index or without one.
    type Outcome = oneshot::Sender<Option<u64>>;

    struct FakeRounds(mpsc::UnboundedSender<Outcome>);

    impl Rounds for FakeRounds {
        async fn index(&self) -> Option<u64> {
            let (outcome, ended) = oneshot::channel();
            self.0.send(outcome).unwrap();
            ended.await.ok().flatten()
        }
    }

    /// A barrier, and the rounds that it makes.
    struct Scene {
        barrier: Arc<Barrier>,
        rounds: mpsc::UnboundedReceiver<Outcome>,
        metrics: FakeMetrics,
        applied: watch::Sender<AppliedPoint>,
        _tasks: JoinSet<()>,
    }

    type Caller = JoinHandle<Result<()>>;

    const DEADLINE: Duration = Duration::from_secs(1);

    impl Scene {
        fn new() -> Scene {
            let (sender, rounds) = mpsc::unbounded_channel();
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
            let (state, applied) = registry();
            let mut tasks = JoinSet::new();
            let (fake, view) = (FakeRounds(sender), metrics.view());
            Scene {
                barrier: Barrier::start(fake, view, state, &mut tasks, &Handle::current()),
                rounds,
                metrics,
                applied,
                _tasks: tasks,
            }
        }

        async fn call(&self, deadline: Duration) -> Caller {
            let barrier = self.barrier.clone();
            let caller = tokio::spawn(async move { barrier.wait(deadline).await });
            settle().await;
            caller
        }

        async fn round(&mut self) -> Outcome {
            self.rounds.recv().await.unwrap()
        }

        /// Whether no further round is in progress.
        fn is_idle(&mut self) -> bool {
            self.rounds.try_recv().is_err()
        }

        /// Makes all rounds fail for this long. Returns their number.
        async fn fail_for(&mut self, time: Duration) -> usize {
            let mut count = 0;
            let fail = async {
                loop {
                    self.round().await.send(None).unwrap();
                    count += 1;
                }
            };
            tokio::time::timeout(time, fail).await.unwrap_err();
            count
        }
    }

    fn is_ok(caller: &Result<()>) -> bool {
        caller.is_ok()
    }

    #[test]
    fn a_request_never_joins_a_round_in_progress() {
        run(async {
            let mut scene = Scene::new();
            let first = scene.call(DEADLINE).await;
            let round = scene.round().await;
            let late = [scene.call(DEADLINE).await, scene.call(DEADLINE).await];
            assert!(scene.is_idle(), "one round at a time");
            round.send(Some(0)).unwrap();
            first.await.unwrap().unwrap();
            let round = scene.round().await;
            settle().await;
            assert!(late.iter().all(|caller| !caller.is_finished()));
            round.send(Some(0)).unwrap();
            for caller in late {
                caller.await.unwrap().unwrap();
            }
            settle().await;
            assert!(
                scene.is_idle(),
                "the two share a round, and no other follows"
            );
        });
    }

    #[test]
    fn a_read_waits_until_its_index_is_applied() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(Some(7)).unwrap();
            scene.applied.send_replace(applied(6));
            settle().await;
            assert!(!caller.is_finished());
            scene.applied.send_replace(applied(7));
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn a_member_that_is_too_far_behind_makes_another_round() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(Some(7)).unwrap();
            let again = scene.round().await;
            assert!(!caller.is_finished());
            again.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn a_failed_round_is_repeated_until_the_deadline() {
        run(async {
            let mut scene = Scene::new();
            let begun = Instant::now();
            let caller = scene.call(DEADLINE).await;
            let rounds = scene.fail_for(DEADLINE).await;
            assert!(rounds > 10, "{rounds}");
            assert!(matches!(caller.await.unwrap(), Err(Error::NoQuorum)));
            assert_eq!(begun.elapsed(), DEADLINE);
        });
    }

    #[test]
    fn a_new_leader_is_tried_at_once() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(None).unwrap();
            settle().await;
            let failed = Instant::now();
            scene.metrics.lead(Some(3));
            scene.round().await.send(Some(0)).unwrap();
            assert!(is_ok(&caller.await.unwrap()));
            assert_eq!(failed.elapsed(), Duration::ZERO);
        });
    }

    #[test]
    fn requests_are_refused_at_once_after_seconds_without_a_quorum() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.fail_for(HOPELESS - Duration::from_millis(50)).await;
            assert!(matches!(caller.await.unwrap(), Err(Error::NoQuorum)));
            let waits = scene.call(DEADLINE).await;
            assert!(!waits.is_finished());
            scene.fail_for(DEADLINE).await;
            let refused = scene.call(DEADLINE).await;
            assert!(refused.is_finished());
            assert!(matches!(refused.await.unwrap(), Err(Error::NoQuorum)));
            drop(waits);
        });
    }

    #[test]
    fn probing_continues_until_a_round_succeeds() {
        run(async {
            let mut scene = Scene::new();
            drop(scene.call(Duration::from_millis(1)).await);
            scene.round().await.send(None).unwrap();
            scene.fail_for(2 * HOPELESS).await;
            let probes = scene.fail_for(10 * PROBE).await;
            assert!((9..=11).contains(&probes), "{probes}");
            scene.round().await.send(Some(0)).unwrap();
            tokio::time::sleep(2 * PROBE).await;
            assert!(scene.is_idle(), "probing must stop");
            let caller = scene.call(DEADLINE).await;
            assert!(!caller.is_finished(), "it must wait, not fail at once");
            scene.round().await.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn abandoned_calls_cause_no_round() {
        run(async {
            let mut scene = Scene::new();
            let first = scene.call(DEADLINE).await;
            let round = scene.round().await;
            let late = scene.call(Duration::from_millis(1)).await;
            assert!(late.await.unwrap().is_err());
            round.send(Some(0)).unwrap();
            first.await.unwrap().unwrap();
            settle().await;
            assert!(scene.is_idle());
        });
    }

    #[test]
    fn a_read_is_as_new_as_the_start_of_its_round() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            let round = scene.round().await;
            let started = Instant::now();
            tokio::time::sleep(Duration::from_millis(100)).await;
            round.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
            assert_eq!(scene.barrier.confirmed(), Some(started.into_std()));
        });
    }
}
