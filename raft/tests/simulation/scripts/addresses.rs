//! Plays histories in which members return with their data at other addresses.

use std::fs;

use super::steps::act_as;
use super::{ELECTION_RECOVERY_TIMEOUT, play};
use crate::context::HostId;
use crate::network::address;
use crate::properties::HEALTH_DELAY;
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
