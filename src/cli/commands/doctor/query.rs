//! Queries each endpoint, as consumers and new nsqds would.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::evidence::{ChannelsError, Evidence, MemberReport, SurveyedMember, SurveyedNsqd};
use crate::api::{ClusterHealth, ListedNsqd, PinnedNames, Producer};
use crate::cli::client::address::Address;
use crate::cli::client::credentials::TlsArgs;
use crate::cli::client::views::CombinedView;
use crate::cli::client::{ClientArgs, ClusterClient, combine_failures};
use crate::cli::fleet::selection::is_stranded;
use crate::error::{CliError, FailureKind};
use crate::http_client::dial::resolve;
use crate::net::address::{is_loopback, join_host_port, split_host_port};
use crate::nsqd::client::{STEP_TIMEOUT, try_addresses};

/// The same timeout as nsqd's for its request for channels.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries all endpoints.
pub(super) async fn survey_cluster(
    client: &ClusterClient,
    client_args: &ClientArgs,
    topic: Option<&str>,
) -> Result<Evidence, CliError> {
    let mut members = Vec::new();
    let mut responding = Vec::new();
    let mut failures = Vec::new();
    let mut statuses = Vec::new();
    for endpoint in &client_args.endpoints {
        statuses.push(client.status_of(endpoint).await);
    }
    for (endpoint, status) in client_args.endpoints.iter().zip(&statuses) {
        let report = match status {
            Ok(status) => {
                let view = CombinedView::new(status, statuses.iter().flatten());
                fetch_member_report(client, &client_args.tls_args, endpoint, &view, topic).await
            }
            Err(error) => Err(error.clone()),
        };
        match &report {
            Ok(_) => responding.extend(status.iter().map(|status| (endpoint, status))),
            Err(error) => failures.push(error.clone().context(endpoint)),
        }
        members.push(SurveyedMember {
            endpoint: endpoint.to_string(),
            report: report.map_err(|error| error.reason),
        });
    }
    // The registry of a member that is cut off is stale.
    responding.sort_by_key(|(_, status)| status.leader.is_none());
    let Some((endpoint, _)) = responding.first() else {
        return Err(client.add_endpoints_advice(survey_error(&failures)));
    };
    let registry = fetch_registry(client, endpoint, topic).await;
    let (topics, mut nsqds) = registry.map_err(|error| survey_error(&[error.context(endpoint)]))?;
    let mut skipped_checks = Vec::new();
    let hidden = fetch_hidden(client, endpoint, topic).await;
    let hidden = hidden.unwrap_or_else(|error| {
        skipped_checks.push(format!(
            "{endpoint}: cannot check for hidden nsqds: {error}"
        ));
        BTreeMap::new()
    });
    let pinned = match client.pins_of(endpoint).await {
        Ok(PinnedNames { pinned }) => pinned,
        Err(error) => {
            skipped_checks.push(format!("{endpoint}: cannot check declared names: {error}"));
            Vec::new()
        }
    };
    for (endpoint, member) in responding {
        if let Err(reason) = record_connections(client, endpoint, &member.name, &mut nsqds).await {
            skipped_checks.push(format!(
                "{endpoint}: cannot check the connections of nsqds: {reason}"
            ));
        }
    }
    Ok(Evidence {
        members,
        topic: topic.map(String::from),
        topics,
        nsqds,
        hidden,
        pinned,
        skipped_checks,
    })
}

/// A survey that failed counts as unreachable, unless a member has responded and refused the token.
fn survey_error(failures: &[CliError]) -> CliError {
    let mut kinds = failures.iter().map(|failure| failure.kind);
    let denied = kinds.find(|kind| *kind == FailureKind::AccessDenied);
    let kind = denied.unwrap_or(FailureKind::Unreachable);
    CliError::new(kind, combine_failures(failures).reason)
}

async fn fetch_member_report(
    client: &ClusterClient,
    tls_args: &TlsArgs,
    endpoint: &Address,
    view: &CombinedView<'_>,
    topic: Option<&str>,
) -> Result<MemberReport, CliError> {
    let status = view.status;
    let health: ClusterHealth = client.health_of(endpoint).await?;
    let topic = topic.unwrap_or("doctor");
    let channels = match &status.http_address {
        Some(address) => fetch_channels_at(address, topic, &status.cluster_id).await,
        None => fetch_channels(endpoint, tls_args, topic, &status.cluster_id).await,
    };
    let http_address = status
        .http_address
        .clone()
        .unwrap_or_else(|| endpoint.host_port().into());
    Ok(MemberReport {
        name: status.name.clone(),
        cluster_id: status.cluster_id.clone(),
        initial_cluster: status.initial_cluster.clone(),
        member_names: status
            .members
            .iter()
            .map(|member| member.name.clone())
            .collect(),
        applied_index: status.applied_index,
        state_hash: status.state_hash.clone(),
        problems: health
            .typed_problems()
            .iter()
            .map(|problem| view.correct(problem))
            .collect(),
        warnings: health.warnings,
        notices: health.notices,
        http_address,
        tcp_listen_address: status.tcp_listen_address.clone(),
        repairs: status.repairs.clone(),
        refused_connections: status.refused_connections,
        channels_error: channels.err(),
    })
}

/// Requests the channels of a topic as an nsqd does: in plain HTTP, at the address that the member announces.
async fn fetch_channels_at(
    address: &str,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let (host, port) = split_host_port(address).map_err(String::from)?;
    let addresses = resolve(host, port.parse().unwrap_or_default(), STEP_TIMEOUT).await;
    let fetch = async |address: SocketAddr| {
        let address = Address::parse(&address.to_string())?;
        fetch_channels(&address, &TlsArgs::default(), topic, cluster_id).await
    };
    try_addresses(&addresses.map_err(|error| error.to_string())?, fetch).await
}

/// Requests the channels of a topic without a token, and checks that they come from this cluster.
async fn fetch_channels(
    address: &Address,
    tls_args: &TlsArgs,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let client =
        ClusterClient::new(vec![address.clone()], tls_args, None)?.with_timeout(RESPONSE_TIMEOUT);
    client.channels_of(address, topic).await?;
    let status = client.status_of(address);
    match status.await {
        Ok(status) if status.cluster_id != cluster_id => {
            Err(format!("{} of another cluster responds there", status.name).into())
        }
        // The status may need a token.
        Ok(_) | Err(_) => Ok(()),
    }
}

impl From<CliError> for ChannelsError {
    fn from(error: CliError) -> Self {
        match error.kind {
            FailureKind::AccessDenied => ChannelsError::Denied,
            _ => ChannelsError::Unreachable(error.reason),
        }
    }
}

impl From<String> for ChannelsError {
    fn from(reason: String) -> Self {
        ChannelsError::Unreachable(reason)
    }
}

/// Returns all topics, and the listed nsqds: those of one topic, or all.
async fn fetch_registry(
    client: &ClusterClient,
    endpoint: &Address,
    topic: Option<&str>,
) -> Result<(Vec<String>, Vec<SurveyedNsqd>), CliError> {
    let topics = client.topics_of(endpoint).await?;
    let nodes = client.nodes_of(endpoint).await?;
    let of_topic =
        |node: &ListedNsqd| topic.is_none_or(|topic| node.topics.iter().any(|name| name == topic));
    let nsqds = nodes
        .producers
        .into_iter()
        .filter(of_topic)
        .map(|node| SurveyedNsqd {
            tcp_port: port_or_zero(node.producer.tcp_port),
            host: node.producer.broadcast_address.clone(),
            producer: node.producer,
            tombstones: node.topics.into_iter().zip(node.tombstones).collect(),
            ..SurveyedNsqd::default()
        });
    Ok((topics.topics, nsqds.collect()))
}

/// Returns the nsqds that are hidden because their members are down, each with these members: those of one topic, or
/// all.
async fn fetch_hidden(
    client: &ClusterClient,
    endpoint: &Address,
    topic: Option<&str>,
) -> Result<BTreeMap<String, Vec<String>>, CliError> {
    let all = client.all_nsqds_of(endpoint).await?;
    let stranded = all.nsqds.into_iter().filter(is_stranded);
    let mut hidden: BTreeMap<_, _> = stranded
        .map(|nsqd| (nsqd.producer.address(), nsqd.absent_members))
        .collect();
    if let Some(topic) = topic.filter(|_| !hidden.is_empty()) {
        // Only an explanation has the topics of hidden nsqds.
        let producers = match client.explanation_of(endpoint, topic).await {
            Ok(explained) => explained.producers,
            Err(error) if error.kind == FailureKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let of_topic: BTreeSet<String> = producers
            .iter()
            .map(|nsqd| join_host_port(&nsqd.broadcast_address, nsqd.tcp_port))
            .collect();
        hidden.retain(|address, _| of_topic.contains(address));
    }
    Ok(hidden)
}

fn producer_key(producer: &Producer) -> (String, u16) {
    let port = port_or_zero(producer.tcp_port);
    (producer.broadcast_address.clone(), port)
}

/// An nsqd can announce any number. Nothing listens on port 0.
fn port_or_zero(announced: i64) -> u16 {
    announced.try_into().unwrap_or_default()
}

/// Records where the nsqds are connected. Each member knows only its own connections, and members of version 0.1.0 do
/// not list them.
async fn record_connections(
    client: &ClusterClient,
    endpoint: &Address,
    member: &str,
    nsqds: &mut [SurveyedNsqd],
) -> Result<(), CliError> {
    let listed = client.listed_nsqds_of(endpoint).await?;
    let mut listed: BTreeMap<_, _> = listed
        .nsqds
        .into_iter()
        .map(|entry| (producer_key(&entry.producer), entry))
        .collect();
    for nsqd in nsqds {
        let Some(listed) = listed.remove(&(nsqd.host.clone(), nsqd.tcp_port)) else {
            continue;
        };
        let members = nsqd.members.get_or_insert_default();
        members.extend(listed.members);
        // Without a quorum, the registry does not have new connections.
        members.extend(listed.connections.first().map(|_| member.to_string()));
        let mut origins = listed.connections.iter().flat_map(|origin| origin.parse());
        if origins.any(|origin: SocketAddr| !is_loopback(origin.ip())) {
            nsqd.remote_members.insert(member.into());
        }
        match &listed.connections[..] {
            [entry] => nsqd
                .origins
                .extend(entry.rsplit_once(':').map(|(host, _)| host.into())),
            // With their ports: nsqds behind one NAT come from the same host.
            _ => nsqd.origins.extend(listed.connections),
        }
    }
    Ok(())
}
