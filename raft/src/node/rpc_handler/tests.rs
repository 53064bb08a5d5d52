//! Tests when a follower responds, with a real log on a disk that syncs only when the test lets it.

use std::pin::pin;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use openraft::raft::VoteRequest;
use openraft::{Config, EntryPayload};
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::encode;
use tempfile::TempDir;

use super::*;
use crate::consensus::log_store::LogStore;
use crate::consensus::network::Network;
use crate::consensus::replication::ReadSignals;
use crate::consensus::state_machine::StateMachine;
use crate::tests::fixtures::{empty_verifier, fake_peers, node, run_in_real_time};
use crate::types::{Entry, LeaderId, LogId, Vote};

/// Longer than any response takes that does not wait for the disk.
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

/// Member 1 of three, which follows member 2 and has entry 1.
struct Fixture {
    raft: Raft,
    durable: DurableIndex,
    contacts: Contacts,
    store: Store,
    _dir: TempDir,
}

impl Fixture {
    /// Creates the member. Its log syncs nothing until the sender is dropped.
    async fn new() -> (Fixture, Sender<()>) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let log = LogStore::new(store.log());
        let members = [1, 2, 3].map(|id| (id, node(id))).into();
        log.bootstrap(&members).await.unwrap();
        let (release, released) = mpsc::channel();
        stall(&store, released);
        let log = LogStore::new(store.log());
        let state_machine = StateMachine::load(&store, &log).unwrap();
        let network = network(&log);
        let config = Config {
            enable_elect: false,
            enable_tick: false,
            ..Config::default()
        };
        let durable = log.durable_index();
        let raft = Raft::new(1, Arc::new(config), network, log, state_machine).await;
        let fixture = Fixture {
            raft: raft.unwrap(),
            durable,
            contacts: Contacts::default(),
            store,
            _dir: dir,
        };
        (fixture, release)
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendEntriesResponse<MemberId>> {
        super::append_durably(&self.raft, &self.durable, &self.contacts, request).await
    }
}

/// Appends entry 1, whose callback blocks the log's sync thread.
fn stall(store: &Store, released: Receiver<()>) {
    let (stalled, is_stalled) = mpsc::channel();
    let bytes = encode("a log entry", &entry(1)).unwrap();
    let stall = move |_| {
        stalled.send(()).unwrap();
        // Returns when the sender is dropped.
        let _ = released.recv();
    };
    store.log().append(vec![(1, bytes)], stall).unwrap();
    is_stalled.recv().unwrap();
}

/// A network that is never used.
fn network(log: &LogStore) -> Network {
    Network {
        peers: fake_peers(|_, request| async move { panic!("{request:?}") }),
        durable_index: log.durable_index(),
        read_state: log.read_state(),
        heartbeat_interval: SHORT_TIMEOUT,
        verifier: empty_verifier(),
        read_signals: ReadSignals::default(),
        step_down: Arc::default(),
    }
}

fn id(index: u64) -> LogId {
    match index {
        0 => LogId::default(),
        _ => LogId::new(LeaderId::new(1, 2), index),
    }
}

fn entry(index: u64) -> Entry {
    Entry {
        log_id: id(index),
        payload: EntryPayload::Blank,
    }
}

/// The leader's request with the entries after `previous`, up to `last`.
fn entries(previous: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 2),
        prev_log_id: Some(id(previous)),
        entries: (previous + 1..=last).map(entry).collect(),
        leader_commit: None,
    }
}

#[test]
fn entries_are_acknowledged_when_they_are_durable() {
    run_in_real_time(async {
        let (fixture, disk) = Fixture::new().await;
        let mut response = pin!(fixture.append(entries(1, 3)));
        let early = tokio::time::timeout(SHORT_TIMEOUT, response.as_mut()).await;
        assert!(early.is_err(), "answered before the sync: {early:?}");
        assert_eq!(
            fixture.store.log().last_index(),
            Some(3),
            "they can be read"
        );
        // A retried request gets no earlier response either.
        let repeated = fixture.append(entries(1, 2));
        tokio::time::timeout(SHORT_TIMEOUT, repeated)
            .await
            .unwrap_err();
        drop(disk);
        assert_eq!(response.await, Ok(AppendEntriesResponse::Success));
    });
}

#[test]
fn a_conflict_is_reported_without_waiting_for_the_disk() {
    run_in_real_time(async {
        let (fixture, _disk) = Fixture::new().await;
        let conflict = fixture.append(entries(7, 8)).await;
        assert_eq!(conflict, Ok(AppendEntriesResponse::Conflict));
    });
}

#[test]
fn entries_that_cannot_be_made_durable_are_refused() {
    run_in_real_time(async {
        let (fixture, _disk) = Fixture::new().await;
        let failed = std::io::Error::other("broken");
        fixture.durable.record_written(2)(Err(failed));
        let refused = fixture.append(entries(1, 2)).await;
        assert_eq!(refused, Err(RemoteError::Rejected("broken".into())));
    });
}

#[test]
fn a_vote_is_granted_when_it_is_durable() {
    run_in_real_time(async {
        let (fixture, _disk) = Fixture::new().await;
        // Votes are written on this runtime's only blocking thread.
        let (release, released) = mpsc::channel::<()>();
        let blocked = tokio::task::spawn_blocking(move || released.recv().unwrap_err());
        let request = VoteRequest::new(Vote::new(5, 3), Some(id(1)));
        let mut response = pin!(fixture.raft.vote(request));
        let early = tokio::time::timeout(SHORT_TIMEOUT, response.as_mut()).await;
        assert!(early.is_err(), "answered before the sync: {early:?}");
        assert_eq!(fixture.store.log().vote().unwrap(), None);
        drop(release);
        assert!(response.await.unwrap().vote_granted);
        let stored = fixture.store.log().vote().unwrap().unwrap();
        assert_eq!((stored.term, stored.node_id), (5, 3));
        blocked.await.unwrap();
    });
}

/// The WAL writes votes and entries separately, so a stored vote does not imply that earlier entries are durable.
#[test]
fn a_new_leader_gets_no_acknowledgement_of_entries_that_are_not_durable() {
    run_in_real_time(async {
        let (fixture, disk) = Fixture::new().await;
        fixture.raft.append_entries(entries(1, 3)).await.unwrap();
        let heartbeat = || AppendEntriesRequest {
            vote: Vote::new_committed(2, 3),
            ..entries(3, 3)
        };
        // Storing the vote must not be what delays the response.
        fixture.raft.append_entries(heartbeat()).await.unwrap();
        let mut response = pin!(fixture.append(heartbeat()));
        let early = tokio::time::timeout(SHORT_TIMEOUT, response.as_mut()).await;
        assert!(early.is_err(), "answered before the sync: {early:?}");
        drop(disk);
        assert_eq!(response.await, Ok(AppendEntriesResponse::Success));
    });
}
