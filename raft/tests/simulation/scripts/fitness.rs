//! Plays histories in which it matters who works, and who can lead.

use raftlookupd_raft::MembershipChange;

use super::play;
use super::steps::play_idle;
use crate::context::{HostId, SECOND, name};
use crate::disk::Space;
use crate::faults::LinkFault;
use crate::operator::REMOVED_ERROR;
use crate::properties::HEALTH_DELAY;
use crate::world::World;

/// "A voter that acknowledges heartbeats counts."
#[test]
#[ignore = "run by tests/run long"]
fn a_full_or_slow_voter_does_not_count_in_an_idle_cluster() {
    for (space, latency) in [(Space::Full, 0), (Space::Plenty, 700)] {
        play_idle(|world, leader, [ill, _]| {
            world.fill_disk(ill, space);
            world.slow_disk(ill, latency);
            world.run_for(HEALTH_DELAY);
            assert_eq!(world.health(leader).unwrap().failure_tolerance, Some(0));
        });
    }
}

/// "The guard counts the voters that the leader reaches."
#[test]
#[ignore = "run by tests/run long"]
fn the_only_link_between_two_sites_cannot_be_removed() {
    play(|world, leader, [a, b, c, d]| {
        for (east, west) in [(a, c), (a, d), (b, c), (b, d)] {
            world.break_link(east, west, LinkFault::Cut);
        }
        world.run_for(HEALTH_DELAY);
        let (member, force, term) = (name(leader), false, world.term(leader));
        let reason = world.rejection(a, MembershipChange::Remove { member, force });
        assert!(
            reason.contains("2 of 4 voters would work, which is no quorum; not connected")
                && !reason.contains("--force"),
            "{reason}"
        );
        assert_eq!(world.term(leader), term);
    });
}

/// "A slow leader steps down for any faster voter."
#[test]
#[ignore = "run by tests/run long"]
fn a_slow_leader_stays_if_no_faster_voter_accepts_writes() {
    play(|world, leader, [a, b]| {
        world.fill_disk(a, Space::AlmostFull);
        world.fill_disk(b, Space::AlmostFull);
        world.slow_disk(leader, 250);
        let term = world.term(leader);
        world.run_for(HEALTH_DELAY);
        assert_eq!(world.term(leader), term);
    });
}

/// "Whoever campaigns first is as good as the voter that won the commit probe."
#[test]
#[ignore = "run by tests/run long"]
fn a_slow_leader_is_replaced_by_one_of_the_fastest_voters() {
    fn script<const N: usize>(world: &mut World, leader: HostId, followers: [HostId; N]) {
        world.slow_disk(followers[0], 40);
        world.slow_disk(leader, 450);
        world.run_until(|world| world.leader().is_some_and(|(new, _)| new != leader));
        assert_ne!(world.leader().unwrap().0, followers[0]);
    }
    play(script::<2>);
    play(script::<4>);
}

/// "A new leader can measure at once."
#[test]
#[ignore = "run by tests/run long"]
fn the_successor_of_a_leader_that_is_removed_does_not_refuse_the_removal() {
    play(|world, leader, [at, .., slow]: [HostId; 4]| {
        world.is_idle = true;
        world.slow_disk(slow, 240);
        world.run_for(6 * SECOND);
        world.hosts[leader].expected_error = Some(REMOVED_ERROR);
        let (member, force) = (name(leader), false);
        world
            .change(at, MembershipChange::Remove { member, force })
            .unwrap();
    });
}

/// "A member with a slow disk waits longer before it campaigns."
#[test]
#[ignore = "run by tests/run long"]
fn a_named_voter_is_elected_although_its_disk_is_slower() {
    play(|world, leader, [.., named]: [HostId; 4]| {
        world.is_idle = true;
        world.slow_disk(named, 200);
        world.run_for(6 * SECOND);
        let to = Some(name(named));
        world
            .change(leader, MembershipChange::TransferLeader { to })
            .unwrap();
    });
}

/// "A leader reports the last acknowledgement that it has ever received."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_is_elected_again_blames_only_the_dead_member() {
    play(|world, former, [dying, .., distant]: [HostId; 4]| {
        (0..5).for_each(|host| world.break_link(distant, host, LinkFault::Delay(100)));
        world.transfer_leadership(former, dying);
        world.run_for(8 * SECOND);
        world.crash(dying);
        let mut problems = Vec::new();
        for _ in 0..200 {
            world.run_for(10);
            let health = world.health(former).unwrap();
            problems.extend(
                health
                    .complaints()
                    .into_iter()
                    .filter(|_| health.leader.is_some()),
            );
        }
        assert_eq!(world.leader().unwrap().0, former);
        problems.dedup();
        // Once the link counts as broken, the problem also quotes its error.
        let expected = format!("{} does not respond", name(dying));
        assert!(
            !problems.is_empty()
                && problems
                    .iter()
                    .all(|problem| problem.starts_with(&expected)),
            "{problems:?}"
        );
    });
}
