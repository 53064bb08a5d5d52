//! Plays the histories in which a simpler rule loses liveness. Each test quotes the rule that it refutes.

use super::scenarios::{RECOVERY_TIMEOUT, check_seeds};
use super::*;

/// The time in which writes resume if a leader has to step down first.
const STEP_DOWN_RECOVERY_TIMEOUT: Time = 5 * SECOND;

/// The time in which writes resume if nothing but an election is needed.
const ELECTION_RECOVERY_TIMEOUT: Time = 2 * SECOND;

/// Plays a script with a few timings. It gets the leader and its followers, and describes its failure.
fn play<const FOLLOWERS: usize>(
    script: impl Fn(&mut World, usize, [usize; FOLLOWERS]) -> Option<String>,
) {
    check_seeds(0..5, |seed| {
        let (mut world, leader) = World::with_stable_leader(FOLLOWERS + 1, seed);
        let followers: Vec<usize> = world.other_voters(leader).collect();
        script(&mut world, leader, followers.try_into().unwrap())
    });
}

/// "A leader steps down if no quorum accepts its messages."
#[test]
fn a_leader_that_nobody_can_call_steps_down() {
    play(|world, leader, [a, b]| {
        world.block(a, leader);
        world.block(b, leader);
        world.require_writes(&[a, b], STEP_DOWN_RECOVERY_TIMEOUT)
    });
}

/// "A leader steps down if no quorum calls it."
#[test]
fn a_leader_that_reaches_only_one_follower_steps_down() {
    play(|world, leader, [dead, reachable, a, b]| {
        world.kill(dead);
        world.block(leader, a);
        world.block(leader, b);
        world.require_writes(&[reachable, a, b], STEP_DOWN_RECOVERY_TIMEOUT)
    });
}

/// "A leader needs one quorum that accepts its messages, and one that calls it."
#[test]
fn a_leader_that_reaches_one_follower_and_is_called_by_the_other_steps_down() {
    play(|world, leader, [a, b]| {
        world.block(a, leader);
        world.block(leader, b);
        world.require_writes(&[a, b], STEP_DOWN_RECOVERY_TIMEOUT)
    });
}

/// "A leader that has stepped down is silent until another member leads."
#[test]
fn a_leader_with_the_longest_log_resumes_after_stepping_down() {
    play(|world, leader, [a, b, c, reachable]| {
        for member in [a, b, c] {
            world.kill(member);
        }
        world.append(leader, false, world.membership(leader));
        world.wait(3 * SECOND);
        assert!(world.is_stepping_down(leader));
        world.kill(reachable);
        world.restart(a);
        world.restart(b);
        world.require_writes(&[leader, a, b], STEP_DOWN_RECOVERY_TIMEOUT)
    });
}

/// "A leader without a quorum serves nobody, so it may as well step down."
#[test]
fn a_leader_that_nobody_hears_is_ready_when_a_follower_returns() {
    for outage in [2_500, 4_000, 7_000] {
        play(|world, leader, [a, b]| {
            world.kill(a);
            world.kill(b);
            world.append(leader, false, world.membership(leader));
            world.wait(outage * MS);
            world.restart(a);
            world.require_writes(&[leader, a], SECOND)
        });
    }
}

/// "Check-quorum is enough": each of the three would lead for three seconds in turn.
#[test]
fn members_that_the_majority_cannot_call_campaign_last() {
    play(|world, leader, [a, b, majority @ ..]: [usize; 6]| {
        for from in majority {
            for to in [leader, a, b] {
                world.block(from, to);
            }
        }
        world.require_writes(&majority, STEP_DOWN_RECOVERY_TIMEOUT)
    });
}

/// "A transferee keeps the leadership for a minute."
#[test]
fn a_transferee_whose_disk_turns_slow_steps_down() {
    play(|world, leader, [transferee, other]| {
        world.transfer_leadership(leader, transferee);
        world.wait(SECOND);
        assert_eq!(world.leader(), Some(transferee));
        world.members[transferee].disk = Disk::Latency(600 * MS);
        world.require_writes(&[leader, other], RECOVERY_TIMEOUT)
    });
}

/// "A voter grants pre-votes only to candidates that are voters in its own log." And: "A member that no quorum calls
/// does not campaign."
#[test]
fn a_voter_grants_a_pre_vote_to_an_unknown_candidate() {
    play(|world, leader, [absent, old]| {
        world.kill(absent);
        for new in [3, 4] {
            world.add(leader, new);
            world.wait(4 * SECOND);
        }
        world.kill(leader);
        world.kill(old);
        world.restart(absent);
        world.require_writes(&[absent, 3, 4], ELECTION_RECOVERY_TIMEOUT)
    });
}

/// "The last two syncs show how slow a disk is."
#[test]
fn a_disk_that_has_recovered_in_an_idle_cluster_does_not_delay_an_election() {
    play(|world, leader, [slow, other]| {
        world.members[slow].disk = Disk::Latency(3 * SECOND);
        world.wait(SECOND);
        world.is_idle = true;
        world.with_disk_for(slow, Disk::Latency(3 * SECOND), 16 * SECOND);
        world.wait(5 * SECOND);
        world.kill(leader);
        world.require_writes(&[slow, other], ELECTION_RECOVERY_TIMEOUT)
    });
}

/// "Every member gets every entry."
#[test]
fn the_last_entry_of_a_removal_cannot_reach_only_the_leaving_member() {
    play(|world, leader, [a, b, leaving]| {
        world.remove(leader, leaving);
        while !world.may_change_members(leader) {
            world.wait(MS / 10);
        }
        world.block(leader, a);
        world.block(leader, b);
        world.wait(2 * HEARTBEAT_INTERVAL);
        assert!(!world.membership(leader).is_joint());
        world.kill(leader);
        world.require_writes(&[a, b, leaving], ELECTION_RECOVERY_TIMEOUT)
    });
}

/// "A member gets no entry in which it is a learner until the leader knows that the entry is committed."
#[test]
fn a_new_leader_sends_a_new_voter_the_entry_that_made_it_a_learner() {
    play(|world, leader, [a, b]| {
        let new = 3;
        world.block(leader, new);
        world.add(leader, new);
        world.wait(SECOND);
        assert!(world.membership(a).is_voter(new));
        world.kill(leader);
        world.require_writes(&[a, b, new], ELECTION_RECOVERY_TIMEOUT)
    });
}
