//! Chooses the folder for persistent state if `--data-path` does not, and explains why one cannot be
//! used.
//!
//! Several nsqlookupds can run in one folder, since they store nothing. So their replacements must not
//! all use the same data path, and each must find its own again:
//!
//! | `raftlookupd-data-PORT` | `raftlookupd-data` | used |
//! |---|---|---|
//! | exists | | `raftlookupd-data-PORT` |
//! | | free | `raftlookupd-data` |
//! | | used by a member that still [serves](InService) | a new `raftlookupd-data-PORT` |
//! | | used by another process, for longer than a stop takes | a new `raftlookupd-data-PORT` |
//!
//! The port is that of the V1 interface. A member of a larger cluster always uses `raftlookupd-data`.
//!
//! A member that stops closes its ports before it releases its data path. So one that is started again at
//! once finds it in use, and must not begin with an empty one.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftlookupd_raft as raft;
use raftlookupd_raft::storage;
use raftlookupd_raft::storage::store::is_in_use;

use crate::config::Config;
use crate::error::{Error, Result};

const DEFAULT: &str = "raftlookupd-data";

/// The folders that a member may use.
pub(super) struct DataPath {
    pub(super) first: PathBuf,
    /// If another process keeps the first one.
    pub(super) otherwise: Option<PathBuf>,
}

impl DataPath {
    /// Chooses the folder for a member whose V1 interface has this port.
    pub(super) fn choose(config: &Config, port: u16) -> DataPath {
        let only = |first| DataPath {
            first,
            otherwise: None,
        };
        let shared = absolute(Path::new(DEFAULT));
        if let Some(given) = &config.data_path {
            return only(absolute(given));
        }
        if config.initial_cluster.is_some() {
            return only(shared);
        }
        let own = absolute(Path::new(&format!("{DEFAULT}-{port}")));
        // A single member's former process was no member of a larger cluster.
        let is_of_cluster = || raft::is_alone(&shared).is_ok_and(|alone| !alone);
        if own.exists() || is_in_use(&shared) && is_of_cluster() {
            return only(own);
        }
        DataPath {
            first: shared,
            otherwise: Some(own),
        }
    }
}

/// A lock on the default folder, which its member releases before it closes its ports. So a process that has bound its
/// own ports, and finds this lock, is not that member's successor, and need not wait for the folder.
pub(super) struct InService {
    _lock: File,
}

impl InService {
    /// `None` if the folder cannot be locked. Others then wait as long as a stop takes.
    pub(super) fn mark(folder: &Path) -> Option<InService> {
        let lock = File::open(folder).ok()?;
        lock.try_lock().ok()?;
        Some(InService { _lock: lock })
    }

    pub(super) fn is_marked(folder: &Path) -> bool {
        let tried = File::open(folder).map(|folder| folder.try_lock_shared());
        matches!(tried, Ok(Err(TryLockError::WouldBlock)))
    }
}

/// The full path, for messages: operators may not know the current folder of a service.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

/// Whether a start failed because another process uses the data path.
pub(super) fn is_taken<T>(started: &Result<T>) -> bool {
    matches!(
        started,
        Err(Error::Start(raft::Error::Storage(
            storage::Error::Locked { .. }
        )))
    )
}

/// Explains an error that is about the rights to the data path. Leaves others as they are.
pub(super) fn explain(error: Error, data_path: &Path) -> Error {
    let Error::Start(raft::Error::Storage(cause @ storage::Error::Io { path, source, .. })) =
        &error
    else {
        return error;
    };
    let remedy = match source.kind() {
        ErrorKind::PermissionDenied => {
            let me = rustix::process::geteuid().as_raw();
            match closest(path) {
                Some((found, owner)) if owner != me => format!(
                    "{} belongs to user {owner}, and this process runs as user {me}: {}choose a folder of user \
                     {me} with --data-path",
                    found.display(),
                    // The folders above it serve other purposes.
                    match found.starts_with(data_path) {
                        true => format!(
                            "change the owner of everything that raftlookupd has in {}, or ",
                            data_path.display()
                        ),
                        false => String::new(),
                    }
                ),
                _ => format!("Give user {me} access, or choose another folder with --data-path"),
            }
        }
        ErrorKind::ReadOnlyFilesystem => "Choose another folder with --data-path".into(),
        _ => return error,
    };
    Error::DataPath {
        cause: cause.to_string(),
        remedy,
    }
}

/// A file or, if it cannot be seen, the closest folder above it, with its owner.
fn closest(path: &Path) -> Option<(&Path, u32)> {
    let mut places = path.ancestors();
    places.find_map(|place| Some((place, place.metadata().ok()?.uid())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_marked_while_its_member_serves() {
        let folder = tempfile::tempdir().unwrap();
        assert!(!InService::is_marked(folder.path()));
        let mark = InService::mark(folder.path());
        assert!(InService::is_marked(folder.path()));
        drop(mark);
        assert!(!InService::is_marked(folder.path()));
    }

    #[test]
    fn missing_rights_are_explained() {
        let folder = tempfile::tempdir().unwrap();
        let data_path = folder.path().join("data");
        let explained = |kind: ErrorKind| {
            let lock = data_path.join("LOCK");
            let error = storage::Error::io("open", &lock)(kind.into());
            explain(Error::Start(error.into()), &data_path)
        };
        let me = rustix::process::geteuid().as_raw();
        let denied = explained(ErrorKind::PermissionDenied);
        let said = denied.to_string();
        assert!(said.contains(&format!("{}/LOCK: ", data_path.display())));
        assert!(said.ends_with(&format!(
            "Give user {me} access, or choose another folder with --data-path"
        )));
        assert_eq!(denied.exit_code(), 74);
        let other = explained(ErrorKind::InvalidData);
        assert!(matches!(other, Error::Start(_)));
    }
}
