//! Injects faults into a cluster, and heals them.
//!
//! The submodules hold the clients and the checks of the fault test.

pub mod fault_run;
pub mod hanging_disks;
pub mod health_claims;
pub mod history;
pub mod listing;
pub mod majority_liveness;
pub mod membership_faults;
pub mod multi_session_nsqd;
pub mod short_lived_nsqds;
pub mod unlist_deadline;
pub mod workload;

use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;

use super::cluster::Cluster;
use super::http::Response;
use super::member::Member;
use super::proxy::{LinkState, ProxyNetwork};
use super::{free_port, wait_until};
use fault_run::{FaultRun, MemberPorts};
use hanging_disks::HangingDisks;
use membership_faults::MembershipFault;
use workload::lists_host;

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
    CutInbound,
    CutOutbound,
    /// All data to and from the member is lost, but connections stay open.
    Stall,
    /// Adds a delay of 20 to 40 ms to and from the member.
    Slow,
    /// Requests of the member arrive after it has timed out and resent them.
    Delayed,
    /// Only the connections to and from the member that are already open work.
    NoNewConnections,
    /// The links to and from the member carry 1 Mbit/s.
    Narrow,
    RestartAll,
    Wipe,
    /// Down long enough to be recorded as away.
    Away,
    /// Down for longer than the member keeps the claims of stopped nsqds.
    Absent,
    /// The member cannot dial the others, for longer than a stopped nsqd may stay listed.
    LongCutOutbound,
    /// The others cannot dial the member, for as long.
    LongCutInbound,
    /// The member's syncs do not return, for as long.
    HangDisk,
    Membership(MembershipFault),
}

/// A link of 1 Mbit/s.
pub const NARROW_LINK: LinkState = LinkState::Narrow(125_000);

/// A member is recorded as away 3 s after its last keep-alive.
const AWAY_FAULT_DURATION: Duration = Duration::from_secs(4);

/// Longer than the 45 s for which a restarted member keeps what it has inherited.
const ABSENT_FAULT_DURATION: Duration = Duration::from_secs(70);

/// Long enough for some nsqds to stop, and to miss their [deadline](unlist_deadline).
const LONG_FAULT_DURATION: Duration = Duration::from_secs(20);

impl Fault {
    pub const ALL: [Fault; 29] = [
        Fault::KillLeader,
        Fault::KillFollower,
        Fault::StopLeader,
        Fault::PauseLeader,
        Fault::PauseFollower,
        Fault::IsolateLeader,
        Fault::IsolateFollower,
        Fault::CutInbound,
        Fault::CutOutbound,
        Fault::Stall,
        Fault::Slow,
        Fault::Delayed,
        Fault::NoNewConnections,
        Fault::Narrow,
        Fault::RestartAll,
        Fault::Wipe,
        Fault::Away,
        Fault::Absent,
        Fault::LongCutOutbound,
        Fault::LongCutInbound,
        Fault::HangDisk,
        Fault::Membership(MembershipFault::RemoveAndAdd),
        Fault::Membership(MembershipFault::ReplaceSameName),
        Fault::Membership(MembershipFault::ReplaceDead),
        Fault::Membership(MembershipFault::ReplaceAlive),
        Fault::Membership(MembershipFault::Move),
        Fault::Membership(MembershipFault::Clone),
        Fault::Membership(MembershipFault::Restore),
        Fault::Membership(MembershipFault::TransferLeader),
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
            Fault::CutInbound => "cut towards",
            Fault::CutOutbound => "cut from",
            Fault::Stall => "stall",
            Fault::Slow => "slow",
            Fault::Delayed => "delayed",
            Fault::NoNewConnections => "no new connections",
            Fault::Narrow => "narrow link",
            Fault::RestartAll => "restart all",
            Fault::Wipe => "wipe",
            Fault::Away => "away",
            Fault::Absent => "absent",
            Fault::LongCutOutbound => "long cut from",
            Fault::LongCutInbound => "long cut towards",
            Fault::HangDisk => "long disk hang",
            Fault::Membership(change) => change.name(),
        }
    }

    /// Additional duration of the fault.
    pub fn extra_duration(self) -> Duration {
        match self {
            Fault::Away => AWAY_FAULT_DURATION,
            Fault::Absent => ABSENT_FAULT_DURATION,
            Fault::LongCutOutbound | Fault::LongCutInbound | Fault::HangDisk => LONG_FAULT_DURATION,
            _ => Duration::ZERO,
        }
    }

    /// Chooses the affected member, given the leader.
    fn choose_victim(self, leader: usize, rng: &mut StdRng) -> usize {
        match self {
            Fault::KillLeader | Fault::StopLeader | Fault::PauseLeader | Fault::IsolateLeader => {
                leader
            }
            Fault::KillFollower
            | Fault::PauseFollower
            | Fault::IsolateFollower
            | Fault::Wipe
            | Fault::Away
            | Fault::Absent => (leader + rng.random_range(1..3)) % 3,
            _ => rng.random_range(0..3),
        }
    }

    /// Returns the states of the victim's inbound and outbound links.
    fn link_states(self, rng: &mut StdRng) -> Option<(LinkState, LinkState)> {
        match self {
            Fault::IsolateLeader | Fault::IsolateFollower => Some((LinkState::Cut, LinkState::Cut)),
            Fault::CutInbound | Fault::LongCutInbound => Some((LinkState::Cut, LinkState::Pass)),
            Fault::CutOutbound | Fault::LongCutOutbound => Some((LinkState::Pass, LinkState::Cut)),
            Fault::Stall => Some((LinkState::Stall, LinkState::Stall)),
            Fault::NoNewConnections => {
                Some((LinkState::NoNewConnections, LinkState::NoNewConnections))
            }
            Fault::Narrow => Some((NARROW_LINK, NARROW_LINK)),
            Fault::Slow => {
                let slow = LinkState::Slow(Duration::from_millis(rng.random_range(20..40)));
                Some((slow, slow))
            }
            Fault::Delayed => {
                let delay = Duration::from_millis(rng.random_range(1_050..1_600));
                Some((LinkState::Pass, LinkState::Slow(delay)))
            }
            _ => None,
        }
    }
}

/// Three members whose peer connections go through proxies.
pub struct FaultyCluster {
    pub cluster: Cluster,
    pub links: ProxyNetwork,
    /// The ports at which the members reach each other.
    proxy_ports: Vec<u16>,
    /// Flags of all members.
    args: Vec<String>,
    /// Counter for unique names.
    last_id: usize,
    /// `None` unless the members' disks can hang.
    disks: Option<HangingDisks>,
}

impl FaultyCluster {
    pub fn start(args: &[&str]) -> FaultyCluster {
        FaultyCluster::start_on(None, args)
    }

    pub fn start_on(disks: Option<HangingDisks>, args: &[&str]) -> FaultyCluster {
        let cluster = Cluster::prepare(3, args);
        let names = cluster.members.iter().map(|member| member.name.clone());
        let mut faulty = FaultyCluster {
            links: ProxyNetwork::new(names.collect()),
            proxy_ports: (0..3).map(|_| free_port()).collect(),
            args: args.iter().map(ToString::to_string).collect(),
            last_id: 0,
            disks,
            cluster,
        };
        for (number, member) in faulty.cluster.members.iter().enumerate() {
            let proxy = faulty.proxy_ports[number];
            faulty.links.listen(proxy, number, member.peer_port);
        }
        faulty.update_initial_cluster();
        (0..3).for_each(|member| faulty.start_member(member));
        faulty.cluster.wait_ready();
        faulty
    }

    /// Returns the address at which the others reach the member.
    pub fn address(&self, member: usize) -> String {
        format!("127.0.0.1:{}", self.proxy_ports[member])
    }

    /// Updates `--initial-cluster` of all members for their next starts.
    pub fn update_initial_cluster(&mut self) {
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
    pub fn move_to_new_address(&mut self, member: usize) {
        let before = self.add_new_address(member);
        self.links.close_port(before);
    }

    /// Moves the member to a new address, but keeps the old address open, and returns its port.
    pub fn add_new_address(&mut self, member: usize) -> u16 {
        let peer = self.cluster.members[member].peer_port;
        let proxy = free_port();
        self.links.listen(proxy, member, peer);
        std::mem::replace(&mut self.proxy_ports[member], proxy)
    }

    /// Replaces a member, and returns the old one.
    pub fn swap_member(&mut self, member: usize, new_member: Member) -> Member {
        self.links.add_name(member, &new_member.name);
        std::mem::replace(&mut self.cluster.members[member], new_member)
    }

    /// Returns a unique number.
    pub fn next_id(&mut self) -> usize {
        self.last_id += 1;
        self.last_id
    }

    pub fn start_member(&mut self, member: usize) {
        if let Some(disks) = &self.disks {
            self.cluster.members[member].shell_prelude = disks.prelude(member);
        }
        self.cluster.members[member].start();
        self.links.mark_up(member);
    }

    pub fn kill(&mut self, member: usize) {
        self.links.mark_down(member);
        self.cluster.members[member].kill();
    }

    /// Cuts all links to and from the member.
    pub fn isolate(&self, member: usize) {
        self.links
            .set_links_of(member, LinkState::Cut, LinkState::Cut);
    }

    pub fn ports(&self) -> Vec<MemberPorts> {
        let members = self.cluster.members.iter().enumerate();
        members
            .map(|(member, process)| MemberPorts {
                member,
                tcp: process.tcp_port,
                http: process.http_port,
            })
            .collect()
    }

    /// Injects the fault, waits, heals it, and waits until the cluster is healthy.
    pub fn inject(&mut self, fault: Fault, duration: Duration, run: &FaultRun, rng: &mut StdRng) {
        let victim = fault.choose_victim(self.cluster.leader(), rng);
        let links = fault.link_states(rng);
        // Gaps in the victim's own service do not count.
        let disturbed: Vec<usize> = match fault {
            Fault::RestartAll => vec![0, 1, 2],
            Fault::Membership(MembershipFault::Clone | MembershipFault::TransferLeader) => {
                Vec::new()
            }
            _ => vec![victim],
        };
        run.begin_fault(fault.name());
        run.toggle_member_faults(&disturbed);
        let wait_out = || std::thread::sleep(duration);
        match fault {
            Fault::KillLeader | Fault::KillFollower | Fault::Away | Fault::Absent => {
                run.record_exit(victim);
                self.kill(victim);
                wait_out();
                self.start_member(victim);
            }
            Fault::StopLeader => {
                run.record_exit(victim);
                self.cluster.members[victim].terminate();
                self.links.mark_down(victim);
                wait_out();
                self.start_member(victim);
            }
            Fault::HangDisk => self.disks.as_ref().unwrap().hang(victim, duration),
            Fault::Wipe => self.wipe(victim, duration, run),
            Fault::Membership(change) => {
                self.inject_membership_fault(change, victim, duration, run, rng);
            }
            Fault::PauseLeader | Fault::PauseFollower => {
                self.cluster.members[victim].pause();
                wait_out();
                self.cluster.members[victim].resume();
            }
            Fault::RestartAll => {
                (0..3).for_each(|member| run.record_exit(member));
                (0..3).for_each(|member| self.kill(member));
                (0..3).for_each(|member| self.start_member(member));
            }
            _ => {
                let (inbound, outbound) = links.unwrap();
                self.links.set_links_of(victim, inbound, outbound);
                wait_out();
                self.links.heal();
            }
        }
        self.cluster.wait_ready();
        run.toggle_member_faults(&disturbed);
        run.end_fault();
    }

    /// Restarts a member without its data, so that it rejoins as a new member. Until the old member is removed, its
    /// claims would count in addition to those at the new member, so the nsqds are blocked meanwhile.
    fn wipe(&mut self, victim: usize, duration: Duration, run: &FaultRun) {
        self.kill(victim);
        std::thread::sleep(duration);
        run.block_sessions(victim);
        self.cluster.members[victim].wipe();
        self.start_member(victim);
        self.cluster.members[victim].wait_ready();
        self.unblock_nsqds(victim, run);
    }

    /// Lets the nsqds reconnect to the replaced member.
    pub fn unblock_nsqds(&self, member: usize, run: &FaultRun) {
        let hosts = run.exclusive_hosts_at(member);
        wait_until("the lost member's nsqds are gone with it", || {
            let nodes = self.cluster.members[member].get("/nodes?consistency=linearizable");
            let listed = |nodes: &Response| hosts.iter().any(|host| lists_host(nodes, host));
            nodes.is_some_and(|nodes| nodes.status == 200 && !listed(&nodes))
        });
        run.unblock_sessions(member);
    }
}
