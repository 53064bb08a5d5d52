//! Runs openraft on a real store, for the tests of snapshots.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft::{Config, EntryPayload, SnapshotPolicy};
use raftlookupd_storage::data_dir::Store;
use tempfile::TempDir;

use super::fixtures::{empty_verifier, fake_peers, node};
use crate::consensus::log_store::LogStore;
use crate::consensus::network::Network;
use crate::consensus::replication::ReadSignals;
use crate::consensus::state_machine::StateMachine;
use crate::types::{Entry, LeaderId, LogId, Raft, Vote};

/// Member 1, which follows member 2. It takes snapshots and purges its log only on request.
pub(crate) struct Follower {
    pub(crate) raft: Raft,
    pub(crate) store: Store,
    dir: TempDir,
}

impl Follower {
    pub(crate) async fn start() -> Follower {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let log = LogStore::new(store.log());
        let members = [1, 2].map(|id| (id, node(id))).into();
        log.bootstrap(&members).await.unwrap();
        let state_machine = StateMachine::load(&store, &log).unwrap();
        let network = Network {
            peers: fake_peers(|_, request| async move { panic!("{request:?}") }),
            durable_index: log.durable_index(),
            read_state: log.read_state(),
            heartbeat_interval: Duration::from_millis(100),
            verifier: empty_verifier(),
            read_signals: ReadSignals::default(),
            step_down: Arc::default(),
        };
        let config = Config {
            enable_tick: false,
            snapshot_policy: SnapshotPolicy::Never,
            ..Config::default()
        };
        let raft = Raft::new(1, Arc::new(config), network, log, state_machine).await;
        let raft = raft.unwrap();
        Follower { raft, store, dir }
    }

    /// Commits the next entry, and waits until it is applied.
    pub(crate) async fn apply_next(&self) -> LogId {
        let previous = self
            .raft
            .metrics()
            .borrow()
            .last_applied
            .unwrap_or_default();
        let log_id = LogId::new(LeaderId::new(1, 2), previous.index + 1);
        let payload = EntryPayload::Blank;
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(1, 2),
            prev_log_id: Some(previous),
            entries: vec![Entry { log_id, payload }],
            leader_commit: Some(log_id),
        };
        self.raft.append_entries(request).await.unwrap();
        let mut metrics = self.raft.metrics();
        let applied = metrics.wait_for(|metrics| metrics.last_applied == Some(log_id));
        applied.await.unwrap();
        log_id
    }

    /// Applies the next entry, and takes a snapshot of it.
    pub(crate) async fn snapshot_next(&self) {
        let log_id = self.apply_next().await;
        self.raft.trigger().snapshot().await.unwrap();
        let mut metrics = self.raft.metrics();
        let taken = metrics.wait_for(|metrics| metrics.snapshot == Some(log_id));
        taken.await.unwrap();
    }

    pub(crate) fn snapshot_path(&self, index: u64) -> PathBuf {
        self.dir
            .path()
            .join(format!("snapshots/{index:016}.snapshot"))
    }

    /// Flips a bit of a snapshot file's checksum.
    pub(crate) fn damage_snapshot(&self, index: u64) {
        let mut bytes = std::fs::read(self.snapshot_path(index)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(self.snapshot_path(index), bytes).unwrap();
    }
}
