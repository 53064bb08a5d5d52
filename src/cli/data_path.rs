//! Finishes a data path that a command has written while its member was stopped.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raftlookupd_raft::storage::own_files;

/// Changes the owner of files that root has created to the service's user, if that user owns the data path. Otherwise
/// the member may run as root, or as a user in the directory's group, as on OpenShift.
pub(crate) fn chown_to_owner(data_path: &Path) {
    let owner = |path: &Path| Some(path.metadata().ok()?.uid());
    // The lock file was created by the member's first start.
    if owner(&data_path.join(own_files::LOCK_FILE)) == owner(data_path) {
        own_files::chown_to_dir_owner(data_path);
    }
}
