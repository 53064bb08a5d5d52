//! Runs operations on a fixed schedule, as independent clients do.
//!
//! Unlike the closed loop of `load`, this shows queueing: each latency counts from the scheduled time, so a stall delays
//! every operation that falls due during it.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::error::Result;
use crate::load::{LoadStats, Worker, join_workers};

/// Gives `rate` operations a second to the workers in turn, for `duration`.
pub(crate) async fn run<W: Worker>(
    workers: Vec<W>,
    rate: u32,
    duration: Duration,
) -> Result<LoadStats> {
    let stats = Arc::new(Mutex::new(LoadStats::new()));
    let (mut queues, mut futures) = (Vec::new(), Vec::new());
    for mut worker in workers {
        let (queue, mut due_times) = unbounded_channel::<Instant>();
        let stats = stats.clone();
        queues.push(queue);
        futures.push(async move {
            while let Some(due) = due_times.recv().await {
                let outcome = worker.run_operation().await?;
                stats.lock().record(outcome, due.elapsed());
            }
            Ok(())
        });
    }
    // tokio's timers fire up to a millisecond late, which is longer than a lookup takes.
    thread::spawn(move || dispatch(&queues, rate, duration));
    join_workers(futures, duration).await?;
    Ok(stats.lock().clone())
}

/// Sends each scheduled time when it has come. Returns at the end of `duration`, or when a worker has failed.
fn dispatch(queues: &[UnboundedSender<Instant>], rate: u32, duration: Duration) {
    let started = Instant::now();
    let sleep_until = |offset: Duration| thread::sleep(offset.saturating_sub(started.elapsed()));
    let count = (duration * rate).as_secs();
    for (number, queue) in (0..count).zip(queues.iter().cycle()) {
        let offset = Duration::from_secs(number) / rate;
        sleep_until(offset);
        if queue.send(started + offset).is_err() {
            return;
        }
    }
    sleep_until(duration);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::tests::StallingWorker;

    #[tokio::test]
    async fn a_stall_delays_every_operation_that_falls_due_during_it() {
        let workers = vec![StallingWorker { is_first: true }];
        let measured = run(workers, 100, Duration::from_millis(200)).await.unwrap();
        assert_eq!((measured.ok, measured.refused), (19, 1));
        assert!(measured.latencies.quantile_millis(0.5) > 90.0);
    }
}
