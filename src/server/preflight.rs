//! Runs the part of a start that neither opens the data path nor binds a port, for a member and for `check-config`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::data_path::DataPathCandidates;
use super::listeners::{check_peer_port_is_guarded, peer_listen_address};
use super::{data_path, peer_address};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::net::listen;
use crate::security::InterfaceSecurity;
use crate::security::expiry::{expiry_values, expiry_warnings};
use crate::text::durations::unix_millis;
use crate::text::user_file;
use crate::version;

/// A member waits until the names of its peers exist, but a check has to end.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Does everything that precedes the binding of the listeners. Warnings are logged.
pub(super) fn prepare(config: &Config) -> Result<(InterfaceSecurity, Arc<Metrics>)> {
    data_path::check_spelling(config)?;
    tracing::info!("{}", version::nsqlookupd_line());
    tracing::info!("{}", version::raftlookupd_line());
    if config.repair_allow.is_some() && !config.repair_channels {
        tracing::warn!("--repair-allow has no effect with --repair-channels=off");
    }
    if let Some(file) = config.file() {
        user_file::log_if_read_once("config", file.as_ref());
    }
    let metrics = Arc::new(Metrics::new());
    let security = InterfaceSecurity::load(config, &metrics)?;
    Ok((security, metrics))
}

/// Prepares a start, and then looks for the problems that a member finds only when it binds its listeners or runs.
pub(crate) async fn check(config: &Config) -> Result<()> {
    let (_, metrics) = prepare(config)?;
    if let Some(address) = check_listeners(config)? {
        check_peer_port_is_guarded(config, address)?;
        let checks = async {
            tokio::join!(
                peer_address::check(config, address),
                check_peer_allow(config)
            )
        };
        let _ = timeout(RESOLVE_TIMEOUT, checks).await;
    }
    let members = [(
        config.name().into(),
        expiry_values(metrics.certificate_periods()),
    )];
    for warning in expiry_warnings(&members, unix_millis() / 1000) {
        tracing::warn!("{warning}");
    }
    if let Some(schedule) = config.backup_schedule()
        && let Err(error) = check_backup_dir(&schedule.dir)
    {
        let dir = schedule.dir.display();
        tracing::warn!("cannot write backups to {dir}, the value of --backup-folder: {error}");
    }
    Ok(())
}

/// Warns of each member that has an address outside `--peer-allow`. This is no error, because the member may connect
/// from another address.
async fn check_peer_allow(config: &Config) {
    let (Some(allowed), Some(members)) = (&config.peer_allow, &config.initial_cluster) else {
        return;
    };
    let checks = members.iter().map(|(name, address)| async move {
        let mut found = lookup_host(address).await.into_iter().flatten();
        // The others have the same list, and a member also connects to its own address.
        let Some(refused) = found.find(|found| !allowed.contains(source_of(found.ip()))) else {
            return;
        };
        tracing::warn!(
            "--peer-allow excludes {}, which is an address of the member {name} ({address}): add it to the list of every \
             member",
            source_of(refused.ip())
        );
    });
    join_all(checks).await;
}

/// Where the connections of a member with this address probably come from. Debian gives a machine's own name the address
/// 127.0.1.1, but connections to that address come from 127.0.0.1.
fn source_of(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) if ip.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        other => other,
    }
}

/// Gives each listener the first of its addresses that no earlier listener has, as binding them would. Returns the
/// address of the peer listener.
fn check_listeners(config: &Config) -> Result<Option<SocketAddr>> {
    let mut taken: Vec<(&str, SocketAddr)> = Vec::new();
    let mut reserve = |flag, address: Option<&str>| {
        let Some(address) = address else {
            return Ok(None);
        };
        let mut reason = String::from("no such host");
        for candidate in listen::resolve(address)? {
            let conflict = taken
                .iter()
                .find(|(_, other)| listen::overlaps(candidate, *other));
            let Some((other, _)) = conflict else {
                taken.push((flag, candidate));
                return Ok(Some(candidate));
            };
            reason = format!("address already in use: --{other} and --{flag} have the same port");
        }
        let address = address.into();
        Err(Error::Listen { address, reason })
    };
    let tcp = reserve("tcp-address", Some(&config.tcp_address))?;
    reserve("http-address", config.http_address())?;
    reserve("https-address", config.https_address())?;
    let data_path = DataPathCandidates::choose(config, tcp.map_or(0, |tcp| tcp.port()));
    // The user who runs the check may not be allowed to read the member's data path.
    reserve(
        "peer-address",
        peer_listen_address(config, &data_path).unwrap_or(None),
    )
}

fn check_backup_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::read_dir(dir)?;
    Ok(rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?)
}
