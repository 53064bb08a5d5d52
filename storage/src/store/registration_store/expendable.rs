//! Treats sled's files as expendable: removes leftovers that sled cannot handle, and sets a damaged directory aside.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::disk::fs::sync_folder;
use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::store::own_files::{DAMAGED_TABLES, TABLES};

/// The name of sled's directory in the data path.
pub(crate) const FOLDER: &str = TABLES.name;

/// Sets the tables aside, replacing earlier ones. Returns their new directory; `None` if there are no tables.
pub(crate) fn set_aside(data_path: &Path) -> Result<Option<PathBuf>> {
    let folder = data_path.join(FOLDER);
    let is_file = folder.is_file();
    if !is_file && !TABLES.exists(data_path)? {
        return Ok(None);
    }
    DAMAGED_TABLES.remove(data_path)?;
    let aside = data_path.join(DAMAGED_TABLES.name);
    if is_file {
        std::fs::rename(&folder, &aside).map_err(Error::io("rename", &folder))?;
    } else {
        TABLES.move_to(data_path, &aside)?;
    }
    sync_folder(data_path)?;
    Ok(Some(aside))
}

/// Removes the tables.
pub(crate) fn discard(data_path: &Path) -> Result<()> {
    TABLES.remove(data_path)?;
    sync_folder(data_path)
}

/// Returns the outcome of a write or sync of the tables. A failure closes the gate, unless the tables
/// are damaged: then only they are lost, and the caller rewrites them.
pub(super) fn close_if_failed<T>(gate: &WriteGate, outcome: Result<T>) -> Result<T> {
    match outcome {
        Err(error) if error.is_damage() => Err(error),
        outcome => gate.close_if_failed(outcome),
    }
}

/// Removes worthless leftovers of a crash that sled cannot handle: its own unfinished snapshots (`snap.*.generating`),
/// and a truncated configuration (`conf`). sled recreates both.
pub(super) fn remove_leftovers(folder: &Path) -> Result<()> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(Error::io("read", folder))?,
    };
    for entry in entries {
        let path = entry.map_err(Error::io("read", folder))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_stump = name.starts_with("snap.") && name.ends_with(".generating");
        if is_stump || (name == "conf" && !is_whole(&path)?) {
            tracing::info!(file = %path.display(), "removing a file left by an interrupted operation");
            std::fs::remove_file(&path).map_err(Error::io("remove", &path))?;
        }
    }
    Ok(())
}

/// Whether sled's configuration file ends with its checksum.
fn is_whole(settings: &Path) -> Result<bool> {
    let stored = std::fs::read(settings).map_err(Error::io("read", settings))?;
    let whole = stored
        .split_last_chunk::<4>()
        .is_some_and(|(text, checksum)| {
            !text.is_empty() && crc32fast::hash(text) == u32::from_le_bytes(*checksum)
        });
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_folder_is_kept() {
        let data_path = tempfile::tempdir().unwrap();
        assert_eq!(set_aside(data_path.path()).unwrap(), None);
        for content in ["first", "second"] {
            std::fs::create_dir(data_path.path().join(FOLDER)).unwrap();
            std::fs::write(data_path.path().join(FOLDER).join("db"), content).unwrap();
            let aside = set_aside(data_path.path()).unwrap().unwrap();
            assert_eq!(std::fs::read_to_string(aside.join("db")).unwrap(), content);
        }
    }
}
