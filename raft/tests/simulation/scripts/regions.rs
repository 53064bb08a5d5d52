//! Plays histories of members that are far apart.

use raftlookupd_raft::MembershipChange;

use super::play;
use super::steps::play_idle;
use crate::context::{SECOND, name};
use crate::regions::MAX_ROUND_TRIP;
use crate::world::World;
use crate::{check, seeds};

/// A little more than the default timeouts allow for, but short enough to store an entry in time.
const EXCESSIVE_ROUND_TRIP: u64 = 280;

#[test]
#[ignore = "run by tests/run long"]
fn three_regions_accept_every_write() {
    check(seeds(1), || {
        World::in_regions(3, 3, MAX_ROUND_TRIP).require_steady_service();
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn five_regions_replace_their_leader_in_one_election() {
    check(seeds(1), || {
        World::in_regions(5, 5, MAX_ROUND_TRIP).require_failover();
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn leadership_moves_to_the_region_of_the_minority() {
    check(seeds(1), || {
        let mut world = World::in_regions(5, 2, MAX_ROUND_TRIP);
        world.require_transfer(2);
        world.require_transfer(3);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_newcomer_that_is_too_distant_from_any_voter_is_not_promoted() {
    for is_leader_distant in [true, false] {
        play_idle(|world, leader, [follower, _]| {
            let distant = if is_leader_distant { leader } else { follower };
            world.network.set_distance(distant, 3, EXCESSIVE_ROUND_TRIP);
            world.add(leader, 3);
            world.run_for(10 * SECOND);
            assert_eq!(world.count_voters(leader), 3);
            world.network.set_distance(distant, 3, 0);
            world.run_until(|world| world.count_voters(leader) == 4);
        });
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_voter_that_is_too_distant_from_the_leader_is_no_spare() {
    play(|world, leader, [distant, healthy, _, _]| {
        world
            .network
            .set_distance(distant, leader, EXCESSIVE_ROUND_TRIP);
        world.run_for(11 * SECOND);
        let removal = MembershipChange::Remove {
            member: name(healthy),
            force: false,
        };
        assert!(
            world
                .rejection(leader, removal)
                .contains("3 of 4 voters would work")
        );
    });
}
