//! Runs many workers for some time, and measures their operations.
//!
//! The loop is closed: each worker starts its next operation when the last one has ended. This
//! measures throughput and service times. It hides queueing: if a target stalls for a second, each
//! worker sees one slow operation, where independent clients would have seen thousands.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::latency::Latencies;

/// How much longer than planned a run may take.
const PATIENCE: Duration = Duration::from_secs(120);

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
    /// The target refused it for the moment.
    Refused,
}

/// The result of a run.
#[derive(Debug, Clone)]
pub(crate) struct Measured {
    /// Latencies of completed operations, including refused ones.
    pub(crate) latencies: Latencies,
    /// Successful operations per second.
    pub(crate) rate: f64,
    pub(crate) refused: u64,
}

#[derive(Debug)]
struct Tally {
    latencies: Latencies,
    ok: u64,
    refused: u64,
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
        let mut tally = lock(&self.tally);
        tally.latencies.record(took);
        match done {
            Done::Ok => tally.ok += 1,
            Done::Refused => tally.refused += 1,
        }
    }
}

/// Runs the workers for `duration`, after a tenth of it as warm-up. Returns them with the result.
pub(crate) async fn run<W: Worker>(
    workers: Vec<W>,
    duration: Duration,
) -> Result<(Vec<W>, Measured)> {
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
    let what = "the workers to end".to_string();
    let workers = finished.map_err(|_| Error::Waited { what, waited })??;
    let tally = lock(&run.tally);
    let measured = Measured {
        latencies: tally.latencies.clone(),
        rate: tally.ok as f64 / duration.as_secs_f64(),
        refused: tally.refused,
    };
    Ok((workers, measured))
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

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 200 ms for the first operation, and no time for the others.
    struct Hesitant(bool);

    impl Worker for Hesitant {
        async fn operate(&mut self) -> Result<Done> {
            if std::mem::take(&mut self.0) {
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
        let (_, measured) = run(vec![Hesitant(true)], duration).await.unwrap();
        let latencies = measured.latencies.percentiles();
        assert_eq!(measured.refused, 1);
        assert!(latencies.p50 < 100.0, "{latencies:?}");
        assert!(latencies.max > 190.0, "{latencies:?}");
    }
}
