//! Checks in seeded histories that a stranded nsqd is adopted in time, and that no other list of lookupds changes.
//!
//! The simulated nsqds check each change of their lists: a member removes only an address that it has just added, and adds
//! none while one of the nsqd's members is present.

use std::time::Duration;

use raftlookupd_raft::storage::registry::db::Stranded;
use raftlookupd_test_kit::random::Random;
use tokio::time::Instant;

use super::cluster::{MEMBERS, member_ip, v1_address};
use super::histories::for_each_seed;
use super::nsqd::{Fault, producer_id};
use super::world::World;

/// The time within which an nsqd must have a member, from its start or from the loss of its last one.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(100);

const FOREVER: Duration = Duration::from_secs(10_000);

/// Starts an nsqd with this one lookupd, which leads to this member.
fn start_nsqd(world: &World, lookupd: &str, member: usize) -> usize {
    let nsqd = world.add_nsqd(Fault::None);
    world.state().nsqds[nsqd].create_topic("orders", &["billing"]);
    world.state().nsqds[nsqd].lookupds = vec![lookupd.into()];
    world.connect_to(nsqd, member);
    nsqd
}

/// Starts a cluster with an nsqd that knows only the first member, and kills that member.
async fn strand_nsqd() -> (World, usize) {
    let world = World::start(0, "");
    let nsqd = start_nsqd(&world, &v1_address(0), 0);
    world.run_for(5_000).await;
    world.restart_member(0, Duration::from_secs(400)).await;
    (world, nsqd)
}

/// Restarts an nsqd with the lookupds of its configuration.
fn restart_nsqd(world: &World, nsqd: usize, lookupds: &[String]) {
    (0..MEMBERS).for_each(|member| world.disconnect(nsqd, member));
    let mut state = world.state();
    state.nsqds[nsqd].restart();
    state.nsqds[nsqd].lookupds = lookupds.to_vec();
    state.nsqds[nsqd].added_lookupds.clear();
    drop(state);
    world.dial_lookupds(nsqd);
}

fn has_member(world: &World, nsqd: usize) -> bool {
    let registry = &world.state().cluster.log.registry;
    !registry.members_of(&producer_id(nsqd)).is_empty()
}

fn count_requests(world: &World, nsqd: usize, request: &str) -> usize {
    let requests = &world.state().nsqds[nsqd].requests;
    requests.iter().filter(|it| it.contains(request)).count()
}

/// How many nsqds each surviving member reports as adopted, and as hidden although the registry lacks them.
fn reports(world: &World) -> [(usize, usize); 2] {
    [1, 2].map(|member| {
        let mut stranded = Stranded::default();
        let adopted = world.repair(member).report_adoptions(&mut stranded);
        (adopted.count, stranded.hidden.count)
    })
}

/// An nsqd whose configuration has one member.
struct Watched {
    index: usize,
    lookupd: String,
    /// The other members that it can connect to.
    possible_adopters: Vec<usize>,
    /// Those of them that have not restarted since it last lacked a member.
    remembered_by: Vec<usize>,
    /// `None` while the design accepts that it has no member.
    had_member_at: Option<Instant>,
}

impl Watched {
    fn start(world: &World, member: usize, random: &mut Random) -> Watched {
        let addresses = |member| [v1_address(member), format!("{}:4160", member_ip(member))];
        let lookupd = addresses(member)[random.index(2)].clone();
        let index = start_nsqd(world, &lookupd, member);
        // It cannot resolve the name of a second member, and a firewall may keep it from the third.
        let mut possible_adopters = vec![(member + 1) % MEMBERS, (member + 2) % MEMBERS];
        let unreachable = &mut world.state().nsqds[index].unreachable;
        unreachable.insert(v1_address(possible_adopters[0]));
        if random.percent_chance(50) {
            unreachable.extend(possible_adopters.pop().into_iter().flat_map(addresses));
        }
        Watched {
            index,
            lookupd,
            remembered_by: possible_adopters.clone(),
            possible_adopters,
            had_member_at: Some(Instant::now()),
        }
    }

    fn restart(&mut self, world: &World) {
        let was_adopted = world.state().nsqds[self.index].lookupds.len() > 1;
        restart_nsqd(world, self.index, std::slice::from_ref(&self.lookupd));
        // Members remember adoptions only in memory.
        let is_forgotten = was_adopted && self.remembered_by.is_empty();
        self.had_member_at = self
            .had_member_at
            .filter(|_| !is_forgotten)
            .map(|_| Instant::now());
    }

    fn check(&mut self, world: &World) {
        if has_member(world, self.index) {
            self.had_member_at = Some(Instant::now());
        } else if let Some(at) = self.had_member_at {
            self.remembered_by.clone_from(&self.possible_adopters);
            let requests = &world.state().nsqds[self.index].requests;
            assert!(
                at.elapsed() < ADOPTION_TIMEOUT,
                "nsqd {}: {requests:?}",
                self.index
            );
        }
    }
}

#[test]
fn a_running_nsqd_has_a_member_again_within_100_seconds() {
    for_each_seed(async |seed| {
        let (world, mut random) = (World::start(seed, ""), Random::new(seed, 1));
        world.state().cluster.commit_delay = Duration::from_millis(random.pick(&[0, 30, 400]));
        let mut nsqds = [0, 0, 1, 2].map(|member| Watched::start(&world, member, &mut random));
        let balanced = start_nsqd(&world, "balancer:4160", 0);
        world.run_for(5_000).await;
        for _ in 0..3 {
            let (member, downtime) = (random.index(MEMBERS), random.pick(&[10, 50, 65, 200]));
            let is_killed = random.percent_chance(75);
            println!("member {member} fails for {downtime} s, killed: {is_killed}");
            if is_killed {
                world
                    .restart_member(member, Duration::from_secs(downtime))
                    .await;
                nsqds
                    .iter_mut()
                    .for_each(|nsqd| nsqd.remembered_by.retain(|it| *it != member));
            }
            for second in 0..downtime + 35 {
                world.state().cluster.nodes[member].is_cut_off = !is_killed && second < downtime;
                if random.percent_chance(2) {
                    let nsqd = &mut nsqds[random.index(4)];
                    println!("nsqd {} restarts after {second} s", nsqd.index);
                    nsqd.restart(&world);
                }
                world.run_for(1_000).await;
                nsqds.iter_mut().for_each(|nsqd| nsqd.check(&world));
            }
        }
        assert_eq!(count_requests(&world, balanced, "put lookupds"), 0);
        for nsqd in &world.state().nsqds {
            assert!(nsqd.added_lookupds.is_empty(), "{:?}", nsqd.lookupds);
        }
        world.end();
    });
}

#[test]
fn neither_a_rolling_restart_nor_a_copy_asks_an_nsqd_for_its_list() {
    for_each_seed(async |seed| {
        let (world, mut random) = (World::start(seed, ""), Random::new(seed, 1));
        (0..MEMBERS).for_each(|member| _ = start_nsqd(&world, &v1_address(member), member));
        world.run_for(5_000).await;
        for member in 0..MEMBERS {
            let downtime = random.between(0, 40_000);
            world
                .restart_member(member, Duration::from_millis(downtime))
                .await;
            world.run_for(downtime + random.between(0, 20_000)).await;
        }
        world.run_for(30_000).await;
        // From now on, the other two stand for copies, which have never met this member.
        let original = random.index(MEMBERS);
        world.state().cluster.nodes[original].is_stranger = true;
        world.restart_member(original, FOREVER).await;
        world.run_for(100_000).await;
        for nsqd in 0..MEMBERS {
            assert_eq!(count_requests(&world, nsqd, "lookupds"), 0);
        }
        world.end();
    });
}

#[tokio::test(start_paused = true)]
async fn every_member_names_an_adopted_nsqd_until_its_own_member_is_back() {
    let (world, nsqd) = strand_nsqd().await;
    world.run_for(45_000).await;
    assert_eq!(
        (has_member(&world, nsqd), reports(&world)),
        (false, [(0, 0); 2])
    );
    world.run_for(10_000).await;
    assert_eq!(
        (has_member(&world, nsqd), reports(&world)),
        (true, [(1, 0); 2])
    );
    restart_nsqd(&world, nsqd, &[v1_address(0)]);
    world.run_for(5_000).await;
    assert_eq!(reports(&world), [(0, 1); 2]);
    world.run_for(45_000).await;
    assert_eq!(
        (has_member(&world, nsqd), reports(&world)),
        (true, [(1, 0); 2])
    );
    assert_eq!(count_requests(&world, nsqd, "put lookupds"), 2);
    world.run_for(310_000).await;
    assert_eq!(reports(&world), [(0, 0); 2]);
    assert_eq!(world.repair(1).adopted_from()[&producer_id(nsqd)], [1]);
    restart_nsqd(&world, nsqd, &[v1_address(0)]);
    world.run_for(32_000).await;
    assert!(world.repair(1).adopted_from().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_was_given_all_members_is_no_longer_named() {
    let (world, nsqd) = strand_nsqd().await;
    world.run_for(55_000).await;
    restart_nsqd(&world, nsqd, &[0, 1, 2].map(v1_address));
    world.run_for(2_000).await;
    assert_eq!(reports(&world), [(0, 0); 2]);
}

#[tokio::test(start_paused = true)]
async fn an_adopted_nsqd_that_was_only_updated_is_still_named() {
    let (world, nsqd) = strand_nsqd().await;
    world.run_for(70_000).await;
    world.state().nsqds[nsqd].lookupds = [0, 1, 2].map(v1_address).into();
    world.dial_lookupds(nsqd);
    world.run_for(2_000).await;
    assert_eq!(reports(&world), [(1, 0); 2]);
}

#[tokio::test(start_paused = true)]
async fn an_adopted_nsqd_that_stops_for_good_raises_no_alert_but_may_return() {
    let (world, nsqd) = strand_nsqd().await;
    world.run_for(55_000).await;
    restart_nsqd(&world, nsqd, &[v1_address(0)]);
    world.state().nsqds[nsqd].fault = Fault::Hangs;
    world.run_for(110_000).await;
    assert_eq!(reports(&world), [(0, 0); 2]);
    world.state().nsqds[nsqd].fault = Fault::None;
    world.run_for(55_000).await;
    assert_eq!(reports(&world), [(1, 0); 2]);
}

#[tokio::test(start_paused = true)]
async fn a_late_reconnection_through_a_load_balancer_is_no_adoption() {
    for (is_announced, millis) in [(true, 46_000), (false, 70_000)] {
        let world = World::start(0, "");
        world.state().cluster.balancer = is_announced.then_some("balancer:4160");
        let nsqd = start_nsqd(&world, "balancer:4160", 0);
        world.run_for(5_000).await;
        world.restart_member(0, FOREVER).await;
        world.run_for(millis).await;
        world.connect_to(nsqd, 1);
        world.run_for(2_000).await;
        assert_eq!(reports(&world), [(0, 0); 2]);
        assert_eq!(count_requests(&world, nsqd, "put lookupds"), 0);
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn the_nsqd_of_a_removed_member_is_not_adopted_again() {
    let (world, nsqd) = strand_nsqd().await;
    world.run_for(55_000).await;
    world.state().cluster.nodes[0].is_removed = true;
    restart_nsqd(&world, nsqd, &[v1_address(0)]);
    world.run_for(100_000).await;
    assert_eq!(count_requests(&world, nsqd, "put lookupds"), 1);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_quorum_leaves_the_member_time_to_return() {
    let (world, nsqd) = strand_nsqd().await;
    world.run_for(10_000).await;
    for is_cut_off in [true, false] {
        (1..MEMBERS).for_each(|member| world.state().cluster.nodes[member].is_cut_off = is_cut_off);
        world
            .run_for(if is_cut_off { 100_000 } else { 8_000 })
            .await;
        assert_eq!(count_requests(&world, nsqd, "lookupds"), 0);
    }
    world.run_for(5_000).await;
    assert!(has_member(&world, nsqd));
}

#[tokio::test(start_paused = true)]
async fn addresses_that_an_nsqd_cannot_reach_are_tried_ever_more_rarely_and_never_left_behind() {
    let (world, nsqd) = strand_nsqd().await;
    let addresses = |member| [v1_address(member), format!("{}:4160", member_ip(member))];
    world.state().nsqds[nsqd].unreachable = [1, 2].into_iter().flat_map(addresses).collect();
    // Each of two members adds and withdraws two addresses in each round.
    for (millis, rounds) in [(130_000, 1), (180_000, 2)] {
        world.run_for(millis).await;
        assert_eq!(count_requests(&world, nsqd, "put lookupds"), 8 * rounds);
    }
    while world.state().nsqds[nsqd].lookupds.len() == 1 {
        assert!(world.state().cluster.now().monotonic.as_secs() < 400);
        world.run_for(500).await;
    }
    for member in 1..MEMBERS {
        world.repair(member).stop().await;
    }
    assert_eq!(world.state().nsqds[nsqd].lookupds, [v1_address(0)]);
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_has_failed_for_long_is_adopted_soon_after_it_recovers() {
    let (world, nsqd) = strand_nsqd().await;
    world.state().nsqds[nsqd].fault = Fault::Hangs;
    world.run_for(300_000).await;
    world.state().nsqds[nsqd].fault = Fault::None;
    world.run_for(55_000).await;
    assert!(has_member(&world, nsqd));
}
