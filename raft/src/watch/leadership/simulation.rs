//! Simulates members that follow the rules, with their clients, disks and links, in virtual time.
//!
//! Raft is simplified, but takes as long as openraft 0.9: its core does one thing at a time and waits
//! for the disk when it saves a vote, heartbeats and entries are separate messages, and votes are
//! refused during the lease. [`scenarios`] has the faults and what they may cost. No run may lose a
//! committed entry.

mod members;
mod raft;
mod scenarios;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{
    Attempt, COMPARES_AGAIN, ElectionStep, Rules, STANDS_LAST, Situation, Slowness, Turn, resigns,
};
use crate::types::{LeaderId, LogId, Vote};
use crate::write::proposer::SlowestWrite;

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
    /// Whether it needs a long packet.
    long: bool,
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
    syncing: Vec<Time>,
    matching: Vec<usize>,
    in_flight: Vec<Option<Time>>,
    committed: usize,
    attempt: Option<(u64, Attempt)>,
    slowest: SlowestWrite,
    slowness: Slowness,
    compares_after: Time,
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
    last_syncs: [Time; 2],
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
}

#[derive(Clone, Copy)]
struct Link {
    delay: Time,
    /// The share of packets that are lost, and sent again.
    loss: f64,
    /// When it was cut.
    cut: Option<Time>,
    /// Long packets disappear.
    is_narrow: bool,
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
    /// The share of entries that need a long packet.
    long: f64,
    /// Whether candidates ask first. Without that, the runs must fail.
    asks: bool,
    committed: Vec<LogId>,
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
        let link = Link {
            delay: millis(delay),
            loss: 0.0,
            cut: None,
            is_narrow: false,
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
            long: 0.2,
            asks: true,
            committed: Vec::new(),
            leaders: Vec::new(),
            succeeded: Vec::new(),
            failed: Vec::new(),
        };
        for _ in 0..count {
            let founding = Entry {
                id: LogId::default(),
                long: false,
            };
            let process = world.process(Vote::default(), count);
            world.members.push(Member {
                is_up: true,
                starts: 0,
                paused_until: 0,
                saved: LeaderId::default(),
                log: vec![founding],
                durable: 1,
                last_syncs: [0; 2],
                last_until: 0,
                disk: Disk::Takes(millis(disk)),
                process,
            });
        }
        for member in 0..count {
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
            syncing: Vec::new(),
            matching: vec![0; count],
            in_flight: vec![None; count],
            committed: 0,
            attempt: None,
            slowest: SlowestWrite::default(),
            slowness: Slowness::new(self.instant()),
            compares_after: 0,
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
        self.base + Duration::from_micros(self.now)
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

    fn majority(&self) -> usize {
        self.members.len() / 2 + 1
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

    fn sync(&mut self, member: usize, then: impl FnOnce(&mut World) + 'static) {
        let disk = self.members[member].disk;
        let takes = match disk {
            Disk::Takes(usually) => (usually as f64 * self.between(0.8, 1.2)) as Time,
            Disk::Stalls(chance, long) if self.random.random_bool(chance) => long,
            Disk::Stalls(..) => MS,
        };
        let begun = self.now;
        self.of(member).syncing.push(begun);
        self.at(takes, Some(member), move |world| {
            world.of(member).syncing.retain(|at| *at != begun);
            let [_, last] = world.members[member].last_syncs;
            world.members[member].last_syncs = [last, takes];
            then(world);
        });
    }

    fn sync_time(&self, member: usize) -> Time {
        let member = &self.members[member];
        let running = member.process.syncing.iter().map(|begun| self.now - begun);
        let [one, other] = member.last_syncs;
        running.max().unwrap_or(0).max(one.min(other))
    }

    /// Whether messages do not arrive. A connection also breaks if its answers do not.
    fn is_cut(&self, from: usize, to: usize) -> bool {
        let back = self.links[to][from].cut;
        self.links[from][to].cut.is_some() || back.is_some_and(|cut| self.now - cut > SECOND / 2)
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
