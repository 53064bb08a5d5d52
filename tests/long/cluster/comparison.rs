//! Plays seeded histories of faults against three members and three independent nsqlookupds, and checks that consumers
//! are never worse off with the members.
//!
//! The reference is the real nsqlookupd where it is installed, and otherwise a model of it. After each step, every
//! running member must come to satisfy these rules while the fault lasts:
//!
//! - It lists every nsqd that the nsqlookupd in its place lists, with that nsqd's channels.
//! - It also names the channels that this nsqlookupd remembers without an nsqd, unless the topic is ephemeral or the
//!   member has lost its data.
//! - It omits a connected nsqd that does not have the topic, as nsqlookupd does.
//! - It omits an nsqd that it has seen stop, as nsqlookupd does.
//! - It lists the connected nsqds before stopped ones, and without a quorum before all others, because consumers dial in
//!   order.
//!
//! A random history rarely stays in one state for long enough, so fixed histories exercise every rule.
//! `COMPARISON_SEEDS=20` plays more random histories.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::support::faults::FaultyCluster;
use crate::support::http::{self, Response};
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::nsqd::FakeNsqd;
use crate::support::timing::DEFAULT_ELECTION_TIMEOUT_FLAG;
use crate::support::{free_port, wait_until};

const SERVER_COUNT: usize = 3;
const STEP_COUNT: usize = 16;
const HOSTS: [&str; 4] = ["h1", "h2", "h3", "h4"];
const TOPICS: [&str; 2] = ["orders", "live#ephemeral"];
const CHANNELS: [&str; 2] = ["audit", "billing"];

/// A member counts as having no quorum once it reports this staleness.
const NO_QUORUM_STALENESS_MS: u64 = 3_000;

/// Time within which a member must satisfy the rules. After the grace period of 45 seconds, a stopped nsqd would be
/// unlisted anyway.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(35);

type Host = &'static str;

#[derive(Debug, Clone)]
enum Step {
    Kill(usize),
    /// Kills a server, and deletes its data.
    Wipe(usize),
    Start(usize),
    /// Cuts a server off from the other servers, but not from the nsqds.
    Isolate(usize),
    /// Waits until a server has committed everything, for which it needs a quorum.
    Commit(usize),
    /// Isolates a server, and waits until it counts as having no quorum.
    LoseQuorum(usize),
    Heal,
    /// Starts an nsqd with the addresses of these servers, and with a topic.
    StartNsqd(Host, Vec<usize>, &'static str),
    StopNsqd(Host),
    Register(Host, &'static str, &'static str),
    Unregister(Host, &'static str),
}

#[derive(Debug)]
struct Nsqd {
    servers: Vec<usize>,
    topics: BTreeMap<&'static str, BTreeSet<&'static str>>,
}

/// What is running, which is the same for the members and for the reference.
#[derive(Debug, Default)]
struct Model {
    down: BTreeSet<usize>,
    wiped: BTreeSet<usize>,
    nsqds: BTreeMap<Host, Nsqd>,
    /// The channels of the ordinary topic that were registered at each server since its start.
    remembered: BTreeSet<(usize, String)>,
    /// The nsqds that each server has seen stop since its start.
    seen_stops: BTreeSet<(usize, Host)>,
}

impl Model {
    fn random_step(&self, rng: &mut StdRng) -> Step {
        let server = rng.random_range(0..SERVER_COUNT);
        if rng.random_bool(0.4) {
            return match rng.random_range(0..6) {
                _ if self.down.contains(&server) => Step::Start(server),
                0 | 1 => Step::Kill(server),
                2 => Step::Wipe(server),
                3 | 4 => Step::Isolate(server),
                _ => Step::Heal,
            };
        }
        let (host, topic) = (*HOSTS.choose(rng).unwrap(), *TOPICS.choose(rng).unwrap());
        let Some(nsqd) = self.nsqds.get(host) else {
            let servers = (0..SERVER_COUNT).filter(|id| *id == server || rng.random_bool(0.7));
            return Step::StartNsqd(host, servers.collect(), topic);
        };
        match rng.random_range(0..3) {
            0 => Step::StopNsqd(host),
            1 if nsqd.topics.contains_key(topic) => Step::Unregister(host, topic),
            _ => Step::Register(host, topic, CHANNELS.choose(rng).unwrap()),
        }
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Kill(server) => drop(self.down.insert(server)),
            Step::Wipe(server) => {
                self.down.insert(server);
                self.wiped.insert(server);
            }
            Step::Start(server) => drop(self.down.remove(&server)),
            Step::Isolate(_) | Step::Commit(_) | Step::LoseQuorum(_) | Step::Heal => {}
            Step::StartNsqd(host, ref servers, topic) => {
                let (servers, topics) = (servers.clone(), [(topic, BTreeSet::new())].into());
                self.nsqds.insert(host, Nsqd { servers, topics });
                self.seen_stops.retain(|(_, stopped)| *stopped != host);
            }
            Step::StopNsqd(host) => {
                let servers = self.nsqds.remove(host).unwrap().servers;
                self.seen_stops
                    .extend(servers.into_iter().map(|server| (server, host)));
            }
            Step::Register(host, topic, channel) => {
                let topics = &mut self.nsqds.get_mut(host).unwrap().topics;
                topics.entry(topic).or_default().insert(channel);
            }
            Step::Unregister(host, topic) => {
                self.nsqds.get_mut(host).unwrap().topics.remove(topic);
            }
        }
        for server in 0..SERVER_COUNT {
            let channels = self.lookup(server, TOPICS[0]).channels.into_iter();
            self.remembered
                .extend(channels.map(|channel| (server, channel)));
        }
        self.seen_stops
            .retain(|(server, _)| !self.down.contains(server));
        // A wiped member may receive a snapshot, which drops the pending names that have no nsqd.
        self.remembered
            .retain(|(server, _)| !self.down.contains(server) && !self.wiped.contains(server));
    }

    fn running_servers(&self) -> impl Iterator<Item = usize> {
        (0..SERVER_COUNT).filter(|server| !self.down.contains(server))
    }

    fn connected_nsqds(&self, server: usize) -> impl Iterator<Item = (Host, &Nsqd)> {
        let nsqds = self.nsqds.iter().map(|(host, nsqd)| (*host, nsqd));
        nsqds.filter(move |(_, nsqd)| nsqd.servers.contains(&server))
    }

    /// What an nsqlookupd lists, apart from the channels that a member may forget.
    fn lookup(&self, server: usize, topic: &str) -> Lookup {
        let mut lookup = Lookup::default();
        let remembered = self
            .remembered
            .iter()
            .filter(|(at, _)| *at == server && topic == TOPICS[0]);
        lookup
            .channels
            .extend(remembered.map(|(_, channel)| channel.clone()));
        for (host, nsqd) in self.connected_nsqds(server) {
            if let Some(channels) = nsqd.topics.get(topic) {
                lookup.hosts.push(host.into());
                lookup
                    .channels
                    .extend(channels.iter().map(|it| it.to_string()));
            }
        }
        lookup
    }
}

/// The response to a lookup.
#[derive(Debug, Default)]
struct Lookup {
    hosts: Vec<String>,
    channels: BTreeSet<String>,
    lacks_quorum: bool,
}

impl Lookup {
    /// Requests the nsqds as a consumer does, and the channels as an nsqd does. A request that fails lists nothing.
    fn fetch(port: u16, topic: &str) -> Lookup {
        let get = |path: &str| {
            let target = format!("/{path}?topic={}", topic.replace('#', "%23"));
            http::request(port, "GET", &target).filter(|response| response.status == 200)
        };
        let channels = get("channels")
            .map(|response| serde_json::from_value(response.json()["channels"].clone()).unwrap());
        Lookup {
            channels: channels.unwrap_or_default(),
            ..get("lookup").map_or_else(Lookup::default, |response| Lookup::parse(&response))
        }
    }

    fn parse(response: &Response) -> Lookup {
        let json = response.json();
        let producers = json["producers"].as_array().unwrap().iter();
        let staleness = response.header("X-Raftlookupd-Staleness-Ms");
        Lookup {
            hosts: producers
                .map(|producer| producer["broadcast_address"].as_str().unwrap().into())
                .collect(),
            channels: BTreeSet::new(),
            lacks_quorum: staleness
                .is_some_and(|ms| ms.parse::<u64>().unwrap() >= NO_QUORUM_STALENESS_MS),
        }
    }
}

/// The connections of all nsqds to one kind of server.
#[derive(Default)]
struct Sessions(BTreeMap<(Host, usize), FakeNsqd>);

impl Sessions {
    fn apply(&mut self, step: &Step) {
        let (sender, line) = match *step {
            Step::Kill(killed) | Step::Wipe(killed) => {
                return self.0.retain(|(_, server), _| *server != killed);
            }
            Step::StopNsqd(stopped) => return self.0.retain(|(host, _), _| *host != stopped),
            Step::Register(host, topic, channel) => (host, format!("REGISTER {topic} {channel}")),
            Step::Unregister(host, topic) => (host, format!("UNREGISTER {topic}")),
            _ => return,
        };
        // Like nsqd, this ignores the text of the response.
        self.0
            .retain(|(host, _), session| *host != sender || session.command(&line).is_ok());
    }

    /// Sends a PING on every connection to a server. Like nsqd, registers everything on a new connection first.
    fn ping(&mut self, model: &Model, server: usize, port: u16) {
        for (host, nsqd) in model.connected_nsqds(server) {
            let open = self.0.remove(&(host, server));
            let session = open.or_else(|| connect(port, host, nsqd).ok());
            if let Some(mut session) = session
                && session.command("PING").is_ok()
            {
                self.0.insert((host, server), session);
            }
        }
    }
}

fn connect(port: u16, host: Host, nsqd: &Nsqd) -> std::io::Result<FakeNsqd> {
    // Members visit this port, where a developer's own nsqd must not be listening.
    let mut session = FakeNsqd::try_announce(port, host, 4150, free_port())?;
    for (topic, channels) in &nsqd.topics {
        for channel in std::iter::once(&"").chain(channels) {
            session.register(topic, channel)?;
        }
    }
    Ok(session)
}

/// Three real nsqlookupds.
struct Nsqlookupds {
    program: PathBuf,
    processes: BTreeMap<usize, NsqProcess>,
    sessions: Sessions,
}

impl Nsqlookupds {
    fn apply(&mut self, step: &Step, model: &Model) {
        self.sessions.apply(step);
        self.processes.retain(|id, _| !model.down.contains(id));
        for server in model.running_servers() {
            let start = || NsqProcess::start(&self.program, []);
            let process = self.processes.entry(server).or_insert_with(start);
            self.sessions.ping(model, server, process.tcp_port);
        }
    }

    /// Returns what a server lists, as soon as it has noticed the closed connections.
    fn lookup(&self, model: &Model, server: usize, topic: &str) -> Lookup {
        let (expected, mut lookup) = (model.lookup(server, topic), Lookup::default());
        wait_until("nsqlookupd lists the same nsqds as the model", || {
            lookup = Lookup::fetch(self.processes[&server].http_port, topic);
            lookup.hosts.sort();
            lookup.hosts == expected.hosts
        });
        lookup.channels.retain(|it| expected.channels.contains(it));
        lookup
    }
}

fn inject_fault(members: &mut FaultyCluster, step: &Step) {
    match *step {
        Step::Kill(member) => members.kill(member),
        Step::Wipe(member) => {
            members.kill(member);
            members.cluster.members[member].wipe();
        }
        Step::Start(member) => members.start_member(member),
        Step::Isolate(member) => members.isolate(member),
        Step::Commit(member) => members.cluster.members[member].wait_until_committed(),
        Step::LoseQuorum(member) => {
            inject_fault(members, &Step::Isolate(member));
            let port = members.cluster.members[member].http_port;
            wait_until("no quorum", || Lookup::fetch(port, TOPICS[0]).lacks_quorum);
        }
        Step::Heal => members.links.heal(),
        Step::StartNsqd(..) | Step::StopNsqd(_) | Step::Register(..) | Step::Unregister(..) => {}
    }
}

/// Returns the rules that a member's response breaks.
fn find_violations(
    ours: &Lookup,
    theirs: &Lookup,
    model: &Model,
    server: usize,
) -> Vec<&'static str> {
    let is_live = |host: &String| theirs.hosts.contains(host);
    let is_retired = |host: &String| {
        !is_live(host)
            && model
                .connected_nsqds(server)
                .any(|(other, _)| other == host)
    };
    let belongs_last = |host: &&String| {
        !is_live(host) && (ours.lacks_quorum || !model.nsqds.contains_key(host.as_str()))
    };
    let mut last = ours.hosts.iter().skip_while(|host| !belongs_last(host));
    let rules = [
        (
            !theirs.hosts.iter().all(|host| ours.hosts.contains(host)),
            "an nsqd is missing",
        ),
        (
            !theirs.channels.is_subset(&ours.channels),
            "a channel is missing",
        ),
        (
            ours.hosts.iter().any(is_retired),
            "an nsqd is listed for a topic that it does not have",
        ),
        (
            ours.hosts
                .iter()
                .any(|host| model.seen_stops.contains(&(server, host))),
            "an nsqd is listed although this member saw it stop",
        ),
        (
            last.any(is_live),
            "a connected nsqd comes after another one",
        ),
    ];
    let broken = rules.into_iter().filter(|(is_broken, _)| *is_broken);
    broken.map(|(_, violation)| violation).collect()
}

/// Plays a history, and checks the rules after each step.
fn play(mode_flags: &[&str], mut next_step: impl FnMut(&Model) -> Option<Step>) {
    let mut members =
        FaultyCluster::start(&[&[DEFAULT_ELECTION_TIMEOUT_FLAG], mode_flags].concat());
    let (mut model, mut sessions) = (Model::default(), Sessions::default());
    let mut reference = find_program("nsqlookupd").map(|program| Nsqlookupds {
        program,
        processes: BTreeMap::new(),
        sessions: Sessions::default(),
    });
    while let Some(step) = next_step(&model) {
        println!("{step:?}");
        model.apply(&step);
        inject_fault(&mut members, &step);
        sessions.apply(&step);
        if let Some(reference) = &mut reference {
            reference.apply(&step, &model);
        }
        for (server, topic) in model
            .running_servers()
            .flat_map(|id| TOPICS.map(|it| (id, it)))
        {
            let theirs = reference.as_ref().map_or_else(
                || model.lookup(server, topic),
                |reference| reference.lookup(&model, server, topic),
            );
            let member = &members.cluster.members[server];
            let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
            loop {
                sessions.ping(&model, server, member.tcp_port);
                let ours = Lookup::fetch(member.http_port, topic);
                let violations = find_violations(&ours, &theirs, &model, server);
                if violations.is_empty() {
                    break;
                }
                assert!(
                    Instant::now() < deadline,
                    "server {server}, {topic}: {violations:?}: {ours:?}, but nsqlookupd has {theirs:?}"
                );
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

fn consumers_are_never_worse_off_than_with_nsqlookupd(mode_flags: &[&str]) {
    let seeds = std::env::var("COMPARISON_SEEDS").map_or(1, |count| count.parse().unwrap());
    for seed in 1..=seeds {
        println!("seed {seed}");
        let (mut rng, mut steps) = (StdRng::seed_from_u64(seed), 0..STEP_COUNT);
        play(mode_flags, |model| {
            steps.next().map(|_| model.random_step(&mut rng))
        });
    }
}

fn play_steps<const N: usize>(mode_flags: &[&str], steps: [Step; N]) {
    let mut steps = steps.into_iter();
    play(mode_flags, |_| steps.next());
}

fn a_member_without_a_quorum_follows_the_rules(mode_flags: &[&str]) {
    play_steps(
        mode_flags,
        [
            Step::StartNsqd("h1", vec![0], "orders"),
            Step::StartNsqd("h2", vec![0], "orders"),
            Step::Commit(0),
            Step::LoseQuorum(0),
            Step::StopNsqd("h1"),
            Step::Register("h2", "orders", "audit"),
            Step::Unregister("h2", "orders"),
            Step::StartNsqd("h3", vec![0], "orders"),
            Step::Register("h3", "orders", "billing"),
            Step::StopNsqd("h3"),
            Step::StartNsqd("h1", vec![0], "live#ephemeral"),
            Step::Heal,
        ],
    );
}

fn members_follow_the_rules_while_another_one_is_away(mode_flags: &[&str]) {
    play_steps(
        mode_flags,
        [
            Step::StartNsqd("h1", vec![0, 2], "orders"),
            Step::Kill(2),
            Step::StopNsqd("h1"),
            Step::StartNsqd("h2", vec![0], "orders"),
            Step::StartNsqd("h1", vec![1], "live#ephemeral"),
        ],
    );
}

fn an_nsqd_that_stopped_during_an_outage_stays_unlisted(mode_flags: &[&str]) {
    play_steps(
        mode_flags,
        [
            Step::StartNsqd("h1", vec![0, 1, 2], "orders"),
            Step::Commit(0),
            Step::Kill(1),
            Step::Kill(2),
            Step::LoseQuorum(0),
            Step::StopNsqd("h1"),
            Step::Start(1),
            Step::Heal,
            Step::StartNsqd("h2", vec![1], "orders"),
            Step::Start(2),
        ],
    );
}

fn a_member_without_a_registry_follows_the_rules(mode_flags: &[&str]) {
    play_steps(
        mode_flags,
        [
            Step::Kill(2),
            Step::Wipe(1),
            Step::Start(1),
            Step::StartNsqd("h1", vec![0, 1], "orders"),
            Step::Register("h1", "orders", "audit"),
        ],
    );
}

test_in_both_modes!(
    consumers_are_never_worse_off_than_with_nsqlookupd,
    a_member_without_a_quorum_follows_the_rules,
    members_follow_the_rules_while_another_one_is_away,
    an_nsqd_that_stopped_during_an_outage_stays_unlisted,
    a_member_without_a_registry_follows_the_rules
);
