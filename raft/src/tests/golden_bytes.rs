//! Compares everything that members store or send with the bytes of released versions.
//!
//! If a line fails, this version cannot read existing data, or talk to members of other versions. Undo the
//! change, append a variant instead, or raise a format as CONTRIBUTING.md describes. A new variant needs a
//! new line.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest, VoteResponse};
use openraft::{EntryPayload, Membership};
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::registry::values::ProducerId;
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal};
use raftlookupd_test_kit::golden::{GoldenCase, check};

use crate::membership_change::{AffectedMember, MembershipChange, ReplicationProgress};
use crate::cluster_state::identity::{Identity, OwnMembership};
use crate::cluster_state::rollback_file::StoredRollback;
use crate::health::{AlarmKind, ReportedValue, LinkError, RaisedAlarm};
use crate::consensus::applied_state::AppliedState;
use crate::node::uncommitted_disconnects;
use crate::peer::identity::known_peers::{KnownPeers, StoredPeers};
use crate::peer::identity::handshake::{ConnectionRefusal, HandshakeRequest, PeerIdentity, ClusterNodeId, Recipient, HandshakeResponse, send};
use crate::peer::identity::rollback::WitnessRecord;
use crate::peer::identity::boot_history::{PeerRecord, BootHistory, AckWatermark};
use crate::peer::message::{DiskStateRequest, LeaseRequest, LogInfoRequest, HoldVoteRequest, ProgressRequest, ReportRequest, StateHashRequest, ConnectionClass, RemoteError, DiskState, EarlyVoteRequest, ConfirmLeaderRequest, ConfirmQuorumRequest, LinkReport, ClusterInfo, Hello, HelloResponse, JoinRequest, JoinResponse, KeepAliveRequest, StepDownRequest, KeepAliveResponse, LeaseResponse, LogInfo, MemberReport, PreVoteRequest, PreVoteResponse, PromoteRequest, ReadIndexRequest, ReadIndexResponse, RemovalNotice, Request, Response, RetiredAlarms, RetiredSubmit, StateHashResponse, SubmitBatchRequest, TimedChangeRequest, ProbeEntryRequest, CommitProbeRequest, UndecidedRegistersRequest};
use crate::types::{Entry, LeaderId, LogId, PeerNode, SnapshotMeta, StoredMembership, TypeConfig, Vote};

raftlookupd_test_kit::define_golden_helpers!(encode, decode);

fn node() -> PeerNode {
    PeerNode { name: "a".into(), address: "h1:4162".into(), instance: 7 }
}

fn log_id() -> LogId {
    LogId::new(LeaderId::new(2, 1), 9)
}

fn membership() -> Membership<u64, PeerNode> {
    Membership::new(vec![[1].into()], BTreeMap::from([(1, node()), (2, node())]))
}

fn stored_membership() -> StoredMembership {
    StoredMembership::new(Some(log_id()), membership())
}

fn entry(payload: EntryPayload<TypeConfig>) -> Entry {
    Entry { log_id: log_id(), payload }
}

fn batch() -> MemberBatch {
    MemberBatch { member: 1, incarnation: 2, sequence: 3, at: 1000, events: vec![Event::Sweep] }
}

fn watermark() -> AckWatermark {
    AckWatermark { term: 2, candidate: 1, next_index: 10 }
}

fn peer_record() -> PeerRecord {
    PeerRecord { id: 1, boot_id: 5, watermark: watermark(), incarnation: 3 }
}

#[test]
fn stored_values_are_unchanged() {
    let proposal = Arc::new(Proposal { batches: vec![batch()], leader_events: vec![] });
    let own = OwnMembership { cluster: 8, id: 1, initial_members: Some([(1, node())].into()) };
    let identity = Identity { instance: 7, name: "a".into(), incarnation: 3, membership: Some(own) };
    let mut boot_history = BootHistory::default();
    boot_history.record_boot(5, watermark());
    let mut known_peers = KnownPeers::default();
    known_peers.record_process(2, 5, "b", "h2:4162");
    let nsqd = ProducerId { broadcast_address: "h1".into(), tcp_port: 4150 };
    let departed: uncommitted_disconnects::StoredDisconnects = vec![(nsqd, 1000)];
    let shown = WitnessRecord { name: "b".into(), record: peer_record() };
    let rollback = StoredRollback { cluster: 8, instance: 7, records: [(2, shown)].into() };
    check(&[
        line(entry(EntryPayload::Blank), b"\x02\x02\x01\t\x00"),
        line(entry(EntryPayload::Normal(proposal)), b"\x02\x02\x01\t\x01\x01\x01\x02\x03\xfb\xe8\x03\x01\x0e\x00"),
        line(entry(EntryPayload::Membership(membership())), b"\x02\x02\x01\t\x02\x01\x01\x01\x02\x01\x01a\x07h1:4162\x07\x02\x01a\x07h1:4162\x07"),
        line(AppliedState { last_applied: Some(log_id()), membership: stored_membership() }, b"\x02\x01\x02\x01\t\x01\x02\x01\t\x01\x01\x01\x02\x01\x01a\x07h1:4162\x07\x02\x01a\x07h1:4162\x07"),
        line(log_id(), b"\x02\x02\x01\t"),
        line(Some(log_id()), b"\x02\x01\x02\x01\t"),
        line(identity, b"\x02\x07\x01a\x03\x01\x08\x01\x01\x01\x01\x01a\x07h1:4162\x07"),
        line(boot_history, b"\x02\x01\x05\x02\x01\n\x00"),
        line(departed, b"\x02\x01\x02h1\xfbl \xfb\xe8\x03"),
        line(known_peers.to_stored(), b"\x02\x01\x02\x01b\x07h2:4162\x05\x00\x00\x00"),
        line(rollback, b"\x02\x08\x07\x01\x02\x01b\x01\x05\x02\x01\n\x03"),
    ]);
}

/// Up to format 8 of the data path, watermarks had no candidate.
#[test]
fn watermarks_of_format_8_are_read() {
    let stored = b"\x02\x01\x05\x02\n";
    assert!(decode::<BootHistory>("starts", stored).is_err());
    let boot_history = BootHistory::from_format_8(decode("starts", stored).unwrap());
    assert_eq!(boot_history.current_boot_id(), Some(5));
    let mut known_peers = KnownPeers::default();
    known_peers.record_process(2, 5, "b", "h2:4162");
    let stored = StoredPeers::decode(b"\x02\x01\x02\x01b\x07h2:4162\x05\x00\x00");
    assert_eq!(stored.unwrap(), known_peers.to_stored());
}

#[tokio::test]
async fn handshakes_are_unchanged() {
    let from = || PeerIdentity {
        name: "a".into(),
        instance: 7,
        boot_id: 5,
        cluster_node_id: Some(ClusterNodeId { cluster: 8, id: 1 }),
        software_version: "0.2.0".into(),
        feature_level: 3,
    };
    let to = Some(Recipient { id: 2, instance: 6 });
    let handshake_request = HandshakeRequest { from: from(), to, class: ConnectionClass::Bulk, peer_record: Some(peer_record()) };
    let handshake_response = HandshakeResponse { from: from(), refusal: Some(ConnectionRefusal::NoCluster), peer_record: Some(peer_record()) };
    let mut framed = Vec::new();
    send(&mut framed, 9, &handshake_request).await.unwrap();
    check(&[
        GoldenCase("an introduction of version 9".into(), framed, b"RLKP\x09\x00\x1a\x02\x03\x01a\x07\x05\x01\x08\x01\x050.2.0\x01\x02\x06\x00\x01\x01\x05\x02\x01\n\x03"),
        line(handshake_response, b"\x02\x03\x01a\x07\x05\x01\x08\x01\x050.2.0\x01\x01\x01\x01\x05\x02\x01\n\x03"),
    ]);
    check_all_variants::<ConnectionRefusal>(&[
        line(ConnectionRefusal::UnsupportedVersion { found: 9 }, b"\x02\x00\t"),
        line(ConnectionRefusal::NoCluster, b"\x02\x01"),
        line(ConnectionRefusal::ForeignCluster, b"\x02\x02"),
        line(ConnectionRefusal::WrongMember { id: 2 }, b"\x02\x03\x02"),
        line(ConnectionRefusal::WrongInstance, b"\x02\x04"),
        line(ConnectionRefusal::UnknownInstance { id: 2 }, b"\x02\x05\x02"),
        line(ConnectionRefusal::SenderRolledBack, b"\x02\x06"),
        line(ConnectionRefusal::ReceiverRolledBack, b"\x02\x07"),
        line(ConnectionRefusal::DuplicateNode { id: 2, address: "h2:4162".into() }, b"\x02\x08\x02\x07h2:4162"),
        line(ConnectionRefusal::DialBackFailed { id: 2, address: "h2:4162".into(), reason: "r".into() }, b"\x02\t\x02\x07h2:4162\x01r"),
        line(ConnectionRefusal::SecretOnOneSide, b"\x02\n"),
        line(ConnectionRefusal::Forked, b"\x02\x0b"),
        line(ConnectionRefusal::NotAllowed { source_ip: [10, 0, 0, 3].into() }, b"\x02\x0c\x00\n\x00\x00\x03"),
    ]);
}

fn hello() -> Hello {
    Hello { name: "a".into(), instance: 7, initial_cluster: vec![("a".into(), "h1:4162".into())] }
}

#[test]
fn requests_are_unchanged() {
    let vote = Vote::new_committed(2, 1);
    let append = AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id()),
        entries: vec![entry(EntryPayload::Blank)],
        leader_commit: Some(log_id()),
    };
    let meta = SnapshotMeta { last_log_id: Some(log_id()), last_membership: stored_membership(), snapshot_id: "s".into() };
    let snapshot = InstallSnapshotRequest { vote, meta, offset: 5, data: b"data".into(), done: true };
    let leader = LeaderId::new(2, 1);
    let timed = TimedChangeRequest { change: MembershipChange::TransferLeader { to: None }, sent_at: 1000 };
    check_all_variants::<Request>(&[
        line(Request::AppendEntries(append), b"\x02\x00\x02\x01\x01\x01\x02\x01\t\x01\x02\x01\t\x00\x01\x02\x01\t"),
        line(Request::RetiredSubmit(RetiredSubmit), b"\x02\x01"),
        line(Request::InstallSnapshot(snapshot), b"\x02\x02\x02\x01\x01\x01\x02\x01\t\x01\x02\x01\t\x01\x01\x01\x02\x01\x01a\x07h1:4162\x07\x02\x01a\x07h1:4162\x07\x01s\x05\x04data\x01"),
        line(Request::Vote(VoteRequest { vote: Vote::new(2, 1), last_log_id: Some(log_id()) }), b"\x02\x03\x02\x01\x00\x01\x02\x01\t"),
        line(Request::ReadIndex(ReadIndexRequest { leader }), b"\x02\x04\x02\x01"),
        line(Request::ConfirmLeader(ConfirmLeaderRequest { leader }), b"\x02\x05\x02\x01"),
        line(Request::KeepAlive(KeepAliveRequest), b"\x02\x06"),
        line(Request::StepDown(StepDownRequest { transferee: Some(2) }), b"\x02\x07\x01\x02"),
        line(Request::Hello(hello()), b"\x02\x08\x01a\x07\x01\x01a\x07h1:4162"),
        line(Request::Join(JoinRequest { node: node() }), b"\x02\t\x01a\x07h1:4162\x07"),
        line(Request::Promote(PromoteRequest { id: 2, address: "h2:4162".into() }), b"\x02\n\x02\x07h2:4162"),
        line(Request::Change(MembershipChange::TransferLeader { to: None }), b"\x02\x0b\x02\x00"),
        line(Request::Progress(ProgressRequest), b"\x02\x0c"),
        line(Request::Removed(RemovalNotice), b"\x02\r"),
        line(Request::DiskState(DiskStateRequest), b"\x02\x0e"),
        line(Request::StateHash(StateHashRequest), b"\x02\x0f"),
        line(Request::RetiredAlarms(RetiredAlarms), b"\x02\x10"),
        line(Request::Report(ReportRequest), b"\x02\x11"),
        line(Request::TimedChange(timed), b"\x02\x12\x02\x00\xfb\xe8\x03"),
        line(Request::LogInfo(LogInfoRequest), b"\x02\x13"),
        line(Request::PreVote(PreVoteRequest { last_log_id: Some(log_id()) }), b"\x02\x14\x01\x02\x01\t"),
        line(Request::EarlyVote(EarlyVoteRequest(VoteRequest { vote: Vote::new(2, 1), last_log_id: None })), b"\x02\x15\x02\x01\x00\x00"),
        line(Request::CommitProbe(CommitProbeRequest { duration: Duration::from_millis(5) }), b"\x02\x16\x00\xfc@KL\x00"),
        line(Request::ProbeEntry(ProbeEntryRequest(vec![0; 2])), b"\x02\x17\x02\x00\x00"),
        line(Request::SubmitBatch(SubmitBatchRequest { batch: batch(), waited: Duration::from_millis(5) }), b"\x02\x18\x01\x02\x03\xfb\xe8\x03\x01\x0e\x00\xfc@KL\x00"),
        line(Request::Lease(LeaseRequest { leader: log_id().leader_id }), b"\x02\x19\x02\x01"),
        line(Request::HoldVote(HoldVoteRequest { leader: log_id().leader_id }), b"\x02\x1a\x02\x01"),
        line(Request::ConfirmQuorum(ConfirmQuorumRequest { cluster: 8, without: 2 }), b"\x02\x1b\x08\x02"),
        line(Request::Links(LinkReport([(2, "e".into())].into())), b"\x02\x1c\x01\x02\x01e"),
        line(Request::UndecidedRegisters(UndecidedRegistersRequest { topic: "t".into(), channel: Some("c".into()), through: 7 }), b"\x02\x1d\x01t\x01\x01c\x07"),
    ]);
    check_all_variants::<MembershipChange>(&[
        line(MembershipChange::Add { name: "b".into(), address: "h2:4162".into() }, b"\x02\x00\x01b\x07h2:4162"),
        line(MembershipChange::Remove { member: "b".into(), force: true }, b"\x02\x01\x01b\x01"),
        line(MembershipChange::TransferLeader { to: Some("b".into()) }, b"\x02\x02\x01\x01b"),
        line(MembershipChange::Move { member: "b".into(), address: "h2:4162".into() }, b"\x02\x03\x01b\x07h2:4162"),
    ]);
}

#[test]
fn responses_are_unchanged() {
    let vote = Vote::new(2, 1);
    let voted = VoteResponse { vote, vote_granted: true, last_log_id: Some(log_id()) };
    let status = KeepAliveResponse { time: 1000, index: 9, quorum_age: Duration::from_millis(5) };
    let formed = ClusterInfo { id: 8, members: vec![(1, node())], leader: Some(1) };
    let response = HelloResponse { identity: hello(), cluster_id: Some(8), is_loaded: true, cluster: Some(formed) };
    let progress = ReplicationProgress { id: 2, lag: Some(3), since_last_ack: Some(Duration::from_millis(5)) };
    let alarm = RaisedAlarm { member: "a".into(), kind: "no_space".into(), summary: "s".into() };
    let value = ReportedValue { key: "--f".into(), value: "v".into() };
    let report = MemberReport { alarms: vec![alarm], values: vec![value], grace_cutoff: None, tcp_address: "h:1".into(), state_hash: Some(StateHashResponse { index: 9, state_hash: 6 }), progress: None };
    let log = LogInfo { term: 2, last_log_id: Some(log_id()), voters: vec![(1, "h1:4162".into())] };
    check_all_variants::<Response>(&[
        line(Response::Error(RemoteError::Loading), b"\x02\x00\x00"),
        line(Response::AppendEntries(Ok(AppendEntriesResponse::Success)), b"\x02\x01\x00\x00"),
        line(Response::RetiredSubmit(()), b"\x02\x02"),
        line(Response::InstallSnapshot(Ok(InstallSnapshotResponse { vote })), b"\x02\x03\x00\x02\x01\x00"),
        line(Response::Vote(Ok(voted)), b"\x02\x04\x00\x02\x01\x00\x01\x01\x02\x01\t"),
        line(Response::ReadIndex(Some(ReadIndexResponse { index: 9, time: 1000 })), b"\x02\x05\x01\t\xfb\xe8\x03"),
        line(Response::ConfirmLeader(true), b"\x02\x06\x01"),
        line(Response::KeepAlive(status), b"\x02\x07\xfb\xe8\x03\t\x00\xfc@KL\x00"),
        line(Response::StepDown(()), b"\x02\x08"),
        line(Response::Hello(response), b"\x02\t\x01a\x07\x01\x01a\x07h1:4162\x01\x08\x01\x01\x08\x01\x01\x01a\x07h1:4162\x07\x01\x01"),
        line(Response::Join(JoinResponse { cluster: 8, id: 2 }), b"\x02\n\x08\x02"),
        line(Response::Promote(()), b"\x02\x0b"),
        line(Response::Change(AffectedMember { id: 2, name: "b".into() }), b"\x02\x0c\x02\x01b"),
        line(Response::Progress(vec![progress]), b"\x02\r\x01\x02\x01\x03\x01\x00\xfc@KL\x00"),
        line(Response::Removed(()), b"\x02\x0e"),
        line(Response::DiskState(DiskState { has_space: true, is_hanging: false }), b"\x02\x0f\x01\x00"),
        line(Response::StateHash(StateHashResponse { index: 9, state_hash: 6 }), b"\x02\x10\t\x06"),
        line(Response::RetiredAlarms(()), b"\x02\x11"),
        line(Response::Report(report), b"\x02\x12\x01\x01a\x08no_space\x01s\x01\x03--f\x01v\x00\x03h:1\x01\t\x06\x00"),
        line(Response::TimedChange(AffectedMember { id: 2, name: "b".into() }), b"\x02\x13\x02\x01b"),
        line(Response::LogInfo(log), b"\x02\x14\x02\x01\x02\x01\t\x01\x01\x07h1:4162"),
        line(Response::PreVote(PreVoteResponse { granted: true, vote }), b"\x02\x15\x01\x02\x01\x00"),
        line(Response::EarlyVote(VoteResponse { vote, vote_granted: true, last_log_id: None }), b"\x02\x16\x02\x01\x00\x01\x00"),
        line(Response::CommitProbe(7), b"\x02\x17\x07"),
        line(Response::ProbeEntry(()), b"\x02\x18"),
        line(Response::SubmitBatch(BatchResult::Superseded), b"\x02\x19\x01"),
        line(Response::Lease(Some(LeaseResponse { read_index: ReadIndexResponse { index: 9, time: 7 }, is_lease_granted: true })), b"\x02\x1a\x01\t\x07\x01"),
        line(Response::HoldVote(true), b"\x02\x1b\x01"),
        line(Response::ConfirmQuorum(()), b"\x02\x1c"),
        line(Response::Links(LinkReport::default()), b"\x02\x1d\x00"),
        line(Response::UndecidedRegisters(Some(7)), b"\x02\x1e\x01\x07"),
    ]);
    check_all_variants::<RemoteError>(&[
        line(RemoteError::Loading, b"\x02\x00"),
        line(RemoteError::NotLeader, b"\x02\x01"),
        line(RemoteError::NameTaken { name: "a".into(), address: "h1:4162".into() }, b"\x02\x02\x01a\x07h1:4162"),
        line(RemoteError::Rejected("r".into()), b"\x02\x03\x01r"),
        line(RemoteError::DiskFull, b"\x02\x04"),
        line(RemoteError::UnknownMember("r".into()), b"\x02\x05\x01r"),
    ]);
    check(&[
        line(AppendEntriesResponse::<u64>::PartialSuccess(Some(log_id())), b"\x02\x01\x01\x02\x01\t"),
        line(AppendEntriesResponse::<u64>::Conflict, b"\x02\x02"),
        line(AppendEntriesResponse::HigherVote(vote), b"\x02\x03\x02\x01\x00"),
    ]);
}

#[test]
fn the_error_of_a_distant_link_is_unchanged() {
    assert_eq!(LinkError::decode("round trips take longer than --election-timeout allows for"), LinkError::TooDistant);
    assert_eq!(LinkError::decode("timed out"), LinkError::Other("timed out"));
}

#[test]
fn the_labels_of_alarms_are_unchanged() {
    assert_eq!(AlarmKind::decode("no_space"), AlarmKind::NoSpace);
    assert_eq!(AlarmKind::decode("no_memory"), AlarmKind::NoMemory);
    assert_eq!(AlarmKind::decode("leader_no_space"), AlarmKind::LeaderNoSpace);
    assert_eq!(AlarmKind::decode("disk_hangs"), AlarmKind::DiskHangs);
    assert_eq!(AlarmKind::decode("state_differs"), AlarmKind::StateDiffers);
    assert_eq!(AlarmKind::decode("settings_differ"), AlarmKind::SettingsDiffer);
    assert_eq!(AlarmKind::decode("writes_slow"), AlarmKind::WritesSlow);
    assert_eq!(AlarmKind::decode("backups_fail"), AlarmKind::BackupsFail);
    assert_eq!(AlarmKind::decode("file_unusable"), AlarmKind::FileUnusable);
    assert_eq!(AlarmKind::decode("rolled_back"), AlarmKind::RolledBack);
    assert_eq!(AlarmKind::decode("forked"), AlarmKind::Forked);
    assert_eq!(AlarmKind::decode("reads_fail"), AlarmKind::ReadsFail);
    assert_eq!(AlarmKind::decode("writes_fail"), AlarmKind::WritesFail);
    assert_eq!(AlarmKind::decode("name_unresolved"), AlarmKind::NameUnresolved);
    assert_eq!(AlarmKind::decode("overheated"), AlarmKind::Unknown);
}
