//! Serves one HTTP connection with hyper. Adds a write timeout, and a lingering close so that the last response
//! arrives.

mod activity;
pub(super) mod client;
mod head_timer;
mod uri_escape;

use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, Read};
use std::net::{Shutdown, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request, Version};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::{HttpService, service_fn};
use hyper_util::rt::TokioIo;
use socket2::{SockRef, Socket};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

use crate::http::HttpInterface;
use crate::metrics::Metrics;
use crate::net::accept::ConnectionPermit;
use crate::security::socket::{
    ClientTlsAcceptor, HANDSHAKE_TIMEOUT, first_byte, is_from_this_machine, log_failed_handshake,
};
use activity::Activity;
use client::{ClientSocket, WriteStall};
use head_timer::HeadTimer;
use uri_escape::{EscapingStream, RequestLengths};

/// How long a client may take to send a request's head. Idle connections are closed after the same time.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Longer heads are rejected. nsqlookupd allows a megabyte, but no client sends that much. Untrusted clients can send
/// incomplete heads on 16,384 connections, and all of them must fit into memory.
const MAX_HEAD_BYTES: usize = 32 * 1024;

/// After a longer head, the connection is closed with the response. hyper keeps the memory of the longest head for as
/// long as a connection lasts, also while it is idle.
const MAX_KEEP_ALIVE_HEAD_BYTES: usize = 8 * 1024;

/// Time for requests in progress to finish when the member stops.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Time for a request in progress to finish while another client waits for its slot. Most requests take much less.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_millis(10);

/// Serves a connection until either side ends it, another client needs its slot, or `stop` is cancelled. With `tls`, it
/// begins with a handshake.
pub(super) async fn serve(
    socket: TcpStream,
    remote: SocketAddr,
    tls: Option<ClientTlsAcceptor>,
    interface: HttpInterface,
    permit: ConnectionPermit,
    stop: CancellationToken,
) {
    // A child token has its own lock, so connections do not contend when they poll it.
    let stop = stop.child_token();
    let is_local = tls.is_some() && is_from_this_machine(&socket);
    let socket = Arc::new(socket);
    let metrics = interface.state.metrics.clone();
    let client = ClientSocket::new(&socket, remote, stop.clone());
    let stream = ClientStream::new(socket.clone(), client.stall().clone());
    let lengths = RequestLengths::default();
    let activity = &Activity::new(&permit, client.stall().clone(), lengths.clone());
    let service_lengths = lengths.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let in_progress = activity.begin_request();
        let lengths = service_lengths.clone();
        let has_large_head = lengths.head() > MAX_KEEP_ALIVE_HEAD_BYTES;
        let client_closes = asks_to_close(&request);
        let request = request.map(|body| lengths.track(body));
        let (interface, client) = (interface.clone(), client.clone());
        async move {
            let mut response = interface.handle_request(request, client).await;
            // After a body that was not read, the start of the next request is unknown.
            let is_out_of_step = !lengths.is_body_read();
            // Closing the connection later, to make room, could cross the client's next request. Not all clients repeat it.
            let member_closes = has_large_head || is_out_of_step || activity.permit.is_near_limit();
            if member_closes {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            // A stream, such as a watch, can go on for hours.
            if (member_closes || client_closes) && response.size_hint().exact().is_some() {
                activity.permit.mark_closing();
            }
            Ok::<_, Infallible>(response.map(|body| in_progress.until_end_of(body)))
        }
    });
    let ended = match tls {
        None => {
            serve_stream(
                EscapingStream::new(stream, lengths),
                service,
                activity,
                stop,
            )
            .await
        }
        Some(acceptor) => {
            let handshake = async {
                // Health checks connect and leave, which is no failed handshake.
                tokio::time::timeout(HANDSHAKE_TIMEOUT, first_byte(&socket))
                    .await
                    .ok()??;
                Some(acceptor.accept(stream, is_local).await)
            };
            let accepted = tokio::select! {
                accepted = handshake => accepted,
                () = permit.evicted() => return,
                () = stop.cancelled() => return,
            };
            match accepted {
                None => return,
                Some(Ok(stream)) => {
                    let stream = EscapingStream::new(stream, lengths);
                    serve_stream(stream, service, activity, stop).await
                }
                Some(Err(error)) => {
                    return log_failed_handshake(remote, &error, "refused an HTTPS client");
                }
            }
        }
    };
    if let Some(Err(error)) = ended {
        log_connection_error(remote, &error, &metrics);
    }
}

fn asks_to_close<B>(request: &Request<B>) -> bool {
    let has_option = |wanted: &[u8]| {
        let lists = request.headers().get_all(CONNECTION).iter();
        lists
            .flat_map(|list| list.as_bytes().split(|byte| *byte == b','))
            .any(|option| option.trim_ascii().eq_ignore_ascii_case(wanted))
    };
    has_option(b"close") || request.version() == Version::HTTP_10 && !has_option(b"keep-alive")
}

fn log_connection_error(remote: SocketAddr, error: &hyper::Error, metrics: &Metrics) {
    if is_write_timeout(error) {
        metrics.http.record_stalled_client();
        tracing::info!(%remote, "disconnected an HTTP client that does not read its response");
    } else {
        tracing::debug!(%remote, %error, "HTTP connection");
    }
}

/// Serves a connection, and returns how it ended; `None` if it was cut off by an eviction or a shutdown.
async fn serve_stream<I, S, B>(
    stream: I,
    service: S,
    activity: &Activity<'_>,
    stop: CancellationToken,
) -> Option<hyper::Result<()>>
where
    I: AsyncRead + AsyncWrite + Unpin,
    S: HttpService<Incoming, ResBody = B>,
    S::Error: Into<Box<dyn Error + Send + Sync>>,
    B: Body + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let connection = http1_builder().serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let served = poll_fn(|context| {
        let polled = connection.as_mut().poll(context);
        activity.report_if_waiting();
        polled
    });
    let grace_period = tokio::select! {
        // First, so that a request that has just arrived is not taken for idleness. One that tokio has not seen yet is lost,
        // as with any server that closes an idle connection.
        biased;
        ended = served => return Some(ended),
        () = stop.cancelled() => SHUTDOWN_GRACE_PERIOD,
        () = activity.permit.evicted() => {
            // A lingering close would keep the new connection waiting for a client that has nothing to read.
            if !activity.permit.is_busy() {
                return None;
            }
            EVICTION_GRACE_PERIOD
        }
    };
    connection.as_mut().graceful_shutdown();
    tokio::time::timeout(grace_period, connection).await.ok()
}

/// Configures hyper for one connection.
fn http1_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(HeadTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        // As in Go, a client that has closed its sending side may still wait for the response.
        .half_close(true)
        // Header names in Go's spelling, for clients that compare them case-sensitively.
        .title_case_headers(true);
    builder
}

fn is_write_timeout(error: &hyper::Error) -> bool {
    let source = error.source().and_then(|source| source.downcast_ref());
    source.is_some_and(|source: &std::io::Error| source.kind() == ErrorKind::TimedOut)
}

/// Size of one read. Few requests are longer, and this many bytes are zeroed for each.
const READ_CHUNK_BYTES: usize = 1024;

/// A client that reads nothing for this long is disconnected.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the client may take to close its side after we have closed ours.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// The socket is shared with [`ClientSocket`](client::ClientSocket), which watches it.
#[derive(Debug)]
struct ClientStream {
    socket: Arc<TcpStream>,
    stall: Arc<WriteStall>,
    /// Runs while nothing can be written.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// Runs once our side is closed.
    linger_timer: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    fn new(socket: Arc<TcpStream>, stall: Arc<WriteStall>) -> Self {
        ClientStream {
            socket,
            stall,
            stall_timer: None,
            linger_timer: None,
        }
    }

    fn poll_write_with<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        if self.stall.is_evicted.load(Ordering::Acquire) {
            return Poll::Ready(Err(ErrorKind::TimedOut.into()));
        }
        while self.socket.poll_write_ready(context)?.is_ready() {
            match write(&self.socket) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => {
                    if self.stall_timer.take().is_some() {
                        *self.stall.since.lock() = None;
                    }
                    return Poll::Ready(written);
                }
            }
        }
        let stall_timer = self.stall_timer.get_or_insert_with(|| {
            *self.stall.since.lock() = Some(Instant::now());
            Box::pin(tokio::time::sleep(WRITE_STALL_TIMEOUT))
        });
        ready!(stall_timer.as_mut().poll(context));
        Poll::Ready(Err(ErrorKind::TimedOut.into()))
    }
}

/// Reads once. A read that does not fill the buffer has emptied the socket, so it also clears the
/// readiness, which saves a second read.
fn read_once(socket: &TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
    let mut count = 0;
    let result = socket.try_io(Interest::READABLE, || {
        let borrowed = SockRef::from(socket);
        let mut socket: &Socket = &borrowed;
        count = socket.read(bytes)?;
        match count {
            some if 0 < some && some < bytes.len() => Err(ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    });
    match result {
        Err(error) if count == 0 => Err(error),
        _ => Ok(count),
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.socket.poll_read_ready(context))?;
            let room = buffer.remaining().min(READ_CHUNK_BYTES);
            let bytes = buffer.initialize_unfilled_to(room);
            match read_once(&self.socket, bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
                Ok(count) => {
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write = |socket: &TcpStream| socket.try_write(bytes);
        self.get_mut().poll_write_with(context, write)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write = |socket: &TcpStream| socket.try_write_vectored(slices);
        self.get_mut().poll_write_with(context, write)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Closes our side, then reads until the client closes its own. Closing a socket with unread bytes, such as the
    /// rest of a rejected body, resets the connection, and the client may lose the response.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let stream = self.get_mut();
        if stream.linger_timer.is_none() {
            SockRef::from(&*stream.socket).shutdown(Shutdown::Write)?;
        }
        let sleep = || Box::pin(tokio::time::sleep(LINGER_TIMEOUT));
        let linger_timer = stream.linger_timer.get_or_insert_with(sleep);
        let mut unread = [0; READ_CHUNK_BYTES];
        while linger_timer.as_mut().poll(context).is_pending() {
            ready!(stream.socket.poll_read_ready(context))?;
            match stream.socket.try_read(&mut unread) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn connected() -> (ClientStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap());
        let (dialled, accepted) = tokio::join!(dialled, listener.accept());
        (
            ClientStream::new(Arc::new(accepted.unwrap().0), Arc::default()),
            dialled.unwrap(),
        )
    }

    /// Virtual time advances when all tasks wait.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_is_disconnected() {
        let (mut stream, client) = connected().await;
        let started_at = Instant::now();
        let more_than_any_buffer = vec![0; 64 * 1024 * 1024];
        let error = stream.write_all(&more_than_any_buffer).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert!(started_at.elapsed() >= WRITE_STALL_TIMEOUT);
        drop(client);
    }

    #[tokio::test]
    async fn a_stalled_write_is_reported_and_ends_with_an_eviction() {
        let (client, socket, _peer) = ClientSocket::connected_pair().await;
        let mut stream = ClientStream::new(socket, client.stall().clone());
        let writing = tokio::spawn(async move { stream.write_all(&vec![0; 64 << 20]).await });
        let evicted = async {
            while client.stall().since.lock().is_none() {
                tokio::task::yield_now().await;
            }
            client.evict();
            writing.await.unwrap().unwrap_err()
        };
        let error = tokio::time::timeout(WRITE_STALL_TIMEOUT / 2, evicted).await;
        assert_eq!(error.unwrap().kind(), ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn reads_of_any_size_are_complete() {
        let (mut stream, mut client) = connected().await;
        for length in [
            1,
            READ_CHUNK_BYTES - 1,
            READ_CHUNK_BYTES,
            READ_CHUNK_BYTES + 1,
            10 * READ_CHUNK_BYTES,
        ] {
            let sent: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let mut received = vec![0; length];
            let (written, read) =
                tokio::join!(client.write_all(&sent), stream.read_exact(&mut received));
            written.unwrap();
            read.unwrap();
            assert_eq!(sent, received, "{length}");
        }
        client.write_all(b"x").await.unwrap();
        drop(client);
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, b"x");
    }

    #[tokio::test]
    async fn last_response_arrives_despite_unread_input() {
        let (mut stream, mut client) = connected().await;
        client.write_all(&[b'x'; 100_000]).await.unwrap();
        stream.write_all(b"refused").await.unwrap();
        let closed = tokio::spawn(async move { stream.shutdown().await });
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"refused");
        drop(client);
        closed.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_only_for_the_linger_timeout() {
        let (mut stream, mut client) = connected().await;
        let started_at = Instant::now();
        let sending = async {
            loop {
                client.write_all(b"more").await.unwrap();
                tokio::time::sleep(LINGER_TIMEOUT / 10).await;
            }
        };
        tokio::select! {
            closed = stream.shutdown() => closed.unwrap(),
            () = sending => {}
        }
        assert!(
            started_at.elapsed() >= LINGER_TIMEOUT && started_at.elapsed() < 2 * LINGER_TIMEOUT
        );
    }

    #[tokio::test(start_paused = true)]
    async fn each_head_has_the_whole_timeout_and_no_more() {
        let (mut client, server) = tokio::io::duplex(1024);
        let service = service_fn(|request: Request<Incoming>| async move {
            // The time that a response takes does not count.
            if request.uri() == "/slow" {
                tokio::time::sleep(HEADER_READ_TIMEOUT * 5 / 2).await;
            }
            Ok::<_, Infallible>(axum::http::Response::new(String::new()))
        });
        let served = tokio::spawn(http1_builder().serve_connection(TokioIo::new(server), service));
        for path in ["/", "/", "/slow", "/"] {
            tokio::time::sleep(HEADER_READ_TIMEOUT * 3 / 4).await;
            let head = format!("GET {path} HTTP/1.1\r\n\r\n");
            client.write_all(head.as_bytes()).await.unwrap();
            assert!(client.read(&mut [0; 1024]).await.unwrap() > 0, "{path}");
        }
        let started_at = Instant::now();
        // Parts of a head do not extend the time.
        for part in ["GET / HTTP/1.1\r\n", "Host: a\r\n"] {
            tokio::time::sleep(HEADER_READ_TIMEOUT / 3).await;
            client.write_all(part.as_bytes()).await.unwrap();
        }
        let ended = tokio::time::timeout(2 * HEADER_READ_TIMEOUT, served).await;
        assert!(ended.unwrap().unwrap().unwrap_err().is_timeout());
        assert_eq!(
            started_at.elapsed().as_secs(),
            HEADER_READ_TIMEOUT.as_secs()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn each_connection_has_a_deadline_of_its_own() {
        let connect = || {
            let (client, server) = tokio::io::duplex(1024);
            let service = service_fn(|_: Request<Incoming>| async {
                Ok::<_, Infallible>(axum::http::Response::new(String::new()))
            });
            let served = http1_builder().serve_connection(TokioIo::new(server), service);
            (client, tokio::spawn(served))
        };
        let ((_early, early), (mut busy, _)) = (connect(), connect());
        let step = HEADER_READ_TIMEOUT * 2 / 5;
        tokio::time::sleep(step).await;
        let (_late, late) = connect();
        for expected in [(false, false), (true, false), (true, true)] {
            busy.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            assert!(busy.read(&mut [0; 1024]).await.unwrap() > 0);
            tokio::time::sleep(step).await;
            assert_eq!((early.is_finished(), late.is_finished()), expected);
        }
    }

    #[test]
    fn the_connection_header_is_a_list() {
        for (version, headers, closes) in [
            (Version::HTTP_11, &[][..], false),
            (Version::HTTP_11, &["TE, Close"], true),
            (Version::HTTP_11, &["TE", "close"], true),
            (Version::HTTP_11, &["closed, keep-alive"], false),
            (Version::HTTP_10, &["TE"], true),
            (Version::HTTP_10, &["TE,Keep-Alive"], false),
        ] {
            let request = Request::builder().version(version);
            let request = headers
                .iter()
                .fold(request, |request, value| request.header(CONNECTION, *value));
            assert_eq!(
                asks_to_close(&request.body(()).unwrap()),
                closes,
                "{headers:?}"
            );
        }
    }
}
