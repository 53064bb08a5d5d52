//! Plays histories in which members continue from older copies, or return from a snapshot of their machine. Only a
//! member that lacks something gives up its data, which the simulation checks throughout.

use std::collections::BTreeMap;

use raftlookupd_raft::health::Alarm;
use raftlookupd_raft::{BootstrapMode, Error, NodeHandle};
use raftlookupd_storage::data_dir::set_aside;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::own_files::KNOWN_PEERS_FILE;
use raftlookupd_storage::record_file::RecordFile;
use serde::{Deserialize, Serialize};

use super::membership::add;
use super::play;
use super::steps::{create_topic, play_idle};
use crate::context::{HostId, SECOND, name};
use crate::observer::allow_fork_of_restored_quorum;
use crate::properties::HEALTH_DELAY;
use crate::world::World;

impl World {
    /// Checks that a member that lacks nothing names the restored members and both ways out, and keeps the topic `lost`.
    fn require_fork_alarm(&mut self, host: HostId, restored: &[HostId]) {
        let alarm = Alarm::Forked(restored.iter().copied().map(name).collect());
        self.run_until(|world| {
            let alarms = world.inspect(host, NodeHandle::alarms);
            alarms.is_some_and(|alarms| alarms.contains(&alarm))
        });
        let problems = self.health(host).unwrap().complaints().join("\n");
        for advice in ["recover --set-aside", "recover --force-new-cluster"] {
            assert!(problems.contains(advice), "{problems}");
        }
        assert!(self.has_topic(host, "lost"));
        assert!(!self.confirms_read(host));
    }
}

/// Both histories begin with an election between the restored members, so their terms are equal.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_returns_to_a_restored_majority_waits_for_the_operator() {
    play_idle(|world, _, _| {
        (0..3).for_each(|host| world.crash(host));
        for host in [0, 1] {
            world.take_copy(host);
            world.repair(host);
        }
        world.commit(0, &create_topic("lost"));
        world.require_recovery(HEALTH_DELAY);
        world.run_for(SECOND);
        world.shut_down(2);
        allow_fork_of_restored_quorum();
        (0..2).for_each(|host| world.restore(host));
        world.commit(0, &create_topic("restored"));
        // The restored members must keep their data, and the fork is still recognized after a restart.
        for host in 0..3 {
            world.hosts[host].is_restored = false;
            world.crash(host);
            world.repair(host);
        }
        world.require_fork_alarm(2, &[0, 1]);

        world.crash(2);
        set_aside(&world.data_path(2)).unwrap();
        world.require_recovery(HEALTH_DELAY);
        world.require_same_state();
        assert!(world.has_topic(2, "restored") && !world.has_topic(2, "lost"));
    });
}

/// The new leader was never restored, so the former leader accepts its connections, and is offered its snapshot.
#[test]
#[ignore = "run by tests/run long"]
fn a_snapshot_does_not_replace_the_only_copy_of_acknowledged_writes() {
    play_idle(|world, former, [restored, behind]| {
        world.crash(behind);
        world.crash(restored);
        world.take_copy(restored);
        world.repair(restored);
        world.commit(former, &create_topic("lost"));
        let last_index = world.last_log_index(former);
        world.crash(restored);
        // After a crash, it might not know that its last entry is committed.
        world.shut_down(former);
        allow_fork_of_restored_quorum();
        world.restore(restored);
        world.hosts[restored].is_restored = false;
        world.start_with(behind, |config| config.snapshot_count = 10);
        world.commit(behind, &create_topic("restored"));
        world.transfer_leadership(behind, behind);
        for _ in 0..50 {
            world.commit(behind, &create_topic("restored"));
            world.run_for(50);
        }
        assert_eq!(world.leader().unwrap().0, behind);
        assert!(world.status_of(behind).purged_index > last_index);

        world.repair(former);
        world.require_fork_alarm(former, &[restored]);
    });
}

/// Grows a single member into a cluster of three, and puts that member back to a copy from before. Its list names no
/// peer, so it dials nobody. If it has lost its disk in between, its peers know the machine under another id.
fn restore_only_voter(has_lost_disk: bool, way_out: impl Fn(&mut World)) {
    play(|world, _, []| {
        world.is_idle = true;
        world.shut_down(0);
        world.take_copy(0);
        world.repair(0);
        for host in [1, 2] {
            world.require_recovery(HEALTH_DELAY);
            world.add(0, host);
        }
        world.require_recovery(HEALTH_DELAY);
        if has_lost_disk {
            world.wipe(0);
            world.require_recovery(HEALTH_DELAY);
            world.run_for(HEALTH_DELAY);
        }
        world.commit(0, &create_topic("newer"));
        world.crash(0);
        world.commit(1, &create_topic("newer"));
        allow_fork_of_restored_quorum();
        world.hosts[0].configure = Some(Box::new(|config| {
            config.bootstrap_mode = BootstrapMode::SingleMember;
        }));
        world.restore(0);
        world.hosts[0].is_restored = false;

        // The member stays this way for as long as the others call it.
        for duration in [3 * SECOND, 40 * SECOND] {
            world.run_for(duration);
            assert!(!world.confirms_read(0) && !world.commits_within(0, "second", SECOND));
            let health = world.health(0).unwrap();
            // The age counts from the start, which itself takes a part of the first three seconds.
            assert!(health.leader.is_none() && health.staleness.as_secs() >= 2);
            let alarm = health
                .alarms
                .iter()
                .find(|alarm| alarm.kind == "rolled_back");
            assert!(alarm.unwrap().summary.contains("recover --set-aside"));
        }
        let refused = world.change(0, add(3, 3));
        assert!(matches!(refused, Err(Error::NoQuorum)), "{refused:?}");
        way_out(world);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_restored_only_voter_waits_for_the_operator_and_can_rejoin() {
    for has_lost_disk in [false, true] {
        restore_only_voter(has_lost_disk, |world| {
            world.crash(0);
            set_aside(&world.data_path(0)).unwrap();
            world.hosts[0].configure = None;
            world.require_recovery(HEALTH_DELAY);
            world.require_same_state();
            assert!(world.has_topic(0, "newer"));
        });
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_restored_only_voter_continues_once_the_other_members_are_gone() {
    restore_only_voter(false, |world| {
        (1..3).for_each(|host| world.stop(host));
        world.run_for(25 * SECOND);
        assert!(!world.confirms_read(0), "the others may only be restarting");
        world.voters = [0].into();
        world.require_health(HEALTH_DELAY);
        assert!(world.confirms_read(0) && world.commits_within(0, "older", SECOND));
        assert!(!world.has_topic(0, "newer") && !world.has_topic(0, "second"));
    });
}

/// A member's record of a peer, as it is stored.
#[derive(Serialize, Deserialize)]
struct KnownPeer {
    name: String,
    address: String,
    boot_id: u64,
    term: u64,
    leader: u64,
    next_index: u64,
}

/// Puts a running member into the position of a process that was restored with its memory: the other members remember a
/// later life of it. Checks that this member alone starts over.
fn revert_machine(is_leader: bool, later_life: impl Fn(&mut KnownPeer)) {
    play_idle(|world, leader, [a, b]| {
        let [reverted, others @ ..] = if is_leader {
            [leader, a, b]
        } else {
            [a, b, leader]
        };
        world.commit(leader, &create_topic("before"));
        let status = world.status_of(reverted);
        // If it met the others before they have a leader, it would rightly keep its data.
        world.pause(reverted);
        world.hosts[reverted].is_restored = true;
        for other in others {
            world.crash(other);
            let file = RecordFile::new(world.data_path(other).join(KNOWN_PEERS_FILE));
            let mut peers: BTreeMap<u64, KnownPeer> =
                decode("", &file.load().unwrap().unwrap()).unwrap();
            let record = peers.get_mut(&status.id).unwrap();
            (record.term, record.leader) = (status.term, status.leader.unwrap());
            later_life(record);
            file.save(&encode("", &peers).unwrap()).unwrap();
            world.repair(other);
        }
        world.commit(b, &create_topic("after"));
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.status_of(reverted).id, 4);
        world.require_same_state();
        assert!(world.has_topic(reverted, "before") && world.has_topic(reverted, "after"));
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_is_reverted_to_before_a_restart_starts_over_alone() {
    revert_machine(true, |record| record.boot_id += 1);
}

#[test]
#[ignore = "run by tests/run long"]
fn a_follower_that_is_reverted_without_a_restart_is_noticed() {
    revert_machine(false, |record| record.next_index += 1_000);
}
