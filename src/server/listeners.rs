//! Binds the ports of a member, which it does before it changes anything on disk.

use std::net::{SocketAddr, TcpListener};
use std::sync::LazyLock;

use super::data_path::{DataPathCandidates, explain_permission_error};
use crate::config::{Config, DEFAULT_PEER_PORT};
use crate::error::{Error, Result};
use crate::net::listen;

/// The listeners of a member.
pub(super) struct Listeners {
    pub(super) tcp: TcpListener,
    /// Plain HTTP, HTTPS or both.
    pub(super) http: HttpListeners,
    /// `None` for a cluster of one without `--peer-address`. Several nsqlookupds can share a host,
    /// so their replacements must not all use the same additional port.
    pub(super) peers: Option<TcpListener>,
    pub(super) data_path: DataPathCandidates,
}

/// The listeners of the HTTP interface, of which there is at least one.
pub(super) struct HttpListeners {
    pub(super) plain: Option<TcpListener>,
    pub(super) tls: Option<TcpListener>,
}

impl HttpListeners {
    /// The port that the response to IDENTIFY reports.
    pub(super) fn port(&self) -> Result<u16> {
        let listener = self.plain.as_ref().or(self.tls.as_ref());
        listener.map_or(Ok(0), |listener| Ok(local_address(listener)?.port()))
    }
}

static DEFAULT_PEER_ADDRESS: LazyLock<String> =
    LazyLock::new(|| format!("0.0.0.0:{DEFAULT_PEER_PORT}"));

/// Where the member listens for its peers; `None` if that depends on the membership in its data path.
pub(super) fn configured_peer_address(config: &Config) -> Option<&str> {
    let default = config
        .initial_cluster
        .as_ref()
        .map(|_| DEFAULT_PEER_ADDRESS.as_str());
    config.peer_address.as_deref().or(default)
}

impl Listeners {
    pub(super) fn bind(config: &Config) -> Result<Listeners> {
        let bind = |address: Option<&str>| address.map(listen::bind).transpose();
        let tcp = listen::bind(&config.tcp_address)?;
        let http = HttpListeners {
            plain: bind(config.http_address())?,
            tls: bind(config.https_address())?,
        };
        let data_path = DataPathCandidates::choose(config, local_address(&tcp)?.port());
        let is_alone = || {
            let alone = raftlookupd_raft::is_single_member(&data_path.preferred);
            alone.map_err(|error| {
                explain_permission_error(Error::Start(error), &data_path.preferred)
            })
        };
        let peers = match configured_peer_address(config) {
            Some(address) => Some(listen::bind(address)?),
            None if is_alone()? => None,
            None => Some(listen::bind(&DEFAULT_PEER_ADDRESS)?),
        };
        Ok(Listeners {
            tcp,
            http,
            peers,
            data_path,
        })
    }
}

/// Returns the actual address of a listener, whose port may have been chosen by the system.
pub(super) fn local_address(listener: &TcpListener) -> Result<SocketAddr> {
    listener.local_addr().map_err(|source| Error::System {
        action: "get the address of a listener",
        source,
    })
}
