//! Serves the peer port, with one task per connection that handles one request at a time.
//!
//! The memory of a connection is limited, at first to a handshake of one kilobyte, and then to one frame and its
//! response. The number of connections is limited too, in a way that unknown clients can never lock out a member: see
//! [`limiter`].

mod limiter;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Level;

use crate::allowlist::Networks;
use crate::log_limiter::LogRateLimiter;
use crate::peer::connection::{Listener, Security, Stream};
use crate::peer::frames::{FramedStream, encode_frame, set_request_id};
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::identity::handshake::{
    self, ConnectionRefusal, HandshakeError, HandshakeRequest, HandshakeResponse, PROTOCOL_VERSION,
    PeerIdentity, RemoteCaller,
};
use crate::peer::message::{ConnectionClass, Request, Response};
use crate::reusable_timer::ReusableTimer;
use crate::timing::{CONNECTION_TIMEOUT, HANDSHAKE_TIMEOUT};
use limiter::SlotGroup;

pub(crate) use limiter::{ConnectionLimiter, Slot};

/// Pause after a failed accept, which is most likely caused by a lack of file descriptors.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(200);

/// Limits how many clients outside the allowed networks are being told so. Further ones are just disconnected.
const MAX_PENDING_REFUSALS: usize = 8;

/// Handles the requests of peers.
pub(crate) trait RpcService: Send + Sync + 'static {
    /// The identity that this member presents in handshakes.
    fn identity(&self) -> PeerIdentity;

    /// Decides whether to accept a connection, and identifies its caller.
    fn admit(
        &self,
        handshake_request: &HandshakeRequest,
    ) -> impl Future<Output = Result<RemoteCaller, ConnectionRefusal>> + Send;

    /// This member's record of the member that has connected.
    fn peer_record(&self, handshake_request: &HandshakeRequest) -> Option<PeerRecord>;

    /// Whether the caller is still the verified process of its member. If not, its connection is closed.
    fn is_still_verified(&self, sender: RemoteCaller) -> bool;

    fn handle(&self, from: RemoteCaller, request: Request)
    -> impl Future<Output = Response> + Send;
}

/// The peer port of one member.
pub(crate) struct Server<S> {
    service: S,
    refusal_log_limiter: LogRateLimiter,
    denied: Arc<DeniedConnections>,
}

/// Counts the connections to the peer port that were evicted by newer ones, or not allowed.
#[derive(Debug, Default)]
pub(crate) struct DeniedConnections {
    displaced: AtomicU64,
    not_allowed: AtomicU64,
}

impl DeniedConnections {
    /// The numbers, by reason.
    pub(crate) fn counts(&self) -> [(&'static str, u64); 2] {
        [
            ("displaced", self.displaced.load(Ordering::Relaxed)),
            ("not_allowed", self.not_allowed.load(Ordering::Relaxed)),
        ]
    }
}

/// The listener of a peer port, and the rules for who may connect.
pub(crate) struct ListenerConfig {
    pub(crate) listener: Arc<dyn Listener>,
    /// Further connections wait in the listen backlog, so that evicted connections that are not closed yet cannot use
    /// up the file descriptors.
    pub(crate) max_connections: usize,
    /// Limits the connections of clients that are not known to be members.
    pub(crate) max_guests: usize,
    /// The networks that may connect; `None` for all.
    pub(crate) allowed_networks: Option<Networks>,
    /// How clients must authenticate.
    pub(crate) security: Security,
}

impl<S: RpcService> Server<S> {
    pub(crate) fn new(service: S) -> Arc<Self> {
        Arc::new(Server {
            service,
            refusal_log_limiter: LogRateLimiter::default(),
            denied: Arc::default(),
        })
    }

    pub(crate) fn service(&self) -> &S {
        &self.service
    }

    pub(crate) fn denied(&self) -> &Arc<DeniedConnections> {
        &self.denied
    }

    /// Serves the peer port until the member stops. Open connections are closed then, so that no
    /// peer keeps talking to a stopped member.
    pub(crate) async fn serve(self: Arc<Self>, config: ListenerConfig, stop: CancellationToken) {
        let limiter = ConnectionLimiter::new(config.max_guests);
        let mut connections = JoinSet::new();
        // These take no slots, so that they cannot evict a new member's connection.
        let mut refusals = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(_) = connections.join_next() => continue,
                Some(_) = refusals.join_next() => continue,
                accepted = config.listener.accept(), if connections.len() < config.max_connections => accepted,
            };
            match accepted {
                Ok((stream, remote)) => {
                    // A dual-stack listener reports IPv4 addresses as ::ffff:10.0.0.1.
                    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                    if let Some(allowed) = &config.allowed_networks
                        && !allowed.contains(remote.ip())
                    {
                        self.denied.not_allowed.fetch_add(1, Ordering::Relaxed);
                        let client = remote.ip().to_string();
                        self.log_refusal(
                            &client,
                            remote,
                            "the address is not in --peer-allow",
                            Level::ERROR,
                        );
                        if refusals.len() < MAX_PENDING_REFUSALS {
                            let refusal =
                                refuse_address(stream, config.security.clone(), remote.ip());
                            refusals.spawn(tokio::time::timeout(HANDSHAKE_TIMEOUT, refusal));
                        }
                        continue;
                    }
                    let (server, security) = (self.clone(), config.security.clone());
                    let slot = limiter.acquire(remote.ip());
                    connections.spawn(async move {
                        let served = server.serve_socket(stream, &security, slot, remote);
                        if let Err(error) = served.await {
                            tracing::debug!(%remote, %error, "peer connection ended");
                        }
                    });
                }
                Err(error) => {
                    if self.refusal_log_limiter.allows("accept") {
                        tracing::error!(%error, "PEERS: cannot accept connections");
                    }
                    tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
                }
            }
        }
    }

    /// Authenticates a connection, then serves it.
    async fn serve_socket(
        &self,
        stream: Box<dyn Stream>,
        security: &Security,
        mut slot: Slot,
        remote: SocketAddr,
    ) -> io::Result<()> {
        let secured = tokio::select! {
            secured = tokio::time::timeout(HANDSHAKE_TIMEOUT, security.accept(stream)) => secured?,
            () = slot.wait_for_eviction() => return Err(self.eviction_error()),
        };
        if let Err(error) = &secured
            && is_refusal(error)
        {
            self.log_refusal(
                &remote.ip().to_string(),
                remote,
                &error.to_string(),
                Level::ERROR,
            );
        }
        let stream = secured?;
        if security.is_enabled() {
            slot.move_to(SlotGroup::Authenticated);
        }
        self.serve_connection(stream, slot, remote).await
    }

    /// Serves one connection until it ends, or a newer one evicts it.
    pub(crate) async fn serve_connection(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        mut slot: Slot,
        remote: SocketAddr,
    ) -> io::Result<()> {
        let handshake_result = tokio::select! {
            handshake_result = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.accept_handshake(&mut stream, remote)) => handshake_result,
            () = slot.wait_for_eviction() => return Err(self.eviction_error()),
        };
        let Some((handshake_request, sender)) = handshake_result?? else {
            return Ok(());
        };
        if let RemoteCaller::Member {
            id, is_known: true, ..
        } = sender
        {
            slot.move_to(SlotGroup::Member(id, handshake_request.class));
        }
        let class = match sender {
            RemoteCaller::Member { .. } => handshake_request.class,
            // A guest's requests are small. Some bulk requests take a hundred times their size once decoded.
            RemoteCaller::Guest => ConnectionClass::Small,
        };
        let max_bytes = class.max_frame_bytes();
        let frames = FramedStream::new(stream, max_bytes);
        tokio::select! {
            biased;
            ended = self.handle_requests(frames, sender, max_bytes) => ended,
            () = slot.wait_for_eviction() => Err(self.eviction_error()),
        }
    }

    /// Performs the handshake; `None` if the connection was refused.
    async fn accept_handshake(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin + Send),
        remote: SocketAddr,
    ) -> io::Result<Option<(HandshakeRequest, RemoteCaller)>> {
        let request: HandshakeRequest = match handshake::receive(stream).await {
            Ok(received) => received,
            Err(HandshakeError::Io(error)) => return Err(error),
            Err(error) => {
                let refusal = match error {
                    HandshakeError::UnsupportedVersion(found) => {
                        Some(ConnectionRefusal::UnsupportedVersion { found })
                    }
                    HandshakeError::SecretOnOneSide => Some(ConnectionRefusal::SecretOnOneSide),
                    _ => None,
                };
                if refusal.is_some() {
                    let response = self.handshake_response(None, refusal);
                    handshake::send(stream, PROTOCOL_VERSION, &response).await?;
                }
                // Without the port, which differs for each connection.
                self.log_refusal(
                    &remote.ip().to_string(),
                    remote,
                    &error.to_string(),
                    Level::ERROR,
                );
                return Ok(None);
            }
        };
        let admitted = self.service.admit(&request).await;
        let record = self.service.peer_record(&request);
        if let Err(refusal) = &admitted {
            // The peer is looking for this member as it was before it lost its disk. If the peer wanted a different
            // member, it logs the refusal itself.
            let replaced = matches!(
                (refusal, request.to),
                (ConnectionRefusal::WrongMember { id }, Some(to)) if *id > to.id
            );
            if !replaced && !refusal.is_transient() {
                let client = &request.from.name;
                let reason = refusal.describe(client, &self.service.identity().name);
                self.log_refusal(client, remote, &reason, refusal.log_level());
            }
        }
        let response = self.handshake_response(record, admitted.clone().err());
        handshake::send(stream, PROTOCOL_VERSION, &response).await?;
        Ok(admitted.ok().map(|sender| (request, sender)))
    }

    fn handshake_response(
        &self,
        peer_record: Option<PeerRecord>,
        refusal: Option<ConnectionRefusal>,
    ) -> HandshakeResponse {
        HandshakeResponse {
            from: self.service.identity(),
            refusal: refusal.map(ConnectionRefusal::truncated),
            peer_record,
        }
    }

    /// Counts an evicted connection, and returns the error that ends it.
    fn eviction_error(&self) -> io::Error {
        self.denied.displaced.fetch_add(1, Ordering::Relaxed);
        let reason = "evicted by a newer connection";
        io::Error::new(io::ErrorKind::ConnectionAborted, reason)
    }

    fn log_refusal(&self, peer: &str, remote: SocketAddr, reason: &str, level: Level) {
        const MESSAGE: &str = "refused a connection to the peer port";
        if !self.refusal_log_limiter.allows(&format!("{peer} {reason}")) {
            return;
        }
        let member = self.service.identity().name;
        if level == Level::WARN {
            tracing::warn!(member, peer, %remote, reason, "{MESSAGE}");
        } else {
            tracing::error!(member, peer, %remote, reason, "{MESSAGE}");
        }
    }

    async fn handle_requests(
        &self,
        mut frames: FramedStream<impl AsyncRead + AsyncWrite + Unpin + Send>,
        sender: RemoteCaller,
        max_bytes: usize,
    ) -> io::Result<()> {
        let mut timer = ReusableTimer::default();
        let deadline = || Instant::now() + CONNECTION_TIMEOUT;
        loop {
            let (request_id, request) =
                timer.timeout_at(deadline, pin!(frames.receive())).await??;
            if !self.service.is_still_verified(sender.clone()) {
                let reason = "another process acts for the member now";
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
            }
            let handled = pin!(self.service.handle(sender.clone(), request));
            let response = tokio::select! {
                biased;
                response = timer.timeout_at(deadline, handled) => response?,
                // The caller has timed out and will dial again. Without this branch, abandoned requests would pile up.
                error = frames.wait_for_close() => return Err(error),
            };
            let mut frame = encode_frame(&response, max_bytes)?;
            set_request_id(&mut frame, request_id);
            timer
                .timeout_at(deadline, pin!(frames.send(&frame)))
                .await??;
        }
    }
}

/// Tells a client that its address is not allowed. A member expects a response only after it has authenticated.
async fn refuse_address(
    stream: Box<dyn Stream>,
    security: Security,
    source_ip: IpAddr,
) -> Result<(), HandshakeError> {
    let mut stream = security.accept(stream).await?;
    let (_, length) = handshake::receive_prelude(&mut stream).await?;
    let refusal = ConnectionRefusal::NotAllowed { source_ip };
    Ok(handshake::refuse_anonymously(&mut stream, length, "", refusal).await?)
}

/// Whether the client failed to authenticate. Otherwise the connection just broke, as those of port scanners do.
fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData
    )
}

#[cfg(test)]
mod tests;
