//! Aims faults at the steps of Raft. Many bugs need a fault within a millisecond of one step, which a fault at a random
//! time hardly ever meets. The seed chooses the kind of step and the fault, so nothing here knows a particular bug.

use std::collections::BTreeSet;

use openraft::EntryPayload;
use raftlookupd_raft::observer::Observation;

use super::context::{FOREVER, HostId, SECOND, Time, between, choose, now, one_in, shuffled};
use super::disk::Space;
use super::faults::LinkFault;
use super::file_system::FileSystem;
use super::histories::{FAULTS, Fault, Step};
use super::invariants::Member;
use super::network::HOSTS;
use super::observer;
use super::world::{CLIENT_TIMEOUT, World};

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Event {
    MembershipEntry,
    VoteStored,
    Truncation,
    Purge,
    SnapshotReceived,
    SnapshotInstalled,
    LeadershipBegins,
    LeadershipEnds,
    StepDown,
}

/// A membership change has several entries, and many variants.
const EVENTS: [Event; 12] = [
    Event::MembershipEntry,
    Event::MembershipEntry,
    Event::MembershipEntry,
    Event::VoteStored,
    Event::Truncation,
    Event::Purge,
    Event::SnapshotReceived,
    Event::SnapshotInstalled,
    Event::LeadershipBegins,
    Event::LeadershipBegins,
    Event::LeadershipEnds,
    Event::StepDown,
];

/// What happens to the victim.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Strike {
    DiskHangs,
    CutOff,
    /// It is cut off together with others.
    Partition,
    Crash,
    Pause,
    PowerFails,
    /// The disk hangs, and the machine is reset when it is repaired.
    PowerFailsAfterHang,
}

const STRIKES: [Strike; 8] = [
    Strike::DiskHangs,
    Strike::DiskHangs,
    Strike::CutOff,
    Strike::Partition,
    Strike::Crash,
    Strike::Pause,
    Strike::PowerFails,
    Strike::PowerFailsAfterHang,
];

#[derive(Debug, Clone, Copy)]
pub struct AimedFault {
    event: Event,
    /// Whether only the steps of a leader count.
    is_for_leader: bool,
    /// The number of such steps that pass first.
    skipped: u64,
    strike: Strike,
    /// The time between the step and the fault.
    delay: Time,
    /// Whether the victim is another voter, and not the member that takes the step.
    hits_other: bool,
}

/// A fault whose step has been taken.
pub struct DelayedStrike {
    victim: HostId,
    due_at: Time,
    strike: Strike,
}

#[derive(Default)]
pub struct Aim {
    pub armed: Vec<AimedFault>,
    /// The faults that have struck in the running tick.
    struck: Vec<AimedFault>,
}

impl Event {
    /// Whether the member takes this kind of step. `member` is its state before the step.
    fn matches(self, member: Member, observation: Observation<'_>) -> bool {
        match (self, observation) {
            (Event::MembershipEntry, Observation::Appended { entry, .. }) => {
                matches!(entry.payload, EntryPayload::Membership(_))
            }
            (Event::VoteStored, Observation::VoteStored(vote)) => {
                vote.leader_id != member.vote.leader_id
            }
            (Event::LeadershipBegins, Observation::VoteStored(vote)) => member.leads_with(vote),
            (Event::LeadershipEnds, Observation::VoteStored(_)) => member.leads_with(member.vote),
            (Event::Truncation, Observation::Truncated(_))
            | (Event::Purge, Observation::Purged(_))
            | (Event::StepDown, Observation::SteppedDownOnRequest)
            | (Event::SnapshotReceived, Observation::SnapshotReceived)
            | (Event::SnapshotInstalled, Observation::SnapshotInstalled) => true,
            _ => false,
        }
    }

    /// The steps of a history that often lead to this event.
    fn causes(self) -> &'static [Step] {
        match self {
            Event::MembershipEntry => &[Step::Add, Step::Remove, Step::Replace],
            Event::StepDown => &[Step::Transfer, Step::Transfer, Step::Remove],
            Event::VoteStored
            | Event::Truncation
            | Event::LeadershipBegins
            | Event::LeadershipEnds => &[
                Step::Transfer,
                Step::Blackout,
                Step::Break(Fault::Crash),
                Step::Break(Fault::Links(LinkFault::Cut)),
            ],
            Event::Purge | Event::SnapshotReceived | Event::SnapshotInstalled => &[
                Step::InterruptRecovery,
                Step::Add,
                Step::Break(Fault::Crash),
            ],
        }
    }
}

fn count_armed() -> usize {
    observer::with(|observer| observer.aim.armed.len())
}

impl Aim {
    pub fn on_step(
        &mut self,
        host: HostId,
        member: Member,
        observation: Observation<'_>,
        file_system: &FileSystem,
    ) {
        self.armed.retain_mut(|fault| {
            if !fault.event.matches(member, observation)
                || fault.is_for_leader && !member.leads_with(member.vote)
            {
                return true;
            }
            if fault.skipped > 0 {
                fault.skipped -= 1;
                return true;
            }
            tracing::info!("host {host} triggers {fault:?}");
            // Otherwise, the member completes what it can do without waiting, and its messages are sent.
            let is_immediate = fault.delay == 0 && !fault.hits_other;
            if fault.strike == Strike::PowerFails && is_immediate && one_in(2) {
                file_system.cut_power();
            }
            self.struck.push(*fault);
            false
        });
    }
}

impl World {
    /// Carries out the faults that are due after a host's tick. Without a delay, its disk has not written the step yet.
    pub fn complete_strikes(&mut self, host: HostId) {
        for fault in observer::with(|observer| std::mem::take(&mut observer.aim.struck)) {
            let mut others = shuffled(self.voters.clone()).into_iter();
            let other = others.find(|other| fault.hits_other && *other != host);
            self.delayed_strikes.push(DelayedStrike {
                victim: other.unwrap_or(host),
                due_at: now() + fault.delay,
                strike: fault.strike,
            });
        }
        while let Some(due) = self
            .delayed_strikes
            .iter()
            .position(|it| it.due_at <= now())
        {
            let DelayedStrike { victim, strike, .. } = self.delayed_strikes.remove(due);
            self.strike(victim, strike);
        }
    }

    fn strike(&mut self, host: HostId, strike: Strike) {
        let mut victims = vec![host];
        match strike {
            Strike::DiskHangs | Strike::PowerFailsAfterHang => self.slow_disk(host, FOREVER),
            Strike::CutOff => self.cut_off(host),
            Strike::Partition => victims = self.partition(host),
            Strike::Crash => self.crash(host),
            Strike::Pause => self.pause(host),
            Strike::PowerFails => self.cut_power(host),
        }
        self.hosts[host].is_reset_at_repair |= strike == Strike::PowerFailsAfterHang;
        let duration = choose(&[
            between(1..=SECOND),
            between(SECOND..=15 * SECOND),
            FOREVER,
            FOREVER,
        ]);
        for victim in victims {
            self.hosts[victim].repair_at = Some(now() + duration);
        }
    }

    /// Withdraws the faults that have not struck yet.
    pub fn disarm(&mut self) -> Vec<AimedFault> {
        self.delayed_strikes.clear();
        observer::with(|observer| std::mem::take(&mut observer.aim.armed))
    }

    pub fn arm(&mut self, faults: Vec<AimedFault>) {
        observer::with(|observer| observer.aim.armed.extend(faults));
    }

    /// Weakens the cluster, aims faults at one or two kinds of steps, provokes the first, and lets some machines return.
    pub fn play_aimed_round(&mut self, faults: &[Fault]) {
        self.update_voters();
        let events: Vec<Event> = (0..between(1..=2)).map(|_| choose(&EVENTS)).collect();
        self.weaken();
        let aim = |event| AimedFault {
            event,
            is_for_leader: matches!(event, Event::MembershipEntry | Event::Purge) && !one_in(3),
            skipped: choose(&[0, between(0..=2)])
                + u64::from(event == Event::MembershipEntry && one_in(2)),
            strike: choose(&STRIKES),
            delay: choose(&[
                0,
                0,
                between(1..=2 * self.settings.max_delay + self.settings.max_sync_time),
            ]),
            // A leader that steps down has done its part.
            hits_other: one_in(8) != (event == Event::StepDown),
        };
        let aimed: Vec<AimedFault> = events.iter().copied().map(aim).collect();
        tracing::info!("{aimed:?}");
        let count = aimed.len();
        self.arm(aimed);
        self.take_step(choose(events[0].causes()), faults);
        // A step that is not taken within a few seconds needs another cause.
        let deadline = now() + 4 * SECOND;
        while now() < deadline && count_armed() == count {
            self.tick();
        }
        if count_armed() < count {
            // What follows a step at once, and what follows its timeout of ten seconds, deserve equal attention.
            let (soon, late) = (between(0..=3 * SECOND), between(10 * SECOND..=13 * SECOND));
            self.run_for(choose(&[0, soon, late, late]));
            // The operator does not wait for the repair, and asks another member.
            if one_in(2) {
                let leader = self.leader().map_or(self.any_voter(), |(leader, _)| leader);
                if !self.repeat_request(leader) {
                    self.take_step(choose(&[Step::Add, Step::Remove, Step::Transfer]), faults);
                }
                self.run_for(between(0..=SECOND));
            }
            for _ in 0..between(0..=2) {
                self.recover_partially();
            }
        }
        self.disarm();
    }

    /// With a spare voter, most faults have no consequences. Without a quorum, the leader's log grows apart from the others.
    fn weaken(&mut self) {
        let leader = self.leader().map(|(leader, _)| leader);
        let followers = shuffled(
            self.voters
                .iter()
                .copied()
                .filter(|host| Some(*host) != leader),
        );
        let (spare, all) = ((self.voters.len() - 1) / 2, followers.len());
        let count = choose(&[0, spare, spare, all]).min(all);
        let stores_nothing = choose(&[Fault::StalledDisk, Fault::FullDisk(Space::Full)]);
        let fault = choose(&[Fault::Crash, stores_nothing, choose(&FAULTS)]);
        followers[..count]
            .iter()
            .for_each(|host| self.inject(*host, fault));
        self.run_for(choose(&[between(0..=SECOND), between(0..=8 * SECOND)]));
    }

    /// Lets any subset of the machines run, including those that were removed or replaced, and stops the others.
    fn recover_partially(&mut self) {
        let machines: Vec<HostId> = (0..HOSTS)
            .filter(|host| self.hosts[*host].is_in_use())
            .collect();
        // The machines that have missed the last events often return first.
        let prefers_faulty = one_in(2);
        let mut order = shuffled(machines);
        order.sort_by_key(|host| prefers_faulty && !self.hosts[*host].is_faulty());
        let count = choose(&[
            self.voters.len() / 2 + 1,
            between(1..=order.len() as u64) as usize,
        ]);
        let returning: BTreeSet<HostId> = order.iter().copied().take(count).collect();
        tracing::info!("only {returning:?} run");
        for host in order.into_iter().filter(|host| !returning.contains(host)) {
            self.hosts[host].repair_at = None;
            choose(&[World::crash, World::cut_power, World::pause])(self, host);
        }
        for host in returning.iter().copied() {
            self.repair(host);
            self.start_if_replaced(host);
        }
        self.run_for(choose(&[between(0..=SECOND), between(SECOND..=3 * SECOND)]));
        for host in returning {
            self.write(host, 4 * CLIENT_TIMEOUT);
            self.read(host, 4 * CLIENT_TIMEOUT);
        }
        self.run_for(between(0..=500));
    }
}
