//! Plays histories with cloned and restored data paths: at most one process per member takes part, and no acknowledged
//! write is lost.

use super::play;
use super::steps::{act_as, create_topic, play_idle};
use crate::context::{HostId, SECOND, between, one_in};
use crate::faults::LinkFault;
use crate::observer::allow_fork_of_restored_quorum;
use crate::properties::HEALTH_DELAY;
use crate::world::{Settings, World};
use crate::{check, seeds};

const CLONE_ERROR: &str = "copy of the other's data path";

impl World {
    /// Starts a process on the copy of a member's data path, with the flags of that member.
    fn start_clone(&mut self, host: HostId, original: HostId) {
        let copy = self.copy_path(original);
        self.hosts[host].expected_error = Some(CLONE_ERROR);
        // The clone lacks whatever its original does after the copy.
        self.hosts[host].is_restored = true;
        self.start_with(host, move |config| {
            act_as(config, original, [0, 1, 2]);
            config.data_path.clone_from(&copy);
        });
    }

    /// Checks that the cluster recovers, and that every member has every acknowledged write.
    fn require_nothing_lost(&mut self) {
        self.require_recovery(HEALTH_DELAY);
        self.require_same_state();
        self.require_true_health();
    }
}

/// The original is the leader. It dials the other member's address, and finds the clone there.
#[test]
#[ignore = "run by tests/run long"]
fn a_clone_on_the_host_of_another_member_does_not_end_the_original() {
    play(|world, leader, [replaced, other]| {
        world.take_copy(leader);
        // Otherwise the clone would find the original, and exit before it is dialled.
        for to in [leader, other] {
            world.break_link(replaced, to, LinkFault::NoNewConnections);
        }
        world.start_clone(replaced, leader);
        world.run_for(SECOND);
        world.repair(replaced);
        world.require_exit(replaced, CLONE_ERROR);
        world.hosts[replaced].is_restored = false;
        world.start_with(replaced, |_| {});
        world.require_nothing_lost();
    });
}

/// The clone and the original are indistinguishable, so the process at the member's address stays.
#[test]
#[ignore = "run by tests/run long"]
fn a_clone_that_starts_shortly_before_its_original_exits() {
    play(|world, _, [original, _]| {
        (0..3).for_each(|host| world.crash(host));
        world.take_copy(original);
        world.start_clone(3, original);
        for other in (0..3).filter(|host| *host != original) {
            world.repair(other);
        }
        world.run_for(2 * SECOND);
        world.repair(original);
        world.require_exit(3, CLONE_ERROR);
        world.require_nothing_lost();
    });
}

/// The restored member keeps its id only if the other members take long to elect a leader.
#[test]
#[ignore = "run by tests/run long"]
fn a_restored_member_rejoins_if_all_start_together() {
    play(|world, leader, [restored, other]| {
        let ids = |world: &World| [leader, other].map(|host| world.status_of(host).id);
        let old_ids = ids(world);
        world.crash(restored);
        world.take_copy(restored);
        world.require_recovery(HEALTH_DELAY);
        world.run_for(SECOND);
        (0..3).for_each(|host| world.crash(host));
        world.restore(restored);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!((ids(world), world.status_of(restored).id), (old_ids, 4));
        world.require_nothing_lost();
    });
}

/// The copies have different ages, so each newer copy has data that the older copies lack.
#[test]
#[ignore = "run by tests/run long"]
fn members_that_are_all_restored_accept_one_another() {
    play_idle(|world, _, _| {
        for host in 0..3 {
            world.shut_down(host);
            world.take_copy(host);
            world.require_recovery(HEALTH_DELAY);
            world.commit(host, &create_topic(&format!("t{host}")));
            world.run_for(SECOND);
        }
        allow_fork_of_restored_quorum();
        (0..3).for_each(|host| world.restore(host));
        world.require_recovery(HEALTH_DELAY);
        (0..3).for_each(|host| world.commit(host, &create_topic("after")));
        world.require_same_state();
        assert!(world.has_topic(0, "t0") && world.has_topic(0, "t1"));
    });
}

/// Only the leader knows what the copy lacks, and its machine takes longest to boot.
#[test]
fn a_restored_member_still_waits_after_a_power_failure() {
    play_idle(|world, leader, [restored, absent]| {
        world.crash(absent);
        world.stop_and_copy(restored);
        world.commit(leader, &create_topic("newer"));
        world.restore_copy(restored, world.status_of(restored).id, false);
        world.run_until(|world| world.waits_as_restored(restored));
        for host in [leader, restored] {
            world.reset_machine(host);
        }
        [restored, absent]
            .into_iter()
            .for_each(|it| world.repair(it));
        world.run_for(5 * SECOND);
        assert!(world.waits_as_restored(restored));
        world.end_restore(restored);
        world.require_same_state();
        assert!(world.has_topic(restored, "newer"));
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_restored_copy_from_the_same_boot_is_detected() {
    play(|world, _, [restored, _]| {
        world.take_copy(restored);
        world.run_for(2 * SECOND);
        world.restore(restored);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.status_of(restored).id, 4);
        world.require_nothing_lost();
    });
}

/// A copy runs next to its original, or is restored at once, or after further writes. Another member may restart
/// meanwhile.
#[test]
#[ignore = "run by tests/run long"]
fn copies_at_random_times_lose_no_acknowledged_write() {
    for downtime in [None, Some(0), Some(SECOND)] {
        check(seeds(1), || {
            let mut world = World::new(Settings {
                snapshot_count: 10,
                ..Settings::with_voters(3)
            });
            world.require_recovery(HEALTH_DELAY);
            world.run_for(between(1..=3 * SECOND));
            let host = world.any_voter();
            if one_in(2) {
                world.shut_down(host);
            }
            world.take_copy(host);
            world.repair(host);
            world.run_for(between(SECOND..=3 * SECOND));
            if let Some(downtime) = downtime {
                world.crash(host);
                world.run_for(downtime);
                world.restore(host);
            } else {
                world.start_clone(3, host);
            }
            world.run_for(between(0..=500));
            if one_in(2) {
                let other = (host + between(1..=2) as usize) % 3;
                world.crash(other);
                world.repair(other);
            }
            if downtime.is_none() {
                world.require_exit(3, CLONE_ERROR);
            }
            world.require_nothing_lost();
        });
    }
}
