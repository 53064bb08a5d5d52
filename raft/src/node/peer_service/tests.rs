//! Tests when a follower responds, with a real log on a disk that syncs only when the test lets it.

use std::pin::pin;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use openraft::raft::VoteRequest;
use openraft::{Config, EntryPayload};
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::store::Store;
use tempfile::TempDir;

use super::*;
use crate::consensus::append_calls::ReadSignals;
use crate::consensus::log_store::LogStore;
use crate::consensus::network::Network;
use crate::consensus::state_machine::StateMachine;
use crate::testing::{node, peers, run_in_real_time, speakers};
use crate::types::{Entry, LeaderId, LogId, Vote};

/// Longer than any response takes that does not wait for the disk.
const MOMENT: Duration = Duration::from_millis(100);

/// Member 1 of three, which follows member 2 and has entry 1.
struct Scene {
    raft: Raft,
    durable: DurableIndex,
    contacts: Contacts,
    store: Store,
    _folder: TempDir,
}

impl Scene {
    /// Creates the member. Its log syncs nothing until the sender is dropped.
    async fn new() -> (Scene, Sender<()>) {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let log = LogStore::new(store.log()).unwrap();
        let members = [1, 2, 3].map(|id| (id, node(id))).into();
        log.found(&members).await.unwrap();
        let (release, released) = mpsc::channel();
        stall(&store, released);
        let log = LogStore::new(store.log()).unwrap();
        let state_machine = StateMachine::load(&store, &log).unwrap();
        let network = network(&log);
        let config = Config {
            enable_elect: false,
            enable_tick: false,
            ..Config::default()
        };
        let durable = log.durable_index();
        let raft = Raft::new(1, Arc::new(config), network, log, state_machine).await;
        let scene = Scene {
            raft: raft.unwrap(),
            durable,
            contacts: Contacts::default(),
            store,
            _folder: folder,
        };
        (scene, release)
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendEntriesResponse<MemberId>> {
        super::append(&self.raft, &self.durable, &self.contacts, request).await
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
        peers: peers(|_, request| async move { panic!("{request:?}") }),
        durable: log.durable_index(),
        facts: log.facts(),
        heartbeat_interval: MOMENT,
        speakers: speakers(),
        read_signals: ReadSignals::default(),
        resignation: Arc::default(),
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
        let (scene, disk) = Scene::new().await;
        let mut answer = pin!(scene.append(entries(1, 3)));
        let early = tokio::time::timeout(MOMENT, answer.as_mut()).await;
        assert!(early.is_err(), "answered before the sync: {early:?}");
        assert_eq!(scene.store.log().last_index(), Some(3), "they can be read");
        // A retried request gets no earlier response either.
        let repeated = scene.append(entries(1, 2));
        tokio::time::timeout(MOMENT, repeated).await.unwrap_err();
        drop(disk);
        assert_eq!(answer.await, Ok(AppendEntriesResponse::Success));
    });
}

#[test]
fn a_conflict_is_answered_without_the_disk() {
    run_in_real_time(async {
        let (scene, _disk) = Scene::new().await;
        let conflict = scene.append(entries(7, 8)).await;
        assert_eq!(conflict, Ok(AppendEntriesResponse::Conflict));
    });
}

#[test]
fn entries_that_cannot_be_made_durable_are_refused() {
    run_in_real_time(async {
        let (scene, _disk) = Scene::new().await;
        let failed = std::io::Error::other("broken");
        scene.durable.written(2)(Err(failed));
        let refused = scene.append(entries(1, 2)).await;
        assert_eq!(refused, Err(RemoteError::Refused("broken".into())));
    });
}

#[test]
fn a_vote_is_answered_when_it_is_durable() {
    run_in_real_time(async {
        let (scene, _disk) = Scene::new().await;
        // Votes are written on this runtime's only blocking thread.
        let (release, released) = mpsc::channel::<()>();
        let blocked = tokio::task::spawn_blocking(move || released.recv().unwrap_err());
        let request = VoteRequest::new(Vote::new(5, 3), Some(id(1)));
        let mut answer = pin!(scene.raft.vote(request));
        let early = tokio::time::timeout(MOMENT, answer.as_mut()).await;
        assert!(early.is_err(), "answered before the sync: {early:?}");
        assert_eq!(scene.store.log().vote().unwrap(), None);
        drop(release);
        assert!(answer.await.unwrap().vote_granted);
        let stored = scene.store.log().vote().unwrap().unwrap();
        assert_eq!((stored.term, stored.node_id), (5, 3));
        blocked.await.unwrap();
    });
}
