//! Checks in seeded histories what is promised about nsqds whose member fails.
//!
//! - An nsqd that ran when its member failed is listed or named, alike at every member, until that member is back.
//! - It has a member again in time, if it runs and a member can adopt it. Neither that nor the withdrawal unlists it.
//! - If it returns with an empty disk after a member has seen it stop, no channel misses a message.
//! - A stopped nsqd with all members is never named.
//! - A member that keeps running leaves no address behind.
//!
//! The simulated nsqds check each change of their lists: a member removes only an address that its process has added to that
//! process of the nsqd, and adds none while one of the nsqd's members is present.

use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{Stranded, StrandedScan};
use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::sample;
use tokio::time::Instant;

use super::cluster::{MEMBERS, member_ip, v1_address};
use super::histories::{DEFAULT_SEED_COUNT, for_each_seed, run_seeds};
use super::nsqd::{Fault, LOCAL_V1_ADDRESS, producer_id};
use super::population::ALL_MEMBERS;
use super::world::{State, World};

/// The time within which an nsqd must have a member, from the last event that concerns it.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(100);

/// A member waits this long after an offer that the nsqd has missed, and twice as long after each further one.
const FIRST_BACKOFF: Duration = Duration::from_secs(90);

/// Between its connection and the end of its repair, an nsqd is neither listed nor named.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// The same if each of the repair's requests is slow.
const SLOW_REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const LONG_OUTAGE: Duration = Duration::from_secs(10_000);

/// The first nsqds each have another member, and nothing ever happens to them.
const QUIET_NSQDS: usize = MEMBERS;

pub(super) fn start_world(seed: u64) -> World {
    World::start(seed, "orders/billing orders/audit")
}

/// Starts an ordinary nsqd with these members, each of which it names in one of the usual ways. Also returns its list.
pub(super) fn start_ordinary_nsqd(
    world: &World,
    members: &[usize],
    random: &mut Random,
) -> (usize, Vec<String>) {
    let index = world.add_ordinary_nsqd(members, random);
    let mut state = world.state();
    let nsqd = &mut state.nsqds[index];
    nsqd.create_topic("orders", &["billing", "audit"]);
    let address = |member: &usize| {
        if nsqd.beside == Some(*member) {
            LOCAL_V1_ADDRESS.into()
        } else {
            addresses_of(*member)[random.index(2)].clone()
        }
    };
    let lookupds = Vec::from_iter(members.iter().map(address));
    drop(state);
    world.start_nsqd(index, &lookupds);
    (index, lookupds)
}

/// A member's name, and its IP address.
pub(super) fn addresses_of(member: usize) -> [String; 2] {
    [v1_address(member), format!("{}:4160", member_ip(member))]
}

pub(super) fn has_member(world: &World, nsqd: usize) -> bool {
    let registry = &world.state().cluster.log.registry;
    !registry.members_of(&producer_id(nsqd)).is_empty()
}

pub(super) fn count_requests(world: &World, nsqd: usize, request: &str) -> usize {
    let requests = &world.state().nsqds[nsqd].requests;
    requests.iter().filter(|it| it.contains(request)).count()
}

/// What `status` reports at each member with a quorum.
pub(super) fn reports(state: &State) -> Vec<(usize, Stranded)> {
    let nodes = state.cluster.nodes.iter().enumerate();
    let current = nodes.filter(|(_, node)| node.has_quorum() && !node.is_removed);
    let scan = |db| StrandedScan::default().step(db, state.cluster.query_context());
    current
        .map(|(index, node)| (index, scan(node.member.db.as_ref().unwrap()).unwrap()))
        .collect()
}

pub(super) fn names(report: &Stranded, nsqd: usize) -> bool {
    let mut named = report.listed.examples.iter().chain(&report.hidden.examples);
    named.any(|id| *id == producer_id(nsqd))
}

/// An nsqd whose configuration has one member.
struct Watched {
    index: usize,
    member: usize,
    lookupds: Vec<String>,
    /// When it was last listed or named; `None` outside the outages in which that is promised.
    known_at: Option<Instant>,
    /// When it last had a member, or something else has restarted the wait for one.
    waits_since: Instant,
    missed_offers: u32,
    /// Whether it has a new IP address, which its member has not seen.
    has_moved: bool,
    /// Whether it has started with an empty disk while no member listed it, and no member has failed since.
    must_miss_nothing: bool,
}

impl Watched {
    fn start(world: &World, member: usize, random: &mut Random) -> Watched {
        let (index, lookupds) = start_ordinary_nsqd(world, &[member], random);
        // It cannot resolve the name of a second member, and a firewall may keep it from the third.
        let unreachable = &mut world.state().nsqds[index].unreachable;
        unreachable.insert(v1_address((member + 1) % MEMBERS));
        if random.percent_chance(50) {
            unreachable.extend(addresses_of((member + 2) % MEMBERS));
        }
        Watched {
            index,
            member,
            lookupds,
            known_at: None,
            waits_since: Instant::now(),
            missed_offers: 0,
            has_moved: false,
            must_miss_nothing: false,
        }
    }

    fn on_failure(&mut self, world: &World, member: usize) {
        (self.waits_since, self.must_miss_nothing) = (Instant::now(), false);
        let state = world.state();
        let nsqd = &state.nsqds[self.index];
        // An address that a restarted adopter has left keeps the nsqd from being stranded, which is an accepted limit.
        let has_leftover = nsqd.lookupds.len() > self.lookupds.len() + nsqd.added_lookupds.len();
        let recorded = state
            .cluster
            .log
            .registry
            .members_of(&producer_id(self.index));
        let is_connected = nsqd.sessions[member].is_some()
            && recorded.contains(&state.cluster.nodes[member].member.id);
        if member == self.member && is_connected && !has_leftover {
            self.known_at = Some(Instant::now());
            (self.missed_offers, self.has_moved) = (0, false);
        }
    }

    /// Only an adopter knows of its offer until the registry has the session. If it is killed in between, the nsqd looks as if
    /// an operator had added that address, which is an accepted limit.
    fn on_kill(&mut self, world: &World, member: usize) {
        let state = world.state();
        let mut adders = state.nsqds[self.index].added_lookupds.values();
        if member != self.member
            && adders.any(|adder| *adder == member)
            && !state
                .cluster
                .log
                .registry
                .was_adopted(&producer_id(self.index))
        {
            self.known_at = None;
        }
    }

    async fn disturb(&mut self, world: &World, random: &mut Random) {
        let index = self.index;
        self.missed_offers += u32::from(!has_member(world, index));
        self.waits_since = Instant::now();
        let action = random.pick(&[
            "restarts",
            "restarts",
            "restarts empty",
            "restarts empty",
            "is upgraded",
            "moves",
            "stops",
            "is reset",
            "connects late",
            "responds slowly",
        ]);
        println!("nsqd {index} {action}");
        match action {
            "is reset" if world.state().nsqds[index].is_stopped => {}
            "is reset" => world.state().nsqds[index].set_lookupds(&self.lookupds),
            "responds slowly" => world.state().nsqds[index].fault = Fault::IsSlow,
            "connects late" => {
                world.state().nsqds[index].list_delay =
                    Duration::from_millis(random.between(4_000, 12_000));
                self.missed_offers += 1;
            }
            "stops" => world.stop_nsqd(index),
            _ => {
                world.stop_nsqd(index);
                world.run_for(random.pick(&[0, 1_000, 1_000, 3_000])).await;
                let mut state = world.state();
                let is_listed = (0..MEMBERS).any(|member| state.is_listed(member, index, "orders"));
                let nsqd = &mut state.nsqds[index];
                (nsqd.list_delay, nsqd.fault) = (Duration::ZERO, Fault::None);
                nsqd.version += u32::from(action == "is upgraded");
                if action == "moves" {
                    nsqd.moves += 1;
                    self.has_moved = true;
                    if nsqd.beside.take().is_some() {
                        self.lookupds = vec![v1_address(self.member)];
                    }
                }
                self.must_miss_nothing = action == "restarts empty" && !is_listed;
                if action == "restarts empty" {
                    nsqd.lose_disk();
                }
                drop(state);
                world.start_nsqd(index, &self.lookupds);
            }
        }
    }

    /// Whether some member can reach the nsqd, and has an address to offer that the nsqd can reach.
    fn is_adoptable(&self, state: &State) -> bool {
        let nsqd = &state.nsqds[self.index];
        let can_adopt = |member: usize| {
            let node = &state.cluster.nodes[member];
            let offered = if node.met.contains(&self.member) {
                2
            } else {
                1
            };
            let mut addresses = addresses_of(member).into_iter().take(offered);
            node.has_quorum() && addresses.any(|it| !nsqd.unreachable.contains(&it))
        };
        !nsqd.is_stopped && !self.has_moved && (0..MEMBERS).any(can_adopt)
    }

    fn check(&mut self, world: &World, reports: &[(usize, Stranded)]) {
        let has_member = has_member(world, self.index);
        let state = world.state();
        let (index, nsqd) = (self.index, &state.nsqds[self.index]);
        let topic = &nsqd.topics["orders"];
        assert!(
            !self.must_miss_nothing || !topic.has_missed_messages("audit"),
            "nsqd {index} has lost messages: {:?}",
            nsqd.requests
        );
        if state.cluster.nodes[self.member].has_quorum() {
            self.known_at = None;
        }
        let Some(known_at) = &mut self.known_at else {
            return;
        };
        let is_known = |(member, report): &(usize, Stranded)| {
            names(report, index) || state.is_listed(*member, index, "orders")
        };
        let is_slow = nsqd.fault == Fault::IsSlow;
        if reports.iter().all(is_known) {
            *known_at = Instant::now();
        }
        assert!(
            known_at.elapsed()
                < if is_slow {
                    SLOW_REPAIR_TIMEOUT
                } else {
                    REPAIR_TIMEOUT
                },
            "nsqd {index} is neither listed nor named: {:?}",
            nsqd.requests
        );
        if has_member || !self.is_adoptable(&state) {
            self.waits_since = Instant::now();
        }
        let timeout = ADOPTION_TIMEOUT * (1 + u32::from(is_slow))
            + FIRST_BACKOFF * ((1 << self.missed_offers) - 1);
        assert!(
            self.waits_since.elapsed() < timeout,
            "nsqd {index} is not adopted: {:?}",
            nsqd.requests
        );
    }
}

struct History {
    world: World,
    random: Random,
    watched: Vec<Watched>,
    /// An nsqd with all members, which stops and starts.
    connected: usize,
    all_members: Vec<String>,
}

impl History {
    async fn fail(&mut self, member: usize, seconds: u64, is_killed: bool) {
        println!("member {member} fails for {seconds} s, killed: {is_killed}");
        for nsqd in &mut self.watched {
            nsqd.on_failure(&self.world, member);
        }
        if is_killed {
            for nsqd in &mut self.watched {
                nsqd.on_kill(&self.world, member);
            }
            self.world
                .restart_member(member, Duration::from_secs(seconds))
                .await;
        } else {
            self.world.state().cluster.nodes[member].is_cut_off = true;
        }
    }

    async fn run_outage(&mut self) {
        let member = self.random.index(MEMBERS);
        let (seconds, is_killed) = (
            self.random.pick(&[10, 50, 65, 200, 200]),
            self.random.percent_chance(75),
        );
        self.fail(member, seconds, is_killed).await;
        for second in 0..seconds + self.random.pick(&[20, 35, 35]) {
            if second == seconds {
                self.world.state().cluster.nodes[member].is_cut_off = false;
            }
            match self.random.index(150) {
                0 => {
                    let other = (member + 1 + self.random.index(2)) % MEMBERS;
                    self.fail(other, 1, true).await;
                }
                1..=3 => self.toggle_connected(),
                4..=11 => {
                    let index = QUIET_NSQDS + self.random.index(self.watched.len() - QUIET_NSQDS);
                    self.watched[index]
                        .disturb(&self.world, &mut self.random)
                        .await;
                }
                _ => {}
            }
            self.run_second().await;
        }
    }

    /// The nsqd stops only if a member can commit that, because otherwise it stays listed.
    fn toggle_connected(&self) {
        let is_stopped = self.world.state().nsqds[self.connected].is_stopped;
        let is_seen = (0..MEMBERS).any(|member| {
            let state = self.world.state();
            state.cluster.nodes[member].has_quorum()
                && state.nsqds[self.connected].sessions[member].is_some()
        });
        if is_stopped {
            self.world.start_nsqd(self.connected, &self.all_members);
        } else if is_seen {
            self.world.stop_nsqd(self.connected);
        }
    }

    async fn run_second(&mut self) {
        self.world.run_for(1_000).await;
        let reports = reports(&self.world.state());
        for nsqd in &mut self.watched {
            nsqd.check(&self.world, &reports);
        }
        let is_stopped = self.world.state().nsqds[self.connected].is_stopped;
        for (member, report) in &reports {
            assert_eq!(*report, reports[0].1, "member {member} names other nsqds");
            assert!(
                !is_stopped || !names(report, self.connected),
                "the nsqd with all members is named"
            );
        }
    }
}

fn check_quiet_nsqds_are_listed(state: &State) {
    for nsqd in 0..QUIET_NSQDS {
        for member in (0..MEMBERS).filter(|it| state.cluster.nodes[*it].has_quorum()) {
            assert!(
                state.is_listed(member, nsqd, "orders"),
                "member {member} has unlisted nsqd {nsqd}"
            );
        }
    }
}

#[test]
fn an_nsqd_is_listed_or_named_throughout_its_members_outage_sampled() {
    // Each history has two long outages, so it takes much longer than those of the other simulations.
    run_seeds(sample::count(8, DEFAULT_SEED_COUNT), async |seed| {
        let (world, mut random) = (start_world(seed), Random::new(seed, 1));
        world.state().cluster.commit_delay = Duration::from_millis(random.pick(&[0, 30, 400]));
        let watched = [0, 1, 2, 0, 1, 2].map(|member| Watched::start(&world, member, &mut random));
        let (connected, all_members) = start_ordinary_nsqd(&world, &ALL_MEMBERS, &mut random);
        let balanced = world.add_ordinary_nsqd(&[0], &mut random);
        world.start_nsqd(balanced, &["balancer:4160".into()]);
        world.connect_to(balanced, 0);
        world.run_for(5_000).await;
        world.state().invariant = check_quiet_nsqds_are_listed;
        let mut history = History {
            world: world.clone(),
            random,
            watched: watched.into(),
            connected,
            all_members,
        };
        for _ in 0..2 {
            history.run_outage().await;
        }
        world.run_for(100_000).await;
        assert_eq!(count_requests(&world, balanced, "put lookupds"), 0);
        for (index, nsqd) in world.state().nsqds.iter().enumerate() {
            assert!(
                nsqd.added_lookupds.is_empty(),
                "nsqd {index} keeps {:?}",
                nsqd.lookupds
            );
        }
        world.end();
    });
}

#[test]
fn a_rolling_restart_asks_no_nsqd_for_its_list() {
    for_each_seed(async |seed| {
        let (world, mut random) = (start_world(seed), Random::new(seed, 1));
        (0..MEMBERS).for_each(|member| _ = start_ordinary_nsqd(&world, &[member], &mut random));
        world.run_for(5_000).await;
        for member in 0..MEMBERS {
            let downtime = random.between(0, 40_000);
            world
                .restart_member(member, Duration::from_millis(downtime))
                .await;
            world.run_for(downtime + random.between(0, 20_000)).await;
        }
        world.run_for(30_000).await;
        for nsqd in 0..MEMBERS {
            assert_eq!(count_requests(&world, nsqd, "lookupds"), 0);
        }
        world.end();
    });
}
