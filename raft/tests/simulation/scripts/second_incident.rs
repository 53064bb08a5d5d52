//! Plays the same incident twice at one process, which must be replaced as quickly the second time.

use super::membership::transfer_to;
use super::{STEP_DOWN_RECOVERY_TIMEOUT, play};
use crate::context::{FOREVER, SECOND, Time};
use crate::faults::LinkFault;
use crate::properties::HEALTH_DELAY;

/// The next probe of a link comes within five seconds, and the link counts as broken three seconds later. The leader, which
/// still commits over its old connections, resigns after seven more, and the election takes one. One more second is for the
/// intervals of these checks.
const POOR_LINKS_RECOVERY_TIMEOUT: Time = 17 * SECOND;

#[test]
#[ignore = "run by tests/run long"]
fn a_leader_whose_disk_hangs_again_is_replaced_again() {
    play(|world, ill, followers: [_; 2]| {
        // A long hang must not lengthen any wait of the next leadership.
        for duration in [65 * SECOND, 0] {
            world.change(ill, transfer_to(ill)).unwrap();
            world.slow_disk(ill, FOREVER);
            world.require_writes(&followers, STEP_DOWN_RECOVERY_TIMEOUT);
            world.run_for(duration);
            world.require_recovery(HEALTH_DELAY);
        }
    });
}

/// It cannot store its vote for the successor, so its view still names it as the leader.
#[test]
#[ignore = "run by tests/run long"]
fn a_replaced_leader_whose_disk_still_hangs_announces_no_transfer() {
    play(|world, ill, followers: [_; 2]| {
        world.slow_disk(ill, FOREVER);
        world.require_writes(&followers, STEP_DOWN_RECOVERY_TIMEOUT);
        for _ in 0..40 {
            world.run_for(500);
            for host in followers {
                assert!(!world.health(host).unwrap().is_handing_over);
            }
        }
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_leader_whose_links_break_again_is_replaced_again() {
    play(|world, ill, followers @ [restarted, _]: [_; 2]| {
        for _ in 0..2 {
            world.change(ill, transfer_to(ill)).unwrap();
            world.run_for(4 * SECOND);
            for host in followers {
                world.break_link_both_ways(ill, host, LinkFault::NoNewConnections);
            }
            world.crash(restarted);
            world.start(restarted);
            world.require_writes(&[restarted], POOR_LINKS_RECOVERY_TIMEOUT);
            world.require_recovery(HEALTH_DELAY);
        }
    });
}
