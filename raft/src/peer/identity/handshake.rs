//! Identifies the two ends of a connection to each other, before anything else is exchanged.
//!
//! The client sends a [`HandshakeRequest`], and the server replies with a [`HandshakeResponse`]. Each consists of a
//! magic number, the protocol version, a length and an encoded value, together at most [`MAX_HANDSHAKE_BYTES`]. So an
//! unknown client can make this member buffer only that much. After the handshake, messages need no addresses, because
//! sender and recipient are known.
//!
//! Members of adjacent releases can communicate during a rolling upgrade. A server refuses a newer protocol version in
//! its own version, so that the client of a later release can retry with that one.

mod admission;
mod wire;

use std::net::IpAddr;

use raftlookupd_storage::feature_level::FeatureLevel;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};
use tracing::Level;

use crate::health::describe_rollback;
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::message::ConnectionClass;

pub(crate) use admission::{FenceReason, LocalIdentity, RemoteCaller};
pub use wire::MAGIC;
pub(crate) use wire::{
    HandshakeError, receive, receive_prelude, refuse_anonymously, send, send_bytes,
};

/// Version of the handshake, the frames and the messages.
pub(crate) const PROTOCOL_VERSION: u8 = 10;

/// What to do about members that support no common version.
const UPGRADE_ADVICE: &str = "Upgrade a cluster one release at a time: all members must run 0.16.1 before one of them \
    runs a later release. Alternatively, stop all members and upgrade them together: see docs/upgrading.md";

const ALLOWLIST_FLAG: &str = "--peer-allow";

/// Limits the size of a handshake request or response.
pub(crate) const MAX_HANDSHAKE_BYTES: usize = 1024;

/// Takes the place of the protocol version in the messages that authenticate with the cluster secret, which precede the
/// handshake. Members without a secret reject it with [`ConnectionRefusal::SecretOnOneSide`].
pub(crate) const AUTH_MARKER: u8 = 129;

/// Limits the name of a member, so that it fits into a handshake request.
const MAX_NAME_BYTES: usize = 255;

/// Limit the address and the reason in a refusal, so that they fit into a handshake response.
const MAX_ADDRESS_BYTES: usize = 300;

const MAX_REASON_BYTES: usize = 200;

/// Identifies a member by its cluster and its node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterNodeId {
    pub(crate) cluster: u128,
    pub(crate) id: MemberId,
}

/// The identity of one end of a connection. The name comes early, so that a packet capture shows the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerIdentity {
    pub(crate) feature_level: FeatureLevel,
    pub(crate) name: String,
    /// Random; chosen once for each data path.
    pub(crate) instance: u128,
    /// Chosen at each start of the process: see [`new_boot_id`](super::boot_history::new_boot_id).
    pub(crate) boot_id: u64,
    /// The member's cluster and node id, if it has joined one. Sent as soon as the identity file is read, before the
    /// member has loaded.
    pub(crate) cluster_node_id: Option<ClusterNodeId>,
    /// Peers show it to operators.
    pub(crate) software_version: String,
}

/// The member that the client intends to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipient {
    /// Its Raft node id, in the client's cluster.
    pub(crate) id: MemberId,
    /// The instance recorded for it.
    pub(crate) instance: u128,
}

/// The first message of the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandshakeRequest {
    pub(crate) from: PeerIdentity,
    /// The intended recipient; `None` to ask for the identity of any process.
    pub(crate) to: Option<Recipient>,
    /// The kind of messages that the connection is for.
    pub(crate) class: ConnectionClass,
    /// The client's record of the intended recipient.
    pub(crate) peer_record: Option<PeerRecord>,
}

/// The server's response to a [`HandshakeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandshakeResponse {
    pub(crate) from: PeerIdentity,
    /// The reason why the connection is refused; `None` if it is accepted.
    pub(crate) refusal: Option<ConnectionRefusal>,
    /// The server's record of the client.
    pub(crate) peer_record: Option<PeerRecord>,
}

/// The reason why a connection was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum ConnectionRefusal {
    /// The other side speaks another version of the protocol.
    #[error("it does not speak version {found} of the peer protocol. {UPGRADE_ADVICE}")]
    UnsupportedVersion { found: u8 },
    /// The server belongs to no cluster yet.
    #[error(
        "it has an empty data path, and belongs to no cluster yet. If it had data, check that its disk is mounted"
    )]
    NoCluster,
    /// The two belong to different clusters.
    #[error(
        "the two members belong to different clusters. If one of them has the wrong data, stop it, set its data \
         aside with `raftlookupd recover --set-aside`, and start it again"
    )]
    ForeignCluster,
    /// The address leads to a different member than the intended one.
    #[error("the address leads to member {id}")]
    WrongMember { id: MemberId },
    /// The server has the right node id, but another data path.
    #[error("the process at this address has the member's id, but a different data path")]
    WrongInstance,
    /// The client has the node id of a member, but another data path.
    #[error("the cluster has recorded a different data path for member {id}")]
    UnknownInstance { id: MemberId },
    /// The client's data path was rolled back: it does not cover the server's record of it.
    #[error("the member that connects was restored from an older copy")]
    SenderRolledBack,
    /// The server's data path was rolled back: it does not cover the client's record of it.
    #[error("the member that was dialled was restored from an older copy")]
    ReceiverRolledBack,
    /// Another process with the client's node id and instance responds at the member's address.
    #[error(
        "another process of member {id} responds at {address}: one of the two runs on a copy of the other's \
         data path, and must be stopped"
    )]
    DuplicateNode { id: MemberId, address: String },
    /// The server could not reach the member at its address, so it cannot verify that the client is that member.
    #[error(
        "member {id} is recorded at {address}, but cannot be reached there: {reason}{}",
        dial_back_advice(reason)
    )]
    DialBackFailed {
        id: MemberId,
        address: String,
        reason: String,
    },
    /// One of the two members has a cluster secret, the other has none.
    #[error(
        "only one of the two members has a cluster secret: start all members with the same --cluster-secret-file"
    )]
    SecretOnOneSide,
    /// No supported version sends this. It keeps the meaning of [`ReceiverRolledBack`](Self::ReceiverRolledBack), because
    /// any other refusal of a dial-back would let the peer count as verified.
    #[error("{}", ConnectionRefusal::ReceiverRolledBack)]
    Forked,
    /// The server's list of networks lacks this address, from which the connection has come.
    #[error(
        "connections from {source_ip} are refused there, because {ALLOWLIST_FLAG} lacks that address"
    )]
    NotAllowed { source_ip: IpAddr },
}

/// What to do about a failed dial-back. A refusal by the list of networks shows that the member's address is right.
fn dial_back_advice(reason: &str) -> &'static str {
    if reason.contains(ALLOWLIST_FLAG) {
        return "";
    }
    ". A moved member's new address is recorded once the leader has reached it. If that does not happen, correct its \
     --peer-broadcast-address"
}

impl ConnectionRefusal {
    /// Whether the refusal is normal while a cluster bootstraps, and not worth a warning.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, ConnectionRefusal::NoCluster)
    }

    /// The level at which both ends log the refusal.
    pub(crate) fn log_level(&self) -> Level {
        match self {
            // An outdated address causes these, as after each restart of a pod, until the DNS caches have expired.
            Self::DialBackFailed { .. } | Self::WrongMember { .. } => Level::WARN,
            _ => Level::ERROR,
        }
    }

    /// Whether the server reports that it does not cover the client's record of it.
    pub(crate) fn is_receiver_rolled_back(&self) -> bool {
        matches!(self, Self::ReceiverRolledBack | Self::Forked)
    }

    /// Describes the refusal of a connection between these members. Both ends show this text, so it names the member
    /// that was restored.
    pub(crate) fn describe(&self, client: &str, server: &str) -> String {
        match self {
            Self::SenderRolledBack => describe_rollback(client, server),
            Self::ReceiverRolledBack | Self::Forked => describe_rollback(server, client),
            _ => self.to_string(),
        }
    }

    /// Truncates the texts in the refusal, so that they fit into a handshake response.
    pub(crate) fn truncated(mut self) -> Self {
        match &mut self {
            ConnectionRefusal::DialBackFailed {
                address, reason, ..
            } => {
                truncate_text(address, MAX_ADDRESS_BYTES);
                truncate_text(reason, MAX_REASON_BYTES);
            }
            ConnectionRefusal::DuplicateNode { address, .. } => {
                truncate_text(address, MAX_ADDRESS_BYTES);
            }
            _ => {}
        }
        self
    }
}

/// Truncates a text to at most this many bytes, at a character boundary.
fn truncate_text(text: &mut String, max_bytes: usize) {
    if let Some(end) = (0..=max_bytes).rfind(|end| text.is_char_boundary(*end)) {
        text.truncate(end);
    }
}

#[cfg(test)]
mod tests;
