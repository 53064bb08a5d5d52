//! Checks that a data path is complete, creates a new one, and sets a member's data aside so that the member can start
//! over without deleting anything. Foreign files are never moved.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use crate::checkpoint::DIR as TABLES_DIR;
use crate::data_dir::{FORMAT_VERSION, MIN_FORMAT_VERSION};
use crate::error::{Error, Result};
use crate::fs::durable::{create_private_dir, is_file_at, list_file_names};
use crate::fs::record_copies::RecordCopies;
use crate::fs::record_file::RecordFile;
use crate::fs::sync::sync_dir;
use crate::fs::write_gate::{WriteGate, open_locked};
use crate::own_files;
use crate::wal::hard_state::{FILE_NAME as HARD_STATE_FILE, HardState, HardStateFile};
use crate::wal::segments::{DIR as LOG_DIR, create_log};

pub(super) const LOCK_FILE: &str = own_files::LOCK_FILE;
/// Name of the file with the format version.
pub const FORMAT_FILE: &str = own_files::FORMAT_FILE;

/// The lock of a data path. It is released when the last clone of the file is closed, or the process exits.
pub(crate) struct DataPathLock<'a> {
    data_path: &'a Path,
    file: File,
    /// Whether the file did not exist before.
    is_new: bool,
}

/// Locks the data path.
pub(crate) fn lock(data_path: &Path) -> Result<DataPathLock<'_>> {
    let path = data_path.join(LOCK_FILE);
    loop {
        let is_new = !path.exists();
        let file = open_locked(&path)?;
        // Otherwise another process has removed the file in the meantime.
        if is_file_at(&file, &path)? {
            return Ok(DataPathLock {
                data_path,
                file,
                is_new,
            });
        }
    }
}

impl DataPathLock<'_> {
    /// Returns the right to write to the data path.
    pub(crate) fn gate(&self) -> Result<WriteGate> {
        let file = self
            .file
            .try_clone()
            .map_err(Error::io("lock", self.data_path))?;
        Ok(WriteGate::new(self.data_path, file))
    }

    /// Removes the lock file if this lock created it, so that a failed start leaves nothing behind.
    pub(super) fn remove_if_new(self) {
        if self.is_new {
            // An empty file does no harm.
            let _ = std::fs::remove_file(self.data_path.join(LOCK_FILE));
        }
    }
}

/// Prepares copies of the records that a member needs to start again.
pub(crate) fn record_copies(gate: &WriteGate) -> RecordCopies {
    // An identity begins with its encoding's version and its random instance. The later fields change at run time.
    const INSTANCE_BYTES: usize = 18;
    let records = [
        (FORMAT_FILE, usize::MAX),
        (own_files::IDENTITY_FILE, INSTANCE_BYTES),
        (own_files::BOOT_HISTORY_FILE, usize::MAX),
        (own_files::KNOWN_PEERS_FILE, 0),
    ];
    RecordCopies::new(gate, LOCK_FILE, &records)
}

/// Whether another process has locked the data path. Changes nothing.
pub fn is_in_use(data_path: &Path) -> bool {
    let file = File::open(data_path.join(LOCK_FILE));
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// What a data path contains.
pub(super) struct Layout {
    /// The format version; `None` if the data path is new, or its creation was interrupted.
    pub(super) format: Option<u32>,
    pub(super) hard_state: HardState,
    /// Whether the tables are missing although they must have existed.
    pub(super) tables_missing: bool,
}

/// Checks that a data path is new or complete. Changes nothing.
pub(super) fn check(data_path: &Path) -> Result<Layout> {
    let format = RecordFile::new(data_path.join(FORMAT_FILE)).load()?;
    // Checked before anything else is read: a newer format may store the hard state differently.
    let format = format
        .map(|format| parse_format(data_path, &format))
        .transpose()?;
    let missing = |name| Err(Error::corrupt(data_path, format!("`{name}` is missing")));
    let hard_state = HardStateFile::read(data_path)?;
    let is_used = hard_state.is_some_and(|hard_state| hard_state != HardState::default());
    let found = own_files::list_existing(data_path)?;
    let has = |name| found.contains(&name);
    match (format, hard_state) {
        // The hard state is created first.
        (None, _) if is_used || found.iter().any(|name| *name != HARD_STATE_FILE) => {
            return missing(FORMAT_FILE);
        }
        (Some(_), None) => return missing(HARD_STATE_FILE),
        _ => {}
    }
    if (is_used || has(TABLES_DIR)) && !has(LOG_DIR) {
        return missing(LOG_DIR);
    }
    Ok(Layout {
        format,
        hard_state: hard_state.unwrap_or_default(),
        tables_missing: is_used && !has(TABLES_DIR),
    })
}

/// Creates the files of a new data path, in this order: hard state, format, log. So if a file is missing while a later
/// one exists, it was lost. Existing files are left unchanged.
pub(super) fn create_missing(data_path: &Path, found: &Layout) -> Result<()> {
    if found.format.is_none() {
        HardStateFile::create(data_path)?;
        save_format(data_path)?;
    }
    create_log(data_path)
}

/// Opens the hard state of a data path that was checked.
pub(crate) fn open_hard_state(data_path: &Path) -> Result<HardStateFile> {
    let hard_state = HardStateFile::load(data_path)?;
    hard_state.ok_or_else(|| Error::corrupt(data_path, format!("`{HARD_STATE_FILE}` is missing")))
}

/// Records that the data path has the current format.
pub(super) fn save_format(data_path: &Path) -> Result<()> {
    let format = RecordFile::new(data_path.join(FORMAT_FILE));
    format.save(&FORMAT_VERSION.to_be_bytes())
}

fn parse_format(data_path: &Path, found: &[u8]) -> Result<u32> {
    let found = <[u8; 4]>::try_from(found)
        .map(u32::from_be_bytes)
        .map_err(|_| Error::corrupt(data_path, format!("`{FORMAT_FILE}` is not a number")))?;
    if found < MIN_FORMAT_VERSION {
        return Err(Error::OlderFormat {
            path: data_path.to_path_buf(),
            found,
            supported: MIN_FORMAT_VERSION,
        });
    }
    if found > FORMAT_VERSION {
        return Err(Error::NewerFormat {
            path: data_path.to_path_buf(),
            found,
            supported: FORMAT_VERSION,
        });
    }
    Ok(found)
}

/// The prefix of a set-aside directory's name. A number follows.
const SET_ASIDE_PREFIX: &str = "set-aside-";

/// The suffix of that name while the directory is being filled.
const UNFINISHED_SUFFIX: &str = ".unfinished";

/// Moves the member's data into a new subdirectory, and returns it. After an interrupted call, completes that move
/// instead. No process may be using the data path.
///
/// # Errors
/// [`Error::Locked`] if a process uses the data path, [`Error::Io`] if files cannot be moved.
pub fn set_aside(data_path: &Path) -> Result<PathBuf> {
    let _locked = lock(data_path)?;
    let dir = match unfinished_set_aside_names(data_path)?.first() {
        Some(name) => data_path.join(name),
        None => begin_setting_aside(data_path)?,
    };
    finish_setting_aside(data_path)?;
    Ok(dir)
}

/// Records, durably, that the member's data is to be [set aside](set_aside) when the data path is next opened. Returns
/// the directory that will have the data. The caller must be the process that uses the data path.
///
/// # Errors
/// [`Error::Io`] if the directory cannot be created.
pub fn begin_setting_aside(data_path: &Path) -> Result<PathBuf> {
    let name = next_set_aside_name(data_path);
    create_private_dir(&data_path.join(name.clone() + UNFINISHED_SUFFIX))?;
    sync_dir(data_path)?;
    Ok(data_path.join(name))
}

/// The first unused name for a set-aside directory.
pub(crate) fn next_set_aside_name(data_path: &Path) -> String {
    let mut names = (1..).map(|number: u32| format!("{SET_ASIDE_PREFIX}{number}"));
    let is_unused = |name: &String| {
        !data_path.join(name).exists() && !data_path.join(name.clone() + UNFINISHED_SUFFIX).exists()
    };
    names.find(is_unused).unwrap_or_default()
}

/// The final names of the directories into which an earlier process began to move the data.
///
/// # Errors
/// [`Error::Io`] if the data path cannot be read.
pub fn unfinished_set_aside_names(data_path: &Path) -> Result<Vec<String>> {
    let final_name = |name: &String| {
        let name = name.strip_suffix(UNFINISHED_SUFFIX)?;
        name.strip_prefix(SET_ASIDE_PREFIX)?.parse::<u32>().ok()?;
        Some(name.to_string())
    };
    let mut names: Vec<_> = list_file_names(data_path)?
        .iter()
        .filter_map(final_name)
        .collect();
    names.sort();
    Ok(names)
}

/// Completes a move that an earlier process began.
pub(super) fn finish_setting_aside(data_path: &Path) -> Result<()> {
    for name in unfinished_set_aside_names(data_path)? {
        let dir = data_path.join(name.clone() + UNFINISHED_SUFFIX);
        own_files::move_all(data_path, &dir)?;
        std::fs::rename(&dir, data_path.join(name)).map_err(Error::io("move", &dir))?;
        sync_dir(data_path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::data_dir::Store;

    fn sorted_file_names(dir: &Path) -> Vec<String> {
        let mut names = list_file_names(dir).unwrap();
        names.sort();
        names
    }

    #[test]
    fn all_data_is_moved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let store = Store::open(path).unwrap();
        assert!(matches!(set_aside(path), Err(Error::Locked { .. })));
        store.close().unwrap();
        let before = sorted_file_names(path);
        let first = set_aside(path).unwrap();
        assert_eq!(sorted_file_names(path), ["LOCK", "set-aside-1"]);
        let mut kept = sorted_file_names(&first);
        kept.push("LOCK".into());
        kept.sort();
        assert_eq!(kept, before);

        Store::open(path).unwrap().close().unwrap();
        let second = set_aside(path).unwrap();
        assert_eq!(second, path.join("set-aside-2"));
        Store::open(&first).unwrap();
    }

    #[test]
    fn a_repeated_call_returns_the_directory_of_the_interrupted_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        Store::open(path).unwrap().close().unwrap();
        let first = begin_setting_aside(path).unwrap();
        assert_eq!(set_aside(path).unwrap(), first);
        assert_eq!(sorted_file_names(path), ["LOCK", "set-aside-1"]);
    }

    #[test]
    fn an_interrupted_move_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        Store::open(path).unwrap().close().unwrap();
        let unfinished = path.join("set-aside-1.unfinished");
        fs::create_dir(&unfinished).unwrap();
        fs::rename(path.join("format"), unfinished.join("format")).unwrap();
        Store::open(path).unwrap().close().unwrap();
        assert!(path.join("set-aside-1").join("sled").exists());
    }
}
