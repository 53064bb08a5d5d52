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
//! that a majority has is lost. [`forks`] models restored members that do not meet first.

mod forks;

use std::collections::{BTreeMap, BTreeSet};

use super::{Acquaintances, Stored};
use crate::peer::identity::lineage::{Lineage, Promises};
use crate::types::{LeaderId, LogId};

const SEEDS: u64 = 3_000;
const STEPS: usize = 120;
const NODES: usize = 3;

/// The rule that is switched off, to show that the model detects its absence.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    All,
    /// No member dials back.
    NoAddress,
    /// No member checks for rollbacks.
    NoMemory,
    /// A member that has relearned its history votes for any candidate.
    AnyCandidate,
    /// A member that has relearned its history may vote in an earlier term.
    AnyTerm,
}

/// A small reproducible generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % end as u64).unwrap()
    }
}

#[derive(Clone, Default)]
struct Disk {
    lineage: Lineage,
    term: u64,
    /// (term, value)
    log: Vec<(u64, u64)>,
    stored: Stored,
}

impl Disk {
    fn promises(&self) -> Promises {
        promises(self.term, self.log.len() as u64)
    }

    fn last(&self) -> Option<LogId> {
        let (term, _) = self.log.last()?;
        Some(LogId::new(LeaderId::new(*term, 0), self.log.len() as u64))
    }
}

/// A watermark in a term. In this model, a term has only one leader.
fn promises(term: u64, next: u64) -> Promises {
    Promises {
        term,
        candidate: 0,
        next,
    }
}

struct Process {
    node: usize,
    address: usize,
    alive: bool,
    /// Whether the process was found to be rolled back or a duplicate.
    out: bool,
    disk: Disk,
    peers: Acquaintances,
    leads: Option<u64>,
}

struct World {
    rules: Rules,
    random: Random,
    next: u64,
    processes: Vec<Process>,
    /// The process that is reached at each address. The recorded address of a node is its number.
    at: BTreeMap<usize, usize>,
    connections: BTreeSet<(usize, usize)>,
    cut_off: Option<usize>,
    /// The node that is restored from copies.
    restored: usize,
    /// The copies, each with its node.
    copies: Vec<(usize, Disk)>,
    acknowledged: Vec<u64>,
    leaders: BTreeMap<u64, usize>,
    /// What each node has acknowledged to processes that accepted it.
    promised: Vec<Promises>,
}

impl World {
    fn new(seed: u64, rules: Rules) -> World {
        let mut world = World {
            rules,
            random: Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1),
            next: 1,
            processes: Vec::new(),
            at: BTreeMap::new(),
            connections: BTreeSet::new(),
            cut_off: None,
            restored: usize::try_from(seed).unwrap() % NODES,
            copies: Vec::new(),
            acknowledged: Vec::new(),
            leaders: BTreeMap::new(),
            promised: vec![Promises::default(); NODES],
        };
        for node in 0..NODES {
            world.start(node, node, Disk::default());
        }
        world
    }

    fn draw(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Starts a process. Before it participates, it checks for a rollback with every member that it can reach.
    fn start(&mut self, node: usize, address: usize, mut disk: Disk) -> usize {
        let found = disk.promises();
        disk.lineage.begin(self.draw(), found);
        let process = Process {
            node,
            address,
            alive: true,
            out: false,
            peers: Acquaintances::from_stored(disk.stored.clone()),
            disk,
            leads: None,
        };
        self.processes.push(process);
        let new = self.processes.len() - 1;
        self.at.insert(address, new);
        if self.reached(new, node).is_some_and(|target| target != new) {
            self.processes[new].out = self.rules != Rules::NoAddress;
        }
        self.judge(new);
        new
    }

    /// Fences a process if any reachable member has a record that the process does not cover.
    fn judge(&mut self, process: usize) {
        for other in self.others(process) {
            if let Some(target) = self.reached(process, other)
                && !self.remembers(target, process)
            {
                self.processes[process].out = true;
            }
        }
    }

    fn stop(&mut self, process: usize) {
        self.processes[process].alive = false;
        self.connections
            .retain(|(from, to)| *from != process && *to != process);
        let address = self.processes[process].address;
        if self.at.get(&address) == Some(&process) {
            self.at.remove(&address);
        }
    }

    fn linked(&self, one: usize, other: usize) -> bool {
        let cut = |process: usize| Some(self.processes[process].node) == self.cut_off;
        one == other || !(cut(one) || cut(other))
    }

    /// The process that this one reaches at a node's address.
    fn reached(&self, from: usize, node: usize) -> Option<usize> {
        let target = *self.at.get(&node)?;
        (self.processes[target].alive && self.linked(from, target)).then_some(target)
    }

    /// Whether a process covers a peer's record of it.
    fn remembers(&self, peer: usize, subject: usize) -> bool {
        let (peer, subject) = (&self.processes[peer], &self.processes[subject]);
        let known = peer.peers.known(subject.node as u64, 0);
        self.rules == Rules::NoMemory
            || known.is_none_or(|known| subject.disk.lineage.remembers(&known))
    }

    fn id(&self, process: usize) -> u64 {
        self.processes[process].disk.lineage.current().unwrap()
    }

    fn speaks(&self, to: usize, from: usize) -> bool {
        let node = self.processes[from].node as u64;
        self.processes[to].peers.speaks(node, self.id(from))
    }

    /// Durably records a process as the verified process of its node.
    fn note(&mut self, at: usize, of: usize) {
        let (node, start) = (self.processes[of].node, self.id(of));
        let peers = &mut self.processes[at].peers;
        peers.note(node as u64, start, "", "");
        peers.reached(node as u64, start);
    }

    /// Dials a node. Both sides check the other.
    fn dial(&mut self, from: usize, node: usize) -> Option<usize> {
        let target = self.reached(from, node)?;
        if !self.remembers(from, target) {
            self.processes[target].out = true;
            return None;
        }
        if !self.speaks(target, from) {
            let back = self.reached(target, self.processes[from].node);
            let is_there = back == Some(from) || self.rules == Rules::NoAddress;
            if !is_there || !self.remembers(target, from) {
                return None;
            }
            self.note(target, from);
        }
        self.note(from, target);
        self.connections.insert((from, target));
        Some(target)
    }

    /// The process that receives a node's messages: over the existing connection, or a new one.
    fn connected(&mut self, from: usize, node: usize) -> Option<usize> {
        let usable = |to: usize| {
            self.processes[to].node == node
                && self.processes[to].alive
                && self.linked(from, to)
                && self.speaks(from, to)
                && self.speaks(to, from)
        };
        let mut open = self
            .connections
            .iter()
            .filter(|(ours, to)| *ours == from && usable(*to));
        match open.next() {
            Some((_, to)) => Some(*to),
            None => self.dial(from, node),
        }
        .filter(|to| !self.processes[*to].out)
    }

    /// Records that one process has accepted an acknowledgement of another.
    fn accept(&mut self, by: usize, of: usize, promised: Promises) {
        let node = self.processes[of].node;
        let had = self.processes[of].disk.promises();
        assert!(
            had >= self.promised[node],
            "node {node} has forgotten {:?}, it has {had:?}",
            self.promised[node]
        );
        self.promised[node] = self.promised[node].max(promised);
        self.processes[by].peers.promised(node as u64, promised);
    }

    fn others(&self, process: usize) -> Vec<usize> {
        let own = self.processes[process].node;
        (0..NODES).filter(|node| *node != own).collect()
    }

    fn campaign(&mut self, candidate: usize) {
        let process = &mut self.processes[candidate];
        process.disk.term += 1;
        process.leads = None;
        let (term, last) = (process.disk.term, process.disk.last());
        if !process.disk.lineage.may_elect(last) && self.rules != Rules::AnyCandidate {
            return;
        }
        let mut votes = 1;
        for node in self.others(candidate) {
            let Some(voter) = self.connected(candidate, node) else {
                continue;
            };
            // The candidate has voted for itself.
            self.accept(voter, candidate, promises(term, 0));
            let any = self.rules == Rules::AnyCandidate;
            let disk = &mut self.processes[voter].disk;
            if disk.term >= term || !(any || disk.lineage.may_elect(last)) {
                continue;
            }
            disk.term = term;
            let granted = disk.last() <= last;
            self.processes[voter].leads = None;
            if granted {
                votes += 1;
                self.accept(candidate, voter, promises(term, 0));
            }
        }
        if votes * 2 > NODES {
            self.lead(candidate, term);
        }
    }

    fn lead(&mut self, leader: usize, term: u64) {
        let before = self.leaders.insert(term, leader);
        assert!(before.is_none(), "term {term} has two leaders");
        let log = &self.processes[leader].disk.log;
        for value in &self.acknowledged {
            let is_logged = log.iter().any(|(_, logged)| logged == value);
            assert!(is_logged, "write {value} is lost in term {term}");
        }
        self.processes[leader].leads = Some(term);
        self.write(leader, term);
    }

    fn write(&mut self, leader: usize, term: u64) {
        let value = self.draw();
        self.processes[leader].disk.log.push((term, value));
        let log = self.processes[leader].disk.log.clone();
        let next = log.len() as u64;
        let mut followers = Vec::new();
        for node in self.others(leader) {
            // Some messages are late.
            if self.random.below(4) == 0 {
                continue;
            }
            let Some(follower) = self.connected(leader, node) else {
                continue;
            };
            let disk = &mut self.processes[follower].disk;
            if disk.term > term {
                self.processes[leader].leads = None;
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
            self.processes[follower].leads = None;
            self.accept(leader, follower, promises(term, next));
            followers.push(follower);
        }
        let committed = (followers.len() + 1) * 2 > NODES;
        if committed {
            self.acknowledged.push(value);
        }
        // The next heartbeat announces the commit, which is durable at the leader.
        let next = if committed { next } else { 0 };
        for follower in followers {
            self.accept(follower, leader, promises(term, next));
        }
    }

    fn alive(&self, node: usize) -> Vec<usize> {
        self.processes
            .iter()
            .enumerate()
            .filter(|(_, process)| process.alive && process.node == node)
            .map(|(index, _)| index)
            .collect()
    }

    /// The process at a node's recorded address, as opposed to a clone.
    fn member(&self, node: usize) -> Option<usize> {
        let target = self.at.get(&node).copied();
        target.filter(|target| self.processes[*target].alive)
    }

    fn step(&mut self) {
        let all: Vec<usize> = (0..NODES).flat_map(|node| self.alive(node)).collect();
        let one = all[self.random.below(all.len())];
        let node = self.processes[one].node;
        let serves = |node| {
            self.member(node)
                .is_some_and(|target| !self.processes[target].out)
        };
        let whole = self.cut_off.is_none() && (0..NODES).all(serves);
        match self.random.below(21) {
            0..=9 => {
                if let Some(term) = self.processes[one].leads {
                    self.write(one, term);
                }
            }
            10 | 11 if !self.processes[one].out => self.campaign(one),
            12 if whole => self.restart(node, false),
            13 if whole => self.restart(self.restored, true),
            14 if self.processes.len() < 12 => self.clone_of(one),
            15 if whole => self.cut_off = Some(node),
            16 => self.cut_off = None,
            17 | 18 => self.copy(one),
            19 if whole => self.restore_several(),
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
        let restored: Vec<usize> = (0..NODES).filter(|_| self.random.below(4) > 0).collect();
        let mut disks = Vec::new();
        for node in 0..NODES {
            let copies: Vec<Disk> = self
                .copies
                .iter()
                .filter(|(of, _)| *of == node)
                .map(|(_, disk)| disk.clone())
                .collect();
            let now = self.member(node).map(|member| self.stored(member));
            let restored = restored.contains(&node) && !copies.is_empty();
            disks.push(match (restored, now) {
                (false, Some(now)) => now,
                _ if copies.is_empty() => return,
                _ => copies[self.random.below(copies.len())].clone(),
            });
        }
        let all: Vec<usize> = (0..NODES).flat_map(|node| self.alive(node)).collect();
        all.into_iter().for_each(|process| self.stop(process));
        // Whatever a majority still has must not be lost.
        let has = |disk: &&Disk, value| disk.log.iter().any(|(_, logged)| *logged == value);
        self.acknowledged.retain(|value| {
            let having = disks.iter().filter(|disk| has(disk, *value));
            having.count() * 2 > NODES
        });
        self.leaders.clear();
        self.copies.clear();
        self.promised = disks.iter().map(|disk| promises(disk.term, 0)).collect();
        for (node, disk) in disks.into_iter().enumerate() {
            self.start(node, node, disk);
        }
        for node in 0..NODES {
            let member = self.member(node).unwrap();
            self.judge(member);
        }
        for _ in 0..NODES {
            for node in 0..NODES {
                let member = self.member(node).unwrap();
                self.relearn(member);
            }
        }
        let out = (0..NODES).filter(|node| self.processes[self.member(*node).unwrap()].out);
        assert_eq!(out.count(), 0, "a member is excluded");
    }

    /// A rolled-back member relearns its history if all other members are reachable and none leads.
    fn relearn(&mut self, process: usize) {
        let others: Vec<usize> = self
            .others(process)
            .into_iter()
            .filter_map(|node| self.reached(process, node))
            .collect();
        let led = others.iter().any(|other| {
            let other = &self.processes[*other];
            other.leads.is_some() && !other.out
        });
        if !self.processes[process].out || others.len() + 1 < NODES || led {
            return;
        }
        let node = self.processes[process].node;
        let disks = others.iter().map(|other| &self.processes[*other].disk);
        let (term, newest) = (
            disks.clone().map(|disk| disk.term).max().unwrap(),
            disks.map(Disk::last).max().unwrap(),
        );
        let known: Vec<u64> = others
            .iter()
            .filter_map(|other| {
                let known = self.processes[*other].peers.known(node as u64, 0);
                known.map(|known| known.start)
            })
            .collect();
        let mut disk = self.stored(process);
        if self.rules != Rules::AnyTerm {
            disk.term = disk.term.max(term) + 1;
        }
        let vote = promises(disk.term, 0);
        disk.lineage.relearn(known, vote, newest.max(disk.last()));
        self.stop(process);
        self.start(node, node, disk);
    }

    fn restart(&mut self, node: usize, restored: bool) {
        let Some(member) = self.member(node) else {
            return;
        };
        let copies: Vec<Disk> = self
            .copies
            .iter()
            .filter(|(of, _)| *of == node)
            .map(|(_, disk)| disk.clone())
            .collect();
        if restored && copies.is_empty() {
            return;
        }
        let disk = if restored {
            copies[self.random.below(copies.len())].clone()
        } else {
            self.stored(member)
        };
        self.stop(member);
        self.start(node, node, disk);
    }

    /// Starts a clone at an address of its own. A clone that is fenced stops.
    fn clone_of(&mut self, one: usize) {
        let (node, disk) = (self.processes[one].node, self.stored(one));
        let address = NODES + self.processes.len();
        let clone = self.start(node, address, disk);
        if self.processes[clone].out {
            self.stop(clone);
        }
    }

    /// The state that a process leaves on disk.
    fn stored(&self, one: usize) -> Disk {
        let process = &self.processes[one];
        Disk {
            stored: process.peers.to_stored(),
            ..process.disk.clone()
        }
    }

    fn copy(&mut self, one: usize) {
        let node = self.processes[one].node;
        self.copies.push((node, self.stored(one)));
    }
}

/// The number of acknowledged writes. Panics if a rule is violated.
fn run(seed: u64, rules: Rules) -> usize {
    let mut world = World::new(seed, rules);
    for _ in 0..STEPS {
        world.step();
    }
    world.acknowledged.len()
}

/// The number of seeds that fail.
fn wrong(rules: Rules, most: usize) -> usize {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let failed = (1..=1000)
        .filter(|seed| {
            let seed = *seed;
            std::panic::catch_unwind(move || run(seed, rules)).is_err()
        })
        .take(most)
        .count();
    std::panic::set_hook(hook);
    failed
}

#[test]
fn no_acknowledged_write_is_lost() {
    let acknowledged: usize = (1..=SEEDS)
        .map(|seed| {
            std::panic::catch_unwind(move || run(seed, Rules::All))
                .unwrap_or_else(|_| panic!("seed {seed}"))
        })
        .sum();
    assert!(acknowledged > 10_000, "{acknowledged}");
}

#[test]
fn without_any_of_the_rules_writes_are_lost() {
    for rules in [
        Rules::NoAddress,
        Rules::NoMemory,
        Rules::AnyCandidate,
        Rules::AnyTerm,
    ] {
        assert_eq!(wrong(rules, 6), 6);
    }
}
