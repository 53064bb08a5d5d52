//! Plays histories in which members return at other addresses, with their data or as new machines.

use std::fs;

use raftlookupd_raft::BootstrapMode;

use super::membership::transfer_to;
use super::steps::act_as;
use super::{ELECTION_RECOVERY_TIMEOUT, play};
use crate::context::{HostId, SECOND, name};
use crate::network::{LOCALHOST, address};
use crate::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use crate::world::World;

impl World {
    /// Moves the three members to these hosts, all at once. The moved members get `listed` as their initial cluster.
    fn move_members(&mut self, hosts: [HostId; 3], listed: [HostId; 3]) {
        for (member, host) in hosts.into_iter().enumerate() {
            if host != member {
                self.stop(member);
                fs::rename(self.data_path(member), self.data_path(host)).unwrap();
                self.start_with(host, move |config| act_as(config, member, listed));
            }
        }
        self.voters = hosts.into();
        self.require_recovery(HEALTH_DELAY);
        let expected = hosts.map(|host| address(host).to_string());
        self.run_until(|world| {
            hosts.iter().all(|host| {
                let members = world.status_of(*host).members;
                members.iter().map(|it| &it.peer_address).eq(&expected)
            })
        });
    }
}

/// No leader can reach the moved member, so it has to report its address, even if it was the leader before.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_returns_at_an_unlisted_address_is_found() {
    for is_leader in [false, true] {
        play(|world, leader, [follower, other]| {
            let mut hosts = [0, 1, 2];
            hosts[if is_leader { leader } else { follower }] = 3;
            world.move_members(hosts, [0, 1, 2]);
            world.crash(other);
            world.require_writes(&[3], ELECTION_RECOVERY_TIMEOUT);
        });
    }
}

/// A member that stays knows neither new address, and the moved members do not need it for a quorum.
#[test]
#[ignore = "run by tests/run long"]
fn a_majority_or_all_members_move_at_once() {
    for hosts in [[0, 3, 4], [3, 4, 5]] {
        play(|world, _, [_, _]| {
            world.move_members(hosts, hosts);
            world.require_true_health();
        });
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_has_missed_a_replacement_follows_the_new_machine() {
    play(|world, leader, [old, absent, ..]: [_; 4]| {
        const NEW: HostId = 5;
        let first_list = (0..5).map(|host| (name(host), address(host).to_string()));
        let first_list = BootstrapMode::InitialCluster(first_list.collect());
        world.crash(absent);
        world.crash(old);
        world.run_for(4 * SECOND);
        world.replace(old, NEW);
        world.await_pending_change();
        assert!(world.voters.contains(&NEW));
        world.change(leader, transfer_to(old)).unwrap();
        // The former leader's last attempt to replicate must not find the member.
        world.run_for(2 * SECOND);

        world.start_with(absent, move |config| {
            config.bootstrap_mode = first_list.clone();
        });
        world.require_writes(&[absent], RECOVERY_TIMEOUT);
        assert_eq!(world.leader_and_term().0, NEW);
    });
}

/// Nothing responds at the first address, and another member at the second.
#[test]
#[ignore = "run by tests/run long"]
fn an_address_at_which_the_member_does_not_respond_is_not_recorded() {
    for is_taken in [false, true] {
        play(|world, leader, [mistyped, other]| {
            let wrong = address(if is_taken { other } else { 5 }).to_string();
            let recorded = |world: &World| world.leader().unwrap().1.members[mistyped].clone();
            let before = recorded(world).peer_address;
            world.start_with(mistyped, move |config| {
                config.peer_broadcast_address.clone_from(&wrong);
            });
            world.run_for(HEALTH_DELAY);
            assert_eq!(recorded(world).peer_address, before);
            world.change(leader, transfer_to(mistyped)).unwrap();
            world.run_for(HEALTH_DELAY);
            assert_eq!(recorded(world).peer_address, before);

            world.wipe(other);
            world.require_recovery(HEALTH_DELAY);
            world.require_true_health();
        });
    }
}

/// The leader's own dial would succeed, but that says nothing about the other machines.
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_does_not_record_an_address_that_works_only_on_its_own_machine() {
    for host in ["127.0.0.1", "0.0.0.0"] {
        play(|world, leader, [mistyped, _]| {
            world.start_with(mistyped, move |config| {
                config.peer_broadcast_address = format!("{host}:{}", address(LOCALHOST).port());
            });
            world.require_recovery(HEALTH_DELAY);
            world.change(leader, transfer_to(mistyped)).unwrap();
            world.run_for(HEALTH_DELAY);
            let recorded = &world.status_of(mistyped).members[mistyped].peer_address;
            assert_eq!(*recorded, address(mistyped).to_string());
        });
    }
}

/// As after a change from IP addresses to host names, the old addresses keep working.
#[test]
#[ignore = "run by tests/run long"]
fn second_addresses_of_the_same_machines_are_recorded_for_all_members() {
    play(|world, _, [_, _]| {
        let second_address = |host| format!("192.0.2.2:{}", address(host).port());
        (0..3).for_each(|host| world.stop(host));
        for host in 0..3 {
            world.start_with(host, move |config| {
                config.peer_broadcast_address = second_address(host);
            });
        }
        world.run_for(RECOVERY_TIMEOUT + HEALTH_DELAY);
        let members = world.status_of(0).members.into_iter();
        let recorded: Vec<_> = members.map(|member| member.peer_address).collect();
        assert_eq!(recorded, [0, 1, 2].map(second_address));
    });
}
