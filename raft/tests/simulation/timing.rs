//! Checks that a cluster works with any `--heartbeat-interval` and `--election-timeout` that a member accepts.

use raftlookupd_raft::NodeHandle;
use raftlookupd_storage::history::Action;
use raftlookupd_storage::registry::db::HistoryFilter;

use super::context::{HostId, SECOND, Time, between, choose, shuffled};
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::{Settings, World};

/// Draws the two flags as an operator might set them: one alone, so that the other is derived, or both.
fn random_settings() -> Settings {
    let heartbeat_interval = choose(&[10, 100, 300, 1_000, 2_000, 3_000, 5_000]);
    let base = heartbeat_interval.max(100);
    let election_timeout = choose(&[
        [base * 5 / 2, base * 4],
        [base * 5 / 2, base * 4],
        // openraft's heartbeats would be too rare for this one.
        [base + 10, base + 20],
        [base + SECOND, base + 2 * SECOND],
    ]);
    Settings {
        heartbeat_interval,
        election_timeout,
        max_sync_time: choose(&[0, 3]),
        ..Settings::with_voters(choose(&[3, 3, 5]))
    }
}

/// Plays an idle time, an outage that the leader survives, and the death of the leader.
pub fn play_with_random_timing() {
    let mut world = World::new(random_settings());
    let [_, lease] = world.settings.election_timeout;
    world.require_health(HEALTH_DELAY + 2 * lease);

    world.require_calm(12 * SECOND);

    let (leader, _) = world.leader().unwrap();
    let followers = shuffled(world.voters.iter().copied().filter(|host| *host != leader));
    world.is_idle = choose(&[false, true]);
    // What the leader makes of the deaths depends on the age of the members' reports.
    world.run_for(between(0..=5 * SECOND));
    followers.iter().for_each(|host| world.crash(*host));
    world.run_for(between(0..=15 * SECOND));
    let returning = &followers[..followers.len() / 2];
    returning.iter().for_each(|host| world.repair(*host));
    // The leader has the longest log, so the end of this outage needs no election, however long that would take.
    world.require_writes(&[&[leader], returning].concat(), RECOVERY_TIMEOUT);
    world.require_recovery(HEALTH_DELAY + 2 * lease);

    let (leader, _) = world.leader().unwrap();
    world.crash(leader);
    let others = Vec::from_iter(world.voters.iter().copied().filter(|host| *host != leader));
    world.require_writes(&others, RECOVERY_TIMEOUT + 2 * lease);
}

impl World {
    /// Without faults and clients, the cluster stays healthy, keeps its leader, and records no absence.
    fn require_calm(&mut self, time: Time) {
        let leadership = |world: &World| world.leader().map(|(host, status)| (host, status.term));
        let before = leadership(self);
        self.is_idle = true;
        for _ in 0..time / SECOND {
            self.run_for(SECOND);
            self.require_health(0);
            for host in self.voters.clone() {
                let staleness = self.inspect(host, NodeHandle::staleness).unwrap();
                assert!(
                    staleness.as_secs() < 3,
                    "a registry is stale for {staleness:?}"
                );
            }
        }
        assert_eq!(leadership(self), before);
        assert_eq!(self.absence_count(before.unwrap().0), 0);
    }

    /// How often the history shows a member as away.
    pub fn absence_count(&self, host: HostId) -> usize {
        let history =
            |node: &NodeHandle| node.read(|db| db.history(&HistoryFilter::default(), 1000));
        let (entries, _) = self.inspect(host, history).unwrap();
        entries
            .iter()
            .filter(|(_, entry)| entry.action == Action::Away)
            .count()
    }
}
