//! Makes the next local read linearizable, with the ReadIndex protocol (thesis, 6.4).
//!
//! Requests share rounds: a request that arrives during a round joins the next one. A round obtains the read index from
//! [`read_index`], and waits until this member has applied it.
//!
//! This assumes that the member has applied the leader's entries and no others, with the same result. That is not true
//! after data paths were restored from older copies and the history has forked, or after a hardware fault. So a member
//! confirms no reads before its registry is [verified](crate::watch::verification), or after it has detected a
//! difference.
//!
//! With `--read-lease`, a round also requests a lease, under which the next reads need no round: see
//! `consensus::read_lease`.

mod read_index;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::tasks::Tasks;

pub(crate) use read_index::{ReadAuthority, ReadRound};

/// Pause after the first failed round. A leadership transfer takes only a few milliseconds, so the pause starts short
/// and grows while rounds fail.
const FIRST_RETRY: Duration = Duration::from_millis(2);

/// The longest pause after a failed round, while callers wait.
const RETRY: Duration = Duration::from_millis(20);

/// A member that has not applied the read index within this time is too far behind to serve the read.
const CATCH_UP: Duration = Duration::from_millis(500);

/// After this long without a successful round, requests fail immediately. It is longer than an election takes.
const HOPELESS: Duration = Duration::from_secs(3);

/// Interval between rounds without callers, which continue after a failure until a round succeeds.
const PROBE: Duration = Duration::from_millis(100);

/// Obtains read indexes from the cluster.
pub(crate) trait Rounds: Send + Sync + 'static {
    /// The index that must be applied before a read that starts now; `None` if no leader has confirmed one.
    fn index(&self) -> impl Future<Output = Option<u64>> + Send;
}

/// The read barrier of one member.
pub(crate) struct Barrier {
    /// When this member began to serve reads.
    started: Instant,
    authority: ReadAuthority,
    is_verified: AtomicBool,
    /// The number of reads under a lease.
    leased: AtomicU64,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
    arrived: Notify,
    progress: Mutex<Progress>,
}

struct Progress {
    /// The start of the last successful round. Local reads are at least as new as that.
    confirmed: Option<Instant>,
    /// The time since which every round has failed.
    failing_since: Option<Instant>,
}

impl Barrier {
    /// Starts the task that runs the rounds. The task runs on the callers' runtime, because waking a thread of another
    /// runtime takes longer than asking the leader.
    pub(crate) fn start(
        rounds: impl Rounds,
        authority: ReadAuthority,
        tasks: &mut Tasks,
        readers: &Handle,
    ) -> Arc<Self> {
        let barrier = Arc::new(Barrier {
            started: Instant::now(),
            authority,
            is_verified: AtomicBool::new(false),
            leased: AtomicU64::new(0),
            waiting: Mutex::default(),
            arrived: Notify::new(),
            progress: Mutex::new(Progress {
                confirmed: None,
                failing_since: None,
            }),
        });
        tasks.spawn_on(barrier.clone().run(rounds), readers);
        barrier
    }

    /// Records that the registry with which this member started matches the cluster's. Until then, every round fails.
    pub(crate) fn record_verified(&self) {
        self.is_verified.store(true, Ordering::Relaxed);
    }

    /// Whether [`record_verified`](Self::record_verified) was called.
    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Relaxed)
    }

    /// After `Ok`, a read includes everything acknowledged by any member before this call.
    pub(crate) async fn wait(&self, deadline: Duration) -> Result<()> {
        if self.authority.state.is_diverged() {
            return Err(Error::NoQuorum);
        }
        if self.authority.has_lease() {
            self.leased.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.next_round(deadline).await
    }

    /// Like [`wait`](Self::wait), but ignores leases and waits for a round that begins after this call.
    pub(crate) async fn next_round(&self, deadline: Duration) -> Result<()> {
        let failing_since = self.progress.lock().failing_since;
        if failing_since.is_some_and(|since| since.elapsed() > HOPELESS) {
            return Err(Error::NoQuorum);
        }
        let (done, confirmed) = oneshot::channel();
        self.waiting.lock().push(done);
        self.arrived.notify_one();
        match tokio::time::timeout(deadline, confirmed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Error::NoQuorum),
        }
    }

    /// The last time at which this member is known to have been up to date, since it started.
    pub(crate) fn confirmed(&self) -> Option<std::time::Instant> {
        self.progress.lock().confirmed.map(Instant::into_std)
    }

    /// The number of reads that needed no round.
    pub(crate) fn leased(&self) -> u64 {
        self.leased.load(Ordering::Relaxed)
    }

    /// The time since this member began to serve reads.
    pub(crate) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    async fn run(self: Arc<Self>, rounds: impl Rounds) {
        let mut joined = Vec::new();
        loop {
            let hopeless = self.progress.lock().failing_since.is_some();
            joined.append(&mut self.waiting.lock());
            joined.retain(|waiter| !waiter.is_closed());
            if joined.is_empty() && !hopeless {
                self.arrived.notified().await;
                // Requests that have already arrived on other connections join this round, instead of
                // waiting for the next one.
                tokio::task::yield_now().await;
                continue;
            }
            let started = Instant::now();
            if self.round(&rounds).await {
                let mut progress = self.progress.lock();
                progress.confirmed = Some(started);
                progress.failing_since = None;
                drop(progress);
                for waiter in joined.drain(..) {
                    // The caller may have given up.
                    let _ = waiter.send(());
                }
            } else {
                // Not the round's start: this process may have been suspended since.
                let now = Instant::now();
                let failing = now - *self.progress.lock().failing_since.get_or_insert(now);
                let pause = if joined.is_empty() {
                    PROBE
                } else {
                    failing.clamp(FIRST_RETRY, RETRY)
                };
                self.authority.view.leader_changed(pause).await;
            }
        }
    }

    async fn round(&self, rounds: &impl Rounds) -> bool {
        if !self.is_verified() {
            return false;
        }
        let Some(index) = rounds.index().await else {
            return false;
        };
        let applied = self.authority.state.wait_applied(index);
        matches!(tokio::time::timeout(CATCH_UP, applied).await, Ok(true))
    }
}

#[cfg(test)]
mod tests;
