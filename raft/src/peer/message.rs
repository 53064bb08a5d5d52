//! Defines the requests and responses between members, as one type each.
//!
//! Variants are only appended, and every change to a type in here raises
//! [`FORMAT`](crate::peer::identity::handshake::FORMAT). A request that the previous release does not know is marked
//! with that version, as in `Name(Request) -> Response, Small since 10;`.

use openraft::error::{Infallible, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use raftlookupd_storage::event::{BatchResult, MemberBatch};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::change::{Changed, MembershipChange, Progress};
use crate::health::{CommonSetting, RaisedAlarm};
use crate::types::{LeaderId, LogId, PeerNode, TypeConfig, Vote};

/// The two kinds of connections between members. Long messages have connections of their own, so
/// that a vote or a read never waits behind one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Class {
    /// Log entries, batches, pieces of a snapshot.
    Bulk,
    /// Everything else.
    Small,
}

impl Class {
    /// The longest frame accepted on such a connection.
    pub(crate) fn longest_frame(self) -> usize {
        match self {
            // Several times the longest valid message: a piece of a snapshot, or an AppendEntries
            // with one large entry.
            Class::Bulk => 8 * 1024 * 1024,
            // The longest valid message is the answer to Hello, with a few hundred bytes per
            // member.
            Class::Small => 64 * 1024,
        }
    }
}

/// A request with its own type of answer.
pub(crate) trait Call: Send {
    /// The type of the answer.
    type Answer: Send;
    /// The kind of connection it is sent on.
    const CLASS: Class;
    /// The first protocol version that has it, or 0 for all. It is not sent to older members.
    const SINCE: u8 = 0;
    /// Wraps the request for sending.
    fn into_request(self) -> Request;
    /// Unwraps the answer; `None` if the response is to another kind of request.
    fn answer(response: Response) -> Option<Self::Answer>;
}

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $answer:ty, $class:ident $(since $since:literal)?;)*) => {
        /// A request from one member to another. Every request may be repeated safely.
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum Request {
            $($(#[$doc])* $name($request),)*
        }

        /// The response to the [`Request`] of the same name.
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum Response {
            /// The request was declined, and had no effect.
            Declined(Declined),
            $($(#[$doc])* $name($answer),)*
        }

        $(impl Call for $request {
            type Answer = $answer;
            const CLASS: Class = Class::$class;
            $(const SINCE: u8 = $since;)?

            fn into_request(self) -> Request {
                Request::$name(self)
            }

            fn answer(response: Response) -> Option<$answer> {
                match response {
                    Response::$name(answer) => Some(answer),
                    _ => None,
                }
            }
        })*
    };
}

calls! {
    /// Raft's AppendEntries.
    Append(AppendEntriesRequest<TypeConfig>) -> RaftAnswer<AppendEntriesResponse<MemberId>>, Bulk;
    /// No supported version sends this.
    Submit(RetiredSubmit) -> (), Bulk;
    /// A piece of a snapshot.
    Snapshot(InstallSnapshotRequest<TypeConfig>) -> RaftAnswer<InstallSnapshotResponse<MemberId>>, Bulk;
    /// Raft's RequestVote.
    Vote(VoteRequest<MemberId>) -> RaftAnswer<VoteResponse<MemberId>>, Small;
    /// A follower requests a read index from the leader.
    ReadIndex(ReadIndex) -> Option<ReadPoint>, Small;
    /// A leader checks whether it is still followed.
    Following(Following) -> bool, Small;
    /// A follower reports that it is alive.
    KeepAlive(KeepAlive) -> LeaderStatus, Small;
    /// The leader is about to step down.
    LeaderLeaves(LeaderLeaves) -> (), Small;
    /// Any process asks for the receiver's identity.
    Hello(Hello) -> HelloAnswer, Small;
    /// A member with an empty data path asks to be admitted.
    Join(Join) -> JoinAnswer, Small;
    /// A member asks to become a voter, and reports its address.
    Promote(Promote) -> (), Small;
    /// An operator's change, for the leader to carry out. Only release 0.2.0 sends it, until it knows the leader's
    /// version.
    Change(MembershipChange) -> Changed, Small;
    /// Asks for the progress of all members.
    Progress(AskProgress) -> Vec<Progress>, Small;
    /// The leader has removed the receiver.
    Removed(Removed) -> (), Small;
    /// Asks whether the receiver's disk accepts writes.
    Disk(AskDisk) -> DiskState, Small;
    /// Asks for the state hash of the receiver's registry.
    State(AskState) -> StatePoint, Small;
    /// No supported version sends this.
    Alarms(RetiredAlarms) -> (), Small;
    /// Asks for the receiver's problems and settings.
    Report(AskReport) -> MemberReport, Small;
    /// An operator's change, for the leader to carry out unless it arrives too late.
    TimedChange(TimedChange) -> Changed, Small;
    /// Any process asks for the end of the receiver's log.
    Log(AskLog) -> LogReport, Small;
    /// A member that hears no leader asks a voter whether it may stand for election.
    PreVote(PreVote) -> PreVoteAnswer, Small;
    /// Raft's RequestVote, but the sender has not voted for itself yet.
    EarlyVote(EarlyVote) -> VoteResponse<MemberId>, Small;
    /// A leader with slow writes asks how many entries the receiver could commit.
    TryCommits(TryCommits) -> u32, Small;
    /// An entry of such a trial.
    TrialEntry(TrialEntry) -> (), Bulk;
    /// A member's batch with its age, for the leader to propose.
    SubmitAged(SubmitAged) -> BatchResult, Bulk;
    /// A follower requests a read index with a lease.
    Lease(AskLease) -> Option<LeasePoint>, Small;
    /// A leader checks whether it is still followed, for a lease.
    Pledge(AskPledge) -> bool, Small;
}

/// An answer of openraft, never an error. Its errors can be nested to any depth, so decoding one could
/// exhaust the stack: they are sent as [`Declined`].
pub(crate) type RaftAnswer<T> = Result<T, Infallible>;

/// The reason why a member declines a request. The request had no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Declined {
    /// The member belongs to the cluster, but is not ready yet.
    #[error("it is still loading")]
    Loading,
    /// The request needs a leader with a quorum.
    #[error("it is not the leader, or has no quorum")]
    NotLeader,
    /// A living member already has this name.
    #[error(
        "a member called {name} is running at {address}: stop it, or start this one with another --name"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// The address of the living member.
        address: String,
    },
    /// The request cannot be fulfilled, for this reason.
    #[error("{0}")]
    Refused(String),
    /// The member's disk or memory is almost full.
    #[error("its disk or memory is almost full")]
    DiskFull,
    /// The request names an unknown member.
    #[error("{0}")]
    UnknownMember(String),
}

impl<E: std::error::Error> From<RaftError<MemberId, E>> for Declined {
    fn from(error: RaftError<MemberId, E>) -> Self {
        Declined::Refused(error.to_string())
    }
}

/// An answer, or the reason why the request was declined.
pub(crate) type Reply<T> = Result<T, Declined>;

/// Keeps the position of a request that [`SubmitAged`] has replaced: variants are numbered by position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RetiredSubmit;

/// Asks a voter whether it would agree to another leader. Changes nothing there.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PreVote {
    /// The sender's last log entry.
    pub(crate) last_log: Option<LogId>,
}

/// The answer to [`PreVote`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PreVoteAnswer {
    /// Whether it agrees.
    pub(crate) agrees: bool,
    /// Its vote.
    pub(crate) vote: Vote,
}

/// Requests a vote for the sender, which will vote for itself once a quorum has granted it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EarlyVote(pub(crate) VoteRequest<MemberId>);

/// Asks how many entries the receiver could commit if it led.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TryCommits {
    /// The duration of the trial.
    pub(crate) duration: Duration,
}

/// An entry of a trial: as long as a real one, and without meaning.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TrialEntry(pub(crate) Vec<u8>);

/// A member's batch for the leader to propose, with the time that its oldest write has waited.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SubmitAged {
    /// The batch.
    pub(crate) batch: MemberBatch,
    /// For how long its oldest write has waited at the sender.
    pub(crate) waited: Duration,
}

/// Requests the index that a read starting now must see applied. It also confirms that the sender
/// follows this leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ReadIndex {
    /// The leader that the sender follows.
    pub(crate) leader: LeaderId,
}

/// The answer to [`ReadIndex`]; `None` from a member that does not lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadPoint {
    /// The index that must be applied.
    pub(crate) index: u64,
    /// The cluster's time.
    pub(crate) time: UnixMillis,
}

/// Asks whether the receiver still follows the sender, and has not voted for a newer leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Following {
    /// The vote by which the sender leads.
    pub(crate) leader: LeaderId,
}

/// The same as [`ReadIndex`], from a sender that has pledged to keep its vote.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskLease {
    /// The leader that the sender follows.
    pub(crate) leader: LeaderId,
}

/// The answer to [`AskLease`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LeasePoint {
    pub(crate) point: ReadPoint,
    /// Whether the lease is granted.
    pub(crate) is_leased: bool,
}

/// The same as [`Following`]. A receiver that does also pledges to keep its vote.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskPledge {
    /// The vote by which the sender leads.
    pub(crate) leader: LeaderId,
}

/// Reports that the sender and its sessions are alive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeepAlive;

/// The answer to [`KeepAlive`], sent only by a leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LeaderStatus {
    /// The cluster's time.
    pub(crate) time: UnixMillis,
    /// The leader's read index.
    pub(crate) index: u64,
    /// The longest time for which the leader may have been without a quorum, while others may have
    /// led and committed more.
    pub(crate) without_quorum: Duration,
}

/// Announces that the sender is about to step down, so that its followers stand for election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderLeaves {
    /// The follower that stands first, since it has the leader's whole log.
    pub(crate) heir: Option<MemberId>,
}

/// Asks for the receiver's name and cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The sender's name.
    pub(crate) name: String,
    /// See [`PeerNode::instance`].
    pub(crate) instance: u128,
    /// The `--initial-cluster` that the sender was started with: (name, address), sorted.
    pub(crate) initial: Vec<(String, String)>,
}

/// The answer to [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HelloAnswer {
    /// The same information about the receiver.
    pub(crate) me: Hello,
    /// The cluster that its data path belongs to. Known before the member has loaded.
    pub(crate) belongs_to: Option<u128>,
    /// Whether it has loaded, and can vote.
    pub(crate) votes: bool,
    /// Its cluster; `None` until it has loaded and belongs to one.
    pub(crate) formed: Option<FormedCluster>,
}

/// A cluster that has been formed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormedCluster {
    /// Random; chosen when it was formed.
    pub(crate) cluster: u128,
    /// Its members, as far as the receiver knows them.
    pub(crate) members: Vec<(MemberId, PeerNode)>,
    /// The leader, if one is known.
    pub(crate) leader: Option<MemberId>,
}

/// A member with an empty data path asks to be admitted as a learner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Join {
    /// The new member.
    pub(crate) node: PeerNode,
}

/// The answer to [`Join`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinAnswer {
    /// The cluster.
    pub(crate) cluster: u128,
    /// The new member's id, which was never used before.
    pub(crate) id: MemberId,
}

/// A member reports its current address, and asks to become a voter in place of any other member of
/// its name. Declined with [`Declined::Refused`] while it lags behind.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Promote {
    /// The member.
    pub(crate) id: MemberId,
    /// `host:port` of its peer interface.
    pub(crate) address: String,
}

/// Asks the leader for the progress of all members.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskProgress;

/// Asks whether the receiver's disk accepts writes: whether it has space and does not hang.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskDisk;

/// Asks for the state hash of the receiver's registry. It also serves as a ping.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskState;

/// Keeps the position of a request that [`AskReport`] has replaced.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RetiredAlarms;

/// An operator's change, with the cluster's time when it was sent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TimedChange {
    pub(crate) change: MembershipChange,
    pub(crate) sent: UnixMillis,
}

/// Asks what the receiver reports about itself.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskReport;

/// The answer to [`AskReport`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) alarms: Vec<RaisedAlarm>,
    /// Those that must be the same at all members.
    pub(crate) settings: Vec<CommonSetting>,
    /// An nsqd whose last session ended up to this time has had its
    /// [time to return](crate::owner::GracePeriod); `None` if the member has not run for long enough to tell.
    pub(crate) returned_by: Option<UnixMillis>,
    /// `host:port` at which nsqds reach the member.
    pub(crate) tcp_address: String,
    /// Its registry, for comparison.
    pub(crate) state: Option<StatePoint>,
    /// The progress of all members, if it leads.
    pub(crate) progress: Option<Vec<Progress>>,
}

/// Asks for the end of the receiver's log.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AskLog;

/// The answer to [`AskLog`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogReport {
    /// The receiver's term.
    pub(crate) term: u64,
    /// Its last log entry.
    pub(crate) last: Option<LogId>,
    /// The voters with their addresses; none until it has loaded.
    pub(crate) voters: Vec<(MemberId, String)>,
}

/// The answer to [`AskState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StatePoint {
    /// The last applied entry.
    pub(crate) index: u64,
    /// The state hash after it.
    pub(crate) state_hash: u128,
}

/// The answer to [`AskDisk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskState {
    /// Whether there is space for writes.
    pub(crate) has_space: bool,
    /// Whether a sync has been running for seconds.
    pub(crate) hangs: bool,
}

impl DiskState {
    /// Whether this disk is good enough for a leader.
    pub(crate) fn takes_writes(self) -> bool {
        self.has_space && !self.hangs
    }
}

/// Reports that the leader has removed the receiver, which should verify it with the others.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Removed;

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
        while forged.len() < Class::Small.longest_frame() {
            forged.extend([no_type, no_text, source]);
        }
        assert!(decode::<Response>("a response", &forged).is_err());
    }
}
