//! Evaluates the data that `raftlookupd doctor` has collected. PURE.
//!
//! The command's help lists the kinds of findings.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::api::{PinnedName, Producer, RepairStatus};
use crate::cli::client::MIXED_CLUSTERS_ADVICE;
use crate::cli::fleet::lookupds::LookupdEntry;
use crate::cli::output::join_some;
use crate::net::address::{is_loopback_host, join_host_port, split_host_port};
use crate::text::escape::escape;
use crate::text::suggestion::closest_match;

/// The length of a container's id, which Docker uses as the container's host name.
const CONTAINER_ID_LEN: usize = 12;

/// All collected data.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// One for each endpoint.
    pub(super) members: Vec<SurveyedMember>,
    /// The topic to check, if only one.
    pub(super) topic: Option<String>,
    pub(super) topics: Vec<String>,
    pub(super) nsqds: Vec<SurveyedNsqd>,
    /// The addresses of the nsqds that are hidden because their members are down, each with these members.
    pub(super) hidden: BTreeMap<String, Vec<String>>,
    /// The declared and pinned names.
    pub(super) pinned: Vec<PinnedName>,
}

impl Survey {
    /// The reports of the members that have responded.
    pub(super) fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().flat_map(|member| &member.report)
    }

    /// Whether the doctor checks this topic.
    pub(super) fn covers(&self, topic: &str) -> bool {
        self.topic.as_ref().is_none_or(|wanted| wanted == topic)
    }

    fn member_count(&self) -> usize {
        let counts = self.reports().map(|report| report.member_count);
        counts.max().unwrap_or_default()
    }

    /// Whether an nsqd depends on the one member to which it is connected, although there are more. It does not if it
    /// dials the name that all members announce, such as that of their load balancer.
    fn needs_second_member(&self, nsqd: &SurveyedNsqd) -> bool {
        let announced = Vec::from_iter(self.reports().map(|report| &report.http_address));
        let is_shared =
            announced.len() > 1 && announced.iter().all(|address| *address == announced[0]);
        let host = |address| split_host_port(address).ok().map(|(host, _)| host);
        let uses_balancer = is_shared
            && nsqd
                .lookupds
                .iter()
                .any(|entry| host(&entry.address) == host(announced[0]));
        self.member_count() > 1 && !uses_balancer
    }

    /// The members without nsqds, if others have some. This is not a finding: two members are enough for an nsqd.
    pub(super) fn unused_members(&self) -> Vec<&str> {
        if self.topic.is_some() {
            // The nsqds of other topics were not surveyed.
            return Vec::new();
        }
        let members = self.nsqds.iter().flat_map(|nsqd| &nsqd.members);
        let used: BTreeSet<&String> = members.flatten().collect();
        self.reports()
            .filter(|report| !used.is_empty() && !used.contains(&report.name))
            .map(|report| &*report.name)
            .collect()
    }
}

/// An endpoint.
#[derive(Debug)]
pub(super) struct SurveyedMember {
    pub(super) endpoint: String,
    /// The member's report, or the reason why it does not respond.
    pub(super) report: Result<MemberReport, String>,
}

/// What a member says about itself and its cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct MemberReport {
    pub(super) name: String,
    pub(super) cluster_id: String,
    pub(super) initial_cluster: Vec<String>,
    pub(super) member_count: usize,
    pub(super) applied_index: u64,
    pub(super) state_hash: String,
    pub(super) problems: Vec<String>,
    /// Differences between the security settings of the members.
    pub(super) warnings: Vec<String>,
    /// What may become a problem later, and does not change the exit status.
    pub(super) notices: Vec<String>,
    /// The `host:port` at which nsqds request the channels of a topic.
    pub(super) http_address: String,
    /// Why nsqds do not get the channels there.
    pub(super) channels_error: Option<ChannelsError>,
    /// `None` without `--repair-channels=on`.
    pub(super) repairs: Option<RepairStatus>,
}

impl MemberReport {
    fn announces_loopback(&self) -> bool {
        split_host_port(&self.http_address).is_ok_and(|(host, _)| is_loopback_host(host))
    }
}

/// Why an nsqd would not get the channels of a topic from a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChannelsError {
    /// The member requires a token.
    Denied,
    /// The member does not respond at the address that it announces.
    Unreachable(String),
}

/// A listed nsqd.
#[derive(Debug, Clone, Default)]
pub(super) struct SurveyedNsqd {
    pub(super) host: String,
    pub(super) tcp_port: u16,
    /// All that it has announced.
    pub(super) producer: Producer,
    /// For each of its topics, whether a tombstone hides it.
    pub(super) tombstones: BTreeMap<String, bool>,
    /// The members that have a connection from it; `None` if no member reports that.
    pub(super) members: Option<BTreeSet<String>>,
    /// The members that the nsqd does not reach over loopback, and that therefore probably run on another machine.
    pub(super) remote_members: BTreeSet<String>,
    /// Where these connections come from.
    pub(super) origins: BTreeSet<String>,
    /// `None` if the nsqd was not probed.
    pub(super) probe: Option<ProbeResult>,
    /// Empty if the nsqd could not be asked.
    pub(super) lookupds: Vec<LookupdEntry>,
}

/// What was found at an nsqd's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The expected nsqd responds.
    Identified,
    /// Its name does not resolve.
    Unresolved(String),
    /// Its name resolves to this address, which is never dialled.
    Unusable(String),
    /// It does not accept a connection.
    Unreachable(String),
    /// Its HTTP port does not identify it.
    HttpUnreachable(String),
    /// Another nsqd, or something else.
    OtherNsqd(String),
}

/// Something that is wrong, and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    kind: &'static str,
    /// The member, nsqd or topic.
    about: String,
    problem: String,
    advice: String,
}

impl Finding {
    pub(super) fn new(kind: &'static str, about: &str, problem: String, advice: &str) -> Finding {
        Finding {
            kind,
            about: about.into(),
            problem,
            advice: advice.into(),
        }
    }

    /// Formats a warning for the JSON output, where warnings are strings.
    pub(super) fn to_sentences(&self) -> String {
        format!(
            "{}: {}. {} ({})",
            self.about, self.problem, self.advice, self.kind
        )
    }

    /// Formats the finding as text. It is escaped, because it may quote nsqds and members.
    pub(super) fn to_text(&self) -> String {
        let problem = format!("{}: {}", self.about, self.problem);
        let advice = format!("{} ({})", self.advice, self.kind);
        format!("{}\n  {}\n", escape(&problem), escape(&advice))
    }
}

/// Returns the findings, those about members first.
pub(super) fn diagnose(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for member in &survey.members {
        check_member(member, &survey.nsqds, &mut findings);
    }
    check_cluster(survey, &mut findings);
    check_security(survey, &mut findings);
    check_names(survey, &mut findings);
    check_declared(survey, &mut findings);
    check_tombstones(survey, &mut findings);
    // Loopback addresses are fine if everything runs on one machine. The endpoints are no evidence of that: operators
    // also use 127.0.0.1 on the machine of a member that serves other machines.
    let is_local = |nsqd: &SurveyedNsqd| nsqd.remote_members.is_empty();
    let is_single_machine =
        survey.reports().all(MemberReport::announces_loopback) && survey.nsqds.iter().all(is_local);
    for nsqd in &survey.nsqds {
        check_nsqd(nsqd, survey, is_single_machine, &mut findings);
    }
    for (address, members) in &survey.hidden {
        let problem = format!(
            "is hidden from consumers, because it was connected only to {}",
            members.join(" and ")
        );
        let advice = "If the nsqd is still running, run raftlookupd nsqds update to connect it to the other members.";
        findings.push(Finding::new("hidden", address, problem, advice));
    }
    findings
}

fn check_member(member: &SurveyedMember, nsqds: &[SurveyedNsqd], findings: &mut Vec<Finding>) {
    let mut add = |kind, problem, advice| {
        findings.push(Finding::new(kind, &member.endpoint, problem, advice));
    };
    let report = match &member.report {
        Ok(report) => report,
        Err(reason) => {
            let advice = "Check that the member is running, that the address is correct, and that no firewall \
                          blocks it.";
            let problem = format!("does not respond: {reason}");
            return add("member-silent", problem, advice);
        }
    };
    let address = &report.http_address;
    let broadcast_advice = "Start this member with a --broadcast-address at which nsqds reach its plain HTTP port, or \
                    channels can miss a topic's first messages.";
    let has_remote_nsqds = nsqds
        .iter()
        .any(|nsqd| nsqd.remote_members.contains(&report.name));
    match &report.channels_error {
        Some(ChannelsError::Denied) => add(
            "channels-refused",
            "a new nsqd does not get the channels of its topics, because that requires a token"
                .into(),
            "nsqds send no token: add the scope nsqd to anonymous in the auth file, or channels can miss a \
             topic's first messages.",
        ),
        Some(ChannelsError::Unreachable(reason)) => {
            let problem = format!(
                "tells nsqds to request channels at {address}, which fails from this machine: {reason}"
            );
            add("member-address", problem, broadcast_advice);
        }
        None if report.announces_loopback() && has_remote_nsqds => {
            let problem = format!("tells nsqds on other machines to request channels at {address}");
            add("member-address", problem, broadcast_advice);
        }
        None => {}
    }
}

/// Finds the declared names that were deleted. A declaration only protects against expiry.
fn check_declared(survey: &Survey, findings: &mut Vec<Finding>) {
    let is_reported = |pin: &&PinnedName| pin.is_missing() && survey.covers(&pin.topic);
    for pin in survey.pinned.iter().filter(is_reported) {
        let set = pin.set.as_deref().unwrap_or_default();
        let name = pin
            .channel
            .as_ref()
            .map_or("topic".into(), |channel| format!("channel {channel}"));
        let problem = format!("the {name} is declared by {set}, but was deleted");
        let advice = "To get it back, run raftlookupd apply FILE --on-nsqds. If it is no longer needed, remove it from the \
             file, and run raftlookupd apply FILE --prune.";
        findings.push(Finding::new(
            "declared-missing",
            &pin.topic,
            problem,
            advice,
        ));
    }
}

/// Finds the topics whose nsqds are all hidden. Hiding only some of them is how a topic is drained.
fn check_tombstones(survey: &Survey, findings: &mut Vec<Finding>) {
    let mut is_hidden = BTreeMap::new();
    for (topic, is_tombstoned) in survey.nsqds.iter().flat_map(|nsqd| &nsqd.tombstones) {
        *is_hidden.entry(topic).or_insert(true) &= is_tombstoned;
    }
    for (topic, is_hidden) in is_hidden {
        if is_hidden && survey.covers(topic) {
            let problem =
                "lists no nsqd, because a tombstone hides every nsqd that has the topic".into();
            let advice = "raftlookupd explain shows when the tombstones expire.";
            findings.push(Finding::new("tombstoned", topic, problem, advice));
        }
    }
}

fn check_cluster(survey: &Survey, findings: &mut Vec<Finding>) {
    let mut add =
        |kind, problem, advice| findings.push(Finding::new(kind, "cluster", problem, advice));
    let reports = || survey.reports();
    let clusters = group_by_value(reports(), |report| report.cluster_id.clone());
    let listing = reports().filter(|report| !report.initial_cluster.is_empty());
    let lists = group_by_value(listing, |report| report.initial_cluster.join(","));
    if clusters.len() > 1 {
        let clusters = clusters.join("; ");
        let problem = format!("the endpoints belong to different clusters: {clusters}");
        add("members-differ", problem, MIXED_CLUSTERS_ADVICE);
    } else if lists.len() > 1 {
        let problem = format!("--initial-cluster differs: {}", lists.join("; "));
        let advice = "List the current members in the configuration of each member, and restart the members one by one.";
        add("lists-differ", problem, advice);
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
            add("members-differ", problem, advice);
        }
    }
    for problem in reported_problems(survey) {
        add("cluster", problem, "Run raftlookupd status for details.");
    }
    let member_count = survey.member_count();
    let queried: BTreeSet<&str> = reports().map(|report| &*report.name).collect();
    if member_count > survey.members.len() && clusters.len() == 1 {
        let problem = format!(
            "the cluster has {member_count} members, but the endpoints include only {}",
            join_truncated(queried)
        );
        let advice = "List the HTTP addresses of all members with --endpoints.";
        add("members-unasked", problem, advice);
    }
}

/// Lists each problem that members report once, with the names of these members unless all agree.
fn reported_problems(survey: &Survey) -> Vec<String> {
    let mut problems = BTreeMap::new();
    for report in survey.reports() {
        for problem in &report.problems {
            let entry = problems.entry(words_without_quantities(problem));
            let (_, sources) = entry.or_insert((problem, BTreeSet::new()));
            sources.insert(&report.name);
        }
    }
    problems
        .into_values()
        .map(|(problem, sources)| {
            if survey
                .reports()
                .all(|report| sources.contains(&report.name))
            {
                problem.clone()
            } else {
                format!("according to {}: {problem}", join_truncated(sources))
            }
        })
        .collect()
}

fn check_security(survey: &Survey, findings: &mut Vec<Finding>) {
    let warnings: BTreeSet<&String> = survey
        .reports()
        .flat_map(|report| &report.warnings)
        .collect();
    let advice = "One member may allow requests that other members refuse: give all members the same flags and auth \
                  file.";
    for warning in warnings {
        findings.push(Finding::new(
            "security-differs",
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

fn check_names(survey: &Survey, findings: &mut Vec<Finding>) {
    if let Some(topic) = &survey.topic {
        let is_known = survey.topics.contains(topic);
        if survey.nsqds.is_empty() {
            let known = survey.topics.iter().map(String::as_str);
            let problem = match closest_match(topic, known) {
                _ if is_known => "lists no nsqd".into(),
                Some(other) => format!("there is no such topic; did you mean {other}?"),
                None => "there is no such topic".into(),
            };
            let advice = "An nsqd registers a topic when it gets the first message or consumer for it. For details, \
                          run raftlookupd explain with the topic.";
            findings.push(Finding::new("no-such-topic", topic, problem, advice));
        }
    }
    let nsqds = survey.nsqds.iter().map(SurveyedNsqd::address);
    let topics = survey.topics.iter().cloned();
    for names in [case_conflicts(topics), case_conflicts(nsqds)].concat() {
        let concerns = |topic: &String| names.contains(topic);
        if survey.topics.iter().any(concerns) && !survey.topic.as_ref().is_none_or(concerns) {
            continue;
        }
        let names = Vec::from_iter(names);
        let problem = format!("{} differ only in case", join_truncated(&names));
        let advice = "NSQ names are case-sensitive, so one of these is probably a mistake.";
        findings.push(Finding::new("names-alike", &names[0], problem, advice));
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

fn check_nsqd(
    nsqd: &SurveyedNsqd,
    survey: &Survey,
    is_single_machine: bool,
    findings: &mut Vec<Finding>,
) {
    let address = nsqd.address();
    let mut add = |kind, problem: String, advice: &str| {
        findings.push(Finding::new(kind, &address, problem, advice));
    };
    let broadcast_advice = "Start that nsqd with a --broadcast-address that consumers can reach.";
    match &nsqd.probe {
        // Whatever responds at such an address here, or does not, says nothing about the nsqd.
        _ if is_loopback_host(&nsqd.host) && !is_single_machine => {
            let problem = "announces an address that only its own machine can use".into();
            add("address-unusable", problem, broadcast_advice);
        }
        Some(ProbeResult::Unresolved(reason)) => {
            let is_id = nsqd.host.len() == CONTAINER_ID_LEN
                && nsqd.host.chars().all(|c| c.is_ascii_hexdigit());
            let hint = if is_id {
                ", and looks like the id of a container"
            } else {
                ""
            };
            let problem = format!("its name does not resolve on this machine{hint}: {reason}");
            add("address-unknown", problem, broadcast_advice);
        }
        Some(ProbeResult::Unusable(ip)) => {
            let problem = format!(
                "announces {ip}, which other machines cannot use; no connection was attempted"
            );
            add("address-unusable", problem, broadcast_advice);
        }
        Some(ProbeResult::Unreachable(reason)) => {
            let problem = format!("cannot be reached from here: {reason}");
            let advice = "Check that the nsqd is running, that no firewall blocks it, and that its \
                          --broadcast-address is correct for clients on this machine.";
            add("unreachable", problem, advice);
        }
        Some(ProbeResult::HttpUnreachable(reason)) => {
            let problem = format!(
                "accepts connections, but its HTTP port {} does not respond: {reason}",
                nsqd.producer.http_port
            );
            let advice =
                "nsqadmin and HTTP producers need that port; see --broadcast-http-port of nsqd.";
            add("http-unreachable", problem, advice);
        }
        Some(ProbeResult::OtherNsqd(what)) => {
            let problem = format!("this address belongs to {what}");
            add("another-nsqd", problem, broadcast_advice);
        }
        Some(ProbeResult::Identified) | None => {}
    }
    // One nsqd has an origin of each family if it reaches some members over IPv4, and others over IPv6.
    let ipv6_count = nsqd
        .origins
        .iter()
        .filter(|origin| origin.contains(':'))
        .count();
    if ipv6_count > 1 || nsqd.origins.len() - ipv6_count > 1 {
        let problem = format!("is announced from {}", join_truncated(&nsqd.origins));
        let advice = "If these are different nsqds, give each its own --broadcast-address.";
        add("one-address", problem, advice);
    }
    if nsqd.members.as_ref().is_some_and(BTreeSet::is_empty) {
        let problem = "is still listed, but connected to no member".into();
        let advice = "New topics of this nsqd are not listed. Start any member that is down, and wait half a minute \
                      after a member's restart. Otherwise, check that the nsqd is running and that its \
                      --lookupd-tcp-address is correct.";
        add("no-member", problem, advice);
    }
    if let [member] = nsqd.members.iter().flatten().collect::<Vec<_>>()[..]
        && survey.needs_second_member(nsqd)
    {
        let problem = format!("is registered only at {member}");
        let advice = "If this member fails, the nsqd cannot register new topics. Give the nsqd a second \
                      --lookupd-tcp-address, or run raftlookupd nsqds update. If the nsqd uses a load balancer, make \
                      its name the --broadcast-address of every member.";
        add("one-member", problem, advice);
    }
}

/// Identifies a problem. The members are asked one after another, so they report the same problem with different
/// durations and sizes.
fn words_without_quantities(problem: &str) -> Vec<&str> {
    const UNITS: [&str; 9] = [
        "ms", "s", "minutes", "hours", "days", "bytes", "KiB", "MiB", "GiB",
    ];
    let mut words: Vec<&str> = Vec::new();
    for word in problem.split([' ', ':', ',']) {
        let is_unit = UNITS.contains(&word.trim_end_matches('.'));
        let quantity = words.pop_if(|last| is_unit && last.parse::<f64>().is_ok());
        if quantity.is_none() {
            words.push(word);
        }
    }
    words
}

impl SurveyedNsqd {
    pub(super) fn address(&self) -> String {
        join_host_port(&self.host, self.tcp_port)
    }
}

/// Joins names, and truncates a long list.
fn join_truncated(names: impl IntoIterator<Item = impl ToString>) -> String {
    let names = Vec::from_iter(names);
    let total = names.len();
    join_some(names, total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(name: &str) -> MemberReport {
        MemberReport {
            name: name.into(),
            cluster_id: "1f".into(),
            initial_cluster: vec!["a=h1:1".into(), "b=h2:1".into()],
            member_count: 2,
            applied_index: 7,
            state_hash: "aa".into(),
            http_address: format!("{name}:4161"),
            ..MemberReport::default()
        }
    }

    fn healthy_survey() -> Survey {
        let member = |name: &str| SurveyedMember {
            endpoint: format!("http://{name}:4161"),
            report: Ok(report(name)),
        };
        Survey {
            members: vec![member("a"), member("b")],
            topic: None,
            topics: vec!["orders".into(), "mails".into()],
            nsqds: vec![SurveyedNsqd {
                producer: Producer::default(),
                lookupds: Vec::new(),
                host: "nsqd1".into(),
                tcp_port: 4150,
                tombstones: [("orders".into(), false)].into(),
                members: Some(["a".into(), "b".into()].into()),
                remote_members: ["a".into(), "b".into()].into(),
                origins: ["10.0.0.7".into()].into(),
                probe: Some(ProbeResult::Identified),
            }],
            hidden: BTreeMap::new(),
            pinned: Vec::new(),
        }
    }

    /// Modifies a healthy survey, and checks the kinds of the findings, which the help must list.
    #[track_caller]
    fn assert_finds(expected: &[&str], change: impl FnOnce(&mut Survey)) {
        let mut survey = healthy_survey();
        change(&mut survey);
        let kinds: Vec<_> = diagnose(&survey).iter().map(|one| one.kind).collect();
        assert_eq!(kinds, expected);
        for kind in kinds {
            let entry = format!("\n  {kind} ");
            assert!(
                crate::cli::commands::doctor::HELP.contains(&entry),
                "{kind}"
            );
        }
    }

    fn report_of(survey: &mut Survey, member: usize) -> &mut MemberReport {
        survey.members[member].report.as_mut().unwrap()
    }

    #[test]
    fn nothing_is_wrong_with_a_healthy_cluster() {
        assert_finds(&[], |_| {});
        assert_finds(&[], |survey| survey.nsqds[0].probe = None);
    }

    #[test]
    fn a_problem_that_several_members_report_is_one_finding() {
        for (first, second, count) in [
            ("3 is down for 900 ms: help", "3 is down for 1.2 s: help", 1),
            ("3 is down for 4.2 s", "4 is down for 4.2 s", 2),
        ] {
            assert_finds(&vec!["cluster"; count], |survey| {
                report_of(survey, 0).problems.push(first.into());
                report_of(survey, 1).problems.push(second.into());
            });
        }
    }

    #[test]
    fn member_problems_are_found() {
        assert_finds(&["member-silent"], |survey| {
            survey.members[1].report = Err("refused".into());
        });
        let check = |expected: &[&str], change: fn(&mut MemberReport)| {
            assert_finds(expected, |survey| change(report_of(survey, 1)));
        };
        check(&["members-unasked"], |b| b.member_count = 3);
        check(&["members-differ"], |b| b.cluster_id = "2f".into());
        check(&["members-differ"], |b| b.state_hash = "bb".into());
        check(&[], |b| (b.applied_index, b.state_hash) = (6, "bb".into()));
        check(&["lists-differ"], |b| b.initial_cluster.truncate(1));
        check(&[], |b| b.initial_cluster.clear());
        check(&["cluster"], |b| b.problems.push("b is away".into()));
        check(&["channels-refused"], |b| {
            b.channels_error = Some(ChannelsError::Denied);
        });
        check(&["member-address"], |b| {
            b.channels_error = Some(ChannelsError::Unreachable("refused".into()));
        });
        check(&["member-address"], |b| b.http_address = "[::1]:1".into());
    }

    #[test]
    fn nsqd_address_problems_are_found() {
        let reason = || "reason".to_string();
        for (probe, kind) in [
            (ProbeResult::Unresolved(reason()), "address-unknown"),
            (ProbeResult::Unusable(reason()), "address-unusable"),
            (ProbeResult::Unreachable(reason()), "unreachable"),
            (ProbeResult::HttpUnreachable(reason()), "http-unreachable"),
            (ProbeResult::OtherNsqd(reason()), "another-nsqd"),
        ] {
            assert_finds(&[kind], |survey| survey.nsqds[0].probe = Some(probe));
        }
        let local = |survey: &mut Survey| survey.nsqds[0].host = "127.0.0.1".into();
        assert_finds(&["address-unusable"], local);
        assert_finds(&["address-unusable"], |survey| {
            local(survey);
            survey.nsqds[0].probe = Some(ProbeResult::Unreachable(reason()));
        });
        // Everything runs on one machine.
        assert_finds(&[], |survey| {
            local(survey);
            survey.nsqds[0].remote_members.clear();
            report_of(survey, 0).http_address = "localhost:4161".into();
            report_of(survey, 1).http_address = "localhost:4161".into();
        });
    }

    #[test]
    fn a_container_id_is_recognised() {
        let mut survey = healthy_survey();
        survey.nsqds[0].host = "3f2a9c01b7de".into();
        survey.nsqds[0].probe = Some(ProbeResult::Unresolved("no such host".into()));
        assert!(diagnose(&survey)[0].problem.contains("id of a container"));
    }

    #[test]
    fn one_member_is_enough_behind_the_balancer_that_all_members_announce() {
        for (dialled, announced_by_b, expected) in [
            ("balancer:4160", "balancer:4161", &[][..]),
            ("a:4160", "balancer:4161", &["one-member"]),
            ("balancer:4160", "balancer:4261", &["one-member"]),
        ] {
            assert_finds(expected, |survey| {
                report_of(survey, 0).http_address = "balancer:4161".into();
                report_of(survey, 1).http_address = announced_by_b.into();
                survey.nsqds[0].members = Some(["a".into()].into());
                survey.nsqds[0].lookupds = vec![LookupdEntry {
                    address: dialled.into(),
                    member: None,
                    is_unreachable: false,
                    ..LookupdEntry::default()
                }];
            });
        }
    }

    #[test]
    fn nsqd_registration_problems_are_found() {
        assert_finds(&["one-member"], |survey| {
            assert!(survey.unused_members().is_empty());
            survey.nsqds[0].members.as_mut().unwrap().remove("b");
            assert_eq!(survey.unused_members(), ["b"]);
            survey.topic = Some("orders".into());
            assert!(survey.unused_members().is_empty());
        });
        assert_finds(&["no-member"], |survey| {
            survey.nsqds[0].members = Some(BTreeSet::new());
        });
        assert_finds(&[], |survey| survey.nsqds[0].members = None);
        assert_finds(&["one-address"], |survey| {
            survey.nsqds[0].origins.insert("10.0.0.8".into());
        });
        assert_finds(&[], |survey| {
            survey.nsqds[0].origins.insert("[fd00::7]".into());
        });
        let hidden = [("nsqd2:4150".into(), vec!["c".into()])];
        assert_finds(&["hidden"], |survey| survey.hidden = hidden.into());
    }

    #[test]
    fn a_topic_is_reported_if_all_its_nsqds_are_tombstoned() {
        let hide =
            |survey: &mut Survey| survey.nsqds[0].tombstones = [("orders".into(), true)].into();
        assert_finds(&["tombstoned"], hide);
        assert_finds(&[], |survey| {
            survey.nsqds.push(survey.nsqds[0].clone());
            hide(survey);
        });
        assert_finds(&[], |survey| {
            hide(survey);
            survey.topic = Some("mails".into());
        });
    }

    #[test]
    fn unknown_and_similar_names_are_found() {
        let add_similar = |survey: &mut Survey| survey.topics.push("Orders".into());
        assert_finds(&["names-alike"], add_similar);
        assert_finds(&[], |survey| {
            add_similar(survey);
            survey.topic = Some("mails".into());
        });
        assert_finds(&["no-such-topic"], |survey| {
            survey.topic = Some("order".into());
            survey.nsqds.clear();
        });
    }

    #[test]
    fn untrusted_text_is_escaped() {
        let finding = Finding::new("cluster", "a\x1b[31m", "b\nc".into(), "d");
        assert_eq!(finding.to_text(), "a\\u{1b}[31m: b\\nc\n  d (cluster)\n");
    }

    #[test]
    fn differing_views_name_their_sources() {
        let mut survey = healthy_survey();
        report_of(&mut survey, 0).problems = vec!["full disk".into()];
        report_of(&mut survey, 1).problems = vec!["full disk".into(), "no leader".into()];
        assert_eq!(
            reported_problems(&survey),
            ["full disk", "according to b: no leader"]
        );
    }
}
