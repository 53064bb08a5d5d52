//! Stores the records with which peers have shown that this member was rolled back, so that the member still waits
//! after a restart, when those peers may be down.
//!
//! Only the responses of peers that the member has dialled are stored. Any process can call, so a clone of the cluster
//! could otherwise stop the original for good.

use std::path::Path;

use raftlookupd_storage::Result;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::own_files::ROLLBACK_FILE;
use raftlookupd_storage::record_file::RecordFile;
use serde::{Deserialize, Serialize};

use crate::peer::identity::rollback::WitnessRecords;

/// Names the contents in error messages.
const DESCRIPTION: &str = "the records of a rollback";

/// The contents of the file. It can outlive the data that it is about, because release 0.16.1 does not set it aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRollback {
    pub(crate) cluster: u128,
    pub(crate) instance: u128,
    pub(crate) records: WitnessRecords,
}

impl StoredRollback {
    /// Whether the records are about the data of this instance in this cluster.
    pub(crate) fn is_about(&self, cluster: Option<u128>, instance: u128) -> bool {
        (Some(self.cluster), self.instance) == (cluster, instance)
    }
}

fn file(data_path: &Path) -> RecordFile {
    RecordFile::new(data_path.join(ROLLBACK_FILE))
}

/// Reads the file; `None` if there is none.
pub(crate) fn load(data_path: &Path) -> Result<Option<StoredRollback>> {
    let bytes = file(data_path).load()?;
    bytes.map(|bytes| decode(DESCRIPTION, &bytes)).transpose()
}

/// Replaces the file, durably. After an error, it has either the old or the new contents.
pub(crate) fn save(data_path: &Path, rollback: &StoredRollback) -> Result<()> {
    file(data_path).save(&encode(DESCRIPTION, rollback)?)
}

/// Removes the file durably, if there is one. The caller must hold the lock of the data path.
pub(crate) fn remove(data_path: &Path) -> Result<()> {
    file(data_path).remove()
}
