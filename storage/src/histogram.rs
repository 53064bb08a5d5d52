//! Counts values by range, for metrics. PURE.
//!
//! Observing a value takes two atomic additions and no lock, so hot paths can afford it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bucket bounds for latencies, in microseconds: from 100 µs to 10 s.
pub const LATENCY_BUCKETS_MICROS: &[u64] = &[
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// A histogram shared by many threads.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One for each bound, and one for larger values.
    buckets: Box<[AtomicU64]>,
    sum: AtomicU64,
}

/// A copy of the counts of a [`Histogram`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// The upper bounds of all buckets but the last, in ascending order.
    pub bounds: &'static [u64],
    /// The number of values in each bucket, not cumulative.
    pub buckets: Vec<u64>,
    /// The sum of all values.
    pub sum: u64,
}

impl HistogramSnapshot {
    /// Returns the number of values.
    pub fn total(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

impl Histogram {
    /// Creates an empty histogram with these upper bounds, in ascending order.
    pub fn new(bounds: &'static [u64]) -> Histogram {
        debug_assert!(bounds.is_sorted(), "bounds in ascending order");
        Histogram {
            bounds,
            buckets: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }

    /// Counts a value.
    pub fn observe(&self, value: u64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        if let Some(bucket) = self.buckets.get(bucket) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Counts a duration in microseconds.
    pub fn observe_micros(&self, duration: Duration) {
        self.observe(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns the counts so far.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let buckets = self.buckets.iter();
        HistogramSnapshot {
            bounds: self.bounds,
            buckets: buckets.map(|count| count.load(Ordering::Relaxed)).collect(),
            sum: self.sum.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_is_in_one_bucket() {
        let histogram = Histogram::new(&[1, 10, 100]);
        for value in [0, 1, 2, 10, 11, 100, 101, 1_000] {
            histogram.observe(value);
        }
        let counts = histogram.snapshot();
        assert_eq!(counts.buckets, [2, 2, 2, 2]);
        assert_eq!((counts.total(), counts.sum), (8, 1_225));
    }

    #[test]
    fn durations_are_counted_in_microseconds() {
        let histogram = Histogram::new(LATENCY_BUCKETS_MICROS);
        histogram.observe_micros(Duration::from_micros(250));
        histogram.observe_micros(Duration::from_secs(11));
        let counts = histogram.snapshot();
        assert_eq!(counts.buckets.get(1), Some(&1));
        assert_eq!(counts.buckets.last(), Some(&1));
        assert_eq!(counts.sum, 11_000_250);
    }
}
