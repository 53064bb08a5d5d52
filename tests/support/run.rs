//! Holds the state that the threads of a fault run share: the state of the members, and the
//! clients' histories.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::history::{At, History, Read, Write};
use super::stopped::UnlistDelays;
use super::wait_until;

/// How long consumers keep checking for an nsqd after it must be unlisted.
const LOOKED_FOR: Duration = Duration::from_secs(30);

/// The longest time without a success, by fault.
#[derive(Debug, Clone, Copy, Default)]
pub struct Gaps {
    pub write: Duration,
    pub lookup: Duration,
}

/// The current fault.
#[derive(Debug, Clone, Copy)]
struct Trouble {
    number: u64,
    latest: &'static str,
    over: bool,
}

impl Trouble {
    /// Returns the fault that explains a gap between these two states.
    fn between(self, end: Trouble) -> &'static str {
        if self.over && end.over && self.number == end.number {
            return "none";
        }
        if self.over { end.latest } else { self.latest }
    }
}

/// The shared state of a run.
pub struct Run {
    began: Instant,
    stop: AtomicBool,
    pub nsqds: usize,
    history: Mutex<History>,
    delays: Mutex<UnlistDelays>,
    /// The writes that are due when a stopped nsqd must be unlisted: item, position, and the time of the stop.
    unlistings: Mutex<Vec<(String, usize, At)>>,
    trouble: Mutex<Trouble>,
    gaps: Mutex<BTreeMap<&'static str, Gaps>>,
    /// Counts the start and end of each fault of a member itself. While it is odd, gaps at that
    /// member do not count.
    disturbed: Vec<AtomicU64>,
    /// The `broadcast_address` of each nsqd that is connected only to this member.
    residents: Vec<Mutex<BTreeSet<String>>>,
    /// By topic, the nsqds to look for in lookups, and when they have stopped.
    watched: Mutex<BTreeMap<String, BTreeMap<String, Option<At>>>>,
    /// Counts the ends of a member's process that left its data intact.
    ended: Vec<AtomicU64>,
    /// While set, the member's nsqds wait.
    held: Vec<AtomicBool>,
    /// The number of their sessions.
    present: Vec<AtomicUsize>,
    pub writes: AtomicUsize,
    /// Number of writes with an unknown outcome.
    pub unknown: AtomicUsize,
    /// Number of refused writes.
    pub refused: AtomicUsize,
    pub reads: AtomicUsize,
    /// Number of reads marked stale.
    pub stale: AtomicUsize,
    /// Number of reads without an answer, because the member was down or refused them.
    pub unanswered: AtomicUsize,
    /// Number of unanswered reads at members without a fault.
    pub unexcused: AtomicUsize,
}

/// The ports of a member.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub member: usize,
    pub tcp: u16,
    pub http: u16,
}

/// Marks that an nsqd has a session at a member, or is about to, until it is dropped.
pub struct Presence<'a>(&'a AtomicUsize);

impl Drop for Presence<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Run {
    /// Creates a run. Nsqd n is connected to member n modulo the number of members.
    pub fn new(members: usize, nsqds: usize) -> Run {
        Run {
            began: Instant::now(),
            stop: AtomicBool::new(false),
            nsqds,
            history: Mutex::default(),
            delays: Mutex::default(),
            unlistings: Mutex::default(),
            trouble: Mutex::new(Trouble {
                number: 0,
                latest: "none",
                over: true,
            }),
            gaps: Mutex::default(),
            disturbed: (0..members).map(|_| AtomicU64::new(0)).collect(),
            residents: (0..members).map(|_| Mutex::default()).collect(),
            watched: Mutex::default(),
            ended: (0..members).map(|_| AtomicU64::new(0)).collect(),
            held: (0..members).map(|_| AtomicBool::new(false)).collect(),
            present: (0..members).map(|_| AtomicUsize::new(0)).collect(),
            writes: AtomicUsize::new(0),
            unknown: AtomicUsize::new(0),
            refused: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            stale: AtomicUsize::new(0),
            unanswered: AtomicUsize::new(0),
            unexcused: AtomicUsize::new(0),
        }
    }

    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Notes that the nsqd is connected only to this member.
    pub fn settle(&self, member: usize, host: &str) {
        lock(&self.residents[member]).insert(host.into());
    }

    /// Returns the `broadcast_address` of the nsqds that are connected only to this member.
    pub fn hosts_at(&self, member: usize) -> Vec<String> {
        lock(&self.residents[member]).iter().cloned().collect()
    }

    /// Makes lookups of the topic record whether they list the nsqd; only for a while if it has stopped.
    pub fn watch(&self, topic: &str, host: &str, stopped: Option<At>) {
        let mut watched = lock(&self.watched);
        let hosts = watched.entry(topic.into()).or_default();
        hosts.insert(host.into(), stopped);
    }

    /// Returns the nsqds to look for in this topic now.
    pub fn watched(&self, topic: &str) -> Vec<String> {
        let now = self.now();
        let mut watched = lock(&self.watched);
        let hosts = watched.entry(topic.into()).or_default();
        let delays = lock(&self.delays);
        hosts.retain(|_, stopped| {
            stopped.is_none_or(|at| now < delays.unlisted_by(at) + LOOKED_FOR)
        });
        hosts.keys().cloned().collect()
    }

    /// Returns how often the member's process has ended.
    pub fn ends_of(&self, member: usize) -> u64 {
        self.ended[member].load(Ordering::SeqCst)
    }

    /// Returns the fault counters of all members. A counter changes at the start and end of each
    /// fault, and is odd during one.
    pub fn disturbances(&self) -> Vec<u64> {
        let disturbed = self.disturbed.iter();
        disturbed
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }

    pub fn is_held(&self, member: usize) -> bool {
        self.held[member].load(Ordering::SeqCst)
    }

    /// Must be called before an nsqd starts a session at a member. `None` if it has to wait.
    pub fn enter(&self, member: usize) -> Option<Presence<'_>> {
        // Counted first, so that either `hold` sees this session, or the session sees the hold.
        let present = &self.present[member];
        present.fetch_add(1, Ordering::SeqCst);
        let presence = Presence(present);
        (!self.is_held(member)).then_some(presence)
    }

    pub fn members(&self) -> usize {
        self.disturbed.len()
    }

    pub fn begin_fault(&self, fault: &'static str) {
        let mut trouble = lock(&self.trouble);
        *trouble = Trouble {
            number: trouble.number + 1,
            latest: fault,
            over: false,
        };
    }

    /// Notes that the fault is healed, and all members respond again.
    pub fn end_fault(&self) {
        lock(&self.trouble).over = true;
    }

    /// Notes the start or end of a fault of the member itself.
    pub fn disturb(&self, member: usize) {
        self.disturbed[member].fetch_add(1, Ordering::Relaxed);
    }

    /// Notes that the member's process is about to end. Its nsqds' registrations stay.
    pub fn ends(&self, member: usize) {
        self.ended[member].fetch_add(1, Ordering::SeqCst);
    }

    /// Makes the nsqds of a member disconnect and wait. None has a session there when this returns.
    pub fn hold(&self, member: usize) {
        self.held[member].store(true, Ordering::SeqCst);
        wait_until("all nsqds have left", || {
            self.present[member].load(Ordering::SeqCst) == 0
        });
    }

    /// Lets them reconnect.
    pub fn release(&self, member: usize) {
        self.held[member].store(false, Ordering::SeqCst);
    }

    pub fn violations(&self) -> Vec<String> {
        let mut history = lock(&self.history);
        for (item, position, stopped) in lock(&self.unlistings).iter() {
            let deadline = lock(&self.delays).unlisted_by(*stopped);
            // Later writes of the item cannot be due earlier.
            for write in &mut history.0.get_mut(item).unwrap().writes[*position..] {
                write.acknowledged = write.acknowledged.map(|at| at.max(deadline));
            }
        }
        history.violations()
    }

    /// Postpones the last write of an item until an nsqd that stops at this time must be unlisted. That time is only
    /// known at the end of the run.
    pub fn postpone_until_unlisted(&self, item: &str, stopped: At) {
        let position = lock(&self.history).0[item].writes.len() - 1;
        lock(&self.unlistings).push((item.into(), position, stopped));
    }

    /// Records that a member has started.
    pub fn record_start(&self) {
        lock(&self.delays).record_start(self.now());
    }

    /// Records that a member has acknowledged a registration.
    pub fn record_commit(&self) {
        lock(&self.delays).record_commit(self.now());
    }

    pub fn gaps(&self) -> BTreeMap<&'static str, Gaps> {
        lock(&self.gaps).clone()
    }

    pub fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub fn now(&self) -> At {
        self.began.elapsed()
    }

    pub fn note_write(&self, item: &str, write: Write) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        if write.acknowledged.is_none() {
            self.unknown.fetch_add(1, Ordering::Relaxed);
        }
        let mut history = lock(&self.history);
        history.0.entry(item.into()).or_default().writes.push(write);
    }

    pub fn note_read(&self, item: &str, read: Read) {
        let mut history = lock(&self.history);
        history.0.entry(item.into()).or_default().reads.push(read);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Measures the time between two successes at one member, unless it had a fault in between.
pub struct Stopwatch<'a> {
    run: &'a Run,
    member: usize,
    last: Instant,
    disturbed: u64,
    trouble: Trouble,
}

impl<'a> Stopwatch<'a> {
    pub fn new(run: &'a Run, member: usize) -> Self {
        Stopwatch {
            run,
            member,
            last: Instant::now(),
            disturbed: u64::MAX, // the first success has no gap before it
            trouble: *lock(&run.trouble),
        }
    }

    pub fn success(&mut self, gap_of: impl FnOnce(&mut Gaps) -> &mut Duration) {
        let gap = self.last.elapsed();
        let disturbed = self.run.disturbed[self.member].load(Ordering::Relaxed);
        let trouble = *lock(&self.run.trouble);
        if disturbed == self.disturbed && disturbed.is_multiple_of(2) {
            let mut gaps = lock(&self.run.gaps);
            let blamed = self.trouble.between(trouble);
            let longest = gap_of(gaps.entry(blamed).or_default());
            *longest = gap.max(*longest);
        }
        self.disturbed = disturbed;
        self.last = Instant::now();
        self.trouble = trouble;
    }
}
