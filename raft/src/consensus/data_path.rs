//! Opens a data path, if this version can read its log.

use std::path::Path;
use std::sync::Arc;

use raftlookupd_storage::Result;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::decode;
use raftlookupd_storage::wal::{Disk, LogValue, SystemDisk};

use crate::consensus::applied_state::AppliedState;
use crate::types::{Entry, LogId};

/// Opens a data path. A data path whose log this version cannot read is refused, and left unchanged.
pub(crate) fn open(data_path: &Path) -> Result<Store> {
    open_on(data_path, Arc::new(SystemDisk))
}

fn open_on(data_path: &Path, disk: Arc<dyn Disk>) -> Result<Store> {
    Store::open_checked(
        data_path,
        disk,
        AppliedState::decode_purge_point,
        check_decodable,
    )
}

/// Opens a data path for a running member, and converts it if it has an earlier format.
pub(crate) fn open_and_upgrade(data_path: &Path, disk: Arc<dyn Disk>) -> Result<Store> {
    let store = open_on(data_path, disk)?;
    store.upgrade_format(AppliedState::decode_index)?;
    Ok(store)
}

fn check_decodable(value: LogValue<'_>) -> Result<()> {
    match value {
        LogValue::Entry(bytes) => decode::<Entry>("a log entry", bytes).map(drop),
        LogValue::PurgePoint(bytes) => decode::<LogId>("a purge point", bytes).map(drop),
        LogValue::CommitPoint(bytes) => decode::<Option<LogId>>("a commit point", bytes).map(drop),
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::Error;
    use raftlookupd_storage::wal::RaftLog;

    use super::*;
    use crate::consensus::fixtures::temp_store;

    #[test]
    fn a_log_with_a_value_that_cannot_be_decoded_is_refused() {
        let writes: [fn(&RaftLog) -> Result<()>; 3] = [
            |log| log.append(vec![(0, vec![0xff])], drop),
            |log| log.purge(0, &[0xff]),
            |log| log.save_committed(&[0xff]),
        ];
        for write in writes {
            let (dir, store) = temp_store();
            write(&store.log()).unwrap();
            store.close().unwrap();
            let opened = open(dir.path());
            assert!(matches!(opened, Err(Error::UnsupportedLog { .. })));
        }
    }
}
