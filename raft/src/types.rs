//! Sets openraft's type parameters, and names its generic types.

use std::sync::Arc;

use openraft::TokioRuntime;
use raftlookupd_storage::event::{BatchResult, Proposal};
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};

use crate::async_file::AsyncFile;

openraft::declare_raft_types!(
    /// A log entry carries a [`Proposal`], shared between its readers. Applying the entry returns a [`ProposalResult`].
    pub TypeConfig:
        D = Arc<Proposal>,
        R = ProposalResult,
        NodeId = MemberId,
        Node = PeerNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = AsyncFile,
        AsyncRuntime = TokioRuntime,
);

/// The data recorded in the membership for each member.
///
/// **The encoding is frozen: never add, remove or reorder a field.** Fields are encoded by position in log entries,
/// snapshots, identity files and peer messages. Record further facts about a member with a new event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    /// The member's name. A replacement keeps the name, but not the id.
    pub name: String,
    /// `host:port` of the member's peer interface. The host name is resolved for every new connection.
    pub address: String,
    /// Chosen at random when the member's data path is first used. So a member that has lost its disk is a different
    /// instance with the same name.
    pub instance: u128,
}

impl PeerNode {
    /// A member that was announced, but has not joined yet.
    pub(crate) fn announced(name: String, address: String) -> Self {
        PeerNode {
            name,
            address,
            instance: NOT_JOINED_INSTANCE,
        }
    }

    /// Whether the member has yet to join.
    pub(crate) fn is_announced(&self) -> bool {
        self.instance == NOT_JOINED_INSTANCE
    }
}

/// The instance of a member that has not joined. A real instance is random, and has this value with a probability of
/// 2^-128.
const NOT_JOINED_INSTANCE: u128 = 0;

/// The result of applying one log entry: one result per batch, none for Raft's own entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalResult {
    /// The results, in the order of the proposal's batches.
    pub results: Vec<BatchResult>,
}

/// The Raft node.
pub type Raft = openraft::Raft<TypeConfig>;
/// A log entry.
pub type Entry = openraft::Entry<TypeConfig>;
/// A position in the log: the leader's term and id, and the index.
pub type LogId = openraft::LogId<MemberId>;
/// A leader: its term and its id.
pub type LeaderId = openraft::LeaderId<MemberId>;
/// The vote of a member in a term.
pub type Vote = openraft::Vote<MemberId>;
/// A membership, and the log position where it was set.
pub type StoredMembership = openraft::StoredMembership<MemberId, PeerNode>;
/// The position and membership of a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<MemberId, PeerNode>;
/// A snapshot with its data.
pub type Snapshot = openraft::Snapshot<TypeConfig>;
/// openraft's metrics, which change with every entry.
pub type RaftMetrics = openraft::RaftMetrics<MemberId, PeerNode>;
/// The part of openraft's metrics that changes only with the leader, the vote or the membership.
pub type ServerMetrics = openraft::metrics::RaftServerMetrics<MemberId, PeerNode>;
/// A storage error in the form that openraft expects.
pub type StorageError = openraft::StorageError<MemberId>;
