//! Wipes data paths, and restores them from copies of any earlier time, while other faults strike.
//!
//! The cluster is healthy before and after, so only one data path is lost at a time, and every peer has met the member
//! since the copy was taken. Otherwise, acknowledged writes could be lost through no fault of the members.

use raftlookupd_raft::health::Alarm;
use raftlookupd_raft::storage::event::Event;
use raftlookupd_raft::{MemberStatus, NodeHandle};
use raftlookupd_storage::registry::values::MemberId;

use super::context::{HostId, SECOND, between, choose, name, one_in, shuffled};
use super::histories::{FAULTS, Fault, Step};
use super::network::HOSTS;
use super::observer::{self, OnlyVoter};
use super::operator::REMOVED_ERROR;
use super::properties::HEALTH_DELAY;
use super::world::{CLIENT_TIMEOUT, World};

/// The member in a copy of a data path.
#[derive(Clone, Copy)]
pub struct DataCopy {
    id: MemberId,
    is_only_voter: bool,
}

impl World {
    /// Stops a voter of a healthy cluster to copy its data path, unless it has a copy already.
    pub fn keep_copy(&mut self, host: HostId) {
        self.require_recovery(HEALTH_DELAY);
        if self.hosts[host].copy.is_some() || !self.voters.contains(&host) {
            return;
        }
        self.crash(host);
        self.take_copy(host);
        let member = observer::with(|observer| observer.invariants.members[&host]);
        self.hosts[host].copy = Some(DataCopy {
            id: member.id,
            is_only_voter: self.voters.len() == 1,
        });
        self.repair(host);
        self.run_for(between(SECOND..=3 * SECOND));
    }

    pub fn lose_data(&mut self, is_restored: bool, faults: &[Fault]) {
        self.require_recovery(HEALTH_DELAY);
        if self.voters.len() < 3 {
            return;
        }
        let has_copy = |host: &HostId| is_restored && self.hosts[*host].copy.is_some();
        let host = shuffled(self.voters.clone()).into_iter().find(has_copy);
        let host = host.unwrap_or_else(|| self.choose_victim());
        if is_restored {
            self.keep_copy(host);
            self.require_recovery(HEALTH_DELAY);
        }
        let id = self.status_of(host).id;
        for _ in 0..between(0..=2) {
            self.take_step(Step::Break(choose(faults)), faults);
        }
        let is_needed = one_in(2) && self.depend_on(host);
        if !is_needed {
            self.break_neighbour(host);
        }
        let copy = self.hosts[host].copy.take_if(|_| is_restored);
        if let Some(copy) = copy {
            self.restore_copy(host, copy, id);
        } else {
            self.wipe(host);
        }
        if is_needed {
            // A restored member first waits for a leader, and only then offers its vote.
            self.run_for(between(2 * SECOND..=8 * SECOND));
        } else if one_in(3) {
            self.strike_when_recovered(host, faults);
        }
        self.run_for(choose(&[between(1..=100), between(100..=4 * SECOND)]));
        for _ in 0..between(0..=1) {
            self.take_step(Step::Break(choose(faults)), faults);
        }
        if let Some(copy) = copy.filter(|copy| copy.is_only_voter || copy.id != id) {
            self.help_restored_member(host, copy.id != id);
        }
        self.require_recovery(HEALTH_DELAY);
        // If the member has kept its data, it lacks nothing now.
        self.hosts[host].is_restored = false;
    }

    /// Commits a write without the spare voters, and then breaks the leader, so that the next election depends on what this
    /// follower has stored. Returns `false` if it is no follower.
    fn depend_on(&mut self, host: HostId) -> bool {
        let Some((leader, _)) = self.leader().filter(|(leader, _)| *leader != host) else {
            return false;
        };
        let mut lagging = shuffled(self.voters.clone());
        lagging.retain(|other| ![host, leader].contains(other));
        lagging.truncate((self.voters.len() - 1) / 2);
        lagging.iter().for_each(|other| self.crash(*other));
        self.wait_for(self.write(leader, CLIENT_TIMEOUT));
        lagging.iter().for_each(|other| self.repair(*other));
        // A repair also mends the links to the leader, so the fault comes last.
        self.inject(leader, choose(&[Fault::StalledDisk, choose(&FAULTS)]));
        true
    }

    /// Hosts that share a hypervisor fail together, before the leader can notice either failure.
    fn break_neighbour(&mut self, host: HostId) {
        if one_in(3) {
            return;
        }
        let leader = self
            .leader()
            .map(|(leader, _)| leader)
            .filter(|_| !one_in(3));
        let mut others = shuffled(self.voters.clone()).into_iter();
        let neighbour = others.find(|other| *other != host && Some(*other) != leader);
        self.break_for_a_while(neighbour.unwrap(), choose(&[Fault::Crash, Fault::Pause]));
    }

    /// `id` is the node id that the host has had last.
    fn restore_copy(&mut self, host: HostId, copy: DataCopy, id: MemberId) {
        if copy.id != id {
            self.hosts[host].expected_error = Some(REMOVED_ERROR);
        }
        if copy.is_only_voter {
            observer::with(|observer| observer.only_voters.insert(host, OnlyVoter::Restored));
            // It then starts before it can ask anybody.
            if one_in(2) {
                self.cut_off(host);
            }
        }
        self.restore(host);
    }

    /// Empties the data path of a restored member that cannot rejoin by itself: one that was replaced since its copy, an
    /// only voter that would need a snapshot, or one that has elected itself. The last must stop answering as current once the
    /// others call it.
    fn help_restored_member(&mut self, host: HostId, is_replaced: bool) {
        let aimed = self.disarm();
        (0..HOSTS).for_each(|other| self.repair(other));
        self.run_for(HEALTH_DELAY);
        let only_voter = observer::with(|observer| observer.only_voters.get(&host).copied());
        let is_alone = only_voter == Some(OnlyVoter::Alone);
        let process = self.hosts[host].process.as_ref();
        if let Some(process) = process.filter(|_| is_alone) {
            let is_rollback = |alarm: &Alarm| alarm.kind() == "rolled_back";
            let has_alarm = process.inspect(|node| node.alarms().iter().any(is_rollback));
            let serves = process.spawn(|node: NodeHandle| async move {
                let write = Event::CreateTopic {
                    topic: "second".into(),
                };
                node.barrier(CLIENT_TIMEOUT).await.is_ok()
                    || node.write(write, None, CLIENT_TIMEOUT).await.is_ok()
            });
            assert!(
                has_alarm == Some(true) && self.wait_for(serves) == Some(false),
                "{} leads a second cluster, although the others call it",
                name(host)
            );
        }
        if is_alone || is_replaced || self.is_outdated_beyond_the_log(host) {
            self.stop(host);
            self.hosts[host].expected_error = None;
            self.wipe(host);
        }
        observer::with(|observer| observer.only_voters.remove(&host));
        self.arm(aimed);
    }

    /// Whether a restored only voter asks for the operator, knows no current member that could confirm a quorum, and lacks
    /// entries that the leader has purged. It accepts no snapshot, because it may have the only copy of some writes.
    fn is_outdated_beyond_the_log(&self, host: HostId) -> bool {
        let Some((_, leader)) = self.leader() else {
            return false;
        };
        let is_current_peer = |known: &MemberStatus| {
            known.name != self.name(host)
                && leader.members.iter().any(|member| member.id == known.id)
        };
        let asks = |alarm: &Alarm| matches!(alarm, Alarm::OnlyVoterRolledBack { .. });
        let is_stuck = |node: &NodeHandle| {
            let status = node.status();
            node.alarms().iter().any(asks)
                && !status.members.iter().any(is_current_peer)
                && status.last_log_index < leader.purged_index
        };
        self.inspect(host, is_stuck) == Some(true)
    }
}
