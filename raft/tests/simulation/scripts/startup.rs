//! Plays the first start of a cluster, and the restart of a member.

use super::steps::{create_topic, play_idle};
use crate::context::{SECOND, now};
use crate::properties::HEALTH_DELAY;
use crate::world::{Settings, World};
use crate::{check, seeds};

/// If the bootstrapping member campaigns before its peers can vote, it needs a second election.
#[test]
#[ignore = "run by tests/run long"]
fn a_fresh_cluster_needs_one_election() {
    check(seeds(3), || {
        let mut world = World::new(Settings::with_voters(3));
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.term(0), 1);
    });
}

/// The ports of a paused process accept connections, so only a timeout ends a handshake.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_restarts_among_silent_peers_serves_its_registry_within_three_seconds() {
    play_idle(|world, leader, [restarted, other]| {
        world.commit(restarted, &create_topic("orders"));
        world.run_for(SECOND);
        world.shut_down(restarted);
        world.pause(leader);
        world.pause(other);
        let started_at = now();
        world.repair(restarted);
        world.call(restarted, |node| async move {
            node.wait_until_caught_up().await;
        });
        // A lookup tries a barrier before it settles for a stale response.
        assert!(!world.confirms_read(restarted));
        assert!(
            now() - started_at <= 3 * SECOND,
            "{} ms",
            now() - started_at
        );
        assert!(world.has_topic(restarted, "orders"));
    });
}
