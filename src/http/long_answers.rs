//! Builds large responses on dedicated threads, in bounded memory.
//!
//! A response that lists a large registry can take a hundred megabytes. It is built completely before it is sent, so
//! that a slow client neither delays other responses nor sees changes that happen while it reads. Each chunk counts
//! towards the limit until hyper has written it to the socket.
//!
//! There are two pools, so that responses about the whole registry never delay responses about one topic, which nsqds
//! and consumers wait for. Each pool has one thread, so a build that waits for memory waits only for clients to read,
//! never for another waiting build. A request first acquires a [`BuildPermit`], and then decides whether to build,
//! because the previous request may have built the same response.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;
use std::vec::IntoIter;

use axum::body::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::json;

/// Unit of allocation, sending and accounting.
pub(super) const CHUNK: usize = 64 << 10;

/// Memory for responses about the whole registry: 192 MiB.
const REGISTRY_CHUNKS: usize = 3 << 10;

/// Memory for responses about one topic: 64 MiB.
const TOPIC_CHUNKS: usize = 1 << 10;

/// Memory that the cache may keep: 32 MiB. The topic pool has this much extra memory, so that cached responses never
/// prevent a large topic from being built. The cache holds at most two responses about the whole registry.
pub(super) const CACHED_CHUNKS: usize = 1 << 9;

/// How long a request waits for its build permit and for memory. nsqadmin's timeout is about the same.
const PATIENCE: Duration = Duration::from_secs(5);

/// The reason why a response was not built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotBuilt {
    /// Too many other large responses are being built or sent.
    Busy,
    /// The response does not fit into the memory of its pool.
    TooLarge,
    /// The client has disconnected, or the thread has panicked.
    Abandoned,
}

impl From<NotBuilt> for HttpError {
    fn from(reason: NotBuilt) -> Self {
        match reason {
            NotBuilt::Busy => HttpError::Busy,
            NotBuilt::TooLarge => HttpError::AnswerTooLarge,
            NotBuilt::Abandoned => HttpError::Internal,
        }
    }
}

/// Selects the pool by what a response covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AnswerPool {
    Registry,
    Topic,
}

/// Builds large responses, and accounts for their memory.
#[derive(Debug)]
pub(crate) struct LongAnswers {
    registry: Pool,
    topic: Pool,
}

#[derive(Debug, Clone)]
struct Pool {
    /// Has one permit, which is held by the request whose response is being built.
    turn: Arc<Semaphore>,
    /// Number of requests waiting for that permit.
    waiting: Arc<AtomicUsize>,
    /// Chunks that can still be allocated.
    room: Arc<Semaphore>,
    chunks: usize,
    /// The size limit of one response.
    most_chunks: usize,
    patience: Duration,
}

/// Whether the client is still waiting. The channel that carries the state is closed once the client is certainly gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Open,
    /// The client has closed its sending side, so it is probably gone.
    Closed,
}

impl Default for LongAnswers {
    fn default() -> Self {
        LongAnswers {
            registry: Pool::new(REGISTRY_CHUNKS, PATIENCE),
            topic: Pool {
                most_chunks: TOPIC_CHUNKS,
                ..Pool::new(TOPIC_CHUNKS + CACHED_CHUNKS, PATIENCE)
            },
        }
    }
}

impl LongAnswers {
    /// Number of responses being built.
    pub(crate) fn building(&self) -> usize {
        self.registry.building() + self.topic.building()
    }

    /// Memory used by responses being built, sent or cached.
    pub(crate) fn bytes(&self) -> usize {
        (self.registry.held() + self.topic.held()) * CHUNK
    }

    /// Waits until this request may build a response.
    pub(super) async fn turn<'a>(
        &'a self,
        scope: AnswerPool,
        client: &'a ClientSocket,
    ) -> Result<Turn<'a>, NotBuilt> {
        let pool = match scope {
            AnswerPool::Registry => &self.registry,
            AnswerPool::Topic => &self.topic,
        };
        pool.turn(client).await
    }
}

impl Pool {
    fn new(chunks: usize, patience: Duration) -> Self {
        Pool {
            turn: Arc::new(Semaphore::new(1)),
            waiting: Arc::default(),
            room: Arc::new(Semaphore::new(chunks)),
            chunks,
            most_chunks: chunks,
            patience,
        }
    }

    fn building(&self) -> usize {
        1_usize.saturating_sub(self.turn.available_permits())
    }

    fn held(&self) -> usize {
        self.chunks.saturating_sub(self.room.available_permits())
    }

    /// Waits for the build permit. A request whose client has closed its sending side does not queue, because under
    /// load, responses for clients that have given up would delay the other requests.
    async fn turn<'a>(&'a self, client: &'a ClientSocket) -> Result<Turn<'a>, NotBuilt> {
        let until = Instant::now() + self.patience;
        let turn = |permit| Turn {
            pool: self,
            client,
            permit: Arc::new(permit),
            until,
        };
        if let Ok(permit) = self.turn.clone().try_acquire_owned() {
            return Ok(turn(permit));
        }
        let _waiting = Waiting::new(&self.waiting);
        let permit = tokio::time::timeout_at(until, self.turn.clone().acquire_owned());
        tokio::select! {
            permit = permit => match permit {
                Ok(Ok(permit)) => Ok(turn(permit)),
                Ok(Err(_)) | Err(_) => Err(NotBuilt::Busy),
            },
            () = client.closed() => Err(NotBuilt::Busy),
        }
    }
}

/// The right to use the thread of a pool. The next request waits until the permit is dropped.
pub(super) struct Turn<'a> {
    pool: &'a Pool,
    client: &'a ClientSocket,
    /// Shared with the thread, which may outlive a dropped request.
    permit: Arc<OwnedSemaphorePermit>,
    /// When the request stops waiting for memory.
    until: Instant,
}

impl Turn<'_> {
    /// Builds a response on the pool's thread. If the future is dropped or the client disconnects, the build is
    /// cancelled at its next [`BodyWriter::end_page`].
    pub(super) async fn build<T: Send + 'static, E: From<NotBuilt> + Send + 'static>(
        &self,
        build: impl FnOnce(&mut PooledPage) -> Result<T, E> + Send + 'static,
    ) -> Result<(T, BuiltBody), E> {
        let (presence, seen) = watch::channel(Presence::Open);
        let page = PooledPage {
            chunks: Vec::new(),
            current: Vec::new(),
            current_room: None,
            failure: None,
            pool: self.pool.clone(),
            until: self.until,
            presence: seen,
            runtime: Handle::current(),
        };
        let permit = self.permit.clone();
        let built = tokio::task::spawn_blocking(move || {
            // Dropped last, so that the next build starts after this one has freed its memory.
            let _permit = permit;
            let mut page = page;
            let built = build(&mut page)?;
            Ok((built, page.finish()?))
        });
        let left = async {
            self.client.closed().await;
            presence.send_replace(Presence::Closed);
            self.client.gone().await;
        };
        tokio::select! {
            built = built => built.unwrap_or_else(|_| Err(NotBuilt::Abandoned.into())),
            () = left => Err(NotBuilt::Abandoned.into()),
        }
    }
}

/// Counts a request while it waits for the build permit.
struct Waiting(Arc<AtomicUsize>);

impl Waiting {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Waiting(count.clone())
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Writes the body of a response.
pub(super) trait Page: Write + Sized {
    /// Ends a page. Fails if an earlier write has failed, or the client no longer waits for the response.
    fn done(&mut self) -> Result<(), NotBuilt>;

    /// Appends bytes as they are.
    fn raw(&mut self, bytes: &[u8]) {
        // Errors are reported by `end_page`.
        let _ = self.write_all(bytes);
    }

    /// Appends a value as JSON.
    fn json<T: serde::Serialize + ?Sized>(&mut self, value: &T) {
        // Errors are reported by `end_page`. Strings, numbers and lists can always be serialized.
        let _ = json::to_writer(self, value);
    }
}

/// A small response needs no limits.
impl Page for Vec<u8> {
    fn done(&mut self) -> Result<(), NotBuilt> {
        Ok(())
    }
}

/// Writes a large response into the memory of its pool.
pub(super) struct PooledPage {
    chunks: Vec<Bytes>,
    current: Vec<u8>,
    current_room: Option<OwnedSemaphorePermit>,
    /// Set at most once; nothing is written afterwards.
    failure: Option<NotBuilt>,
    pool: Pool,
    until: Instant,
    presence: watch::Receiver<Presence>,
    runtime: Handle,
}

impl Page for PooledPage {
    fn done(&mut self) -> Result<(), NotBuilt> {
        if self.failure.is_none() {
            self.failure = self.interruption();
        }
        self.failure.map_or(Ok(()), Err)
    }
}

impl PooledPage {
    fn interruption(&self) -> Option<NotBuilt> {
        if self.presence.has_changed().is_err() {
            return Some(NotBuilt::Abandoned);
        }
        // A client that may be gone is still served as long as no other request waits.
        let closed = *self.presence.borrow() == Presence::Closed;
        (closed && self.pool.waiting.load(Ordering::Relaxed) > 0).then_some(NotBuilt::Busy)
    }

    fn next_chunk(&mut self) -> Result<(), NotBuilt> {
        self.done()?;
        self.seal();
        if self.chunks.len() >= self.pool.most_chunks {
            let limit_mib = (self.pool.most_chunks * CHUNK) >> 20;
            tracing::warn!(
                limit_mib,
                "refused an HTTP response that exceeds its memory limit; query single topics with \
                 /lookup instead"
            );
            return Err(NotBuilt::TooLarge);
        }
        let room = match self.pool.room.clone().try_acquire_owned() {
            Ok(room) => room,
            Err(_) => self.wait_for_room()?,
        };
        self.current_room = Some(room);
        self.current = Vec::with_capacity(CHUNK);
        Ok(())
    }

    fn wait_for_room(&mut self) -> Result<OwnedSemaphorePermit, NotBuilt> {
        let room = self.pool.room.clone().acquire_owned();
        let presence = &mut self.presence;
        self.runtime.block_on(async {
            tokio::select! {
                // Must come first: the timer cannot be used while the runtime shuts down.
                biased;
                closed = presence.wait_for(|presence| *presence == Presence::Closed) => {
                    Err(closed.map_or(NotBuilt::Abandoned, |_| NotBuilt::Busy))
                }
                room = tokio::time::timeout_at(self.until, room) => match room {
                    Ok(Ok(room)) => Ok(room),
                    Ok(Err(_)) | Err(_) => Err(NotBuilt::Busy),
                },
            }
        })
    }

    fn seal(&mut self) {
        let bytes = std::mem::take(&mut self.current);
        if let Some(room) = self.current_room.take() {
            self.chunks
                .push(Bytes::from_owner(Chunk { bytes, _room: room }));
        }
    }

    fn finish(mut self) -> Result<BuiltBody, NotBuilt> {
        self.done()?;
        self.seal();
        Ok(BuiltBody::from(self.chunks))
    }
}

impl Write for PooledPage {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_full = self.current_room.is_none() || self.current.len() == CHUNK;
        if is_full && let Err(failure) = self.next_chunk() {
            self.failure = Some(failure);
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let some = bytes.len().min(CHUNK - self.current.len());
        self.current.extend_from_slice(&bytes[..some]);
        Ok(some)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Part of a response. The fields are dropped in this order: the memory, then its permit.
struct Chunk {
    bytes: Vec<u8>,
    _room: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A complete body that is being sent.
#[derive(Debug, Clone)]
pub(super) struct BuiltBody {
    chunks: IntoIter<Bytes>,
    left: u64,
}

impl BuiltBody {
    /// The number of bytes that are still to be sent.
    pub(super) fn length(&self) -> u64 {
        self.left
    }
}

impl From<Vec<Bytes>> for BuiltBody {
    fn from(chunks: Vec<Bytes>) -> Self {
        BuiltBody {
            left: chunks.iter().map(|chunk| chunk.len() as u64).sum(),
            chunks: chunks.into_iter(),
        }
    }
}

impl Body for BuiltBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let chunk = self.chunks.next();
        if let Some(chunk) = &chunk {
            self.left -= chunk.len() as u64;
        }
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.len() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

#[cfg(test)]
mod tests;
