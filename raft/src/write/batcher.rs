//! Sends this member's events to the leader, which may be this member. One ordered batch is in flight at a time, and it
//! is retried until its outcome is known. The incarnation and the sequence number of a batch make retries idempotent,
//! like the client sessions of the thesis (6.3).
//!
//! A batch is built when the outcome of the previous batch is known. It contains the queued requests, and the events
//! that the sessions' owner finds missing in the registry at that moment. So an event that is no longer wanted is never
//! proposed. A retry leaves out the requests whose clients have stopped waiting (see `requests`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Refusal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{MemberId, Requester};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::error::{Ending, Failure, Result};
use crate::health::WriteTimes;
use crate::owner::{Room, SharedOwner};
use crate::peer::client::PeerClient;
use crate::peer::message::SubmitBatchRequest;
use crate::read::barrier::Barrier;
use crate::read::clock::ClusterClock;
use crate::tasks::Tasks;
use crate::write::pace::{WritePace, registration_patience};
use crate::write::proposer::Proposer;
use crate::write::requests::{BatchRequests, Pending, Requests, Waiter, withdraw};
use crate::write::space::{DiskSpace, SpaceLevel};

/// The size of one batch. The entry that carries it must reach the followers within a heartbeat
/// interval.
const ROOM: Room = Room {
    first: 0,
    events: 4096,
    bytes: 128 * 1024,
    removals_only: false,
};

/// Pause before a batch is retried, unless the leader changes.
const RETRY: Duration = Duration::from_millis(20);

/// The sequence number of the first batch of an incarnation. Once that batch is applied, the registry rejects the
/// batches of earlier incarnations.
const FENCE: u64 = 1;

/// Timeout for one attempt to learn the cluster's time and state.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Time allowed for the removal of this member to appear in the local registry.
const REMOVAL: Duration = Duration::from_secs(2);

/// Timeout for the leader's response, in round trips. A batch needs two round trips, and perhaps a third if it waits
/// behind another entry. After the timeout, the batch is sent again to the leader known at that time.
const ANSWER: u32 = 4;

/// The upper bound of that timeout. The leader drops requests that are a little older than this.
const LONGEST_ANSWER: Duration = Duration::from_secs(4);

/// Sends batches to the leader.
pub(crate) trait Link: Send + Sync + 'static {
    /// Submits a batch. `None` if its outcome is unknown: retry it.
    fn submit(&self, batch: &MemberBatch) -> impl Future<Output = Option<BatchResult>> + Send;
}

/// The components that the batcher uses.
pub(crate) struct Parts<L> {
    pub(crate) member: MemberId,
    /// Raised when the process starts, and when a snapshot replaces the registry.
    pub(crate) incarnation: watch::Receiver<u64>,
    pub(crate) owner: SharedOwner,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) view: View,
    pub(crate) link: L,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) failure: Failure,
    pub(crate) space: Arc<DiskSpace>,
}

/// A handle to the batcher.
pub(crate) struct Batcher {
    requests: Requests,
    arrived: Arc<Notify>,
    /// Whether a batch must be proposed even if it is empty.
    present: AtomicBool,
    /// The number of events committed.
    committed: AtomicU64,
    /// The number of events in the batch in flight.
    in_flight: AtomicU64,
}

/// A batch in flight, and the callers that wait for its requests.
struct Flight {
    batch: MemberBatch,
    /// Each waiter has the position of its event in the batch.
    waiters: Vec<(usize, Waiter)>,
}

impl Flight {
    /// Prepares the batch for its first transmission or a retry: withdraws the requests whose callers have stopped
    /// waiting, and refreshes the timestamp, which shows the leader that the other callers still wait.
    fn renew(&mut self, clock: &ClusterClock) {
        let events = &mut self.batch.events;
        self.waiters.retain(|(position, waiter)| {
            if waiter.is_closed() {
                withdraw(events, *position);
            }
            !waiter.is_closed()
        });
        if !self.waiters.is_empty() {
            self.batch.at = clock.now();
        }
    }
}

impl Batcher {
    /// Starts the task that sends batches. The task ends with [`Batcher::close`], or when another process turns out to
    /// act for this member.
    pub(crate) fn start(parts: Parts<impl Link>, tasks: &mut Tasks) -> Arc<Self> {
        let batcher = Arc::new(Batcher {
            requests: Requests::default(),
            arrived: parts.owner.waker().clone(),
            present: AtomicBool::new(false),
            committed: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
        });
        tasks.spawn(batcher.clone().run(parts));
        batcher
    }

    /// Queues an event after the earlier requests. `client` is recorded in the history.
    pub(crate) fn submit(&self, event: Event, client: Option<Requester>) -> Result<Pending> {
        let pending = self.requests.push(event, client)?;
        self.arrived.notify_one();
        Ok(pending)
    }

    /// Triggers a batch, even an empty one, which ends this member's absence.
    pub(crate) fn show_presence(&self) {
        self.present.store(true, Ordering::Release);
        self.arrived.notify_one();
    }

    /// Triggers the next batch: events that were held back may be allowed again.
    pub(crate) fn wake(&self) {
        self.arrived.notify_one();
    }

    /// Queues the record of a change that has already happened. It is proposed until it is committed.
    pub(crate) fn record(&self, event: Event, client: Option<Requester>) -> Result<()> {
        self.requests.record(event, client)?;
        self.arrived.notify_one();
        Ok(())
    }

    /// Accepts no more requests and sends no more batches.
    pub(crate) fn close(&self) {
        self.requests.close();
        self.arrived.notify_one();
    }

    /// The number of events waiting to be committed, and of events committed since the start.
    pub(crate) fn counts(&self) -> (usize, u64) {
        let in_flight = self.in_flight.load(Ordering::Relaxed);
        let waiting = self.requests.len() + usize::try_from(in_flight).unwrap_or(usize::MAX);
        (waiting, self.committed.load(Ordering::Relaxed))
    }

    async fn run(self: Arc<Self>, parts: Parts<impl Link>) {
        let mut incarnations = parts.incarnation.clone();
        loop {
            let incarnation = *incarnations.borrow_and_update();
            let ended = tokio::select! {
                biased;
                ended = self.live(&parts, incarnation) => ended,
                changed = incarnations.changed() => changed.is_err(),
            };
            if ended {
                return;
            }
        }
    }

    /// Proposes batches under this incarnation. Returns `true` if no further batches may be
    /// proposed. Dropped when a new incarnation begins, whose first batch fences the one in flight.
    async fn live(&self, parts: &Parts<impl Link>, incarnation: u64) -> bool {
        // The first batch carries the time, so the time must be known.
        if !self.catch_up(parts).await || !self.fence(parts, incarnation).await {
            return true;
        }
        // Earlier incarnations can change nothing from here on, but their effects must be visible
        // here.
        if !self.catch_up(parts).await {
            return true;
        }
        let mut sequence = FENCE;
        loop {
            sequence += 1;
            let Some(mut flight) = self.next_batch(parts, incarnation, sequence).await else {
                return true;
            };
            let Some(result) = self.deliver(parts, &mut flight).await else {
                return true;
            };
            match result {
                BatchResult::Applied { refused } => self.settle(parts, flight, &refused),
                BatchResult::Superseded => return !self.superseded(parts).await,
            }
        }
    }

    /// Waits until this member knows the cluster's time and state. Returns `false` if closed.
    async fn catch_up(&self, parts: &Parts<impl Link>) -> bool {
        while parts.barrier.wait(CATCH_UP).await.is_err() {
            if self.requests.is_closed() {
                return false;
            }
            parts.view.leader_changed(RETRY).await;
        }
        true
    }

    /// Proposes the first batch of an incarnation, without events. Returns `false` if no further
    /// batches may be proposed.
    async fn fence(&self, parts: &Parts<impl Link>, incarnation: u64) -> bool {
        let batch = MemberBatch {
            member: parts.member,
            incarnation,
            sequence: FENCE,
            at: parts.clock.now(),
            events: Vec::new(),
        };
        let mut flight = Flight {
            batch,
            waiters: Vec::new(),
        };
        parts.state.proposes_under(incarnation);
        match self.deliver(parts, &mut flight).await {
            Some(BatchResult::Applied { .. }) => true,
            Some(BatchResult::Superseded) => self.superseded(parts).await,
            None => false,
        }
    }

    /// Stops the member, because another process acts for it or it was removed.
    async fn superseded(&self, parts: &Parts<impl Link>) -> bool {
        self.close();
        // The leader may have applied the removal before this member does.
        let removed = async {
            let row = |db: &RegistrationDb| db.member(parts.member).is_some_and(|row| row.removed);
            while !parts.state.read(row) {
                tokio::time::sleep(RETRY).await;
            }
        };
        let ending = match tokio::time::timeout(REMOVAL, removed).await {
            Ok(()) => {
                let node = parts.view.node(parts.member);
                Ending::removed(&node.unwrap_or_default().name)
            }
            Err(_) => {
                let reason = "this member was removed from the cluster, \
                              or another process runs on a copy of its data";
                Ending::Member(reason.into())
            }
        };
        parts.failure.send_replace(Some(ending));
        false
    }

    /// Waits for events; `None` if the batcher is closed.
    async fn next_batch(
        &self,
        parts: &Parts<impl Link>,
        incarnation: u64,
        sequence: u64,
    ) -> Option<Flight> {
        loop {
            if self.requests.is_closed() {
                return None;
            }
            let present = self.present.swap(false, Ordering::AcqRel);
            let at = parts.clock.now();
            // Requests come first: the owner's events may depend on a request that is not
            // acknowledged yet. A REGISTER that waits while its topic is deleted comes after the
            // delete.
            let with_clients = parts.state.read(RegistrationDb::keeps_history);
            let BatchRequests {
                mut events,
                waiters,
            } = self.requests.take(with_clients);
            let room = Room {
                first: events.len(),
                removals_only: parts.space.is_read_only(),
                ..ROOM
            };
            // Requests were already checked against the free space, one by one.
            let has_more = parts.space.level() < SpaceLevel::Exhausted && {
                let mut owner = parts.owner.lock();
                let propose = |db: &_| owner.propose(incarnation, sequence, at, room, db);
                events.extend(parts.state.read(propose));
                owner.has_more()
            };
            if !events.is_empty() || present {
                self.in_flight.store(events.len() as u64, Ordering::Relaxed);
                let batch = MemberBatch {
                    member: parts.member,
                    incarnation,
                    sequence,
                    at,
                    events,
                };
                return Some(Flight { batch, waiters });
            }
            if has_more {
                tokio::task::yield_now().await
            } else {
                self.arrived.notified().await
            }
        }
    }

    /// Retries the batch until a leader reports its outcome; `None` if closed. A new leader is
    /// tried as soon as it is known, since the old one may hang.
    async fn deliver(&self, parts: &Parts<impl Link>, flight: &mut Flight) -> Option<BatchResult> {
        loop {
            flight.renew(&parts.clock);
            let leader = parts.view.leader();
            let result = tokio::select! {
                result = parts.link.submit(&flight.batch) => result,
                () = parts.view.another_leader(leader) => continue,
            };
            if let Some(result) = result {
                return Some(result);
            }
            if self.requests.is_closed() {
                return None;
            }
            // The rejection may arrive together with the news of the next leader.
            if parts.view.leader() == leader {
                parts.view.leader_changed(RETRY).await;
            }
        }
    }

    /// Reports the outcomes of the requests, which come first in a batch.
    fn settle(&self, parts: &Parts<impl Link>, flight: Flight, refused: &[(u32, Refusal)]) {
        let count = flight.batch.events.len();
        self.in_flight.store(0, Ordering::Relaxed);
        self.committed.fetch_add(count as u64, Ordering::Relaxed);
        let batch = &flight.batch;
        let mut owner = parts.owner.lock();
        owner.committed(batch.incarnation, batch.sequence, refused);
        drop(owner);
        for (position, waiter) in flight.waiters {
            let refusal = refused
                .iter()
                .find(|(refused, _)| usize::try_from(*refused).is_ok_and(|at| at == position));
            // The caller may have stopped waiting.
            let _ = waiter.send(refusal.map_or(Ok(()), |(_, refusal)| Err(*refusal)));
        }
    }
}

/// Submits batches to the leader, local or remote.
#[derive(Clone)]
pub(crate) struct LeaderLink {
    view: View,
    proposer: Arc<Proposer>,
    peers: PeerClient,
    pace: Arc<Mutex<WritePace>>,
}

impl LeaderLink {
    pub(crate) fn new(view: View, proposer: Arc<Proposer>, peers: PeerClient) -> Self {
        let pace = WritePace::new(registration_patience(view.round()));
        LeaderLink {
            view,
            proposer,
            peers,
            pace: Arc::new(Mutex::new(pace)),
        }
    }

    /// How long the last batches took; `None` if there was none yet.
    pub(crate) fn times(&self) -> Option<WriteTimes> {
        self.with_pace(|pace, now| pace.judge(now))
    }

    fn with_pace<T>(&self, act: impl FnOnce(&mut WritePace, std::time::Instant) -> T) -> T {
        let leader = self.view.confirmed_leader();
        let now = Instant::now().into_std();
        let mut pace = self.pace.lock();
        pace.follow(leader, now);
        act(&mut pace, now)
    }

    async fn send(&self, batch: &MemberBatch) -> Option<BatchResult> {
        let waited = self.with_pace(|pace, now| pace.waited(now));
        let deadline = (ANSWER * self.view.round()).min(LONGEST_ANSWER);
        if self.view.leads() {
            let answer = self.proposer.submit(batch.clone(), waited);
            return tokio::time::timeout(deadline, answer).await.ok()?.ok();
        }
        let (id, leader) = self.view.other_leader()?;
        let aged = SubmitBatchRequest {
            batch: batch.clone(),
            waited,
        };
        self.peers
            .call(id, &leader, aged, deadline)
            .await
            .inspect_err(|error| {
                tracing::debug!(leader = leader.name, %error, "the leader did not respond");
            })
            .ok()
    }
}

impl Link for LeaderLink {
    async fn submit(&self, batch: &MemberBatch) -> Option<BatchResult> {
        self.with_pace(WritePace::begin);
        let result = self.send(batch).await;
        if result.is_some() {
            self.with_pace(WritePace::end);
        }
        result
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod link_tests {
    //! Tests batches sent to this member as the leader, to another leader, and without a leader.

    use raftlookupd_storage::event::Proposal;

    use super::*;
    use crate::peer::message::{RemoteError, Request, Response};
    use crate::read::clock::ClusterClock;
    use crate::testing::{FakeMetrics, levels, peers, run};
    use crate::write::proposer::EntryWriter;

    /// Commits every entry, or none in time.
    struct FakeLog {
        commits: bool,
    }

    impl EntryWriter for FakeLog {
        async fn write(&self, entry: Proposal) -> Option<Vec<BatchResult>> {
            if !self.commits {
                std::future::pending().await
            }
            Some(vec![BatchResult::Superseded; entry.batches.len()])
        }

        async fn leads(&self) -> bool {
            true
        }
    }

    /// The response of another leader.
    #[derive(Clone, Copy)]
    enum Other {
        Commits,
        Declines,
        Hangs,
    }

    fn batch() -> MemberBatch {
        MemberBatch {
            member: 1,
            incarnation: 1,
            sequence: 9,
            at: 0,
            events: Vec::new(),
        }
    }

    /// Whether the batch's outcome was decided, and how long that took.
    async fn submit(leader: Option<u64>, commits: bool, other: Other) -> (bool, Duration) {
        let mut tasks = Tasks::default();
        let clock = Arc::new(ClusterClock::starting_at(0));
        let proposer = Proposer::start(FakeLog { commits }, levels(), clock, &mut tasks);
        let peers = peers(move |_, request| async move {
            let Request::SubmitBatch(submitted) = request else {
                panic!("{request:?}");
            };
            assert_eq!(submitted.batch, batch());
            match other {
                Other::Commits => Response::SubmitBatch(BatchResult::Superseded),
                Other::Declines => Response::Error(RemoteError::NotLeader),
                Other::Hangs => std::future::pending().await,
            }
        });
        let view = FakeMetrics::new(&[&[1, 2, 3]], leader).view();
        let link = LeaderLink::new(view, proposer, peers);
        let begun = Instant::now();
        let result = link.submit(&batch()).await;
        (result == Some(BatchResult::Superseded), begun.elapsed())
    }

    #[test]
    fn only_a_committing_leader_decides_the_outcome() {
        run(async {
            let (at_once, late) = (
                Duration::ZERO,
                ANSWER * FakeMetrics::new(&[], None).view().round(),
            );
            for (leader, commits, other, expected) in [
                (Some(1), true, Other::Hangs, (true, at_once)),
                (Some(1), false, Other::Commits, (false, late)),
                (Some(2), false, Other::Commits, (true, at_once)),
                (Some(2), true, Other::Declines, (false, at_once)),
                (Some(2), true, Other::Hangs, (false, late)),
                (None, true, Other::Commits, (false, at_once)),
            ] {
                let (decided, took) = submit(leader, commits, other).await;
                let about = Duration::from_millis(took.as_millis() as u64);
                assert_eq!((decided, about), expected, "{leader:?} leads");
            }
        });
    }
}
