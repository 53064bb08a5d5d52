//! Injects faults into a cluster, and heals them.

use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;

use super::cluster::Cluster;
use super::http::Answer;
use super::load::lists;
use super::member::Member;
use super::membership_faults::Change;
use super::proxy::{Link, Links};
use super::run::{Ports, Run};
use super::{free_port, wait_until};

/// All faults except `RestartAll` leave a majority unaffected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    KillLeader,
    KillFollower,
    /// SIGTERM and a start.
    StopLeader,
    PauseLeader,
    PauseFollower,
    /// Isolated in both directions.
    IsolateLeader,
    IsolateFollower,
    /// The other members cannot dial the member, but the member can dial them.
    CutTowards,
    CutFrom,
    /// All data to and from the member is lost, but connections stay open.
    Stall,
    /// Adds a delay of 20 to 40 ms to and from the member.
    Slow,
    /// Requests of the member arrive after it has timed out and resent them.
    Delayed,
    RestartAll,
    Wipe,
    /// Down long enough to be recorded as away.
    Away,
    /// Down for longer than the member keeps the claims of stopped nsqds.
    Absent,
    Change(Change),
}

/// A member is recorded as away 3 s after its last keep-alive.
const AWAY: Duration = Duration::from_secs(4);

/// Claims that only an absent member holds are removed 45 s after the nsqd has stopped.
const ABSENT: Duration = Duration::from_secs(70);

impl Fault {
    pub const ALL: [Fault; 24] = [
        Fault::KillLeader,
        Fault::KillFollower,
        Fault::StopLeader,
        Fault::PauseLeader,
        Fault::PauseFollower,
        Fault::IsolateLeader,
        Fault::IsolateFollower,
        Fault::CutTowards,
        Fault::CutFrom,
        Fault::Stall,
        Fault::Slow,
        Fault::Delayed,
        Fault::RestartAll,
        Fault::Wipe,
        Fault::Away,
        Fault::Absent,
        Fault::Change(Change::RemoveAndAdd),
        Fault::Change(Change::ReplaceSameName),
        Fault::Change(Change::ReplaceDead),
        Fault::Change(Change::ReplaceAlive),
        Fault::Change(Change::Move),
        Fault::Change(Change::Clone),
        Fault::Change(Change::Restore),
        Fault::Change(Change::TransferLeader),
    ];

    pub fn name(self) -> &'static str {
        match self {
            Fault::KillLeader => "kill leader",
            Fault::KillFollower => "kill follower",
            Fault::StopLeader => "stop leader",
            Fault::PauseLeader => "pause leader",
            Fault::PauseFollower => "pause follower",
            Fault::IsolateLeader => "isolate leader",
            Fault::IsolateFollower => "isolate follower",
            Fault::CutTowards => "cut towards",
            Fault::CutFrom => "cut from",
            Fault::Stall => "stall",
            Fault::Slow => "slow",
            Fault::Delayed => "delayed",
            Fault::RestartAll => "restart all",
            Fault::Wipe => "wipe",
            Fault::Away => "away",
            Fault::Absent => "absent",
            Fault::Change(change) => change.name(),
        }
    }

    /// Additional duration of the fault.
    pub fn longer(self) -> Duration {
        match self {
            Fault::Away => AWAY,
            Fault::Absent => ABSENT,
            _ => Duration::ZERO,
        }
    }

    /// Chooses the affected member, given the leader.
    fn victim(self, leader: usize, random: &mut StdRng) -> usize {
        match self {
            Fault::KillLeader | Fault::StopLeader | Fault::PauseLeader | Fault::IsolateLeader => {
                leader
            }
            Fault::KillFollower
            | Fault::PauseFollower
            | Fault::IsolateFollower
            | Fault::Wipe
            | Fault::Away
            | Fault::Absent => (leader + random.random_range(1..3)) % 3,
            _ => random.random_range(0..3),
        }
    }

    /// Returns the states of the victim's inbound and outbound links.
    fn links(self, random: &mut StdRng) -> Option<(Link, Link)> {
        match self {
            Fault::IsolateLeader | Fault::IsolateFollower => Some((Link::Cut, Link::Cut)),
            Fault::CutTowards => Some((Link::Cut, Link::Pass)),
            Fault::CutFrom => Some((Link::Pass, Link::Cut)),
            Fault::Stall => Some((Link::Stall, Link::Stall)),
            Fault::Slow => {
                let slow = Link::Slow(Duration::from_millis(random.random_range(20..40)));
                Some((slow, slow))
            }
            Fault::Delayed => {
                let late = Duration::from_millis(random.random_range(1_050..1_600));
                Some((Link::Pass, Link::Slow(late)))
            }
            _ => None,
        }
    }
}

/// Three members whose peer connections go through proxies.
pub struct Faulty {
    pub cluster: Cluster,
    pub links: Links,
    /// The ports at which the members reach each other.
    proxies: Vec<u16>,
    /// Flags of all members.
    args: Vec<String>,
    /// Counter for unique names.
    given: usize,
    /// The number of member starts so far.
    starts: usize,
}

impl Faulty {
    pub fn start(args: &[&str]) -> Faulty {
        let cluster = Cluster::prepare(3, args);
        let names = cluster.members.iter().map(|member| member.name.clone());
        let mut faulty = Faulty {
            links: Links::new(names.collect()),
            proxies: (0..3).map(|_| free_port()).collect(),
            args: args.iter().map(ToString::to_string).collect(),
            given: 0,
            starts: 0,
            cluster,
        };
        for (number, member) in faulty.cluster.members.iter().enumerate() {
            let proxy = faulty.proxies[number];
            faulty.links.listen(proxy, number, member.peer);
        }
        faulty.relist();
        (0..3).for_each(|member| faulty.start_member(member));
        faulty.cluster.wait_ready();
        faulty
    }

    /// Returns the address at which the others reach the member.
    pub fn address(&self, member: usize) -> String {
        format!("127.0.0.1:{}", self.proxies[member])
    }

    /// Updates `--initial-cluster` of all members for their next starts.
    pub fn relist(&mut self) {
        let members = self.cluster.members.iter().enumerate();
        let list: Vec<String> = members
            .map(|(number, member)| format!("{}={}", member.name, self.address(number)))
            .collect();
        for number in 0..3 {
            let mut args = self.args.clone();
            args.push(format!("--initial-cluster={}", list.join(",")));
            // This flag overrides an earlier one.
            let address = self.address(number);
            args.push(format!("--peer-broadcast-address={address}"));
            self.cluster.members[number].args = args;
        }
    }

    /// Moves the member to a new address, and closes the old address.
    pub fn give_address(&mut self, member: usize) {
        let before = self.give_another_address(member);
        self.links.leave(before);
    }

    /// Moves the member to a new address, but keeps the old address open, and returns its port.
    pub fn give_another_address(&mut self, member: usize) -> u16 {
        let peer = self.cluster.members[member].peer;
        let proxy = free_port();
        self.links.listen(proxy, member, peer);
        std::mem::replace(&mut self.proxies[member], proxy)
    }

    /// Replaces a member, and returns the old one.
    pub fn give_place(&mut self, member: usize, newcomer: Member) -> Member {
        self.links.call(member, &newcomer.name);
        std::mem::replace(&mut self.cluster.members[member], newcomer)
    }

    /// Returns a unique number.
    pub fn next(&mut self) -> usize {
        self.given += 1;
        self.given
    }

    pub fn start_member(&mut self, member: usize) {
        self.cluster.members[member].start();
        self.links.up(member);
        self.starts += 1;
    }

    pub fn kill(&mut self, member: usize) {
        self.links.down(member);
        self.cluster.members[member].kill();
    }

    /// SIGSTOP.
    pub fn pause(&self, member: usize) {
        self.cluster.members[member].pause();
    }

    /// SIGCONT.
    pub fn resume(&self, member: usize) {
        self.cluster.members[member].resume();
    }

    pub fn ports(&self) -> Vec<Ports> {
        let members = self.cluster.members.iter().enumerate();
        members
            .map(|(member, its)| Ports {
                member,
                tcp: its.tcp,
                http: its.http,
            })
            .collect()
    }

    /// Injects the fault, waits, heals it, and waits until the cluster is healthy.
    pub fn suffer(&mut self, fault: Fault, lasting: Duration, run: &Run, random: &mut StdRng) {
        let victim = fault.victim(self.cluster.leader(), random);
        let links = fault.links(random);
        let starts = self.starts;
        // Gaps in the victim's own service do not count.
        let disturbed: Vec<usize> = match fault {
            Fault::RestartAll => vec![0, 1, 2],
            Fault::Change(Change::Clone | Change::TransferLeader) => Vec::new(),
            _ => vec![victim],
        };
        run.begin_fault(fault.name());
        disturbed.iter().for_each(|member| run.disturb(*member));
        let last = || std::thread::sleep(lasting);
        match fault {
            Fault::KillLeader | Fault::KillFollower | Fault::Away | Fault::Absent => {
                run.ends(victim);
                self.kill(victim);
                last();
                self.start_member(victim);
            }
            Fault::StopLeader => {
                run.ends(victim);
                self.cluster.members[victim].terminate();
                self.links.down(victim);
                last();
                self.start_member(victim);
            }
            Fault::Wipe => self.wipe(victim, lasting, run),
            Fault::Change(change) => self.change(change, victim, lasting, run, random),
            Fault::PauseLeader | Fault::PauseFollower => {
                self.pause(victim);
                last();
                self.resume(victim);
            }
            Fault::RestartAll => {
                (0..3).for_each(|member| run.ends(member));
                (0..3).for_each(|member| self.kill(member));
                (0..3).for_each(|member| self.start_member(member));
            }
            _ => {
                let (inwards, outwards) = links.unwrap();
                self.links.around(victim, inwards, outwards);
                last();
                self.links.heal();
            }
        }
        self.cluster.wait_ready();
        if self.starts > starts {
            run.record_start();
        }
        disturbed.iter().for_each(|member| run.disturb(*member));
        run.end_fault();
    }

    /// Restarts a member without its data, so that it rejoins as a new member. Until the old member is removed, its
    /// claims would count in addition to those at the new member, so the nsqds are blocked meanwhile.
    fn wipe(&mut self, victim: usize, lasting: Duration, run: &Run) {
        self.kill(victim);
        std::thread::sleep(lasting);
        run.hold(victim);
        self.cluster.members[victim].wipe();
        self.start_member(victim);
        self.cluster.members[victim].wait_ready();
        self.release(victim, run);
    }

    /// Lets the nsqds reconnect to the replaced member.
    pub fn release(&self, member: usize, run: &Run) {
        let hosts = run.hosts_at(member);
        wait_until("the lost member's nsqds are gone with it", || {
            let nodes = self.cluster.members[member].get("/nodes?consistency=linearizable");
            let listed = |nodes: &Answer| hosts.iter().any(|host| lists(nodes, host));
            nodes.is_some_and(|nodes| nodes.status == 200 && !listed(&nodes))
        });
        run.release(member);
    }
}
