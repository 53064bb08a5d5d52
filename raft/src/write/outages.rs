//! Dates the absences that no leader could record, because the cluster had no quorum.
//!
//! The registry keeps an nsqd for a member that showed a sign of life after the nsqd had left the others. Without a
//! record, it assumes that a restarted member was alive until shortly before its restart, and so would list the nsqds that
//! stopped during the outage.

use std::ops::Range;
use std::time::Duration;

use raftlookupd_storage::event::{Event, MemberBatch};
use raftlookupd_storage::registry::values::UnixMillis;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::read::clock::millis;
use crate::write::proposer::Proposer;

/// How long after an outage the first batch of a restarted member may arrive.
const FIRST_BATCH_WINDOW: Duration = Duration::from_secs(10);

/// A longer time without a leader counts as an outage.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(1);

/// The previous leader is assumed to have led for this long after its last record. This exceeds the registry's tolerance
/// for clock differences, so that a disconnect from before the outage counts as older than the members' signs of life.
const LAST_RECORD_MARGIN_MS: UnixMillis = 1_000;

/// When the previous leader was last known to lead. `cluster_time` is the current time.
pub(crate) fn previous_leader_contact(
    view: &ClusterView,
    state: &RegistryState,
    cluster_time: UnixMillis,
) -> Option<Instant> {
    let observed = view.contacts().previous_leader_contact(view.term());
    observed.or_else(|| {
        // This process has started during the outage, so only the registry shows when that began.
        let recorded = state.term_start(view.term())?.last_recorded_time;
        let age = cluster_time.saturating_sub(recorded.saturating_add(LAST_RECORD_MARGIN_MS));
        Instant::now().checked_sub(Duration::from_millis(age))
    })
}

/// Records a member as away before this batch is proposed, if the batch ends an unrecorded absence with a restart.
pub(crate) async fn record_absence_before(
    batch: &MemberBatch,
    view: &ClusterView,
    state: &RegistryState,
    proposer: &Proposer,
) {
    if let Some(absence) = unrecorded_absence(batch, view, state, proposer.cluster_time()) {
        // If this fails, the registry estimates when the member was last alive.
        let _ = proposer.submit_leader_events(vec![absence]).await;
    }
}

fn unrecorded_absence(
    batch: &MemberBatch,
    view: &ClusterView,
    state: &RegistryState,
    at: UnixMillis,
) -> Option<Event> {
    let member = batch.member;
    let is_unrecorded_restart = batch.sequence == 1
        && state.read(|db| {
            db.member(member)
                .is_some_and(|row| row.incarnation < batch.incarnation && row.away.is_none())
        });
    if !is_unrecorded_restart {
        return None;
    }
    let contact = view.contacts().get(member);
    let silence = contact.and_then(|contact| contact.last_silence);
    // The member could report nothing while it was silent, nor during an outage, even if it responded then.
    let last_heard = silence
        .into_iter()
        .chain(outage_before_term(view, state, at))
        .filter(|period| period.end.elapsed() < FIRST_BATCH_WINDOW)
        .map(|period| period.start)
        .min()?;
    Some(Event::Away {
        member,
        last_heard: at.saturating_sub(millis(last_heard.elapsed())),
        at,
    })
}

/// The time without a leader before the current term, unless it was only a failover.
fn outage_before_term(
    view: &ClusterView,
    state: &RegistryState,
    at: UnixMillis,
) -> Option<Range<Instant>> {
    let start = previous_leader_contact(view, state, at)?;
    let end = state.term_start(view.term())?.applied_at;
    // Only other members can have seen nsqds stop meanwhile.
    (end > start + MAX_FAILOVER_TIME && !view.other_nodes().is_empty()).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftlookupd_storage::event::Proposal;
    use tokio::time::sleep;

    use super::*;
    use crate::tests::fixtures::{FakeMetrics, empty_registry, run};

    const NOW: UnixMillis = 60_000;

    /// Member 1 of three, whose registry has a batch of member 2, and was last changed at second 20.
    struct Fixture {
        view: ClusterView,
        state: Arc<RegistryState>,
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
            let fixture = Fixture {
                view: FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view(),
                state: empty_registry().0,
            };
            let tick = Event::ClockTick {
                at: 20_000,
                max_elapsed_ms: 0,
                retention_ms: 0,
            };
            fixture.apply(vec![batch(1, 1)], tick);
            fixture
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
            fixture.view.contacts().record_leader_contact();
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
    fn a_restart_after_a_failover_is_no_absence() {
        run(async {
            let fixture = Fixture::new();
            fixture.view.contacts().record_leader_contact();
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
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(1));
            metrics.raise_term();
            let fixture = Fixture {
                view: metrics.view(),
                ..Fixture::new()
            };
            let (contacts, term) = (fixture.view.contacts(), fixture.view.term());
            contacts.record_leader_contact();
            sleep(Duration::from_secs(30)).await;
            contacts.record_leadership(term - 1, Instant::now());
            sleep(Duration::from_secs(5)).await;
            fixture.state.record_term_start(term);
            contacts.record_leadership(term, Instant::now());
            assert_eq!(fixture.absence(2, 1), away(55_000));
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
            fixture.state.record_term_start(fixture.view.term());
            fixture.view.contacts().record_leader_contact();
            assert_eq!(fixture.absence(2, 1), None, "it has followed a leader");
        });
    }
}
