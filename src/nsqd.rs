//! Serves nsqds: the V1 protocol over TCP, and the registrations of their sessions.
//!
//! - `connection` accepts connections, and moves bytes between each socket and its decoder. `TcpState` holds what all
//!   connections share.
//! - [`protocol`] is the decoder: bytes in, actions out. PURE.
//! - `handle` shares the owner between the connections and the Raft node, and waits for verdicts.
//! - `shared_scans` shares the search for pending registrations between HTTP requests.
//! - [`owner`] tracks what the sessions of this member have registered, compares that with what the registry records,
//!   and proposes the difference. PURE.
//! - `visits` connects to the nsqds' HTTP ports: to repair channels, to adopt nsqds, to confirm deletions, and to find the
//!   nsqds that have lost their disks.
//! - `broadcast_check` warns if nsqds never ask this member for channels.
//! - `client` sends requests to the HTTP port of an nsqd, for commands and for members.

use std::sync::Arc;

use raftlookupd_raft::LogRateLimiter;
use serde::Serialize;

use crate::config::{AnnounceAllowList, NsqdAck};
use crate::metrics::Metrics;
use crate::net::accept::ConnectionLimiter;
use crate::nsqd::broadcast_check::BroadcastCheck;
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::visits::Visits;
use crate::security::socket::ClientTlsAcceptor;
use crate::version;

pub(crate) mod broadcast_check;
pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod handle;
pub mod owner;
pub mod protocol;
pub(crate) mod shared_scans;
pub(crate) mod visits;

/// The state that all V1 connections of a member share.
#[derive(Debug)]
pub(crate) struct TcpState {
    /// Limits connections.
    pub(crate) limiter: ConnectionLimiter,
    /// Which nsqds may announce which addresses; `None` if all may announce any.
    pub(crate) announce_allow: Option<AnnounceAllowList>,
    /// Counts session events.
    pub(crate) metrics: Arc<Metrics>,
    /// The owner of the sessions.
    pub(crate) owner: OwnerHandle,
    /// The value of `--nsqd-ack`.
    pub(crate) nsqd_ack: NsqdAck,
    /// Finds out whether nsqds reach the address that this member announces.
    pub(crate) broadcast_check: Arc<BroadcastCheck>,
    /// `None` if repairs are off.
    pub(crate) visits: Option<Arc<Visits>>,
    /// Limits the lines about clients of other protocols, which may retry many times a second.
    pub(crate) log_limiter: LogRateLimiter,
    /// Sent in response to IDENTIFY.
    pub(crate) identify_response: IdentifyResponse,
    /// `None` if TLS is not configured.
    pub(crate) tls: Option<ClientTlsAcceptor>,
}

/// How a member describes itself to an nsqd.
#[derive(Debug)]
pub(crate) struct IdentifyResponse {
    /// Where nsqd reaches this member's HTTP interface.
    pub(crate) broadcast_address: String,
    /// The machine's hostname.
    pub(crate) hostname: String,
    /// The port of the V1 interface.
    pub(crate) tcp_port: u16,
    /// The port of the HTTP interface.
    pub(crate) http_port: u16,
}

impl IdentifyResponse {
    /// The JSON body. nsqd only logs the version, but other clients parse it.
    pub(crate) fn body(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Body<'a> {
            broadcast_address: &'a str,
            hostname: &'a str,
            http_port: u16,
            tcp_port: u16,
            version: &'a str,
        }
        let body = Body {
            broadcast_address: &self.broadcast_address,
            hostname: &self.hostname,
            http_port: self.http_port,
            tcp_port: self.tcp_port,
            version: version::NSQLOOKUPD_VERSION,
        };
        // Strings and numbers can always be written.
        serde_json::to_vec(&body).unwrap_or_default()
    }
}
