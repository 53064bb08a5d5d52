//! Runs `raftlookupd doctor`: makes the requests that consumers and new nsqds would make, and reports the problems.
//!
//! This file queries the members and probes the nsqds. `findings` (PURE) evaluates the results.

mod findings;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::api::{
    Channels, ClusterHealth, ClusterStatus, ListedNsqd, Nodes, Nsqds, Producer, Topics,
};
use crate::commands::address::Address;
use crate::commands::credentials::Https;
use crate::commands::endpoints::{ClusterClient, Target};
use crate::commands::name;
use crate::commands::nsqd_client::{
    NsqdError, connect, info, is_loopback, is_unusable, resolve, try_each,
};
use crate::commands::output::{counted, note, print};
use crate::config::{join_host_port, split_host_port};
use crate::error::{Failed, FailureKind};
use findings::{ChannelsError, Finding, Member, Nsqd, Said, Seen, Visit, judge};

/// Finds out why consumers do not reach nsqds, or nsqds their lookupds
///
/// Run it where a consumer or an nsqd runs: it asks each endpoint, and then dials each listed nsqd
/// there, as consumers would. Anybody who reaches a member's TCP port can register any address. So it
/// only connects to it and asks which nsqd it is, without a token, follows no redirect, reads at most 64 KiB,
/// and leaves out link-local addresses and those where clouds serve credentials.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd doctor --endpoints=host1:4161,host2:4161,host3:4161
  raftlookupd doctor orders           check only the nsqds of this topic
Exit status: 0 nothing is wrong, 1 a problem was found, 3 no endpoint responds.")]
pub(super) struct Doctor {
    /// Only check the nsqds of this topic
    #[arg(value_parser = name)]
    topic: Option<String>,
    #[command(flatten)]
    target: Target,
}

/// Checks everything, and prints what was found.
pub(super) async fn run(doctor: Doctor) -> std::result::Result<(), Failed> {
    let mut seen = survey(&doctor.target, doctor.topic.as_deref()).await?;
    visit_all(&mut seen.nsqds).await;
    let found = judge(&seen);
    let checked = checked(&seen);
    let answer = json!({ "checked": checked, "findings": found });
    let text = if found.is_empty() {
        format!("nothing is wrong: {checked}\n")
    } else {
        found.iter().map(Finding::lines).collect()
    };
    print(doctor.target.output, &answer, &text)?;
    let unused = seen.unused_members().join(", ");
    if !unused.is_empty() {
        note(&format!(
            "none of these nsqds is connected to {unused}: see raftlookupd nsqds update"
        ));
    }
    if found.is_empty() {
        return Ok(());
    }
    note(&format!("checked {checked}"));
    let count = match found.len() {
        1 => "one finding".into(),
        count => format!("{count} findings"),
    };
    Err(Failed::new(FailureKind::Failed, count))
}

fn checked(seen: &Seen) -> String {
    let answered = seen.members.iter().filter(|member| member.said.is_ok());
    let members = counted(answered.count(), "member");
    let visited = seen
        .nsqds
        .iter()
        .filter(|nsqd| nsqd.visit.is_some())
        .count();
    let nsqds = match seen.nsqds.len() {
        all if all == visited => counted(all, "nsqd"),
        all => format!("{visited} of {all} nsqds"),
    };
    format!("{members} and {nsqds}")
}

/// The same timeout as nsqd's for its request for channels.
const ANSWER: Duration = Duration::from_secs(5);

/// Queries all endpoints.
async fn survey(target: &Target, topic: Option<&str>) -> Result<Seen, Failed> {
    let operator = target.client()?.with_timeout(ANSWER);
    let mut members = Vec::new();
    let mut answering = Vec::new();
    for endpoint in &target.endpoints {
        let said = ask_member(&operator, &target.https, endpoint, topic)
            .await
            .map_err(|failed| failed.reason);
        if let Ok(said) = &said {
            answering.push((endpoint, said.name.clone()));
        }
        members.push(Member {
            endpoint: endpoint.to_string(),
            said,
        });
    }
    let silent: Vec<String> = members
        .iter()
        .filter_map(|member| {
            let reason = member.said.as_ref().err()?;
            Some(format!("{}: {reason}", member.endpoint))
        })
        .collect();
    let Some((endpoint, _)) = answering.first() else {
        return Err(Failed::new(FailureKind::Unreachable, silent.join("; ")));
    };
    let registry = ask_registry(&operator, endpoint, topic).await;
    let (topics, mut nsqds) = registry.map_err(|reason| {
        let reason = format!("{endpoint}: {reason}");
        Failed::new(FailureKind::Unreachable, reason)
    })?;
    for (endpoint, member) in answering {
        if let Err(reason) = ask_connections(&operator, endpoint, &member, &mut nsqds).await {
            note(&format!(
                "{endpoint}: the connections of nsqds were not checked, which requires 0.2.0: {reason}"
            ));
        }
    }
    Ok(Seen {
        members,
        topic: topic.map(String::from),
        topics,
        nsqds,
    })
}

async fn ask_member(
    operator: &ClusterClient,
    https: &Https,
    endpoint: &Address,
    topic: Option<&str>,
) -> Result<Said, Failed> {
    let status: ClusterStatus = operator.read_at(endpoint, "/cluster/status", &[]).await?;
    let health: ClusterHealth = operator.read_at(endpoint, "/cluster/health", &[]).await?;
    let topic = topic.unwrap_or("doctor");
    let channels = match &status.http_address {
        Some(address) => fetch_channels_at(address, topic, &status.cluster_id).await,
        None => fetch_channels(endpoint, https, topic, &status.cluster_id).await,
    };
    let http_address = status
        .http_address
        .unwrap_or_else(|| endpoint.host_port().into());
    Ok(Said {
        name: status.name,
        cluster_id: status.cluster_id,
        initial_cluster: status.initial_cluster,
        members: status.members.len(),
        applied_index: status.applied_index,
        state_hash: status.state_hash,
        complaints: health.complaints,
        warnings: health.warnings,
        http_address,
        channels: channels.err(),
    })
}

/// Requests the channels of a topic as an nsqd does: in plain HTTP, at the address that the member announces.
async fn fetch_channels_at(
    address: &str,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let (host, port) = split_host_port(address).map_err(String::from)?;
    let addresses = resolve(host, port.parse().unwrap_or_default()).await;
    let fetch = async |address: SocketAddr| {
        let address = Address::parse(&address.to_string())?;
        fetch_channels(&address, &Https::default(), topic, cluster_id).await
    };
    try_each(&addresses.map_err(|error| error.to_string())?, fetch).await
}

/// Requests the channels of a topic without a token, and checks that they come from this cluster.
async fn fetch_channels(
    address: &Address,
    https: &Https,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let client = ClusterClient::new(vec![address.clone()], https, None)?.with_timeout(ANSWER);
    let _: Channels = client
        .read_at(address, "/channels", &[("topic", topic)])
        .await?;
    match client
        .read_at::<ClusterStatus>(address, "/cluster/status", &[])
        .await
    {
        Ok(status) if status.cluster_id != cluster_id => {
            Err(format!("{} of another cluster responds there", status.name).into())
        }
        // The status may need a token.
        Ok(_) | Err(_) => Ok(()),
    }
}

impl From<Failed> for ChannelsError {
    fn from(failed: Failed) -> Self {
        match failed.kind {
            FailureKind::Denied => ChannelsError::Denied,
            _ => ChannelsError::Unreachable(failed.reason),
        }
    }
}

impl From<String> for ChannelsError {
    fn from(reason: String) -> Self {
        ChannelsError::Unreachable(reason)
    }
}

/// Returns all topics, and the listed nsqds: those of one topic, or all.
async fn ask_registry(
    client: &ClusterClient,
    endpoint: &Address,
    topic: Option<&str>,
) -> Result<(Vec<String>, Vec<Nsqd>), Failed> {
    let topics: Topics = client.read_at(endpoint, "/topics", &[]).await?;
    let nodes: Nodes = client.read_at(endpoint, "/nodes", &[]).await?;
    let of_topic =
        |node: &ListedNsqd| topic.is_none_or(|topic| node.topics.iter().any(|name| name == topic));
    let nsqds = nodes
        .producers
        .into_iter()
        .filter(of_topic)
        .map(|node| Nsqd {
            tcp_port: port(node.producer.tcp_port),
            http_port: port(node.producer.http_port),
            host: node.producer.broadcast_address,
            tombstones: node.topics.into_iter().zip(node.tombstones).collect(),
            ..Nsqd::default()
        });
    Ok((topics.topics, nsqds.collect()))
}

fn key(producer: &Producer) -> (String, u16) {
    (producer.broadcast_address.clone(), port(producer.tcp_port))
}

/// An nsqd can announce any number. Nothing listens on port 0.
fn port(announced: i64) -> u16 {
    announced.try_into().unwrap_or_default()
}

/// Records where the nsqds are connected. Each member knows only its own connections, and members of version 0.1.0 do
/// not list them.
async fn ask_connections(
    client: &ClusterClient,
    endpoint: &Address,
    member: &str,
    nsqds: &mut [Nsqd],
) -> Result<(), Failed> {
    let listed: Nsqds = client.read_at(endpoint, "/nsqds", &[]).await?;
    let mut listed: BTreeMap<_, _> = listed
        .nsqds
        .into_iter()
        .map(|one| (key(&one.producer), one))
        .collect();
    for nsqd in nsqds {
        let Some(listed) = listed.remove(&(nsqd.host.clone(), nsqd.tcp_port)) else {
            continue;
        };
        let members = nsqd.members.get_or_insert_default();
        members.extend(listed.members);
        // Without a quorum, the registry does not have new connections.
        members.extend(listed.connections.first().map(|_| member.to_string()));
        let is_remote = |origin: &String| {
            origin
                .parse()
                .is_ok_and(|origin: SocketAddr| !is_loopback(origin.ip()))
        };
        if listed.connections.iter().any(is_remote) {
            nsqd.remote_members.insert(member.into());
        }
        match &listed.connections[..] {
            [one] => nsqd
                .origins
                .extend(one.rsplit_once(':').map(|(host, _)| host.into())),
            // With their ports: nsqds behind one NAT come from the same host.
            _ => nsqd.origins.extend(listed.connections),
        }
    }
    Ok(())
}

/// How many nsqds are probed at the same time.
const AT_ONCE: usize = 16;

/// Timeout for all probes together. The nsqds that have not been probed by then are not evaluated.
const ALL: Duration = Duration::from_secs(60);

/// Probes all nsqds, with bounded concurrency.
async fn visit_all(nsqds: &mut [Nsqd]) {
    let places = Arc::new(Semaphore::new(AT_ONCE));
    let end = Instant::now() + ALL;
    let mut visits = JoinSet::new();
    for (number, nsqd) in nsqds.iter().cloned().enumerate() {
        let places = places.clone();
        visits.spawn(async move {
            let _place = places.acquire_owned().await;
            (number, visit(&nsqd).await)
        });
    }
    while let Ok(Some(Ok((number, met)))) = timeout_at(end, visits.join_next()).await {
        if let Some(nsqd) = nsqds.get_mut(number) {
            nsqd.visit = Some(met);
        }
    }
}

async fn visit(nsqd: &Nsqd) -> Visit {
    let addresses = match resolve(&nsqd.host, nsqd.tcp_port).await {
        Ok(addresses) => addresses,
        Err(error) => return Visit::Unknown(error.to_string()),
    };
    if let Some(first) = addresses.first()
        && addresses.iter().all(|address| is_unusable(address.ip()))
    {
        return Visit::Unusable(first.ip().to_string());
    }
    if let Err(reason) = try_each(&addresses, connect).await {
        return Visit::Unreachable(reason);
    }
    let identify = async |address: SocketAddr| {
        match info(SocketAddr::new(address.ip(), nsqd.http_port)).await {
            Ok(info) => Ok(Some(info)),
            // Only an nsqd responds like this. Its identity cannot be requested without its certificates.
            Err(NsqdError::TlsRequired) => Ok(None),
            Err(NsqdError::Other(reason)) => Err(reason),
        }
    };
    match try_each(&addresses, identify).await {
        Ok(Some(info)) if info.broadcast_address != nsqd.host || info.tcp_port != nsqd.tcp_port => {
            let announced = join_host_port(&info.broadcast_address, info.tcp_port);
            let version = info.version;
            Visit::Other(format!(
                "another nsqd {version}, which announces {announced}"
            ))
        }
        Ok(_) => Visit::Met,
        Err(reason) => Visit::Silent(reason),
    }
}
