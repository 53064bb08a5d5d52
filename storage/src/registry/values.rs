//! Defines what a registration consists of, in nsqlookupd's terms. PURE.
//!
//! nsqlookupd keys everything by (category, key, subkey). Here the categories are types: a
//! *client* is a [`ProducerId`] with at least one attachment; a *topic* and a *channel* are names.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::encoding::copy_string;

/// Identifies a member by its Raft node id. Never reused within a cluster.
pub type MemberId = u64;

/// Milliseconds since the Unix epoch on the cluster's clock, stamped by the proposer of the event.
pub type UnixMillis = u64;

/// Identifies a producer by the smallest number that was free when it first attached, so it is the
/// same at every member.
pub type ProducerNumber = u32;

/// Identifies an attachment; assigned in the same way. The many claim rows store this number
/// instead of (producer, member). An attachment made after a detach gets another number while the
/// claims of the old one are still being removed.
pub type AttachmentNumber = u32;

/// A topic, and optionally one of its channels: nsqlookupd's key and subkey.
pub type RegistrationKey = (String, Option<String>);

/// The suffix that marks a topic or channel as ephemeral, as in nsqd and nsqlookupd.
const EPHEMERAL_SUFFIX: &str = "#ephemeral";

/// Whether a topic or channel of this name is removed with its last claim.
pub fn is_ephemeral(name: &str) -> bool {
    name.ends_with(EPHEMERAL_SUFFIX)
}

/// Identifies a producer: the address that a consumer dials.
///
/// An nsqd connected to three members is one producer.
///
/// Decode it only from a slice. Its address is borrowed from the input before it is copied, which fails with a reader.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProducerId {
    /// As sent in IDENTIFY; never resolved.
    #[serde(deserialize_with = "copy_string")]
    pub broadcast_address: String,
    /// As sent in IDENTIFY. Any 64-bit integer is allowed, as in nsqlookupd.
    pub tcp_port: i64,
}

/// An HTTP client that requested a change, or a member's [stand-in](Requester::member) for one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    /// Its address, `ip:port`.
    pub address: String,
    /// The name of its token, if it had one.
    pub token: Option<String>,
}

/// A member deletes names with the events of HTTP clients, and the stored history has no other cause for these. So it
/// names a stand-in, whose address no client can have.
impl Requester {
    /// The requester of a member's own deletion, with the nsqd on which the name was deleted, if that is the reason.
    pub fn member(nsqd: Option<&ProducerId>) -> Requester {
        let address = nsqd.map_or(MEMBER_ADDRESS.into(), |nsqd| {
            format!("{NSQD_PREFIX}{}:{}", nsqd.broadcast_address, nsqd.tcp_port)
        });
        Requester {
            address,
            token: None,
        }
    }

    /// Whether this is a member's stand-in.
    pub fn is_member(&self) -> bool {
        self.address == MEMBER_ADDRESS || self.address.starts_with(NSQD_PREFIX)
    }

    /// The nsqd that a member's stand-in names.
    pub fn nsqd(&self) -> Option<ProducerId> {
        let (host, port) = self.address.strip_prefix(NSQD_PREFIX)?.rsplit_once(':')?;
        Some(ProducerId {
            broadcast_address: host.into(),
            tcp_port: port.parse().ok()?,
        })
    }
}

/// The addresses of stand-ins. They are stored, so they must not change.
const MEMBER_ADDRESS: &str = "member";
const NSQD_PREFIX: &str = "nsqd ";

/// What nsqd reports about itself in IDENTIFY, beyond its [`ProducerId`].
///
/// **The encoding is frozen: never add, remove or reorder a field.** Fields are encoded by position in log entries,
/// rows, snapshots and backups, and their bytes are part of the state hash. A new IDENTIFY field needs a new event and a
/// new kind of row, as `CONTRIBUTING.md` describes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerInfo {
    /// The host's name.
    pub hostname: String,
    /// The port of nsqd's HTTP interface.
    pub http_port: i64,
    /// nsqd's version.
    pub version: String,
    /// Empty in nsqd up to v1.3.0.
    pub topology_zone: String,
    /// Empty in nsqd up to v1.3.0.
    pub topology_region: String,
}

/// Where an nsqd's HTTP port is, if no proxy is in between: the IP address from which it connects, with the announced port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpOrigin {
    ip: IpAddr,
    http_port: i64,
}

impl HttpOrigin {
    /// Returns `None` unless the remote address is an IP address with a port.
    pub fn new(remote_address: &str, http_port: i64) -> Option<HttpOrigin> {
        let ip = remote_address.parse::<SocketAddr>().ok()?.ip();
        Some(HttpOrigin { ip, http_port })
    }
}
