//! Closes a data path to writes after the first I/O failure.
//!
//! After a failed write or sync, the kernel may have dropped the dirty pages and may report the next `fsync` as a
//! success ("fsyncgate"). Only a restart shows what is stored, since it reads the disk again (see
//! [`read_uncached`](super::durable::read_uncached)). So every writer to the data path checks the same gate, and one
//! failure closes it until the restart. Only files that can be written again from scratch are exempt: snapshots, and the
//! tables after damage or a shortage.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fs::durable::{is_file_at, parent_dir};

/// The right to write to a data path. Clones share it; the data path stays locked until the last
/// one is dropped.
#[derive(Clone)]
pub(crate) struct WriteGate(Arc<Inner>);

struct Inner {
    data_path: PathBuf,
    /// The reason why writes are refused; set once.
    close_reason: OnceLock<String>,
    lock: Mutex<File>,
}

/// Opens or creates the lock file of a data path, and locks it.
pub(crate) fn open_locked(path: &Path) -> Result<File> {
    let file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(path)
        .map_err(Error::io("open", path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::Locked {
            path: parent_dir(path).to_path_buf(),
        }),
        Err(TryLockError::Error(error)) => Err(Error::io("lock", path)(error)),
    }
}

impl WriteGate {
    /// Creates an open gate. `lock` is the data path's lock file.
    pub(crate) fn new(data_path: &Path, lock: File) -> WriteGate {
        WriteGate(Arc::new(Inner {
            data_path: data_path.to_path_buf(),
            close_reason: OnceLock::new(),
            lock: Mutex::new(lock),
        }))
    }

    /// The data path that the gate protects.
    pub(crate) fn data_path(&self) -> &Path {
        &self.0.data_path
    }

    /// Whether the file at this path is still the one that is locked.
    pub(crate) fn is_locked_at(&self, path: &Path) -> Result<bool> {
        is_file_at(&self.0.lock.lock(), path)
    }

    /// Locks the file at this path in place of one that was deleted or replaced. Closes the gate if another process
    /// has been faster.
    pub(crate) fn lock_again(&self, path: &Path) -> Result<()> {
        *self.0.lock.lock() = match open_locked(path) {
            Err(error @ Error::Locked { .. }) => return self.close_if_failed(Err(error)),
            locked => locked?,
        };
        Ok(())
    }

    /// Fails if the gate is closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        match self.0.close_reason.get() {
            None => Ok(()),
            Some(reason) => Err(Error::Io {
                action: "write to",
                path: self.0.data_path.clone(),
                source: std::io::Error::other(reason.clone()),
            }),
        }
    }

    /// Returns the outcome of a write or sync unchanged, and closes the gate if it failed.
    pub(crate) fn close_if_failed<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.close(&format!("{error}; no further writes until a restart"));
        }
        result
    }

    /// Refuses all further writes, with this reason.
    pub(crate) fn close(&self, reason: &str) {
        // Keeps only the first reason, since later failures are its consequences.
        let _ = self.0.close_reason.set(reason.to_string());
    }
}

#[cfg(test)]
impl WriteGate {
    /// A gate with a lock file of its own, for tests.
    pub(crate) fn for_tests(data_path: &Path) -> WriteGate {
        let lock = File::create(data_path.join("LOCK")).unwrap();
        WriteGate::new(data_path, lock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_closes_the_gate_for_every_clone() {
        let dir = tempfile::tempdir().unwrap();
        let gate = WriteGate::for_tests(dir.path());
        let other = gate.clone();
        gate.close_if_failed(Ok(())).unwrap();
        other.check_open().unwrap();
        let failed = std::io::Error::other("no space left");
        let failed: Result<()> = Err(Error::io("sync", dir.path())(failed));
        gate.close_if_failed(failed).unwrap_err();
        gate.close("the store is closed");
        let reason = other.check_open().unwrap_err().to_string();
        assert!(reason.contains("no space left"), "{reason}");
        assert!(reason.ends_with("until a restart"), "{reason}");
    }
}
