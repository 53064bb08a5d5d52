//! Accepts V1 connections, decodes their commands, passes them to the owner, and writes the responses.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use raftlookupd_raft::PEER_MAGIC;
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::logging::upstream;
use crate::metrics::{CommandKind, CommandResult, Metrics, SessionEvent};
use crate::net::accept::{ConnectionPermit, accept_loop};
use crate::nsqd::TcpState;
use crate::nsqd::broadcast_check::CreationDetector;
use crate::nsqd::handle::{CommandOutcome, OpenSession};
use crate::nsqd::owner::{CloseReason, ClosedBy, Register, SessionId, Verdict};
use crate::nsqd::protocol::{
    Action, Decoder, MAGIC, OK, ProtocolError, RegistrationVerb, write_frame,
};
use crate::nsqd::visits::Target;
use crate::security::socket::{Socket, log_failed_handshake};

/// Once this many commands of a client await a response, no more input is read.
const MAX_PIPELINED_COMMANDS: usize = 256;

/// Most commands are shorter than a hundred bytes.
const READ_BUFFER_BYTES: usize = 4 * 1024;

/// How long an unidentified client may take to send a command; the first command is timed from accept. Between commands
/// the client may stay silent indefinitely, as in nsqlookupd. TCP keep-alive detects dead machines.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client may take to read a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A response that is not sent yet. Responses are sent in the order of the commands.
enum QueuedResponse {
    Body(Vec<u8>),
    Verdict(CommandTimer, CommandOutcome),
}

/// The kind of a command and the time of its receipt, for the metrics.
#[derive(Clone, Copy)]
struct CommandTimer(CommandKind, Instant);

/// Why the loop woke up.
enum Wakeup {
    Stop,
    ResponsesReady,
    Read(std::io::Result<usize>),
    CommandTimedOut,
    Closed(CloseReason),
    /// Another client needs the slot.
    Evicted,
}

/// Serves one client until either side closes. What an nsqd registered is withdrawn before the
/// connection closes, unless this member is stopping.
async fn serve(
    stream: TcpStream,
    remote: SocketAddr,
    state: Arc<TcpState>,
    mut permit: ConnectionPermit,
    stop: CancellationToken,
) {
    let local_ip = stream.local_addr().map(|local| local.ip().to_canonical());
    let Some(stream) = maybe_accept_tls(stream, remote, &state, &permit, stop.clone()).await else {
        return;
    };
    let mut connection = Connection {
        stream,
        remote,
        local_ip: local_ip.ok(),
        permit: &permit,
        speaks_v1: false,
        is_evicted: false,
        closed_by: ClosedBy::Member,
        decoder: Decoder::new(),
        open_session: None,
        state,
        responses: VecDeque::new(),
        deferred_action: None,
        must_drain_responses: false,
        command_deadline: None,
        creations: CreationDetector::default(),
    };
    if connection.run(stop).await == End::ConnectionClosed {
        if connection.speaks_v1 {
            upstream::exiting(remote);
        }
        connection.responses.clear();
        let Connection {
            stream,
            is_evicted,
            open_session,
            closed_by,
            state,
            ..
        } = connection;
        let mut stream = Some(stream);
        if is_evicted {
            // Another client waits for the slot, and should not wait for the registry as well.
            stream = None;
            permit.free();
        }
        if let Some(OpenSession { session, .. }) = open_session {
            state.metrics.record_session_event(SessionEvent::Detached);
            if let Some(visits) = &state.visits {
                visits.close(session);
            }
            state.owner.close(session, closed_by).await;
        }
        if let Some(mut stream) = stream {
            // Both sides are done, so errors are ignored. With TLS, a client that reads nothing could block the
            // shutdown and keep its slot.
            tokio::select! {
                _ = tokio::time::timeout(WRITE_TIMEOUT, stream.shutdown()) => {}
                () = permit.evicted() => {}
            }
        }
    }
}

/// Performs the TLS handshake if the client begins one and this member has a certificate. Returns `None` if the
/// connection ended.
async fn maybe_accept_tls(
    stream: TcpStream,
    remote: SocketAddr,
    state: &TcpState,
    permit: &ConnectionPermit,
    stop: CancellationToken,
) -> Option<Socket> {
    let Some(acceptor) = &state.tls else {
        return Some(Socket::Plain(stream));
    };
    let detected = tokio::select! {
        detected = tokio::time::timeout(COMMAND_TIMEOUT, Socket::detect(stream, acceptor)) => detected,
        () = permit.evicted() => return None,
        () = stop.cancelled() => return None,
    };
    match detected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(socket) => Some(socket),
        Err(error) => {
            log_failed_handshake(
                remote,
                &error,
                "a connection on the TCP port ended before its first command",
            );
            None
        }
    }
}

/// Why a connection is no longer served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    ConnectionClosed,
    /// The session is not closed, because a member that stops unlists no nsqd.
    MemberStops,
}

struct Connection<'a> {
    stream: Socket,
    remote: SocketAddr,
    local_ip: Option<IpAddr>,
    permit: &'a ConnectionPermit,
    /// Whether the client has begun with V1's magic. Health checks and other clients are not logged as they come and go.
    speaks_v1: bool,
    /// Whether the connection ends because another client needs its slot.
    is_evicted: bool,
    /// Who ends the connection. It is this member, until the socket shows that the client has left.
    closed_by: ClosedBy,
    state: Arc<TcpState>,
    decoder: Decoder,
    /// Set once the client has identified itself.
    open_session: Option<OpenSession>,
    responses: VecDeque<QueuedResponse>,
    /// A command that must wait for the responses to earlier commands.
    deferred_action: Option<Action>,
    /// Whether the next command must wait for the responses to all earlier commands.
    must_drain_responses: bool,
    /// Deadline for an unidentified client's next command.
    command_deadline: Option<Instant>,
    creations: CreationDetector,
}

impl Connection<'_> {
    /// Serves until the connection ends.
    async fn run(&mut self, stop: CancellationToken) -> End {
        let mut input = vec![0; READ_BUFFER_BYTES];
        let mut output = Vec::new();
        let mut is_open = true;
        // These wait for the whole connection, because to begin and end a wait would take two locks at each wake-up.
        let mut stopped = pin!(stop.cancelled());
        let mut evicted = pin!(self.permit.evicted());
        loop {
            let wants_input = is_open && self.process_commands(&mut is_open).await;
            if !is_open && self.responses.is_empty() {
                return End::ConnectionClosed;
            }
            let should_read = is_open && wants_input;
            let input_buffer = should_read.then_some(&mut input[..]);
            match self
                .next_wakeup(
                    stopped.as_mut(),
                    evicted.as_mut(),
                    input_buffer,
                    &mut output,
                )
                .await
            {
                Wakeup::Stop => return End::MemberStops,
                Wakeup::CommandTimedOut => {
                    tracing::info!(remote = %self.remote, "client sent no complete command in time, closing connection");
                    return End::ConnectionClosed;
                }
                Wakeup::Closed(reason) => {
                    log_close(self.remote, reason);
                    return End::ConnectionClosed;
                }
                Wakeup::Evicted => {
                    self.is_evicted = true;
                    return End::ConnectionClosed;
                }
                Wakeup::Read(Ok(0)) => {
                    self.closed_by = ClosedBy::Nsqd;
                    self.decoder.end_of_input();
                }
                Wakeup::Read(Ok(count)) => {
                    self.decoder.receive(&input[..count]);
                    if !self.speaks_v1 && self.decoder.first_bytes() == MAGIC {
                        self.speaks_v1 = true;
                        upstream::new_client(self.remote);
                    }
                }
                Wakeup::Read(Err(error)) => {
                    tracing::debug!(remote = %self.remote, %error, "connection lost");
                    self.closed_by = ClosedBy::Nsqd;
                    return End::ConnectionClosed;
                }
                Wakeup::ResponsesReady => {
                    let written = async {
                        self.stream.write_all(&output).await?;
                        self.stream.flush().await
                    };
                    let written = tokio::select! {
                        biased;
                        written = written => written,
                        () = &mut evicted => {
                            self.is_evicted = true;
                            return End::ConnectionClosed;
                        }
                        // The block creates a timer only if the write has to wait.
                        () = async { sleep(WRITE_TIMEOUT).await } => return End::ConnectionClosed,
                    };
                    if written.is_err() {
                        self.closed_by = ClosedBy::Nsqd;
                        return End::ConnectionClosed;
                    }
                    output.clear();
                    self.creations.on_response(Instant::now());
                }
            }
        }
    }

    /// Executes the received commands. Returns whether to read more input now.
    async fn process_commands(&mut self, is_open: &mut bool) -> bool {
        while self.responses.len() < MAX_PIPELINED_COMMANDS {
            // Yield, or a client that pipelines many commands would starve other tasks.
            consume_budget().await;
            if self.must_drain_responses && !self.responses.is_empty() {
                return false;
            }
            self.must_drain_responses = false;
            let Some(action) = self
                .deferred_action
                .take()
                .or_else(|| self.decoder.next_action())
            else {
                return true;
            };
            self.command_deadline = None;
            // In nsqlookupd, a name that was registered and then unregistered stays listed. Here the two commands would
            // cancel out while the REGISTER is undecided, so the UNREGISTER waits for the REGISTER's response.
            if matches!(action, Action::Unregister(..)) && !self.responses.is_empty() {
                self.deferred_action = Some(action);
                return false;
            }
            let action = self.check_announce_allow(action);
            if let Some(open) = &self.open_session {
                let TcpState {
                    broadcast_check,
                    owner,
                    ..
                } = &*self.state;
                broadcast_check.before_command(&action, open.session, owner, &mut self.creations);
            }
            if let Some(response) = self.execute(action, is_open).await {
                if let QueuedResponse::Verdict(_, CommandOutcome::Waiting { is_throttled, .. }) =
                    response
                {
                    self.must_drain_responses |= is_throttled;
                }
                self.responses.push_back(response);
            }
            if !*is_open {
                return false;
            }
        }
        false
    }

    /// Turns an IDENTIFY into an error if this client may not announce its broadcast address.
    fn check_announce_allow(&self, action: Action) -> Action {
        let (Action::Identify(producer, _), Some(allowlist)) =
            (&action, &self.state.announce_allow)
        else {
            return action;
        };
        let address = &producer.broadcast_address;
        if allowlist.allows(self.remote.ip(), address) {
            return action;
        }
        tracing::warn!(
            remote = %self.remote,
            address,
            "refused an nsqd: --announce-allow does not permit its broadcast address from this client"
        );
        Action::Fail(ProtocolError::AddressNotAllowed)
    }

    /// Executes one command, and returns its response, if any.
    async fn execute(&mut self, action: Action, is_open: &mut bool) -> Option<QueuedResponse> {
        let (owner, metrics) = (&self.state.owner, &self.state.metrics);
        let session = self.open_session.as_ref().map(|open| open.session);
        let timer = |command| CommandTimer(command, Instant::now());
        match (action, session) {
            (Action::Ping, Some(session)) => {
                let timer = timer(CommandKind::Ping);
                let outcome = owner.ping(session);
                if let Some(visits) = &self.state.visits {
                    visits.ping(session);
                }
                Some(QueuedResponse::Verdict(timer, outcome))
            }
            (Action::Ping, None) => Some(QueuedResponse::Body(OK.to_vec())),
            (Action::Identify(producer, info), _) => {
                self.identify(producer, info).await;
                Some(QueuedResponse::Body(self.state.identify_response.body()))
            }
            (Action::Register(topic, channel), Some(session)) => {
                Some(self.register(session, &topic, channel.as_deref()))
            }
            (Action::Unregister(topic, channel), Some(session)) => {
                let timer = timer(CommandKind::Unregister);
                self.must_drain_responses = true;
                let channel = channel.as_deref();
                upstream::registration(self.remote, RegistrationVerb::Unregister, &topic, channel);
                if let Some(visits) = &self.state.visits {
                    visits.unregister(session, &topic, channel);
                }
                let outcome = owner.unregister(session, &topic, channel);
                Some(QueuedResponse::Verdict(timer, outcome))
            }
            (Action::Register(..) | Action::Unregister(..), None) => {
                debug_assert!(false, "the protocol refuses registrations before IDENTIFY");
                *is_open = false;
                None
            }
            (Action::Fail(error), _) => {
                metrics.record_session_event(SessionEvent::ProtocolError);
                self.log_protocol_error(&error);
                *is_open = false;
                Some(QueuedResponse::Body(error.to_bytes()))
            }
            (Action::Close, _) => {
                *is_open = false;
                None
            }
        }
    }

    async fn identify(&mut self, producer: ProducerId, info: PeerInfo) {
        let started_at = Instant::now();
        let state = &self.state;
        self.permit.mark_used();
        let remote = self.remote.to_string();
        upstream::identified(&remote, &producer, &info);
        state.metrics.record_session_event(SessionEvent::Attached);
        let visits = state.visits.as_ref().map(|visits| {
            (
                visits,
                Target::new(&producer, &info, &remote, self.local_ip),
            )
        });
        let opened = state.owner.identify(producer, info, remote).await;
        if let Some((visits, target)) = visits {
            visits.open(opened.session, target);
        }
        self.open_session = Some(opened);
        state.metrics.record_command(
            CommandKind::Identify,
            CommandResult::Ok,
            started_at.elapsed(),
        );
    }

    fn register(&self, session: SessionId, topic: &str, channel: Option<&str>) -> QueuedResponse {
        let timer = CommandTimer(CommandKind::Register, Instant::now());
        let state = &self.state;
        upstream::registration(self.remote, RegistrationVerb::Register, topic, channel);
        if state
            .visits
            .as_ref()
            .is_some_and(|visits| visits.withholds(session, topic, channel))
        {
            let verdict = Verdict::of_withheld_register(state.nsqd_ack);
            return QueuedResponse::Verdict(timer, CommandOutcome::Ready(verdict));
        }
        let command = Register {
            topic,
            channel,
            is_pipelined: !self.responses.is_empty() || self.decoder.has_buffered_input(),
        };
        QueuedResponse::Verdict(timer, state.owner.register(session, command))
    }

    /// Waits for the next thing to do. Reads only if there is an `input` buffer.
    async fn next_wakeup(
        &mut self,
        stopped: Pin<&mut impl Future<Output = ()>>,
        evicted: Pin<&mut impl Future<Output = ()>>,
        input: Option<&mut [u8]>,
        output: &mut Vec<u8>,
    ) -> Wakeup {
        self.command_deadline = self.decoder.is_awaiting_command().then(|| {
            let from_now = || Instant::now() + COMMAND_TIMEOUT;
            self.command_deadline.unwrap_or_else(from_now)
        });
        let timed_out = async {
            sleep_until(self.command_deadline?.into()).await;
            Some(())
        };
        let read = async { Some(self.stream.read(input?).await) };
        let (responses, state) = (&mut self.responses, &self.state);
        let responses_ready = poll_fn(|context| poll_responses(responses, state, output, context));
        let closed = async {
            if let Some(open_session) = &mut self.open_session
                && let Ok(reason) = (&mut open_session.closed).await
            {
                return reason;
            }
            // If the owner has been dropped, the connection ends by itself.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = stopped => Wakeup::Stop,
            reason = closed => Wakeup::Closed(reason),
            () = evicted => Wakeup::Evicted,
            () = responses_ready => Wakeup::ResponsesReady,
            Some(count) = read => Wakeup::Read(count),
            Some(()) = timed_out => Wakeup::CommandTimedOut,
        }
    }

    fn log_protocol_error(&self, error: &ProtocolError) {
        if *error == ProtocolError::BadMagic {
            let advice = wrong_port_advice(self.decoder.first_bytes());
            if !self
                .state
                .log_limiter
                .allows(&format!("{} {advice:?}", self.remote.ip()))
            {
                return;
            }
            if let Some(advice) = advice {
                return tracing::warn!(remote = %self.remote, "{advice}");
            }
        }
        let text = error.to_bytes();
        let text = String::from_utf8_lossy(&text[..text.len().min(200)]);
        upstream::protocol_error(self.remote, &text);
    }
}

/// What to do about a client that begins with these bytes, if they belong to another port of a member, or to an nsqd.
fn wrong_port_advice(first_bytes: &[u8]) -> Option<&'static str> {
    match first_bytes {
        b"GET " | b"POST" | b"HEAD" | b"PUT " | b"DELE" | b"OPTI" => {
            Some("HTTP request on the TCP port; point the client at the HTTP port")
        }
        b"  V2" => Some(
            "a publisher or consumer (protocol V2) has connected to the port for nsqds; point publishers at an nsqd, and \
             let consumers look up nsqds at this member's HTTP port",
        ),
        _ if first_bytes == PEER_MAGIC => Some(
            "a member has connected to the port for nsqds; --initial-cluster must list the port of --peer-address",
        ),
        _ => None,
    }
}

/// Moves the responses that are ready, up to the first that is not, to the output. The responses to pipelined commands
/// become ready together, and one write for all of them is much cheaper.
fn poll_responses(
    responses: &mut VecDeque<QueuedResponse>,
    state: &TcpState,
    output: &mut Vec<u8>,
    context: &mut Context<'_>,
) -> Poll<()> {
    while let Some(first) = responses.front_mut() {
        match first {
            QueuedResponse::Body(body) => write_frame(body, output),
            QueuedResponse::Verdict(timer, outcome) => {
                let polled = match outcome {
                    CommandOutcome::Ready(verdict) => Poll::Ready(*verdict),
                    CommandOutcome::Waiting { verdict, .. } => verdict.as_mut().poll(context),
                };
                let Poll::Ready(verdict) = polled else {
                    break;
                };
                let response = response_for_verdict(&state.metrics, *timer, verdict);
                write_frame(&response, output);
            }
        }
        responses.pop_front();
    }
    if output.is_empty() {
        Poll::Pending
    } else {
        Poll::Ready(())
    }
}

/// Counts a command, and returns the response for its verdict.
fn response_for_verdict(
    metrics: &Metrics,
    CommandTimer(command, started_at): CommandTimer,
    verdict: Verdict,
) -> Cow<'static, [u8]> {
    let (result, response) = match verdict {
        Verdict::Done => (CommandResult::Ok, OK.into()),
        Verdict::Deferred => (
            CommandResult::Deferred,
            ProtocolError::Deferred.to_bytes().into(),
        ),
        Verdict::Withheld => (
            CommandResult::Deferred,
            ProtocolError::Withheld.to_bytes().into(),
        ),
        Verdict::Unavailable | Verdict::NeedsBarrier => {
            metrics.record_session_event(SessionEvent::Unavailable);
            let response = ProtocolError::Unavailable.to_bytes();
            (CommandResult::Unavailable, response.into())
        }
    };
    metrics.record_command(command, result, started_at.elapsed());
    response
}

fn log_close(remote: SocketAddr, reason: CloseReason) {
    match reason {
        CloseReason::SessionUndecidedLimit => tracing::warn!(
            %remote,
            "too many registrations from this client are waiting for a quorum, closing connection"
        ),
        CloseReason::TotalUndecidedLimit => tracing::warn!(
            %remote,
            "too many registrations are waiting for a quorum, most of them from this client, closing connection"
        ),
        CloseReason::PresumedDead => tracing::info!(
            %remote,
            "no PING within --inactive-producer-timeout, and the nsqd has another connection, closing this one"
        ),
        CloseReason::TooManySessions => tracing::warn!(
            %remote,
            "too many connections identify as the same nsqd, closing the one that has been silent \
             longest"
        ),
        CloseReason::Replaced => tracing::info!(
            %remote,
            "registry replaced by a snapshot, closing connection; nsqd reconnects"
        ),
    }
}

/// Serves V1 until `stop` is cancelled and all connections are closed.
pub(crate) async fn accept_nsqds(
    listener: TcpListener,
    state: Arc<TcpState>,
    stop: CancellationToken,
) {
    let slots = state.limiter.clone();
    let stopping = stop.clone();
    accept_loop("TCP", listener, &slots, stop, |stream, remote, permit| {
        raftlookupd_raft::set_incoming_options(&stream);
        // A child token has its own lock, so connections do not contend when they poll it.
        let (state, stop) = (state.clone(), stopping.child_token());
        tokio::spawn(serve(stream, remote, state, permit, stop));
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NsqdAck;
    use crate::metrics::Metrics;
    use crate::net::accept::ConnectionLimiter;
    use crate::nsqd::IdentifyResponse;
    use crate::nsqd::handle::OwnerHandle;
    use crate::nsqd::owner::OwnerSettings;

    fn state() -> Arc<TcpState> {
        let metrics = Arc::new(Metrics::new());
        let (_, node) = tokio::sync::watch::channel(None);
        let settings = OwnerSettings::with_timeout(Duration::from_secs(300));
        Arc::new(TcpState {
            limiter: ConnectionLimiter::new("TCP", 10),
            announce_allow: None,
            nsqd_ack: NsqdAck::Commit,
            visits: None,
            broadcast_check: Arc::default(),
            owner: OwnerHandle::new(settings, node, metrics.clone()),
            metrics,
            log_limiter: raftlookupd_raft::LogRateLimiter::default(),
            identify_response: IdentifyResponse {
                broadcast_address: "here".into(),
                hostname: "here".into(),
                tcp_port: 4160,
                http_port: 4161,
            },
            tls: None,
        })
    }

    /// The runtime has one thread, so this client can read only when the connection's task yields.
    #[tokio::test]
    async fn pipelining_client_does_not_starve_other_tasks() {
        const COMMANDS: usize = 10_000;
        let stop = CancellationToken::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(accept_nsqds(listener, state(), stop.clone()));
        let mut client = TcpStream::connect(address).await.unwrap();
        let commands = format!("  V1{}", "PING\n".repeat(COMMANDS));
        client.write_all(commands.as_bytes()).await.unwrap();
        let response_len = size_of::<u32>() + OK.len();
        let (mut received, mut max_read) = (0, 0);
        let mut responses = vec![0; COMMANDS * response_len];
        while received < responses.len() {
            let count = client.read(&mut responses).await.unwrap();
            assert!(count > 0, "the connection ended");
            received += count;
            max_read = max_read.max(count);
        }
        assert!(
            max_read <= 2 * MAX_PIPELINED_COMMANDS * response_len,
            "{} at once",
            max_read / response_len
        );
        stop.cancel();
        serving.await.unwrap();
    }
}
