//! Checks what must be true after a seeded history of starts, crashes, partitions, faulty nsqds and operators' changes.
//!
//! Three nsqds keep running throughout, with a topic that has only an ephemeral consumer there. Whatever happens to
//! members and links, they get no channel for it. One of them is behind a balancer that restarts. The other two stay
//! listed, keep their tombstone, and get no channel for a second topic either, which has none.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_raft::storage::event::Event;
use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::seeds;

use super::cluster::{MEMBERS, Node};
use super::nsqd::{Fault, producer_id};
use super::population::{ALL_MEMBERS, ORDINARY_TOPICS};
use super::world::{FIRST_CHANNEL, State, World};

pub(super) const DEFAULT_SEED_COUNT: u64 = 20;
const ACTIONS: usize = 25;
const TOPICS: [&str; 3] = ["orders", "mails", "logs"];

/// The channels that the registry has throughout. Each of them must get every message.
const LASTING_CHANNELS: [&str; 3] = [FIRST_CHANNEL, "audit", "shipping"];

const EPHEMERAL_CHANNEL: &str = "tail#ephemeral";

/// The working nsqds come first: one that is connected only to the first member, one that is connected to all, and one
/// behind a balancer.
const LONE_NSQD: usize = 0;
const CONNECTED_NSQD: usize = 1;
const BALANCED_NSQD: usize = 2;
const WORKING_NSQDS: usize = 3;
const WORKING_TOPIC: &str = "prices";

/// An operator has deleted its only channel on the nsqds, so that the messages wait for a successor.
const WAITING_TOPIC: &str = "invoices";

const FAULTS: [Fault; 4] = [
    Fault::Hangs,
    Fault::RefusesCreations,
    Fault::DelaysPauses,
    Fault::HangsHalfway,
];

struct History {
    world: World,
    random: Random,
    /// A pause that arrives late is undone only by a member that keeps running.
    has_crashes: bool,
    /// The nsqds at which channels may miss messages.
    faulty: BTreeSet<usize>,
    /// The topics with an operator's pause whose repair was cut short. No pause note resumes it, so they get only declared channels.
    interrupted: BTreeSet<(usize, String)>,
    /// The topics that had their channels from the start.
    complete: BTreeSet<(usize, &'static str)>,
}

#[test]
fn no_channel_misses_a_message_and_no_topic_stays_paused() {
    for_each_seed(run_history);
}

/// Runs a history with the usual number of seeds.
pub(super) fn for_each_seed(history: impl AsyncFn(u64)) {
    run_seeds(DEFAULT_SEED_COUNT, history);
}

/// Runs a history with each seed, on a simulated clock. The environment can choose other seeds.
pub(super) fn run_seeds(default_count: u64, history: impl AsyncFn(u64)) {
    for seed in seeds::from_environment(default_count) {
        println!("SIM_SEED={seed}");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(history(seed));
    }
}

async fn run_history(seed: u64) {
    let names = TOPICS
        .map(|topic| format!("{topic}/billing! {topic}/audit! {topic}/shipping {topic}/retired"));
    let mut history = History {
        world: World::start(seed, &names.join(" ")),
        random: Random::new(seed, 1),
        has_crashes: seed.is_multiple_of(2),
        faulty: BTreeSet::new(),
        interrupted: BTreeSet::new(),
        complete: BTreeSet::new(),
    };
    start_working_nsqds(&history.world, &mut history.random).await;
    let commit_delay = history.random.pick(&[0, 0, 30, 400, 900]);
    history.world.state().cluster.commit_delay = Duration::from_millis(commit_delay);
    history.start_nsqd();
    for _ in 0..ACTIONS {
        history.act().await;
        // Short intervals hit repairs halfway.
        let max_millis = history.random.pick(&[100, 500, 3_000]);
        history
            .world
            .run_for(history.random.between(0, max_millis))
            .await;
    }
    history.world.end_recreations();
    history.recover(false);
    history.world.run_for(20_000).await;
    history.check_all_are_listed();
    history.recover(true);
    history.world.run_for(50_000).await;
    history.check_channels();
    history.check_members_are_idle().await;
    history.world.end();
}

async fn start_working_nsqds(world: &World, random: &mut Random) {
    for nsqd in 0..WORKING_NSQDS {
        world.add_ordinary_nsqd(members_of(nsqd), random);
        world.state().nsqds[nsqd].create_topic(WORKING_TOPIC, &[EPHEMERAL_CHANNEL]);
        if nsqd != BALANCED_NSQD {
            world.state().nsqds[nsqd].create_topic(WAITING_TOPIC, &[]);
        }
        reconnect(world, nsqd);
    }
    world.run_for(0).await;
    let mut state = world.state();
    let at = state.cluster.now().cluster;
    state.cluster.create(WORKING_TOPIC, "sample");
    state.cluster.create(WAITING_TOPIC, "retired");
    state.cluster.change(Event::Tombstone {
        topic: WORKING_TOPIC.into(),
        node: "nsqd:0".into(),
        at,
    });
    state.invariant = check_working_nsqds;
}

fn check_working_nsqds(state: &State) {
    let registry = &state.cluster.log.registry;
    let context = state.cluster.query_context();
    for nsqd in 0..WORKING_NSQDS {
        let id = producer_id(nsqd);
        assert_eq!(
            state.nsqds[nsqd].channels(WORKING_TOPIC),
            [EPHEMERAL_CHANNEL],
            "nsqd {nsqd} was changed"
        );
        if nsqd == BALANCED_NSQD {
            continue;
        }
        assert!(
            state.nsqds[nsqd].channels(WAITING_TOPIC).is_empty(),
            "nsqd {nsqd} got a channel"
        );
        assert!(
            registry.lists_topic(&id, WAITING_TOPIC, context),
            "nsqd {nsqd} was unlisted"
        );
        // A tombstone ends with the last claim, so it also shows an unlisting between two checks.
        assert!(
            registry.lists_topic(&id, WORKING_TOPIC, context)
                && registry.is_tombstoned(&id, WORKING_TOPIC, context),
            "nsqd {nsqd} was unlisted"
        );
    }
}

fn members_of(nsqd: usize) -> &'static [usize] {
    if nsqd == LONE_NSQD {
        &[0]
    } else {
        &ALL_MEMBERS
    }
}

fn reconnect(world: &World, nsqd: usize) {
    for member in members_of(nsqd) {
        world.reconnect_to(nsqd, *member);
    }
}

impl History {
    async fn act(&mut self) {
        let world = self.world.clone();
        let member = self.random.index(MEMBERS);
        let topic = self.random.pick(&TOPICS);
        let count = world.state().nsqds.len();
        let nsqd = WORKING_NSQDS + self.random.index(count - WORKING_NSQDS);
        match self.random.index(16) {
            0..=2 => self.start_nsqd(),
            3 => self.create_topic_normally(nsqd, topic),
            4 if self.has_crashes => {
                let load_time = Duration::from_millis(self.random.between(0, 2_500));
                world.restart_member(member, load_time).await;
                self.note_interrupted_repairs();
                world.run_for(self.random.between(0, 3_000)).await;
                (0..WORKING_NSQDS).for_each(|nsqd| reconnect(&world, nsqd));
            }
            4 | 5 => world.disconnect(nsqd, member),
            6 => self.reconnect_all(),
            7 => world.state().cluster.nodes[member].is_cut_off ^= true,
            8 => world.state().cluster.delete(topic, "retired"),
            9 => world.state().cluster.set_declared(topic, "late", true),
            10 => self.restart_nsqd(nsqd).await,
            11 if world.state().is_listed(member, nsqd, topic) => {
                world.state().nsqds[nsqd].create_channel(topic, EPHEMERAL_CHANNEL);
            }
            12 => self.break_working_connection(member).await,
            13 => self.restart_balancer().await,
            14 => {
                let duration = Duration::from_millis(self.random.between(0, 6_000));
                let nsqd = &mut world.state().nsqds[nsqd];
                if nsqd.topics.contains_key(topic) && nsqd.channels(topic).contains(&"late") {
                    nsqd.delete_slowly(topic, "late", duration);
                }
            }
            _ => world.state().nsqds[nsqd].delete(topic, Some(EPHEMERAL_CHANNEL)),
        }
    }

    /// Breaks one connection of the working nsqd that has three, unless that could be its last one at a present member.
    async fn break_working_connection(&mut self, member: usize) {
        let (world, nsqd) = (self.world.clone(), CONNECTED_NSQD);
        let commits_ms = 4 * world.state().cluster.commit_delay.as_millis() as u64;
        if !world.state().cluster.nodes.iter().all(Node::has_quorum) {
            return;
        }
        // The leader may already have proposed that the others are away.
        world.run_for(commits_ms).await;
        let id = producer_id(nsqd);
        if world.state().cluster.log.registry.members_of(&id).len() == MEMBERS {
            world.disconnect(nsqd, member);
            world.run_for(self.random.between(0, 500)).await;
            world.reconnect_to(nsqd, member);
            // Until the new session is committed, the close also counts if the others become away.
            world.run_for(commits_ms).await;
        }
    }

    async fn restart_balancer(&mut self) {
        (0..MEMBERS).for_each(|member| self.world.disconnect(BALANCED_NSQD, member));
        self.world.run_for(self.random.between(0, 2_000)).await;
        reconnect(&self.world, BALANCED_NSQD);
    }

    fn note_interrupted_repairs(&mut self) {
        let state = self.world.state();
        for (index, nsqd) in state.nsqds.iter().enumerate() {
            let is_interrupted = |topic: &&String| {
                let channels = nsqd.channels(topic);
                !channels.is_empty() && !LASTING_CHANNELS.iter().all(|name| channels.contains(name))
            };
            let topics = nsqd.paused_by_operator.iter().filter(is_interrupted);
            self.interrupted
                .extend(topics.map(|topic| (index, topic.clone())));
        }
    }

    fn reconnect_all(&self) {
        let count = self.world.state().nsqds.len();
        for nsqd in 0..count {
            reconnect(&self.world, nsqd);
        }
    }

    /// Restarts an nsqd at its address, with or without its disk.
    async fn restart_nsqd(&mut self, nsqd: usize) {
        let world = self.world.clone();
        (0..MEMBERS).for_each(|member| world.disconnect(nsqd, member));
        world.run_for(0).await;
        self.note_interrupted_repairs();
        let mut state = world.state();
        state.nsqds[nsqd].restart();
        if self.random.percent_chance(50) {
            state.nsqds[nsqd].lose_disk();
            self.complete.retain(|(other, _)| *other != nsqd);
            // An old listing sends consumers to the nsqd before any repair.
            self.faulty
                .extend(state.cluster.remembers(&producer_id(nsqd)).then_some(nsqd));
        }
        drop(state);
        world.connect(nsqd);
    }

    /// Starts an nsqd that has accepted messages before it greets the members.
    fn start_nsqd(&mut self) {
        let mut fault = Fault::None;
        if self.random.percent_chance(25) {
            fault = self.random.pick(&FAULTS);
        }
        if self.has_crashes && fault == Fault::DelaysPauses {
            fault = Fault::Hangs;
        }
        let nsqd = self.world.add_ordinary_nsqd(&ALL_MEMBERS, &mut self.random);
        self.world.state().nsqds[nsqd].fault = fault;
        self.faulty.extend((fault != Fault::None).then_some(nsqd));
        for topic in &TOPICS[self.random.index(TOPICS.len())..] {
            let is_paused = self.random.percent_chance(10);
            let mut state = self.world.state();
            state.nsqds[nsqd].create_topic(topic, &[]);
            if is_paused {
                state.nsqds[nsqd].pause_by_operator(topic);
            }
        }
        self.world.connect(nsqd);
    }

    fn create_topic_normally(&mut self, nsqd: usize, topic: &'static str) {
        let mut state = self.world.state();
        if !state.nsqds[nsqd].topics.contains_key(topic) {
            state.nsqds[nsqd].create_topic(topic, &LASTING_CHANNELS);
            self.complete.insert((nsqd, topic));
        }
    }

    fn recover(&self, includes_nsqds: bool) {
        for member in &mut self.world.state().cluster.nodes {
            member.is_cut_off = false;
        }
        if includes_nsqds {
            for nsqd in &mut self.world.state().nsqds {
                nsqd.fault = Fault::None;
            }
        }
        self.reconnect_all();
    }

    /// This includes the nsqds that still fail.
    fn check_all_are_listed(&self) {
        let state = self.world.state();
        for (index, nsqd) in state.nsqds.iter().enumerate() {
            for topic in nsqd.topics.keys() {
                assert!(
                    (0..MEMBERS).all(|member| state.is_listed(member, index, topic)),
                    "{topic} of nsqd {index} is not listed"
                );
            }
        }
    }

    fn check_channels(&self) {
        let state = self.world.state();
        for (index, nsqd) in state.nsqds.iter().enumerate().skip(WORKING_NSQDS) {
            for (name, topic) in &nsqd.topics {
                let key = (index, name.as_str());
                let context = format!(
                    "{name} of nsqd {index}: {topic:?} after {:?}",
                    nsqd.requests
                );
                assert_eq!(
                    topic.paused,
                    nsqd.paused_by_operator.contains(name),
                    "{context}"
                );
                let registry = &state.cluster.log.registry;
                for channel in registry.channels(name).unwrap() {
                    assert!(
                        !registry.is_declared(name, channel)
                            || topic.channels.contains_key(channel),
                        "{channel} is missing in {context}"
                    );
                }
                if self.complete.contains(&key) {
                    let was_paused = nsqd.requests.contains(&format!("pause {name}"));
                    assert!(
                        !was_paused && !topic.channels.contains_key("retired"),
                        "{context}"
                    );
                }
                if !self.faulty.contains(&index)
                    && !ORDINARY_TOPICS.contains(&&**name)
                    && !self.interrupted.contains(&(index, name.clone()))
                {
                    assert!(
                        LASTING_CHANNELS
                            .iter()
                            .all(|channel| topic.channels.contains_key(*channel)
                                && !topic.has_missed_messages(channel)),
                        "{context}"
                    );
                }
            }
        }
    }

    async fn check_members_are_idle(&self) {
        self.world
            .state()
            .nsqds
            .iter_mut()
            .for_each(|nsqd| nsqd.requests.clear());
        self.world.run_for(10_000).await;
        for member in 0..MEMBERS {
            let counts = self.world.visits(member).counts();
            assert_eq!(
                (
                    counts.withheld,
                    counts.paused_topics,
                    counts.unreachable_nsqds
                ),
                (0, 0, 0)
            );
            assert!(self.world.state().disks[member].notes.is_empty());
        }
        for nsqd in &self.world.state().nsqds {
            assert!(
                nsqd.requests.iter().all(|request| request == "info"),
                "{:?}",
                nsqd.requests
            );
        }
    }
}
