//! Warns if the other members cannot reach this member's peer listener. They would only report that it does not respond.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;

use crate::config::Config;
use crate::net::address::{host_defect, port_of, split_host_port};
use crate::net::client_ports::ClientPorts;

/// The names of the other members may not exist before those have started.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Returns a task that checks the address on which this member listens, and the one that it announces.
pub(super) fn check(config: &Config, listener: SocketAddr) -> impl Future<Output = ()> + use<> {
    let announced = config.peer_broadcast_address(listener.port());
    // The broadcast address has a warning of its own.
    if let Ok((host, _)) = split_host_port(&announced)
        && host != config.broadcast_address()
        && let Some(defect) = host_defect(host)
    {
        tracing::warn!(
            "the other members cannot reach this member at {announced:?}, because {defect}"
        );
    }
    if let Some(warning) = client_port_warning(config, listener.port()) {
        tracing::warn!("{warning}");
    }
    let addresses = match &config.initial_cluster {
        Some(members) => members.values().cloned().chain([announced]).collect(),
        None => Vec::new(),
    };
    async move {
        if listener.ip().to_canonical().is_loopback()
            && let Some(remote) = find_remote(addresses).await
        {
            tracing::warn!(
                "this member listens for its peers on the loopback address {listener}, which other machines cannot \
                 reach, but the cluster uses {remote}: set --peer-address to 0.0.0.0:{} or to an address of this \
                 machine. /etc/hosts often gives a machine's own name a loopback address",
                listener.port()
            );
        }
    }
}

/// Warns of members that are listed with a port on which this member serves nsqds or HTTP. It is no error, because
/// other machines may use their ports differently.
fn client_port_warning(config: &Config, peer_port: u16) -> Option<String> {
    let client_ports = ClientPorts {
        tcp: port_of(&config.tcp_address),
        http: config.http_address().and_then(port_of),
        https: config.https_address().and_then(port_of),
    };
    let members = config.initial_cluster.as_ref()?;
    let (port, flag) = members
        .values()
        .filter_map(|address| port_of(address))
        .filter(|port| *port != peer_port)
        .find_map(|port| Some((port, client_ports.flag_of(port)?)))?;
    let listed = members
        .iter()
        .filter(|(_, address)| port_of(address) == Some(port));
    let names = Vec::from_iter(listed.map(|(name, _)| name.as_str())).join(", ");
    Some(format!(
        "--initial-cluster lists {names} with port {port}, which is the port of {flag} here: check that it lists each \
         member's port of --peer-address, which is {peer_port} here"
    ))
}

/// The first of these `host:port`s that is not on loopback. Waits for names that do not resolve yet.
async fn find_remote(mut addresses: Vec<String>) -> Option<String> {
    loop {
        let mut unresolved = Vec::new();
        for address in addresses {
            match lookup_host(address.clone()).await {
                Ok(mut found) => {
                    if !found.any(|found| found.ip().to_canonical().is_loopback()) {
                        return Some(address);
                    }
                }
                Err(_) => unresolved.push(address),
            }
        }
        if unresolved.is_empty() {
            return None;
        }
        addresses = unresolved;
        tokio::time::sleep(RESOLVE_RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_address_outside_loopback_is_remote() {
        let local = ["127.0.1.1:4162", "[::1]:4162"].map(String::from).to_vec();
        assert_eq!(find_remote(local.clone()).await, None);
        let mixed = [local, vec!["192.0.2.1:4162".into()]].concat();
        assert_eq!(find_remote(mixed).await.unwrap(), "192.0.2.1:4162");
    }
}
