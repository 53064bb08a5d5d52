//! Simulates members that start at new addresses, with real owners and registries, in virtual time.
//!
//! - A copy lists nothing of its original, whichever members were copied, and however they restart or commit. Once the
//!   copies have had a quorum for a while, they are settled, and their history shows no connection that never existed.
//! - A member that moves in a running cluster unlists nobody.
//!
//! `SIM_SEEDS=500 cargo test --test owner new_addresses` runs more seeds, starting at `SIM_FIRST`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd::nsqd::owner::{Now, OwnerSettings, PendingScope};
use raftlookupd_raft::owner::{PeerProcesses, StartTimes};
use raftlookupd_storage::event::Event;
use raftlookupd_storage::history::Action;
use raftlookupd_storage::registry::db::{HistoryFilter, QueryContext, RegistrationDb};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::seeds;

use crate::driver::leader::{MemberMonitor, expiry_events};
use crate::driver::log::{Log, leader_entry, reloaded};
use crate::driver::member::{BATCH_BUDGET, Member, producer, register};

const DEFAULT_SEED_COUNT: u64 = 20;
const STEP_MS: u64 = 100;
const TOPIC: &str = "orders";

/// One member, with what its data path remembers.
#[derive(Default)]
struct Machine {
    process: Option<Process>,
    incarnation: u64,
    registry: RegistrationDb,
    applied: usize,
    /// The start of each peer's last known process, which serves as its boot id.
    known_peers: BTreeMap<MemberId, UnixMillis>,
    /// The processes that it knew at its former address, while the new one is not settled.
    former_peers: Option<StartTimes>,
    /// The hosts of the nsqds that connect to this member.
    nsqds: Vec<String>,
}

impl Machine {
    fn change_address(&mut self) {
        self.former_peers = Some(self.known_peers.values().copied().collect());
    }
}

struct Process {
    member: Member,
    started_at: UnixMillis,
    peers: PeerProcesses,
    /// When it next applies entries, and advances its batch.
    works_at: UnixMillis,
    /// The nsqds that have yet to connect, and when they do.
    connects_at: Vec<(String, UnixMillis)>,
}

/// What the members must list at each step.
enum Expected {
    Anything,
    All(Vec<String>),
    NoneOf(Vec<String>),
}

struct World {
    seed: u64,
    random: Random,
    now: UnixMillis,
    log: Log,
    machines: BTreeMap<MemberId, Machine>,
    monitor: MemberMonitor,
    /// What the leader has proposed, and when that is committed.
    leader_events: (Vec<Event>, UnixMillis),
    max_commit_ms: u64,
    expected: Expected,
}

impl World {
    /// A running cluster, whose nsqds are each connected to some of the members.
    fn new(seed: u64, sizes: &[u64], nsqd_count: usize) -> World {
        let mut random = Random::new(seed, 0);
        let size = random.pick(sizes);
        let mut machines = BTreeMap::from_iter((1..=size).map(|id| (id, Machine::default())));
        for number in 0..nsqd_count {
            let first = 1 + random.below(size);
            for (id, machine) in &mut machines {
                if *id == first || random.percent_chance(30) {
                    machine.nsqds.push(format!("h{number}"));
                }
            }
        }
        let mut world = World {
            seed,
            random,
            now: 1_000_000,
            log: Log::new(),
            machines,
            monitor: MemberMonitor::new(),
            leader_events: (Vec::new(), 0),
            max_commit_ms: 0,
            expected: Expected::Anything,
        };
        for id in world.ids() {
            world.start(id, 0);
        }
        world.run(3_000);
        world.expected = Expected::All(world.hosts());
        world.run(STEP_MS);
        world
    }

    fn ids(&self) -> Vec<MemberId> {
        self.machines.keys().copied().collect()
    }

    fn hosts(&self) -> Vec<String> {
        let hosts = self.machines.values().flat_map(|machine| &machine.nsqds);
        Vec::from_iter(BTreeSet::from_iter(hosts.cloned()))
    }

    fn machine(&mut self, id: MemberId) -> &mut Machine {
        self.machines.get_mut(&id).unwrap()
    }

    /// The start of each running process.
    fn running(&self) -> BTreeMap<MemberId, UnixMillis> {
        let start = |(id, it): (&MemberId, &Machine)| Some((*id, it.process.as_ref()?.started_at));
        self.machines.iter().filter_map(start).collect()
    }

    fn has_quorum(&self) -> bool {
        2 * self.running().len() > self.machines.len()
    }

    /// Starts a member, to which its nsqds connect after between half of this time and all of it.
    fn start(&mut self, id: MemberId, reconnect_ms: u64) {
        let now = self.now;
        let machine = self.machines.get_mut(&id).unwrap();
        machine.incarnation += 1;
        let settings = OwnerSettings::with_timeout(Duration::from_secs(300));
        let mut member = Member::new(id, machine.incarnation, settings);
        member.load(
            clocks(now, now),
            reloaded(&machine.registry),
            machine.applied,
        );
        if let Some(former_peers) = machine.former_peers.clone() {
            member.owner.begin_at_new_address(former_peers);
        }
        let mut delay = || reconnect_ms / 2 + self.random.below(reconnect_ms / 2 + 1);
        let connects_at = machine
            .nsqds
            .iter()
            .map(|host| (host.clone(), now + delay()));
        let connects_at = connects_at.collect();
        // Some members need much longer for their first batch than others.
        let lag = self.random.below(8 * self.max_commit_ms + 1);
        machine.process = Some(Process {
            member,
            started_at: now,
            peers: PeerProcesses {
                inherited: machine.known_peers.values().copied().collect(),
                ..PeerProcesses::default()
            },
            works_at: now + lag * self.random.below(2),
            connects_at,
        });
    }

    fn stop(&mut self, id: MemberId) {
        let machine = self.machine(id);
        if let Some(Process { member, .. }) = machine.process.take() {
            (machine.registry, machine.applied) = (member.db.unwrap(), member.applied);
        }
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(STEP_MS) {
            self.now += STEP_MS;
            self.lead();
            for id in self.running().into_keys() {
                self.meet_peers(id);
                self.work(id);
                self.check(id);
            }
        }
    }

    fn run_up_to(&mut self, max_millis: u64) {
        let millis = STEP_MS + self.random.below(max_millis);
        self.run(millis);
    }

    fn lead(&mut self) {
        let (running, now) = (self.running(), self.now);
        if !self.has_quorum() {
            self.monitor = MemberMonitor::new();
            return self.leader_events.0.clear();
        }
        for id in running.keys() {
            self.monitor.record_request(*id, now);
            self.monitor.record_up_to_date(*id, now);
        }
        let (members, leader) = (BTreeSet::from_iter(self.ids()), running.keys().next());
        let db = &self.log.registry;
        let absences = (self.monitor).absence_events(now, now, &members, *leader.unwrap(), db);
        self.leader_events.0.extend(absences);
        if now >= self.leader_events.1 {
            let events = std::mem::take(&mut self.leader_events.0);
            if !events.is_empty() {
                self.log.commit(leader_entry(events));
            }
            let committed_at = now + self.random.below(self.max_commit_ms + 1);
            self.leader_events = (expiry_events(&self.log.registry), committed_at);
        }
    }

    fn meet_peers(&mut self, id: MemberId) {
        let mut others = self.running();
        others.remove(&id);
        let machine = self.machine(id);
        let process = machine.process.as_mut().unwrap();
        for (other, started_at) in others {
            let peers = &mut process.peers;
            peers.kept_running.extend(peers.inherited.get(&started_at));
            peers.started_at.insert(other, started_at);
            machine.known_peers.insert(other, started_at);
        }
        process.member.owner.observe_peers(process.peers.clone());
        if !process.member.owner.may_be_copy() {
            machine.former_peers = None;
        }
    }

    fn work(&mut self, id: MemberId) {
        let has_quorum = self.has_quorum();
        let machine = self.machines.get_mut(&id).unwrap();
        let process = machine.process.as_mut().unwrap();
        let (member, now) = (&mut process.member, clocks(process.started_at, self.now));
        for (host, _) in process
            .connects_at
            .extract_if(.., |(_, at)| *at <= self.now)
        {
            let session = member.identify(now, &host);
            let command = register(TOPIC, Some("billing"));
            (member.owner).register(now, session, command, member.db.as_ref(), has_quorum);
        }
        let staleness = has_quorum.then_some(Duration::ZERO);
        member.owner.tick(now, member.db.as_ref(), staleness);
        if has_quorum && self.now >= process.works_at {
            process.works_at = self.now + self.random.below(self.max_commit_ms + 1);
            while member.applied < self.log.len() {
                member.apply(now, &self.log.entry(member.applied));
            }
            member.is_woken |= member.owner.has_work();
            if let Some(batch) = member.in_flight.as_ref().map(|it| it.batch.clone()) {
                let number = (batch.incarnation, batch.sequence);
                let result = self.log.commit_batch(batch);
                member.handle_batch_result(now, number, &result);
            } else if member.awaits_barrier() {
                member.complete_barrier();
            }
            member.needs_empty_batch |= member.is_recorded_away();
            member.propose(now, BATCH_BUDGET);
        }
        member.end_step();
    }

    /// For each host, whether a member's `/lookup` has it, and whether its `/nodes` does.
    fn listings(&self, id: MemberId, hosts: &[String]) -> Vec<[bool; 2]> {
        let member = &self.machines[&id].process.as_ref().unwrap().member;
        let (db, has_quorum) = (member.db.as_ref().unwrap(), self.has_quorum());
        let context = QueryContext {
            now: self.now,
            tombstone_lifetime_ms: 0,
            away_timeout_ms: 300_000,
        };
        let [lookup, nodes] = [PendingScope::Lookup(TOPIC.into()), PendingScope::Nodes].map(|it| {
            if member.owner.has_pending() || !has_quorum {
                member.pending(it, context, has_quorum)
            } else {
                Default::default()
            }
        });
        let listing = |id| {
            [
                db.lists_topic(&id, TOPIC, context) && !lookup.omits(&id),
                db.lists_producer(&id, context) && !nodes.omits(&id),
            ]
        };
        hosts.iter().map(|host| listing(producer(host))).collect()
    }

    fn check(&self, id: MemberId) {
        let (hosts, is_listed) = match &self.expected {
            Expected::Anything => return,
            Expected::All(hosts) => (hosts, true),
            Expected::NoneOf(hosts) => (hosts, false),
        };
        let (seed, now) = (self.seed, self.now);
        for (host, found) in hosts.iter().zip(self.listings(id, hosts)) {
            assert_eq!(
                found, [is_listed; 2],
                "seed {seed}: {host} at member {id} at {now}"
            );
        }
    }

    /// Replaces the cluster with copies of its data paths, none of which runs yet.
    fn copy(&mut self) {
        self.expected = Expected::NoneOf(self.hosts());
        for id in self.ids() {
            self.stop(id);
            self.machine(id).nsqds.clear();
            self.machine(id).change_address();
        }
        self.run(2_000);
    }

    fn assert_settled(&self) {
        for id in self.running().keys() {
            let former_peers = &self.machines[id].former_peers;
            assert_eq!(*former_peers, None, "seed {}: member {id}", self.seed);
        }
    }
}

fn clocks(started_at: UnixMillis, now: UnixMillis) -> Now {
    Now {
        monotonic: Duration::from_millis(now - started_at),
        cluster: now,
    }
}

#[test]
fn a_copy_lists_nothing_of_its_original() {
    for seed in seeds::from_environment(DEFAULT_SEED_COUNT) {
        let mut world = World::new(seed, &[1, 3, 3, 3], 6);
        // The snapshots may be taken during a restart, so that some copies lack the end of the log.
        world.max_commit_ms = world.random.pick(&[0, 300, 1_500]);
        let restarted = world.random.pick(&world.ids());
        world.stop(restarted);
        world.machine(restarted).nsqds.push("newest".into());
        world.start(restarted, 0);
        world.expected = Expected::Anything;
        world.run_up_to(3_000);
        world.copy();
        let (_, cursor) = world.log.registry.history(&HistoryFilter::default(), 1);

        let mut copied = world.ids();
        for _ in 0..world.random.index(copied.len()) {
            copied.remove(world.random.index(copied.len()));
        }
        let with_nsqd = world.random.pick(&copied);
        world.machine(with_nsqd).nsqds.push("staging".into());
        for id in &copied {
            world.start(*id, 4_000);
            let max_pause = world.random.pick(&[100, 8_000]);
            world.run_up_to(max_pause);
        }
        for _ in 0..world.random.below(5) {
            let id = world.random.pick(&copied);
            world.stop(id);
            world.run_up_to(2_000);
            world.start(id, 4_000);
            world.run_up_to(5_000);
        }
        world.max_commit_ms = world.max_commit_ms.min(500);
        world.run(30_000);

        if world.has_quorum() {
            world.assert_settled();
            world.expected = Expected::All(vec!["staging".into()]);
            world.run(STEP_MS);
        }
        let filter = HistoryFilter {
            after: Some(cursor),
            ..HistoryFilter::default()
        };
        for (_, entry) in world.log.registry.history(&filter, usize::MAX).0 {
            let is_own = entry.producer == Some(producer("staging"));
            assert!(
                is_own || entry.action != Action::Connected,
                "seed {seed}: {entry:?}"
            );
        }
    }
}

#[test]
fn a_member_that_moves_in_a_running_cluster_unlists_nobody() {
    for seed in seeds::from_environment(DEFAULT_SEED_COUNT) {
        let mut world = World::new(seed, &[2, 3, 3, 5], 6);
        world.max_commit_ms = world.random.pick(&[0, 300, 1_500]);
        for id in world.ids() {
            world.stop(id);
            world.run_up_to(5_000);
            world.machine(id).change_address();
            // Some first starts fail before the member has met anybody.
            for _ in 0..world.random.below(3) {
                world.start(id, 30_000);
                world.stop(id);
            }
            world.start(id, 30_000);
            world.run_up_to(6_000);
            world.assert_settled();
        }
        world.run(50_000);
    }
}

#[test]
fn a_moved_member_that_knows_no_running_process_spares_the_connected_nsqds() {
    let mut world = World::new(0, &[3], 6);
    world.expected = Expected::Anything;
    world.stop(1);
    world.machine(1).nsqds.clear();
    for id in [2, 3] {
        world.stop(id);
        world.start(id, 0);
        world.run(3_000);
    }
    world.machine(1).change_address();
    world.start(1, 0);
    world.run(2_000);
    world.assert_settled();
    world.expected = Expected::All(world.hosts());
    world.run(50_000);
}

#[test]
fn copies_give_up_a_fleet_that_needs_several_pages() {
    let mut world = World::new(0, &[3], 300);
    world.copy();
    world.start(1, 0);
    world.start(2, 0);
    world.run(7_000);
    world.assert_settled();
    assert_eq!(world.log.registry.totals().producers, 0);
}

#[test]
fn a_page_of_connected_nsqds_does_not_settle_a_copy() {
    let mut world = World::new(0, &[1], 300);
    let mut hosts = world.machine(1).nsqds.clone();
    world.copy();
    world.expected = Expected::NoneOf(hosts.split_off(290));
    world.machine(1).nsqds = hosts;
    world.start(1, 0);
    world.run(2_000);
    world.assert_settled();
}

#[test]
fn a_copy_waits_for_the_nsqds_that_only_another_copy_has() {
    let mut world = World::new(0, &[3], 0);
    world.stop(1);
    world.stop(2);
    world.machine(2).nsqds.push("newest".into());
    world.start(2, 0);
    world.run(1_000);
    world.copy();
    world.start(1, 0);
    world.run(1_000);
    world.start(2, 0);
    world.run(2_000);
    world.assert_settled();
}

#[test]
fn a_restarted_nsqd_is_omitted_before_the_other_restarts_are_recorded() {
    let mut world = World::new(0, &[3], 0);
    world.expected = Expected::Anything;
    let restart = |world: &mut World, ids: &[MemberId], reconnect_ms| {
        world.ids().into_iter().for_each(|id| world.stop(id));
        ids.iter().for_each(|id| world.start(*id, reconnect_ms));
    };
    for id in world.ids() {
        world.machine(id).nsqds = vec!["restarted".into(), "running".into()];
    }
    restart(&mut world, &[1, 2, 3], 0);
    world.run(3_000);
    restart(&mut world, &[1, 2], 15_000);
    let now = world.now;
    let member = &mut world.machine(1).process.as_mut().unwrap().member;
    member
        .owner
        .unlist_restarted(producer("restarted"), now - 1_000, now);
    let hosts = world.hosts();
    for _ in 0..70 {
        assert_eq!(world.listings(1, &hosts), [[false; 2], [true; 2]]);
        world.run(STEP_MS);
    }
    assert_eq!(world.listings(2, &hosts), [[false; 2], [true; 2]]);
    world.run(10_000);
    world.expected = Expected::All(hosts);
    world.run(STEP_MS);
}
