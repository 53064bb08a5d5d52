//! Limits how long a session waits for a slow cluster. PURE.
//!
//! nsqd registers one name at a time. Until it has registered them all, it sends no PING and does not fetch the
//! channels of new topics. If every command waited for a slow commit, an nsqd with many names would be stuck for
//! minutes. So each session has a [`WaitBudget`], which matters only while [`LatencyTracker`] reports that the cluster
//! is slow.

use std::time::Duration;

use crate::nsqd::owner::MonotonicTime;

/// A commit or barrier that takes longer than this is slow.
const SLOW_THRESHOLD: Duration = Duration::from_millis(20);

/// The extra time that a commit may take for each event that was applied meanwhile. A busy cluster is not slow:
/// rejecting commands would not relieve it.
const TIME_PER_EVENT: Duration = Duration::from_micros(200);

/// The number of consecutive slow samples after which commands may be rejected. Fewer samples can be due to one stalled
/// fsync.
const MIN_SLOW_SAMPLES: u32 = 3;

/// The budget of a new session, and the most that a session can save up.
const MAX_BUDGET: Duration = Duration::from_secs(1);

/// The budget refills by the elapsed time divided by this number.
const REFILL_DIVISOR: u32 = 10;

/// The start of a commit or barrier.
#[derive(Debug, Clone, Copy)]
pub(in crate::nsqd::owner) struct SampleStart {
    pub(super) at: MonotonicTime,
    /// The number of events that the registry had applied.
    pub(super) applied_events: u64,
}

/// Judges whether commits, or barriers, are slow.
#[derive(Debug, Default)]
pub(super) struct LatencyTracker {
    slow_samples: u32,
    /// The duration of the last slow sample.
    expected: Duration,
    /// The end of the last sample.
    sampled_until: MonotonicTime,
}

impl LatencyTracker {
    /// Records a sample. Overlapping samples count once, because they have waited for the same thing.
    pub(super) fn record(
        &mut self,
        started: SampleStart,
        ended: MonotonicTime,
        applied_events: u64,
    ) {
        let events = applied_events.saturating_sub(started.applied_events);
        let load = TIME_PER_EVENT.saturating_mul(events.try_into().unwrap_or(u32::MAX));
        if ended.saturating_sub(started.at) <= SLOW_THRESHOLD.saturating_add(load) {
            self.slow_samples = 0;
        } else if started.at >= self.sampled_until {
            self.slow_samples = self.slow_samples.saturating_add(1);
            self.expected = ended.saturating_sub(started.at);
        }
        self.sampled_until = self.sampled_until.max(ended);
    }

    pub(super) fn is_fast(&self) -> bool {
        self.slow_samples == 0
    }

    /// Records that a command has waited for its whole timeout. There may be no sample for a long time.
    pub(super) fn record_timeout(&mut self, timeout: Duration) {
        self.expected = timeout;
        self.slow_samples = self.slow_samples.max(MIN_SLOW_SAMPLES);
    }
}

/// The time that a session may still spend waiting for a slow cluster.
#[derive(Debug)]
pub(super) struct WaitBudget {
    remaining: Duration,
    /// When the last wait that was charged ended.
    charged_until: MonotonicTime,
}

impl WaitBudget {
    pub(super) fn new(now: MonotonicTime) -> Self {
        WaitBudget {
            remaining: MAX_BUDGET,
            charged_until: now,
        }
    }

    /// Returns how long a command may wait, given its default timeout. Zero means that it is rejected at once.
    pub(super) fn timeout(
        &self,
        now: MonotonicTime,
        default_timeout: Duration,
        latency: &LatencyTracker,
    ) -> Duration {
        if latency.slow_samples < MIN_SLOW_SAMPLES {
            return default_timeout;
        }
        let available = self.available(now);
        // A wait that is bound to fail would use up the budget that a later command could succeed with. A command
        // may have to wait for the batch in flight before its own.
        if available < (2 * latency.expected).min(default_timeout) {
            return Duration::ZERO;
        }
        available.min(default_timeout)
    }

    /// Charges the wait of a command if the cluster is slow. Pipelined commands wait together, and are charged once.
    pub(super) fn charge(
        &mut self,
        since: MonotonicTime,
        now: MonotonicTime,
        latency: &LatencyTracker,
    ) {
        if latency.is_fast() || now.saturating_sub(since) <= SLOW_THRESHOLD {
            return;
        }
        let waited = now.saturating_sub(since.max(self.charged_until));
        self.remaining = self.available(now).saturating_sub(waited);
        self.charged_until = now;
    }

    fn available(&self, now: MonotonicTime) -> Duration {
        let regained = now.saturating_sub(self.charged_until) / REFILL_DIVISOR;
        (self.remaining + regained).min(MAX_BUDGET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_TIMEOUT: Duration = ms(500);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns the latency after consecutive samples, given as their milliseconds and the events applied meanwhile.
    fn latency_after(samples: &[(u64, u64)]) -> LatencyTracker {
        let mut latency = LatencyTracker::default();
        let mut at = Duration::ZERO;
        for (millis, events) in samples {
            let started = SampleStart {
                at,
                applied_events: 0,
            };
            at += ms(*millis);
            latency.record(started, at, *events);
        }
        latency
    }

    #[test]
    fn an_empty_budget_matters_only_while_commits_are_slow() {
        let mut budget = WaitBudget::new(ms(0));
        budget.charge(ms(0), ms(2_000), &latency_after(&[(200, 1)]));
        let timeout =
            |samples: &[_]| budget.timeout(ms(2_000), DEFAULT_TIMEOUT, &latency_after(samples));
        assert_eq!(timeout(&[(200, 1); 3]), Duration::ZERO);
        assert_eq!(timeout(&[(200, 1); 2]), DEFAULT_TIMEOUT);
        assert_eq!(
            timeout(&[(200, 1), (200, 1), (200, 1), (5, 1)]),
            DEFAULT_TIMEOUT
        );
        assert_eq!(
            timeout(&[(200, 4_000); 3]),
            DEFAULT_TIMEOUT,
            "busy, but not slow"
        );
    }

    #[test]
    fn the_budget_is_spent_once_for_pipelined_commands_and_is_regained() {
        let slow = latency_after(&[(200, 1); 3]);
        let mut budget = WaitBudget::new(ms(0));
        for _ in 0..256 {
            budget.charge(ms(0), ms(700), &slow);
        }
        assert_eq!(budget.available(ms(700)), ms(300));
        assert_eq!(budget.timeout(ms(1_700), DEFAULT_TIMEOUT, &slow), ms(400));
        assert_eq!(budget.available(ms(3_600_000)), MAX_BUDGET);
    }

    #[test]
    fn short_waits_and_waits_in_a_fast_cluster_are_free() {
        let mut budget = WaitBudget::new(ms(0));
        budget.charge(ms(0), ms(400), &latency_after(&[(5, 1)]));
        budget.charge(ms(400), ms(420), &latency_after(&[(200, 1); 3]));
        assert_eq!(budget.available(ms(420)), MAX_BUDGET);
    }

    #[test]
    fn commands_that_share_one_slow_barrier_are_one_sample() {
        let mut latency = LatencyTracker::default();
        let started = SampleStart {
            at: ms(0),
            applied_events: 0,
        };
        for _ in 0..100 {
            latency.record(started, ms(50), 0);
        }
        assert_eq!(latency.slow_samples, 1);
    }
}
