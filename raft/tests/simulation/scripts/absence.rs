//! Plays histories in which the leader records a member as away, and removes the claims that this member cannot remove
//! itself. The scripts commit the events that the owners of the members' sessions would propose.

use raftlookupd_raft::{MembershipChange, NodeHandle};
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::QueryContext;
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};
use raftlookupd_test_kit::sample;

use super::steps::{create_topic, play_idle};
use crate::context::{HostId, SECOND, name};
use crate::disk::Space;
use crate::faults::LinkFault;
use crate::properties::HEALTH_DELAY;
use crate::world::World;

fn nsqd(name: &str) -> ProducerId {
    ProducerId {
        broadcast_address: name.into(),
        tcp_port: 4150,
    }
}

impl World {
    /// Records that these nsqds have connected to a member, and have registered the topic `orders`.
    fn register_nsqds(&mut self, host: HostId, nsqds: &[&str]) {
        for name in nsqds {
            let claim = Event::Claim {
                producer: nsqd(name),
                topic: "orders".into(),
                channel: None,
            };
            self.hear_from_nsqd(host, name);
            self.commit(host, &claim);
        }
    }

    /// Commits what a member proposes for an IDENTIFY, and for the first PING after a close.
    fn hear_from_nsqd(&mut self, host: HostId, name: &str) {
        let attach = Event::Attach {
            producer: nsqd(name),
            remote_address: "10.0.0.1:50000".into(),
            info: PeerInfo::default(),
            at: self.inspect(host, NodeHandle::now).unwrap(),
        };
        self.commit(host, &attach);
    }

    fn disconnect_nsqd(&mut self, host: HostId, name: &str) {
        let (producer, at) = (nsqd(name), self.inspect(host, NodeHandle::now).unwrap());
        self.commit(
            host,
            &Event::Detach {
                producer,
                at: at.into(),
            },
        );
    }

    /// Commits an entry ten times a second for this many seconds.
    fn keep_writing(&mut self, host: HostId, seconds: u64) {
        for _ in 0..10 * seconds {
            self.commit(host, &create_topic("busy"));
            self.run_for(SECOND / 10);
        }
    }

    /// Transfers the leadership as soon as the other member can lead.
    fn transfer_with_retry(&mut self, leader: HostId, to: HostId) {
        let has_succeeded = (0..100).any(|_| {
            self.run_for(10);
            let to = Some(name(to));
            self.change(leader, MembershipChange::TransferLeader { to })
                .is_ok()
        });
        assert!(has_succeeded);
    }

    /// The nsqds that a member lists for the topic `orders`.
    fn listed_nsqds(&mut self, host: HostId) -> Vec<String> {
        assert!(self.confirms_read(host));
        let lookup = |node: &NodeHandle| {
            let context = QueryContext {
                now: node.now(),
                tombstone_lifetime_ms: 45 * SECOND,
                away_timeout_ms: 300 * SECOND,
            };
            node.read(|db| {
                let producers = db.producers("orders", context).unwrap();
                Vec::from_iter(producers.map(|it| it.id.broadcast_address.to_string()))
            })
        };
        let mut nsqds = self.inspect(host, lookup).unwrap();
        nsqds.sort();
        nsqds
    }
}

#[test]
fn a_member_that_is_down_is_recorded_as_away_until_its_first_batch() {
    play_idle(|world, leader, [down, other]| {
        let id = world.status_of(down).id;
        let row = |world: &World| {
            let row = |node: &NodeHandle| node.read(|db| db.member(id).cloned());
            world.inspect(other, row).flatten().unwrap()
        };
        world.register_nsqds(down, &["h1"]);
        let before = row(world);
        assert_eq!(before.away, None);
        world.crash(down);
        world.run_for(3 * SECOND / 2);
        assert_eq!(row(world).away, None, "it has missed only one keep-alive");
        world.run_until(|world| row(world).away.is_some());
        assert_eq!(world.listed_nsqds(leader), ["h1"]);

        world.repair(down);
        world.run_until(|world| row(world).away.is_none());
        assert_eq!(row(world).incarnation, before.incarnation + 1);
        assert_eq!(world.listed_nsqds(down), ["h1"]);
    });
}

/// The release is committed before the member is recorded as away, so only the leader's expiry can remove the claim.
#[test]
fn a_topic_unregistered_while_a_member_is_down_is_unlisted_within_seconds() {
    play_idle(|world, leader, [down, up]| {
        world.register_nsqds(down, &["kept", "retired"]);
        world.register_nsqds(up, &["kept", "retired"]);
        world.crash(down);
        let release = Event::Release {
            producer: nsqd("retired"),
            topic: "orders".into(),
            channel: None,
        };
        world.commit(up, &release);
        world.run_for(5 * SECOND);
        assert_eq!(world.listed_nsqds(leader), ["kept"]);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.listed_nsqds(down), ["kept"]);
    });
}

#[test]
fn an_nsqd_that_stops_while_a_member_is_down_is_unlisted_at_once() {
    play_idle(|world, leader, [down, up]| {
        let all = ["at-once", "later", "lives", "returns"];
        world.register_nsqds(down, &all);
        world.register_nsqds(up, &all);
        // One nsqd dies together with the member, before the member is recorded as away.
        world.crash(down);
        world.disconnect_nsqd(up, "at-once");
        world.run_for(4 * SECOND);
        assert_eq!(world.listed_nsqds(leader), ["later", "lives", "returns"]);
        // Twice in a row, which the leader's timer alone could not do.
        for (name, left) in [
            ("later", &["lives", "returns"][..]),
            ("returns", &["lives"]),
        ] {
            world.disconnect_nsqd(up, name);
            world.run_for(SECOND / 5);
            assert_eq!(world.listed_nsqds(leader), left);
        }
        world.register_nsqds(up, &["returns"]);
        world.run_for(50 * SECOND);
        assert_eq!(world.listed_nsqds(leader), ["lives", "returns"]);
        world.require_recovery(HEALTH_DELAY);
        assert_eq!(world.listed_nsqds(down), ["lives", "returns"]);
    });
}

/// Plays a fault after which a follower still answers heartbeats, but could not report that an nsqd has stopped.
fn require_unlisting_despite(fault: impl Fn(&mut World, HostId, [HostId; 2])) {
    play_idle(|world, leader, [ill, healthy]| {
        for host in [ill, healthy] {
            world.register_nsqds(host, &["lives", "stops"]);
        }
        world.register_nsqds(ill, &["only-there"]);
        fault(world, ill, [leader, healthy]);
        // A member measures its free space only twice a second.
        world.keep_writing(healthy, 1);
        world.disconnect_nsqd(healthy, "stops");
        world.keep_writing(healthy, 5);
        assert_eq!(world.listed_nsqds(healthy), ["lives", "only-there"]);
        world.keep_writing(healthy, 10);
        assert_eq!(world.absence_count(healthy), 1);
        world.repair(ill);
        world.require_recovery(HEALTH_DELAY);
    });
}

#[test]
fn a_member_that_cannot_dial_out_keeps_no_stopped_nsqd_listed() {
    require_unlisting_despite(|world, ill, others| {
        for other in others {
            world.break_link(ill, other, LinkFault::Block);
        }
    });
}

#[test]
fn a_member_whose_disk_hangs_keeps_no_stopped_nsqd_listed() {
    require_unlisting_despite(|world, ill, _| world.slow_disk(ill, 1000 * SECOND));
}

#[test]
fn a_member_whose_disk_is_full_keeps_no_stopped_nsqd_listed() {
    require_unlisting_despite(|world, ill, _| world.fill_disk(ill, Space::Full));
}

/// Such a leader keeps sending heartbeats for some seconds, and no other member observes its disk.
#[test]
fn a_leader_that_cannot_store_entries_keeps_no_stopped_nsqd_listed_sampled() {
    let faults: [fn(&mut World, HostId); 2] = [
        |world, leader| world.slow_disk(leader, 1000 * SECOND),
        |world, leader| world.fill_disk(leader, Space::Full),
    ];
    let variants = faults
        .into_iter()
        .flat_map(|fault| [0, 350, 1_500].map(|delay| (fault, delay)));
    for (fault, stop_delay) in sample::variants(variants, &[0, 5]) {
        play_idle(|world, leader, [witness, _]| {
            for host in [leader, witness] {
                world.register_nsqds(host, &["left-earlier", "lives", "stops"]);
            }
            world.register_nsqds(leader, &["only-there"]);
            world.disconnect_nsqd(witness, "left-earlier");
            world.hear_from_nsqd(leader, "left-earlier");
            fault(world, leader);
            world.run_for(stop_delay);
            world.disconnect_nsqd(witness, "stops");
            world.keep_writing(witness, 6);
            assert_eq!(
                world.listed_nsqds(witness),
                ["left-earlier", "lives", "only-there"],
                "{stop_delay} ms"
            );
            world.repair(leader);
            world.require_recovery(HEALTH_DELAY);
        });
    }
}

#[test]
fn the_death_of_the_leader_unlists_only_the_nsqds_whose_close_still_counts() {
    play_idle(|world, leader, [left, _]| {
        for host in [leader, left] {
            world.register_nsqds(host, &["moved", "silent"]);
        }
        world.disconnect_nsqd(left, "moved");
        world.disconnect_nsqd(left, "silent");
        world.hear_from_nsqd(leader, "moved");
        world.run_for(10 * SECOND);
        assert_eq!(world.listed_nsqds(left), ["moved", "silent"]);
        world.crash(leader);
        world.keep_writing(left, 6);
        assert_eq!(world.absence_count(left), 1);
        assert_eq!(world.listed_nsqds(left), ["moved"]);
        world.repair(leader);
    });
}

#[test]
fn a_slow_or_almost_full_or_distant_member_stays_present() {
    play_idle(|world, leader, [ill, _]| {
        world.register_nsqds(ill, &["h1"]);
        let faults: [&dyn Fn(&mut World); 4] = [
            &|world| world.slow_disk(ill, 700),
            &|world| world.slow_disk(ill, 1_500),
            &|world| world.fill_disk(ill, Space::AlmostFull),
            &|world| world.break_link_both_ways(ill, leader, LinkFault::Delay(100)),
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            fault(world);
            world.keep_writing(leader, 6);
            world.run_for(4 * SECOND);
            assert_eq!(world.absence_count(leader), 0, "fault {number}");
            world.repair(ill);
        }
    });
}

#[test]
fn a_disk_that_is_slower_than_the_timeout_makes_its_member_away_only_at_first() {
    play_idle(|world, leader, [ill, _]| {
        world.register_nsqds(ill, &["h1"]);
        world.slow_disk(ill, 5 * SECOND);
        world.keep_writing(leader, 1);
        world.run_for(30 * SECOND);
        let absences = world.absence_count(leader);
        world.keep_writing(leader, 1);
        world.run_for(20 * SECOND);
        assert_eq!(world.absence_count(leader), absences);
        let is_back = |node: &NodeHandle| node.read(|db| db.no_member_is_away());
        assert_eq!(world.inspect(leader, is_back), Some(true));
        world.repair(ill);
    });
}

/// The leader that ends the outage has restarted, so it has no memory of when the others went down.
#[test]
fn an_nsqd_that_stopped_during_an_outage_is_unlisted_when_it_ends() {
    for returning in [1, 2] {
        play_idle(|world, leader, [first, witness]| {
            let all = [leader, first, witness];
            for host in all {
                world.register_nsqds(host, &["left-one", "stops"]);
            }
            world.disconnect_nsqd(witness, "left-one");
            world.hear_from_nsqd(first, "left-one");
            world.crash(leader);
            world.crash(first);
            world.run_for(3 * SECOND);
            let at = world.inspect(witness, NodeHandle::now).unwrap();
            world.run_for(10 * SECOND);
            // Whoever leads now has restarted. The witness reports the end that it had stored.
            world.crash(witness);
            for host in [witness, first, leader].into_iter().take(1 + returning) {
                world.repair(host);
            }
            let producer = nsqd("stops");
            world.commit(
                witness,
                &Event::Vacate {
                    producer,
                    at: at.into(),
                },
            );
            world.run_for(5 * SECOND);
            assert_eq!(world.listed_nsqds(witness), ["left-one"]);
            world.repair(leader);
            world.require_recovery(HEALTH_DELAY);
        });
    }
}

/// How a leadership ends.
#[derive(Debug, Clone, Copy)]
enum Succession {
    Transfer,
    /// The leader restarts, and may succeed itself.
    Restart,
    /// The leader dies, and the member that was down returns.
    AllReturn,
}

/// Plays an outage in which an nsqd stops. `fault` takes one follower away, and the other one is down. The first of them
/// returns, and whoever leads then restarts or is replaced, before or after it could record any absence.
fn require_unlisting_after_brief_leadership(
    first_tier: &[usize],
    fault: impl Fn(&mut World, HostId, HostId),
) {
    let successions = [
        Succession::Transfer,
        Succession::Restart,
        Succession::AllReturn,
    ];
    let variants = [0, 2 * SECOND, 6 * SECOND]
        .into_iter()
        .flat_map(|time| successions.map(|succession| (time, succession)));
    for (leadership, succession) in sample::variants(variants, first_tier) {
        play_idle(|world, witness, [returning, down]| {
            for host in [witness, down] {
                world.register_nsqds(host, &["left-one", "stops"]);
            }
            world.register_nsqds(returning, &["stops"]);
            world.register_nsqds(down, &["only-there"]);
            world.disconnect_nsqd(witness, "left-one");
            world.hear_from_nsqd(down, "left-one");
            world.crash(down);
            fault(world, returning, witness);
            world.run_for(2 * SECOND);
            let at = world.inspect(witness, NodeHandle::now).unwrap();
            world.run_for(10 * SECOND);

            let has_seen_stop = !world.hosts[returning].is_down;
            world.repair(returning);
            world.run_until(|world| world.leader().is_some());
            world.run_for(leadership);
            world.run_until(|world| world.leader().is_some());
            let (leader, _) = world.leader().unwrap();
            match succession {
                Succession::Transfer => {
                    let other = if leader == witness {
                        returning
                    } else {
                        witness
                    };
                    world.transfer_with_retry(leader, other);
                }
                Succession::Restart => world.crash(leader),
                Succession::AllReturn => {
                    world.crash(leader);
                    world.repair(down);
                    world.run_until(|world| world.leader().is_some());
                }
            }
            world.repair(leader);

            let producer = nsqd("stops");
            let end = Event::Vacate {
                producer,
                at: at.into(),
            };
            world.commit(witness, &end);
            if has_seen_stop {
                world.commit(returning, &end);
            }
            world.run_for(8 * SECOND);
            assert_eq!(
                world.listed_nsqds(witness),
                ["left-one", "only-there"],
                "after a leadership of {leadership} ms, and {succession:?}"
            );
            world.repair(down);
            world.require_recovery(HEALTH_DELAY);
        });
    }
}

#[test]
fn a_brief_leadership_after_a_restart_keeps_no_stopped_nsqd_listed_sampled() {
    require_unlisting_after_brief_leadership(&[1, 5], |world, follower, _| world.crash(follower));
}

#[test]
fn a_brief_leadership_after_a_partition_keeps_no_stopped_nsqd_listed_sampled() {
    require_unlisting_after_brief_leadership(&[0, 7], |world, follower, leader| {
        world.break_link_both_ways(follower, leader, LinkFault::Cut);
    });
}

/// The new leader has followed the old one only briefly, and its own registry is older than the disconnect.
#[test]
fn a_leader_that_has_just_returned_unlists_no_nsqd_that_has_left_another_member_meanwhile() {
    for is_restarted in [false, true] {
        play_idle(|world, leader, [returning, left]| {
            for host in [leader, left] {
                world.register_nsqds(host, &["moved"]);
            }
            world.crash(returning);
            world.run_for(5 * SECOND);
            world.disconnect_nsqd(left, "moved");
            world.hear_from_nsqd(leader, "moved");
            world.repair(returning);
            world.keep_writing(returning, 1);
            world.transfer_with_retry(leader, returning);
            world.crash(leader);
            if is_restarted {
                world.repair(leader);
            }
            world.run_for(6 * SECOND);
            assert_eq!(world.listed_nsqds(left), ["moved"]);
            assert_eq!(world.absence_count(left), if is_restarted { 1 } else { 2 });
            world.repair(leader);
        });
    }
}

/// Nobody notices such a restart, so only the record before the first batch removes the member's claims.
#[test]
fn a_quick_restart_unlists_an_nsqd_whose_old_close_still_counts() {
    play_idle(|world, leader, [holder, _]| {
        for host in [leader, holder] {
            world.register_nsqds(host, &["lives", "stops"]);
        }
        world.disconnect_nsqd(leader, "stops");
        world.run_for(10 * SECOND);
        world.crash(holder);
        world.repair(holder);
        world.run_for(2 * SECOND);
        assert_eq!(world.listed_nsqds(leader), ["lives"]);
    });
}

#[test]
fn a_quick_rolling_restart_unlists_nobody_and_shows_no_absence() {
    play_idle(|world, leader, [first, second]| {
        for host in [leader, first, second] {
            world.register_nsqds(host, &["h1"]);
        }
        // The leader comes last, so its successor has just restarted.
        for host in [first, second, leader].repeat(2) {
            world.shut_down(host);
            world.run_until(|world| world.hosts[host].process.is_none());
            world.repair(host);
            world.keep_writing(host, 1);
        }
        world.run_for(6 * SECOND);
        assert_eq!(world.absence_count(leader), 0);
        assert_eq!(world.listed_nsqds(leader), ["h1"]);
    });
}
