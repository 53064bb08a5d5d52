//! Simulates members that follow the rules, with their clients, disks and links, in virtual time.
//!
//! Raft is simplified, but takes as long as openraft 0.9: its core does one thing at a time and waits
//! for the disk when it saves a vote, heartbeats and entries are separate messages, and votes are
//! refused during the lease. No run may lose a committed entry.
//!
//! - [`scenarios`]: lasting faults, and what they may cost.
//! - [`liveness`]: after a random history, a healthy majority accepts writes.
//! - [`scripts`]: the histories that refute simpler rules, and that chance rarely finds.

mod liveness;
mod members;
mod membership;
mod raft;
mod scenarios;
mod scripts;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::wal::SyncEstimate;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use super::{
    Campaign, ContactSnapshot, ElectionPolicy, ElectionState, ElectionStep, LOW_PRIORITY_PERIOD,
    LastContact, LeaderAction, LeaderCheck, LeaderState, PriorityInputs, should_step_down,
};
use crate::consensus::network::must_withhold;
use crate::types::{LeaderId, LogId, Vote};
use crate::write::proposer::SlowestWrite;
use membership::Membership;

/// Microseconds since the start of a run.
type Time = u64;
const MS: Time = 1_000;
const SECOND: Time = 1_000 * MS;

const LEADER_LEASE: Time = 400 * MS;
/// openraft sends heartbeats every 1.5 intervals.
const HEARTBEAT_INTERVAL: Time = 150 * MS;
/// How long a client waits for its write.
const CLIENT_TIMEOUT: Time = 500 * MS;

type Action = Box<dyn FnOnce(&mut World)>;

struct Event {
    /// The member that acts, and how often it had been started.
    actor: Option<(usize, u32)>,
    action: Action,
}

#[derive(Clone, Copy, PartialEq)]
struct Entry {
    id: LogId,
    /// Whether the entry needs a large packet.
    is_large: bool,
    /// The membership that is in effect with this entry.
    membership: Membership,
}

/// A client's write: when it was made, and whether it has succeeded.
type Write = (Time, Rc<Cell<bool>>);

/// The batch of one member.
#[derive(Clone)]
struct Batch {
    from: usize,
    number: u64,
    /// When its oldest write was made, as far as the leader knows.
    since: Time,
}

struct Proposal {
    end: usize,
    started_at: Time,
    batches: Vec<Batch>,
}

/// The state of a process, which a restart resets.
struct Process {
    vote: Vote,
    last_leader_contact: Time,
    is_leader: bool,
    votes_received: Option<BTreeSet<usize>>,
    messages: VecDeque<Action>,
    notifications: VecDeque<Action>,
    is_busy: bool,
    started: Time,
    /// When the running sync of the log began.
    sync_started_at: Option<Time>,
    /// What waits for the next sync of the log.
    sync_waiters: Vec<Action>,
    sync_estimate: SyncEstimate,
    /// The durable end of the log, as of the last write of the hard state.
    stored_durable_end: usize,
    contacts: BTreeMap<MemberId, LastContact>,
    match_ends: Vec<usize>,
    in_flight: Vec<Option<Time>>,
    committed: usize,
    /// The campaign, with the time at which it began.
    campaign: Option<(Time, Campaign)>,
    slowest: SlowestWrite,
    check: LeaderCheck,
    stepping_down_until: Time,
    is_paused: bool,
    probe_results: Option<BTreeMap<usize, u32>>,
    waiting: Vec<Batch>,
    proposal: Option<Proposal>,
    queue: Vec<Write>,
    batch: Option<(Time, u64, Vec<Write>)>,
}

struct Member {
    is_up: bool,
    boot_count: u32,
    paused_until: Time,
    /// What is on disk.
    saved_vote: LeaderId,
    log: Vec<Entry>,
    durable: usize,
    low_priority_until: Time,
    disk: Disk,
    process: Process,
}

#[derive(Clone, Copy)]
enum Disk {
    /// About this long.
    Latency(Time),
    /// Usually a millisecond; this long with this probability.
    Stalls(f64, Time),
    /// No sync ends until the disk is replaced by another variant.
    Hangs,
}

#[derive(Clone, Copy)]
struct Link {
    delay: Time,
    /// The share of packets that are lost, and sent again.
    loss: f64,
    /// When it was cut.
    cut: Option<Time>,
    /// Large packets are dropped.
    drops_large_packets: bool,
    /// Connections that are opened in this direction carry nothing, as behind a firewall. Those that the other member
    /// opens still work.
    is_blocked: bool,
}

struct World {
    policy: ElectionPolicy,
    base: Instant,
    random: StdRng,
    now: Time,
    number: u64,
    events: BTreeMap<(Time, u64), Event>,
    members: Vec<Member>,
    links: Vec<Vec<Link>>,
    /// Interval between the writes of a member's clients.
    write_interval: Time,
    /// Whether the clients pause.
    is_idle: bool,
    /// The share of entries that need a large packet.
    large_entry_share: f64,
    /// Whether candidates use Pre-Vote. Without it, the runs must fail.
    uses_pre_vote: bool,
    committed: Vec<Entry>,
    /// What has happened: leaders, and each client's successes and failures.
    leaders: Vec<(Time, usize)>,
    succeeded: Vec<(Time, usize)>,
    failed: Vec<(Time, usize)>,
}

fn millis(millis: f64) -> Time {
    Duration::from_secs_f64(millis / 1000.0).as_micros() as Time
}

impl World {
    fn new(count: usize, seed: u64, disk: f64, delay: f64) -> World {
        World::with_spares(count, 0, seed, disk, delay)
    }

    /// A cluster of the first `voters` members. The spare ones do not run until they are added.
    fn with_spares(voters: usize, spares: usize, seed: u64, disk: f64, delay: f64) -> World {
        let count = voters + spares;
        let link = Link {
            delay: millis(delay),
            loss: 0.0,
            cut: None,
            drops_large_packets: false,
            is_blocked: false,
        };
        let base = Instant::now();
        let mut world = World {
            policy: ElectionPolicy {
                leader_lease: Duration::from_micros(LEADER_LEASE),
            },
            base,
            random: StdRng::seed_from_u64(seed),
            now: 0,
            number: 0,
            events: BTreeMap::new(),
            members: Vec::new(),
            links: vec![vec![link; count]; count],
            write_interval: 200 * MS,
            is_idle: false,
            large_entry_share: 0.2,
            uses_pre_vote: true,
            committed: Vec::new(),
            leaders: Vec::new(),
            succeeded: Vec::new(),
            failed: Vec::new(),
        };
        for member in 0..count {
            let initial_members = Entry {
                id: LogId::default(),
                is_large: false,
                membership: Membership::initial(voters),
            };
            let process = world.new_process(Vote::default(), count);
            world.members.push(Member {
                is_up: member < voters,
                boot_count: 0,
                paused_until: 0,
                saved_vote: LeaderId::default(),
                log: vec![initial_members],
                durable: 1,
                low_priority_until: 0,
                disk: Disk::Latency(millis(disk)),
                process,
            });
        }
        for member in 0..voters {
            world.start(member);
        }
        world
    }

    fn new_process(&self, vote: Vote, count: usize) -> Process {
        Process {
            vote,
            last_leader_contact: self.now,
            is_leader: false,
            votes_received: None,
            messages: VecDeque::new(),
            notifications: VecDeque::new(),
            is_busy: false,
            started: self.now,
            sync_started_at: None,
            sync_waiters: Vec::new(),
            sync_estimate: SyncEstimate::default(),
            stored_durable_end: 0,
            contacts: BTreeMap::new(),
            match_ends: vec![0; count],
            in_flight: vec![None; count],
            committed: 0,
            campaign: None,
            slowest: SlowestWrite::default(),
            check: LeaderCheck::new(self.instant()),
            stepping_down_until: 0,
            is_paused: false,
            probe_results: None,
            waiting: Vec::new(),
            proposal: None,
            queue: Vec::new(),
            batch: None,
        }
    }

    fn instant(&self) -> Instant {
        self.instant_at(self.now)
    }

    fn instant_at(&self, time: Time) -> Instant {
        self.base + Duration::from_micros(time)
    }

    fn process_mut(&mut self, member: usize) -> &mut Process {
        &mut self.members[member].process
    }

    fn random_between(&mut self, low: f64, high: f64) -> f64 {
        self.random.random_range(low..high)
    }

    fn next_id(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn others(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.members.len()).filter(move |other| *other != member)
    }

    // Time, processes, disks and links.

    fn schedule(
        &mut self,
        after: Time,
        actor: Option<usize>,
        action: impl FnOnce(&mut World) + 'static,
    ) {
        let actor = actor.map(|member| (member, self.members[member].boot_count));
        let key = (self.now + after, self.next_id());
        let action = Box::new(action);
        self.events.insert(key, Event { actor, action });
    }

    fn run(&mut self, until: Time) {
        while let Some(next) = self.events.first_entry()
            && next.key().0 <= until
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            if let Some((member, boot_count)) = event.actor {
                let actor = &self.members[member];
                if !actor.is_up || actor.boot_count != boot_count {
                    continue;
                }
                if actor.paused_until > at {
                    // When the process continues, its sockets and timers race.
                    let after = actor.paused_until - at + self.random.random_range(0..MS);
                    self.schedule(after, Some(member), event.action);
                    continue;
                }
            }
            (event.action)(self);
        }
        self.now = until;
    }

    fn start(&mut self, member: usize) {
        let [tick, write] =
            [HEARTBEAT_INTERVAL, self.write_interval].map(|end| self.random.random_range(0..end));
        self.schedule(tick, Some(member), move |world| world.tick(member));
        self.schedule(write, Some(member), move |world| world.write(member));
        self.schedule(0, Some(member), move |world| {
            world.run_election_timer(member);
        });
        self.every(SECOND, member, World::keep_alive);
        self.every(2 * SECOND, member, World::request_reports);
        self.every(SECOND, member, World::write_hard_state);
    }

    /// Repeats a task of a member until its process ends.
    fn every(&mut self, interval: Time, member: usize, task: fn(&mut World, usize)) {
        let pause = interval + self.random.random_range(0..interval / 10);
        task(self, member);
        self.schedule(pause, Some(member), move |world| {
            world.every(interval, member, task);
        });
    }

    fn kill(&mut self, member: usize) {
        let member = &mut self.members[member];
        member.is_up = false;
        member.boot_count += 1;
        member.log.truncate(member.durable);
    }

    fn restart(&mut self, member: usize) {
        let vote = Vote {
            leader_id: self.members[member].saved_vote,
            committed: false,
        };
        let process = self.new_process(vote, self.members.len());
        self.members[member].process = process;
        self.members[member].is_up = true;
        self.start(member);
    }

    /// Makes one sync, of the log or of a vote.
    fn sync(&mut self, member: usize, started_at: Time, then: impl FnOnce(&mut World) + 'static) {
        let disk = self.members[member].disk;
        let takes = match disk {
            Disk::Latency(usually) => (usually as f64 * self.random_between(0.8, 1.2)) as Time,
            Disk::Stalls(chance, stall_time) if self.random.random_bool(chance) => stall_time,
            Disk::Stalls(..) => MS,
            Disk::Hangs => {
                self.schedule(50 * MS, Some(member), move |world| {
                    world.sync(member, started_at, then);
                });
                return;
            }
        };
        self.schedule(takes, Some(member), move |world| {
            let took = Duration::from_micros(world.now - started_at);
            world.process_mut(member).sync_estimate.record(took);
            then(world);
        });
    }

    /// Syncs the log. One sync serves all that have waited for it.
    fn sync_log(&mut self, member: usize, then: impl FnOnce(&mut World) + 'static) {
        self.process_mut(member).sync_waiters.push(Box::new(then));
        self.sync_next(member);
    }

    fn sync_next(&mut self, member: usize) {
        let now = self.now;
        let process = self.process_mut(member);
        if process.sync_started_at.is_some() || process.sync_waiters.is_empty() {
            return;
        }
        process.sync_started_at = Some(now);
        let waiting = std::mem::take(&mut process.sync_waiters);
        self.sync(member, now, move |world| {
            waiting.into_iter().for_each(|then| then(world));
            world.process_mut(member).sync_started_at = None;
            world.sync_next(member);
        });
    }

    /// Writes the hard state if it lags, or if the disk must be probed.
    fn write_hard_state(&mut self, member: usize) {
        let Member {
            process, durable, ..
        } = &mut self.members[member];
        if process.sync_started_at.is_none()
            && (process.stored_durable_end != *durable || process.sync_estimate.needs_probe())
        {
            process.stored_durable_end = *durable;
            self.sync_log(member, |_| {});
        }
    }

    fn sync_time(&self, member: usize) -> Time {
        let Member {
            process,
            log,
            durable,
            ..
        } = &self.members[member];
        process
            .sync_started_at
            .filter(|_| *durable < log.len())
            .map_or(0, |started_at| self.now - started_at)
            .max(micros(process.sync_estimate.get()))
    }

    /// Whether messages do not arrive. A connection also breaks if its responses do not.
    fn is_cut(&self, from: usize, to: usize) -> bool {
        let back = self.links[to][from].cut;
        self.links[from][to].cut.is_some() || back.is_some_and(|cut| self.now - cut > SECOND / 2)
    }

    /// Sends a request, over a connection that the sender has opened.
    fn request(
        &mut self,
        from: usize,
        to: usize,
        is_large: bool,
        receive: impl FnOnce(&mut World) + 'static,
    ) {
        if self.links[from][to].is_blocked {
            return;
        }
        self.send(from, to, is_large, move |world| {
            if world.membership(to).has(from) {
                world.contact(to, from).last_request = Some(world.instant());
            }
            receive(world);
        });
    }

    /// Sends a response, over the connection of the request.
    fn respond(&mut self, from: usize, to: usize, receive: impl FnOnce(&mut World) + 'static) {
        if self.links[to][from].is_blocked {
            return;
        }
        self.send(from, to, false, move |world| {
            world.contact(to, from).last_response = Some(world.instant());
            receive(world);
        });
    }

    fn contact(&mut self, member: usize, peer: usize) -> &mut LastContact {
        self.process_mut(member)
            .contacts
            .entry(id(peer))
            .or_default()
    }

    fn send(
        &mut self,
        from: usize,
        to: usize,
        is_large: bool,
        receive: impl FnOnce(&mut World) + 'static,
    ) {
        let link = self.links[from][to];
        if self.is_cut(from, to)
            || (is_large && link.drops_large_packets)
            || !self.members[to].is_up
        {
            return;
        }
        let mut delay = (link.delay as f64 * self.random_between(1.0, 1.2)) as Time;
        let mut retransmit_delay = 200 * MS;
        while self.random.random_bool(link.loss) {
            delay += retransmit_delay;
            retransmit_delay *= 2;
            if retransmit_delay > 1_600 * MS {
                return;
            }
        }
        self.schedule(delay, Some(to), receive);
    }
}

fn micros(duration: Duration) -> Time {
    duration.as_micros() as Time
}

fn id(member: usize) -> MemberId {
    member as MemberId + 1
}

fn index(id: MemberId) -> usize {
    id as usize - 1
}

fn vote(term: u64, member: usize) -> Vote {
    Vote {
        leader_id: LeaderId::new(term, id(member)),
        committed: false,
    }
}
