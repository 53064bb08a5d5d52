//! Checks in seeded histories what the members list after a whole site has restarted.
//!
//! Within half a second, they unlist exactly the nsqds that have restarted without a durable channel and say so in time. No
//! channel of such an nsqd misses a message.

use std::time::Duration;

use raftlookupd_test_kit::random::Random;

use super::cluster::MEMBERS;
use super::environment::SimulatedEnvironment;
use super::histories::for_each_seed;
use super::nsqd::Fault;
use super::world::{MAX_VISITS, World};

/// What happens to an nsqd while no member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// An operator deletes a channel there.
    KeepsRunning,
    /// It loses only its ephemeral topics and channels.
    KeepsDisk,
    /// Its topic is missing until the first message.
    LosesDisk,
    /// Consumers that subscribe directly create all channels again, apart from one.
    LosesDiskBesideSidecar,
    /// It has connected again, so that only a repair may deal with it.
    KeepsDiskAndConnects,
    LosesDiskAndHangs,
    LosesDiskAndIsSlow,
}

const FATES: [Fate; 7] = [
    Fate::KeepsRunning,
    Fate::KeepsDisk,
    Fate::LosesDisk,
    Fate::LosesDiskBesideSidecar,
    Fate::KeepsDiskAndConnects,
    Fate::LosesDiskAndHangs,
    Fate::LosesDiskAndIsSlow,
];

impl Fate {
    fn is_unlisted(self) -> bool {
        matches!(self, Fate::LosesDisk | Fate::LosesDiskBesideSidecar)
    }

    fn strike(self, world: &World, nsqd: usize) {
        let nsqd = &mut world.state().nsqds[nsqd];
        if self == Fate::KeepsRunning {
            return nsqd.delete("orders", Some("audit"));
        }
        nsqd.restart();
        nsqd.topics.retain(|name, _| !name.ends_with("#ephemeral"));
        for topic in nsqd.topics.values_mut() {
            topic
                .channels
                .retain(|name, _| !name.ends_with("#ephemeral"));
        }
        match self {
            Fate::KeepsRunning | Fate::KeepsDisk | Fate::KeepsDiskAndConnects => {}
            Fate::LosesDiskBesideSidecar => {
                // Its topic has another channel, and another topic has a channel of its name.
                nsqd.topics
                    .get_mut("refunds")
                    .unwrap()
                    .channels
                    .remove("audit");
            }
            _ => nsqd.topics.clear(),
        }
        nsqd.fault = match self {
            Fate::LosesDiskAndHangs => Fault::Hangs,
            Fate::LosesDiskAndIsSlow => Fault::IsSlow,
            _ => Fault::None,
        };
    }
}

/// Starts an nsqd that has other topics before and after `orders`. Returns its members.
fn start_nsqd(world: &World, random: &mut Random) -> Vec<usize> {
    let nsqd = world.add_nsqd(Fault::None);
    // More than one step of the search may be needed to reach a durable channel.
    let tails =
        Vec::from_iter((0..random.pick(&[0, 1, 1, 130])).map(|it| format!("tail{it}#ephemeral")));
    let mut state = world.state();
    state.nsqds[nsqd].create_topic("alerts", &Vec::from_iter(tails.iter().map(String::as_str)));
    for topic in ["audit", "jobs#ephemeral", "prices"]
        .into_iter()
        .filter(|_| random.percent_chance(60))
    {
        state.nsqds[nsqd].create_topic(topic, &["archive"]);
    }
    for topic in ["orders", "refunds"] {
        state.nsqds[nsqd].create_topic(topic, &["billing", "audit"]);
    }
    drop(state);
    let members = Vec::from_iter(random.index(MEMBERS)..MEMBERS);
    members
        .iter()
        .for_each(|member| world.connect_to(nsqd, *member));
    members
}

#[test]
fn only_the_nsqds_that_have_lost_a_durable_channel_are_unlisted_and_in_time() {
    for_each_seed(async |seed| {
        let (world, mut random) = (
            World::start(seed, "orders/billing orders/audit"),
            Random::new(seed, 1),
        );
        let members = FATES.map(|_| start_nsqd(&world, &mut random));
        world.run_for(random.between(1_000, 5_000)).await;
        world.state().has_consumers = false;
        for member in 0..MEMBERS {
            world.restart_member(member, Duration::from_secs(2)).await;
        }
        FATES
            .iter()
            .enumerate()
            .for_each(|(nsqd, fate)| fate.strike(&world, nsqd));
        world.run_for(2_000).await;
        let connected = FATES
            .iter()
            .position(|fate| *fate == Fate::KeepsDiskAndConnects)
            .unwrap();
        members[connected]
            .iter()
            .for_each(|member| world.connect_to(connected, *member));
        world.run_for(1_000).await;
        world.state().nsqds[connected].requests.clear();
        let checks = [0, 1, 2].map(|member| {
            let (visits, world) = (world.visits(member), world.clone());
            let registry = SimulatedEnvironment { world, member };
            tokio::spawn(async move { visits.unlist_restarted_nsqds(&registry, MAX_VISITS).await })
        });
        world.run_for(501).await;
        assert!(
            checks.iter().all(|check| check.is_finished()),
            "the first lookups wait"
        );
        assert_eq!(world.state().nsqds[connected].requests, [""; 0]);
        // The members that lack an nsqd learn of it from the commit.
        world.run_for(1_000).await;
        for (nsqd, fate) in FATES.iter().enumerate() {
            for member in 0..MEMBERS {
                let is_listed = world.state().is_listed(member, nsqd, "orders");
                assert_ne!(is_listed, fate.is_unlisted(), "{fate:?} at member {member}");
            }
            if *fate == Fate::LosesDisk {
                world.state().nsqds[nsqd].create_topic("orders", &[]);
            }
        }
        world.state().has_consumers = true;
        world.run_for(2_000).await;
        for (nsqd, fate) in FATES
            .iter()
            .enumerate()
            .filter(|(_, fate)| fate.is_unlisted())
        {
            members[nsqd]
                .iter()
                .for_each(|member| world.connect_to(nsqd, *member));
            world.run_for(2_000).await;
            let topic = &world.state().nsqds[nsqd].topics["orders"];
            assert!(
                topic.channels.len() == 2 && !topic.has_missed_messages("audit"),
                "{fate:?}: {topic:?}"
            );
        }
        world.end();
    });
}
