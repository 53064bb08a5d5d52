//! Plays the membership changes that operators request, and checks the responses that they get.

use raftlookupd_raft::{Error, MembershipChange, NodeHandle};

use super::play;
use super::steps::{create_topic, play_idle};
use crate::context::{HostId, SECOND, name};
use crate::network::address;
use crate::operator::REMOVED_ERROR;
use crate::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use crate::repairs::Replacement;
use crate::world::World;

/// Announces the member of one host at the address of the same or another host.
pub fn add(member: HostId, at: HostId) -> MembershipChange {
    let (name, address) = (name(member), address(at).to_string());
    MembershipChange::Add { name, address }
}

pub fn move_to(member: HostId, to: HostId) -> MembershipChange {
    let (member, address) = (name(member), address(to).to_string());
    MembershipChange::Move { member, address }
}

pub fn remove(host: HostId, force: bool) -> MembershipChange {
    let member = name(host);
    MembershipChange::Remove { member, force }
}

pub fn transfer_to(host: HostId) -> MembershipChange {
    let to = Some(name(host));
    MembershipChange::TransferLeader { to }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_member_joins_only_once_it_is_announced() {
    play(|world, _, [at, other]| {
        world.start(3);
        world.run_for(SECOND);
        assert_eq!(world.status_of(at).members.len(), 3);

        let announced = world.change(at, add(3, 4)).unwrap();
        assert_eq!((announced.id, announced.name), (4, name(3)));
        world.run_for(SECOND);
        let member = world.status_of(at).members.pop().unwrap();
        assert!(!member.is_voter && !member.has_joined, "{member:?}");

        let reason = world.rejection(at, add(5, other));
        let remedy = format!("cluster remove {}", name(other));
        assert!(reason.contains("is the address of") && reason.contains(&remedy));
        assert_eq!(world.change(at, add(3, 3)).unwrap().id, 4);
        world.voters.insert(3);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.count_voters(at), 4);
        assert!(world.rejection(at, add(3, 5)).contains("already a member"));
        world.require_true_health();
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_change_that_is_in_the_log_but_undecided_has_an_unknown_outcome() {
    play_idle(|world, leader, followers| {
        let undecided = world.request_change(leader, add(3, 3));
        world.run_until(|world| world.status_of(leader).members.len() == 4);
        followers.into_iter().for_each(|host| world.crash(host));
        let undecided = world.wait_for(undecided).unwrap();
        assert!(
            matches!(undecided, Err(Error::OutcomeUnknown)),
            "{undecided:?}"
        );
        let refused = world.change(leader, add(4, 4));
        assert!(matches!(refused, Err(Error::NoQuorum)), "{refused:?}");
        assert_eq!(world.status_of(leader).members.len(), 4);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn an_addition_whose_response_is_lost_is_not_refused_after_the_member_has_joined() {
    play(|world, leader, [at, other, ..]: [HostId; 4]| {
        let added = world.request_change(at, add(5, 5));
        world.run_until(|world| world.status_of(other).members.len() == 6);
        world.crash(leader);
        // The request is repeated only after the next leader has admitted the member.
        world.pause(at);
        world.start(5);
        world.run_until(|world| world.status_of(other).members[5].has_joined);
        world.repair(at);
        assert_eq!(world.wait_for(added).unwrap().unwrap().id, 6);
        assert!(world.rejection(at, add(5, 5)).contains("already a member"));
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_new_member_does_not_rely_on_an_admission_that_is_rolled_back() {
    play_idle(|world, leader, followers| {
        world.change(leader, add(3, 3)).unwrap();
        world.start(3);
        world.run_until(|world| world.status_of(leader).members[3].has_joined);
        followers.into_iter().for_each(|host| world.crash(host));
        // The new member gets no response, and asks the only member that has the entry.
        world.run_for(100);
        world.stop(leader);
        world.start(leader);
        world.run_for(SECOND);

        world.stop(leader);
        followers.into_iter().for_each(|host| world.start(host));
        world.run_until(|world| world.leader().is_some());
        assert!(!world.leader().unwrap().1.members[3].has_joined);
        world.start(leader);
        world.voters.insert(3);
        world.require_recovery(HEALTH_DELAY);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_has_seen_only_the_announcement_of_its_leader_follows_it() {
    play_idle(|world, leader, [absent, _]| {
        world.change(leader, add(3, 3)).unwrap();
        world.run_for(SECOND);
        world.crash(absent);
        world.start(3);
        world.voters.insert(3);
        world.run_until(|world| world.count_voters(leader) == 4);
        world.transfer_leadership(leader, 3);
        world.run_until(|world| world.leader().is_some_and(|(host, _)| host == 3));
        // The former leader's last attempt to replicate must not find the member.
        world.run_for(2 * SECOND);
        // While it loads, a member does not compare callers with its membership.
        world.start(absent);
        world.block(3, absent);
        world.run_for(SECOND);
        assert!(!world.status_of(absent).members[3].has_joined);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.leader().unwrap().0, 3);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn any_member_can_be_removed_and_its_id_is_not_reused() {
    play_idle(|world, leader, [follower, last]| {
        let reason = world.rejection(last, remove(follower, false));
        assert!(
            reason.contains("or run `raftlookupd cluster remove")
                && reason.ends_with("with --force"),
            "{reason}"
        );
        for (host, force) in [(follower, true), (leader, false)] {
            world.hosts[host].expected_error = Some(REMOVED_ERROR);
            world.change(last, remove(host, force)).unwrap();
            world.require_exit(host, REMOVED_ERROR);
        }
        assert_eq!(world.count_voters(last), 1);
        world.commit(last, &create_topic("orders"));

        let gone = world.change(last, remove(leader, false));
        assert!(matches!(gone, Err(Error::UnknownMember(_))), "{gone:?}");
        world.rejection(last, remove(last, true));
        assert_eq!(world.change(last, add(3, 3)).unwrap().id, 4);
        world.change(last, remove(3, false)).unwrap();
        assert_eq!(world.change(last, add(4, 4)).unwrap().id, 5);
    });
}

/// Nobody can call the new member, so it has no entry, and gets no notification. One of the voters is down.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_without_entries_learns_of_its_removal() {
    play(|world, leader, [follower, down]| {
        (0..3).for_each(|host| world.block(host, 3));
        world.crash(down);
        world.change(leader, add(3, 3)).unwrap();
        world.start(3);
        world.run_for(HEALTH_DELAY);
        // It is still a member, so it must not have exited.
        assert!(world.status_of(3).members.is_empty());

        world.change(follower, remove(3, false)).unwrap();
        world.change(follower, add(3, 3)).unwrap();
        world.require_exit(3, REMOVED_ERROR);
        world.wipe(3);
        world.voters.insert(3);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.status_of(3).id, 5);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_dead_member_that_was_replaced_exits_when_it_returns() {
    play(|world, leader, [dead, _]| {
        world.stop(dead);
        world.change(leader, add(3, 3)).unwrap();
        world.start(3);
        world.run_until(|world| world.count_voters(leader) == 4);
        world.change(leader, remove(dead, false)).unwrap();
        world.start(dead);
        world.require_exit(dead, REMOVED_ERROR);
        world.voters.remove(&dead);
        world.voters.insert(3);
        world.require_recovery(HEALTH_DELAY);
        world.require_true_health();
    });
}

/// With these disks, both new members stay learners.
#[test]
#[ignore = "run by tests/run long"]
fn only_a_learner_that_replaces_a_voter_has_a_voting_predecessor() {
    play(|world, leader, [wiped, _]| {
        let old_id = world.status_of(wiped).id;
        world.change(leader, add(3, 3)).unwrap();
        world.start(3);
        world.wipe(wiped);
        for host in [wiped, 3] {
            world.slow_disk(host, 700);
        }
        world.run_for(HEALTH_DELAY);
        let predecessor =
            |world: &World, host| world.inspect(host, NodeHandle::voting_predecessor).unwrap();
        assert_eq!(world.status_of(3).members.len(), 5);
        assert_eq!(predecessor(world, wiped), Some(old_id));
        assert_eq!(
            (predecessor(world, 3), predecessor(world, leader)),
            (None, None)
        );

        world.voters.insert(3);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(predecessor(world, wiped), None);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_new_machine_is_not_blamed_for_the_disk_of_its_namesake() {
    play(|world, _, [old, _]| {
        world.slow_disk(old, 900);
        world.run_for(10 * SECOND);
        world.cut_power(old);
        world.require_replacement(old, Replacement::Machine);
    });
}

/// After the guard's measurement, a removal writes the joint configuration, the new voters, the registry's record and
/// the new members. Only the first and the third of these entries show that a removal is in progress.
#[test]
#[ignore = "run by tests/run long"]
fn the_next_leader_completes_a_removal_that_its_log_shows() {
    for entries in [1, 3] {
        play(|world, leader, [leaving, other, _]| {
            world.is_idle = true;
            world.run_for(100);
            let index = world.last_log_index(leader) + 1 + entries;
            world.remove(leader, leaving);
            world.run_until(|world| world.last_log_index(other) >= index);
            world.crash(leader);
            world.start(leader);
            world.run_until(|world| world.status_of(other).members.len() == 3);
            world.require_recovery(HEALTH_DELAY);
            assert!(!world.voters.contains(&leaving));
        });
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_leader_whose_undecided_change_a_snapshot_has_replaced_can_lead_again() {
    play_idle(|world, leader, followers @ [a, _]| {
        let _undecided = world.request_change(leader, add(3, 3));
        world.run_until(|world| world.status_of(leader).members.len() == 4);
        let index = world.last_log_index(leader);
        world.pause(leader);
        for host in followers {
            world.crash(host);
            world.start_with(host, |config| config.snapshot_count = 5);
        }
        world.require_writes(&followers, RECOVERY_TIMEOUT);
        for number in 0..40 {
            world.commit(a, &create_topic(&format!("t{number}")));
            world.run_for(100);
        }
        world.run_until(|world| {
            followers
                .iter()
                .all(|host| world.status_of(*host).purged_index > index)
        });

        world.repair(leader);
        world.require_same_state();
        world.run_for(HEALTH_DELAY);
        world.transfer_leadership(a, leader);
        world.run_until(|world| world.leader().is_some_and(|(host, _)| host == leader));
        world.require_writes(&[leader], RECOVERY_TIMEOUT);
        assert!(world.confirms_read(leader));
    });
}
