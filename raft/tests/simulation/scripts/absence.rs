//! Plays histories in which the leader records a member as away, and removes the claims that this member cannot remove
//! itself. The scripts commit the events that the owners of the members' sessions would propose.

use raftlookupd_raft::NodeHandle;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::QueryContext;
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};

use super::steps::play_idle;
use crate::context::{HostId, SECOND};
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
            let attach = Event::Attach {
                producer: nsqd(name),
                remote_address: "10.0.0.1:50000".into(),
                info: PeerInfo::default(),
                at: self.inspect(host, NodeHandle::now).unwrap(),
            };
            let claim = Event::Claim {
                producer: nsqd(name),
                topic: "orders".into(),
                channel: None,
            };
            self.commit(host, &attach);
            self.commit(host, &claim);
        }
    }

    fn disconnect_nsqd(&mut self, host: HostId, name: &str) {
        let (producer, at) = (nsqd(name), self.inspect(host, NodeHandle::now).unwrap());
        self.commit(host, &Event::Detach { producer, at });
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
        world.run_until(|world| row(world).away.is_some());
        let away = row(world).away.unwrap();
        assert!(away.since >= away.last_heard + 3 * SECOND, "{away:?}");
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
