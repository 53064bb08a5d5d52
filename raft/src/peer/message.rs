//! Defines the requests and responses between members, as one type each.
//!
//! Variants are only appended, and any other change to a type in this file raises
//! [`PROTOCOL_VERSION`](crate::peer::identity::handshake::PROTOCOL_VERSION). All supported releases know every request
//! below. A release that adds one must not send it to a peer whose `software_version` is older.

use openraft::error::{Infallible, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use raftlookupd_storage::event::{BatchResult, MemberBatch};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

use crate::health::{RaisedAlarm, ReportedValue};
use crate::membership_change::{AffectedMember, MembershipChange, ReplicationProgress};
use crate::types::{LeaderId, LogId, PeerNode, TypeConfig, Vote};

/// The two kinds of connections between members. Large messages have their own connections, so that a vote or a read
/// never waits behind them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ConnectionClass {
    /// Log entries, batches and snapshot chunks.
    Bulk,
    /// Everything else.
    Small,
}

impl ConnectionClass {
    /// The longest frame accepted on such a connection.
    pub(crate) fn max_frame_bytes(self) -> usize {
        match self {
            // Several times the largest valid message, which is a snapshot chunk or an AppendEntries request with one
            // large entry.
            ConnectionClass::Bulk => 8 * 1024 * 1024,
            // The largest valid message is a `HelloResponse`, with a few hundred bytes per member.
            ConnectionClass::Small => 64 * 1024,
        }
    }
}

/// A request, with the type of its response.
pub(crate) trait Rpc: Send {
    type Response: Send;
    /// The kind of connection it is sent on.
    const CLASS: ConnectionClass;
    fn into_request(self) -> Request;
    /// Unwraps the response; `None` if it belongs to another kind of request.
    fn from_response(response: Response) -> Option<Self::Response>;
}

macro_rules! rpcs {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty, $class:ident;)*) => {
        /// A request from one member to another. Every request may be repeated safely.
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum Request {
            $($(#[$doc])* $name($request),)*
        }

        /// The response to the [`Request`] of the same name.
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum Response {
            /// The request failed. It may still have had an effect: see [`RemoteError`].
            Error(RemoteError),
            $($(#[$doc])* $name($response),)*
        }

        $(impl Rpc for $request {
            type Response = $response;
            const CLASS: ConnectionClass = ConnectionClass::$class;

            fn into_request(self) -> Request {
                Request::$name(self)
            }

            fn from_response(response: Response) -> Option<$response> {
                match response {
                    Response::$name(value) => Some(value),
                    _ => None,
                }
            }
        })*
    };
}

rpcs! {
    /// Raft's AppendEntries.
    AppendEntries(AppendEntriesRequest<TypeConfig>) -> RaftResponse<AppendEntriesResponse<MemberId>>, Bulk;
    /// No supported version sends this.
    RetiredSubmit(RetiredSubmit) -> (), Bulk;
    /// Raft's InstallSnapshot, with one chunk.
    InstallSnapshot(InstallSnapshotRequest<TypeConfig>) -> RaftResponse<InstallSnapshotResponse<MemberId>>, Bulk;
    /// Raft's RequestVote.
    Vote(VoteRequest<MemberId>) -> RaftResponse<VoteResponse<MemberId>>, Small;
    /// A follower requests a read index from the leader.
    ReadIndex(ReadIndexRequest) -> Option<ReadIndexResponse>, Small;
    /// A leader confirms its leadership for a read.
    ConfirmLeader(ConfirmLeaderRequest) -> bool, Small;
    /// A follower reports that it is alive.
    KeepAlive(KeepAliveRequest) -> KeepAliveResponse, Small;
    /// The leader is about to step down.
    StepDown(StepDownRequest) -> (), Small;
    /// Any process requests the receiver's identity.
    Hello(Hello) -> HelloResponse, Small;
    /// A member with an empty data path asks to be admitted.
    Join(JoinRequest) -> JoinResponse, Small;
    /// A member asks to become a voter, and reports its address.
    Promote(PromoteRequest) -> (), Small;
    /// A placeholder for the request that `TimedChange` has replaced. No supported version sends this.
    Change(MembershipChange) -> AffectedMember, Small;
    /// Asks for the progress of all members.
    Progress(ProgressRequest) -> Vec<ReplicationProgress>, Small;
    /// The leader has removed the receiver.
    Removed(RemovalNotice) -> (), Small;
    /// Asks whether the receiver's disk accepts writes.
    DiskState(DiskStateRequest) -> DiskState, Small;
    /// Asks for the state hash of the receiver's registry.
    StateHash(StateHashRequest) -> StateHashResponse, Small;
    /// No supported version sends this.
    RetiredAlarms(RetiredAlarms) -> (), Small;
    /// Asks for the receiver's problems and reported values.
    Report(ReportRequest) -> MemberReport, Small;
    /// An operator's change, forwarded to the leader, which rejects it if it arrives too late.
    TimedChange(TimedChangeRequest) -> AffectedMember, Small;
    /// Any process asks for the end of the receiver's log.
    LogInfo(LogInfoRequest) -> LogInfo, Small;
    /// A member without a leader asks a voter whether it would get its vote.
    PreVote(PreVoteRequest) -> PreVoteResponse, Small;
    /// Raft's RequestVote, but the sender has not voted for itself yet.
    EarlyVote(EarlyVoteRequest) -> VoteResponse<MemberId>, Small;
    /// A leader with slow writes asks the receiver to run a commit probe.
    CommitProbe(CommitProbeRequest) -> u32, Small;
    /// A dummy entry of a commit probe, or a follower's check of its connection for writes.
    ProbeEntry(ProbeEntryRequest) -> (), Bulk;
    /// A member's batch with its age, for the leader to propose.
    SubmitBatch(SubmitBatchRequest) -> BatchResult, Bulk;
    /// A follower requests a read index with a lease.
    Lease(LeaseRequest) -> Option<LeaseResponse>, Small;
    /// A leader confirms its leadership for a read lease.
    HoldVote(HoldVoteRequest) -> bool, Small;
    /// A member whose data may be unusable asks the leader whether the cluster works without it.
    ConfirmQuorum(ConfirmQuorumRequest) -> (), Small;
    /// Two members tell each other to which members they have a broken link.
    Links(LinkReport) -> LinkReport, Small;
    /// A member that is about to delete a name asks whether the receiver still has to commit a REGISTER of it.
    UndecidedRegisters(UndecidedRegistersRequest) -> Option<u64>, Small;
}

/// A response of openraft, which is never an error. openraft's errors can be nested to any depth, so decoding one could
/// exhaust the stack. They are sent as [`RemoteError`] instead.
pub(crate) type RaftResponse<T> = Result<T, Infallible>;

/// The error with which a member responds to a request.
///
/// An error does not prove that nothing was changed, so do not report that to a client unless the handler of the request
/// promises it. In particular, the outcome is unknown after [`NotLeader`](Self::NotLeader). And a member that refuses
/// entries may have accepted the leader's vote, or appended the entries without syncing them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RemoteError {
    /// The member belongs to the cluster, but is not ready yet.
    #[error("it is still loading")]
    Loading,
    /// The request needs a leader with a quorum. The member may have lost its leadership or its quorum after it appended
    /// the change, which can then still be committed. Retry the request to learn its outcome.
    #[error("it is not the leader, or has no quorum")]
    NotLeader,
    /// A running member already has this name.
    #[error(
        "a member called {name} is running at {address}: stop it, or start this one with another --name"
    )]
    NameTaken { name: String, address: String },
    /// The request cannot be fulfilled, for this reason.
    #[error("{0}")]
    Rejected(String),
    /// The member's disk or memory is almost full.
    #[error("its disk or memory is almost full")]
    DiskFull,
    /// The request names an unknown member.
    #[error("{0}")]
    UnknownMember(String),
}

impl<E: std::error::Error> From<RaftError<MemberId, E>> for RemoteError {
    fn from(error: RaftError<MemberId, E>) -> Self {
        RemoteError::Rejected(error.to_string())
    }
}

/// The result of handling a request.
pub(crate) type RpcResult<T> = Result<T, RemoteError>;

/// A placeholder for the request that [`SubmitBatchRequest`] has replaced, because variants are encoded by position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RetiredSubmit;

/// Asks a voter whether it would vote for the sender (Pre-Vote; thesis, 9.6). It changes nothing at the voter.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PreVoteRequest {
    pub(crate) last_log_id: Option<LogId>,
}

/// The response to [`PreVoteRequest`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PreVoteResponse {
    /// Whether the voter would vote for the sender.
    pub(crate) granted: bool,
    /// The voter's current vote.
    pub(crate) vote: Vote,
}

/// Requests a vote for the sender, which will vote for itself once a quorum has granted it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EarlyVoteRequest(pub(crate) VoteRequest<MemberId>);

/// Asks the receiver to measure how many entries it could commit as the leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CommitProbeRequest {
    pub(crate) duration: Duration,
}

/// A dummy entry of a commit probe. It has the size of a real entry, but no meaning.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProbeEntryRequest(pub(crate) Vec<u8>);

/// A member's batch for the leader to propose, with the time that its oldest write has waited.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SubmitBatchRequest {
    pub(crate) batch: MemberBatch,
    /// For how long its oldest write has waited at the sender.
    pub(crate) waited: Duration,
}

/// Requests the read index: the log index that must be applied before a read that starts now. The request also confirms
/// that the sender follows this leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ReadIndexRequest {
    /// The leader that the sender follows.
    pub(crate) leader: LeaderId,
}

/// The response to a [`ReadIndexRequest`]. A member that does not lead responds with `None` instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadIndexResponse {
    /// The index that must be applied.
    pub(crate) index: u64,
    /// The cluster's time.
    pub(crate) time: UnixMillis,
}

/// Asks whether the receiver still follows the sender, and has not voted for a newer leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ConfirmLeaderRequest {
    /// The vote by which the sender leads.
    pub(crate) leader: LeaderId,
}

/// Like [`ReadIndexRequest`], but from a sender that holds its vote and wants a read lease.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    /// The leader that the sender follows.
    pub(crate) leader: LeaderId,
}

/// The response to [`LeaseRequest`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LeaseResponse {
    pub(crate) read_index: ReadIndexResponse,
    pub(crate) is_lease_granted: bool,
}

/// Like [`ConfirmLeaderRequest`]. A receiver that confirms the leader also holds its vote for the duration of a read
/// lease.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HoldVoteRequest {
    /// The vote by which the sender leads.
    pub(crate) leader: LeaderId,
}

/// Asks the leader to confirm, in a round that begins after this request, a quorum that leaves a member out. Any process
/// may send it, because the leader may refuse the member's connections.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ConfirmQuorumRequest {
    pub(crate) cluster: u128,
    /// The member that must not count.
    pub(crate) without: MemberId,
}

/// The members to which the sender has a broken link, each with the last error.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkReport(pub(crate) BTreeMap<MemberId, String>);

/// The arguments of [`SessionOwner::undecided_registers`](crate::owner::SessionOwner::undecided_registers).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UndecidedRegistersRequest {
    pub(crate) topic: String,
    pub(crate) channel: Option<String>,
    pub(crate) through: u64,
}

/// Reports that the sender and its sessions are alive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeepAliveRequest;

/// The response to [`KeepAliveRequest`], sent only by a leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct KeepAliveResponse {
    /// The cluster's time.
    pub(crate) time: UnixMillis,
    /// The leader's read index.
    pub(crate) index: u64,
    /// The time since a quorum last acknowledged the leader. Another leader may have committed entries in that time.
    pub(crate) quorum_age: Duration,
}

/// Announces that the sender is about to step down, so that its followers campaign. It serves as the TimeoutNow request
/// of a leadership transfer (thesis, 3.10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepDownRequest {
    /// The follower that campaigns first. It has the leader's whole log.
    pub(crate) transferee: Option<MemberId>,
}

/// Asks for the receiver's name and cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) name: String,
    /// See [`PeerNode::instance`].
    pub(crate) instance: u128,
    /// The `--initial-cluster` that the sender was started with: (name, address), sorted.
    pub(crate) initial_cluster: Vec<(String, String)>,
}

impl Hello {
    /// The sender's own addresses in its `--initial-cluster`.
    pub(crate) fn listed_addresses(&self) -> impl Iterator<Item = String> {
        let members = self.initial_cluster.iter();
        let own = members.filter(|(name, _)| *name == self.name);
        own.map(|(_, address)| address.clone())
    }
}

/// The response to [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HelloResponse {
    /// The same information about the receiver.
    pub(crate) identity: Hello,
    /// The cluster that the receiver's data path belongs to. Known before the member has loaded.
    pub(crate) cluster_id: Option<u128>,
    /// Whether it has loaded, and can vote.
    pub(crate) is_loaded: bool,
    /// Its cluster; `None` until it has loaded and belongs to one.
    pub(crate) cluster: Option<ClusterInfo>,
}

/// A cluster that has been bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterInfo {
    /// The cluster id, chosen at random during the bootstrap.
    pub(crate) id: u128,
    /// Its members, as far as the receiver knows them.
    pub(crate) members: Vec<(MemberId, PeerNode)>,
    /// The leader, if one is known.
    pub(crate) leader: Option<MemberId>,
}

/// A member with an empty data path asks to be admitted as a learner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) node: PeerNode,
}

/// The response to [`JoinRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinResponse {
    pub(crate) cluster: u128,
    /// The new member's id, which was never used before.
    pub(crate) id: MemberId,
}

/// A member reports its current address, and asks to become a voter in place of any other member with its name. Fails
/// with [`RemoteError::Rejected`] while the member lags behind.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PromoteRequest {
    pub(crate) id: MemberId,
    /// `host:port` of its peer interface.
    pub(crate) address: String,
}

/// Asks the leader for the progress of all members.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ProgressRequest;

/// Asks whether the receiver's disk accepts writes: whether it has space and does not hang.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct DiskStateRequest;

/// Asks for the state hash of the receiver's registry. It also serves as a ping.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StateHashRequest;

/// A placeholder for the request that [`ReportRequest`] has replaced.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RetiredAlarms;

/// An operator's change, with the cluster's time when it was sent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TimedChangeRequest {
    pub(crate) change: MembershipChange,
    pub(crate) sent_at: UnixMillis,
}

/// Requests the receiver's alarms, reported values and state hash.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ReportRequest;

/// The response to [`ReportRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) alarms: Vec<RaisedAlarm>,
    /// What the program reports, such as its addresses, and the settings that members compare.
    pub(crate) values: Vec<ReportedValue>,
    /// Always `None`, and never read. A placeholder, because fields are encoded by position.
    pub(crate) grace_cutoff: Option<UnixMillis>,
    /// `host:port` at which nsqds reach the member.
    pub(crate) tcp_address: String,
    /// The state hash of the member's registry, for comparison.
    pub(crate) state_hash: Option<StateHashResponse>,
    /// The progress of all members, if it leads.
    pub(crate) progress: Option<Vec<ReplicationProgress>>,
}

/// Asks for the end of the receiver's log.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LogInfoRequest;

/// The response to [`LogInfoRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogInfo {
    pub(crate) term: u64,
    pub(crate) last_log_id: Option<LogId>,
    /// The voters with their addresses; none until it has loaded.
    pub(crate) voters: Vec<(MemberId, String)>,
}

/// The response to [`StateHashRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateHashResponse {
    /// The last applied entry.
    pub(crate) index: u64,
    /// The state hash after it.
    pub(crate) state_hash: u128,
}

/// The response to [`DiskStateRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskState {
    pub(crate) has_space: bool,
    /// Whether a sync has been running for seconds.
    pub(crate) is_hanging: bool,
}

impl DiskState {
    /// Whether this disk is good enough for a leader.
    pub(crate) fn accepts_writes(self) -> bool {
        self.has_space && !self.is_hanging
    }
}

/// Notifies the receiver that the leader has removed it. The receiver verifies that with the other members.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RemovalNotice;

#[cfg(test)]
mod tests {
    use raftlookupd_storage::encoding::decode;

    use super::*;

    /// Each nested error takes three bytes, and a stack frame.
    #[test]
    fn nested_errors_cannot_exhaust_the_stack() {
        let (version, vote, error) = (2, 4, 1);
        let (fatal, storage, io, store, read) = (1, 0, 1, 0, 0);
        let mut forged = vec![version, vote, error, fatal, storage, io, store, read];
        let (no_type, no_text, source) = (0, 0, 1);
        while forged.len() < ConnectionClass::Small.max_frame_bytes() {
            forged.extend([no_type, no_text, source]);
        }
        assert!(decode::<Response>("a response", &forged).is_err());
    }
}
