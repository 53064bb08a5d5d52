//! Plays histories that would split the log if a member acted on a write before it is durable, or on a leadership
//! that has ended.

use super::membership::add;
use super::steps::{act_as, create_topic, play_idle};
use crate::context::{FOREVER, HostId, SECOND};
use crate::disk::Space;
use crate::faults::LinkFault;
use crate::observer;
use crate::world::World;

/// The host of the first member that is added to a cluster of three.
const NEW: HostId = 3;

impl World {
    /// Runs until the leader has appended its next membership entry.
    fn run_until_membership_entry(&mut self) {
        let count = || observer::with(|observer| observer.invariants.entries.memberships.len());
        let before = count();
        self.run_until(|_| count() > before);
    }

    /// Keeps the followers from storing entries. They still respond, so their leader keeps appending.
    fn stop_storing(&mut self, followers: [HostId; 2]) {
        for host in followers {
            self.fill_disk(host, Space::Full);
        }
        self.run_for(2 * SECOND);
    }

    /// Appends an announcement that is never committed, and waits until its request has ended. Returns its index.
    fn append_lost_announcement(&mut self, leader: HostId) -> u64 {
        let members = self.status_of(leader).members.len();
        let response = self.request_change(leader, add(5, 5));
        self.run_until(|world| world.status_of(leader).members.len() > members);
        let index = self.last_log_index(leader);
        self.wait_for(response).unwrap().unwrap_err();
        index
    }
}

/// Only the leader's memory and one follower have the joint configuration. If the leader completed the change, that
/// follower and the new machine would be a quorum, and so would the leader and the old machine after a reset.
#[test]
#[ignore = "run by tests/run long"]
fn a_replacement_does_not_go_on_before_the_leader_has_its_first_entry_on_disk() {
    play_idle(|world, leader, [follower, old]| {
        world.crash(old);
        world.run_for(4 * SECOND);
        let mut hosts = [0, 1, 2];
        hosts[old] = NEW;
        world.start_with(NEW, move |config| act_as(config, old, hosts));
        // The first entry admits the learner.
        world.run_until_membership_entry();
        world.run_until_membership_entry();
        world.slow_disk(leader, FOREVER);
        world.run_for(15 * SECOND);

        world.reset_machine(leader);
        world.run_for(3 * SECOND);
        let has_new_pair_committed = world.commits_within(follower, "new", SECOND);
        world.pause(follower);
        world.pause(NEW);
        world.repair(leader);
        world.repair(old);
        world.run_for(6 * SECOND);
        let has_old_pair_committed = world.commits_within(leader, "old", SECOND);
        assert!(
            has_old_pair_committed,
            "two of three voters accept no write"
        );
        assert!(!has_new_pair_committed, "both pairs have accepted a write");
    });
}

/// The learner has a write that is never committed, and the announcement after it is withheld. If the former leader
/// sent the entry that replaces that announcement, the learner's log would seem to match the next leader's.
#[test]
#[ignore = "run by tests/run long"]
fn a_deposed_leader_does_not_send_its_successors_entries() {
    play_idle(|world, former, followers @ [other, _]| {
        world.change(former, add(NEW, NEW)).unwrap();
        world.start(NEW);
        world.run_until(|world| world.inspect(NEW, |_| ()).is_some());
        // With this disk, it stays a learner.
        world.slow_disk(NEW, 700);
        for host in followers {
            world.break_link_both_ways(host, NEW, LinkFault::Block);
        }
        world.run_for(8 * SECOND);
        world.stop_storing(followers);
        assert!(!world.commits_within(former, "lost", SECOND));
        let announcement = world.append_lost_announcement(former);
        assert_eq!(world.last_log_index(NEW), announcement - 1);

        for host in followers {
            world.fill_disk(host, Space::Plenty);
            world.break_link_both_ways(host, former, LinkFault::Block);
        }
        while world.status_of(other).applied_index <= announcement {
            world.commit(other, &create_topic("kept"));
        }
        world.repair(former);
        world.run_until(|world| world.has_topic(former, "kept"));
        world.run_for(2 * SECOND);
        assert_eq!(world.last_log_index(NEW), announcement - 1);

        world.repair(NEW);
        world.run_until(|world| world.has_topic(NEW, "kept"));
        assert!(!world.has_topic(NEW, "lost"));
    });
}

/// The snapshot ends inside a tail that was never committed. If the tail survived the reset beside the snapshot, the next
/// start would take its members from the tail's last entry.
#[test]
#[ignore = "run by tests/run long"]
fn a_tail_that_a_snapshot_has_replaced_does_not_survive_a_reset() {
    play_idle(|world, former, followers @ [other, _]| {
        world.stop_storing(followers);
        let common = world.last_log_index(other);
        while world.last_log_index(former) < common + 16 {
            assert!(!world.commits_within(former, "lost", SECOND));
        }
        let announcement = world.append_lost_announcement(former);
        world.crash(former);

        for host in followers {
            world.fill_disk(host, Space::Plenty);
            world.start_with(host, |config| config.snapshot_count = 2);
        }
        let is_purged = |world: &World, host| world.status_of(host).purged_index > common + 1;
        world.commit(other, &create_topic("kept"));
        while !followers.iter().all(|host| is_purged(world, *host)) {
            world.commit(other, &create_topic("kept"));
            world.run_for(200);
        }
        let snapshot = world.leader().unwrap().1.snapshot_index;
        assert!(snapshot < announcement, "the tail is too short");

        world.repair(former);
        world.run_until(|world| world.has_topic(former, "kept"));
        world.reset_machine(former);
        followers.into_iter().for_each(|host| world.pause(host));
        world.repair(former);
        world.run_until(|world| world.has_topic(former, "kept"));
        assert_eq!(world.status_of(former).members.len(), 3);
    });
}
