//! Finds the problems of topics and channels in the registry. PURE.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, join_truncated};
use crate::api::PinnedName;
use crate::cli::commands::doctor::evidence::{Evidence, SurveyedNsqd};
use crate::cli::commands::doctor::kind::Kind;
use crate::text::suggestion::closest_match;

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    check_names(evidence, findings);
    check_declared(evidence, findings);
    check_tombstones(evidence, findings);
}

fn check_names(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let registry = &evidence.survey.registry;
    if let Some(topic) = &evidence.survey.topic {
        let is_known = registry.listed.contains_key(topic);
        if !registry
            .listed_nsqds()
            .any(|(_, nsqd)| nsqd.topics.contains_key(topic))
        {
            let known = registry.listed.keys().map(String::as_str);
            let problem = match closest_match(topic, known) {
                _ if is_known => "lists no nsqd".into(),
                Some(other) => format!("there is no such topic; did you mean {other}?"),
                None => "there is no such topic".into(),
            };
            let advice = "An nsqd registers a topic when it gets the first message or consumer for it. For details, \
                          run raftlookupd explain with the topic.";
            findings.push(Finding::new(Kind::NoSuchTopic, topic, problem, advice));
        }
    }
    let nsqds = evidence.nsqds.iter().map(SurveyedNsqd::address);
    let topics = registry.listed.keys().cloned();
    for names in [case_conflicts(topics), case_conflicts(nsqds)].concat() {
        let concerns = |topic: &String| names.contains(topic);
        if registry.listed.keys().any(concerns)
            && !evidence.survey.topic.as_ref().is_none_or(concerns)
        {
            continue;
        }
        let names: Vec<_> = names.into_iter().collect();
        let problem = format!("{} differ only in case", join_truncated(&names));
        let advice = "NSQ names are case-sensitive, so one of these is probably a mistake.";
        findings.push(Finding::new(Kind::NamesAlike, &names[0], problem, advice));
    }
}

/// Groups of names that differ only in case.
fn case_conflicts(names: impl Iterator<Item = String>) -> Vec<BTreeSet<String>> {
    let mut groups: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for name in names {
        let group = groups.entry(name.to_lowercase()).or_default();
        group.insert(name);
    }
    groups
        .into_values()
        .filter(|names| names.len() > 1)
        .collect()
}

/// Finds the declared names that were deleted. A declaration only protects against expiry.
fn check_declared(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let is_reported = |pin: &&PinnedName| evidence.covers(&pin.topic);
    for pin in evidence.survey.registry.deleted.iter().filter(is_reported) {
        let set = pin.set.as_deref().unwrap_or_default();
        let name = pin
            .channel
            .as_ref()
            .map_or("topic".into(), |channel| format!("channel {channel}"));
        let problem = format!("the {name} is declared by {set}, but was deleted");
        let advice = "To get it back, run raftlookupd apply FILE --on-nsqds. If it is no longer needed, remove it from the \
             file, and run raftlookupd apply FILE --prune.";
        findings.push(Finding::new(
            Kind::DeclaredMissing,
            &pin.topic,
            problem,
            advice,
        ));
    }
}

/// Finds the topics whose nsqds are all hidden. Hiding only some of them is how a topic is drained.
fn check_tombstones(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let mut is_hidden = BTreeMap::new();
    let nsqds = evidence.survey.registry.listed_nsqds();
    for (topic, is_tombstoned) in nsqds.flat_map(|(_, nsqd)| &nsqd.topics) {
        *is_hidden.entry(topic).or_insert(true) &= is_tombstoned;
    }
    for (topic, is_hidden) in is_hidden {
        if is_hidden && evidence.covers(topic) {
            let problem =
                "lists no nsqd, because a tombstone hides every nsqd that has the topic".into();
            let advice = "raftlookupd explain shows when the tombstones expire.";
            findings.push(Finding::new(Kind::Tombstoned, topic, problem, advice));
        }
    }
}
