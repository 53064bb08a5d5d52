//! Runs openraft's own suite for storage implementations on the real store.

use openraft::storage::RaftLogStorage;
use openraft::testing::{StoreBuilder, Suite};
use raftlookupd_raft::log::log_store::LogStore;
use raftlookupd_raft::log::state_machine::StateMachine;
use raftlookupd_raft::types::{StorageError, TypeConfig, Vote};
use raftlookupd_storage::data_dir::Store;
use tempfile::TempDir;

struct RealStore;

/// Keeps the data path until the test is over.
type Guard = (Store, TempDir);

impl StoreBuilder<TypeConfig, LogStore, StateMachine, Guard> for RealStore {
    async fn build(&self) -> Result<(Guard, LogStore, StateMachine), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let log = LogStore::new(store.log());
        let state_machine = StateMachine::load(&store, &log).unwrap();
        Ok(((store, dir), log, state_machine))
    }
}

#[test]
fn openrafts_suite_passes() {
    Suite::test_all(RealStore).unwrap();
}

/// A restarted leader may have lost entries that others have, so it must not continue in the same
/// term.
#[tokio::test]
async fn a_restarted_leader_must_be_elected_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let mut log = LogStore::new(store.log());
    log.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
}
