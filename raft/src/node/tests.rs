//! Tests that a member applies the safety rules to the requests of its peers. The member is built as at a real start, but
//! it has no network, and does not campaign or monitor its peers.

mod refusals;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, VoteRequest};
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, Membership};
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;
use tempfile::{TempDir, tempdir};
use tokio::runtime::Handle;

use super::Node;
use super::rpc_handler::RpcHandler;
use super::startup::OpenedMember;
use super::startup::rollback::{PeerEvidence, relearn_from};
use crate::cluster_state::identity::{self, OwnMembership, record_boot};
use crate::config::{BootstrapMode, MemberConfig};
use crate::consensus::applied_state::AppliedState;
use crate::environment::Environment;
use crate::health::Alarm;
use crate::owner::SharedOwner;
use crate::peer::connection::ConnectFuture;
use crate::peer::identity::boot_history::AckWatermark;
use crate::peer::identity::handshake::RemoteCaller;
use crate::peer::message::{
    ConfirmLeaderRequest, EarlyVoteRequest, HoldVoteRequest, LogInfo, PromoteRequest,
    ReadIndexRequest, RemoteError, Request, Response,
};
use crate::peer::server::{RpcService, Server};
use crate::tasks::Tasks;
use crate::tests::fixtures::{
    covers_watermark, first_batch, load_verifier, node, proposal_of, run_in_real_time,
    verify_new_process,
};
use crate::types::{Entry, LeaderId, LogId, SnapshotMeta, TypeConfig, Vote};

/// Member 1, whose log has only the initial membership.
struct Member {
    node: Arc<Node>,
    server: Arc<Server<RpcHandler>>,
    _tasks: Tasks,
    store: Store,
    dir: TempDir,
}

pub(super) fn config(dir: &TempDir) -> MemberConfig {
    MemberConfig {
        name: "m1".into(),
        data_path: dir.path().join("data"),
        peer_listener: None,
        peer_broadcast_address: String::new(),
        tcp_address: String::new(),
        security: Default::default(),
        bootstrap_mode: BootstrapMode::SingleMember,
        max_peer_connections: 16,
        peer_allow: None,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_millis(250)..Duration::from_millis(400),
        read_lease: false,
        member_timeout: Duration::from_secs(300),
        wall_clock: || 1_700_000_000_000,
        snapshot_count: 5_000,
        min_free_bytes: Some(0),
        max_memory_bytes: Some(0),
        scrub_interval: Duration::ZERO,
        registration_retention: Duration::ZERO,
        common_settings: Vec::new(),
        startup: Default::default(),
        unusable_files: Default::default(),
    }
}

async fn open(config: MemberConfig) -> OpenedMember {
    let unreachable = |_, _| -> ConnectFuture { Box::pin(std::future::pending()) };
    let environment = Environment {
        dialer: Arc::new(unreachable),
        ..Environment::system(None).unwrap()
    };
    OpenedMember::open(&environment, Arc::new(config))
        .await
        .unwrap()
}

impl Member {
    async fn start() -> Member {
        Member::start_in(tempdir().unwrap(), 3).await
    }

    async fn start_in(dir: TempDir, voters: u64) -> Member {
        Member::start_with(config(&dir), dir, voters).await
    }

    async fn start_with(config: MemberConfig, dir: TempDir, voters: u64) -> Member {
        let opened = open(config).await;
        let own = OwnMembership {
            cluster: 7,
            id: 1,
            initial_members: Some((1..=voters).map(|id| (id, node(id))).collect()),
        };
        opened
            .local_identity
            .set_cluster_node_id(own.cluster_node_id());
        let (server, runtime) = (opened.server.clone(), Handle::current());
        let loaded = opened.load(own, SharedOwner::default(), &runtime).await;
        let (node, store, tasks) = loaded.unwrap();
        Member {
            node,
            server,
            _tasks: tasks,
            store,
            dir,
        }
    }

    /// Starts a member that has applied entry 1 of member 2, which leads term 1.
    async fn start_as_follower() -> Member {
        let member = Member::start().await;
        verify_new_process(&member.node.verifier, 2).await;
        assert!(!member.rejects(2, commit_first_entry(1, 2)).await);
        assert!(member.node.state.wait_applied(1).await);
        member
    }

    /// Stores the entries from 1 to `last` of a leader, without committing them.
    async fn append_tail(&self, term: u64, leader: MemberId, last: u64) {
        let blank = |index| Entry {
            log_id: log_id(term, leader, index),
            payload: EntryPayload::Blank,
        };
        let request = AppendEntriesRequest {
            entries: (1..=last).map(blank).collect(),
            ..first_entry(term, leader, EntryPayload::Blank)
        };
        assert!(!self.rejects(leader, Request::AppendEntries(request)).await);
    }

    /// Stops the member, and opens what it has left on disk.
    async fn stop(self) -> (Store, TempDir) {
        self.node.stop(&Some(self.store).into()).await;
        drop((self.node, self.server, self._tasks));
        (Store::open(&config(&self.dir).data_path).unwrap(), self.dir)
    }

    async fn handle(&self, from: MemberId, request: Request) -> Response {
        self.server.service().handle(caller(from, 0), request).await
    }

    async fn rejects(&self, from: MemberId, request: Request) -> bool {
        let response = self.handle(from, request).await;
        matches!(response, Response::Error(RemoteError::Rejected(_)))
    }

    /// Whether member 2 gets the early vote, and the vote, if its log ends at this index.
    async fn grants(&self, term: u64, index: u64) -> [bool; 2] {
        let request = VoteRequest::new(Vote::new(term, 2), Some(log_id(1, 2, index)));
        let early = Request::EarlyVote(EarlyVoteRequest(request.clone()));
        [
            self.handle(2, early).await,
            self.handle(2, Request::Vote(request)).await,
        ]
        .map(|response| match response {
            Response::EarlyVote(response) | Response::Vote(Ok(response)) => response.vote_granted,
            _ => false,
        })
    }

    /// Whether the member confirms member 2 as the leader of a term, without and with a lease.
    async fn confirms(&self, term: u64) -> [bool; 2] {
        let leader = LeaderId::new(term, 2);
        let confirm = Request::ConfirmLeader(ConfirmLeaderRequest { leader });
        let hold = Request::HoldVote(HoldVoteRequest { leader });
        [
            matches!(self.handle(2, confirm).await, Response::ConfirmLeader(true)),
            matches!(self.handle(2, hold).await, Response::HoldVote(true)),
        ]
    }

    /// Asserts that the member has this watermark itself, and has recorded it of member 2.
    fn assert_watermarks(&self, term: u64, next_index: u64) {
        let watermark = AckWatermark::new(LeaderId::new(term, 2), next_index);
        assert!(covers_watermark(&self.node.local_identity, watermark));
        let record = self.node.verifier.peer_record(2).unwrap();
        assert_eq!(record.watermark, watermark);
    }
}

/// The test's own timeout ends the wait.
async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn caller(id: MemberId, boot_id: u64) -> RemoteCaller {
    RemoteCaller::Member {
        id,
        name: node(id).name.into(),
        boot_id,
        is_known: true,
    }
}

fn log_id(term: u64, leader: MemberId, index: u64) -> LogId {
    LogId::new(LeaderId::new(term, leader), index)
}

/// A leader's request with the entry after the initial membership.
fn first_entry(
    term: u64,
    leader: MemberId,
    payload: EntryPayload<TypeConfig>,
) -> AppendEntriesRequest<TypeConfig> {
    let log_id = log_id(term, leader, 1);
    AppendEntriesRequest {
        vote: Vote::new_committed(term, leader),
        prev_log_id: Some(LogId::default()),
        entries: vec![Entry { log_id, payload }],
        leader_commit: None,
    }
}

fn commit_first_entry(term: u64, leader: MemberId) -> Request {
    Request::AppendEntries(AppendEntriesRequest {
        leader_commit: Some(log_id(term, leader, 1)),
        ..first_entry(term, leader, EntryPayload::Blank)
    })
}

/// The first chunk of a snapshot that ends with an entry of its sender.
fn snapshot_chunk(term: u64, leader: MemberId, index: u64) -> Request {
    Request::InstallSnapshot(InstallSnapshotRequest {
        vote: Vote::new_committed(term, leader),
        meta: SnapshotMeta {
            last_log_id: Some(log_id(term, leader, index)),
            ..SnapshotMeta::default()
        },
        offset: 0,
        data: vec![0],
        done: false,
    })
}

#[test]
fn a_restored_member_votes_only_in_a_new_term_and_for_the_newest_log() {
    run_in_real_time(async {
        let dir = tempdir().unwrap();
        let log = LogInfo {
            term: 4,
            last_log_id: Some(log_id(1, 2, 9)),
            voters: Vec::new(),
        };
        let evidence = [(3, PeerEvidence { record: None, log })].into();
        relearn_from(open(config(&dir)).await, evidence, "m3")
            .await
            .unwrap();
        let member = Member::start_in(dir, 3).await;
        assert_eq!(member.grants(4, 9).await, [false; 2]);
        assert_eq!(member.grants(6, 8).await, [false; 2]);
        assert_eq!(member.grants(6, 9).await, [true; 2]);
    });
}

#[test]
fn a_member_that_collects_early_votes_denies_lower_candidates() {
    run_in_real_time(async {
        let member = Member::start().await;
        *member.node.elections.early_vote_round.lock() = Some(LeaderId::new(5, 1));
        assert_eq!(member.grants(4, 9).await, [false; 2]);
        assert_eq!(member.grants(5, 9).await, [true; 2]);
    });
}

#[test]
fn a_voter_raises_both_watermarks() {
    run_in_real_time(async {
        let member = Member::start().await;
        verify_new_process(&member.node.verifier, 2).await;
        assert_eq!(member.grants(5, 9).await, [true; 2]);
        member.assert_watermarks(5, 0);
    });
}

#[test]
fn a_follower_raises_both_watermarks() {
    run_in_real_time(async {
        Member::start_as_follower().await.assert_watermarks(1, 2);
    });
}

#[test]
fn the_watermark_of_a_boot_includes_a_snapshot_that_is_ahead_of_the_log() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let tables = store.checkpoint();
    let frozen = tables.freeze(&RegistrationDb::new(), b"mark").unwrap();
    frozen
        .unwrap()
        .write_snapshot(&store.snapshots(), 100)
        .unwrap();
    let history = record_boot(&store, 1).unwrap();
    assert_eq!(history.initial_watermark().next_index, 101);
}

#[test]
fn a_request_with_the_vote_of_another_member_is_rejected() {
    run_in_real_time(async {
        let member = Member::start().await;
        let vote = VoteRequest::new(Vote::new(1, 2), None);
        for request in [
            Request::Vote(vote.clone()),
            Request::EarlyVote(EarlyVoteRequest(vote)),
            commit_first_entry(1, 2),
            snapshot_chunk(1, 2, 9),
        ] {
            let description = format!("{request:?}");
            assert!(member.rejects(3, request).await, "{description}");
        }
    });
}

#[test]
fn a_committed_entry_of_another_history_marks_the_registry_as_diverged() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        assert!(member.rejects(3, commit_first_entry(2, 3)).await);
        assert!(member.node.state.is_diverged());
        assert!(member.rejects(3, snapshot_chunk(2, 3, 9)).await);
    });
}

#[test]
fn a_former_member_with_another_history_is_reported_by_its_name() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        assert!(member.rejects(9, commit_first_entry(2, 9)).await);
        let peer = "m9 (id 9, which is not a current member)";
        let alarm = Alarm::StateDiffers(vec![peer.into()]);
        assert_eq!(member.node.reports.own_alarms(), [alarm]);
    });
}

#[test]
fn a_snapshot_that_contradicts_an_applied_entry_is_rejected() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        assert!(member.rejects(3, snapshot_chunk(2, 3, 1)).await);
        assert!(!member.rejects(3, snapshot_chunk(2, 3, 9)).await);
    });
}

/// The member does not know that entries 1 and 2 are committed, and must not be without them before the snapshot is durable.
#[test]
fn a_snapshot_truncates_only_the_entries_that_conflict() {
    run_in_real_time(async {
        // The snapshot's last entry, and the last index that is left of the entries 1 to 5.
        for (end, left) in [(log_id(2, 3, 3), 2), (log_id(1, 2, 3), 5)] {
            let member = Member::start().await;
            member.append_tail(1, 2, 5).await;
            let chunk = InstallSnapshotRequest {
                vote: Vote::new_committed(2, 3),
                meta: SnapshotMeta {
                    last_log_id: Some(end),
                    ..SnapshotMeta::default()
                },
                offset: 0,
                data: vec![0],
                done: true,
            };
            // This is no snapshot, so its installation fails, as in a crash. The purge is then never written.
            member.handle(3, Request::InstallSnapshot(chunk)).await;
            let (store, _dir) = member.stop().await;
            assert_eq!(store.log().last_index(), Some(left), "{end}");
        }
    });
}

/// The member has crashed between a snapshot and its purge. Its tail is of an earlier or a later leader than the snapshot.
#[test]
fn a_start_discards_a_log_that_ends_before_the_snapshot() {
    run_in_real_time(async {
        let end = log_id(2, 3, 9);
        for term in [1, 3] {
            let member = Member::start().await;
            member.append_tail(term, 2, 5).await;
            let (store, dir) = member.stop().await;
            let applied_state = AppliedState {
                last_applied: Some(end),
                ..AppliedState::default()
            };
            let tables = store.checkpoint();
            let frozen = tables.freeze(&RegistrationDb::new(), &applied_state.encode().unwrap());
            let frozen = frozen.unwrap().unwrap();
            frozen.write_snapshot(&store.snapshots(), 9).unwrap();
            drop(tables);
            store.close().unwrap();

            let member = Member::start_in(dir, 3).await;
            let log = &member.node.log_store;
            assert_eq!(log.last_readable_log_id(), Some(end), "term {term}");
            assert!(log.log_ids(0..9).is_empty(), "term {term}");
        }
    });
}

/// Otherwise, a member that has restarted would stop waiting for the snapshot, and report that it is ready.
#[test]
fn a_chunk_counts_as_progress_unless_its_leader_was_replaced() {
    run_in_real_time(async {
        let member = Member::start().await;
        let last_progress = || member.node.config.startup.last_progress();
        let before = last_progress();
        member.handle(2, snapshot_chunk(1, 2, 9)).await;
        assert!(last_progress() > before);

        member.handle(3, commit_first_entry(2, 3)).await;
        let before = last_progress();
        member.handle(2, snapshot_chunk(1, 2, 9)).await;
        assert_eq!(last_progress(), before);
    });
}

#[test]
fn a_transfer_starts_again_after_a_chunk_that_could_not_be_written() {
    run_in_real_time(async {
        let member = Member::start().await;
        member.handle(3, commit_first_entry(2, 3)).await;
        let rejects = async |term, leader, offset| {
            let Request::InstallSnapshot(chunk) = snapshot_chunk(term, leader, 9) else {
                unreachable!()
            };
            let request = Request::InstallSnapshot(InstallSnapshotRequest { offset, ..chunk });
            member.rejects(leader, request).await
        };
        assert!(!rejects(2, 3, 0).await);
        assert!(!rejects(2, 3, 1).await);
        // No file can be written at this offset.
        assert!(rejects(2, 3, u64::MAX).await);
        assert!(rejects(2, 3, 2).await);

        // A former leader only gets the current vote in response, so the hole remains.
        assert!(!rejects(1, 2, 0).await);
        assert!(rejects(2, 3, 2).await);

        assert!(!rejects(2, 3, 0).await);
        assert!(!rejects(2, 3, 1).await);
    });
}

#[test]
fn only_the_current_leader_with_the_same_registry_is_confirmed() {
    run_in_real_time(async {
        let member = Member::start().await;
        assert!(!member.rejects(2, commit_first_entry(2, 2)).await);
        assert_eq!(member.confirms(1).await, [false; 2]);
        assert_eq!(member.confirms(2).await, [true; 2]);
        member.node.reports.comparisons.record_fork(2, "m2", false);
        assert_eq!(member.confirms(2).await, [false; 2]);
    });
}

#[test]
fn a_leader_provides_no_read_index_before_its_registry_has_matched() {
    run_in_real_time(async {
        let member = Member::start_in(tempdir().unwrap(), 1).await;
        member.node.raft.trigger().elect().await.unwrap();
        assert!(member.node.state.wait_applied(1).await);
        let leader = LeaderId::new(1, 1);
        let request = || Request::ReadIndex(ReadIndexRequest { leader });
        let response = member.handle(2, request()).await;
        assert!(matches!(response, Response::ReadIndex(None)));
        member.node.barrier.record_registry_match();
        let response = member.handle(2, request()).await;
        assert!(matches!(response, Response::ReadIndex(Some(_))));
    });
}

#[test]
fn reads_know_of_a_membership_entry_until_it_is_replaced() {
    run_in_real_time(async {
        let member = Member::start().await;
        let read_state = member.node.log_store.read_state();
        let membership = Membership::new(
            vec![[1, 2, 3].into()],
            BTreeMap::from([1, 2, 3, 4].map(|id: MemberId| (id, node(id)))),
        );
        let request = first_entry(1, 2, EntryPayload::Membership(membership));
        assert!(!member.rejects(2, Request::AppendEntries(request)).await);
        assert_eq!(read_state.membership_index(), 1);
        assert!(!member.rejects(3, commit_first_entry(2, 3)).await);
        assert_eq!(read_state.membership_index(), 0);
    });
}

#[test]
fn a_process_is_no_longer_served_once_its_successor_is_verified() {
    run_in_real_time(async {
        let member = Member::start().await;
        let old = verify_new_process(&member.node.verifier, 2).await;
        let new = verify_new_process(&member.node.verifier, 2).await;
        let service = member.server.service();
        assert!(!service.is_still_verified(caller(2, old)));
        assert!(service.is_still_verified(caller(2, new)));
    });
}

#[test]
fn the_log_of_a_member_is_not_purged_without_a_snapshot() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        let mut log = member.node.log_store.clone();
        log.purge(log_id(1, 2, 1)).await.unwrap();
        wait_until(|| member.node.wal.write_failure().is_some()).await;
    });
}

#[test]
fn a_skipped_snapshot_is_acknowledged_when_its_entries_are_durable() {
    run_in_real_time(async {
        let member = Member::start().await;
        assert!(!member.rejects(2, snapshot_chunk(1, 2, 1)).await);
        let (Request::AppendEntries(entry), Request::InstallSnapshot(mut chunk)) =
            (commit_first_entry(1, 2), snapshot_chunk(1, 2, 1))
        else {
            unreachable!()
        };
        let hold = member.node.wal.hold_writes();
        member.node.raft.append_entries(entry).await.unwrap();
        (chunk.offset, chunk.done) = (1, true);
        let mut response = pin!(member.handle(2, Request::InstallSnapshot(chunk)));
        let early = tokio::time::timeout(Duration::from_millis(200), response.as_mut()).await;
        assert!(early.is_err(), "answered before the sync: {early:?}");
        hold.release();
        assert!(matches!(response.await, Response::InstallSnapshot(_)));
    });
}

#[test]
fn a_leader_changes_no_membership_before_its_first_commit() {
    run_in_real_time(async {
        let member = Member::start_in(tempdir().unwrap(), 1).await;
        let node = &member.node;
        let hold = node.wal.hold_writes();
        node.raft.trigger().elect().await.unwrap();
        wait_until(|| node.view.is_leader()).await;
        let report_move = || {
            let address = "moved".into();
            node.membership.promote(PromoteRequest { id: 1, address })
        };
        assert_eq!(report_move().await, Err(RemoteError::NotLeader));
        assert_eq!(node.view.membership_index(), 0);
        hold.release();
        assert!(node.state.wait_applied(1).await);
        assert_eq!(report_move().await, Ok(()));
    });
}

#[test]
fn a_member_that_has_voted_for_another_does_not_lead_whatever_its_view_shows() {
    run_in_real_time(async {
        let member = Member::start_in(tempdir().unwrap(), 1).await;
        let node = &member.node;
        node.raft.trigger().elect().await.unwrap();
        wait_until(|| node.leadership_transfer.is_leader()).await;
        let vote = Vote::new_committed(2, 2);
        node.log_store.read_state().set_vote(Some(vote));
        assert!(node.view.is_leader() && !node.leadership_transfer.is_leader());
    });
}

#[test]
fn a_member_that_has_lost_its_log_and_its_votes_does_not_start() {
    run_in_real_time(async {
        let (old, new) = (tempdir().unwrap(), tempdir().unwrap());
        let _original = open(config(&old)).await;
        let file = |dir| config(dir).data_path.join(identity::FILE_NAME);
        std::fs::create_dir(config(&new).data_path).unwrap();
        std::fs::copy(file(&old), file(&new)).unwrap();
        let environment = Environment::system(None).unwrap();
        let opened = OpenedMember::open(&environment, Arc::new(config(&new))).await;
        let error = opened.err().unwrap().to_string();
        assert!(error.contains("neither its log nor its votes"), "{error}");
    });
}

#[test]
fn openraft_gets_the_capped_heartbeat_interval() {
    let (dir, millis) = (TempDir::new().unwrap(), Duration::from_millis);
    for (configured, lease, expected) in [(100, 1_000, 100), (5_000, 60_000, 500), (400, 900, 300)]
    {
        let config = MemberConfig {
            heartbeat_interval: millis(configured),
            election_timeout: millis(lease / 2)..millis(lease),
            ..config(&dir)
        };
        let openraft = config.openraft_config().unwrap();
        assert_eq!(openraft.heartbeat_interval, expected);
        assert_eq!(openraft.election_timeout_max, lease);
    }
}

#[test]
fn the_record_of_a_peer_has_its_incarnation_in_the_registry() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        let mut batch = first_batch(4, Vec::new());
        batch.member = 2;
        member
            .node
            .state
            .write(|db| db.apply(&proposal_of(batch)))
            .unwrap();
        assert_eq!(member.node.verifier.peer_record(2).unwrap().incarnation, 4);
    });
}

#[test]
fn a_member_that_stops_stores_the_watermarks_of_its_peers() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        let (config, record) = (config(&member.dir), member.node.verifier.peer_record(2));
        member.node.stop(&Some(member.store).into()).await;
        let stored = load_verifier(1, &config.data_path);
        assert_eq!(stored.peer_record(2), record);
    });
}

#[test]
fn a_member_of_a_larger_cluster_does_not_start_without_a_peer_port() {
    run_in_real_time(async {
        let dir = tempdir().unwrap();
        let store = Store::open(&config(&dir).data_path).unwrap();
        let identity = identity::Identity {
            instance: node(1).instance,
            name: node(1).name,
            incarnation: 1,
            membership: Some(OwnMembership {
                cluster: 7,
                id: 1,
                initial_members: Some([1, 2].map(|id| (id, node(id))).into()),
            }),
        };
        identity::IdentityFile::new(store.data_path())
            .save(&identity)
            .unwrap();
        store.close().unwrap();
        let (environment, owner) = (Environment::system(None).unwrap(), SharedOwner::default());
        let started = Node::start(environment, config(&dir), owner, Handle::current()).await;
        let error = started.err().unwrap().to_string();
        assert!(error.contains("--peer-address"), "{error}");
    });
}
