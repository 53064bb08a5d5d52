//! Runs `raftlookupd status`, `cluster status` and `cluster members`: prints the state of a cluster on one screen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raftlookupd_raft::health::Problem;
use serde_json::{Value, json};

use crate::api::{ChannelGap, ClusterHealth, ClusterStatus, Members, NsqdGroup, StrandedNsqds};
use crate::cli::client::views::CombinedView;
use crate::cli::client::{ClusterClient, HealthResponse, MIXED_CLUSTERS_ADVICE, WithJson};
use crate::cli::fleet::hints::describe_gaps;
use crate::cli::fleet::lookupds::has_balancer;
use crate::cli::output::{
    OutputFormat, format_registry_size, join_some, pluralize, print_note, print_result,
};
use crate::error::{CliError, FailureKind, code};
use crate::text::durations::format_duration;
use crate::text::escape::escape;

/// The end of the help of `status` and `cluster status`.
pub(super) const STATUS_HELP: &str = "\
Example:
  raftlookupd status --endpoints=host1:4161,host2:4161
STATE: up, unreachable, cut-off (it responds to this command, but not to its peers), behind (it has not caught up),
alarm (it reports a problem of its own) or not-joined. Only a member in --endpoints can be shown as cut-off.
JSON fields: those of /cluster/members, and healthy, complaints, warnings, repair_warnings, failure_tolerance,
pending_registrations (a count for each member that has some), registry {topics, channels, producers},
gaps (those of /gaps), and stranded_nsqds and adopted_nsqds (as in /cluster/status). The last three
do not change the exit status, and are null if they are unknown.
The cluster is healthy only once the leader has heard from every member since the command began.
Exit status: 0 healthy, 1 not healthy, 3 no endpoint responds, 4 there is no quorum.";

/// How long `status` waits for the leader to hear from all members. The leader calls a member silent before that.
const ACK_TIMEOUT: Duration = Duration::from_secs(4);

/// How often `status` asks again while an acknowledgement is missing.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Prints the members, the size of the registry, and the problems.
pub(super) async fn status(client: &ClusterClient, output: OutputFormat) -> Result<(), CliError> {
    let mut report = Report::fetch_confirmed(client).await?;
    // A stale registry would show gaps that were closed. A proxy may refuse the route.
    if report.health.quorum {
        report.gaps = client.gaps(None).await.ok();
    }
    let mut problems = report.problems();
    // In a healthy cluster, an endpoint that waits is no member, and must not change the exit status.
    if !problems.is_empty() {
        problems.extend(report.own_explanations(client.health_of_each().await));
    }
    print_result(
        output,
        &report.to_json(&problems),
        &report.to_text(&problems),
    )?;
    if !report.health.quorum && client.endpoint_count() < report.status.members.len() {
        print_note(
            "to tell stopped members from those that are cut off, list all members in --endpoints",
        );
    }
    // The problems are on standard output.
    let unhealthy = |kind| Err(CliError::new(kind, "the cluster is not healthy"));
    match (problems.is_empty(), report.health.quorum) {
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
    let report = Report::fetch(client).await?;
    if report.members.body.leader.is_none() {
        print_note("there is no leader with a quorum: showing one member's local view");
    }
    print_result(output, &report.members.json, &report.member_table())
}

/// What the endpoints say about their cluster.
struct Report {
    members: WithJson<Members>,
    health: ClusterHealth,
    status: ClusterStatus,
    /// By endpoint.
    statuses: BTreeMap<String, ClusterStatus>,
    gaps: Option<Vec<ChannelGap>>,
    /// The members that the leader has not heard from since the command began, although it reports no problem.
    unconfirmed: Vec<String>,
}

impl Report {
    async fn fetch(client: &ClusterClient) -> Result<Report, CliError> {
        Ok(Report {
            members: client.members().await?,
            health: client.health().await?,
            status: client.status().await?,
            statuses: client.statuses().await,
            gaps: None,
            unconfirmed: Vec::new(),
        })
    }

    /// Fetches a report that is healthy only on evidence from after this call. The leader takes seconds to notice that a
    /// member has stopped, and a script would stop the next member meanwhile.
    async fn fetch_confirmed(client: &ClusterClient) -> Result<Report, CliError> {
        let started_at = Instant::now();
        let report = Report::fetch(client).await?;
        if !report.problems().is_empty() {
            return Ok(report);
        }
        let unconfirmed = wait_for_acks(client, started_at).await?;
        if unconfirmed.is_empty() {
            return Ok(report);
        }
        // By now, the leader usually says what is wrong.
        let mut report = Report::fetch(client).await?;
        if report.problems().is_empty() {
            report.unconfirmed = unconfirmed;
            report.health.failure_tolerance = None;
        }
        Ok(report)
    }

    fn view(&self) -> CombinedView<'_> {
        CombinedView::new(&self.status, self.statuses.values())
    }

    fn member_table(&self) -> String {
        self.members
            .body
            .to_table(&self.view(), &self.health.alarms)
    }

    /// The cluster is healthy if there are none.
    fn problems(&self) -> Vec<String> {
        let mut reported = self.health.typed_problems();
        // A distant leader does not respond within the timeout of a probe.
        if let Some(position) = reported
            .iter()
            .position(|problem| *problem == Problem::NoProgress)
        {
            reported.splice(position..=position, self.members.body.problems());
        }
        let view = self.view();
        let mut problems: Vec<_> = reported
            .iter()
            .map(|problem| view.correct(problem))
            .collect();
        problems.extend(self.disagreements());
        problems.extend(
            self.unconfirmed.iter().map(|name| {
                format!("the leader has not heard from {name} since this command began")
            }),
        );
        problems
    }

    /// The endpoints that are not part of the cluster that is shown. Each of the clusters may be healthy by itself.
    fn disagreements(&self) -> Vec<String> {
        let is_shown = |id| {
            self.members
                .body
                .members
                .iter()
                .any(|member| member.id == id)
        };
        let (mut problems, mut with_other_leader) = (Vec::new(), Vec::new());
        for (endpoint, other) in &self.statuses {
            if other.cluster_id != self.status.cluster_id {
                problems.push(format!(
                    "{endpoint} belongs to another cluster: {MIXED_CLUSTERS_ADVICE}"
                ));
            } else if other.leader.is_some_and(|leader| !is_shown(leader)) {
                with_other_leader.push(endpoint.as_str());
            }
        }
        if !with_other_leader.is_empty() {
            let (endpoints, name) = (with_other_leader.join(" and "), &self.status.name);
            problems.push(format!(
                "the leader of {endpoints} is not among the members that {name} knows: run raftlookupd status at each \
                 endpoint alone. If a machine was put back to an older copy, see \"Members were started on old copies\" in \
                 docs/troubleshooting.md"
            ));
        }
        problems
    }

    /// What members say about themselves, but could not tell the reporting member: why they wait at their start, their
    /// alarms, and who refuses them. The reporting member may be an old copy, which knows none of that.
    fn own_explanations(&self, responses: BTreeMap<String, HealthResponse>) -> Vec<String> {
        let mut explanations = Vec::new();
        let alarms = self.health.alarms.iter();
        let mut shown = BTreeSet::from_iter(alarms.map(|it| (it.member.clone(), it.kind.clone())));
        for (endpoint, response) in responses {
            let status = self.statuses.get(&endpoint);
            match (
                response,
                status.filter(|it| it.cluster_id == self.status.cluster_id),
            ) {
                (HealthResponse::Error(error), _) if error.message == code::LOADING => {
                    explanations.extend(error.reason.map(|why| format!("{endpoint}: {why}")));
                }
                (HealthResponse::Report(health), Some(status)) => {
                    explanations.extend(self.refusals_seen_by(status, &health));
                    // The reporting member has the alarms of the members that are in contact, and has merged those that
                    // describe the same problem.
                    if self.is_heard(status.id) {
                        continue;
                    }
                    for alarm in health.alarms {
                        if alarm.member == status.name && shown.insert((alarm.member, alarm.kind)) {
                            explanations.push(alarm.summary);
                        }
                    }
                }
                _ => {}
            }
        }
        explanations
    }

    /// Who refuses another member, if that may be why there is no quorum.
    fn refusals_seen_by(&self, member: &ClusterStatus, health: &ClusterHealth) -> Vec<String> {
        if self.health.quorum || member.id == self.status.id {
            return Vec::new();
        }
        let refusals = health
            .typed_problems()
            .into_iter()
            .flat_map(|problem| match problem {
                Problem::NoQuorum(lost) => lost.refusals,
                _ => Vec::new(),
            });
        refusals
            .map(|refusal| format!("according to {}: {refusal}", member.name))
            .collect()
    }

    fn is_heard(&self, id: u64) -> bool {
        let mut members = self.health.members.iter();
        members.any(|member| member.id == id && member.heard == Some(true))
    }

    fn warnings(&self) -> Vec<&String> {
        self.health
            .warnings
            .iter()
            .chain(&self.health.notices)
            .collect()
    }

    /// Only a member with a leader knows whether nsqds have connected to another member meanwhile.
    fn current_status(&self) -> Option<&ClusterStatus> {
        std::iter::once(&self.status)
            .chain(self.statuses.values())
            .find(|status| status.cluster_id == self.status.cluster_id && status.leader.is_some())
    }

    fn stranded_nsqds(&self) -> Option<&StrandedNsqds> {
        Some(&self.current_status()?.stranded_nsqds)
    }

    fn adopted_nsqds(&self) -> Option<&NsqdGroup> {
        Some(&self.current_status()?.adopted_nsqds)
    }

    /// Whether the members try to adopt stranded nsqds.
    fn tries_adoptions(&self) -> bool {
        self.current_status()
            .is_some_and(|status| status.repairs.is_some())
            && !has_balancer(&self.members.body)
    }

    /// Each member knows only its own pending registrations.
    fn pending_by_member(&self) -> BTreeMap<&str, usize> {
        self.statuses
            .values()
            .chain([&self.status])
            .filter(|status| status.pending_registrations > 0)
            .map(|status| (&*status.name, status.pending_registrations))
            .collect()
    }

    fn to_json(&self, problems: &[String]) -> Value {
        let mut result = self.members.json.clone();
        if let Value::Object(fields) = &mut result {
            fields.insert("healthy".into(), problems.is_empty().into());
            fields.insert("complaints".into(), json!(problems));
            fields.insert(
                "pending_registrations".into(),
                json!(self.pending_by_member()),
            );
            fields.insert("warnings".into(), json!(self.warnings()));
            fields.insert("repair_warnings".into(), json!(self.status.repair_warnings));
            fields.insert(
                "failure_tolerance".into(),
                json!(self.health.failure_tolerance),
            );
            let totals = json!({
                "topics": self.status.topics,
                "channels": self.status.channels,
                "producers": self.status.producers,
            });
            fields.insert("registry".into(), totals);
            fields.insert("gaps".into(), json!(self.gaps));
            fields.insert("stranded_nsqds".into(), json!(self.stranded_nsqds()));
            fields.insert("adopted_nsqds".into(), json!(self.adopted_nsqds()));
        }
        result
    }

    fn to_text(&self, problems: &[String]) -> String {
        let status = &self.status;
        let table = self.member_table();
        let stranded = self.stranded_nsqds();
        let mut size = format_registry_size(status.topics, status.channels, status.producers);
        if let Some(hidden @ 1..) = stranded.map(|stranded| stranded.hidden.count) {
            size += &format!(" ({hidden} hidden)");
        }
        let tolerance = self.health.failure_tolerance.map(|count| count.to_string());
        let tolerance = tolerance.as_deref().unwrap_or("-");
        let mut text = format!("{table}\nregistry: {size}\nfailure tolerance: {tolerance}\n");
        text.extend(self.members.body.feature_level_line());
        for warning in self.warnings().into_iter().chain(&status.repair_warnings) {
            text += &format!("warning: {}\n", escape(warning));
        }
        if let Some(gaps @ [_, ..]) = self.gaps.as_deref() {
            text += &format!(
                "warning: {}; see raftlookupd doctor\n",
                escape(&describe_gaps(gaps))
            );
        }
        text.extend(stranded.map(|it| describe_stranded(it, self.tries_adoptions())));
        text.extend(self.adopted_nsqds().and_then(describe_adopted));
        for (name, count) in self.pending_by_member() {
            let count = pluralize(count, "registration");
            text += &format!("pending at {name}: {count}, listed there but not committed\n");
        }
        for problem in problems {
            // The reason for a problem, or what to do about it, gets a line of its own.
            text += &format!("{}\n", escape(problem).replacen(": ", "\n  ", 1));
        }
        if problems.is_empty() {
            text += "healthy\n";
        }
        text
    }
}

/// Waits until all members have acknowledged a message that the leader sent after `started_at`. Returns the names of those
/// that have not.
async fn wait_for_acks(
    client: &ClusterClient,
    started_at: Instant,
) -> Result<Vec<String>, CliError> {
    loop {
        // Before the request, so that a slow response cannot make an acknowledgement look newer.
        let elapsed = started_at.elapsed();
        let members = client.members().await?.body;
        let unconfirmed = members.not_heard_within(elapsed);
        if unconfirmed.is_empty() || elapsed >= ACK_TIMEOUT {
            return Ok(unconfirmed);
        }
        tokio::time::sleep(ACK_POLL_INTERVAL).await;
    }
}

/// Returns the warnings about stranded nsqds, which are empty if there are none.
fn describe_stranded(stranded: &StrandedNsqds, tries_adoptions: bool) -> String {
    let adoption = if tries_adoptions {
        "  The other members try to adopt it once its members have been away for 45 seconds, and log why if they cannot.\n"
    } else {
        ""
    };
    let timeout = format_duration(Duration::from_millis(stranded.timeout_ms));
    let warning = |group: &NsqdGroup, consequence: &str| {
        Some(format!(
            "warning: {} connected to no working member\n  {consequence}\n{adoption}  \
             If it is still running, bring its member back. Unless the nsqd uses a load balancer, you can also run \
             raftlookupd nsqds update --yes.\n",
            subject_of(group, "is", "are")?
        ))
    };
    let hidden = "Such an nsqd is hidden from lookups, so new consumers get none of its messages.";
    let listed = format!(
        "Consumers do not find such an nsqd's new topics, and it leaves all lookups after {timeout} without a member."
    );
    [
        warning(&stranded.hidden, hidden),
        warning(&stranded.listed, &listed),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn describe_adopted(adopted: &NsqdGroup) -> Option<String> {
    // The registry cannot tell an adoption from a slow failover.
    Some(format!(
        "warning: {} adopted, or found another member late\n  \
         Such an nsqd may be configured with no working member, so bring its failed member back.\n",
        subject_of(adopted, "was", "were")?
    ))
}

/// Begins a sentence about some nsqds, as in `h1:4150 is`; `None` if there are none.
fn subject_of(group: &NsqdGroup, singular: &str, plural: &str) -> Option<String> {
    let verb = if group.count == 1 { singular } else { plural };
    let names = join_some(group.examples.iter().map(|name| escape(name)), group.count);
    (group.count > 0).then(|| format!("{names} {verb}"))
}
