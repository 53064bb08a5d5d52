//! Finds the problems of the members, and of their cluster. PURE.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, join_truncated};
use crate::cli::client::MIXED_CLUSTERS_ADVICE;
use crate::cli::commands::doctor::evidence::{
    ChannelsError, Evidence, MemberReport, SurveyedMember,
};
use crate::cli::commands::doctor::kind::Kind;

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    for member in &evidence.members {
        check_member(member, evidence, findings);
    }
    check_cluster(evidence, findings);
    check_security(evidence, findings);
}

fn check_member(member: &SurveyedMember, evidence: &Evidence, findings: &mut Vec<Finding>) {
    let mut add = |kind, problem, advice| {
        findings.push(Finding::new(kind, &member.endpoint, problem, advice));
    };
    let report = match &member.report {
        Ok(report) => report,
        Err(reason) => {
            let advice = "Check that the member is running, that the address is correct, and that no firewall \
                          blocks it.";
            let problem = format!(
                "does not respond{}: {reason}",
                guess_silent_member(evidence)
            );
            return add(Kind::MemberSilent, problem, advice);
        }
    };
    if let Some(spare) = evidence.spare_address(report) {
        let problem =
            format!("listens only on {spare}, where nsqds on other machines cannot connect");
        let advice = "During a swap in place, this is expected until you swap this machine. Otherwise, let the \
                      member listen at the address that it announces, with --tcp-address and --http-address.";
        return add(Kind::MemberAddress, problem, advice);
    }
    let address = &report.http_address;
    let broadcast_advice = "Start this member with a --broadcast-address at which nsqds reach its plain HTTP port, or \
                    channels can miss a topic's first messages.";
    let has_remote_nsqds = evidence
        .nsqds
        .iter()
        .any(|nsqd| nsqd.remote_members.contains(&report.name));
    match &report.channels_error {
        Some(ChannelsError::Denied) => add(
            Kind::ChannelsRefused,
            "a new nsqd does not get the channels of its topics, because that requires a token"
                .into(),
            "nsqds send no token: add the scope nsqd to anonymous in the auth file, or channels can miss a \
             topic's first messages.",
        ),
        Some(ChannelsError::Unreachable(reason)) => {
            let problem = format!(
                "tells nsqds to request channels at {address}, which fails from this machine: {reason}"
            );
            add(Kind::MemberAddress, problem, broadcast_advice);
        }
        None if report.announces_loopback() && has_remote_nsqds => {
            let problem = format!("tells nsqds on other machines to request channels at {address}");
            add(Kind::MemberAddress, problem, broadcast_advice);
        }
        None => {}
    }
}

/// Names the member behind a silent endpoint, if there are as many of these endpoints as members that were not reached.
fn guess_silent_member(evidence: &Evidence) -> String {
    let unreached = Vec::from_iter(evidence.unreached_members());
    if unreached.len() != evidence.members.len() - evidence.reports().count() {
        return String::new();
    }
    format!(" (probably the member {})", unreached.join(" or "))
}

fn check_cluster(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let mut add =
        |kind, problem, advice| findings.push(Finding::new(kind, "cluster", problem, advice));
    let reports = || evidence.reports();
    let clusters = group_by_value(reports(), |report| report.cluster_id.clone());
    let listing = reports().filter(|report| !report.initial_cluster.is_empty());
    let lists = group_by_value(listing, |report| report.initial_cluster.join(","));
    if clusters.len() > 1 {
        let clusters = clusters.join("; ");
        let problem = format!("the endpoints belong to different clusters: {clusters}");
        add(Kind::MembersDiffer, problem, MIXED_CLUSTERS_ADVICE);
    } else if lists.len() > 1 {
        let problem = format!("--initial-cluster differs: {}", lists.join("; "));
        let advice = "List the current members in the configuration of each member, and restart the members one by one.";
        add(Kind::ListsDiffer, problem, advice);
    }
    let mut first_at_index: BTreeMap<_, &MemberReport> = BTreeMap::new();
    for report in reports() {
        let at = (&report.cluster_id, report.applied_index);
        let first = first_at_index.entry(at).or_insert(report);
        if first.state_hash != report.state_hash {
            let problem = format!("{} and {} hold different data", first.name, report.name);
            let advice = "Compare state_hash in /cluster/status of all members, at the same applied_index. If a \
                 majority agrees, stop each other member, run raftlookupd recover --set-aside there, and start it again. \
                 Otherwise, choose the member with the best data, and see raftlookupd recover --help.";
            add(Kind::MembersDiffer, problem, advice);
        }
    }
    for problem in reported_problems(evidence) {
        add(
            Kind::Cluster,
            problem,
            "Run raftlookupd status for details.",
        );
    }
    let member_count = evidence.member_count();
    let queried: BTreeSet<&str> = reports().map(|report| &*report.name).collect();
    if let Some(failures) = &evidence.discovery_failures {
        for name in evidence.unreached_members() {
            let reason = failures.get(name).map_or("it has not responded", |it| it);
            let problem = format!("cannot ask the member {name}: {reason}");
            let advice =
                "If that member is running, list the HTTP addresses of all members in --endpoints.";
            add(Kind::Unchecked, problem, advice);
        }
    } else if member_count > evidence.members.len() && clusters.len() == 1 {
        let problem = format!(
            "the cluster has {member_count} members, but the endpoints include only {}",
            join_truncated(queried)
        );
        let advice = "List the HTTP addresses of all members with --endpoints.";
        add(Kind::MembersUnasked, problem, advice);
    } else if reports().count() == evidence.members.len()
        && !evidence.unreached_members().is_empty()
    {
        let problem = format!(
            "no endpoint leads to {}",
            join_truncated(evidence.unreached_members())
        );
        let advice = "List each member's own HTTP address in --endpoints.";
        add(Kind::Unchecked, problem, advice);
    }
}

/// Lists the problems of each view of the cluster, with the names of its members unless all have the same view.
pub(super) fn reported_problems(evidence: &Evidence) -> Vec<String> {
    let mut views: Vec<(&MemberReport, BTreeSet<&str>)> = Vec::new();
    for report in evidence.reports() {
        match views
            .iter_mut()
            .find(|(first, _)| first.shares_view_with(report))
        {
            Some((_, names)) => drop(names.insert(&report.name)),
            None => views.push((report, [&*report.name].into())),
        }
    }
    let mut problems = Vec::new();
    for (report, names) in &views {
        let source = match views.len() {
            1 => String::new(),
            _ => format!("according to {}: ", join_truncated(names)),
        };
        problems.extend(
            report
                .problems
                .iter()
                .map(|problem| format!("{source}{problem}")),
        );
    }
    problems
}

fn check_security(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let warnings: BTreeSet<&String> = evidence
        .reports()
        .flat_map(|report| &report.warnings)
        .collect();
    let advice = "One member may allow requests that other members refuse: give all members the same flags and auth \
                  file.";
    for warning in warnings {
        findings.push(Finding::new(
            Kind::SecurityDiffers,
            "cluster",
            warning.clone(),
            advice,
        ));
    }
}

/// Groups the members by a value, and formats each value with the names of its members.
fn group_by_value<'a>(
    members: impl Iterator<Item = &'a MemberReport>,
    value: fn(&MemberReport) -> String,
) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for report in members {
        groups.entry(value(report)).or_default().push(&report.name);
    }
    groups
        .iter()
        .map(|(value, names)| format!("{value} at {}", join_truncated(names)))
        .collect()
}
