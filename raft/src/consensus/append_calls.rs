//! Makes openraft's AppendEntries calls to one follower, with different timeouts than openraft 0.9.
//!
//! - **Entries** get more time. openraft gives a follower one heartbeat interval to respond, then drops the call and
//!   retries it, so a follower with a slower disk or link could never respond. Here a call continues after its caller
//!   has timed out, and the retry waits for the same response.
//! - **Heartbeats** delay nothing. openraft sends a follower one message at a time, and announces each commit with a
//!   heartbeat, so the next entries would wait for the response to that heartbeat. But entries carry the commit index
//!   too. So a heartbeat is delayed briefly and dropped if entries follow, which halves the messages per write. It is
//!   not delayed if the follower's reads wait for the commit index. Heartbeats also continue while entries take long,
//!   since the follower would campaign otherwise.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::types::{LogId, TypeConfig, Vote};

/// The AppendEntries calls to one follower. Dropping the stream cancels them.
pub(crate) struct AppendCalls<E> {
    caller: Arc<Caller<E>>,
    read_signal: Arc<Notify>,
    /// The call with entries. It only makes progress while a caller awaits it.
    pending: Option<Pending<E>>,
    /// The last entry that the follower has acknowledged.
    acknowledged: Option<LogId>,
    /// Created with the first entries. Before that, openraft may be using the connection to confirm its leadership,
    /// which needs a real response from the follower.
    heartbeats: Option<Heartbeats>,
}

struct Pending<E> {
    range: Range,
    answer: Calling<E>,
}

/// The entries that an AppendEntries request asks the follower to store.
#[derive(Clone, Copy)]
struct Range {
    vote: Vote,
    /// The entry before the first one.
    previous: Option<LogId>,
    last: Option<LogId>,
}

impl Range {
    fn of(request: &Append) -> Self {
        let last = request.entries.last().map(|entry| entry.log_id);
        Range {
            vote: request.vote,
            previous: request.prev_log_id,
            last: last.or(request.prev_log_id),
        }
    }

    /// Whether this range is a prefix of `other`, so that a response to this range also applies to `other`.
    fn begins(&self, other: &Range) -> bool {
        self.vote == other.vote && self.previous == other.previous && self.last <= other.last
    }
}

impl<E: Send + 'static> AppendCalls<E> {
    /// `read_signal` is notified when the follower's reads wait for the commit index.
    pub(crate) fn new(caller: Arc<Caller<E>>, read_signal: Arc<Notify>) -> Self {
        AppendCalls {
            caller,
            read_signal,
            pending: None,
            acknowledged: None,
            heartbeats: None,
        }
    }

    /// Returns the response to this request. If a call for the same entries or a prefix of them is still in flight, its
    /// response is used; otherwise a new call is made. Dropping the future leaves the call in flight.
    pub(crate) async fn append(&mut self, request: Append) -> Result<Appended, E> {
        if request.entries.is_empty() {
            return match &self.heartbeats {
                Some(heartbeats) if request.prev_log_id <= self.acknowledged => {
                    Ok(self.beat(heartbeats, request))
                }
                _ => (self.caller)(request).await,
            };
        }
        let range = Range::of(&request);
        let joins = |pending: &Pending<E>| pending.range.begins(&range);
        if self.pending.as_ref().is_some_and(joins) {
            if let Some(heartbeats) = &self.heartbeats {
                self.beat(heartbeats, heartbeat_before(&request));
            }
        } else {
            if let Some(heartbeats) = &self.heartbeats {
                heartbeats.supersede();
            }
            let answer = (self.caller)(request);
            self.pending = Some(Pending { range, answer });
        }
        let heartbeats = self
            .heartbeats
            .get_or_insert_with(|| Heartbeats::new(self.read_signal.clone()));
        let (pending, acknowledged) = (&mut self.pending, &mut self.acknowledged);
        tokio::select! {
            biased;
            (asked, answer) = poll_fn(|context| poll(pending, context)) => {
                let answer = answer.map(|answer| answer_to(&range, &asked, answer))?;
                match &answer {
                    Appended::Success => *acknowledged = range.last.max(*acknowledged),
                    Appended::PartialSuccess(last) => *acknowledged = (*last).max(*acknowledged),
                    Appended::Conflict | Appended::HigherVote(_) => {}
                }
                Ok(answer)
            }
            vote = heartbeats.refused() => Ok(Appended::HigherVote(vote)),
        }
    }

    /// Schedules a heartbeat and reports success immediately, since the follower has already acknowledged everything
    /// that the heartbeat claims. Only a follower of another leader would respond differently.
    fn beat(&self, heartbeats: &Heartbeats, request: Append) -> Appended {
        match heartbeats.higher_vote() {
            Some(vote) => Appended::HigherVote(vote),
            None => {
                heartbeats.beat(request, &self.caller);
                Appended::Success
            }
        }
    }
}

/// The heartbeat that openraft would send if it had no entries.
fn heartbeat_before(request: &Append) -> Append {
    Append {
        vote: request.vote,
        prev_log_id: request.prev_log_id,
        entries: Vec::new(),
        leader_commit: request.leader_commit,
    }
}

/// Derives the response for `wanted_range` from the response to `sent_range`, which is a prefix of it.
fn answer_to(wanted: &Range, asked: &Range, answer: Appended) -> Appended {
    match answer {
        Appended::Success if asked.last < wanted.last => Appended::PartialSuccess(asked.last),
        other => other,
    }
}

/// Polls the call in flight, and clears it when it is complete. Pending if there is no call.
fn poll<E>(
    pending: &mut Option<Pending<E>>,
    context: &mut Context<'_>,
) -> Poll<(Range, Result<Appended, E>)> {
    let Some(calling) = pending else {
        return Poll::Pending;
    };
    let Poll::Ready(answer) = calling.answer.as_mut().poll(context) else {
        return Poll::Pending;
    };
    let range = calling.range;
    *pending = None;
    Poll::Ready((range, answer))
}

/// A call in progress.
pub(crate) type Calling<E> = Pin<Box<dyn Future<Output = Result<Appended, E>> + Send>>;

/// Makes a call to the follower.
pub(crate) type Caller<E> = dyn Fn(Append) -> Calling<E> + Send + Sync;

/// The response to an AppendEntries request.
pub(crate) type Appended = AppendEntriesResponse<MemberId>;
/// An AppendEntries request.
pub(crate) type Append = AppendEntriesRequest<TypeConfig>;

/// If this many heartbeats are in flight, the follower or the link is slow or down.
const MOST: usize = 4;

/// How long a heartbeat waits for entries that would replace it, unless the follower's reads wait for the commit index.
const PAUSE: Duration = Duration::from_millis(2);

/// At least one heartbeat is sent in this time, even under constant writes, because only heartbeats measure the round
/// trip without the disk.
const MEASURED: Duration = Duration::from_millis(100);

/// The next heartbeat.
#[derive(Default)]
struct Next {
    request: Option<Append>,
    /// Whether a task is waiting to send it.
    awaited: bool,
    /// When the last heartbeat was sent.
    sent: Option<Instant>,
}

impl Next {
    fn take(&mut self) -> Option<Append> {
        let request = self.request.take()?;
        self.sent = Some(Instant::now());
        Some(request)
    }
}

/// The heartbeats to one follower. Dropping this cancels them.
pub(crate) struct Heartbeats {
    calls: Mutex<JoinSet<()>>,
    next: Arc<Mutex<Next>>,
    read_signal: Arc<Notify>,
    /// The follower's vote, if it is higher than its leader's.
    higher: watch::Sender<Option<Vote>>,
}

impl Heartbeats {
    /// `read_signal` is notified when the follower's reads wait for the commit index.
    pub(crate) fn new(read_signal: Arc<Notify>) -> Self {
        Heartbeats {
            calls: Mutex::default(),
            next: Arc::default(),
            read_signal,
            higher: watch::Sender::new(None),
        }
    }

    /// Sends a heartbeat soon, or when an earlier one completes. Of the waiting heartbeats, only the latest is sent.
    pub(crate) fn beat<E: Send + 'static>(&self, request: Append, caller: &Arc<Caller<E>>) {
        let mut calls = self.calls.lock();
        while calls.try_join_next().is_some() {}
        let mut next = self.next.lock();
        next.request = Some(request);
        if next.awaited || calls.len() == MOST {
            return;
        }
        next.awaited = true;
        drop(next);
        let (next, higher, caller) = (self.next.clone(), self.higher.clone(), caller.clone());
        let read_signal = self.read_signal.clone();
        calls.spawn(async move {
            let signalled = tokio::time::timeout(PAUSE, read_signal.notified()).await;
            let mut request = {
                let mut next = next.lock();
                next.awaited = false;
                next.take()
            };
            if signalled.is_ok() && request.is_none() {
                // Entries have replaced the heartbeat. The read may wait for their commit.
                read_signal.notify_one();
            }
            while let Some(heartbeat) = request {
                if let Ok(Appended::HigherVote(vote)) = caller(heartbeat).await {
                    higher.send_replace(Some(vote));
                }
                request = next.lock().take();
            }
        });
    }

    /// Drops the waiting heartbeat, because entries that carry the same information are about to be sent.
    fn supersede(&self) {
        let mut next = self.next.lock();
        if next.sent.is_some_and(|sent| sent.elapsed() < MEASURED) {
            next.request = None;
        }
    }

    /// The higher vote because of which the follower rejects its leader, if any.
    fn higher_vote(&self) -> Option<Vote> {
        *self.higher.borrow()
    }

    /// Waits until the follower reports a higher vote.
    pub(crate) async fn refused(&self) -> Vote {
        let mut higher = self.higher.subscribe();
        loop {
            if let Some(vote) = *higher.borrow_and_update() {
                return vote;
            }
            if higher.changed().await.is_err() {
                // Cannot happen while `self` exists.
                std::future::pending().await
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
    pub(crate) fn of(&self, follower: MemberId) -> Arc<Notify> {
        let mut signals = self.0.lock();
        signals.entry(follower).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    //! Plays the part of openraft: makes calls, drops them, and repeats them.

    use std::task::Waker;

    use openraft::EntryPayload;
    use tokio::sync::oneshot;

    use super::*;
    use crate::testing::settle;
    use crate::types::{Entry, LeaderId};

    type Outcome = Result<Appended, String>;

    /// A follower whose responses the test controls, and its caller.
    struct Scene {
        asked: Arc<Mutex<Vec<Asked>>>,
        calls: AppendCalls<String>,
        read_signal: Arc<Notify>,
    }

    struct Asked {
        entries: usize,
        committed: Option<LogId>,
        answer: Option<oneshot::Sender<Outcome>>,
    }

    impl Scene {
        fn new() -> Self {
            let asked = Arc::new(Mutex::new(Vec::new()));
            let follower = asked.clone();
            let caller = move |request: Append| -> Calling<String> {
                let (answer, answered) = oneshot::channel();
                follower.lock().push(Asked {
                    entries: request.entries.len(),
                    committed: request.leader_commit,
                    answer: Some(answer),
                });
                Box::pin(async move { answered.await.unwrap() })
            };
            let read_signal = Arc::<Notify>::default();
            Scene {
                asked,
                calls: AppendCalls::new(Arc::new(caller), read_signal.clone()),
                read_signal,
            }
        }

        /// Drops the request unless it completes immediately.
        fn ask(&mut self, request: Append) -> Option<Outcome> {
            let mut asked = std::pin::pin!(self.calls.append(request));
            let mut context = Context::from_waker(Waker::noop());
            match asked.as_mut().poll(&mut context) {
                Poll::Ready(outcome) => Some(outcome),
                Poll::Pending => None,
            }
        }

        /// Like `poll_append`, and then lets time pass, so that heartbeats are sent.
        async fn attempt(&mut self, request: Append) -> Option<Outcome> {
            let outcome = self.ask(request);
            self.pass_time().await;
            outcome
        }

        async fn pass_time(&self) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        /// The number of entries in each call.
        fn calls(&self) -> Vec<usize> {
            let asked = self.asked.lock();
            asked.iter().map(|asked| asked.entries).collect()
        }

        fn committed(&self, call: usize) -> Option<LogId> {
            self.asked.lock()[call].committed
        }

        async fn answers(&self, call: usize, outcome: Outcome) {
            let answer = self.asked.lock()[call].answer.take();
            answer.unwrap().send(outcome).unwrap();
            self.pass_time().await;
        }

        fn is_dropped(&self, call: usize) -> bool {
            let asked = self.asked.lock();
            asked[call].answer.as_ref().unwrap().is_closed()
        }
    }

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId::new(1, 1), index)
    }

    /// The entries after 5, up to this one.
    fn upto(last: u64) -> Append {
        let entries = (6..=last).map(|index| Entry {
            log_id: id(index),
            payload: EntryPayload::Blank,
        });
        Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(5)),
            entries: entries.collect(),
            leader_commit: Some(id(5)),
        }
    }

    /// A heartbeat that announces entries up to this one as committed.
    fn heartbeat(committed: u64) -> Append {
        Append {
            leader_commit: Some(id(committed)),
            ..upto(5)
        }
    }

    fn success() -> Option<Outcome> {
        Some(Ok(Appended::Success))
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_call_gets_the_answer_to_the_first() {
        let mut scene = Scene::new();
        for _ in 0..2 {
            assert_eq!(scene.attempt(upto(7)).await, None);
        }
        assert_eq!(scene.calls(), [2, 0], "and one heartbeat");
        scene.answers(0, Ok(Appended::Success)).await;
        assert_eq!(scene.attempt(upto(7)).await, success());
        assert_eq!(
            scene.attempt(upto(7)).await,
            None,
            "the response is used once"
        );
        assert_eq!(scene.calls(), [2, 0, 0, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_call_with_more_entries_gets_a_partial_answer() {
        let mut scene = Scene::new();
        assert_eq!(scene.attempt(upto(7)).await, None);
        scene.answers(0, Ok(Appended::Success)).await;
        let answer = scene.attempt(upto(9)).await;
        assert_eq!(answer, Some(Ok(Appended::PartialSuccess(Some(id(7))))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_for_other_entries_is_a_new_call() {
        let other_vote = Append {
            vote: Vote::new_committed(2, 1),
            ..upto(7)
        };
        let elsewhere = Append {
            prev_log_id: Some(id(4)),
            ..upto(7)
        };
        for other in [other_vote, elsewhere, upto(6)] {
            let mut scene = Scene::new();
            assert_eq!(scene.attempt(upto(7)).await, None);
            assert_eq!(scene.attempt(other).await, None);
            assert!(scene.is_dropped(0) && !scene.is_dropped(1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_entries_waits_for_the_follower() {
        let mut scene = Scene::new();
        assert_eq!(scene.attempt(heartbeat(5)).await, None);
        assert!(scene.is_dropped(0));
        assert_eq!(scene.attempt(heartbeat(5)).await, None);
        assert_eq!(scene.calls(), [0, 0]);
    }

    /// A follower that has acknowledged entries, and is sent them again.
    async fn acknowledged() -> Scene {
        let mut scene = Scene::new();
        assert_eq!(scene.attempt(upto(7)).await, None);
        scene.answers(0, Ok(Appended::Success)).await;
        assert_eq!(scene.attempt(upto(7)).await, success());
        scene.asked.lock().clear();
        assert_eq!(scene.attempt(upto(7)).await, None);
        scene
    }

    #[tokio::test(start_paused = true)]
    async fn only_acknowledged_entries_are_claimed() {
        let mut scene = acknowledged().await;
        let ahead = Append {
            prev_log_id: Some(id(8)),
            ..heartbeat(8)
        };
        assert_eq!(scene.attempt(ahead).await, None);
        assert_eq!(scene.attempt(heartbeat(8)).await, success());
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_delay_nothing() {
        let mut scene = acknowledged().await;
        for committed in 10..20 {
            assert_eq!(scene.attempt(heartbeat(committed)).await, success());
        }
        assert_eq!(scene.calls(), [2, 0, 0, 0, 0], "the most calls at once");
        scene.answers(3, Err("lost".into())).await;
        assert_eq!(scene.calls().len(), 6);
        assert_eq!(scene.committed(5), Some(id(19)), "the last one");
        scene.answers(5, Ok(Appended::Success)).await;
        assert_eq!(scene.calls().len(), 6);
        drop(scene.calls);
        tokio::task::yield_now().await;
        let asked = scene.asked.lock();
        let mut waiting = asked.iter().filter_map(|asked| asked.answer.as_ref());
        assert!(waiting.all(oneshot::Sender::is_closed));
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_wait_for_entries_but_not_when_the_follower_reads() {
        let mut scene = acknowledged().await;
        scene.answers(0, Ok(Appended::Success)).await;
        assert_eq!(scene.attempt(upto(7)).await, success());
        scene.asked.lock().clear();
        assert_eq!(scene.ask(heartbeat(6)), success());
        assert_eq!(scene.ask(heartbeat(7)), success());
        settle().await;
        assert!(scene.calls().is_empty());
        scene.pass_time().await;
        assert_eq!(scene.calls(), [0], "one for both");
        assert_eq!(scene.committed(0), Some(id(7)));

        scene.read_signal.notify_one();
        assert_eq!(scene.ask(heartbeat(8)), success());
        settle().await;
        assert_eq!(scene.calls(), [0, 0], "at once");

        assert_eq!(scene.ask(heartbeat(9)), success());
        assert_eq!(scene.ask(upto(9)), None);
        // The read waits for the commit of these entries, not for that heartbeat.
        scene.read_signal.notify_one();
        settle().await;
        assert_eq!(scene.calls(), [0, 0, 4], "entries instead");
        assert_eq!(scene.ask(heartbeat(10)), success());
        settle().await;
        assert_eq!(scene.calls(), [0, 0, 4, 0], "at once");
    }

    #[tokio::test(start_paused = true)]
    async fn a_higher_vote_and_a_failure_are_reported() {
        let mut scene = Scene::new();
        assert_eq!(scene.attempt(upto(7)).await, None);
        scene.answers(0, Err("lost".into())).await;
        assert_eq!(scene.attempt(upto(7)).await, Some(Err("lost".into())));
        assert_eq!(scene.attempt(upto(7)).await, None);
        let higher = || Ok(Appended::HigherVote(Vote::new(2, 3)));
        scene.answers(1, higher()).await;
        assert_eq!(scene.attempt(upto(7)).await, Some(higher()));
    }
}
