//! Finds the address at which this member reaches an nsqd.
//!
//! Any client can send an IDENTIFY, so it must not be able to aim a member at other hosts. A member therefore uses the
//! nsqd's broadcast address only inside the networks of `--repair-allow`, and otherwise the address that the session comes
//! from. If the first resolves but does not respond, it does not try the second, which may be a load balancer: one request
//! there can reach the right nsqd, and the next one another.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::Networks;
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::scheduler::Target;
use crate::api::Producer;
use crate::http_client::dial::{ResolveError, resolve};
use crate::net::address::join_host_port;
use crate::nsqd::client::{NsqdClient, NsqdError, STEP_TIMEOUT, http_port};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::EMPTY_REGISTRY;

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
        let why_not_broadcast = match self.allowed_addresses(nsqd).await {
            Ok(addresses) => {
                let connected = self.connect_to_any(&addresses, nsqd).await;
                return connected
                    .map_err(|error| format!("at its broadcast address: {error}").into());
            }
            Err(reason) => reason,
        };
        let origin: SocketAddr = nsqd
            .remote_address
            .parse()
            .map_err(|_| String::from("its connection has no source address"))?;
        let ip = origin.ip().to_canonical();
        let connected = match self.other_nsqd_at_source(target) {
            Some(other) => Err(format!(
                "{other} also connects from there, and announces the same HTTP port"
            )
            .into()),
            None => {
                self.connect_to_any(&[SocketAddr::new(ip, http_port(nsqd))], nsqd)
                    .await
            }
        };
        connected.map_err(|error| {
            format!("at {ip}, from which it connects: {error}; {why_not_broadcast}").into()
        })
    }

    /// The addresses of the nsqd's broadcast address that are inside `--repair-allow`, or why there are none.
    async fn allowed_addresses(&self, nsqd: &Producer) -> Result<Vec<SocketAddr>, String> {
        let allowed = self
            .allowed
            .as_ref()
            .ok_or("its broadcast address is not tried without --repair-allow")?;
        let mut addresses = self
            .resolve(nsqd)
            .await
            .map_err(|error| format!("at its broadcast address: {error}"))?;
        addresses.retain(|address| allowed.contains(address.ip()));
        if addresses.is_empty() {
            return Err("its broadcast address is outside --repair-allow".into());
        }
        Ok(addresses)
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
        addresses: &[SocketAddr],
        nsqd: &Producer,
    ) -> Result<NsqdClient, NsqdError> {
        let tls = self.tls.borrow().clone();
        let connected = NsqdClient::connect_to_any(addresses, nsqd, &tls).await;
        connected
            .map_err(|error| error.with_tls_advice("--nsqd-tls-root-ca-file and --nsqd-tls-cert"))
    }

    async fn resolve(&self, nsqd: &Producer) -> Result<Vec<SocketAddr>, ResolveError> {
        let port = http_port(nsqd);
        if let Ok(ip) = nsqd.broadcast_address.parse() {
            return Ok(vec![SocketAddr::new(ip, port)]);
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
        timeout(STEP_TIMEOUT, lookup)
            .await
            .unwrap_or(Err(ResolveError::Timeout(STEP_TIMEOUT)))
    }
}
