//! Provides entries, proposals and damaged files for several test files.
// Each test file is a crate of its own that uses only a part of this.
#![allow(dead_code, unreachable_pub)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use raftlookupd_storage::checkpoint::CheckpointStore;
use raftlookupd_storage::data_dir::{LoadedRegistry, Store};
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};
use raftlookupd_storage::wal::{RaftLog, StoredVote, SystemDisk};
use raftlookupd_storage::{Error, Result};
use raftlookupd_test_kit::random::Random;
use tempfile::TempDir;

#[allow(unused_imports)]
pub(crate) use raftlookupd_test_kit::copy::copy_dir;

/// How often a randomized test repeats: `default` times, unless this environment variable asks for a longer search.
pub fn repetitions(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |count| count.parse().unwrap())
}

pub fn open(path: &Path) -> (Store, RaftLog) {
    let store = Store::open(path).unwrap();
    let log = store.log();
    (store, log)
}

pub fn reopen(store: Store, log: RaftLog) -> (Store, RaftLog) {
    let path = store.data_path().to_path_buf();
    store.close().unwrap();
    drop(log);
    open(&path)
}

/// Checks that a store is refused as damaged, in one line. Tries twice, because a failed attempt must not repair it.
#[track_caller]
pub fn assert_refused(path: &Path, reason: &str) {
    for _ in 0..2 {
        let error = Store::open(path).err().expect("it was opened");
        assert!(matches!(error, Error::Corrupt { .. }), "{error:?}");
        let text = error.to_string();
        assert!(text.contains(reason) && !text.contains('\n'), "{text}");
    }
}

/// A name, and what is done to a directory.
pub type Case<'a> = (&'a str, &'a dyn Fn(&Path));

/// Copies a directory, and changes the copy.
pub fn changed_copy(original: &Path, change: impl FnOnce(&Path)) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(original, copy.path());
    change(copy.path());
    copy
}

pub fn segment_path(data_path: &Path, number: u64) -> PathBuf {
    data_path.join(format!("log/{number:016}.log"))
}

pub fn modify_file(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut data = fs::read(path).unwrap();
    change(&mut data);
    fs::write(path, data).unwrap();
}

/// Removes a file, or a directory with its contents.
pub fn remove(path: &Path) {
    let removed = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
    removed.unwrap();
}

pub fn vote(term: u64) -> StoredVote {
    StoredVote {
        term,
        node_id: 2,
        committed: true,
    }
}

/// The indexes of all entries, each of which must be an intact [`entry`].
pub fn indexes(log: &RaftLog) -> Vec<u64> {
    let found = log.read(0, u64::MAX, usize::MAX).unwrap();
    for (index, bytes) in &found {
        assert_eq!(*bytes, entry(*index, bytes.len()).1);
    }
    found.into_iter().map(|(index, _)| index).collect()
}

/// Appends, and waits until the entries are durable.
pub fn append(log: &RaftLog, entries: Vec<(u64, Vec<u8>)>) {
    let (sender, receiver) = mpsc::channel();
    log.append(entries, move |result| sender.send(result).unwrap())
        .unwrap();
    receiver.recv().unwrap().unwrap();
}

/// Waits until all earlier changes of the log are written.
pub fn flush(log: &RaftLog) {
    append(log, Vec::new());
}

/// An entry that differs from all others.
pub fn entry(index: u64, length: usize) -> (u64, Vec<u8>) {
    let mut bytes = index.to_be_bytes().to_vec();
    let mut rng = Random(index);
    while bytes.len() < length.min(MAX_RANDOM_BYTES) {
        bytes.extend_from_slice(&rng.next_u64().to_be_bytes());
    }
    // The period is prime, so that no two nearby blocks of a file are equal.
    let filler = Vec::from_iter(1..=251);
    bytes.extend_from_slice(
        &filler.repeat(length.saturating_sub(bytes.len()).div_ceil(filler.len())),
    );
    bytes.truncate(length.max(8));
    (index, bytes)
}

/// Drives a registry with the batches of one member and one nsqd.
#[derive(Default)]
pub struct RegistryDriver {
    pub db: RegistrationDb,
    pub applied: u64,
}

impl RegistryDriver {
    /// Continues a loaded registry.
    pub fn resume(db: RegistrationDb, applied_state: Option<Vec<u8>>) -> RegistryDriver {
        let applied = applied_state.as_deref().map_or(0, number);
        RegistryDriver { db, applied }
    }

    /// Applies events as the next batch, in memory and on disk. The applied state is the batch's number.
    pub fn apply(&mut self, store: &CheckpointStore, events: Vec<Event>) {
        self.applied += 1;
        let proposal = Proposal {
            batches: vec![MemberBatch {
                member: 1,
                incarnation: 1,
                sequence: self.applied,
                at: 0,
                events,
            }],
            ..Proposal::default()
        };
        let applied = self.db.apply(&proposal).unwrap();
        if store.record_changes(&self.db, applied.changes, &self.applied_state()) {
            self.write(store);
        }
    }

    /// Writes everything applied so far to the tables.
    pub fn write(&self, store: &CheckpointStore) {
        if let Some(pending) = store.begin_write(&self.db).unwrap() {
            pending.finish().unwrap();
        }
    }

    /// Takes a snapshot file. Batch `n` of the registry belongs to entry `n - 1`.
    pub fn snapshot(&self, store: &Store) {
        self.snapshot_at(store, self.applied - 1);
    }

    pub fn snapshot_at(&self, store: &Store, index: u64) {
        let frozen = store.checkpoint().freeze(&self.db, &self.applied_state());
        let frozen = frozen.unwrap().expect("nothing else freezes the tables");
        frozen.write_snapshot(&store.snapshots(), index).unwrap();
    }

    pub fn applied_state(&self) -> [u8; 8] {
        self.applied.to_be_bytes()
    }
}

/// Opens a store, and repairs its log if a snapshot covers the damage.
pub fn open_with_repair(path: &Path) -> Result<Store> {
    let purge_point = |_: &[u8]| Ok(Some(PURGE_POINT.to_vec()));
    Store::open_checked(path, Arc::new(SystemDisk), purge_point, |_| Ok(()))
}

/// Only the beginning of a large entry is random. The rest just fills segments, and is quick to generate and to search.
const MAX_RANDOM_BYTES: usize = 16 << 10;

/// The purge point at any snapshot.
pub const PURGE_POINT: &[u8] = b"point";

/// Loads a registry whose batch `n` belongs to entry `n - 1`.
pub fn load(store: &Store) -> Result<LoadedRegistry> {
    store.load_registry(|applied_state| Ok(number(applied_state).checked_sub(1)))
}

/// Decodes an applied state or a commit point.
pub fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap())
}

/// The only nsqd.
fn producer() -> ProducerId {
    ProducerId {
        broadcast_address: "nsqd-1".into(),
        tcp_port: 4150,
    }
}

pub fn attach() -> Event {
    Event::Attach {
        producer: producer(),
        remote_address: "10.0.0.1:50000".into(),
        info: PeerInfo::default(),
        at: 1,
    }
}

pub fn claim(topic: &str, channel: Option<&str>) -> Event {
    Event::Claim {
        producer: producer(),
        topic: topic.into(),
        channel: channel.map(Into::into),
    }
}

pub fn release(topic: &str) -> Event {
    Event::Release {
        producer: producer(),
        topic: topic.into(),
        channel: None,
    }
}
