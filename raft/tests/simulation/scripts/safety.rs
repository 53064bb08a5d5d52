//! Plays histories in which a single check stands between a member and the loss of acknowledged writes.

use super::play;
use crate::context::{FOREVER, SECOND};
use crate::properties::HEALTH_DELAY;
use crate::world::CLIENT_TIMEOUT;

/// Only the leader's stored watermark shows the rollback, and the missing voter may know a vote that the copy lacks.
#[test]
fn a_restored_member_does_not_start_while_a_voter_is_missing() {
    play(|world, leader, [restored, _]| {
        world.take_copy(restored);
        // Watermarks are stored every two seconds.
        world.run_for(4 * SECOND);
        (0..3).for_each(|host| world.crash(host));
        world.repair(leader);
        world.run_until(|world| world.inspect(leader, |_| ()).is_some());
        world.restore(restored);
        for _ in 0..4 * SECOND {
            world.tick();
            assert!(world.inspect(restored, |_| ()).is_none(), "it has started");
        }
        world.require_recovery(HEALTH_DELAY);
        world.require_same_state();
    });
}

/// Peers take an announced commit as proof that the leader has the entry on disk, and its loss as a rollback.
#[test]
fn a_leader_that_loses_power_during_a_stall_keeps_its_data() {
    play(|world, leader, [_, _]| {
        let id = world.status_of(leader).id;
        world.slow_disk(leader, FOREVER);
        world.run_for(SECOND);
        world.cut_power(leader);
        world.run_for(2 * SECOND);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.status_of(leader).id, id);
    });
}

/// The copy is from the leader's present boot, so only the watermarks show the rollback. The one follower that can tell
/// has missed the last write, and has restarted.
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_is_restored_to_its_own_term_is_noticed() {
    play(|world, leader, [lagging, other]| {
        // By then, all members have met. Each first contact stores the watermarks too.
        world.run_for(10 * SECOND);
        world.take_copy(leader);
        world.write(leader, CLIENT_TIMEOUT);
        world.run_for(3 * SECOND);
        world.crash(lagging);
        let written = world.wait_for(world.write(leader, CLIENT_TIMEOUT));
        assert_eq!(written, Some(true));
        world.crash(other);
        world.restore(leader);
        world.repair(lagging);
        world.run_for(5 * SECOND);
        world.require_recovery(HEALTH_DELAY);
    });
}
