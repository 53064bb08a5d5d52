//! Runs `raftlookupd doctor`: makes the requests that consumers and new nsqds would make, and reports the problems.
//!
//! `query` asks the members, and `probe` visits the nsqds. They fill a `survey`, which `findings` (PURE) evaluates.

mod findings;
mod probe;
mod query;
mod survey;

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;

use crate::cli::client::ClientArgs;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::fleet::Fleet;
use crate::cli::fleet::outcome::failure_lines;
use crate::cli::names::parse_topic_or_channel;
use crate::cli::output::{OutputFormat, pluralize, print_note, print_result};
use crate::error::CliError;
use crate::text::escape::escape;
use findings::{Finding, diagnose, queues, repairs};
use query::{RESPONSE_TIMEOUT, survey_cluster};
use survey::{ProbeResult, Survey, SurveyedNsqd};

/// The end of the command's help.
const HELP: &str = "\
Examples:
  raftlookupd doctor --endpoints=host1:4161,host2:4161,host3:4161
  raftlookupd doctor orders           check only the nsqds of this topic

Each finding comes with advice, and ends with one of these kinds:
  address-unknown    The name that an nsqd announces does not resolve on this machine.
  address-unusable   An nsqd announces a loopback or link-local address, which other machines cannot use.
  unreachable        An nsqd does not accept connections from this machine.
  another-nsqd       Another nsqd responds at the announced address.
  http-unreachable   An nsqd cannot be identified through its HTTP port.
  one-address        Several nsqds may announce the same address.
  one-member         An nsqd is connected to only one member, and not through a name that all announce.
  no-member          An nsqd is still listed, but connected to no reachable member.
  hidden             An nsqd is no longer listed, because all its members are down.
  tombstoned         Tombstones hide all nsqds of a topic.
  no-such-topic      The topic is unknown, or has no nsqd.
  declared-missing   A declared topic or channel was deleted.
  channel-gap        An nsqd has a topic, but lacks one of its declared channels.
  repair-fails       Members cannot reach an nsqd to repair its channels.
  topic-unlisted     An nsqd has a topic for which the registry does not list it.
  names-alike        Two names differ only in case.
  member-silent      An endpoint does not respond.
  members-unasked    Some members are missing from --endpoints.
  members-differ     The endpoints belong to different clusters, or their registries differ.
  lists-differ       The members were started with different values of --initial-cluster.
  cluster            A member reports a problem of its cluster.
  member-address     nsqds may be unable to fetch channels from the address that a member announces.
  security-differs   A member has other tokens, or lacks an allow-list or TLS. The lists are not compared.
  channels-refused   The members require a token for /channels, which nsqd cannot send.

These kinds are warnings:
  nsqd-unhealthy     An nsqd reports that its last write has failed, for example on a full disk.
  channel-unlisted   An nsqd has a channel that the registry does not list for it.
  channel-leftover   An undeclared channel gets no messages, because none of its topic's nsqds has it.
  no-consumer        A channel has messages, but no consumer.
  no-channel         A topic has messages, but no channel.
  paused             A topic or channel is paused.
  negative-depth     An nsqd has miscounted the messages of a queue after a crash.
  dead-lookupd       An nsqd still dials a lookupd that is no member, and does not respond or resolve.
  repair-waiting     Topics of an nsqd are not listed yet, because members are creating their channels.
  repairs-off        A member lacks --repair-channels=on, although others have it.
  other-lookupd      An nsqd also uses an nsqlookupd, or a member of a separate cluster.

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
    let mut survey = survey_cluster(&client, &doctor.client_args, topic).await?;
    let ((), mut on_nsqds) = tokio::join!(
        probe::probe_all(&fleet, &mut survey.nsqds),
        probe::survey_queues(&fleet, topic)
    );
    let mut findings = diagnose(&survey);
    let mut warnings = Vec::new();
    // The address of a machine that is being swapped is dead only for a moment.
    if !survey.is_swapping() {
        warnings.extend(queues::check_lookupds(&survey.nsqds));
    }
    findings.extend(repairs::check_unreachable(&survey));
    warnings.extend(repairs::check_settings(&survey));
    warnings.extend(repairs::check_other_lookupds(&survey));
    for (nsqd, stats) in &on_nsqds.reports {
        warnings.extend(queues::check_health(nsqd, stats));
    }
    let mut found_queues = on_nsqds.queues();
    warnings.extend(repairs::take_waiting_topics(&survey, &mut found_queues));
    warnings.extend(
        found_queues
            .iter()
            .filter_map(queues::check_leftover_channel),
    );
    for queue in found_queues {
        queues::check_queue(
            &queue,
            repairs::has_repairs(&survey),
            &mut findings,
            &mut warnings,
        );
    }
    for (nsqd, gaps) in on_nsqds.unconfirmed_gaps() {
        findings.extend(queues::check_unconfirmed_gaps(nsqd, gaps));
    }
    // A failed probe is a finding already.
    for nsqd in &survey.nsqds {
        if nsqd
            .probe
            .as_ref()
            .is_some_and(|probe| *probe != ProbeResult::Identified)
        {
            on_nsqds.failures.remove(&nsqd.address());
        }
    }
    for line in failure_lines(&on_nsqds.failures) {
        print_note(&format!("cannot check the queues of {line}"));
    }
    report(doctor.client_args.output, &survey, &findings, &warnings)
}

fn report(
    output: OutputFormat,
    survey: &Survey,
    findings: &[Finding],
    warnings: &[Finding],
) -> Result<(), CliError> {
    let notices: BTreeSet<_> = survey
        .reports()
        .flat_map(|report| &report.notices)
        .collect();
    let mut text: String = notices
        .iter()
        .map(|notice| format!("warning: {}\n", escape(notice)))
        .collect();
    text.extend(
        warnings
            .iter()
            .map(|warning| format!("warning: {}", warning.to_text())),
    );
    let sentences: Vec<_> = notices
        .into_iter()
        .cloned()
        .chain(warnings.iter().map(Finding::to_sentences))
        .collect();
    let checked = describe_checked(survey);
    let json_result = json!({ "checked": checked, "findings": findings, "warnings": sentences });
    text += &if findings.is_empty() && survey.nsqds.is_empty() {
        format!(
            "no nsqd is registered: checked {checked}\n  If an nsqd is running, check its --lookupd-tcp-address and --broadcast-address, and its log.\n"
        )
    } else if findings.is_empty() {
        let other = if warnings.is_empty() { "" } else { " else" };
        format!("nothing{other} is wrong: {checked}\n")
    } else {
        findings.iter().map(Finding::to_text).collect()
    };
    print_result(output, &json_result, &text)?;
    for member in survey
        .reports()
        .filter(|member| member.refused_connections > 0)
    {
        let connections = pluralize(member.refused_connections as usize, "connection");
        print_note(&format!(
            "note: {} has refused {connections} since its start; its log names the clients and the reasons",
            escape(&member.name)
        ));
    }
    if let Some(note) = repairs::note(survey) {
        print_note(&note);
    }
    if findings.is_empty() {
        for note in tombstone_notes(survey) {
            print_note(&escape(&note));
        }
        let unused = survey.unused_members().join(" or ");
        if !unused.is_empty() {
            print_note(&format!(
                "note: no nsqd is connected to {unused}; to use every member, run raftlookupd nsqds update"
            ));
        }
        return Ok(());
    }
    print_note(&format!("checked {checked}"));
    let count = match findings.len() {
        1 => "one finding".into(),
        count => format!("{count} findings"),
    };
    Err(CliError::other(count))
}

/// Names the nsqds that a tombstone hides. That is how a topic is drained, so it is not a finding while the topic has
/// other nsqds.
fn tombstone_notes(survey: &Survey) -> Vec<String> {
    let note = |nsqd: &SurveyedNsqd| {
        let tombstones = nsqd.tombstones.iter();
        let hidden = tombstones.filter(|(topic, is_hidden)| **is_hidden && survey.covers(topic));
        let topics = hidden
            .map(|(topic, _)| topic.as_str())
            .collect::<Vec<_>>()
            .join(", ");
        let address = nsqd.address();
        (!topics.is_empty())
            .then(|| format!("note: a tombstone hides {address} from new consumers of {topics}"))
    };
    survey.nsqds.iter().filter_map(note).collect()
}

fn describe_checked(survey: &Survey) -> String {
    let members = pluralize(survey.reports().count(), "member");
    let probed = survey.nsqds.iter().flat_map(|nsqd| &nsqd.probe).count();
    let nsqds = match survey.nsqds.len() {
        all if all == probed => pluralize(all, "nsqd"),
        all => format!("{probed} of {all} nsqds"),
    };
    format!("{members} and {nsqds}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(topic: Option<&str>) -> Survey {
        let nsqd = SurveyedNsqd {
            host: "h1".into(),
            tcp_port: 4150,
            tombstones: [("mails".into(), false), ("orders".into(), true)].into(),
            ..SurveyedNsqd::default()
        };
        Survey {
            topic: topic.map(String::from),
            nsqds: vec![nsqd],
            ..Survey::default()
        }
    }

    #[test]
    fn an_nsqd_that_is_hidden_for_a_checked_topic_is_noted() {
        let note = ["note: a tombstone hides h1:4150 from new consumers of orders"];
        assert_eq!(tombstone_notes(&survey(None)), note);
        assert_eq!(tombstone_notes(&survey(Some("orders"))), note);
        assert_eq!(tombstone_notes(&survey(Some("mails"))), [""; 0]);
    }
}
