//! Evaluates whether the members can repair the channels of the nsqds. PURE.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use super::Finding;
use crate::cli::commands::doctor::evidence::Evidence;
use crate::cli::fleet::comparison::{Queue, QueueProblem};
use crate::cli::output::{join_some, pluralize};

const SETTING: &str = "--repair-channels=on";

/// Returns a finding for each nsqd that members cannot repair.
pub(crate) fn check_unreachable(evidence: &Evidence) -> Vec<Finding> {
    let advice = "Let the members reach the nsqd's HTTP port. Behind a load balancer or proxy, they also need \
                  --repair-allow. Until then, the nsqd's new topics can miss messages.";
    let mut findings = Vec::new();
    let mut by_nsqd: BTreeMap<&str, (BTreeSet<&str>, &str)> = BTreeMap::new();
    for report in evidence.reports() {
        let Some(repairs) = &report.repairs else {
            continue;
        };
        for failure in &repairs.unreachable {
            let (members, _) = by_nsqd
                .entry(&failure.nsqd)
                .or_insert((BTreeSet::new(), &failure.reason));
            members.insert(&report.name);
        }
        if let unnamed @ 1.. = repairs
            .unreachable_nsqds
            .saturating_sub(repairs.unreachable.len())
        {
            let problem = format!(
                "cannot repair the channels of {}",
                pluralize(unnamed, "other nsqd")
            );
            findings.push(Finding::new("repair-fails", &report.name, problem, advice));
        }
    }
    for (nsqd, (members, reason)) in by_nsqd {
        let problem = format!(
            "its channels cannot be repaired by {}: {reason}",
            join_some(&members, members.len())
        );
        findings.push(Finding::new("repair-fails", nsqd, problem, advice));
    }
    findings
}

/// Returns a warning for each member that lists nsqds without repairing them, if any member does repair them.
pub(crate) fn check_settings(evidence: &Evidence) -> Vec<Finding> {
    if !has_repairs(evidence) {
        return Vec::new();
    }
    let problem =
        "lists nsqds before their new topics have their channels, so messages can be missed";
    let advice = format!("Restart this member with {SETTING}.");
    let members: BTreeSet<&String> = evidence
        .reports()
        .filter(|report| report.repairs.is_none())
        .map(|report| &report.name)
        .collect();
    members
        .into_iter()
        .map(|name| Finding::new("repairs-off", name, problem.into(), &advice))
        .collect()
}

/// Returns a warning for each lookupd of the nsqds that is no member. Its V1 port does not show which program it is.
pub(crate) fn check_other_lookupds(evidence: &Evidence) -> Vec<Finding> {
    let clusters: BTreeSet<&String> = evidence
        .reports()
        .map(|report| &report.cluster_id)
        .collect();
    // Separate clusters among the endpoints are a finding. Beside a cluster without repairs, an nsqlookupd does no harm.
    if clusters.len() > 1 || evidence.member_count() > 1 && !has_repairs(evidence) {
        return Vec::new();
    }
    let others: BTreeSet<&String> = evidence
        .nsqds
        .iter()
        .filter(|nsqd| nsqd.has_entry_for_each_member())
        .flat_map(|nsqd| &nsqd.lookupds)
        .filter(|entry| entry.member.is_none() && !entry.is_unreachable && !entry.is_uncertain)
        .map(|entry| &entry.address)
        .collect();
    let problem = "is no member: an nsqlookupd lists nsqds without repairs, and a separate cluster brings back deleted channels";
    let advice = "Finish the migration to one cluster. This lookupd may know nsqds that the members shut out, so before you \
                  stop it, run raftlookupd nsqds check with its HTTP address and the members' as --endpoints.";
    others
        .into_iter()
        .map(|address| Finding::new("other-lookupd", address, problem.into(), advice))
        .collect()
}

/// Removes the problems that a repair in progress explains, and returns one warning in their place.
pub(crate) fn take_waiting_topics(
    evidence: &Evidence,
    queues: &mut [Queue<'_>],
) -> Option<Finding> {
    let mut repairs = evidence.reports().flat_map(|report| &report.repairs);
    if repairs.all(|repairs| repairs.withheld_registrations == 0) {
        return None;
    }
    // Members withhold only topics for which the registry has durable channels, and so no deleted topic.
    let listed: BTreeSet<&str> = evidence.topics.iter().map(String::as_str).collect();
    let repairable: BTreeSet<&str> = queues
        .iter()
        .filter(|queue| {
            listed.contains(queue.topic) && queue.channel.is_some_and(|name| !is_ephemeral(name))
        })
        .map(|queue| queue.topic)
        .collect();
    let waiting: BTreeMap<&str, Vec<&str>> = queues
        .iter()
        .filter(|queue| queue.channel.is_none() && repairable.contains(queue.topic))
        .filter_map(|queue| {
            let nsqds = queue.problems.get(&QueueProblem::Unlisted)?;
            Some((queue.topic, nsqds.clone()))
        })
        .collect();
    let topics = waiting.len();
    let nsqds: BTreeSet<&str> = waiting.values().flatten().copied().collect();
    // The other topics of these nsqds may be paused right now, or so newly listed that they have no consumers.
    for queue in queues
        .iter_mut()
        .filter(|queue| repairable.contains(queue.topic))
    {
        // The messages wait in the topic until the repair has created its channels.
        queue.gets_no_messages &= !waiting.contains_key(queue.topic);
        queue.problems.retain(|problem, affected| {
            affected
                .retain(|nsqd| *problem == QueueProblem::NegativeDepth || !nsqds.contains(nsqd));
            !affected.is_empty()
        });
    }
    (topics > 0).then(|| {
        Finding::new(
            "repair-waiting",
            &join_some(&nsqds, nsqds.len()),
            format!("not listed yet for {}, whose channels wait for a repair", pluralize(topics, "topic")),
            "The messages are safe. Thousands of topics take minutes, so run raftlookupd doctor again later.",
        )
    })
}

/// Says what was not checked, or that repairs are off.
pub(crate) fn note(evidence: &Evidence) -> Option<String> {
    if !has_repairs(evidence) {
        return Some(format!(
            "without {SETTING} at the members, channels can miss the first messages of a starting nsqd"
        ));
    }
    let unchecked = evidence
        .reports()
        .flat_map(|report| &report.repairs)
        .map(|repairs| repairs.unchecked_nsqds)
        .max()?;
    (unchecked > 0).then(|| {
        format!(
            "members have not yet tried to reach {}; they do so 30 seconds after an nsqd connects",
            pluralize(unchecked, "nsqd")
        )
    })
}

/// Whether any member repairs channels.
pub(crate) fn has_repairs(evidence: &Evidence) -> bool {
    evidence.reports().any(|report| report.repairs.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{RepairStatus, UnreachableNsqd};
    use crate::cli::commands::doctor::evidence::{MemberReport, SurveyedMember, SurveyedNsqd};
    use crate::cli::fleet::lookupds::LookupdEntry;

    /// Evidence about the members a, b and c.
    fn evidence(repairs: [Option<RepairStatus>; 3]) -> Evidence {
        let member = |(name, repairs): (&str, _)| SurveyedMember {
            endpoint: name.into(),
            report: Ok(MemberReport {
                name: name.into(),
                repairs,
                ..MemberReport::default()
            }),
        };
        let entry = |address: &str, member: Option<&str>, is_unreachable| LookupdEntry {
            address: address.into(),
            member: member.map(String::from),
            is_unreachable,
            ..LookupdEntry::default()
        };
        let lookupds = vec![
            entry("a:4160", Some("a"), false),
            entry("old:4160", None, false),
            entry("dead:4160", None, true),
        ];
        Evidence {
            members: ["a", "b", "c"]
                .into_iter()
                .zip(repairs)
                .map(member)
                .collect(),
            nsqds: vec![SurveyedNsqd {
                lookupds,
                ..SurveyedNsqd::default()
            }],
            ..Evidence::default()
        }
    }

    fn describe(findings: &[Finding]) -> Vec<String> {
        findings.iter().map(Finding::describe).collect()
    }

    #[test]
    fn members_without_repairs_are_named_only_if_others_have_them() {
        let on = || Some(RepairStatus::default());
        let mixed = evidence([on(), None, on()]);
        let warnings = describe(&check_settings(&mixed));
        assert!(
            matches!(&warnings[..], [b] if b.starts_with("b: ")),
            "{warnings:?}"
        );
        assert_eq!(note(&mixed), None);
        let off = evidence([None, None, None]);
        assert_eq!(check_settings(&off), []);
        assert!(note(&off).unwrap().contains(SETTING));
    }

    #[test]
    fn only_a_repair_in_progress_explains_an_unlisted_topic_and_never_a_deleted_one() {
        use QueueProblem::{Missing, Unlisted};
        for (withheld_registrations, expected) in [(0, "h1 h1 h2 h1 h1"), (1, "h2 h1 h1")] {
            let status = RepairStatus {
                withheld_registrations,
                ..RepairStatus::default()
            };
            let mut evidence = evidence([None, Some(status), None]);
            evidence.topics = vec!["orders".into()];
            let mut queues = [
                ("orders", None, Unlisted, vec!["h1"]),
                ("orders", Some("billing"), Missing, vec!["h1", "h2"]),
                ("deleted", None, Unlisted, vec!["h1"]),
                ("deleted", Some("billing"), Unlisted, vec!["h1"]),
            ]
            .map(|(topic, channel, problem, nsqds)| Queue {
                topic,
                channel,
                gets_no_messages: problem == Missing,
                problems: [(problem, nsqds)].into(),
                ..Queue::default()
            });
            let warning = take_waiting_topics(&evidence, &mut queues);
            assert_eq!(warning.is_some(), withheld_registrations > 0);
            assert_eq!(queues[1].gets_no_messages, warning.is_none());
            let left = queues
                .iter()
                .flat_map(|queue| queue.problems.values())
                .flatten();
            assert_eq!(Vec::from_iter(left.copied()).join(" "), expected);
        }
    }

    #[test]
    fn an_address_that_may_lead_to_a_member_is_not_named() {
        let mut evidence = evidence([(); 3].map(|()| Some(RepairStatus::default())));
        evidence.nsqds[0].members = Some(["a".into()].into());
        assert_eq!(check_other_lookupds(&evidence).len(), 1);
        evidence.nsqds[0].members = Some(["a".into(), "b".into()].into());
        assert_eq!(check_other_lookupds(&evidence), []);
    }

    #[test]
    fn a_separate_cluster_is_not_said_to_lack_repairs() {
        let mut evidence = evidence([(); 3].map(|()| Some(RepairStatus::default())));
        assert_eq!(check_settings(&evidence), []);
        assert!(
            describe(&check_other_lookupds(&evidence))[0].starts_with("old:4160: is no member")
        );
        evidence.members[1].report.as_mut().unwrap().cluster_id = "other".into();
        assert_eq!(check_other_lookupds(&evidence), []);
    }

    #[test]
    fn an_unreachable_nsqd_is_named_once_with_its_members() {
        let failing = |unreachable_nsqds| {
            let unreachable = vec![UnreachableNsqd {
                nsqd: "h1:4150".into(),
                reason: "refused".into(),
            }];
            Some(RepairStatus {
                unreachable_nsqds,
                unreachable,
                unchecked_nsqds: 2,
                ..RepairStatus::default()
            })
        };
        let evidence = evidence([failing(1), Some(RepairStatus::default()), failing(4)]);
        assert_eq!(
            describe(&check_unreachable(&evidence)),
            [
                "c: cannot repair the channels of 3 other nsqds",
                "h1:4150: its channels cannot be repaired by a, c: refused"
            ]
        );
        assert!(note(&evidence).unwrap().contains("2 nsqds"));
    }
}
