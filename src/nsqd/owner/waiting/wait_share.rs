//! Detects an nsqd that spends most of its time waiting for commits. PURE.

use std::time::Duration;

use crate::nsqd::owner::MonotonicTime;

/// A measurement ends after this much waiting, so that a short burst of commands is not reported.
const MIN_MEASURED_WAIT: Duration = Duration::from_secs(1);

/// A longer pause shows that the nsqd has no backlog, and starts a new measurement.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Measures the share of its time that one session waits for `OK`.
#[derive(Debug, Default)]
pub(super) struct WaitShare {
    started_at: MonotonicTime,
    /// When the last wait ended.
    waited_until: MonotonicTime,
    waited: Duration,
    was_reported: bool,
}

impl WaitShare {
    /// Records a wait. Pipelined commands wait together, and count once.
    pub(super) fn record(&mut self, since: MonotonicTime, now: MonotonicTime) {
        let since = since.max(self.waited_until);
        if self.waited.is_zero() || since > self.waited_until + MAX_PAUSE {
            self.started_at = since;
            self.waited = Duration::ZERO;
        }
        self.waited += now.saturating_sub(since);
        self.waited_until = now;
    }

    /// Returns `true` once, when the nsqd is found to wait for more than half of its time.
    pub(super) fn should_report(&mut self, count_members: impl FnOnce() -> usize) -> bool {
        if self.was_reported || self.waited < MIN_MEASURED_WAIT {
            return false;
        }
        // nsqd sends each command to its members in turn, and waits about as long at each of them.
        let members = u32::try_from(count_members()).unwrap_or(u32::MAX).max(1);
        let waited = std::mem::take(&mut self.waited).saturating_mul(members);
        self.was_reported = waited > self.waited_until.saturating_sub(self.started_at) / 2;
        self.was_reported
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the reports about an nsqd that waits 10 ms here for each command.
    fn reports(interval_millis: u64, members: usize) -> usize {
        let mut share = WaitShare::default();
        let reported = (0..1_000).filter(|number| {
            let since = Duration::from_millis(60_000 + number * interval_millis);
            share.record(since, since + Duration::from_millis(10));
            share.should_report(|| members)
        });
        reported.count()
    }

    #[test]
    fn the_waits_at_all_members_of_an_nsqd_add_up() {
        assert_eq!(reports(11, 1), 1);
        assert_eq!(reports(35, 1), 0);
        assert_eq!(reports(35, 3), 1);
        assert_eq!(reports(100, 3), 0);
    }
}
