//! Finds the entries in the nsqds' lists of lookupds that lead to no member. PURE.
//!
//! An entry that this machine does not recognize can still lead to a member: through a proxy or a Service, or by a name that
//! only the nsqd can resolve. So an entry is reported only if the other entries explain all of the nsqd's sessions.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::cli::commands::doctor::evidence::{Evidence, SurveyedNsqd};
use crate::cli::commands::doctor::kind::Kind;
use crate::cli::fleet::lookupds::{LookupdEntry, drop_command};
use crate::cli::output::{join_some, shell_quote};
use crate::net::address::is_loopback_address;

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    // The alias of a member that has stopped has no session either.
    if evidence.may_have_stopped_member() {
        return;
    }
    findings.extend(check_other_lookupds(evidence));
    // The address of a machine that is being swapped is dead only for a moment.
    if !evidence.is_swapping() {
        findings.extend(check_dead_lookupds(evidence));
        findings.extend(evidence.nsqds.iter().filter_map(check_unexplained_session));
    }
}

/// Whether these of an nsqd's entries are enough for its sessions, including those that a restarted member still expects.
fn explain_all_sessions(nsqd: &SurveyedNsqd, is_counted: impl Fn(&LookupdEntry) -> bool) -> bool {
    let entries = nsqd.lookupds.iter().filter(|entry| is_counted(entry));
    entries.count() >= nsqd.members.len() + nsqd.surplus_sessions + nsqd.absent_members.len()
}

fn is_dead(entry: &LookupdEntry) -> bool {
    entry.member.is_none() && entry.is_unreachable && !entry.is_uncertain
}

/// Returns a warning for each lookupd that responds. Its V1 port does not show which program it is.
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
        .filter(|nsqd| explain_all_sessions(nsqd, |entry| entry.member.is_some()))
        .flat_map(|nsqd| &nsqd.lookupds)
        .filter(|entry| entry.member.is_none() && !entry.is_unreachable && !entry.is_uncertain)
        .map(|entry| &entry.address)
        .collect();
    let problem = "is no member: an nsqlookupd lists nsqds without repairs, and a separate cluster brings back deleted channels";
    let advice = "If it is such a lookupd, finish the migration to one cluster. It may know nsqds that the members shut out, so \
                  before you stop it, run raftlookupd nsqds check with its HTTP address and the members' as --endpoints.";
    others
        .into_iter()
        .map(|address| Finding::new(Kind::OtherLookupd, address, problem.into(), advice))
        .collect()
}

/// Returns a warning for each address that nsqds still dial, although it does not respond or resolve.
fn check_dead_lookupds(evidence: &Evidence) -> Vec<Finding> {
    let mut dialling = BTreeMap::<_, Vec<String>>::new();
    for nsqd in &evidence.nsqds {
        let needs_no_dead_entry = explain_all_sessions(nsqd, |entry| !is_dead(entry));
        let needs_only_members = nsqd.has_entry_for_each_member()
            && explain_all_sessions(nsqd, |entry| entry.member.is_some());
        for entry in nsqd.lookupds.iter().filter(|entry| entry.member.is_none()) {
            if is_dead(entry) && needs_no_dead_entry || entry.is_unresolved && needs_only_members {
                let nsqds = dialling.entry((&entry.address, is_dead(entry)));
                nsqds.or_default().push(nsqd.address());
            }
        }
    }
    // The command drops nothing unless it can use every member.
    let can_drop = evidence.assignable_members.len() == evidence.member_count();
    let warning = |((address, is_dead), nsqds): ((&String, bool), Vec<String>)| {
        // On other machines, a loopback address leads elsewhere, so the command must leave their nsqds alone.
        let named = nsqds.iter().filter(|_| is_loopback_address(address));
        let named: String = named
            .map(|nsqd| format!(" {}", shell_quote(nsqd)))
            .collect();
        let nsqds = join_some(&nsqds, nsqds.len());
        let state = if is_dead {
            "does not respond"
        } else {
            "does not resolve on this machine"
        };
        let problem = format!(
            "is no member and {state}, but is a lookupd of {nsqds}, which can delay new topics"
        );
        let remedy = if can_drop {
            format!("run {}{named}", drop_command(address))
        } else {
            "restart them".into()
        };
        let advice = format!(
            "If that lookupd is gone, remove the address from the configuration of these nsqds, and {remedy}."
        );
        Finding::new(Kind::DeadLookupd, address, problem, &advice)
    };
    dialling.into_iter().map(warning).collect()
}

/// Returns a warning if only an entry that does not respond could explain one of the sessions. It would otherwise hide a second
/// nsqd with the same address.
fn check_unexplained_session(nsqd: &SurveyedNsqd) -> Option<Finding> {
    let (dead, others): (Vec<_>, Vec<_>) = nsqd.lookupds.iter().partition(|entry| is_dead(entry));
    let address = &dead.first()?.address;
    let problem = format!(
        "cannot check whether a second nsqd has this address: one of its connections may come from its lookupd {address}, \
         which does not respond from this machine"
    );
    let advice = "If that lookupd is gone, check that each nsqd has its own --broadcast-address.";
    (others.len() < nsqd.members.len() + nsqd.surplus_sessions)
        .then(|| Finding::new(Kind::Unchecked, &nsqd.address(), problem, advice))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::RepairStatus;
    use crate::cli::commands::doctor::evidence::{MemberReport, SurveyedMember};

    /// The members a and b, and an nsqd with a session at each. Its entries are named after what this machine finds there.
    fn evidence(entries: &str) -> Evidence {
        let names = ["a", "b"].map(String::from);
        let member = |name: &String| SurveyedMember {
            endpoint: name.clone(),
            report: Ok(MemberReport {
                name: name.clone(),
                member_names: names.to_vec(),
                repairs: Some(RepairStatus::default()),
                ..MemberReport::default()
            }),
        };
        let entry = |host: &str| LookupdEntry {
            address: format!("{host}:4160"),
            member: names.iter().find(|name| *name == host).cloned(),
            is_unreachable: host == "dead",
            is_uncertain: host == "unresolved",
            is_unresolved: host == "unresolved",
        };
        Evidence {
            members: names.iter().map(member).collect(),
            assignable_members: names.iter().cloned().collect(),
            nsqds: vec![SurveyedNsqd {
                members: names.iter().cloned().collect(),
                lookupds: entries.split(' ').map(entry).collect(),
                ..SurveyedNsqd::default()
            }],
            ..Evidence::default()
        }
    }

    fn findings(evidence: &Evidence) -> Vec<Finding> {
        let mut findings = Vec::new();
        check(evidence, &mut findings);
        findings
    }

    #[test]
    fn an_entry_is_reported_only_if_it_cannot_lead_to_a_member() {
        for (entry, kind) in [
            ("live", Kind::OtherLookupd),
            ("dead", Kind::DeadLookupd),
            ("unresolved", Kind::DeadLookupd),
        ] {
            let site = || evidence(&format!("a b {entry}"));
            let found = findings(&site());
            assert!(
                matches!(&found[..], [one] if one.kind == kind && one.about.starts_with(entry)),
                "{found:?}"
            );

            // Nothing is said against the entry, but an address that hides a second nsqd gets no all-clear.
            let mut has_second_name = site();
            has_second_name.nsqds[0].surplus_sessions = 1;
            for site in [has_second_name, evidence(&format!("a {entry}"))] {
                let kinds = Vec::from_iter(findings(&site).iter().map(|one| one.kind));
                assert_eq!(
                    kinds,
                    Vec::from_iter((entry == "dead").then_some(Kind::Unchecked))
                );
            }

            // The entry is an alias of b, which has just stopped, has been down for a while, or has restarted.
            let changes: [fn(&mut Evidence); 3] = [
                |site| site.members[1].report = Err("refused".into()),
                |site| site.has_stopped_member = true,
                |site| site.nsqds[0].absent_members = vec!["b".into()],
            ];
            for change in changes {
                let mut site = evidence(&format!("a {entry}"));
                site.nsqds[0].members.remove("b");
                // One endpoint is enough for the check.
                let second = site.members.split_off(1);
                assert_eq!(findings(&site).len(), 1);
                site.members.extend(second);
                change(&mut site);
                assert_eq!(findings(&site), []);
            }
        }
    }

    #[test]
    fn a_dead_entry_beside_aliases_is_reported_with_a_command_only_if_that_can_drop_it() {
        let mut evidence = evidence("alias-a alias-b dead");
        let advice = |evidence: &Evidence| findings(evidence).pop().unwrap().advice;
        assert!(advice(&evidence).contains("raftlookupd nsqds update --drop=dead:4160 --yes"));
        evidence.assignable_members.remove("b");
        assert!(!advice(&evidence).contains("nsqds update"));
    }

    #[test]
    fn a_separate_cluster_among_the_endpoints_is_not_reported_again() {
        let mut evidence = evidence("a b live");
        evidence.members[1].report.as_mut().unwrap().cluster_id = "other".into();
        assert_eq!(findings(&evidence), []);
    }
}
