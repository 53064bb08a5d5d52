//! Creates the entries, requests and stores that the tests of this module share.

use openraft::EntryPayload;
use raftlookupd_storage::data_dir::Store;
use tempfile::TempDir;

use super::replication::AppendRequest;
use crate::types::{Entry, LeaderId, LogId, Vote};

/// An entry that member 1 has written in term 1.
pub(super) fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(1, 1), index)
}

pub(super) fn blank_entry(index: u64) -> Entry {
    Entry {
        log_id: log_id(index),
        payload: EntryPayload::Blank,
    }
}

/// A heartbeat of that leader, which announces the entries up to this one as committed.
pub(super) fn heartbeat(committed: u64) -> AppendRequest {
    AppendRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(log_id(committed)),
    }
}

pub(super) fn temp_store() -> (TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    (dir, store)
}
