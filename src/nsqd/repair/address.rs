//! Finds the address at which this member reaches an nsqd.
//!
//! Any client can send an IDENTIFY, so it must not be able to aim a member at other hosts. A member therefore connects to
//! the address that the session comes from. If that is a load balancer or a proxy, it tries the nsqd's broadcast address,
//! but only inside the networks of `--repair-allow`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::Networks;
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::api::Producer;
use crate::http_client::dial::{ResolveError, resolve};
use crate::nsqd::client::{NsqdClient, NsqdError, STEP_TIMEOUT, http_port};

/// The system's resolver blocks a thread for each name, and the member needs those threads for its files.
const MAX_RESOLVING_NAMES: usize = 4;

/// Connects to nsqds.
pub(super) struct NsqdConnector {
    tls: watch::Receiver<ClientConfig>,
    allowed: Option<Networks>,
    resolver_permits: Arc<Semaphore>,
}

impl NsqdConnector {
    pub(super) fn new(tls: watch::Receiver<ClientConfig>, allowed: Option<Networks>) -> Self {
        NsqdConnector {
            tls,
            allowed,
            resolver_permits: Arc::new(Semaphore::new(MAX_RESOLVING_NAMES)),
        }
    }

    pub(super) async fn connect(&self, nsqd: &Producer) -> Result<NsqdClient, NsqdError> {
        let origin: SocketAddr = nsqd
            .remote_address
            .parse()
            .map_err(|_| String::from("its connection has no source address"))?;
        let source = SocketAddr::new(origin.ip().to_canonical(), http_port(nsqd));
        let at_source = match self.connect_to_any(&[source], nsqd).await {
            Ok(client) => return Ok(client),
            Err(error) => format!("at {}, from which it connects: {error}", source.ip()),
        };
        let Some(allowed) = &self.allowed else {
            return Err(at_source.into());
        };
        let at_broadcast_address = match self.resolve(nsqd).await {
            Ok(addresses) if addresses == [source] => return Err(at_source.into()),
            Ok(mut addresses) => {
                addresses.retain(|address| allowed.contains(address.ip()) && *address != source);
                match self.connect_to_any(&addresses, nsqd).await {
                    Ok(client) => return Ok(client),
                    Err(_) if addresses.is_empty() => "it is outside --repair-allow".into(),
                    Err(error) => error.to_string(),
                }
            }
            Err(error) => error.to_string(),
        };
        Err(format!("{at_source}; at its broadcast address: {at_broadcast_address}").into())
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
