//! Decides at the leader which members are away. PURE.
//!
//! Only monotonic time counts, and only while the leader itself was running, because a suspended leader receives
//! nothing through no fault of the members. A new leader first gives every member the full timeout.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

use crate::health::SILENT;

/// A leader that has made no check for this long was suspended.
const STOPPED: Duration = Duration::from_millis(2_500);

/// Minimum time between two records of the same member as away.
const AGAIN: Duration = Duration::from_secs(3);

/// A member, as seen by the leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ObservedMember {
    pub(crate) member: MemberId,
    /// The time of its last keep-alive, or of the last log message that it accepted.
    pub(crate) heard: Option<Instant>,
    /// Whether it is already recorded as away, or has never proposed anything.
    pub(crate) settled: bool,
}

/// A member to be recorded as away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Absent {
    pub(crate) member: MemberId,
    /// A lower bound of the time since the last contact.
    pub(crate) silence: Duration,
}

/// The leader's failure detector.
#[derive(Debug, Default)]
pub(crate) struct Absence {
    leading: Option<Leading>,
    recorded: BTreeMap<MemberId, Instant>,
}

#[derive(Debug)]
struct Leading {
    since: Instant,
    looked: Instant,
    /// When this member last heard from the previous leader, which would have recorded any earlier absence.
    led_before: Option<Instant>,
}

impl Absence {
    /// Records that this member does not lead, or has no quorum.
    pub(crate) fn not_leading(&mut self) {
        self.leading = None;
    }

    /// Returns the other members that are newly away. `previous_leader_contact` is when this member last heard from the
    /// previous leader.
    pub(crate) fn judge(
        &mut self,
        now: Instant,
        led_before: Option<Instant>,
        members: &[ObservedMember],
    ) -> Vec<Absent> {
        let stopped = |leading: &Leading| now.duration_since(leading.looked) > STOPPED;
        if self.leading.as_ref().is_none_or(stopped) {
            self.leading = Some(Leading {
                since: now,
                looked: now,
                led_before,
            });
        }
        let Some(leading) = &mut self.leading else {
            return Vec::new();
        };
        leading.looked = now;
        let mut absent = Vec::new();
        for seen in members {
            let heard = seen.heard.max(leading.led_before).unwrap_or(leading.since);
            let quiet = now.duration_since(heard.max(leading.since)) > SILENT;
            let recorded = self.recorded.get(&seen.member);
            let again = recorded.is_some_and(|at| now.duration_since(*at) < AGAIN);
            if seen.settled || !quiet || again {
                continue;
            }
            self.recorded.insert(seen.member, now);
            absent.push(Absent {
                member: seen.member,
                silence: now.duration_since(heard),
            });
        }
        absent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A detector that observes one member.
    struct Story {
        absence: Absence,
        begin: Instant,
        heard: Option<Instant>,
        away: bool,
    }

    impl Story {
        fn new() -> Self {
            Story {
                absence: Absence::default(),
                begin: Instant::now(),
                heard: None,
                away: false,
            }
        }

        fn at(&self, millis: u64) -> Instant {
            self.begin + Duration::from_millis(millis)
        }

        fn hear(&mut self, millis: u64) {
            self.heard = Some(self.at(millis));
        }

        fn look(&mut self, millis: u64, led_before: Option<u64>) -> Option<u128> {
            let seen = ObservedMember {
                member: 2,
                heard: self.heard,
                settled: self.away,
            };
            let led_before = led_before.map(|millis| self.at(millis));
            let absent = self.absence.judge(self.at(millis), led_before, &[seen]);
            absent.first().map(|absent| absent.silence.as_millis())
        }
    }

    #[test]
    fn a_member_is_away_after_three_missed_keep_alives() {
        let mut story = Story::new();
        for second in 0..10 {
            story.hear(1000 * second);
            assert_eq!(story.look(1000 * second + 100, None), None);
        }
        for second in 10..12 {
            assert_eq!(story.look(1000 * second, None), None);
        }
        assert_eq!(story.look(12_001, None), Some(3_001));
        story.away = true;
        assert_eq!(story.look(13_000, None), None);
    }

    #[test]
    fn a_refused_or_flapping_record_is_not_repeated_at_once() {
        let mut story = Story::new();
        let mut records = 0;
        for look in 0..100 {
            records += usize::from(story.look(100 * look, None).is_some());
        }
        assert_eq!(records, 3, "in ten seconds, the first after three");
    }

    #[test]
    fn a_new_leader_grants_the_full_timeout_and_counts_from_the_previous_one() {
        let mut story = Story::new();
        story.hear(500);
        for second in 10..14 {
            assert_eq!(story.look(1000 * second, Some(9_000)), None);
        }
        assert_eq!(story.look(13_001, Some(9_000)), Some(4_001));
    }

    #[test]
    fn a_suspended_leader_records_no_one_as_away() {
        let mut story = Story::new();
        story.hear(0);
        assert_eq!(story.look(100, None), None);
        assert_eq!(story.look(3_600_000, None), None);
        story.absence.not_leading();
        assert_eq!(story.look(3_604_000, None), None);
    }
}
