//! Builds large responses on dedicated threads, in bounded memory.
//!
//! A response that lists a large registry can take a hundred megabytes. It is built completely before it is sent, so
//! that a slow client neither delays other responses nor sees changes that happen while it reads. Each chunk counts
//! towards the limit until hyper has written it to the socket.
//!
//! There are two pools, so that responses about the whole registry never delay responses about one topic, which nsqds
//! and consumers wait for. Each pool has one thread, so a build that waits for memory waits only for clients to read,
//! never for another waiting build. A request first acquires a [`BuildPermit`], and then decides whether to build,
//! because the previous request may have built the same response. A build that waits for memory disconnects the clients
//! that have stopped reading.

mod readers;

use std::io::{self, Write};
use std::ops::Range;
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
use crate::text::json;
use readers::Readers;

/// Unit of allocation, sending and accounting.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// Copying this many bytes is cheaper than passing them to hyper and the kernel in several pieces.
const MAX_COPIED_BYTES: u64 = 8 << 10;

/// The size limit of a response about the whole registry: 192 MiB.
const MAX_REGISTRY_RESPONSE_CHUNKS: usize = 3 << 10;

/// The size limit of a response about one topic: 64 MiB.
const MAX_TOPIC_RESPONSE_CHUNKS: usize = 1 << 10;

/// Memory that the cache may keep: 32 MiB. Each pool has this much memory beyond its size limit, so that cached
/// responses never prevent a large response from being built.
pub(super) const MAX_CACHED_CHUNKS: usize = 1 << 9;

/// How long a request waits for its build permit and for memory. nsqadmin's timeout is about the same.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a response was not built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BuildError {
    /// Too many other large responses are being built or sent.
    Busy,
    /// The response exceeds the size limit of its pool.
    TooLarge,
    /// The client has disconnected, or the thread has panicked.
    Abandoned,
}

impl From<BuildError> for HttpError {
    fn from(reason: BuildError) -> Self {
        match reason {
            BuildError::Busy => HttpError::Busy,
            BuildError::TooLarge => HttpError::ResponseTooLarge,
            BuildError::Abandoned => HttpError::Internal,
        }
    }
}

/// Selects the pool by what a response covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PoolKind {
    Registry,
    Topic,
}

/// Builds large responses, and accounts for their memory.
#[derive(Debug)]
pub(crate) struct ResponsePools {
    registry: Pool,
    topic: Pool,
}

#[derive(Debug, Clone)]
struct Pool {
    /// Has one permit, which is held by the request whose response is being built.
    build_slot: Arc<Semaphore>,
    /// Number of requests waiting for that permit.
    queue_len: Arc<AtomicUsize>,
    /// Chunks that can still be allocated.
    free_chunks: Arc<Semaphore>,
    total_chunks: usize,
    readers: Arc<Readers>,
    /// The size limit of one response.
    max_response_chunks: usize,
    queue_timeout: Duration,
}

/// Whether the client is still waiting. The channel that carries the state is closed once the client is certainly gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Open,
    /// The client has closed its sending side, so it is probably gone.
    HalfClosed,
}

impl Default for ResponsePools {
    fn default() -> Self {
        let pool = |max_response_chunks| Pool {
            max_response_chunks,
            ..Pool::new(max_response_chunks + MAX_CACHED_CHUNKS, QUEUE_TIMEOUT)
        };
        ResponsePools {
            registry: pool(MAX_REGISTRY_RESPONSE_CHUNKS),
            topic: pool(MAX_TOPIC_RESPONSE_CHUNKS),
        }
    }
}

impl ResponsePools {
    /// Number of responses being built.
    pub(crate) fn builds_in_progress(&self) -> usize {
        self.registry.builds_in_progress() + self.topic.builds_in_progress()
    }

    /// Memory used by responses being built, sent or cached.
    pub(crate) fn allocated_bytes(&self) -> usize {
        (self.registry.allocated_chunks() + self.topic.allocated_chunks()) * CHUNK_BYTES
    }

    /// Waits until this request may build a response.
    pub(super) async fn acquire<'a>(
        &'a self,
        kind: PoolKind,
        client: &'a ClientSocket,
    ) -> Result<BuildPermit<'a>, BuildError> {
        self.pool(kind).acquire(client).await
    }

    /// Records that a client is sent a response, which may hold memory of this pool.
    pub(super) fn track(&self, kind: PoolKind, client: &ClientSocket, body: &BuiltBody) {
        // A shorter response fits into the socket's buffer.
        if body.length() > CHUNK_BYTES as u64 {
            self.pool(kind).readers.insert(client);
        }
    }

    fn pool(&self, kind: PoolKind) -> &Pool {
        match kind {
            PoolKind::Registry => &self.registry,
            PoolKind::Topic => &self.topic,
        }
    }
}

impl Pool {
    fn new(total_chunks: usize, queue_timeout: Duration) -> Self {
        Pool {
            build_slot: Arc::new(Semaphore::new(1)),
            queue_len: Arc::default(),
            free_chunks: Arc::new(Semaphore::new(total_chunks)),
            total_chunks,
            readers: Arc::default(),
            max_response_chunks: total_chunks,
            queue_timeout,
        }
    }

    fn builds_in_progress(&self) -> usize {
        1_usize.saturating_sub(self.build_slot.available_permits())
    }

    fn allocated_chunks(&self) -> usize {
        self.total_chunks
            .saturating_sub(self.free_chunks.available_permits())
    }

    /// Waits for the build permit. A request whose client has closed its sending side does not queue, because under
    /// load, responses for clients that have given up would delay the other requests.
    async fn acquire<'a>(
        &'a self,
        client: &'a ClientSocket,
    ) -> Result<BuildPermit<'a>, BuildError> {
        let deadline = Instant::now() + self.queue_timeout;
        let build_permit = |permit| BuildPermit {
            pool: self,
            client,
            permit: Arc::new(permit),
            deadline,
        };
        if let Ok(permit) = self.build_slot.clone().try_acquire_owned() {
            return Ok(build_permit(permit));
        }
        let _queue_guard = QueueGuard::new(&self.queue_len);
        let permit = tokio::time::timeout_at(deadline, self.build_slot.clone().acquire_owned());
        tokio::select! {
            permit = permit => match permit {
                Ok(Ok(permit)) => Ok(build_permit(permit)),
                Ok(Err(_)) | Err(_) => Err(BuildError::Busy),
            },
            () = client.read_closed() => Err(BuildError::Busy),
        }
    }
}

/// The right to use the thread of a pool. The next request waits until the permit is dropped.
pub(super) struct BuildPermit<'a> {
    pool: &'a Pool,
    client: &'a ClientSocket,
    /// Shared with the thread, which may outlive a dropped request.
    permit: Arc<OwnedSemaphorePermit>,
    /// When the request stops waiting for memory.
    deadline: Instant,
}

impl BuildPermit<'_> {
    /// Builds a response on the pool's thread. If the future is dropped or the client disconnects, the build is
    /// cancelled at its next [`BodyWriter::end_page`].
    pub(super) async fn build<T: Send + 'static, E: From<BuildError> + Send + 'static>(
        &self,
        build: impl FnOnce(&mut PooledWriter) -> Result<T, E> + Send + 'static,
    ) -> Result<(T, BuiltBody), E> {
        let (client_state, state_receiver) = watch::channel(ClientState::Open);
        let writer = PooledWriter {
            chunks: Vec::new(),
            current_chunk: Vec::new(),
            current_permit: None,
            error: None,
            pool: self.pool.clone(),
            deadline: self.deadline,
            client_state: state_receiver,
            runtime: Handle::current(),
        };
        let permit = self.permit.clone();
        let built = tokio::task::spawn_blocking(move || {
            // Dropped last, so that the next build starts after this one has freed its memory.
            let _permit = permit;
            let mut writer = writer;
            let built = build(&mut writer)?;
            Ok((built, writer.finish()?))
        });
        let disconnected = async {
            self.client.read_closed().await;
            client_state.send_replace(ClientState::HalfClosed);
            self.client.disconnected().await;
        };
        tokio::select! {
            built = built => built.unwrap_or_else(|_| Err(BuildError::Abandoned.into())),
            () = disconnected => Err(BuildError::Abandoned.into()),
        }
    }
}

/// Counts a request while it waits for the build permit.
struct QueueGuard(Arc<AtomicUsize>);

impl QueueGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        QueueGuard(count.clone())
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Writes the body of a response.
pub(super) trait BodyWriter: Write + Sized {
    /// Ends a page. Fails if an earlier write has failed, or the client no longer waits for the response.
    fn end_page(&mut self) -> Result<(), BuildError>;

    /// The number of bytes written so far.
    fn position(&self) -> usize;

    /// Appends bytes as they are.
    fn write_raw(&mut self, bytes: &[u8]) {
        // Errors are reported by `end_page`.
        let _ = self.write_all(bytes);
    }

    /// Appends a value as JSON.
    fn write_json<T: serde::Serialize + ?Sized>(&mut self, value: &T) {
        // Errors are reported by `end_page`. Strings, numbers and lists can always be serialized.
        let _ = json::to_writer(self, value);
    }
}

/// A small response needs no limits.
impl BodyWriter for Vec<u8> {
    fn end_page(&mut self) -> Result<(), BuildError> {
        Ok(())
    }

    fn position(&self) -> usize {
        self.len()
    }
}

/// Writes a large response into the memory of its pool.
pub(super) struct PooledWriter {
    chunks: Vec<Bytes>,
    current_chunk: Vec<u8>,
    current_permit: Option<OwnedSemaphorePermit>,
    /// Set at most once; nothing is written afterwards.
    error: Option<BuildError>,
    pool: Pool,
    deadline: Instant,
    client_state: watch::Receiver<ClientState>,
    runtime: Handle,
}

impl BodyWriter for PooledWriter {
    fn end_page(&mut self) -> Result<(), BuildError> {
        if self.error.is_none() {
            self.error = self.check_client();
        }
        self.error.map_or(Ok(()), Err)
    }

    fn position(&self) -> usize {
        // Only the last chunk of a body is sealed before it is full.
        self.chunks.len() * CHUNK_BYTES + self.current_chunk.len()
    }
}

impl PooledWriter {
    fn check_client(&self) -> Option<BuildError> {
        if self.client_state.has_changed().is_err() {
            return Some(BuildError::Abandoned);
        }
        // A client that may be gone is still served as long as no other request waits.
        let half_closed = *self.client_state.borrow() == ClientState::HalfClosed;
        (half_closed && self.pool.queue_len.load(Ordering::Relaxed) > 0).then_some(BuildError::Busy)
    }

    fn next_chunk(&mut self) -> Result<(), BuildError> {
        self.end_page()?;
        self.seal_chunk();
        if self.chunks.len() >= self.pool.max_response_chunks {
            let limit_mib = (self.pool.max_response_chunks * CHUNK_BYTES) >> 20;
            tracing::warn!(
                limit_mib,
                "refused an HTTP response that exceeds its memory limit; query single topics with \
                 /lookup instead"
            );
            return Err(BuildError::TooLarge);
        }
        let permit = match self.pool.free_chunks.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.wait_for_memory()?,
        };
        self.current_permit = Some(permit);
        self.current_chunk = Vec::with_capacity(CHUNK_BYTES);
        Ok(())
    }

    fn wait_for_memory(&mut self) -> Result<OwnedSemaphorePermit, BuildError> {
        let permit = self.pool.free_chunks.clone().acquire_owned();
        let client_state = &mut self.client_state;
        self.runtime.block_on(async {
            tokio::select! {
                // Must come first: the timer cannot be used while the runtime shuts down.
                biased;
                half_closed = client_state.wait_for(|client_state| *client_state == ClientState::HalfClosed) => {
                    Err(half_closed.map_or(BuildError::Abandoned, |_| BuildError::Busy))
                }
                permit = tokio::time::timeout_at(self.deadline, permit) => match permit {
                    Ok(Ok(permit)) => Ok(permit),
                    Ok(Err(_)) | Err(_) => Err(BuildError::Busy),
                },
                never = self.pool.readers.evict_stalled() => match never {},
            }
        })
    }

    fn seal_chunk(&mut self) {
        let bytes = std::mem::take(&mut self.current_chunk);
        if let Some(permit) = self.current_permit.take() {
            self.chunks.push(Bytes::from_owner(Chunk {
                bytes,
                _permit: permit,
            }));
        }
    }

    fn finish(mut self) -> Result<BuiltBody, BuildError> {
        self.end_page()?;
        self.seal_chunk();
        Ok(BuiltBody::from(self.chunks))
    }
}

impl Write for PooledWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_full = self.current_permit.is_none() || self.current_chunk.len() == CHUNK_BYTES;
        if is_full && let Err(error) = self.next_chunk() {
            self.error = Some(error);
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let len = bytes.len().min(CHUNK_BYTES - self.current_chunk.len());
        self.current_chunk.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Part of a response. The fields are dropped in this order: the memory, then its permit.
struct Chunk {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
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
    remaining_bytes: u64,
}

impl BuiltBody {
    /// The number of bytes that are still to be sent.
    pub(super) fn length(&self) -> u64 {
        self.remaining_bytes
    }

    /// The pieces that make up a range of these bytes.
    pub(super) fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        self.locate(range)
            .filter_map(|(chunk, part)| chunk.get(part))
    }

    /// Returns a body that consists of these ranges. A large one shares the memory of this one.
    pub(super) fn rearranged<const N: usize>(&self, ranges: [Range<usize>; N]) -> BuiltBody {
        if self.length() <= MAX_COPIED_BYTES {
            let mut joined = Vec::with_capacity(self.length() as usize);
            for range in ranges {
                self.slices(range)
                    .for_each(|slice| joined.extend_from_slice(slice));
            }
            return BuiltBody::from(vec![joined.into()]);
        }
        let mut chunks = Vec::with_capacity(self.chunks.len() + N);
        let parts = ranges.into_iter().flat_map(|range| self.locate(range));
        chunks.extend(parts.map(|(chunk, part)| chunk.slice(part)));
        BuiltBody::from(chunks)
    }

    /// The chunks that overlap a range, each with its part of the range.
    fn locate(&self, range: Range<usize>) -> impl Iterator<Item = (&Bytes, Range<usize>)> {
        let mut offset = 0;
        self.chunks.as_slice().iter().filter_map(move |chunk| {
            let start = range.start.saturating_sub(offset);
            let end = range.end.saturating_sub(offset).min(chunk.len());
            offset += chunk.len();
            (start < end).then_some((chunk, start..end))
        })
    }
}

impl From<Vec<Bytes>> for BuiltBody {
    fn from(chunks: Vec<Bytes>) -> Self {
        BuiltBody {
            remaining_bytes: chunks.iter().map(|chunk| chunk.len() as u64).sum(),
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
            self.remaining_bytes -= chunk.len() as u64;
        }
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.len() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes)
    }
}

#[cfg(test)]
mod tests;
