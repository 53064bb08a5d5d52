//! Stores a checkpoint of the registry in one sled table, which is written in the background. Logs and metrics call the
//! checkpoint *the tables*.
//!
//! Topics, each with everything that belongs to it, are stored together in *blocks* (`topic_blocks`); every other row
//! is a separate value. Changes are collected (`table`) and later written in one batch, together with the head row,
//! which contains the applied state and the resulting state hash.
//!
//! Writes are not synced unless a function says so, and sled's files are expendable: whatever a crash loses or damages
//! is rebuilt from a snapshot file and the log. So installing a snapshot simply replaces the files. To take a snapshot,
//! the table is *frozen*: it stays unchanged while it is copied into a file, and changes are collected in the meantime.
//!
//! After a [shortage](Error::is_shortage) of disk space, memory or file descriptors, sled accepts no further writes. The
//! tables are then *given up*: they are closed, no changes are collected, and snapshots are copied from memory. The same
//! happens before a write that would take the log's room. The old files stay until new ones can be expected to fit,
//! and until a snapshot and the log can stand in for them.

pub(crate) mod expendable;
mod frozen;
pub(crate) mod sled_engine;
mod table;
mod topic_blocks;

use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::error::{Error, Result};
use crate::fs::durable::{MIN_APPEND_BYTES, check_free_space, dir_size, disk_space};
use crate::fs::record_file::unseal;
use crate::fs::write_gate::WriteGate;
use crate::registry::db::{Change as RegistryChange, Loader, RegistrationDb};
use crate::snapshot::SnapshotFiles;
use crate::snapshot::format::write_registry;
use crate::wal::RaftLog;
use expendable::close_if_failed;
use frozen::Contents;
pub use frozen::FrozenCheckpoint;
use sled_engine::{Engine, KeyChange, Table, catch_corruption};
use table::{DirtySet, Record, RegistryTable, TableView};

/// More file descriptors than sled needs to open new tables.
const SHRINKING_FILE_DESCRIPTORS: usize = 16;

/// The directory of the tables in the data path.
pub(crate) const DIR: &str = expendable::DIR;

/// The name of the registry's table.
pub(crate) const TABLE_NAME: &str = "registrations";

/// Earlier formats put a number into the table's name, and stored that number under this key.
pub(crate) const LEGACY_TABLE_NUMBER_KEY: &[u8] = b"generation";

const REASON_HASH_MISMATCH: &str = "registry rows are missing or changed";

/// Tables up to this size are never rebuilt because of their size.
const MIN_SHRINKABLE_TABLES_BYTES: u64 = 8 << 20;

/// Tables are rebuilt if they are this many times as large as their contents. Up to two thirds of the topic blocks are
/// garbage, and sled takes up to twice their size.
const MAX_SPACE_AMPLIFICATION: u64 = 8;

/// Whether tables of this size should be rebuilt. sled's file never shrinks, and keeps growing while names come and go.
pub(crate) fn is_mostly_unused(disk_bytes: u64, content_bytes: u64) -> bool {
    let limit = content_bytes.saturating_mul(MAX_SPACE_AMPLIFICATION);
    disk_bytes > limit.max(MIN_SHRINKABLE_TABLES_BYTES)
}

/// The free space that writing this much content to the tables requires. sled takes up to three times as much, in
/// segments of half a mebibyte, and the log must still be able to grow.
fn required_space(content_bytes: u64) -> u64 {
    3 * content_bytes + (512 << 10) + MIN_APPEND_BYTES
}

/// The registry on disk. Clones share it.
#[derive(Clone)]
pub struct CheckpointStore(Arc<Inner>);

struct Inner {
    gate: WriteGate,
    log: RaftLog,
    snapshots: SnapshotFiles,
    /// Locked while changes are collected or written.
    state: Mutex<CheckpointState>,
    /// Notified when a batch write has finished.
    write_finished: Condvar,
    /// Whether a snapshot that is being written should be abandoned.
    is_stopping: AtomicBool,
    /// Whether the tables are given up. It can be read while `state` is locked for a write to the disk.
    is_given_up: AtomicBool,
    is_rewrite_requested: AtomicBool,
}

struct OpenTables {
    engine: Engine,
    table: RegistryTable,
}

#[derive(Default)]
struct CheckpointState {
    /// `None` while the tables are given up.
    open: Option<OpenTables>,
    /// `None` if nothing was applied since the last write.
    dirty: Option<DirtySet>,
    /// Whether the table is frozen: nothing is written.
    is_frozen: bool,
    /// Whether a batch write holds changes that are not in the table yet.
    is_writing: bool,
    /// Whether the last snapshot has found the files [mostly unused](is_mostly_unused).
    is_shrinkable: bool,
}

/// What becomes of tables that are replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldTables {
    Discard,
    /// They are damaged, and are kept for inspection.
    SetAside,
}

/// A registry that was loaded from disk.
#[derive(Debug)]
pub struct Checkpoint {
    /// The registry.
    pub db: RegistrationDb,
    /// The applied state that was written with the registry: see [`record_changes`](CheckpointStore::record_changes)
    /// and [`install`](CheckpointStore::install).
    pub applied_state: Vec<u8>,
    /// The length of all keys and values.
    pub(crate) size_bytes: u64,
}

impl OpenTables {
    /// Opens or creates the tables in the gate's data path.
    fn open(gate: &WriteGate) -> Result<OpenTables> {
        let engine = Engine::open(gate)?;
        let data_path = gate.data_path();
        let table = catch_corruption(data_path, || RegistryTable::open(&engine, data_path))?;
        Ok(OpenTables { engine, table })
    }
}

impl CheckpointState {
    fn tables(&mut self) -> Result<&mut OpenTables> {
        let open = self.open.as_mut();
        open.ok_or_else(|| Error::invariant("tables that were given up are used"))
    }

    /// Whether changes may be written now.
    fn is_writable(&self) -> bool {
        self.open.is_some() && !self.is_frozen
    }

    /// Closes the tables, and drops the collected changes.
    fn close(&mut self) {
        (self.open, self.dirty, self.is_shrinkable) = (None, None, false);
    }
}

impl CheckpointStore {
    /// A store for the gate's data path, whose tables are not [open](Self::open_tables) yet.
    pub(crate) fn new(gate: &WriteGate, log: RaftLog, snapshots: SnapshotFiles) -> CheckpointStore {
        CheckpointStore(Arc::new(Inner {
            gate: gate.clone(),
            log,
            snapshots,
            state: Mutex::default(),
            write_finished: Condvar::new(),
            is_stopping: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
            is_rewrite_requested: AtomicBool::new(false),
        }))
    }

    /// Opens or creates the tables. sled writes even to open them, so a shortage gives them up.
    pub(crate) fn open_tables(&self) -> Result<()> {
        let mut state = self.0.state.lock();
        let opened = OpenTables::open(&self.0.gate);
        state.open = Some(self.0.give_up_if_short(&mut state, opened)?);
        Ok(())
    }

    /// Whether a start could do without the tables: the log was never purged, or an intact snapshot reaches it.
    pub(crate) fn may_remove_tables(&self) -> bool {
        let is_covered = |purged| matches!(self.0.snapshots.newest_intact(purged), Ok(Some(_)));
        self.0.log.purged_index().is_none_or(is_covered)
    }

    /// Replaces the tables, durably, or gives them up if they must stay. Collected changes are dropped. Without an
    /// applied state, the new tables are empty.
    pub(crate) fn replace(
        &self,
        old: OldTables,
        db: &RegistrationDb,
        applied_state: Option<&[u8]>,
    ) -> Result<()> {
        let (inner, data_path) = (&*self.0, self.0.data_path());
        let mut state = inner.lock_when_idle();
        if !self.may_remove_tables() {
            inner.give_up(&mut state, &"a snapshot must be written first");
            return Ok(());
        }
        let content_bytes = write_registry(std::io::sink(), data_path, db, &[])?;
        // Another handle may keep the old tables open. sled uses file names only while it opens, so it cannot
        // interfere with the new ones.
        let needed = self.additional_space(old, content_bytes);
        let removed = check_free_space(data_path, needed).and_then(|()| match old {
            OldTables::Discard => expendable::discard(data_path),
            OldTables::SetAside => expendable::set_aside(data_path).map(drop),
        });
        inner.give_up_if_short(&mut state, removed)?;
        // The space of removed files becomes free only when they are closed.
        state.close();
        let written = OpenTables::open(&inner.gate).and_then(|mut open| {
            if let Some(applied_state) = applied_state {
                open.table.write_all(db, applied_state)?;
                open.engine.sync()?;
            }
            Ok(open)
        });
        if written.as_ref().is_err_and(Error::is_shortage) {
            // Incomplete tables are worthless, and have taken space that the log may need. If this fails, the rewrite
            // or the next start removes them.
            let _ = expendable::discard(data_path);
        }
        state.open = Some(inner.give_up_if_short(&mut state, written)?);
        inner.is_given_up.store(false, Ordering::Release);
        Ok(())
    }

    /// The free space that new tables with this much content require, beyond what the old ones give back.
    fn additional_space(&self, old: OldTables, content_bytes: u64) -> u64 {
        let freed = match old {
            OldTables::Discard => dir_size(&self.0.data_path().join(DIR)).unwrap_or(0),
            OldTables::SetAside => 0,
        };
        required_space(content_bytes).saturating_sub(freed)
    }

    /// Asks for a [rewrite](Self::take_rewrite_request) of tables that are given up, and returns `true`, if they would fit
    /// beside another snapshot. Unless `may_grow`, they must fit into the space of the old files, which may be what fills
    /// the disk. Judges by the newest snapshot, and measures the disk.
    pub fn request_rewrite_if_it_fits(&self, may_grow: bool) -> bool {
        // Otherwise, the tables could take the room of the snapshot that frees the log.
        let content_bytes = self.0.snapshots.newest_size().unwrap_or(0) * 4 / 3;
        let needed = self.additional_space(OldTables::Discard, content_bytes);
        let fits =
            (may_grow || needed == 0) && check_free_space(self.0.data_path(), needed).is_ok();
        self.0.is_rewrite_requested.store(fits, Ordering::Relaxed);
        fits
    }

    /// Whether the caller should now [install](Self::install) the registry in place of tables that are given up.
    pub fn take_rewrite_request(&self) -> bool {
        self.0.is_rewrite_requested.swap(false, Ordering::Relaxed) && self.is_given_up()
    }

    /// Loads the registry and its applied state; `None` if nothing was ever written.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if rows are missing or changed, [`Error::Io`] if reading fails.
    pub fn load(&self) -> Result<Option<Checkpoint>> {
        let mut state = self.0.lock_when_idle();
        let data_path = self.0.data_path();
        let table = &mut state.tables()?.table;
        catch_corruption(data_path, || {
            let head = table.read_head(data_path);
            let Some(head) = head.map_err(|error| to_corruption(data_path, error))? else {
                return Ok(None);
            };
            let mut loader = Loader::default();
            let mut bytes = 0;
            let read = table.load(&head, |record| match record {
                Record::Topic(name, packed) => {
                    bytes += (name.len() + packed.len()) as u64;
                    loader.add_topic(name.clone(), packed)
                }
                Record::Row(key, value) => {
                    bytes += (key.len() + value.len()) as u64;
                    loader.add_row(key, value)
                }
            });
            let db = read
                .and_then(|()| loader.finish())
                .map_err(|error| to_corruption(data_path, error))?;
            if db.state_hash() != head.state_hash {
                return Err(Error::corrupt(data_path, REASON_HASH_MISMATCH));
            }
            let applied_state = head.applied_state;
            Ok(Some(Checkpoint {
                db,
                applied_state,
                size_bytes: bytes,
            }))
        })
    }

    /// Collects the changes of this registry, which has applied the log up to `applied_state`. Returns whether there
    /// are enough to [write](Self::begin_write).
    #[must_use]
    pub fn record_changes(
        &self,
        db: &RegistrationDb,
        changes: Vec<RegistryChange>,
        applied_state: &[u8],
    ) -> bool {
        let mut state = self.0.state.lock();
        if state.open.is_none() {
            // The rewrite takes everything from the registry.
            return false;
        }
        let is_frozen = state.is_frozen;
        let dirty = state.dirty.get_or_insert_default();
        dirty.record(changes, applied_state);
        !is_frozen && dirty.is_write_due(db)
    }

    /// Takes the collected changes and the last applied state for a [write](BatchWrite), during which further changes
    /// may be collected. `db` is the registry last passed to [`record_changes`](Self::record_changes), unchanged since.
    /// Returns `None` if there is nothing to write, or the tables are frozen or given up. Waits for the previous write to
    /// finish.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the tables are damaged. The changes will never reach the tables, so the caller must
    /// [replace](Self::replace_damaged) the tables. A shortage gives the tables up. After any other [`Error::Io`], the
    /// member must stop.
    pub fn begin_write(&self, db: &RegistrationDb) -> Result<Option<BatchWrite>> {
        let mut state = self.0.lock_when_idle();
        if !state.is_writable() {
            return Ok(None);
        }
        let batch = close_if_failed(&self.0.gate, self.0.take_batch(&mut state, db));
        let Some(batch) = self.0.give_up_if_short(&mut state, batch)? else {
            return Ok(None);
        };
        let rows = state.tables()?.table.rows.clone();
        state.is_writing = true;
        Ok(Some(BatchWrite {
            store: self.clone(),
            rows,
            batch: Some(batch),
        }))
    }

    /// Writes the collected changes, and freezes the tables for a snapshot; `None` if they are already frozen. If they
    /// are given up, the registry is copied instead. `db` is as for [`begin_write`](Self::begin_write), and has applied
    /// the log up to `applied_state`.
    ///
    /// # Errors
    /// As [`begin_write`](Self::begin_write), except for a shortage.
    pub fn freeze(
        &self,
        db: &RegistrationDb,
        applied_state: &[u8],
    ) -> Result<Option<FrozenCheckpoint>> {
        let mut state = self.0.lock_when_idle();
        if state.is_frozen {
            return Ok(None);
        }
        let view = state.open.is_some().then(|| {
            let view = self.0.write_and_view(&mut state, db, applied_state);
            self.0.give_up_if_short(&mut state, view)
        });
        let contents = match (view, &state.open) {
            (Some(view), Some(open)) => Contents::Tables {
                engine: open.engine.clone(),
                view: view?,
                state_hash: db.state_hash(),
                applied_state: applied_state.to_vec(),
            },
            _ => {
                let mut bytes = Vec::new();
                write_registry(&mut bytes, self.0.data_path(), db, applied_state)?;
                Contents::Encoded(bytes)
            }
        };
        state.is_frozen = true;
        let store = self.clone();
        Ok(Some(FrozenCheckpoint { store, contents }))
    }

    /// Whether the tables are unusable until they are [installed](Self::install) again. Never waits for the disk.
    pub fn is_given_up(&self) -> bool {
        self.0.is_given_up.load(Ordering::Acquire)
    }

    /// Whether another program has removed the tables' files. Writes to them would then fail, or be lost.
    pub fn are_files_missing(&self) -> bool {
        expendable::are_files_missing(self.0.data_path())
    }

    /// Whether the tables are frozen for a snapshot.
    pub fn is_frozen(&self) -> bool {
        self.0.state.lock().is_frozen
    }

    /// Replaces the whole registry, durably. The table must not be frozen. After a crash during this call, the registry
    /// is rebuilt from a snapshot file and the log. If those do not suffice, the tables are only given up.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be written. A shortage gives the tables up.
    pub fn install(&self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        self.replace(OldTables::Discard, db, Some(applied_state))
    }

    /// Rebuilds the tables if the last snapshot has found them mostly unused. `db` is as for
    /// [`replace_damaged`](Self::replace_damaged).
    ///
    /// # Errors
    /// As [`install`](Self::install).
    pub fn shrink_if_due(&self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        let mut state = self.0.state.lock();
        let is_due = !state.is_frozen && std::mem::take(&mut state.is_shrinkable);
        drop(state);
        // Large tables are better than none. The next snapshot tries again.
        if is_due && self.has_resources_to_shrink() {
            self.shrink(db, applied_state)?;
        }
        Ok(())
    }

    /// Rebuilds the tables in the space that the old ones free, if those may be removed.
    pub(crate) fn shrink(&self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        if self.may_remove_tables() {
            self.install(db, applied_state)?;
            tracing::info!("rebuilt the registry's tables, which were mostly unused space");
        }
        Ok(())
    }

    /// Whether there are enough file descriptors and disk space for a second set of tables.
    fn has_resources_to_shrink(&self) -> bool {
        let data_path = self.0.data_path();
        let opened = (0..SHRINKING_FILE_DESCRIPTORS).map(|_| File::open(data_path));
        let sizes = disk_space(data_path).ok().zip(self.disk_bytes().ok());
        opened.collect::<std::io::Result<Vec<_>>>().is_ok()
            && sizes.is_some_and(|(space, used)| space.free_bytes > used)
    }

    /// Sets damaged tables aside while the member runs, and writes the registry to new ones, durably. `db` is as for
    /// [`begin_write`](Self::begin_write), and has applied the log up to `applied_state`. The tables must not be
    /// frozen.
    ///
    /// # Errors
    /// As [`install`](Self::install).
    pub fn replace_damaged(&self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        self.replace(OldTables::SetAside, db, Some(applied_state))
    }

    /// Makes everything written so far survive a power failure, unless the tables are given up.
    pub(crate) fn sync(&self) -> Result<()> {
        let engine = self
            .0
            .state
            .lock()
            .open
            .as_ref()
            .map(|open| open.engine.clone());
        let synced = engine.map_or(Ok(()), |engine| engine.sync());
        self.0.give_up_if_short(&mut self.0.state.lock(), synced)
    }

    /// The size of the tables' files.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        self.0.state.lock().tables()?.engine.size_on_disk()
    }

    /// Cancels the snapshot that is being written, if any.
    pub(crate) fn shut_down(&self) {
        self.0.is_stopping.store(true, Ordering::Relaxed);
    }
}

impl Inner {
    fn data_path(&self) -> &Path {
        self.gate.data_path()
    }

    /// Waits until no write is in progress, and returns the locked state.
    fn lock_when_idle(&self) -> MutexGuard<'_, CheckpointState> {
        let mut state = self.state.lock();
        self.write_finished
            .wait_while(&mut state, |state| state.is_writing);
        state
    }

    /// Returns the outcome of a use of the tables, and gives them up after a shortage.
    fn give_up_if_short<T>(&self, state: &mut CheckpointState, result: Result<T>) -> Result<T> {
        if let Err(error) = &result
            && error.is_shortage()
        {
            self.give_up(state, error);
        }
        result
    }

    fn give_up(&self, state: &mut CheckpointState, reason: &dyn Display) {
        state.close();
        if !self.is_given_up.swap(true, Ordering::AcqRel) {
            tracing::warn!(
                error = %reason,
                "the registry's tables cannot be written now, and will be rewritten later; nothing is lost"
            );
        }
    }

    /// Writes the collected changes, and returns a view of the result.
    fn write_and_view(
        &self,
        state: &mut CheckpointState,
        db: &RegistrationDb,
        applied_state: &[u8],
    ) -> Result<TableView> {
        let data_path = self.data_path();
        let damaged = |error| to_corruption(data_path, error);
        // The applied entries may have changed nothing.
        let head = catch_corruption(data_path, || state.tables()?.table.read_head(data_path));
        if head.map_err(damaged)?.is_none() {
            let dirty = state.dirty.get_or_insert_default();
            dirty.record(Vec::new(), applied_state);
        }
        let written = self.take_batch(state, db).and_then(|batch| match batch {
            Some(batch) => state.tables()?.table.rows.apply_batch(batch),
            None => Ok(()),
        });
        // The changes are lost from memory: after a failure, no later ones may be written.
        close_if_failed(&self.gate, written)?;
        catch_corruption(data_path, || state.tables()?.table.view(data_path)).map_err(damaged)
    }

    /// Takes the collected changes, and encodes them as a batch. Fails if that would take the log's room.
    fn take_batch(
        &self,
        state: &mut CheckpointState,
        db: &RegistrationDb,
    ) -> Result<Option<Vec<KeyChange>>> {
        let Some(dirty) = state.dirty.take() else {
            return Ok(None);
        };
        let data_path = self.data_path();
        let batch = catch_corruption(data_path, || {
            state.tables()?.table.build_batch(data_path, dirty, db)
        });
        let batch = batch.map_err(|error| to_corruption(data_path, error))?;
        let values = batch.iter().filter_map(|(_, value)| value.as_ref());
        let bytes = values.map(|value| value.len() as u64).sum();
        check_free_space(data_path, required_space(bytes))?;
        Ok(Some(batch))
    }
}

/// Encoding errors found while loading the registry mean that the store is damaged.
fn to_corruption(data_path: &Path, error: Error) -> Error {
    match error {
        Error::Encoding { .. } => Error::corrupt(data_path, error.to_string()),
        other => other,
    }
}

pub(crate) fn read_sealed(data_path: &Path, table: &Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
    let Some(sealed) = table.get(key)? else {
        return Ok(None);
    };
    match unseal(key, &sealed) {
        Ok(bytes) => Ok(Some(bytes.to_vec())),
        Err(damage) => {
            let name = key.escape_ascii();
            let what = format!("the registry's `{name}` {damage}");
            Err(Error::corrupt(data_path, what))
        }
    }
}

/// A batch of changes, including the applied state that they lead to. It is written on drop at the latest, because no
/// later changes may be written before it.
pub struct BatchWrite {
    store: CheckpointStore,
    rows: Table,
    batch: Option<Vec<KeyChange>>,
}

impl BatchWrite {
    /// Writes the changes, which takes milliseconds. Not synced.
    ///
    /// # Errors
    /// As [`CheckpointStore::begin_write`].
    pub fn finish(mut self) -> Result<()> {
        self.write()
    }

    fn write(&mut self) -> Result<()> {
        let Some(batch) = self.batch.take() else {
            return Ok(());
        };
        // The changes are lost from memory: after a failure, no later ones may be written.
        let inner = &*self.store.0;
        let written = close_if_failed(&inner.gate, self.rows.apply_batch(batch));
        inner.give_up_if_short(&mut inner.state.lock(), written)
    }
}

impl Drop for BatchWrite {
    fn drop(&mut self) {
        // If this fails, the tables are given up, or the gate is closed and the next write reports it.
        let _ = self.write();
        let inner = &*self.store.0;
        inner.state.lock().is_writing = false;
        inner.write_finished.notify_all();
    }
}

#[cfg(test)]
mod tests;
