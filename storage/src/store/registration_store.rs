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

pub(crate) mod expendable;
pub(super) mod format_3;
mod parcels;
mod sled_engine;
mod table;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::disk::record_file::unseal;
use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::registry::db::{Change as RegistryChange, Loader, RegistrationDb};
use crate::snapshots::SnapshotFiles;
use expendable::close_if_failed;
use sled_engine::{Engine, PairChange, Table, guarded};
use table::{Contents, Record, RegistryTable, Unwritten};

/// The directory of the tables in the data path.
pub(crate) const FOLDER: &str = expendable::FOLDER;

/// The name of the registry's table.
const TABLE: &str = "registrations";

/// Earlier formats put a number into the table's name, and stored that number under this key.
const NUMBER_KEY: &[u8] = b"generation";

const ROWS_DIFFER: &str = "registry rows are missing or changed";

/// The registry on disk. Clones share it.
#[derive(Clone)]
pub struct RegistrationStore(Arc<Inner>);

struct Inner {
    gate: WriteGate,
    /// Locked while changes are collected or written.
    current: Mutex<Current>,
    /// Notified when a pending write has finished.
    written: Condvar,
    /// Whether a snapshot that is being written should be abandoned.
    stopping: AtomicBool,
}

struct Current {
    engine: Engine,
    table: RegistryTable,
    unwritten: Unwritten,
    /// Whether the table is frozen: nothing is written.
    frozen: bool,
    /// Whether a pending write holds changes that are not in the table yet.
    writing: bool,
}

/// A registry that was loaded from disk.
#[derive(Debug)]
pub struct Loaded {
    /// The registry.
    pub db: RegistrationDb,
    /// The applied state that was written with the registry: see [`note`](RegistrationStore::note) and
    /// [`install`](RegistrationStore::install).
    pub mark: Vec<u8>,
    /// The length of all keys and values.
    pub(crate) bytes: u64,
}

impl Current {
    /// Opens or creates the tables in the gate's data path.
    fn open(gate: &WriteGate) -> Result<Current> {
        let engine = Engine::open(gate)?;
        let data_path = gate.data_path();
        let table = guarded(data_path, || RegistryTable::open(&engine, data_path))?;
        Ok(Current {
            engine,
            table,
            unwritten: Unwritten::default(),
            frozen: false,
            writing: false,
        })
    }
}

impl RegistrationStore {
    /// Opens or creates the tables in the gate's data path.
    pub(crate) fn open(gate: &WriteGate) -> Result<RegistrationStore> {
        Ok(RegistrationStore(Arc::new(Inner {
            gate: gate.clone(),
            current: Mutex::new(Current::open(gate)?),
            written: Condvar::new(),
            stopping: AtomicBool::new(false),
        })))
    }

    /// Calls `remove_dir` to remove the tables' directory, and starts with empty tables. Collected changes are dropped.
    pub(crate) fn start_over(&self, removed: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let gate = &self.0.gate;
        let mut current = self.0.settled();
        // The old tables are still open. sled uses file names only while it opens, so it cannot
        // interfere with the new ones.
        removed(gate.data_path())?;
        *current = Current::open(gate)?;
        Ok(())
    }

    /// Loads the registry and its applied state; `None` if nothing was ever written.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if rows are missing or changed, [`Error::Io`] if reading fails.
    pub fn load(&self) -> Result<Option<Loaded>> {
        let mut current = self.0.settled();
        let data_path = self.0.data_path();
        let table = &mut current.table;
        guarded(data_path, || {
            let head = table.head(data_path);
            let Some(head) = head.map_err(|error| in_registry(data_path, error))? else {
                return Ok(None);
            };
            let mut loader = Loader::default();
            let mut bytes = 0;
            let read = table.load(&head, |record| match record {
                Record::Topic(name, packed) => {
                    bytes += (name.len() + packed.len()) as u64;
                    loader.topic(name.clone(), packed)
                }
                Record::Row(key, value) => {
                    bytes += (key.len() + value.len()) as u64;
                    loader.row(key, value)
                }
            });
            let db = read
                .and_then(|()| loader.finish())
                .map_err(|error| in_registry(data_path, error))?;
            if db.state_hash() != head.state_hash {
                return Err(Error::corrupt(data_path, ROWS_DIFFER));
            }
            let mark = head.mark;
            Ok(Some(Loaded { db, mark, bytes }))
        })
    }

    /// Collects the changes of this registry, which has applied the log up to `applied_state`. Returns whether there
    /// are enough to [write](Self::begin_write).
    #[must_use]
    pub fn note(&self, db: &RegistrationDb, changes: Vec<RegistryChange>, mark: &[u8]) -> bool {
        let mut current = self.0.current.lock();
        current.unwritten.note(changes, mark);
        !current.frozen && current.unwritten.is_due(db)
    }

    /// Takes the collected changes and the last applied state for a [write](Writing), during which further changes may
    /// be collected. `db` is the registry last passed to [`note`](Self::note), unchanged since. Returns `None` if there
    /// is nothing to write, or the tables are frozen. Waits for the previous write to finish.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the tables are damaged. The changes will never reach the tables, so the caller must
    /// [replace](Self::replace_damaged) the tables. [`Error::Io`] if they cannot be read or written; the member must
    /// stop then.
    pub fn begin_write(&self, db: &RegistrationDb) -> Result<Option<Writing>> {
        let mut current = self.0.settled();
        if current.frozen {
            return Ok(None);
        }
        let taken = self.0.take(&mut current, db);
        let taken = close_if_failed(&self.0.gate, taken)?;
        let Some(batch) = taken else {
            return Ok(None);
        };
        current.writing = true;
        Ok(Some(Writing::new(self, current.table.rows.clone(), batch)))
    }

    /// Writes the collected changes, and freezes the tables for a snapshot; `None` if they are already frozen. `db` is
    /// as for [`begin_write`](Self::begin_write), and has applied the log up to `applied_state`.
    ///
    /// # Errors
    /// As [`begin_write`](Self::begin_write).
    pub fn freeze(&self, db: &RegistrationDb, mark: &[u8]) -> Result<Option<Frozen>> {
        let mut current = self.0.settled();
        if current.frozen {
            return Ok(None);
        }
        let data_path = self.0.data_path();
        let damaged = |error| in_registry(data_path, error);
        // The applied entries may have changed nothing.
        let head = guarded(data_path, || current.table.head(data_path));
        if head.map_err(damaged)?.is_none() {
            current.unwritten.note(Vec::new(), mark);
        }
        self.0.write(&mut current, db)?;
        let contents = guarded(data_path, || current.table.contents(data_path)).map_err(damaged)?;
        let frozen = Frozen::new(self, &current.engine, contents, db, mark);
        current.frozen = true;
        Ok(Some(frozen))
    }

    /// Whether the tables are frozen for a snapshot.
    pub fn is_frozen(&self) -> bool {
        self.0.current.lock().frozen
    }

    /// Replaces the whole registry, durably. The table must not be frozen. After a crash during this call, the registry
    /// is rebuilt, so a snapshot file or the log must contain it.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be written.
    pub fn install(&self, db: &RegistrationDb, mark: &[u8]) -> Result<()> {
        self.start_over(expendable::discard)?;
        self.fill(db, mark)
    }

    /// Writes the whole registry to an empty table, durably.
    pub(crate) fn fill(&self, db: &RegistrationDb, mark: &[u8]) -> Result<()> {
        let mut current = self.0.settled();
        current.table.fill(db, mark)?;
        current.engine.sync()
    }

    /// Sets damaged tables aside while the member runs, and writes the registry to new ones, durably. `db` is as for
    /// [`begin_write`](Self::begin_write), and has applied the log up to `applied_state`. The tables must not be
    /// frozen.
    ///
    /// # Errors
    /// [`Error::Io`] if the new tables cannot be written. The next start rebuilds them.
    pub fn replace_damaged(&self, db: &RegistrationDb, mark: &[u8]) -> Result<()> {
        self.start_over(|data_path| expendable::set_aside(data_path).map(drop))?;
        self.fill(db, mark)
    }

    /// Makes everything written so far survive a power failure.
    pub(crate) fn sync(&self) -> Result<()> {
        let engine = self.0.current.lock().engine.clone();
        engine.sync()
    }

    /// The size of the tables' files.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        self.0.current.lock().engine.size_on_disk()
    }

    /// Cancels the snapshot that is being written, if any.
    pub(crate) fn shut_down(&self) {
        self.0.stopping.store(true, Ordering::Relaxed);
    }
}

impl Inner {
    fn data_path(&self) -> &Path {
        self.gate.data_path()
    }

    /// Waits until no write is pending, and returns the locked state.
    fn settled(&self) -> MutexGuard<'_, Current> {
        let mut current = self.current.lock();
        self.written
            .wait_while(&mut current, |current| current.writing);
        current
    }

    /// Writes the collected changes. If that fails, they are lost from memory, so all further
    /// writes must stop.
    fn write(&self, current: &mut Current, db: &RegistrationDb) -> Result<()> {
        let taken = self.take(current, db);
        let outcome = taken.and_then(|taken| match taken {
            Some(batch) => current.table.rows.batch(batch),
            None => Ok(()),
        });
        close_if_failed(&self.gate, outcome)
    }

    /// Takes the collected changes, and encodes them as a batch.
    fn take(&self, current: &mut Current, db: &RegistrationDb) -> Result<Option<Vec<PairChange>>> {
        let Some(taken) = current.unwritten.take() else {
            return Ok(None);
        };
        let data_path = self.data_path();
        let batch = guarded(data_path, || current.table.changes(data_path, taken, db));
        batch
            .map(Some)
            .map_err(|error| in_registry(data_path, error))
    }
}

/// Encoding errors found while loading the registry mean that the store is damaged.
fn in_registry(data_path: &Path, error: Error) -> Error {
    match error {
        Error::Encoding { .. } => Error::corrupt(data_path, error.to_string()),
        other => other,
    }
}

fn read_sealed(data_path: &Path, table: &Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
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
pub struct Writing {
    store: RegistrationStore,
    rows: Table,
    batch: Option<Vec<PairChange>>,
}

impl Writing {
    fn new(store: &RegistrationStore, rows: Table, batch: Vec<PairChange>) -> Writing {
        Writing {
            store: store.clone(),
            rows,
            batch: Some(batch),
        }
    }

    /// Writes the changes, which takes milliseconds. Not synced.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the tables are damaged: the caller must
    /// [replace](RegistrationStore::replace_damaged) them.
    /// [`Error::Io`] if the changes cannot be written. Later writes are refused,
    /// and the member must stop.
    pub fn finish(mut self) -> Result<()> {
        self.write()
    }

    fn write(&mut self) -> Result<()> {
        let Some(batch) = self.batch.take() else {
            return Ok(());
        };
        // The changes are lost from memory: after a failure, no later ones may be written.
        close_if_failed(&self.store.0.gate, self.rows.batch(batch))
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        // If this fails, the gate is closed, so the next write reports it.
        let _ = self.write();
        let inner = &*self.store.0;
        inner.current.lock().writing = false;
        inner.written.notify_all();
    }
}

/// Tables that keep the registry as it was when they were frozen. Dropping this unfreezes them.
pub struct Frozen {
    store: RegistrationStore,
    engine: Engine,
    contents: Contents,
    state_hash: u128,
    mark: Vec<u8>,
}

impl Frozen {
    fn new(
        store: &RegistrationStore,
        engine: &Engine,
        contents: Contents,
        db: &RegistrationDb,
        mark: &[u8],
    ) -> Frozen {
        Frozen {
            store: store.clone(),
            engine: engine.clone(),
            contents,
            state_hash: db.state_hash(),
            mark: mark.to_vec(),
        }
    }

    /// Writes a snapshot file of the registry up to the entry at `index`, durably. Returns its
    /// length. The tables are durable up to there as well.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the tables are damaged, [`Error::Io`] if the file cannot be written or
    /// the store is being closed.
    pub fn write_to(self, files: &SnapshotFiles, index: u64) -> Result<u64> {
        // The tables are synced first, because tables that end before the newest snapshot are rebuilt after a power
        // failure.
        self.engine.sync()?;
        let data_path = self.store.0.data_path();
        let stopping = &self.store.0.stopping;
        let written = files.write(index, self.state_hash, &self.mark, |writer| {
            guarded(data_path, || {
                self.contents.for_each(|record| {
                    if stopping.load(Ordering::Relaxed) {
                        let stopped = std::io::Error::other("the store is being closed");
                        return Err(Error::io("copy", data_path)(stopped));
                    }
                    match record {
                        Record::Row(key, value) => writer.row(key, value),
                        Record::Topic(name, packed) => writer.topic(name, packed),
                    }
                })
            })
        });
        // Encoding errors and hash mismatches mean that the tables are damaged.
        written.map_err(|error| in_registry(data_path, error))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.contents.release();
        self.store.0.current.lock().frozen = false;
    }
}

#[cfg(test)]
mod tests;
