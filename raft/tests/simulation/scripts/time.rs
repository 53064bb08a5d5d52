//! Plays histories about the cluster's time, and about the retention that counts it.

use std::time::Duration;

use raftlookupd_raft::{MemberConfig, NodeHandle};

use super::steps::{create_topic, play_idle};
use crate::context::{HostId, SECOND, Time, now};
use crate::properties::HEALTH_DELAY;
use crate::world::{EPOCH, World};

const CLOCK_ERROR: Time = 600 * SECOND;

const RETENTION: Time = 5 * SECOND;

fn set_early_clock(config: &mut MemberConfig) {
    config.wall_clock = || EPOCH + now() + CLOCK_ERROR;
}

fn set_late_clock(config: &mut MemberConfig) {
    config.wall_clock = || EPOCH + now() - CLOCK_ERROR;
}

fn set_retention(config: &mut MemberConfig) {
    config.registration_retention = Duration::from_millis(RETENTION);
}

impl World {
    /// The cluster's time at a member, after a barrier.
    fn cluster_time(&mut self, host: HostId) -> Time {
        assert!(self.confirms_read(host));
        self.inspect(host, NodeHandle::now).unwrap()
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn members_whose_clocks_differ_by_minutes_agree_on_the_time() {
    play_idle(|world, leader, [early, late]| {
        let require_true_time = |world: &mut World| {
            world.require_recovery(HEALTH_DELAY);
            for host in 0..3 {
                let error = world.cluster_time(host).abs_diff(EPOCH + now());
                assert!(error < SECOND, "{error} ms");
            }
        };
        world.start_with(early, set_early_clock);
        require_true_time(world);
        world.start_with(late, set_late_clock);
        require_true_time(world);
        // The next leader has a wrong clock, but continues from the cluster's time.
        world.shut_down(leader);
        world.run_for(2 * SECOND);
        require_true_time(world);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn the_time_does_not_go_back_when_all_members_restart_with_late_clocks() {
    play_idle(|world, leader, _| {
        let before = world.cluster_time(leader);
        world.commit(leader, &create_topic("orders"));
        world.run_for(SECOND);
        (0..3).for_each(|host| world.shut_down(host));
        (0..3).for_each(|host| world.start_with(host, set_late_clock));
        world.require_recovery(HEALTH_DELAY);
        assert!((0..3).all(|host| world.cluster_time(host) >= before));
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn downtime_of_the_cluster_does_not_count_towards_the_retention() {
    play_idle(|world, _, _| {
        (0..3).for_each(|host| world.start_with(host, set_retention));
        world.commit(0, &create_topic("idle"));
        let created_at = now();
        world.run_for(2 * SECOND);
        (0..3).for_each(|host| world.crash(host));
        let downtime = 2 * RETENTION;
        world.run_for(downtime);
        world.require_recovery(HEALTH_DELAY);
        world.run_until(|world| !world.has_topic(0, "idle"));
        // Up to a fifth of the retention may count although the cluster was down.
        let lived = now() - created_at;
        assert!(lived >= downtime + RETENTION - RETENTION / 5, "{lived} ms");
    });
}

/// A read-only member cannot commit the registration that would keep the topic, and the leader has no other way to
/// learn of it.
#[test]
#[ignore = "run by tests/run long"]
#[cfg(target_os = "linux")] // Other systems have no memory limit.
fn no_name_is_removed_while_any_member_is_read_only() {
    play_idle(|world, healthy, [full, other]| {
        world.start_with(healthy, set_retention);
        world.start_with(other, set_retention);
        world.start_with(full, |config| {
            set_retention(config);
            config.max_memory_bytes = Some(1);
        });
        world.commit(healthy, &create_topic("monthly"));
        world.run_for(2 * RETENTION);
        assert!(world.has_topic(healthy, "monthly"));
        world.start_with(full, set_retention);
        world.run_until(|world| !world.has_topic(healthy, "monthly"));
    });
}
