//! Checks what must be true after a seeded history of starts, crashes, partitions, faulty nsqds and operators' changes.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_test_kit::random::Random;

use super::world::{FIRST_CHANNEL, Fault, MEMBERS, World};

const SEEDS: u64 = 60;
const ACTIONS: usize = 25;
const TOPICS: [&str; 3] = ["orders", "mails", "logs"];

/// The channels that the registry has throughout. Each of them must get every message.
const LASTING_CHANNELS: [&str; 3] = [FIRST_CHANNEL, "audit", "shipping"];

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
    faulty: BTreeSet<usize>,
    paused_by_operator: BTreeSet<(usize, &'static str)>,
    /// The topics that had their channels from the start.
    complete: BTreeSet<(usize, &'static str)>,
}

#[test]
fn no_channel_misses_a_message_and_no_topic_stays_paused() {
    let only_seed = std::env::var("SIM_SEED")
        .ok()
        .map(|seed| seed.parse().unwrap());
    for seed in only_seed.map_or(0..SEEDS, |seed| seed..seed + 1) {
        println!("SIM_SEED={seed}");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(run_history(seed));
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
        paused_by_operator: BTreeSet::new(),
        complete: BTreeSet::new(),
    };
    for _ in 0..ACTIONS {
        history.act();
        // Short intervals hit repairs halfway.
        let max_millis = history.random.pick(&[100, 500, 3_000]);
        history
            .world
            .run_for(history.random.between(0, max_millis))
            .await;
    }
    history.recover(false);
    history.world.run_for(20_000).await;
    history.check_all_are_listed();
    history.recover(true);
    history.world.run_for(50_000).await;
    history.check_channels();
    history.check_members_are_idle().await;
}

impl History {
    fn act(&mut self) {
        let world = self.world.clone();
        let member = self.random.index(MEMBERS);
        let topic = self.random.pick(&TOPICS);
        let count = world.state().nsqds.len();
        match self.random.index(10) {
            _ if count == 0 => self.start_nsqd(),
            0..=2 => self.start_nsqd(),
            3 => self.create_topic_normally(count, topic),
            4 if self.has_crashes => {
                world.kill_member(member);
                world.start_member(member, Duration::from_millis(self.random.between(0, 2_500)));
            }
            4 | 5 => world.disconnect(self.random.index(count), member),
            6 => (0..count).for_each(|nsqd| world.connect(nsqd)),
            7 => {
                let mut state = world.state();
                let copy = state.registry.clone();
                let old_registry = &mut state.members[member].old_registry;
                *old_registry = old_registry.is_none().then_some(copy);
            }
            8 => world.state().delete_from_registry(topic, "retired"),
            _ => drop(
                world
                    .state()
                    .registry
                    .entry(topic.into())
                    .or_default()
                    .insert("late".into(), true),
            ),
        }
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
        let nsqd = self.world.add_nsqd(fault);
        self.faulty.extend((fault != Fault::None).then_some(nsqd));
        for topic in &TOPICS[self.random.index(TOPICS.len())..] {
            let is_paused = self.random.percent_chance(10);
            let mut state = self.world.state();
            state.nsqds[nsqd].create_topic(topic, &[]);
            state.nsqds[nsqd].topics.get_mut(*topic).unwrap().is_paused = is_paused;
            self.paused_by_operator
                .extend(is_paused.then_some((nsqd, *topic)));
        }
        self.world.connect(nsqd);
    }

    fn create_topic_normally(&mut self, count: usize, topic: &'static str) {
        let nsqd = self.random.index(count);
        let mut state = self.world.state();
        if !state.nsqds[nsqd].topics.contains_key(topic) {
            state.nsqds[nsqd].create_topic(topic, &LASTING_CHANNELS);
            self.complete.insert((nsqd, topic));
        }
    }

    fn recover(&self, includes_nsqds: bool) {
        self.world
            .state()
            .members
            .iter_mut()
            .for_each(|member| member.old_registry = None);
        let count = self.world.state().nsqds.len();
        for nsqd in 0..count {
            if includes_nsqds {
                self.world.state().nsqds[nsqd].fault = Fault::None;
            }
            self.world.connect(nsqd);
        }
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
        for (index, nsqd) in state.nsqds.iter().enumerate() {
            for (name, topic) in &nsqd.topics {
                let key = (index, name.as_str());
                let context = format!(
                    "{name} of nsqd {index}: {topic:?} after {:?}",
                    nsqd.requests
                );
                assert_eq!(
                    topic.is_paused,
                    self.paused_by_operator.contains(&key),
                    "{context}"
                );
                for (channel, is_declared) in &state.registry[name] {
                    assert!(
                        !is_declared || topic.channels.contains_key(channel),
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
                if !self.faulty.contains(&index) {
                    let expected = if topic.is_paused { 0 } else { topic.accepted };
                    assert!(
                        LASTING_CHANNELS
                            .iter()
                            .all(|channel| topic.channels.get(*channel) == Some(&expected)),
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
            let counts = self.world.repair(member).unwrap().counts();
            assert_eq!(
                (
                    counts.withheld,
                    counts.paused_topics,
                    counts.unreachable_nsqds
                ),
                (0, 0, 0)
            );
            assert!(self.world.state().members[member].notes.is_empty());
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
