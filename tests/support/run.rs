//! Holds the state that the threads of a fault run share: the state of the members, and the
//! clients' histories.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::history::{At, History, Read, Write};
use super::stopped::UnlistDelays;
use super::wait_until;

/// How long consumers keep checking for an nsqd after it must be unlisted.
const LOOKED_FOR: Duration = Duration::from_secs(30);

/// The longest times without a successful write and without a successful lookup.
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
    /// The writes whose deadline is that for unlisting a stopped nsqd: the item, the position of the write, and the
    /// time at which the nsqd stopped.
    unlistings: Mutex<Vec<(String, usize, At)>>,
    trouble: Mutex<Trouble>,
    gaps: Mutex<BTreeMap<&'static str, Gaps>>,
    /// For each member, a counter that increases at the start and at the end of each of its own faults. While the
    /// counter is odd, gaps at that member do not count.
    disturbed: Vec<AtomicU64>,
    /// For each member, the `broadcast_address` of the nsqds that are connected only to it.
    residents: Vec<Mutex<BTreeSet<String>>>,
    /// For each topic, the nsqds to look for in lookups, and when they stopped.
    watched: Mutex<BTreeMap<String, BTreeMap<String, Option<At>>>>,
    /// For each member, how often its process has exited with its data intact.
    ended: Vec<AtomicU64>,
    /// For each member, whether its nsqds must stay disconnected.
    held: Vec<AtomicBool>,
    /// For each member, the number of sessions of nsqds.
    present: Vec<AtomicUsize>,
    pub writes: AtomicUsize,
    /// Number of writes with an unknown outcome.
    pub unknown: AtomicUsize,
    /// Number of refused writes.
    pub refused: AtomicUsize,
    pub reads: AtomicUsize,
    /// Number of reads marked stale.
    pub stale: AtomicUsize,
    /// Number of reads without a valid response, because the member was down or refused them.
    pub unanswered: AtomicUsize,
    /// Number of failed reads at members without a fault.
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

    /// Records that the nsqd is connected only to this member.
    pub fn settle(&self, member: usize, host: &str) {
        self.residents[member].lock().insert(host.into());
    }

    /// Returns the `broadcast_address` of the nsqds that are connected only to this member.
    pub fn hosts_at(&self, member: usize) -> Vec<String> {
        self.residents[member].lock().iter().cloned().collect()
    }

    /// Makes lookups of the topic record whether they list the nsqd. For an nsqd that has stopped, they do so only for
    /// a limited time.
    pub fn watch(&self, topic: &str, host: &str, stopped: Option<At>) {
        let mut watched = self.watched.lock();
        let hosts = watched.entry(topic.into()).or_default();
        hosts.insert(host.into(), stopped);
    }

    /// Returns the nsqds to look for in this topic now.
    pub fn watched(&self, topic: &str) -> Vec<String> {
        let now = self.now();
        let mut watched = self.watched.lock();
        let hosts = watched.entry(topic.into()).or_default();
        let delays = self.delays.lock();
        hosts.retain(|_, stopped| {
            stopped.is_none_or(|at| now < delays.unlisted_by(at) + LOOKED_FOR)
        });
        hosts.keys().cloned().collect()
    }

    /// Returns how often the member's process has exited.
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

    /// Must be called before an nsqd starts a session at a member. Returns `None` if sessions are blocked there.
    pub fn enter(&self, member: usize) -> Option<Presence<'_>> {
        // Incremented first, so that either `block_sessions` sees this session, or the session sees the block.
        let present = &self.present[member];
        present.fetch_add(1, Ordering::SeqCst);
        let presence = Presence(present);
        (!self.is_held(member)).then_some(presence)
    }

    pub fn members(&self) -> usize {
        self.disturbed.len()
    }

    pub fn begin_fault(&self, fault: &'static str) {
        let mut trouble = self.trouble.lock();
        *trouble = Trouble {
            number: trouble.number + 1,
            latest: fault,
            over: false,
        };
    }

    /// Records that the fault is healed, and all members respond again.
    pub fn end_fault(&self) {
        self.trouble.lock().over = true;
    }

    /// Records the start or the end of a fault of this member.
    pub fn disturb(&self, member: usize) {
        self.disturbed[member].fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the member's process is about to exit. The registrations of its nsqds stay.
    pub fn ends(&self, member: usize) {
        self.ended[member].fetch_add(1, Ordering::SeqCst);
    }

    /// Makes the nsqds of a member disconnect and wait. When this returns, no nsqd has a session at the member.
    pub fn hold(&self, member: usize) {
        self.held[member].store(true, Ordering::SeqCst);
        wait_until("all nsqds have left", || {
            self.present[member].load(Ordering::SeqCst) == 0
        });
    }

    /// Lets the nsqds of a member reconnect.
    pub fn release(&self, member: usize) {
        self.held[member].store(false, Ordering::SeqCst);
    }

    pub fn violations(&self) -> Vec<String> {
        let mut history = self.history.lock();
        for (item, position, stopped) in self.unlistings.lock().iter() {
            let deadline = self.delays.lock().unlisted_by(*stopped);
            // Later writes of the item cannot be due earlier.
            for write in &mut history.0.get_mut(item).unwrap().writes[*position..] {
                write.acknowledged = write.acknowledged.map(|at| at.max(deadline));
            }
        }
        history.violations()
    }

    /// Extends the deadline of an item's last write to the deadline for unlisting an nsqd that stops at this time. That
    /// deadline is only known at the end of the run.
    pub fn postpone_until_unlisted(&self, item: &str, stopped: At) {
        let position = self.history.lock().0[item].writes.len() - 1;
        self.unlistings
            .lock()
            .push((item.into(), position, stopped));
    }

    /// Records that a member has started.
    pub fn record_start(&self) {
        self.delays.lock().record_start(self.now());
    }

    /// Records that a member has acknowledged a registration.
    pub fn record_commit(&self) {
        self.delays.lock().record_commit(self.now());
    }

    pub fn gaps(&self) -> BTreeMap<&'static str, Gaps> {
        self.gaps.lock().clone()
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
        let mut history = self.history.lock();
        history.0.entry(item.into()).or_default().writes.push(write);
    }

    pub fn note_read(&self, item: &str, read: Read) {
        let mut history = self.history.lock();
        history.0.entry(item.into()).or_default().reads.push(read);
    }
}

/// Measures the gaps between successful requests at one member. Ignores gaps in which that member had a fault.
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
            trouble: *run.trouble.lock(),
        }
    }

    pub fn success(&mut self, gap_of: impl FnOnce(&mut Gaps) -> &mut Duration) {
        let gap = self.last.elapsed();
        let disturbed = self.run.disturbed[self.member].load(Ordering::Relaxed);
        let trouble = *self.run.trouble.lock();
        if disturbed == self.disturbed && disturbed.is_multiple_of(2) {
            let mut gaps = self.run.gaps.lock();
            let blamed = self.trouble.between(trouble);
            let longest = gap_of(gaps.entry(blamed).or_default());
            *longest = gap.max(*longest);
        }
        self.disturbed = disturbed;
        self.last = Instant::now();
        self.trouble = trouble;
    }
}
