//! Runs `raftlookupd status` and `raftlookupd cluster status`: prints the state of a cluster on one screen.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::api::{ClusterHealth, ClusterStatus, Members};
use crate::commands::cluster::show::level;
use crate::commands::endpoints::{ClusterClient, parse};
use crate::commands::output::{Output, counted, print, registry_size};
use crate::error::{Failed, FailureKind};
use crate::escape::escape;

/// Prints the members, the size of the registry, and the problems.
pub(in crate::commands) async fn status(
    client: &ClusterClient,
    output: Output,
) -> Result<(), Failed> {
    let mut answer = client.get("/cluster/members").await?;
    let members = Members::parse(&answer)?;
    let health: ClusterHealth = parse(&client.get("/cluster/health").await?)?;
    let registry: ClusterStatus = parse(&client.get("/cluster/status").await?)?;
    let mut complaints: Vec<String> = match (health.quorum, health.failure_tolerance) {
        // A distant leader does not respond within the timeout of a probe.
        (true, None) => {
            let alarms = health.alarms.into_iter().map(|alarm| alarm.summary);
            members.complaints().into_iter().chain(alarms).collect()
        }
        _ => health.complaints,
    };
    // Each of the clusters may be healthy by itself.
    let outside = client.outside(&registry.cluster_id).await.into_iter();
    complaints.extend(outside.map(|endpoint| {
        format!(
            "{endpoint} belongs to another cluster: stop the member with the wrong data, set its data aside \
             with `raftlookupd recover --set-aside`, and start the member again"
        )
    }));
    let healthy = complaints.is_empty();
    // Each member knows only its own pending registrations.
    let statuses = client
        .read_each::<ClusterStatus>("/cluster/status", &[])
        .await;
    let pending: BTreeMap<String, usize> = statuses
        .values()
        .chain([&registry])
        .filter(|status| status.pending_registrations > 0)
        .map(|status| (status.name.clone(), status.pending_registrations))
        .collect();
    if let Value::Object(fields) = &mut answer {
        fields.insert("healthy".into(), healthy.into());
        fields.insert("complaints".into(), json!(complaints));
        fields.insert("pending_registrations".into(), json!(pending));
        fields.insert("warnings".into(), json!(health.warnings));
        fields.insert("failure_tolerance".into(), json!(health.failure_tolerance));
        let totals = json!({
            "topics": registry.topics,
            "channels": registry.channels,
            "producers": registry.producers,
        });
        fields.insert("registry".into(), totals);
    }
    let tolerance = health.failure_tolerance;
    let mut notes = String::new();
    for warning in &health.warnings {
        notes += &format!("warning: {}\n", escape(warning));
    }
    for (name, count) in &pending {
        notes += &format!(
            "pending at {name}: {}, listed there but not committed\n",
            counted(*count, "registration")
        );
    }
    let text = format!(
        "{}\nregistry: {}\nfailure tolerance: {}\n\
         feature level: {}\n{notes}{}\n",
        members.table(),
        registry_size(registry.topics, registry.channels, registry.producers),
        tolerance.map_or_else(|| "-".into(), |members| members.to_string()),
        level(members.feature_level),
        if healthy {
            "healthy".into()
        } else {
            complaints
                .iter()
                .map(|text| in_lines(text))
                .collect::<Vec<_>>()
                .join("\n")
        }
    );
    print(output, &answer, &text)?;
    // The problems are on standard output.
    let unhealthy = |kind| Err(Failed::new(kind, "the cluster is not healthy"));
    match (healthy, health.quorum) {
        (true, _) => Ok(()),
        (false, true) => unhealthy(FailureKind::Failed),
        (false, false) => unhealthy(FailureKind::NoQuorum),
    }
}

/// Puts the reason for a problem, or what to do about it, on a line of its own.
fn in_lines(complaint: &str) -> String {
    escape(complaint).replacen(": ", "\n  ", 1)
}
