//! Makes the next local read linearizable, with the ReadIndex protocol (thesis, 6.4).
//!
//! Requests share rounds: a request that arrives during a round joins the next one. A round obtains the read index from
//! [`read_index`], and waits until this member has applied it. If rounds are long, they overlap, so that a request
//! waits for little more than one round trip.
//!
//! This assumes that the member has applied the leader's entries and no others, with the same result. That is not true
//! after data paths were restored from older copies and the history has forked, or after a hardware fault. So a member
//! confirms no reads before its registry has [matched](crate::monitor::startup_comparison), or after it has detected a
//! difference.
//!
//! With `--read-lease`, a round also requests a lease, under which the next reads need no round: see
//! `consensus::read_lease`.

mod read_index;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::peer::client::MAX_IDLE_CONNECTIONS;
use crate::tasks::Tasks;

pub(crate) use read_index::{LEADER_ROUND_TRIPS, ReadIndexClient, ReadIndexSource};

/// Pause after the first failed round. A leadership transfer takes only a few milliseconds, so the pause starts short
/// and grows while rounds fail.
const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(2);

/// The longest pause after a failed round, while callers wait.
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// A member that has not applied the read index within this time is too far behind to serve the read.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// After this long without a successful round, requests fail immediately. It is longer than an election takes.
const FAIL_FAST_THRESHOLD: Duration = Duration::from_secs(3);

/// Interval between rounds without callers, which continue after a failure until a round succeeds.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// For this long after a slow round, reads count as slow.
const SLOW_ROUND_PERIOD: Duration = Duration::from_secs(1);

/// This many rounds may overlap. Each needs a connection of its own, and the pool keeps no more than these open.
const MAX_ROUNDS: u32 = MAX_IDLE_CONNECTIONS;

/// Shorter rounds do not overlap. More messages would cost more than they save, and timers are no finer than a
/// millisecond.
const MIN_OVERLAPPED_ROUND: Duration = Duration::from_millis(2);

/// After this many rounds with a single caller, a round begins without a look for further requests. That look polls the
/// sockets and wakes another thread, which is an eighth of the cost of a lookup that shares its round with nobody.
const MAX_UNSHARED_ROUNDS: u8 = 8;

/// Obtains read indexes from the cluster.
pub(crate) trait FetchReadIndex: Send + Sync + 'static {
    /// The index that must be applied before a read that starts now; `None` if no leader has confirmed one.
    fn fetch_read_index(&self) -> impl Future<Output = Option<u64>> + Send;
}

/// The read barrier of one member.
pub(crate) struct Barrier {
    /// When this member began to serve reads.
    started_at: Instant,
    source: ReadIndexSource,
    has_registry_matched: AtomicBool,
    /// The number of reads under a lease.
    leased_reads: AtomicU64,
    waiters: Mutex<Waiters>,
    round_needed: Notify,
    status: Mutex<RoundStatus>,
}

#[derive(Default)]
struct RoundStatus {
    /// The start of the last successful round. Local reads are at least as new as that.
    last_confirmed: Option<Instant>,
    /// The time since which every round has failed.
    failing_since: Option<Instant>,
    /// When a round last succeeded later than a round trip may take.
    last_slow_round: Option<Instant>,
    /// How long after the start of a round the next one may begin; `None` if only after its end.
    overlap_delay: Option<Duration>,
}

/// The callers that wait for a round.
#[derive(Default)]
struct Waiters {
    /// Each caller with the number of the first round that begins after its arrival, in ascending order.
    queue: VecDeque<(u64, oneshot::Sender<()>)>,
    next_round: u64,
    /// Whether a caller has arrived, or a round has ended, since the last round began.
    has_changed: bool,
    /// How many rounds in a row have ended with at most one caller waiting.
    unshared_rounds: u8,
}

impl Waiters {
    fn push(&mut self, waiter: oneshot::Sender<()>) {
        self.queue.push_back((self.next_round, waiter));
        self.has_changed = true;
    }

    /// Whether callers have recently arrived together.
    fn expects_more_callers(&self) -> bool {
        self.unshared_rounds < MAX_UNSHARED_ROUNDS
    }

    /// Returns the number of a new round, if one is needed.
    fn begin_round(&mut self, is_failing: bool) -> Option<u64> {
        self.queue.retain(|(_, waiter)| !waiter.is_closed());
        let is_needed = std::mem::take(&mut self.has_changed) && !self.queue.is_empty();
        (is_needed || is_failing).then(|| {
            self.next_round += 1;
            self.next_round - 1
        })
    }

    /// Releases the callers that arrived before the `confirmed` round began. The others get another round, even if one
    /// is in progress for them: that round may have to open a connection first.
    fn end_round(&mut self, confirmed: Option<u64>) {
        self.unshared_rounds = match self.queue.len() {
            0 | 1 => self.unshared_rounds.saturating_add(1),
            _ => 0,
        };
        let count = self
            .queue
            .partition_point(|(first, _)| Some(*first) <= confirmed);
        for (_, waiter) in self.queue.drain(..count) {
            // The caller may have given up.
            let _ = waiter.send(());
        }
        self.has_changed = true;
    }
}

impl Barrier {
    /// Starts the tasks that run the rounds. They run on the callers' runtime, because waking a thread of another
    /// runtime takes longer than asking the leader.
    pub(crate) fn start(
        client: impl FetchReadIndex,
        source: ReadIndexSource,
        tasks: &mut Tasks,
        runtime: &Handle,
    ) -> Arc<Self> {
        let barrier = Arc::new(Barrier {
            started_at: Instant::now(),
            source,
            has_registry_matched: AtomicBool::new(false),
            leased_reads: AtomicU64::new(0),
            waiters: Mutex::default(),
            round_needed: Notify::new(),
            status: Mutex::default(),
        });
        let (client, turn) = (Arc::new(client), Arc::new(tokio::sync::Mutex::new(())));
        // In one task, each wake-up would poll all loops.
        for _ in 0..MAX_ROUNDS {
            let rounds = barrier.clone().run_rounds(client.clone(), turn.clone());
            tasks.spawn_on(rounds, runtime);
        }
        barrier
    }

    /// Records that the registry with which this member started matches the cluster's. Until then, every round fails.
    pub(crate) fn record_registry_match(&self) {
        self.has_registry_matched.store(true, Ordering::Relaxed);
    }

    /// Whether [`record_registry_match`](Self::record_registry_match) was called.
    pub(crate) fn has_registry_matched(&self) -> bool {
        self.has_registry_matched.load(Ordering::Relaxed)
    }

    /// Makes requests fail immediately until a round succeeds, as after seconds of failed rounds.
    pub(crate) fn fail_fast(&self) {
        self.status.lock().failing_since = Instant::now().checked_sub(FAIL_FAST_THRESHOLD);
        // Starts the probes.
        self.round_needed.notify_one();
    }

    /// After `Ok`, a read includes everything acknowledged by any member before this call.
    pub(crate) async fn wait(&self, timeout: Duration) -> Result<()> {
        if self.source.state.is_untrusted() {
            return Err(Error::NoQuorum);
        }
        if self.source.has_lease() {
            self.leased_reads.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.wait_for_next_round(timeout).await
    }

    /// Like [`wait`](Self::wait), but ignores leases and waits for a round that begins after this call.
    pub(crate) async fn wait_for_next_round(&self, timeout: Duration) -> Result<()> {
        if self.is_failing_fast() {
            return Err(Error::NoQuorum);
        }
        let (done, confirmed) = oneshot::channel();
        self.waiters.lock().push(done);
        self.round_needed.notify_one();
        match tokio::time::timeout(timeout, confirmed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Error::NoQuorum),
        }
    }

    /// Whether requests fail without waiting for a round.
    pub(crate) fn is_failing_fast(&self) -> bool {
        let failing_since = self.status.lock().failing_since;
        failing_since.is_some_and(|since| since.elapsed() >= FAIL_FAST_THRESHOLD)
    }

    /// Whether rounds fail, or one has recently taken longer than a round trip may take.
    pub(crate) fn is_slow(&self) -> bool {
        let status = self.status.lock();
        status.failing_since.is_some()
            || status
                .last_slow_round
                .is_some_and(|at| at.elapsed() < SLOW_ROUND_PERIOD)
    }

    /// The last time at which this member is known to have been up to date, since it started.
    pub(crate) fn last_confirmed(&self) -> Option<Instant> {
        self.status.lock().last_confirmed
    }

    /// The number of reads that needed no round.
    pub(crate) fn leased_reads(&self) -> u64 {
        self.leased_reads.load(Ordering::Relaxed)
    }

    /// The time since this member began to serve reads.
    pub(crate) fn uptime(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Runs one round after the other. Only the loop that has the `turn` begins a round, and it passes the turn on only
    /// during a long round.
    async fn run_rounds(
        self: Arc<Self>,
        client: Arc<impl FetchReadIndex>,
        turn: Arc<tokio::sync::Mutex<()>>,
    ) {
        let mut own_turn = None;
        loop {
            if own_turn.is_none() {
                own_turn = Some(turn.lock().await);
            }
            let (is_failing, overlap_delay) = {
                let status = self.status.lock();
                (status.failing_since.is_some(), status.overlap_delay)
            };
            let Some(number) = self.waiters.lock().begin_round(is_failing) else {
                self.round_needed.notified().await;
                if self.waiters.lock().expects_more_callers() {
                    // Requests that have already arrived on other connections join this round, instead of waiting
                    // for the next one.
                    tokio::task::yield_now().await;
                }
                continue;
            };
            let started = Instant::now();
            let mut round = pin!(self.run_round(&*client));
            let is_confirmed = match overlap_delay {
                None => round.await,
                Some(delay) => match tokio::time::timeout(delay, &mut round).await {
                    Ok(is_confirmed) => is_confirmed,
                    Err(_) => {
                        own_turn = None;
                        round.await
                    }
                },
            };
            if is_confirmed {
                self.record_success(started);
            } else {
                self.back_off(started).await;
            }
            self.waiters
                .lock()
                .end_round(is_confirmed.then_some(number));
            if own_turn.is_none() {
                self.round_needed.notify_one();
            }
        }
    }

    fn record_success(&self, started: Instant) {
        let (mut status, took) = (self.status.lock(), started.elapsed());
        status.last_confirmed = status.last_confirmed.max(Some(started));
        status.failing_since = None;
        status.overlap_delay = (took >= MIN_OVERLAPPED_ROUND).then(|| took / MAX_ROUNDS);
        if took > self.source.view.rpc_timeout() {
            status.last_slow_round = Some(Instant::now());
        }
    }

    /// Records a failed round, and pauses.
    async fn back_off(&self, started: Instant) {
        let failing = {
            let mut status = self.status.lock();
            // A round that began later has succeeded, so this failure is out of date.
            if status.last_confirmed > Some(started) {
                return;
            }
            status.overlap_delay = None;
            // Not the round's start: this process may have been suspended since.
            status
                .failing_since
                .get_or_insert_with(Instant::now)
                .elapsed()
        };
        let pause = if self.waiters.lock().queue.is_empty() {
            PROBE_INTERVAL
        } else {
            failing.clamp(MIN_RETRY_BACKOFF, MAX_RETRY_BACKOFF)
        };
        self.source.view.wait_for_leader_change(pause).await;
    }

    async fn run_round(&self, client: &impl FetchReadIndex) -> bool {
        if !self.has_registry_matched() {
            return false;
        }
        let Some(index) = client.fetch_read_index().await else {
            return false;
        };
        let state = &self.source.state;
        // Most rounds have nothing to wait for, and need no timer.
        state.applied_index() >= index
            || tokio::time::timeout(APPLY_TIMEOUT, state.wait_applied(index)).await == Ok(true)
    }
}

#[cfg(test)]
mod tests;
