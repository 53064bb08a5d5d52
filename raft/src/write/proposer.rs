//! Merges the members' batches and the leader's own events into one log entry at a time, and counts the entries by
//! outcome. Runs at the leader.
//!
//! An entry costs each member one fsync, however many events it carries, so throughput comes from large entries
//! (thesis, 10.2.2). The batches that arrive while an entry is in flight form the next entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal};
use raftlookupd_storage::histogram::{Histogram, HistogramSnapshot, LATENCY_BUCKETS_MICROS};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::consensus::registry_state::RegistryState;
use crate::peer::message::{RemoteError, RpcResult};
use crate::read::barrier::ReadIndexClient;
use crate::read::clock::{ClusterClock, millis};
use crate::tasks::Tasks;
use crate::types::Raft;
use crate::write::member_deletions::{LeaderState, withdraw_overtaken_deletions};
use crate::write::requests::withdraw_expired;

/// Without a quorum, openraft may never respond. Giving up is safe, because members retry their batches and the
/// registry recognizes duplicates.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Bucket bounds for the number of events in an entry: up to 4096 of each member.
const EVENT_COUNT_BUCKETS: &[u64] = &[1, 4, 16, 64, 256, 1_024, 4_096, 16_384];

/// How long the latency of the slowest write is remembered.
const SLOWEST_WRITE_TTL: Duration = Duration::from_secs(1);

/// Reports the result of a committed entry. Dropping it reports [`RemoteError::NotLeader`].
type Waiter<T> = oneshot::Sender<T>;

/// The operations of Raft that the proposer uses.
pub(crate) trait EntryWriter: Send + Sync + 'static {
    /// Proposes an entry. Returns once it is committed and applied here, with one result per batch
    /// unless that batch's outcome is unknown. `None` if the entry was not proposed, or its outcome is unknown.
    fn write(
        &self,
        entry: Proposal,
    ) -> impl Future<Output = Option<Vec<Option<BatchResult>>>> + Send;

    /// Whether a name is idle after all entries of the log; `false` if some are not applied yet.
    fn is_idle(&self, topic: &str, channel: Option<&str>) -> bool;

    /// Whether this member leads with a quorum, confirmed after the call.
    fn confirm_leadership(&self) -> impl Future<Output = bool> + Send;
}

/// The contents of the next entry.
#[derive(Default)]
struct NextEntry {
    /// At most one batch per member, so it is limited by the size of the cluster.
    batches: BTreeMap<MemberId, (MemberBatch, Waiter<BatchResult>)>,
    /// When the oldest write began to wait.
    oldest_write_at: Option<Instant>,
    /// Bounded by the number of callers, each of which waits for its response.
    leader_events: Vec<(Vec<Event>, Waiter<()>)>,
}

impl NextEntry {
    fn add(&mut self, batch: MemberBatch, waiter: Waiter<BatchResult>, waited: Duration) {
        let now = Instant::now();
        let since = now.checked_sub(waited).unwrap_or(now);
        self.oldest_write_at = Some(self.oldest_write_at.unwrap_or(since).min(since));
        // A retried batch replaces the copy for which its member has stopped waiting.
        self.batches.insert(batch.member, (batch, waiter));
    }
}

/// Proposes entries while this member leads.
pub(crate) struct Proposer {
    clock: Arc<ClusterClock>,
    next_entry: Mutex<NextEntry>,
    wakeup: Notify,
    is_paused: AtomicBool,
    /// Locked while an entry is in flight.
    in_flight_lock: tokio::sync::Mutex<()>,
    stats: ProposalStats,
    /// The retention that `ClockTick` events carry, in milliseconds.
    retention_ms: u64,
}

impl Proposer {
    /// Starts the task that proposes.
    pub(crate) fn start(
        log: impl EntryWriter,
        clock: Arc<ClusterClock>,
        retention: Duration,
        tasks: &mut Tasks,
    ) -> Arc<Self> {
        let proposer = Arc::new(Proposer {
            clock,
            next_entry: Mutex::default(),
            wakeup: Notify::new(),
            is_paused: AtomicBool::new(false),
            in_flight_lock: tokio::sync::Mutex::const_new(()),
            stats: ProposalStats::default(),
            retention_ms: millis(retention),
        });
        tasks.spawn(proposer.clone().run(log));
        proposer
    }

    /// Submits a batch, and waits until it is committed. `waited` is how long its oldest write has waited at its
    /// member. After [`RemoteError::NotLeader`], the outcome is unknown, and the batch should be retried here or at
    /// another member.
    pub(crate) async fn submit(
        &self,
        batch: MemberBatch,
        waited: Duration,
    ) -> RpcResult<BatchResult> {
        let (waiter, response) = oneshot::channel();
        self.next_entry.lock().add(batch, waiter, waited);
        self.wakeup.notify_one();
        response.await.or(Err(RemoteError::NotLeader))
    }

    /// Proposes the leader's own events, and waits until they are committed. After [`RemoteError::NotLeader`], the
    /// outcome is unknown: they may still be committed, even by the next leader.
    pub(crate) async fn submit_leader_events(&self, mut events: Vec<Event>) -> RpcResult<()> {
        let needs_timestamp =
            |event: &Event| matches!(event, Event::RemoveMember { .. } | Event::Expire { .. });
        // The history dates these by the last `ClockTick` event, which may be a minute old, or as old as a restored backup.
        if events.iter().any(needs_timestamp) {
            // Only the periodic `ClockTick` events know whether the elapsed time may count towards the retention.
            let tick = Event::ClockTick {
                at: self.clock.now(),
                max_elapsed_ms: 0,
                retention_ms: self.retention_ms,
            };
            events.insert(0, tick);
        }
        let (waiter, response) = oneshot::channel();
        self.next_entry.lock().leader_events.push((events, waiter));
        self.wakeup.notify_one();
        response.await.or(Err(RemoteError::NotLeader))
    }

    /// The time by which this leader dates its events.
    pub(crate) fn cluster_time(&self) -> UnixMillis {
        self.clock.now()
    }

    /// Rejects all batches until [`resume`](Self::resume), since another member is about to lead. The members will
    /// retry their batches at the new leader.
    pub(crate) fn pause(&self) {
        self.is_paused.store(true, Ordering::Release);
        self.wakeup.notify_one();
    }

    /// Like [`pause`](Self::pause), and also waits until the entry in flight is decided.
    pub(crate) async fn pause_and_drain(&self) {
        self.pause();
        drop(self.in_flight_lock.lock().await);
    }

    /// Accepts batches again.
    pub(crate) fn resume(&self) {
        self.is_paused.store(false, Ordering::Release);
        self.wakeup.notify_one();
    }

    /// How long the slowest write of about the last second took, or has waited so far.
    pub(crate) fn slowest_write_time(&self) -> Duration {
        self.stats.slowest.lock().get(Instant::now())
    }

    /// Returns the outcomes of all proposals so far.
    pub(crate) fn counts(&self) -> ProposalCounts {
        let stats = &self.stats;
        ProposalCounts {
            committed: stats.committed.load(Ordering::Relaxed),
            refused: stats.refused.load(Ordering::Relaxed),
            unknown: stats.unknown.load(Ordering::Relaxed),
            durations: stats.durations.snapshot(),
            events_per_entry: stats.events_per_entry.snapshot(),
        }
    }

    async fn run(self: Arc<Self>, log: impl EntryWriter) {
        let mut must_confirm_leadership = false;
        loop {
            // The flag is read under this lock, so once `pause_and_drain` has got the lock, no further entry is
            // proposed.
            let proposing = self.in_flight_lock.lock().await;
            let is_paused = self.is_paused.load(Ordering::Acquire);
            // After an entry without an outcome, this leader may have lost its quorum. It must confirm the quorum
            // before it appends more, or every retry would add an entry that cannot be committed.
            if is_paused || (must_confirm_leadership && !log.confirm_leadership().await) {
                drop(proposing);
                self.reject_waiting().await;
                continue;
            }
            // Everything that has arrived during the previous entry shares one entry, and so one sync at each member.
            let mut next = std::mem::take(&mut *self.next_entry.lock());
            if next.batches.is_empty() && next.leader_events.is_empty() {
                drop(proposing);
                self.wakeup.notified().await;
                continue;
            }
            // This is the last chance, because a request that is in the log cannot be withdrawn.
            self.drop_expired_requests(&mut next);
            // An entry without an outcome may still use the name.
            let is_idle = |topic: &str, channel: Option<&str>| {
                !must_confirm_leadership && log.is_idle(topic, channel)
            };
            let is_committed = propose(&log, next, is_idle, &self.stats).await;
            must_confirm_leadership = !is_committed;
        }
    }

    /// Drops requests that are so old that their clients have given up.
    fn drop_expired_requests(&self, next: &mut NextEntry) {
        let now = self.clock.now();
        for (batch, _) in next.batches.values_mut() {
            let requests = withdraw_expired(batch, now);
            if requests > 0 {
                let member = batch.member;
                tracing::info!(member, requests, "dropped changes that arrived too late");
            }
        }
    }

    /// Rejects the waiting batches while there is no quorum. A proposal would stay in the log, and each retry of its
    /// batches would add another entry.
    async fn reject_waiting(&self) {
        let wakeup = self.wakeup.notified();
        let rejected = std::mem::take(&mut *self.next_entry.lock());
        let count = rejected.batches.len() + rejected.leader_events.len();
        self.stats.record_rejected(count);
        drop(rejected);
        wakeup.await;
    }
}

/// Proposes the collected batches as one entry, and responds to the callers. Returns whether the entry was committed.
async fn propose(
    log: &impl EntryWriter,
    next: NextEntry,
    is_idle: impl Fn(&str, Option<&str>) -> bool,
    stats: &ProposalStats,
) -> bool {
    let (mut batches, waiters): (Vec<_>, Vec<_>) = next.batches.into_values().unzip();
    withdraw_overtaken_deletions(&mut batches, is_idle);
    let (leader_events, leader_waiters): (Vec<_>, Vec<_>) = next.leader_events.into_iter().unzip();
    let entry = Proposal {
        batches,
        leader_events: leader_events.concat(),
    };
    let started_at = Instant::now();
    stats.record_proposed(&entry, next.oldest_write_at.unwrap_or(started_at));
    let written = tokio::time::timeout(COMMIT_TIMEOUT, log.write(entry)).await;
    stats.record_outcome(matches!(written, Ok(Some(_))), started_at.elapsed());
    // Without a result, the entry may still be committed, even by the next leader. Dropping a waiter makes its member
    // retry, and the registry applies each batch only once.
    let Ok(Some(results)) = written else {
        return false;
    };
    for (waiter, result) in waiters.into_iter().zip(results) {
        // The member may have stopped waiting; it will retry the batch.
        if let Some(result) = result {
            let _ = waiter.send(result);
        }
    }
    for waiter in leader_waiters {
        let _ = waiter.send(());
    }
    true
}

/// Writes entries through openraft.
pub(crate) struct RaftEntryWriter {
    pub(crate) raft: Raft,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) read_index_client: Arc<ReadIndexClient>,
}

impl EntryWriter for RaftEntryWriter {
    async fn write(&self, entry: Proposal) -> Option<Vec<Option<BatchResult>>> {
        let entry = Arc::new(entry);
        let response = self.raft.client_write(entry.clone()).await;
        let response = response.inspect_err(|error| tracing::debug!(%error, "proposal failed"));
        // The registry also reports a batch as applied if another batch had its number.
        let confirm = |(batch, result)| {
            (result == BatchResult::Superseded || self.state.batches().has_applied(batch))
                .then_some(result)
        };
        let results = entry.batches.iter().zip(response.ok()?.data.results);
        Some(results.map(confirm).collect())
    }

    fn is_idle(&self, topic: &str, channel: Option<&str>) -> bool {
        let last_index = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.last_log_index.filter(|_| metrics.state.is_leader())
        };
        // Before the registry, which can then only be newer.
        let applied_index = self.state.applied_index();
        self.state.read(|db| {
            LeaderState {
                last_index,
                applied_index,
                db,
            }
            .is_idle(topic, channel)
        })
    }

    async fn confirm_leadership(&self) -> bool {
        self.read_index_client.confirm_leadership().await
    }
}

/// The outcomes of this member's proposals since it started.
#[derive(Debug, Clone)]
pub struct ProposalCounts {
    /// Entries that were committed and applied.
    pub committed: u64,
    /// Batches that were rejected without being proposed, because this member had no quorum.
    pub refused: u64,
    /// Entries that timed out without an outcome.
    pub unknown: u64,
    /// Time from the proposal of an entry until it was applied here, in microseconds.
    pub durations: HistogramSnapshot,
    /// The number of events per entry.
    pub events_per_entry: HistogramSnapshot,
}

/// Finds the slowest write of about the last second, including those that still wait.
#[derive(Debug, Clone, Copy, Default)]
struct SlowestWrite {
    /// When the oldest write that is not committed yet began to wait.
    waiting_since: Option<Instant>,
    /// Whether an entry is in progress.
    is_in_flight: bool,
    /// When writes were last rejected or timed out. Their members retry them immediately.
    last_uncommitted_at: Option<Instant>,
    /// How long the slowest write took, and when it was committed.
    slowest: Option<(Duration, Instant)>,
}

impl SlowestWrite {
    /// Records that an entry is proposed whose oldest write has waited since this time.
    fn record_proposed(&mut self, since: Instant, now: Instant) {
        let waiting_since = self.waiting_since(now).unwrap_or(since);
        self.waiting_since = Some(waiting_since.min(since));
        self.is_in_flight = true;
    }

    fn record_committed(&mut self, now: Instant) {
        self.is_in_flight = false;
        let elapsed = self
            .waiting_since
            .take()
            .map(|since| now.duration_since(since));
        if elapsed >= self.recent_slowest(now) {
            self.slowest = elapsed.map(|elapsed| (elapsed, now));
        }
    }

    /// Records that writes were refused for lack of a quorum, or that their outcome is unknown.
    fn record_uncommitted(&mut self, now: Instant) {
        self.waiting_since = Some(self.waiting_since(now).unwrap_or(now));
        self.is_in_flight = false;
        self.last_uncommitted_at = Some(now);
    }

    /// How long the slowest write took, or has waited so far.
    fn get(&self, now: Instant) -> Duration {
        self.waiting_since(now)
            .map(|since| now.duration_since(since))
            .max(self.recent_slowest(now))
            .unwrap_or_default()
    }

    /// When the oldest write began to wait, unless its client has given up.
    fn waiting_since(&self, now: Instant) -> Option<Instant> {
        let is_repeated = self
            .last_uncommitted_at
            .is_some_and(|last| now.duration_since(last) <= SLOWEST_WRITE_TTL);
        self.waiting_since
            .filter(|_| self.is_in_flight || is_repeated)
    }

    fn recent_slowest(&self, now: Instant) -> Option<Duration> {
        let (elapsed, committed) = self.slowest?;
        (now.duration_since(committed) <= SLOWEST_WRITE_TTL).then_some(elapsed)
    }
}

#[derive(Debug)]
struct ProposalStats {
    committed: AtomicU64,
    refused: AtomicU64,
    unknown: AtomicU64,
    durations: Histogram,
    events_per_entry: Histogram,
    slowest: Mutex<SlowestWrite>,
}

impl Default for ProposalStats {
    fn default() -> Self {
        ProposalStats {
            committed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
            durations: Histogram::new(LATENCY_BUCKETS_MICROS),
            events_per_entry: Histogram::new(EVENT_COUNT_BUCKETS),
            slowest: Mutex::default(),
        }
    }
}

impl ProposalStats {
    /// Counts the events of an entry that is about to be proposed. Its oldest write has waited since
    /// this time.
    fn record_proposed(&self, entry: &Proposal, since: Instant) {
        self.slowest.lock().record_proposed(since, Instant::now());
        let batches = entry.batches.iter().map(|batch| batch.events.len());
        let events = batches.sum::<usize>() + entry.leader_events.len();
        self.events_per_entry.observe(events as u64);
    }

    /// Counts an outcome: committed or unknown.
    fn record_outcome(&self, committed: bool, elapsed: Duration) {
        if committed {
            self.slowest.lock().record_committed(Instant::now());
            self.committed.fetch_add(1, Ordering::Relaxed);
            self.durations.observe_micros(elapsed);
        } else {
            self.slowest.lock().record_uncommitted(Instant::now());
            self.unknown.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn record_rejected(&self, batches: usize) {
        if batches > 0 {
            self.slowest.lock().record_uncommitted(Instant::now());
        }
        self.refused.fetch_add(batches as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use raftlookupd_storage::event::Refusal;
    use tokio::sync::mpsc;

    use raftlookupd_storage::registry::values::Requester;

    use super::*;
    use crate::tests::fixtures::{create_topic, run, settle};

    /// A proposed entry, and the sender for its outcome.
    type Proposed = (Proposal, oneshot::Sender<Option<Vec<BatchResult>>>);

    struct FakeLog {
        proposed: mpsc::UnboundedSender<Proposed>,
        leads: Arc<AtomicBool>,
    }

    impl EntryWriter for FakeLog {
        async fn write(&self, entry: Proposal) -> Option<Vec<Option<BatchResult>>> {
            let (outcome, decided) = oneshot::channel();
            self.proposed.send((entry, outcome)).unwrap();
            match decided.await {
                Ok(outcome) => Some(outcome?.into_iter().map(Some).collect()),
                // Like openraft without a quorum.
                Err(_) => std::future::pending().await,
            }
        }

        fn is_idle(&self, topic: &str, _: Option<&str>) -> bool {
            topic == "idle"
        }

        async fn confirm_leadership(&self) -> bool {
            self.leads.load(Ordering::Acquire)
        }
    }

    /// A proposer, and the log that it writes to.
    struct Fixture {
        proposer: Arc<Proposer>,
        proposed: mpsc::UnboundedReceiver<Proposed>,
        leads: Arc<AtomicBool>,
        clock: Arc<ClusterClock>,
        tasks: Tasks,
    }

    impl Fixture {
        fn new() -> Fixture {
            let (sender, proposed) = mpsc::unbounded_channel();
            let leads = Arc::new(AtomicBool::new(true));
            let log = FakeLog {
                proposed: sender,
                leads: leads.clone(),
            };
            let mut tasks = Tasks::default();
            let clock = Arc::new(ClusterClock::starting_at(0));
            Fixture {
                proposer: Proposer::start(log, clock.clone(), Duration::ZERO, &mut tasks),
                proposed,
                leads,
                clock,
                tasks,
            }
        }

        fn set_leader(&self, leads: bool) {
            self.leads.store(leads, Ordering::Release);
        }

        /// Starts a call. The response appears in the returned slot.
        async fn start<T: Send + Sync + 'static>(
            &mut self,
            call: impl Future<Output = RpcResult<T>> + Send + 'static,
        ) -> ResponseSlot<T> {
            let slot = ResponseSlot::default();
            let response = slot.clone();
            self.tasks
                .spawn(async move { drop(response.set(call.await)) });
            settle().await;
            slot
        }

        async fn submit(&mut self, member: MemberId, sequence: u64) -> ResponseSlot<BatchResult> {
            let (proposer, batch) = (self.proposer.clone(), batch(member, sequence));
            let call = async move { proposer.submit(batch, Duration::ZERO).await };
            self.start(call).await
        }

        async fn submit_leader_events(&mut self, topic: &str) -> ResponseSlot<()> {
            let (proposer, events) = (self.proposer.clone(), vec![create_topic(topic)]);
            let call = async move { proposer.submit_leader_events(events).await };
            self.start(call).await
        }

        /// The next proposed entry.
        async fn entry(&mut self) -> Proposed {
            self.proposed.recv().await.unwrap()
        }

        fn is_idle(&mut self) -> bool {
            self.proposed.try_recv().is_err()
        }
    }

    /// The response to a caller, once there is one.
    type ResponseSlot<T> = Arc<OnceLock<RpcResult<T>>>;

    fn batch(member: MemberId, sequence: u64) -> MemberBatch {
        MemberBatch {
            member,
            incarnation: 1,
            sequence,
            at: 0,
            events: vec![create_topic("t")],
        }
    }

    fn applied(refused: &[u32]) -> BatchResult {
        let refused = refused.iter().map(|at| (*at, Refusal::NotAttached));
        BatchResult::Applied {
            refused: refused.collect(),
        }
    }

    /// The members and sequence numbers of an entry's batches.
    fn batches(entry: &Proposal) -> Vec<(MemberId, u64)> {
        let number = |batch: &MemberBatch| (batch.member, batch.sequence);
        entry.batches.iter().map(number).collect()
    }

    #[test]
    fn batches_that_arrive_during_an_entry_form_the_next() {
        run(async {
            let mut fixture = Fixture::new();
            let first = fixture.submit(1, 7).await;
            let (entry, outcome) = fixture.entry().await;
            assert_eq!(batches(&entry), [(1, 7)]);
            let others = [fixture.submit(3, 1).await, fixture.submit(2, 4).await];
            let own = [
                fixture.submit_leader_events("a").await,
                fixture.submit_leader_events("b").await,
            ];
            assert!(fixture.is_idle(), "one entry at a time");
            outcome.send(Some(vec![applied(&[])])).unwrap();
            let (entry, outcome) = fixture.entry().await;
            assert_eq!(first.get(), Some(&Ok(applied(&[]))));
            assert_eq!(batches(&entry), [(2, 4), (3, 1)]);
            assert_eq!(entry.leader_events, [create_topic("a"), create_topic("b")]);
            let results = vec![applied(&[2]), BatchResult::Superseded];
            outcome.send(Some(results)).unwrap();
            settle().await;
            assert_eq!(others[0].get(), Some(&Ok(BatchResult::Superseded)));
            assert_eq!(others[1].get(), Some(&Ok(applied(&[2]))));
            assert!(own.iter().all(|slot| slot.get() == Some(&Ok(()))));
        });
    }

    #[test]
    fn no_caller_gets_a_response_before_the_entry_is_committed() {
        run(async {
            let mut fixture = Fixture::new();
            let batch = fixture.submit(1, 1).await;
            let own = fixture.submit_leader_events("a").await;
            let (_, first) = fixture.entry().await;
            tokio::time::sleep(COMMIT_TIMEOUT - Duration::from_millis(1)).await;
            assert_eq!((batch.get(), own.get()), (None, None));
            first.send(Some(vec![applied(&[])])).unwrap();
            let (_, second) = fixture.entry().await;
            settle().await;
            assert_eq!((batch.get(), own.get()), (Some(&Ok(applied(&[]))), None));
            second.send(Some(Vec::new())).unwrap();
            settle().await;
            assert_eq!(own.get(), Some(&Ok(())));
        });
    }

    #[test]
    fn a_repeated_batch_replaces_the_first() {
        run(async {
            let mut fixture = Fixture::new();
            fixture.submit(1, 1).await;
            let (_, outcome) = fixture.entry().await;
            let given_up = fixture.submit(2, 5).await;
            let repeated = fixture.submit(2, 5).await;
            assert_eq!(given_up.get(), Some(&Err(RemoteError::NotLeader)));
            outcome.send(Some(vec![applied(&[])])).unwrap();
            let (entry, outcome) = fixture.entry().await;
            assert_eq!(batches(&entry), [(2, 5)]);
            outcome.send(Some(vec![applied(&[])])).unwrap();
            settle().await;
            assert_eq!(repeated.get(), Some(&Ok(applied(&[]))));
        });
    }

    #[test]
    fn all_batches_are_rejected_after_losing_leadership() {
        run(async {
            let mut fixture = Fixture::new();
            let proposed = [fixture.submit(1, 1).await];
            let (_, outcome) = fixture.entry().await;
            let waiting = [fixture.submit(2, 1).await, fixture.submit(3, 1).await];
            let own = fixture.submit_leader_events("a").await;
            fixture.set_leader(false);
            outcome.send(None).unwrap();
            settle().await;
            for slot in proposed.iter().chain(&waiting) {
                assert_eq!(slot.get(), Some(&Err(RemoteError::NotLeader)));
            }
            assert_eq!(own.get(), Some(&Err(RemoteError::NotLeader)));
            // A proposal would stay in the log, and each retry would add another one.
            let repeated = fixture.submit(1, 1).await;
            assert_eq!(repeated.get(), Some(&Err(RemoteError::NotLeader)));
            assert!(fixture.is_idle());
            fixture.set_leader(true);
            fixture.submit(1, 1).await;
            let (entry, outcome) = fixture.entry().await;
            assert_eq!(batches(&entry), [(1, 1)]);
            outcome.send(Some(vec![applied(&[])])).unwrap();
            settle().await;
            let counts = fixture.proposer.counts();
            assert_eq!(
                (counts.committed, counts.refused, counts.unknown),
                (1, 4, 1)
            );
            assert_eq!(
                (counts.durations.total(), counts.events_per_entry.sum),
                (1, 2)
            );
        });
    }

    #[test]
    fn an_entry_without_an_outcome_is_abandoned() {
        run(async {
            let mut fixture = Fixture::new();
            let batch = fixture.submit(1, 1).await;
            let own = fixture.submit_leader_events("a").await;
            drop(fixture.entry().await);
            drop(fixture.entry().await);
            fixture.set_leader(false);
            tokio::time::sleep(COMMIT_TIMEOUT * 2).await;
            assert!(batch.get().unwrap().is_err() && own.get().unwrap().is_err());
            fixture.submit(2, 1).await;
            assert!(fixture.is_idle(), "it may no longer lead");
        });
    }

    #[test]
    fn nothing_is_proposed_while_another_member_is_about_to_lead() {
        run(async {
            let mut fixture = Fixture::new();
            fixture.proposer.pause_and_drain().await;
            let remote_error = [fixture.submit(1, 1).await, fixture.submit(2, 1).await];
            for slot in remote_error {
                assert_eq!(slot.get(), Some(&Err(RemoteError::NotLeader)));
            }
            assert!(fixture.is_idle());
            fixture.proposer.resume();
            fixture.submit(1, 1).await;
            assert_eq!(batches(&fixture.entry().await.0), [(1, 1)]);
        });
    }

    #[test]
    fn draining_waits_for_the_entry_in_flight() {
        run(async {
            let mut fixture = Fixture::new();
            fixture.submit(1, 1).await;
            let (_, outcome) = fixture.entry().await;
            let waiting = fixture.submit(2, 1).await;
            let proposer = fixture.proposer.clone();
            let is_paused = tokio::spawn(async move { proposer.pause_and_drain().await });
            settle().await;
            assert!(!is_paused.is_finished());
            outcome.send(Some(vec![applied(&[])])).unwrap();
            is_paused.await.unwrap();
            settle().await;
            assert_eq!(waiting.get(), Some(&Err(RemoteError::NotLeader)));
            assert!(fixture.is_idle());
        });
    }

    #[test]
    fn changes_that_waited_too_long_are_not_proposed() {
        run(async {
            let mut fixture = Fixture::new();
            fixture.submit(1, 1).await;
            let (entry, outcome) = fixture.entry().await;
            assert_eq!(entry.batches[0].events, [create_topic("t")]);
            // The process is suspended, or the log is slow.
            fixture.submit(2, 1).await;
            fixture.clock.adopt(60_000);
            outcome.send(Some(vec![applied(&[])])).unwrap();
            let (entry, _) = fixture.entry().await;
            assert_eq!(entry.batches[0].events, [Event::Sweep]);
        });
    }

    #[test]
    fn a_members_deletion_needs_an_idle_name_and_the_outcome_of_the_previous_entry() {
        run(async {
            let mut fixture = Fixture::new();
            for (topic, is_proposed, is_committed) in [
                ("idle", true, true),
                ("used", false, false),
                ("idle", false, true),
                ("idle", true, true),
            ] {
                let client = Requester::member(None);
                let topic = topic.into();
                let events = vec![Event::RequestedBy { client }, Event::DeleteTopic { topic }];
                let deletion = MemberBatch {
                    events: events.clone(),
                    ..batch(1, 1)
                };
                let proposer = fixture.proposer.clone();
                tokio::spawn(async move { proposer.submit(deletion, Duration::ZERO).await });
                let (entry, outcome) = fixture.entry().await;
                assert_eq!(entry.batches[0].events == events, is_proposed);
                outcome
                    .send(is_committed.then(|| vec![applied(&[])]))
                    .unwrap();
            }
        });
    }

    #[test]
    fn a_write_counts_while_it_waits_and_for_a_second_afterwards() {
        let (start, mut write) = (Instant::now(), SlowestWrite::default());
        let at = |millis| start + Duration::from_millis(millis);
        write.record_proposed(at(0), at(100));
        assert_eq!(write.get(at(300)).as_millis(), 300);
        write.record_committed(at(400));
        write.record_proposed(at(500), at(500));
        write.record_committed(at(510));
        assert_eq!(write.get(at(1_400)).as_millis(), 400);
        assert_eq!(write.get(at(1_401)), Duration::ZERO);
    }

    #[test]
    fn undecided_writes_wait_for_as_long_as_they_are_repeated() {
        let (start, mut write) = (Instant::now(), SlowestWrite::default());
        let at = |millis| start + Duration::from_millis(millis);
        for again in 0..5 {
            write.record_uncommitted(at(900 * again));
        }
        write.record_proposed(at(4_000), at(4_000));
        assert_eq!(write.get(at(4_100)).as_millis(), 4_100);
        write.record_uncommitted(at(4_100));
        assert_eq!(write.get(at(5_101)), Duration::ZERO, "its client gave up");
    }
}
