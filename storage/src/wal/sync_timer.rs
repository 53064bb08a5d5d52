//! Times the syncs of the log, for metrics, for the estimate of the next sync, and to detect a stalled disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::histogram::{Histogram, HistogramSnapshot, LATENCY_BUCKETS_MICROS};
use crate::wal::sync_clock::SyncClock;
use crate::wal::sync_estimate::SyncEstimate;

/// A sync that takes longer is logged.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_secs(1);

/// Times the syncs of segments, of which only one runs at a time, and those of the hard state.
pub(super) struct SyncTimer {
    clock: Arc<dyn SyncClock>,
    created_at: Instant,
    /// Microseconds from `created_at` to the start of the running sync, plus one; 0 if none is running.
    sync_start_micros: AtomicU64,
    /// The same for a write of the hard state, which may run at the same time.
    hard_state_start_micros: AtomicU64,
    durations: Histogram,
    pub(super) estimate: Mutex<SyncEstimate>,
}

impl SyncTimer {
    pub(super) fn new(clock: Arc<dyn SyncClock>) -> SyncTimer {
        SyncTimer {
            created_at: clock.now(),
            clock,
            sync_start_micros: AtomicU64::new(0),
            hard_state_start_micros: AtomicU64::new(0),
            durations: Histogram::new(LATENCY_BUCKETS_MICROS),
            estimate: Mutex::default(),
        }
    }

    /// Runs a sync and records its duration.
    pub(super) fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let (result, elapsed) = self.run_sync(&self.sync_start_micros, sync);
        self.record(elapsed);
        result
    }

    /// Runs another operation on the segments. It counts as a running sync, because a frozen file system blocks it before
    /// any sync begins.
    pub(super) fn watch<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.run_timed(&self.sync_start_micros, operation).0
    }

    /// Runs a write of the hard state, which takes one sync, and adds its duration to the estimate.
    pub(super) fn measure_hard_state_write<T>(&self, write: impl FnOnce() -> T) -> T {
        let (result, elapsed) = self.run_sync(&self.hard_state_start_micros, write);
        self.estimate.lock().record(elapsed);
        result
    }

    fn run_sync<T>(&self, start_micros: &AtomicU64, sync: impl FnOnce() -> T) -> (T, Duration) {
        self.run_timed(start_micros, || {
            self.clock.before_sync();
            sync()
        })
    }

    fn run_timed<T>(
        &self,
        start_micros: &AtomicU64,
        operation: impl FnOnce() -> T,
    ) -> (T, Duration) {
        let started = self.clock.now();
        let since = micros(started.duration_since(self.created_at)).saturating_add(1);
        // A vote may queue up behind another write of the hard state. It must not hide that the earlier write hangs.
        let is_oldest = start_micros
            .compare_exchange(0, since, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok();
        let result = operation();
        if is_oldest {
            start_micros.store(0, Ordering::Relaxed);
        }
        (result, self.clock.now() - started)
    }

    /// The time since the oldest running sync started; `None` if none is running.
    pub(super) fn current_sync_elapsed(&self) -> Option<Duration> {
        let since = [&self.sync_start_micros, &self.hard_state_start_micros]
            .into_iter()
            .filter_map(|start| start.load(Ordering::Relaxed).checked_sub(1))
            .min()?;
        let since = Duration::from_micros(since);
        Some((self.clock.now() - self.created_at).saturating_sub(since))
    }

    /// The distribution of sync durations, in microseconds.
    pub(super) fn histogram(&self) -> HistogramSnapshot {
        self.durations.snapshot()
    }

    fn record(&self, elapsed: Duration) {
        self.durations.observe_micros(elapsed);
        self.estimate.lock().record(elapsed);
        if elapsed > SLOW_SYNC_THRESHOLD {
            tracing::warn!(took_ms = elapsed.as_millis(), "disk sync was slow");
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::disk::SystemDisk;
    use std::fmt::Debug;
    use std::sync::Mutex;
    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    /// Collects log lines.
    #[derive(Clone, Default)]
    struct LogCapture(Arc<Mutex<String>>);

    impl Visit for LogCapture {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            *self.0.lock().unwrap() += &format!("{field}={value:?};");
        }
    }

    impl Subscriber for LogCapture {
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
        let (lines, timer) = (LogCapture::default(), SyncTimer::new(Arc::new(SystemDisk)));
        tracing::subscriber::with_default(lines.clone(), || {
            timer.record(SLOW_SYNC_THRESHOLD);
            assert_eq!(*lines.0.lock().unwrap(), "");
            timer.record(Duration::from_millis(1234));
        });
        let logged = lines.0.lock().unwrap().clone();
        assert_eq!(logged, "message=disk sync was slow;took_ms=1234;");
        let counts = timer.histogram();
        assert_eq!((counts.total(), counts.sum), (2, 2_234_000));
    }

    #[test]
    fn a_running_sync_reports_its_elapsed_time() {
        let timer = SyncTimer::new(Arc::new(SystemDisk));
        assert_eq!(timer.current_sync_elapsed(), None);
        timer.measure(|| assert!(timer.current_sync_elapsed().is_some()));
        assert_eq!(timer.current_sync_elapsed(), None);
        assert_eq!(timer.histogram().total(), 1);
    }
}
