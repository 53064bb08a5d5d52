//! Creates, lists and removes the log's files, and keeps those of an open log open for reading.
//!
//! A segment is renamed into place once its first records are durable, so every segment file has a header.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Result as IoResult, Seek};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fs::durable::{
    create_private_dir, list_file_names, numbered_file_name, parse_file_number,
};
use crate::fs::sync::{sync_all, sync_dir};
use crate::fs::write_gate::WriteGate;
use crate::wal::record::{Position, Record};

/// The segments of an open log.
pub(super) struct Segments {
    gate: WriteGate,
    dir: PathBuf,
    files: Mutex<OpenFiles>,
}

/// A segment that has a successor, and so never changes.
#[derive(Clone)]
pub(super) struct OlderSegment {
    pub(super) file: Arc<File>,
    /// The length that the file must have.
    pub(super) file_len: u64,
}

/// The open files. There is always a last one.
struct OpenFiles {
    /// All but the last segment, by number.
    older: BTreeMap<u64, OlderSegment>,
    /// The last segment's number.
    last_number: u64,
    /// The last segment.
    last_file: Arc<File>,
}

impl OpenFiles {
    fn get(&self, number: u64) -> Option<&Arc<File>> {
        if number == self.last_number {
            Some(&self.last_file)
        } else {
            self.older.get(&number).map(|older| &older.file)
        }
    }
}

impl Segments {
    pub(super) fn new(
        gate: &WriteGate,
        dir: PathBuf,
        older: BTreeMap<u64, OlderSegment>,
        last: u64,
        file: Arc<File>,
    ) -> Segments {
        debug_assert!(
            older.keys().all(|number| *number < last),
            "a segment comes after the last"
        );
        let files = OpenFiles {
            older,
            last_number: last,
            last_file: file,
        };
        Segments {
            gate: gate.clone(),
            dir,
            files: Mutex::new(files),
        }
    }

    /// Adds the segment that follows the last one, whose file has ended up with the length `previous_len`.
    pub(super) fn add(&self, number: u64, file: Arc<File>, previous_len: u64) {
        let mut files = self.files.lock();
        let last = files.last_number;
        debug_assert!(number == last + 1, "segment {number} follows {last}");
        let before = OlderSegment {
            file: std::mem::replace(&mut files.last_file, file),
            file_len: previous_len,
        };
        files.older.insert(last, before);
        files.last_number = number;
    }

    /// The directory of the segments.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads this many bytes at `position`.
    pub(super) fn read(&self, position: Position, bytes: usize) -> Result<Vec<u8>> {
        let path = self.path(position.segment);
        let file = self.files.lock().get(position.segment).cloned();
        let mut data = vec![0; bytes];
        file.ok_or(std::io::ErrorKind::NotFound.into())
            .and_then(|file| file.read_exact_at(&mut data, position.offset))
            .map_err(Error::io("read", &path))?;
        Ok(data)
    }

    /// All segments with their numbers, the oldest first.
    pub(super) fn all(&self) -> Vec<(u64, Arc<File>)> {
        let files = self.files.lock();
        files
            .older
            .iter()
            .map(|(number, older)| (*number, older.file.clone()))
            .chain([(files.last_number, files.last_file.clone())])
            .collect()
    }

    /// All but the last segment, by number.
    pub(super) fn older(&self) -> BTreeMap<u64, OlderSegment> {
        self.files.lock().older.clone()
    }

    /// Copies an open segment back to its path, durably, and returns the copy, which is used from now on. Nothing may
    /// write to the segment meanwhile.
    pub(super) fn restore(&self, number: u64, open: &File) -> Result<Arc<File>> {
        let copy = Arc::new(create_file(&self.dir, number, |mut copy| {
            // All other reads and writes name their offset, so the position of the file is free to use.
            let mut open = open;
            open.rewind()?;
            std::io::copy(&mut open, &mut copy).map(drop)
        })?);
        let mut files = self.files.lock();
        match files.older.get_mut(&number) {
            Some(older) => older.file = copy.clone(),
            None => files.last_file = copy.clone(),
        }
        Ok(copy)
    }

    /// The numbers of the oldest segment and of the last one.
    pub(super) fn number_range(&self) -> (u64, u64) {
        let files = self.files.lock();
        let oldest = files.older.first_key_value();
        (
            oldest.map_or(files.last_number, |(number, _)| *number),
            files.last_number,
        )
    }

    /// Removes the oldest segment. Concurrent readers keep it open.
    pub(super) fn remove_oldest(&self) -> Result<()> {
        self.gate.check_open()?;
        // The file is closed only after the lock is released, because Raft's workers take that lock too.
        let Some((oldest, _file)) = self.files.lock().older.pop_first() else {
            return Err(Error::invariant(
                "the log's last segment was about to be removed",
            ));
        };
        let result = remove(&self.dir, oldest);
        self.gate.close_if_failed(result)
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        path(&self.dir, number)
    }
}

/// The log's directory in the data path.
pub(crate) const DIR: &str = "log";

const EXTENSION: &str = "log";

/// Extension of a segment that is being created.
const TEMP_EXTENSION: &str = "tmp";

/// The number of a log's first segment.
const FIRST_SEGMENT_NUMBER: u64 = 1;

/// A segment is rotated before it exceeds this size. Only a single larger write makes a larger segment.
pub const MAX_SEGMENT_BYTES: u64 = 4 << 20;

/// Files grow by this many bytes, which are preallocated by writing zeros. While writes stay within them, a sync
/// changes no metadata. (With `fallocate`, each write would have to mark its extent as written.)
const PREALLOCATION_BYTES: u64 = 1 << 20;

/// Zeros are written in small chunks, because the allocator would keep a large buffer for as long as the member is
/// idle.
static ZEROS: [u8; 16 << 10] = [0; _];

/// The log's directory in this data path.
pub(crate) fn log_dir(data_path: &Path) -> PathBuf {
    data_path.join(DIR)
}

/// The path of a segment.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(numbered_file_name(number, EXTENSION))
}

/// Whether this is the name of a segment, or of a segment's temporary file.
pub(crate) fn is_log_file(name: &str) -> bool {
    [EXTENSION, TEMP_EXTENSION]
        .map(|extension| parse_file_number(name, extension))
        .iter()
        .any(Option::is_some)
}

/// Creates the directory and an empty log in it, durably, unless a log exists.
pub(crate) fn create_log(data_path: &Path) -> Result<()> {
    let dir = log_dir(data_path);
    let created = DirBuilder::new().mode(0o700).create(&dir);
    match created {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            return Err(Error::io("create", &dir)(error));
        }
        _ => sync_dir(data_path)?,
    }
    if list_numbers(&dir)?.is_empty() {
        create(&dir, FIRST_SEGMENT_NUMBER, &[])?;
    }
    Ok(())
}

/// The numbers of all segments in a directory, ascending; empty if the directory does not exist.
pub(super) fn list_numbers(dir: &Path) -> Result<Vec<u64>> {
    let names = list_file_names(dir)?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| parse_file_number(name, EXTENSION))
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Creates a segment with its header and these records, durably. Returns the file and the length of its records.
pub(super) fn create(dir: &Path, number: u64, records: &[Record<'_>]) -> Result<(File, u64)> {
    let mut initial_records = Vec::new();
    for record in [Record::Header { number }].iter().chain(records) {
        let position = Position::new(number, initial_records.len());
        record.encode(position, &mut initial_records);
    }
    let file = create_file(dir, number, |file| {
        write_padded(file, &initial_records, 0, &mut 0)
    })?;
    Ok((file, initial_records.len() as u64))
}

/// Creates the file of a segment with the contents that `write` gives it, atomically and durably.
fn create_file(dir: &Path, number: u64, write: impl FnOnce(&File) -> IoResult<()>) -> Result<File> {
    // Another program may have removed the directory.
    create_private_dir(dir)?;
    let path = path(dir, number);
    let temporary = path.with_extension(TEMP_EXTENSION);
    let file = File::options()
        .create(true)
        .truncate(true)
        .read(true)
        .write(true)
        .open(&temporary)
        .map_err(Error::io("create", &temporary))?;
    write(&file)
        .and_then(|()| sync_all(&file))
        .map_err(Error::io("write", &temporary))?;
    std::fs::rename(&temporary, &path).map_err(Error::io("create", &path))?;
    sync_dir(dir)?;
    Ok(file)
}

/// Writes at `offset`. If that extends the file, preallocates zeros after the new end.
pub(super) fn write_padded(
    file: &File,
    bytes: &[u8],
    offset: u64,
    length: &mut u64,
) -> IoResult<()> {
    debug_assert!(offset <= *length, "a write leaves a gap in the file");
    file.write_all_at(bytes, offset)?;
    let end = offset + bytes.len() as u64;
    if end > *length {
        let padded = end.next_multiple_of(PREALLOCATION_BYTES);
        write_zeros(file, end..padded)?;
        *length = padded;
    }
    Ok(())
}

/// Extends a segment as an append would, and gives it its length back.
pub(super) fn check_can_grow(file: &File) -> IoResult<()> {
    let length = file.metadata()?.len();
    let extended = write_zeros(file, length..length + PREALLOCATION_BYTES);
    extended.and(file.set_len(length))
}

/// Fills a range of a file with zeros.
pub(super) fn write_zeros(file: &File, range: Range<u64>) -> IoResult<()> {
    let end = range.end;
    range
        .step_by(ZEROS.len())
        .try_for_each(|at| file.write_all_at(&ZEROS[..ZEROS.len().min((end - at) as usize)], at))
}

/// Removes the oldest segment, durably.
pub(super) fn remove(dir: &Path, number: u64) -> Result<()> {
    let path = path(dir, number);
    match std::fs::remove_file(&path) {
        // Another program has removed it, perhaps with its directory.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        removed => removed.map_err(Error::io("remove", &path))?,
    }
    // Synced after each removal: if a crash loses some removals, there must be no gap.
    sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_created_once() {
        let data_path = tempfile::tempdir().unwrap();
        create_log(data_path.path()).unwrap();
        let dir = log_dir(data_path.path());
        let file = path(&dir, FIRST_SEGMENT_NUMBER);
        assert_eq!(std::fs::metadata(&file).unwrap().len(), PREALLOCATION_BYTES);
        std::fs::write(&file, b"something else").unwrap();
        create_log(data_path.path()).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"something else");
    }

    #[test]
    fn only_segments_have_numbers() {
        let dir = tempfile::tempdir().unwrap();
        for name in [
            "0000000000000012.log",
            "0000000000000013.tmp",
            "x.log",
            "4.log",
        ] {
            std::fs::write(dir.path().join(name), b"").unwrap();
        }
        create(dir.path(), 2, &[]).unwrap();
        // The remains of an interrupted creation are ignored.
        create(dir.path(), 13, &[]).unwrap();
        assert_eq!(list_numbers(dir.path()).unwrap(), [2, 12, 13]);
        remove(dir.path(), 2).unwrap();
        assert_eq!(list_numbers(dir.path()).unwrap(), [12, 13]);
    }

    #[test]
    fn files_grow_in_steps() {
        let file = tempfile::tempfile().unwrap();
        let mut length = 0;
        for (offset, bytes, expected) in [
            (0, 10, PREALLOCATION_BYTES),
            (10, 10, PREALLOCATION_BYTES),
            (PREALLOCATION_BYTES - 5, 5, PREALLOCATION_BYTES),
            (PREALLOCATION_BYTES, 5, 2 * PREALLOCATION_BYTES),
            (PREALLOCATION_BYTES, 3 << 20, 4 * PREALLOCATION_BYTES),
        ] {
            write_padded(&file, &vec![1; bytes], offset, &mut length).unwrap();
            assert_eq!(
                (length, file.metadata().unwrap().len()),
                (expected, expected)
            );
        }
    }
}
