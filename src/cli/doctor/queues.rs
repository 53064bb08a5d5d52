//! Evaluates what only the nsqds know: their queues, and their lists of lookupds. PURE.
//!
//! A problem is a finding if messages miss a declared channel, or no consumer can find them. The others are warnings.

use std::collections::BTreeMap;

use super::findings::{Finding, SurveyedNsqd};
use crate::cli::fleet::comparison::{Names, Queue, QueueProblem, format_name};
use crate::cli::fleet::hints::RECONNECT_ADVICE;
use crate::cli::output::{join_some, shell_quote};

/// A member or a command that was lost while it created channels leaves their topic paused.
const PAUSED_TOPIC_ADVICE: &str = "If that is not intended, first create any channels that the topic lacks there, or they miss its waiting \
    messages. Then unpause it in nsqadmin.";

/// Adds a finding or a warning for each problem of a queue. `has_repairs` says whether members repair channels.
pub(super) fn check_queue(
    queue: &Queue<'_>,
    has_repairs: bool,
    findings: &mut Vec<Finding>,
    warnings: &mut Vec<Finding>,
) {
    let (name, topic) = (
        format_name(queue.topic, queue.channel),
        shell_quote(queue.topic),
    );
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
        let (list, kind, problem, advice) = match (problem, queue.channel) {
            (QueueProblem::Missing, _) => (
                &mut *findings,
                "channel-gap",
                format!(
                    "is declared, but does not exist on {nsqds}, and misses the messages there"
                ),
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
                format!("Start its consumer. {retire}"),
            ),
            (QueueProblem::NoChannel, _) => (
                &mut *warnings,
                "no-channel",
                format!("has messages, but no channel on {nsqds}"),
                format!("Declare its channels with raftlookupd apply FILE --on-nsqds. {retire}"),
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
        list.push(Finding::new(kind, &name, problem, &advice));
    }
}

fn gap_advice(create_command: &str, has_repairs: bool) -> String {
    let prevention = if has_repairs {
        "Members that can reach the nsqd and have a quorum do that within seconds."
    } else {
        "With --repair-channels=on, the members do that by themselves."
    };
    format!("Run raftlookupd apply FILE --on-nsqds, or {create_command}. {prevention}")
}

/// Returns a finding for an nsqd that could not be asked, if the registry shows gaps there.
pub(super) fn check_unconfirmed_gaps(nsqd: &str, gaps: &Names) -> Option<Finding> {
    let names = Vec::from_iter(gaps.iter().flat_map(|(topic, channels)| {
        channels
            .iter()
            .map(|channel| format_name(topic, Some(channel)))
    }));
    let problem = format!(
        "cannot be asked for its channels, and has not registered {}",
        join_some(&names, names.len())
    );
    let advice = "Run raftlookupd apply FILE --on-nsqds, which says why it fails if it cannot reach the nsqd either.";
    (!names.is_empty()).then(|| Finding::new("channel-gap", nsqd, problem, advice))
}

/// Returns a warning for each address that nsqds still dial, although it is no member and does not respond.
pub(super) fn check_lookupds(nsqds: &[SurveyedNsqd]) -> Vec<Finding> {
    let mut dialling = BTreeMap::<_, Vec<String>>::new();
    for nsqd in nsqds {
        for entry in nsqd
            .lookupds
            .iter()
            .filter(|entry| entry.is_unreachable && !entry.is_uncertain)
        {
            dialling
                .entry(&entry.address)
                .or_default()
                .push(nsqd.address());
        }
    }
    let warning = |(address, nsqds): (&String, Vec<String>)| {
        let nsqds = join_some(&nsqds, nsqds.len());
        let problem = format!(
            "is no member and does not respond, but is a lookupd of {nsqds}, which can delay new topics"
        );
        let advice = "Run raftlookupd nsqds update --replace --yes, and remove the address from the nsqds' configuration.";
        Finding::new("dead-lookupd", address, problem, advice)
    };
    dialling.into_iter().map(warning).collect()
}
