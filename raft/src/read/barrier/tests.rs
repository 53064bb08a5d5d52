//! Tests the barrier with rounds whose results the test controls.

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
    _tasks: Tasks,
}

type Caller = JoinHandle<Result<()>>;

const DEADLINE: Duration = Duration::from_secs(1);

impl Scene {
    fn new() -> Scene {
        let scene = Scene::unverified();
        scene.barrier.record_verified();
        scene
    }

    fn unverified() -> Scene {
        let (sender, rounds) = mpsc::unbounded_channel();
        let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
        let (state, applied) = registry();
        let mut tasks = Tasks::default();
        let authority = ReadAuthority {
            view: metrics.view(),
            facts: Arc::default(),
            state,
        };
        Scene {
            barrier: Barrier::start(
                FakeRounds(sender),
                authority,
                &mut tasks,
                &Handle::current(),
            ),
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
fn a_lease_replaces_rounds_until_it_ends() {
    run(async {
        let mut scene = Scene::new();
        let facts = scene.barrier.authority.facts.clone();
        scene.applied.send_replace(applied(7));
        for (last, after) in [(8, Duration::ZERO), (7, RETRY)] {
            facts.leases().appended(7);
            facts.leases().hold(7, Instant::now().into_std());
            scene.barrier.wait(Duration::ZERO).await.unwrap();
            assert!(scene.is_idle());
            facts.leases().appended(last);
            tokio::time::advance(after).await;
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(Some(7)).unwrap();
            caller.await.unwrap().unwrap();
        }
        assert_eq!(scene.barrier.leased(), 2);
    });
}

#[test]
fn a_member_whose_registry_has_diverged_confirms_no_read() {
    run(async {
        let mut scene = Scene::new();
        scene.barrier.authority.state.set_diverged(true);
        let refused = scene.call(DEADLINE).await.await.unwrap();
        assert!(matches!(refused, Err(Error::NoQuorum)) && scene.is_idle());
    });
}

#[test]
fn a_read_waits_until_the_registry_is_verified() {
    run(async {
        let mut scene = Scene::unverified();
        let caller = scene.call(DEADLINE).await;
        tokio::time::sleep(DEADLINE / 2).await;
        assert!(scene.is_idle() && !caller.is_finished());
        scene.barrier.record_verified();
        scene.round().await.send(Some(0)).unwrap();
        caller.await.unwrap().unwrap();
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

/// A leader that was just elected gives no read index before it has applied an entry of its own.
#[test]
fn the_first_failed_round_is_repeated_soon() {
    run(async {
        let mut scene = Scene::new();
        let caller = scene.call(DEADLINE).await;
        scene.round().await.send(None).unwrap();
        let failed = Instant::now();
        scene.round().await.send(Some(0)).unwrap();
        assert!(is_ok(&caller.await.unwrap()));
        assert_eq!(failed.elapsed(), FIRST_RETRY);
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
