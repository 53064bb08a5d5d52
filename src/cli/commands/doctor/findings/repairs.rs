//! Evaluates whether the members can repair the channels of the nsqds. PURE.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::cli::commands::doctor::evidence::Evidence;
use crate::cli::commands::doctor::kind::Kind;
use crate::cli::fleet::survey::FleetSurvey;
use crate::cli::output::{join_some, pluralize};

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    findings.extend(check_unreachable(evidence));
    findings.extend(check_settings(evidence));
    findings.extend(check_waiting_topics(&evidence.survey));
}

/// Returns a finding for each nsqd that members cannot repair.
fn check_unreachable(evidence: &Evidence) -> Vec<Finding> {
    let advice = "Let the members reach the nsqd's HTTP port. Behind a load balancer or proxy, they also need \
                  --repair-allow. Until then, the nsqd's new topics can miss messages. If the members cannot be \
                  allowed to reach the nsqds, accept that with --repair-channels=off on every member.";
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
            findings.push(Finding::new(
                Kind::RepairFails,
                &report.name,
                problem,
                advice,
            ));
        }
    }
    for (nsqd, (members, reason)) in by_nsqd {
        let problem = format!(
            "its channels cannot be repaired by {}: {reason}",
            join_some(&members, members.len())
        );
        findings.push(Finding::new(Kind::RepairFails, nsqd, problem, advice));
    }
    findings
}

/// Returns a warning for each member that lists nsqds without repairing them, if any member does repair them.
fn check_settings(evidence: &Evidence) -> Vec<Finding> {
    if !evidence.has_repairs() {
        return Vec::new();
    }
    let problem =
        "lists nsqds before their new topics have their channels, so messages can be missed";
    let advice = "Restart this member with --repair-channels=on, which is the default.";
    let members: BTreeSet<&String> = evidence
        .reports()
        .filter(|report| report.repairs.is_none())
        .map(|report| &report.name)
        .collect();
    members
        .into_iter()
        .map(|name| Finding::new(Kind::RepairsOff, name, problem.into(), advice))
        .collect()
}

/// Returns one warning for all topics that wait for a repair.
fn check_waiting_topics(survey: &FleetSurvey) -> Option<Finding> {
    let (mut nsqds, mut topics) = (BTreeSet::new(), BTreeSet::new());
    for (nsqd, stats) in &survey.reports {
        for topic in survey.registry.withheld_topics(nsqd, stats) {
            nsqds.insert(nsqd);
            topics.insert(topic);
        }
    }
    let topics = topics.len();
    (topics > 0).then(|| {
        Finding::new(
            Kind::RepairWaiting,
            &join_some(&nsqds, nsqds.len()),
            format!("not listed yet for {}, whose channels wait for a repair", pluralize(topics, "topic")),
            "The messages are safe. Thousands of topics take minutes, so run raftlookupd doctor again later.",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{RepairStatus, UnreachableNsqd};
    use crate::cli::commands::doctor::evidence::{MemberReport, SurveyedMember};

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
        Evidence {
            members: ["a", "b", "c"]
                .into_iter()
                .zip(repairs)
                .map(member)
                .collect(),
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
        let off = evidence([None, None, None]);
        assert_eq!(check_settings(&off), []);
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
        for finding in check_unreachable(&evidence) {
            assert!(finding.advice.contains("--repair-channels=off"));
        }
        assert_eq!(
            describe(&check_unreachable(&evidence)),
            [
                "c: cannot repair the channels of 3 other nsqds",
                "h1:4150: its channels cannot be repaired by a, c: refused"
            ]
        );
    }
}
