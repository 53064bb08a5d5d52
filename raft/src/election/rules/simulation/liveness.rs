//! Tests the goal of the rules: a healthy majority accepts writes, whatever happened before and whatever the others do.

use rand::seq::SliceRandom;

use super::scenarios::{RECOVERY_TIMEOUT, check};
use super::*;

/// For how long it must then accept every write: longer than a leader takes to notice that it has no quorum.
const STEADY_PERIOD: Time = 4 * SECOND;

const HEALTHY_DISK: Disk = Disk::Latency(MS);

/// A part of a history.
#[derive(Debug, Clone, Copy)]
enum Step {
    Kill,
    Restart,
    Transfer,
    Stall,
    SlowDisk,
    /// Some connections of a member are blocked for a while.
    Block,
    Add,
    Remove,
    /// The clients stop writing, or start again.
    Idle,
}

const STEPS: [Step; 11] = [
    Step::Kill,
    Step::Restart,
    Step::Transfer,
    Step::Stall,
    Step::SlowDisk,
    Step::Block,
    Step::Add,
    Step::Add,
    Step::Remove,
    Step::Remove,
    Step::Idle,
];

impl World {
    /// A cluster that has had a leader for a few seconds, and that leader.
    pub(super) fn with_stable_leader(voters: usize, seed: u64) -> (World, usize) {
        let mut world = World::with_spares(voters, 2, seed, 1.0, 0.3);
        world.run(4 * SECOND + seed * 37 % 1_000 * MS);
        let leader = world.leader().unwrap();
        (world, leader)
    }

    pub(super) fn wait(&mut self, time: Time) {
        self.run(self.now + time);
    }

    pub(super) fn block(&mut self, from: usize, to: usize) {
        self.links[from][to].is_blocked = true;
    }

    pub(super) fn unblock_all(&mut self) {
        for link in self.links.iter_mut().flatten() {
            link.is_blocked = false;
        }
    }

    /// Gives a member another disk for some time.
    pub(super) fn with_disk_for(&mut self, member: usize, disk: Disk, time: Time) {
        self.members[member].disk = disk;
        self.wait(time);
        self.members[member].disk = HEALTHY_DISK;
    }

    /// Describes the failure, unless one of these members begins to accept every write within the limit.
    pub(super) fn require_writes(&mut self, members: &[usize], limit: Time) -> Option<String> {
        let started_at = self.now;
        self.is_idle = false;
        self.wait(limit + STEADY_PERIOD + CLIENT_TIMEOUT);
        let is_steady = |(at, member): &(Time, usize)| {
            let is_during =
                |failed: Time| (*at..at + STEADY_PERIOD).contains(&(failed - CLIENT_TIMEOUT));
            let fails = |(failed, failed_member): &(Time, usize)| {
                failed_member == member && is_during(*failed)
            };
            (started_at..=started_at + limit).contains(at)
                && members.contains(member)
                && !self.failed.iter().any(fails)
        };
        let has_writes = self.succeeded.iter().any(is_steady);
        (!has_writes).then(|| format!("no steady writes at {members:?} within {} ms", limit / MS))
    }

    /// Blocks each direction of each link of a member, or does not.
    fn block_at_random(&mut self, member: usize) {
        for other in self.others(member) {
            for (from, to) in [(member, other), (other, member)] {
                if self.random.random_bool(0.5) {
                    self.block(from, to);
                }
            }
        }
    }

    fn step(&mut self, step: Step) {
        let leader = self.leader().unwrap();
        let membership = self.membership(leader);
        let voters: Vec<usize> = membership.voters().collect();
        let member = self.choose(&voters);
        let time = self.choose(&[SECOND, 4 * SECOND, 9 * SECOND]);
        let is_running = |voter: usize| self.members[voter].is_up;
        let spare = self
            .others(leader)
            .find(|other| !membership.has(*other) && !is_running(*other));
        match (step, spare) {
            (Step::Kill, _) => self.kill(member),
            (Step::Restart, _) => {
                self.kill(member);
                self.restart(member);
            }
            (Step::Transfer, _) if member != leader && is_running(member) => {
                // With more voters, the transferee waits for its election timeout, as after a step-down.
                if voters.len() > 3 {
                    self.step_down(leader);
                } else {
                    self.transfer_leadership(leader, member);
                }
            }
            (Step::Stall, _) => self.with_disk_for(member, Disk::Hangs, time),
            (Step::SlowDisk, _) => self.with_disk_for(member, Disk::Latency(time / 4), time),
            (Step::Block, _) => {
                self.block_at_random(member);
                self.wait(time);
                self.unblock_all();
            }
            (Step::Add, Some(spare)) => self.add(leader, spare),
            (Step::Remove, _) if member != leader && voters.len() > 3 => {
                self.remove(leader, member);
            }
            (Step::Idle, _) => self.is_idle = !self.is_idle,
            (Step::Transfer | Step::Add | Step::Remove, _) => {}
        }
        // The next step may interrupt this one.
        let pause = self.choose(&[MS, 100 * MS, 2 * SECOND]);
        self.wait(pause);
    }

    /// Chooses a majority of the voters, most often without the leader. While a change is undecided, it is a majority
    /// with either outcome.
    fn choose_majority(&mut self) -> Vec<usize> {
        let committed = self.committed.last().unwrap().membership;
        let all = 0..self.members.len();
        let mut memberships: Vec<Membership> =
            all.clone().map(|member| self.membership(member)).collect();
        memberships.retain(|membership| membership.index > committed.index);
        memberships.push(committed);
        let mut majority: Vec<usize> = all.collect();
        majority.shuffle(&mut self.random);
        if self.random.random_ratio(2, 3) {
            majority.sort_by_key(|member| Some(*member) != self.leader());
        }
        for member in majority.clone() {
            let others = |voter| voter != member && majority.contains(&voter);
            if memberships
                .iter()
                .all(|membership| membership.is_quorum(others))
            {
                majority.retain(|kept| *kept != member);
            }
        }
        majority
    }

    /// Heals these members, and breaks all others for good.
    fn break_minority(&mut self, majority: &[usize]) {
        for member in 0..self.members.len() {
            if majority.contains(&member) {
                if !self.members[member].is_up {
                    self.restart(member);
                }
                continue;
            }
            match self.random.random_range(0..8) {
                0 => self.kill(member),
                1 => self.members[member].paused_until = self.now + 3_600 * SECOND,
                2 => self.members[member].disk = Disk::Latency(400 * MS),
                3 => self.members[member].disk = Disk::Hangs,
                _ => self.block_at_random(member),
            }
        }
    }
}

#[test]
fn a_healthy_majority_accepts_writes_after_any_history() {
    check(|seed| {
        let (mut world, _) = World::with_stable_leader([3, 3, 4, 5][seed as usize % 4], seed);
        let length = world.random.random_range(0..7);
        let steps: Vec<Step> = (0..length).map(|_| world.choose(&STEPS)).collect();
        steps.iter().for_each(|step| world.step(*step));
        let majority = world.choose_majority();
        world.break_minority(&majority);
        let failure = world.require_writes(&majority, RECOVERY_TIMEOUT)?;
        Some(format!("{steps:?}: {failure}"))
    });
}
