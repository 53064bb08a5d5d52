//! Watches the client of a request while the response is being built.
//!
//! hyper does not read from the connection during that time, because a client may close its sending side after the
//! request and still read the response.

use std::net::{Shutdown, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::auth::Grant;
use crate::http::error::HttpError;
use crate::net::address::is_same_machine;

/// Delay before the next check if the socket became ready for another reason, such as the next request.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The connection of a request. Each request carries it as an extension.
#[derive(Debug, Clone)]
pub(in crate::http) struct ClientSocket {
    connection: Arc<Connection>,
    /// The authorization of the request; `None` if it needed none.
    pub(in crate::http) grant: Option<Grant>,
}

/// Shared by all requests of a connection.
#[derive(Debug)]
struct Connection {
    stream: Weak<TcpStream>,
    remote: SocketAddr,
    /// The same address, formatted once for the log lines of all requests.
    remote_text: String,
    /// Cancelled when the member stops.
    stop: CancellationToken,
    stall: Arc<WriteStall>,
}

/// Whether a client has stopped reading. The stream that writes to the client reports it.
#[derive(Debug, Default)]
pub(in crate::http) struct WriteStall {
    /// Since when nothing could be written.
    pub(in crate::http) since: Mutex<Option<Instant>>,
    /// Whether the connection must end, because other responses need its memory.
    pub(super) is_evicted: AtomicBool,
}

impl ClientSocket {
    pub(in crate::http) fn new(
        stream: &Arc<TcpStream>,
        remote: SocketAddr,
        stop: CancellationToken,
    ) -> Self {
        let stream = Arc::downgrade(stream);
        ClientSocket {
            connection: Arc::new(Connection {
                stream,
                remote,
                remote_text: remote.to_string(),
                stop,
                stall: Arc::default(),
            }),
            grant: None,
        }
    }

    pub(in crate::http) fn remote(&self) -> SocketAddr {
        self.connection.remote
    }

    pub(in crate::http) fn remote_text(&self) -> &str {
        &self.connection.remote_text
    }

    /// Whether the client runs on this member's machine.
    pub(in crate::http) fn is_on_this_machine(&self) -> bool {
        let stream = self.connection.stream.upgrade();
        let destination = stream.and_then(|stream| stream.local_addr().ok());
        is_same_machine(self.remote(), destination)
    }

    pub(in crate::http) fn stall(&self) -> &Arc<WriteStall> {
        &self.connection.stall
    }

    /// Whether the connection has ended.
    pub(in crate::http) fn is_closed(&self) -> bool {
        self.connection.stream.strong_count() == 0
    }

    /// Ends the connection, which frees the response that the client has not read.
    pub(in crate::http) fn evict(&self) {
        self.stall().is_evicted.store(true, Ordering::Release);
        if let Some(stream) = self.connection.stream.upgrade() {
            // This wakes the blocked write. It fails only if the connection is broken already.
            let _ = SockRef::from(&*stream).shutdown(Shutdown::Both);
        }
    }

    /// Resolves when the client has closed its sending side. Most such clients are gone, but some still wait for the
    /// response.
    pub(in crate::http) async fn read_closed(&self) {
        self.wait_until_ready(Interest::READABLE, Ready::is_read_closed)
            .await;
    }

    /// Resolves when the connection is broken, and no response can reach the client.
    pub(in crate::http) async fn disconnected(&self) {
        self.wait_until_ready(Interest::WRITABLE, Ready::is_write_closed)
            .await;
    }

    /// Resolves when the client has closed its sending side, its token is no longer valid, or the member stops. A
    /// client that waits for changes should then get its response.
    pub(in crate::http) async fn should_stop_waiting(&self) {
        let revoked = async {
            match &self.grant {
                Some(grant) => grant.revoked().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.read_closed() => {}
            () = revoked => {}
            () = self.connection.stop.cancelled() => {}
        }
    }

    async fn wait_until_ready(&self, interest: Interest, condition: fn(Ready) -> bool) {
        while let Some(stream) = self.connection.stream.upgrade() {
            match stream.ready(interest).await {
                Ok(ready) if !condition(ready) => {}
                Ok(_) | Err(_) => return,
            }
            drop(stream);
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Returns a client, with the server's and the client's end of its connection.
    #[cfg(test)]
    pub(in crate::http) async fn connected_pair() -> (ClientSocket, Arc<TcpStream>, TcpStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap());
        let (dialled, accepted) = tokio::join!(dialled, listener.accept());
        let (stream, remote) = accepted.unwrap();
        let stream = Arc::new(stream);
        let client = ClientSocket::new(&stream, remote, CancellationToken::new());
        (client, stream, dialled.unwrap())
    }
}

impl<S: Sync> FromRequestParts<S> for ClientSocket {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        let client = parts.extensions.get::<ClientSocket>();
        client.cloned().ok_or(HttpError::Internal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use socket2::SockRef;
    use std::task::Poll;
    use tokio::io::AsyncWriteExt;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    async fn with_timeout<T>(test: impl Future<Output = T>) -> T {
        tokio::time::timeout(TEST_TIMEOUT, test).await.unwrap()
    }

    async fn is_pending(future: impl Future<Output = ()>) -> bool {
        let mut future = Box::pin(future);
        std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_pending()))
            .await
    }

    #[tokio::test]
    async fn a_closed_client_is_noticed_after_a_pipelined_request() {
        let (client, server, mut peer) = ClientSocket::connected_pair().await;
        peer.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        with_timeout(server.readable()).await.unwrap();
        assert!(is_pending(client.read_closed()).await, "it is still there");
        peer.shutdown().await.unwrap();
        with_timeout(client.read_closed()).await;
        assert!(is_pending(client.disconnected()).await, "it may still read");
    }

    #[tokio::test]
    async fn a_broken_connection_is_noticed() {
        let (client, _server, peer) = ClientSocket::connected_pair().await;
        // Closing resets the connection.
        SockRef::from(&peer)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(peer);
        with_timeout(client.disconnected()).await;
        with_timeout(client.read_closed()).await;
    }

    #[tokio::test]
    async fn a_connection_that_has_ended_has_no_client() {
        let (client, server, _peer) = ClientSocket::connected_pair().await;
        drop(server);
        with_timeout(client.read_closed()).await;
        with_timeout(client.disconnected()).await;
    }
}
