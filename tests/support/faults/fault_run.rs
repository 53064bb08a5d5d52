//! Holds the state that the threads of a fault run share: the state of the members, and the
//! clients' histories.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::history::{History, Read, RunTime, Write};
use super::unlist_deadline::Outages;
use crate::support::wait_until;

/// How long consumers keep checking for an nsqd after it must be unlisted.
const CHECK_AFTER_UNLIST_PERIOD: Duration = Duration::from_secs(60);

/// The longest times without a successful write and without a successful lookup.
#[derive(Debug, Clone, Copy, Default)]
pub struct LongestGaps {
    pub write: Duration,
    pub lookup: Duration,
}

/// The current fault.
#[derive(Debug, Clone, Copy)]
struct FaultState {
    number: u64,
    name: &'static str,
    is_healed: bool,
}

impl FaultState {
    /// Returns the fault that explains a gap between these two states.
    fn fault_to_blame(self, end: FaultState) -> &'static str {
        if self.is_healed && end.is_healed && self.number == end.number {
            return "none";
        }
        if self.is_healed { end.name } else { self.name }
    }
}

/// The shared state of a run.
pub struct FaultRun {
    started_at: Instant,
    is_stopped: AtomicBool,
    pub nsqd_count: usize,
    /// Whether the members have the defaults, with which `OK` does not mean a commit.
    pub acks_on_receipt: bool,
    history: Mutex<History>,
    outages: Mutex<Outages>,
    /// The writes whose deadline is that for unlisting a stopped nsqd: the item, the position of the write, and the
    /// time at which the nsqd stopped.
    unlist_writes: Mutex<Vec<(String, usize, RunTime)>>,
    fault_state: Mutex<FaultState>,
    gaps: Mutex<BTreeMap<&'static str, LongestGaps>>,
    /// For each member, a counter that increases at the start and at the end of each of its own faults. While the
    /// counter is odd, gaps at that member do not count.
    fault_counters: Vec<AtomicU64>,
    /// For each member, the `broadcast_address` of the nsqds that are connected only to it.
    exclusive_hosts: Vec<Mutex<BTreeSet<String>>>,
    /// For each topic, the nsqds to look for in lookups, and when they stopped.
    watched_hosts: Mutex<BTreeMap<String, BTreeMap<String, Option<RunTime>>>>,
    /// For each member, how often its process has exited with its data intact.
    exit_counts: Vec<AtomicU64>,
    /// For each member, whether its nsqds must stay disconnected.
    blocked: Vec<AtomicBool>,
    /// For each member, the number of sessions of nsqds.
    session_counts: Vec<AtomicUsize>,
    pub writes: AtomicUsize,
    /// Number of writes with an unknown outcome.
    pub unknown_writes: AtomicUsize,
    /// Number of refused writes.
    pub refused_writes: AtomicUsize,
    pub reads: AtomicUsize,
    /// Number of reads marked stale.
    pub stale_reads: AtomicUsize,
    /// Number of reads without a valid response, because the member was down or refused them.
    pub failed_reads: AtomicUsize,
    /// Number of failed reads at members without a fault.
    pub failed_reads_without_fault: AtomicUsize,
}

/// The ports of a member.
#[derive(Debug, Clone, Copy)]
pub struct MemberPorts {
    pub member: usize,
    pub tcp: u16,
    pub http: u16,
}

/// Marks that an nsqd has a session at a member, or is about to, until it is dropped.
pub struct SessionGuard<'a>(&'a AtomicUsize);

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl FaultRun {
    /// Creates a run. Nsqd n is connected to member n modulo the number of members.
    pub fn new(member_count: usize, nsqd_count: usize) -> FaultRun {
        FaultRun {
            started_at: Instant::now(),
            is_stopped: AtomicBool::new(false),
            nsqd_count,
            acks_on_receipt: false,
            history: Mutex::default(),
            outages: Mutex::default(),
            unlist_writes: Mutex::default(),
            fault_state: Mutex::new(FaultState {
                number: 0,
                name: "none",
                is_healed: true,
            }),
            gaps: Mutex::default(),
            fault_counters: (0..member_count).map(|_| AtomicU64::new(0)).collect(),
            exclusive_hosts: (0..member_count).map(|_| Mutex::default()).collect(),
            watched_hosts: Mutex::default(),
            exit_counts: (0..member_count).map(|_| AtomicU64::new(0)).collect(),
            blocked: (0..member_count).map(|_| AtomicBool::new(false)).collect(),
            session_counts: (0..member_count).map(|_| AtomicUsize::new(0)).collect(),
            writes: AtomicUsize::new(0),
            unknown_writes: AtomicUsize::new(0),
            refused_writes: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            stale_reads: AtomicUsize::new(0),
            failed_reads: AtomicUsize::new(0),
            failed_reads_without_fault: AtomicUsize::new(0),
        }
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Records that the nsqd is connected only to this member.
    pub fn add_exclusive_host(&self, member: usize, host: &str) {
        self.exclusive_hosts[member].lock().insert(host.into());
    }

    /// Returns the `broadcast_address` of the nsqds that are connected only to this member.
    pub fn exclusive_hosts_at(&self, member: usize) -> Vec<String> {
        self.exclusive_hosts[member]
            .lock()
            .iter()
            .cloned()
            .collect()
    }

    /// Makes lookups of the topic record whether they list the nsqd. For an nsqd that has stopped, they do so only for
    /// a limited time.
    pub fn watch_host(&self, topic: &str, host: &str, stopped: Option<RunTime>) {
        let mut watched_hosts = self.watched_hosts.lock();
        let hosts = watched_hosts.entry(topic.into()).or_default();
        hosts.insert(host.into(), stopped);
    }

    /// Returns the nsqds to look for in this topic now.
    pub fn watched_hosts(&self, topic: &str) -> Vec<String> {
        let now = self.now();
        let mut watched_hosts = self.watched_hosts.lock();
        let hosts = watched_hosts.entry(topic.into()).or_default();
        let outages = self.outages.lock();
        hosts.retain(|_, stopped| {
            stopped.is_none_or(|at| now < outages.unlist_deadline(at) + CHECK_AFTER_UNLIST_PERIOD)
        });
        hosts.keys().cloned().collect()
    }

    /// Returns how often the member's process has exited.
    pub fn exit_count(&self, member: usize) -> u64 {
        self.exit_counts[member].load(Ordering::SeqCst)
    }

    /// Returns the fault counters of all members. A counter changes at the start and end of each
    /// fault, and is odd during one.
    pub fn fault_counters(&self) -> Vec<u64> {
        let fault_counters = self.fault_counters.iter();
        fault_counters
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }

    /// Whether the member has a fault, which may keep it from committing.
    pub fn may_be_away(&self, member: usize) -> bool {
        !self.fault_counters[member]
            .load(Ordering::Relaxed)
            .is_multiple_of(2)
    }

    pub fn is_blocked(&self, member: usize) -> bool {
        self.blocked[member].load(Ordering::SeqCst)
    }

    /// Must be called before an nsqd starts a session at a member. Returns `None` if sessions are blocked there.
    pub fn try_start_session(&self, member: usize) -> Option<SessionGuard<'_>> {
        // Incremented first, so that either `block_sessions` sees this session, or the session sees the block.
        let session_count = &self.session_counts[member];
        session_count.fetch_add(1, Ordering::SeqCst);
        let guard = SessionGuard(session_count);
        (!self.is_blocked(member)).then_some(guard)
    }

    pub fn member_count(&self) -> usize {
        self.fault_counters.len()
    }

    pub fn begin_fault(&self, fault: &'static str) {
        let mut fault_state = self.fault_state.lock();
        *fault_state = FaultState {
            number: fault_state.number + 1,
            name: fault,
            is_healed: false,
        };
    }

    /// Records that the fault is healed, and all members respond again.
    pub fn end_fault(&self) {
        self.fault_state.lock().is_healed = true;
    }

    /// Records the start or the end of a fault of these members.
    pub fn toggle_member_faults(&self, members: &[usize]) {
        for member in members {
            self.fault_counters[*member].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records that the member's process is about to exit. The registrations of its nsqds stay.
    pub fn record_exit(&self, member: usize) {
        self.exit_counts[member].fetch_add(1, Ordering::SeqCst);
    }

    /// Makes the nsqds of a member disconnect and wait. When this returns, no nsqd has a session at the member.
    pub fn block_sessions(&self, member: usize) {
        self.blocked[member].store(true, Ordering::SeqCst);
        wait_until("all nsqds have left", || {
            self.session_counts[member].load(Ordering::SeqCst) == 0
        });
    }

    /// Lets the nsqds of a member reconnect.
    pub fn unblock_sessions(&self, member: usize) {
        self.blocked[member].store(false, Ordering::SeqCst);
    }

    pub fn violations(&self) -> Vec<String> {
        let mut history = self.history.lock();
        for (item, position, stopped) in self.unlist_writes.lock().iter() {
            let deadline = self.outages.lock().unlist_deadline(*stopped);
            // Later writes of the item cannot be due earlier.
            for write in &mut history.0.get_mut(item).unwrap().writes[*position..] {
                write.acknowledged_at = write.acknowledged_at.map(|at| at.max(deadline));
            }
        }
        history.violations()
    }

    /// Extends the deadline of an item's last write to the deadline for unlisting an nsqd that stops at this time. That
    /// deadline is only known at the end of the run.
    pub fn postpone_until_unlisted(&self, item: &str, stopped: RunTime) {
        let position = self.history.lock().0[item].writes.len() - 1;
        self.unlist_writes
            .lock()
            .push((item.into(), position, stopped));
    }

    /// Records that a member has acknowledged a registration.
    pub fn record_commit(&self) {
        self.outages.lock().record_commit(self.now());
    }

    pub fn gaps(&self) -> BTreeMap<&'static str, LongestGaps> {
        self.gaps.lock().clone()
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    pub fn now(&self) -> RunTime {
        self.started_at.elapsed()
    }

    pub fn record_write(&self, item: &str, write: Write) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        if write.acknowledged_at.is_none() {
            self.unknown_writes.fetch_add(1, Ordering::Relaxed);
        }
        let mut history = self.history.lock();
        history.0.entry(item.into()).or_default().writes.push(write);
    }

    pub fn record_read(&self, item: &str, read: Read) {
        let mut history = self.history.lock();
        history.0.entry(item.into()).or_default().reads.push(read);
    }
}

/// Measures the gaps between successful requests at one member. Ignores gaps in which that member had a fault.
pub struct GapTimer<'a> {
    run: &'a FaultRun,
    member: usize,
    last_success: Instant,
    fault_counter: u64,
    fault_state: FaultState,
}

impl<'a> GapTimer<'a> {
    pub fn new(run: &'a FaultRun, member: usize) -> Self {
        GapTimer {
            run,
            member,
            last_success: Instant::now(),
            fault_counter: u64::MAX, // the first success has no gap before it
            fault_state: *run.fault_state.lock(),
        }
    }

    pub fn record_success(&mut self, gap_of: impl FnOnce(&mut LongestGaps) -> &mut Duration) {
        let gap = self.last_success.elapsed();
        let fault_counter = self.run.fault_counters[self.member].load(Ordering::Relaxed);
        let fault_state = *self.run.fault_state.lock();
        if fault_counter == self.fault_counter && fault_counter.is_multiple_of(2) {
            let mut gaps = self.run.gaps.lock();
            let blamed = self.fault_state.fault_to_blame(fault_state);
            let longest = gap_of(gaps.entry(blamed).or_default());
            *longest = gap.max(*longest);
        }
        self.fault_counter = fault_counter;
        self.last_success = Instant::now();
        self.fault_state = fault_state;
    }
}
