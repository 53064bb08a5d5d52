//! Runs `raftlookupd doctor`: makes the requests that consumers and new nsqds would make, and reports the problems.
//!
//! `query` asks the members, and `probe` visits the nsqds. They fill the `evidence`, which `findings` (PURE) evaluates.
//! `summary` (PURE) condenses the findings into a text.

mod evidence;
mod findings;
mod probe;
mod query;
mod summary;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use serde_json::json;

use crate::cli::client::ClientArgs;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::fleet::Fleet;
use crate::cli::fleet::survey::FleetSurvey;
use crate::cli::names::parse_topic_or_channel;
use crate::cli::output::{OutputFormat, join_some, pluralize, print_note, print_result};
use crate::error::CliError;
use evidence::{Evidence, ProbeResult, SurveyedNsqd};
use findings::{Finding, diagnose, queues, repairs};
use query::{RESPONSE_TIMEOUT, survey_cluster};
use summary::{Group, group_by_kind, summarize};

/// With the closing lines, these two limits fill a screen of 40 lines.
const MAX_PROBLEM_LINES: usize = 28;
const MAX_NOTE_LINES: usize = 9;

/// The end of the command's help. The text of the result has the kinds in the same order.
const HELP: &str = "\
Examples:
  raftlookupd doctor --endpoints=host1:4161,host2:4161,host3:4161
  raftlookupd doctor orders           check only the nsqds of this topic

The text shows each kind of problem once, with a count, a few examples, and the advice for the first example.
--output=json lists all of them.

These kinds are errors, which the JSON calls findings. The worst come first:
  member-silent      An endpoint does not respond.
  cluster            A member reports a problem of its cluster.
  members-differ     The endpoints belong to different clusters, or their registries differ.
  channel-gap        An nsqd has a topic, but lacks one of its declared channels.
  declared-missing   A declared topic or channel was deleted.
  channels-refused   The members require a token for /channels, which nsqd cannot send.
  member-address     nsqds may be unable to fetch channels from the address that a member announces.
  repair-fails       Members cannot reach an nsqd to repair its channels.
  topic-unlisted     An nsqd has a topic for which the registry does not list it.
  hidden             An nsqd is no longer listed, because all its members are down.
  no-member          An nsqd is still listed, but connected to no reachable member.
  tombstoned         Tombstones hide all nsqds of a topic.
  no-such-topic      The topic is unknown, or has no nsqd.
  address-unknown    The name that an nsqd announces does not resolve on this machine.
  address-unusable   An nsqd announces a loopback or link-local address, which other machines cannot use.
  unreachable        An nsqd does not accept connections from this machine.
  another-nsqd       Another nsqd responds at the announced address.
  one-address        Several nsqds may announce the same address.
  http-unreachable   An nsqd cannot be identified through its HTTP port.
  security-differs   A member has other tokens, or lacks an allow-list or TLS. The lists are not compared.
  one-member         An nsqd is connected to only one member, and not through a name that all announce.
  lists-differ       The members were started with different values of --initial-cluster.
  names-alike        Two names differ only in case.
  members-unasked    Some members are missing from --endpoints.

These kinds are warnings:
  channel-leftover   An undeclared channel gets no messages, because none of its topic's nsqds has it.
  nsqd-unhealthy     An nsqd reports that its last write has failed, for example on a full disk.
  repairs-off        A member lacks --repair-channels=on, although others have it.
  other-lookupd      An nsqd also uses an nsqlookupd, or a member of a separate cluster.
  paused             A topic or channel is paused.
  no-channel         A topic has messages, but no channel.
  no-consumer        A channel has messages, but no consumer.
  channel-unlisted   An nsqd has a channel that the registry does not list for it.
  negative-depth     An nsqd has miscounted the messages of a queue after a crash.
  dead-lookupd       An nsqd still dials a lookupd that is no member, and does not respond or resolve.
  repair-waiting     Topics of an nsqd are not listed yet, because members are creating their channels.

Any client can register any address, so the doctor only connects to an nsqd's TCP port and lookupds, and reads
from its HTTP port. It sends no token, follows no redirects, reads at most 8 MiB, and skips link-local and
cloud metadata addresses. It checks 64 nsqds at a time, for at most one minute. Each nsqd logs the check as
\"failed to read protocol version - EOF\", which is harmless.

JSON fields: checked, warnings, and findings [{kind, about, problem, advice}].
Exit status: 0 nothing is wrong, 1 a problem was found or the token was refused, 3 no endpoint responds.
Warnings, including those about certificates and clocks, do not change it.";

/// Finds out why consumers cannot reach nsqds, or why nsqds cannot reach members
///
/// Run it on the machine of a consumer or an nsqd, with all members in --endpoints. It queries each endpoint, and then
/// connects to each listed nsqd, as a consumer would.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct DoctorCommand {
    /// Only check the nsqds of this topic
    #[arg(value_parser = parse_topic_or_channel)]
    topic: Option<String>,
    #[command(flatten)]
    client_args: ClientArgs,
    #[command(flatten)]
    nsqd_tls_args: NsqdTlsArgs,
}

/// Checks everything, and prints what was found.
pub(crate) async fn run(doctor: DoctorCommand) -> Result<(), CliError> {
    let client = doctor.client_args.client()?.with_timeout(RESPONSE_TIMEOUT);
    let fleet = Fleet::new(&client, &doctor.nsqd_tls_args)?;
    let topic = doctor.topic.as_deref();
    let mut evidence = survey_cluster(&client, &doctor.client_args, topic).await?;
    let ((), on_nsqds) = tokio::join!(
        probe::probe_all(&fleet, &mut evidence.nsqds),
        probe::survey_queues(&fleet, topic)
    );
    let on_nsqds = on_nsqds.unwrap_or_else(|reason| {
        let skipped = format!("cannot check the queues of the nsqds: {reason}");
        evidence.skipped_checks.push(skipped);
        FleetSurvey::default()
    });
    let mut findings = diagnose(&evidence);
    let mut warnings = Vec::new();
    // The address of a machine that is being swapped is dead only for a moment.
    if !evidence.is_swapping() {
        warnings.extend(queues::check_lookupds(&evidence.nsqds));
    }
    findings.extend(repairs::check_unreachable(&evidence));
    warnings.extend(repairs::check_settings(&evidence));
    warnings.extend(repairs::check_other_lookupds(&evidence));
    for (nsqd, stats) in &on_nsqds.reports {
        warnings.extend(queues::check_health(nsqd, stats));
    }
    let mut found_queues = on_nsqds.queues();
    for queue in &mut found_queues {
        // A hidden nsqd was not asked, and may have the channel.
        queue.gets_no_messages &= evidence.hidden.is_empty();
    }
    warnings.extend(repairs::take_waiting_topics(&evidence, &mut found_queues));
    warnings.extend(
        found_queues
            .iter()
            .filter_map(queues::check_leftover_channel),
    );
    for queue in found_queues {
        queues::check_queue(
            &queue,
            repairs::has_repairs(&evidence),
            &mut findings,
            &mut warnings,
        );
    }
    for (nsqd, gaps) in on_nsqds.unconfirmed_gaps() {
        findings.extend(queues::check_unconfirmed_gaps(nsqd, gaps));
    }
    let notes = collect_notes(&evidence, on_nsqds.failures, !findings.is_empty());
    report(
        doctor.client_args.output,
        &evidence,
        &findings,
        &warnings,
        notes,
    )
}

fn report(
    output: OutputFormat,
    evidence: &Evidence,
    findings: &[Finding],
    warnings: &[Finding],
    notes: Vec<Vec<String>>,
) -> Result<(), CliError> {
    let notices: BTreeSet<String> = evidence
        .reports()
        .flat_map(|report| report.notices.clone())
        .collect();
    let sentences: Vec<_> = notices
        .iter()
        .cloned()
        .chain(warnings.iter().map(Finding::to_sentences))
        .collect();
    let checked = describe_checked(evidence);
    let json_result = json!({ "checked": checked, "findings": findings, "warnings": sentences });

    // Notices have no kinds, but many certificates must not crowd out a wrong clock.
    let (certificates, clocks) = notices
        .into_iter()
        .partition(|notice| notice.contains("certificate"));
    let mut groups = group_by_kind("error", findings);
    groups.extend(group_by_kind("warning", warnings));
    groups.extend([certificates, clocks].map(|notices| Group::new("warning", notices)));
    let problems = summarize(&groups, MAX_PROBLEM_LINES);
    let notes: Vec<_> = match output {
        OutputFormat::Table => notes,
        // The JSON has no notes, so each is printed on its own.
        OutputFormat::Json => notes.into_iter().flatten().map(|note| vec![note]).collect(),
    };
    let groups = notes.into_iter().map(|notes| Group::new("note", notes));
    let notes = summarize(&Vec::from_iter(groups), MAX_NOTE_LINES);

    let mut lines = problems.lines;
    if !problems.is_complete || !notes.is_complete {
        lines.push(
            "These are examples. To see everything, run the command again with --output=json."
                .into(),
        );
    }
    if findings.is_empty() {
        lines.push(describe_success(evidence, !warnings.is_empty()));
    }
    print_result(output, &json_result, &(lines.join("\n") + "\n"))?;
    for line in notes.lines {
        print_note(&line);
    }
    if findings.is_empty() {
        return Ok(());
    }
    // A count would mislead, because one fault can cause findings of several kinds.
    Err(CliError::other(format!(
        "checked {checked}, and found errors"
    )))
}

fn describe_success(evidence: &Evidence, has_warnings: bool) -> String {
    let checked = describe_checked(evidence);
    if evidence.nsqds.is_empty() {
        return format!(
            "no nsqd is registered: checked {checked}\n  If an nsqd is running, check its --lookupd-tcp-address and --broadcast-address, and its log."
        );
    }
    let other = if has_warnings { " else" } else { "" };
    format!("nothing{other} is wrong: {checked}")
}

/// Returns the remarks for standard error, with one list for each kind. `failures` has the nsqds that have not reported
/// their queues, each with the reason.
fn collect_notes(
    evidence: &Evidence,
    mut failures: BTreeMap<String, String>,
    has_findings: bool,
) -> Vec<Vec<String>> {
    // A failed probe is a finding already.
    for nsqd in &evidence.nsqds {
        if nsqd
            .probe
            .as_ref()
            .is_some_and(|probe| *probe != ProbeResult::Identified)
        {
            failures.remove(&nsqd.address());
        }
    }
    let failures = failures
        .iter()
        .map(|(nsqd, reason)| format!("cannot check the queues of {nsqd}: {reason}"));
    let refusals = evidence
        .reports()
        .filter(|member| member.refused_connections > 0)
        .map(|member| {
            format!(
                "{} has refused {} since its start; its log names the clients and the reasons",
                member.name,
                pluralize(member.refused_connections as usize, "connection")
            )
        });
    let mut notes = vec![
        evidence.skipped_checks.clone(),
        failures.collect(),
        refusals.collect(),
        Vec::from_iter(repairs::note(evidence)),
    ];
    if !has_findings {
        notes.push(tombstone_notes(evidence));
        let unused = evidence.unused_members().join(" or ");
        if !unused.is_empty() {
            notes.push(vec![format!(
                "no nsqd is connected to {unused}; to use every member, run raftlookupd nsqds update"
            )]);
        }
    }
    notes
}

/// Names the nsqds that a tombstone hides. That is how a topic is drained, so it is not a finding while the topic has
/// other nsqds.
fn tombstone_notes(evidence: &Evidence) -> Vec<String> {
    let note = |nsqd: &SurveyedNsqd| {
        let tombstones = nsqd.tombstones.iter();
        let hidden = tombstones.filter(|(topic, is_hidden)| **is_hidden && evidence.covers(topic));
        let topics: Vec<_> = hidden.map(|(topic, _)| topic).collect();
        let topics = join_some(&topics, topics.len());
        let address = nsqd.address();
        (!topics.is_empty())
            .then(|| format!("a tombstone hides {address} from new consumers of {topics}"))
    };
    evidence.nsqds.iter().filter_map(note).collect()
}

fn describe_checked(evidence: &Evidence) -> String {
    let members = pluralize(evidence.reports().count(), "member");
    let probed = evidence.nsqds.iter().flat_map(|nsqd| &nsqd.probe).count();
    let nsqds = match evidence.nsqds.len() {
        all if all == probed => pluralize(all, "nsqd"),
        all => format!("{probed} of {all} nsqds"),
    };
    format!("{members} and {nsqds}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evidence(topic: Option<&str>) -> Evidence {
        let nsqd = SurveyedNsqd {
            host: "h1".into(),
            tcp_port: 4150,
            tombstones: [("mails".into(), false), ("orders".into(), true)].into(),
            ..SurveyedNsqd::default()
        };
        Evidence {
            topic: topic.map(String::from),
            nsqds: vec![nsqd],
            ..Evidence::default()
        }
    }

    #[test]
    fn an_nsqd_that_is_hidden_for_a_checked_topic_is_noted() {
        let note = ["a tombstone hides h1:4150 from new consumers of orders"];
        assert_eq!(tombstone_notes(&evidence(None)), note);
        assert_eq!(tombstone_notes(&evidence(Some("orders"))), note);
        assert_eq!(tombstone_notes(&evidence(Some("mails"))), [""; 0]);
    }
}
