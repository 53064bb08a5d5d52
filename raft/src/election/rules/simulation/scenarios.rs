//! Injects lasting faults, and limits the downtime and the elections that they may cause.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use rand::seq::IndexedRandom;

use super::{Disk, MS, SECOND, Time, World, millis};

/// The time in which a healthy majority must begin to accept writes.
pub(super) const RECOVERY_TIMEOUT: Time = 10 * SECOND;

/// A lasting fault of one member.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// Each sync takes long.
    SlowDisk,
    /// Some syncs take seconds.
    Stalls,
    /// It is far from the others, in one or both directions.
    HighLatency,
    PacketLoss,
    /// Large packets are dropped.
    DropsLargePackets,
    Cut,
    /// It is cut off again and again.
    Flaps,
    Pauses,
    Restarts,
    /// Its core waits for the registry, as during the installation of a snapshot.
    InstallsSnapshot,
}

use Fault::*;

const LASTING_FAULTS: [Fault; 9] = [
    SlowDisk,
    Stalls,
    HighLatency,
    PacketLoss,
    DropsLargePackets,
    Cut,
    Flaps,
    Pauses,
    Restarts,
];

/// A leader with one of these faults may work well most of the time. It then stays in office, and writes fail for a
/// moment whenever the fault strikes.
const INTERMITTENT_FAULTS: [Fault; 3] = [Flaps, PacketLoss, Stalls];

const TRANSIENT_FAULTS: [Fault; 6] = [Flaps, Pauses, Restarts, Cut, Stalls, InstallsSnapshot];

/// Default number of runs; each takes some ten milliseconds without optimization.
const SEEDS: u64 = 30;

fn seeds() -> std::ops::Range<u64> {
    let number = |variable: &str| std::env::var(variable).ok()?.parse::<u64>().ok();
    let first = number("SIM_FIRST").unwrap_or(0);
    first..first + number("SIM_SEEDS").unwrap_or(SEEDS)
}

impl World {
    pub(super) fn choose<T: Copy>(&mut self, of: &[T]) -> T {
        *of.choose(&mut self.random).unwrap()
    }

    fn inject_fault(&mut self, member: usize, fault: Fault) {
        let mut others: Vec<usize> = self.others(member).collect();
        if self.random.random_ratio(1, 3) {
            others = vec![self.choose(&others)];
        }
        let both = self.random.random_bool(0.5);
        let mut links = Vec::new();
        for other in others {
            let [there, back] = [(member, other), (other, member)];
            let outward = self.random.random_bool(0.5);
            links.push(if outward { there } else { back });
            links.extend(both.then_some(if outward { back } else { there }));
        }
        match fault {
            SlowDisk => {
                let takes = millis(self.random_between(50.0, 600.0));
                self.members[member].disk = Disk::Latency(takes);
            }
            Stalls => {
                let (chance, stall_time) = (
                    self.random_between(0.01, 0.3),
                    self.random_between(500.0, 4_000.0),
                );
                self.members[member].disk = Disk::Stalls(chance, millis(stall_time));
            }
            HighLatency => {
                let delay = millis(self.random_between(30.0, 300.0));
                links
                    .iter()
                    .for_each(|(from, to)| self.links[*from][*to].delay = delay);
            }
            PacketLoss => {
                let loss = self.random_between(0.05, 0.4);
                links
                    .iter()
                    .for_each(|(from, to)| self.links[*from][*to].loss = loss);
            }
            DropsLargePackets => links
                .iter()
                .for_each(|(from, to)| self.links[*from][*to].drops_large_packets = true),
            Cut => self.cut(&links, true),
            Flaps | Pauses | Restarts | InstallsSnapshot => {
                let on = millis(self.random_between(100.0, 3_000.0));
                let off = millis(self.random_between(100.0, 5_000.0));
                self.start_recurring_fault(member, fault, links, [on, off]);
            }
        }
    }

    fn cut(&mut self, links: &[(usize, usize)], is_cut: bool) {
        for (from, to) in links {
            self.links[*from][*to].cut = is_cut.then_some(self.now);
        }
    }

    fn start_recurring_fault(
        &mut self,
        member: usize,
        fault: Fault,
        links: Vec<(usize, usize)>,
        [on, off]: [Time; 2],
    ) {
        match fault {
            Pauses => self.members[member].paused_until = self.now + on,
            Restarts => self.kill(member),
            InstallsSnapshot => self.process_mut(member).is_busy = true,
            _ => self.cut(&links, true),
        }
        self.schedule(on, None, move |world| {
            match fault {
                Pauses => {}
                Restarts => world.restart(member),
                InstallsSnapshot => {
                    world.process_mut(member).is_busy = false;
                    world.run_core(member);
                }
                _ => world.cut(&links, false),
            }
            world.schedule(off, None, move |world| {
                world.start_recurring_fault(member, fault, links, [on, off]);
            });
        });
    }

    pub(super) fn leader(&self) -> Option<usize> {
        self.leaders.last().map(|(_, leader)| *leader)
    }

    /// The leaders elected after this time.
    pub(super) fn elected_after(&self, at: Time) -> usize {
        self.leaders
            .iter()
            .filter(|(elected, _)| *elected > at)
            .count()
    }
}

/// Fails if any run does, and names the seeds that failed.
pub(super) fn check(run: impl Fn(u64) -> Option<String>) {
    check_seeds(seeds(), run);
}

pub(super) fn check_seeds(seeds: std::ops::Range<u64>, run: impl Fn(u64) -> Option<String>) {
    let failures: Vec<String> = seeds
        .filter_map(|seed| Some(format!("seed {seed}: {}", run(seed)?)))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Most members and their links are good; the others, often the leader, have lasting trouble.
#[test]
fn a_good_majority_writes_again_in_seconds_and_keeps_its_leader() {
    check(|seed| {
        let mut world = World::new([3, 3, 5][seed as usize % 3], seed, 1.0, 0.3);
        let (disk, delay) = (
            world.choose(&[0.1, 1.0, 10.0, 40.0]),
            world.random_between(0.1, 20.0),
        );
        world
            .members
            .iter_mut()
            .for_each(|member| member.disk = Disk::Latency(millis(disk)));
        world
            .links
            .iter_mut()
            .flatten()
            .for_each(|link| link.delay = millis(delay));
        world.large_entry_share = world.choose(&[0.0, 0.2, 1.0]);
        let started_at = millis(world.random_between(4_000.0, 6_000.0));
        world.run(started_at);
        let count = world.members.len();
        let mut bad: BTreeSet<usize> = BTreeSet::new();
        if world.random.random_bool(0.8) {
            bad.extend(world.leader());
        }
        while bad.len() < count / 2 {
            bad.insert(world.random.random_range(0..count));
        }
        let mut faults = Vec::new();
        for member in &bad {
            faults.push(world.choose(&LASTING_FAULTS));
            world.inject_fault(*member, faults[faults.len() - 1]);
        }
        world.run(started_at + 45 * SECOND);
        // A second is good if a good member has more writes succeed than fail.
        let mut balance: BTreeMap<(Time, usize), i32> = BTreeMap::new();
        let succeeded = world.succeeded.iter().map(|write| (write, 1));
        let failed = world.failed.iter().map(|write| (write, -1));
        for ((at, member), count) in succeeded.chain(failed) {
            if *at >= started_at && !bad.contains(member) {
                *balance
                    .entry(((at - started_at) / SECOND, *member))
                    .or_default() += count;
            }
        }
        let is_good = |second: Time| {
            balance
                .range((second, 0)..(second + 1, 0))
                .any(|(_, balance)| *balance > 0)
        };
        let seconds: Vec<bool> = (0..45).map(is_good).collect();
        let longest_outage = seconds.split(|is_good| *is_good).map(<[bool]>::len).max()?;
        let without = seconds[5..].iter().filter(|is_good| !**is_good).count();
        let changes = world.elected_after(started_at + 5 * SECOND);
        let is_intermittent = faults
            .iter()
            .any(|fault| INTERMITTENT_FAULTS.contains(fault));
        let has_failed = longest_outage as Time * SECOND >= RECOVERY_TIMEOUT
            || changes > 2
            || (without > 2 && !is_intermittent);
        has_failed.then(|| {
            format!(
                "{faults:?} of {count}: {without} seconds without writes, {longest_outage} in a row, {changes} changes"
            )
        })
    });
}

/// A disk, or a link, that is slow at every member.
#[test]
fn slow_members_elect_a_leader_that_stays() {
    check(|seed| {
        let mut world = World::new([3, 5][seed as usize % 2], seed, 1.0, 0.3);
        let (slow_disks, slow_links) = world.choose(&[(true, false), (false, true), (true, true)]);
        let count = world.members.len();
        for member in 0..count {
            if slow_disks {
                let takes = world.random_between(50.0, 500.0);
                let takes = world.choose(&[takes, 450.0]);
                world.members[member].disk = Disk::Latency(millis(takes));
            }
            for other in (0..member).filter(|_| slow_links) {
                let delay = millis(world.random_between(50.0, 125.0));
                world.links[member][other].delay = delay;
                world.links[other][member].delay = delay;
            }
        }
        world.run(90 * SECOND);
        let first = world.leaders.first().map(|(at, _)| at / MS);
        let elapsed = world.elected_after(30 * SECOND);
        (first.is_none_or(|at| at > 30_000) || elapsed > 2)
            .then(|| format!("first leader after {first:?} ms, {elapsed} after 30 s"))
    });
}

fn follower_returns(seed: u64, uses_pre_vote: bool) -> Option<String> {
    let mut world = World::new([3, 5][seed as usize % 2], seed, 1.0, 5.0);
    world.uses_pre_vote = uses_pre_vote;
    world.run(5 * SECOND);
    let (elections, leader) = (world.leaders.len(), world.leader()?);
    let others: Vec<usize> = world.others(leader).collect();
    let (follower, fault) = (world.choose(&others), world.choose(&TRANSIENT_FAULTS));
    world.inject_fault(follower, fault);
    world.run(20 * SECOND);
    world
        .links
        .iter_mut()
        .flatten()
        .for_each(|link| link.cut = None);
    world.run(30 * SECOND);
    let more = world.leaders.len() - elections;
    (more > 0).then(|| format!("{fault:?}: {more} elections"))
}

#[test]
fn a_follower_that_returns_does_not_depose_the_leader() {
    check(|seed| follower_returns(seed, true));
    let deposed = (0..100).filter(|seed| follower_returns(*seed, false).is_some());
    assert!(deposed.count() > 10, "without asking, it does");
}

/// The longest time between two writes when the leader dies or transfers its leadership.
fn longest_write_gap(seed: u64, dies: bool) -> Time {
    let mut world = World::new(3, seed, 1.0, 0.3);
    world.write_interval = 10 * MS;
    world.run(5 * SECOND + seed % 150 * MS);
    let leader = world.leader().unwrap();
    let others: Vec<usize> = world.others(leader).collect();
    if dies {
        world.kill(leader);
    } else {
        let transferee = world.choose(&others);
        world.transfer_leadership(leader, transferee);
    }
    world.run(8 * SECOND);
    let counts = |(at, member): &&(Time, usize)| *at > 4_500 * MS && !(dies && *member == leader);
    let times: Vec<Time> = world
        .succeeded
        .iter()
        .filter(counts)
        .map(|(at, _)| *at)
        .collect();
    times
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .max()
        .unwrap()
        .max(8 * SECOND - times[times.len() - 1])
}

#[test]
fn a_dead_leader_is_replaced_after_its_lease_and_a_transferee_leads_at_once() {
    // If the first candidate does not win, the second one campaigns 120 ms later.
    for (dies, max_gap) in [(true, 580 * MS), (false, 50 * MS)] {
        check(|seed| {
            let pause = longest_write_gap(seed, dies);
            (pause > max_gap).then(|| format!("{} ms without writes", pause / MS))
        });
    }
    let mut gaps: Vec<Time> = (0..SEEDS)
        .map(|seed| longest_write_gap(seed, true))
        .collect();
    gaps.sort_unstable();
    assert!(gaps[gaps.len() / 2] <= 460 * MS, "{gaps:?}");
}

/// Only the leader is slow, so another one must lead.
#[test]
fn a_leader_that_cannot_commit_in_time_steps_down() {
    for (fault, amount) in [
        (DropsLargePackets, 0.0),
        (HighLatency, 75.0),
        (HighLatency, 150.0),
        (SlowDisk, 250.0),
        (SlowDisk, 300.0),
    ] {
        check(|seed| {
            let mut world = World::new(3, seed, 1.0, 0.3);
            world.run(5 * SECOND + seed % 150 * MS);
            let leader = world.leader()?;
            match fault {
                SlowDisk => world.members[leader].disk = Disk::Latency(millis(amount)),
                _ => {
                    for link in &mut world.links[leader] {
                        link.drops_large_packets = fault == DropsLargePackets;
                        link.delay += millis(amount);
                    }
                }
            }
            world.run(25 * SECOND);
            let elsewhere = world.failed.iter().filter(|(_, member)| *member != leader);
            let last = elsewhere.map(|(at, _)| *at).max().unwrap_or(0);
            let lasted = last.saturating_sub(5 * SECOND) / MS;
            (lasted > 5_000).then(|| format!("{fault:?} {amount}: writes failed for {lasted} ms"))
        });
    }
}
