//! Computes how long nsqds have to reconnect. PURE.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use raftlookupd_raft::health::SUSPENSION_THRESHOLD;

/// How long an nsqd has to reconnect after its member has restarted. nsqd 1.3.0 notices a closed connection at its next
/// PING and reconnects at the following PING. That took 29 s when measured, and takes longer if other lookupds are slow.
pub(crate) const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(45);

/// Computes the start of the reconnect grace period that ends now.
///
/// Only time with a quorum counts, because without a quorum no member can record that an nsqd has reconnected.
#[derive(Debug, Default)]
pub(super) struct GracePeriod {
    /// The intervals without a quorum within the grace period, oldest first.
    outages: VecDeque<Range<Duration>>,
    last_check: Duration,
}

impl GracePeriod {
    /// Records whether there is a quorum, and returns how long ago the grace period began: an nsqd that disconnected
    /// earlier has had enough time to reconnect. Returns `None` if this process has not had a quorum for long enough.
    /// `now` is the time since a fixed point in the life of the process.
    pub(super) fn check(&mut self, now: Duration, has_quorum: bool) -> Option<Duration> {
        let last_check = std::mem::replace(&mut self.last_check, now);
        if !has_quorum || now.saturating_sub(last_check) > SUSPENSION_THRESHOLD {
            match self.outages.back_mut() {
                Some(last) if last.end == last_check => last.end = now,
                _ => self.outages.push_back(last_check..now),
            }
        }
        let (mut period_start, mut remaining) = (now, RECONNECT_GRACE_PERIOD);
        for outage in self.outages.iter().rev() {
            let counted = period_start.saturating_sub(outage.end);
            if counted >= remaining {
                break;
            }
            remaining -= counted;
            period_start = outage.start;
        }
        let period_start = period_start.checked_sub(remaining)?;
        // This bounds the number of outages, because a check with a quorum lies between any two.
        self.outages.retain(|outage| outage.end > period_start);
        Some(now.saturating_sub(period_start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks once a second. `outages` are seconds without a quorum.
    fn length_at(end: u64, outages: &[(u64, u64)]) -> Option<u64> {
        let mut period = GracePeriod::default();
        let mut length = None;
        for second in 0..=end {
            let has_quorum = !outages
                .iter()
                .any(|(from, to)| (*from..*to).contains(&second));
            length = period.check(Duration::from_secs(second), has_quorum);
            assert!(period.outages.len() <= 45);
        }
        length.map(|length| length.as_secs())
    }

    #[test]
    fn time_without_a_quorum_does_not_count() {
        assert_eq!(length_at(44, &[]), None);
        assert_eq!(length_at(45, &[]), Some(45));
        assert_eq!(length_at(500, &[]), Some(45));
        // An outage is counted from the check before its first second.
        assert_eq!(length_at(100, &[(70, 80)]), Some(55));
        assert_eq!(
            length_at(100, &[(60, 61), (70, 80), (99, 101)]),
            Some(45 + 1 + 10 + 2)
        );
        assert_eq!(length_at(100, &[(54, 55)]), Some(45));
        assert_eq!(length_at(30, &[(0, 30)]), None);
        assert_eq!(length_at(73, &[(0, 30)]), None);
        assert_eq!(length_at(75, &[(0, 31)]), Some(45));
    }

    #[test]
    fn time_while_suspended_does_not_count() {
        let mut period = GracePeriod::default();
        assert_eq!(period.check(Duration::from_secs(3600), true), None);
        for second in 3601..3645 {
            assert_eq!(period.check(Duration::from_secs(second), true), None);
        }
        let length = period.check(Duration::from_secs(3645), true);
        assert_eq!(length, Some(RECONNECT_GRACE_PERIOD));
    }
}
