//! Plays histories in which a single check stands between a member and the loss of acknowledged writes.

use super::play;
use crate::context::{FOREVER, SECOND};
use crate::properties::HEALTH_DELAY;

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
