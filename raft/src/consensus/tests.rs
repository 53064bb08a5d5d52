//! Tests our [assumptions](super) about openraft. It runs on the real store, with peers that agree to everything.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{InstallSnapshotError, RPCError, RaftError};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::RaftLogStorage;
use openraft::{Config, ServerState};
use parking_lot::Mutex;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::event::Proposal;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::wal::RaftLog;
use tempfile::TempDir;
use tokio::io::AsyncSeekExt;
use tokio::time::{sleep, timeout};

use super::applied_state::AppliedState;
use super::durable_index::DurableIndex;
use super::fixtures::temp_store;
use super::log_store::LogStore;
use super::state_machine::StateMachine;
use crate::election::campaign::{ElectionCore, RaftCore};
use crate::tests::fixtures::{node, run_in_real_time};
use crate::types::{LeaderId, LogId, PeerNode, Raft, TypeConfig, Vote};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const VOTE_TIMEOUT: Duration = Duration::from_millis(300);
const LEASE_DURATION: Duration = Duration::from_millis(400);

type RpcResult<T, E = openraft::error::Infallible> =
    Result<T, RPCError<MemberId, PeerNode, RaftError<MemberId, E>>>;

/// What members 2 and 3 have received, and how they respond.
#[derive(Default)]
struct PeerState {
    /// For each vote request: the vote, the term on the candidate's disk at that moment, and the timeout.
    vote_requests: Vec<(Vote, Option<u64>, Duration)>,
    appends: usize,
    /// If set, the peers reject AppendEntries with this vote.
    higher_vote: Option<Vote>,
}

#[derive(Clone)]
struct Peers {
    state: Arc<Mutex<PeerState>>,
    /// The log of member 1.
    wal: RaftLog,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peers;

    async fn new_client(&mut self, _: MemberId, _: &PeerNode) -> Peers {
        self.clone()
    }
}

impl RaftNetwork<TypeConfig> for Peers {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<MemberId>> {
        let mut state = self.state.lock();
        state.appends += 1;
        let rejection = state.higher_vote.map(AppendEntriesResponse::HigherVote);
        Ok(rejection.unwrap_or(AppendEntriesResponse::Success))
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<InstallSnapshotResponse<MemberId>, InstallSnapshotError> {
        panic!("the log is never purged")
    }

    async fn vote(
        &mut self,
        request: VoteRequest<MemberId>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<MemberId>> {
        let stored_term = self.wal.vote().unwrap().map(|vote| vote.term);
        let received = (request.vote, stored_term, option.hard_ttl());
        self.state.lock().vote_requests.push(received);
        Ok(VoteResponse::new(request.vote, None, true))
    }
}

/// Member 1 of three.
struct Fixture {
    raft: Raft,
    peers: Arc<Mutex<PeerState>>,
    store: Store,
    _dir: TempDir,
}

impl Fixture {
    /// Starts the member with this vote on disk, and pauses the clock.
    async fn start(vote: Vote) -> Fixture {
        let (dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        let members = [1, 2, 3].map(|id| (id, node(id))).into();
        log.bootstrap(&members).await.unwrap();
        log.save_vote(&vote).await.unwrap();
        let log = LogStore::new(store.log());
        let state_machine = StateMachine::load(&store, &log).unwrap();
        let config = Config {
            enable_elect: false,
            heartbeat_interval: HEARTBEAT_INTERVAL.as_millis() as u64,
            election_timeout_min: VOTE_TIMEOUT.as_millis() as u64,
            election_timeout_max: LEASE_DURATION.as_millis() as u64,
            ..Config::default()
        };
        let peers = Arc::<Mutex<PeerState>>::default();
        let network = Peers {
            state: peers.clone(),
            wal: store.log(),
        };
        tokio::time::pause();
        let raft = Raft::new(1, Arc::new(config), network, log, state_machine).await;
        Fixture {
            raft: raft.unwrap(),
            peers,
            store,
            _dir: dir,
        }
    }

    /// Starts the member, and waits until it leads term 2 and has applied its first entry.
    async fn start_as_leader() -> Fixture {
        let fixture = Fixture::start(Vote::new(1, 2)).await;
        fixture.raft.trigger().elect().await.unwrap();
        let mut metrics = fixture.raft.metrics();
        let applied = metrics.wait_for(|metrics| metrics.last_applied == Some(log_id(1)));
        applied.await.unwrap();
        sleep(2 * LEASE_DURATION).await;
        fixture
    }

    async fn state(&self) -> (ServerState, Vote) {
        let state = self
            .raft
            .with_raft_state(|state| (state.server_state, *state.vote_ref()));
        state.await.unwrap()
    }

    /// Whether the member votes for a candidate whose log is as long as its own.
    async fn grants(&self, term: u64, candidate: MemberId) -> bool {
        let request = VoteRequest::new(Vote::new(term, candidate), Some(log_id(1)));
        self.raft.vote(request).await.unwrap().vote_granted
    }
}

/// An entry that member 1 writes as the leader.
fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(2, 1), index)
}

#[test]
fn an_election_is_stored_before_it_is_visible_or_announced() {
    run_in_real_time(async {
        let fixture = Fixture::start(Vote::new(4, 2)).await;
        fixture.raft.trigger().elect().await.unwrap();
        let wal = fixture.store.log();
        let stored = fixture.raft.with_raft_state(move |_| wal.vote().unwrap());
        let stored = stored.await.unwrap().unwrap();
        assert_eq!((stored.term, stored.node_id), (5, 1));
        sleep(LEASE_DURATION).await;
        let expected = (Vote::new(5, 1), Some(5), VOTE_TIMEOUT);
        assert_eq!(fixture.peers.lock().vote_requests, [expected; 2]);
    });
}

#[test]
fn an_election_is_visible_but_postponed_while_a_snapshot_is_installed() {
    run_in_real_time(async {
        let leader = Fixture::start_as_leader().await;
        leader.raft.trigger().snapshot().await.unwrap();
        let mut metrics = leader.raft.metrics();
        metrics.wait_for(|it| it.snapshot.is_some()).await.unwrap();
        let mut snapshot = leader.raft.get_snapshot().await.unwrap().unwrap();
        tokio::time::resume();

        let fixture = Fixture::start(Vote::new(1, 2)).await;
        let mut file = fixture.raft.begin_receiving_snapshot().await.unwrap();
        snapshot.snapshot.rewind().await.unwrap();
        tokio::io::copy(&mut snapshot.snapshot, &mut file)
            .await
            .unwrap();
        snapshot.snapshot = file;
        // An installation waits while the tables are frozen.
        let (tables, nothing) = (fixture.store.checkpoint(), AppliedState::default());
        let frozen = tables.freeze(&RegistrationDb::new(), &nothing.encode().unwrap());
        let installation = fixture
            .raft
            .install_full_snapshot(Vote::new_committed(4, 2), snapshot);
        let mut installation = pin!(installation);
        timeout(LEASE_DURATION, &mut installation)
            .await
            .unwrap_err();

        let core = RaftCore {
            own_id: 1,
            raft: fixture.raft.clone(),
            durable_index: DurableIndex::new(0),
        };
        let stored_term = || fixture.store.log().vote().unwrap().unwrap().term;
        core.start_election().await;
        sleep(LEASE_DURATION).await;
        let state = core.election_state().await.unwrap();
        assert!(state.is_installing_snapshot);
        assert_eq!((state.vote, stored_term()), (Vote::new(5, 1), 4));
        assert_eq!(fixture.peers.lock().vote_requests, []);

        drop(frozen);
        installation.await.unwrap();
        sleep(LEASE_DURATION).await;
        assert!(!core.election_state().await.unwrap().is_installing_snapshot);
        assert_eq!(stored_term(), 5);
    });
}

#[test]
fn votes_are_repeatable_and_ordered_by_term_and_node_id() {
    run_in_real_time(async {
        let fixture = Fixture::start(Vote::new(1, 2)).await;
        for (candidate, is_granted) in [(2, true), (2, true), (3, true), (2, false)] {
            assert_eq!(fixture.grants(5, candidate).await, is_granted);
        }
    });
}

#[test]
fn a_follower_denies_votes_until_the_lease_has_expired() {
    run_in_real_time(async {
        let fixture = Fixture::start(Vote::new(1, 2)).await;
        let margin = Duration::from_millis(10);
        for _ in 0..2 {
            let heartbeat = AppendEntriesRequest {
                vote: Vote::new_committed(1, 2),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            fixture.raft.append_entries(heartbeat).await.unwrap();
            sleep(LEASE_DURATION - margin).await;
            assert!(!fixture.grants(5, 3).await);
        }
        sleep(2 * margin).await;
        assert!(fixture.grants(5, 3).await);
    });
}

#[test]
fn an_established_leader_votes_for_a_candidate_with_its_log() {
    run_in_real_time(async {
        let fixture = Fixture::start_as_leader().await;
        assert!(fixture.grants(3, 2).await);
    });
}

#[test]
fn heartbeats_are_sent_every_one_and_a_half_intervals() {
    run_in_real_time(async {
        let fixture = Fixture::start_as_leader().await;
        fixture.peers.lock().appends = 0;
        sleep(30 * HEARTBEAT_INTERVAL).await;
        let per_follower = fixture.peers.lock().appends / 2;
        assert!((19..=21).contains(&per_follower), "{per_follower}");
    });
}

#[test]
fn an_uncommitted_vote_makes_no_leader_at_the_start() {
    run_in_real_time(async {
        let fixture = Fixture::start(Vote::new(4, 1)).await;
        sleep(10 * LEASE_DURATION).await;
        let expected = (ServerState::Follower, Vote::new(4, 1));
        assert_eq!(fixture.state().await, expected);
    });
}

#[test]
fn a_leader_steps_down_for_an_uncommitted_higher_vote() {
    run_in_real_time(async {
        let fixture = Fixture::start_as_leader().await;
        fixture.peers.lock().higher_vote = Some(Vote::new(5, 2));
        sleep(LEASE_DURATION).await;
        let expected = (ServerState::Follower, Vote::new(5, 2));
        assert_eq!(fixture.state().await, expected);
    });
}

#[test]
fn a_committed_write_is_not_acknowledged_before_it_is_applied() {
    run_in_real_time(async {
        let fixture = Fixture::start_as_leader().await;
        // The state machine does not apply an entry that is not durable.
        let hold = fixture.store.log().hold_writes();
        let proposal = Proposal {
            batches: Vec::new(),
            leader_events: Vec::new(),
        };
        let mut response = pin!(fixture.raft.client_write(Arc::new(proposal)));
        timeout(LEASE_DURATION, response.as_mut())
            .await
            .unwrap_err();
        let committed = fixture.raft.with_raft_state(|state| state.committed);
        assert_eq!(committed.await.unwrap(), Some(log_id(2)));
        hold.release();
        assert_eq!(response.await.unwrap().log_id, log_id(2));
    });
}

#[test]
fn only_the_second_entry_of_a_joint_change_waits_for_the_disk() {
    run_in_real_time(async {
        let fixture = Fixture::start_as_leader().await;
        let hold = fixture.store.log().hold_writes();
        // The first call writes the joint configuration. Once that call is dropped, the second writes the next entry.
        for last_index in [2, 3] {
            let change = fixture.raft.change_membership([1, 2], true);
            timeout(LEASE_DURATION, change).await.unwrap_err();
            assert_eq!(fixture.store.log().last_index(), Some(last_index));
        }
        hold.release();
    });
}

#[test]
fn the_stored_vote_is_at_least_each_granted_vote() {
    run_in_real_time(async {
        let fixture = Fixture::start(Vote::new(1, 2)).await;
        let mut highest_granted = (0, 0);
        for term in [2, 4, 3, 5] {
            for candidate in [2, 3, 2] {
                if fixture.grants(term, candidate).await {
                    highest_granted = highest_granted.max((term, candidate));
                }
                let stored = fixture.store.log().vote().unwrap().unwrap();
                assert!((stored.term, stored.node_id) >= highest_granted);
            }
        }
        assert_eq!(highest_granted, (5, 3));
    });
}
