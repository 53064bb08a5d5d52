//! Defines this crate's error, decides what an error means for a member ([`ErrorClass`]), and counts the I/O errors
//! of this process for metrics. There is one member in a process.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;

/// The error of all fallible calls in this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O error. Its [class](Error::class) says whether the member can continue.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The attempted action, as a verb: `open`, `write`, `sync`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The reason given by the system.
        source: std::io::Error,
    },
    /// The stored data is damaged and cannot be rebuilt. Nothing is repaired or deleted, except
    /// what sled's own recovery discards. Opening the store again gives the same error.
    #[error(
        "the store in {path} is damaged: {what}. If a majority of the members is running, start this member \
         with an empty --data-path: it rejoins and gets its state from the other members (`raftlookupd recover \
         --data-path={path} --set-aside` empties the data path). Otherwise, create a new cluster from another \
         member's data path with `raftlookupd recover`, or restore a backup",
        path = path.display()
    )]
    Corrupt {
        /// The data path.
        path: PathBuf,
        /// What is inconsistent, in one clause.
        what: String,
    },
    /// The log has a value that this version does not know. Nothing was changed.
    #[error(
        "{} has a log that this version cannot read: {what}. Nothing was changed: start the version that \
         wrote it. If that is not possible and a majority of the members is running, start this member \
         with an empty --data-path",
        path.display()
    )]
    UnsupportedLog {
        /// The data path.
        path: PathBuf,
        /// What cannot be read, in one clause.
        what: String,
    },
    /// A stored or received value cannot be decoded.
    #[error("{what} cannot be decoded: {reason}")]
    Encoding {
        /// The kind of value.
        what: &'static str,
        /// The reason, in one clause.
        reason: String,
    },
    /// A backup cannot be used.
    #[error("{} cannot be used: {reason}. Use another backup", path.display())]
    InvalidBackup {
        /// The file.
        path: PathBuf,
        /// The problem, in one clause.
        reason: String,
    },
    /// A backup was written by a newer raftlookupd.
    #[error(
        "{} is a backup of format {found}, written by raftlookupd {software}; this version reads up \
         to format {supported}: use that version or a newer one",
        path.display()
    )]
    NewerBackup {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format known here.
        supported: u32,
        /// The version that wrote it.
        software: String,
    },
    /// The data was written by a newer raftlookupd.
    #[error(
        "{} has data of format {found}, this version reads up to {supported}: start the newer \
         version that wrote it",
        path.display()
    )]
    NewerFormat {
        /// The data path.
        path: PathBuf,
        /// The format on disk.
        found: u32,
        /// The newest format known here.
        supported: u32,
    },
    /// The data was written by an older raftlookupd, in a format that was never released.
    #[error(
        "{} has data of format {found}, this version reads format {supported} and later ones. Keep this \
         directory, and start with an empty --data-path. To migrate the topics and channels, start the version \
         that wrote the data on other ports, and run `raftlookupd import --stale`",
        path.display()
    )]
    OlderFormat {
        /// The data path.
        path: PathBuf,
        /// The format on disk.
        found: u32,
        /// The oldest format known here.
        supported: u32,
    },
    /// The data must be converted from an older format, but another member of its cluster may have newer data.
    #[error(
        "{} has data of format {found}, and its member belongs to a cluster. Stop all members, and pass all \
         their data paths to `raftlookupd recover`: it names the newest one. Convert that data path with \
         --force-new-cluster, and let the other members join with empty data paths",
        path.display()
    )]
    OlderFormatInCluster {
        /// The data path.
        path: PathBuf,
        /// The format on disk.
        found: u32,
    },
    /// An internal invariant is violated. The member must stop: its memory can no longer be trusted, and a restart
    /// rebuilds it from disk.
    #[error(
        "invariant violated: {what}. This is a bug: please report this line. Restart this member; if \
         it stops again, keep its data path for the report, and start it with an empty --data-path, \
         so that it gets its state from the other members"
    )]
    Invariant {
        /// The violated rule, in one clause.
        what: String,
    },
    /// Another process uses the data path.
    #[error(
        "{} is in use by another process: stop it, or use another --data-path",
        path.display()
    )]
    Locked {
        /// The data path.
        path: PathBuf,
    },
}

/// What an error means for a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorClass {
    /// Stored data is wrong or unreadable. The damage is counted, and the file is repaired or set aside.
    Damage,
    /// The process lacks file descriptors, memory or disk space. The files are intact, so none may be set aside;
    /// snapshots, backups and checks are postponed.
    ResourceShortage,
    /// Any other error, which neither a repair nor a later attempt is likely to resolve.
    Fatal,
}

impl Error {
    /// Wraps an I/O error, for `map_err`, and counts it.
    pub fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Error {
        let path = path.to_path_buf();
        move |source| {
            count_io_error(action);
            Error::Io {
                action,
                path,
                source,
            }
        }
    }

    /// Classifies the error.
    ///
    /// A failed write or sync of the log stops the member whatever its class, because memory and disk may differ
    /// afterwards. The write gate enforces that by refusing all further writes.
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Corrupt { .. } | Error::Encoding { .. } => ErrorClass::Damage,
            Error::Io { source, .. } if is_shortage(source) => ErrorClass::ResourceShortage,
            Error::Io { action, source, .. } if is_read_action(action) && is_unreadable(source) => {
                ErrorClass::Damage
            }
            _ => ErrorClass::Fatal,
        }
    }

    /// Whether the error is [damage](ErrorClass::Damage).
    pub fn is_damage(&self) -> bool {
        self.class() == ErrorClass::Damage
    }

    /// Whether the error is a [shortage](ErrorClass::ResourceShortage).
    pub fn is_shortage(&self) -> bool {
        self.class() == ErrorClass::ResourceShortage
    }

    /// An [`Error::Invariant`], for branches that only a bug can reach.
    pub fn invariant(what: impl Into<String>) -> Error {
        Error::Invariant { what: what.into() }
    }

    /// An [`Error::Corrupt`] for the store at `data_path`.
    pub(crate) fn corrupt(data_path: &Path, what: impl Into<String>) -> Error {
        Error::Corrupt {
            path: data_path.to_path_buf(),
            what: what.into(),
        }
    }
}

/// Whether the [action](Error::Io) leaves files unchanged.
fn is_read_action(action: &str) -> bool {
    matches!(action, "open" | "read" | "measure")
}

/// Whether an operation failed because the disk is full, or the user's quota is exhausted.
pub fn is_out_of_space(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

/// The system's errors for a lack of disk space, memory or file descriptors.
const SHORTAGES: [Errno; 5] = [
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::NOMEM,
    Errno::MFILE,
    Errno::NFILE,
];

fn is_shortage(error: &std::io::Error) -> bool {
    is_out_of_space(error)
        || error.kind() == ErrorKind::OutOfMemory
        || Errno::from_io_error(error).is_some_and(|errno| SHORTAGES.contains(&errno))
}

/// Whether a message quotes the system's error for a [shortage](ErrorClass::ResourceShortage). openraft passes on only
/// the text of an error.
pub fn quotes_shortage(message: &str) -> bool {
    let is_quoted = |errno| message.contains(&std::io::Error::from(errno).to_string());
    SHORTAGES.into_iter().any(is_quoted)
}

/// Whether a read failed because of the file itself. Failing disks report `EIO` more often than they return wrong
/// data, and file systems report a bad checksum of their own as `EBADMSG`. The other errors come from a file that is
/// missing, truncated or of the wrong type, or that contains impossible offsets.
fn is_unreadable(error: &std::io::Error) -> bool {
    use ErrorKind::{
        AlreadyExists, InvalidData, InvalidInput, IsADirectory, NotADirectory, NotFound,
        UnexpectedEof,
    };
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
        || matches!(
            error.kind(),
            NotFound
                | UnexpectedEof
                | IsADirectory
                | NotADirectory
                | AlreadyExists
                | InvalidData
                | InvalidInput
        )
}

/// The result of this crate's fallible calls.
pub type Result<T> = std::result::Result<T, Error>;

/// The number of failed file operations since the process started, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoErrorCounts {
    /// Files and directories that could not be opened or read.
    pub read: u64,
    /// Files that could not be created, written, renamed or removed.
    pub write: u64,
    /// Files and directories that could not be synced.
    pub sync: u64,
}

static READ_ERRORS: AtomicU64 = AtomicU64::new(0);
static WRITE_ERRORS: AtomicU64 = AtomicU64::new(0);
static SYNC_ERRORS: AtomicU64 = AtomicU64::new(0);

impl IoErrorCounts {
    /// The current counts.
    pub fn current() -> IoErrorCounts {
        IoErrorCounts {
            read: READ_ERRORS.load(Ordering::Relaxed),
            write: WRITE_ERRORS.load(Ordering::Relaxed),
            sync: SYNC_ERRORS.load(Ordering::Relaxed),
        }
    }
}

/// Counts a failed [action](crate::Error::Io).
pub(crate) fn count_io_error(action: &str) {
    let counter = match action {
        "sync" => &SYNC_ERRORS,
        _ if is_read_action(action) => &READ_ERRORS,
        _ => &WRITE_ERRORS,
    };
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn errors_are_counted_when_they_occur() {
        let dir = tempfile::tempdir().unwrap();
        // Other tests cause errors meanwhile.
        let before = IoErrorCounts::current();
        let missing = dir.path().join("missing");
        std::fs::read(&missing)
            .map_err(Error::io("read", &missing))
            .unwrap_err();
        for action in ["append to", "sync"] {
            let full = std::io::Error::other("no space left");
            drop(Error::io(action, Path::new("log"))(full));
        }
        let after = IoErrorCounts::current();
        assert!(after.read > before.read, "{after:?}");
        assert!(after.write > before.write, "{after:?}");
        assert!(after.sync > before.sync, "{after:?}");
    }

    #[test]
    fn a_shortage_is_recognized_in_the_message_of_its_error() {
        let message = |errno: Errno| Error::io("sync", Path::new("log"))(errno.into()).to_string();
        for errno in SHORTAGES {
            assert!(quotes_shortage(&message(errno)), "{}", message(errno));
        }
        assert!(!quotes_shortage(&message(Errno::IO)));
    }

    #[test]
    fn io_errors_are_classified_by_action_and_number() {
        use ErrorClass::{Damage, Fatal, ResourceShortage};
        for (errno, reading, writing) in [
            (Errno::IO, Damage, Fatal),
            (Errno::BADMSG, Damage, Fatal),
            (Errno::NOENT, Damage, Fatal),
            (Errno::MFILE, ResourceShortage, ResourceShortage),
            (Errno::NFILE, ResourceShortage, ResourceShortage),
            (Errno::NOMEM, ResourceShortage, ResourceShortage),
            (Errno::NOSPC, ResourceShortage, ResourceShortage),
            (Errno::DQUOT, ResourceShortage, ResourceShortage),
            (Errno::ACCESS, Fatal, Fatal),
            (Errno::ROFS, Fatal, Fatal),
            (Errno::STALE, Fatal, Fatal),
        ] {
            let class = |action| Error::io(action, Path::new("file"))(errno.into()).class();
            assert_eq!(
                (class("open"), class("read")),
                (reading, reading),
                "{errno}"
            );
            assert_eq!(
                (class("create"), class("sync")),
                (writing, writing),
                "{errno}"
            );
        }
    }
}
