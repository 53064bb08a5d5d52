//! Runs `doctor` against seeded sites that are broken in none, one or several ways. The truth comes from the site.
//! `SIM_SEED` selects one seed, and `SIM_FIRST` and `SIM_SEEDS` a range.
//!
//! - A healthy site gets "nothing is wrong" and no warning, and no other site does.
//! - Each channel that misses messages, each pause, and each nsqd or request that fails is named.
//! - A channel that misses nothing is not said to miss anything, and only the released errors change the exit status.
//! - No deletion is advised while something unseen may have the topic.
//! - `queues` and /coverage, which the web UI shows, find the same incomplete channels.
//! - Each command that `doctor` prints succeeds, ends its finding, and destroys no message.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::sample;
use raftlookupd_test_kit::seeds;
use serde_json::{Value, json};

use crate::support::cli::{CommandOutput, run_cli};
use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::{Member, WITHOUT_REPAIRS};
use crate::support::remedies::{follow_advice, sentences_of};
use crate::support::{http, mock_http, wait_until};

const THREADS: usize = 6;

/// Longer than `doctor` waits for a member.
const MEMBER_HANG_TIME: Duration = Duration::from_millis(5_200);

const MEMBER_PATHS: [&str; 10] = [
    "/names",
    "/channels",
    "/pinned",
    "/gaps",
    "/events",
    "/nsqds",
    "/nodes",
    "/topics",
    "/explain",
    "/cluster/members",
];

/// Each fault concerns the topic `orders`, or one of its nsqds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    RequestTimesOut,
    DeadMember,
    Hangs,
    HangsAndIsHidden,
    Hidden,
    Unreachable,
    StatsFail,
    LookupdsFail,
    RequestFails,
    DeclaredChannel,
    UndeclaredChannel,
    ChannelOnNoNsqd,
    NoConsumer,
    PausedTopic,
    PausedChannel,
    Tombstone,
}

const FAULTS: [Fault; 16] = {
    use Fault::*;
    [
        RequestTimesOut,
        DeadMember,
        Hangs,
        HangsAndIsHidden,
        Hidden,
        Unreachable,
        StatsFail,
        LookupdsFail,
        RequestFails,
        DeclaredChannel,
        UndeclaredChannel,
        ChannelOnNoNsqd,
        NoConsumer,
        PausedTopic,
        PausedChannel,
        Tombstone,
    ]
};

const SILENT_NSQD: [Fault; 4] = [
    Fault::Hangs,
    Fault::HangsAndIsHidden,
    Fault::Unreachable,
    Fault::StatsFail,
];

/// A round of seeds has each fault in turn, and then two healthy sites. In later rounds, more faults are added.
const SEEDS_PER_ROUND: u64 = FAULTS.len() as u64 + 2;

struct Site {
    cluster: Cluster,
    /// The nsqds of `orders`.
    nsqds: Vec<ImitatedNsqd>,
    other_nsqd: ImitatedNsqd,
    /// The durable channels of `orders`.
    channels: BTreeSet<&'static str>,
    /// Each with the index of the nsqd that it was aimed at.
    faults: Vec<(Fault, usize)>,
    proxy: Proxy,
}

#[test]
fn doctor_says_that_nothing_is_wrong_only_if_every_channel_gets_its_messages_sampled() {
    seeds::run_in_parallel(
        seeds::from_environment(sample::count(SEEDS_PER_ROUND + 4, 5 * SEEDS_PER_ROUND)),
        THREADS,
        run_seed,
    );
}

fn run_seed(seed: u64) {
    let mut random = Random::new(seed, 0);
    let mut faults = Vec::from_iter(FAULTS.get((seed % SEEDS_PER_ROUND) as usize).copied());
    if !faults.is_empty() && seed >= SEEDS_PER_ROUND {
        faults.extend((0..random.below(4)).map(|_| random.pick(&FAULTS)));
    }
    let is_spread = faults.is_empty() && seed.is_multiple_of(2);
    let site = Site::new(&faults, is_spread, &mut random);
    let command = random.pick(&["doctor", "doctor orders"]);
    let (text, json) = std::thread::scope(|scope| {
        let text = scope.spawn(|| site.run(command));
        let json = site.run(&format!("{command} --output=json"));
        (text.join().unwrap(), json)
    });
    let context = format!(
        "SIM_SEED={seed}: {command} with {:?}, {:?}: {text:?} {json:?}",
        site.faults, site.proxy
    );
    assert_eq!(
        text.stdout.contains("nothing is wrong"),
        site.is_healthy(),
        "{context}"
    );
    if json.code == Some(3) {
        assert!(
            site.proxy.has_failed_at(&["/topics", "/nodes"]),
            "{context}"
        );
        return;
    }
    let sentences = sentences_of(&json.json());
    assert_eq!(sentences.is_empty(), site.is_healthy(), "{context}");
    assert!(json.code == Some(0) || site.may_have_errors(), "{context}");
    let is_said = |about: &str, part: &str| {
        let start = format!("{about}: ");
        sentences
            .iter()
            .any(|sentence| sentence.starts_with(&start) && sentence.contains(part))
    };
    for (about, part) in site.expected_findings() {
        assert!(
            is_said(&about, &part),
            "nothing about {about} has {part:?}: {context}"
        );
    }
    for channel in site
        .channels
        .iter()
        .filter(|channel| site.nsqds_without(channel).is_empty())
    {
        assert!(
            !is_said(&format!("orders/{channel}"), "(channel-"),
            "{channel} is blamed: {context}"
        );
    }
    for innocent in ["ephemeral", "mails", "later"] {
        assert!(
            !json.stdout.contains(innocent),
            "{innocent} is blamed: {context}"
        );
    }
    if site.proxy.has_failed_at(&MEMBER_PATHS) {
        assert!(
            json.stdout.contains("(unchecked)"),
            "a failed request is not reported: {context}"
        );
    }
    if site.has_blind_spot() {
        assert!(
            !json.stdout.contains(" delete "),
            "a deletion is advised: {context}"
        );
    } else if site.proxy.failing_path.is_none() {
        site.assert_views_agree(&context);
        site.assert_remedies_work(&mut random, &context);
    }
}

#[test]
fn every_command_that_is_advised_for_a_name_works_as_printed() {
    // Only those of these channels that have no messages or consumers can be deleted without --force.
    let names = [
        "-t#ephemeral/used",
        "-t/-empty",
        "-t/full",
        "-t/read",
        "-unlisted/empty",
        "busy/full",
        "-waiting",
    ];
    for is_first in [true, false] {
        let member = Member::start_single(&[]);
        let nsqd = ImitatedNsqd::start(&member, &names);
        nsqd.state().publish("-waiting", 1);
        nsqd.state().publish("busy", 1);
        nsqd.state().channel("-t", "full").depth = 1;
        nsqd.state().channel("-t", "read").consumers = 1;
        for target in [
            "/channel/create?topic=-t%23ephemeral&channel=leftover",
            "/channel/delete?topic=-t&channel=-empty",
            "/channel/delete?topic=-t&channel=full",
            "/channel/delete?topic=-t&channel=read",
            "/topic/delete?topic=-unlisted",
            "/topic/delete?topic=busy",
            "/declare?set=shop&topic=gone&channel=work",
            "/channel/delete?topic=gone&channel=work",
        ] {
            member.post_with_retry(target);
        }
        let choose = |count: usize| if is_first { 0 } else { count - 1 };
        // Before it prunes a name, the operator removes it from the file.
        let topics = format!(
            "set = 'shop'\n[topics]\n-waiting = ['work']\n{}",
            if is_first { "gone = ['work']" } else { "" }
        );
        let followed = follow_advice(&[member.http_port], &topics, choose);
        for name in [
            "-- -t -empty",
            "-- -unlisted",
            "'-t#ephemeral' leftover",
            "FILE",
        ] {
            assert!(
                followed.iter().any(|command| command.contains(name)),
                "{name}: {followed:?}"
            );
        }
        assert!(!nsqd.state().has_lost_something);
    }
}

impl Site {
    /// With `is_spread`, the nsqds run on the machine of the first member, and also connect to two others.
    fn new(faults: &[Fault], is_spread: bool, random: &mut Random) -> Site {
        let size = if is_spread || faults.contains(&Fault::DeadMember) {
            3
        } else {
            1
        };
        // Repairs would close a gap, and report a silent nsqd at a time of their own.
        let changes_with_repairs =
            |fault: &Fault| *fault == Fault::DeclaredChannel || SILENT_NSQD.contains(fault);
        let has_repairs = random.percent_chance(85) && !faults.iter().any(changes_with_repairs);
        let mut flags = vec!["--tombstone-lifetime=1h"];
        flags.extend((!has_repairs).then_some(WITHOUT_REPAIRS));
        let cluster = Cluster::start_with_leader_first(size, &flags);
        let member = &cluster.members[0];
        member.post_with_retry("/declare?set=shop&topic=orders&channel=billing");
        member.post_with_retry("/declare?set=shop&topic=later&channel=work");
        wait_until("the members have reported their addresses", || {
            let listed = member.get_with_retry("/cluster/members").json();
            (0..size).all(|index| listed["members"][index]["tcp_address"].is_string())
        });
        let nsqds = (0..random.between(2, 4)).map(|_| {
            let optional = ["mails/send", "orders/tail#ephemeral", "tmp#ephemeral/work"];
            let mut names = vec!["orders/billing", "orders/audit"];
            names.extend(optional.into_iter().filter(|_| random.percent_chance(50)));
            ImitatedNsqd::start(member, &names)
        });
        let mut site = Site {
            nsqds: nsqds.collect(),
            other_nsqd: ImitatedNsqd::start(member, &["mails/send"]),
            cluster,
            channels: ["billing", "audit"].into(),
            faults: Vec::new(),
            proxy: Proxy::default(),
        };
        site.nsqds[0].state().create("prices#ephemeral", "");
        site.nsqds[0].state().publish("prices#ephemeral", 1);
        if is_spread {
            site.spread();
        }
        for fault in faults {
            // The first nsqd stays reachable and listed, so that the topic always has one.
            let index = 1 + random.index(site.nsqds.len() - 1);
            // An nsqd has only one interceptor.
            if *fault != Fault::LookupdsFail || !site.is_silent(index) {
                site.inject(*fault, index, random);
            }
        }
        site
    }

    fn spread(&mut self) {
        for member in &self.cluster.members[1..] {
            for nsqd in self.nsqds.iter().chain([&self.other_nsqd]) {
                nsqd.add_lookupd(member);
            }
            self.proxy.distant_ports.push(member.http_port);
        }
        wait_until("the cluster is healthy", || {
            run_cli(&self.cluster.http_ports(), &["status"]).code == Some(0)
        });
    }

    fn member(&self) -> &Member {
        &self.cluster.members[0]
    }

    fn inject(&mut self, fault: Fault, index: usize, random: &mut Random) {
        self.faults.push((fault, index));
        let (member, nsqd) = (&self.cluster.members[0], &self.nsqds[index]);
        let fail = |failing: &'static str| {
            nsqd.intercept(move |path, _| (path == failing).then(|| (500, String::new())));
        };
        if matches!(fault, Fault::Hidden | Fault::HangsAndIsHidden) {
            self.proxy.hidden_http_ports.push(json!(nsqd.http_port));
        }
        match fault {
            Fault::Hidden => {}
            Fault::Hangs | Fault::HangsAndIsHidden => nsqd.hang(),
            Fault::Unreachable => nsqd.intercept(|_, _| Some((0, String::new()))),
            Fault::StatsFail => fail("/stats"),
            Fault::LookupdsFail => fail("/config/nsqlookupd_tcp_addresses"),
            Fault::DeadMember => self.cluster.members[2].kill(),
            Fault::RequestFails | Fault::RequestTimesOut => {
                self.proxy.failing_path = Some(random.pick(&MEMBER_PATHS));
                self.proxy.hangs = fault == Fault::RequestTimesOut;
            }
            Fault::DeclaredChannel => {
                self.channels.insert("shipping");
                member.post_with_retry("/declare?set=shop&topic=orders&channel=shipping");
                for nsqd in &self.nsqds[..random.index(index + 1)] {
                    nsqd.state().create("orders", "shipping");
                }
            }
            Fault::UndeclaredChannel => {
                self.channels.insert("-fraud");
                nsqd.state().create("orders", "-fraud");
            }
            Fault::ChannelOnNoNsqd => {
                self.channels.insert("old");
                member.post_with_retry("/channel/create?topic=orders&channel=old");
            }
            Fault::NoConsumer => nsqd.state().channel("orders", "audit").depth = 1,
            Fault::PausedTopic => nsqd.state().topic("orders").paused = true,
            Fault::PausedChannel => nsqd.state().channel("orders", "audit").paused = true,
            Fault::Tombstone => {
                for nsqd in &self.nsqds {
                    member.post_with_retry(&format!(
                        "/topic/tombstone?topic=orders&node=127.0.0.1:{}",
                        nsqd.http_port
                    ));
                }
            }
        }
    }

    fn run(&self, command: &str) -> CommandOutput {
        let start = |port| {
            let proxy = self.proxy.clone();
            mock_http::Server::start(move |_, target, _| proxy.respond(port, target))
        };
        let servers = Vec::from_iter(self.cluster.http_ports().into_iter().map(start));
        let ports = Vec::from_iter(servers.iter().map(|server| server.port));
        run_cli(&ports, &Vec::from_iter(command.split(' ')))
    }
}

/// The truth.
impl Site {
    fn has(&self, faults: &[Fault]) -> bool {
        self.faults.iter().any(|(fault, _)| faults.contains(fault))
    }

    /// A route that fails does no harm to a command that does not use it.
    fn is_healthy(&self) -> bool {
        let is_in_proxy = |fault| matches!(fault, Fault::RequestFails | Fault::RequestTimesOut);
        self.faults.iter().all(|(fault, _)| is_in_proxy(*fault))
            && !self.proxy.has_failed_at(&MEMBER_PATHS)
    }

    fn may_have_errors(&self) -> bool {
        use Fault::*;
        self.has(&[DeadMember, Hangs, Unreachable, DeclaredChannel, Tombstone])
    }

    /// Whether an nsqd does not report its queues.
    fn is_silent(&self, index: usize) -> bool {
        SILENT_NSQD
            .iter()
            .any(|fault| self.faults.contains(&(*fault, index)))
    }

    fn has_blind_spot(&self) -> bool {
        // The list of the members says nothing about queues.
        let lacks_registry = self.proxy.has_failed_at(&MEMBER_PATHS)
            && !self.proxy.has_failed_at(&["/cluster/members"]);
        lacks_registry
            || self.has(&[Fault::DeadMember])
            || (0..self.nsqds.len()).any(|index| self.is_silent(index))
    }

    fn nsqds_without(&self, channel: &str) -> Vec<usize> {
        let lacks = |index: &usize| {
            !self.nsqds[*index]
                .state()
                .topic("orders")
                .channels
                .contains_key(channel)
        };
        (0..self.nsqds.len()).filter(lacks).collect()
    }

    /// What findings must be about, each with a part of its text.
    fn expected_findings(&self) -> Vec<(String, String)> {
        if self.proxy.has_failed_at(&["/nsqds"]) {
            return Vec::new();
        }
        let mut expected = Vec::new();
        for &(fault, index) in &self.faults {
            let address = &*self.nsqds[index].address;
            let (about, part) = match fault {
                Fault::Hidden | Fault::HangsAndIsHidden => (address, "is hidden"),
                Fault::Tombstone => ("orders", "(tombstoned)"),
                _ if fault == Fault::LookupdsFail || self.is_silent(index) => (address, ""),
                Fault::NoConsumer => ("orders/audit", "(no-consumer)"),
                Fault::PausedTopic => ("orders", "(paused)"),
                Fault::PausedChannel => ("orders/audit", "(paused)"),
                _ => continue,
            };
            expected.push((about.into(), part.into()));
        }
        for channel in &self.channels {
            let is_visible = self
                .nsqds_without(channel)
                .into_iter()
                .any(|index| !self.is_silent(index));
            if is_visible && !self.proxy.has_failed_at(&["/channels"]) {
                let is_gap = *channel == "shipping" && !self.proxy.has_failed_at(&["/pinned"]);
                let kind = if is_gap { "(channel-gap)" } else { "(channel-" };
                expected.push((format!("orders/{channel}"), kind.into()));
            }
        }
        expected
    }

    fn assert_remedies_work(&self, random: &mut Random, context: &str) {
        let channels = Vec::from_iter(&self.channels);
        let topics = format!("set = 'shop'\n[topics]\nlater = ['work']\norders = {channels:?}");
        let is_missed = |channel: &&str| !self.nsqds_without(channel).is_empty();
        let has_remedy = self.channels.iter().any(is_missed);
        let followed = follow_advice(&self.cluster.http_ports(), &topics, |count| {
            random.index(count)
        });
        assert_eq!(!followed.is_empty(), has_remedy, "{followed:?}: {context}");
        for nsqd in &self.nsqds {
            assert!(!nsqd.state().has_lost_something, "{followed:?}: {context}");
        }
    }

    fn assert_views_agree(&self, context: &str) {
        let result = self
            .run("queues orders --output=json")
            .expect_code(0)
            .json();
        let coverage = self.member().get_with_retry("/coverage").json();
        for channel in &self.channels {
            let missing = self.nsqds_without(channel).len();
            let delivery = match missing {
                0 => "complete",
                all if all == self.nsqds.len() => "no_messages",
                _ => "incomplete",
            };
            let mut queues = result["queues"].as_array().unwrap().iter();
            let queue = queues.find(|queue| queue["channel"] == *channel).unwrap();
            assert_eq!(queue["delivery"], delivery, "{channel}: {context}");
            assert_eq!(
                coverage["topics"]["orders"][channel]["missing"], missing,
                "{channel}: {context}"
            );
        }
    }
}

/// Stands in front of each member. It also hides nsqds, because a short timeout for PINGs would hide the healthy ones too on
/// a slow machine.
#[derive(Debug, Clone, Default)]
struct Proxy {
    hidden_http_ports: Vec<Value>,
    /// The members that see the nsqds come from their machine's address, for which 127.0.0.2 stands.
    distant_ports: Vec<u16>,
    failing_path: Option<&'static str>,
    hangs: bool,
    has_failed: Arc<AtomicBool>,
}

impl Proxy {
    fn has_failed_at(&self, paths: &[&str]) -> bool {
        self.has_failed.load(Ordering::Relaxed)
            && self.failing_path.is_some_and(|path| paths.contains(&path))
    }

    fn respond(&self, port: u16, target: &str) -> (u16, String) {
        let path = target.split('?').next().unwrap();
        // Without /names, commands read the channels topic by topic. So that route matters only together with /channels.
        let is_names_failing = path == "/names" && self.failing_path == Some("/channels");
        if self.failing_path == Some(path) || is_names_failing {
            self.has_failed
                .fetch_or(path != "/names", Ordering::Relaxed);
            if self.hangs {
                std::thread::sleep(MEMBER_HANG_TIME);
            }
            return (503, r#"{"message":"BUSY"}"#.into());
        }
        let Some(response) = http::get_with_long_timeout(port, target) else {
            return (0, String::new());
        };
        let mut body = response.json();
        let list = match path {
            "/nodes" => body["producers"].as_array_mut(),
            "/nsqds" => body["nsqds"].as_array_mut(),
            _ => None,
        };
        if let Some(nsqds) = list {
            for nsqd in nsqds.iter_mut() {
                if self.distant_ports.contains(&port) && path == "/nsqds" {
                    let sources = nsqd["connections"].to_string();
                    nsqd["connections"] =
                        sources.replace("127.0.0.1", "127.0.0.2").parse().unwrap();
                }
                nsqd["hidden"] = json!(self.hidden_http_ports.contains(&nsqd["http_port"]));
            }
            nsqds.retain(|nsqd| nsqd["hidden"] == false || target.contains("hidden=true"));
        }
        (response.status, body.to_string())
    }
}
