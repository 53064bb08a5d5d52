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
use std::time::{Duration, Instant};

use raftlookupd_storage::log::SyncEstimate;
use raftlookupd_storage::registry::values::MemberId;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{
    Attempt, Candidacy, ContactSnapshot, ElectionStep, LastContact, LeaderAction, LeaderCheck,
    LeaderState, Rules, STANDS_LAST, Situation, resigns,
};
use crate::consensus::network::must_withhold;
use crate::types::{LeaderId, LogId, Vote};
use crate::write::proposer::SlowestWrite;
use membership::Membership;

/// Microseconds since the start of a run.
type Time = u64;
const MS: Time = 1_000;
const SECOND: Time = 1_000 * MS;

const LEASE: Time = 400 * MS;
/// openraft sends heartbeats every 1.5 intervals.
const TICK: Time = 150 * MS;
/// How long a client waits for its write.
const PATIENCE: Time = 500 * MS;

type Act = Box<dyn FnOnce(&mut World)>;

struct Event {
    /// The member that acts, and how often it had been started.
    by: Option<(usize, u32)>,
    act: Act,
}

#[derive(Clone, Copy, PartialEq)]
struct Entry {
    id: LogId,
    /// Whether the entry needs a large packet.
    long: bool,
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
    begun: Time,
    batches: Vec<Batch>,
}

/// The state of a process, which a restart resets.
struct Process {
    vote: Vote,
    heard: Time,
    leads: bool,
    candidate: Option<BTreeSet<usize>>,
    messages: VecDeque<Act>,
    notes: VecDeque<Act>,
    busy: bool,
    started: Time,
    /// When the running sync of the log began.
    syncing: Option<Time>,
    /// What waits for the next sync of the log.
    unsynced: Vec<Act>,
    estimate: SyncEstimate,
    /// The durable end of the log, as of the last write of the hard state.
    marked: usize,
    contacts: BTreeMap<MemberId, LastContact>,
    matching: Vec<usize>,
    in_flight: Vec<Option<Time>>,
    committed: usize,
    /// The campaign, with the time at which it began.
    attempt: Option<(Time, Attempt)>,
    slowest: SlowestWrite,
    check: LeaderCheck,
    silent_until: Time,
    held: bool,
    trial: Option<BTreeMap<usize, u32>>,
    waiting: Vec<Batch>,
    proposal: Option<Proposal>,
    queue: Vec<Write>,
    batch: Option<(Time, u64, Vec<Write>)>,
}

struct Member {
    is_up: bool,
    starts: u32,
    paused_until: Time,
    /// What is on disk.
    saved: LeaderId,
    log: Vec<Entry>,
    durable: usize,
    last_until: Time,
    disk: Disk,
    process: Process,
}

#[derive(Clone, Copy)]
enum Disk {
    /// About this long.
    Takes(Time),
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
    is_narrow: bool,
    /// Connections that are opened in this direction carry nothing, as behind a firewall. Those that the other member
    /// opens still work.
    is_blocked: bool,
}

struct World {
    rules: Rules,
    base: Instant,
    random: StdRng,
    now: Time,
    number: u64,
    events: BTreeMap<(Time, u64), Event>,
    members: Vec<Member>,
    links: Vec<Vec<Link>>,
    /// Interval between the writes of a member's clients.
    load: Time,
    /// Whether the clients pause.
    is_idle: bool,
    /// The share of entries that need a large packet.
    long: f64,
    /// Whether candidates use Pre-Vote. Without it, the runs must fail.
    asks: bool,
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
            is_narrow: false,
            is_blocked: false,
        };
        let base = Instant::now();
        let mut world = World {
            rules: Rules {
                lease: Duration::from_micros(LEASE),
            },
            base,
            random: StdRng::seed_from_u64(seed),
            now: 0,
            number: 0,
            events: BTreeMap::new(),
            members: Vec::new(),
            links: vec![vec![link; count]; count],
            load: 200 * MS,
            is_idle: false,
            long: 0.2,
            asks: true,
            committed: Vec::new(),
            leaders: Vec::new(),
            succeeded: Vec::new(),
            failed: Vec::new(),
        };
        for member in 0..count {
            let founding = Entry {
                id: LogId::default(),
                long: false,
                membership: Membership::founding(voters),
            };
            let process = world.process(Vote::default(), count);
            world.members.push(Member {
                is_up: member < voters,
                starts: 0,
                paused_until: 0,
                saved: LeaderId::default(),
                log: vec![founding],
                durable: 1,
                last_until: 0,
                disk: Disk::Takes(millis(disk)),
                process,
            });
        }
        for member in 0..voters {
            world.start(member);
        }
        world
    }

    fn process(&self, vote: Vote, count: usize) -> Process {
        Process {
            vote,
            heard: self.now,
            leads: false,
            candidate: None,
            messages: VecDeque::new(),
            notes: VecDeque::new(),
            busy: false,
            started: self.now,
            syncing: None,
            unsynced: Vec::new(),
            estimate: SyncEstimate::default(),
            marked: 0,
            contacts: BTreeMap::new(),
            matching: vec![0; count],
            in_flight: vec![None; count],
            committed: 0,
            attempt: None,
            slowest: SlowestWrite::default(),
            check: LeaderCheck::new(self.instant()),
            silent_until: 0,
            held: false,
            trial: None,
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

    fn of(&mut self, member: usize) -> &mut Process {
        &mut self.members[member].process
    }

    fn between(&mut self, low: f64, high: f64) -> f64 {
        self.random.random_range(low..high)
    }

    fn draw(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn others(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.members.len()).filter(move |other| *other != member)
    }

    // Time, processes, disks and links.

    fn at(&mut self, after: Time, by: Option<usize>, act: impl FnOnce(&mut World) + 'static) {
        let by = by.map(|member| (member, self.members[member].starts));
        let key = (self.now + after, self.draw());
        let act = Box::new(act);
        self.events.insert(key, Event { by, act });
    }

    fn run(&mut self, until: Time) {
        while let Some(next) = self.events.first_entry()
            && next.key().0 <= until
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            if let Some((member, starts)) = event.by {
                let actor = &self.members[member];
                if !actor.is_up || actor.starts != starts {
                    continue;
                }
                if actor.paused_until > at {
                    // When the process continues, its sockets and timers race.
                    let after = actor.paused_until - at + self.random.random_range(0..MS);
                    self.at(after, Some(member), event.act);
                    continue;
                }
            }
            (event.act)(self);
        }
        self.now = until;
    }

    fn start(&mut self, member: usize) {
        let [tick, write] = [TICK, self.load].map(|end| self.random.random_range(0..end));
        self.at(tick, Some(member), move |world| world.tick(member));
        self.at(write, Some(member), move |world| world.write(member));
        self.at(0, Some(member), move |world| world.consider(member));
        self.every(SECOND, member, World::keep_alive);
        self.every(2 * SECOND, member, World::request_reports);
        self.every(SECOND, member, World::mark);
    }

    /// Repeats a task of a member until its process ends.
    fn every(&mut self, interval: Time, member: usize, task: fn(&mut World, usize)) {
        let pause = interval + self.random.random_range(0..interval / 10);
        task(self, member);
        self.at(pause, Some(member), move |world| {
            world.every(interval, member, task)
        });
    }

    fn kill(&mut self, member: usize) {
        let member = &mut self.members[member];
        member.is_up = false;
        member.starts += 1;
        member.log.truncate(member.durable);
    }

    fn restart(&mut self, member: usize) {
        let vote = Vote {
            leader_id: self.members[member].saved,
            committed: false,
        };
        let process = self.process(vote, self.members.len());
        self.members[member].process = process;
        self.members[member].is_up = true;
        self.start(member);
    }

    /// Makes one sync, of the log or of a vote.
    fn sync(&mut self, member: usize, begun: Time, then: impl FnOnce(&mut World) + 'static) {
        let disk = self.members[member].disk;
        let takes = match disk {
            Disk::Takes(usually) => (usually as f64 * self.between(0.8, 1.2)) as Time,
            Disk::Stalls(chance, long) if self.random.random_bool(chance) => long,
            Disk::Stalls(..) => MS,
            Disk::Hangs => {
                self.at(50 * MS, Some(member), move |world| {
                    world.sync(member, begun, then)
                });
                return;
            }
        };
        self.at(takes, Some(member), move |world| {
            let took = Duration::from_micros(world.now - begun);
            world.of(member).estimate.record(took);
            then(world);
        });
    }

    /// Syncs the log. One sync serves all that have waited for it.
    fn sync_log(&mut self, member: usize, then: impl FnOnce(&mut World) + 'static) {
        self.of(member).unsynced.push(Box::new(then));
        self.sync_next(member);
    }

    fn sync_next(&mut self, member: usize) {
        let now = self.now;
        let process = self.of(member);
        if process.syncing.is_some() || process.unsynced.is_empty() {
            return;
        }
        process.syncing = Some(now);
        let waiting = std::mem::take(&mut process.unsynced);
        self.sync(member, now, move |world| {
            waiting.into_iter().for_each(|then| then(world));
            world.of(member).syncing = None;
            world.sync_next(member);
        });
    }

    /// Writes the hard state if it lags, or if the disk must be probed.
    fn mark(&mut self, member: usize) {
        let Member {
            process, durable, ..
        } = &mut self.members[member];
        if process.syncing.is_none()
            && (process.marked != *durable || process.estimate.needs_probe())
        {
            process.marked = *durable;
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
            .syncing
            .filter(|_| *durable < log.len())
            .map_or(0, |begun| self.now - begun)
            .max(micros(process.estimate.get()))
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
        is_long: bool,
        receive: impl FnOnce(&mut World) + 'static,
    ) {
        if self.links[from][to].is_blocked {
            return;
        }
        self.send(from, to, is_long, move |world| {
            if world.membership(to).has(from) {
                world.contact(to, from).requested = Some(world.instant());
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
            world.contact(to, from).responded = Some(world.instant());
            receive(world);
        });
    }

    fn contact(&mut self, member: usize, peer: usize) -> &mut LastContact {
        self.of(member).contacts.entry(id(peer)).or_default()
    }

    fn send(
        &mut self,
        from: usize,
        to: usize,
        is_long: bool,
        receive: impl FnOnce(&mut World) + 'static,
    ) {
        let link = self.links[from][to];
        if self.is_cut(from, to) || (is_long && link.is_narrow) || !self.members[to].is_up {
            return;
        }
        let mut delay = (link.delay as f64 * self.between(1.0, 1.2)) as Time;
        let mut again = 200 * MS;
        while self.random.random_bool(link.loss) {
            delay += again;
            again *= 2;
            if again > 1_600 * MS {
                return;
            }
        }
        self.at(delay, Some(to), receive);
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
