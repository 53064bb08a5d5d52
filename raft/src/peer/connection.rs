//! Dials a peer, performs the handshake, and sends requests over the connection.
//!
//! [`Security`] protects the connections between members: it first authenticates both ends with the cluster secret, and
//! then encrypts the stream with TLS. Both steps are optional; without them, connections are plain TCP. The peer
//! protocol sees a byte stream either way.
//!
//! Authentication comes first because it is cheap. An unauthenticated client can neither make this process compute TLS
//! handshakes on the threads that Raft needs, nor read the names in its certificate.

mod resolver;

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peer::frames::{Frames, set_number};
use crate::peer::identity::handshake::{
    self, ConnectionRefusal, FORMAT, ForkedPeer, HandshakeError, Introduction, Me, Party,
    Recipient, SpeakerBan, Welcome,
};
use crate::peer::identity::lineage::Known;
use crate::peer::message::{Class, Response};
use crate::peer::secret::{self, ClusterSecret};
use resolver::Names;

/// Limits the pipelined requests on one connection. The peer responds in order.
const MOST_UNREAD: u32 = 64;

/// A peer whose response is outstanding for longer than this may be hanging.
const OWED: Duration = Duration::from_millis(100);

const DIAL: Duration = Duration::from_millis(500);

/// Timeout for authentication and the TLS handshake, which take up to four round trips.
const SECURE: Duration = Duration::from_millis(1500);

/// Timeout for the handshake response. The peer may have to dial back before it responds.
const WELCOME: Duration = Duration::from_secs(3);

/// The TCP payload of a 576-byte packet, which every network carries.
const SHORT_SEGMENT: u32 = 536;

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
    pub(crate) fn is_on(&self) -> bool {
        self.transport.is_some() || self.secret.is_some()
    }

    /// Authenticates and encrypts an outgoing connection to this address.
    pub(crate) async fn dialled(
        &self,
        stream: TcpStream,
        address: &str,
    ) -> io::Result<Box<dyn Stream>> {
        let stream: Box<dyn Stream> = match self.secret() {
            Some(secret) => Box::new(secret::dialled(stream, &secret).await?),
            None => Box::new(stream),
        };
        match &self.transport {
            Some(transport) => transport.dialled(stream, address).await,
            None => Ok(stream),
        }
    }

    /// Authenticates and encrypts an incoming connection.
    pub(crate) async fn accepted(&self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let stream: Box<dyn Stream> = match self.secret() {
            Some(secret) => Box::new(secret::accepted(stream, &secret).await?),
            None => Box::new(stream),
        };
        match &self.transport {
            Some(transport) => transport.accepted(stream).await,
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
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send + 'static>>;

/// Encrypts the connections between members.
pub trait Transport: Debug + Send + Sync {
    /// Secures an outgoing connection to this `host:port`. Fails unless the server's certificate is valid for the
    /// address.
    fn dialled(&self, stream: Box<dyn Stream>, address: &str) -> Connecting;

    /// Secures an incoming connection. Fails unless the client authenticates.
    fn accepted(&self, stream: Box<dyn Stream>) -> Connecting;
}

/// The maximum segment size of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Segments {
    /// The size that the operating system negotiates.
    Long,
    /// A size that passes every network. Some tunnels and VPNs silently drop larger packets, so that heartbeats still
    /// arrive but entries never do.
    Short,
}

/// Connects to an address.
pub(crate) type Connector = dyn Fn(String, Segments) -> Connecting + Send + Sync;

/// Returns a connector that uses TCP with these security settings.
pub(crate) fn tcp(security: Security) -> Arc<Connector> {
    let names = Names::of_the_system();
    Arc::new(move |address, segments| {
        let (names, security) = (names.clone(), security.clone());
        Box::pin(async move {
            let connected = async {
                let addresses = names.resolve(&address).await?;
                connect(&addresses, segments).await
            };
            let stream = tokio::time::timeout(DIAL, connected).await??;
            stream.set_nodelay(true)?;
            tokio::time::timeout(SECURE, security.dialled(stream, &address)).await?
        })
    })
}

async fn connect(addresses: &[SocketAddr], segments: Segments) -> io::Result<TcpStream> {
    let mut failed = io::Error::from(io::ErrorKind::NotFound);
    for address in addresses {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if segments == Segments::Short {
            // The MSS is also announced to the other end. If the system rejects the option, the default applies.
            let _ = SockRef::from(&socket).set_tcp_mss(SHORT_SEGMENT);
        }
        match socket.connect(*address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// The reason why no connection was made.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DialError {
    /// The peer rejected the handshake.
    #[error("{} does not accept the connection: {refusal}", .peer)]
    Refused {
        /// The name of the peer that responded.
        peer: String,
        /// The reason.
        refusal: ConnectionRefusal,
    },
    /// The connection attempt failed.
    #[error("{1}")]
    Failed(io::ErrorKind, String),
    /// The peer's version does not know the request.
    #[error("it runs an older version, which does not know this request")]
    Older,
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        DialError::Failed(error.kind(), error.to_string())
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
    pub(super) frames: Frames<Box<dyn Stream>>,
    pub(super) class: Class,
    pub(super) address: String,
    /// The boot id of the process at the other end.
    pub(super) start: u64,
    /// The protocol version that both ends speak.
    pub(super) format: u8,
    next_number: u32,
    /// The number of outstanding responses, including those that no caller waits for any more.
    pub(super) unread: u32,
    /// Since when responses have been outstanding.
    unread_since: Instant,
    /// A request may have been sent partially, or the peer has failed.
    broken: bool,
    pub(super) idle_since: Instant,
}

impl Connection {
    /// Sends a request and receives its response. If the future is dropped, the connection may
    /// still be usable: see [`is_reusable`](Self::is_reusable).
    /// After an error, the request may have had an effect.
    pub(crate) async fn ask(&mut self, frame: &mut [u8]) -> io::Result<Response> {
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        set_number(frame, number);
        self.broken = true;
        self.frames.send(frame).await?;
        self.broken = false;
        if self.unread == 0 {
            self.unread_since = Instant::now();
        }
        self.unread += 1;
        let response = self.frames.receive_numbered(number, &mut self.unread).await;
        self.broken = response.is_err();
        response
    }

    /// Whether the peer can be expected to respond soon, given its outstanding responses.
    pub(super) fn is_prompt(&self) -> bool {
        self.unread < MOST_UNREAD && self.unread_since.elapsed() < OWED
    }

    /// Whether another request may use this connection. A bulk request is abandoned only because the peer hangs, so
    /// another connection is tried. The response to a small request may simply not have been needed.
    pub(super) fn is_reusable(&self) -> bool {
        self.is_intact() && (self.unread == 0 || self.class == Class::Small)
    }

    /// Whether all requests were sent as a whole, and the peer has not failed.
    pub(super) fn is_intact(&self) -> bool {
        !self.broken
    }
}

/// What a handshake reveals about the process at an address.
pub(crate) struct Greeted {
    /// The identity that the process presented.
    pub(crate) party: Party,
    /// The reason why it rejects this process, if it does.
    pub(crate) refused: Option<ConnectionRefusal>,
    /// Its record of this process's member.
    pub(crate) known: Option<Known>,
}

/// Dials a peer and performs the handshake. `record` is what the peer's data path must cover.
pub(crate) async fn dial(
    connector: &Connector,
    me: &Me,
    known: Option<Known>,
    to: Option<Recipient>,
    address: &str,
    class: Class,
    segments: Segments,
) -> Result<(Connection, Greeted), DialError> {
    let introduction = Introduction {
        from: me.party(),
        to,
        class,
        known,
    };
    let introduced = introduce(connector, address, segments, &introduction, FORMAT).await;
    let (mut stream, format, mut welcome) = introduced?;
    if format < FORMAT && matches!(welcome.refused, Some(ConnectionRefusal::OtherFormat { .. })) {
        (stream, _, welcome) =
            introduce(connector, address, segments, &introduction, format).await?;
    }
    if me.is_judged_by(&welcome.from, address) {
        judge(me, &welcome, address, to.is_some())?;
    }
    let connection = Connection {
        frames: Frames::new(stream, class.longest_frame()),
        class,
        address: address.to_string(),
        start: welcome.from.start,
        format,
        next_number: 0,
        unread: 0,
        unread_since: Instant::now(),
        broken: false,
        idle_since: Instant::now(),
    };
    let greeted = Greeted {
        party: welcome.from,
        refused: welcome.refused,
        known: welcome.known,
    };
    Ok((connection, greeted))
}

/// Connects and sends a handshake request in this protocol version. Returns the response and its version.
async fn introduce(
    connector: &Connector,
    address: &str,
    segments: Segments,
    introduction: &Introduction,
    format: u8,
) -> Result<(Box<dyn Stream>, u8, Welcome), DialError> {
    let late = |late| DialError::from(io::Error::from(late));
    let connecting = connector(address.to_string(), segments);
    let connected = tokio::time::timeout(DIAL + SECURE, connecting).await;
    let mut stream = connected.map_err(late)??;
    let shaken = async {
        handshake::send(&mut stream, format, introduction).await?;
        handshake::receive(&mut stream).await
    };
    let shaken = tokio::time::timeout(WELCOME, shaken).await;
    let (format, welcome) = shaken.map_err(late)??;
    Ok((stream, format, welcome))
}

/// Fences this process if the peer's response shows that it is rolled back, forked or a duplicate. A fenced process may
/// still request the identity of a peer.
fn judge(me: &Me, welcome: &Welcome, address: &str, as_member: bool) -> Result<(), DialError> {
    let by = || welcome.from.name.clone();
    let ours = me.place().map(|place| place.cluster);
    let theirs = welcome.from.place.map(|place| place.cluster);
    let forgotten = ours.is_some()
        && ours == theirs
        && welcome.known.is_some_and(|known| !me.remembers(&known));
    match &welcome.refused {
        Some(ConnectionRefusal::Forked) => me.condemn(SpeakerBan::Forked { from: by() }),
        Some(ConnectionRefusal::Copy { address, .. }) => me.condemn(SpeakerBan::Copy {
            by: by(),
            address: address.clone(),
        }),
        // One peer cannot decide which of the two histories continues.
        _ if forgotten && welcome.known.is_some_and(|known| me.has_forked(&known)) => {
            me.record_forked_peer(ForkedPeer {
                party: welcome.from.clone(),
                address: address.into(),
            });
        }
        Some(ConnectionRefusal::SenderForgot) => me.condemn(SpeakerBan::Forgotten { by: by() }),
        _ if forgotten => me.condemn(SpeakerBan::Forgotten { by: by() }),
        _ => {}
    }
    if forgotten && as_member {
        Err(DialError::Refused {
            peer: by(),
            refusal: ConnectionRefusal::SenderForgot,
        })
    } else {
        Ok(())
    }
}

/// Requests the identity of the process at an address.
pub(crate) async fn greet(
    connector: &Connector,
    me: &Me,
    known: Option<Known>,
    address: &str,
    class: Class,
) -> Result<Greeted, DialError> {
    let (_, greeted) = dial(connector, me, known, None, address, class, Segments::Long).await?;
    Ok(greeted)
}
