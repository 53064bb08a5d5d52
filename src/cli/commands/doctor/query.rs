//! Collects the evidence: queries each endpoint, as consumers and new nsqds would, and then takes the survey.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::discovery::find_other_members;
use super::evidence::{ChannelsError, Evidence, MemberReport, SurveyedMember, SurveyedNsqd};
use super::probe::{Probe, VISITS_TIMEOUT, classify_lookupds, survey_and_probe};
use crate::api::{ClusterHealth, ClusterStatus, RegisteredNsqd};
use crate::cli::client::address::Address;
use crate::cli::client::credentials::{NsqdTlsArgs, TlsArgs};
use crate::cli::client::views::CombinedView;
use crate::cli::client::{ClientArgs, ClusterClient, combine_failures};
use crate::cli::fleet::Fleet;
use crate::cli::fleet::lookupds::{LookupdClassifier, assignable_address, shares_tcp_address};
use crate::cli::fleet::stopped::wait_for_unlisting;
use crate::cli::fleet::survey::Scope;
use crate::error::{CliError, FailureKind};
use crate::http_client::dial::resolve;
use crate::net::address::{is_loopback, split_host_port};
use crate::nsqd::client::{STEP_TIMEOUT, try_addresses};

/// The same timeout as nsqd's for its request for channels.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails if no endpoint responds, or if none can list the topics and nsqds.
pub(super) async fn collect_evidence(
    client_args: &ClientArgs,
    nsqd_tls_args: &NsqdTlsArgs,
    topic: Option<&str>,
) -> Result<Evidence, CliError> {
    let client = client_args
        .client()?
        .with_timeout(RESPONSE_TIMEOUT)
        .without_stale_warning();
    let tls = nsqd_tls_args.client_config().map_err(CliError::other)?;
    let mut evidence = Evidence::default();
    let mut endpoints = client_args.endpoints.clone();
    // After a failure, the endpoint's own report gives the error, or says that members are missing.
    if client.has_default_endpoint()
        && let Ok(others) = find_other_members(&client).await
    {
        endpoints.extend(others.endpoints);
        evidence.discovery_failures = Some(others.failures);
    }
    let responding = query_members(&client, &endpoints, topic, &mut evidence).await?;
    let (registered, surveyed) = list_nsqds(&client, &responding, &mut evidence).await;

    // The survey does not wait again for the endpoints that are silent.
    let endpoints = responding.iter().map(|(endpoint, _)| endpoint.clone());
    let client = client.with_endpoints(endpoints.collect());
    let scope = Scope {
        nsqds: &registered,
        // Some member's list of nsqds is missing.
        is_partial: !evidence.skipped_checks.is_empty(),
        topic,
        needs_quorum: true,
        timeout: Some(VISITS_TIMEOUT),
    };
    let fleet = Fleet::with_tls(&client, tls);
    let (mut survey, mut probes) = survey_and_probe(&fleet, &scope)
        .await
        .map_err(|error| survey_error(&[error]))?;

    let has_failures = !survey.failures.is_empty() || probes.values().any(Probe::has_failed);
    let remaining = if has_failures {
        list_remaining(&client, &responding).await
    } else {
        None
    };

    let classified = async {
        if registered.is_empty() {
            return Ok(BTreeMap::new());
        }
        let classifier = list_members(&client, &responding, &mut evidence).await?;
        classify_lookupds(&classifier, &probes).await
    };
    let lookupds = classified.await.unwrap_or_else(|reason| {
        evidence.skip("cluster", "the nsqds' lookupds", reason);
        BTreeMap::new()
    });

    for (registered, mut nsqd) in registered.into_iter().zip(surveyed) {
        if remaining
            .as_ref()
            .is_some_and(|remaining| !remaining.contains(&nsqd.address()))
        {
            survey.forget(&nsqd.address());
            continue;
        }
        if !survey.registry.may_concern(&nsqd.address(), topic) {
            continue;
        }
        if registered.hidden {
            evidence.hidden.push(registered);
            continue;
        }
        let mut list = None;
        if let Some((about, probe)) = probes.remove_entry(&nsqd.address()) {
            nsqd.probe = Some(probe.result);
            match probe.lookupds {
                Ok(found) => list = found,
                Err(error) => evidence.skip(about, "its lookupds", error),
            }
        }
        let addresses = list.as_ref().map(|list| &*list.addresses);
        nsqd.is_address_shared = fleet.confirm_shared_address(&registered, addresses).await;
        nsqd.surplus_sessions = registered.count_surplus_sessions();
        nsqd.absent_members = registered.absent_members;
        nsqd.lookupds = list
            .and_then(|list| lookupds.get(&list).cloned())
            .unwrap_or_default();
        evidence.nsqds.push(nsqd);
    }
    Ok(Evidence { survey, ..evidence })
}

/// Records what each endpoint says. Returns the responding endpoints of one cluster, those with a leader first.
async fn query_members(
    client: &ClusterClient,
    endpoints: &[Address],
    topic: Option<&str>,
    evidence: &mut Evidence,
) -> Result<Vec<(Address, ClusterStatus)>, CliError> {
    let mut failures = Vec::new();
    let mut statuses = Vec::new();
    for endpoint in endpoints {
        statuses.push(client.status_of(endpoint).await);
    }
    for (endpoint, status) in endpoints.iter().zip(&statuses) {
        let report = match status {
            Ok(status) => {
                let view = CombinedView::new(status, statuses.iter().flatten());
                fetch_member_report(client, endpoint, &view, topic).await
            }
            Err(error) => Err(error.clone()),
        };
        failures.extend(
            report
                .as_ref()
                .err()
                .map(|error| error.clone().context(endpoint)),
        );
        evidence.members.push(SurveyedMember {
            endpoint: endpoint.to_string(),
            report: report.map_err(|error| error.reason),
        });
    }
    let all = endpoints.iter().zip(statuses).zip(&evidence.members);
    let mut responding: Vec<_> = all
        .filter(|(_, member)| member.report.is_ok())
        .filter_map(|((endpoint, status), _)| Some((endpoint.clone(), status.ok()?)))
        .collect();
    // The registry of a member that is cut off is stale.
    responding.sort_by_key(|(_, status)| status.leader.is_none());
    let Some(cluster_id) = responding
        .first()
        .map(|(_, status)| status.cluster_id.clone())
    else {
        return Err(client.add_endpoints_advice(survey_error(&failures)));
    };
    responding.retain(|(_, status)| status.cluster_id == cluster_id);
    Ok(responding)
}

/// Lists the nsqds that any member knows, including the hidden ones. Both lists have the same order.
async fn list_nsqds(
    client: &ClusterClient,
    responding: &[(Address, ClusterStatus)],
    evidence: &mut Evidence,
) -> (Vec<RegisteredNsqd>, Vec<SurveyedNsqd>) {
    let mut nsqds = BTreeMap::new();
    for (position, (endpoint, member)) in responding.iter().enumerate() {
        let listed = match client.all_nsqds_of(endpoint).await {
            Ok(listed) => listed.nsqds,
            Err(error) => {
                evidence.skip(endpoint, "its nsqds", error);
                continue;
            }
        };
        // A member that is cut off can still list an nsqd that the others have seen stop.
        let is_current = position == 0 || member.leader.is_some();
        for entry in listed
            .iter()
            .filter(|entry| is_current || !entry.connections.is_empty())
        {
            let (registered, nsqd) = nsqds.entry(entry.producer.address()).or_insert_with(|| {
                let producer = entry.producer.clone();
                (
                    entry.clone(),
                    SurveyedNsqd {
                        producer,
                        ..SurveyedNsqd::default()
                    },
                )
            });
            registered.add_connections(&entry.connections);
            record_connections(nsqd, &member.name, entry);
        }
    }
    nsqds.into_values().unzip()
}

/// Lists the nsqds again, because one that has stopped meanwhile is no fault. Returns `None` if any list is missing.
async fn list_remaining(
    client: &ClusterClient,
    responding: &[(Address, ClusterStatus)],
) -> Option<BTreeSet<String>> {
    wait_for_unlisting().await;
    let mut evidence = Evidence::default();
    let (_, nsqds) = list_nsqds(client, responding, &mut evidence).await;
    evidence
        .skipped_checks
        .is_empty()
        .then(|| nsqds.iter().map(SurveyedNsqd::address).collect())
}

/// Records which members can be given to nsqds, and returns what recognizes the members in an nsqd's list. Fails if the
/// address of a running member is unknown, because that member would pass for another lookupd.
async fn list_members(
    client: &ClusterClient,
    responding: &[(Address, ClusterStatus)],
    evidence: &mut Evidence,
) -> Result<LookupdClassifier, String> {
    let listed = client.members().await;
    let listed = listed
        .map_err(|error| format!("the members cannot be listed: {error}"))?
        .body;
    let (mut addresses, mut other_ports) = (BTreeMap::new(), Vec::new());
    for member in &listed.members {
        let name = &member.name;
        let statuses = || responding.iter().map(|(_, status)| status);
        let is_running = statuses().any(|status| member.is_running(status));
        evidence.has_stopped_member |= !is_running;
        if statuses().any(|status| assignable_address(member, &listed, status).is_ok()) {
            evidence.assignable_members.insert(name.clone());
        }
        if let Some(address) = &member.tcp_address {
            addresses.insert(name.clone(), address.clone());
            if shares_tcp_address(member, &listed) {
                evidence.shared_addresses.insert(address.clone());
            }
        } else if is_running {
            return Err(format!("{name} has not reported its address"));
        }
        other_ports.push(&*member.peer_address);
    }
    for (endpoint, status) in responding {
        other_ports.push(endpoint.host_port());
        other_ports.push(&status.http_address);
    }
    Ok(LookupdClassifier::new(addresses, &other_ports).await)
}

/// Records where an nsqd is connected. Each member knows only its own connections.
fn record_connections(nsqd: &mut SurveyedNsqd, member: &str, listed: &RegisteredNsqd) {
    nsqd.members.extend(listed.members.iter().cloned());
    // Without a quorum, the registry does not have new connections.
    nsqd.members
        .extend(listed.connections.first().map(|_| member.to_string()));
    let mut origins = listed.connections.iter().flat_map(|origin| origin.parse());
    if origins.any(|origin: SocketAddr| !is_loopback(origin.ip())) {
        nsqd.remote_members.insert(member.into());
    }
    nsqd.sources.extend(listed.connections.iter().cloned());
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
    endpoint: &Address,
    view: &CombinedView<'_>,
    topic: Option<&str>,
) -> Result<MemberReport, CliError> {
    let status = view.status;
    let health: ClusterHealth = client.health_of(endpoint).await?;
    let topic = topic.unwrap_or("doctor");
    let channels = fetch_channels_at(&status.http_address, topic, &status.cluster_id).await;
    Ok(MemberReport {
        name: status.name.clone(),
        cluster_id: status.cluster_id.clone(),
        initial_cluster: status.initial_cluster.clone(),
        member_names: status
            .members
            .iter()
            .map(|member| member.name.clone())
            .collect(),
        voter_count: status.members.iter().filter(|member| member.voter).count(),
        applied_index: status.applied_index,
        state_hash: status.state_hash.clone(),
        problems: health
            .typed_problems()
            .iter()
            .map(|problem| view.correct(problem))
            .collect(),
        has_quorum: health.quorum,
        problem_types: health
            .typed_problems()
            .iter()
            .map(std::mem::discriminant)
            .collect(),
        warnings: health.warnings,
        notices: health.notices,
        http_address: status.http_address.clone(),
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
        fetch_channels(&address, topic, cluster_id).await
    };
    try_addresses(&addresses.map_err(|error| error.to_string())?, fetch).await
}

/// Requests the channels of a topic without a token, and checks that they come from this cluster.
async fn fetch_channels(
    address: &Address,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let client = ClusterClient::new(vec![address.clone()], &TlsArgs::default(), None)?
        .with_timeout(RESPONSE_TIMEOUT);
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
