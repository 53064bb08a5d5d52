//! Tests when the jobs of member 1 act, and which time they count, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::{Event, Proposal};
use raftlookupd_storage::registry::db::ProposalApplier;
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};
use tokio::time::sleep;

use super::SCAN_PAGE_ROWS;
use super::clock::slew_to_wall_clock;
use super::expiry::ExpiryTask;
use super::retention::RetentionTask;
use crate::consensus::registry_state::RegistryState;
use crate::health::Alarm;
use crate::monitor::alarms::AlarmSource;
use crate::monitor::reports::tests::empty_reports;
use crate::read::clock::ClusterClock;
use crate::tasks::Tasks;
use crate::tests::fixtures::{
    FakeLog, FakeMetrics, create_topic, empty_registry, first_batch, run,
};
use crate::timing::EXPIRY_INTERVAL;
use crate::write::proposer::Proposer;

const START_TIME: u64 = 1_000_000;
const RETENTION_PERIOD: Duration = Duration::from_secs(100);

fn expiry_task(metrics: &FakeMetrics, tasks: &mut Tasks) -> (ExpiryTask, Arc<FakeLog>) {
    let (state, _) = empty_registry();
    let clock = Arc::new(ClusterClock::starting_at(START_TIME));
    let log = FakeLog::new(state.clone());
    let task = ExpiryTask {
        proposer: Proposer::start(log.clone(), clock, RETENTION_PERIOD, tasks),
        view: metrics.view(),
        state,
    };
    (task, log)
}

fn retention_task(metrics: &FakeMetrics, tasks: &mut Tasks) -> (RetentionTask, Arc<FakeLog>) {
    let (parts, log) = expiry_task(metrics, tasks);
    let task = RetentionTask {
        view: parts.view,
        state: parts.state,
        clock: Arc::new(ClusterClock::starting_at(START_TIME)),
        proposer: parts.proposer,
        reports: empty_reports(),
        retention: RETENTION_PERIOD,
    };
    (task, log)
}

#[test]
fn no_interval_that_touches_a_read_only_period_counts_towards_the_retention() {
    run(async {
        let (metrics, mut tasks) = (FakeMetrics::new(&[&[1, 2, 3]], Some(1)), Tasks::default());
        let (task, log) = retention_task(&metrics, &mut tasks);
        let alarms = task.reports.alarms.clone();
        tasks.spawn(task.run());
        sleep(Duration::from_secs(5)).await;
        log.take_proposed();
        for (leader, is_read_only, expected) in [
            (1, false, &[20_000][..]),
            (1, true, &[0]),
            (1, false, &[0]),
            (1, false, &[20_000]),
            (2, true, &[]),
            (1, false, &[0]),
        ] {
            metrics.set_leader(Some(leader));
            alarms.set(AlarmSource::Repair, is_read_only.then_some(Alarm::NoMemory));
            sleep(Duration::from_secs(10)).await;
            let counted = log.take_proposed().into_iter().map(|event| match event {
                Event::ClockTick {
                    max_elapsed_ms,
                    retention_ms: 100_000,
                    ..
                } => max_elapsed_ms,
                other => panic!("{other:?}"),
            });
            assert_eq!(Vec::from_iter(counted), expected);
        }
    });
}

#[test]
fn no_name_is_marked_while_a_member_is_read_only() {
    run(async {
        let (metrics, mut tasks) = (FakeMetrics::new(&[&[1, 2, 3]], Some(1)), Tasks::default());
        let (task, _log) = retention_task(&metrics, &mut tasks);
        let (state, alarms) = (task.state.clone(), task.reports.alarms.clone());
        let creation = Proposal {
            batches: vec![first_batch(1, vec![create_topic("unused")])],
            leader_events: Vec::new(),
        };
        state.write(|db| db.apply(&creation)).unwrap();
        alarms.set(AlarmSource::Repair, Some(Alarm::NoMemory));
        tasks.spawn(task.run());
        for expected in [0, 1] {
            sleep(Duration::from_secs(25)).await;
            assert_eq!(state.read(|db| db.idle_and_pinned_counts().0), expected);
            alarms.set(AlarmSource::Repair, None);
        }
    });
}

#[test]
fn only_the_wall_clock_of_the_leader_corrects_the_time() {
    run(async {
        let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
        let clock = Arc::new(ClusterClock::starting_at(0));
        tokio::spawn(slew_to_wall_clock(metrics.view(), clock.clone(), || {
            START_TIME
        }));
        sleep(Duration::from_secs(50)).await;
        assert_eq!(clock.now(), 50_000);
        metrics.set_leader(Some(1));
        sleep(Duration::from_secs(50)).await;
        assert!((100_900..=101_000).contains(&clock.now()), "{clock:?}");
    });
}

#[test]
fn only_the_leader_expires_nsqds_and_it_waits_for_no_timer() {
    run(async {
        for leader in [1, 3] {
            for is_away_first in [true, false] {
                let (metrics, mut tasks) = (
                    FakeMetrics::new(&[&[1, 2, 3]], Some(leader)),
                    Tasks::default(),
                );
                let (task, log) = expiry_task(&metrics, &mut tasks);
                let nsqds = (0..=SCAN_PAGE_ROWS).map(|number| ProducerId {
                    broadcast_address: format!("h{number}"),
                    tcp_port: 4150,
                });
                let attach = |producer| Event::Attach {
                    producer,
                    remote_address: "10.0.0.1:50000".into(),
                    info: PeerInfo::default(),
                    at: 1,
                };
                // All nsqds connect to members 1 and 2, and leave member 1 after member 2 has died.
                let mut batches = vec![first_batch(1, nsqds.clone().map(attach).collect()); 2];
                batches[0].member = 2;
                let at = START_TIME;
                let mut ends = first_batch(
                    1,
                    nsqds
                        .map(|producer| Event::Detach {
                            producer,
                            at: at.into(),
                        })
                        .collect(),
                );
                ends.sequence = 2;
                let away = Event::Away {
                    member: 2,
                    last_heard: 2,
                    at,
                };
                let mut entries = [
                    (batches, vec![]),
                    (vec![ends], vec![]),
                    (vec![], vec![away]),
                ];
                if is_away_first {
                    entries.swap(1, 2);
                }
                let state = task.state.clone();
                tasks.spawn(task.run());
                for (batches, leader_events) in entries {
                    assert_eq!(log.take_proposed(), []);
                    apply_and_wake(
                        &state,
                        &Proposal {
                            batches,
                            leader_events,
                        },
                    );
                    sleep(EXPIRY_INTERVAL / 10).await;
                }
                let expired = if leader == 1 { SCAN_PAGE_ROWS + 1 } else { 0 };
                let mut proposed = log.take_proposed();
                proposed.retain(|event| !matches!(event, Event::ClockTick { .. }));
                assert_eq!(proposed.len(), expired, "{leader}, {is_away_first}");
            }
        }
    });
}

/// Applies an entry as the state machine does.
fn apply_and_wake(state: &RegistryState, entry: &Proposal) {
    let mut applier = ProposalApplier::new(entry, None);
    loop {
        let step = state.write(|db| applier.step(db)).unwrap();
        state.wake_watchers(&step);
        if step.is_last {
            return;
        }
    }
}
