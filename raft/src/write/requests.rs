//! Queues the single events of HTTP requests, in order and each with its own outcome.
//!
//! A request whose client has stopped waiting is withdrawn from the queue, or from its batch. A client that was told
//! that the outcome is unknown may retry the change elsewhere, and nsqds may register again, and the first request must
//! not take effect after that. So a request reaches the leader's log within seconds, or never:
//!
//! - The member resends its batch without the request. All versions of a batch have the same sequence number, so only
//!   the first one that is committed counts.
//! - The leader drops the request from a batch that was sent too long ago, because the batch may have waited in a
//!   socket buffer or in the leader's own queue. Membership changes are dropped in the same way.
//!
//! A request that is in the log cannot be withdrawn. Without a quorum it stays undecided. It may take effect when the
//! quorum returns, but always before any later write.
//!
//! The positions in a batch never change, since the outcomes of its events are matched by position.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_storage::event::{Event, MemberBatch, Refusal};
use raftlookupd_storage::registry::values::{Requester, UnixMillis};
use tokio::sync::oneshot;

use crate::error::{Error, Result};
use crate::timing::MAX_REQUEST_AGE;

/// Limits the requests that wait for a leader. Further requests are rejected.
const MAX_QUEUE_BYTES: usize = 4 * 1024 * 1024;

const MAX_REQUESTS_PER_BATCH: usize = 256;

/// The approximate size of a request without its names, in bytes.
const REQUEST_OVERHEAD_BYTES: usize = 64;

/// Reports the outcome of a request.
pub(crate) type Waiter = oneshot::Sender<std::result::Result<(), Refusal>>;

/// A future for the outcome of a request, which is `Ok` once the request is committed. Dropping the future withdraws
/// the request.
#[derive(Debug)]
pub struct SubmittedEvent {
    outcome: oneshot::Receiver<std::result::Result<(), Refusal>>,
    id: u64,
    requests: RequestQueue,
}

impl SubmittedEvent {
    /// Cancels the request. Returns `true` if it was still queued, so it will certainly not be
    /// proposed.
    pub(crate) fn withdraw(&mut self) -> bool {
        let mut queue = self.requests.queue();
        // The queue is in order.
        let position = queue
            .waiting
            .binary_search_by_key(&self.id, |waiting| waiting.id);
        let withdrawn = position.ok().and_then(|at| queue.waiting.remove(at));
        queue.bytes -= withdrawn.as_ref().map_or(0, |waiting| waiting.bytes);
        withdrawn.is_some()
    }
}

impl Drop for SubmittedEvent {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Future for SubmittedEvent {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.outcome)
            .poll(context)
            .map(|received| match received {
                // The leader received it too late.
                Ok(Err(WITHDRAWN_REFUSAL)) => Err(Error::NoQuorum),
                Ok(outcome) => outcome.map_err(Error::EventRejected),
                Err(_) => Err(Error::OutcomeUnknown),
            })
    }
}

/// The queued requests. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestQueue(Arc<Mutex<QueueState>>);

#[derive(Debug, Default)]
struct QueueState {
    waiting: VecDeque<QueuedRequest>,
    bytes: usize,
    last_id: u64,
    closed: bool,
}

#[derive(Debug)]
struct QueuedRequest {
    id: u64,
    bytes: usize,
    event: Event,
    /// The HTTP client, for the history.
    client: Option<Requester>,
    /// `None` for an event that records what has already happened. Such an event is retried until it is committed.
    waiter: Option<Waiter>,
}

impl RequestQueue {
    /// Queues a request, for as long as its client waits.
    pub(crate) fn push(&self, event: Event, client: Option<Requester>) -> Result<SubmittedEvent> {
        let (waiter, outcome) = oneshot::channel();
        let id = self.enqueue(event, client, Some(waiter))?;
        Ok(SubmittedEvent {
            outcome,
            id,
            requests: self.clone(),
        })
    }

    /// Queues the record of a change that has already happened.
    pub(crate) fn push_detached(&self, event: Event, client: Option<Requester>) -> Result<()> {
        self.enqueue(event, client, None).map(|_| ())
    }

    /// Returns the number of the request.
    fn enqueue(
        &self,
        event: Event,
        client: Option<Requester>,
        waiter: Option<Waiter>,
    ) -> Result<u64> {
        let mut queue = self.queue();
        if queue.closed {
            return Err(Error::Stopping);
        }
        let bytes = estimated_size(&event);
        if queue.bytes + bytes > MAX_QUEUE_BYTES {
            return Err(Error::QueueFull);
        }
        queue.bytes += bytes;
        queue.last_id += 1;
        let id = queue.last_id;
        queue.waiting.push_back(QueuedRequest {
            id,
            bytes,
            event,
            client,
            waiter,
        });
        Ok(id)
    }

    /// Takes the requests for the next batch. Returns their events, and each waiter with the position of its event. If
    /// `with_clients`, each event is preceded by the event that names its client.
    pub(crate) fn take_batch(&self, with_clients: bool) -> (Vec<Event>, Vec<(usize, Waiter)>) {
        let queue = &mut *self.queue();
        let count = queue.waiting.len().min(MAX_REQUESTS_PER_BATCH);
        let (mut events, mut waiters) = (Vec::new(), Vec::new());
        for request in queue.waiting.drain(..count) {
            queue.bytes -= request.bytes;
            let client = request.client.filter(|_| with_clients);
            events.extend(client.map(|client| Event::RequestedBy { client }));
            waiters.extend(request.waiter.map(|waiter| (events.len(), waiter)));
            events.push(request.event);
        }
        (events, waiters)
    }

    pub(crate) fn len(&self) -> usize {
        self.queue().waiting.len()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue().closed
    }

    /// Accepts no more requests.
    pub(crate) fn close(&self) {
        self.queue().closed = true;
    }

    fn queue(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock()
    }
}

/// The approximate size of a request, in memory and on the wire.
fn estimated_size(event: &Event) -> usize {
    let names = match event {
        Event::CreateChannel { topic, channel } | Event::DeleteChannel { topic, channel } => {
            topic.len() + channel.len()
        }
        Event::CreateTopic { topic } | Event::DeleteTopic { topic } => topic.len(),
        Event::Tombstone { topic, node, .. } => topic.len() + node.len(),
        Event::Pin { topic, channel, .. } => topic.len() + channel.as_ref().map_or(0, String::len),
        Event::Declare {
            set,
            topic,
            channel,
            ..
        } => set.len() + topic.len() + channel.as_ref().map_or(0, String::len),
        // Never requested over HTTP.
        _ => 1024,
    };
    names + REQUEST_OVERHEAD_BYTES
}

/// Takes the place of a withdrawn event. Only the leader may propose this event, so every version refuses it in a
/// member's batch.
pub(crate) const WITHDRAWN_EVENT: Event = Event::Sweep;

/// Withdraws those of an owner's events that it no longer wants.
pub fn withdraw_obsolete(events: &mut [Event], is_obsolete: impl Fn(&Event) -> bool) {
    for event in events.iter_mut().filter(|event| is_obsolete(event)) {
        *event = WITHDRAWN_EVENT;
    }
}

/// The refusal of [`WITHDRAWN_EVENT`]. The registry must never refuse a real request in this way, or its client would
/// be told that there is no quorum. A test checks that.
const WITHDRAWN_REFUSAL: Refusal = Refusal::NotAttached;

const MAX_REQUEST_AGE_MS: UnixMillis = MAX_REQUEST_AGE.as_millis() as UnixMillis;

/// Whether a request was sent so long ago that its client has given up, by the cluster's clock.
pub(crate) fn is_expired(sent: UnixMillis, now: UnixMillis) -> bool {
    now.saturating_sub(sent) > MAX_REQUEST_AGE_MS
}

/// Withdraws the request at this position, and the event that names its client. Returns `false` for an
/// event that is proposed whether a client waits or not.
pub(crate) fn withdraw(events: &mut [Event], position: usize) -> bool {
    let Some([before @ .., request]) = events.get_mut(..=position) else {
        return false;
    };
    if !has_waiting_client(request) {
        return false;
    }
    *request = WITHDRAWN_EVENT;
    if let [.., client @ Event::RequestedBy { .. }] = before {
        *client = WITHDRAWN_EVENT;
    }
    true
}

/// Withdraws all requests of an expired batch. Returns their number.
pub(crate) fn withdraw_expired(batch: &mut MemberBatch, now: UnixMillis) -> usize {
    if !is_expired(batch.at, now) {
        return 0;
    }
    let positions = 0..batch.events.len();
    positions
        .filter(|position| withdraw(&mut batch.events, *position))
        .count()
}

/// Whether a client waits for the outcome of this kind of event, or a member that creates or deletes a name by itself. The
/// record of what an operator has already done is proposed however late it is.
fn has_waiting_client(event: &Event) -> bool {
    match event {
        Event::CreateTopic { .. }
        | Event::DeleteTopic { .. }
        | Event::CreateChannel { .. }
        | Event::DeleteChannel { .. }
        | Event::Tombstone { .. }
        | Event::Pin { .. }
        | Event::Declare { .. } => true,
        Event::Attach { .. }
        | Event::Claim { .. }
        | Event::Release { .. }
        | Event::Detach { .. }
        | Event::SetActive { .. }
        | Event::Vacate { .. }
        | Event::Away { .. }
        | Event::Expire { .. }
        | Event::ExpireName { .. }
        | Event::RemoveMember { .. }
        | Event::Sweep
        | Event::RequestedBy { .. }
        | Event::ClockTick { .. }
        | Event::UpdateIdle { .. }
        | Event::AdminAction { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::event::BatchResult;
    use raftlookupd_storage::registry::db::RegistrationDb;

    use super::*;
    use crate::tests::fixtures::{create_topic, first_batch, proposal_of};

    #[test]
    fn a_request_withdrawn_in_time_leaves_nothing_behind() {
        let requests = RequestQueue::default();
        let mut first = requests.push(create_topic("first"), None).unwrap();
        let mut second = requests.push(create_topic("second"), None).unwrap();
        let third = requests.push(create_topic("third"), None).unwrap();
        requests
            .push_detached(create_topic("recorded"), None)
            .unwrap();
        assert!(first.withdraw());
        // Its client has closed the connection.
        drop(third);
        let (events, waiters) = requests.take_batch(true);
        assert_eq!(events, ["second", "recorded"].map(create_topic));
        assert_eq!(waiters.len(), 1);
        assert!(!second.withdraw(), "it may be committed");
        assert_eq!(requests.queue().bytes, 0);
    }

    #[test]
    fn the_queue_is_bounded() {
        let requests = RequestQueue::default();
        let mut kept = Vec::new();
        let refused = loop {
            match requests.push(create_topic(&"t".repeat(64)), None) {
                Ok(submitted) => kept.push(submitted),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, Error::QueueFull));
        assert!(kept.len() * (64 + REQUEST_OVERHEAD_BYTES) <= MAX_QUEUE_BYTES);
        requests.close();
        assert!(matches!(
            requests.push(create_topic("t"), None),
            Err(Error::Stopping)
        ));
    }

    fn client() -> Requester {
        Requester {
            address: "10.0.0.1:5000".into(),
            token: None,
        }
    }

    fn requested_by() -> Event {
        Event::RequestedBy { client: client() }
    }

    /// The refusals of a batch with these events in an empty registry, and the topics afterwards.
    fn apply(events: Vec<Event>) -> (Vec<(u32, Refusal)>, Vec<String>) {
        let (mut db, proposal) = (RegistrationDb::new(), proposal_of(first_batch(1, events)));
        let results = db.apply(&proposal).unwrap().results;
        let [BatchResult::Applied { refused }] = &results[..] else {
            panic!("{results:?}");
        };
        (refused.clone(), db.topics().map(String::from).collect())
    }

    #[test]
    fn clients_are_named_before_their_requests() {
        let [a, b] = ["a", "b"].map(create_topic);
        for (with_clients, expected, positions) in [
            (true, vec![a.clone(), requested_by(), b.clone()], [0, 2]),
            (false, vec![a, b], [0, 1]),
        ] {
            let requests = RequestQueue::default();
            let _first = requests.push(create_topic("a"), None).unwrap();
            let _second = requests.push(create_topic("b"), Some(client())).unwrap();
            let (events, waiters) = requests.take_batch(with_clients);
            assert_eq!(events, expected);
            let found = waiters.iter().map(|(position, _)| *position);
            assert_eq!(found.collect::<Vec<_>>(), positions);
        }
    }

    #[test]
    fn a_request_is_withdrawn_with_its_client() {
        let [a, b, c] = ["a", "b", "c"].map(create_topic);
        let all = [a, requested_by(), b, c];
        for (position, withdrawn) in [(0, 0..1), (2, 1..3), (3, 3..4), (4, 0..0)] {
            let (mut events, mut expected) = (all.clone(), all.clone());
            expected[withdrawn].fill(WITHDRAWN_EVENT);
            assert_eq!(withdraw(&mut events, position), position < 4);
            assert_eq!(events, expected, "{position}");
        }
    }

    #[test]
    fn a_withdrawn_request_has_no_effect() {
        let mut events = vec![requested_by(), create_topic("a"), create_topic("b")];
        withdraw(&mut events, 1);
        let refused = vec![(0, WITHDRAWN_REFUSAL), (1, WITHDRAWN_REFUSAL)];
        assert_eq!(apply(events), (refused, vec!["b".into()]));
        assert_eq!(apply(vec![create_topic("b")]).1, ["b"]);
    }

    /// One request of each kind.
    fn all_requests() -> Vec<Event> {
        let topic = || "orders".to_string();
        let channel = || "billing".to_string();
        vec![
            create_topic("a"),
            Event::DeleteTopic { topic: topic() },
            Event::CreateChannel {
                topic: topic(),
                channel: channel(),
            },
            Event::DeleteChannel {
                topic: topic(),
                channel: channel(),
            },
            Event::Tombstone {
                topic: topic(),
                node: "host:4151".into(),
                at: 0,
            },
            Event::Pin {
                topic: topic(),
                channel: None,
                pinned: true,
            },
            Event::Declare {
                set: "s".into(),
                topic: topic(),
                channel: None,
                declared: true,
            },
        ]
    }

    #[test]
    fn no_request_is_refused_like_a_withdrawn_one() {
        let alone = all_requests().into_iter().map(|request| vec![request]);
        for events in alone.chain([all_requests()]) {
            let (refused, _) = apply(events.clone());
            for (position, refusal) in refused {
                assert_ne!(refusal, WITHDRAWN_REFUSAL, "{position} of {events:?}");
            }
        }
    }

    #[test]
    fn only_requests_are_dropped_from_an_old_batch() {
        let change = || Event::AdminAction {
            change: "cluster remove b".into(),
        };
        let kept = || vec![Event::Sweep, requested_by(), change()];
        let requests = all_requests();
        let count = requests.len();
        let mut batch = first_batch(1, [kept(), requests].concat());
        let (original, deadline) = (batch.clone(), batch.at + MAX_REQUEST_AGE_MS);
        assert_eq!(withdraw_expired(&mut batch, deadline), 0);
        assert_eq!(batch, original);
        assert_eq!(withdraw_expired(&mut batch, deadline + 1), count);
        let expected = [kept(), vec![WITHDRAWN_EVENT; count]].concat();
        assert_eq!(batch.events, expected);
    }
}
