//! Defines how a member gets the clock and the sync thread of its log, and the free space of its disk, so that a
//! simulation can replace them.

use std::io;
use std::path::Path;
use std::thread::Builder;
use std::time::Instant;

use super::sync_clock::SyncClock;
use super::sync_thread::SyncWorker;
use crate::error::Result;
use crate::fs::durable::{FileSystemSpace, disk_space};

/// Waits until the worker of a log that is closing has finished, and returns the worker's result. The outer error
/// means that the worker has panicked.
pub type JoinWorker = Box<dyn FnOnce() -> std::thread::Result<Result<()>> + Send + Sync>;

/// Decides when the log is written, how long a sync appears to take, and how full the disk appears to be. The files are
/// always real.
pub trait Disk: SyncClock {
    /// Starts to run the jobs of a log.
    ///
    /// # Errors
    /// If no thread can be started.
    fn start_worker(&self, worker: SyncWorker) -> io::Result<JoinWorker>;

    /// Measures the file system that contains this directory.
    ///
    /// # Errors
    /// As [`disk_space`].
    fn space(&self, dir: &Path) -> Result<FileSystemSpace> {
        disk_space(dir)
    }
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
