//! Stores one small value in a file, replaced atomically: version, CRC32, bytes.
//!
//! This is for values that must be reliable even if the tables are damaged. A damaged database may open without an
//! error, whereas damage to these few bytes always fails their checksum.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::durable::{parent_dir, read_uncached};
use crate::error::{Error, Result};
use crate::fs::sync::{sync_all, sync_dir};

/// The version written by [`seal`].
const VERSION: u8 = 1;

/// Size of the version byte and the checksum.
const HEADER_BYTES: usize = 5;

/// A file that holds one value.
#[derive(Debug)]
pub struct RecordFile {
    path: PathBuf,
    /// Held while saving: concurrent calls would share the temporary file.
    write_lock: Mutex<()>,
}

impl RecordFile {
    /// The record at `path`, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> RecordFile {
        RecordFile {
            path: path.into(),
            write_lock: Mutex::new(()),
        }
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The last saved value; `None` if there is no file.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the contents fail their checksum, [`Error::NewerFormat`] if a newer
    /// version wrote them, [`Error::Io`] if the file cannot be read.
    pub fn load(&self) -> Result<Option<Vec<u8>>> {
        let Some(contents) = read_if_exists(&self.path)? else {
            return Ok(None);
        };
        let bytes = unseal(&[], &contents).map_err(|error| error.in_file(&self.path))?;
        Ok(Some(bytes.to_vec()))
    }

    /// Replaces the value. When this returns, the new value survives a power failure. An
    /// interruption leaves either the old or the new value.
    ///
    /// # Errors
    /// [`Error::Io`]: it is then unknown which of the two is stored.
    pub fn save(&self, bytes: &[u8]) -> Result<()> {
        let _guard = self.write_lock.lock();
        let mut name = self.path.file_name().unwrap_or_default().to_os_string();
        name.push(".tmp");
        let temporary = self.path.with_file_name(name);
        File::create(&temporary)
            .and_then(|mut file| {
                file.write_all(&seal(&[], bytes))?;
                // Before the rename: the name must never point to bytes that are not on disk.
                sync_all(&file)
            })
            .map_err(Error::io("write", &temporary))?;
        std::fs::rename(&temporary, &self.path).map_err(Error::io("write", &self.path))?;
        sync_dir(parent_dir(&self.path))
    }

    /// Removes the file, if there is one.
    ///
    /// # Errors
    /// [`Error::Io`] if it is still there.
    pub fn remove(&self) -> Result<()> {
        let _guard = self.write_lock.lock();
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Error::io("remove", &self.path)(error))
            }
            _ => sync_dir(parent_dir(&self.path)),
        }
    }
}

/// Reads a file from the disk; `None` if there is no file.
pub(super) fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>> {
    match read_uncached(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        contents => contents.map(Some).map_err(Error::io("read", path)),
    }
}

/// The reason why sealed bytes were rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnsealError {
    /// Fewer bytes than a header.
    #[error("is truncated")]
    Truncated,
    /// An unknown version.
    #[error("has format version {0}, which this version cannot read")]
    UnsupportedVersion(u8),
    /// Damaged contents.
    #[error("fails its checksum")]
    BadChecksum,
}

impl UnsealError {
    /// The error for a file with these contents.
    pub(super) fn in_file(self, path: &Path) -> Error {
        if let UnsealError::UnsupportedVersion(found) = self {
            return Error::NewerFormat {
                path: path.to_path_buf(),
                found: found.into(),
                supported: VERSION.into(),
            };
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        Error::corrupt(parent_dir(path), format!("`{name}` {self}"))
    }
}

/// Prepends version and checksum. The checksum also covers `context`, such as the value's key, so that a misplaced
/// value is rejected.
pub(crate) fn seal(context: &[u8], bytes: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(HEADER_BYTES + bytes.len());
    sealed.push(VERSION);
    sealed.extend_from_slice(&checksum(context, bytes).to_be_bytes());
    sealed.extend_from_slice(bytes);
    sealed
}

/// Returns the bytes that were passed to [`seal`].
pub(crate) fn unseal<'a>(
    context: &[u8],
    sealed: &'a [u8],
) -> std::result::Result<&'a [u8], UnsealError> {
    let (&version, rest) = sealed.split_first().ok_or(UnsealError::Truncated)?;
    let (expected, bytes) = rest
        .split_first_chunk::<4>()
        .ok_or(UnsealError::Truncated)?;
    let matches = checksum(context, bytes) == u32::from_be_bytes(*expected);
    match (version, matches) {
        (VERSION, true) => Ok(bytes),
        // No smaller version ever existed. A greater one may be damage, or a future format whose
        // checksum may differ.
        (version, _) if version > VERSION => Err(UnsealError::UnsupportedVersion(version)),
        _ => Err(UnsealError::BadChecksum),
    }
}

fn checksum(context: &[u8], bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(context);
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_saved_value_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let record = RecordFile::new(dir.path().join("record"));
        assert_eq!(record.load().unwrap(), None);
        for value in [b"first".as_slice(), b"", b"third"] {
            record.save(value).unwrap();
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
            // The remains of an interrupted save.
            std::fs::write(dir.path().join("record.tmp"), b"half").unwrap();
            assert_eq!(record.load().unwrap().as_deref(), Some(value));
        }
    }

    #[test]
    fn any_flipped_or_missing_byte_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let record = RecordFile::new(dir.path().join("record"));
        record.save(b"precious").unwrap();
        let good = std::fs::read(record.path()).unwrap();
        for position in 0..good.len() {
            let mut bad = good.clone();
            bad[position] ^= 0x40;
            std::fs::write(record.path(), &bad).unwrap();
            assert!(record.load().is_err(), "byte {position} flipped");
            std::fs::write(record.path(), &good[..position]).unwrap();
            assert!(
                matches!(record.load(), Err(Error::Corrupt { .. })),
                "cut at {position}"
            );
        }
        std::fs::write(record.path(), vec![0; good.len()]).unwrap();
        let error = record.load().unwrap_err().to_string();
        assert!(error.contains("`record` fails its checksum"), "{error}");
    }

    #[test]
    fn a_value_sealed_with_another_context_is_rejected() {
        assert_eq!(unseal(b"a", &seal(b"a", b"x")), Ok(b"x".as_slice()));
        assert_eq!(
            unseal(b"b", &seal(b"a", b"x")),
            Err(UnsealError::BadChecksum)
        );
    }
}
