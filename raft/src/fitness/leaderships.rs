//! Remembers how far a new leader can rely on the leaders before it. PURE.
//!
//! A leader needs some seconds to record an absence. One that leads only briefly, as often happens when an outage ends,
//! says nothing about the members that it has not recorded as away.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::timing::{ABSENCE_DETECTION_TIME, SUSPENSION_THRESHOLD};

/// A period in which one leader has led without interruption.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leadership {
    since: Instant,
    pub(crate) until: Instant,
    /// The end of the last leadership, this one included, that was long enough to record absences.
    pub(crate) absences_checked_at: Option<Instant>,
}

/// The last leadership in each of the last two terms that this process has seen, as a follower or as the leader.
#[derive(Debug, Default)]
pub(crate) struct Leaderships(BTreeMap<u64, Leadership>);

impl Leaderships {
    /// Records that the leader of this term was leading at this time.
    pub(crate) fn record(&mut self, term: u64, at: Instant) {
        let current = self.0.get(&term).copied();
        // After such a gap, the leader's failure detector starts over.
        let since = current
            .filter(|current| at <= current.until + SUSPENSION_THRESHOLD)
            .map_or(at, |current| current.since);
        let absences_checked_at = if at >= since + ABSENCE_DETECTION_TIME {
            Some(at)
        } else {
            let last = current.or_else(|| self.before(term));
            last.and_then(|last| last.absences_checked_at)
        };
        let leadership = Leadership {
            since,
            until: at,
            absences_checked_at,
        };
        self.0.insert(term, leadership);
        if self.0.len() > 2 {
            self.0.pop_first();
        }
    }

    /// The last leadership before this term.
    pub(crate) fn before(&self, term: u64) -> Option<Leadership> {
        self.0.range(..term).next_back().map(|(_, last)| *last)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::time::Duration;

    use super::*;

    /// Takes terms with the seconds in which their leaders led. Returns when absences were last checked before term 9.
    fn checked_at(periods: &[(u64, RangeInclusive<u64>)]) -> Option<u64> {
        let (start, mut leaderships) = (Instant::now(), Leaderships::default());
        for (term, seconds) in periods {
            for second in seconds.clone() {
                leaderships.record(*term, start + Duration::from_secs(second));
            }
        }
        Some((leaderships.before(9)?.absences_checked_at? - start).as_secs())
    }

    #[test]
    fn only_five_seconds_of_one_leader_count() {
        assert_eq!(checked_at(&[(1, 0..=4)]), None);
        assert_eq!(checked_at(&[(1, 0..=5)]), Some(5));
        assert_eq!(checked_at(&[(1, 0..=4), (2, 4..=8)]), None);
        assert_eq!(checked_at(&[(1, 0..=7), (2, 8..=9), (3, 9..=12)]), Some(7));
    }

    #[test]
    fn a_leader_starts_over_after_an_interruption() {
        assert_eq!(checked_at(&[(1, 0..=7), (1, 9..=10)]), Some(10));
        assert_eq!(checked_at(&[(1, 0..=7), (1, 10..=14)]), Some(7));
        assert_eq!(checked_at(&[(1, 0..=7), (1, 10..=15)]), Some(15));
    }

    #[test]
    fn a_leader_does_not_rely_on_its_own_term() {
        assert_eq!(checked_at(&[(1, 0..=7), (2, 9..=9), (9, 10..=30)]), Some(7));
    }
}
