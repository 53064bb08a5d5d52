//! Makes openraft's AppendEntries calls to one follower, with different timeouts than openraft 0.9.
//!
//! - **Entries** get more time. openraft gives a follower one heartbeat interval to respond, then drops the call and
//!   retries it, so a follower with a slower disk or link could never respond. Here a call continues after its caller
//!   has timed out, and the retry waits for the same response. If the call itself fails, the next one carries
//!   no further entries. Otherwise each call to a very slow disk would need another sync, and none would succeed.
//! - **Heartbeats** delay nothing. openraft sends a follower one message at a time, and announces each commit with a
//!   heartbeat, so the next entries would wait for the response to that heartbeat. But entries carry the commit index
//!   too. So a heartbeat is delayed briefly and dropped if entries follow, which halves the messages per write. It is
//!   not delayed if the follower's reads wait for the commit index. Heartbeats also continue while entries take long,
//!   since the follower would campaign otherwise.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::types::{LogId, TypeConfig, Vote};

/// The AppendEntries calls to one follower. Dropping the stream cancels them.
pub(crate) struct ReplicationStream<E> {
    send_append: Arc<SendAppend<E>>,
    read_signal: Arc<Notify>,
    /// The call with entries. It only makes progress while a caller awaits it.
    in_flight: Option<InFlightAppend<E>>,
    /// The entries of the last call, if it has failed.
    failed: Option<EntryRange>,
    /// The last entry that the follower has acknowledged.
    acknowledged: Option<LogId>,
    /// Created with the first entries. Before that, openraft may be using the connection to confirm its leadership,
    /// which needs a real response from the follower.
    heartbeats: Option<Heartbeats>,
}

struct InFlightAppend<E> {
    range: EntryRange,
    response: AppendFuture<E>,
}

/// The entries that an AppendEntries request asks the follower to store.
#[derive(Clone, Copy)]
struct EntryRange {
    vote: Vote,
    /// The entry before the first one.
    previous: Option<LogId>,
    last: Option<LogId>,
}

impl EntryRange {
    fn from_request(request: &AppendRequest) -> Self {
        EntryRange {
            vote: request.vote,
            previous: request.prev_log_id,
            last: last_log_id(request),
        }
    }

    /// Whether this range is a prefix of `other`, so that a response to this range also applies to `other`.
    fn is_prefix_of(&self, other: &EntryRange) -> bool {
        self.vote == other.vote && self.previous == other.previous && self.last <= other.last
    }
}

impl<E: Send + 'static> ReplicationStream<E> {
    /// `read_signal` is notified when the follower's reads wait for the commit index.
    pub(crate) fn new(send_append: Arc<SendAppend<E>>, read_signal: Arc<Notify>) -> Self {
        ReplicationStream {
            send_append,
            read_signal,
            in_flight: None,
            failed: None,
            acknowledged: None,
            heartbeats: None,
        }
    }

    /// Returns the response to this request. If a call for the same entries or a prefix of them is still in flight, its
    /// response is used; otherwise a new call is made. Dropping the future leaves the call in flight.
    pub(crate) async fn append(&mut self, mut request: AppendRequest) -> Result<AppendResponse, E> {
        if request.entries.is_empty() {
            return match &self.heartbeats {
                Some(heartbeats) if request.prev_log_id <= self.acknowledged => {
                    Ok(self.send_heartbeat(heartbeats, request))
                }
                _ => (self.send_append)(request).await,
            };
        }
        let range = EntryRange::from_request(&request);
        let can_reuse = |in_flight: &InFlightAppend<E>| in_flight.range.is_prefix_of(&range);
        if self.in_flight.as_ref().is_some_and(can_reuse) {
            if let Some(heartbeats) = &self.heartbeats {
                self.send_heartbeat(heartbeats, to_heartbeat(&request));
            }
        } else {
            if let Some(heartbeats) = &self.heartbeats {
                heartbeats.cancel_scheduled();
            }
            if let Some(failed) = self
                .failed
                .take()
                .filter(|failed| failed.is_prefix_of(&range))
            {
                request
                    .entries
                    .retain(|entry| Some(entry.log_id) <= failed.last);
            }
            let range = EntryRange::from_request(&request);
            let response = (self.send_append)(request);
            self.in_flight = Some(InFlightAppend { range, response });
        }
        let heartbeats = self.heartbeats.get_or_insert_default();
        let (in_flight, acknowledged) = (&mut self.in_flight, &mut self.acknowledged);
        tokio::select! {
            biased;
            (sent_range, response) = poll_fn(|context| poll_in_flight(in_flight, context)) => {
                let mut response = response.inspect_err(|_| self.failed = Some(sent_range))?;
                // A reused or repeated call may have sent only a prefix of the entries.
                if matches!(response, AppendResponse::Success) && sent_range.last < range.last {
                    response = AppendResponse::PartialSuccess(sent_range.last);
                }
                match &response {
                    AppendResponse::Success => *acknowledged = range.last.max(*acknowledged),
                    AppendResponse::PartialSuccess(last) => *acknowledged = (*last).max(*acknowledged),
                    AppendResponse::Conflict | AppendResponse::HigherVote(_) => {}
                }
                Ok(response)
            }
            vote = heartbeats.wait_for_higher_vote() => Ok(AppendResponse::HigherVote(vote)),
        }
    }

    /// Schedules a heartbeat and reports success immediately, since the follower has already acknowledged everything
    /// that the heartbeat claims. Only a follower of another leader would respond differently.
    fn send_heartbeat(&self, heartbeats: &Heartbeats, request: AppendRequest) -> AppendResponse {
        if let Some(vote) = *heartbeats.higher_vote.borrow() {
            return AppendResponse::HigherVote(vote);
        }
        heartbeats.schedule(request, &self.send_append, &self.read_signal);
        AppendResponse::Success
    }
}

/// The entry up to which a follower has the leader's log after it has accepted this request.
pub(crate) fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}

/// The heartbeat that openraft would send if it had no entries.
fn to_heartbeat(request: &AppendRequest) -> AppendRequest {
    AppendRequest {
        entries: Vec::new(),
        ..*request
    }
}

/// Polls the call in flight, and clears it when it is complete. Pending if there is no call.
fn poll_in_flight<E>(
    in_flight: &mut Option<InFlightAppend<E>>,
    context: &mut Context<'_>,
) -> Poll<(EntryRange, Result<AppendResponse, E>)> {
    let Some(call) = in_flight else {
        return Poll::Pending;
    };
    let response = ready!(call.response.as_mut().poll(context));
    let range = call.range;
    *in_flight = None;
    Poll::Ready((range, response))
}

/// A call in progress.
pub(crate) type AppendFuture<E> = Pin<Box<dyn Future<Output = Result<AppendResponse, E>> + Send>>;

/// Makes a call to the follower.
pub(crate) type SendAppend<E> = dyn Fn(AppendRequest) -> AppendFuture<E> + Send + Sync;

pub(crate) type AppendResponse = AppendEntriesResponse<MemberId>;
pub(crate) type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// If this many heartbeats are in flight, the follower or the link is slow or down.
const MAX_CONCURRENT_HEARTBEATS: usize = 4;

/// How long a heartbeat waits for entries that would replace it, unless the follower's reads wait for the commit index.
const HEARTBEAT_DELAY: Duration = Duration::from_millis(2);

/// At least one heartbeat is sent in this time, even under constant writes, because only heartbeats measure the round
/// trip without the disk.
const MAX_HEARTBEAT_GAP: Duration = Duration::from_millis(100);

#[derive(Default)]
struct NextHeartbeat {
    request: Option<AppendRequest>,
    /// Whether a task is waiting to send it.
    is_scheduled: bool,
    last_sent: Option<Instant>,
}

impl NextHeartbeat {
    fn take(&mut self) -> Option<AppendRequest> {
        let request = self.request.take()?;
        self.last_sent = Some(Instant::now());
        Some(request)
    }
}

/// The heartbeats to one follower. Dropping this cancels them.
#[derive(Default)]
struct Heartbeats {
    calls: Mutex<JoinSet<()>>,
    next: Arc<Mutex<NextHeartbeat>>,
    /// The follower's vote, if it is higher than its leader's.
    higher_vote: watch::Sender<Option<Vote>>,
}

impl Heartbeats {
    /// Sends a heartbeat soon, or when an earlier one completes. Of the waiting heartbeats, only the latest is sent.
    fn schedule<E: Send + 'static>(
        &self,
        request: AppendRequest,
        send_append: &Arc<SendAppend<E>>,
        read_signal: &Arc<Notify>,
    ) {
        let mut calls = self.calls.lock();
        while calls.try_join_next().is_some() {}
        let mut next = self.next.lock();
        next.request = Some(request);
        if next.is_scheduled || calls.len() == MAX_CONCURRENT_HEARTBEATS {
            return;
        }
        next.is_scheduled = true;
        drop(next);
        let (next, higher) = (self.next.clone(), self.higher_vote.clone());
        let (send_append, read_signal) = (send_append.clone(), read_signal.clone());
        calls.spawn(async move {
            let signalled = tokio::time::timeout(HEARTBEAT_DELAY, read_signal.notified()).await;
            let mut request = {
                let mut next = next.lock();
                next.is_scheduled = false;
                next.take()
            };
            if signalled.is_ok() && request.is_none() {
                // Entries have replaced the heartbeat. The read may wait for their commit.
                read_signal.notify_one();
            }
            while let Some(heartbeat) = request {
                if let Ok(AppendResponse::HigherVote(vote)) = send_append(heartbeat).await {
                    higher.send_replace(Some(vote));
                }
                request = next.lock().take();
            }
        });
    }

    /// Drops the waiting heartbeat, because entries that carry the same information are about to be sent.
    fn cancel_scheduled(&self) {
        let mut next = self.next.lock();
        let is_recent = |sent: Instant| sent.elapsed() < MAX_HEARTBEAT_GAP;
        if next.last_sent.is_some_and(is_recent) {
            next.request = None;
        }
    }

    /// Waits until the follower reports a higher vote.
    async fn wait_for_higher_vote(&self) -> Vote {
        let mut higher = self.higher_vote.subscribe();
        loop {
            if let Some(vote) = *higher.borrow_and_update() {
                return vote;
            }
            if higher.changed().await.is_err() {
                // Cannot happen while `self` exists.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// One signal per follower, which is notified when the follower's reads wait for the commit index. Clones share the
/// signals.
#[derive(Clone, Default)]
pub(crate) struct ReadSignals(Arc<Mutex<BTreeMap<MemberId, Arc<Notify>>>>);

impl ReadSignals {
    /// The signal of one follower. A notification is kept until a task waits for it.
    pub(crate) fn for_follower(&self, follower: MemberId) -> Arc<Notify> {
        let mut signals = self.0.lock();
        signals.entry(follower).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    //! Plays the part of openraft: makes calls, drops them, and repeats them.

    use std::task::Waker;

    use tokio::sync::oneshot;

    use super::*;
    use crate::consensus::fixtures::{self, blank_entry, log_id};
    use crate::tests::fixtures::settle;

    type Outcome = Result<AppendResponse, String>;

    /// A follower whose responses the test controls, and its caller.
    struct Fixture {
        received: Arc<Mutex<Vec<ReceivedCall>>>,
        calls: ReplicationStream<String>,
        read_signal: Arc<Notify>,
    }

    struct ReceivedCall {
        entries: usize,
        committed: Option<LogId>,
        response: Option<oneshot::Sender<Outcome>>,
    }

    impl Fixture {
        fn new() -> Self {
            let received = Arc::new(Mutex::new(Vec::new()));
            let follower = received.clone();
            let send_append = move |request: AppendRequest| -> AppendFuture<String> {
                let (response, responded) = oneshot::channel();
                follower.lock().push(ReceivedCall {
                    entries: request.entries.len(),
                    committed: request.leader_commit,
                    response: Some(response),
                });
                Box::pin(async move { responded.await.unwrap() })
            };
            let read_signal = Arc::<Notify>::default();
            Fixture {
                received,
                calls: ReplicationStream::new(Arc::new(send_append), read_signal.clone()),
                read_signal,
            }
        }

        /// Drops the request unless it completes immediately.
        fn poll_append(&mut self, request: AppendRequest) -> Option<Outcome> {
            let mut received = std::pin::pin!(self.calls.append(request));
            let mut context = Context::from_waker(Waker::noop());
            match received.as_mut().poll(&mut context) {
                Poll::Ready(outcome) => Some(outcome),
                Poll::Pending => None,
            }
        }

        /// Like `poll_append`, and then lets time pass, so that heartbeats are sent.
        async fn attempt(&mut self, request: AppendRequest) -> Option<Outcome> {
            let outcome = self.poll_append(request);
            self.pass_time().await;
            outcome
        }

        async fn pass_time(&self) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        /// The number of entries in each call.
        fn calls(&self) -> Vec<usize> {
            let received = self.received.lock();
            received.iter().map(|received| received.entries).collect()
        }

        fn committed(&self, call: usize) -> Option<LogId> {
            self.received.lock()[call].committed
        }

        async fn respond(&self, call: usize, outcome: Outcome) {
            let response = self.received.lock()[call].response.take();
            response.unwrap().send(outcome).unwrap();
            self.pass_time().await;
        }

        fn is_dropped(&self, call: usize) -> bool {
            let received = self.received.lock();
            received[call].response.as_ref().unwrap().is_closed()
        }
    }

    /// The entries after 5, up to this one.
    fn entries_up_to(last: u64) -> AppendRequest {
        AppendRequest {
            entries: (6..=last).map(blank_entry).collect(),
            ..heartbeat(5)
        }
    }

    /// A heartbeat after entry 5.
    fn heartbeat(committed: u64) -> AppendRequest {
        AppendRequest {
            prev_log_id: Some(log_id(5)),
            ..fixtures::heartbeat(committed)
        }
    }

    /// A follower that has been sent the entries up to 7, and has not responded.
    async fn fixture_with_call() -> Fixture {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.attempt(entries_up_to(7)).await, None);
        fixture
    }

    fn success() -> Option<Outcome> {
        Some(Ok(AppendResponse::Success))
    }

    #[tokio::test(start_paused = true)]
    async fn a_retried_call_gets_the_response_to_the_first() {
        let mut fixture = fixture_with_call().await;
        assert_eq!(fixture.attempt(entries_up_to(7)).await, None);
        assert_eq!(fixture.calls(), [2, 0], "and one heartbeat");
        fixture.respond(0, Ok(AppendResponse::Success)).await;
        assert_eq!(fixture.attempt(entries_up_to(7)).await, success());
        // The response is used only once.
        assert_eq!(fixture.attempt(entries_up_to(7)).await, None);
        assert_eq!(fixture.calls(), [2, 0, 0, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_retried_call_with_more_entries_gets_a_partial_success() {
        let mut fixture = fixture_with_call().await;
        fixture.respond(0, Ok(AppendResponse::Success)).await;
        let partial = AppendResponse::PartialSuccess(Some(log_id(7)));
        assert_eq!(fixture.attempt(entries_up_to(9)).await, Some(Ok(partial)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_call_is_repeated_without_the_newer_entries() {
        let mut fixture = fixture_with_call().await;
        fixture.respond(0, Err("timeout".into())).await;
        let failure = Some(Err("timeout".into()));
        assert_eq!(fixture.poll_append(entries_up_to(7)), failure);
        assert_eq!(fixture.poll_append(entries_up_to(9)), None);
        fixture.respond(1, Ok(AppendResponse::Success)).await;
        let partial = AppendResponse::PartialSuccess(Some(log_id(7)));
        assert_eq!(fixture.poll_append(entries_up_to(9)), Some(Ok(partial)));
        assert_eq!(fixture.poll_append(entries_up_to(9)), None);
        let mut with_entries = fixture.calls();
        with_entries.retain(|entries| *entries > 0);
        assert_eq!(with_entries, [2, 2, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_for_other_entries_is_a_new_call() {
        let other_vote = AppendRequest {
            vote: Vote::new_committed(2, 1),
            ..entries_up_to(7)
        };
        let elsewhere = AppendRequest {
            prev_log_id: Some(log_id(4)),
            ..entries_up_to(7)
        };
        for other in [other_vote, elsewhere, entries_up_to(6)] {
            let mut fixture = fixture_with_call().await;
            assert_eq!(fixture.attempt(other).await, None);
            assert!(fixture.is_dropped(0) && !fixture.is_dropped(1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_entries_waits_for_the_follower() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.attempt(heartbeat(5)).await, None);
        assert!(fixture.is_dropped(0));
        assert_eq!(fixture.attempt(heartbeat(5)).await, None);
        assert_eq!(fixture.calls(), [0, 0]);
    }

    /// A follower that has acknowledged entries, and is sent them again.
    async fn fixture_after_ack() -> Fixture {
        let mut fixture = fixture_with_call().await;
        fixture.respond(0, Ok(AppendResponse::Success)).await;
        assert_eq!(fixture.attempt(entries_up_to(7)).await, success());
        fixture.received.lock().clear();
        assert_eq!(fixture.attempt(entries_up_to(7)).await, None);
        fixture
    }

    #[tokio::test(start_paused = true)]
    async fn only_acknowledged_entries_are_claimed() {
        let mut fixture = fixture_after_ack().await;
        let ahead = AppendRequest {
            prev_log_id: Some(log_id(8)),
            ..heartbeat(8)
        };
        assert_eq!(fixture.attempt(ahead).await, None);
        assert_eq!(fixture.attempt(heartbeat(8)).await, success());
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_delay_nothing() {
        let mut fixture = fixture_after_ack().await;
        for committed in 10..20 {
            assert_eq!(fixture.attempt(heartbeat(committed)).await, success());
        }
        assert_eq!(fixture.calls(), [2, 0, 0, 0, 0], "the most calls at once");
        fixture.respond(3, Err("lost".into())).await;
        assert_eq!(fixture.calls().len(), 6);
        assert_eq!(fixture.committed(5), Some(log_id(19)), "the last one");
        fixture.respond(5, Ok(AppendResponse::Success)).await;
        assert_eq!(fixture.calls().len(), 6);
        drop(fixture.calls);
        tokio::task::yield_now().await;
        let received = fixture.received.lock();
        let mut waiting = received
            .iter()
            .filter_map(|received| received.response.as_ref());
        assert!(waiting.all(oneshot::Sender::is_closed));
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_wait_for_entries_but_not_when_the_follower_reads() {
        let mut fixture = fixture_after_ack().await;
        fixture.respond(0, Ok(AppendResponse::Success)).await;
        assert_eq!(fixture.attempt(entries_up_to(7)).await, success());
        fixture.received.lock().clear();
        assert_eq!(fixture.poll_append(heartbeat(6)), success());
        assert_eq!(fixture.poll_append(heartbeat(7)), success());
        settle().await;
        assert!(fixture.calls().is_empty());
        fixture.pass_time().await;
        assert_eq!(fixture.calls(), [0], "one for both");
        assert_eq!(fixture.committed(0), Some(log_id(7)));

        fixture.read_signal.notify_one();
        assert_eq!(fixture.poll_append(heartbeat(8)), success());
        settle().await;
        assert_eq!(fixture.calls(), [0, 0], "at once");

        assert_eq!(fixture.poll_append(heartbeat(9)), success());
        assert_eq!(fixture.poll_append(entries_up_to(9)), None);
        // The read waits for the commit of these entries, not for that heartbeat.
        fixture.read_signal.notify_one();
        settle().await;
        assert_eq!(fixture.calls(), [0, 0, 4], "entries instead");
        assert_eq!(fixture.poll_append(heartbeat(10)), success());
        settle().await;
        assert_eq!(fixture.calls(), [0, 0, 4, 0], "at once");
    }

    #[tokio::test(start_paused = true)]
    async fn a_higher_vote_and_a_failure_are_reported() {
        let mut fixture = fixture_with_call().await;
        fixture.respond(0, Err("lost".into())).await;
        let outcome = fixture.attempt(entries_up_to(7)).await;
        assert_eq!(outcome, Some(Err("lost".into())));
        assert_eq!(fixture.attempt(entries_up_to(7)).await, None);
        let higher = || Ok(AppendResponse::HigherVote(Vote::new(2, 3)));
        fixture.respond(1, higher()).await;
        assert_eq!(fixture.attempt(entries_up_to(7)).await, Some(higher()));
    }
}
