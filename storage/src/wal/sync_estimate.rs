//! Estimates how long the next disk sync will take. PURE.

use std::time::Duration;

/// An estimate above this delays elections, so an idle log probes the disk until the estimate drops again.
const PROBE_THRESHOLD: Duration = Duration::from_millis(100);

/// The durations of the last two syncs.
#[derive(Debug, Clone, Copy, Default)]
pub struct SyncEstimate([Duration; 2]);

impl SyncEstimate {
    /// Records one sync, however many appends have waited for it.
    pub fn record(&mut self, elapsed: Duration) {
        let [_, last] = self.0;
        self.0 = [last, elapsed];
    }

    /// The shorter of the last two syncs, so that a single slow sync is ignored.
    pub fn get(&self) -> Duration {
        let [before, last] = self.0;
        before.min(last)
    }

    /// Whether an idle log should sync anyway, to find out whether the disk has recovered.
    pub fn needs_probe(&self) -> bool {
        self.get() > PROBE_THRESHOLD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_slow_syncs_raise_the_estimate_and_a_fast_one_lowers_it() {
        let mut estimate = SyncEstimate::default();
        for (elapsed, expected, needs_probe) in [(8_000, 0, false), (300, 300, true), (2, 2, false)]
        {
            estimate.record(Duration::from_millis(elapsed));
            assert_eq!(estimate.get(), Duration::from_millis(expected));
            assert_eq!(estimate.needs_probe(), needs_probe);
        }
    }
}
