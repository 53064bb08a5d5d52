//! Treats sled's files as expendable: removes leftovers that sled cannot handle, and sets a damaged directory aside.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::fs::sync::sync_dir;
use crate::fs::write_gate::WriteGate;
use crate::own_files::{DAMAGED_TABLES_DIR, TABLES_DIR};

/// The name of sled's directory in the data path.
pub(crate) const DIR: &str = TABLES_DIR.name;

/// Sets the tables aside, replacing earlier ones. Returns their new directory; `None` if there are no tables.
pub(crate) fn set_aside(data_path: &Path) -> Result<Option<PathBuf>> {
    let dir = data_path.join(DIR);
    let is_file = dir.is_file();
    if !is_file && !TABLES_DIR.has_own_files(data_path)? {
        return Ok(None);
    }
    DAMAGED_TABLES_DIR.remove(data_path)?;
    let set_aside_dir = data_path.join(DAMAGED_TABLES_DIR.name);
    if is_file {
        std::fs::rename(&dir, &set_aside_dir).map_err(Error::io("rename", &dir))?;
    } else {
        TABLES_DIR.move_to(data_path, &set_aside_dir)?;
    }
    sync_dir(data_path)?;
    tracing::info!(aside = %set_aside_dir.display(), "set the registry's damaged tables aside");
    Ok(Some(set_aside_dir))
}

/// Whether one of the files that sled creates when it opens is missing.
pub(super) fn are_files_missing(data_path: &Path) -> bool {
    let is_missing = |name| matches!(data_path.join(DIR).join(name).try_exists(), Ok(false));
    ["db", "blobs"].into_iter().any(is_missing)
}

/// Removes the tables.
pub(crate) fn discard(data_path: &Path) -> Result<()> {
    TABLES_DIR.remove(data_path)?;
    sync_dir(data_path)
}

/// Returns the outcome of a write or sync of the tables. A failure closes the gate, unless it is damage or a shortage:
/// then only the tables are lost, and they are rewritten from memory.
pub(super) fn close_if_failed<T>(gate: &WriteGate, result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.is_damage() || error.is_shortage() => Err(error),
        result => gate.close_if_failed(result),
    }
}

/// Removes worthless leftovers of a crash that sled cannot handle: its own unfinished snapshots (`snap.*.generating`),
/// and a truncated configuration (`conf`). sled recreates both.
pub(super) fn remove_leftovers(dir: &Path) -> Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(Error::io("read", dir))?,
    };
    for entry in entries {
        let path = entry.map_err(Error::io("read", dir))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_unfinished = name.starts_with("snap.") && name.ends_with(".generating");
        if is_unfinished || (name == "conf" && !has_valid_checksum(&path)?) {
            tracing::info!(file = %path.display(), "removing a file left by an interrupted operation");
            std::fs::remove_file(&path).map_err(Error::io("remove", &path))?;
        }
    }
    Ok(())
}

/// Whether sled's configuration file ends with its checksum.
fn has_valid_checksum(settings: &Path) -> Result<bool> {
    let contents = std::fs::read(settings).map_err(Error::io("read", settings))?;
    let is_valid = contents
        .split_last_chunk::<4>()
        .is_some_and(|(text, checksum)| {
            !text.is_empty() && crc32fast::hash(text) == u32::from_le_bytes(*checksum)
        });
    Ok(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_dir_is_kept() {
        let data_path = tempfile::tempdir().unwrap();
        assert_eq!(set_aside(data_path.path()).unwrap(), None);
        for content in ["first", "second"] {
            std::fs::create_dir(data_path.path().join(DIR)).unwrap();
            std::fs::write(data_path.path().join(DIR).join("db"), content).unwrap();
            let set_aside_dir = set_aside(data_path.path()).unwrap().unwrap();
            assert_eq!(
                std::fs::read_to_string(set_aside_dir.join("db")).unwrap(),
                content
            );
        }
    }
}
