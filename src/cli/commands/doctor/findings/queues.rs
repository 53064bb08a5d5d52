//! Evaluates what only the nsqds know: their queues. PURE.
//!
//! A problem is an error if messages miss a declared channel, or no consumer can find them. The others are warnings.

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use super::Finding;
use crate::cli::commands::doctor::evidence::Evidence;
use crate::cli::commands::doctor::kind::Kind;
use crate::cli::fleet::comparison::{Names, Queue, QueueProblem, format_name};
use crate::cli::fleet::delivery::Delivery;
use crate::cli::fleet::hints::{RECONNECT_ADVICE, RETIREMENT_GUIDE};
use crate::cli::fleet::survey::FleetSurvey;
use crate::cli::output::{format_command, join_some, pluralize};
use crate::nsqd::client::stats::NsqdStats;

/// A member or a command that was lost while it created channels leaves their topic paused.
const PAUSED_TOPIC_ADVICE: &str = "If that is not intended, first create any channels that the topic lacks there, or they miss its waiting \
    messages. Then unpause it in nsqadmin.";

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let survey = &evidence.survey;
    for (nsqd, stats) in &survey.reports {
        findings.extend(check_health(nsqd, stats));
    }
    // An nsqd that was not seen may have messages or consumers for any name, whatever it has registered. A member that
    // cannot commit is the only one that knows of its new nsqds.
    let may_delete = survey.has_seen_everything() && evidence.unreached_members().is_empty();
    for of_topic in survey
        .queues()
        .chunk_by(|one, next| one.topic == next.topic)
    {
        for queue in of_topic {
            findings.extend(check_changing_channel(queue));
            findings.extend(check_leftover_channel(queue, may_delete));
            findings.extend(check_incomplete_channel(queue, survey));
            let retirement = (may_delete && !queue.problems.is_empty())
                .then(|| retirement_advice(queue, of_topic, survey));
            check_queue(
                queue,
                evidence.has_repairs(),
                retirement.as_deref(),
                findings,
            );
        }
    }
    for (nsqd, gaps) in survey.unconfirmed_gaps() {
        findings.extend(check_unconfirmed_gaps(nsqd, gaps));
    }
}

/// The command that creates or deletes a queue on all nsqds.
fn command(verb: &str, queue: &Queue<'_>) -> String {
    let noun = queue.channel.map_or("topic", |_| "channel");
    format_command(
        &format!("{noun} {verb}"),
        queue.topic,
        queue.channel,
        "--on-nsqds",
    )
}

/// `of_topic` has the queue's topic, with all its channels.
fn retirement_advice(queue: &Queue<'_>, of_topic: &[Queue<'_>], survey: &FleetSurvey) -> String {
    let deleted = queue
        .channel
        .map_or(of_topic, |_| std::slice::from_ref(queue));
    let is_harmless = survey
        .knowledge(deleted)
        .harm_of_deletion(|_| true)
        .is_none();
    if is_harmless && !queue.declared {
        format!(
            "If it is no longer needed, run {}.",
            command("delete", queue)
        )
    } else {
        format!("If it is no longer needed, see {RETIREMENT_GUIDE}.")
    }
}

/// Adds a finding for each problem of a queue. `has_repairs` says whether members repair channels.
fn check_queue(
    queue: &Queue<'_>,
    has_repairs: bool,
    retirement_advice: Option<&str>,
    findings: &mut Vec<Finding>,
) {
    let or_retire = |advice: &str| match retirement_advice {
        Some(retirement) => format!("{advice} {retirement}"),
        None => advice.into(),
    };
    for (problem, nsqds) in &queue.problems {
        let nsqds = join_some(nsqds, nsqds.len());
        let weight = weigh(queue, *problem);
        let (kind, problem, advice) = match (problem, queue.channel) {
            (QueueProblem::Missing, _) => (
                Kind::ChannelGap,
                describe_gap(queue, &nsqds),
                gap_advice(&command("create", queue), has_repairs),
            ),
            (QueueProblem::Unlisted, None) => (
                Kind::TopicUnlisted,
                format!(
                    "exists on {nsqds}, but is not registered, so new consumers do not find it there"
                ),
                or_retire(RECONNECT_ADVICE),
            ),
            (QueueProblem::Unlisted, Some(_)) => (
                Kind::ChannelUnlisted,
                format!("collects messages on {nsqds}, but is not registered"),
                or_retire(RECONNECT_ADVICE),
            ),
            (QueueProblem::NoConsumer, _) => (
                Kind::NoConsumer,
                format!("has messages, but no consumer on {nsqds}"),
                or_retire("Start its consumer, or wait until a running one polls and finds a new nsqd."),
            ),
            // Such a topic is meant to drop its messages while nobody listens.
            (QueueProblem::NoChannel, _) if is_ephemeral(queue.topic) => continue,
            (QueueProblem::NoChannel, _) => (
                Kind::NoChannel,
                format!("has messages, but no channel on {nsqds}"),
                or_retire("Declare its channels in your file of topics, and run raftlookupd apply FILE --on-nsqds."),
            ),
            (QueueProblem::NegativeDepth, _) => (
                Kind::NegativeDepth,
                format!("has a negative depth on {nsqds}, so nobody knows how many messages it has"),
                "An nsqd miscounts after a crash. It corrects the depth once the consumers have read all messages.".into(),
            ),
            (QueueProblem::Paused, None) => (
                Kind::Paused,
                format!("is paused on {nsqds}, so consumers get no new messages there"),
                PAUSED_TOPIC_ADVICE.into(),
            ),
            (QueueProblem::Paused, Some(_)) => (
                Kind::Paused,
                format!("is paused on {nsqds}, so consumers get no new messages there"),
                "If that is not intended, unpause it in nsqadmin.".into(),
            ),
        };
        let name = format_name(queue.topic, queue.channel);
        findings.push(Finding::new(kind, &name, problem, &advice).with_weight(weight));
    }
}

/// Decides which queues the text shows as examples: usually the longest.
fn weigh(queue: &Queue<'_>, problem: QueueProblem) -> u64 {
    // The text has the advice for only one pause, and ending that of a topic takes more care.
    let is_paused_topic = problem == QueueProblem::Paused && queue.channel.is_none();
    if queue.gets_no_messages() || is_paused_topic {
        u64::MAX
    } else {
        queue.messages
    }
}

/// Returns a warning for an undeclared channel that only the registry has. A declared one is a gap.
fn check_leftover_channel(queue: &Queue<'_>, may_delete: bool) -> Option<Finding> {
    let channel = queue
        .channel
        .filter(|_| queue.gets_no_messages() && !queue.declared)?;
    let problem =
        "gets no messages, because it is in the registry, but on none of its topic's nsqds";
    // A channel that its consumers still wait for looks exactly like one that was retired.
    let mut advice = if is_ephemeral(queue.topic) {
        // An ephemeral topic cannot be declared.
        format!("Run {}.", command("create", queue))
    } else {
        "Declare it in your file of topics, and run raftlookupd apply FILE --on-nsqds.".to_string()
    };
    if may_delete {
        let command = format_command("channel delete", queue.topic, Some(channel), "");
        advice += &format!(" If it is no longer needed, run {command}.");
    }
    let name = format_name(queue.topic, Some(channel));
    Some(Finding::new(
        Kind::ChannelLeftover,
        &name,
        problem.into(),
        &advice,
    ))
}

/// Returns a warning for a channel that an nsqd has lacked only at the second look.
fn check_changing_channel(queue: &Queue<'_>) -> Option<Finding> {
    (queue.delivery == Some(Delivery::Unknown) && queue.nsqds < queue.topic_nsqds).then(|| {
        let (name, problem) = (
            format_name(queue.topic, queue.channel),
            "has changed during the check",
        );
        Finding::new(
            Kind::Unchecked,
            &name,
            problem.into(),
            "Run raftlookupd doctor again.",
        )
    })
}

/// Returns a warning for an undeclared channel that some nsqds lack. That can be intended, so it is no error.
fn check_incomplete_channel(queue: &Queue<'_>, survey: &FleetSurvey) -> Option<Finding> {
    let channel = queue.channel.filter(|_| queue.is_merely_incomplete())?;
    let absent = queue.topic_nsqds - queue.nsqds;
    let problem = format!(
        "is incomplete: it is on {} of {}{}, and misses the messages of {}",
        queue.nsqds,
        pluralize(queue.topic_nsqds, "nsqd"),
        if queue.is_topic_fully_seen {
            ""
        } else {
            " that could be checked"
        },
        join_some(survey.nsqds_without(queue.topic, channel), absent)
    );
    let advice = format!("Unless that is intended, run {}.", command("create", queue));
    let name = format_name(queue.topic, queue.channel);
    Some(Finding::new(Kind::ChannelIncomplete, &name, problem, &advice).with_weight(absent as u64))
}

/// Returns a warning for an nsqd that reports an error. It is only a warning, because nsqd keeps an error that is long gone.
fn check_health(nsqd: &str, stats: &NsqdStats) -> Option<Finding> {
    let problem = format!("reports that it is unhealthy: {}", stats.illness()?);
    let advice = "Check the nsqd's disk, because it may refuse or lose messages. It reports this until its next successful write.";
    Some(Finding::new(Kind::NsqdUnhealthy, nsqd, problem, advice))
}

fn describe_gap(queue: &Queue<'_>, nsqds: &str) -> String {
    if queue.gets_no_messages() {
        format!("gets no messages: it is declared, but does not exist on {nsqds}")
    } else {
        format!("is declared, but does not exist on {nsqds}, and misses the messages there")
    }
}

fn gap_advice(create_command: &str, has_repairs: bool) -> String {
    let prevention = if has_repairs {
        "Members that can reach the nsqd and have a quorum do that within seconds, unless the channel was deleted from the registry."
    } else {
        "With --repair-channels=on, the members do that by themselves."
    };
    format!("Run raftlookupd apply FILE --on-nsqds, or {create_command}. {prevention}")
}

/// Returns a finding for an nsqd that could not be asked, if the registry shows gaps there.
fn check_unconfirmed_gaps(nsqd: &str, gaps: &Names) -> Option<Finding> {
    let names: Vec<_> = gaps
        .iter()
        .flat_map(|(topic, channels)| {
            channels
                .iter()
                .map(|channel| format_name(topic, Some(channel)))
        })
        .collect();
    let problem = format!(
        "cannot be asked for its channels, and has not registered {}",
        join_some(&names, names.len())
    );
    let advice = "Run raftlookupd apply FILE --on-nsqds, which says why it fails if it cannot reach the nsqd either.";
    (!names.is_empty()).then(|| Finding::new(Kind::ChannelGap, nsqd, problem, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_without_any_messages_and_a_paused_topic_outweigh_the_longest_queue() {
        let weight = |problem, channel, delivery, messages| {
            let problems = [(problem, vec!["h1"])].into();
            let queue = Queue {
                channel,
                delivery,
                messages,
                problems,
                ..Queue::default()
            };
            let mut findings = Vec::new();
            check_queue(&queue, false, None, &mut findings);
            findings[0].weight
        };
        let gap =
            |delivery, messages| weight(QueueProblem::Missing, Some("c"), Some(delivery), messages);
        assert!(gap(Delivery::NoMessages, 0) > gap(Delivery::Incomplete, 900));
        assert!(gap(Delivery::Incomplete, 900) > gap(Delivery::Incomplete, 1));
        let pause = |channel, messages| weight(QueueProblem::Paused, channel, None, messages);
        assert!(pause(None, 0) > pause(Some("c"), 900));
    }
}
