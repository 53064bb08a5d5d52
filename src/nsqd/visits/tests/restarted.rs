//! Checks in seeded histories what the members list after a whole site has restarted.
//!
//! Within half a second, they unlist exactly the nsqds that have restarted and say so in time. They ask for nothing
//! but the uptime, and no channel of such an nsqd misses a message.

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
    KeepsDisk,
    /// Its topic is missing until the first message.
    LosesDisk,
    LosesDiskAndIsUpgraded,
    /// It has connected again, so that only a repair may deal with it.
    KeepsDiskAndConnects,
    LosesDiskAndHangs,
    LosesDiskAndIsSlow,
}

const FATES: [Fate; 7] = [
    Fate::KeepsRunning,
    Fate::KeepsDisk,
    Fate::LosesDisk,
    Fate::LosesDiskAndIsUpgraded,
    Fate::KeepsDiskAndConnects,
    Fate::LosesDiskAndHangs,
    Fate::LosesDiskAndIsSlow,
];

impl Fate {
    fn is_unlisted(self) -> bool {
        matches!(
            self,
            Fate::KeepsDisk | Fate::LosesDisk | Fate::LosesDiskAndIsUpgraded
        )
    }

    fn strike(self, world: &World, nsqd: usize) {
        let nsqd = &mut world.state().nsqds[nsqd];
        if self == Fate::KeepsRunning {
            return nsqd.delete("orders", Some("audit"));
        }
        nsqd.restart();
        nsqd.version += u32::from(self == Fate::LosesDiskAndIsUpgraded);
        if !matches!(self, Fate::KeepsDisk | Fate::KeepsDiskAndConnects) {
            nsqd.topics.clear();
        }
        nsqd.fault = match self {
            Fate::LosesDiskAndHangs => Fault::Hangs,
            Fate::LosesDiskAndIsSlow => Fault::IsSlow,
            _ => Fault::None,
        };
    }
}

/// Returns the nsqd's members.
fn start_nsqd(world: &World, random: &mut Random) -> Vec<usize> {
    let members = Vec::from_iter(random.index(MEMBERS)..MEMBERS);
    let nsqd = world.add_ordinary_nsqd(&members, random);
    world.state().nsqds[nsqd].create_topic("orders", &["billing", "audit"]);
    members
        .iter()
        .for_each(|member| world.connect_to(nsqd, *member));
    members
}

#[test]
fn only_the_nsqds_that_have_restarted_are_unlisted_and_in_time() {
    for_each_seed(async |seed| {
        let (world, mut random) = (
            World::start(seed, "orders/billing orders/audit"),
            Random::new(seed, 1),
        );
        let members = FATES.map(|_| start_nsqd(&world, &mut random));
        world.run_for(random.between(1_000, 5_000)).await;
        // The check's requests must be the only ones.
        world.end_recreations();
        world.run_for(1_000).await;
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
        for nsqd in &mut world.state().nsqds {
            nsqd.requests.clear();
        }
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
            let requests = world.state().nsqds[nsqd].requests.clone();
            assert!(
                requests.iter().all(|it| it == "info" || it == "uptime"),
                "{requests:?}"
            );
            if fate.is_unlisted() {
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
