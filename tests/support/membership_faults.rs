//! Changes the membership of a cluster under load, like operators do, and misuses data paths.

use std::time::{Duration, Instant};

use rand::Rng;
use rand::rngs::StdRng;

use super::faults::Faulty;
use super::member::Member;
use super::operator;
use super::run::Run;
use super::{free_port, wait_until};

/// A change of the membership, or a misused data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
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

/// Exit status of a removed member.
const REMOVED: i32 = 77;

/// Exit status of a command for an unknown member.
const NOT_FOUND: i32 = 5;

/// Logged by both sides of a connection when one side runs on a copied data path.
const COPY: &str = "copy of the other's data path";

/// Logged by a member that was restored from an older copy.
const SET_ASIDE: &str = "it was set aside";

impl Change {
    pub fn name(self) -> &'static str {
        match self {
            Change::RemoveAndAdd => "remove and add",
            Change::ReplaceSameName => "replace, same name",
            Change::ReplaceDead => "replace dead",
            Change::ReplaceAlive => "replace alive",
            Change::Move => "move",
            Change::Clone => "clone",
            Change::Restore => "restore",
            Change::TransferLeader => "transfer leader",
        }
    }
}

impl Faulty {
    /// Makes the change, and waits for the expected membership.
    pub(super) fn change(
        &mut self,
        change: Change,
        victim: usize,
        lasting: Duration,
        run: &Run,
        random: &mut StdRng,
    ) {
        match change {
            Change::RemoveAndAdd => self.remove_and_add(victim, lasting, run, random.random()),
            Change::ReplaceSameName => {
                self.replace_same_name(victim, lasting, run, random.random());
            }
            Change::ReplaceDead => self.replace_dead(victim, lasting, run),
            Change::ReplaceAlive => self.replace_alive(victim, run),
            Change::Move => self.move_member(victim, lasting, run, random),
            Change::Clone => self.run_clone(victim, lasting, random.random()),
            Change::Restore => self.restore(victim, lasting, run, random.random()),
            Change::TransferLeader => self.transfer_leader(lasting, random),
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
            self.members() == Some(expected.clone())
        });
    }

    /// Returns the name, address and role of each member, as reported by any member.
    fn members(&self) -> Option<Vec<String>> {
        let shown = operator::command(&self.endpoints(), &["members", "--output=json"]);
        if shown.code != Some(0) {
            return None;
        }
        let shown = shown.json();
        let text = |member: &serde_json::Value| {
            let field = |name: &str| member[name].as_str().unwrap_or_default().to_string();
            [field("name"), field("peer_address"), field("role")].join(" ")
        };
        let mut members: Vec<String> = shown["members"].as_array()?.iter().map(text).collect();
        members.sort();
        Some(members)
    }

    fn endpoints(&self) -> Vec<u16> {
        let members = self.cluster.members.iter();
        members.map(|member| member.http).collect()
    }

    /// Retries a command until it succeeds, because members on a busy machine sometimes respond too late.
    fn insist(&self, words: &[&str]) {
        let mut attempts = 0;
        wait_until(&words.join(" "), || {
            let done = operator::command(&self.endpoints(), words);
            attempts += 1;
            // An earlier attempt that got no response may have removed the member.
            let is_gone = attempts > 1 && words[0] == "remove" && done.code == Some(NOT_FOUND);
            if done.code == Some(0) || is_gone {
                return true;
            }
            println!("         {words:?}: {done:?}");
            false
        });
    }

    fn remove_and_add(&mut self, victim: usize, lasting: Duration, run: &Run, dead: bool) {
        if dead {
            self.kill(victim);
        }
        run.hold(victim);
        let (name, address) = (
            self.cluster.members[victim].name.clone(),
            self.address(victim),
        );
        self.insist(&["remove", &name, "--force"]);
        if dead {
            // The lost disk comes back.
            self.start_member(victim);
        }
        ends_as_removed(&mut self.cluster.members[victim]);
        self.links.down(victim);
        std::thread::sleep(lasting);
        self.cluster.members[victim].wipe();
        let words = ["add", &name, &address, "--wait"];
        let adding = operator::begin(&self.endpoints(), &words);
        self.start_member(victim);
        operator::finish(adding).expect(0);
        self.cluster.members[victim].wait_ready();
        self.release(victim, run);
    }

    fn replace_same_name(&mut self, victim: usize, lasting: Duration, run: &Run, moves: bool) {
        self.kill(victim);
        run.hold(victim);
        std::thread::sleep(lasting);
        self.cluster.members[victim].wipe();
        if moves {
            self.give_address(victim);
            self.relist();
        }
        let (name, address) = (
            self.cluster.members[victim].name.clone(),
            self.address(victim),
        );
        wait_until("it is missed", || {
            operator::command(&self.endpoints(), &["status"]).code == Some(1)
        });
        let words = ["replace", &name, &name, &address];
        let replacing = operator::begin(&self.endpoints(), &words);
        self.start_member(victim);
        operator::finish(replacing).expect(0);
        self.cluster.members[victim].wait_ready();
        self.release(victim, run);
    }

    /// Prepares a member with a new name and an empty data path, to replace another one.
    fn successor(&mut self, of: usize) -> Member {
        let before = &self.cluster.members[of];
        let base = before.name.trim_end_matches(|c: char| c.is_ascii_digit());
        let (base, folder) = (base.to_string(), before.data_path.parent().unwrap());
        let folder = folder.to_path_buf();
        let name = format!("{base}{}", self.next());
        Member::new(&name, &folder)
    }

    fn replace_dead(&mut self, victim: usize, lasting: Duration, run: &Run) {
        self.kill(victim);
        run.hold(victim);
        std::thread::sleep(lasting);
        let mut newcomer = self.successor(victim);
        let (tcp, http) = (
            self.cluster.members[victim].tcp,
            self.cluster.members[victim].http,
        );
        (newcomer.tcp, newcomer.http) = (tcp, http);
        let mut dead = self.give_place(victim, newcomer);
        self.give_address(victim);
        self.relist();
        self.replace(victim, &dead.name);
        dead.wipe();
        self.release(victim, run);
    }

    fn replace_alive(&mut self, victim: usize, run: &Run) {
        run.hold(victim);
        let newcomer = self.successor(victim);
        let mut leaving = self.give_place(victim, newcomer);
        let before = self.give_another_address(victim);
        self.relist();
        self.replace(victim, &leaving.name);
        ends_as_removed(&mut leaving);
        self.links.leave(before);
        // Clients keep using its old address.
        self.links.down(victim);
        let newcomer = &mut self.cluster.members[victim];
        assert_eq!(newcomer.terminate(), Some(0), "{}", newcomer.log());
        (newcomer.tcp, newcomer.http) = (leaving.tcp, leaving.http);
        leaving.wipe();
        self.start_member(victim);
        self.cluster.members[victim].wait_ready();
        self.release(victim, run);
    }

    /// Starts the replacement of this member, and waits until the new member is a voter.
    fn replace(&mut self, victim: usize, before: &str) {
        let (name, address) = (
            self.cluster.members[victim].name.clone(),
            self.address(victim),
        );
        let words = ["replace", before, &name, &address];
        let replacing = operator::begin(&self.endpoints(), &words);
        self.start_member(victim);
        let done = operator::finish(replacing);
        if done.code != Some(0) {
            // The new member is a voter, but the last step was refused because a member responded too late.
            println!("         {words:?}: {done:?}");
            self.insist(&["remove", before]);
        }
        self.cluster.members[victim].wait_ready();
    }

    fn move_member(&mut self, victim: usize, lasting: Duration, run: &Run, random: &mut StdRng) {
        run.ends(victim);
        let member = &mut self.cluster.members[victim];
        assert_eq!(member.terminate(), Some(0), "{}", member.log());
        if random.random() {
            member.peer = free_port();
        }
        self.links.down(victim);
        self.give_address(victim);
        self.relist();
        std::thread::sleep(lasting);
        let name = self.cluster.members[victim].name.clone();
        if random.random() {
            self.insist(&["move", &name, &self.address(victim)]);
        }
        self.start_member(victim);
    }

    /// Runs a clone with the original's flags, or with another address.
    fn run_clone(&mut self, victim: usize, lasting: Duration, elsewhere: bool) {
        let number = self.next();
        let original = &self.cluster.members[victim];
        let copy = original.copy_data(&format!("clone{number}"));
        let mut clone = original.clone_on(&copy);
        if elsewhere {
            let address = format!("--peer-broadcast-address=127.0.0.1:{}", clone.peer);
            clone.args.push(address);
        }
        std::thread::sleep(lasting);
        let (code, log) = clone.run_to_its_end();
        assert_eq!(code, Some(1), "{log}");
        assert_eq!(log.matches("cannot start").count(), 1, "{log}");
        assert!(log.contains(COPY), "{log}");
        clone.wipe();
        let original = &mut self.cluster.members[victim];
        assert!(original.is_running(), "{}", original.log());
    }

    /// Restores a copy of the data path from the member's current boot, or from its previous boot.
    fn restore(&mut self, victim: usize, lasting: Duration, run: &Run, restarts: bool) {
        let number = self.next();
        let copy = self.cluster.members[victim].copy_data(&format!("older{number}"));
        if restarts {
            run.ends(victim);
            self.kill(victim);
            self.start_member(victim);
            self.cluster.members[victim].wait_ready();
        }
        std::thread::sleep(lasting);
        let was = self.id(victim);
        let said = self.cluster.members[victim]
            .log()
            .matches(SET_ASIDE)
            .count();
        self.kill(victim);
        run.hold(victim);
        self.cluster.members[victim].restore(&copy);
        self.start_member(victim);
        self.cluster.wait_ready_supervised();
        let member = &self.cluster.members[victim];
        let log = member.log();
        assert_eq!(log.matches(SET_ASIDE).count(), said + 1, "{log}");
        assert_ne!(self.id(victim), was, "{log}");
        self.release(victim, run);
        std::fs::remove_dir_all(copy).unwrap();
    }

    fn id(&self, member: usize) -> serde_json::Value {
        self.cluster.members[member].status().unwrap()["id"].clone()
    }

    fn transfer_leader(&self, lasting: Duration, random: &mut StdRng) {
        let began = Instant::now();
        while began.elapsed() < lasting {
            let to = (self.cluster.leader() + random.random_range(1..3)) % 3;
            let to = format!("--to={}", self.cluster.members[to].name);
            self.insist(&["transfer-leader", &to]);
        }
    }
}

#[track_caller]
fn ends_as_removed(member: &mut Member) {
    assert_eq!(member.wait_for_exit(), Some(REMOVED), "{}", member.log());
}
