//! Stores snapshots of the registry in checksummed files (Raft thesis, 5.1). A snapshot and the log after it are the
//! source of truth.
//!
//! The tables in sled can be rebuilt from the newest file and the log, so a member can afford to
//! lose them. In return, the log is purged only up to the last entry in a file.
//!
//! `format` defines the bytes of a snapshot, which are written and read as a stream. Peers send each other the same
//! bytes.
//!
//! A file is named after the index of its last entry, and is renamed into place only when it is complete and durable.
//! So it is intact unless the disk has damaged it since. The last two files are kept, so that the registry survives one
//! damaged file if the log reaches back to the other.

pub(crate) mod format;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, BufWriter, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fs::durable::{
    MIN_APPEND_BYTES, check_free_space, create_private_dir, evict_from_page_cache, is_file_at,
    list_file_names, numbered_file_name, parse_file_number,
};
use crate::fs::sync::{sync_all, sync_dir};
use crate::fs::throttle::{Throttle, ThrottledReader};
use crate::fs::write_gate::WriteGate;
use crate::histogram::{Histogram, HistogramSnapshot};
pub use format::{DecodedSnapshot, SnapshotHeader};

/// The name of the snapshot directory in the data path.
pub(crate) const DIR: &str = "snapshots";

const EXTENSION: &str = "snapshot";

/// Name of the file that is being written.
const WRITE_TEMP_FILE: &str = "written.tmp";

/// Name of the file that is being received from another member.
const RECEIVE_TEMP_FILE: &str = "received.tmp";

/// Name of the copy of a received file that a later transfer has unlinked. It is a separate name because a snapshot may
/// be written at the same time.
const COPY_TEMP_FILE: &str = "copied.tmp";

/// Name of the file that last turned out to be damaged.
const DAMAGED_FILE: &str = "damaged";

/// The number of files kept.
const MAX_SNAPSHOT_FILES: usize = 2;

/// The snapshot files of one data path. Clones share them.
#[derive(Clone)]
pub struct SnapshotFiles(Arc<Inner>);

struct Inner {
    gate: WriteGate,
    dir: PathBuf,
    /// The length of each file, by its index. Never locked during I/O, because Raft's workers read it.
    files: Mutex<BTreeMap<u64, u64>>,
    /// Held while files are renamed or removed, so that `files` changes in the same order. Taken before `files`.
    directory_lock: Mutex<()>,
    /// Whether a file was set aside, and none has been written since.
    needs_replacement: AtomicBool,
    /// Tells whether a new file must leave the log room to grow. Unset until the member runs.
    is_log_growing: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    counters: Counters,
}

/// Bucket bounds for the time to write a snapshot, in microseconds: from 1 ms to 5 minutes.
const WRITE_TIME_BUCKETS_MICROS: &[u64] = &[
    1_000,
    5_000,
    25_000,
    100_000,
    500_000,
    1_000_000,
    5_000_000,
    30_000_000,
    300_000_000,
];

/// Counts of snapshots since the start.
#[derive(Debug, Clone)]
pub struct SnapshotCounts {
    /// Time to write each snapshot that was taken, in microseconds.
    pub write_times: HistogramSnapshot,
    /// Snapshots that could not be written.
    pub failed: u64,
    /// Snapshots received from other members and installed.
    pub installed: u64,
}

struct Counters {
    write_times: Histogram,
    failed: AtomicU64,
    installed: AtomicU64,
}

impl SnapshotFiles {
    /// Lists the files in the gate's data path, without modifying them. Evicts them from the page cache: see
    /// [`read_uncached`](crate::fs::durable::read_uncached).
    pub(crate) fn list(gate: &WriteGate) -> Result<SnapshotFiles> {
        let dir = gate.data_path().join(DIR);
        let names = list_file_names(&dir)?;
        let mut files = BTreeMap::new();
        for index in names
            .iter()
            .filter_map(|name| parse_file_number(name, EXTENSION))
        {
            // A failure to open the file is reported when the file is needed.
            let file = File::open(dir.join(numbered_file_name(index, EXTENSION)));
            let metadata = file
                .inspect(evict_from_page_cache)
                .and_then(|file| file.metadata());
            files.insert(index, metadata.map_or(0, |metadata| metadata.len()));
        }
        Ok(SnapshotFiles(Arc::new(Inner {
            gate: gate.clone(),
            dir,
            files: Mutex::new(files),
            directory_lock: Mutex::default(),
            needs_replacement: AtomicBool::new(false),
            is_log_growing: OnceLock::new(),
            counters: Counters {
                write_times: Histogram::new(WRITE_TIME_BUCKETS_MICROS),
                failed: AtomicU64::new(0),
                installed: AtomicU64::new(0),
            },
        })))
    }

    /// Creates the directory, removes temporary files, and syncs the directory, since purging the log relies on these
    /// files. Must be called before anything is written.
    pub(crate) fn prepare(&self) -> Result<()> {
        create_private_dir(&self.0.dir)?;
        for temp_file in [WRITE_TEMP_FILE, RECEIVE_TEMP_FILE, COPY_TEMP_FILE] {
            remove_if_exists(&self.0.dir.join(temp_file))?;
        }
        sync_dir(&self.0.dir)
    }

    /// The index of the last entry that the newest file contains.
    pub fn newest(&self) -> Option<u64> {
        self.0.files.lock().keys().next_back().copied()
    }

    /// The size of the newest file, as it was written. Does not read the disk.
    pub fn newest_size(&self) -> Option<u64> {
        self.0.files.lock().values().next_back().copied()
    }

    /// The index of the file before the newest one.
    pub fn second_newest(&self) -> Option<u64> {
        self.0.files.lock().keys().nth_back(1).copied()
    }

    /// Whether a file includes the entries up to this index, so that the log need not keep them.
    pub fn covers(&self, up_to: u64) -> bool {
        self.newest() >= Some(up_to)
    }

    /// The indexes of all files, newest first.
    pub fn newest_first(&self) -> Vec<u64> {
        self.0.files.lock().keys().rev().copied().collect()
    }

    /// Makes snapshots leave the log its room while it is being appended to. Otherwise, a snapshot may take the last
    /// free bytes, because only a snapshot can free the log's space. Only the first call has an effect.
    pub fn leave_room_for_log(&self, is_log_growing: impl Fn() -> bool + Send + Sync + 'static) {
        self.0
            .is_log_growing
            .get_or_init(|| Box::new(is_log_growing));
    }

    /// Writes a snapshot of the registry up to the entry at `index`, atomically and durably, if it fits. `encode` writes
    /// at most `max_bytes`, and returns their number, as this does. After an error, the temporary file is removed.
    pub(crate) fn write(
        &self,
        index: u64,
        max_bytes: u64,
        encode: impl Fn(&mut dyn Write, &Path) -> Result<u64>,
    ) -> Result<u64> {
        let path = self.0.dir.join(WRITE_TEMP_FILE);
        let started_at = Instant::now();
        let result = self.write_to(&path, index, max_bytes, encode);
        if result.is_err() {
            // The file may be what fills the disk. If this fails, the next start removes it.
            let _ = std::fs::remove_file(&path);
            self.record_failure();
        } else {
            self.0
                .counters
                .write_times
                .observe_micros(started_at.elapsed());
        }
        result
    }

    /// Counts a snapshot that could not be written.
    pub fn record_failure(&self) {
        self.0.counters.failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts since the start.
    pub fn counts(&self) -> SnapshotCounts {
        let counters = &self.0.counters;
        SnapshotCounts {
            write_times: counters.write_times.snapshot(),
            failed: counters.failed.load(Ordering::Relaxed),
            installed: counters.installed.load(Ordering::Relaxed),
        }
    }

    fn write_to(
        &self,
        path: &Path,
        index: u64,
        max_bytes: u64,
        encode: impl Fn(&mut dyn Write, &Path) -> Result<u64>,
    ) -> Result<u64> {
        self.check_writable()?;
        let is_log_growing = self.0.is_log_growing.get().is_some_and(|ask| ask());
        let reserve = MIN_APPEND_BYTES * u64::from(is_log_growing);
        let check_fits = |bytes: u64| check_free_space(&self.0.dir, bytes.saturating_add(reserve));
        // Finding the exact size takes as long as the snapshot itself.
        check_fits(max_bytes).or_else(|_| check_fits(encode(&mut std::io::sink(), path)?))?;
        let file = File::create(path).map_err(Error::io("create", path))?;
        let mut buffered = BufWriter::with_capacity(256 << 10, file);
        let length = encode(&mut buffered, path)?;
        let file = buffered
            .into_inner()
            .map_err(|error| Error::io("write", path)(error.into_error()))?;
        self.commit_file(path, &file, index)?;
        Ok(length)
    }

    /// Fails if writes are refused. Creates the directory if another program has removed it.
    fn check_writable(&self) -> Result<()> {
        self.0.gate.check_open()?;
        create_private_dir(&self.0.dir)
    }

    /// Creates the file for a snapshot from another member. It replaces an earlier one.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be created.
    pub fn create_receive_file(&self) -> Result<File> {
        self.check_writable()?;
        let path = self.0.dir.join(RECEIVE_TEMP_FILE);
        remove_if_exists(&path)?;
        File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(Error::io("create", &path))
    }

    /// Decodes the received file. The file is not used before [`install_received`](Self::install_received).
    ///
    /// # Errors
    /// [`Error::Encoding`] if it is not a complete snapshot, [`Error::Io`] if it cannot be read.
    pub fn read_received(&self, file: &mut File) -> Result<DecodedSnapshot> {
        let path = self.0.dir.join(RECEIVE_TEMP_FILE);
        let (input, length) = rewind_reader(file, &path)?;
        format::read(input, length, &path)
    }

    /// Makes the received file the snapshot of the registry up to the entry at `index`, durably.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be written. The call may be repeated.
    pub fn install_received(&self, file: &mut File, index: u64) -> Result<()> {
        self.check_writable()?;
        let path = self.0.dir.join(RECEIVE_TEMP_FILE);
        let (temp_file, installed) = if is_file_at(file, &path)? {
            (RECEIVE_TEMP_FILE, self.commit_file(&path, file, index))
        } else {
            (COPY_TEMP_FILE, self.install_copy(file, index))
        };
        if installed.is_err() {
            // After a failed sync, the next one can succeed without writing anything. So the next attempt makes a copy.
            let _ = std::fs::remove_file(self.0.dir.join(temp_file));
        }
        installed?;
        self.0.counters.installed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Installs a copy of a received file that was unlinked.
    fn install_copy(&self, file: &mut File, index: u64) -> Result<()> {
        let path = self.0.dir.join(COPY_TEMP_FILE);
        let copy = File::create(&path).and_then(|mut copy| {
            file.rewind()?;
            std::io::copy(file, &mut copy)?;
            Ok(copy)
        });
        let copy = copy.map_err(Error::io("write", &path))?;
        // After a failed sync, the kernel may have dropped pages of the original.
        let mut written = File::open(&path).map_err(Error::io("open", &path))?;
        let (input, length) = rewind_reader(&mut written, &path)?;
        format::verify(input, length, &path)?;
        self.commit_file(&path, &copy, index)
    }

    /// Opens a file after verifying its checksum. Also returns its header.
    ///
    /// # Errors
    /// [`Error::Encoding`] if it is damaged, [`Error::Io`] if it cannot be read.
    pub fn open_checked(&self, index: u64) -> Result<(File, SnapshotHeader)> {
        let path = self.path(index);
        let mut file = File::open(&path).map_err(Error::io("open", &path))?;
        let (input, length) = rewind_reader(&mut file, &path)?;
        format::verify(input, length, &path)?;
        let (input, length) = rewind_reader(&mut file, &path)?;
        let header = format::read_header(input, length, &path)?;
        file.rewind().map_err(Error::io("read", &path))?;
        Ok((file, header))
    }

    /// The index and header of the newest intact file that covers the entries up to `up_to`.
    pub(crate) fn newest_intact(&self, up_to: u64) -> Result<Option<(u64, SnapshotHeader)>> {
        let indexes = self.newest_first().into_iter();
        first_intact(indexes.take_while(|index| *index >= up_to), |index| {
            // The page cache could hide damage on the disk.
            let _ = File::open(self.path(index)).inspect(evict_from_page_cache);
            Ok(self.open_checked(index)?.1)
        })
    }

    /// Verifies a file's checksum, at the rate that the throttle allows.
    ///
    /// # Errors
    /// [`Error::Encoding`] if it is damaged, [`Error::Io`] if it cannot be read or reading was
    /// stopped.
    pub fn verify(&self, index: u64, throttle: &mut Throttle<'_>) -> Result<()> {
        let path = self.path(index);
        let mut file = File::open(&path).map_err(Error::io("open", &path))?;
        evict_from_page_cache(&file);
        let (input, length) = rewind_reader(&mut file, &path)?;
        format::verify(ThrottledReader { input, throttle }, length, &path)
    }

    /// Reads a file.
    pub(crate) fn load(&self, index: u64) -> Result<DecodedSnapshot> {
        let path = self.path(index);
        let mut file = File::open(&path).map_err(Error::io("open", &path))?;
        let (input, length) = rewind_reader(&mut file, &path)?;
        format::read(input, length, &path)
    }

    /// Stops using a file that turned out to be damaged. It is renamed for inspection, replacing an
    /// earlier one.
    pub fn set_aside(&self, index: u64) {
        let _directory = self.0.directory_lock.lock();
        let to = self.0.dir.join(DAMAGED_FILE);
        if let Err(error) = std::fs::rename(self.path(index), &to)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%error, index, "could not rename a damaged snapshot file");
        }
        self.0.needs_replacement.store(true, Ordering::Release);
        self.0.files.lock().remove(&index);
    }

    /// The indexes of the files that another program has removed or truncated. Reads none of them.
    pub fn find_lost(&self) -> Vec<u64> {
        let is_lost = |index, length| match std::fs::metadata(self.path(index)) {
            Ok(metadata) => metadata.len() < length,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        let mut lost = self.0.files.lock().clone();
        lost.retain(|index, length| is_lost(*index, *length));
        // The oldest file may have been replaced meanwhile.
        let files = self.0.files.lock();
        lost.into_keys()
            .filter(|index| files.contains_key(index))
            .collect()
    }

    /// Whether a file was set aside, and none has been written since.
    pub fn needs_replacement(&self) -> bool {
        self.0.needs_replacement.load(Ordering::Acquire)
    }

    /// Whether there is no file because the last one was damaged or lost.
    pub fn all_damaged(&self) -> bool {
        self.newest().is_none()
            && (self.needs_replacement() || self.0.dir.join(DAMAGED_FILE).exists())
    }

    /// The size of a file.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be measured.
    pub fn file_size(&self, index: u64) -> Result<u64> {
        let path = self.path(index);
        let measured = std::fs::metadata(&path);
        Ok(measured.map_err(Error::io("measure", &path))?.len())
    }

    /// Syncs a temporary file, renames it into place, and removes the oldest files beyond the limit.
    fn commit_file(&self, temp_file: &Path, file: &File, index: u64) -> Result<()> {
        sync_all(file).map_err(Error::io("sync", temp_file))?;
        let length = file
            .metadata()
            .map_err(Error::io("measure", temp_file))?
            .len();
        let _directory = self.0.directory_lock.lock();
        let path = self.path(index);
        std::fs::rename(temp_file, &path).map_err(Error::io("create", &path))?;
        sync_dir(&self.0.dir)?;
        self.0.files.lock().insert(index, length);
        self.0.needs_replacement.store(false, Ordering::Release);
        for oldest in self.newest_first().into_iter().skip(MAX_SNAPSHOT_FILES) {
            // The entry goes first, or `find_lost` would report the file as lost.
            self.0.files.lock().remove(&oldest);
            if let Err(error) = remove_if_exists(&self.path(oldest)) {
                // An old file only takes space.
                tracing::warn!(%error, "could not remove an old snapshot file");
            }
        }
        Ok(())
    }

    fn path(&self, index: u64) -> PathBuf {
        self.0.dir.join(numbered_file_name(index, EXTENSION))
    }
}

/// The first of these files that is not damaged.
fn first_intact<T>(
    indexes: impl Iterator<Item = u64>,
    mut open: impl FnMut(u64) -> Result<T>,
) -> Result<Option<(u64, T)>> {
    for index in indexes {
        match open(index) {
            Ok(opened) => return Ok(Some((index, opened))),
            Err(error) if error.is_damage() => {
                tracing::warn!(index, %error, "a snapshot file is damaged");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// A reader that starts at the beginning of the file, and the file's length.
fn rewind_reader<'a>(file: &'a mut File, path: &Path) -> Result<(BufReader<&'a mut File>, u64)> {
    let length = file
        .rewind()
        .and_then(|()| file.metadata())
        .map_err(Error::io("read", path))?
        .len();
    Ok((BufReader::with_capacity(256 << 10, file), length))
}

/// Whether this is the name of a file that this module writes.
pub(crate) fn is_snapshot_file(name: &str) -> bool {
    [
        WRITE_TEMP_FILE,
        RECEIVE_TEMP_FILE,
        COPY_TEMP_FILE,
        DAMAGED_FILE,
    ]
    .contains(&name)
        || parse_file_number(name, EXTENSION).is_some()
}

fn remove_if_exists(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.map_err(Error::io("remove", path)),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::io::Write;

    use rustix::io::Errno;

    use super::*;
    use crate::fs::sync::observe_syncs;

    #[test]
    fn the_list_of_files_waits_for_no_sync_and_reads_no_file() {
        thread_local! {
            /// The files of this test, and whether their list was locked at each sync.
            static OBSERVED: RefCell<Option<(SnapshotFiles, Vec<bool>)>> = const { RefCell::new(None) };
        }
        // A process has one observer, so no other test of this crate may set one.
        observe_syncs(|_| {
            OBSERVED.with_borrow_mut(|observed| {
                if let Some((files, locked)) = observed {
                    locked.push(files.0.files.is_locked());
                }
            });
        });
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::list(&WriteGate::for_tests(dir.path())).unwrap();
        files.prepare().unwrap();
        OBSERVED.set(Some((files.clone(), Vec::new())));
        let size = write_empty(&files, 9).unwrap();
        let (_, locked) = OBSERVED.take().unwrap();
        assert_eq!(locked, [false, false], "the file, and its directory");

        std::fs::remove_file(files.path(9)).unwrap();
        assert_eq!(files.newest_size(), Some(size));
    }

    #[test]
    fn a_received_file_is_installed_while_a_snapshot_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::list(&WriteGate::for_tests(dir.path())).unwrap();
        files.prepare().unwrap();
        let mut received = files.create_receive_file().unwrap();
        let bytes = snapshot_bytes();
        received.write_all(&bytes).unwrap();
        // Another transfer replaces the temporary file.
        let _other = files.create_receive_file().unwrap();
        let write = files.write(9, 0, |out, path| {
            files.install_received(&mut received.try_clone().unwrap(), 5)?;
            encode_empty(out, path)
        });
        write.unwrap();
        assert_eq!(files.newest_first(), [9, 5]);
        assert_eq!(files.open_checked(9).unwrap().1.applied_state, b"mark");
        assert_eq!(std::fs::read(files.path(5)).unwrap(), bytes);
    }

    fn snapshot_bytes() -> Vec<u8> {
        let (_dir, files) = empty_files();
        write_empty(&files, 5).unwrap();
        std::fs::read(files.path(5)).unwrap()
    }

    #[test]
    fn a_copy_that_lacks_data_is_not_installed() {
        let (_dir, files) = empty_files();
        let mut received = files.create_receive_file().unwrap();
        let mut bytes = snapshot_bytes();
        bytes.pop();
        received.write_all(&bytes).unwrap();
        std::fs::remove_file(files.0.dir.join(RECEIVE_TEMP_FILE)).unwrap();
        files.install_received(&mut received, 5).unwrap_err();
        assert_eq!(files.newest(), None);
    }

    #[test]
    fn only_own_files_are_listed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join(DIR);
        std::fs::create_dir(&own).unwrap();
        let all = [
            "monday.snapshot",
            "12.snapshot",
            "x.tmp",
            WRITE_TEMP_FILE,
            "0000000000000007.snapshot",
        ];
        for name in all {
            std::fs::write(own.join(name), "").unwrap();
        }
        let files = SnapshotFiles::list(&WriteGate::for_tests(dir.path())).unwrap();
        assert_eq!(files.newest_first(), [7]);
        files.prepare().unwrap();
        let left = list_file_names(&own).unwrap();
        assert!(
            all.iter()
                .all(|commit_file| left.iter().any(|left| left == commit_file)
                    != (*commit_file == WRITE_TEMP_FILE))
        );
    }

    #[test]
    fn an_older_file_is_used_only_if_the_newest_is_damaged() {
        let failed = |errno: Errno| Err(Error::io("read", Path::new("9.snapshot"))(errno.into()));
        let damaged = Err(Error::Encoding {
            what: "a snapshot",
            reason: "it is truncated".into(),
        });
        let results = [
            (Ok(()), Some(9)),
            (damaged, Some(4)),
            (failed(Errno::IO), Some(4)),
            (failed(Errno::MFILE), None),
        ];
        for (newest, expected) in results {
            let mut opened = [newest, Ok(())].into_iter();
            let found = first_intact([9, 4].into_iter(), |_| opened.next().unwrap())
                .ok()
                .flatten()
                .map(|(index, ())| index);
            assert_eq!(found, expected);
        }
    }

    fn empty_files() -> (tempfile::TempDir, SnapshotFiles) {
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::list(&WriteGate::for_tests(dir.path())).unwrap();
        files.prepare().unwrap();
        (dir, files)
    }

    fn write_empty(files: &SnapshotFiles, index: u64) -> Result<u64> {
        files.write(index, 0, encode_empty)
    }

    fn encode_empty(out: &mut dyn Write, path: &Path) -> Result<u64> {
        format::write_registry(out, path, &Default::default(), b"mark")
    }

    #[test]
    fn a_snapshot_is_begun_only_if_its_exact_size_fits() {
        let (_dir, files) = empty_files();
        let too_large = files.write(1, u64::MAX, |_, path| {
            assert!(!path.exists());
            Ok(u64::MAX)
        });
        assert!(too_large.unwrap_err().is_shortage());
        assert_eq!((files.newest(), files.counts().failed), (None, 1));
        files.write(1, u64::MAX, encode_empty).unwrap();
    }

    #[test]
    fn the_two_newest_files_are_kept() {
        let (_dir, files) = empty_files();
        assert!(!files.covers(0));
        for (index, second_newest) in [(5, None), (9, Some(5)), (12, Some(9))] {
            write_empty(&files, index).unwrap();
            assert_eq!(files.second_newest(), second_newest);
            assert!(files.covers(index) && !files.covers(index + 1));
        }
        // A snapshot that was begun before a newer one was installed.
        write_empty(&files, 7).unwrap();
        let listed = SnapshotFiles::list(&files.0.gate).unwrap();
        assert_eq!([files.newest_first(), listed.newest_first()], [[12, 9]; 2]);
    }

    #[test]
    fn a_failed_write_leaves_the_files_as_they_were() {
        let (_dir, files) = empty_files();
        for index in [5, 9] {
            write_empty(&files, index).unwrap();
        }
        let fail = files.write(12, 0, |_, _| Err(Error::invariant("it fails")));
        fail.unwrap_err();
        assert_eq!(files.newest_first(), [9, 5]);
        assert_eq!(list_file_names(&files.0.dir).unwrap().len(), 2);
    }

    #[test]
    fn no_file_is_written_or_installed_after_the_gate_has_closed() {
        let (_dir, files) = empty_files();
        let mut received = files.create_receive_file().unwrap();
        files.0.gate.close("a sync has failed");
        write_empty(&files, 5).unwrap_err();
        files.install_received(&mut received, 5).unwrap_err();
        files.create_receive_file().unwrap_err();
        assert_eq!(files.newest(), None);
    }

    #[test]
    fn a_file_that_was_set_aside_covers_nothing_even_after_a_restart() {
        let (_dir, files) = empty_files();
        let length = write_empty(&files, 5).unwrap();
        assert!(files.find_lost().is_empty());
        let file = File::options().write(true).open(files.path(5)).unwrap();
        file.set_len(length - 1).unwrap();
        assert_eq!(files.find_lost(), [5]);

        files.set_aside(5);
        assert!(!files.covers(5) && files.needs_replacement());
        assert!(SnapshotFiles::list(&files.0.gate).unwrap().all_damaged());
        write_empty(&files, 9).unwrap();
        assert!(!files.needs_replacement() && !files.all_damaged());
    }
}
