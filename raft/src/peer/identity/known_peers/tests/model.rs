//! Models which process may act for a member. Members are copied, restored, restarted and partitioned at random, over a
//! simplified Raft that replicates whole logs.
//!
//! At any time, at most one member is down, partitioned or fenced. Only one particular member is restored from older
//! copies, which also lack its records of the other members, except in the step that restores several members at once.
//! Peer records are stored immediately, whereas real members store them every two seconds. Under these conditions, no
//! acknowledged write is lost, no term has two leaders, and nothing is accepted from a process that has lost an
//! acknowledgement of its node.
//!
//! If several members are restored at once and meet before one of them leads, all of them serve again, and no entry
//! that a majority has is lost. [`forks`] models restored members that do not meet first, and who gives up data.

mod forks;

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::sample;

use crate::peer::identity::boot_history::{AckWatermark, BootHistory};
use crate::peer::identity::known_peers::{KnownPeers, StoredPeers};
use crate::types::{LeaderId, LogId};

const SEEDS: u64 = 3_000;
const STEPS: usize = 120;
const NODES: usize = 3;

/// The rule that is switched off, to show that the model detects its absence.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flaw {
    None,
    /// No member dials back.
    NoDialBack,
    /// No member checks for rollbacks.
    NoRollbackCheck,
    /// A member that has relearned its history votes for any candidate.
    AnyCandidate,
    /// A member that has relearned its history may vote in an earlier term.
    AnyTerm,
}

#[derive(Clone, Default)]
struct Disk {
    boot_history: BootHistory,
    term: u64,
    /// (term, value)
    log: Vec<(u64, u64)>,
    stored_peers: StoredPeers,
}

impl Disk {
    fn watermark(&self) -> AckWatermark {
        watermark_at(self.term, self.log.len() as u64)
    }

    fn last_log_id(&self) -> Option<LogId> {
        let (term, _) = self.log.last()?;
        Some(LogId::new(LeaderId::new(*term, 0), self.log.len() as u64))
    }
}

/// A watermark in a term. In this model, a term has only one leader.
fn watermark_at(term: u64, next_index: u64) -> AckWatermark {
    AckWatermark::new(LeaderId::new(term, 0), next_index)
}

struct Process {
    node: usize,
    address: usize,
    alive: bool,
    /// Whether the process was found to be rolled back or a duplicate.
    is_fenced: bool,
    disk: Disk,
    peers: KnownPeers,
    leader_term: Option<u64>,
}

struct World {
    flaw: Flaw,
    random: Random,
    last_value: u64,
    processes: Vec<Process>,
    /// The process that is reached at each address. The recorded address of a node is its number.
    process_at: BTreeMap<usize, usize>,
    connections: BTreeSet<(usize, usize)>,
    cut_off: Option<usize>,
    /// The node that is restored from copies.
    restored: usize,
    /// The copies, each with its node.
    copies: Vec<(usize, Disk)>,
    acknowledged: Vec<u64>,
    leaders: BTreeMap<u64, usize>,
    /// What each node has acknowledged to processes that accepted it.
    acknowledged_by: Vec<AckWatermark>,
}

impl World {
    fn new(seed: u64, flaw: Flaw) -> World {
        let mut world = World {
            flaw,
            random: Random::new(seed, 0),
            last_value: 1,
            processes: Vec::new(),
            process_at: BTreeMap::new(),
            connections: BTreeSet::new(),
            cut_off: None,
            restored: usize::try_from(seed).unwrap() % NODES,
            copies: Vec::new(),
            acknowledged: Vec::new(),
            leaders: BTreeMap::new(),
            acknowledged_by: vec![AckWatermark::default(); NODES],
        };
        for node in 0..NODES {
            world.start(node, node, Disk::default());
        }
        world
    }

    fn next_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// Starts a process. Before it participates, it checks for a rollback with every member that it can reach.
    fn start(&mut self, node: usize, address: usize, mut disk: Disk) -> usize {
        let found = disk.watermark();
        disk.boot_history.record_boot(self.next_value(), found);
        let process = Process {
            node,
            address,
            alive: true,
            is_fenced: false,
            peers: KnownPeers::from_stored(disk.stored_peers.clone()),
            disk,
            leader_term: None,
        };
        self.processes.push(process);
        let new = self.processes.len() - 1;
        self.process_at.insert(address, new);
        if self
            .process_reached(new, node)
            .is_some_and(|target| target != new)
        {
            self.processes[new].is_fenced = self.flaw != Flaw::NoDialBack;
        }
        self.check_for_rollback(new);
        new
    }

    /// Fences a process if any reachable member has a record that the process does not cover.
    fn check_for_rollback(&mut self, process: usize) {
        for other in self.others(process) {
            if let Some(target) = self.process_reached(process, other)
                && !self.covers_peer_record(target, process)
            {
                self.processes[process].is_fenced = true;
            }
        }
    }

    fn stop(&mut self, process: usize) {
        self.processes[process].alive = false;
        self.connections
            .retain(|(from, to)| *from != process && *to != process);
        let address = self.processes[process].address;
        if self.process_at.get(&address) == Some(&process) {
            self.process_at.remove(&address);
        }
    }

    fn can_communicate(&self, index: usize, other: usize) -> bool {
        let cut = |process: usize| Some(self.processes[process].node) == self.cut_off;
        index == other || !(cut(index) || cut(other))
    }

    /// The process that this one reaches at a node's address.
    fn process_reached(&self, from: usize, node: usize) -> Option<usize> {
        let target = *self.process_at.get(&node)?;
        (self.processes[target].alive && self.can_communicate(from, target)).then_some(target)
    }

    /// Whether a process covers a peer's record of it.
    fn covers_peer_record(&self, peer: usize, subject: usize) -> bool {
        let (peer, subject) = (&self.processes[peer], &self.processes[subject]);
        let record = peer.peers.peer_record(subject.node as u64, 0);
        let disk = &subject.disk;
        self.flaw == Flaw::NoRollbackCheck
            || record.is_none_or(|record| disk.boot_history.covers(&record, disk.watermark()))
    }

    fn boot_id(&self, process: usize) -> u64 {
        let disk = &self.processes[process].disk;
        disk.boot_history.current_boot_id().unwrap()
    }

    fn is_verified(&self, to: usize, from: usize) -> bool {
        let node = self.processes[from].node as u64;
        self.processes[to]
            .peers
            .is_verified(node, self.boot_id(from))
    }

    /// Durably records a process as the verified process of its node.
    fn record_verified(&mut self, at: usize, of: usize) {
        let (node, boot_id) = (self.processes[of].node, self.boot_id(of));
        let peers = &mut self.processes[at].peers;
        peers.record_process(node as u64, boot_id, "", "");
        peers.mark_verified(node as u64, boot_id);
    }

    /// Dials a node. Both sides check the other.
    fn dial(&mut self, from: usize, node: usize) -> Option<usize> {
        let target = self.process_reached(from, node)?;
        if !self.covers_peer_record(from, target) {
            self.processes[target].is_fenced = true;
            return None;
        }
        if !self.is_verified(target, from) {
            let back = self.process_reached(target, self.processes[from].node);
            let is_there = back == Some(from) || self.flaw == Flaw::NoDialBack;
            if !is_there || !self.covers_peer_record(target, from) {
                return None;
            }
            self.record_verified(target, from);
        }
        self.record_verified(from, target);
        self.connections.insert((from, target));
        Some(target)
    }

    /// The process that receives a node's messages: over the existing connection, or a new one.
    fn connection_to(&mut self, from: usize, node: usize) -> Option<usize> {
        let usable = |to: usize| {
            self.processes[to].node == node
                && self.processes[to].alive
                && self.can_communicate(from, to)
                && self.is_verified(from, to)
                && self.is_verified(to, from)
        };
        let mut open = self
            .connections
            .iter()
            .filter(|(ours, to)| *ours == from && usable(*to));
        match open.next() {
            Some((_, to)) => Some(*to),
            None => self.dial(from, node),
        }
        .filter(|to| !self.processes[*to].is_fenced)
    }

    /// Records that one process has accepted an acknowledgement of another.
    fn record_ack(&mut self, by: usize, of: usize, watermark: AckWatermark) {
        let node = self.processes[of].node;
        let had = self.processes[of].disk.watermark();
        assert!(
            had >= self.acknowledged_by[node],
            "node {node} has forgotten {:?}, it has {had:?}",
            self.acknowledged_by[node]
        );
        self.acknowledged_by[node] = self.acknowledged_by[node].max(watermark);
        self.processes[by]
            .peers
            .raise_watermark(node as u64, watermark);
    }

    fn others(&self, process: usize) -> Vec<usize> {
        let own = self.processes[process].node;
        (0..NODES).filter(|node| *node != own).collect()
    }

    fn campaign(&mut self, candidate: usize) {
        let process = &mut self.processes[candidate];
        process.disk.term += 1;
        process.leader_term = None;
        let (term, last) = (process.disk.term, process.disk.last_log_id());
        if !process.disk.boot_history.may_vote_for(last) && self.flaw != Flaw::AnyCandidate {
            return;
        }
        let mut votes = 1;
        for node in self.others(candidate) {
            let Some(voter) = self.connection_to(candidate, node) else {
                continue;
            };
            // The candidate has voted for itself.
            self.record_ack(voter, candidate, watermark_at(term, 0));
            let any = self.flaw == Flaw::AnyCandidate;
            let disk = &mut self.processes[voter].disk;
            if disk.term >= term || !(any || disk.boot_history.may_vote_for(last)) {
                continue;
            }
            disk.term = term;
            let granted = disk.last_log_id() <= last;
            self.processes[voter].leader_term = None;
            if granted {
                votes += 1;
                self.record_ack(candidate, voter, watermark_at(term, 0));
            }
        }
        if votes * 2 > NODES {
            self.become_leader(candidate, term);
        }
    }

    fn become_leader(&mut self, leader: usize, term: u64) {
        let before = self.leaders.insert(term, leader);
        assert!(before.is_none(), "term {term} has two leaders");
        let log = &self.processes[leader].disk.log;
        for value in &self.acknowledged {
            let is_logged = log.iter().any(|(_, logged)| logged == value);
            assert!(is_logged, "write {value} is lost in term {term}");
        }
        self.processes[leader].leader_term = Some(term);
        self.write(leader, term);
    }

    fn write(&mut self, leader: usize, term: u64) {
        let value = self.next_value();
        self.processes[leader].disk.log.push((term, value));
        let log = self.processes[leader].disk.log.clone();
        let last_value = log.len() as u64;
        let mut followers = Vec::new();
        for node in self.others(leader) {
            // Some messages are late.
            if self.random.index(4) == 0 {
                continue;
            }
            let Some(follower) = self.connection_to(leader, node) else {
                continue;
            };
            let disk = &mut self.processes[follower].disk;
            if disk.term > term {
                self.processes[leader].leader_term = None;
                return;
            }
            disk.term = term;
            for (ours, theirs) in disk.log.iter().zip(&log) {
                let same = ours.0 != theirs.0 || ours == theirs;
                assert!(same, "term {} has two entries at one index", ours.0);
            }
            if !disk.log.starts_with(&log) {
                disk.log.clone_from(&log);
            }
            self.processes[follower].leader_term = None;
            self.record_ack(leader, follower, watermark_at(term, last_value));
            followers.push(follower);
        }
        let committed = (followers.len() + 1) * 2 > NODES;
        if committed {
            self.acknowledged.push(value);
        }
        // The next heartbeat announces the commit, which is durable at the leader.
        let last_value = if committed { last_value } else { 0 };
        for follower in followers {
            self.record_ack(follower, leader, watermark_at(term, last_value));
        }
    }

    /// The running processes, ordered by node.
    fn alive(&self) -> Vec<usize> {
        let mut alive = Vec::from_iter(0..self.processes.len());
        alive.retain(|index| self.processes[*index].alive);
        alive.sort_by_key(|index| self.processes[*index].node);
        alive
    }

    fn copies_of(&self, node: usize) -> Vec<Disk> {
        let copies = self.copies.iter().filter(|(of, _)| *of == node);
        copies.map(|(_, disk)| disk.clone()).collect()
    }

    /// The process at a node's recorded address, as opposed to a clone.
    fn member(&self, node: usize) -> Option<usize> {
        let target = self.process_at.get(&node).copied();
        target.filter(|target| self.processes[*target].alive)
    }

    fn step(&mut self) {
        let all = self.alive();
        let index = all[self.random.index(all.len())];
        let node = self.processes[index].node;
        let serves = |node| {
            self.member(node)
                .is_some_and(|target| !self.processes[target].is_fenced)
        };
        let is_healthy = self.cut_off.is_none() && (0..NODES).all(serves);
        match self.random.index(21) {
            0..=9 => {
                if let Some(term) = self.processes[index].leader_term {
                    self.write(index, term);
                }
            }
            10 | 11 if !self.processes[index].is_fenced => self.campaign(index),
            12 if is_healthy => self.restart(node, false),
            13 if is_healthy => self.restart(self.restored, true),
            14 if self.processes.len() < 12 => self.start_clone(index),
            15 if is_healthy => self.cut_off = Some(node),
            16 => self.cut_off = None,
            17 | 18 => self.copies.push((node, self.disk_image(index))),
            19 if is_healthy => self.restore_several(),
            _ => {}
        }
        // Real members retry this continuously.
        for node in 0..NODES {
            if let Some(member) = self.member(node) {
                self.relearn(member);
            }
        }
    }

    /// Restores several members at once, each from one of its own copies.
    fn restore_several(&mut self) {
        let restored: Vec<usize> = (0..NODES).filter(|_| self.random.index(4) > 0).collect();
        let mut disks = Vec::new();
        for node in 0..NODES {
            let copies = self.copies_of(node);
            let now = self.member(node).map(|member| self.disk_image(member));
            let restored = restored.contains(&node) && !copies.is_empty();
            disks.push(match (restored, now) {
                (false, Some(now)) => now,
                _ if copies.is_empty() => return,
                _ => copies[self.random.index(copies.len())].clone(),
            });
        }
        self.alive()
            .into_iter()
            .for_each(|process| self.stop(process));
        // Whatever a majority still has must not be lost.
        let has = |disk: &&Disk, value| disk.log.iter().any(|(_, logged)| *logged == value);
        self.acknowledged.retain(|value| {
            let having = disks.iter().filter(|disk| has(disk, *value));
            having.count() * 2 > NODES
        });
        self.leaders.clear();
        self.copies.clear();
        self.acknowledged_by = disks
            .iter()
            .map(|disk| watermark_at(disk.term, 0))
            .collect();
        for (node, disk) in disks.into_iter().enumerate() {
            self.start(node, node, disk);
        }
        for node in 0..NODES {
            let member = self.member(node).unwrap();
            self.check_for_rollback(member);
        }
        for _ in 0..NODES {
            for node in 0..NODES {
                let member = self.member(node).unwrap();
                self.relearn(member);
            }
        }
        let out = (0..NODES).filter(|node| self.processes[self.member(*node).unwrap()].is_fenced);
        assert_eq!(out.count(), 0, "a member is excluded");
    }

    /// A rolled-back member relearns its history if all other members are reachable and none leads.
    fn relearn(&mut self, process: usize) {
        let others: Vec<usize> = self
            .others(process)
            .into_iter()
            .filter_map(|node| self.process_reached(process, node))
            .collect();
        let led = others.iter().any(|other| {
            let other = &self.processes[*other];
            other.leader_term.is_some() && !other.is_fenced
        });
        if !self.processes[process].is_fenced || others.len() + 1 < NODES || led {
            return;
        }
        let node = self.processes[process].node;
        let disks = others.iter().map(|other| &self.processes[*other].disk);
        let (term, newest) = (
            disks.clone().map(|disk| disk.term).max().unwrap(),
            disks.map(Disk::last_log_id).max().unwrap(),
        );
        let record_at = |other: &usize| self.processes[*other].peers.peer_record(node as u64, 0);
        let records = others.iter().filter_map(record_at);
        let boots = Vec::from_iter(records.map(|record| record.boot_id));
        let mut disk = self.disk_image(process);
        if self.flaw != Flaw::AnyTerm {
            disk.term = disk.term.max(term) + 1;
        }
        let vote = watermark_at(disk.term, 0);
        disk.boot_history
            .relearn(boots, vote, newest.max(disk.last_log_id()));
        self.stop(process);
        self.start(node, node, disk);
    }

    fn restart(&mut self, node: usize, restored: bool) {
        let Some(member) = self.member(node) else {
            return;
        };
        let copies = self.copies_of(node);
        if restored && copies.is_empty() {
            return;
        }
        let disk = if restored {
            copies[self.random.index(copies.len())].clone()
        } else {
            self.disk_image(member)
        };
        self.stop(member);
        self.start(node, node, disk);
    }

    /// Starts a clone at an address of its own. A clone that is fenced stops.
    fn start_clone(&mut self, index: usize) {
        let (node, disk) = (self.processes[index].node, self.disk_image(index));
        let address = NODES + self.processes.len();
        let clone = self.start(node, address, disk);
        if self.processes[clone].is_fenced {
            self.stop(clone);
        }
    }

    /// The state that a process leaves on disk.
    fn disk_image(&self, index: usize) -> Disk {
        let process = &self.processes[index];
        Disk {
            stored_peers: process.peers.to_stored(),
            ..process.disk.clone()
        }
    }
}

/// The number of acknowledged writes. Panics if a rule is violated.
fn run(seed: u64, flaw: Flaw) -> usize {
    let mut world = World::new(seed, flaw);
    for _ in 0..STEPS {
        world.step();
    }
    world.acknowledged.len()
}

/// The number of seeds that fail.
fn count_failing_seeds(flaw: Flaw, limit: usize) -> usize {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let failed = (1..=1000)
        .filter(|&seed| std::panic::catch_unwind(move || run(seed, flaw)).is_err())
        .take(limit)
        .count();
    std::panic::set_hook(hook);
    failed
}

#[test]
fn no_acknowledged_write_is_lost_sampled() {
    let (seeds, min_writes) = sample::count((SEEDS / 5, 2_000), (SEEDS, 10_000));
    let acknowledged: usize = (1..=seeds)
        .map(|seed| {
            std::panic::catch_unwind(move || run(seed, Flaw::None))
                .unwrap_or_else(|_| panic!("seed {seed}"))
        })
        .sum();
    assert!(acknowledged > min_writes, "{acknowledged}");
}

#[test]
fn without_any_of_the_rules_writes_are_lost() {
    for flaw in [
        Flaw::NoDialBack,
        Flaw::NoRollbackCheck,
        Flaw::AnyCandidate,
        Flaw::AnyTerm,
    ] {
        assert_eq!(count_failing_seeds(flaw, 6), 6);
    }
}
