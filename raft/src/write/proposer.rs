//! Merges the members' batches and the leader's own events into one log entry at a time, and counts the entries by
//! outcome. Runs at the leader.
//!
//! An entry costs each member one fsync, however many events it carries, so throughput comes from large entries
//! (thesis, 10.2.2). The batches that arrive while an entry is in flight form the next entry.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal};
use raftlookupd_storage::histogram::{Histogram, HistogramSnapshot, LATENCY_BUCKETS_MICROS};
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::{Notify, oneshot};

use crate::cluster::levels::Levels;
use crate::peer::message::{RemoteError, RpcResult};
use crate::read::barrier::ReadRound;
use crate::read::clock::ClusterClock;
use crate::tasks::Tasks;
use crate::types::Raft;
use crate::write::requests::{withdraw, withdraw_late};

/// Without a quorum, openraft may never respond. Giving up is safe, because members retry their batches and the
/// registry recognizes duplicates.
const GIVE_UP: Duration = Duration::from_secs(2);

/// Bucket bounds for the number of events in an entry: up to 4096 of each member.
const EVENTS: &[u64] = &[1, 4, 16, 64, 256, 1_024, 4_096, 16_384];

/// How long the latency of the slowest write is remembered.
const REMEMBERED: Duration = Duration::from_secs(1);

type Waiter<T> = oneshot::Sender<RpcResult<T>>;

/// The operations of Raft that the proposer uses.
pub(crate) trait EntryWriter: Send + Sync + 'static {
    /// Proposes an entry. Returns once it is committed and applied here, with one result per batch;
    /// `None` if it was not proposed, or its outcome is unknown.
    fn write(&self, entry: Proposal) -> impl Future<Output = Option<Vec<BatchResult>>> + Send;

    /// Whether this member leads with a quorum, confirmed after the call.
    fn leads(&self) -> impl Future<Output = bool> + Send;
}

/// The contents of the next entry.
#[derive(Default)]
struct Waiting {
    /// At most one batch per member, so it is limited by the size of the cluster.
    batches: BTreeMap<MemberId, (MemberBatch, Waiter<BatchResult>)>,
    /// When the oldest write began to wait.
    since: Option<Instant>,
    /// Bounded by the number of callers, each of which waits for its response.
    own: Vec<(Vec<Event>, Waiter<()>)>,
}

impl Waiting {
    fn add(&mut self, batch: MemberBatch, waiter: Waiter<BatchResult>, waited: Duration) {
        let now = Instant::now();
        let since = now.checked_sub(waited).unwrap_or(now);
        self.since = Some(self.since.map_or(since, |oldest| oldest.min(since)));
        // A retried batch replaces the copy for which its member has stopped waiting.
        self.batches.insert(batch.member, (batch, waiter));
    }
}

/// Proposes entries while this member leads.
pub(crate) struct Proposer {
    levels: Levels,
    clock: Arc<ClusterClock>,
    waiting: Mutex<Waiting>,
    arrived: Notify,
    held: AtomicBool,
    /// Locked while an entry is in flight.
    proposing: tokio::sync::Mutex<()>,
    outcomes: Outcomes,
    /// The retention that `Time` events carry, in milliseconds.
    retention: OnceLock<u64>,
}

impl Proposer {
    /// Starts the task that proposes.
    pub(crate) fn start(
        log: impl EntryWriter,
        levels: Levels,
        clock: Arc<ClusterClock>,
        tasks: &mut Tasks,
    ) -> Arc<Self> {
        let proposer = Arc::new(Proposer {
            levels,
            clock,
            waiting: Mutex::default(),
            arrived: Notify::new(),
            held: AtomicBool::new(false),
            proposing: tokio::sync::Mutex::const_new(()),
            outcomes: Outcomes::default(),
            retention: OnceLock::new(),
        });
        tasks.spawn(proposer.clone().run(log));
        proposer
    }

    /// Submits a batch, and waits until it is committed. `waited` is how long its oldest write has waited at its
    /// member. After [`RemoteError::NotLeader`], the outcome is unknown, and the batch should be retried here or at
    /// another member.
    pub(crate) async fn submit(
        &self,
        mut batch: MemberBatch,
        waited: Duration,
    ) -> RpcResult<BatchResult> {
        self.withdraw_too_new(&mut batch.events);
        self.check(&batch.events)?;
        let (waiter, answer) = oneshot::channel();
        self.waiting.lock().add(batch, waiter, waited);
        self.arrived.notify_one();
        answer.await.unwrap_or(Err(RemoteError::NotLeader))
    }

    /// Proposes the leader's own events, and waits until they are committed. After [`RemoteError::NotLeader`], they
    /// will most likely never be committed.
    pub(crate) async fn submit_own(&self, mut events: Vec<Event>) -> RpcResult<()> {
        let is_dated =
            |event: &Event| matches!(event, Event::RemoveMember { .. } | Event::Expire { .. });
        if let Some(&retention) = self.retention.get()
            && events.iter().any(is_dated)
        {
            // Only the periodic `Time` events know whether the elapsed time may count towards the retention.
            events.insert(
                0,
                Event::ClockTick {
                    at: self.clock.now(),
                    max_elapsed_ms: 0,
                    retention_ms: retention,
                },
            );
        }
        self.check(&events)?;
        let (waiter, answer) = oneshot::channel();
        self.waiting.lock().own.push((events, waiter));
        self.arrived.notify_one();
        answer.await.unwrap_or(Err(RemoteError::NotLeader))
    }

    /// From now on, puts a `Time` event before those of the leader's events that appear in the history. The history
    /// dates them by the last `Time` event, which may otherwise be a minute old.
    pub(crate) fn date_own_events(&self, retention: u64) {
        self.retention.get_or_init(|| retention);
    }

    /// Withdraws the HTTP requests that an older member could not read. Otherwise, they would hold up the registrations
    /// in the same batch.
    fn withdraw_too_new(&self, events: &mut [Event]) {
        for position in 0..events.len() {
            if let Err(error) = self.levels.check(&events[position])
                && withdraw(events, position)
            {
                tracing::warn!(%error, "request not proposed");
            }
        }
    }

    /// Keeps events out of the log that a member could not read. The proposing member has already
    /// checked this, but a member with an older version may have joined since.
    fn check(&self, events: &[Event]) -> RpcResult<()> {
        events
            .iter()
            .try_for_each(|event| self.levels.check(event))
            .map_err(|error| {
                tracing::warn!(%error, "event not proposed");
                RemoteError::Refused(error.to_string())
            })
    }

    /// Rejects all batches until [`resume`](Self::resume), since another member is about to lead. The members will
    /// retry their batches at the new leader.
    pub(crate) fn decline(&self) {
        self.held.store(true, Ordering::Release);
        self.arrived.notify_one();
    }

    /// Like [`pause`](Self::pause), and also waits until the entry in flight is decided.
    pub(crate) async fn hold(&self) {
        self.decline();
        drop(self.proposing.lock().await);
    }

    /// Accepts batches again.
    pub(crate) fn resume(&self) {
        self.held.store(false, Ordering::Release);
        self.arrived.notify_one();
    }

    /// How long the slowest write of about the last second took, or has waited so far.
    pub(crate) fn slowest(&self) -> Duration {
        self.outcomes.slowest()
    }

    /// Returns the outcomes of all proposals so far.
    pub(crate) fn outcomes(&self) -> ProposalCounts {
        self.outcomes.counts()
    }

    async fn run(self: Arc<Self>, log: impl EntryWriter) {
        let mut doubtful = false;
        loop {
            let proposing = self.proposing.lock().await;
            let held = self.held.load(Ordering::Acquire);
            if held || (doubtful && !log.leads().await) {
                drop(proposing);
                self.decline_all().await;
                continue;
            }
            let mut taken = std::mem::take(&mut *self.waiting.lock());
            if taken.batches.is_empty() && taken.own.is_empty() {
                drop(proposing);
                self.arrived.notified().await;
                continue;
            }
            self.withdraw_late(&mut taken);
            doubtful = !propose(&log, taken, &self.outcomes).await;
        }
    }

    /// Drops requests that are so old that their clients have given up.
    fn withdraw_late(&self, taken: &mut Waiting) {
        let now = self.clock.now();
        for (batch, _) in taken.batches.values_mut() {
            let requests = withdraw_late(batch, now);
            if requests > 0 {
                let member = batch.member;
                tracing::info!(member, requests, "dropped changes that arrived too late");
            }
        }
    }

    /// Rejects the waiting batches while there is no quorum. A proposal would stay in the log, and each retry of its
    /// batches would add another entry.
    async fn decline_all(&self) {
        let arrived = self.arrived.notified();
        let turned_away = std::mem::take(&mut *self.waiting.lock());
        let count = turned_away.batches.len() + turned_away.own.len();
        self.outcomes.refused(count);
        for (_, waiter) in turned_away.batches.into_values() {
            let _ = waiter.send(Err(RemoteError::NotLeader));
        }
        for (_, waiter) in turned_away.own {
            let _ = waiter.send(Err(RemoteError::NotLeader));
        }
        arrived.await;
    }
}

/// Proposes the collected batches as one entry, and responds to the callers. Returns whether the entry was committed.
async fn propose(log: &impl EntryWriter, taken: Waiting, outcomes: &Outcomes) -> bool {
    let (batches, waiters): (Vec<_>, Vec<_>) = taken.batches.into_values().unzip();
    let (own, own_waiters): (Vec<_>, Vec<_>) = taken.own.into_iter().unzip();
    let own = own.concat();
    let entry = Proposal {
        batches,
        leader_events: own,
    };
    let begun = Instant::now();
    outcomes.proposed(&entry, taken.since.unwrap_or(begun));
    let written = tokio::time::timeout(GIVE_UP, log.write(entry))
        .await
        .ok()
        .flatten();
    let committed = written.is_some();
    outcomes.decided(committed, begun.elapsed());
    let mut results = written.unwrap_or_default().into_iter().map(Ok);
    for waiter in waiters {
        let answer = results.next().unwrap_or(Err(RemoteError::NotLeader));
        // The member may have stopped waiting; it will retry the batch.
        let _ = waiter.send(answer);
    }
    for waiter in own_waiters {
        let answer = committed.then_some(()).ok_or(RemoteError::NotLeader);
        let _ = waiter.send(answer);
    }
    committed
}

/// Writes entries through openraft.
pub(crate) struct SharedLog {
    pub(crate) raft: Raft,
    pub(crate) rounds: Arc<ReadRound>,
}

impl EntryWriter for SharedLog {
    async fn write(&self, entry: Proposal) -> Option<Vec<BatchResult>> {
        match self.raft.client_write(Arc::new(entry)).await {
            Ok(response) => Some(response.data.results),
            Err(error) => {
                tracing::debug!(%error, "proposal failed");
                None
            }
        }
    }

    async fn leads(&self) -> bool {
        self.rounds.leads().await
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
    pub events: HistogramSnapshot,
}

/// Finds the slowest write of about the last second, including those that still wait.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SlowestWrite {
    /// When the oldest write that is not committed yet began to wait.
    waits_since: Option<Instant>,
    /// Whether an entry is in progress.
    is_proposed: bool,
    /// When writes were last rejected or timed out. Their members retry them immediately.
    undecided: Option<Instant>,
    /// How long the slowest write took, and when it was committed.
    slowest: Option<(Duration, Instant)>,
}

impl SlowestWrite {
    /// Records that an entry is proposed whose oldest write has waited since this time.
    pub(crate) fn proposed(&mut self, since: Instant, now: Instant) {
        let waits_since = self.waits_since(now).unwrap_or(since);
        self.waits_since = Some(waits_since.min(since));
        self.is_proposed = true;
    }

    /// Records that the entry is committed.
    pub(crate) fn committed(&mut self, now: Instant) {
        self.is_proposed = false;
        let took = self
            .waits_since
            .take()
            .map(|since| now.duration_since(since));
        if took >= self.remembered(now) {
            self.slowest = took.map(|took| (took, now));
        }
    }

    /// Records that writes were refused for lack of a quorum, or that their outcome is unknown.
    pub(crate) fn undecided(&mut self, now: Instant) {
        self.waits_since = Some(self.waits_since(now).unwrap_or(now));
        self.is_proposed = false;
        self.undecided = Some(now);
    }

    /// How long the slowest write took, or has waited so far.
    pub(crate) fn get(&self, now: Instant) -> Duration {
        self.waits_since(now)
            .map(|since| now.duration_since(since))
            .max(self.remembered(now))
            .unwrap_or_default()
    }

    /// When the oldest write began to wait, unless its client has given up.
    fn waits_since(&self, now: Instant) -> Option<Instant> {
        let is_repeated = self
            .undecided
            .is_some_and(|last| now.duration_since(last) <= REMEMBERED);
        self.waits_since.filter(|_| self.is_proposed || is_repeated)
    }

    fn remembered(&self, now: Instant) -> Option<Duration> {
        let (took, committed) = self.slowest?;
        (now.duration_since(committed) <= REMEMBERED).then_some(took)
    }
}

/// Counts outcomes.
#[derive(Debug)]
struct Outcomes {
    committed: AtomicU64,
    refused: AtomicU64,
    unknown: AtomicU64,
    durations: Histogram,
    events: Histogram,
    slowest: Mutex<SlowestWrite>,
}

impl Default for Outcomes {
    fn default() -> Self {
        Outcomes {
            committed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
            durations: Histogram::new(LATENCY_BUCKETS_MICROS),
            events: Histogram::new(EVENTS),
            slowest: Mutex::default(),
        }
    }
}

impl Outcomes {
    /// Counts the events of an entry that is about to be proposed. Its oldest write has waited since
    /// this time.
    fn proposed(&self, entry: &Proposal, since: Instant) {
        self.slowest.lock().proposed(since, Instant::now());
        let batches = entry.batches.iter().map(|batch| batch.events.len());
        let events = batches.sum::<usize>() + entry.leader_events.len();
        self.events.observe(events as u64);
    }

    /// Counts an outcome: committed or unknown.
    fn decided(&self, committed: bool, took: Duration) {
        if committed {
            self.slowest.lock().committed(Instant::now());
            self.committed.fetch_add(1, Ordering::Relaxed);
            self.durations.observe_micros(took);
        } else {
            self.slowest.lock().undecided(Instant::now());
            self.unknown.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts rejected batches.
    fn refused(&self, batches: usize) {
        if batches > 0 {
            self.slowest.lock().undecided(Instant::now());
        }
        self.refused.fetch_add(batches as u64, Ordering::Relaxed);
    }

    /// Returns the counts so far.
    fn counts(&self) -> ProposalCounts {
        ProposalCounts {
            committed: self.committed.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
            unknown: self.unknown.load(Ordering::Relaxed),
            durations: self.durations.counts(),
            events: self.events.counts(),
        }
    }

    /// How long the slowest write of about the last second took, or has waited so far.
    fn slowest(&self) -> Duration {
        self.slowest.lock().get(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftlookupd_storage::event::Refusal;
    use tokio::sync::mpsc;

    use super::*;
    use crate::testing::{FakeMetrics, create, levels, run, settle};

    /// A proposed entry, and the sender for its outcome.
    type Proposed = (Proposal, oneshot::Sender<Option<Vec<BatchResult>>>);

    struct FakeLog {
        proposed: mpsc::UnboundedSender<Proposed>,
        leads: Arc<AtomicBool>,
    }

    impl EntryWriter for FakeLog {
        async fn write(&self, entry: Proposal) -> Option<Vec<BatchResult>> {
            let (outcome, decided) = oneshot::channel();
            self.proposed.send((entry, outcome)).unwrap();
            match decided.await {
                Ok(outcome) => outcome,
                // Like openraft without a quorum.
                Err(_) => std::future::pending().await,
            }
        }

        async fn leads(&self) -> bool {
            self.leads.load(Ordering::Acquire)
        }
    }

    /// A proposer, and the log that it writes to.
    struct Scene {
        proposer: Arc<Proposer>,
        proposed: mpsc::UnboundedReceiver<Proposed>,
        leads: Arc<AtomicBool>,
        clock: Arc<ClusterClock>,
        tasks: Tasks,
    }

    impl Scene {
        fn new() -> Scene {
            Scene::at(levels())
        }

        fn at(levels: Levels) -> Scene {
            let (sender, proposed) = mpsc::unbounded_channel();
            let leads = Arc::new(AtomicBool::new(true));
            let log = FakeLog {
                proposed: sender,
                leads: leads.clone(),
            };
            let mut tasks = Tasks::default();
            let clock = Arc::new(ClusterClock::starting_at(0));
            Scene {
                proposer: Proposer::start(log, levels, clock.clone(), &mut tasks),
                proposed,
                leads,
                clock,
                tasks,
            }
        }

        fn lead(&self, leads: bool) {
            self.leads.store(leads, Ordering::Release);
        }

        /// Submits a member's batch. The response appears in the returned slot.
        async fn submit(&mut self, member: MemberId, sequence: u64) -> Slot<BatchResult> {
            let (slot, proposer) = (Slot::default(), self.proposer.clone());
            let answer = slot.clone();
            self.tasks.spawn(async move {
                answer.set(
                    proposer
                        .submit(batch(member, sequence), Duration::ZERO)
                        .await,
                );
            });
            settle().await;
            slot
        }

        async fn submit_own(&mut self, topic: &str) -> Slot<()> {
            let (slot, proposer) = (Slot::default(), self.proposer.clone());
            let (answer, events) = (slot.clone(), vec![create(topic)]);
            self.tasks
                .spawn(async move { answer.set(proposer.submit_own(events).await) });
            settle().await;
            slot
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
    struct Slot<T>(Arc<Mutex<Option<RpcResult<T>>>>);

    impl<T> Default for Slot<T> {
        fn default() -> Self {
            Slot(Arc::default())
        }
    }

    impl<T> Clone for Slot<T> {
        fn clone(&self) -> Self {
            Slot(self.0.clone())
        }
    }

    impl<T: Clone> Slot<T> {
        fn set(&self, answer: RpcResult<T>) {
            *self.0.lock() = Some(answer);
        }

        fn get(&self) -> Option<RpcResult<T>> {
            self.0.lock().clone()
        }
    }

    fn batch(member: MemberId, sequence: u64) -> MemberBatch {
        MemberBatch {
            member,
            incarnation: 1,
            sequence,
            at: 0,
            events: vec![create("t")],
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
        entry
            .batches
            .iter()
            .map(|batch| (batch.member, batch.sequence))
            .collect()
    }

    #[test]
    fn a_request_that_a_member_cannot_read_delays_no_others() {
        run(async {
            let levels = Levels {
                view: FakeMetrics::new(&[&[1, 2]], Some(1)).view(),
                ..levels()
            };
            let mut older = crate::testing::me(2).party();
            older.level -= 1;
            levels.speakers.met(2, &older, "").await.unwrap();
            let mut scene = Scene::at(levels);
            let declared = Event::Declare {
                set: "s".into(),
                topic: "t".into(),
                channel: None,
                declared: true,
            };
            let mixed = MemberBatch {
                events: vec![create("t"), declared],
                ..batch(1, 7)
            };
            let proposer = scene.proposer.clone();
            let submitted = async move { drop(proposer.submit(mixed, Duration::ZERO).await) };
            scene.tasks.spawn(submitted);
            let (entry, _) = scene.entry().await;
            assert_eq!(entry.batches[0].events, [create("t"), Event::Sweep]);
        });
    }

    #[test]
    fn batches_that_arrive_during_an_entry_form_the_next() {
        run(async {
            let mut scene = Scene::new();
            let first = scene.submit(1, 7).await;
            let (entry, outcome) = scene.entry().await;
            assert_eq!(batches(&entry), [(1, 7)]);
            let others = [scene.submit(3, 1).await, scene.submit(2, 4).await];
            let own = [scene.submit_own("a").await, scene.submit_own("b").await];
            assert!(scene.is_idle(), "one entry at a time");
            outcome.send(Some(vec![applied(&[])])).unwrap();
            let (entry, outcome) = scene.entry().await;
            assert_eq!(first.get(), Some(Ok(applied(&[]))));
            assert_eq!(batches(&entry), [(2, 4), (3, 1)]);
            assert_eq!(entry.leader_events, [create("a"), create("b")]);
            let results = vec![applied(&[2]), BatchResult::Superseded];
            outcome.send(Some(results)).unwrap();
            settle().await;
            assert_eq!(others[0].get(), Some(Ok(BatchResult::Superseded)));
            assert_eq!(others[1].get(), Some(Ok(applied(&[2]))));
            assert_eq!(own.map(|own| own.get()), [Some(Ok(())), Some(Ok(()))]);
        });
    }

    #[test]
    fn no_caller_is_answered_before_the_entry_is_committed() {
        run(async {
            let mut scene = Scene::new();
            let (batch, own) = (scene.submit(1, 1).await, scene.submit_own("a").await);
            let (_, first) = scene.entry().await;
            tokio::time::sleep(GIVE_UP - Duration::from_millis(1)).await;
            assert_eq!((batch.get(), own.get()), (None, None));
            first.send(Some(vec![applied(&[])])).unwrap();
            let (_, second) = scene.entry().await;
            settle().await;
            assert_eq!((batch.get(), own.get()), (Some(Ok(applied(&[]))), None));
            second.send(Some(Vec::new())).unwrap();
            settle().await;
            assert_eq!(own.get(), Some(Ok(())));
        });
    }

    #[test]
    fn a_repeated_batch_replaces_the_first() {
        run(async {
            let mut scene = Scene::new();
            scene.submit(1, 1).await;
            let (_, outcome) = scene.entry().await;
            let given_up = scene.submit(2, 5).await;
            let repeated = scene.submit(2, 5).await;
            assert_eq!(given_up.get(), Some(Err(RemoteError::NotLeader)));
            outcome.send(Some(vec![applied(&[])])).unwrap();
            let (entry, outcome) = scene.entry().await;
            assert_eq!(batches(&entry), [(2, 5)]);
            outcome.send(Some(vec![applied(&[])])).unwrap();
            settle().await;
            assert_eq!(repeated.get(), Some(Ok(applied(&[]))));
        });
    }

    #[test]
    fn all_batches_are_declined_after_losing_leadership() {
        run(async {
            let mut scene = Scene::new();
            let proposed = [scene.submit(1, 1).await];
            let (_, outcome) = scene.entry().await;
            let waiting = [scene.submit(2, 1).await, scene.submit(3, 1).await];
            let own = scene.submit_own("a").await;
            scene.lead(false);
            outcome.send(None).unwrap();
            settle().await;
            for slot in proposed.iter().chain(&waiting) {
                assert_eq!(slot.get(), Some(Err(RemoteError::NotLeader)));
            }
            assert_eq!(own.get(), Some(Err(RemoteError::NotLeader)));
            // A proposal would stay in the log, and each retry would add another one.
            let repeated = scene.submit(1, 1).await;
            assert_eq!(repeated.get(), Some(Err(RemoteError::NotLeader)));
            assert!(scene.is_idle());
            scene.lead(true);
            scene.submit(1, 1).await;
            let (entry, outcome) = scene.entry().await;
            assert_eq!(batches(&entry), [(1, 1)]);
            outcome.send(Some(vec![applied(&[])])).unwrap();
            settle().await;
            let counts = scene.proposer.outcomes();
            assert_eq!(
                (counts.committed, counts.refused, counts.unknown),
                (1, 4, 1)
            );
            assert_eq!((counts.durations.total(), counts.events.sum), (1, 2));
        });
    }

    #[test]
    fn an_entry_without_an_outcome_is_abandoned() {
        run(async {
            let mut scene = Scene::new();
            let (batch, own) = (scene.submit(1, 1).await, scene.submit_own("a").await);
            drop(scene.entry().await);
            drop(scene.entry().await);
            scene.lead(false);
            tokio::time::sleep(GIVE_UP * 2).await;
            let unknown =
                BTreeSet::from([batch.get().unwrap().is_err(), own.get().unwrap().is_err()]);
            assert_eq!(unknown, BTreeSet::from([true]));
            scene.submit(2, 1).await;
            assert!(scene.is_idle(), "it may no longer lead");
        });
    }

    #[test]
    fn nothing_is_proposed_while_another_member_is_about_to_lead() {
        run(async {
            let mut scene = Scene::new();
            scene.proposer.hold().await;
            let declined = [scene.submit(1, 1).await, scene.submit(2, 1).await];
            for slot in declined {
                assert_eq!(slot.get(), Some(Err(RemoteError::NotLeader)));
            }
            assert!(scene.is_idle());
            scene.proposer.resume();
            scene.submit(1, 1).await;
            assert_eq!(batches(&scene.entry().await.0), [(1, 1)]);
        });
    }

    #[test]
    fn holding_waits_for_the_entry_in_flight() {
        run(async {
            let mut scene = Scene::new();
            scene.submit(1, 1).await;
            let (_, outcome) = scene.entry().await;
            let waiting = scene.submit(2, 1).await;
            let proposer = scene.proposer.clone();
            let held = tokio::spawn(async move { proposer.hold().await });
            settle().await;
            assert!(!held.is_finished());
            outcome.send(Some(vec![applied(&[])])).unwrap();
            held.await.unwrap();
            settle().await;
            assert_eq!(waiting.get(), Some(Err(RemoteError::NotLeader)));
            assert!(scene.is_idle());
        });
    }

    #[test]
    fn changes_that_waited_too_long_are_not_proposed() {
        run(async {
            let mut scene = Scene::new();
            scene.submit(1, 1).await;
            let (entry, outcome) = scene.entry().await;
            assert_eq!(entry.batches[0].events, [create("t")]);
            // The process is suspended, or the log is slow.
            scene.submit(2, 1).await;
            scene.clock.adopt(60_000);
            outcome.send(Some(vec![applied(&[])])).unwrap();
            let (entry, _) = scene.entry().await;
            assert_eq!(entry.batches[0].events, [Event::Sweep]);
        });
    }

    #[test]
    fn a_write_counts_while_it_waits_and_for_a_second_afterwards() {
        let (start, mut write) = (Instant::now(), SlowestWrite::default());
        let at = |millis| start + Duration::from_millis(millis);
        write.proposed(at(0), at(100));
        assert_eq!(write.get(at(300)).as_millis(), 300);
        write.committed(at(400));
        write.proposed(at(500), at(500));
        write.committed(at(510));
        assert_eq!(write.get(at(1_400)).as_millis(), 400);
        assert_eq!(write.get(at(1_401)), Duration::ZERO);
    }

    #[test]
    fn undecided_writes_wait_for_as_long_as_they_are_repeated() {
        let (start, mut write) = (Instant::now(), SlowestWrite::default());
        let at = |millis| start + Duration::from_millis(millis);
        for again in 0..5 {
            write.undecided(at(900 * again));
        }
        write.proposed(at(4_000), at(4_000));
        assert_eq!(write.get(at(4_100)).as_millis(), 4_100);
        write.undecided(at(4_100));
        assert_eq!(write.get(at(5_101)), Duration::ZERO, "its client gave up");
    }
}
