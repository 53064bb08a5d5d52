//! Defines how the log gets its clock and its sync thread, so that a simulation can replace both.

use std::io;
use std::thread::Builder;
use std::time::Instant;

use super::sync_clock::SyncClock;
use super::sync_thread::SyncWorker;
use crate::error::Result;

/// Waits until the worker of a log that is closing has finished, and returns the worker's result. The outer error
/// means that the worker has panicked.
pub type JoinWorker = Box<dyn FnOnce() -> std::thread::Result<Result<()>> + Send + Sync>;

/// Decides when the log is written, and how long a sync appears to take. The files are always real.
pub trait Disk: SyncClock {
    /// Starts to run the jobs of a log.
    ///
    /// # Errors
    /// If no thread can be started.
    fn start_worker(&self, worker: SyncWorker) -> io::Result<JoinWorker>;
}

/// Uses the system's clock, and a thread for each log.
pub struct SystemDisk;

impl SyncClock for SystemDisk {
    fn now(&self) -> Instant {
        Instant::now()
    }
}

impl Disk for SystemDisk {
    fn start_worker(&self, worker: SyncWorker) -> io::Result<JoinWorker> {
        let thread = Builder::new()
            .name("log-sync".into())
            .spawn(move || worker.run_until_closed())?;
        Ok(Box::new(move || {
            if thread.thread().id() == std::thread::current().id() {
                // An append's callback has dropped the store: the thread cannot wait for itself.
                return Ok(Ok(()));
            }
            thread.join()
        }))
    }
}
