//! Connects to an nsqd: collects the facts from which `route` chooses the address, and dials it.

mod route;

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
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
use crate::nsqd::client::identity::{AddressKind, ExpectedProcess};
use crate::nsqd::client::{NsqdClient, NsqdError, STEP_TIMEOUT, http_port};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::EMPTY_REGISTRY;
use route::{Route, RouteFacts, choose_route, fallback_addresses};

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
        self.connect_beside(target, || self.other_nsqd_at_source(target))
            .await
    }

    /// `find_other_nsqd` names another nsqd with the same source address and HTTP port.
    pub(super) async fn connect_beside(
        &self,
        target: &Target,
        find_other_nsqd: impl Fn() -> Option<String>,
    ) -> Result<NsqdClient, NsqdError> {
        let nsqd = &target.nsqd;
        let source: SocketAddr = nsqd
            .remote_address
            .parse()
            .map_err(|_| String::from("its connection has no source address"))?;
        let source = source.ip().to_canonical();
        // A slow resolver must not delay the nsqds for which the broadcast address cannot matter.
        let may_use_broadcast_address =
            self.allowed.is_some() || find_other_nsqd().is_some() && is_this_machine(source);
        let mut resolved = if may_use_broadcast_address {
            self.resolve(&nsqd.broadcast_address).await
        } else {
            Ok(Vec::new())
        };
        // Another nsqd may have connected while the name was resolved.
        let other_nsqd = find_other_nsqd();
        let facts = RouteFacts {
            host: &nsqd.broadcast_address,
            resolved: resolved.as_deref().unwrap_or_default(),
            source,
            destination: target.destination,
            is_source_shared: other_nsqd.is_some(),
            allowed: self.allowed.as_ref(),
        };
        let source_error = match choose_route(&facts, is_this_machine) {
            Route::Broadcast(ips) => return self.connect_to_broadcast_address(&ips, target).await,
            Route::Source => match self.connect_to_source(source, target).await {
                Ok(client) => return Ok(client),
                // The address works, so advice about other addresses would mislead.
                Err(error @ (NsqdError::OtherHostname { .. } | NsqdError::MayBeForeign { .. })) => {
                    return Err(format!("at {source}, from which it connects: {error}").into());
                }
                Err(error) => error,
            },
            Route::Refused => NsqdError::Other(format!(
                "{} also connects from there, and announces the same HTTP port",
                other_nsqd.as_deref().unwrap_or_default()
            )),
        };
        // Without a resolved name, advice about the broadcast address is a guess. Only an adoption can wait for that.
        if target.expected == ExpectedProcess::SameHostname
            && other_nsqd.is_none()
            && !self.has_other_address(nsqd, source).await
        {
            return Err(format!("at {source}, from which it connects: {source_error}").into());
        }
        let mut fallback = Vec::new();
        if matches!(source_error, NsqdError::Unreachable { .. }) {
            if !may_use_broadcast_address && is_this_machine(source) {
                resolved = self.resolve(&nsqd.broadcast_address).await;
            }
            fallback = fallback_addresses(
                source,
                resolved.as_deref().unwrap_or_default(),
                is_this_machine,
            );
        }
        let connected = if fallback.is_empty() {
            Err(self.why_not_broadcast_address(resolved.err()).into())
        } else {
            self.connect_to_broadcast_address(&fallback, target).await
        };
        connected.map_err(|error| {
            format!("at {source}, from which it connects: {source_error}; {error}").into()
        })
    }

    async fn connect_to_source(
        &self,
        source: IpAddr,
        target: &Target,
    ) -> Result<NsqdClient, NsqdError> {
        let addresses = [source];
        let connect = |kind| self.connect_to_any(&addresses, kind, target);
        let connected = connect(AddressKind::Source).await;
        // The name is resolved only now, because a slow resolver must not delay the usual visit.
        if matches!(connected, Err(NsqdError::OtherHostname { .. }))
            && let Ok(resolved) = self.resolve(&target.nsqd.broadcast_address).await
            && resolved.iter().any(|ip| ip.to_canonical() == source)
        {
            // Consumers reach that same nsqd, so its machine has merely been renamed.
            return connect(AddressKind::Broadcast).await;
        }
        connected
    }

    /// Whether an nsqd's broadcast address leads anywhere but to its source address.
    async fn has_other_address(&self, nsqd: &Producer, source: IpAddr) -> bool {
        let resolved = self.resolve(&nsqd.broadcast_address).await;
        resolved.is_ok_and(|ips| ips.iter().any(|ip| ip.to_canonical() != source))
    }

    fn why_not_broadcast_address(&self, resolve_error: Option<ResolveError>) -> String {
        match (resolve_error, &self.allowed) {
            (Some(error), _) => format!("at its broadcast address: {error}"),
            (None, Some(_)) => "its broadcast address is outside --repair-allow".into(),
            (None, None) => "its broadcast address is not tried without --repair-allow".into(),
        }
    }

    async fn connect_to_broadcast_address(
        &self,
        ips: &[IpAddr],
        target: &Target,
    ) -> Result<NsqdClient, NsqdError> {
        let connected = self
            .connect_to_any(ips, AddressKind::Broadcast, target)
            .await;
        connected.map_err(|error| {
            // The name may resolve differently here than the operator expects.
            let ips = Vec::from_iter(ips.iter().map(IpAddr::to_string)).join(", ");
            format!("at its broadcast address ({ips}): {error}").into()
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
        kind: AddressKind,
        target: &Target,
    ) -> Result<NsqdClient, NsqdError> {
        let nsqd = &target.nsqd;
        let addresses = Vec::from_iter(ips.iter().map(|ip| SocketAddr::new(*ip, http_port(nsqd))));
        let tls = self.tls.borrow().clone();
        let connected =
            NsqdClient::connect_to_any(&addresses, kind, nsqd, target.expected, &tls).await;
        connected
            .map_err(|error| error.with_tls_advice("--nsqd-tls-root-ca-file and --nsqd-tls-cert"))
    }

    pub(super) async fn resolve(&self, host: &str) -> Result<Vec<IpAddr>, ResolveError> {
        if let Ok(ip) = host.parse() {
            return Ok(vec![ip]);
        }
        let host = host.to_owned();
        let lookup = async {
            let permit = self.resolver_permits.clone().acquire_owned().await;
            // A task of its own keeps the permit for as long as the thread is blocked, also after the timeout.
            let task = tokio::spawn(async move {
                let _permit = permit;
                resolve(&host, 0, Duration::MAX).await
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
/// Only for such an address is there a route from itself to itself, and connecting a UDP socket sends no packet.
/// Listing the interfaces needs netlink, which the systemd unit forbids, and binding alone proves nothing, because a
/// machine with keepalived lets a socket bind any address.
fn is_this_machine(ip: IpAddr) -> bool {
    const ANY_PORT: u16 = 9;
    let ip = ip.to_canonical();
    let bound = match ip {
        // Left to itself, Linux would send to a secondary address from the first one of its subnet.
        IpAddr::V4(_) => ip,
        // With `ip_nonlocal_bind`, IPv6 also connects from a foreign address, so the kernel must choose the source.
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let find_source = || {
        let socket = UdpSocket::bind((bound, 0))?;
        socket.connect((ip, ANY_PORT))?;
        socket.local_addr()
    };
    is_loopback(ip) || find_source().is_ok_and(|source| source.ip() == ip)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use raftlookupd_test_kit::skip::skip;

    use super::*;
    use crate::metrics::Metrics;
    use crate::nsqd::owner::OwnerSettings;
    use crate::security::tls::cli_client_config;

    /// A machine with two addresses in each subnet, on which sockets may bind any address.
    const NETWORK: &str = "
        PATH=$PATH:/usr/sbin
        ip link add eth0 type veth peer name eth1
        for link in lo eth0 eth1; do ip link set $link up; done
        for address in 10.9.0.1/24 10.9.0.101/24 'fd00::1/64 nodad' 'fd00::101/64 nodad'; do
            ip address add $address dev eth0
        done
        for family in ipv4 ipv6; do echo 1 >/proc/sys/net/$family/ip_nonlocal_bind; done
        IN_NAMESPACE=1 exec \"$0\" \"$@\"";

    /// Runs the test of this name again in a network namespace. Returns `true` in that run.
    fn is_in_namespace(test: &str) -> bool {
        if std::env::var_os("IN_NAMESPACE").is_some() {
            return true;
        }
        let in_namespace = || {
            let mut command = Command::new("unshare");
            command.args(["--net", "sh", "-ec", NETWORK]);
            command
        };
        if !in_namespace()
            .arg("true")
            .output()
            .is_ok_and(|output| output.status.success())
        {
            skip("run as root, with iproute2");
            return false;
        }
        let output = in_namespace()
            .arg(std::env::current_exe().unwrap())
            .args(["--ignored", test])
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains(" 1 passed"), "{stdout}");
        false
    }

    #[test]
    #[ignore = "needs root, and runs in the second tier"]
    fn secondary_addresses_are_this_machine_but_their_neighbours_are_not() {
        if !is_in_namespace("secondary_addresses_are_this_machine") {
            return;
        }
        for own in [
            "127.0.1.1",
            "10.9.0.1",
            "10.9.0.101",
            "::ffff:10.9.0.101",
            "fd00::1",
            "fd00::101",
        ] {
            assert!(is_this_machine(own.parse().unwrap()), "{own}");
        }
        for other in ["10.9.0.2", "10.9.0.255", "0.0.0.0", "fd00::2"] {
            assert!(!is_this_machine(other.parse().unwrap()), "{other}");
        }
    }

    #[tokio::test]
    #[ignore = "needs root, and runs in the second tier"]
    async fn a_renamed_machine_is_reached_only_if_its_connected_nsqd_announces_the_source_address()
    {
        if !is_in_namespace("a_renamed_machine_is_reached") {
            return;
        }
        let settings = OwnerSettings::with_timeout(Duration::from_secs(60));
        let owner = OwnerHandle::new(settings, watch::channel(None).1, Arc::new(Metrics::new()));
        let tls = watch::channel(cli_client_config(None, None).unwrap()).1;
        let connector = NsqdConnector::new(owner, tls, None);
        for (announced, expected, is_reached) in [
            ("10.9.0.1", ExpectedProcess::Registered, true),
            ("10.9.0.101", ExpectedProcess::Registered, false),
            ("10.9.0.1", ExpectedProcess::SameHostname, false),
        ] {
            let listener = tokio::net::TcpListener::bind("10.9.0.1:0").await.unwrap();
            let nsqd = Producer {
                remote_address: "10.9.0.1:1".into(),
                hostname: "old".into(),
                broadcast_address: announced.into(),
                http_port: listener.local_addr().unwrap().port().into(),
                ..Producer::default()
            };
            let info = serde_json::json!({
                "version": "", "broadcast_address": announced, "hostname": "new", "tcp_port": 0
            });
            let router = axum::Router::new().fallback(info.to_string());
            tokio::spawn(axum::serve(listener, router).into_future());
            let destination = None;
            let error = connector
                .connect(&Target {
                    nsqd,
                    destination,
                    expected,
                })
                .await
                .err();
            assert_eq!(error.is_none(), is_reached, "{error:?}");
            let ending = match expected {
                ExpectedProcess::SameHostname => "another installation",
                _ => "restart the nsqd",
            };
            assert!(error.is_none_or(|error| error.to_string().ends_with(ending)));
        }
    }
}
