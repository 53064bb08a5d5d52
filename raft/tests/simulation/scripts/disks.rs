//! Plays histories with full disks.

use raftlookupd_raft::Error;
use raftlookupd_storage::event::Event;

use super::play;
use super::steps::{create_topic, play_idle};
use crate::context::SECOND;
use crate::disk::Space;
use crate::world::CLIENT_TIMEOUT;

/// "A leader that has found no transferee need not look again for ten seconds."
#[test]
#[ignore = "run by tests/run long"]
fn a_full_leader_hands_over_as_soon_as_the_others_have_space() {
    play(|world, leader, [a, b]| {
        for host in [leader, a, b] {
            world.fill_disk(host, Space::AlmostFull);
        }
        world.run_for(2 * SECOND);
        world.repair(a);
        world.repair(b);
        world.require_writes(&[a, b], 3 * SECOND);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn almost_full_disks_accept_only_deletes() {
    play_idle(|world, leader, [a, b]| {
        world.commit(a, &create_topic("old"));
        for host in [leader, a, b] {
            world.fill_disk(host, Space::AlmostFull);
        }
        world.run_for(2 * SECOND);
        let created = world.call(a, |node| async move {
            node.write(create_topic("new"), None, CLIENT_TIMEOUT).await
        });
        assert!(matches!(created, Err(Error::DiskFull)), "{created:?}");
        let topic = "old".into();
        world.commit(a, &Event::DeleteTopic { topic });
        assert!(world.confirms_read(b) && !world.has_topic(b, "old"));
    });
}
