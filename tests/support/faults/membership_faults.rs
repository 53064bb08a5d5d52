//! Changes the membership of a cluster under load, like operators do, and misuses data paths.

use std::time::{Duration, Instant};

use rand::Rng;
use rand::rngs::StdRng;

use super::FaultyCluster;
use super::fault_run::FaultRun;
use crate::support::cli;
use crate::support::member::Member;
use crate::support::{free_port, wait_until};

/// A change of the membership, or a misused data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MembershipFault {
    /// Removes a running or dead member, and adds it back with an empty data path.
    RemoveAndAdd,
    /// Loses a member's disk, and starts a new member with the same name, at the same or another
    /// address.
    ReplaceSameName,
    /// Loses a machine, and replaces it under another name.
    ReplaceDead,
    /// Replaces a running member under another name.
    ReplaceAlive,
    /// Moves a member to another address, with its data.
    Move,
    /// Starts a second process on a copy of its data path.
    Clone,
    /// Restores its data path to an older copy.
    Restore,
    TransferLeader,
}

/// Exit status of a command for an unknown member.
const EXIT_NOT_FOUND: i32 = 5;

/// Logged by both sides of a connection when one side runs on a copied data path.
const COPY_MESSAGE: &str = "copy of the other's data path";

/// Logged by a member that was restored from an older copy.
const SET_ASIDE_MESSAGE: &str = "it was set aside";

impl MembershipFault {
    pub fn name(self) -> &'static str {
        match self {
            MembershipFault::RemoveAndAdd => "remove and add",
            MembershipFault::ReplaceSameName => "replace, same name",
            MembershipFault::ReplaceDead => "replace dead",
            MembershipFault::ReplaceAlive => "replace alive",
            MembershipFault::Move => "move",
            MembershipFault::Clone => "clone",
            MembershipFault::Restore => "restore",
            MembershipFault::TransferLeader => "transfer leader",
        }
    }
}

impl FaultyCluster {
    /// Makes the change, and waits for the expected membership.
    pub(super) fn inject_membership_fault(
        &mut self,
        fault: MembershipFault,
        victim: usize,
        duration: Duration,
        run: &FaultRun,
        rng: &mut StdRng,
    ) {
        match fault {
            MembershipFault::RemoveAndAdd => {
                self.remove_and_add(victim, duration, run, rng.random());
            }
            MembershipFault::ReplaceSameName => {
                self.replace_same_name(victim, duration, run, rng.random());
            }
            MembershipFault::ReplaceDead => self.replace_dead(victim, duration, run),
            MembershipFault::ReplaceAlive => self.replace_alive(victim, run),
            MembershipFault::Move => self.move_member(victim, duration, run, rng),
            MembershipFault::Clone => self.run_clone(victim, duration, rng.random()),
            MembershipFault::Restore => self.restore(victim, duration, run, rng.random()),
            MembershipFault::TransferLeader => self.transfer_leader(duration, rng),
        }
        self.wait_expected_members();
    }

    /// Waits until exactly the running members are in the membership, as voters, with their
    /// addresses.
    pub fn wait_expected_members(&self) {
        let members = self.cluster.members.iter().enumerate();
        let mut expected: Vec<String> = members
            .map(|(number, member)| {
                let (name, address) = (&member.name, self.address(number));
                format!("{name} {address} voter")
            })
            .collect();
        expected.sort();
        wait_until(&format!("the members are {expected:?}"), || {
            self.current_members() == Some(expected.clone())
        });
    }

    /// Returns the name, address and role of each member, as reported by any member.
    fn current_members(&self) -> Option<Vec<String>> {
        let output =
            cli::run_cluster_command(&self.cluster.http_ports(), &["members", "--output=json"]);
        if output.code != Some(0) {
            return None;
        }
        let output = output.json();
        let text = |member: &serde_json::Value| {
            let field = |name: &str| member[name].as_str().unwrap_or_default().to_string();
            [field("name"), field("peer_address"), field("role")].join(" ")
        };
        let mut members: Vec<String> = output["members"].as_array()?.iter().map(text).collect();
        members.sort();
        Some(members)
    }

    /// Retries a command until it succeeds, because members on a busy machine sometimes respond too late.
    fn retry_command(&self, args: &[&str]) {
        let mut attempts = 0;
        wait_until(&args.join(" "), || {
            let output = cli::run_cluster_command(&self.cluster.http_ports(), args);
            attempts += 1;
            // An earlier attempt that got no response may have removed the member.
            let is_gone =
                attempts > 1 && args[0] == "remove" && output.code == Some(EXIT_NOT_FOUND);
            if output.code == Some(0) || is_gone {
                return true;
            }
            println!("         {args:?}: {output:?}");
            false
        });
    }

    fn remove_and_add(&mut self, victim: usize, duration: Duration, run: &FaultRun, is_dead: bool) {
        if is_dead {
            self.kill(victim);
        }
        run.block_sessions(victim);
        let name = self.cluster.members[victim].name.clone();
        let address = self.address(victim);
        self.retry_command(&["remove", &name, "--force"]);
        if is_dead {
            // The lost disk comes back.
            self.start_member(victim);
        }
        self.cluster.members[victim].expect_exit_as_removed();
        self.links.mark_down(victim);
        std::thread::sleep(duration);
        self.cluster.members[victim].wipe();
        let args = ["add", &name, &address, "--wait"];
        let adding = cli::spawn_cluster_command(&self.cluster.http_ports(), &args);
        self.start_member(victim);
        cli::wait_for_output(adding).expect_code(0);
        self.cluster.members[victim].wait_ready();
        self.unblock_nsqds(victim, run);
    }

    fn replace_same_name(
        &mut self,
        victim: usize,
        duration: Duration,
        run: &FaultRun,
        changes_address: bool,
    ) {
        self.kill(victim);
        run.block_sessions(victim);
        std::thread::sleep(duration);
        self.cluster.members[victim].wipe();
        if changes_address {
            self.move_to_new_address(victim);
            self.update_initial_cluster();
        }
        let name = self.cluster.members[victim].name.clone();
        let address = self.address(victim);
        wait_until("it is missed", || {
            cli::run_cluster_command(&self.cluster.http_ports(), &["status"]).code == Some(1)
        });
        let args = ["replace", &name, &name, &address];
        let replacing = cli::spawn_cluster_command(&self.cluster.http_ports(), &args);
        self.start_member(victim);
        cli::wait_for_output(replacing).expect_code(0);
        self.cluster.members[victim].wait_ready();
        self.unblock_nsqds(victim, run);
    }

    /// Prepares a member with a new name and an empty data path, to replace another one.
    fn prepare_replacement(&mut self, replaced: usize) -> Member {
        let number = self.next_id();
        let old = &self.cluster.members[replaced];
        let base = old.name.trim_end_matches(|c: char| c.is_ascii_digit());
        Member::new(&format!("{base}{number}"), old.data_path.parent().unwrap())
    }

    fn replace_dead(&mut self, victim: usize, duration: Duration, run: &FaultRun) {
        self.kill(victim);
        run.block_sessions(victim);
        std::thread::sleep(duration);
        let mut new_member = self.prepare_replacement(victim);
        let old = &self.cluster.members[victim];
        (new_member.tcp_port, new_member.http_port) = (old.tcp_port, old.http_port);
        let mut dead = self.swap_member(victim, new_member);
        self.move_to_new_address(victim);
        self.update_initial_cluster();
        self.replace(victim, &dead.name);
        dead.wipe();
        self.unblock_nsqds(victim, run);
    }

    fn replace_alive(&mut self, victim: usize, run: &FaultRun) {
        run.block_sessions(victim);
        let new_member = self.prepare_replacement(victim);
        let mut leaving = self.swap_member(victim, new_member);
        let before = self.add_new_address(victim);
        self.update_initial_cluster();
        self.replace(victim, &leaving.name);
        leaving.expect_exit_as_removed();
        self.links.close_port(before);
        // Clients keep using its old address.
        self.links.mark_down(victim);
        let new_member = &mut self.cluster.members[victim];
        assert_eq!(new_member.terminate(), Some(0), "{}", new_member.log());
        (new_member.tcp_port, new_member.http_port) = (leaving.tcp_port, leaving.http_port);
        leaving.wipe();
        self.start_member(victim);
        self.cluster.members[victim].wait_ready();
        self.unblock_nsqds(victim, run);
    }

    /// Starts the replacement of this member, and waits until the new member is a voter.
    fn replace(&mut self, victim: usize, before: &str) {
        let name = self.cluster.members[victim].name.clone();
        let address = self.address(victim);
        let args = ["replace", before, &name, &address];
        let replacing = cli::spawn_cluster_command(&self.cluster.http_ports(), &args);
        self.start_member(victim);
        let output = cli::wait_for_output(replacing);
        if output.code != Some(0) {
            // The new member is a voter, but the last step was refused because a member responded too late.
            println!("         {args:?}: {output:?}");
            self.retry_command(&["remove", before]);
        }
        self.cluster.members[victim].wait_ready();
    }

    fn move_member(&mut self, victim: usize, duration: Duration, run: &FaultRun, rng: &mut StdRng) {
        run.record_exit(victim);
        let member = &mut self.cluster.members[victim];
        assert_eq!(member.terminate(), Some(0), "{}", member.log());
        if rng.random() {
            member.peer_port = free_port();
        }
        self.links.mark_down(victim);
        self.move_to_new_address(victim);
        self.update_initial_cluster();
        std::thread::sleep(duration);
        let name = self.cluster.members[victim].name.clone();
        if rng.random() {
            self.retry_command(&["move", &name, &self.address(victim)]);
        }
        self.start_member(victim);
    }

    /// Runs a clone with the original's flags, or with another address.
    fn run_clone(&mut self, victim: usize, duration: Duration, uses_other_address: bool) {
        let number = self.next_id();
        let original = &self.cluster.members[victim];
        let copy = original.copy_data(&format!("clone{number}"));
        let mut clone = original.clone_with_data_path(&copy);
        if uses_other_address {
            let address = format!("--peer-broadcast-address=127.0.0.1:{}", clone.peer_port);
            clone.args.push(address);
        }
        std::thread::sleep(duration);
        let log = clone.expect_failed_start(1, COPY_MESSAGE);
        assert_eq!(log.matches("cannot start").count(), 1, "{log}");
        clone.wipe();
        let original = &mut self.cluster.members[victim];
        assert!(original.is_running(), "{}", original.log());
    }

    /// Restores a copy of the data path from the member's current boot, or from its previous boot.
    fn restore(&mut self, victim: usize, duration: Duration, run: &FaultRun, restarts: bool) {
        let number = self.next_id();
        let copy = self.cluster.members[victim].copy_data(&format!("older{number}"));
        if restarts {
            run.record_exit(victim);
            self.kill(victim);
            self.start_member(victim);
            self.cluster.members[victim].wait_ready();
        }
        std::thread::sleep(duration);
        let old_id = self.cluster.members[victim].status_field("id");
        let log = self.cluster.members[victim].log();
        let set_aside_count = log.matches(SET_ASIDE_MESSAGE).count();
        self.kill(victim);
        run.block_sessions(victim);
        self.cluster.members[victim].restore(&copy);
        self.start_member(victim);
        self.cluster.wait_ready_supervised();
        let member = &self.cluster.members[victim];
        member.expect_log_count(SET_ASIDE_MESSAGE, set_aside_count + 1);
        assert_ne!(member.status_field("id"), old_id);
        self.unblock_nsqds(victim, run);
        std::fs::remove_dir_all(copy).unwrap();
    }

    fn transfer_leader(&self, duration: Duration, rng: &mut StdRng) {
        let started = Instant::now();
        while started.elapsed() < duration {
            let to = (self.cluster.leader() + rng.random_range(1..3)) % 3;
            let to = format!("--to={}", self.cluster.members[to].name);
            self.retry_command(&["transfer-leader", &to]);
        }
    }
}
