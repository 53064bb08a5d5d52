//! Opens a data path: locks it, checks it, and provides the log and the registry.
//!
//! Contents of a data path:
//!
//! | name | contents |
//! |---|---|
//! | `LOCK` | locked while a process uses the path |
//! | `format` | the format version of everything below, see [`FORMAT_VERSION`] |
//! | `mark` | the hard state: the vote, and the index up to which log entries were durable |
//! | `log/` | the Raft log, in numbered segments |
//! | `snapshots/` | the last two snapshots of the registry |
//! | `sled/` | the *tables*: a checkpoint of the registry, which can be rebuilt from snapshot and log |
//! | `sled.damaged/` | the tables that were set aside last |
//! | `set-aside-1/` | the member's data before it started over, or before a [conversion](crate::legacy) |
//! | `raftlookupd-conversion-1/` | an unfinished conversion |
//!
//! Other crates store their own records beside these: [`own_files`](crate::own_files) lists everything.

pub(crate) mod layout;
mod loading;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::checkpoint::CheckpointStore;
use crate::checkpoint::expendable::{self, set_aside as set_tables_aside};
use crate::error::{Error, Result};
use crate::fs::durable::create_private_dir;
use crate::fs::durable::dir_size;
use crate::fs::write_gate::WriteGate;
use crate::registry::feature_level::CURRENT_LEVEL;
use crate::snapshot::{self, SnapshotFiles};
use crate::wal::{Disk, JoinWorker, LogValue, RaftLog, SystemDisk, segments};
pub use layout::{
    FORMAT_FILE, begin_setting_aside, is_in_use, set_aside, unfinished_set_aside_names,
};
pub use loading::LoadedRegistry;

/// The format version of the data path that this code writes.
pub const FORMAT_VERSION: u32 = 9;

// A release assumes that it can decode all events in a data path of its own format.
const _: () = assert!(
    FORMAT_VERSION >= CURRENT_LEVEL + 6,
    "a new feature level needs a new format"
);

/// The oldest format version that this code reads. Format 5 stored the hard state in a file that was replaced as a
/// whole. Format 6 had no history. Up to format 7, every topic was a separate value in the tables. Up to format 8, the
/// log's records had no synced offset.
pub const MIN_FORMAT_VERSION: u32 = 5;

/// The size of the files of a data path, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// The Raft log.
    pub log: u64,
    /// The snapshot files.
    pub snapshots: u64,
    /// The registry's tables.
    pub tables: u64,
}

impl DiskUsage {
    /// Measures the files of a data path. The log shrinks when it is purged; the tables' files shrink only
    /// at a start. Waits for no lock, since some are held while the disk is written.
    ///
    /// # Errors
    /// [`Error::Io`] if the files cannot be measured.
    pub fn measure(data_path: &Path) -> Result<DiskUsage> {
        let bytes = |dir| dir_size(&data_path.join(dir));
        Ok(DiskUsage {
            log: bytes(segments::DIR)?,
            snapshots: bytes(snapshot::DIR)?,
            tables: bytes(expendable::DIR)?,
        })
    }

    /// Returns the sum.
    pub fn total(self) -> u64 {
        self.log + self.snapshots + self.tables
    }
}

/// A data path that this process has opened exclusively.
pub struct Store {
    data_path: PathBuf,
    gate: WriteGate,
    log: RaftLog,
    /// Whether the log was damaged when it was opened.
    log_was_repaired: bool,
    snapshots: SnapshotFiles,
    checkpoint: CheckpointStore,
    /// The format version found when the data path was opened.
    format: u32,
    /// The reason why the existing tables could not be opened.
    tables_lost_reason: Option<String>,
    /// The registry, if it was loaded to convert the data path.
    preloaded_registry: Mutex<Option<LoadedRegistry>>,
    /// `None` after the thread has ended.
    sync_thread: Option<JoinWorker>,
}

impl Store {
    /// Opens the data path, and creates it, accessible to its owner only, if it does not exist. Any
    /// damage in the log is an error.
    ///
    /// # Errors
    /// [`Error::Locked`] if another process uses it, [`Error::NewerFormat`] or
    /// [`Error::OlderFormat`] if another version wrote it, [`Error::Corrupt`] if something is
    /// missing or damaged, [`Error::Io`] if it cannot be created, read or written.
    pub fn open(data_path: &Path) -> Result<Store> {
        Store::open_checked(data_path, Arc::new(SystemDisk), |_| Ok(None), |_| Ok(()))
    }

    /// As [`open`](Self::open), but also opens a damaged log if an intact snapshot covers everything that may be
    /// missing. The log then begins after that snapshot. `purge_point_of` converts the snapshot's applied state to the
    /// log's [purge point](RaftLog::purge), or returns `None` if nothing was applied. `disk` runs the log's writes.
    ///
    /// The values in the log are first passed to `check`: all of them if the data path has an earlier format, otherwise
    /// only the newest. Nothing is written until they have passed, so a data path that this version cannot use remains
    /// unchanged for the version that wrote it.
    ///
    /// # Errors
    /// As [`open`](Self::open), and those of `purge_point_of` and `check`.
    pub fn open_checked(
        data_path: &Path,
        disk: Arc<dyn Disk>,
        purge_point_of: impl Fn(&[u8]) -> Result<Option<Vec<u8>>>,
        check: impl Fn(LogValue<'_>) -> Result<()>,
    ) -> Result<Store> {
        create_private_dir(data_path)?;
        let lock = layout::lock(data_path)?;
        let opened = Store::open_locked(lock.gate()?, disk, purge_point_of, check);
        if opened.is_err() {
            lock.remove_if_new();
        }
        opened
    }

    fn open_locked(
        gate: WriteGate,
        disk: Arc<dyn Disk>,
        purge_point_of: impl Fn(&[u8]) -> Result<Option<Vec<u8>>>,
        check: impl Fn(LogValue<'_>) -> Result<()>,
    ) -> Result<Store> {
        let data_path = gate.data_path();
        layout::finish_setting_aside(data_path)?;
        let layout = layout::check(data_path)?;
        layout::create_missing(data_path, &layout)?;
        let snapshots = SnapshotFiles::list(&gate)?;
        let find_snapshot = |up_to| {
            let Some((last, header)) = snapshots.newest_intact(up_to)? else {
                return Ok(None);
            };
            Ok(purge_point_of(&header.applied_state)?.map(|point| (last, point)))
        };
        let check = |value: LogValue<'_>| {
            check(value).map_err(|error| Error::UnsupportedLog {
                path: data_path.to_path_buf(),
                what: error.to_string(),
            })
        };
        let log = RaftLog::scan(data_path, layout.hard_state, &find_snapshot)?;
        log.check_values(data_path, layout.format == Some(FORMAT_VERSION), check)?;
        loading::check_replaceable(data_path, &layout, log.purged_index(), &snapshots)?;
        // From here on, existing files are changed.
        let hard_state = layout::open_hard_state(data_path)?;
        snapshots.prepare()?;
        let records = layout::record_copies(&gate);
        let (log, log_was_repaired) = RaftLog::open(&gate, disk.clone(), hard_state, records, log)?;
        let mut tables_lost_reason = layout
            .tables_missing
            .then(|| loading::REASON_MISSING.into());
        let checkpoint = CheckpointStore::new(&gate, log.clone(), snapshots.clone());
        let mut opened = checkpoint.open_tables();
        if let Some(error) = opened.as_ref().err().filter(|error| error.is_damage()) {
            let reason = loading::damage_reason(error);
            loading::check_rebuildable(data_path, &log, &snapshots, &reason)?;
            set_tables_aside(data_path)?;
            tables_lost_reason = Some(reason);
            opened = checkpoint.open_tables();
        }
        match opened {
            Err(error) if error.is_shortage() && checkpoint.may_remove_tables() => {
                tables_lost_reason = Some(error.to_string());
            }
            opened => opened?,
        }
        let sync_thread = log.start_sync_thread(&*disk)?;
        Ok(Store {
            data_path: data_path.to_path_buf(),
            log,
            log_was_repaired,
            snapshots,
            checkpoint,
            format: layout.format.unwrap_or(FORMAT_VERSION),
            tables_lost_reason,
            preloaded_registry: Mutex::default(),
            sync_thread: Some(sync_thread),
            gate,
        })
    }

    /// The log and the vote.
    pub fn log(&self) -> RaftLog {
        self.log.clone()
    }

    /// Whether the log was damaged when it was opened, and begins after a snapshot because of that.
    pub fn log_was_repaired(&self) -> bool {
        self.log_was_repaired
    }

    /// The registry's checkpoint. Call [`load_registry`](Self::load_registry) first.
    pub fn checkpoint(&self) -> CheckpointStore {
        self.checkpoint.clone()
    }

    /// The snapshots of the registry.
    pub fn snapshots(&self) -> SnapshotFiles {
        self.snapshots.clone()
    }

    /// The path.
    pub fn data_path(&self) -> &Path {
        &self.data_path
    }

    /// Makes everything durable and stops the threads. Other handles to the log and the checkpoint can still read, but
    /// no longer write. The lock is released when the last handle is dropped.
    ///
    /// # Errors
    /// [`Error::Io`] if something could not be made durable, now or before.
    pub fn close(mut self) -> Result<()> {
        self.shut_down()
    }

    fn shut_down(&mut self) -> Result<()> {
        let Some(join_sync_thread) = self.sync_thread.take() else {
            return Ok(());
        };
        self.checkpoint.shut_down();
        self.log.shut_down();
        let result = join_sync_thread().unwrap_or_else(|_| {
            let source = std::io::Error::other("the log's sync thread panicked");
            Err(Error::io("sync", &self.data_path)(source))
        });
        let result = result.and(self.checkpoint.sync());
        self.gate.close("the store is closed");
        result
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down() {
            tracing::warn!(%error, "the store was not closed cleanly; the next start recovers it");
        }
    }
}
