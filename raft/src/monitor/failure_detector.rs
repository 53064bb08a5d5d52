//! Decides at the leader which members are away. PURE.
//!
//! Only monotonic time counts, and only while the leader itself was running, because a suspended leader receives
//! nothing through no fault of the members. A new leader first gives every member the full timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::timing::{PEER_SILENCE_TIMEOUT, SUSPENSION_THRESHOLD};

/// Minimum time between two records of the same member as away.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(3);

/// A member, as seen by the leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ObservedMember {
    pub(crate) member: MemberId,
    /// The time of its last keep-alive, or of the last log message that it accepted.
    pub(crate) last_contact: Option<Instant>,
    /// Whether it is already recorded as away, or has never proposed anything.
    pub(crate) is_exempt: bool,
}

/// A member to be recorded as away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AbsentMember {
    pub(crate) member: MemberId,
    /// A lower bound of the time since the last contact.
    pub(crate) silence: Duration,
}

/// The leader's failure detector.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    leadership: Option<LeadershipState>,
    last_reported: BTreeMap<MemberId, Instant>,
}

#[derive(Debug)]
struct LeadershipState {
    since: Instant,
    last_check: Instant,
    /// When this member last heard from the previous leader, which would have recorded any earlier absence.
    previous_leader_contact: Option<Instant>,
}

impl FailureDetector {
    /// Records that this member does not lead, or has no quorum.
    pub(crate) fn reset(&mut self) {
        self.leadership = None;
    }

    /// Returns the other members that are newly away. `previous_leader_contact` is when this member last heard from the
    /// previous leader.
    pub(crate) fn detect(
        &mut self,
        now: Instant,
        previous_leader_contact: Option<Instant>,
        members: &[ObservedMember],
    ) -> Vec<AbsentMember> {
        // A leader that was suspended starts over.
        self.leadership
            .take_if(|leadership| now - leadership.last_check > SUSPENSION_THRESHOLD);
        let leadership = self.leadership.get_or_insert(LeadershipState {
            since: now,
            last_check: now,
            previous_leader_contact,
        });
        leadership.last_check = now;
        let mut absent = Vec::new();
        for observed in members {
            let last_contact = observed
                .last_contact
                .max(leadership.previous_leader_contact)
                .unwrap_or(leadership.since);
            let is_silent =
                now.duration_since(last_contact.max(leadership.since)) > PEER_SILENCE_TIMEOUT;
            let last_reported = self.last_reported.get(&observed.member);
            let was_just_reported =
                last_reported.is_some_and(|at| now.duration_since(*at) < MIN_REPEAT_INTERVAL);
            if observed.is_exempt || !is_silent || was_just_reported {
                continue;
            }
            self.last_reported.insert(observed.member, now);
            absent.push(AbsentMember {
                member: observed.member,
                silence: now.duration_since(last_contact),
            });
        }
        absent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A detector that observes one member.
    struct Fixture {
        detector: FailureDetector,
        start: Instant,
        last_contact: Option<Instant>,
        away: bool,
    }

    impl Fixture {
        fn new() -> Self {
            Fixture {
                detector: FailureDetector::default(),
                start: Instant::now(),
                last_contact: None,
                away: false,
            }
        }

        fn at(&self, millis: u64) -> Instant {
            self.start + Duration::from_millis(millis)
        }

        fn record_contact(&mut self, millis: u64) {
            self.last_contact = Some(self.at(millis));
        }

        fn check(&mut self, millis: u64, previous_leader_contact: Option<u64>) -> Option<u128> {
            let observed = ObservedMember {
                member: 2,
                last_contact: self.last_contact,
                is_exempt: self.away,
            };
            let previous_leader_contact = previous_leader_contact.map(|millis| self.at(millis));
            let absent =
                self.detector
                    .detect(self.at(millis), previous_leader_contact, &[observed]);
            absent.first().map(|absent| absent.silence.as_millis())
        }
    }

    #[test]
    fn a_member_is_away_after_three_missed_keep_alives() {
        let mut fixture = Fixture::new();
        for second in 0..10 {
            fixture.record_contact(1000 * second);
            assert_eq!(fixture.check(1000 * second + 100, None), None);
        }
        for second in 10..12 {
            assert_eq!(fixture.check(1000 * second, None), None);
        }
        assert_eq!(fixture.check(12_001, None), Some(3_001));
        fixture.away = true;
        assert_eq!(fixture.check(13_000, None), None);
    }

    #[test]
    fn a_refused_or_flapping_record_is_not_repeated_at_once() {
        let mut fixture = Fixture::new();
        let mut records = 0;
        for check in 0..100 {
            records += usize::from(fixture.check(100 * check, None).is_some());
        }
        assert_eq!(records, 3, "in ten seconds, the first after three");
    }

    #[test]
    fn a_new_leader_grants_the_full_timeout_and_counts_from_the_previous_one() {
        let mut fixture = Fixture::new();
        fixture.record_contact(500);
        for second in 10..14 {
            assert_eq!(fixture.check(1000 * second, Some(9_000)), None);
        }
        assert_eq!(fixture.check(13_001, Some(9_000)), Some(4_001));
    }

    #[test]
    fn a_suspended_leader_records_no_one_as_away() {
        let mut fixture = Fixture::new();
        fixture.record_contact(0);
        assert_eq!(fixture.check(100, None), None);
        assert_eq!(fixture.check(3_600_000, None), None);
        fixture.detector.reset();
        assert_eq!(fixture.check(3_604_000, None), None);
    }
}
