//! Wipes data paths, and restores them from copies of any earlier time, while other faults strike.
//!
//! The cluster is healthy before and after, so only one data path is lost at a time. A member that has not met the restored
//! one since the copy runs only once the restored member has been told what it lacks. Otherwise, acknowledged writes could
//! be lost through no fault of the members.

use std::collections::BTreeMap;

use raftlookupd_storage::registry::values::MemberId;

use super::context::{HostId, SECOND, between, choose, one_in, shuffled};
use super::histories::{FAULTS, Fault, Step};
use super::observer::{self, OnlyVoter};
use super::operator::REMOVED_ERROR;
use super::properties::HEALTH_DELAY;
use super::world::{CLIENT_TIMEOUT, World};

/// The member in a copy of a data path.
pub struct DataCopy {
    id: MemberId,
    is_only_voter: bool,
    /// The `--initial-cluster` of its machine at that time.
    pub list: Option<BTreeMap<String, String>>,
}

impl World {
    /// Copies the data path of a voter of a healthy cluster, unless it has a copy already.
    pub fn keep_copy(&mut self, host: HostId) {
        self.require_recovery(HEALTH_DELAY);
        if self.hosts[host].copy.is_none() && self.voters.contains(&host) {
            self.stop_and_copy(host);
        }
    }

    /// Stops a voter to copy its data path, and starts it again.
    pub fn stop_and_copy(&mut self, host: HostId) {
        self.crash(host);
        self.take_copy(host);
        let member = observer::with(|observer| observer.invariants.members[&host]);
        self.hosts[host].copy = Some(DataCopy {
            id: member.id,
            is_only_voter: self.voters.len() == 1,
            list: self.hosts[host].list.clone(),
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
            self.outdate_copy(host);
        }
        let id = self.status_of(host).id;
        for _ in 0..between(0..=2) {
            self.take_step(Step::Break(choose(faults)), faults);
        }
        let is_needed = one_in(2) && self.depend_on(host);
        if !is_needed {
            self.break_neighbour(host);
        }
        let may_need_help = if is_restored {
            self.restore_copy(host, id, one_in(2))
        } else {
            if !is_needed && one_in(2) {
                self.restart_others(host);
            }
            self.wipe(host);
            false
        };
        if is_needed {
            // A restored member first waits for a leader, and only then offers its vote.
            self.run_for(between(2 * SECOND..=8 * SECOND));
            if self.waits_as_restored(host) && one_in(2) {
                self.restart_abruptly(host);
            }
        } else if one_in(3) {
            self.strike_when_recovered(host, faults);
        }
        self.run_for(choose(&[between(1..=100), between(100..=4 * SECOND)]));
        for _ in 0..between(0..=1) {
            self.take_step(Step::Break(choose(faults)), faults);
        }
        if may_need_help {
            self.help_restored_member(host);
        }
        self.end_restore(host);
    }

    /// Restores a voter, usually after the other machines have moved or were replaced. Some members have been down since
    /// before the copy. They return once the restored member has been told, and would be a quorum with it.
    pub fn restore_after_changes_of_machines(&mut self) {
        let mut present = shuffled(self.voters.clone());
        let absent = present.split_off(present.len() / 2 + 1);
        let host = present.pop().unwrap();
        absent.iter().for_each(|other| self.crash(*other));
        self.stop_and_copy(host);
        self.run_until(|world| world.leader().is_some());
        let (changes_machines, mut has_spare_voter) = (!one_in(4), false);
        for other in &absent {
            has_spare_voter |= changes_machines && one_in(2) && self.replace_and_wait(*other);
        }
        for other in present.iter().copied() {
            let is_replaced = has_spare_voter && one_in(2) && self.replace_and_wait(other);
            if changes_machines && !is_replaced && !one_in(8) {
                self.move_and_wait(other);
            }
        }
        // Members store what their peers have acknowledged every two seconds.
        self.run_for(3 * SECOND);
        self.restore_copy(host, self.status_of(host).id, !one_in(8));
        self.run_until_told(host);
        // The member forgets a caller after 30 seconds, unless further calls renew it.
        self.run_for(choose(&[0, 3 * SECOND, 35 * SECOND, 35 * SECOND]));
        let loses_witnesses = self.waits_as_restored(host) && !one_in(4);
        if loses_witnesses {
            // From here on, only the member's own disk shows what it lacks.
            present.iter().for_each(|other| self.crash(*other));
            self.restart_abruptly(host);
        }
        for other in absent {
            self.repair(other);
            self.start_if_replaced(other);
        }
        if loses_witnesses {
            self.run_for(between(3 * SECOND..=8 * SECOND));
        }
        if one_in(3) {
            present.iter().for_each(|it| self.start_if_replaced(*it));
        }
        self.help_restored_member(host);
        self.end_restore(host);
    }

    /// Whether a restored member waits at its start, because a peer has told it what it lacks.
    pub fn waits_as_restored(&self, host: HostId) -> bool {
        let (reason, _) = self.hosts[host].startup.wait_reason().unwrap_or_default();
        self.hosts[host].is_restored
            && self.hosts[host].process.is_some()
            && reason.contains("was restored from an older copy")
    }

    fn restart_abruptly(&mut self, host: HostId) {
        choose(&[World::crash, World::cut_power])(self, host);
        self.repair(host);
    }

    /// Waits until the cluster is healthy again. If the member has kept its data, it lacks nothing then.
    pub fn end_restore(&mut self, host: HostId) {
        self.require_recovery(HEALTH_DELAY);
        self.hosts[host].is_restored = false;
        self.hosts[host].has_old_list = false;
    }

    /// May change the machines of a healthy cluster, or give this host's member another id than its copy has.
    fn outdate_copy(&mut self, host: HostId) {
        self.require_recovery(HEALTH_DELAY);
        let aimed = self.disarm();
        for other in shuffled(self.voters.clone()) {
            if other != host && one_in(4) {
                if one_in(2) || !self.replace_and_wait(other) {
                    self.move_and_wait(other);
                }
                self.require_recovery(HEALTH_DELAY);
            }
        }
        if one_in(3) {
            self.wipe(host);
            self.require_recovery(HEALTH_DELAY);
            // Members forget a removed peer within two seconds.
            self.run_for(3 * SECOND);
        }
        self.arm(aimed);
    }

    /// The machines of a site start together, and take different times to load.
    fn restart_others(&mut self, host: HostId) {
        for other in self.voters.clone().into_iter().filter(|it| *it != host) {
            self.crash(other);
            self.repair(other);
            self.slow_disk(other, between(0..=200));
        }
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

    /// `id` is the node id that the host has had last. Returns whether the member may be unable to rejoin by itself.
    pub fn restore_copy(&mut self, host: HostId, id: MemberId, has_its_list: bool) -> bool {
        let copy = self.hosts[host].copy.take().unwrap();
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
        self.restore_with_list(host, copy.list.filter(|_| has_its_list));
        copy.is_only_voter || copy.id != id || self.hosts[host].has_old_list
    }
}
