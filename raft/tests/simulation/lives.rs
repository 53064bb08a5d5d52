//! Plays long histories in which the same processes lead again and again. A restart would clear whatever a leadership
//! has left behind, so restarts are rare here. Snapshots are frequent, so that purges meet the changes of leader.

use raftlookupd_raft::MembershipChange;

use super::context::{HostId, SECOND, between, choose, now, one_in, shuffled};
use super::histories::{FAULTS, Fault, Step, random_settings};
use super::operator::HTTP_CHANGE_TIMEOUT;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::{CLIENT_TIMEOUT, Settings, World};

/// A life repeats only one of these groups of operations.
const OPERATIONS: [&[Step]; 7] = [
    &[Step::Transfer, Step::Idle],
    &[Step::Transfer, Step::FillDisks],
    &[Step::Add, Step::Remove],
    &[Step::Transfer, Step::Add, Step::Remove],
    &[
        Step::Transfer,
        Step::Add,
        Step::Remove,
        Step::Wipe,
        Step::Replace,
    ],
    &[Step::Transfer, Step::InterruptRecovery, Step::Restore],
    &[
        Step::Partition,
        Step::Add,
        Step::Remove,
        Step::Copy,
        Step::Restore,
    ],
];

/// Plays a long life, and checks all properties.
pub fn play_long_life() -> World {
    let mut world = World::new(Settings {
        snapshot_count: choose(&[5, 10, 20, 50]),
        ..random_settings(choose(&[3, 3, 5]))
    });
    world.require_recovery(HEALTH_DELAY);
    let faults = std::iter::repeat_with(|| choose(&FAULTS));
    let faults = faults.filter(|fault| !fault.ends_process() || one_in(4));
    let faults: Vec<Fault> = faults.take(between(2..=4) as usize).collect();
    let operations = choose(&OPERATIONS);
    tracing::info!("{faults:?}, {operations:?}");
    for _ in 0..between(30..=80) {
        match between(1..=30) {
            1 => world.repeat_incident(choose(&faults)),
            2 => world.join_ill_learner(choose(&faults)),
            3 => world.play_aimed_round(&faults),
            4..=9 => world.transfer_during_writes(),
            10..=18 => world.take_step(choose(operations), &faults),
            _ => world.take_step(Step::Break(choose(&faults)), &faults),
        }
        // Otherwise the faults would add up, and most of a life would pass without a quorum.
        if one_in(2) {
            world.repair(world.any_voter());
        }
    }
    world.check_liveness();
    world.require_recovery(HEALTH_DELAY);
    for host in shuffled(world.voters.clone()) {
        world.require_leadership(host);
    }
    world.require_final_health();
    world
}

impl World {
    /// A leader falls ill, recovers, leads again, and has the same fault again.
    fn repeat_incident(&mut self, fault: Fault) {
        self.require_recovery(HEALTH_DELAY);
        let ill = self.any_voter();
        let others = Vec::from_iter(self.voters.iter().copied().filter(|host| *host != ill));
        for duration in [choose(&[0, between(0..=40 * SECOND)]), 0] {
            self.require_leadership(ill);
            self.inject(ill, fault);
            if self.is_quorum(&others) {
                self.require_writes(&others, RECOVERY_TIMEOUT);
            }
            self.run_for(duration);
            self.require_recovery(HEALTH_DELAY);
        }
    }

    /// A new member falls ill while it joins, so that it is still a learner under the next leaders.
    fn join_ill_learner(&mut self, fault: Fault) {
        self.require_recovery(HEALTH_DELAY);
        if let Some(spare) = self.spare_host().filter(|_| self.may_grow()) {
            self.add(self.any_voter(), spare);
            self.run_for(between(0..=300));
            self.break_for_a_while(spare, fault);
        }
        self.transfer_during_writes();
    }

    /// Makes enough writes for a snapshot, with a transfer among them.
    fn transfer_during_writes(&mut self) {
        let writes = between(5..=30);
        let transfer_at = between(1..=writes);
        for write in 1..=writes {
            if write == transfer_at {
                self.transfer_leadership(self.any_voter(), self.any_voter());
            }
            self.write(self.any_voter(), CLIENT_TIMEOUT);
            self.run_for(between(1..=60));
        }
    }

    /// **Every voter can lead.** In a healthy cluster, a transfer to this voter succeeds. A write and a read then succeed
    /// at every voter, without another election. An earlier transfer may still be undecided, so there are several
    /// attempts.
    fn require_leadership(&mut self, host: HostId) {
        let deadline = now() + HTTP_CHANGE_TIMEOUT + RECOVERY_TIMEOUT;
        while let Err(problem) = self.try_leadership(host) {
            assert!(
                now() < deadline,
                "{} cannot lead: {problem}",
                self.name(host)
            );
            self.run_for(SECOND);
        }
    }

    fn try_leadership(&mut self, host: HostId) -> Result<(), String> {
        let to = Some(self.name(host));
        let transfer = self.change(self.any_voter(), MembershipChange::TransferLeader { to });
        transfer.map_err(|error| error.to_string())?;
        let term = self.status_of(host).term;
        for voter in self.voters.clone() {
            for request in [World::write, World::read] {
                if self.wait_for(request(self, voter, 4 * CLIENT_TIMEOUT)) != Some(true) {
                    return Err(format!("a request fails at {}", self.name(voter)));
                }
            }
        }
        let has_stayed = self.leader_and_term() == (host, term);
        has_stayed.then_some(()).ok_or("it was replaced".into())
    }
}
