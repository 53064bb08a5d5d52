//! Serves the health probes of the member and of the cluster.
//!
//! Probes wait only for the leader, and only briefly, so they respond within 100 ms in every state of the member.

use std::borrow::Cow;
use std::fmt::Write;
use std::time::Duration;

use axum::extract::State;
use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::health::{Alarm, Health, MemberHealth, human_duration};

use crate::api::{ChangingVoters, ClusterHealth, HealthMember, MemberAlarm};
use crate::config::security::compare;
use crate::http::SharedState;
use crate::http::error::HttpError;
use crate::http::query::QueryParams;
use crate::http::response::ApiResponse;
use crate::security::expiry::expiry_warnings;
use crate::text::durations::unix_millis;

/// How long the leader may take to report the members' progress.
const LEADER_REPORT_TIMEOUT: Duration = Duration::from_millis(75);

/// A member that may have missed changes for longer is not in sync.
const MAX_STALENESS: Duration = Duration::from_secs(3);

/// One check of a probe, with its failure.
struct ProbeCheck {
    name: &'static str,
    failure: Option<String>,
    /// Whether a failure of this check fails the probe.
    is_required: bool,
}

impl ProbeCheck {
    fn new(
        name: &'static str,
        passes: bool,
        describe_failure: impl FnOnce() -> String,
    ) -> ProbeCheck {
        ProbeCheck {
            name,
            failure: (!passes).then(describe_failure),
            is_required: true,
        }
    }
}

/// GET /livez: the process serves requests. A process that cannot continue exits by itself.
pub(in crate::http) async fn livez(query: QueryParams) -> ApiResponse {
    let checks = [ProbeCheck::new("http", true, String::new)];
    probe_response("livez", &checks, is_set(&query, "verbose"))
}

/// GET /readyz: the member has loaded and serves lookups. With `?sync`, it must also know a leader with a quorum, have
/// been up to date within the last few seconds, pass its self-check, and have its writes committed in time.
/// `?verbose` reports a lost quorum
/// even without `?sync`.
pub(in crate::http) async fn readyz(
    State(state): State<SharedState>,
    query: QueryParams,
) -> ApiResponse {
    // Load balancers and rolling restarts must wait for a member that only serves its older registry.
    let node = state.node.borrow().clone().filter(NodeHandle::is_caught_up);
    let mut checks = vec![ProbeCheck::new("loaded", node.is_some(), || {
        let reason = state.loading_error().reason().map(Cow::into_owned);
        reason.unwrap_or_else(|| "the member is reading its data".into())
    })];
    let (sync, verbose) = (is_set(&query, "sync"), is_set(&query, "verbose"));
    if sync || verbose && node.is_some() {
        let failure = quorum_failure(node.as_ref()).await;
        // Without a quorum, lookups are still served.
        if sync || failure.is_some() {
            checks.push(ProbeCheck {
                name: "leader",
                failure,
                is_required: sync,
            });
        }
    }
    if sync {
        checks.extend(sync_checks(node.as_ref()));
        // A rollout that went on now would take the next vote away.
        let predecessor = node.as_ref().and_then(NodeHandle::voting_predecessor);
        checks.extend(predecessor.map(|id| {
            ProbeCheck::new("voter", false, || {
                format!("the member has not yet replaced its predecessor of the same name (id {id}) as a voter")
            })
        }));
    }
    probe_response("readyz", &checks, verbose)
}

/// Why there is no leader with a quorum; `None` if there is one.
async fn quorum_failure(node: Option<&NodeHandle>) -> Option<String> {
    match node {
        None => Some("no leader with a quorum is known".into()),
        Some(node) if node.status().leader.is_some() => None,
        Some(node) => node.health(LEADER_REPORT_TIMEOUT).await.quorum_problem(),
    }
}

fn sync_checks(node: Option<&NodeHandle>) -> [ProbeCheck; 2] {
    let alarms = node.map(NodeHandle::alarms).unwrap_or_default();
    let writes = node.and_then(NodeHandle::write_times);
    let slow = writes
        .filter(|writes| writes.slow_for.is_some())
        .map(|writes| format!("they take {}", human_duration(writes.slowest)));
    let write_failure = alarms.iter().find_map(|alarm| match alarm {
        Alarm::WritesFail(reason) => Some(reason.clone()),
        _ => None,
    });
    let in_sync = node
        .is_some_and(|node| node.matches_cluster() && node.staleness() <= MAX_STALENESS)
        && !alarms
            .iter()
            .any(|alarm| matches!(alarm, Alarm::ReadsFail(_)));
    [
        ProbeCheck::new("sync", in_sync, || {
            node.map_or(
                "the member has not loaded its data".into(),
                describe_staleness,
            )
        }),
        ProbeCheck {
            name: "writes",
            failure: write_failure.or(slow),
            is_required: true,
        },
    ]
}

/// How stale the member is, and its alarms: one of them may be the reason, such as a full disk.
fn describe_staleness(node: &NodeHandle) -> String {
    let (time, name) = (human_duration(node.staleness()), node.status().name);
    let mut parts = vec![format!("changes of the last {time} may be missing")];
    if !node.matches_cluster() {
        parts.push("the registry is not known to match the cluster's".into());
    }
    parts.extend(
        node.alarms()
            .iter()
            .map(|alarm| alarm.raised_by(&name).summary),
    );
    parts.join("; ")
}

/// Whether a parameter is present, and not `false` or `0`.
fn is_set(query: &QueryParams, name: &str) -> bool {
    query
        .get(name)
        .is_some_and(|value| !matches!(&*value, "false" | "0"))
}

/// Responds with `ok`, or with one line per check if that was requested or the probe has failed.
fn probe_response(probe: &str, checks: &[ProbeCheck], verbose: bool) -> ApiResponse {
    let passed = checks
        .iter()
        .all(|check| check.failure.is_none() || !check.is_required);
    if passed && !verbose {
        return ApiResponse::text("ok");
    }
    let mut text = String::new();
    for check in checks {
        let name = check.name;
        // Writing to a string does not fail.
        let _ = match &check.failure {
            None => writeln!(text, "[+]{name} ok"),
            Some(failure) if check.is_required => writeln!(text, "[-]{name} failed: {failure}"),
            Some(failure) => writeln!(text, "[-]{name} failed, but is not required: {failure}"),
        };
    }
    let outcome = if passed { "passed" } else { "failed" };
    let _ = writeln!(text, "{probe} check {outcome}");
    ApiResponse::text(text).with_health(passed)
}

/// GET /cluster/health: 503 with a list of problems if there are any.
pub(in crate::http) async fn cluster_health(
    State(state): State<SharedState>,
) -> Result<ApiResponse, HttpError> {
    // A probe does not wait for the registry to load.
    let node = state
        .node
        .borrow()
        .clone()
        .ok_or_else(|| state.loading_error())?;
    let health = node.health(LEADER_REPORT_TIMEOUT).await;
    let problems = health.problems();
    let (healthy, writes) = (problems.is_empty(), health.write_times);
    let voter_change = health.voter_change.clone();
    let alarms = health.alarms.iter().cloned();
    let body = ClusterHealth {
        healthy,
        quorum: health.leader.is_some(),
        leader: health.leader,
        failure_tolerance: health.failure_tolerance,
        voter_change: voter_change.map(|change| ChangingVoters {
            joining: change.joining,
            leaving: change.leaving,
        }),
        slowest_write_ms: writes.map(|writes| writes.slowest.as_millis() as u64),
        writes_slow: writes.is_some_and(|writes| writes.slow_for.is_some()),
        complaints: health.complaints(),
        problems: problems
            .iter()
            .map(|problem| serde_json::json!(problem))
            .collect(),
        warnings: compare(&node.values_by_member()).warnings,
        notices: notices(&node),
        alarms: alarms
            .map(|alarm| MemberAlarm {
                member: alarm.member,
                kind: alarm.kind,
                summary: alarm.summary,
            })
            .collect(),
        members: members(health),
    };
    Ok(ApiResponse::json(&body)?.with_health(healthy))
}

/// What may become a problem later. These are not among the warnings, for each of which the doctor fails.
fn notices(node: &NodeHandle) -> Vec<String> {
    let values = node.values_by_member();
    let mut notices = expiry_warnings(&values, unix_millis() / 1000);
    if let Some((name, _)) = values.first() {
        notices.extend(clock_warning(name, unix_millis(), node.now()));
    }
    notices
}

/// Clocks that are synchronized differ by much less than this.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(60);

/// The cluster's time follows a jump of the wall clocks only slowly, so that nothing expires early.
fn clock_warning(member: &str, wall_time: u64, cluster_time: u64) -> Option<String> {
    let difference = Duration::from_millis(wall_time.abs_diff(cluster_time));
    let direction = if cluster_time < wall_time {
        "behind"
    } else {
        "ahead of"
    };
    (difference > MAX_CLOCK_DIFFERENCE).then(|| {
        format!(
            "the cluster's time is {} {direction} the clock of {member}: events and backups are dated by the cluster's time",
            human_duration(difference)
        )
    })
}

fn members(health: Health) -> Vec<HealthMember> {
    let (leader, surveyed) = (
        health.leader,
        health.has_progress && !health.is_handing_over,
    );
    let to_api = |member: MemberHealth| HealthMember {
        id: member.id,
        role: member.role.clone(),
        leader: leader == Some(member.id),
        heard: surveyed.then(|| member.has_recent_ack()),
        heard_ms: member.since_last_ack.map(|ago| ago.as_millis() as u64),
        lag: member.lag,
        feature_level: member.feature_level,
        version: member.version,
        name: member.name,
    };
    health.members.into_iter().map(to_api).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_differs_from_the_clusters_time_is_reported() {
        const HOUR: u64 = 3_600_000;
        let warning = |wall_time| clock_warning("a", wall_time, 100 * HOUR).unwrap_or_default();
        assert_eq!(warning(100 * HOUR + 59_000), "");
        assert!(
            warning(172 * HOUR).starts_with("the cluster's time is 3 days behind the clock of a:")
        );
        assert!(
            warning(95 * HOUR)
                .starts_with("the cluster's time is 5 hours ahead of the clock of a:")
        );
    }
}
