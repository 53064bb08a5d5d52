//! Creates files and directories durably, lists and measures them, and reads files past the page cache.

use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::io;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

/// Reads a file from the disk, not from the page cache. After a failed sync, the cache holds data that never reached
/// the disk, and later syncs succeed. So a restart would trust data that a power failure removes.
pub(crate) fn read_stored(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    forget_cached(&file);
    let mut stored = Vec::new();
    file.read_to_end(&mut stored)?;
    Ok(stored)
}

/// Drops a file's pages from the page cache, so that the next read checks the disk. Has no effect
/// on pages that are not synced, or where the system does not support it.
pub(crate) fn forget_cached(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

/// Syncs a directory, which makes the creation, renaming and removal of its files durable.
pub(crate) fn sync_folder(folder: &Path) -> Result<()> {
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .map_err(Error::io("sync", folder))
}

/// Creates a directory and its missing parents, durably, with mode 0700: write access to a data path is enough to
/// redirect every consumer.
pub(crate) fn create_private_folder(folder: &Path) -> Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    let missing: Vec<&Path> = folder
        .ancestors()
        .take_while(|folder| !folder.exists())
        .collect();
    let mut builder = DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
        .create(folder)
        .map_err(Error::io("create", folder))?;
    for created in missing {
        sync_folder(parent_of(created))?;
    }
    Ok(())
}

/// The directory that contains this path; the current directory for a bare name.
pub(crate) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

/// The file names in a directory; empty if it does not exist. A name that is not UTF-8 contains `\u{FFFD}`.
pub(crate) fn names_in(folder: &Path) -> Result<Vec<String>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(Error::io("read", folder))?,
    };
    let names: std::io::Result<Vec<String>> = entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect();
    names.map_err(Error::io("read", folder))
}

/// The name of a numbered file.
pub(crate) fn numbered(number: u64, extension: &str) -> String {
    format!("{number:016}.{extension}")
}

/// The number in the name of a numbered file; `None` for other files, such as `1.log` of another program.
pub(crate) fn number_in(name: &str, extension: &str) -> Option<u64> {
    let number = name.split_once('.')?.0.parse().ok()?;
    (name == numbered(number, extension)).then_some(number)
}

/// The suffix of a temporary file. Such files are replaced and removed without confirmation, so no other program may
/// use the suffix: an operator's `orders.tmp` must survive a backup to `orders`.
pub const UNFINISHED: &str = ".raftlookupd.tmp";

/// A file that is written under a temporary name, and renamed into place by [`finish`](Self::finish). Dropping it
/// before that removes it.
#[derive(Debug)]
pub struct NewFile {
    path: PathBuf,
    unfinished: PathBuf,
    /// `None` once the file has been renamed.
    file: Option<File>,
}

impl NewFile {
    /// Creates the temporary file, readable only by its owner. Replaces one left by an earlier attempt.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be created.
    pub fn create(path: &Path) -> Result<NewFile> {
        let name = path.file_name().ok_or_else(|| {
            let nameless = io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name");
            Error::io("create", path)(nameless)
        })?;
        let mut unfinished = OsString::from(name);
        unfinished.push(UNFINISHED);
        let unfinished = path.with_file_name(unfinished);
        let mut options = File::options();
        options.create(true).write(true).truncate(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options
            .open(&unfinished)
            .map_err(Error::io("create", &unfinished))?;
        Ok(NewFile {
            path: path.to_path_buf(),
            unfinished,
            file: Some(file),
        })
    }

    /// The path of the temporary file.
    pub fn unfinished(&self) -> &Path {
        &self.unfinished
    }

    /// Makes the contents durable, without renaming the file.
    ///
    /// # Errors
    /// [`Error::Io`] if that fails.
    pub fn sync(&self) -> Result<()> {
        let synced = self.file.as_ref().map_or(Ok(()), File::sync_all);
        synced.map_err(Error::io("sync", &self.unfinished))
    }

    /// Makes the file durable and renames it into place, replacing an existing file.
    ///
    /// # Errors
    /// [`Error::Io`]: it is then unknown whether the path leads to the old or the new file.
    pub fn finish(mut self) -> Result<()> {
        self.sync()?;
        std::fs::rename(&self.unfinished, &self.path).map_err(Error::io("create", &self.path))?;
        self.file = None;
        sync_folder(parent_of(&self.path))
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.file {
            Some(file) => file.write(bytes),
            None => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            // A leftover only takes space, and the next attempt replaces it.
            let _ = std::fs::remove_file(&self.unfinished);
        }
    }
}

/// The space of a disk, as available to this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Free bytes.
    pub free: u64,
    /// Total bytes.
    pub total: u64,
}

/// Measures the file system that contains this directory.
///
/// # Errors
/// [`Error::Io`] if `statvfs` fails.
pub fn measure(folder: &Path) -> Result<Space> {
    let stat =
        rustix::fs::statvfs(folder).map_err(|error| Error::io("measure", folder)(error.into()))?;
    Ok(Space {
        free: stat.f_bavail.saturating_mul(stat.f_frsize),
        total: stat.f_blocks.saturating_mul(stat.f_frsize),
    })
}

/// The total size of all files below a directory. Files may be removed concurrently.
pub(crate) fn folder_bytes(folder: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder).map_err(Error::io("read", folder))? {
        let entry = entry.map_err(Error::io("read", folder))?;
        bytes += match entry.metadata() {
            Ok(found) if found.is_dir() => folder_bytes(&entry.path())?,
            Ok(found) => found.len(),
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(Error::io("measure", &entry.path())(error)),
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbered_files_have_a_number() {
        for (name, number) in [
            ("0000000000000012.log", Some(12)),
            ("12345678901234567.log", Some(12_345_678_901_234_567)),
            ("12.log", None),
            ("00000000000000012.log", None),
            ("+000000000000012.log", None),
            ("0000000000000012.log.gz", None),
            ("0000000000000012.tmp", None),
            ("access.log", None),
        ] {
            assert_eq!(number_in(name, "log"), number, "{name}");
        }
    }

    #[test]
    fn only_a_finished_file_has_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.backup");
        std::fs::write(&path, "old").unwrap();
        let mut dropped = NewFile::create(&path).unwrap();
        dropped.write_all(b"half").unwrap();
        drop(dropped);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        let mut finished = NewFile::create(&path).unwrap();
        finished.write_all(b"whole").unwrap();
        finished.finish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
        for nowhere in ["", "/", "missing/a.backup"] {
            NewFile::create(&folder.path().join(nowhere).join("..")).unwrap_err();
        }
    }
}

#[cfg(test)]
mod space_tests {
    use super::*;

    #[test]
    fn free_space_is_measured() {
        let folder = tempfile::tempdir().unwrap();
        let space = measure(folder.path()).unwrap();
        assert!(space.free > 0 && space.free <= space.total);
        measure(&folder.path().join("missing")).unwrap_err();
    }

    #[test]
    fn files_in_subfolders_count() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("blobs")).unwrap();
        std::fs::write(folder.path().join("db"), [0; 10]).unwrap();
        std::fs::write(folder.path().join("blobs/1"), [0; 5]).unwrap();
        assert_eq!(folder_bytes(folder.path()).unwrap(), 15);
    }
}
