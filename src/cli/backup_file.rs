//! Opens a backup for the commands that read one.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use raftlookupd_raft::storage::Error as StorageError;
use raftlookupd_raft::storage::backup::BackupReader;
use raftlookupd_raft::storage::registry::db::RegistrationDb;

use crate::error::CliError;

/// The file name that means standard input or output.
pub(crate) const STDIO_PATH: &str = "-";

/// Opens a file, or standard input, as a backup.
pub(crate) fn open(file: &Path) -> Result<BackupReader<Box<dyn Read>>, CliError> {
    let input: Box<dyn Read> = if file == Path::new(STDIO_PATH) {
        Box::new(std::io::stdin().lock())
    } else {
        Box::new(File::open(file).map_err(|error| open_error(file, error))?)
    };
    BackupReader::open(input, file).map_err(storage_error)
}

pub(crate) fn storage_error(error: StorageError) -> CliError {
    raftlookupd_raft::Error::from(error).into()
}

/// Backups have mode 600, so the service's user cannot read a backup that root has taken.
fn open_error(file: &Path, cause: io::Error) -> CliError {
    let is_denied = cause.kind() == io::ErrorKind::PermissionDenied;
    let mut error = storage_error(StorageError::io("open", file)(cause));
    if is_denied {
        error.reason += ". Run this command as root, or give - as the file and pipe the backup in: \
                         sudo cat FILE | raftlookupd ...";
    }
    error
}

/// Reads the registry in a backup, after checking the whole file.
pub(crate) fn load_registry(file: &Path) -> Result<RegistrationDb, CliError> {
    Ok(open(file)?.load().map_err(storage_error)?.db)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::FailureKind;

    #[test]
    fn a_backup_of_another_user_gets_a_remedy() {
        let error = |kind: io::ErrorKind| open_error(Path::new("a.backup"), kind.into());
        let denied = error(io::ErrorKind::PermissionDenied);
        assert_eq!(denied.kind, FailureKind::Storage);
        assert!(denied.reason.contains("as root"), "{denied}");
        assert!(!error(io::ErrorKind::NotFound).reason.contains("as root"));
    }
}
