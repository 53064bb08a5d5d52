//! Runs many workers for some time, and measures their operations.
//!
//! The loop is closed: each worker starts its next operation when the last one has ended. This
//! measures throughput and service times. It hides queueing: if a target stalls for a second, each
//! worker sees one slow operation, where independent clients would have seen thousands.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::targets::WAIT_TIMEOUT;

/// Performs operations one after the other, on its own connection.
pub(crate) trait Worker: Send + 'static {
    /// Performs one operation.
    fn run_operation(&mut self) -> impl Future<Output = Result<Outcome>> + Send;
}

/// The outcome of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It succeeded.
    Ok,
    /// The target refused it temporarily.
    Refused,
}

/// The shortest distinguishable latency, in nanoseconds.
const MIN_LATENCY_NANOS: u64 = 1_000;

/// One minute, in nanoseconds. Longer latencies saturate.
const MAX_LATENCY_NANOS: u64 = 60_000_000_000;

/// A histogram of latencies with three significant digits.
#[derive(Debug, Clone)]
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    #[expect(clippy::expect_used, reason = "the bounds are constant")]
    pub(crate) fn new() -> Self {
        Latencies(
            Histogram::new_with_bounds(MIN_LATENCY_NANOS, MAX_LATENCY_NANOS, 3)
                .expect("valid bounds"),
        )
    }

    pub(crate) fn record(&mut self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(MAX_LATENCY_NANOS);
        self.0.saturating_record(nanos.min(MAX_LATENCY_NANOS));
    }

    /// Returns a quantile in milliseconds.
    pub(crate) fn quantile_millis(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e6
    }
}

/// The operations that ended within the measured time.
#[derive(Debug, Clone)]
pub(crate) struct LoadStats {
    /// Includes refused operations.
    pub(crate) latencies: Latencies,
    pub(crate) ok: usize,
    pub(crate) refused: usize,
}

impl LoadStats {
    pub(crate) fn new() -> Self {
        LoadStats {
            latencies: Latencies::new(),
            ok: 0,
            refused: 0,
        }
    }

    pub(crate) fn record(&mut self, outcome: Outcome, elapsed: Duration) {
        self.latencies.record(elapsed);
        match outcome {
            Outcome::Ok => self.ok += 1,
            Outcome::Refused => self.refused += 1,
        }
    }
}

/// State shared by the workers. They run on one thread, so the lock is never contended.
#[derive(Debug)]
struct LoadRun {
    measure_from: Instant,
    measure_until: Instant,
    stats: Mutex<LoadStats>,
}

impl LoadRun {
    async fn run_worker<W: Worker>(self: Arc<Self>, mut worker: W) -> Result<W> {
        let mut now = Instant::now();
        while now < self.measure_until {
            let started = now;
            let outcome = worker.run_operation().await?;
            now = Instant::now();
            // Count operations that end within the measured time, whenever they began.
            // Otherwise slow operations would be underrepresented.
            if now >= self.measure_from && now < self.measure_until {
                self.stats.lock().record(outcome, now - started);
            }
        }
        Ok(worker)
    }
}

/// Runs the workers for `duration`, after a tenth of it as warm-up. Returns them with the result.
pub(crate) async fn run<W: Worker>(
    workers: Vec<W>,
    duration: Duration,
) -> Result<(Vec<W>, LoadStats)> {
    let measure_from = Instant::now() + duration / 10;
    let run = Arc::new(LoadRun {
        measure_from,
        measure_until: measure_from + duration,
        stats: Mutex::new(LoadStats::new()),
    });
    let futures = workers
        .into_iter()
        .map(|worker| run.clone().run_worker(worker));
    let workers = join_workers(futures, duration).await?;
    let stats = run.stats.lock().clone();
    Ok((workers, stats))
}

/// Like [`try_join_all`], for workers that should end after `duration`.
pub(crate) async fn join_workers<T, F>(
    futures: impl IntoIterator<Item = F>,
    duration: Duration,
) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let waited = duration + WAIT_TIMEOUT;
    let finished = tokio::time::timeout(waited, try_join_all(futures)).await;
    let what = "the workers to finish".to_string();
    finished.map_err(|_| Error::Timeout { what, waited })?
}

/// Runs futures concurrently, and returns their results in order.
pub(crate) async fn try_join_all<T, F>(futures: impl IntoIterator<Item = F>) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for (position, future) in futures.into_iter().enumerate() {
        tasks.spawn(async move { (position, future.await) });
    }
    let mut results = Vec::with_capacity(tasks.len());
    while let Some(task) = tasks.join_next().await {
        let (position, result) = task.map_err(|error| Error::io("a task")(error.into()))?;
        results.push((position, result?));
    }
    results.sort_by_key(|(position, _)| *position);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Takes 200 ms for the first operation, and no time for the others.
    pub(crate) struct StallingWorker {
        pub(crate) is_first: bool,
    }

    impl Worker for StallingWorker {
        async fn run_operation(&mut self) -> Result<Outcome> {
            if std::mem::take(&mut self.is_first) {
                tokio::time::sleep(Duration::from_millis(200)).await;
                return Ok(Outcome::Refused);
            }
            tokio::task::yield_now().await;
            Ok(Outcome::Ok)
        }
    }

    #[tokio::test]
    async fn a_stall_is_one_slow_operation() {
        let duration = Duration::from_millis(400);
        let workers = vec![StallingWorker { is_first: true }];
        let (_, measured) = run(workers, duration).await.unwrap();
        assert_eq!(measured.refused, 1);
        assert!(measured.latencies.quantile_millis(0.5) < 100.0);
        assert!(measured.latencies.quantile_millis(1.0) > 190.0);
    }
}
