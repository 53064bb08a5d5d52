//! Plays random histories. Each seed draws from only a few kinds of steps (*swarm testing*), because a history with all
//! kinds rarely repeats one of them often enough to reach an unusual state.

use std::collections::BTreeSet;

use super::context::{FOREVER, HostId, SECOND, Time, between, choose, now, one_in, shuffled};
use super::faults::LinkFault;
use super::network::HOSTS;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::{Host, Settings, World};

/// A member whose reads have been failing notices a repair with its next probe. That begins 100 ms after the previous
/// probe, which times out after 750 ms.
const READ_PROBE_DELAY: Time = 900;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// A fault of one host, which is repaired sooner or later, or not at all.
    Break(Fault),
    Transfer,
    Add,
    Remove,
    Wipe,
    Restore,
    /// The clients stop, or start again.
    Idle,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Shutdown,
    Pause,
    SlowDisk,
    StalledDisk,
    /// Some directions of the host's links have this fault.
    Links(LinkFault),
}

const FAULTS: [Fault; 13] = [
    Fault::Crash,
    Fault::Crash,
    Fault::Shutdown,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::StalledDisk,
    Fault::Links(LinkFault::Cut),
    Fault::Links(LinkFault::Block),
    Fault::Links(LinkFault::Block),
    Fault::Links(LinkFault::NoNewConnections),
    Fault::Links(LinkFault::NoLargePackets),
    Fault::Links(LinkFault::Delay(150)),
    Fault::Links(LinkFault::LossPercent(20)),
];

const OPERATIONS: [Step; 8] = [
    Step::Transfer,
    Step::Add,
    Step::Add,
    Step::Remove,
    Step::Wipe,
    Step::Restore,
    Step::Restore,
    Step::Idle,
];

/// Plays a random history, and checks all properties.
pub fn play_random_history() -> World {
    let read_lease = one_in(3);
    let mut world = World::new(Settings {
        voters: choose(&[3, 3, 5]),
        read_lease,
        snapshot_count: choose(&[20, 5_000]),
        // A lease must outlast a round trip to be of use.
        max_delay: if read_lease { 1 } else { choose(&[1, 3, 10]) },
    });
    world.require_recovery(HEALTH_DELAY);
    let changes_voters = one_in(4);
    if changes_voters {
        world.change_voters_during_outage();
    } else {
        world.take_random_steps();
    }
    if changes_voters || !one_in(3) {
        world.check_liveness();
    } else {
        world.check_health();
    }
    world.require_recovery(HEALTH_DELAY);
    world.run_for(READ_PROBE_DELAY);
    world.require_true_health();
    world
}

impl World {
    fn take_random_steps(&mut self) {
        let faults: Vec<Fault> = (0..between(1..=3)).map(|_| choose(&FAULTS)).collect();
        let mut steps: Vec<Step> = faults.iter().copied().map(Step::Break).collect();
        steps.extend((0..between(1..=3)).map(|_| choose(&OPERATIONS)));
        tracing::info!("{steps:?}");
        for _ in 0..between(0..=8) {
            self.take_step(choose(&steps), &faults);
        }
    }

    /// Makes several membership changes in a row, which one member misses. Independent steps rarely get that far.
    fn change_voters_during_outage(&mut self) {
        self.inject(
            self.choose_victim(),
            choose(&[Fault::Crash, Fault::Shutdown, Fault::Pause]),
        );
        for _ in 0..between(2..=4) {
            self.run_for(SECOND);
            self.take_step(choose(&[Step::Add, Step::Add, Step::Remove]), &[]);
        }
    }

    fn take_step(&mut self, step: Step, faults: &[Fault]) {
        self.update_voters();
        let host = self.any_voter();
        let responds = |voter: &HostId| self.inspect(*voter, |_| ()).is_some();
        let at = shuffled(self.voters.clone())
            .into_iter()
            .find(responds)
            .unwrap_or(host);
        let spare = shuffled(0..HOSTS)
            .into_iter()
            .find(|host| !self.voters.contains(host));
        let may_change = self.pending_change.is_none();
        match (step, spare) {
            (Step::Break(fault), _) => self.break_for_a_while(self.choose_victim(), fault),
            (Step::Transfer, _) => self.transfer_leadership(at, host),
            (Step::Add, Some(spare)) if may_change => self.add(at, spare),
            (Step::Remove, _) if may_change && self.voters.len() > 2 => self.remove(at, host),
            (Step::Add | Step::Remove, _) => {}
            (Step::Wipe, _) => self.lose_data(false, faults),
            (Step::Restore, _) => self.lose_data(true, faults),
            (Step::Idle, _) => self.is_idle = !self.is_idle,
        }
        // The next step may interrupt this one.
        self.run_for(choose(&[
            between(1..=30),
            between(30..=500),
            2 * SECOND,
            2 * SECOND,
        ]));
    }

    /// Prefers the leader, whose faults matter most.
    fn choose_victim(&self) -> HostId {
        let leader = self.leader().filter(|_| one_in(3));
        leader.map_or_else(|| self.any_voter(), |(leader, _)| leader)
    }

    fn break_for_a_while(&mut self, host: HostId, fault: Fault) {
        self.inject(host, fault);
        let duration = choose(&[between(1..=SECOND), between(SECOND..=8 * SECOND), FOREVER]);
        self.hosts[host].repair_at = Some(now() + duration);
    }

    fn inject(&mut self, host: HostId, fault: Fault) {
        match fault {
            Fault::Crash => self.crash(host),
            Fault::Shutdown => self.shut_down(host),
            Fault::Pause => self.pause(host),
            Fault::SlowDisk => self.slow_disk(host, between(20..=2 * SECOND)),
            Fault::StalledDisk => self.slow_disk(host, FOREVER),
            Fault::Links(fault) => {
                // All links in one or both directions, or each direction of each link by chance.
                let pattern = choose(&[
                    Some([true, false]),
                    Some([false, true]),
                    Some([true, true]),
                    None,
                    None,
                ]);
                let members: BTreeSet<HostId> = self.possible_voters().flatten().copied().collect();
                for other in members.into_iter().filter(|other| *other != host) {
                    let [outward, inward] = pattern.unwrap_or_else(|| [one_in(2), one_in(2)]);
                    if outward {
                        self.break_link(host, other, fault);
                    }
                    if inward {
                        self.break_link(other, host, fault);
                    }
                }
            }
        }
    }

    /// Wipes a data path, or restores it from an older copy, while other faults strike.
    ///
    /// The cluster is healthy before and after, so only one data path is lost at a time, and every peer has met the
    /// member since the copy was taken. Otherwise, acknowledged writes could be lost through no fault of the members.
    fn lose_data(&mut self, is_restored: bool, faults: &[Fault]) {
        self.require_recovery(HEALTH_DELAY);
        if self.voters.len() < 3 {
            return;
        }
        let host = self.choose_victim();
        if is_restored {
            self.crash(host);
            self.take_copy(host);
            self.repair(host);
            self.run_for(between(SECOND..=3 * SECOND));
            self.require_recovery(HEALTH_DELAY);
        }
        for _ in 0..between(0..=2) {
            self.take_step(Step::Break(choose(faults)), faults);
        }
        // Hosts that share a hypervisor fail together, before the leader can notice either failure.
        if one_in(2) {
            let neighbour = self.any_voter();
            self.break_for_a_while(neighbour, choose(&[Fault::Crash, Fault::Pause]));
        }
        if is_restored {
            self.restore(host);
        } else {
            self.wipe(host);
        }
        self.run_for(choose(&[between(1..=100), between(100..=4 * SECOND)]));
        for _ in 0..between(0..=1) {
            self.take_step(Step::Break(choose(faults)), faults);
        }
        self.require_recovery(HEALTH_DELAY);
        // If the member has kept its data, it lacks nothing now.
        self.hosts[host].is_restored = false;
    }

    /// Repairs a majority, and breaks all other members for good.
    fn check_liveness(&mut self) {
        self.update_voters();
        let majority = self.choose_majority();
        let members: BTreeSet<HostId> = self.possible_voters().flatten().copied().collect();
        majority.iter().for_each(|host| self.repair(*host));
        for host in members.into_iter().filter(|host| !majority.contains(host)) {
            self.hosts[host].repair_at = None;
            // Behind one-way links, a member is of no use but can still disturb the majority.
            self.inject(
                host,
                choose(&[Fault::Links(LinkFault::Block), choose(&FAULTS)]),
            );
        }
        self.require_writes(&majority, RECOVERY_TIMEOUT);
    }

    /// Chooses a minimal quorum, most often of those members for which an election is hardest.
    fn choose_majority(&self) -> Vec<HostId> {
        // The hosts at the front are left out first.
        let mut majority = shuffled(0..HOSTS);
        if one_in(2) {
            // Members that do not run have missed something, and recently started ones have met few of the others.
            let started_at = |host: &HostId| match &self.hosts[*host] {
                Host {
                    process: Some(process),
                    is_paused: false,
                    ..
                } => process.started_at,
                _ => FOREVER,
            };
            majority.sort_by_key(started_at);
        }
        if let Some((leader, _)) = self.leader().filter(|_| !one_in(4)) {
            majority.sort_by_key(|host| *host != leader);
        }
        for host in majority.clone() {
            let others: Vec<HostId> = majority
                .iter()
                .copied()
                .filter(|other| *other != host)
                .collect();
            if self.is_quorum(&others) {
                majority = others;
            }
        }
        majority
    }

    /// Breaks a host of a healthy cluster, and checks what the members report about that.
    fn check_health(&mut self) {
        self.require_recovery(HEALTH_DELAY);
        self.inject(self.choose_victim(), choose(&FAULTS));
        self.run_for(HEALTH_DELAY);
        self.require_true_health();
    }
}
