//! Times the syncs of the log, for metrics, for the estimate of the next sync, and to detect a stalled disk.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::histogram::{Counts, Histogram, LATENCY_MICROS};
use crate::log::sync_estimate::SyncEstimate;

/// A sync that takes longer is logged.
const SLOW: Duration = Duration::from_secs(1);

/// Times the syncs of segments, of which only one runs at a time. The estimate also includes syncs of the hard state.
pub(super) struct SyncTimes {
    base: Instant,
    /// Microseconds from `created_at` to the start of the running sync, plus one; 0 if none is running.
    running: AtomicU64,
    durations: Histogram,
    pub(super) estimate: Mutex<SyncEstimate>,
}

impl SyncTimes {
    pub(super) fn new() -> SyncTimes {
        SyncTimes {
            base: Instant::now(),
            running: AtomicU64::new(0),
            durations: Histogram::new(LATENCY_MICROS),
            estimate: Mutex::default(),
        }
    }

    /// Runs a sync and records its duration.
    pub(super) fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let since = micros(started.duration_since(self.base)).saturating_add(1);
        self.running.store(since, Ordering::Relaxed);
        let outcome = sync();
        self.running.store(0, Ordering::Relaxed);
        self.count(started.elapsed());
        outcome
    }

    /// Runs a write of the hard state, which takes one sync, and adds its duration to the estimate.
    pub(super) fn measure_mark<T>(&self, write: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let outcome = write();
        self.estimate.lock().record(started.elapsed());
        outcome
    }

    /// The time since the running sync started; `None` if none is running.
    pub(super) fn running_for(&self) -> Option<Duration> {
        let since = self.running.load(Ordering::Relaxed).checked_sub(1)?;
        let since = Duration::from_micros(since);
        Some(self.base.elapsed().saturating_sub(since))
    }

    /// The distribution of sync durations, in microseconds.
    pub(super) fn counts(&self) -> Counts {
        self.durations.counts()
    }

    fn count(&self, took: Duration) {
        self.durations.observe_micros(took);
        self.estimate.lock().record(took);
        if took > SLOW {
            tracing::warn!(took_ms = took.as_millis(), "disk sync was slow");
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Debug;
    use std::sync::{Arc, Mutex};
    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    /// Collects log lines.
    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<String>>);

    impl Visit for Lines {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            *self.0.lock().unwrap() += &format!("{field}={value:?};");
        }
    }

    impl Subscriber for Lines {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}

        fn record_follows_from(&self, _: &Id, _: &Id) {}

        fn event(&self, event: &Event<'_>) {
            event.record(&mut self.clone());
        }

        fn enter(&self, _: &Id) {}

        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn a_slow_sync_is_logged_with_its_duration_and_counted() {
        let (lines, times) = (Lines::default(), SyncTimes::new());
        tracing::subscriber::with_default(lines.clone(), || {
            times.count(SLOW);
            assert_eq!(*lines.0.lock().unwrap(), "");
            times.count(Duration::from_millis(1234));
        });
        let logged = lines.0.lock().unwrap().clone();
        assert_eq!(logged, "message=disk sync was slow;took_ms=1234;");
        let counts = times.counts();
        assert_eq!((counts.total(), counts.sum), (2, 2_234_000));
    }

    #[test]
    fn a_running_sync_is_seen() {
        let times = SyncTimes::new();
        assert_eq!(times.running_for(), None);
        times.measure(|| assert!(times.running_for().is_some()));
        assert_eq!(times.running_for(), None);
        assert_eq!(times.counts().total(), 1);
    }
}
