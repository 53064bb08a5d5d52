//! Checks in seeded histories that each process of an nsqd is repaired once, and before the cluster lists it.

use std::time::Duration;

use raftlookupd_test_kit::random::Random;

use super::cluster::MEMBERS;
use super::histories::for_each_seed;
use super::nsqd::producer_id;
use super::population::ALL_MEMBERS;
use super::world::World;
use crate::nsqd::owner::ReceiptScope;

/// Starts a cluster that knows two undeclared channels. No consumer hides what the members do.
fn start(seed: u64) -> (World, Random) {
    let (world, mut random) = (
        World::start(seed, "orders/billing orders/shipping"),
        Random::new(seed, 1),
    );
    world.state().has_consumers = false;
    world.state().cluster.commit_delay = Duration::from_millis(random.pick(&[0, 30, 400]));
    (world, random)
}

async fn start_complete_nsqd(world: &World, random: &mut Random) -> usize {
    let nsqd = world.add_ordinary_nsqd(&ALL_MEMBERS, random);
    world.state().nsqds[nsqd].create_topic("orders", &["billing", "shipping"]);
    world.connect(nsqd);
    world.run_for(random.between(1_000, 30_000)).await;
    nsqd
}

#[test]
fn a_member_that_loads_late_lists_an_unrepaired_nsqd_only_locally() {
    for_each_seed(async |seed| {
        let (world, mut random) = start(seed);
        let (late, load_time) = (random.index(MEMBERS), random.between(5_000, 20_000));
        world
            .restart_member(late, Duration::from_millis(load_time))
            .await;
        let nsqd = world.add_ordinary_nsqd(&[late], &mut random);
        world.state().nsqds[nsqd].create_topic("orders", &[]);
        world.connect_to(nsqd, late);
        world.state().invariant = |state| {
            let (registry, context) = (&state.cluster.log.registry, state.cluster.query_context());
            let is_committed = registry.lists_topic(&producer_id(0), "orders", context);
            // A paused topic keeps its messages from any consumer.
            let topic = &state.nsqds[0].topics["orders"];
            assert!(
                !is_committed || topic.paused || topic.channels.len() == 2,
                "{topic:?}"
            );
        };
        world.run_for(4_000).await;
        for _ in 0..load_time / 100 {
            // A real lookup would wait for the receipt.
            let receipt = world.state().cluster.nodes[late]
                .member
                .owner
                .last_unsettled_receipt(ReceiptScope::Topic("orders"));
            assert!(world.state().is_listed(late, nsqd, "orders") || receipt.is_some());
            world.run_for(100).await;
        }
        assert!((0..MEMBERS).all(|member| world.state().is_listed(member, nsqd, "orders")));
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            ["billing", "shipping"]
        );
        world.end();
    });
}

#[test]
fn a_returning_member_does_not_repair_a_process_that_the_others_have_met() {
    for_each_seed(async |seed| {
        let (world, mut random) = start(seed);
        let nsqd = start_complete_nsqd(&world, &mut random).await;
        let (absent, absence) = (random.index(MEMBERS), random.between(8_000, 60_000));
        world
            .restart_member(absent, Duration::from_millis(absence))
            .await;
        // The nsqd is back before that member is away, so the member's old attachment stays.
        let others = (0..MEMBERS).filter(|member| *member != absent);
        others
            .clone()
            .for_each(|member| world.disconnect(nsqd, member));
        world.run_for(random.between(0, 1_000)).await;
        world.state().nsqds[nsqd].restart();
        others.for_each(|member| world.connect_to(nsqd, member));
        world.run_for(2_000).await;
        for channel in ["billing", "shipping"] {
            world.state().nsqds[nsqd].delete("orders", Some(channel));
        }
        world.run_for(absence).await;
        world.reconnect_to(nsqd, absent);
        world.run_for(10_000).await;
        assert_eq!(world.state().nsqds[nsqd].channels("orders"), [""; 0]);
        world.end();
    });
}

#[test]
fn a_diskless_nsqd_is_repaired_if_all_containers_are_replaced_at_once() {
    for_each_seed(async |seed| {
        let (world, mut random) = start(seed);
        let nsqd = start_complete_nsqd(&world, &mut random).await;
        for member in 0..MEMBERS {
            world
                .restart_member(member, Duration::from_millis(random.between(0, 2_500)))
                .await;
        }
        world.state().nsqds[nsqd].restart();
        world.state().nsqds[nsqd].lose_disk();
        for member in 0..MEMBERS {
            world.run_for(random.pick(&[0, 100, 1_000])).await;
            world.connect_to(nsqd, member);
        }
        world.run_for(10_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            ["billing", "shipping"]
        );
        world.end();
    });
}
