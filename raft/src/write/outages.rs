//! Dates the absences that no leader could record, because the cluster had no quorum.
//!
//! The registry keeps an nsqd for a member that showed a sign of life after the nsqd had left the others. Without a
//! record, it assumes that a restarted member was alive until shortly before its restart, and so would list the nsqds that
//! stopped during the outage.

use std::ops::Range;
use std::time::Duration;

use raftlookupd_storage::event::{Event, MemberBatch};
use raftlookupd_storage::registry::values::UnixMillis;
use tokio::time::{Instant, timeout};

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::fitness::presence::PreviousLeader;
use crate::read::clock::millis;
use crate::timing::MAX_SUBMIT_TIMEOUT;
use crate::write::proposer::Proposer;

/// How long after an outage the first batch of a restarted member may arrive.
const FIRST_BATCH_WINDOW: Duration = Duration::from_secs(10);

/// A longer time without a leader counts as an outage.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(1);

/// The previous leader is assumed to have led for this long after its last record. This exceeds the registry's tolerance
/// for clock differences, so that a disconnect from before the outage counts as older than the members' signs of life.
const LAST_RECORD_MARGIN_MS: UnixMillis = 1_000;

/// What this leader knows about the previous one. `cluster_time` is the current time.
pub(crate) fn previous_leader(
    view: &ClusterView,
    state: &RegistryState,
    cluster_time: UnixMillis,
) -> Option<PreviousLeader> {
    // Only the registry shows what happened before this process started.
    let estimate = |recorded: UnixMillis| {
        let age = cluster_time.saturating_sub(recorded.saturating_add(LAST_RECORD_MARGIN_MS));
        Instant::now().checked_sub(Duration::from_millis(age))
    };
    let Some(observed) = view.contacts().previous_leadership(view.term()) else {
        let recorded = state.term_start(view.term())?.last_recorded_time;
        return estimate(recorded).map(PreviousLeader::established_until);
    };
    // What brief leaders have recorded since the load would hide the outage before them.
    let checked_at = observed
        .absences_checked_at
        .or_else(|| estimate(state.recorded_time_at_load()?));
    Some(PreviousLeader {
        last_contact: observed.until,
        absences_checked_at: checked_at.unwrap_or(observed.until).min(observed.until),
    })
}

/// Records a member as away before this batch is proposed, if the batch ends an unrecorded absence with a restart.
pub(crate) async fn record_absence_before(
    batch: &MemberBatch,
    view: &ClusterView,
    state: &RegistryState,
    proposer: &Proposer,
) {
    if view.is_leader() && is_unrecorded_restart(batch, state) {
        // An outage ends with this leader's first entry, and the batch may arrive before that is applied.
        let _ = timeout(MAX_SUBMIT_TIMEOUT, state.wait_for_term(view.term())).await;
    }
    if let Some(absence) = unrecorded_absence(batch, view, state, proposer.cluster_time()) {
        // If this fails, the registry estimates when the member was last alive.
        let _ = proposer.submit_leader_events(vec![absence]).await;
    }
}

/// Whether this is the first batch of a restarted member that is not recorded as away.
fn is_unrecorded_restart(batch: &MemberBatch, state: &RegistryState) -> bool {
    batch.sequence == 1
        && state.read(|db| {
            db.member(batch.member)
                .is_some_and(|row| row.incarnation < batch.incarnation && row.away.is_none())
        })
}

fn unrecorded_absence(
    batch: &MemberBatch,
    view: &ClusterView,
    state: &RegistryState,
    at: UnixMillis,
) -> Option<Event> {
    let member = batch.member;
    if !is_unrecorded_restart(batch, state) {
        return None;
    }
    let contact = view.contacts().get(member).unwrap_or_default();
    let outage = previous_leader(view, state, at).and_then(|previous| {
        // If this leader knew the member's earlier process, it has seen any silence itself.
        let start = if contact.has_restarted {
            previous.last_contact
        } else {
            previous.absences_checked_at
        };
        outage_before_term(start, view, state)
    });
    // The member could report nothing while it was silent, nor during an outage, even if it responded then.
    let last_heard = contact
        .last_silence
        .into_iter()
        .chain(outage)
        .filter(|period| period.end.elapsed() < FIRST_BATCH_WINDOW)
        .map(|period| period.start)
        .min()?;
    Some(Event::Away {
        member,
        last_heard: at.saturating_sub(millis(last_heard.elapsed())),
        at,
    })
}

/// The time from `start` until the current term, unless it was only a failover.
fn outage_before_term(
    start: Instant,
    view: &ClusterView,
    state: &RegistryState,
) -> Option<Range<Instant>> {
    let end = state.term_start(view.term())?.applied_at;
    // Only other members can have seen nsqds stop meanwhile.
    (end > start + MAX_FAILOVER_TIME && !view.other_nodes().is_empty()).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftlookupd_storage::event::Proposal;
    use tokio::sync::watch;
    use tokio::time::sleep;

    use super::*;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::read::clock::ClusterClock;
    use crate::tasks::Tasks;
    use crate::tests::fixtures::{
        FakeLog, FakeMetrics, applied_point, current_levels, empty_registry, run, settle,
    };
    use crate::timing::ABSENCE_DETECTION_TIME;

    const NOW: UnixMillis = 60_000;

    /// Member 1 of three, whose registry has a batch of member 2, and was last changed at second 20.
    struct Fixture {
        view: ClusterView,
        state: Arc<RegistryState>,
        applied: watch::Sender<AppliedPoint>,
    }

    fn batch(incarnation: u64, sequence: u64) -> MemberBatch {
        MemberBatch {
            member: 2,
            incarnation,
            sequence,
            at: 0,
            events: Vec::new(),
        }
    }

    impl Fixture {
        fn new() -> Fixture {
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(1));
            metrics.raise_term();
            let (state, applied) = empty_registry();
            let fixture = Fixture {
                view: metrics.view(),
                state,
                applied,
            };
            let tick = Event::ClockTick {
                at: 20_000,
                max_elapsed_ms: 0,
                retention_ms: 0,
            };
            fixture.apply(vec![batch(1, 1)], tick);
            fixture.state.record_load(NOW);
            fixture
        }

        /// Follows the previous leader for as long as it needs to record absences.
        async fn follow_leader(&self) {
            for _ in 0..=ABSENCE_DETECTION_TIME.as_secs() {
                sleep(Duration::from_secs(1)).await;
                self.view.contacts().record_leader_contact(0);
            }
        }

        fn apply(&self, batches: Vec<MemberBatch>, event: Event) {
            let entry = Proposal {
                batches,
                leader_events: vec![event],
            };
            self.state.write(|db| db.apply(&entry)).unwrap();
        }

        fn absence(&self, incarnation: u64, sequence: u64) -> Option<Event> {
            unrecorded_absence(&batch(incarnation, sequence), &self.view, &self.state, NOW)
        }

        async fn call_after(&self, seconds: u64) {
            sleep(Duration::from_secs(seconds)).await;
            self.view.contacts().record_request(2);
        }
    }

    fn away(last_heard: UnixMillis) -> Option<Event> {
        Some(Event::Away {
            member: 2,
            last_heard,
            at: NOW,
        })
    }

    #[test]
    fn a_silence_is_recorded_when_it_ends_with_a_restart() {
        run(async {
            let fixture = Fixture::new();
            fixture.call_after(0).await;
            fixture.call_after(2).await;
            assert_eq!(fixture.absence(2, 1), None, "it was never away");
            fixture.call_after(9).await;
            fixture.call_after(1).await;
            assert_eq!(fixture.absence(2, 1), away(50_000));
            assert_eq!(fixture.absence(1, 2), None, "it has not restarted");
            assert_eq!(fixture.absence(1, 1), None, "it repeats its first batch");
            assert_eq!(fixture.absence(2, 2), None, "only the first batch counts");
            fixture.apply(Vec::new(), away(50_000).unwrap());
            assert_eq!(fixture.absence(2, 1), None, "it is recorded");
        });
    }

    #[test]
    fn a_silence_that_ended_long_before_a_restart_is_no_absence() {
        run(async {
            let fixture = Fixture::new();
            fixture.call_after(0).await;
            fixture.call_after(9).await;
            for second in 0..12 {
                assert_eq!(fixture.absence(2, 1).is_some(), second < 10);
                fixture.call_after(1).await;
            }
        });
    }

    #[test]
    fn a_member_that_restarts_as_an_outage_ends_was_absent_although_it_has_responded() {
        run(async {
            let fixture = Fixture::new();
            fixture.follow_leader().await;
            for _ in 0..20 {
                fixture.call_after(1).await;
            }
            fixture.state.record_term_start(fixture.view.term());
            assert_eq!(fixture.absence(2, 1), away(40_000));
            for _ in 0..FIRST_BATCH_WINDOW.as_secs() {
                assert!(fixture.absence(2, 1).is_some());
                fixture.call_after(1).await;
            }
            assert_eq!(fixture.absence(2, 1), None, "it has been present since");
        });
    }

    #[test]
    fn an_outage_is_recorded_if_the_batch_overtakes_the_first_entry_of_the_term() {
        run(async {
            let Fixture {
                view,
                state,
                applied,
            } = Fixture::new();
            let (log, mut tasks) = (FakeLog::new(state.clone()), Tasks::default());
            let clock = Arc::new(ClusterClock::starting_at(NOW));
            let proposer = Proposer::start(log.clone(), current_levels(), clock, &mut tasks);
            let begin_term = async {
                settle().await;
                state.record_term_start(view.term());
                applied.send_replace(applied_point(1));
            };
            let restart = batch(2, 1);
            tokio::join!(
                record_absence_before(&restart, &view, &state, &proposer),
                begin_term
            );
            let proposed = log.take_proposed();
            assert!(
                matches!(
                    proposed[..],
                    [Event::Away {
                        last_heard: 21_000,
                        ..
                    }]
                ),
                "{proposed:?}"
            );
        });
    }

    #[test]
    fn a_restart_after_a_failover_is_no_absence() {
        run(async {
            let fixture = Fixture::new();
            fixture.follow_leader().await;
            sleep(MAX_FAILOVER_TIME / 2).await;
            fixture.state.record_term_start(fixture.view.term());
            for _ in 0..FIRST_BATCH_WINDOW.as_secs() {
                fixture.call_after(1).await;
                assert_eq!(fixture.absence(2, 1), None);
            }
        });
    }

    #[test]
    fn the_earlier_term_of_a_reelected_leader_is_no_outage() {
        run(async {
            let fixture = Fixture::new();
            let (contacts, term) = (fixture.view.contacts(), fixture.view.term());
            contacts.record_leader_contact(0);
            for _ in 0..30 {
                sleep(Duration::from_secs(1)).await;
                contacts.record_leadership(term - 1, Instant::now());
            }
            sleep(Duration::from_secs(5)).await;
            fixture.state.record_term_start(term);
            contacts.record_leadership(term, Instant::now());
            assert_eq!(fixture.absence(2, 1), away(55_000));
        });
    }

    #[test]
    fn a_brief_leader_does_not_vouch_for_a_process_that_this_one_never_knew() {
        run(async {
            let fixture = Fixture::new();
            let tick = Event::ClockTick {
                at: NOW,
                max_elapsed_ms: 0,
                retention_ms: 0,
            };
            fixture.apply(Vec::new(), tick);
            fixture.view.contacts().record_leader_contact(0);
            fixture.state.record_term_start(fixture.view.term());
            for _ in 0..2 {
                fixture.view.contacts().record_process(2, 7);
                assert_eq!(fixture.absence(2, 1), away(21_000));
            }
            fixture.view.contacts().record_process(2, 8);
            assert_eq!(fixture.absence(2, 1), None);
        });
    }

    #[test]
    fn a_leader_that_started_during_the_outage_dates_it_by_the_registry() {
        run(async {
            let fixture = Fixture::new();
            fixture.state.record_term_start(fixture.view.term() + 1);
            assert_eq!(fixture.absence(2, 1), None, "that is another term");
            fixture.state.record_term_start(fixture.view.term());
            assert_eq!(fixture.absence(2, 1), away(21_000));
            sleep(FIRST_BATCH_WINDOW).await;
            assert_eq!(fixture.absence(2, 1), None, "this is a later restart");
            fixture.follow_leader().await;
            fixture.state.record_term_start(fixture.view.term());
            assert_eq!(fixture.absence(2, 1), None, "it has followed a leader");
        });
    }
}
