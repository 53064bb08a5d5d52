//! Creates files and directories durably, lists and measures them, and reads files past the page cache.

use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::fs::sync::{sync_all, sync_dir};

/// Reads a file from the disk, not from the page cache. After a failed sync, the cache holds data that never reached
/// the disk, and later syncs succeed. So a restart would trust data that a power failure removes.
pub(crate) fn read_uncached(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    evict_from_page_cache(&file);
    let mut contents = Vec::new();
    file.read_to_end(&mut contents)?;
    Ok(contents)
}

/// Drops a file's pages from the page cache, so that the next read checks the disk. Has no effect
/// on pages that are not synced, or where the file system does not support it.
#[cfg(target_os = "linux")]
pub(crate) fn evict_from_page_cache(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

/// Does nothing, because macOS has no `posix_fadvise`.
#[cfg(not(target_os = "linux"))]
pub(crate) fn evict_from_page_cache(_: &File) {}

/// Creates a directory and its missing parents, durably, with mode 0700: write access to a data path is enough to
/// redirect every consumer.
pub(crate) fn create_private_dir(dir: &Path) -> Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(Error::io("create", dir))?;
    for created in missing {
        sync_dir(parent_dir(created))?;
    }
    Ok(())
}

/// The directory that contains this path; the current directory for a bare name.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

/// Whether this path still leads to the open file.
pub(crate) fn is_file_at(file: &File, path: &Path) -> Result<bool> {
    let named = match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        named => named.map_err(Error::io("measure", path))?,
    };
    let open = file.metadata().map_err(Error::io("measure", path))?;
    Ok((open.dev(), open.ino()) == (named.dev(), named.ino()))
}

/// The file names in a directory; empty if it does not exist. A name that is not UTF-8 contains `\u{FFFD}`.
pub(crate) fn list_file_names(dir: &Path) -> Result<Vec<String>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(Error::io("read", dir))?,
    };
    let names: std::io::Result<Vec<String>> = entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect();
    names.map_err(Error::io("read", dir))
}

/// The name of a numbered file.
pub(crate) fn numbered_file_name(number: u64, extension: &str) -> String {
    format!("{number:016}.{extension}")
}

/// The number in the name of a numbered file; `None` for other files, such as `1.log` of another program.
pub(crate) fn parse_file_number(name: &str, extension: &str) -> Option<u64> {
    let number = name.split_once('.')?.0.parse().ok()?;
    (name == numbered_file_name(number, extension)).then_some(number)
}

/// The suffix of a temporary file. Such files are replaced and removed without confirmation, so no other program may
/// use the suffix: an operator's `orders.tmp` must survive a backup to `orders`.
pub const TEMP_SUFFIX: &str = ".raftlookupd.tmp";

/// A temporary file that nobody has written to for this long counts as abandoned.
const MAX_TEMP_FILE_AGE: Duration = Duration::from_secs(3600);

/// A file that is written under a temporary name, and renamed into place by [`commit`](Self::commit). Dropping it
/// before that removes it.
#[derive(Debug)]
pub struct AtomicFile {
    path: PathBuf,
    temp_path: PathBuf,
    /// `None` once the file has been renamed.
    file: Option<File>,
}

impl AtomicFile {
    /// Creates the temporary file, readable only by its owner, in a directory that this process has locked. Replaces one
    /// left by an earlier attempt.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be created.
    pub fn create(path: &Path) -> Result<AtomicFile> {
        let temp_path = temp_path_of(path, "")?;
        // If this fails, so does the creation.
        let _ = std::fs::remove_file(&temp_path);
        AtomicFile::create_at(path, temp_path)
    }

    /// As [`create`](Self::create), for a file that other processes or machines may be writing too. The temporary file
    /// has a name of its own.
    ///
    /// # Errors
    /// As [`create`](Self::create).
    pub fn create_shared(path: &Path) -> Result<AtomicFile> {
        let random = RandomState::new().hash_one(()) as u32;
        let temp_path = temp_path_of(path, &format!(".{random:08x}"))?;
        remove_abandoned_temp_files(path);
        AtomicFile::create_at(path, temp_path)
    }

    fn create_at(path: &Path, temp_path: PathBuf) -> Result<AtomicFile> {
        // An exclusive creation follows no link.
        let file = File::options()
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&temp_path)
            .map_err(Error::io("create", &temp_path))?;
        Ok(AtomicFile {
            path: path.to_path_buf(),
            temp_path,
            file: Some(file),
        })
    }

    /// The path of the temporary file.
    pub fn temp_path(&self) -> &Path {
        &self.temp_path
    }

    /// Makes the contents durable, without renaming the file.
    ///
    /// # Errors
    /// [`Error::Io`] if that fails.
    pub fn sync(&self) -> Result<()> {
        let synced = self.file.as_ref().map_or(Ok(()), sync_all);
        synced.map_err(Error::io("sync", &self.temp_path))
    }

    /// Makes the file durable and renames it into place, replacing an existing file.
    ///
    /// # Errors
    /// [`Error::Io`]: it is then unknown whether the path leads to the old or the new file.
    pub fn commit(mut self) -> Result<()> {
        self.sync()?;
        std::fs::rename(&self.temp_path, &self.path).map_err(Error::io("create", &self.path))?;
        self.file = None;
        sync_dir(parent_dir(&self.path))
    }

    /// As [`commit`](Self::commit), for a file outside the data path. Some network shares and shared folders of virtual
    /// machines cannot sync a directory. The file is complete there all the same, and nothing more can be done for it.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub fn commit_on_any_file_system(self) -> Result<()> {
        let dir = parent_dir(&self.path).to_path_buf();
        match self.commit() {
            Err(Error::Io { path, source, .. }) if path == dir && cannot_sync_dirs(&source) => {
                Ok(())
            }
            committed => committed,
        }
    }
}

fn temp_path_of(path: &Path, infix: &str) -> Result<PathBuf> {
    let name = path.file_name().ok_or_else(|| {
        let nameless = io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name");
        Error::io("create", path)(nameless)
    })?;
    let name = OsString::from_iter([name, infix.as_ref(), TEMP_SUFFIX.as_ref()]);
    Ok(path.with_file_name(name))
}

/// Removes the temporary files that killed processes have left, for this name or a longer one. If one is still in use
/// after all, its writer fails to rename it, and so damages nothing.
fn remove_abandoned_temp_files(path: &Path) {
    let prefix = format!("{}.", path.file_name().unwrap_or_default().display());
    for entry in std::fs::read_dir(parent_dir(path))
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if name.starts_with(&prefix)
            && name.ends_with(TEMP_SUFFIX)
            && age() > Some(MAX_TEMP_FILE_AGE)
        {
            // A leftover only takes space.
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Whether a directory was not synced because that is unsupported or forbidden there, and not because a write failed.
fn cannot_sync_dirs(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let unsupported = [
        Errno::INVAL,
        Errno::NOTSUP,
        Errno::OPNOTSUPP,
        Errno::NOSYS,
        Errno::BADF,
        Errno::ACCESS,
        Errno::PERM,
    ];
    Errno::from_io_error(error).is_some_and(|errno| unsupported.contains(&errno))
}

impl Write for AtomicFile {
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

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            // A leftover only takes space, and a later attempt removes it.
            let _ = std::fs::remove_file(&self.temp_path);
        }
    }
}

/// The space of a disk, as available to this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileSystemSpace {
    /// Free bytes.
    pub free_bytes: u64,
    /// Total bytes.
    pub total_bytes: u64,
    /// The number of files that can still be created; `None` if the file system reports no credible limit.
    pub free_inodes: Option<u64>,
}

/// The log grows by a mebibyte at a time. Less free space than this may not be enough for the next append.
pub(crate) const MIN_APPEND_BYTES: u64 = 2 << 20;

impl FileSystemSpace {
    /// Whether the log can certainly grow, also by a new file. A failed append stops the member.
    pub fn has_room_for_segment(self) -> bool {
        self.free_bytes >= MIN_APPEND_BYTES && self.free_inodes != Some(0)
    }

    /// Whether the remaining space is too small for this many bytes, and should be left to the log. If no space is
    /// reported at all, there is none to leave, and only the write can tell: ext4 still accepts those of root.
    fn is_too_small_for(self, bytes: u64) -> bool {
        (1..bytes).contains(&self.free_bytes)
    }
}

/// Measures the file system that contains this directory.
///
/// # Errors
/// [`Error::Io`] if `statvfs` fails.
pub fn disk_space(dir: &Path) -> Result<FileSystemSpace> {
    let stat = rustix::fs::statvfs(dir).map_err(|error| Error::io("measure", dir)(error.into()))?;
    Ok(FileSystemSpace {
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        free_inodes: Some(stat.f_favail)
            .filter(|free| stat.f_files > 0 && (*free > 0 || refuses_new_files(dir))),
    })
}

/// Fails like a write to a full disk if the file system of this directory is
/// [too small](FileSystemSpace::is_too_small_for) for these bytes.
pub(crate) fn check_free_space(dir: &Path, bytes: u64) -> Result<()> {
    match disk_space(dir) {
        Ok(space) if space.is_too_small_for(bytes) => {
            let free = space.free_bytes;
            let reason = format!("that needs about {bytes} bytes, and only {free} are free");
            let full = std::io::Error::new(ErrorKind::StorageFull, reason);
            Err(Error::io("write to", dir)(full))
        }
        _ => Ok(()),
    }
}

/// Whether creating a file fails for lack of space. Some network file systems always report that no inodes are free.
/// The file has no name, so the directory does not change.
#[cfg(target_os = "linux")]
fn refuses_new_files(dir: &Path) -> bool {
    use rustix::fs::{Mode, OFlags, open};
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    open(dir, flags, Mode::empty()).is_err_and(|error| crate::error::is_out_of_space(&error.into()))
}

/// Other systems have no files without a name.
#[cfg(not(target_os = "linux"))]
fn refuses_new_files(_dir: &Path) -> bool {
    false
}

/// The total size of all files below a directory. Files may be removed concurrently.
pub(crate) fn dir_size(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).map_err(Error::io("read", dir))? {
        let entry = entry.map_err(Error::io("read", dir))?;
        bytes += match entry.metadata() {
            Ok(found) if found.is_dir() => dir_size(&entry.path())?,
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
    fn a_write_is_refused_in_advance_only_if_that_leaves_some_space() {
        for (free_bytes, is_refused) in [(0, false), (1, true), (99, true), (100, false)] {
            let space = FileSystemSpace {
                free_bytes,
                ..Default::default()
            };
            assert_eq!(space.is_too_small_for(100), is_refused, "{free_bytes}");
        }
    }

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
            assert_eq!(parse_file_number(name, "log"), number, "{name}");
        }
    }

    #[test]
    fn a_failed_write_is_not_mistaken_for_a_directory_that_cannot_be_synced() {
        use rustix::io::Errno;
        for (errno, expected) in [
            (Errno::INVAL, true),
            (Errno::NOTSUP, true),
            (Errno::IO, false),
            (Errno::NOSPC, false),
        ] {
            assert_eq!(cannot_sync_dirs(&errno.into()), expected, "{errno}");
        }
    }

    #[test]
    fn only_a_committed_file_replaces_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.backup");
        std::fs::write(&path, "old").unwrap();
        let mut dropped = AtomicFile::create(&path).unwrap();
        dropped.write_all(b"half").unwrap();
        drop(dropped);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        let mut finished = AtomicFile::create(&path).unwrap();
        finished.write_all(b"whole").unwrap();
        finished.commit().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        for nowhere in ["", "/", "missing/a.backup"] {
            AtomicFile::create(&dir.path().join(nowhere).join("..")).unwrap_err();
        }
    }

    #[test]
    fn free_space_is_measured() {
        let dir = tempfile::tempdir().unwrap();
        let space = disk_space(dir.path()).unwrap();
        assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
        disk_space(&dir.path().join("missing")).unwrap_err();
    }

    #[test]
    fn files_in_subfolders_count() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("blobs")).unwrap();
        std::fs::write(dir.path().join("db"), [0; 10]).unwrap();
        std::fs::write(dir.path().join("blobs/1"), [0; 5]).unwrap();
        assert_eq!(dir_size(dir.path()).unwrap(), 15);
    }

    /// Backups are written this way.
    #[test]
    fn only_the_owner_can_read_an_atomic_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.backup");
        AtomicFile::create(&path).unwrap().commit().unwrap();
        assert_eq!(std::fs::metadata(path).unwrap().mode() & 0o077, 0);
    }

    #[test]
    fn the_remains_of_a_longer_attempt_do_not_reach_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(dir.path().join(format!("a{TEMP_SUFFIX}")), "interrupted").unwrap();
        let mut file = AtomicFile::create(&path).unwrap();
        file.write_all(b"new").unwrap();
        file.commit().unwrap();
        assert_eq!(std::fs::read(path).unwrap(), b"new");
    }

    #[test]
    fn overlapping_writers_do_not_touch_each_others_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let [mut first, mut second, abandoned] =
            [(); 3].map(|()| AtomicFile::create_shared(&path).unwrap());
        first.write_all(b"first").unwrap();
        first.commit().unwrap();
        second.write_all(b"2nd").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
        second.commit().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"2nd");

        let long_ago = std::time::SystemTime::now() - 2 * MAX_TEMP_FILE_AGE;
        for old in [abandoned.temp_path(), &path] {
            File::open(old).unwrap().set_modified(long_ago).unwrap();
        }
        drop(AtomicFile::create_shared(&path).unwrap());
        assert_eq!(list_file_names(dir.path()).unwrap(), ["a"]);
    }

    #[test]
    fn a_link_with_the_temporary_name_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("a"), dir.path().join("other"));
        std::fs::write(&other, "kept").unwrap();
        std::os::unix::fs::symlink(&other, temp_path_of(&path, "").unwrap()).unwrap();
        AtomicFile::create(&path).unwrap().commit().unwrap();
        assert_eq!(std::fs::read(other).unwrap(), b"kept");
    }

    #[test]
    fn a_file_that_cannot_get_its_name_is_an_error_on_any_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.backup");
        let file = AtomicFile::create(&path).unwrap();
        std::fs::create_dir(path).unwrap();
        file.commit_on_any_file_system().unwrap_err();
    }
}
