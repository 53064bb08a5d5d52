//! Models who gives up data in clusters of three and five members, which return from the past at random: from copies of
//! their disks, or with their memory, and with or without a restart in between.
//!
//! Two properties hold in every history: a member that lacks nothing keeps its data, and no member sets its data aside
//! unless the cluster can commit without it. Switching off any condition of the rule violates one of them.

use std::collections::BTreeSet;

use raftlookupd_test_kit::random::Random;

use crate::peer::identity::boot_history::{AckWatermark, BootHistory, PeerRecord, new_boot_id};
use crate::peer::identity::known_peers::KnownPeers;
use crate::types::{LeaderId, LogId};

const SEEDS: u64 = 300;
const STEPS: usize = 40;

/// The rule that is switched off, to show that the model detects its absence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    None,
    /// A member that a peer refuses believes that it was restored, without checking its own data path.
    PeersWord,
    /// The leader confirms the quorum that it remembers.
    RememberedQuorum,
    /// The leader's new round counts the member that asks.
    QuorumWithTheMember,
    /// A member relearns its history although it has continued since its restore.
    RelearnsAfterFork,
    /// A process believes that it has everything that was recorded under its own boot id.
    TrustsRunningBoot,
}

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    IntactDataSetAside,
    SetAsideWithoutQuorum,
    WriteLost,
    RestoreNotNoticed,
    MemberLeftOut,
}

type Checked = Result<(), Violation>;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum State {
    #[default]
    Down,
    Serving,
    /// It was restored, and waits for a quorum without it, or for all other members.
    Waiting,
}

#[derive(Clone, Default)]
struct Disk {
    boot_history: BootHistory,
    vote: LeaderId,
    /// (leader, value)
    log: Vec<(LeaderId, u64)>,
    /// The number of applied entries.
    applied: usize,
    /// Known only to the model: when the member last started or acknowledged something.
    changed_at: u64,
}

#[derive(Default)]
struct Member {
    disk: Disk,
    peers: KnownPeers,
    state: State,
    acknowledged: AckWatermark,
    is_leader: bool,
    /// Whether it has committed an entry as the leader.
    remembers_quorum: bool,
}

impl Member {
    fn last_log_id(&self) -> Option<LogId> {
        let (leader, _) = self.disk.log.last()?;
        Some(LogId::new(*leader, self.disk.log.len() as u64))
    }

    fn copy_disk(&self) -> Member {
        Member {
            disk: self.disk.clone(),
            peers: KnownPeers::from_stored(self.peers.to_stored()),
            ..Member::default()
        }
    }

    fn copy_with_memory(&self) -> Member {
        Member {
            state: self.state,
            acknowledged: self.acknowledged,
            is_leader: self.is_leader,
            remembers_quorum: self.remembers_quorum,
            ..self.copy_disk()
        }
    }

    /// Whether this member can continue with another's log. If not, the entries or the state hashes reveal that.
    fn can_follow(&self, other: &Member) -> bool {
        let mut entries = self.disk.log.iter().zip(&other.disk.log).enumerate();
        entries.all(|(index, (ours, theirs))| {
            ours == theirs || (ours.0 != theirs.0 && index >= self.disk.applied)
        }) && other.disk.log.len() >= self.disk.applied
    }
}

struct World {
    flaw: Flaw,
    random: Random,
    /// Orders starts, and makes each written value unique.
    time: u64,
    members: Vec<Member>,
    /// The members whose data path has lost a part of its past.
    lacking: BTreeSet<usize>,
    acknowledged_writes: Vec<u64>,
    set_aside_count: usize,
}

impl World {
    /// A cluster in which all members have met.
    fn new(seed: u64, flaw: Flaw) -> Result<World, Violation> {
        let size = if seed.is_multiple_of(2) { 3 } else { 5 };
        let mut world = World {
            flaw,
            random: Random::new(seed, 0),
            time: 0,
            members: (0..size).map(|_| Member::default()).collect(),
            lacking: BTreeSet::new(),
            acknowledged_writes: Vec::new(),
            set_aside_count: 0,
        };
        world.settle()?;
        Ok(world)
    }

    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    fn all(&self) -> std::ops::Range<usize> {
        0..self.members.len()
    }

    fn random_member(&mut self) -> usize {
        self.random.index(self.members.len())
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.members.len()
    }

    fn running(&self) -> Vec<usize> {
        let is_running = |member: &usize| self.members[*member].state != State::Down;
        self.all().filter(is_running).collect()
    }

    /// A peer's record of a member, if the member does not cover it.
    fn uncovered_record(&self, member: usize, peer: usize) -> Option<PeerRecord> {
        let record = self.members[peer].peers.peer_record(member as u64, 0)?;
        let member = &self.members[member];
        let acknowledged = match self.flaw {
            Flaw::TrustsRunningBoot => record.watermark,
            _ => member.acknowledged,
        };
        (!member.disk.boot_history.covers(&record, acknowledged)).then_some(record)
    }

    fn refuse_each_other(&self, member: usize, peer: usize) -> bool {
        let record = self.uncovered_record(member, peer);
        record.or(self.uncovered_record(peer, member)).is_some()
    }

    fn has_forked(&self, member: usize, peer: usize) -> bool {
        let record = self.uncovered_record(member, peer);
        let member = &self.members[member];
        let has_forked = |record| {
            let boot_history = &member.disk.boot_history;
            boot_history.has_forked(&record, member.acknowledged)
        };
        self.flaw != Flaw::RelearnsAfterFork && record.is_some_and(has_forked)
    }

    /// The serving members that accept this one and are accepted by it, itself included.
    fn connected_members(&self, member: usize) -> Vec<usize> {
        let serves = |index: usize| self.members[index].state == State::Serving;
        let is_connected = |peer: &usize| serves(*peer) && !self.refuse_each_other(member, *peer);
        self.all()
            .filter(|peer| serves(member) && is_connected(peer))
            .collect()
    }

    /// The members that would acknowledge an entry of this leader now, itself included.
    fn followers(&self, leader: usize) -> Vec<usize> {
        let mut followers = self.connected_members(leader);
        let leader = &self.members[leader];
        followers.retain(|follower| {
            let follower = &self.members[*follower];
            leader.is_leader
                && follower.disk.vote <= leader.disk.vote
                && follower.can_follow(leader)
        });
        followers
    }

    /// A leader with a quorum.
    fn leader(&self) -> Option<usize> {
        self.all().find(|member| {
            self.members[*member].is_leader && self.is_majority(self.followers(*member).len())
        })
    }

    fn stop(&mut self, member: usize) {
        self.members[member] = self.members[member].copy_disk();
    }

    fn start(&mut self, member: usize) {
        self.stop(member);
        let now = self.tick();
        let id = new_boot_id(now, self.random.index(usize::MAX) as u64);
        let started = &mut self.members[member];
        started.acknowledged = AckWatermark::new(started.disk.vote, started.disk.log.len() as u64);
        started
            .disk
            .boot_history
            .record_boot(id, started.acknowledged);
        started.disk.changed_at = now;
        started.state = State::Serving;
        self.shake_hands();
    }

    fn restore(&mut self, member: usize, copy: &Member) {
        if copy.disk.changed_at != self.members[member].disk.changed_at {
            self.lacking.insert(member);
        }
        self.members[member] = copy.copy_with_memory();
        self.shake_hands();
    }

    /// All running members dial each other.
    fn shake_hands(&mut self) {
        let running = self.running();
        for &member in &running {
            let stops = |peer: &usize| {
                self.uncovered_record(member, *peer).is_some() && !self.has_forked(member, *peer)
            };
            if self.members[member].state == State::Serving && running.iter().any(stops) {
                self.members[member].state = State::Waiting;
                self.members[member].is_leader = false;
            }
        }
        for member in running {
            let boot_history = &self.members[member].disk.boot_history;
            let boot_id = boot_history.current_boot_id().unwrap();
            for peer in self.connected_members(member) {
                if peer != member {
                    let known = &mut self.members[peer].peers;
                    known.record_process(member as u64, boot_id, "", "");
                }
            }
        }
    }

    /// Sends a message from which the witness derives a watermark of the member.
    fn acknowledge(&mut self, member: usize, witness: usize, watermark: AckWatermark) {
        let now = self.tick();
        let sender = &mut self.members[member];
        sender.acknowledged = sender.acknowledged.max(watermark);
        sender.disk.changed_at = now;
        let known = &mut self.members[witness].peers;
        known.raise_watermark(member as u64, watermark);
    }

    /// Lets a running member set its data aside or relearn its history, if the rules allow that.
    fn recover(&mut self, member: usize) -> Checked {
        let running = self.running();
        let is_witness = |peer: &usize| match self.flaw {
            Flaw::PeersWord => self.refuse_each_other(member, *peer),
            _ => self.uncovered_record(member, *peer).is_some(),
        };
        let is_waiting = self.members[member].state == State::Waiting;
        if !running.contains(&member) || !(is_waiting || running.iter().any(is_witness)) {
            return Ok(());
        }
        if running
            .iter()
            .any(|leader| self.confirms_quorum(*leader, member))
        {
            return self.set_aside(member);
        }
        if is_waiting && self.leader().is_none() && running.len() == self.members.len() {
            self.relearn(member);
        }
        Ok(())
    }

    fn confirms_quorum(&self, leader: usize, without: usize) -> bool {
        let mut quorum = self.followers(leader);
        if self.flaw != Flaw::QuorumWithTheMember {
            quorum.retain(|voter| *voter != without);
        }
        let is_confirmed = match self.flaw {
            Flaw::RememberedQuorum => self.members[leader].remembers_quorum,
            _ => self.is_majority(quorum.len()),
        };
        leader != without && self.members[leader].is_leader && is_confirmed
    }

    /// Checks the two properties, and lets the member rejoin.
    fn set_aside(&mut self, member: usize) -> Checked {
        if !self.lacking.contains(&member) {
            return Err(Violation::IntactDataSetAside);
        }
        self.stop(member);
        let leader = self.leader().ok_or(Violation::SetAsideWithoutQuorum)?;
        self.set_aside_count += 1;
        self.rejoin(member, leader);
        Ok(())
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
        self.lacking.remove(&member);
        for peer in &mut self.members {
            peer.peers.stored.0.remove(&(member as u64));
        }
        self.start(member);
    }

    fn relearn(&mut self, member: usize) {
        let sources: Vec<&Member> = self
            .all()
            .filter(|peer| !self.has_forked(member, *peer))
            .map(|peer| &self.members[peer])
            .collect();
        let terms = sources.iter().map(|source| source.disk.vote.term);
        let term = terms.max().unwrap();
        let newest = sources
            .iter()
            .filter_map(|source| source.last_log_id())
            .max();
        let records = sources
            .iter()
            .filter_map(|source| source.peers.peer_record(member as u64, 0));
        let boots: Vec<u64> = records.map(|record| record.boot_id).collect();
        let disk = &mut self.members[member].disk;
        disk.vote = LeaderId::new(term + 1, member as u64);
        disk.boot_history
            .relearn(boots, AckWatermark::new(disk.vote, 0), newest);
        self.start(member);
    }

    /// Campaigns after a pre-vote. Some requests for votes are lost.
    fn campaign(&mut self, candidate: usize) {
        let last = self.members[candidate].last_log_id();
        let connected = self.connected_members(candidate);
        let mut voters = connected.clone();
        voters.retain(|voter| {
            let voter = &self.members[*voter];
            voter.last_log_id() <= last
                && voter.disk.boot_history.may_vote_for(last)
                && voter.can_follow(&self.members[candidate])
        });
        if self.leader().is_some()
            || !voters.contains(&candidate)
            || !self.is_majority(voters.len())
        {
            return;
        }
        let terms = connected
            .iter()
            .map(|peer| self.members[*peer].disk.vote.term);
        let vote = LeaderId::new(terms.max().unwrap() + 1, candidate as u64);
        voters.retain(|voter| *voter == candidate || self.random.index(8) > 0);
        for &voter in &voters {
            self.members[voter].disk.vote = vote;
            self.members[voter].is_leader = false;
            self.acknowledge(candidate, voter, AckWatermark::new(vote, 0));
            self.acknowledge(voter, candidate, AckWatermark::new(vote, 0));
        }
        self.members[candidate].is_leader = self.is_majority(voters.len());
        self.write(candidate);
    }

    /// Appends an entry if this member believes that it leads, and commits the entry if it does.
    fn write(&mut self, leader: usize) {
        if !self.members[leader].is_leader {
            return;
        }
        let (value, vote) = (self.tick(), self.members[leader].disk.vote);
        self.members[leader].disk.log.push((vote, value));
        let (log, followers) = (
            self.members[leader].disk.log.clone(),
            self.followers(leader),
        );
        if self.is_majority(followers.len()) {
            self.members[leader].disk.applied = log.len();
            self.members[leader].remembers_quorum = true;
            self.acknowledged_writes.push(value);
        }
        let applied = self.members[leader].disk.applied;
        for follower in followers {
            let member = &mut self.members[follower];
            member.disk.log.clone_from(&log);
            member.disk.vote = vote;
            member.disk.applied = member.disk.applied.max(applied);
            member.is_leader = follower == leader;
            if follower != leader {
                self.acknowledge(follower, leader, AckWatermark::new(vote, log.len() as u64));
                self.acknowledge(leader, follower, AckWatermark::new(vote, applied as u64));
            }
        }
    }

    fn random_step(&mut self) -> Checked {
        let member = self.random_member();
        match self.random.index(8) {
            0 => self.stop(member),
            1 | 2 => self.start(member),
            3 | 4 => self.campaign(member),
            5 => self.recover(member)?,
            _ => self.all().for_each(|member| self.write(member)),
        }
        Ok(())
    }

    /// Starts all members, and gives them time to agree.
    fn settle(&mut self) -> Checked {
        for member in self.all() {
            if self.members[member].state == State::Down {
                self.start(member);
            }
        }
        for _ in 0..20 {
            for member in self.all() {
                self.campaign(member);
                self.recover(member)?;
                self.write(member);
            }
            if self.left_out().is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// The members that do not follow a leader with a quorum.
    fn left_out(&self) -> Vec<usize> {
        let followers = self.leader().map(|leader| self.followers(leader));
        let followers = followers.unwrap_or_default();
        self.all()
            .filter(|member| !followers.contains(member))
            .collect()
    }

    /// Checks that all members follow one leader, which has every acknowledged write.
    fn check_recovered(&self) -> Checked {
        let leader = self.leader().filter(|_| self.left_out().is_empty());
        let log = &self.members[leader.ok_or(Violation::MemberLeftOut)?]
            .disk
            .log;
        let is_logged = |value: &u64| log.iter().any(|(_, logged)| logged == value);
        let is_complete = self.acknowledged_writes.iter().all(is_logged);
        is_complete.then_some(()).ok_or(Violation::WriteLost)
    }
}

/// Any member returns to any of its copies at any time. Returns how often data was set aside.
fn random_restores(seed: u64, flaw: Flaw) -> Result<usize, Violation> {
    let mut world = World::new(seed, flaw)?;
    let mut copies: Vec<(usize, Member)> = Vec::new();
    for _ in 0..3 * STEPS {
        let member = world.random_member();
        let set_aside_count = world.set_aside_count;
        match world.random.index(16) {
            0 => copies.push((member, world.members[member].copy_disk())),
            1 | 2 => copies.push((member, world.members[member].copy_with_memory())),
            3 if !copies.is_empty() => {
                let (member, copy) = &copies[world.random.index(copies.len())];
                world.restore(*member, copy);
            }
            4 | 5 => world.recover(member)?,
            _ => world.random_step()?,
        }
        if world.set_aside_count != set_aside_count {
            // The copies refer to a node id that the model has reused.
            copies.clear();
        }
    }
    world.settle()?;
    Ok(world.set_aside_count)
}

/// One machine returns to a snapshot with memory, while all other members run. The cluster recovers by itself.
fn one_machine_is_reverted(seed: u64, flaw: Flaw) -> Checked {
    let mut world = World::new(seed, flaw)?;
    let member = world.random_member();
    let snapshot = world.members[member].copy_with_memory();
    if world.random.index(2) == 0 {
        let restarted = world.random_member();
        world.start(restarted);
    }
    world.settle()?;
    world.restore(member, &snapshot);
    world.write(member);
    world.settle()?;
    if world.lacking.contains(&member) {
        return Err(Violation::RestoreNotNoticed);
    }
    world.check_recovered()
}

/// Most members are restored from copies of their disks, and may continue without the others. The cluster recovers once
/// the operator has set aside the data of the members that are left out, and keeps every write since the restore.
fn several_disks_are_restored(seed: u64, flaw: Flaw) -> Checked {
    let mut world = World::new(seed, flaw)?;
    let mut copies: Vec<Member> = world.members.iter().map(Member::copy_disk).collect();
    for _ in 0..2 {
        world.all().for_each(|member| world.stop(member));
        (0..STEPS).try_for_each(|_| world.random_step())?;
        world.settle()?;
        let newer = world.random.index(2 * copies.len());
        if let Some(copy) = copies.get_mut(newer) {
            *copy = world.members[newer].copy_disk();
        }
    }
    // All members meet, so that those that are not restored have records with which to detect a rollback.
    world.all().for_each(|member| world.start(member));
    world.settle()?;
    world.all().for_each(|member| world.stop(member));
    for (member, copy) in copies.iter().enumerate() {
        if world.random.index(4) > 0 {
            world.restore(member, copy);
        }
    }
    world.acknowledged_writes.clear();
    (0..STEPS).try_for_each(|_| world.random_step())?;
    world.settle()?;
    while let (Some(leader), Some(member)) = (world.leader(), world.left_out().pop()) {
        world.rejoin(member, leader);
    }
    world.check_recovered()
}

/// The first violation in the histories of this kind, with its seed.
fn first_violation<T>(
    history: fn(u64, Flaw) -> Result<T, Violation>,
    flaw: Flaw,
) -> Option<(u64, Violation)> {
    (1..=SEEDS).find_map(|seed| Some((seed, history(seed, flaw).err()?)))
}

#[test]
fn only_a_restored_member_gives_up_data_and_only_to_a_quorum_without_it() {
    let mut set_aside_count = 0;
    for seed in 1..=SEEDS {
        let result = random_restores(seed, Flaw::None);
        set_aside_count += result.unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"));
    }
    assert!(set_aside_count > SEEDS as usize / 2, "{set_aside_count}");
}

#[test]
fn each_condition_of_the_rule_is_needed() {
    for (flaw, expected) in [
        (Flaw::PeersWord, Violation::IntactDataSetAside),
        (Flaw::RememberedQuorum, Violation::SetAsideWithoutQuorum),
        (Flaw::QuorumWithTheMember, Violation::SetAsideWithoutQuorum),
    ] {
        let found = first_violation(random_restores, flaw);
        assert_eq!(found.map(|(_, found)| found), Some(expected), "{flaw:?}");
    }
}

#[test]
fn a_reverted_machine_is_noticed_with_or_without_a_restart_in_between() {
    assert_eq!(first_violation(one_machine_is_reverted, Flaw::None), None);
    assert!(first_violation(one_machine_is_reverted, Flaw::TrustsRunningBoot).is_some());
}

#[test]
fn a_restored_majority_keeps_the_writes_since_the_restore() {
    assert_eq!(
        first_violation(several_disks_are_restored, Flaw::None),
        None
    );
    assert!(first_violation(several_disks_are_restored, Flaw::RelearnsAfterFork).is_some());
}
