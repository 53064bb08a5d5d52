//! Runs Raft and the peer protocol on their own threads, so that neither client sockets nor large responses delay
//! heartbeats, and applying entries delays no client.

use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result};

/// More threads than this are of no use: one drives Raft and its sockets while another applies
/// entries.
const MAX_THREADS: usize = 2;

/// Limits the threads for disk access and name resolution. It leaves room for each task that a hanging disk or name
/// server can block, so that heartbeats continue.
const MAX_BLOCKING_THREADS: usize = 32;

/// Such a thread ends after being idle for this long. Periodic jobs take turns among the idle threads, so with tokio's
/// ten seconds the threads of a burst would stay, each with its own cache in the allocator.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_secs(2);

const THREAD_NAME: &str = "raft";

/// Whether a member cannot continue after a panic on the current thread; for a panic hook. openraft applies entries
/// and replicates them in tasks that nobody joins, so only a hook notices when one of them panics.
pub fn is_panic_fatal() -> bool {
    std::thread::current().name() == Some(THREAD_NAME)
        && !raftlookupd_storage::panics::is_expected()
}

/// Half as many as serve the clients, of which there is usually one for each processor. With only two processors, a
/// second thread would add context switches to the latency of each write. Applying yields every few hundred microseconds.
fn worker_threads(main_workers: usize) -> usize {
    (main_workers / 2).clamp(1, MAX_THREADS)
}

/// The runtime of a member's tasks.
pub(crate) struct RaftRuntime {
    handle: Handle,
    /// Shuts down when this is dropped, without waiting for running tasks. `None` if the runtime is the caller's.
    owned: Option<Runtime>,
}

impl RaftRuntime {
    /// `main_workers` is the number of workers that serve the clients.
    pub(crate) fn start(main_workers: usize) -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(worker_threads(main_workers))
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .thread_keep_alive(IDLE_THREAD_TIMEOUT)
            .thread_name(THREAD_NAME)
            .enable_all()
            .build()
            .map_err(|error| {
                Error::Fatal(format!("could not start the threads for raft: {error}"))
            })?;
        let workers = runtime.metrics().num_workers();
        tracing::debug!(workers, "started the threads for raft");
        Ok(RaftRuntime {
            handle: runtime.handle().clone(),
            owned: Some(runtime),
        })
    }

    /// Uses the caller's runtime.
    pub(crate) fn current() -> Self {
        RaftRuntime {
            handle: Handle::current(),
            owned: None,
        }
    }

    /// Runs a future on this runtime. Dropping the returned future cancels it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        AbortOnDropHandle::new(self.handle.spawn(work))
            .await
            .map_err(|error| Error::Fatal(error.to_string()))
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.owned.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs blocking work on a thread of its own.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(Error::Fatal(error.to_string())))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::{Arc, mpsc};

    use parking_lot::RwLock;

    use super::*;

    #[test]
    fn a_burst_of_blocking_work_shares_a_limited_number_of_threads() {
        let runtime = RaftRuntime::start(1).unwrap();
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write();
        let (sender, threads) = mpsc::channel();
        for _ in 0..4 * MAX_BLOCKING_THREADS {
            let (gate, sender) = (gate.clone(), sender.clone());
            runtime.handle.spawn_blocking(move || {
                drop(gate.read());
                sender.send(std::thread::current().id()).unwrap();
            });
        }
        drop((closed, sender));
        assert!(HashSet::<_>::from_iter(threads).len() <= MAX_BLOCKING_THREADS);
    }

    #[test]
    fn raft_has_a_second_worker_from_four_processors_on() {
        assert_eq!([1, 2, 3, 4, 8].map(worker_threads), [1, 1, 1, 2, 2]);
    }
}
