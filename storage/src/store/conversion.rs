//! Replaces the contents of a data path of format 3, which commit 2cfbf0c wrote. Only a copy of them is
//! opened, and nothing is deleted.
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

use crate::disk::fs::{create_private_folder, names_in, sync_folder};
use crate::disk::record_file::RecordFile;
use crate::disk::write_gate::WriteGate;
use crate::encoding::from_version_1;
use crate::error::{Error, Result};
use crate::log::durable_mark::OLD_FILE as HARD_STATE_FILE;
use crate::log::segments::FOLDER as LOG_DIR;
use crate::log::{RaftLog, StoredVote};
use crate::registry::format_3::Registry3;
use crate::store::layout::unused_name;
use crate::store::own_files::{CONVERSION, FORMAT, IDENTITY};
use crate::store::registration_store::format_3 as tables;
use crate::store::{layout, registration_store};

/// The format that is converted.
pub const CONVERTED: u32 = 3;

/// The files of that format.
const FILES: [&str; 5] = [FORMAT, IDENTITY, HARD_STATE_FILE, LOG_DIR, TABLES];

const TABLES: &str = registration_store::FOLDER;

/// Distinguishes the work directory from an operator's directory with a similar name.
const MARKER: &str = "written-by-raftlookupd";

/// A conversion in progress. It locks the data path; dropping it leaves the data path unchanged.
pub struct Conversion {
    data_path: PathBuf,
    folder: PathBuf,
    /// Keeps the data path locked.
    _gate: WriteGate,
}

/// The old contents, with all values converted to the current encoding version.
pub struct Contents3 {
    /// The record of the member's identity.
    pub identity: Vec<u8>,
    /// The vote, if there was one.
    pub vote: Option<StoredVote>,
    /// The registry.
    pub registry: Registry3,
    /// The registry's position in the log; `None` if nothing was applied.
    pub mark: Option<Vec<u8>>,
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
        if begun_in(data_path)?.is_none() && !is_needed(data_path)? {
            return Ok(None);
        }
        let gate = layout::lock(data_path)?.gate()?;
        if let Some(folder) = begun_in(data_path)? {
            if has_old_files(&folder) {
                exchange(data_path, &folder, rename)?;
            } else {
                discard(&folder)?;
            }
        }
        if !is_needed(data_path)? {
            return Ok(None);
        }
        Ok(Some(Conversion {
            data_path: data_path.to_path_buf(),
            folder: create_marked(data_path)?,
            _gate: gate,
        }))
    }

    /// Reads the old contents.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if they are damaged, [`Error::Io`] if they cannot be read or copied.
    pub fn read(&self) -> Result<Contents3> {
        self.read_copy(&self.folder.join("old"))
            .map_err(|error| match error {
                Error::Corrupt { what, .. } => Error::corrupt(&self.data_path, what),
                Error::Encoding { .. } => Error::corrupt(&self.data_path, error.to_string()),
                other => other,
            })
    }

    fn read_copy(&self, copy: &Path) -> Result<Contents3> {
        create_private_folder(copy)?;
        let record = |name| {
            let record = RecordFile::new(self.data_path.join(name)).load()?;
            let missing = || Error::corrupt(copy, format!("`{name}` is missing"));
            from_version_1("a record", record.ok_or_else(missing)?)
        };
        RecordFile::new(copy.join(HARD_STATE_FILE)).save(&record(HARD_STATE_FILE)?)?;
        for folder in [LOG_DIR, TABLES] {
            copy_all(&self.data_path.join(folder), &copy.join(folder))?;
        }
        let gate = layout::lock(copy)?.gate()?;
        let mark = layout::open_mark(copy)?;
        let log = RaftLog::read_all(copy, mark.get(), &|_| Ok(None))?;
        let (log, _) = RaftLog::open(&gate, mark, log)?;
        let entries = log
            .read(0, u64::MAX, usize::MAX)?
            .into_iter()
            .map(|(_, entry)| from_version_1("a log entry", entry));
        let stored = tables::read(&gate)?;
        let mark = stored.as_ref().map(|stored| stored.mark.clone());
        let purged = log.purge_point()?.map(|(index, _)| index);
        let registry = stored.map(|stored| Registry3::from_rows(&stored.rows, stored.state_hash));
        Ok(Contents3 {
            identity: record(IDENTITY)?,
            vote: log.vote()?,
            purged,
            registry: registry.transpose()?.unwrap_or_default(),
            mark: mark
                .map(|mark| from_version_1("an applied mark", mark))
                .transpose()?,
            entries: entries.collect::<Result<_>>()?,
        })
    }

    /// The directory for the new contents, which is a data path of its own.
    pub fn new_path(&self) -> PathBuf {
        self.folder.join("new")
    }

    /// Replaces the old contents with the new ones. Returns the directory that now holds the old contents.
    ///
    /// # Errors
    /// [`Error::Io`] if files cannot be moved. The next [`begin`](Self::begin) resumes the conversion.
    pub fn complete(self) -> Result<PathBuf> {
        remove_folder(&self.folder.join("old"))?;
        sync_folder(&self.folder)?;
        exchange(&self.data_path, &self.folder, rename)
    }
}

impl Drop for Conversion {
    fn drop(&mut self) {
        if !has_old_files(&self.folder)
            && let Err(error) = discard(&self.folder)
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
    let format = RecordFile::new(data_path.join(FORMAT)).load()?;
    Ok(format.as_deref() == Some(&CONVERTED.to_be_bytes()))
}

/// The work directory of a conversion that was interrupted.
fn begun_in(data_path: &Path) -> Result<Option<PathBuf>> {
    let mut names = names_in(data_path)?;
    names.retain(|name| name.starts_with(CONVERSION));
    let mut folders = names.iter().map(|name| data_path.join(name));
    Ok(folders.find(|folder| folder.join(MARKER).is_file()))
}

/// Creates the work directory and its marker file.
fn create_marked(data_path: &Path) -> Result<PathBuf> {
    let taken = names_in(data_path)?;
    let name = (1..)
        .map(|number: u32| format!("{CONVERSION}-{number}"))
        .find(|name| !taken.contains(name));
    let folder = data_path.join(name.unwrap_or_default());
    create_private_folder(&folder)?;
    RecordFile::new(folder.join(MARKER)).save(&[])?;
    Ok(folder)
}

/// Removes the work directory of a conversion that has not moved anything. The marker is removed last, so that the next
/// start can finish the removal.
fn discard(folder: &Path) -> Result<()> {
    remove_folder(&folder.join("old"))?;
    remove_folder(&folder.join("new"))?;
    remove_folder(folder)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(Error::io("move", from))
}

fn remove_folder(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::io("remove", folder)(error))
        }
        _ => Ok(()),
    }
}

/// Whether the work directory has the old contents, or some of them.
fn has_old_files(folder: &Path) -> bool {
    folder.join(FORMAT).exists()
}

/// Performs steps 2 to 4, or those that remain. `rename` moves a file or directory.
fn exchange(
    data_path: &Path,
    folder: &Path,
    rename: impl Fn(&Path, &Path) -> Result<()>,
) -> Result<PathBuf> {
    let new = folder.join("new");
    for name in FILES {
        if !folder.join(name).exists() {
            rename(&data_path.join(name), &folder.join(name))?;
            sync_folder(folder)?;
            sync_folder(data_path)?;
        }
    }
    // The old files have been moved, so each new file is either still in `new` or already in the data path.
    if new.exists() {
        let mut names = names_in(&new)?;
        names.retain(|name| name != layout::LOCK_FILE);
        names.sort_by_key(|name| name == FORMAT);
        for name in names {
            rename(&new.join(&name), &data_path.join(&name))?;
            sync_folder(data_path)?;
        }
        remove_folder(&new)?;
    }
    let aside = data_path.join(unused_name(data_path));
    rename(folder, &aside)?;
    sync_folder(data_path)?;
    // A leftover marker is harmless.
    let _ = fs::remove_file(aside.join(MARKER));
    Ok(aside)
}

fn copy_all(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to)
            .map(drop)
            .map_err(Error::io("copy", from));
    }
    create_private_folder(to)?;
    names_in(from)?
        .iter()
        .try_for_each(|name| copy_all(&from.join(name), &to.join(name)))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A data path whose files say which format they have.
    fn old_data_path() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for name in FILES {
            fs::write(folder.path().join(name), "old").unwrap();
        }
        save_format(folder.path(), CONVERTED);
        folder
    }

    fn save_format(folder: &Path, format: u32) {
        let file = RecordFile::new(folder.join(FORMAT));
        file.save(&format.to_be_bytes()).unwrap();
    }

    /// Writes the new contents, with a file of the same name as an old one.
    fn write_new(conversion: &Conversion) {
        let new = conversion.new_path();
        create_private_folder(&new).unwrap();
        save_format(&new, 8);
        fs::write(new.join(IDENTITY), "new").unwrap();
        fs::write(new.join("mark"), "new").unwrap();
    }

    fn content(path: &Path) -> String {
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn an_interrupted_exchange_is_completed_by_the_next_start() {
        for moves in 0_u32.. {
            let folder = old_data_path();
            let path = folder.path();
            let conversion = Conversion::begin(path).unwrap().unwrap();
            write_new(&conversion);
            let left = Cell::new(moves);
            let rename = |from: &Path, to: &Path| {
                let next = left.get().checked_sub(1);
                left.set(next.ok_or_else(|| Error::invariant("interrupted"))?);
                rename(from, to)
            };
            let is_complete = exchange(path, &conversion.folder, rename).is_ok();
            drop(conversion);
            if moves == 0 {
                // Nothing has changed, so the old program can still run.
                assert_eq!(names_in(path).unwrap().len(), FILES.len() + 1);
                continue;
            }
            assert!(
                Conversion::begin(path).unwrap().is_none(),
                "after {moves} moves"
            );
            let aside = path.join("set-aside-1");
            let mut expected = FILES.map(String::from);
            let mut found = names_in(&aside).unwrap();
            expected.sort();
            found.sort();
            assert_eq!(found, expected, "after {moves} moves");
            assert_eq!(content(&aside.join(IDENTITY)), "old");
            assert_eq!(content(&path.join(IDENTITY)), "new");
            assert!(!path.join(TABLES).exists() && begun_in(path).unwrap().is_none());
            if is_complete {
                return;
            }
        }
    }

    #[test]
    fn an_unfinished_conversion_begins_again() {
        let folder = old_data_path();
        let left_over = create_marked(folder.path()).unwrap().join("new");
        create_private_folder(&left_over).unwrap();
        let conversion = Conversion::begin(folder.path()).unwrap().unwrap();
        assert!(!left_over.exists());
        drop(conversion);
        assert_eq!(content(&folder.path().join(IDENTITY)), "old");
    }

    #[test]
    fn folders_of_others_stay_as_they_are() {
        let folder = old_data_path();
        let path = folder.path();
        let foreign = [CONVERSION.into(), format!("{CONVERSION}-1")].map(|name| path.join(name));
        for folder in &foreign {
            create_private_folder(folder).unwrap();
            fs::write(folder.join(FORMAT), "notes").unwrap();
        }
        let conversion = Conversion::begin(path).unwrap().unwrap();
        write_new(&conversion);
        conversion.complete().unwrap();
        assert!(Conversion::begin(path).unwrap().is_none());
        assert_eq!(content(&path.join(IDENTITY)), "new");
        for folder in &foreign {
            assert_eq!(content(&folder.join(FORMAT)), "notes");
        }
    }
}
