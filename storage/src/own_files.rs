//! Lists the files that raftlookupd writes into a data path, and moves or removes them.
//!
//! nsqd may use the same directory, and operators keep backups and secrets there. So only the files listed here are
//! ever moved, replaced or deleted, and only they determine whether the directory holds a member's data. Other crates
//! take the names of their record files from here.

use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use crate::error::{Error, Result};
use crate::fs::durable;
use crate::fs::durable::{create_private_dir, list_file_names};
use crate::fs::sync::sync_dir;
use crate::snapshot as snapshot_files;
use crate::wal::{hard_state, segments};

/// Locked while a process uses the data path.
pub const LOCK_FILE: &str = "LOCK";

/// The record with the format version. It exists from the first start on.
pub const FORMAT_FILE: &str = "format";

/// The record with the member's identity.
pub const IDENTITY_FILE: &str = "identity";

/// The record with the member's boot history.
pub const BOOT_HISTORY_FILE: &str = "starts";

/// The record with what the member knows of its peers.
pub const KNOWN_PEERS_FILE: &str = "peers";

/// The record with the nsqds whose disconnects could not be recorded in the log.
pub const UNCOMMITTED_DISCONNECTS_FILE: &str = "departed";

/// The record with what peers have shown a restored member. It is moved with the member's data, but is no data by itself:
/// release 0.16.1 leaves it behind in a data path that is otherwise empty.
pub const ROLLBACK_FILE: &str = "rolled-back";

/// The record with the topics that the member may have paused on nsqds. It is not among the member's data: the topics have
/// to be unpaused even if that data is set aside or replaced.
pub const PAUSED_TOPICS_FILE: &str = "paused-topics";

/// The record with the V1 address that the member has last announced. It is not among the member's data.
pub const ANNOUNCED_ADDRESS_FILE: &str = "announced-address";

/// The token that stands in for an auth file. It is not among the member's data, and no backup has it.
pub const LOCAL_TOKEN_FILE: &str = "local.token";

/// The prefix of a conversion's work directory. Only a directory with a marker file belongs to raftlookupd.
pub(super) const CONVERSION_DIR_PREFIX: &str = "raftlookupd-conversion";

/// Files with one record each.
const RECORD_FILES: [&str; 8] = [
    IDENTITY_FILE,
    FORMAT_FILE,
    hard_state::FILE_NAME,
    hard_state::LEGACY_FILE_NAME,
    BOOT_HISTORY_FILE,
    KNOWN_PEERS_FILE,
    UNCOMMITTED_DISCONNECTS_FILE,
    ROLLBACK_FILE,
];

/// The suffixes of a record's name while it is being replaced.
const TEMP_SUFFIXES: [&str; 2] = [".tmp", durable::TEMP_SUFFIX];

const OWN_DIRS: [OwnDir; 4] = [
    OwnDir {
        name: segments::DIR,
        is_own_file: segments::is_log_file,
    },
    OwnDir {
        name: snapshot_files::DIR,
        is_own_file: snapshot_files::is_snapshot_file,
    },
    TABLES_DIR,
    DAMAGED_TABLES_DIR,
];

/// sled's files.
pub(super) const TABLES_DIR: OwnDir = OwnDir {
    name: "sled",
    is_own_file: is_sled_file,
};

/// The tables that were set aside last.
pub(super) const DAMAGED_TABLES_DIR: OwnDir = OwnDir {
    name: "sled.damaged",
    is_own_file: is_sled_file,
};

/// A directory in the data path that may also contain foreign files.
pub(super) struct OwnDir {
    pub(super) name: &'static str,
    /// Whether raftlookupd wrote the file with this name.
    is_own_file: fn(&str) -> bool,
}

fn is_sled_file(name: &str) -> bool {
    ["conf", "db", "blobs"].contains(&name) || name.starts_with("snap.")
}

/// The names of the files and directories in a data path that hold a member's data. The list is empty for a new member,
/// whatever else the directory contains. Data that was set aside does not count.
///
/// # Errors
/// [`Error::Io`] if the directory cannot be read.
pub fn list_existing(data_path: &Path) -> Result<Vec<&'static str>> {
    let names = list_file_names(data_path)?;
    let mut found: Vec<_> = RECORD_FILES
        .into_iter()
        .filter(|record| *record != ROLLBACK_FILE && names.iter().any(|name| name == record))
        .collect();
    for dir in &OWN_DIRS {
        if dir.name != DAMAGED_TABLES_DIR.name && dir.has_own_files(data_path)? {
            found.push(dir.name);
        }
    }
    Ok(found)
}

/// Moves a member's data into another directory on the same file system. Can be repeated after an interruption.
pub(super) fn move_all(data_path: &Path, to: &Path) -> Result<()> {
    for record in RECORD_FILES {
        for suffix in [""].into_iter().chain(TEMP_SUFFIXES) {
            let name = format!("{record}{suffix}");
            let from = data_path.join(&name);
            if from.exists() {
                rename(&from, &to.join(&name))?;
            }
        }
        // The identity is moved first, durably: an identity without the other files would look like damage.
        if record == IDENTITY_FILE {
            sync_dir(data_path)?;
        }
    }
    for dir in &OWN_DIRS {
        dir.move_to(data_path, &to.join(dir.name))?;
    }
    sync_dir(to)?;
    sync_dir(data_path)
}

/// Changes the owner of raftlookupd's files to the owner of the data path. A command that root runs would otherwise
/// leave files that the service's user cannot read. Other users cannot change owners, and need not.
pub fn chown_to_dir_owner(data_path: &Path) {
    let Ok(owner) = std::fs::metadata(data_path) else {
        return;
    };
    let chown = |path: &Path| {
        let found = std::fs::symlink_metadata(path);
        if found.is_ok_and(|found| found.uid() != owner.uid()) {
            // If this fails, the service later reports who owns the file.
            let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
        }
    };
    RECORD_FILES
        .into_iter()
        .chain([LOCK_FILE])
        .for_each(|name| chown(&data_path.join(name)));
    for dir in &OWN_DIRS {
        let names = dir.own_names(data_path).unwrap_or_default();
        if names.is_empty() {
            continue;
        }
        let path = data_path.join(dir.name);
        chown(&path);
        for path in names.iter().map(|name| path.join(name)) {
            chown(&path);
            // sled's `blobs` directory.
            let inner = list_file_names(&path).unwrap_or_default();
            inner.iter().for_each(|name| chown(&path.join(name)));
        }
    }
}

impl OwnDir {
    /// Whether raftlookupd has written files to it.
    pub(super) fn has_own_files(&self, data_path: &Path) -> Result<bool> {
        Ok(!self.own_names(data_path)?.is_empty())
    }

    fn own_names(&self, data_path: &Path) -> Result<Vec<String>> {
        let dir = data_path.join(self.name);
        // A file of this name belongs to another program.
        if !dir.is_dir() {
            return Ok(Vec::new());
        }
        let mut names = list_file_names(&dir)?;
        names.retain(|name| (self.is_own_file)(name));
        Ok(names)
    }

    /// Moves the directory, or only raftlookupd's files if it also has foreign ones.
    pub(super) fn move_to(&self, data_path: &Path, to: &Path) -> Result<()> {
        let from = data_path.join(self.name);
        if !from.is_dir() {
            return Ok(());
        }
        let own = self.own_names(data_path)?;
        // Moves the whole directory if possible: it may be a symlink to another disk.
        if own.len() == list_file_names(&from)?.len() && !to.exists() {
            return rename(&from, to);
        }
        create_private_dir(to)?;
        for name in own {
            rename(&from.join(&name), &to.join(&name))?;
        }
        sync_dir(to)?;
        sync_dir(&from)
    }

    /// Removes the directory, or only raftlookupd's files if it also has foreign ones.
    pub(super) fn remove(&self, data_path: &Path) -> Result<()> {
        let dir = data_path.join(self.name);
        for name in self.own_names(data_path)? {
            let path = dir.join(name);
            let removed = if path.is_dir() && !path.is_symlink() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            };
            removed.map_err(Error::io("remove", &path))?;
        }
        match std::fs::remove_dir(&dir) {
            Err(error) if !is_harmless_rmdir_error(error.kind()) => {
                Err(Error::io("remove", &dir)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Whether `rmdir` failed only because there is no such directory, or because it has foreign files.
fn is_harmless_rmdir_error(error: ErrorKind) -> bool {
    matches!(
        error,
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::DirectoryNotEmpty
    )
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    std::fs::rename(from, to).map_err(Error::io("move", from))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::checkpoint::expendable;
    use crate::data_dir::Store;

    /// Files that nsqd and an operator keep in the same directory, some under names that raftlookupd uses, too.
    const FOREIGN_FILES: [&str; 12] = [
        "nsqd.dat",
        "orders.diskqueue.meta.dat",
        "secret",
        "format.txt",
        "identity.bak",
        "backups/raftlookupd-01234567.backup",
        "log/access.log",
        "log/1.log",
        "snapshots/monday.backup",
        "snapshots/monday.backup.tmp",
        "sled/notes",
        "sled.damaged/notes",
    ];

    fn write_foreign(dir: &Path) {
        for name in FOREIGN_FILES {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
    }

    #[track_caller]
    fn check_foreign(dir: &Path) {
        for name in FOREIGN_FILES {
            let there = fs::read_to_string(dir.join(name));
            assert_eq!(there.unwrap_or_default(), name);
        }
    }

    /// Only root can change the owner of a file.
    #[test]
    fn the_owner_of_the_data_path_gets_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        Store::open(path).unwrap().close().unwrap();
        write_foreign(path);
        let root = fs::metadata(path).unwrap().uid();
        if lchown(path, Some(1234), None).is_err() {
            return;
        }
        chown_to_dir_owner(path);
        let owner = |name: &str| fs::metadata(path.join(name)).unwrap().uid();
        for name in [
            LOCK_FILE,
            FORMAT_FILE,
            "log",
            "log/0000000000000001.log",
            "sled/db",
        ] {
            assert_eq!(owner(name), 1234, "{name}");
        }
        for name in FOREIGN_FILES {
            assert_eq!(owner(name), root, "{name}");
        }
    }

    #[test]
    fn foreign_files_are_not_moved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        write_foreign(path);
        assert_eq!(list_existing(path).unwrap(), Vec::<&str>::new());
        for aside in ["set-aside-1", "set-aside-2"] {
            let store = Store::open(path).unwrap();
            store
                .checkpoint()
                .install(&Default::default(), b"")
                .unwrap();
            store.close().unwrap();
            for record in [IDENTITY_FILE, "peers.tmp"] {
                fs::write(path.join(record), "").unwrap();
            }
            let all = ["identity", "format", "mark", "log", "sled"];
            assert_eq!(list_existing(path).unwrap(), all);
            expendable::set_aside(path).unwrap().unwrap();
            let kept = crate::data_dir::set_aside(path).unwrap();
            assert_eq!(kept, path.join(aside));
            assert_eq!(list_existing(path).unwrap(), Vec::<&str>::new());
            for own in [
                "format",
                "identity",
                "peers.tmp",
                "log/0000000000000001.log",
                "sled.damaged/db",
            ] {
                assert!(kept.join(own).exists(), "{own}");
                assert!(!path.join(own).exists(), "{own}");
            }
            check_foreign(path);
        }
    }

    #[test]
    fn the_record_of_a_rollback_is_set_aside_but_makes_no_data_path_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        fs::write(path.join(ROLLBACK_FILE), "").unwrap();
        assert_eq!(list_existing(path).unwrap(), Vec::<&str>::new());
        Store::open(path).unwrap().close().unwrap();
        let aside = crate::data_dir::set_aside(path).unwrap();
        assert!(aside.join(ROLLBACK_FILE).exists() && !path.join(ROLLBACK_FILE).exists());
    }

    #[test]
    fn every_record_of_the_member_is_set_aside_except_its_paused_topics() {
        for (name, is_moved) in [
            (BOOT_HISTORY_FILE, true),
            (KNOWN_PEERS_FILE, true),
            (UNCOMMITTED_DISCONNECTS_FILE, true),
            (PAUSED_TOPICS_FILE, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(name), "").unwrap();
            assert_eq!(list_existing(dir.path()).unwrap().contains(&name), is_moved);
            let aside = crate::data_dir::set_aside(dir.path()).unwrap();
            assert_eq!(aside.join(name).exists(), is_moved, "{name}");
        }
    }
}
