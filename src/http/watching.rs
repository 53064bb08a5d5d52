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
use raftlookupd_raft::Watch;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::accept::Slot;
use crate::durations::parse_duration;
use crate::http::answer::{Answer, Complete, Index};
use crate::http::arguments::Arguments;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::pages::Listing;
use crate::http::read::RegistryRead;
use crate::http::{Context, Shared};

/// Larger values of `wait` are reduced to this limit.
const LONGEST_WAIT: Duration = Duration::from_secs(10 * 60);

/// The query parameters `wait` and `index` of a read.
///
/// The extractor ignores malformed queries, as [`Consistency`](crate::http::read::Consistency) does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LongPoll {
    /// How long to wait for a response that differs from the client's; `None` for a plain read.
    wait: Option<Duration>,
    /// The hash of the response that the client already has.
    seen: Option<Index>,
}

impl<S: Sync> FromRequestParts<S> for LongPoll {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        // Most reads do not wait, and are not parsed for it.
        let query = parts.uri.query().filter(|query| query.contains("wait="));
        match query.map(Arguments::parse) {
            Some(Ok(arguments)) => LongPoll::of(&arguments),
            Some(Err(_)) | None => Ok(LongPoll::default()),
        }
    }
}

impl LongPoll {
    fn of(arguments: &Arguments) -> Result<LongPoll, HttpError> {
        let wait = arguments
            .get("wait")
            .map(|wait| parse_duration(&wait))
            .transpose()
            .map_err(|_| HttpError::InvalidArg("WAIT"))?;
        Ok(LongPoll {
            wait: wait.map(|wait| wait.min(LONGEST_WAIT)),
            seen: arguments.get("index").and_then(|text| Index::parse(&text)),
        })
    }

    /// Responds to a plain read immediately, and to a long poll once the response differs from the client's.
    pub(super) async fn answer(
        self,
        context: &Context,
        client: &ClientSocket,
        listing: Listing,
        read: RegistryRead,
    ) -> Result<Answer, HttpError> {
        match self.wait {
            None => Ok(read.list(context, client, &listing).await),
            // Boxed, so that the futures of plain reads stay small.
            Some(wait) => {
                Box::pin(self.wait_for_another(context, client, listing, wait, read)).await
            }
        }
    }

    async fn wait_for_another(
        self,
        context: &Context,
        client: &ClientSocket,
        listing: Listing,
        wait: Duration,
        read: RegistryRead,
    ) -> Result<Answer, HttpError> {
        let started = Instant::now();
        let until = started + wait;
        let mut watcher = Watcher::new(context, client, listing, read);
        let mut waited = Duration::ZERO;
        let mut woken = Woken::Changed;
        loop {
            let answer = watcher.ask(context).await;
            if Some(answer.index) != self.seen || woken != Woken::Changed {
                return Ok(answer.into_answer(waited));
            }
            drop(answer);
            woken = watcher.wait(context, until).await?;
            waited = started.elapsed();
            watcher.renew(context).await?;
        }
    }
}

/// Why a watcher stops waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Woken {
    /// The response may have changed.
    Changed,
    /// The deadline has passed.
    TimeUp,
    /// The client has disconnected, the watcher was evicted, or the member is stopping.
    Ended,
}

/// Waits for changes on behalf of one client.
pub(super) struct Watcher {
    client: ClientSocket,
    listing: Listing,
    watch: Watch,
    pending: watch::Receiver<()>,
    begun: RegistryRead,
    /// When the last response may change without an event.
    expires: Option<Instant>,
    /// Acquired when the watcher first waits.
    slot: Option<Slot>,
}

impl Watcher {
    /// Starts to watch a topic, or the list of topics.
    pub(super) fn new(
        context: &Context,
        client: &ClientSocket,
        listing: Listing,
        read: RegistryRead,
    ) -> Watcher {
        Watcher {
            client: client.clone(),
            watch: read.watch(listing.topic()),
            pending: context.keeper.watch_pending(),
            listing,
            begun: read,
            expires: None,
            slot: None,
        }
    }

    /// Counts this watcher towards the limit of watchers.
    fn admit(&mut self, context: &Context) -> Result<(), HttpError> {
        if self.slot.is_none() {
            let slot = context.watch_slots.try_enter(self.client.remote().ip());
            let slot = slot.ok_or(HttpError::TooManyWatchers)?;
            slot.requested();
            self.slot = Some(slot);
        }
        Ok(())
    }

    /// Whether this member's staleness is within the limit, or the client accepts stale responses anyway.
    fn is_current(&self, within: Duration) -> bool {
        self.begun.is_current(within)
    }

    /// Waits for a new barrier, because this member may have been partitioned while the watcher waited.
    async fn renew(&mut self, context: &Context) -> Result<(), HttpError> {
        self.begun = self.begun.renewed(context).await?;
        Ok(())
    }

    /// Reads the current response.
    async fn ask(&mut self, context: &Context) -> Complete {
        let read = self.begun.again(context);
        self.expires = self
            .listing
            .topic()
            .and_then(|topic| read.until_expiry(topic))
            .map(|left| Instant::now() + left);
        let answer = read.list(context, &self.client, &self.listing).await;
        answer.complete().await
    }

    /// Returns `false` if the watcher is cancelled before the deadline.
    async fn pause(&self, until: Instant) -> bool {
        tokio::select! {
            () = tokio::time::sleep_until(until) => true,
            () = ended(&self.client, &self.slot) => false,
        }
    }

    /// Waits for a change since the response was last read.
    async fn wait(&mut self, context: &Context, until: Instant) -> Result<Woken, HttpError> {
        self.admit(context)?;
        let expires = self.expires.filter(|expires| *expires < until);
        let ended = ended(&self.client, &self.slot);
        tokio::select! {
            () = self.watch.changed() => Ok(Woken::Changed),
            Ok(()) = self.pending.changed(), if self.begun.includes_pending() => Ok(Woken::Changed),
            () = ended => Ok(Woken::Ended),
            () = tokio::time::sleep_until(expires.unwrap_or(until)) => match expires {
                Some(_) => Ok(Woken::Changed),
                None => Ok(Woken::TimeUp),
            },
        }
    }
}

/// Resolves when the client has disconnected, the watcher is evicted, or the member is stopping.
async fn ended(client: &ClientSocket, slot: &Option<Slot>) {
    let displaced = async {
        match slot {
            Some(slot) => slot.displaced().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = client.left() => {}
        () = displaced => {}
    }
}

/// Interval between comments on an idle stream: shorter than the idle timeouts of proxies, and long enough that
/// thousands of streams cost next to nothing.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// A member that may have missed changes for longer closes its streams, so that clients continue at another member.
const OUT_OF_SYNC: Duration = Duration::from_secs(10);

/// Responses above this size are built on a thread that other requests wait for, so each client gets at most one such
/// response per [`LARGE_EVENT_INTERVAL`].
const LARGE: usize = 64 * 1024;
const LARGE_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after a response could not be built. It doubles up to [`KEEP_ALIVE_INTERVAL`], because some responses are
/// always too large.
const RETRY: Duration = Duration::from_secs(5);

/// Sent at the start of a stream. It makes browsers reconnect one second after the stream has closed.
pub(in crate::http) const RECONNECT: Bytes = Bytes::from_static(b"retry: 1000\n\n");
const COMMENT: Bytes = Bytes::from_static(b":\n\n");

/// A stream of server-sent events. The next event is built once hyper has room for it, so a slow client delays only
/// itself, and nothing is queued for it.
pub(in crate::http) struct Events {
    chunks: IntoIter<Bytes>,
    next: Pin<Box<dyn Future<Output = Next> + Send>>,
}

/// The chunks to send, and the state of the stream afterwards; `None` at the end of the stream.
type Next = Option<(Vec<Bytes>, Between)>;

/// The state of a stream between two events.
struct Between {
    context: Shared,
    watcher: Watcher,
    /// The hash of the last response that the client has.
    seen: Option<Index>,
    /// Whether the response may have changed since it was last read.
    is_due: bool,
    /// The earliest time for the next read.
    earliest: Instant,
    /// The delay if the next response cannot be built.
    retry: Duration,
}

impl Events {
    /// Starts a stream of the watcher's responses. The client already has the response with the hash `client_hash`.
    pub(in crate::http) fn new(
        context: Shared,
        mut watcher: Watcher,
        seen: Option<Index>,
    ) -> Result<Events, HttpError> {
        watcher.admit(&context)?;
        let start = Between {
            context,
            watcher,
            seen,
            is_due: true,
            earliest: Instant::now(),
            retry: RETRY,
        };
        Ok(Events {
            chunks: vec![RECONNECT].into_iter(),
            next: Box::pin(start.next()),
        })
    }
}

impl Between {
    /// Waits for the next event or comment.
    async fn next(mut self) -> Next {
        loop {
            if self.is_due {
                // A client that has only closed its sending side still gets the first event.
                if self.earliest > Instant::now() && !self.watcher.pause(self.earliest).await {
                    return None;
                }
                let answer = self.watcher.ask(&self.context).await;
                if !answer.is_state() {
                    self.earliest = Instant::now() + self.retry;
                    self.retry = (2 * self.retry).min(KEEP_ALIVE);
                    // Writing the comment also detects a client that has disconnected.
                    return Some((vec![COMMENT], self));
                }
                if let Some(answer) = self.news(answer) {
                    return Some((event(answer), self));
                }
            }
            let until = Instant::now() + KEEP_ALIVE;
            match self.watcher.wait(&self.context, until).await.ok()? {
                Woken::Changed => self.is_due = true,
                Woken::TimeUp if self.watcher.is_current(OUT_OF_SYNC) => {
                    return Some((vec![COMMENT], self));
                }
                Woken::TimeUp | Woken::Ended => return None,
            }
        }
    }

    /// Records that the response was read, and returns it if the client does not have it yet.
    fn news(&mut self, answer: Complete) -> Option<Complete> {
        self.is_due = false;
        self.retry = RETRY;
        if answer.len() > LARGE {
            self.earliest = Instant::now() + LARGE_INTERVAL;
        }
        let is_new = self.seen != Some(answer.index);
        self.seen = Some(answer.index);
        is_new.then_some(answer)
    }
}

/// Encodes a response as a server-sent event. Its JSON has no line breaks.
fn event(answer: Complete) -> Vec<Bytes> {
    let head = format!("id: {}\ndata: ", answer.index);
    let mut chunks = vec![Bytes::from(head)];
    chunks.extend(answer.chunks);
    chunks.push(Bytes::from_static(b"\n\n"));
    chunks
}

impl Body for Events {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            let Some((chunks, rest)) = ready!(self.next.as_mut().poll(context)) else {
                return Poll::Ready(None);
            };
            self.chunks = chunks.into_iter();
            self.next = Box::pin(rest.next());
        }
    }
}
