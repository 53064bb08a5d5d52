//! Replaces the contents of a data path of format 3. Only a copy of them is opened, and nothing is deleted.
//!
//! | step | the work directory | `format` in the data path | after an interruption |
//! |--:|---|---|---|
//! | 1 | receives a copy of the old files, then the new files | is the old one | starts over; the old program can be used |
//! | 2 | receives the old files, `format` first | is missing | resumes |
//! | 3 | its new files move to the data path, `format` last | is missing | resumes |
//! | 4 | is renamed to `set-aside-N` | is the new one | resumes |
//!
//! The work directory gets an unused name, and a marker file before anything else. A directory without the marker is
//! never touched.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::checkpoint;
use crate::data_dir::layout;
use crate::data_dir::layout::next_set_aside_name;
use crate::error::{Error, Result};
use crate::fs::durable::{create_private_dir, list_file_names};
use crate::fs::record_file::RecordFile;
use crate::fs::sync::sync_dir;
use crate::fs::write_gate::WriteGate;
use crate::legacy::encoding::from_version_1;
use crate::legacy::registry::LegacyRegistry;
use crate::legacy::tables;
use crate::own_files::{CONVERSION_DIR_PREFIX, FORMAT_FILE, IDENTITY_FILE, LOCK_FILE};
use crate::wal::hard_state::LEGACY_FILE_NAME as HARD_STATE_FILE;
use crate::wal::segments::DIR as LOG_DIR;
use crate::wal::{RaftLog, StoredVote, SystemDisk};

/// The format that is converted.
pub const LEGACY_FORMAT_VERSION: u32 = 3;

/// The files of that format.
const LEGACY_FILES: [&str; 5] = [
    FORMAT_FILE,
    IDENTITY_FILE,
    HARD_STATE_FILE,
    LOG_DIR,
    TABLES_DIR,
];

const TABLES_DIR: &str = checkpoint::DIR;

/// Distinguishes the work directory from an operator's directory with a similar name.
const MARKER_FILE: &str = "written-by-raftlookupd";

/// A conversion in progress. It locks the data path; dropping it leaves the data path unchanged.
pub struct Conversion {
    data_path: PathBuf,
    work_dir: PathBuf,
    /// Keeps the data path locked.
    _gate: WriteGate,
}

/// The old contents, with all values converted to the current encoding version.
pub struct LegacyContents {
    /// The record of the member's identity.
    pub identity: Vec<u8>,
    /// The vote, if there was one.
    pub vote: Option<StoredVote>,
    /// The registry.
    pub registry: LegacyRegistry,
    /// The registry's position in the log; `None` if nothing was applied.
    pub applied_state: Option<Vec<u8>>,
    /// The index of the last entry that the log no longer has.
    pub purged: Option<u64>,
    /// The log's entries after the purge point. The registry may have applied some of them.
    pub entries: Vec<Vec<u8>>,
}

impl Conversion {
    /// Prepares a conversion; `None` if the data path needs none. Completes one that was interrupted.
    ///
    /// # Errors
    /// [`Error::Locked`] if a process uses the data path, [`Error::Io`] if files cannot be read or moved.
    pub fn begin(data_path: &Path) -> Result<Option<Conversion>> {
        if find_interrupted(data_path)?.is_none() && !is_needed(data_path)? {
            return Ok(None);
        }
        let gate = layout::lock(data_path)?.gate()?;
        if let Some(dir) = find_interrupted(data_path)? {
            if has_old_files(&dir) {
                swap_contents(data_path, &dir, rename)?;
            } else {
                discard(&dir)?;
            }
        }
        if !is_needed(data_path)? {
            return Ok(None);
        }
        Ok(Some(Conversion {
            data_path: data_path.to_path_buf(),
            work_dir: create_work_dir(data_path)?,
            _gate: gate,
        }))
    }

    /// Reads the old contents.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if they are damaged, [`Error::Io`] if they cannot be read or copied.
    pub fn read(&self) -> Result<LegacyContents> {
        self.read_copy(&self.work_dir.join("old"))
            .map_err(|error| match error {
                Error::Corrupt { what, .. } => Error::corrupt(&self.data_path, what),
                Error::Encoding { .. } => Error::corrupt(&self.data_path, error.to_string()),
                other => other,
            })
    }

    fn read_copy(&self, copy: &Path) -> Result<LegacyContents> {
        create_private_dir(copy)?;
        let record = |name| {
            let record = RecordFile::new(self.data_path.join(name)).load()?;
            let missing = || Error::corrupt(copy, format!("`{name}` is missing"));
            from_version_1("a record", record.ok_or_else(missing)?)
        };
        RecordFile::new(copy.join(HARD_STATE_FILE)).save(&record(HARD_STATE_FILE)?)?;
        for dir in [LOG_DIR, TABLES_DIR] {
            copy_recursively(&self.data_path.join(dir), &copy.join(dir))?;
        }
        let gate = layout::lock(copy)?.gate()?;
        let applied_state = layout::open_hard_state(copy)?;
        let log = RaftLog::scan(copy, applied_state.get(), &|_| Ok(None))?;
        let records = layout::record_copies(&gate);
        let (log, _) = RaftLog::open(&gate, Arc::new(SystemDisk), applied_state, records, log)?;
        let entries = log
            .read(0, u64::MAX, usize::MAX)?
            .into_iter()
            .map(|(_, entry)| from_version_1("a log entry", entry));
        let stored = tables::read(&gate)?;
        let applied_state = stored.as_ref().map(|stored| stored.applied_state.clone());
        let purged = log.purge_point()?.map(|(index, _)| index);
        let registry =
            stored.map(|stored| LegacyRegistry::from_rows(&stored.rows, stored.state_hash));
        Ok(LegacyContents {
            identity: record(IDENTITY_FILE)?,
            vote: log.vote()?,
            purged,
            registry: registry.transpose()?.unwrap_or_default(),
            applied_state: applied_state
                .map(|applied_state| from_version_1("an applied mark", applied_state))
                .transpose()?,
            entries: entries.collect::<Result<_>>()?,
        })
    }

    /// The directory for the new contents, which is a data path of its own.
    pub fn new_path(&self) -> PathBuf {
        self.work_dir.join("new")
    }

    /// Replaces the old contents with the new ones. Returns the directory that now holds the old contents.
    ///
    /// # Errors
    /// [`Error::Io`] if files cannot be moved. The next [`begin`](Self::begin) resumes the conversion.
    pub fn complete(self) -> Result<PathBuf> {
        remove_dir(&self.work_dir.join("old"))?;
        sync_dir(&self.work_dir)?;
        swap_contents(&self.data_path, &self.work_dir, rename)
    }
}

impl Drop for Conversion {
    fn drop(&mut self) {
        if !has_old_files(&self.work_dir)
            && let Err(error) = discard(&self.work_dir)
        {
            tracing::warn!(%error, "could not remove an unfinished conversion; it will be removed at the next start");
        }
    }
}

/// Whether the data path has the legacy format.
///
/// # Errors
/// [`Error::Corrupt`] or [`Error::Io`] if the format file cannot be read.
pub fn is_needed(data_path: &Path) -> Result<bool> {
    let format = RecordFile::new(data_path.join(FORMAT_FILE)).load()?;
    Ok(format.as_deref() == Some(&LEGACY_FORMAT_VERSION.to_be_bytes()))
}

/// The work directory of a conversion that was interrupted.
fn find_interrupted(data_path: &Path) -> Result<Option<PathBuf>> {
    let mut names = list_file_names(data_path)?;
    names.retain(|name| name.starts_with(CONVERSION_DIR_PREFIX));
    let mut dirs = names.iter().map(|name| data_path.join(name));
    Ok(dirs.find(|dir| dir.join(MARKER_FILE).is_file()))
}

/// Creates the work directory and its marker file.
fn create_work_dir(data_path: &Path) -> Result<PathBuf> {
    let existing = list_file_names(data_path)?;
    let name = (1..)
        .map(|number: u32| format!("{CONVERSION_DIR_PREFIX}-{number}"))
        .find(|name| !existing.contains(name));
    let dir = data_path.join(name.unwrap_or_default());
    create_private_dir(&dir)?;
    RecordFile::new(dir.join(MARKER_FILE)).save(&[])?;
    Ok(dir)
}

/// Removes the work directory of a conversion that has not moved anything. The marker is removed last, so that the next
/// start can finish the removal.
fn discard(dir: &Path) -> Result<()> {
    remove_dir(&dir.join("old"))?;
    remove_dir(&dir.join("new"))?;
    remove_dir(dir)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(Error::io("move", from))
}

fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io("remove", dir)(error)),
        _ => Ok(()),
    }
}

/// Whether the work directory has the old contents, or some of them.
fn has_old_files(dir: &Path) -> bool {
    dir.join(FORMAT_FILE).exists()
}

/// Performs steps 2 to 4, or those that remain. `rename` moves a file or directory.
fn swap_contents(
    data_path: &Path,
    dir: &Path,
    rename: impl Fn(&Path, &Path) -> Result<()>,
) -> Result<PathBuf> {
    let new = dir.join("new");
    for name in LEGACY_FILES {
        if !dir.join(name).exists() {
            rename(&data_path.join(name), &dir.join(name))?;
            sync_dir(dir)?;
            sync_dir(data_path)?;
        }
    }
    // The old files have been moved, so each new file is either still in `new` or already in the data path.
    if new.exists() {
        let mut names = list_file_names(&new)?;
        names.retain(|name| name != LOCK_FILE);
        names.sort_by_key(|name| name == FORMAT_FILE);
        for name in names {
            rename(&new.join(&name), &data_path.join(&name))?;
            sync_dir(data_path)?;
        }
        remove_dir(&new)?;
    }
    let set_aside_dir = data_path.join(next_set_aside_name(data_path));
    rename(dir, &set_aside_dir)?;
    sync_dir(data_path)?;
    // A leftover marker is harmless.
    let _ = fs::remove_file(set_aside_dir.join(MARKER_FILE));
    Ok(set_aside_dir)
}

fn copy_recursively(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to)
            .map(drop)
            .map_err(Error::io("copy", from));
    }
    create_private_dir(to)?;
    list_file_names(from)?
        .iter()
        .try_for_each(|name| copy_recursively(&from.join(name), &to.join(name)))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A data path whose files say which format they have.
    fn old_data_path() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in LEGACY_FILES {
            fs::write(dir.path().join(name), "old").unwrap();
        }
        save_format(dir.path(), LEGACY_FORMAT_VERSION);
        dir
    }

    fn save_format(dir: &Path, format: u32) {
        let file = RecordFile::new(dir.join(FORMAT_FILE));
        file.save(&format.to_be_bytes()).unwrap();
    }

    /// Writes the new contents, with a file of the same name as an old one.
    fn write_new(conversion: &Conversion) {
        let new = conversion.new_path();
        create_private_dir(&new).unwrap();
        save_format(&new, 8);
        fs::write(new.join(IDENTITY_FILE), "new").unwrap();
        fs::write(new.join("mark"), "new").unwrap();
    }

    fn content(path: &Path) -> String {
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn an_interrupted_swap_is_completed_by_the_next_start() {
        for moves in 0_u32.. {
            let dir = old_data_path();
            let path = dir.path();
            let conversion = Conversion::begin(path).unwrap().unwrap();
            write_new(&conversion);
            let left = Cell::new(moves);
            let rename = |from: &Path, to: &Path| {
                let next = left.get().checked_sub(1);
                left.set(next.ok_or_else(|| Error::invariant("interrupted"))?);
                rename(from, to)
            };
            let is_complete = swap_contents(path, &conversion.work_dir, rename).is_ok();
            drop(conversion);
            if moves == 0 {
                // Nothing has changed, so the old program can still run.
                assert_eq!(list_file_names(path).unwrap().len(), LEGACY_FILES.len() + 1);
                continue;
            }
            assert!(
                Conversion::begin(path).unwrap().is_none(),
                "after {moves} moves"
            );
            let set_aside_dir = path.join("set-aside-1");
            let mut expected = LEGACY_FILES.map(String::from);
            let mut found = list_file_names(&set_aside_dir).unwrap();
            expected.sort();
            found.sort();
            assert_eq!(found, expected, "after {moves} moves");
            assert_eq!(content(&set_aside_dir.join(IDENTITY_FILE)), "old");
            assert_eq!(content(&path.join(IDENTITY_FILE)), "new");
            assert!(!path.join(TABLES_DIR).exists() && find_interrupted(path).unwrap().is_none());
            if is_complete {
                return;
            }
        }
    }

    #[test]
    fn an_unfinished_conversion_begins_again() {
        let dir = old_data_path();
        let left_over = create_work_dir(dir.path()).unwrap().join("new");
        create_private_dir(&left_over).unwrap();
        let conversion = Conversion::begin(dir.path()).unwrap().unwrap();
        assert!(!left_over.exists());
        drop(conversion);
        assert_eq!(content(&dir.path().join(IDENTITY_FILE)), "old");
    }

    #[test]
    fn foreign_directories_are_left_unchanged() {
        let dir = old_data_path();
        let path = dir.path();
        let foreign = [
            CONVERSION_DIR_PREFIX.into(),
            format!("{CONVERSION_DIR_PREFIX}-1"),
        ]
        .map(|name| path.join(name));
        for dir in &foreign {
            create_private_dir(dir).unwrap();
            fs::write(dir.join(FORMAT_FILE), "notes").unwrap();
        }
        let conversion = Conversion::begin(path).unwrap().unwrap();
        write_new(&conversion);
        conversion.complete().unwrap();
        assert!(Conversion::begin(path).unwrap().is_none());
        assert_eq!(content(&path.join(IDENTITY_FILE)), "new");
        for dir in &foreign {
            assert_eq!(content(&dir.join(FORMAT_FILE)), "notes");
        }
    }
}
