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
    findings.extend(check_other_lookupds(evidence));
    findings.extend(check_waiting_topics(&evidence.survey));
}

/// Returns a finding for each nsqd that members cannot repair.
fn check_unreachable(evidence: &Evidence) -> Vec<Finding> {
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
    let advice = "Restart this member with --repair-channels=on.";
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

/// Returns a warning for each lookupd of the nsqds that is no member. Its V1 port does not show which program it is.
fn check_other_lookupds(evidence: &Evidence) -> Vec<Finding> {
    let clusters: BTreeSet<&String> = evidence
        .reports()
        .map(|report| &report.cluster_id)
        .collect();
    // Separate clusters among the endpoints are a finding. Beside a cluster without repairs, an nsqlookupd does no harm.
    if clusters.len() > 1 || evidence.member_count() > 1 && !evidence.has_repairs() {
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
        .map(|address| Finding::new(Kind::OtherLookupd, address, problem.into(), advice))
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
        let off = evidence([None, None, None]);
        assert_eq!(check_settings(&off), []);
    }

    #[test]
    fn an_address_that_may_lead_to_a_member_is_not_named() {
        let mut evidence = evidence([(); 3].map(|()| Some(RepairStatus::default())));
        evidence.nsqds[0].members = ["a".into()].into();
        assert_eq!(check_other_lookupds(&evidence).len(), 1);
        evidence.nsqds[0].members = ["a".into(), "b".into()].into();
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
    }
}
