//! Plays histories in which a member is put back to a copy from before a change of machines, with its list of that time.

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::health::Alarm;

use super::play;
use super::steps::{create_topic, play_idle};
use crate::context::{HostId, SECOND};
use crate::observer::allow_fork_of_restored_quorum;
use crate::operator::REMOVED_ERROR;
use crate::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use crate::world::World;

impl World {
    /// Restores a member with its old list, and waits until it raises the alarm about a caller.
    fn restore_and_tell(&mut self, host: HostId) {
        self.restore_copy(host, self.status_of(host).id, true);
        self.run_until(|world| world.is_told(host));
    }

    fn is_told(&self, host: HostId) -> bool {
        let alarms = self.inspect(host, NodeHandle::alarms).unwrap_or_default();
        let is_from_caller = |alarm: &Alarm| matches!(alarm, Alarm::RollbackShownByCaller { .. });
        alarms.iter().any(is_from_caller)
    }

    /// Follows the advice to empty a data path, and checks that the cluster heals.
    fn rejoin(&mut self, host: HostId) {
        self.hosts[host].expected_error = None;
        self.wipe(host);
        self.end_restore(host);
        self.require_same_state();
    }
}

#[test]
fn a_member_that_was_told_forms_no_quorum_with_one_that_was_down() {
    play(|world, moved, [absent, restored]| {
        world.crash(absent);
        world.stop_and_copy(restored);
        world.move_and_wait(moved);
        world.run_for(3 * SECOND);
        world.restore_and_tell(restored);
        world.repair(absent);
        world.require_writes(&[moved], RECOVERY_TIMEOUT);
        assert!(world.is_told(restored) && !world.confirms_read(restored));
        world.rejoin(restored);
    });
}

/// A leader that was only paused goes on without an election. Nobody writes, so it has no record that the copy lacks.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_was_told_forms_no_quorum_with_a_replaced_leader() {
    play_idle(|world, former, [restored, other]| {
        world.pause(former);
        // No message of the next leader may wait in its connections.
        world.cut_off(former);
        [restored, other].into_iter().for_each(|it| world.crash(it));
        world.take_copy(restored);
        let list = world.hosts[restored].list.clone();
        [restored, other].into_iter().for_each(|it| world.start(it));
        world.run_for(4 * SECOND);
        world.replace(former, 3);
        world.await_pending_change();
        world.commit(restored, &create_topic("newer"));
        world.move_and_wait(other);
        world.run_for(3 * SECOND);
        world.restore_with_list(restored, list);
        world.run_until(|world| world.is_told(restored));

        world.repair(former);
        world.run_for(5 * SECOND);
        for host in [former, restored] {
            assert!(!world.confirms_read(host) && !world.commits_within(host, "second", SECOND));
        }
        world.rejoin(restored);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_restored_majority_goes_on_if_it_has_continued_or_nobody_calls() {
    for has_continued in [false, true] {
        play_idle(|world, newer, restored| {
            // Of two copies of different ages, the older one would wait for all voters.
            restored.iter().for_each(|host| world.crash(*host));
            for host in restored {
                world.stop_and_copy(host);
            }
            world.move_and_wait(newer);
            world.run_for(3 * SECOND);
            let ids = restored.map(|host| world.status_of(host).id);
            restored.iter().for_each(|host| world.crash(*host));
            allow_fork_of_restored_quorum();
            if has_continued {
                world.pause(newer);
            }
            for (host, id) in restored.into_iter().zip(ids) {
                world.restore_copy(host, id, true);
                if !has_continued {
                    world.run_until(|world| world.is_told(host));
                }
            }
            if has_continued {
                world.commit(restored[0], &create_topic("before"));
                world.repair(newer);
                world.run_until(|world| restored.iter().all(|host| world.is_told(*host)));
                // The next election needs both.
                restored.iter().for_each(|host| world.crash(*host));
                restored.iter().for_each(|host| world.repair(*host));
            } else {
                world.crash(newer);
                world.run_for(25 * SECOND);
                assert!(!world.confirms_read(restored[0]), "it may only restart");
                world.run_for(5 * SECOND);
            }
            world.commit(restored[0], &create_topic("after"));
        });
    }
}

/// With the current list, or with one that has a current member, the copy exits. Otherwise, only the others know.
#[test]
#[ignore = "run by tests/run long"]
fn a_copy_with_a_removed_id_is_noticed_although_a_voter_of_its_time_is_gone() {
    for (has_its_list, has_moved) in [(false, true), (true, false), (true, true)] {
        play(|world, other, [restored, dead]| {
            world.keep_copy(restored);
            world.require_recovery(HEALTH_DELAY);
            assert!(world.replace_and_wait(dead));
            if has_moved {
                world.move_and_wait(other);
            }
            world.require_recovery(HEALTH_DELAY);
            world.wipe(restored);
            world.require_recovery(HEALTH_DELAY);
            world.run_for(3 * SECOND);
            world.restore_copy(restored, world.status_of(restored).id, has_its_list);
            if has_its_list && has_moved {
                world.run_for(HEALTH_DELAY);
                let problems = world.health(other).unwrap().complaints().join("\n");
                assert!(problems.contains("recover --set-aside"), "{problems}");
            } else {
                world.require_exit(restored, REMOVED_ERROR);
            }
            world.rejoin(restored);
        });
    }
}

/// The copy has no entries, so only its list leads to the other members.
#[test]
#[ignore = "run by tests/run long"]
fn a_copy_without_entries_rejoins_by_itself_although_it_abstains() {
    play(|world, leader, [restored, other]| {
        world.crash(restored);
        world.run_for(4 * SECOND);
        for peer in [leader, other] {
            world.block(peer, restored);
        }
        world.wipe(restored);
        world.run_until(|world| world.inspect(restored, |_| ()).is_some());
        world.stop_and_copy(restored);
        world.require_recovery(HEALTH_DELAY);
        for peer in [leader, other] {
            world.block(restored, peer);
        }
        world.restore_and_tell(restored);
        world.end_restore(restored);
    });
}

/// The copy has a leader, itself, and its id was removed, so nobody has a record of it.
#[test]
#[ignore = "run by tests/run long"]
fn an_old_only_voter_confirms_no_removal_during_an_outage() {
    play(|world, first, []| {
        world.is_idle = true;
        world.keep_copy(first);
        for host in [1, 2] {
            world.require_recovery(HEALTH_DELAY);
            world.add(first, host);
        }
        world.require_recovery(HEALTH_DELAY);
        world.wipe(first);
        world.require_recovery(HEALTH_DELAY);
        world.run_for(3 * SECOND);
        // A leader does not ask whether it was removed.
        let leads = world.leader().unwrap().0 == 1;
        let (follower, other) = if leads { (2, 1) } else { (1, 2) };
        world.crash(other);
        world.restore_copy(first, world.status_of(first).id, true);
        world.run_for(SECOND);
        world.repair(first);
        world.run_for(12 * SECOND);
        assert!(world.hosts[follower].process.is_some());
    });
}

/// The cluster has shrunk to the restored member, and has grown on other machines. A removed machine has kept its data.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_was_told_does_not_relearn_from_a_removed_machine() {
    play_idle(|world, restored, [gone, removed]| {
        world.keep_copy(restored);
        for host in [gone, removed] {
            world.require_recovery(HEALTH_DELAY);
            world.request_removal(restored, host, true);
            world.await_pending_change();
        }
        for host in [3, 4] {
            world.require_recovery(HEALTH_DELAY);
            world.add(restored, host);
        }
        world.require_recovery(HEALTH_DELAY);
        world.crash(4);
        world.commit(restored, &create_topic("newer"));
        let id = world.status_of(restored).id;
        [restored, 3].into_iter().for_each(|it| world.crash(it));
        world.repair(4);
        world.stop(removed);
        world.hosts[removed].has_old_list = true;
        world.start(removed);
        world.run_for(SECOND);
        world.restore_copy(restored, id, true);
        world.run_for(15 * SECOND);
        assert!(world.inspect(restored, |_| ()).is_none(), "it has started");
    });
}
