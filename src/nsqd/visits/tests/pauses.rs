//! Checks in seeded histories that no pause outlasts the member that has made it, and that an operator's pause stays.
//!
//! The simulated nsqds check each unpause against the operator's pauses, here and in all other histories.

use std::time::Duration;

use raftlookupd_test_kit::random::Random;

use super::cluster::MEMBERS;
use super::histories::for_each_seed;
use super::nsqd::Fault;
use super::population::ALL_MEMBERS;
use super::world::World;

const TOPICS: [&str; 4] = ["invoices", "logs", "mails", "orders"];

/// The time within which the survivors finish a repair: their own visit, the second look, and its requests.
const TAKEOVER_TIMEOUT_MS: u64 = 15_000;

/// Starts a cluster that knows two channels of each topic, and an nsqd whose topics have none.
fn start(seed: u64) -> (World, usize, Random) {
    let names = TOPICS.map(|topic| format!("{topic}/billing {topic}/shipping"));
    let world = World::start(seed, &names.join(" "));
    let mut random = Random::new(seed, 1);
    let nsqd = world.add_ordinary_nsqd(&ALL_MEMBERS, &mut random);
    for topic in TOPICS {
        world.state().nsqds[nsqd].create_topic(topic, &[]);
    }
    (world, nsqd, random)
}

#[test]
fn the_survivors_finish_a_repair_and_the_returning_member_ends_no_later_pause() {
    for_each_seed(async |seed| {
        let (world, nsqd, mut random) = start(seed);
        world.run_for(random.between(0, 4_000)).await;
        world.connect(nsqd);
        world.run_for(random.between(250, 700)).await;
        let (victim, downtime) = (random.index(MEMBERS), random.between(0, 40_000));
        world
            .restart_member(victim, Duration::from_millis(downtime))
            .await;
        world.run_for(TAKEOVER_TIMEOUT_MS).await;
        for name in TOPICS {
            let topic = &world.state().nsqds[nsqd].topics[name];
            let has_all = |channel| !topic.has_missed_messages(channel);
            // The victim's pause can arrive just after another member's whole repair. It then looks like an operator's.
            let is_late_pause = topic.channels.values().any(|channel| channel.depth > 0);
            assert!(
                (!topic.paused || is_late_pause)
                    && ["billing", "shipping"].into_iter().all(has_all),
                "{name}: {topic:?}"
            );
        }
        for topic in TOPICS {
            world.state().nsqds[nsqd].pause_by_operator(topic);
        }
        world.run_for(downtime).await;
        world.end_recreations();
        world.reconnect_to(nsqd, victim);
        world.run_for(TAKEOVER_TIMEOUT_MS).await;
        assert!(world.state().disks[victim].notes.is_empty());
        world.end();
    });
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_needed_no_repair_stays_paused_although_its_session_is_new() {
    let world = World::start(0, "orders/billing orders/shipping");
    let nsqd = world.add_nsqd(Fault::None);
    world.connect(nsqd);
    world.run_for(1_000).await;
    world.state().nsqds[nsqd].create_topic("orders", &["billing", "shipping"]);
    world.state().nsqds[nsqd].pause_by_operator("orders");
    world.run_for(100).await;
    world.restart_member(0, Duration::from_secs(60)).await;
    world.run_for(TAKEOVER_TIMEOUT_MS).await;
    let nsqd = &world.state().nsqds[nsqd];
    assert!(nsqd.topics["orders"].paused && nsqd.requests.is_empty());
}

#[test]
fn an_operators_pause_stays_unless_a_member_fails_during_its_topics_repair() {
    for_each_seed(async |seed| {
        let (world, nsqd, mut random) = start(seed);
        let (victim, downtime) = (random.index(MEMBERS), Duration::from_secs(100));
        // No message flows in the first topic. The second is paused only after its repair.
        world.state().nsqds[nsqd].pause_by_operator(TOPICS[0]);
        // The member fails well before the repair, well after it, or right after it.
        let fails_after = random.pick(&[None, Some(9_000), Some(0)]);
        if fails_after.is_none() {
            world.restart_member(victim, downtime).await;
            world.run_for(random.between(3_000, 9_000)).await;
        }
        let running = (0..MEMBERS).filter(|member| fails_after.is_some() || *member != victim);
        running.for_each(|member| world.connect_to(nsqd, member));
        // Any later request counts as a needless second look.
        world.end_recreations();
        world.run_for(2_000).await;
        world.state().nsqds[nsqd].pause_by_operator(TOPICS[1]);
        if let Some(millis) = fails_after {
            world.run_for(millis).await;
            world.restart_member(victim, downtime).await;
        }
        world.state().nsqds[nsqd].requests.clear();
        world.run_for(TAKEOVER_TIMEOUT_MS).await;
        let requests = std::mem::take(&mut world.state().nsqds[nsqd].requests);
        assert!(
            fails_after == Some(0) || requests.is_empty(),
            "{requests:?}"
        );
        world.end();
    });
}
