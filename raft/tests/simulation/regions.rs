//! Checks that **a cluster within the manual's limits works**, however far apart its members are. Without faults, it is
//! healthy, keeps its leader and accepts every write. Replacing its leader takes one election.

use std::time::Duration;

use raftlookupd_raft::MembershipChange;

use super::context::{HostId, SECOND, Time, between, choose, name, now, one_in};
use super::network::HOSTS;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::{Settings, World};

/// The longest round trip that the manual allows with the default timeouts.
pub const MAX_ROUND_TRIP: Time = 200;

/// The time that a member allows for a change over HTTP.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Long enough for idle connections to expire, and for the leader to compare itself with the others several times.
const STEADY_PERIOD: Time = 12 * SECOND;

/// Plays an ordinary day of a cluster in random regions.
pub fn play_in_regions() -> World {
    let round_trip = choose(&[between(20..=MAX_ROUND_TRIP), MAX_ROUND_TRIP]);
    let mut world = World::in_regions(choose(&[3, 5]), choose(&[2, 3, HOSTS]), round_trip);
    if one_in(2) {
        // The first writes then find only the connections that an idle cluster keeps.
        world.run_for(between(0..=STEADY_PERIOD));
    }
    if !one_in(4) {
        world.require_steady_service();
    }
    match between(0..=3) {
        0 => world.require_failover(),
        1 => world.require_transfer(world.any_voter()),
        2 => world.require_restart(world.any_voter()),
        _ => world.require_random_replacement(),
    }
    world
}

impl World {
    /// Forms an idle, secure cluster whose hosts are dealt to this many regions in turn.
    pub fn in_regions(voters: usize, regions: usize, round_trip: Time) -> World {
        tracing::info!("{regions} regions, {round_trip} ms apart");
        let mut world = World::new(Settings {
            is_secure: true,
            max_sync_time: 3,
            ..Settings::with_voters(voters)
        });
        world.is_idle = true;
        for a in 0..HOSTS {
            for b in (0..a).filter(|b| a % regions != b % regions) {
                world.network.set_distance(a, b, round_trip);
            }
        }
        world.require_recovery(2 * HEALTH_DELAY);
        // The first batches of the members wait for new connections, and may be reported as slow.
        world.run_for(4 * SECOND);
        world.require_health(HEALTH_DELAY);
        world
    }

    /// Sends each member about two writes a second.
    pub fn require_steady_service(&mut self) {
        let (_, term) = self.leader_and_term();
        let end = now() + STEADY_PERIOD;
        let mut writes = Vec::new();
        let mut reports = Vec::new();
        while now() < end {
            let host = self.any_voter();
            writes.push((host, now(), self.write(host, WRITE_TIMEOUT)));
            if one_in(4) {
                reports.push(self.request_health(host));
            }
            self.run_for(between(1..=SECOND / self.voters.len() as Time));
        }
        for (host, sent_at, write) in writes {
            assert_eq!(
                self.wait_for(write),
                Some(true),
                "a write fails without a fault, at {} after {sent_at} ms",
                name(host)
            );
        }
        for report in reports {
            let problems = self.wait_for(report).unwrap().complaints();
            assert!(
                problems.is_empty(),
                "unhealthy without a fault: {problems:?}"
            );
        }
        assert_eq!(
            self.leader_and_term().1,
            term,
            "an election without a fault"
        );
    }

    /// Cuts the power of the leader.
    pub fn require_failover(&mut self) {
        let (leader, term) = self.leader_and_term();
        self.cut_power(leader);
        let survivor = *self.voters.iter().find(|host| **host != leader).unwrap();
        let deadline = now() + RECOVERY_TIMEOUT;
        while self.wait_for(self.write(survivor, WRITE_TIMEOUT)) != Some(true) {
            assert!(now() < deadline, "no writes after the leader has died");
            self.run_for(100);
        }
        self.run_for(SECOND);
        assert_eq!(
            self.status_of(survivor).term,
            term + 1,
            "the winner of the election was deposed"
        );
    }

    pub fn require_transfer(&mut self, to: HostId) {
        let (leader, _) = self.leader_and_term();
        self.change(
            leader,
            MembershipChange::TransferLeader { to: Some(name(to)) },
        )
        .unwrap();
        self.run_for(3 * SECOND);
        assert_eq!(self.leader_and_term().0, to, "the transferee does not lead");
    }

    fn require_restart(&mut self, host: HostId) {
        self.shut_down(host);
        self.require_recovery(HEALTH_DELAY);
    }

    /// Across regions, a leader's last acknowledgements are recent only at some moments, so this waits for one.
    pub fn leader_and_term(&mut self) -> (HostId, u64) {
        self.run_until(|world| world.leader().is_some());
        let (leader, status) = self.leader().unwrap();
        (leader, status.term)
    }
}
