//! Chooses the directory for persistent state if `--data-path` is not given, and explains permission errors.
//!
//! Several nsqlookupds can run in one directory, since they store nothing. So their replacements must not all use the
//! same data path, and each must find its own again:
//!
//! | `raftlookupd-data-PORT` | `raftlookupd-data` | used |
//! |---|---|---|
//! | exists | | `raftlookupd-data-PORT` |
//! | | last [announced](super::announced_address) with another port | a new `raftlookupd-data-PORT` |
//! | | used by another process, for longer than a shutdown takes | a new `raftlookupd-data-PORT` |
//! | | otherwise | `raftlookupd-data` |
//!
//! The port is that of the V1 interface. A member of a larger cluster always uses `raftlookupd-data`.
//!
//! A stopping member closes its ports before it releases its data path. So a member that is restarted at once finds the
//! path in use, and must not start with an empty one instead.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftlookupd_raft as raft;
use raftlookupd_raft::storage;
use raftlookupd_raft::storage::data_dir::is_in_use;
use raftlookupd_raft::storage::error::is_out_of_space;

use super::announced_address;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::net::address::port_of;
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
    /// Used if the preferred directory turns out to be another member's.
    pub(super) fallback: Option<PathBuf>,
    /// The port of this member's V1 interface; `None` if the system chooses another one at each start.
    port: Option<u16>,
}

impl DataPathCandidates {
    /// Chooses the directories for a member whose V1 interface has this port.
    pub(super) fn choose(config: &Config, bound_port: u16) -> DataPathCandidates {
        let port = (port_of(&config.tcp_address) != Some(0)).then_some(bound_port);
        let only = |preferred| DataPathCandidates {
            preferred,
            fallback: None,
            port,
        };
        let shared = absolute(Path::new(DEFAULT_DATA_PATH));
        if let Some(given) = &config.data_path {
            return only(absolute(given));
        }
        if config.initial_cluster.is_some() {
            return only(shared);
        }
        let own = absolute(Path::new(&format!("{DEFAULT_DATA_PATH}-{bound_port}")));
        let is_anothers = match (raft::is_single_member(&shared), is_in_use(&shared)) {
            // A directory in use by a member of a larger cluster cannot be that of this single member's former process.
            (Ok(false), true) => true,
            // A member that has grown into a cluster must not start a cluster of its own because its V1 port has changed.
            (Ok(false), false) if config.peer_address.is_some() => false,
            _ => other_port(&shared, port).is_some(),
        };
        if own.exists() || is_anothers {
            return only(own);
        }
        DataPathCandidates {
            preferred: shared,
            fallback: Some(own),
            port,
        }
    }

    /// Whether a member that started at about the same time has taken the preferred directory.
    pub(super) fn is_preferred_taken(&self) -> bool {
        // Without a fixed port, no process can be recognized as this member's former one.
        let stored = stored_port(&self.preferred);
        self.fallback.is_some() && stored.is_some() && stored != self.port
    }

    /// Says where the data is. If the operator has only changed the port, the former data may be wanted instead.
    pub(super) fn log_choice(&self, config: &Config, used: &Path) {
        tracing::info!("DATA: stored in {}", used.display());
        let shared = absolute(Path::new(DEFAULT_DATA_PATH));
        if config.data_path.is_none()
            && used != shared
            && let Some(port) = other_port(&shared, self.port)
        {
            let shared = shared.display();
            tracing::info!(
                "DATA: {shared} belongs to the member with V1 port {port}; if that was this member, start it with \
                 --data-path={shared}"
            );
        }
    }
}

/// The V1 port that a directory's member has last announced, if it differs from this one.
fn other_port(dir: &Path, own_port: Option<u16>) -> Option<u16> {
    let own_port = own_port?;
    stored_port(dir).filter(|stored| *stored != own_port)
}

fn stored_port(dir: &Path) -> Option<u16> {
    port_of(&announced_address::load(dir)?)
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
