//! Provides entries, proposals and a small random generator for several test files.
// Each test file is a crate of its own that uses only a part of this.
#![allow(dead_code, unreachable_pub)]

mod copy;

use std::path::Path;
use std::sync::{Arc, mpsc};

use raftlookupd_storage::Result;
use raftlookupd_storage::checkpoint::CheckpointStore;
use raftlookupd_storage::data_dir::{LoadedRegistry, Store};
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};
use raftlookupd_storage::wal::{RaftLog, SystemDisk};

#[allow(unused_imports)]
pub(crate) use self::copy::copy_dir;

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
    let mut rng = TestRng(index);
    while bytes.len() < length {
        bytes.extend_from_slice(&rng.next().to_be_bytes());
    }
    bytes.truncate(length.max(8));
    (index, bytes)
}

/// xorshift64*: the same seed gives the same numbers.
pub struct TestRng(pub u64);

impl TestRng {
    pub fn next(&mut self) -> u64 {
        let mut x = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        self.0 = x;
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^ (x >> 31)
    }

    pub fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }
}

/// Drives a registry with the batches of one member and one nsqd.
#[derive(Default)]
pub struct RegistryDriver {
    pub db: RegistrationDb,
    pub applied: u64,
}

impl RegistryDriver {
    /// Continues a loaded registry.
    pub fn resume(db: RegistrationDb, applied_state: &[u8]) -> RegistryDriver {
        let applied = u64::from_be_bytes(applied_state.try_into().unwrap());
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
            write(store, &self.db);
        }
    }

    /// Writes everything applied so far to the tables.
    pub fn write(&self, store: &CheckpointStore) {
        write(store, &self.db);
    }

    /// Takes a snapshot file. Batch `n` of the registry belongs to entry `n - 1`.
    pub fn snapshot(&self, store: &Store) {
        self.try_snapshot(store).unwrap();
    }

    pub fn try_snapshot(&self, store: &Store) -> Result<()> {
        let frozen = store
            .checkpoint()
            .freeze(&self.db, &self.applied_state())?
            .expect("nothing else freezes the tables");
        frozen.write_snapshot(&store.snapshots(), self.applied - 1)?;
        Ok(())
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

/// The purge point at any snapshot.
pub const PURGE_POINT: &[u8] = b"point";

/// Loads a registry whose batch `n` belongs to entry `n - 1`.
pub fn load(store: &Store) -> Result<LoadedRegistry> {
    store.load_registry(|applied_state| {
        let applied = u64::from_be_bytes(applied_state.try_into().unwrap());
        Ok(applied.checked_sub(1))
    })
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

fn write(store: &CheckpointStore, db: &RegistrationDb) {
    if let Some(pending) = store.begin_write(db).unwrap() {
        pending.finish().unwrap();
    }
}
