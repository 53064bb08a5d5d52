//! Creates, lists and removes the log's files, and keeps those of an open log open for reading.
//!
//! A segment is renamed into place once its first records are durable, so every segment file has a header.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Result as IoResult};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::fs::{names_in, number_in, numbered, sync_folder};
use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::log::record::{Position, Record};

/// The segments of an open log.
pub(super) struct Segments {
    gate: WriteGate,
    folder: PathBuf,
    files: Mutex<Files>,
}

/// The open files. There is always a last one.
struct Files {
    /// All but the last segment, by number.
    older: BTreeMap<u64, Arc<File>>,
    /// The last segment's number.
    last: u64,
    /// The last segment.
    file: Arc<File>,
}

impl Files {
    fn get(&self, number: u64) -> Option<&Arc<File>> {
        if number == self.last {
            Some(&self.file)
        } else {
            self.older.get(&number)
        }
    }
}

impl Segments {
    pub(super) fn new(
        gate: &WriteGate,
        folder: PathBuf,
        older: BTreeMap<u64, Arc<File>>,
        last: u64,
        file: Arc<File>,
    ) -> Segments {
        debug_assert!(
            older.keys().all(|number| *number < last),
            "a segment comes after the last"
        );
        let files = Files { older, last, file };
        Segments {
            gate: gate.clone(),
            folder,
            files: Mutex::new(files),
        }
    }

    /// Adds the segment that follows the last one.
    pub(super) fn add(&self, number: u64, file: Arc<File>) {
        let mut files = self.files.lock();
        let last = files.last;
        debug_assert!(number == last + 1, "segment {number} follows {last}");
        let before = std::mem::replace(&mut files.file, file);
        files.older.insert(last, before);
        files.last = number;
    }

    /// The directory of the segments.
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Reads this many bytes at `position`.
    pub(super) fn read(&self, position: Position, bytes: usize) -> Result<Vec<u8>> {
        let path = self.path(position.segment);
        let file = self.files.lock().get(position.segment).cloned();
        let mut stored = vec![0; bytes];
        file.ok_or(std::io::ErrorKind::NotFound.into())
            .and_then(|file| file.read_exact_at(&mut stored, position.offset))
            .map_err(Error::io("read", &path))?;
        Ok(stored)
    }

    /// All segments with their numbers, the oldest first.
    pub(super) fn all(&self) -> Vec<(u64, Arc<File>)> {
        let files = self.files.lock();
        files
            .older
            .iter()
            .map(|(number, file)| (*number, file.clone()))
            .chain([(files.last, files.file.clone())])
            .collect()
    }

    /// The numbers of the oldest segment and of the last one.
    pub(super) fn range(&self) -> (u64, u64) {
        let files = self.files.lock();
        let oldest = files.older.first_key_value();
        (oldest.map_or(files.last, |(number, _)| *number), files.last)
    }

    /// Removes the oldest segment. Concurrent readers keep it open.
    pub(super) fn remove_oldest(&self) -> Result<()> {
        self.gate.check()?;
        let Some((oldest, _)) = self.files.lock().older.pop_first() else {
            return Err(Error::invariant(
                "the log's last segment was about to be removed",
            ));
        };
        let outcome = remove(&self.folder, oldest);
        self.gate.close_if_failed(outcome)
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        path(&self.folder, number)
    }
}

/// The log's directory in the data path.
pub(crate) const FOLDER: &str = "log";

const EXTENSION: &str = "log";

/// Extension of a segment that is being created.
const UNFINISHED: &str = "tmp";

/// The number of a log's first segment.
const FIRST: u64 = 1;

/// A segment is rotated before it exceeds this size. Only a single larger write makes a larger segment.
pub(super) const SEGMENT_BYTES: u64 = 4 << 20;

/// Files grow by this many bytes, which are preallocated by writing zeros. While writes stay within them, a sync
/// changes no metadata. (With `fallocate`, each write would have to mark its extent as written.)
const STEP_BYTES: u64 = 1 << 20;

/// Zeros are written in small chunks, because the allocator would keep a large buffer for as long as the member is
/// idle.
static ZEROS: [u8; 16 << 10] = [0; _];

/// The log's directory in this data path.
pub(crate) fn folder_in(data_path: &Path) -> PathBuf {
    data_path.join(FOLDER)
}

/// The path of a segment.
pub(super) fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(numbered(number, EXTENSION))
}

/// Whether this is the name of a segment, or of a segment's temporary file.
pub(crate) fn is_own(name: &str) -> bool {
    [EXTENSION, UNFINISHED]
        .map(|extension| number_in(name, extension))
        .iter()
        .any(Option::is_some)
}

/// Creates the directory and an empty log in it, durably, unless a log exists.
pub(crate) fn create_log(data_path: &Path) -> Result<()> {
    let folder = folder_in(data_path);
    let created = DirBuilder::new().mode(0o700).create(&folder);
    match created {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            return Err(Error::io("create", &folder)(error));
        }
        _ => sync_folder(data_path)?,
    }
    if numbers(&folder)?.is_empty() {
        create(&folder, FIRST, &[])?;
    }
    Ok(())
}

/// The numbers of all segments in a directory, ascending; empty if the directory does not exist.
pub(super) fn numbers(folder: &Path) -> Result<Vec<u64>> {
    let names = names_in(folder)?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| number_in(name, EXTENSION))
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Creates a segment with its header and these records, durably. Returns the file and the length of its records.
pub(super) fn create(folder: &Path, number: u64, records: &[Record<'_>]) -> Result<(File, u64)> {
    let mut beginning = Vec::new();
    for record in [Record::Head { number }].iter().chain(records) {
        let offset = beginning.len() as u64;
        let position = Position {
            segment: number,
            offset,
        };
        record.write(position, &mut beginning);
    }
    let end = beginning.len() as u64;
    let path = path(folder, number);
    let temporary = path.with_extension(UNFINISHED);
    let file = File::options()
        .create(true)
        .truncate(true)
        .read(true)
        .write(true)
        .open(&temporary)
        .map_err(Error::io("create", &temporary))?;
    write_padded(&file, &beginning, 0, &mut 0)
        .and_then(|()| file.sync_all())
        .map_err(Error::io("write", &temporary))?;
    std::fs::rename(&temporary, &path).map_err(Error::io("create", &path))?;
    sync_folder(folder)?;
    Ok((file, end))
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
        let padded = end.next_multiple_of(STEP_BYTES);
        for at in (end..padded).step_by(ZEROS.len()) {
            file.write_all_at(&ZEROS[..ZEROS.len().min((padded - at) as usize)], at)?;
        }
        *length = padded;
    }
    Ok(())
}

/// Removes the oldest segment, durably.
pub(super) fn remove(folder: &Path, number: u64) -> Result<()> {
    let path = path(folder, number);
    std::fs::remove_file(&path).map_err(Error::io("remove", &path))?;
    // Synced after each removal: if a crash loses some removals, there must be no gap.
    sync_folder(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_created_once() {
        let data_path = tempfile::tempdir().unwrap();
        create_log(data_path.path()).unwrap();
        let folder = folder_in(data_path.path());
        let file = path(&folder, FIRST);
        assert_eq!(std::fs::metadata(&file).unwrap().len(), STEP_BYTES);
        std::fs::write(&file, b"something else").unwrap();
        create_log(data_path.path()).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"something else");
    }

    #[test]
    fn only_segments_have_numbers() {
        let folder = tempfile::tempdir().unwrap();
        for name in [
            "0000000000000012.log",
            "0000000000000013.tmp",
            "x.log",
            "4.log",
        ] {
            std::fs::write(folder.path().join(name), b"").unwrap();
        }
        create(folder.path(), 2, &[]).unwrap();
        // The remains of an interrupted creation are ignored.
        create(folder.path(), 13, &[]).unwrap();
        assert_eq!(numbers(folder.path()).unwrap(), [2, 12, 13]);
        remove(folder.path(), 2).unwrap();
        assert_eq!(numbers(folder.path()).unwrap(), [12, 13]);
    }

    #[test]
    fn files_grow_in_steps() {
        let file = tempfile::tempfile().unwrap();
        let mut length = 0;
        for (offset, bytes, expected) in [
            (0, 10, STEP_BYTES),
            (10, 10, STEP_BYTES),
            (STEP_BYTES - 5, 5, STEP_BYTES),
            (STEP_BYTES, 5, 2 * STEP_BYTES),
            (STEP_BYTES, 3 << 20, 4 * STEP_BYTES),
        ] {
            write_padded(&file, &vec![1; bytes], offset, &mut length).unwrap();
            assert_eq!(
                (length, file.metadata().unwrap().len()),
                (expected, expected)
            );
        }
    }
}
