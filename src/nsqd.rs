//! Serves nsqds: V1 over TCP, and what their sessions register.
//!
//! - `connection` accepts connections, and moves bytes between each socket and a protocol session. `TcpInterface` holds what
//!   all connections share.
//! - [`protocol`] is that session: bytes in, actions out. PURE.
//! - `keeper` shares the owner between the connections and the registry, and waits for verdicts.
//! - [`owner`] knows what all sessions of this member want registered, compares it with what the
//!   registry records, and proposes the difference. PURE.

use std::sync::Arc;

use crate::accept::Slots;
use crate::config::Announcements;
use crate::metrics::Metrics;
use crate::nsqd::keeper::Keeper;
use crate::security::socket::Clients;
use crate::version;

pub(crate) mod connection;
pub(crate) mod keeper;
pub mod owner;
pub mod protocol;

/// The V1 interface of a member.
#[derive(Debug)]
pub(crate) struct TcpInterface {
    /// Limits connections.
    pub(crate) slots: Slots,
    /// Which nsqds may announce which addresses; `None` if all may announce any.
    pub(crate) announce_allow: Option<Announcements>,
    /// Counts session events.
    pub(crate) metrics: Arc<Metrics>,
    /// Keeps the sessions.
    pub(crate) keeper: Keeper,
    /// Sent in the answer to IDENTIFY.
    pub(crate) identity: IdentifyAnswer,
    /// For clients that use TLS; `None` if they cannot.
    pub(crate) tls: Option<Clients>,
}

/// How a member describes itself to an nsqd.
#[derive(Debug)]
pub(crate) struct IdentifyAnswer {
    /// Where nsqd reaches this member's HTTP interface.
    pub(crate) broadcast_address: String,
    /// The machine's hostname.
    pub(crate) hostname: String,
    /// The port of the V1 interface.
    pub(crate) tcp_port: u16,
    /// The port of the HTTP interface.
    pub(crate) http_port: u16,
}

impl IdentifyAnswer {
    /// The answer to IDENTIFY. nsqd only logs the version, but others parse it.
    pub(crate) fn body(&self) -> Vec<u8> {
        let identity = serde_json::json!({
            "tcp_port": self.tcp_port,
            "http_port": self.http_port,
            "version": version::NSQLOOKUPD,
            "hostname": self.hostname,
            "broadcast_address": self.broadcast_address,
        });
        identity.to_string().into_bytes()
    }
}
