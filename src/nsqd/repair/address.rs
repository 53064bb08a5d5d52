//! Connects to an nsqd: collects the facts from which `route` chooses the address, and dials it.

mod route;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::Networks;
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::scheduler::Target;
use crate::api::Producer;
use crate::http_client::dial::{ResolveError, resolve};
use crate::net::address::{is_loopback, join_host_port};
use crate::nsqd::client::{NsqdClient, NsqdError, STEP_TIMEOUT, http_port};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::EMPTY_REGISTRY;
use route::{Route, RouteFacts, choose_route};

/// The system's resolver blocks a thread for each name, and the member needs those threads for its files.
const MAX_RESOLVING_NAMES: usize = 4;

/// Connects to nsqds.
pub(super) struct NsqdConnector {
    owner: OwnerHandle,
    tls: watch::Receiver<ClientConfig>,
    allowed: Option<Networks>,
    resolver_permits: Arc<Semaphore>,
}

impl NsqdConnector {
    pub(super) fn new(
        owner: OwnerHandle,
        tls: watch::Receiver<ClientConfig>,
        allowed: Option<Networks>,
    ) -> Self {
        NsqdConnector {
            owner,
            tls,
            allowed,
            resolver_permits: Arc::new(Semaphore::new(MAX_RESOLVING_NAMES)),
        }
    }

    pub(super) async fn connect(&self, target: &Target) -> Result<NsqdClient, NsqdError> {
        let nsqd = &target.nsqd;
        let source: SocketAddr = nsqd
            .remote_address
            .parse()
            .map_err(|_| String::from("its connection has no source address"))?;
        let source = source.ip().to_canonical();
        // A slow resolver must not delay the nsqds for which the broadcast address cannot matter.
        let may_use_broadcast_address = self.allowed.is_some()
            || self.other_nsqd_at_source(target).is_some() && is_this_machine(source);
        let resolved = if may_use_broadcast_address {
            self.resolve(nsqd).await
        } else {
            Ok(Vec::new())
        };
        // Another nsqd may have connected while the name was resolved.
        let other_nsqd = self.other_nsqd_at_source(target);
        let facts = RouteFacts {
            host: &nsqd.broadcast_address,
            resolved: resolved.as_deref().unwrap_or_default(),
            source,
            destination: target.destination,
            is_source_shared: other_nsqd.is_some(),
            allowed: self.allowed.as_ref(),
        };
        let connected = match choose_route(&facts, is_this_machine) {
            Route::Broadcast(addresses) => {
                let connected = self.connect_to_any(&addresses, nsqd).await;
                // The name may resolve differently here than the operator expects.
                let ips = Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(", ");
                return connected
                    .map_err(|error| format!("at its broadcast address ({ips}): {error}").into());
            }
            Route::Source => self.connect_to_any(&[source], nsqd).await,
            Route::Refused => Err(format!(
                "{} also connects from there, and announces the same HTTP port",
                other_nsqd.unwrap_or_default()
            )
            .into()),
        };
        let why_not_broadcast = match (resolved, &self.allowed) {
            (Err(error), _) => format!("at its broadcast address: {error}"),
            (Ok(_), Some(_)) => "its broadcast address is outside --repair-allow".into(),
            (Ok(_), None) => "its broadcast address is not tried without --repair-allow".into(),
        };
        connected.map_err(|error| {
            format!("at {source}, from which it connects: {error}; {why_not_broadcast}").into()
        })
    }

    fn other_nsqd_at_source(&self, target: &Target) -> Option<String> {
        let nsqd = &target.nsqd;
        let other = self.owner.read(|owner, db| {
            let db = db.unwrap_or(&EMPTY_REGISTRY);
            owner.other_nsqd_at(
                &target.producer_id(),
                &nsqd.remote_address,
                nsqd.http_port,
                db,
            )
        })?;
        Some(join_host_port(&other.broadcast_address, other.tcp_port))
    }

    async fn connect_to_any(
        &self,
        ips: &[IpAddr],
        nsqd: &Producer,
    ) -> Result<NsqdClient, NsqdError> {
        let addresses = Vec::from_iter(ips.iter().map(|ip| SocketAddr::new(*ip, http_port(nsqd))));
        let tls = self.tls.borrow().clone();
        let connected = NsqdClient::connect_to_any(&addresses, nsqd, &tls).await;
        connected
            .map_err(|error| error.with_tls_advice("--nsqd-tls-root-ca-file and --nsqd-tls-cert"))
    }

    async fn resolve(&self, nsqd: &Producer) -> Result<Vec<IpAddr>, ResolveError> {
        let port = http_port(nsqd);
        if let Ok(ip) = nsqd.broadcast_address.parse() {
            return Ok(vec![ip]);
        }
        let host = nsqd.broadcast_address.clone();
        let lookup = async {
            let permit = self.resolver_permits.clone().acquire_owned().await;
            // A task of its own keeps the permit for as long as the thread is blocked, also after the timeout.
            let task = tokio::spawn(async move {
                let _permit = permit;
                resolve(&host, port, Duration::MAX).await
            });
            task.await
                .map_err(|error| ResolveError::Failed(error.into()))?
        };
        let addresses = timeout(STEP_TIMEOUT, lookup)
            .await
            .unwrap_or(Err(ResolveError::Timeout(STEP_TIMEOUT)))?;
        Ok(addresses.iter().map(SocketAddr::ip).collect())
    }
}

/// Whether this machine has the address.
///
/// The kernel sends to such an address from the same one, and connecting a UDP socket sends no packet. Listing the
/// interfaces needs netlink, which the systemd unit forbids, and a machine with keepalived lets a socket bind any address.
fn is_this_machine(ip: IpAddr) -> bool {
    const ANY_PORT: u16 = 9;
    let ip = ip.to_canonical();
    let unspecified = match ip {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let find_source = || {
        let socket = UdpSocket::bind((unspecified, 0))?;
        socket.connect((ip, ANY_PORT))?;
        socket.local_addr()
    };
    is_loopback(ip) || find_source().is_ok_and(|source| source.ip() == ip)
}
