//! Plays histories in which the leader must refuse a change, often because of something that happens during the change.

use raftlookupd_raft::{Error, MembershipChange, NodeHandle};

use super::membership::{add, move_to, remove};
use super::play;
use super::steps::{act_as, play_idle};
use crate::context::{FOREVER, HostId, SECOND, name};
use crate::disk::Space;
use crate::operator::REMOVED_ERROR;
use crate::world::{CLIENT_TIMEOUT, World};

impl World {
    /// Starts a process with the name of a member and an empty data path on host 3.
    fn start_namesake(&mut self, member: HostId) {
        let mut hosts = [0, 1, 2];
        hosts[member] = 3;
        self.start_with(3, move |config| act_as(config, member, hosts));
    }

    fn voter_ids(&self, host: HostId) -> Vec<u64> {
        let members = self.status_of(host).members.into_iter();
        members.filter(|it| it.is_voter).map(|it| it.id).collect()
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_runs_or_returns_in_time_is_not_replaced_by_a_namesake() {
    play_idle(|world, leader, [original, _]| {
        world.start_namesake(original);
        world.require_exit(3, "is running at");
        assert_eq!(world.status_of(leader).members.len(), 3);

        world.crash(original);
        world.start_namesake(original);
        world.run_until(|world| world.status_of(leader).members.len() == 4);
        world.pause(3);
        world.repair(original);
        world.run_for(500);
        world.repair(3);
        world.run_for(3 * SECOND);
        assert_eq!(world.voter_ids(leader), [1, 2, 3]);

        world.stop(original);
        world.run_until(|world| world.voter_ids(leader).contains(&4));
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn only_a_stopped_member_is_moved_and_only_to_a_free_address() {
    play_idle(|world, leader, [stopped, running]| {
        world.crash(stopped);
        world.start(3);
        world.change(leader, add(5, 5)).unwrap();
        for (change, expected) in [
            (move_to(leader, 4), "responds at"),
            (move_to(running, 4), "responds at"),
            (move_to(stopped, 5), "is the address of"),
            (move_to(stopped, 3), "check which member runs there"),
        ] {
            let reason = world.rejection(running, change);
            assert!(reason.contains(expected), "{reason}");
        }
        for _ in 0..2 {
            world.change(running, move_to(stopped, 4)).unwrap();
        }
    });
}

/// Four of five voters would work, so the check of the quorum alone would allow the promotion.
#[test]
#[ignore = "run by tests/run long"]
fn a_learner_that_gets_no_entries_after_it_has_caught_up_is_not_promoted() {
    play(|world, leader, [_, _, _]| {
        world.is_idle = true;
        world.change(leader, add(4, 4)).unwrap();
        world.start(4);
        world.run_until(|world| world.status_of(leader).members[4].has_joined);
        let progress = |node: NodeHandle| async move { node.progress().await.unwrap() };
        let has_caught_up = (0..5 * SECOND).any(|_| world.call(leader, progress)[4].lag == Some(0));
        assert!(has_caught_up);
        world.block(leader, 4);
        world.run_for(2 * SECOND);
        assert_eq!(world.count_voters(leader), 4);
        let to = Some(name(4));
        world.rejection(leader, MembershipChange::TransferLeader { to });
        world.repair(4);
        world.run_until(|world| world.count_voters(leader) == 5);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn of_two_concurrent_removals_the_second_is_judged_after_the_first() {
    play(|world, leader, [a, b, _]| {
        let responses = [a, b].map(|host| {
            world.hosts[host].expected_error = Some(REMOVED_ERROR);
            world.request_change(leader, remove(host, false))
        });
        let results = responses.map(|response| world.wait_for(response).unwrap());
        assert_eq!(results.iter().flatten().count(), 1, "{results:?}");
        assert!(
            results
                .iter()
                .any(|it| matches!(it, Err(Error::ChangeRejected(_)))),
            "{results:?}"
        );
        assert_eq!(world.count_voters(leader), 3);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_transfer_without_an_election_is_no_success() {
    play_idle(|world, leader, [a, b]| {
        let (index, to) = (world.last_log_index(leader), Some(name(a)));
        let response = world.request_change(leader, MembershipChange::TransferLeader { to });
        world.run_until(|world| world.last_log_index(leader) > index);
        // The followers still respond, but cannot ask for votes.
        for (from, to) in [(a, leader), (b, leader), (a, b), (b, a)] {
            world.block(from, to);
        }
        let result = world.wait_for(response).unwrap();
        assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_leader_does_not_step_down_for_a_transferee_that_falls_behind() {
    play_idle(|world, _, [leader, transferee]| {
        let transfer = |to| MembershipChange::TransferLeader { to: Some(name(to)) };
        world.change(leader, transfer(leader)).unwrap();
        let term = world.term(leader);
        // A new leader checks the transferee, and then waits for the end of its own lease.
        let response = world.request_change(leader, transfer(transferee));
        world.run_for(250);
        world.slow_disk(transferee, FOREVER);
        world.write(leader, CLIENT_TIMEOUT);
        let error = world.wait_for(response).unwrap().unwrap_err();
        assert!(error.to_string().contains("has not caught up"), "{error}");
        assert_eq!(
            world.wait_for(world.write(leader, CLIENT_TIMEOUT)),
            Some(true)
        );
        assert_eq!(world.term(leader), term);
    });
}

/// Only the leaving member has the joint configuration, so no other member can win the election.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_is_elected_during_its_removal_hands_over_instead_of_removing_itself() {
    play(|world, leader, [leaving, a, b]| {
        world.is_idle = true;
        world.run_for(100);
        // The guard's measurement comes first.
        let index = world.last_log_index(leader) + 1;
        world.remove(leader, leaving);
        world.run_until(|world| world.last_log_index(leader) > index);
        world.block(leader, a);
        world.block(leader, b);
        world.run_until(|world| world.last_log_index(leaving) > index);
        world.crash(leader);
        world.run_until(|world| world.leader().is_some_and(|(host, _)| host == leaving));
        world.run_until(|world| world.count_voters(a) == 3);
        assert_ne!(world.status_of(a).leader, Some(world.status_of(leaving).id));
        world.require_exit(leaving, REMOVED_ERROR);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_transfer_that_another_member_wins_is_no_success() {
    play_idle(|world, leader, [transferee, other]| {
        let (index, to) = (world.last_log_index(leader), Some(name(transferee)));
        let response = world.request_change(leader, MembershipChange::TransferLeader { to });
        world.run_until(|world| world.last_log_index(leader) > index);
        world.block(transferee, leader);
        world.block(transferee, other);
        let result = world.wait_for(response).unwrap();
        // A refusal would say that nothing has changed.
        assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_leader_without_a_successor_is_not_removed_even_by_force() {
    play_idle(|world, leader, followers| {
        for host in followers {
            world.fill_disk(host, Space::AlmostFull);
        }
        world.run_for(3 * SECOND);
        let reason = world.rejection(leader, remove(leader, true));
        assert!(reason.contains("cannot transfer leadership"), "{reason}");
        assert_eq!(world.voter_ids(leader), [1, 2, 3]);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_change_that_has_to_wait_for_a_slow_one_is_repeated_and_not_refused() {
    play_idle(|world, leader, followers| {
        for host in followers {
            // The first change then holds the lock for longer than `CHANGE_LOCK_TIMEOUT`.
            world.slow_disk(host, 700);
        }
        let responses = [3, 4].map(|host| world.request_change(leader, add(host, host)));
        let mut ids = responses.map(|response| world.wait_for(response).unwrap().unwrap().id);
        ids.sort_unstable();
        assert_eq!(ids, [4, 5]);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_replacement_that_loses_its_disk_too_leaves_no_learner_behind() {
    play_idle(|world, leader, [original, _]| {
        world.stop(original);
        world.start_namesake(original);
        world.run_until(|world| world.status_of(leader).members.len() == 4);
        // The first replacement has the id 4, and the second one on its host gets 5.
        world.wipe(3);
        world.run_until(|world| world.voter_ids(leader).contains(&5));
        // The promotion itself removes the first one, and not a later check for interrupted changes.
        world.run_for(50);
        assert_eq!(world.status_of(leader).members.len(), 3);
    });
}
