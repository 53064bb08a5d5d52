//! Binds the ports of a member, which it does before it changes anything on disk.

use std::net::{SocketAddr, TcpListener};
use std::sync::LazyLock;

use super::data_path::{DataPathCandidates, explain_permission_error};
use crate::config::{Config, DEFAULT_PEER_PORT};
use crate::error::{Error, Result};
use crate::net::address::is_loopback;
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

/// Where the member listens for its peers; `None` for a cluster of one without `--peer-address`.
pub(super) fn peer_listen_address<'a>(
    config: &'a Config,
    data_path: &DataPathCandidates,
) -> Result<Option<&'a str>> {
    if let Some(address) = &config.peer_address {
        return Ok(Some(address));
    }
    // A member that began among others must not be cut off from them because its --initial-cluster was left out.
    let dir = &data_path.preferred;
    let is_alone = config.initial_cluster.is_none()
        && raftlookupd_raft::is_single_member(dir)
            .map_err(|error| explain_permission_error(Error::Start(error), dir))?;
    Ok((!is_alone).then_some(&DEFAULT_PEER_ADDRESS))
}

/// Refuses a peer port that strangers could use. Whoever speaks the protocol of members can replace a member, and change
/// the registry.
pub(super) fn check_peer_port_is_guarded(config: &Config, address: SocketAddr) -> Result<()> {
    let is_guarded = config.cluster_secret_file.is_some()
        || config.peer_tls_files().is_some()
        || config.peer_allow.is_some();
    if is_guarded || is_loopback(address.ip()) {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "any machine that reaches the peer port {} could take over the cluster: add --cluster-secret-file with the same \
         file on all members, such as the output of `openssl rand -hex 32`. If other members already run without a secret, \
         add --peer-allow with the addresses of all members, and 127.0.0.1",
        address.port()
    )))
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
        let peers = bind(peer_listen_address(config, &data_path)?)?;
        if let Some(peers) = &peers {
            check_peer_port_is_guarded(config, local_address(peers)?)?;
        }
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
