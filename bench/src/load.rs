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
use crate::targets::PATIENCE;

/// Performs operations one after the other, on its own connection.
pub(crate) trait Worker: Send + 'static {
    /// Performs one operation.
    fn operate(&mut self) -> impl Future<Output = Result<Done>> + Send;
}

/// The outcome of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Done {
    /// It succeeded.
    Ok,
    /// The target refused it temporarily.
    Refused,
}

/// The shortest distinguishable latency, in nanoseconds.
const SHORTEST: u64 = 1_000;

/// One minute, in nanoseconds. Longer latencies saturate.
const LONGEST: u64 = 60_000_000_000;

/// A histogram of latencies with three significant digits.
#[derive(Debug, Clone)]
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    #[expect(clippy::expect_used, reason = "the bounds are constant")]
    pub(crate) fn new() -> Self {
        Latencies(Histogram::new_with_bounds(SHORTEST, LONGEST, 3).expect("valid bounds"))
    }

    pub(crate) fn record(&mut self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(LONGEST);
        self.0.saturating_record(nanos.min(LONGEST));
    }

    /// Returns a quantile in milliseconds.
    pub(crate) fn millis_at(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e6
    }
}

/// The operations that ended within the measured time.
#[derive(Debug, Clone)]
pub(crate) struct Tally {
    /// Includes refused operations.
    pub(crate) latencies: Latencies,
    pub(crate) ok: usize,
    pub(crate) refused: usize,
}

/// State shared by the workers. They run on one thread, so the lock is never contended.
#[derive(Debug)]
struct Run {
    from: Instant,
    until: Instant,
    tally: Mutex<Tally>,
}

impl Run {
    async fn work<W: Worker>(self: Arc<Self>, mut worker: W) -> Result<W> {
        let mut now = Instant::now();
        while now < self.until {
            let began = now;
            let done = worker.operate().await?;
            now = Instant::now();
            // Count operations that end within the measured time, whenever they began.
            // Otherwise slow operations would be underrepresented.
            if now >= self.from && now < self.until {
                self.note(done, now - began);
            }
        }
        Ok(worker)
    }

    fn note(&self, done: Done, took: Duration) {
        let mut tally = self.tally.lock();
        tally.latencies.record(took);
        match done {
            Done::Ok => tally.ok += 1,
            Done::Refused => tally.refused += 1,
        }
    }
}

/// Runs the workers for `duration`, after a tenth of it as warm-up. Returns them with the result.
pub(crate) async fn run<W: Worker>(workers: Vec<W>, duration: Duration) -> Result<(Vec<W>, Tally)> {
    let from = Instant::now() + duration / 10;
    let run = Arc::new(Run {
        from,
        until: from + duration,
        tally: Mutex::new(Tally {
            latencies: Latencies::new(),
            ok: 0,
            refused: 0,
        }),
    });
    let work = workers.into_iter().map(|worker| run.clone().work(worker));
    let waited = duration + PATIENCE;
    let finished = tokio::time::timeout(waited, together(work)).await;
    let what = "the workers to finish".to_string();
    let workers = finished.map_err(|_| Error::Waited { what, waited })??;
    let tally = run.tally.lock().clone();
    Ok((workers, tally))
}

/// Runs futures concurrently, and returns their results in order.
pub(crate) async fn together<T, F>(futures: impl IntoIterator<Item = F>) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for (position, future) in futures.into_iter().enumerate() {
        tasks.spawn(async move { (position, future.await) });
    }
    let mut ended = Vec::with_capacity(tasks.len());
    while let Some(task) = tasks.join_next().await {
        let (position, result) = task.map_err(|error| Error::io("a task")(error.into()))?;
        ended.push((position, result?));
    }
    ended.sort_by_key(|(position, _)| *position);
    Ok(ended.into_iter().map(|(_, result)| result).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 200 ms for the first operation, and no time for the others.
    struct Hesitant {
        is_first: bool,
    }

    impl Worker for Hesitant {
        async fn operate(&mut self) -> Result<Done> {
            if std::mem::take(&mut self.is_first) {
                tokio::time::sleep(Duration::from_millis(200)).await;
                return Ok(Done::Refused);
            }
            tokio::task::yield_now().await;
            Ok(Done::Ok)
        }
    }

    #[tokio::test]
    async fn a_stall_is_one_slow_operation() {
        let duration = Duration::from_millis(400);
        let workers = vec![Hesitant { is_first: true }];
        let (_, measured) = run(workers, duration).await.unwrap();
        assert_eq!(measured.refused, 1);
        assert!(measured.latencies.millis_at(0.5) < 100.0);
        assert!(measured.latencies.millis_at(1.0) > 190.0);
    }
}
