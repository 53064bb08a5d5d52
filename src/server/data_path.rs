//! Chooses the directory for persistent state if `--data-path` is not given, and explains permission errors.
//!
//! Several nsqlookupds can run in one directory, since they store nothing. So their replacements must not all use the
//! same data path, and each must find its own again:
//!
//! | `raftlookupd-data-PORT` | `raftlookupd-data` | used |
//! |---|---|---|
//! | exists | | `raftlookupd-data-PORT` |
//! | | free | `raftlookupd-data` |
//! | | used by a member that still [serves](ServiceLock) | a new `raftlookupd-data-PORT` |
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
use raftlookupd_raft::storage::data_dir::is_in_use;
use raftlookupd_raft::storage::error::is_out_of_space;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::text::typing_mistakes::{check_new_data_path, find_typing_mistake};

const DEFAULT_DATA_PATH: &str = "raftlookupd-data";

/// Refuses to create a data path that looks mistyped, and warns of one that exists.
pub(super) fn check_spelling(config: &Config) -> Result<()> {
    let Some(path) = &config.data_path else {
        return Ok(());
    };
    check_new_data_path(path)?;
    if let Some(mistake) = find_typing_mistake(&path.to_string_lossy()) {
        tracing::warn!(
            "the data path {path:?} is probably not the intended one, because {mistake}: the data is in {}. Stop this \
             member, move that directory, and correct --data-path",
            absolute(path).display()
        );
    }
    Ok(())
}

/// The directories that a member may use.
pub(super) struct DataPathCandidates {
    pub(super) preferred: PathBuf,
    /// Used if another process holds the preferred directory.
    pub(super) fallback: Option<PathBuf>,
}

impl DataPathCandidates {
    /// Chooses the directories for a member whose V1 interface has this port.
    pub(super) fn choose(config: &Config, port: u16) -> DataPathCandidates {
        let only = |preferred| DataPathCandidates {
            preferred,
            fallback: None,
        };
        let shared = absolute(Path::new(DEFAULT_DATA_PATH));
        if let Some(given) = &config.data_path {
            return only(absolute(given));
        }
        if config.initial_cluster.is_some() {
            return only(shared);
        }
        let own = absolute(Path::new(&format!("{DEFAULT_DATA_PATH}-{port}")));
        // A directory in use by a member of a larger cluster cannot be that of this single member's former process.
        let belongs_to_cluster = || raft::is_single_member(&shared).is_ok_and(|alone| !alone);
        if own.exists() || is_in_use(&shared) && belongs_to_cluster() {
            return only(own);
        }
        DataPathCandidates {
            preferred: shared,
            fallback: Some(own),
        }
    }
}

/// A lock on the default directory, which its member releases before it closes its ports. So a process that has bound
/// its own ports and finds this lock held is not that member's successor, and need not wait for the directory.
pub(super) struct ServiceLock {
    _lock: File,
}

impl ServiceLock {
    /// Returns `None` if the directory cannot be locked. Other processes then wait as long as a shutdown takes.
    pub(super) fn acquire(dir: &Path) -> Option<ServiceLock> {
        let lock = File::open(dir).ok()?;
        lock.try_lock().ok()?;
        Some(ServiceLock { _lock: lock })
    }

    pub(super) fn is_held(dir: &Path) -> bool {
        let tried = File::open(dir).map(|dir| dir.try_lock_shared());
        matches!(tried, Ok(Err(TryLockError::WouldBlock)))
    }
}

/// The full path, for messages: operators may not know the working directory of a service.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

/// Whether a start failed because another process uses the data path.
pub(super) fn is_locked_error<T>(started: &Result<T>) -> bool {
    matches!(
        started,
        Err(Error::Start(raft::Error::Storage(
            storage::Error::Locked { .. }
        )))
    )
}

/// Returns the error of a start that has failed because the disk is full.
pub(super) fn disk_full_error<T>(started: &Result<T>) -> Option<&storage::Error> {
    match started {
        Err(Error::Start(raft::Error::Storage(error @ storage::Error::Io { source, .. })))
            if is_out_of_space(source) =>
        {
            Some(error)
        }
        _ => None,
    }
}

/// Adds a remedy to an error about access to the data path. Returns other errors unchanged.
pub(super) fn explain_permission_error(error: Error, data_path: &Path) -> Error {
    let Error::Start(raft::Error::Storage(cause @ storage::Error::Io { path, source, .. })) =
        &error
    else {
        return error;
    };
    let remedy = match source.kind() {
        ErrorKind::PermissionDenied => {
            let uid = rustix::process::geteuid().as_raw();
            match closest_existing_with_owner(path) {
                Some((found, owner)) if owner != uid => format!(
                    "{} belongs to user {owner}, and this process runs as user {uid}: {}choose a directory owned \
                     by user {uid} with --data-path",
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
                _ => {
                    format!("Give user {uid} access, or choose another directory with --data-path")
                }
            }
        }
        ErrorKind::ReadOnlyFilesystem => {
            "Remount the volume for writing. If the system has made it read-only after an error, check the disk \
             first. Otherwise, choose another directory with --data-path".into()
        }
        _ => return error,
    };
    Error::DataPath {
        cause: cause.to_string(),
        remedy,
    }
}

/// The path or, if that is not accessible, its closest accessible ancestor, with the owner's user id.
fn closest_existing_with_owner(path: &Path) -> Option<(&Path, u32)> {
    path.ancestors()
        .find_map(|ancestor| Some((ancestor, ancestor.metadata().ok()?.uid())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_lock_is_held_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!ServiceLock::is_held(dir.path()));
        let lock = ServiceLock::acquire(dir.path());
        assert!(ServiceLock::is_held(dir.path()));
        drop(lock);
        assert!(!ServiceLock::is_held(dir.path()));
    }

    #[test]
    fn permission_errors_are_explained() {
        let dir = tempfile::tempdir().unwrap();
        let data_path = dir.path().join("data");
        let explained = |kind: ErrorKind| {
            let lock = data_path.join("LOCK");
            let error = storage::Error::io("open", &lock)(kind.into());
            explain_permission_error(Error::Start(error.into()), &data_path)
        };
        let uid = rustix::process::geteuid().as_raw();
        let denied = explained(ErrorKind::PermissionDenied);
        let message = denied.to_string();
        assert!(message.contains(&format!("{}/LOCK: ", data_path.display())));
        assert!(message.ends_with(&format!(
            "Give user {uid} access, or choose another directory with --data-path"
        )));
        assert_eq!(denied.exit_code(), 74);
        let other = explained(ErrorKind::InvalidData);
        assert!(matches!(other, Error::Start(_)));
    }

    #[test]
    fn a_member_of_a_cluster_never_falls_back_to_another_directory() {
        let fallback = |flag: &str| match crate::config::load([flag.into()], [], "a").unwrap() {
            crate::config::Invocation::Member { config, .. } => {
                DataPathCandidates::choose(&config, 1).fallback
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(
            fallback("--initial-cluster=a=127.0.0.1:1,b=127.0.0.1:2"),
            None
        );
        assert_eq!(fallback("--data-path=data"), None);
    }
}
