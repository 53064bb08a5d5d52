//! Tests the barrier with rounds whose results the test controls.

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::*;
use crate::consensus::registry_state::AppliedPoint;
use crate::tests::fixtures::{FakeMetrics, applied_point, read_index_source, run, settle};

/// Ends a round, with this read index or without one.
type Outcome = oneshot::Sender<Option<u64>>;

struct FakeReadIndexClient(mpsc::UnboundedSender<Outcome>);

impl FetchReadIndex for FakeReadIndexClient {
    async fn fetch_read_index(&self) -> Option<u64> {
        let (outcome, ended) = oneshot::channel();
        self.0.send(outcome).unwrap();
        ended.await.ok().flatten()
    }
}

/// A barrier, and the rounds that it makes.
struct Fixture {
    barrier: Arc<Barrier>,
    rounds: mpsc::UnboundedReceiver<Outcome>,
    metrics: FakeMetrics,
    applied: watch::Sender<AppliedPoint>,
    _tasks: Tasks,
}

type Caller = JoinHandle<Result<()>>;

const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Fixture {
    fn new() -> Fixture {
        let fixture = Fixture::unmatched();
        fixture.barrier.record_registry_match();
        fixture
    }

    fn unmatched() -> Fixture {
        let (sender, rounds) = mpsc::unbounded_channel();
        let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
        let (source, applied) = read_index_source(metrics.view(), None);
        let (client, mut tasks) = (FakeReadIndexClient(sender), Tasks::default());
        Fixture {
            barrier: Barrier::start(client, source, &mut tasks, &Handle::current()),
            rounds,
            metrics,
            applied,
            _tasks: tasks,
        }
    }

    async fn start_read(&self, deadline: Duration) -> Caller {
        let barrier = self.barrier.clone();
        let caller = tokio::spawn(async move { barrier.wait(deadline).await });
        settle().await;
        caller
    }

    async fn round(&mut self) -> Outcome {
        self.rounds.recv().await.unwrap()
    }

    /// Ends the next round with this read index, and expects the caller to succeed.
    async fn confirm(&mut self, caller: Caller, index: u64) {
        self.round().await.send(Some(index)).unwrap();
        caller.await.unwrap().unwrap();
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

#[test]
fn a_request_never_joins_a_round_in_progress() {
    run(async {
        let mut fixture = Fixture::new();
        let first = fixture.start_read(READ_TIMEOUT).await;
        let round = fixture.round().await;
        let later = [
            fixture.start_read(READ_TIMEOUT).await,
            fixture.start_read(READ_TIMEOUT).await,
        ];
        assert!(fixture.is_idle(), "one round at a time");
        round.send(Some(0)).unwrap();
        first.await.unwrap().unwrap();
        let round = fixture.round().await;
        settle().await;
        assert!(later.iter().all(|caller| !caller.is_finished()));
        round.send(Some(0)).unwrap();
        for caller in later {
            caller.await.unwrap().unwrap();
        }
        settle().await;
        assert!(
            fixture.is_idle(),
            "the two share a round, and no other follows"
        );
    });
}

#[test]
fn a_bounded_number_of_long_rounds_overlap_and_confirm_only_earlier_requests() {
    run(async {
        let (mut fixture, round_trip) = (Fixture::new(), Duration::from_millis(40));
        let first = fixture.start_read(READ_TIMEOUT).await;
        tokio::time::sleep(round_trip).await;
        assert!(fixture.round().await.send(Some(0)).is_ok() && fixture.is_idle());
        first.await.unwrap().unwrap();

        let (mut callers, mut rounds) = (Vec::new(), Vec::new());
        for _ in 0..=MAX_ROUNDS {
            callers.push(fixture.start_read(READ_TIMEOUT).await);
            rounds.extend(fixture.rounds.try_recv());
            tokio::time::sleep(round_trip / 2).await;
        }
        assert_eq!(rounds.len(), MAX_ROUNDS as usize);
        let released = |callers: &[Caller]| Vec::from_iter(callers.iter().map(Caller::is_finished));
        // A round overtakes the one before it.
        rounds.remove(1).send(Some(0)).unwrap();
        settle().await;
        assert_eq!(released(&callers), [true, true, false, false, false]);
        rounds.remove(0).send(Some(0)).unwrap();
        rounds.remove(0).send(None).unwrap();
        settle().await;
        assert_eq!(released(&callers), [true, true, false, false, false]);
        fixture.round().await.send(Some(0)).unwrap();
        for caller in callers {
            caller.await.unwrap().unwrap();
        }
        // The failure of a round that was overtaken does not count.
        rounds.remove(0).send(None).unwrap();
        settle().await;
        assert_eq!(fixture.barrier.status.lock().failing_since, None);
    });
}

#[test]
fn a_lease_replaces_rounds_until_it_ends() {
    run(async {
        let mut fixture = Fixture::new();
        let read_state = fixture.barrier.source.read_state.clone();
        fixture.applied.send_replace(applied_point(7));
        for (last, after) in [(8, Duration::ZERO), (7, MAX_RETRY_BACKOFF)] {
            read_state.leases().set_last_index(7);
            read_state.leases().set_own_lease(7, Instant::now());
            fixture.barrier.wait(Duration::ZERO).await.unwrap();
            assert!(fixture.is_idle());
            read_state.leases().set_last_index(last);
            tokio::time::advance(after).await;
            let caller = fixture.start_read(READ_TIMEOUT).await;
            fixture.confirm(caller, 7).await;
        }
        assert_eq!(fixture.barrier.leased_reads(), 2);
    });
}

#[test]
fn a_member_whose_registry_has_diverged_confirms_no_read() {
    run(async {
        let mut fixture = Fixture::new();
        fixture.barrier.source.state.set_diverged(true);
        let refused = fixture.start_read(READ_TIMEOUT).await.await.unwrap();
        assert!(matches!(refused, Err(Error::NoQuorum)) && fixture.is_idle());
    });
}

#[test]
fn a_read_waits_until_the_registry_has_matched() {
    run(async {
        let mut fixture = Fixture::unmatched();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        tokio::time::sleep(READ_TIMEOUT / 2).await;
        assert!(fixture.is_idle() && !caller.is_finished());
        fixture.barrier.record_registry_match();
        fixture.confirm(caller, 0).await;
    });
}

#[test]
fn a_read_waits_until_its_index_is_applied() {
    run(async {
        let mut fixture = Fixture::new();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        fixture.round().await.send(Some(7)).unwrap();
        fixture.applied.send_replace(applied_point(6));
        settle().await;
        assert!(!caller.is_finished());
        fixture.applied.send_replace(applied_point(7));
        caller.await.unwrap().unwrap();
    });
}

#[test]
fn a_member_that_is_too_far_behind_makes_another_round() {
    run(async {
        let mut fixture = Fixture::new();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        fixture.round().await.send(Some(7)).unwrap();
        let again = fixture.round().await;
        assert!(!caller.is_finished());
        again.send(Some(0)).unwrap();
        caller.await.unwrap().unwrap();
    });
}

#[test]
fn a_failed_round_is_repeated_until_the_deadline() {
    run(async {
        let mut fixture = Fixture::new();
        let started_at = Instant::now();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        let rounds = fixture.fail_for(READ_TIMEOUT).await;
        assert!(rounds > 10, "{rounds}");
        assert!(matches!(caller.await.unwrap(), Err(Error::NoQuorum)));
        assert_eq!(started_at.elapsed(), READ_TIMEOUT);
    });
}

/// A leader that was just elected gives no read index before it has applied an entry of its own.
#[test]
fn the_first_failed_round_is_repeated_soon() {
    run(async {
        let mut fixture = Fixture::new();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        fixture.round().await.send(None).unwrap();
        let failed = Instant::now();
        fixture.confirm(caller, 0).await;
        assert_eq!(failed.elapsed(), MIN_RETRY_BACKOFF);
    });
}

#[test]
fn a_new_leader_is_tried_at_once() {
    run(async {
        let mut fixture = Fixture::new();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        fixture.round().await.send(None).unwrap();
        settle().await;
        let failed = Instant::now();
        fixture.metrics.set_leader(Some(3));
        fixture.confirm(caller, 0).await;
        assert_eq!(failed.elapsed(), Duration::ZERO);
    });
}

#[test]
fn requests_are_refused_at_once_after_seconds_without_a_quorum() {
    run(async {
        let mut fixture = Fixture::new();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        fixture
            .fail_for(FAIL_FAST_THRESHOLD - Duration::from_millis(50))
            .await;
        assert!(matches!(caller.await.unwrap(), Err(Error::NoQuorum)));
        let waits = fixture.start_read(READ_TIMEOUT).await;
        assert!(!waits.is_finished());
        fixture.fail_for(READ_TIMEOUT).await;
        let refused = fixture.start_read(READ_TIMEOUT).await;
        assert!(refused.is_finished());
        assert!(matches!(refused.await.unwrap(), Err(Error::NoQuorum)));
        drop(waits);
    });
}

#[test]
fn after_a_start_without_a_leader_requests_are_refused_until_a_probe_succeeds() {
    run(async {
        let mut fixture = Fixture::new();
        settle().await;
        fixture.barrier.fail_fast();
        let refused = fixture.start_read(READ_TIMEOUT).await;
        assert!(refused.is_finished());
        assert!(matches!(refused.await.unwrap(), Err(Error::NoQuorum)));
        fixture.round().await.send(Some(0)).unwrap();
        settle().await;
        let caller = fixture.start_read(READ_TIMEOUT).await;
        fixture.confirm(caller, 0).await;
    });
}

#[test]
fn probing_continues_until_a_round_succeeds() {
    run(async {
        let mut fixture = Fixture::new();
        drop(fixture.start_read(Duration::from_millis(1)).await);
        fixture.round().await.send(None).unwrap();
        fixture.fail_for(2 * FAIL_FAST_THRESHOLD).await;
        let probes = fixture.fail_for(10 * PROBE_INTERVAL).await;
        assert!((9..=11).contains(&probes), "{probes}");
        fixture.round().await.send(Some(0)).unwrap();
        tokio::time::sleep(2 * PROBE_INTERVAL).await;
        assert!(fixture.is_idle(), "probing must stop");
        let caller = fixture.start_read(READ_TIMEOUT).await;
        assert!(!caller.is_finished(), "it must wait, not fail at once");
        fixture.confirm(caller, 0).await;
    });
}

#[test]
fn abandoned_calls_cause_no_round() {
    run(async {
        let mut fixture = Fixture::new();
        let first = fixture.start_read(READ_TIMEOUT).await;
        let round = fixture.round().await;
        let later = fixture.start_read(Duration::from_millis(1)).await;
        assert!(later.await.unwrap().is_err());
        round.send(Some(0)).unwrap();
        first.await.unwrap().unwrap();
        settle().await;
        assert!(fixture.is_idle());
    });
}

#[test]
fn a_read_is_as_new_as_the_start_of_its_round() {
    run(async {
        let mut fixture = Fixture::new();
        let caller = fixture.start_read(READ_TIMEOUT).await;
        let round = fixture.round().await;
        let started = Instant::now();
        tokio::time::sleep(Duration::from_millis(100)).await;
        round.send(Some(0)).unwrap();
        caller.await.unwrap().unwrap();
        assert_eq!(fixture.barrier.last_confirmed(), Some(started));
    });
}

#[test]
fn a_round_waits_for_more_callers_only_while_rounds_are_shared() {
    let mut waiters = Waiters::default();
    let mut run_round = |callers: usize| {
        let channels = Vec::from_iter((0..callers).map(|_| oneshot::channel()));
        let (senders, _receivers): (Vec<_>, Vec<_>) = channels.into_iter().unzip();
        senders.into_iter().for_each(|sender| waiters.push(sender));
        let round = waiters.begin_round(false);
        waiters.end_round(round);
        waiters.expects_more_callers()
    };
    let expected_more = (0..1_000).filter(|_| run_round(1)).count();
    assert_eq!(expected_more, usize::from(MAX_UNSHARED_ROUNDS) - 1);
    assert!(run_round(2) && run_round(1));
}
