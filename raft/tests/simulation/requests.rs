//! Checks that **what an operator asks for without `--force` does no harm**. A history makes a minority of the voters
//! ill, and then makes one request.
//!
//! 1. A healthy member accepts writes afterwards, whether the request was granted or refused.
//! 2. A refusal changes neither the leader nor the voters.
//! 3. Where the cluster chooses the next leader, it chooses a healthy voter.
//! 4. A transfer to a named voter that succeeds makes that voter the leader.
//! 5. The guard is not timid: a voter that stores nothing can be removed, a healthy newcomer becomes a voter, and a
//!    healthy voter can be made the leader.

use std::collections::BTreeMap;

use raftlookupd_raft::{Error, MembershipChange};

use super::context::{FOREVER, HostId, SECOND, Time, between, choose, name, one_in, shuffled};
use super::disk::Space;
use super::faults::LinkFault;
use super::network::HOSTS;
use super::operator::REMOVED_ERROR;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::World;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Illness {
    Dead,
    Paused,
    Full,
    AlmostFull,
    /// Each sync takes this long.
    SlowDisk(Time),
    /// It cannot call any member.
    Mute,
    /// It has a link only to the leader.
    Cut,
}

use Illness::*;

const STORES_NOTHING: [Illness; 4] = [Dead, Paused, Full, SlowDisk(FOREVER)];

const OTHER_ILLNESSES: [Illness; 6] = [
    AlmostFull,
    SlowDisk(80),
    SlowDisk(700),
    SlowDisk(1_200),
    Mute,
    Cut,
];

struct Request<'a> {
    world: &'a mut World,
    leader: HostId,
    ill: BTreeMap<HostId, Illness>,
}

impl World {
    /// Plays one such history in a healthy cluster.
    pub fn require_harmless_request(&mut self) {
        let (leader, _) = self.leader().unwrap();
        let mut request = Request {
            world: self,
            leader,
            ill: BTreeMap::new(),
        };
        request.make_minority_ill();
        let (healthy, ill) = (
            choose(&request.healthy()),
            choose(&Vec::from_iter(request.ill.keys().copied())),
        );
        match between(0..=9) {
            0..=2 => request.remove(healthy),
            3 => request.remove(ill),
            4 | 5 => request.add(),
            6 => request.transfer(None),
            7 | 8 => request.transfer(Some(choose(&[healthy, ill]))),
            _ => request.restart_leader(),
        }
        let healthy = request.healthy();
        self.require_writes(&healthy, RECOVERY_TIMEOUT);
    }
}

impl Request<'_> {
    fn healthy(&self) -> Vec<HostId> {
        let voters = self.world.voters.iter().copied();
        voters.filter(|host| !self.ill.contains_key(host)).collect()
    }

    fn make_minority_ill(&mut self) {
        let (world, leader) = (&mut *self.world, self.leader);
        let followers = shuffled(world.voters.iter().copied().filter(|host| *host != leader));
        let mut possible = [&STORES_NOTHING[..], &OTHER_ILLNESSES].concat();
        // Of two followers that are cut off from each other, neither is the healthy one.
        possible.retain(|illness| *illness != Cut || followers.len() > 2);
        // Members often fall ill for the same reason.
        let common = choose(&possible);
        let (count, mut noticed_after) =
            (choose(&[1, followers.len() / 2, followers.len() / 2]), 0);
        for &host in &followers[..count] {
            let illness = choose(&[common, choose(&possible)]);
            self.ill.insert(host, illness);
            match illness {
                Dead => world.crash(host),
                Paused => world.pause(host),
                Full => world.fill_disk(host, Space::Full),
                AlmostFull => world.fill_disk(host, Space::AlmostFull),
                SlowDisk(latency) => world.slow_disk(host, latency),
                Mute => {
                    (0..HOSTS).for_each(|other| world.break_link(host, other, LinkFault::Block));
                }
                Cut => (0..HOSTS)
                    .filter(|other| *other != leader)
                    .for_each(|other| world.break_link(host, other, LinkFault::Cut)),
            }
            noticed_after = noticed_after.max(match illness {
                Dead | Paused | SlowDisk(FOREVER) => 0,
                Full | AlmostFull => SECOND,
                SlowDisk(_) => 5 * SECOND,
                Mute | Cut => HEALTH_DELAY,
            });
        }
        world.is_idle = one_in(2);
        world.run_for(noticed_after + between(1..=SECOND));
    }

    /// Sends a request to a healthy member that it does not concern. Returns the name in the response, unless the request
    /// is refused.
    fn send(&mut self, change: MembershipChange, concerns: Option<HostId>) -> Option<String> {
        let at = shuffled(self.healthy())
            .into_iter()
            .find(|host| Some(*host) != concerns)
            .unwrap();
        let state = |world: &World| {
            let status = world.status_of(self.leader);
            (
                status.leader,
                status.term,
                status
                    .members
                    .iter()
                    .filter(|member| member.is_voter)
                    .count(),
            )
        };
        let before = state(self.world);
        match self.world.change(at, change) {
            Ok(member) => return Some(member.name),
            Err(Error::ChangeRejected(_)) => self.world.run_for(SECOND),
            Err(error) => panic!("the request has no outcome: {error}"),
        }
        assert_eq!(
            state(self.world),
            before,
            "a refusal has changed the leader or the voters"
        );
        None
    }

    fn remove(&mut self, host: HostId) {
        let (member, force) = (name(host), false);
        self.world.hosts[host].expected_error = Some(REMOVED_ERROR);
        if self
            .send(MembershipChange::Remove { member, force }, Some(host))
            .is_some()
        {
            self.world.voters.remove(&host);
            self.require_healthy_leader();
        } else {
            self.world.hosts[host].expected_error = None;
            let illness = self.ill.get(&host);
            assert!(
                !illness.is_some_and(|it| STORES_NOTHING.contains(it)),
                "a voter that stores nothing cannot be removed"
            );
        }
    }

    fn add(&mut self) {
        let (new, is_slow) = (self.world.voters.len(), one_in(2));
        self.world.add(self.leader, new);
        if is_slow {
            // It has joined, but not caught up.
            self.world
                .run_until(|world| world.inspect(new, |_| ()).is_some());
            self.world.slow_disk(new, 1_200);
        }
        self.world.await_pending_change();
        if is_slow {
            self.ill.insert(new, SlowDisk(1_200));
        } else {
            assert!(
                self.world.voters.contains(&new),
                "a healthy newcomer has not become a voter"
            );
        }
    }

    fn transfer(&mut self, to: Option<HostId>) {
        let elected = self.send(MembershipChange::TransferLeader { to: to.map(name) }, None);
        let is_ill = to.is_some_and(|host| self.ill.contains_key(&host));
        assert!(
            elected.is_some() || is_ill,
            "a healthy voter cannot become the leader"
        );
        match (to, elected) {
            (Some(host), Some(elected)) => assert_eq!(elected, name(host)),
            _ => self.require_healthy_leader(),
        }
    }

    fn restart_leader(&mut self) {
        // A stopping leader cannot measure, so it relies on what the voters have noticed of their disks.
        self.world.run_for(5 * SECOND);
        self.world.shut_down(self.leader);
        self.world.start(self.leader);
        self.require_healthy_leader();
    }

    fn require_healthy_leader(&mut self) {
        self.world.run_until(|world| world.leader().is_some());
        let (leader, _) = self.world.leader().unwrap();
        assert_eq!(self.ill.get(&leader), None, "{} was chosen", name(leader));
    }
}
