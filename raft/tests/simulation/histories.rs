//! Plays random histories. Each seed draws from only a few kinds of steps (*swarm testing*), because a history with all
//! kinds rarely repeats one of them often enough to reach an unusual state.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_raft::NodeHandle;

use super::context::{FOREVER, HostId, SECOND, Time, between, choose, now, one_in, shuffled};
use super::disk::Space;
use super::faults::LinkFault;
use super::network::HOSTS;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::{CLIENT_TIMEOUT, Host, LEASE_DURATION, MAX_LEASE_DURATION, Settings, World};

/// A member whose reads have been failing notices a repair with its next probe. That begins 100 ms after the previous
/// probe, which times out after 750 ms.
const READ_PROBE_DELAY: Time = 900;

#[derive(Debug, Clone, Copy)]
pub enum Step {
    /// A fault of one host, which is repaired sooner or later, or not at all.
    Break(Fault),
    /// Some or all hosts lose power at the same moment, and start again.
    Blackout,
    /// A group of hosts is cut off from the others for a while.
    Partition,
    /// All disks fill up for a while.
    FillDisks,
    Transfer,
    Add,
    Remove,
    /// Another machine gets the name of a voter. The old machine may still return.
    Replace,
    Wipe,
    /// The data path of a voter is copied, for a later [`Step::Restore`].
    Copy,
    Restore,
    /// A member catches up, and a second fault strikes as it has done so.
    InterruptRecovery,
    /// The clients stop, or start again.
    Idle,
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Crash,
    PowerFailure,
    Shutdown,
    Pause,
    SlowDisk,
    StalledDisk,
    FullDisk(Space),
    /// Some directions of the host's links have this fault.
    Links(LinkFault),
}

impl Fault {
    pub fn ends_process(self) -> bool {
        matches!(self, Fault::Crash | Fault::PowerFailure | Fault::Shutdown)
    }
}

/// The only fault that lets a request take effect without its response, and lets the retry through at once. It is not
/// among the [`FAULTS`], which a majority must overcome in time at any member: a leader can keep its office through it
/// (`docs/limits.md`).
const RESETS: Fault = Fault::Links(LinkFault::ResetPercent(30));

pub const FAULTS: [Fault; 16] = [
    Fault::Crash,
    Fault::Crash,
    Fault::PowerFailure,
    Fault::Shutdown,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::StalledDisk,
    Fault::FullDisk(Space::AlmostFull),
    Fault::FullDisk(Space::Full),
    Fault::Links(LinkFault::Cut),
    Fault::Links(LinkFault::Block),
    Fault::Links(LinkFault::Block),
    Fault::Links(LinkFault::NoNewConnections),
    Fault::Links(LinkFault::NoLargePackets),
    Fault::Links(LinkFault::Delay(150)),
    Fault::Links(LinkFault::LossPercent(20)),
];

const OPERATIONS: [Step; 18] = [
    Step::Break(RESETS),
    Step::Break(RESETS),
    Step::Blackout,
    Step::Blackout,
    Step::Blackout,
    Step::Partition,
    Step::Partition,
    Step::FillDisks,
    Step::Transfer,
    Step::Add,
    Step::Add,
    Step::Remove,
    Step::Replace,
    Step::Wipe,
    Step::Restore,
    Step::Restore,
    Step::InterruptRecovery,
    Step::Idle,
];

/// Plays a random history, and checks all properties.
pub fn play_random_history() -> World {
    if one_in(8) {
        return play_operator_request();
    }
    if one_in(12) {
        return play_old_copy();
    }
    if one_in(7) {
        return play_growth();
    }
    if one_in(8) {
        return play_interrupted_requests();
    }
    if one_in(2) {
        return play_aimed_history();
    }
    let mut world = random_cluster(choose(&[3, 3, 5]));
    if world.settings.read_lease {
        (0..10).for_each(|_| world.interrupt_lease_holder());
    }
    if one_in(12) {
        world.require_election_with_diverged_logs();
    }
    world.operator.lock().repeats_requests = one_in(2);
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
    world.require_final_health();
    world
}

/// Plays a history whose faults are aimed at the steps of Raft.
pub fn play_aimed_history() -> World {
    let mut world = World::new(Settings {
        snapshot_count: choose(&[2, 5, 20, 5_000]),
        ..random_settings(choose(&[1, 2, 3, 3, 3, 3, 3, 4, 5]))
    });
    world.require_recovery(HEALTH_DELAY);
    world.operator.lock().repeats_requests = !one_in(3);
    let faults = [choose(&FAULTS)];
    for _ in 0..between(2..=5) {
        world.is_idle = one_in(3);
        world.play_aimed_round(&faults);
        if !one_in(4) {
            world.require_recovery(HEALTH_DELAY);
        }
    }
    if one_in(2) {
        world.check_liveness();
    }
    world.require_final_health();
    world
}

/// Plays a history in which a small cluster grows and shrinks, and its data paths are put back to any earlier time.
pub fn play_growth() -> World {
    let mut world = random_cluster(choose(&[1, 1, 2, 3]));
    let faults = [choose(&FAULTS)];
    let mut size = world.voters.len();
    for _ in 0..between(1..=3) {
        if !one_in(4) {
            world.take_step(Step::Copy, &faults);
        }
        size = choose(&[1, 3, 3, 4].map(|next| if next == size { 3 } else { next }));
        // A fault may cancel a change, so the size is not always reached.
        for _ in 0..size.abs_diff(world.voters.len()) {
            world.require_recovery(HEALTH_DELAY);
            let is_small = world.voters.len() < size;
            world.resize(is_small);
            world.take_step(
                choose(&[Step::Idle, Step::Partition, Step::Break(faults[0])]),
                &faults,
            );
        }
        let steps = [
            Step::Restore,
            Step::Restore,
            Step::Restore,
            Step::Wipe,
            Step::Blackout,
        ];
        world.take_step(choose(&steps), &faults);
    }
    world.require_final_health();
    world
}

/// Plays a history in which a member is put back to a copy that knows few of the current machines, or none.
pub fn play_old_copy() -> World {
    let mut world = random_cluster(choose(&[3, 3, 5]));
    world.restore_after_changes_of_machines();
    world.require_final_health();
    world
}

/// Plays a random request of an operator beside ill members.
pub fn play_operator_request() -> World {
    let mut world = random_cluster(choose(&[3, 4, 5, 5]));
    world.require_harmless_request();
    world.require_recovery(HEALTH_DELAY);
    world
}

/// Plays requests of an operator. Just before or during each, a fault strikes the member that it names, or a group.
fn play_interrupted_requests() -> World {
    let mut world = random_cluster(choose(&[2, 3, 3, 3, 5]));
    world.operator.lock().repeats_requests = !one_in(3);
    for _ in 0..between(3..=5) {
        world.is_idle = one_in(2);
        let fault = choose(&[Fault::StalledDisk, RESETS, choose(&FAULTS)]);
        let (named, mut victims) = (world.any_voter(), shuffled(world.voters.clone()));
        victims.sort_by_key(|host| *host != named);
        victims.truncate(choose(&[1, 1, victims.len() / 2 + 1, victims.len()]));
        let step = choose(&[Step::Transfer, Step::Transfer, Step::Add, Step::Remove]);
        world.begin_step(step, named, &[fault]);
        let round_trip = 2 * world.settings.max_delay + world.settings.max_sync_time;
        world.run_for(between(0..=4 * round_trip) / choose(&[1, 1, 8]));
        victims.iter().for_each(|host| world.inject(*host, fault));
        // The longer time outlasts a request and its repetition.
        world.run_for(choose(&[3 * SECOND, 12 * SECOND]));
        world.require_recovery(HEALTH_DELAY);
    }
    world.require_final_health();
    world
}

/// Plays the illness, death and replacement of a random voter.
pub fn play_repair() -> World {
    let mut world = random_cluster(choose(&[3, 3, 5]));
    world.require_random_replacement();
    world
}

/// Starts a cluster with random settings, and waits until it is healthy.
fn random_cluster(voters: usize) -> World {
    let mut world = World::new(random_settings(voters));
    world.require_recovery(HEALTH_DELAY);
    world
}

pub fn random_settings(voters: usize) -> Settings {
    let read_lease = one_in(3);
    let lease_duration = choose(&[LEASE_DURATION, 20, MAX_LEASE_DURATION]);
    Settings {
        read_lease,
        lease_duration: if read_lease {
            lease_duration
        } else {
            LEASE_DURATION
        },
        keeps_lists: one_in(2),
        snapshot_count: choose(&[20, 5_000]),
        // A lease must outlast a round trip to be of use.
        max_delay: if read_lease {
            between(1..=lease_duration / 10 + 1)
        } else {
            choose(&[1, 3, 10])
        },
        max_sync_time: choose(&[0, 3, 15]),
        apply_delay: one_in(3).then_some(Duration::from_millis(20)),
        ..Settings::with_voters(voters)
    }
}

fn fault_duration() -> Time {
    choose(&[between(1..=SECOND), between(SECOND..=8 * SECOND), FOREVER])
}

impl World {
    /// Repairs everything, and checks the health that the members then report. This crashes members, so the history
    /// must end here.
    pub fn require_final_health(&mut self) {
        self.require_recovery(HEALTH_DELAY);
        self.run_for(READ_PROBE_DELAY);
        self.require_true_health();
    }

    /// A host that is no voter.
    pub fn spare_host(&self) -> Option<HostId> {
        let mut hosts = shuffled(0..HOSTS).into_iter();
        hosts.find(|host| !self.voters.contains(host))
    }

    /// Large clusters are slow to simulate, so a cluster grows by two voters at most.
    pub fn may_grow(&self) -> bool {
        self.voters.len() < self.settings.voters + 2
    }

    /// Asks a voter to add a host, or to remove a voter even if that costs the failure tolerance.
    fn resize(&mut self, grows: bool) {
        let at = self.any_voter();
        match self.spare_host().filter(|_| grows) {
            Some(spare) => self.add(at, spare),
            None if self.voters.len() > 1 => self.request_removal(at, self.any_voter(), true),
            None => {}
        }
        self.run_for(between(0..=300));
    }

    fn take_random_steps(&mut self) {
        let faults: Vec<Fault> = (0..between(1..=3)).map(|_| choose(&FAULTS)).collect();
        let mut steps: Vec<Step> = faults.iter().copied().map(Step::Break).collect();
        steps.extend((0..between(1..=3)).map(|_| choose(&OPERATIONS)));
        tracing::info!("{steps:?}");
        for _ in 0..between(0..=8) {
            self.take_step(choose(&steps), &faults);
        }
    }

    /// Makes several changes in a row while a member is down or ill. Independent steps rarely get that far.
    fn change_voters_during_outage(&mut self) {
        self.inject(
            self.choose_victim(),
            choose(&[
                Fault::Crash,
                Fault::Shutdown,
                Fault::Pause,
                choose(&FAULTS),
                choose(&FAULTS),
            ]),
        );
        for _ in 0..between(2..=4) {
            self.run_for(SECOND);
            let steps = [
                Step::Add,
                Step::Add,
                Step::Add,
                Step::Remove,
                Step::Remove,
                Step::Transfer,
            ];
            self.take_step(choose(&steps), &[]);
        }
    }

    pub fn take_step(&mut self, step: Step, faults: &[Fault]) {
        self.update_voters();
        self.begin_step(step, self.any_voter(), faults);
        // The next step may interrupt this one.
        self.run_for(choose(&[
            between(1..=30),
            between(30..=500),
            2 * SECOND,
            2 * SECOND,
        ]));
    }

    /// `host` is the voter that the step concerns, if it needs one.
    fn begin_step(&mut self, step: Step, host: HostId, faults: &[Fault]) {
        let responds = |voter: &HostId| self.inspect(*voter, |_| ()).is_some();
        let at = shuffled(self.voters.clone())
            .into_iter()
            .find(responds)
            .unwrap_or(host);
        let spare = self.spare_host();
        let may_change = self.pending_change.is_none();
        match (step, spare) {
            (Step::Break(fault), _) => {
                let victim = self.choose_victim();
                self.race_with_clients(victim, |world| world.break_for_a_while(victim, fault));
            }
            (Step::Blackout, _) => self.black_out(),
            (Step::Partition, _) => {
                let victim = self.choose_victim();
                self.race_with_clients(victim, |world| {
                    let repair_at = Some(now() + fault_duration());
                    for host in world.partition(victim) {
                        world.hosts[host].repair_at = repair_at;
                    }
                });
            }
            (Step::FillDisks, _) => {
                for host in self.voters.clone() {
                    let space = choose(&[Space::AlmostFull, Space::Full]);
                    self.break_for_a_while(host, Fault::FullDisk(space));
                }
            }
            (Step::Transfer, _) => self.transfer_leadership(at, host),
            (Step::Add, Some(spare)) if may_change && self.may_grow() => self.add(at, spare),
            (Step::Remove, _) if may_change && self.voters.len() > 1 => {
                self.request_removal(at, host, one_in(2));
            }
            (Step::Add | Step::Remove, _) => {}
            (Step::Replace, _) => self.replace_machine(),
            (Step::Wipe, _) => self.lose_data(false, faults),
            (Step::Copy, _) => self.keep_copy(host),
            (Step::Restore, _) => self.lose_data(true, faults),
            (Step::InterruptRecovery, _) => self.interrupt_recovery(faults),
            (Step::Idle, _) => self.is_idle = !self.is_idle,
        }
    }

    /// The cluster is healthy beforehand, so that the other voters are a quorum without the old machine.
    fn replace_machine(&mut self) {
        self.require_recovery(HEALTH_DELAY);
        if let Some(new) = self.spare_host().filter(|_| self.voters.len() >= 3) {
            let old = self.choose_victim();
            choose(&[World::crash, World::cut_power])(self, old);
            self.run_for(choose(&[0, between(0..=4 * SECOND)]));
            self.replace(old, new);
        }
    }

    /// Prefers the leader, whose faults matter most.
    pub fn choose_victim(&self) -> HostId {
        let leader = self.leader().filter(|_| one_in(3));
        leader.map_or_else(|| self.any_voter(), |(leader, _)| leader)
    }

    /// Injects a fault while requests are in progress. A request takes milliseconds, so a fault at a random moment would
    /// rarely meet one.
    fn race_with_clients(&mut self, victim: HostId, inject: impl FnOnce(&mut World)) {
        let round_trip = 2 * self.settings.max_delay + self.settings.max_sync_time;
        if self.settings.read_lease && one_in(2) {
            // The victim holds a lease when the fault begins.
            self.read_burst = (victim, now() + 100);
            self.run_for(between(1..=10));
        } else {
            for host in self.voters.clone() {
                let timeout = Duration::from_millis(between(1..=5 * round_trip));
                self.write(host, choose(&[timeout, CLIENT_TIMEOUT]));
                self.write_in_cycle(host);
            }
            // At the moment of an acknowledgement, no other member may know of the commit.
            let stops_at_ack = one_in(2);
            for _ in 0..between(1..=4 * round_trip) {
                self.tick();
                if stops_at_ack && self.clients.has_new_ack_from(&self.name(victim)) {
                    break;
                }
            }
        }
        inject(self);
        // These requests outlast an election.
        for host in self.voters.clone() {
            self.read(host, 4 * CLIENT_TIMEOUT);
            self.write(host, choose(&[CLIENT_TIMEOUT / 2, 4 * CLIENT_TIMEOUT]));
        }
    }

    /// Holds back the leader's messages to a follower that has a lease, while a write is in progress. A lease is so short
    /// that the other faults hardly ever meet both.
    fn interrupt_lease_holder(&mut self) {
        let (Some((leader, _)), holder) = (self.leader(), self.any_voter()) else {
            return;
        };
        self.read_burst = (holder, now() + 6 * self.settings.lease_duration);
        self.run_for(between(1..=2 * self.settings.lease_duration));
        self.write(leader, CLIENT_TIMEOUT);
        self.run_for(between(0..=3));
        self.break_link(leader, holder, LinkFault::Cut);
        self.run_for(20);
        self.repair(holder);
        self.run_for(20);
    }

    /// Cuts the power of one voter, a majority or all of them. It may fail again while they start or elect a leader.
    fn black_out(&mut self) {
        let (first, mut hosts) = (self.choose_victim(), shuffled(self.voters.clone()));
        hosts.sort_by_key(|host| *host != first);
        hosts.truncate(choose(&[1, hosts.len() / 2 + 1, hosts.len()]));
        let cut_power = |world: &mut World| {
            world.inject(first, Fault::PowerFailure);
            hosts.iter().for_each(|host| world.cut_power(*host));
        };
        let restart = |world: &mut World| {
            world.run_for(choose(&[between(1..=50), between(50..=2 * SECOND)]));
            hosts.iter().for_each(|host| world.repair(*host));
        };
        self.race_with_clients(first, cut_power);
        restart(self);
        if one_in(2) {
            self.run_for(choose(&[0, between(1..=SECOND)]));
            cut_power(self);
            restart(self);
        }
    }

    /// Gives the leader a long tail of uncommitted entries, and the others a shorter log of a later term. Then the
    /// quorum needs the former leader, which must give up its tail.
    pub fn require_election_with_diverged_logs(&mut self) {
        let (former, _) = self.leader_and_term();
        let mut others = shuffled(self.voters.iter().copied().filter(|host| *host != former));
        // A leader that is cut off appends only one entry. These followers respond, so it keeps trying.
        others
            .iter()
            .for_each(|host| self.fill_disk(*host, Space::Full));
        self.run_for(between(20 * SECOND..=30 * SECOND));
        self.crash(former);
        let was_idle = std::mem::replace(&mut self.is_idle, true);
        others.iter().for_each(|host| self.repair(*host));
        let (successor, _) = self.leader_and_term();
        self.wait_for(self.write(successor, 4 * CLIENT_TIMEOUT));
        others.sort_by_key(|host| *host != successor);
        let mut majority = others.split_off(others.len() / 2);
        others.iter().for_each(|host| self.crash(*host));
        self.repair(former);
        majority.push(former);
        self.is_idle = was_idle;
        self.require_writes(&majority, RECOVERY_TIMEOUT);
        others.iter().for_each(|host| self.repair(*host));
    }

    /// Lets a member miss enough entries to need a snapshot, if the cluster takes them often.
    fn interrupt_recovery(&mut self, faults: &[Fault]) {
        let host = self.choose_victim();
        self.crash(host);
        for _ in 0..60 {
            self.write(self.any_voter(), CLIENT_TIMEOUT);
            self.run_for(50);
        }
        self.repair(host);
        self.strike_when_recovered(host, faults);
    }

    /// Injects a fault at the moment at which a member has the leader's snapshot or entries, and votes. Another
    /// member may lag.
    pub fn strike_when_recovered(&mut self, host: HostId, faults: &[Fault]) {
        let Some((leader, status)) = self.leader() else {
            return;
        };
        let lagging = self.any_voter();
        if ![host, leader].contains(&lagging) {
            self.break_for_a_while(lagging, Fault::SlowDisk);
        }
        let target = choose(&[status.snapshot_index, status.applied_index]);
        let has_recovered = |node: &NodeHandle| {
            let own = node.status();
            own.applied_index >= target
                && own
                    .members
                    .iter()
                    .any(|member| member.id == own.id && member.is_voter)
        };
        // Other faults may prevent the recovery.
        let deadline = now() + 3 * SECOND;
        while now() < deadline && self.inspect(host, has_recovered) != Some(true) {
            self.tick();
        }
        self.run_for(choose(&[0, between(0..=20)]));
        self.break_for_a_while(
            choose(&[host, leader]),
            choose(&[Fault::PowerFailure, choose(faults)]),
        );
    }

    pub fn break_for_a_while(&mut self, host: HostId, fault: Fault) {
        self.inject(host, fault);
        self.hosts[host].repair_at = Some(now() + fault_duration());
    }

    pub fn inject(&mut self, host: HostId, fault: Fault) {
        match fault {
            Fault::Crash if one_in(3) => self.crash_during_sync(host),
            Fault::Crash => self.crash(host),
            Fault::PowerFailure if one_in(2) => self.cut_power(host),
            Fault::PowerFailure => self.cut_power_during_sync(host, choose(&[0, between(0..=12)])),
            Fault::FullDisk(space) => self.fill_disk(host, space),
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

    /// Repairs a majority, and breaks all other members for good.
    pub fn check_liveness(&mut self) {
        self.operator.lock().repeats_requests = false;
        self.update_voters();
        let majority = self.choose_majority();
        let members: BTreeSet<HostId> = self.possible_voters().flatten().copied().collect();
        for host in majority.iter().copied() {
            self.repair(host);
            self.start_if_replaced(host);
        }
        let keeps_leader = self
            .leader()
            .is_some_and(|(leader, _)| majority.contains(&leader));
        for host in members.into_iter().filter(|host| !majority.contains(host)) {
            self.hosts[host].repair_at = None;
            // Behind one-way links, a member is of no use but can still disturb the majority.
            let mut faults = vec![Fault::Links(LinkFault::Block), choose(&FAULTS)];
            faults.extend(keeps_leader.then_some(RESETS));
            self.inject(host, choose(&faults));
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
        let fault = if one_in(8) { RESETS } else { choose(&FAULTS) };
        self.inject(self.choose_victim(), fault);
        self.run_for(HEALTH_DELAY);
        self.require_true_health();
    }
}
