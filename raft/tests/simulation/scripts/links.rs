//! Plays histories about the connections between members, and about what health reports of them.

use super::play;
use super::steps::play_idle;
use crate::context::{FOREVER, SECOND};
use crate::faults::LinkFault;
use crate::properties::RECOVERY_TIMEOUT;

#[test]
#[ignore = "run by tests/run long"]
fn writes_go_on_over_the_old_connections_of_an_idle_cluster() {
    play_idle(|world, _, _| {
        for from in 0..3 {
            (0..3).for_each(|to| world.break_link(from, to, LinkFault::NoNewConnections));
        }
        world.run_for(10 * SECOND);
        for host in 0..3 {
            let problems = world.health(host).unwrap().complaints().join("\n");
            assert!(
                problems.contains("cannot open a new connection"),
                "{problems}"
            );
            world.require_writes(&[host], SECOND);
        }
    });
}

/// A packet that never arrives blocks its connection for good, even after the link is repaired.
#[test]
#[ignore = "run by tests/run long"]
fn dead_connections_are_dropped() {
    play(|world, leader, [follower, other]| {
        for peer in [leader, other] {
            world.break_link_both_ways(peer, follower, LinkFault::Delay(FOREVER));
        }
        world.run_for(SECOND);
        assert!(!world.confirms_read(follower));
        world.repair(follower);
        world.require_writes(&[follower], RECOVERY_TIMEOUT);
        world.require_same_state();
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn handovers_raise_no_false_alarm() {
    play(|world, leader, [a, b]| {
        for transferee in [a, b, leader] {
            world.transfer_leadership(leader, transferee);
            for _ in 0..100 {
                let host = world.any_voter();
                let problems = world.health(host).unwrap().complaints();
                assert!(problems.is_empty(), "{problems:?}");
                world.tick();
            }
            assert_eq!(world.leader().unwrap().0, transferee);
            world.run_for(SECOND);
        }
    });
}
