//! Evaluates what only the nsqds know: their queues, and their lists of lookupds. PURE.
//!
//! A problem is a finding if messages miss a declared channel, or no consumer can find them. The others are warnings.

use std::collections::BTreeMap;

use super::Finding;
use crate::cli::commands::doctor::evidence::SurveyedNsqd;
use crate::cli::fleet::comparison::{Names, Queue, QueueProblem, format_name};
use crate::cli::fleet::hints::RECONNECT_ADVICE;
use crate::cli::fleet::lookupds::drop_command;
use crate::cli::output::{join_some, shell_quote};
use crate::nsqd::client::shorten;
use crate::nsqd::client::stats::NsqdStats;

/// A member or a command that was lost while it created channels leaves their topic paused.
const PAUSED_TOPIC_ADVICE: &str = "If that is not intended, first create any channels that the topic lacks there, or they miss its waiting \
    messages. Then unpause it in nsqadmin.";

/// Adds a finding or a warning for each problem of a queue. `has_repairs` says whether members repair channels.
pub(crate) fn check_queue(
    queue: &Queue<'_>,
    has_repairs: bool,
    findings: &mut Vec<Finding>,
    warnings: &mut Vec<Finding>,
) {
    let name = format_name(queue.topic, queue.channel);
    let topic = shell_quote(queue.topic);
    let command = |verb| match queue.channel {
        Some(channel) => format!(
            "raftlookupd channel {verb} {topic} {} --on-nsqds",
            shell_quote(channel)
        ),
        None => format!("raftlookupd topic {verb} {topic} --on-nsqds"),
    };
    let withdraw = if queue.declared {
        "withdraw it with apply --prune, and "
    } else {
        ""
    };
    let retire = format!(
        "If it is no longer needed, {withdraw}run {}.",
        command("delete")
    );
    for (problem, nsqds) in &queue.problems {
        let nsqds = join_some(nsqds, nsqds.len());
        let weight = weigh(queue, *problem);
        let (list, kind, problem, advice) = match (problem, queue.channel) {
            (QueueProblem::Missing, _) => (
                &mut *findings,
                "channel-gap",
                describe_gap(queue, &nsqds),
                gap_advice(&command("create"), has_repairs),
            ),
            (QueueProblem::Unlisted, None) => (
                &mut *findings,
                "topic-unlisted",
                format!(
                    "exists on {nsqds}, but is not registered, so new consumers do not find it there"
                ),
                format!("{RECONNECT_ADVICE} {retire}"),
            ),
            (QueueProblem::Unlisted, Some(_)) => (
                &mut *warnings,
                "channel-unlisted",
                format!("collects messages on {nsqds}, but is not registered"),
                format!("{RECONNECT_ADVICE} {retire}"),
            ),
            (QueueProblem::NoConsumer, _) => (
                &mut *warnings,
                "no-consumer",
                format!("has messages, but no consumer on {nsqds}"),
                format!("Start its consumer, or wait until a running one polls and finds a new nsqd. {retire}"),
            ),
            (QueueProblem::NoChannel, _) => (
                &mut *warnings,
                "no-channel",
                format!("has messages, but no channel on {nsqds}"),
                format!("Create its channels with raftlookupd apply FILE --on-nsqds. {retire}"),
            ),
            (QueueProblem::NegativeDepth, _) => (
                &mut *warnings,
                "negative-depth",
                format!("has a negative depth on {nsqds}, so nobody knows how many messages it has"),
                "An nsqd miscounts after a crash. It corrects the depth once the consumers have read all messages.".into(),
            ),
            (QueueProblem::Paused, None) => (
                &mut *warnings,
                "paused",
                format!("is paused on {nsqds}, so consumers get no new messages there"),
                PAUSED_TOPIC_ADVICE.into(),
            ),
            (QueueProblem::Paused, Some(_)) => (
                &mut *warnings,
                "paused",
                format!("is paused on {nsqds}, so consumers get no new messages there"),
                "If that is not intended, unpause it in nsqadmin.".into(),
            ),
        };
        list.push(Finding::new(kind, &name, problem, &advice).with_weight(weight));
    }
}

/// Decides which queues the text shows as examples: usually the longest.
fn weigh(queue: &Queue<'_>, problem: QueueProblem) -> u64 {
    // The text has the advice for only one pause, and ending that of a topic takes more care.
    let is_paused_topic = problem == QueueProblem::Paused && queue.channel.is_none();
    if queue.gets_no_messages || is_paused_topic {
        u64::MAX
    } else {
        queue.messages
    }
}

/// Returns a warning for an undeclared channel that only the registry has. A declared one is a gap.
pub(crate) fn check_leftover_channel(queue: &Queue<'_>) -> Option<Finding> {
    let channel = queue
        .channel
        .filter(|_| queue.gets_no_messages && !queue.declared)?;
    let problem =
        "gets no messages, because it is in the registry, but on none of its topic's nsqds";
    // A channel that its consumers still wait for looks exactly like one that was retired.
    let advice = format!(
        "Declare it in your file of topics, and run raftlookupd apply FILE --on-nsqds. If it is no longer needed, run \
         raftlookupd channel delete {} {}.",
        shell_quote(queue.topic),
        shell_quote(channel)
    );
    let name = format_name(queue.topic, Some(channel));
    Some(Finding::new(
        "channel-leftover",
        &name,
        problem.into(),
        &advice,
    ))
}

/// Returns a warning for an nsqd that reports an error. It is no finding, because nsqd keeps an error that is long gone.
pub(crate) fn check_health(nsqd: &str, stats: &NsqdStats) -> Option<Finding> {
    let problem = format!(
        "reports that it is unhealthy: {}",
        shorten(stats.illness()?)
    );
    let advice = "Check the nsqd's disk, because it may refuse or lose messages. It reports this until its next successful write.";
    Some(Finding::new("nsqd-unhealthy", nsqd, problem, advice))
}

fn describe_gap(queue: &Queue<'_>, nsqds: &str) -> String {
    if queue.gets_no_messages {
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
pub(crate) fn check_unconfirmed_gaps(nsqd: &str, gaps: &Names) -> Option<Finding> {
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
    (!names.is_empty()).then(|| Finding::new("channel-gap", nsqd, problem, advice))
}

/// Returns a warning for each address that nsqds still dial, although it is no member, and does not respond or resolve.
pub(crate) fn check_lookupds(nsqds: &[SurveyedNsqd]) -> Vec<Finding> {
    let mut dialling = BTreeMap::<_, Vec<String>>::new();
    for nsqd in nsqds {
        for entry in nsqd.lookupds.iter().filter(|entry| entry.member.is_none()) {
            let is_dead = entry.is_unreachable && !entry.is_uncertain;
            if is_dead || entry.is_unresolved && nsqd.has_entry_for_each_member() {
                dialling
                    .entry((&entry.address, is_dead))
                    .or_default()
                    .push(nsqd.address());
            }
        }
    }
    let warning = |((address, is_dead), nsqds): ((&String, bool), Vec<String>)| {
        let nsqds = join_some(&nsqds, nsqds.len());
        let (state, remedy) = if is_dead {
            (
                "does not respond",
                "Run raftlookupd nsqds update --replace --yes".into(),
            )
        } else {
            (
                "does not resolve on this machine",
                format!("If that lookupd is gone, run {}", drop_command(address)),
            )
        };
        let problem = format!(
            "is no member and {state}, but is a lookupd of {nsqds}, which can delay new topics"
        );
        let advice = format!("{remedy}, and remove the address from the nsqds' configuration.");
        Finding::new("dead-lookupd", address, problem, &advice)
    };
    dialling.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::fleet::lookupds::LookupdEntry;

    #[test]
    fn a_name_that_does_not_resolve_is_reported_unless_it_may_be_a_member() {
        for (members, is_reported) in [(&["a"][..], true), (&["a", "b"], false)] {
            let lookupds = vec![
                LookupdEntry {
                    address: "a:4160".into(),
                    member: Some("a".into()),
                    ..LookupdEntry::default()
                },
                LookupdEntry {
                    address: "gone:4160".into(),
                    is_uncertain: true,
                    is_unresolved: true,
                    ..LookupdEntry::default()
                },
            ];
            let members = Some(members.iter().map(|name| name.to_string()).collect());
            let warnings = check_lookupds(&[SurveyedNsqd {
                members,
                lookupds,
                ..SurveyedNsqd::default()
            }]);
            let text: String = warnings.iter().map(Finding::to_sentences).collect();
            assert_eq!(
                text.contains("raftlookupd nsqds update --drop=gone:4160 --yes"),
                is_reported,
                "{text}"
            );
        }
    }
}
