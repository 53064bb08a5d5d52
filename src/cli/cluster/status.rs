//! Runs `raftlookupd status`, `cluster status` and `cluster members`: prints the state of a cluster on one screen.

use std::collections::BTreeMap;

use raftlookupd_raft::health::Complaint;
use serde_json::{Value, json};

use crate::api::{ClusterHealth, ClusterStatus, Members};
use crate::cli::client::{ClusterClient, MIXED_CLUSTERS_ADVICE, parse_response};
use crate::cli::cluster::CombinedView;
use crate::cli::output::{OutputFormat, format_registry_size, pluralize, print_note, print_result};
use crate::error::{CliError, FailureKind};
use crate::text::escape::escape;

/// The end of the help of `status` and `cluster status`.
pub(in crate::cli) const STATUS_HELP: &str = "\
Example:
  raftlookupd status --endpoints=host1:4161,host2:4161
STATE: up, unreachable, cut-off (it responds to this command, but not to its peers), behind (it has not caught up),
alarm (it reports a problem of its own) or not-joined. Only a member in --endpoints can be shown as cut-off.
JSON fields: those of /cluster/members, and healthy, complaints, warnings, failure_tolerance,
pending_registrations (a count for each member that has some) and registry {topics, channels, producers}.
Exit status: 0 healthy, 1 not healthy, 3 no endpoint responds, 4 there is no quorum.";

/// Prints the members, the size of the registry, and the problems.
pub(in crate::cli) async fn status(
    client: &ClusterClient,
    output: OutputFormat,
) -> Result<(), CliError> {
    let mut response = client.get("/cluster/members", &[]).await?;
    let members: Members = parse_response(&response)?;
    let (status, health) = fetch_status_and_health(client).await?;
    let statuses = client.statuses().await;
    let view = CombinedView::new(&status, statuses.values());
    let table = members.to_table(&view, &health.alarms);
    let mut problems = health.complaints;
    // A distant leader does not respond within the timeout of a probe.
    if let Some(position) = problems
        .iter()
        .position(|text| Complaint::decode(text) == Complaint::NoProgress)
    {
        problems.splice(position..=position, members.problems());
    }
    for problem in &mut problems {
        *problem = view.correct(problem);
    }
    // Each of the clusters may be healthy by itself.
    for (endpoint, other) in &statuses {
        if other.cluster_id != status.cluster_id {
            problems.push(format!(
                "{endpoint} belongs to another cluster: {MIXED_CLUSTERS_ADVICE}"
            ));
        }
    }
    let is_healthy = problems.is_empty();
    let warnings = [health.warnings, health.notices].concat();
    // Each member knows only its own pending registrations.
    let pending: BTreeMap<String, usize> = statuses
        .values()
        .chain([&status])
        .filter(|status| status.pending_registrations > 0)
        .map(|status| (status.name.clone(), status.pending_registrations))
        .collect();
    if let Value::Object(fields) = &mut response {
        fields.insert("healthy".into(), is_healthy.into());
        fields.insert("complaints".into(), json!(problems));
        fields.insert("pending_registrations".into(), json!(pending));
        fields.insert("warnings".into(), json!(warnings));
        fields.insert("failure_tolerance".into(), json!(health.failure_tolerance));
        let totals = json!({
            "topics": status.topics,
            "channels": status.channels,
            "producers": status.producers,
        });
        fields.insert("registry".into(), totals);
    }
    let size = format_registry_size(status.topics, status.channels, status.producers);
    let tolerance = health.failure_tolerance.map(|count| count.to_string());
    let tolerance = tolerance.as_deref().unwrap_or("-");
    let mut text = format!("{table}\nregistry: {size}\nfailure tolerance: {tolerance}\n");
    text.extend(members.feature_level_line());
    for warning in &warnings {
        text += &format!("warning: {}\n", escape(warning));
    }
    for (name, count) in &pending {
        let count = pluralize(*count, "registration");
        text += &format!("pending at {name}: {count}, listed there but not committed\n");
    }
    for problem in &problems {
        // The reason for a problem, or what to do about it, gets a line of its own.
        text += &format!("{}\n", escape(problem).replacen(": ", "\n  ", 1));
    }
    if is_healthy {
        text += "healthy\n";
    }
    print_result(output, &response, &text)?;
    if !health.quorum && client.endpoint_count() < status.members.len() {
        print_note(
            "to tell stopped members from those that are cut off, list all members in --endpoints",
        );
    }
    // The problems are on standard output.
    let unhealthy = |kind| Err(CliError::new(kind, "the cluster is not healthy"));
    match (is_healthy, health.quorum) {
        (true, _) => Ok(()),
        (false, true) => unhealthy(FailureKind::Other),
        (false, false) => unhealthy(FailureKind::NoQuorum),
    }
}

/// Prints only the members.
pub(super) async fn list_members(
    client: &ClusterClient,
    output: OutputFormat,
) -> Result<(), CliError> {
    let response = client.get("/cluster/members", &[]).await?;
    let members: Members = parse_response(&response)?;
    if members.leader.is_none() {
        print_note("there is no leader with a quorum: showing one member's local view");
    }
    let (status, health) = fetch_status_and_health(client).await?;
    let statuses = client.statuses().await;
    let view = CombinedView::new(&status, statuses.values());
    let table = members.to_table(&view, &health.alarms);
    print_result(output, &response, &table)
}

async fn fetch_status_and_health(
    client: &ClusterClient,
) -> Result<(ClusterStatus, ClusterHealth), CliError> {
    let health = parse_response(&client.get("/cluster/health", &[]).await?)?;
    let status = parse_response(&client.get("/cluster/status", &[]).await?)?;
    Ok((status, health))
}
