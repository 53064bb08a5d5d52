//! Evaluates the data that `raftlookupd doctor` has collected. PURE.
//!
//! | kind | observation |
//! |---|---|
//! | `member-silent` | an endpoint does not respond |
//! | `members-unasked` | the cluster has more members than endpoints were given |
//! | `members-differ` | endpoints belong to different clusters, or hold different data |
//! | `lists-differ` | members were started with different `--initial-cluster` |
//! | `cluster` | a member reports a problem of the cluster |
//! | `security-differs` | a member has other tokens, allow-lists or TLS settings |
//! | `channels-refused` | a new nsqd would not get the channels of its topics there |
//! | `member-address` | nsqds cannot use the address that a member announces |
//! | `tombstoned` | tombstones hide all nsqds of a topic |
//! | `no-such-topic` | the topic is unknown, or lists no nsqd |
//! | `names-alike` | topics or nsqds whose names differ only in case |
//! | `address-unknown` | an nsqd's address cannot be resolved here |
//! | `address-unusable` | other machines cannot use an nsqd's address |
//! | `unreachable` | the address does not accept connections from here |
//! | `another-nsqd` | another program, or another nsqd, responds at the address |
//! | `http-unreachable` | the nsqd cannot be identified, since its HTTP port does not respond |
//! | `one-address` | one address is announced from several machines, or over several connections to a member |
//! | `one-member` | an nsqd is registered at a single member |
//! | `no-member` | an nsqd is still listed, but connected to no member |

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::commands::nsqd_client::is_loopback;
use crate::config::{join_host_port, split_host_port};
use crate::escape::escape;
use crate::suggestion::closest;

/// The length of a container's id, which Docker uses as the container's host name.
const CONTAINER_ID: usize = 12;

/// How many names one line lists.
const NAMED: usize = 5;

/// All collected data.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// One for each endpoint.
    pub(super) members: Vec<Member>,
    /// The topic to check, if only one.
    pub(super) topic: Option<String>,
    pub(super) topics: Vec<String>,
    pub(super) nsqds: Vec<Nsqd>,
}

impl Seen {
    /// The members without nsqds, if others have some. This is not a finding: two members are enough for an nsqd.
    pub(super) fn unused_members(&self) -> Vec<&str> {
        let used: BTreeSet<&String> = self
            .nsqds
            .iter()
            .flat_map(|nsqd| &nsqd.members)
            .flatten()
            .collect();
        self.members
            .iter()
            .flat_map(|member| &member.said)
            .filter(|said| !used.is_empty() && !used.contains(&said.name))
            .map(|said| &*said.name)
            .collect()
    }
}

/// An endpoint.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) endpoint: String,
    /// The member's report, or the reason why it does not respond.
    pub(super) said: Result<Said, String>,
}

/// What a member says about itself and its cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Said {
    pub(super) name: String,
    pub(super) cluster_id: String,
    pub(super) initial_cluster: Vec<String>,
    pub(super) members: usize,
    pub(super) applied_index: u64,
    pub(super) state_hash: String,
    pub(super) complaints: Vec<String>,
    /// Differences between the security settings of the members.
    pub(super) warnings: Vec<String>,
    /// The `host:port` at which nsqds request the channels of a topic.
    pub(super) http_address: String,
    /// Why nsqds do not get the channels there.
    pub(super) channels: Option<ChannelsError>,
}

impl Said {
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

/// Whether a host means the local machine wherever it is resolved. A machine's own name does not, even if it resolves to
/// a loopback address there.
fn is_loopback_host(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(is_loopback)
}

/// A listed nsqd.
#[derive(Debug, Clone, Default)]
pub(super) struct Nsqd {
    pub(super) host: String,
    pub(super) tcp_port: u16,
    pub(super) http_port: u16,
    /// For each of its topics, whether a tombstone hides it.
    pub(super) tombstones: BTreeMap<String, bool>,
    /// The members that have a connection from it; `None` if no member reports that.
    pub(super) members: Option<BTreeSet<String>>,
    /// The members that the nsqd does not reach over loopback, and that therefore probably run on another machine.
    pub(super) remote_members: BTreeSet<String>,
    /// Where these connections come from.
    pub(super) origins: BTreeSet<String>,
    /// `None` if the nsqd was not probed.
    pub(super) visit: Option<Visit>,
}

/// What was found at an nsqd's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Visit {
    /// The expected nsqd responds.
    Met,
    /// Its name does not resolve.
    Unknown(String),
    /// Its name resolves to this address, which is never dialled.
    Unusable(String),
    /// It does not accept a connection.
    Unreachable(String),
    /// Its HTTP port does not identify it.
    Silent(String),
    /// Another nsqd, or something else.
    Other(String),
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
    fn new(kind: &'static str, about: &str, problem: String, advice: &str) -> Finding {
        Finding {
            kind,
            about: about.into(),
            problem,
            advice: advice.into(),
        }
    }

    /// Formats the finding as text. It is escaped, because it may quote nsqds and members.
    pub(super) fn lines(&self) -> String {
        let lines = [
            format!("{}: {}", self.about, self.problem),
            format!("  {} ({})", self.advice, self.kind),
        ];
        lines.map(|line| format!("{}\n", escape(&line))).concat()
    }
}

/// Returns the findings, those about members first.
pub(super) fn judge(seen: &Seen) -> Vec<Finding> {
    let mut found = Vec::new();
    for member in &seen.members {
        judge_member(member, &seen.nsqds, &mut found);
    }
    judge_cluster(seen, &mut found);
    judge_security(seen, &mut found);
    judge_names(seen, &mut found);
    judge_tombstones(seen, &mut found);
    // Loopback addresses are fine if everything runs on one machine. The endpoints are no evidence of that: operators
    // also use 127.0.0.1 on the machine of a member that serves other machines.
    let mut members = seen.members.iter().flat_map(|member| &member.said);
    let is_trial = members.all(Said::announces_loopback)
        && seen.nsqds.iter().all(|nsqd| nsqd.remote_members.is_empty());
    let members = seen
        .members
        .iter()
        .flat_map(|member| &member.said)
        .map(|said| said.members)
        .max()
        .unwrap_or_default();
    for nsqd in &seen.nsqds {
        judge_nsqd(nsqd, members, is_trial, &mut found);
    }
    found
}

fn judge_member(member: &Member, nsqds: &[Nsqd], found: &mut Vec<Finding>) {
    let said = match &member.said {
        Ok(said) => said,
        Err(reason) => {
            let advice = "Check that the member is running, that the address is correct, and that no firewall \
                          blocks it.";
            let problem = format!("does not respond: {reason}");
            return found.push(Finding::new(
                "member-silent",
                &member.endpoint,
                problem,
                advice,
            ));
        }
    };
    let address = &said.http_address;
    let mut add =
        |kind, problem, advice| found.push(Finding::new(kind, &member.endpoint, problem, advice));
    let announce = "Start this member with a --broadcast-address at which nsqds reach its plain HTTP port, or \
                    channels can miss a topic's first messages.";
    let has_remote_nsqds = nsqds
        .iter()
        .any(|nsqd| nsqd.remote_members.contains(&said.name));
    match &said.channels {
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
            add("member-address", problem, announce);
        }
        None if said.announces_loopback() && has_remote_nsqds => {
            let problem = format!("tells nsqds on other machines to request channels at {address}");
            add("member-address", problem, announce);
        }
        None => {}
    }
}

/// Finds the topics whose nsqds are all hidden. Hiding only some of them is how a topic is drained.
fn judge_tombstones(seen: &Seen, found: &mut Vec<Finding>) {
    let mut is_hidden = BTreeMap::new();
    for (topic, is_tombstoned) in seen.nsqds.iter().flat_map(|nsqd| &nsqd.tombstones) {
        *is_hidden.entry(topic).or_insert(true) &= is_tombstoned;
    }
    for (topic, is_hidden) in is_hidden {
        if is_hidden && seen.topic.as_ref().is_none_or(|wanted| wanted == topic) {
            let problem =
                "lists no nsqd, because a tombstone hides every nsqd that has the topic".into();
            let advice = "raftlookupd explain shows when the tombstones expire.";
            found.push(Finding::new("tombstoned", topic, problem, advice));
        }
    }
}

fn judge_cluster(seen: &Seen, found: &mut Vec<Finding>) {
    let said = || seen.members.iter().flat_map(|member| &member.said);
    let clusters = grouped(said(), |said| said.cluster_id.clone());
    let listing = said().filter(|said| !said.initial_cluster.is_empty());
    let lists = grouped(listing, |said| said.initial_cluster.join(","));
    if clusters.len() > 1 {
        let problem = format!(
            "the endpoints belong to different clusters: {}",
            clusters.join("; ")
        );
        let advice = "Correct --endpoints, or compare --initial-cluster of all members. A member joins another \
                      cluster only with an empty data path.";
        found.push(Finding::new("members-differ", "cluster", problem, advice));
    } else if lists.len() > 1 {
        let problem = format!("--initial-cluster differs: {}", lists.join("; "));
        let advice = "List the current members in the configuration of each member. The change takes effect at the \
                      next start.";
        found.push(Finding::new("lists-differ", "cluster", problem, advice));
    }
    let mut hashes = BTreeMap::new();
    for said in said() {
        let at = (&said.cluster_id, said.applied_index);
        let (name, hash) = hashes.entry(at).or_insert((&said.name, &said.state_hash));
        if *hash != &said.state_hash {
            let problem = format!("{name} and {} hold different data", said.name);
            let advice =
                "Replace one of them with an empty member: see raftlookupd cluster --help.";
            found.push(Finding::new("members-differ", "cluster", problem, advice));
        }
    }
    let complaints: BTreeSet<&String> = said().flat_map(|said| &said.complaints).collect();
    for complaint in complaints {
        let advice = "raftlookupd status shows the members.";
        found.push(Finding::new(
            "cluster",
            "cluster",
            complaint.clone(),
            advice,
        ));
    }
    let members = said().map(|said| said.members).max().unwrap_or_default();
    let asked: BTreeSet<&str> = said().map(|said| &*said.name).collect();
    if members > seen.members.len() && clusters.len() == 1 {
        let problem = format!(
            "the cluster has {members} members, but the endpoints include only {}",
            some(&asked.into_iter().collect::<Vec<_>>())
        );
        let advice = "List the HTTP addresses of all members with --endpoints.";
        found.push(Finding::new("members-unasked", "cluster", problem, advice));
    }
}

fn judge_security(seen: &Seen, found: &mut Vec<Finding>) {
    let said = seen.members.iter().flat_map(|member| &member.said);
    let warnings: BTreeSet<&String> = said.flat_map(|said| &said.warnings).collect();
    let advice = "One member may allow requests that other members refuse: give all members the same flags and auth \
                  file.";
    found.extend(
        warnings
            .into_iter()
            .map(|warning| Finding::new("security-differs", "cluster", warning.clone(), advice)),
    );
}

/// Groups the members by a value, and formats each value with the names of its members.
fn grouped<'a>(members: impl Iterator<Item = &'a Said>, value: fn(&Said) -> String) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for said in members {
        groups.entry(value(said)).or_default().push(&said.name);
    }
    groups
        .iter()
        .map(|(value, names)| format!("{value} at {}", some(names)))
        .collect()
}

fn judge_names(seen: &Seen, found: &mut Vec<Finding>) {
    if let Some(topic) = &seen.topic {
        let is_known = seen.topics.contains(topic);
        if seen.nsqds.is_empty() {
            let known = seen.topics.iter().map(String::as_str);
            let problem = match closest(topic, known) {
                _ if is_known => "lists no nsqd".into(),
                Some(other) => format!("there is no such topic, but {other}"),
                None => "there is no such topic".into(),
            };
            let advice = "A topic lists the nsqds that have received a message for it. Run raftlookupd explain for \
                          details.";
            found.push(Finding::new("no-such-topic", topic, problem, advice));
        }
    }
    let nsqds = seen.nsqds.iter().map(Nsqd::address);
    for names in alike(seen.topics.iter().cloned())
        .into_iter()
        .chain(alike(nsqds))
    {
        let concerns = |topic: &String| names.contains(topic);
        if seen.topics.iter().any(concerns) && !seen.topic.as_ref().is_none_or(concerns) {
            continue;
        }
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let problem = format!("{} differ only in case", some(&names));
        let advice = "NSQ names are case-sensitive, so one of these is probably a mistake.";
        found.push(Finding::new("names-alike", names[0], problem, advice));
    }
}

/// Groups of names that differ only in case.
fn alike(names: impl Iterator<Item = String>) -> Vec<BTreeSet<String>> {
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

fn judge_nsqd(nsqd: &Nsqd, members: usize, is_trial: bool, found: &mut Vec<Finding>) {
    let address = nsqd.address();
    let mut add = |kind, problem: String, advice: &str| {
        found.push(Finding::new(kind, &address, problem, advice));
    };
    let announce = "Start that nsqd with a --broadcast-address that consumers can reach.";
    match &nsqd.visit {
        // Whatever responds at such an address here, or does not, says nothing about the nsqd.
        _ if is_loopback_host(&nsqd.host) && !is_trial => {
            let problem = "announces an address that only its own machine can use".into();
            add("address-unusable", problem, announce);
        }
        Some(Visit::Unknown(reason)) => {
            let is_id =
                nsqd.host.len() == CONTAINER_ID && nsqd.host.chars().all(|c| c.is_ascii_hexdigit());
            let hint = if is_id {
                ", and looks like the id of a container"
            } else {
                ""
            };
            let problem = format!("its name does not resolve on this machine{hint}: {reason}");
            add("address-unknown", problem, announce);
        }
        Some(Visit::Unusable(ip)) => {
            let problem = format!(
                "announces {ip}, which other machines cannot use; no connection was attempted"
            );
            add("address-unusable", problem, announce);
        }
        Some(Visit::Unreachable(reason)) => {
            let problem = format!("cannot be reached from here: {reason}");
            let advice = "Check that the nsqd is running, that no firewall blocks it, and that its \
                          --broadcast-address is correct for clients on this machine.";
            add("unreachable", problem, advice);
        }
        Some(Visit::Silent(reason)) => {
            let problem = format!(
                "accepts connections, but its HTTP port {} does not respond: {reason}",
                nsqd.http_port
            );
            let advice =
                "nsqadmin and HTTP producers need that port; see --broadcast-http-port of nsqd.";
            add("http-unreachable", problem, advice);
        }
        Some(Visit::Other(what)) => add("another-nsqd", format!("there is {what}"), announce),
        Some(Visit::Met) | None => {}
    }
    if nsqd.origins.len() > 1 {
        let origins: Vec<&str> = nsqd.origins.iter().map(String::as_str).collect();
        let problem = format!("is announced from {}", some(&origins));
        let advice = "If these are different nsqds, give each its own --broadcast-address.";
        add("one-address", problem, advice);
    }
    if nsqd.members.as_ref().is_some_and(BTreeSet::is_empty) {
        let problem = "is still listed, but connected to no member".into();
        let advice = "New topics of this nsqd are not listed. If a member has just restarted, wait half a minute. \
                      Otherwise, check that the nsqd is running and that its --lookupd-tcp-address is correct.";
        add("no-member", problem, advice);
    }
    if let [member] = nsqd.members.iter().flatten().collect::<Vec<_>>()[..]
        && members > 1
    {
        let problem = format!("is registered only at {member}");
        let advice = "The nsqd has no lookupd while this member restarts: give it a second --lookupd-tcp-address, \
                      or run raftlookupd nsqds update.";
        add("one-member", problem, advice);
    }
}

impl Nsqd {
    pub(super) fn address(&self) -> String {
        join_host_port(&self.host, self.tcp_port)
    }
}

/// Joins names, and truncates a long list.
fn some(names: &[&str]) -> String {
    let shown = names
        .iter()
        .take(NAMED)
        .copied()
        .collect::<Vec<_>>()
        .join(", ");
    match names.len().saturating_sub(NAMED) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(name: &str) -> Said {
        Said {
            name: name.into(),
            cluster_id: "1f".into(),
            initial_cluster: vec!["a=h1:1".into(), "b=h2:1".into()],
            members: 2,
            applied_index: 7,
            state_hash: "aa".into(),
            http_address: format!("{name}:4161"),
            ..Said::default()
        }
    }

    fn healthy() -> Seen {
        let member = |name: &str| Member {
            endpoint: format!("http://{name}:4161"),
            said: Ok(said(name)),
        };
        Seen {
            members: vec![member("a"), member("b")],
            topic: None,
            topics: vec!["orders".into(), "mails".into()],
            nsqds: vec![Nsqd {
                host: "nsqd1".into(),
                tcp_port: 4150,
                http_port: 4151,
                tombstones: [("orders".into(), false)].into(),
                members: Some(["a".into(), "b".into()].into()),
                remote_members: ["a".into(), "b".into()].into(),
                origins: ["10.0.0.7".into()].into(),
                visit: Some(Visit::Met),
            }],
        }
    }

    /// Modifies a healthy survey, and returns the kinds of the findings.
    fn found(change: impl FnOnce(&mut Seen)) -> Vec<&'static str> {
        let mut seen = healthy();
        change(&mut seen);
        judge(&seen).iter().map(|found| found.kind).collect()
    }

    fn of_visit(visit: Visit) -> Vec<&'static str> {
        found(|seen| seen.nsqds[0].visit = Some(visit))
    }

    #[test]
    fn nothing_is_wrong_with_a_healthy_cluster() {
        assert_eq!(judge(&healthy()), []);
        assert!(found(|seen| seen.nsqds[0].visit = None).is_empty());
    }

    #[test]
    fn members() {
        let silent = |seen: &mut Seen| seen.members[1].said = Err("refused".into());
        assert_eq!(found(silent), ["member-silent"]);
        let change = |change: fn(&mut Said)| {
            found(|seen| {
                let said = seen.members[1].said.as_mut().unwrap();
                change(said);
            })
        };
        assert_eq!(change(|said| said.members = 3), ["members-unasked"]);
        assert_eq!(
            change(|said| said.cluster_id = "2f".into()),
            ["members-differ"]
        );
        assert_eq!(
            change(|said| said.state_hash = "bb".into()),
            ["members-differ"]
        );
        assert_eq!(
            change(|said| said.initial_cluster.truncate(1)),
            ["lists-differ"]
        );
        assert!(change(|said| said.initial_cluster.clear()).is_empty());
        let late = change(|said| {
            said.applied_index = 6;
            said.state_hash = "bb".into();
        });
        assert!(late.is_empty(), "{late:?}");
        assert_eq!(
            change(|said| said.complaints.push("b is away".into())),
            ["cluster"]
        );
        let refused = change(|said| said.channels = Some(ChannelsError::Denied));
        assert_eq!(refused, ["channels-refused"]);
        let unreachable =
            change(|said| said.channels = Some(ChannelsError::Unreachable("refused".into())));
        assert_eq!(unreachable, ["member-address"]);
        let loopback = change(|said| said.http_address = "[::1]:4161".into());
        assert_eq!(loopback, ["member-address"]);
    }

    #[test]
    fn addresses_of_nsqds() {
        let reason = || "reason".to_string();
        assert_eq!(of_visit(Visit::Unknown(reason())), ["address-unknown"]);
        assert_eq!(of_visit(Visit::Unusable(reason())), ["address-unusable"]);
        assert_eq!(of_visit(Visit::Unreachable(reason())), ["unreachable"]);
        assert_eq!(of_visit(Visit::Silent(reason())), ["http-unreachable"]);
        assert_eq!(of_visit(Visit::Other(reason())), ["another-nsqd"]);
        let local = |seen: &mut Seen| seen.nsqds[0].host = "127.0.0.1".into();
        assert_eq!(found(local), ["address-unusable"]);
        let from_elsewhere = found(|seen| {
            local(seen);
            seen.nsqds[0].visit = Some(Visit::Unreachable(reason()));
        });
        assert_eq!(from_elsewhere, ["address-unusable"]);
        let trial = found(|seen| {
            local(seen);
            seen.nsqds[0].remote_members.clear();
            for member in &mut seen.members {
                member.said.as_mut().unwrap().http_address = "localhost:4161".into();
            }
        });
        assert!(trial.is_empty(), "{trial:?}");
    }

    #[test]
    fn a_containers_id_is_recognised() {
        let mut seen = healthy();
        seen.nsqds[0].host = "3f2a9c01b7de".into();
        seen.nsqds[0].visit = Some(Visit::Unknown("no such host".into()));
        let found = judge(&seen);
        assert!(found[0].problem.contains("id of a container"), "{found:?}");
    }

    #[test]
    fn registrations_of_nsqds() {
        let one = found(|seen| {
            assert!(seen.unused_members().is_empty());
            seen.nsqds[0].members.as_mut().unwrap().remove("b");
            assert_eq!(seen.unused_members(), ["b"]);
        });
        assert_eq!(one, ["one-member"]);
        assert_eq!(
            found(|seen| seen.nsqds[0].members = Some(BTreeSet::new())),
            ["no-member"]
        );
        assert!(found(|seen| seen.nsqds[0].members = None).is_empty());
        let shared = found(|seen| {
            seen.nsqds[0].origins.insert("10.0.0.8".into());
        });
        assert_eq!(shared, ["one-address"]);
    }

    #[test]
    fn a_topic_is_reported_if_all_its_nsqds_are_tombstoned() {
        let hide = |seen: &mut Seen| seen.nsqds[0].tombstones = [("orders".into(), true)].into();
        assert_eq!(found(hide), ["tombstoned"]);
        let one_of_two = found(|seen| {
            seen.nsqds.push(seen.nsqds[0].clone());
            hide(seen);
        });
        assert!(one_of_two.is_empty(), "{one_of_two:?}");
        let other_topic = found(|seen| {
            hide(seen);
            seen.topic = Some("mails".into());
        });
        assert!(other_topic.is_empty(), "{other_topic:?}");
    }

    #[test]
    fn names() {
        assert_eq!(
            found(|seen| seen.topics.push("Orders".into())),
            ["names-alike"]
        );
        let other = found(|seen| {
            seen.topics.push("Orders".into());
            seen.topic = Some("mails".into());
        });
        assert!(other.is_empty(), "{other:?}");
        let unknown = found(|seen| {
            seen.topic = Some("order".into());
            seen.nsqds.clear();
        });
        assert_eq!(unknown, ["no-such-topic"]);
    }

    #[test]
    fn what_others_say_stays_on_its_line() {
        let finding = Finding::new("cluster", "a\x1b[31m", "b\nc".into(), "d");
        assert_eq!(finding.lines(), "a\\u{1b}[31m: b\\nc\n  d (cluster)\n");
    }
}
