//! Dials a peer, performs the handshake, and sends requests over the connection.
//!
//! [`Security`] protects the connections between members: it first authenticates both ends with the cluster secret, and
//! then encrypts the stream with TLS. Both steps are optional; without them, connections are plain TCP. The peer
//! protocol sees a byte stream either way.
//!
//! Authentication comes first because it is cheap. An unauthenticated client can neither make this process compute TLS
//! handshakes on the threads that Raft needs, nor read the names in its certificate.

mod resolver;
mod tcp;

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

use crate::peer::auth::{self, ClusterSecret};
use crate::peer::frames::{FramedStream, set_request_id};
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::identity::handshake::{
    self, ConnectionRefusal, FenceReason, HandshakeError, HandshakeRequest, HandshakeResponse,
    LocalIdentity, PROTOCOL_VERSION, PeerIdentity, Recipient,
};
use crate::peer::identity::rollback::WitnessRecord;
use crate::peer::message::{ConnectionClass, Response};
use crate::reusable_timer::{DeadlinePassed, ReusableTimer};
use crate::socket_options::set_incoming_options;
use crate::timing::{CONNECT_TIMEOUT, HANDSHAKE_RESPONSE_TIMEOUT, SECURITY_HANDSHAKE_TIMEOUT};

pub(crate) use resolver::Resolver;
pub use tcp::{TcpMss, connect_to_any};

/// Limits the pipelined requests on one connection. The peer responds in order.
const MAX_OUTSTANDING_REQUESTS: u32 = 64;

/// A peer whose response is outstanding for longer than this may be hanging.
const SLOW_RESPONSE_THRESHOLD: Duration = Duration::from_millis(100);

/// How the connections between members are protected. All members must use the same settings.
#[derive(Debug, Clone, Default)]
pub struct Security {
    /// Encrypts connections.
    pub transport: Option<Arc<dyn Transport>>,
    /// The secret with which both ends authenticate. A new value applies to new connections.
    pub secret: Option<watch::Receiver<ClusterSecret>>,
}

impl Security {
    /// Whether clients must authenticate, with the secret or a certificate.
    pub(crate) fn is_enabled(&self) -> bool {
        self.transport.is_some() || self.secret.is_some()
    }

    /// Authenticates and encrypts an outgoing connection to this address.
    pub(crate) async fn connect(
        &self,
        stream: Box<dyn Stream>,
        address: &str,
    ) -> io::Result<Box<dyn Stream>> {
        let stream: Box<dyn Stream> = match self.secret() {
            Some(secret) => Box::new(auth::authenticate_as_client(stream, &secret).await?),
            None => stream,
        };
        match &self.transport {
            Some(transport) => transport.connect(stream, address).await,
            None => Ok(stream),
        }
    }

    /// Authenticates and encrypts an incoming connection.
    pub(crate) async fn accept(&self, stream: Box<dyn Stream>) -> io::Result<Box<dyn Stream>> {
        let stream: Box<dyn Stream> = match self.secret() {
            Some(secret) => Box::new(auth::authenticate_as_server(stream, &secret).await?),
            None => stream,
        };
        match &self.transport {
            Some(transport) => transport.accept(stream).await,
            None => Ok(stream),
        }
    }

    fn secret(&self) -> Option<ClusterSecret> {
        self.secret.as_ref().map(|secret| secret.borrow().clone())
    }
}

/// The byte stream below a connection.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A connection that is being made or secured.
pub type ConnectFuture =
    Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send + 'static>>;

/// Encrypts the connections between members.
pub trait Transport: Debug + Send + Sync {
    /// Secures an outgoing connection to this `host:port`. Fails unless the server's certificate is valid for the
    /// address.
    fn connect(&self, stream: Box<dyn Stream>, address: &str) -> ConnectFuture;

    /// Secures an incoming connection. Fails unless the client authenticates.
    fn accept(&self, stream: Box<dyn Stream>) -> ConnectFuture;
}

/// Opens a plain connection to one IP address.
pub type Dialer = dyn Fn(SocketAddr, TcpMss) -> ConnectFuture + Send + Sync;

/// Returns a dialer that uses the operating system's TCP.
pub(crate) fn system_dialer() -> Arc<Dialer> {
    Arc::new(|address, mss| {
        Box::pin(async move { Ok(Box::new(tcp::connect(address, mss).await?) as Box<dyn Stream>) })
    })
}

/// The next incoming connection, and the address that it comes from.
pub type AcceptFuture<'a> =
    Pin<Box<dyn Future<Output = io::Result<(Box<dyn Stream>, SocketAddr)>> + Send + 'a>>;

/// Accepts plain connections.
pub trait Listener: Send + Sync {
    /// Waits for the next connection. Must be cancel safe.
    fn accept(&self) -> AcceptFuture<'_>;
}

impl Listener for TcpListener {
    fn accept(&self) -> AcceptFuture<'_> {
        Box::pin(async {
            let (stream, remote) = TcpListener::accept(self).await?;
            set_incoming_options(&stream);
            Ok((Box::new(stream) as Box<dyn Stream>, remote))
        })
    }
}

/// Registers a bound socket with the current runtime.
pub(crate) fn system_listener(socket: std::net::TcpListener) -> io::Result<Arc<dyn Listener>> {
    socket.set_nonblocking(true)?;
    Ok(Arc::new(TcpListener::from_std(socket)?))
}

/// Connects to a `host:port`, and secures the connection.
pub(crate) type Connector = dyn Fn(String, TcpMss) -> ConnectFuture + Send + Sync;

/// Returns a connector that uses TCP with these security settings.
pub(crate) fn tcp_connector(
    resolver: Arc<Resolver>,
    dialer: Arc<Dialer>,
    security: Security,
) -> Arc<Connector> {
    Arc::new(move |address, mss| {
        let (resolver, dialer, security) = (resolver.clone(), dialer.clone(), security.clone());
        Box::pin(async move {
            let addresses = tokio::time::timeout(CONNECT_TIMEOUT, resolver.resolve(&address))
                .await
                .map_err(|_| timed_out("the name was not resolved", CONNECT_TIMEOUT))??;
            let connect = |address| {
                let connecting = tokio::time::timeout(CONNECT_TIMEOUT, dialer(address, mss));
                let no_connection = |_| timed_out("no connection", CONNECT_TIMEOUT);
                async move { connecting.await.map_err(no_connection)? }
            };
            let stream = connect_to_any(&addresses, connect).await?;
            let secured = security.connect(stream, &address);
            tokio::time::timeout(SECURITY_HANDSHAKE_TIMEOUT, secured).await?
        })
    })
}

fn timed_out(what: &str, timeout: Duration) -> io::Error {
    let reason = format!("{what} within {} ms", timeout.as_millis());
    io::Error::new(io::ErrorKind::TimedOut, reason)
}

/// The reason why no connection was made.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DialError {
    /// The peer rejected the handshake.
    #[error("{} does not accept the connection: {refusal}", .peer)]
    Rejected {
        peer: String,
        refusal: ConnectionRefusal,
    },
    /// The connection attempt failed.
    #[error("{1}")]
    Failed(io::ErrorKind, String),
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        DialError::Failed(error.kind(), error.to_string())
    }
}

impl From<Elapsed> for DialError {
    fn from(elapsed: Elapsed) -> Self {
        io::Error::from(elapsed).into()
    }
}

impl From<DeadlinePassed> for DialError {
    fn from(passed: DeadlinePassed) -> Self {
        io::Error::from(passed).into()
    }
}

impl From<HandshakeError> for DialError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Io(error) => error.into(),
            other => DialError::Failed(io::ErrorKind::InvalidData, other.to_string()),
        }
    }
}

/// A connection that the peer has accepted.
pub(crate) struct Connection {
    pub(super) frames: FramedStream<Box<dyn Stream>>,
    pub(super) class: ConnectionClass,
    pub(super) address: String,
    /// The boot id of the process at the other end.
    pub(super) boot_id: u64,
    next_request_id: u32,
    /// The number of outstanding responses, including those that no caller waits for any more.
    pub(super) outstanding: u32,
    /// Since when responses have been outstanding.
    outstanding_since: Instant,
    /// A request may have been sent partially, or the peer has failed.
    is_broken: bool,
    pub(super) idle_since: Instant,
    /// Times the calls of the pool.
    pub(super) timer: ReusableTimer,
}

impl Connection {
    /// Sends a request and receives its response. If the future is dropped, the connection may
    /// still be usable: see [`is_reusable`](Self::is_reusable).
    /// After an error, the request may have had an effect.
    pub(crate) async fn call(&mut self, frame: &mut [u8]) -> io::Result<Response> {
        let request_id = self.next_request_id;
        self.next_request_id = request_id.wrapping_add(1);
        set_request_id(frame, request_id);
        self.is_broken = true;
        self.frames.send(frame).await?;
        self.is_broken = false;
        if self.outstanding == 0 {
            self.outstanding_since = Instant::now();
        }
        self.outstanding += 1;
        self.receive().await
    }

    /// Receives the response to the last request. Cancel safe.
    pub(super) async fn receive(&mut self) -> io::Result<Response> {
        let request_id = self.next_request_id.wrapping_sub(1);
        let response = self
            .frames
            .receive_response(request_id, &mut self.outstanding)
            .await;
        self.is_broken = response.is_err();
        response
    }

    /// Whether the peer can be expected to respond soon, given its outstanding responses.
    pub(super) fn is_responsive(&self) -> bool {
        self.outstanding < MAX_OUTSTANDING_REQUESTS
            && self.outstanding_since.elapsed() < SLOW_RESPONSE_THRESHOLD
    }

    /// Whether another request may use this connection. The response to a bulk request may take long, so
    /// another connection is tried. The response to a small request may simply not have been needed.
    pub(super) fn is_reusable(&self) -> bool {
        self.is_intact() && (self.outstanding == 0 || self.class == ConnectionClass::Small)
    }

    /// Whether all requests were sent as a whole, and the peer has not failed.
    pub(super) fn is_intact(&self) -> bool {
        !self.is_broken
    }
}

/// What a handshake reveals about the process at an address.
pub(crate) struct HandshakeOutcome {
    pub(crate) identity: PeerIdentity,
    /// The reason why it rejects this process, if it does.
    pub(crate) refusal: Option<ConnectionRefusal>,
    /// Its record of this process's member.
    pub(crate) record: Option<PeerRecord>,
    /// Whether this process has found that it does not cover that record.
    pub(crate) is_caller_rolled_back: bool,
}

impl HandshakeOutcome {
    pub(super) fn check_accepted(&self) -> Result<(), DialError> {
        let Some(refusal) = self.refusal.clone() else {
            return Ok(());
        };
        let peer = self.identity.name.clone();
        Err(DialError::Rejected { peer, refusal })
    }

    /// Whether the peer has found that it does not cover the record that this process has sent.
    pub(crate) fn is_peer_rolled_back(&self) -> bool {
        let refusal = self.refusal.as_ref();
        refusal.is_some_and(ConnectionRefusal::is_receiver_rolled_back)
    }
}

/// Dials a peer and performs the handshake. `record` is what the peer's data path must cover.
pub(crate) async fn dial(
    connector: &Connector,
    me: &LocalIdentity,
    record: Option<PeerRecord>,
    to: Option<Recipient>,
    address: &str,
    class: ConnectionClass,
    mss: TcpMss,
) -> Result<(Connection, HandshakeOutcome), DialError> {
    let request = HandshakeRequest {
        from: me.identity(),
        to,
        class,
        peer_record: record,
    };
    let (stream, response) = perform_handshake(connector, address, mss, &request).await?;
    let outcome = evaluate_response(me, response, address);
    // A rolled-back process may still request the identity of a peer.
    if outcome.is_caller_rolled_back && to.is_some() {
        return Err(DialError::Rejected {
            peer: outcome.identity.name,
            refusal: ConnectionRefusal::SenderRolledBack,
        });
    }
    let connection = Connection {
        frames: FramedStream::new(stream, class.max_frame_bytes()),
        class,
        address: address.to_string(),
        boot_id: outcome.identity.boot_id,
        next_request_id: 0,
        outstanding: 0,
        outstanding_since: Instant::now(),
        is_broken: false,
        idle_since: Instant::now(),
        timer: ReusableTimer::default(),
    };
    Ok((connection, outcome))
}

/// Connects and sends a handshake request. Returns the stream and the response.
async fn perform_handshake(
    connector: &Connector,
    address: &str,
    mss: TcpMss,
    handshake_request: &HandshakeRequest,
) -> Result<(Box<dyn Stream>, HandshakeResponse), DialError> {
    let connecting = connector(address.to_string(), mss);
    let timeout = CONNECT_TIMEOUT + SECURITY_HANDSHAKE_TIMEOUT;
    let mut stream = tokio::time::timeout(timeout, connecting).await??;
    let exchange = async {
        handshake::send(&mut stream, PROTOCOL_VERSION, handshake_request).await?;
        handshake::receive(&mut stream).await
    };
    let response: HandshakeResponse =
        tokio::time::timeout(HANDSHAKE_RESPONSE_TIMEOUT, exchange).await??;
    // This refusal is anonymous, so it tells as little about the process at the address as a failed connection does.
    if let Some(refusal @ ConnectionRefusal::NotAllowed { .. }) = &response.refusal {
        return Err(DialError::Failed(
            io::ErrorKind::PermissionDenied,
            refusal.to_string(),
        ));
    }
    Ok((stream, response))
}

/// Checks this process against the peer's record of it, and fences the process if it is rolled back or a duplicate. A
/// peer's claim that this process was rolled back or has forked is only a refusal, since the peer may be the restored one.
fn evaluate_response(
    me: &LocalIdentity,
    response: HandshakeResponse,
    address: &str,
) -> HandshakeOutcome {
    let mut outcome = HandshakeOutcome {
        identity: response.from,
        refusal: response.refusal,
        record: response.peer_record,
        is_caller_rolled_back: false,
    };
    if !me.can_be_fenced_by(&outcome.identity, address) {
        return outcome;
    }
    let reported_by = outcome.identity.name.clone();
    if let Some(ConnectionRefusal::DuplicateNode { address, .. }) = &outcome.refusal {
        me.fence(FenceReason::DuplicateNode {
            reported_by,
            address: address.clone(),
        });
        return outcome;
    }
    let ids = me.cluster_node_id().zip(outcome.identity.cluster_node_id);
    let Some((_, peer)) = ids.filter(|(ours, theirs)| ours.cluster == theirs.cluster) else {
        return outcome;
    };
    let uncovered = outcome
        .record
        .filter(|record| !me.covers_peer_record(record));
    outcome.is_caller_rolled_back = uncovered.is_some();
    if outcome.is_caller_rolled_back || outcome.is_peer_rolled_back() {
        me.rollback.record_conflict(peer.id, address);
    }
    if let Some(record) = uncovered {
        me.rollback.record_uncovered(&record);
        let name = reported_by;
        me.rollback
            .record_witness(peer.id, &name, me.rollback.evidence_of(&record));
        me.fence_unless_forked(peer.id, WitnessRecord { name, record });
    }
    outcome
}

/// Dials whichever process is at an address.
pub(crate) async fn dial_as_guest(
    connector: &Connector,
    me: &LocalIdentity,
    record: Option<PeerRecord>,
    address: &str,
) -> Result<(Connection, HandshakeOutcome), DialError> {
    let class = ConnectionClass::Small;
    dial(connector, me, record, None, address, class, TcpMss::Default).await
}

#[cfg(test)]
mod tests;
