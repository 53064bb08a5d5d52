//! Models clusters of three and five members, any of which are restored from copies and then run without the others.
//!
//! Members start, stop, campaign and write at random, before and after the restore. In the end, all of them run. No
//! member ever continues a log that has different entries under the same log ids, all members serve again with the same
//! log, and no write that was acknowledged after the restore is lost.

use std::collections::BTreeSet;

use super::TestRng;
use crate::peer::identity::boot_history::{AckWatermark, BootHistory, PeerRecord, new_boot_id};
use crate::peer::identity::known_peers::KnownPeers;
use crate::types::{LeaderId, LogId};

const SEEDS: u64 = 500;
const STEPS: usize = 40;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum State {
    #[default]
    Down,
    Serving,
    /// It was restored, and waits for a leader or for all other members.
    RolledBack,
    /// It is on the losing side of a fork, and waits for a leader.
    Forked,
}

#[derive(Clone, Default)]
struct Disk {
    boot_history: BootHistory,
    vote: LeaderId,
    /// (leader, value)
    log: Vec<(LeaderId, u64)>,
}

#[derive(Default)]
struct Member {
    disk: Disk,
    peers: KnownPeers,
    state: State,
    is_leader: bool,
}

impl Member {
    fn last_log_id(&self) -> Option<LogId> {
        let (leader, _) = self.disk.log.last()?;
        Some(LogId::new(*leader, self.disk.log.len() as u64))
    }

    fn take_copy(&self) -> Member {
        Member {
            disk: self.disk.clone(),
            peers: KnownPeers::from_stored(self.peers.to_stored()),
            ..Member::default()
        }
    }
}

struct World {
    detects_forks: bool,
    random: TestRng,
    /// Orders starts, and makes each written value unique.
    time: u64,
    members: Vec<Member>,
    acknowledged: Vec<u64>,
}

impl World {
    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    fn all(&self) -> std::ops::Range<usize> {
        0..self.members.len()
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.members.len()
    }

    /// A peer's record of a member, if the member does not cover it.
    fn uncovered_record(&self, member: usize, peer: usize) -> Option<PeerRecord> {
        let record = self.members[peer].peers.peer_record(member as u64, 0)?;
        (!self.members[member].disk.boot_history.covers(&record)).then_some(record)
    }

    fn has_forked(&self, member: usize, peer: usize) -> bool {
        let disk = &self.members[member].disk;
        let forked = |record| disk.boot_history.has_forked(&record, Some(disk.vote));
        self.detects_forks && self.uncovered_record(member, peer).is_some_and(forked)
    }

    /// The serving members that accept this one and are accepted by it, itself included.
    fn connected_members(&self, member: usize) -> Vec<usize> {
        let serves = |index: usize| self.members[index].state == State::Serving;
        let accepts = |peer| {
            self.uncovered_record(member, peer)
                .or(self.uncovered_record(peer, member))
                .is_none()
        };
        self.all()
            .filter(|peer| serves(member) && serves(*peer) && accepts(*peer))
            .collect()
    }

    /// A leader with a quorum.
    fn leader(&self) -> Option<usize> {
        self.all().find(|index| {
            self.members[*index].is_leader && self.is_majority(self.connected_members(*index).len())
        })
    }

    fn stop(&mut self, member: usize) {
        self.members[member] = self.members[member].take_copy();
    }

    fn start(&mut self, member: usize) {
        self.stop(member);
        let id = new_boot_id(self.tick(), self.random.below(usize::MAX) as u64);
        let Member { disk, state, .. } = &mut self.members[member];
        disk.boot_history
            .record_boot(id, AckWatermark::new(disk.vote, disk.log.len() as u64));
        *state = State::Serving;
        self.shake_hands();
    }

    /// All running members dial each other.
    fn shake_hands(&mut self) {
        let running: Vec<usize> = self
            .all()
            .filter(|index| self.members[*index].state != State::Down)
            .collect();
        for &member in &running {
            for &peer in running.iter().filter(|peer| **peer != member) {
                self.check_for_rollback(member, peer);
            }
        }
        for member in running {
            let boot_id = self.members[member]
                .disk
                .boot_history
                .current_boot_id()
                .unwrap();
            for peer in self
                .connected_members(member)
                .into_iter()
                .filter(|peer| *peer != member)
            {
                self.members[peer]
                    .peers
                    .record_process(member as u64, boot_id, "", "");
            }
        }
    }

    /// Fences one side if a member does not cover a peer's record of it.
    fn check_for_rollback(&mut self, member: usize, peer: usize) {
        if self.members[member].state != State::Serving
            || self.uncovered_record(member, peer).is_none()
        {
            return;
        }
        let (leader, accepting) = (self.leader(), self.connected_members(member));
        let has_leader = leader.is_some_and(|leader| accepting.contains(&leader));
        let (fenced, state) = if !self.has_forked(member, peer) {
            (member, State::RolledBack)
        } else if has_leader && self.is_majority(accepting.len()) {
            (peer, State::Forked)
        } else if leader == Some(peer) {
            (member, State::Forked)
        } else {
            return;
        };
        self.members[fenced].state = state;
        self.members[fenced].is_leader = false;
    }

    /// Lets a fenced member rejoin or relearn its history, if it can.
    fn recover(&mut self, member: usize) {
        let all_run = self.members.iter().all(|index| index.state != State::Down);
        match (self.members[member].state, self.leader()) {
            (State::RolledBack | State::Forked, Some(leader)) => self.rejoin(member, leader),
            (State::RolledBack, None) if all_run => self.relearn(member),
            _ => {}
        }
    }

    /// Replaces a member by a new one that has caught up. The model reuses the id, so the others forget it.
    fn rejoin(&mut self, member: usize, leader: usize) {
        let disk = Disk {
            boot_history: BootHistory::default(),
            ..self.members[leader].disk.clone()
        };
        self.members[member] = Member {
            disk,
            ..Member::default()
        };
        for index in &mut self.members {
            index.peers.stored.0.remove(&(member as u64));
        }
        self.start(member);
    }

    fn relearn(&mut self, member: usize) {
        let sources: Vec<&Member> = self
            .all()
            .filter(|peer| !self.has_forked(member, *peer))
            .map(|peer| &self.members[peer])
            .collect();
        let term = sources
            .iter()
            .map(|index| index.disk.vote.term)
            .max()
            .unwrap();
        let newest = sources.iter().filter_map(|index| index.last_log_id()).max();
        let record = sources
            .iter()
            .filter_map(|index| index.peers.peer_record(member as u64, 0));
        let starts: Vec<u64> = record.map(|record| record.boot_id).collect();
        let disk = &mut self.members[member].disk;
        disk.vote = LeaderId::new(term + 1, member as u64);
        disk.boot_history
            .relearn(starts, AckWatermark::new(disk.vote, 0), newest);
        self.start(member);
    }

    /// Campaigns after a pre-vote. Some requests for votes are lost.
    fn campaign(&mut self, candidate: usize) {
        let last = self.members[candidate].last_log_id();
        let mut voters = self.connected_members(candidate);
        voters.retain(|voter| {
            let voter = &self.members[*voter];
            voter.last_log_id() <= last && voter.disk.boot_history.may_vote_for(last)
        });
        if self.leader().is_some()
            || !voters.contains(&candidate)
            || !self.is_majority(voters.len())
        {
            return;
        }
        let term = self
            .connected_members(candidate)
            .into_iter()
            .map(|index| self.members[index].disk.vote.term)
            .max()
            .unwrap();
        voters.retain(|voter| *voter == candidate || self.random.below(8) > 0);
        for voter in &voters {
            self.members[*voter].disk.vote = LeaderId::new(term + 1, candidate as u64);
            self.members[*voter].is_leader = false;
        }
        self.members[candidate].is_leader = self.is_majority(voters.len());
        self.write();
    }

    fn write(&mut self) {
        let Some(leader) = self.leader() else { return };
        let (value, vote) = (self.tick(), self.members[leader].disk.vote);
        let followers = self.connected_members(leader);
        if followers
            .iter()
            .any(|index| self.members[*index].disk.vote > vote)
        {
            self.members[leader].is_leader = false;
            return;
        }
        self.members[leader].disk.log.push((vote, value));
        let log = self.members[leader].disk.log.clone();
        for follower in followers {
            let member = &mut self.members[follower];
            let mut entries = member.disk.log.iter().zip(&log);
            assert!(
                entries.all(|(ours, theirs)| ours.0 != theirs.0 || ours == theirs),
                "two entries have one log id"
            );
            member.disk.log.clone_from(&log);
            member.disk.vote = vote;
            member.is_leader = follower == leader;
        }
        self.acknowledged.push(value);
    }

    fn run_at_random(&mut self) {
        for _ in 0..STEPS {
            let member = self.random.below(self.members.len());
            match self.random.below(8) {
                0 => self.stop(member),
                1 | 2 => self.start(member),
                3 | 4 => self.campaign(member),
                5 => self.recover(member),
                6 => self.shake_hands(),
                _ => self.write(),
            }
        }
    }

    /// Starts all members, and lets them agree.
    fn settle(&mut self) {
        for member in self.all() {
            if self.members[member].state == State::Down {
                self.start(member);
            }
        }
        for _ in 0..20 {
            for member in self.all() {
                self.campaign(member);
                self.shake_hands();
                self.recover(member);
                self.write();
            }
            if self
                .leader()
                .is_some_and(|leader| self.connected_members(leader).len() == self.members.len())
            {
                break;
            }
        }
        self.write();
        let logs: BTreeSet<_> = self.members.iter().map(|index| &index.disk.log).collect();
        let states: Vec<State> = self.members.iter().map(|index| index.state).collect();
        assert!(
            logs.len() == 1 && states.iter().all(|state| *state == State::Serving),
            "{states:?}"
        );
        let values: BTreeSet<u64> = self.members[0]
            .disk
            .log
            .iter()
            .map(|(_, value)| *value)
            .collect();
        assert!(
            self.acknowledged.iter().all(|value| values.contains(value)),
            "a write is lost"
        );
    }
}

fn run(seed: u64, detects_forks: bool) {
    let size = if seed.is_multiple_of(2) { 3 } else { 5 };
    let mut world = World {
        detects_forks,
        random: TestRng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1),
        time: 0,
        members: (0..size).map(|_| Member::default()).collect(),
        acknowledged: Vec::new(),
    };
    world.settle();
    let mut copies: Vec<Member> = world.members.iter().map(Member::take_copy).collect();
    for _ in 0..2 {
        world.all().for_each(|member| world.stop(member));
        world.run_at_random();
        // All members meet, so that those that are not restored have records with which to detect a rollback.
        world.settle();
        let newer = world.random.below(2 * size);
        if newer < size {
            copies[newer] = world.members[newer].take_copy();
        }
    }
    world.all().for_each(|member| world.start(member));
    world.settle();
    for (member, copy) in copies.into_iter().enumerate() {
        world.stop(member);
        if world.random.below(4) > 0 {
            world.members[member] = copy;
        }
    }
    world.acknowledged.clear();
    world.run_at_random();
    world.settle();
}

#[test]
fn one_side_of_a_fork_rejoins() {
    for seed in 1..=SEEDS {
        std::panic::catch_unwind(|| run(seed, true)).unwrap_or_else(|_| panic!("seed {seed}"));
    }
}

#[test]
fn members_that_relearn_after_a_fork_mix_two_histories() {
    assert!((1..=SEEDS).any(|seed| std::panic::catch_unwind(|| run(seed, false)).is_err()));
}
