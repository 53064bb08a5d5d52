//! Runs `raftlookupd doctor`: makes the requests that consumers and new nsqds would make, and reports the problems.
//!
//! `discovery` finds the members if no endpoints are given. `query` asks the members about themselves, and takes the
//! [survey](crate::cli::fleet::survey) of the registry and the nsqds, to whose visits `probe` adds a consumer's view.
//! `findings` evaluates that `evidence`, `kind` ranks the findings, `notes` adds what is no problem, and `summary` condenses
//! them into a text. All but `discovery`, `query` and `probe` are PURE.
//!
//! Whatever could not be checked is a finding too. So "nothing is wrong" needs only one condition: there is no finding.

mod discovery;
mod evidence;
mod findings;
mod kind;
mod notes;
mod probe;
mod query;
mod summary;

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;

use crate::cli::client::ClientArgs;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::names::parse_topic_or_channel;
use crate::cli::output::{OutputFormat, pluralize, print_note, print_result};
use crate::error::CliError;
use evidence::Evidence;
use findings::{Finding, diagnose};
use kind::Kind;
use notes::collect_notes;
use summary::{Group, group_by_kind, summarize};

/// With the closing lines, these two limits fill a screen of 40 lines.
const MAX_PROBLEM_LINES: usize = 28;
const MAX_NOTE_LINES: usize = 9;

/// The end of the command's help.
fn help() -> String {
    let errors = Kind::help(Kind::is_error);
    let warnings = Kind::help(|kind| !kind.is_error());
    format!(
        "\
Examples:
  raftlookupd doctor --endpoints=host1:4161,host2:4161,host3:4161
  raftlookupd doctor orders           check only the nsqds of this topic

The text shows each kind of problem once, with a count, a few examples, and the advice for the first example.
--output=json lists all of them.

These kinds are errors, which the JSON calls findings. The worst come first:
{errors}
These kinds are warnings:
{warnings}
Any client can register any address, so the doctor only connects to an nsqd's TCP port and lookupds, and reads
from its HTTP port. It sends no token, follows no redirects, reads at most 8 MiB, and skips link-local and
cloud metadata addresses. It checks 64 nsqds at a time, for at most one minute, and then looks again at those
that differ. Each nsqd logs the check as \"failed to read protocol version - EOF\", which is harmless.

JSON fields: checked, warnings, and findings [{{kind, about, problem, advice}}].
Exit status: 0 no error was found, 1 an error was found or the token was refused, 3 no endpoint responds.
Warnings, including those about certificates and clocks, do not change it. The verdict is \"nothing is wrong\"
only if there is no warning either."
    )
}

/// Finds out why channels miss messages, or why consumers, nsqds and members cannot reach each other
///
/// Run it on the machine of a consumer or an nsqd, with all members in --endpoints. It queries each endpoint, and then
/// connects to each listed nsqd, as a consumer would. With the default endpoint, it also queries the other members of that
/// member's cluster, at the HTTP addresses that they announce, and without a token.
#[derive(Debug, Args)]
#[command(after_help = help())]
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
    let topic = doctor.topic.as_deref();
    let evidence =
        query::collect_evidence(&doctor.client_args, &doctor.nsqd_tls_args, topic).await?;
    report(doctor.client_args.output, &evidence)
}

fn report(output: OutputFormat, evidence: &Evidence) -> Result<(), CliError> {
    let (errors, warnings): (Vec<_>, Vec<_>) = diagnose(evidence)
        .into_iter()
        .partition(|finding| finding.is_error);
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
    let json_result = json!({ "checked": checked, "findings": errors, "warnings": sentences });

    let mut groups = group_by_kind("error", &errors);
    groups.extend(group_by_kind("warning", &warnings));
    // Notices have no kinds, so none can stand for another. Each member has only a few.
    groups.extend(
        notices
            .into_iter()
            .map(|notice| Group::new("warning", vec![notice])),
    );
    let problems = summarize(&groups, MAX_PROBLEM_LINES);
    let notes = collect_notes(evidence, !errors.is_empty());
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
    if errors.is_empty() {
        lines.push(describe_success(evidence, &warnings, !sentences.is_empty()));
    }
    print_result(output, &json_result, &(lines.join("\n") + "\n"))?;
    for line in notes.lines {
        print_note(&line);
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(CliError::other(describe_failure(
        evidence, &errors, &warnings,
    )))
}

fn describe_failure(evidence: &Evidence, errors: &[Finding], warnings: &[Finding]) -> String {
    if errors
        .iter()
        .any(|error| error.kind != Kind::MembersUnasked)
    {
        // A count would mislead, because one fault can cause findings of several kinds.
        return format!("checked {}, and found errors", describe_checked(evidence));
    }
    let all = evidence.member_count();
    let asked = all.saturating_sub(evidence.unreached_members().len());
    let rest = if warnings.is_empty() {
        ""
    } else {
        "; see also the warnings"
    };
    format!(
        "checked only {asked} of {all} members, because the others are missing from --endpoints{rest}"
    )
}

fn describe_success(evidence: &Evidence, findings: &[Finding], has_warnings: bool) -> String {
    let checked = describe_checked(evidence);
    if findings
        .iter()
        .any(|finding| finding.kind == Kind::Unchecked)
    {
        format!("found no errors, but could not check everything: {checked}")
    } else if evidence.nsqds.is_empty() && evidence.hidden.is_empty() {
        format!(
            "no nsqd is registered: checked {checked}\n  If an nsqd is running, check its --lookupd-tcp-address and --broadcast-address, and its log."
        )
    } else if has_warnings {
        format!("checked {checked}, and found warnings")
    } else {
        format!("nothing is wrong: {checked}")
    }
}

fn describe_checked(evidence: &Evidence) -> String {
    let members = pluralize(evidence.reports().count(), "member");
    let probed = evidence.nsqds.iter().flat_map(|nsqd| &nsqd.probe).count();
    let nsqds = match evidence.nsqds.len() + evidence.hidden.len() {
        all if all == probed => pluralize(all, "nsqd"),
        all => format!("{probed} of {all} nsqds"),
    };
    format!("{members} and {nsqds}")
}
