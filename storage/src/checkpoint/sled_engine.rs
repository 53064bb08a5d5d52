//! Wraps sled: ordered tables of bytes, atomic batches, and one `sync`. Only the checkpoint and `legacy` use it.
//!
//! To replace sled, rewrite this file. `expendable` and `own_files` also know sled's files, and `topic_blocks` is shaped
//! by its size limits. The checkpoint relies on these guarantees:
//!
//! - A write is visible to every handle at once. Writes reach the disk in the order in which they
//!   were made, so a crash loses a suffix of them.
//! - After a crash, a batch on one table is either complete or absent.
//! - Everything written before [`Engine::sync`] began is durable when it returns.
//! - After the first failed write or sync, nothing is written: either the [`WriteGate`] is closed, or the checkpoint
//!   stops using this engine.
//!
//! # Workarounds for sled
//! - `flush()` ends in `sync_file_range`, which neither flushes the disk's own cache nor writes
//!   the file's metadata: it survives `kill -9`, but not a power failure (spacejam/sled#1452).
//!   So [`Engine::sync`] adds `fdatasync` on sled's `db` file.
//! - sled puts a page larger than a quarter of a segment (128 KiB) into a file of its own in
//!   `blobs/`, never syncs that file, and silently skips it if it is missing later. A leaf holds
//!   up to 17 values, so values of up to [`MAX_INLINE_VALUE_BYTES`] bytes never get there: callers
//!   keep to that limit. Once a larger value was written, [`Engine::sync`] looks for such files
//!   and syncs them.
//! - When a write fails, sled may never wake the thread that waits in `flush()`, but another call of `flush()` does. So
//!   a watchdog thread makes that call when a flush takes long.
//! - It panics on some damaged files: see [`catch_corruption`].
//! - Its recovery silently truncates whatever it cannot read. So the layer above detects damage, by comparing the state
//!   hash.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::checkpoint::expendable::{DIR, close_if_failed, remove_leftovers};
use crate::error::{Error, Result};
use crate::fs::durable::{create_private_dir, parent_dir};
use crate::fs::sync::{sync_all, sync_data, sync_dir};
use crate::fs::write_gate::WriteGate;

/// Values of up to this many bytes are never moved to a blob file, whatever their neighbours are.
pub(super) const MAX_INLINE_VALUE_BYTES: usize = 4096;

/// sled's own default is 1 GB.
const CACHE_BYTES: u64 = 64 << 20;

/// How long the threads of a previous handle may take to release sled's lock.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// All tables of one data path. Clones share them.
#[derive(Clone)]
pub(crate) struct Engine(Arc<Inner>);

struct Inner {
    // Declared first: fields are dropped in order, and the gate, which holds the data path's lock, must be dropped
    // last.
    db: sled::Db,
    _last_handle: LastHandle,
    syncer: Syncer,
    gate: WriteGate,
}

/// Outlives all other handles. sled syncs when the last one is dropped, and panics if that fails, as it can on a full
/// disk. Nothing relies on that sync.
struct LastHandle(Option<sled::Db>);

impl Drop for LastHandle {
    fn drop(&mut self) {
        let _ = crate::panics::catch(|| drop(self.0.take()));
    }
}

impl Engine {
    /// Opens or creates the tables in a subdirectory of the gate's data path.
    pub(crate) fn open(gate: &WriteGate) -> Result<Engine> {
        let data_path = gate.data_path();
        let dir = data_path.join(DIR);
        remove_leftovers(&dir)?;
        create_private_dir(&dir)?;
        let db = catch_corruption(data_path, || open_db(data_path, &dir))?;
        let syncer = Syncer::new(dir)?;
        let engine = Engine(Arc::new(Inner {
            _last_handle: LastHandle(Some(db.clone())),
            db,
            syncer,
            gate: gate.clone(),
        }));
        spawn_flush_watchdog(&engine.0).map_err(Error::io("start a thread for", data_path))?;
        // Data written by a killed process is read from the page cache, whether it is durable or
        // not.
        engine.sync()?;
        engine.0.syncer.sync_dir_and_config()?;
        engine.0.syncer.mark_blobs_synced();
        Ok(engine)
    }

    /// Opens the table with this name, creating it if necessary.
    pub(crate) fn table(&self, name: &str) -> Result<Table> {
        let tree = self.0.db.open_tree(name);
        let tree = tree.map_err(|error| self.error("open", error))?;
        let engine = self.clone();
        Ok(Table { tree, engine })
    }

    /// Makes everything written so far survive a power failure.
    pub(super) fn sync(&self) -> Result<()> {
        self.0.syncer.sync(&self.0.db, &self.0.gate)
    }

    /// Performs a write. A failed one may have been written in part: see [`close_if_failed`].
    fn write(&self, write: impl FnOnce() -> sled::Result<()>) -> Result<()> {
        self.0.gate.check_open()?;
        let written = self.call_catching_corruption("write", write);
        close_if_failed(&self.0.gate, written)
    }

    /// Performs a read or write, which may hit damaged pages.
    fn call_catching_corruption<T>(
        &self,
        action: &'static str,
        call: impl FnOnce() -> sled::Result<T>,
    ) -> Result<T> {
        catch_corruption(self.0.gate.data_path(), || {
            call().map_err(|error| self.error(action, error))
        })
    }

    /// The size of all files. It never shrinks: freed space is reused.
    pub(super) fn size_on_disk(&self) -> Result<u64> {
        self.0
            .db
            .size_on_disk()
            .map_err(|error| self.error("measure", error))
    }

    fn error(&self, action: &'static str, error: sled::Error) -> Error {
        into_error(action, self.0.gate.data_path(), error)
    }
}

/// Turns a panic into [`Error::Corrupt`]: sled has assertions that a damaged file violates.
pub(crate) fn catch_corruption<T>(data_path: &Path, read: impl FnOnce() -> Result<T>) -> Result<T> {
    crate::panics::catch(read).unwrap_or_else(|reason| {
        let what = format!("reading it failed unexpectedly ({reason})");
        Err(Error::corrupt(data_path, what))
    })
}

fn open_db(data_path: &Path, dir: &Path) -> Result<sled::Db> {
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity(CACHE_BYTES)
        // Only `Engine::sync` flushes.
        .flush_every_ms(None);
    let deadline = Instant::now() + LOCK_RELEASE_TIMEOUT;
    loop {
        match config.open() {
            // We hold the data path's own lock, so sled's is held by threads of a handle in this
            // process that was just dropped.
            Err(sled::Error::Io(error)) if is_locked(&error) => {
                if Instant::now() >= deadline {
                    return Err(Error::Locked {
                        path: data_path.to_path_buf(),
                    });
                }
                thread::sleep(Duration::from_millis(10));
            }
            result => return result.map_err(|error| into_error("open", data_path, error)),
        }
    }
}

fn is_locked(error: &std::io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}

fn into_error(action: &'static str, data_path: &Path, error: sled::Error) -> Error {
    match error {
        sled::Error::Io(source) if source.kind() == ErrorKind::UnexpectedEof => {
            Error::corrupt(data_path, "a page is beyond the end of its file")
        }
        sled::Error::Io(source) => Error::io(action, data_path)(source),
        sled::Error::Corruption { .. } => Error::corrupt(data_path, "a page cannot be read"),
        // sled's messages can span several lines; ours are one.
        other => {
            let reason = other.to_string();
            let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
            Error::corrupt(data_path, format!("sled reports: {reason}"))
        }
    }
}

/// Interval between checks for a slow flush.
const FLUSH_WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);

/// The state needed to sync sled's files beyond its own `flush`.
pub(super) struct Syncer {
    dir: PathBuf,
    state: Mutex<SyncState>,
    /// Counts starts and ends of flushes, so it is odd while one is running.
    flush_sequence: AtomicU64,
    /// Whether values were written that may be in blob files.
    may_have_unsynced_blobs: AtomicBool,
}

struct SyncState {
    /// Our own descriptor: the kernel reports a write error once per descriptor, so sled cannot
    /// consume the report meant for us.
    file: File,
    /// Blob files that are already synced.
    synced_blobs: HashSet<OsString>,
}

impl Syncer {
    /// Creates the state for the files in sled's directory.
    pub(super) fn new(dir: PathBuf) -> Result<Syncer> {
        let file_path = dir.join("db");
        let file = File::options()
            .read(true)
            .write(true)
            .open(&file_path)
            .map_err(Error::io("open", &file_path))?;
        Ok(Syncer {
            dir,
            state: Mutex::new(SyncState {
                file,
                synced_blobs: HashSet::new(),
            }),
            flush_sequence: AtomicU64::new(0),
            // An earlier process may have written some.
            may_have_unsynced_blobs: AtomicBool::new(true),
        })
    }

    /// Makes everything written so far survive a power failure. See [`close_if_failed`] for failures.
    pub(super) fn sync(&self, db: &sled::Db, gate: &WriteGate) -> Result<()> {
        let mut state = self.state.lock();
        // Checked under the lock: the sync before this one may have failed.
        gate.check_open()?;
        let result = self.flush_and_sync(db, gate, &mut state);
        close_if_failed(gate, result)
    }

    fn flush_and_sync(&self, db: &sled::Db, gate: &WriteGate, state: &mut SyncState) -> Result<()> {
        self.flush_sequence.fetch_add(1, Ordering::Relaxed);
        let flushed = db.flush();
        self.flush_sequence.fetch_add(1, Ordering::Relaxed);
        flushed.map_err(|error| into_error("sync", gate.data_path(), error))?;
        if self.may_have_unsynced_blobs.load(Ordering::Acquire) {
            self.sync_blobs(&mut state.synced_blobs)?;
        }
        sync_data(&state.file).map_err(Error::io("sync", &self.dir))
    }

    /// Records whether a value may end up in a blob file. Listing the blob directory takes as long as syncing a small
    /// write, so it is skipped until such a value was written.
    fn record_value_size(&self, value: &[u8]) {
        if value.len() > MAX_INLINE_VALUE_BYTES {
            self.may_have_unsynced_blobs.store(true, Ordering::Release);
        }
    }

    /// Records that all blob files are synced.
    fn mark_blobs_synced(&self) {
        self.may_have_unsynced_blobs.store(false, Ordering::Release);
    }

    fn sync_blobs(&self, synced: &mut HashSet<OsString>) -> Result<()> {
        let dir = self.dir.join("blobs");
        let mut present = HashSet::new();
        let mut has_new_blobs = false;
        for entry in std::fs::read_dir(&dir).map_err(Error::io("read", &dir))? {
            let entry = entry.map_err(Error::io("read", &dir))?;
            let name = entry.file_name();
            if !synced.contains(&name) {
                has_new_blobs = true;
                match File::open(entry.path()).and_then(|file| sync_all(&file)) {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                    result => result.map_err(Error::io("sync", &entry.path()))?,
                }
            }
            present.insert(name);
        }
        if has_new_blobs {
            sync_dir(&dir)?;
        }
        *synced = present;
        Ok(())
    }

    /// Syncs the directories, and the configuration file, which sled writes once but never syncs.
    fn sync_dir_and_config(&self) -> Result<()> {
        let settings = self.dir.join("conf");
        File::open(&settings)
            .and_then(|file| sync_all(&file))
            .map_err(Error::io("sync", &settings))?;
        sync_dir(&self.dir)?;
        sync_dir(parent_dir(&self.dir))
    }
}

/// Starts the watchdog thread, which exits when the engine is dropped.
fn spawn_flush_watchdog(engine: &Arc<Inner>) -> std::io::Result<()> {
    let engine = Arc::downgrade(engine);
    let thread = thread::Builder::new().name("flush-watch".into());
    thread.spawn(move || run_flush_watchdog(&engine)).map(drop)
}

/// Unblocks a flush that waits for a failed write, by starting another flush. Backs off exponentially from one second,
/// since a slow disk delays the additional flush as well.
fn run_flush_watchdog(engine: &Weak<Inner>) {
    let (mut seen, mut checks, mut next) = (0, 0u64, 1);
    loop {
        thread::sleep(FLUSH_WATCHDOG_INTERVAL);
        let Some(engine) = engine.upgrade() else {
            return;
        };
        let now = engine.syncer.flush_sequence.load(Ordering::Relaxed);
        if now != seen || now % 2 == 0 {
            (seen, checks, next) = (now, 0, 1);
            continue;
        }
        checks += 1;
        if checks == next {
            next *= 2;
            tracing::warn!("disk sync has not finished after {checks} s");
            let db = engine.db.clone();
            // Its outcome also reaches the waiting flush. If no thread can be started, a later
            // check retries.
            let _ = thread::Builder::new().spawn(move || drop(db.flush()));
        }
    }
}

/// One flush of crossbeam-epoch's collector frees the garbage of this many changes, with a margin.
const CHANGES_PER_EPOCH_FLUSH: usize = 64;

/// A key and its value.
pub(crate) type KeyValue = (Vec<u8>, Vec<u8>);

/// A key and its new value; `None` removes it.
pub(crate) type KeyChange = (Vec<u8>, Option<Vec<u8>>);

/// One ordered table. Clones share it.
#[derive(Clone)]
pub(crate) struct Table {
    tree: sled::Tree,
    engine: Engine,
}

impl Table {
    /// The value of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self
            .engine
            .call_catching_corruption("read", || self.tree.get(key))?;
        Ok(value.map(|value| value.to_vec()))
    }

    /// Sets one key.
    pub(crate) fn insert(&self, key: &[u8], value: Vec<u8>) -> Result<()> {
        self.engine.0.syncer.record_value_size(&value);
        self.engine.write(|| self.tree.insert(key, value).map(drop))
    }

    /// Applies all changes or, after a crash, none. They have no order: if a key occurs several
    /// times, its last change wins.
    pub(crate) fn apply_batch(&self, changes: impl IntoIterator<Item = KeyChange>) -> Result<()> {
        let mut changes = changes.into_iter().peekable();
        let first = changes.next();
        if changes.peek().is_none()
            && let Some((key, Some(value))) = first
        {
            // sled marks the start of a batch with a separate write, which a single value does not
            // need.
            return self.insert(&key, value);
        }
        let mut batch = sled::Batch::default();
        let mut count = 0;
        for (key, value) in first.into_iter().chain(changes) {
            count += 1;
            match value {
                Some(value) => {
                    self.engine.0.syncer.record_value_size(&value);
                    batch.insert(key, value);
                }
                None => batch.remove(key),
            }
        }
        let applied = self.engine.write(|| self.tree.apply_batch(batch));
        free_replaced(count);
        applied
    }

    /// The pairs from key `from` on, below `to`, in order.
    pub(crate) fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<KeyValue>> + use<> {
        let engine = self.engine.clone();
        let pairs = match to {
            // sled rejects a range that ends before it starts.
            Some(to) if to <= from => self.tree.range::<&[u8], _>(from..from),
            Some(to) => self.tree.range(from..to),
            None => self.tree.range(from..),
        };
        pairs.map(move |pair| match pair {
            Ok((key, value)) => Ok((key.to_vec(), value.to_vec())),
            Err(error) => Err(engine.error("read", error)),
        })
    }
}

/// Frees the memory of the values that a batch of this many changes has replaced. sled leaves that
/// to crossbeam-epoch's collector, which does a little with each table access, and falls behind
/// indefinitely if one access changes thousands of rows.
fn free_replaced(changes: usize) {
    for _ in 0..=changes / CHANGES_PER_EPOCH_FLUSH {
        crossbeam_epoch::pin().flush();
    }
}

#[cfg(test)]
mod tests {
    //! Tests the guarantees that the checkpoint relies on: batches, failed syncs, blob files, panics.

    use super::*;

    fn open(data_path: &Path) -> Engine {
        Engine::open(&WriteGate::for_tests(data_path)).unwrap()
    }

    /// sled reports a held lock only in the text of its error.
    #[test]
    fn a_held_lock_is_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let config = || sled::Config::new().path(dir.path());
        let _holder = config().open().unwrap();
        let Err(sled::Error::Io(error)) = config().open() else {
            panic!("the second open has no I/O error");
        };
        assert!(is_locked(&error), "{error}");
        assert!(!is_locked(&ErrorKind::PermissionDenied.into()));
    }

    #[test]
    fn batches_change_a_table() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let table = engine.table("fruit").unwrap();
        table.insert(b"b", vec![2]).unwrap();
        table
            .apply_batch([
                (b"a".to_vec(), Some(vec![1])),
                (b"c".to_vec(), Some(vec![3])),
                (b"b".to_vec(), None),
                (b"d".to_vec(), None),
            ])
            .unwrap();
        engine.sync().unwrap();
        drop((table, engine));

        let engine = open(dir.path());
        let table = engine.table("fruit").unwrap();
        assert_eq!(table.get(b"a").unwrap(), Some(vec![1]));
        assert_eq!(table.get(b"b").unwrap(), None);
        let found: Vec<KeyValue> = table
            .range(b"a", Some(b"c"))
            .map(|pair| pair.unwrap())
            .collect();
        assert_eq!(found, [(b"a".to_vec(), vec![1])]);
        assert_eq!(table.range(b"c", Some(b"a")).count(), 0);
        assert!(engine.size_on_disk().unwrap() > 0);
    }

    #[test]
    fn after_a_failed_sync_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let table = engine.table("fruit").unwrap();
        table.insert(b"a", vec![1]).unwrap();
        // /dev/null cannot be synced.
        engine.0.syncer.state.lock().file = File::open("/dev/null").unwrap();
        assert!(engine.sync().is_err());
        for result in [
            table.insert(b"b", vec![2]),
            table.apply_batch([(b"b".to_vec(), Some(vec![2]))]),
            engine.sync(),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("until a restart"), "{error}");
        }
        assert_eq!(table.get(b"b").unwrap(), None);
    }

    #[test]
    fn values_of_the_allowed_size_never_leave_the_synced_file() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let table = engine.table("values").unwrap();
        let blob_dir = dir.path().join(DIR).join("blobs");
        let blobs = || std::fs::read_dir(&blob_dir).unwrap().count();
        for round in 0..4u8 {
            let value = vec![round; MAX_INLINE_VALUE_BYTES];
            for n in 0..500u32 {
                table.insert(&n.to_be_bytes(), value.clone()).unwrap();
            }
            let batch = (500..900u32).map(|n| (n.to_be_bytes().to_vec(), Some(value.clone())));
            table.apply_batch(batch).unwrap();
            engine.sync().unwrap();
            assert_eq!(blobs(), 0);
        }
        // A larger value does leave it, so the limit is necessary.
        table.insert(b"large", vec![1; 200_000]).unwrap();
        engine.sync().unwrap();
        assert_ne!(blobs(), 0);
    }

    #[test]
    fn a_panic_while_reading_is_damage() {
        let error = catch_corruption::<()>(Path::new("data"), || panic!("it broke")).unwrap_err();
        assert!(error.to_string().contains("(it broke)"), "{error}");
    }
}
