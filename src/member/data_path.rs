//! Chooses the directory for persistent state if `--data-path` is not given, and explains permission errors.
//!
//! Several nsqlookupds can run in one directory, since they store nothing. So their replacements must not all use the
//! same data path, and each must find its own again:
//!
//! | `raftlookupd-data-PORT` | `raftlookupd-data` | used |
//! |---|---|---|
//! | exists | | `raftlookupd-data-PORT` |
//! | | free | `raftlookupd-data` |
//! | | used by a member that still [serves](InService) | a new `raftlookupd-data-PORT` |
//! | | used by another process, for longer than a shutdown takes | a new `raftlookupd-data-PORT` |
//!
//! The port is that of the V1 interface. A member of a larger cluster always uses `raftlookupd-data`.
//!
//! A stopping member closes its ports before it releases its data path. So a member that is restarted at once finds the
//! path in use, and must not start with an empty one instead.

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

/// The directories that a member may use.
pub(super) struct DataPath {
    pub(super) first: PathBuf,
    /// Used if another process holds the preferred directory.
    pub(super) otherwise: Option<PathBuf>,
}

impl DataPath {
    /// Chooses the directories for a member whose V1 interface has this port.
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
        // A directory in use by a member of a larger cluster cannot be that of this single member's former process.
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

/// A lock on the default directory, which its member releases before it closes its ports. So a process that has bound
/// its own ports and finds this lock held is not that member's successor, and need not wait for the directory.
pub(super) struct InService {
    _lock: File,
}

impl InService {
    /// Returns `None` if the directory cannot be locked. Other processes then wait as long as a shutdown takes.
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

/// The full path, for messages: operators may not know the working directory of a service.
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

/// Adds a remedy to an error about access to the data path. Returns other errors unchanged.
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
                    "{} belongs to user {owner}, and this process runs as user {me}: {}choose a directory owned \
                     by user {me} with --data-path",
                    found.display(),
                    // Its parent directories serve other purposes.
                    if found.starts_with(data_path) {
                        format!(
                            "change the owner of everything that raftlookupd has in {}, or ",
                            data_path.display()
                        )
                    } else {
                        String::new()
                    }
                ),
                _ => format!("Give user {me} access, or choose another directory with --data-path"),
            }
        }
        ErrorKind::ReadOnlyFilesystem => "Choose another directory with --data-path".into(),
        _ => return error,
    };
    Error::DataPath {
        cause: cause.to_string(),
        remedy,
    }
}

/// The path or, if that is not accessible, its closest accessible ancestor, with the owner's user id.
fn closest(path: &Path) -> Option<(&Path, u32)> {
    path.ancestors()
        .find_map(|ancestor| Some((ancestor, ancestor.metadata().ok()?.uid())))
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
            "Give user {me} access, or choose another directory with --data-path"
        )));
        assert_eq!(denied.exit_code(), 74);
        let other = explained(ErrorKind::InvalidData);
        assert!(matches!(other, Error::Start(_)));
    }
}
