//! Serves the peer port, with one task per connection that handles one request at a time.
//!
//! The memory of a connection is limited, at first to a handshake of one kilobyte, and then to one frame and its
//! response. The number of connections is limited too, in a way that unknown clients can never lock out a member: see [`limiter`].

mod limiter;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::networks::Networks;
use crate::peer::connection::Security;
use crate::peer::frames::{Frames, set_number, to_frame};
use crate::peer::identity::handshake::{
    self, ConnectionRefusal, DEADLINE, FORMAT, HandshakeError, Introduction, Party, Sender, Welcome,
};
use crate::peer::identity::lineage::Known;
use crate::peer::message::{Class, Request, Response};
use crate::peer::rate_limit::RateLimit;
use limiter::SeatGroup;

pub(crate) use limiter::{Seat, Seats};

/// Timeout for an idle connection, and for each of receiving a request, handling it and sending the response. It is
/// longer than a peer keeps an idle connection, and longer than the slowest request takes: the last chunk of a
/// snapshot.
const PATIENCE: Duration = Duration::from_secs(60);

/// Pause after a failed accept, which is most likely caused by a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(200);

/// Handles the requests of peers.
pub(crate) trait Service: Send + Sync + 'static {
    /// The identity that this member presents in handshakes.
    fn introduce(&self) -> Party;

    /// Decides whether to accept a connection, and identifies its caller.
    fn admit(
        &self,
        introduction: &Introduction,
    ) -> impl Future<Output = Result<Sender, ConnectionRefusal>> + Send;

    /// This member's record of the member that has connected.
    fn known(&self, introduction: &Introduction) -> Option<Known>;

    /// Whether the caller is still the verified process of its member. If not, its connection is closed.
    fn is_current(&self, sender: Sender) -> bool;

    /// Handles a request.
    fn answer(&self, from: Sender, request: Request) -> impl Future<Output = Response> + Send;
}

/// The peer port of one member.
pub(crate) struct Server<S> {
    service: S,
    refusals: RateLimit,
    denied: Arc<DeniedPeers>,
}

/// Counts the connections to the peer port that were evicted by newer ones, or not allowed.
#[derive(Debug, Default)]
pub(crate) struct DeniedPeers {
    displaced: AtomicU64,
    not_allowed: AtomicU64,
}

impl DeniedPeers {
    /// The numbers, by reason.
    pub(crate) fn counts(&self) -> [(&'static str, u64); 2] {
        [
            ("displaced", self.displaced.load(Ordering::Relaxed)),
            ("not_allowed", self.not_allowed.load(Ordering::Relaxed)),
        ]
    }
}

/// The listener of a peer port, and the rules for who may connect.
pub(crate) struct Doors {
    pub(crate) listener: TcpListener,
    /// Further connections wait in the listen backlog, so that evicted connections that are not closed yet cannot use
    /// up the file descriptors.
    pub(crate) most: usize,
    /// Limits the connections of clients that are not known to be members.
    pub(crate) guests: usize,
    /// The networks that may connect; `None` for all.
    pub(crate) allowed: Option<Networks>,
    /// How clients must authenticate.
    pub(crate) security: Security,
}

impl<S: Service> Server<S> {
    /// Creates a server for this service.
    pub(crate) fn new(service: S) -> Arc<Self> {
        Arc::new(Server {
            service,
            refusals: RateLimit::default(),
            denied: Arc::default(),
        })
    }

    /// The service that handles the requests.
    pub(crate) fn service(&self) -> &S {
        &self.service
    }

    /// The denied connections.
    pub(crate) fn denied(&self) -> &Arc<DeniedPeers> {
        &self.denied
    }

    /// Serves the peer port until the member stops. Open connections are closed then, so that no
    /// peer keeps talking to a stopped member.
    pub(crate) async fn serve(
        self: Arc<Self>,
        Doors {
            listener,
            most,
            guests,
            allowed,
            security,
        }: Doors,
        stop: CancellationToken,
    ) {
        let seats = Seats::new(guests);
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept(), if connections.len() < most => accepted,
            };
            match accepted {
                Ok((stream, remote)) => {
                    // A dual-stack listener reports IPv4 addresses as ::ffff:10.0.0.1.
                    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                    if allowed
                        .as_ref()
                        .is_some_and(|allowed| !allowed.contains(remote.ip()))
                    {
                        self.denied.not_allowed.fetch_add(1, Ordering::Relaxed);
                        let client = remote.ip().to_string();
                        self.log_refusal(&client, remote, "the address is not in --peer-allow");
                        continue;
                    }
                    if let Err(error) = stream.set_nodelay(true) {
                        tracing::debug!(%remote, %error, "could not set TCP_NODELAY");
                    }
                    let (server, security) = (self.clone(), security.clone());
                    let seat = seats.enter(remote.ip());
                    connections.spawn(async move {
                        let served = server.serve_socket(stream, &security, seat, remote);
                        if let Err(error) = served.await {
                            tracing::debug!(%remote, %error, "peer connection ended");
                        }
                    });
                }
                Err(error) => {
                    if self.refusals.allows("accept", Instant::now()) {
                        tracing::error!(%error, "PEERS: cannot accept connections");
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// Authenticates a connection, then serves it.
    async fn serve_socket(
        &self,
        stream: TcpStream,
        security: &Security,
        mut seat: Seat,
        remote: SocketAddr,
    ) -> io::Result<()> {
        let secured = tokio::select! {
            secured = tokio::time::timeout(DEADLINE, security.accepted(stream)) => secured?,
            () = seat.evicted() => return Err(self.evicted()),
        };
        if let Err(error) = &secured
            && is_refusal(error)
        {
            self.log_refusal(&remote.ip().to_string(), remote, &error.to_string());
        }
        let stream = secured?;
        if security.is_on() {
            seat.move_to(SeatGroup::Proven);
        }
        self.serve_connection(stream, seat, remote).await
    }

    /// Serves one connection until it ends, or a newer one evicts it.
    pub(crate) async fn serve_connection(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        mut seat: Seat,
        remote: SocketAddr,
    ) -> io::Result<()> {
        let shaken = tokio::select! {
            shaken = tokio::time::timeout(DEADLINE, self.shake_hands(&mut stream, remote)) => shaken,
            () = seat.evicted() => return Err(self.evicted()),
        };
        let Some((introduction, sender)) = shaken?? else {
            return Ok(());
        };
        if let Sender::Member {
            id, known: true, ..
        } = sender
        {
            seat.move_to(SeatGroup::Member(id, introduction.class));
        }
        let class = match sender {
            Sender::Member { .. } => introduction.class,
            // A guest's requests are small. Some bulk requests take a hundred times their size once decoded.
            Sender::Guest => Class::Small,
        };
        let longest = class.longest_frame();
        let frames = Frames::new(stream, longest);
        tokio::select! {
            biased;
            ended = self.answer_all(frames, sender, longest) => ended,
            () = seat.evicted() => Err(self.evicted()),
        }
    }

    /// Performs the handshake; `None` if the connection was refused.
    async fn shake_hands(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin + Send),
        remote: SocketAddr,
    ) -> io::Result<Option<(Introduction, Sender)>> {
        let (format, introduction) = match handshake::receive::<Introduction>(stream).await {
            Ok(received) => received,
            Err(HandshakeError::Io(error)) => return Err(error),
            Err(error) => {
                let refusal = match error {
                    HandshakeError::OtherFormat(found) => {
                        Some(ConnectionRefusal::OtherFormat { found })
                    }
                    HandshakeError::Secret => Some(ConnectionRefusal::OneSecret),
                    _ => None,
                };
                if refusal.is_some() {
                    self.welcome(stream, FORMAT, None, refusal).await?;
                }
                // Without the port, which differs for each connection.
                self.log_refusal(&remote.ip().to_string(), remote, &error.to_string());
                return Ok(None);
            }
        };
        let admitted = self.service.admit(&introduction).await;
        let known = self.service.known(&introduction);
        match admitted {
            Ok(sender) => {
                self.welcome(stream, format, known, None).await?;
                Ok(Some((introduction, sender)))
            }
            Err(refusal) => {
                // The peer is looking for this member as it was before it lost its disk. If the peer wanted a different
                // member, it logs the refusal itself.
                let replaced = matches!(
                    (&refusal, introduction.to),
                    (ConnectionRefusal::OtherMember { id }, Some(to)) if *id > to.id
                );
                if !replaced && !refusal.is_passing() {
                    self.log_refusal(&introduction.from.name, remote, &refusal.to_string());
                }
                self.welcome(stream, format, known, Some(refusal)).await?;
                Ok(None)
            }
        }
    }

    async fn welcome(
        &self,
        stream: &mut (impl AsyncWrite + Unpin),
        format: u8,
        known: Option<Known>,
        refused: Option<ConnectionRefusal>,
    ) -> io::Result<()> {
        let welcome = Welcome {
            from: self.service.introduce(),
            refused: refused.map(|refusal| refusal.in_format(format).shortened()),
            known,
        };
        handshake::send(stream, format, &welcome).await
    }

    /// Counts an evicted connection, and returns the error that ends it.
    fn evicted(&self) -> io::Error {
        self.denied.displaced.fetch_add(1, Ordering::Relaxed);
        io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "evicted by a newer connection",
        )
    }

    fn log_refusal(&self, peer: &str, remote: SocketAddr, reason: &str) {
        if self
            .refusals
            .allows(&format!("{peer} {reason}"), Instant::now())
        {
            let member = self.service.introduce().name;
            tracing::error!(member, peer, %remote, reason, "refused a connection to the peer port");
        }
    }

    async fn answer_all(
        &self,
        mut frames: Frames<impl AsyncRead + AsyncWrite + Unpin + Send>,
        sender: Sender,
        longest: usize,
    ) -> io::Result<()> {
        loop {
            let (number, request) = tokio::time::timeout(PATIENCE, frames.receive()).await??;
            if !self.service.is_current(sender) {
                return Err(replaced());
            }
            let response = tokio::select! {
                biased;
                response = tokio::time::timeout(PATIENCE, self.service.answer(sender, request)) => response?,
                // The caller has timed out and will dial again. Without this branch, abandoned requests would pile up.
                error = frames.closed() => return Err(error),
            };
            let mut frame = to_frame(&response, longest)?;
            set_number(&mut frame, number);
            tokio::time::timeout(PATIENCE, frames.send(&frame)).await??;
        }
    }
}

/// Whether the client failed to authenticate. Otherwise the connection just broke, as those of port scanners do.
fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData
    )
}

fn replaced() -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "another process acts for the member now",
    )
}

#[cfg(test)]
mod tests;
