//! Runs `raftlookupd queues`: shows the messages and consumers of each channel across all nsqds.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;

use crate::api::RegisteredNsqd;
use crate::cli::client::ClientArgs;
use crate::cli::client::address::parse_nsqd_address;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::fleet::Fleet;
use crate::cli::fleet::comparison::{Queue, QueueProblem};
use crate::cli::fleet::delivery::Delivery;
use crate::cli::fleet::outcome::{NO_NSQDS_WARNING, failure_lines, failures_to_json};
use crate::cli::fleet::selection::{Purpose, select};
use crate::cli::fleet::survey::Scope;
use crate::cli::names::parse_topic_or_channel;
use crate::cli::output::{
    OutputFormat, format_table, join_or, join_some, pluralize, pretty_json, print_note, print_text,
};
use crate::error::{CliError, FailureKind};
use crate::nsqd::client::NsqdError;
use crate::text::escape::escape;

/// Shows the messages and consumers of each channel, across all nsqds
///
/// The command asks every connected nsqd, so this machine must reach their HTTP ports. Problems come first, and then the
/// longest queues.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd queues                      what fills the disks?
  raftlookupd queues --nsqd=nsqd1:4150    does this nsqd still hold messages?

MESSAGES are queued, in flight or deferred. A row without a channel has those that wait in the topic.
CONSUMERS counts connections. NSQDS says how many of the topic's nsqds have the channel.
PROBLEMS: gets no messages (none of the topic's nsqds has the channel), missing (an nsqd lacks a declared
channel), incomplete (an nsqd lacks another durable channel), waits for a repair, unlisted (the registry does
not list what an nsqd has), no consumer, no channel, paused, or negative depth. raftlookupd doctor names the
nsqds and the remedies. If a deleted channel was declared again, it is shown as unlisted on at most ten nsqds.
If an nsqd cannot be asked, shares its address with another nsqd, or reports a negative depth, the result is
incomplete: the sums are lower bounds, and begin with >=.
With --nsqd, a warning names the publishers that are still connected over TCP.

JSON fields: complete, messages, nsqds (how many have reported), failed [{nsqd, reason}], and queues [{topic,
channel, messages, consumers, nsqds, topic_nsqds, declared, delivery, problems {KIND: [nsqd]}}]. The delivery of
a durable channel is complete, incomplete, no_messages, waiting_for_repair or unknown. With --nsqd, also
publishers (how many are connected, for any topic) and received (messages for the shown topics since the nsqd
started, also those sent over HTTP). These two are null without --nsqd, or if the nsqd does not say.
Exit status: 0 every nsqd has reported, 1 an nsqd could not be asked, 3 no endpoint responds, 4 there is no
quorum, so nsqds may be missing, 5 there is no such topic or nsqd.")]
pub(crate) struct QueuesCommand {
    /// Only this topic
    #[arg(value_parser = parse_topic_or_channel)]
    topic: Option<String>,
    /// Only this nsqd: its broadcast address, and its TCP or HTTP port
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_nsqd_address)]
    nsqd: Option<String>,
    #[command(flatten)]
    client_args: ClientArgs,
    #[command(flatten)]
    nsqd_tls_args: NsqdTlsArgs,
}

/// Prints what the nsqds report, and fails afterwards if that is not everything.
pub(crate) async fn run(command: QueuesCommand) -> Result<(), CliError> {
    let client = command.client_args.client()?;
    let fleet = Fleet::new(&client, &command.nsqd_tls_args)?;
    let nsqds = select(
        fleet.list_nsqds().await?,
        Purpose::Count,
        command.nsqd.as_slice(),
    )?
    .to_visit;
    // Before the queues, or a publisher could send its last message and leave between the two questions.
    let publishers = match command.nsqd {
        Some(_) => Some(find_publishers(&fleet, &nsqds).await),
        None => None,
    };
    let scope = Scope {
        nsqds: &nsqds,
        is_partial: command.nsqd.is_some(),
        topic: command.topic.as_deref(),
        needs_quorum: command.nsqd.is_none(),
        timeout: None,
    };
    let survey = fleet.survey(&scope).await?;
    let registry_error = survey.registry.errors.first();
    // The failure of an nsqd that cannot be asked is reported below.
    let publishers = publishers.filter(|_| !survey.reports.is_empty());
    let mut reports = survey.reports.values();
    let received = publishers.as_ref().and_then(|_| {
        reports.try_fold(0, |sum: u64, stats| {
            Some(sum.saturating_add(stats.received()?))
        })
    });
    let mut queues = survey.queues();
    let knowledge = survey.knowledge(&queues);
    let covers_all_nsqds = knowledge.covers_all_nsqds() && registry_error.is_none();
    let is_complete = knowledge.is_complete() && registry_error.is_none();
    if let Some(topic) = command
        .topic
        .filter(|_| covers_all_nsqds && queues.is_empty())
    {
        let reason = format!("there is no topic {topic}; see raftlookupd topics");
        return Err(CliError::new(FailureKind::NotFound, reason));
    }
    queues.retain(|queue| command.nsqd.is_none() || queue.topic_nsqds > 0);
    arrange(&mut queues, command.nsqd.is_some());
    print_text(&match command.client_args.output {
        OutputFormat::Json => pretty_json(&json!({
            "complete": is_complete,
            "messages": knowledge.messages,
            "publishers": publishers.as_ref().and_then(|found| Some(found.as_ref().ok()?.len())),
            "received": received,
            "nsqds": survey.reports.len(),
            "failed": failures_to_json(knowledge.unknown),
            "queues": queues,
        })),
        OutputFormat::Table => {
            let remark = if is_complete { "" } else { " (incomplete)" };
            let messages = format_sum(knowledge.messages, is_complete);
            let table = to_table(&queues, covers_all_nsqds);
            format!(
                "{table}messages: {messages}, nsqds: {}{remark}\n",
                survey.reports.len()
            )
        }
    })?;
    if let Some(warning) = publishers.and_then(describe_publishers) {
        print_note(&escape(&format!("warning: {warning}")));
    }
    if let Some(error) = &survey.registry.gaps_error {
        print_note(&format!("warning: {error}"));
    }
    if !knowledge.uncounted.is_empty() {
        let nsqds = join_some(&knowledge.uncounted, knowledge.uncounted.len());
        print_note(&escape(&format!(
            "warning: a negative depth on {nsqds} hides how many messages are left; see raftlookupd doctor"
        )));
    }
    if covers_all_nsqds {
        if nsqds.is_empty() {
            print_note(NO_NSQDS_WARNING);
        }
        return Ok(());
    }
    let mut lines = failure_lines(knowledge.unknown);
    lines.extend(registry_error.map(ToString::to_string));
    lines.push("the result is incomplete".into());
    Err(CliError::new(
        registry_error.map_or(FailureKind::Other, |error| error.kind),
        lines.join("\n"),
    ))
}

async fn find_publishers(
    fleet: &Fleet<'_>,
    nsqds: &[RegisteredNsqd],
) -> Result<Vec<String>, NsqdError> {
    let mut addresses = Vec::new();
    for nsqd in nsqds {
        addresses.extend(fleet.publishers(nsqd).await?);
    }
    Ok(addresses)
}

/// Says why more messages may arrive, unless no publisher is connected.
fn describe_publishers(publishers: Result<Vec<String>, NsqdError>) -> Option<String> {
    match publishers {
        Ok(addresses) if addresses.is_empty() => None,
        Ok(addresses) => Some(format!(
            "the nsqd still has {}, so more messages may arrive: {}",
            pluralize(addresses.len(), "connected publisher"),
            join_some(addresses.iter().cloned(), addresses.len())
        )),
        Err(error) => Some(format!(
            "cannot tell whether publishers are connected to the nsqd: {error}"
        )),
    }
}

/// Leaves out the topics whose channels say everything, and sorts the queues.
fn arrange(queues: &mut Vec<Queue<'_>>, is_one_nsqd: bool) {
    let with_channels: BTreeSet<&str> = queues
        .iter()
        .filter_map(|queue| queue.channel.and(Some(queue.topic)))
        .collect();
    queues.retain(|queue| {
        queue.channel.is_some()
            || queue.messages > 0
            || !queue.problems.is_empty()
            || !with_channels.contains(queue.topic)
    });
    queues.sort_by_key(|queue| {
        (
            !queue.gets_no_messages(),
            !queue.has(QueueProblem::Missing),
            // One nsqd is looked at for the messages that it still holds, and not for the channels that it lacks.
            is_one_nsqd || describe_delivery(queue).is_none(),
            queue.problems.is_empty(),
            Reverse(queue.messages),
        )
    });
}

fn format_sum(count: u64, is_exact: bool) -> String {
    format!("{}{count}", if is_exact { "" } else { ">=" })
}

fn to_table(queues: &[Queue<'_>], covers_all_nsqds: bool) -> String {
    let sum = |count| format_sum(count, covers_all_nsqds);
    let header = [
        "TOPIC",
        "CHANNEL",
        "MESSAGES",
        "CONSUMERS",
        "NSQDS",
        "DECLARED",
        "PROBLEMS",
    ];
    let mut rows = vec![header.map(String::from)];
    for queue in queues {
        let mut problems = Vec::from_iter(describe_delivery(queue).map(String::from));
        problems.extend(queue.problems.iter().map(|(problem, nsqds)| {
            format!("{} on {}", label(*problem), pluralize(nsqds.len(), "nsqd"))
        }));
        rows.push([
            queue.topic.into(),
            queue.channel.unwrap_or("-").into(),
            format_sum(
                queue.messages,
                covers_all_nsqds && !queue.has(QueueProblem::NegativeDepth),
            ),
            queue.channel.map_or("-".into(), |_| sum(queue.consumers)),
            format!("{}/{}", queue.nsqds, sum(queue.topic_nsqds as u64)),
            if queue.declared { "yes" } else { "no" }.into(),
            join_or(&problems, ", ", "-"),
        ]);
    }
    format_table(&rows)
}

fn describe_delivery(queue: &Queue<'_>) -> Option<&'static str> {
    match queue.delivery? {
        Delivery::NoMessages => Some("gets no messages"),
        Delivery::Incomplete => queue.is_merely_incomplete().then_some("incomplete"),
        Delivery::WaitingForRepair => Some("waits for a repair"),
        Delivery::Complete | Delivery::Unknown => None,
    }
}

fn label(problem: QueueProblem) -> &'static str {
    match problem {
        QueueProblem::Missing => "missing",
        QueueProblem::Unlisted => "unlisted",
        QueueProblem::NoConsumer => "no consumer",
        QueueProblem::NoChannel => "no channel",
        QueueProblem::Paused => "paused",
        QueueProblem::NegativeDepth => "negative depth",
    }
}
