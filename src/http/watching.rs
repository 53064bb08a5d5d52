//! Waits for responses to change: for long polls, and for `/watch`, which sends each response as a server-sent event.
//!
//! A watcher repeats a read when the registry reports a change of its topic, or when the pending registrations change.
//! Only the newest response matters, so nothing is queued for a slow client: it misses intermediate responses, but
//! never the last one. Responses are compared by their [`BodyHash`].
//!
//! The response to a long poll follows a barrier, like any other read. In a stream, only the first event follows a
//! barrier; later events follow an applied change.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;
use std::vec::IntoIter;

use axum::body::Bytes;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use hyper::body::{Body, Frame};
use raftlookupd_raft::TopicWatch;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::listing::{Listing, Order};
use crate::http::query::QueryParams;
use crate::http::read::RegistryRead;
use crate::http::response::{ApiResponse, BodyHash, BufferedResponse};
use crate::http::{AppState, SharedState};
use crate::net::accept::Slot;
use crate::text::durations::parse_duration;

/// Larger values of `wait` are reduced to this limit.
const MAX_WAIT_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The query parameters `wait` and `index` of a read.
///
/// The extractor ignores malformed queries, as [`Consistency`](crate::http::read::Consistency) does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LongPoll {
    /// How long to wait for a response that differs from the client's; `None` for a plain read.
    wait: Option<Duration>,
    /// The hash of the response that the client already has.
    client_hash: Option<BodyHash>,
}

impl<S: Sync> FromRequestParts<S> for LongPoll {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        // Most reads do not wait, and are not parsed for it. On a short query, `contains` takes longer to set up its
        // search than this takes to finish.
        let may_wait = |query: &&str| query.as_bytes().windows(5).any(|part| part == b"wait=");
        let query = parts.uri.query().filter(may_wait);
        match query.map(QueryParams::parse) {
            Some(Ok(params)) => LongPoll::from_params(&params),
            Some(Err(_)) | None => Ok(LongPoll::default()),
        }
    }
}

impl LongPoll {
    fn from_params(params: &QueryParams) -> Result<LongPoll, HttpError> {
        let wait = params.optional("wait", |text| parse_duration(text).ok())?;
        Ok(LongPoll {
            wait: wait.map(|wait| wait.min(MAX_WAIT_TIMEOUT)),
            client_hash: params.get("index").and_then(|text| BodyHash::parse(&text)),
        })
    }

    /// Whether the client waits for a change.
    pub(super) fn waits(self) -> bool {
        self.wait.is_some()
    }

    /// Responds to a plain read immediately, and to a long poll once the response differs from the client's. A long poll
    /// compares bytes, so its order is always stable.
    pub(super) async fn respond(
        self,
        state: &AppState,
        client: &ClientSocket,
        listing: Listing,
        order: Order,
        read: RegistryRead,
    ) -> Result<ApiResponse, HttpError> {
        match self.wait {
            None => Ok(read.serve_listing(state, client, &listing, order).await),
            // Boxed, so that the futures of plain reads stay small.
            Some(wait) => Box::pin(self.wait_for_change(state, client, listing, wait, read)).await,
        }
    }

    async fn wait_for_change(
        self,
        state: &AppState,
        client: &ClientSocket,
        listing: Listing,
        wait: Duration,
        read: RegistryRead,
    ) -> Result<ApiResponse, HttpError> {
        let started = Instant::now();
        let deadline = started + wait;
        let mut watcher = Watcher::new(state, client, listing, read);
        let mut waited = Duration::ZERO;
        let mut wake_reason = WakeReason::Changed;
        loop {
            let response = watcher.read_response(state).await;
            if Some(response.hash) != self.client_hash || wake_reason != WakeReason::Changed {
                return Ok(response.into_long_poll_response(waited));
            }
            drop(response);
            wake_reason = watcher.wait(state, deadline).await?;
            waited = started.elapsed();
            // This member may have been partitioned while the watcher waited.
            watcher.base_read = watcher.base_read.with_new_barrier(state).await?;
        }
    }
}

/// Why a watcher stops waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    /// The response may have changed.
    Changed,
    /// The deadline has passed.
    TimedOut,
    /// The client has disconnected, the watcher was evicted, or the member is stopping.
    Cancelled,
}

/// Waits for changes on behalf of one client.
pub(super) struct Watcher {
    client: ClientSocket,
    listing: Listing,
    watch: TopicWatch,
    pending_changes: watch::Receiver<u64>,
    /// The generation of the pending registrations when the response was last read.
    pending_generation: Option<u64>,
    base_read: RegistryRead,
    /// When the last response may change without an event.
    expires_at: Option<Instant>,
    /// Acquired when the watcher first waits.
    slot: Option<Slot>,
}

impl Watcher {
    /// Starts to watch a topic, or the list of topics.
    pub(super) fn new(
        state: &AppState,
        client: &ClientSocket,
        listing: Listing,
        read: RegistryRead,
    ) -> Watcher {
        Watcher {
            client: client.clone(),
            watch: read.watch(listing.topic()),
            pending_changes: state.owner.watch_pending(),
            pending_generation: None,
            listing,
            base_read: read,
            expires_at: None,
            slot: None,
        }
    }

    /// Counts this watcher towards the limit of watchers.
    fn acquire_slot(&mut self, state: &AppState) -> Result<(), HttpError> {
        if self.slot.is_none() {
            let slot = state
                .watch_limiter
                .try_acquire(self.client.remote().ip())
                .ok_or(HttpError::TooManyWatchers)?;
            slot.mark_used();
            self.slot = Some(slot);
        }
        Ok(())
    }

    /// Reads the current response.
    async fn read_response(&mut self, state: &AppState) -> BufferedResponse {
        let read = self.base_read.without_new_barrier(state);
        self.expires_at = self
            .listing
            .topic()
            .and_then(|topic| read.time_until_expiry(topic))
            .map(|remaining| Instant::now() + remaining);
        self.pending_generation = find_pending_generation(state, &read, &self.listing).await;
        let response = read
            .serve_listing(state, &self.client, &self.listing, Order::Stable)
            .await;
        response.into_buffered().await
    }

    /// Returns `false` if the watcher is cancelled before the deadline.
    async fn sleep_until(&self, deadline: Instant) -> bool {
        tokio::select! {
            () = tokio::time::sleep_until(deadline) => true,
            () = cancelled(&self.client, &self.slot) => false,
        }
    }

    /// Waits for a change since the response was last read.
    async fn wait(&mut self, state: &AppState, deadline: Instant) -> Result<WakeReason, HttpError> {
        self.acquire_slot(state)?;
        let expires_at = self.expires_at.filter(|expires_at| *expires_at < deadline);
        let cancelled = cancelled(&self.client, &self.slot);
        // A change of any topic is signalled to all watchers, and most of them can go on waiting.
        let pending_changed = async {
            while self.pending_changes.changed().await.is_ok() {
                let read = self.base_read.without_new_barrier(state);
                let generation = find_pending_generation(state, &read, &self.listing).await;
                if generation != self.pending_generation {
                    break;
                }
            }
        };
        tokio::select! {
            () = self.watch.changed() => Ok(WakeReason::Changed),
            () = pending_changed, if self.base_read.includes_pending() => Ok(WakeReason::Changed),
            () = cancelled => Ok(WakeReason::Cancelled),
            () = tokio::time::sleep_until(expires_at.unwrap_or(deadline)) => match expires_at {
                Some(_) => Ok(WakeReason::Changed),
                None => Ok(WakeReason::TimedOut),
            },
        }
    }
}

async fn find_pending_generation(
    state: &AppState,
    read: &RegistryRead,
    listing: &Listing,
) -> Option<u64> {
    let pending = read
        .find_pending(state, || Some(listing.pending_scope()))
        .await;
    pending.ok()?.generation()
}

/// Resolves when the client has disconnected, the watcher is evicted, or the member is stopping.
async fn cancelled(client: &ClientSocket, slot: &Option<Slot>) {
    let evicted = async {
        match slot {
            Some(slot) => slot.evicted().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = client.should_stop_waiting() => {}
        () = evicted => {}
    }
}

/// Interval between comments on an idle stream: shorter than the idle timeouts of proxies, and long enough that
/// thousands of streams cost next to nothing.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// A member that may have missed changes for longer closes its streams, so that clients continue at another member.
const MAX_STALENESS: Duration = Duration::from_secs(10);

/// Responses above this size are built on a thread that other requests wait for, so each client gets at most one such
/// response per [`LARGE_EVENT_INTERVAL`].
const LARGE_EVENT_BYTES: usize = 64 * 1024;
const LARGE_EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after a response could not be built. It doubles up to [`KEEP_ALIVE_INTERVAL`], because some responses are
/// always too large.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Sent at the start of a stream. It makes browsers reconnect one second after the stream has closed.
pub(in crate::http) const RECONNECT_DIRECTIVE: Bytes = Bytes::from_static(b"retry: 1000\n\n");
const KEEP_ALIVE_COMMENT: Bytes = Bytes::from_static(b":\n\n");

/// A stream of server-sent events. The next event is built once hyper has room for it, so a slow client delays only
/// itself, and nothing is queued for it.
pub(in crate::http) struct EventStream {
    chunks: IntoIter<Bytes>,
    next_step: Pin<Box<dyn Future<Output = StreamStep> + Send>>,
}

/// The chunks to send, and the state of the stream afterwards; `None` at the end of the stream.
type StreamStep = Option<(Vec<Bytes>, StreamState)>;

/// The state of a stream between two events.
struct StreamState {
    app_state: SharedState,
    watcher: Watcher,
    /// The hash of the last response that the client has.
    client_hash: Option<BodyHash>,
    /// Whether the response may have changed since it was last read.
    needs_read: bool,
    /// The earliest time for the next read.
    next_read_at: Instant,
    /// The delay if the next response cannot be built.
    retry_delay: Duration,
}

impl EventStream {
    /// Starts a stream of the watcher's responses. The client already has the response with the hash `client_hash`.
    pub(in crate::http) fn new(
        state: SharedState,
        mut watcher: Watcher,
        client_hash: Option<BodyHash>,
    ) -> Result<EventStream, HttpError> {
        watcher.acquire_slot(&state)?;
        let stream_state = StreamState {
            app_state: state,
            watcher,
            client_hash,
            needs_read: true,
            next_read_at: Instant::now(),
            retry_delay: INITIAL_RETRY_DELAY,
        };
        Ok(EventStream {
            chunks: vec![RECONNECT_DIRECTIVE].into_iter(),
            next_step: Box::pin(stream_state.next_step()),
        })
    }
}

impl StreamState {
    /// Waits for the next event or comment.
    async fn next_step(mut self) -> StreamStep {
        // A change that leaves the response as it is sends nothing, so it must not postpone the comment.
        let deadline = Instant::now() + KEEP_ALIVE_INTERVAL;
        loop {
            if self.needs_read {
                // A client that has only closed its sending side still gets the first event.
                if self.next_read_at > Instant::now()
                    && !self.watcher.sleep_until(self.next_read_at).await
                {
                    return None;
                }
                let response = self.watcher.read_response(&self.app_state).await;
                if !response.is_definitive() {
                    self.next_read_at = Instant::now() + self.retry_delay;
                    self.retry_delay = (2 * self.retry_delay).min(KEEP_ALIVE_INTERVAL);
                    // Writing the comment also detects a client that has disconnected.
                    return Some((vec![KEEP_ALIVE_COMMENT], self));
                }
                if let Some(response) = self.record_response(response) {
                    return Some((encode_event(response), self));
                }
            }
            match self.watcher.wait(&self.app_state, deadline).await.ok()? {
                // The stream passed its barrier at the start, and the registry may have diverged since.
                WakeReason::Changed if !self.watcher.base_read.is_current(Duration::MAX) => {
                    return None;
                }
                WakeReason::Changed => self.needs_read = true,
                WakeReason::TimedOut if self.watcher.base_read.is_current(MAX_STALENESS) => {
                    return Some((vec![KEEP_ALIVE_COMMENT], self));
                }
                WakeReason::TimedOut | WakeReason::Cancelled => return None,
            }
        }
    }

    /// Records that the response was read, and returns it if the client does not have it yet.
    fn record_response(&mut self, response: BufferedResponse) -> Option<BufferedResponse> {
        self.needs_read = false;
        self.retry_delay = INITIAL_RETRY_DELAY;
        if response.len() > LARGE_EVENT_BYTES {
            self.next_read_at = Instant::now() + LARGE_EVENT_INTERVAL;
        }
        let is_new = self.client_hash != Some(response.hash);
        self.client_hash = Some(response.hash);
        is_new.then_some(response)
    }
}

/// Encodes a response as a server-sent event. Its JSON has no line breaks.
fn encode_event(response: BufferedResponse) -> Vec<Bytes> {
    let head = format!("id: {}\ndata: ", response.hash);
    let mut chunks = vec![Bytes::from(head)];
    chunks.extend(response.chunks);
    chunks.push(Bytes::from_static(b"\n\n"));
    chunks
}

impl Body for EventStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            let Some((chunks, stream_state)) = ready!(self.next_step.as_mut().poll(cx)) else {
                return Poll::Ready(None);
            };
            self.chunks = chunks.into_iter();
            self.next_step = Box::pin(stream_state.next_step());
        }
    }
}
