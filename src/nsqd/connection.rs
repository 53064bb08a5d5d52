//! Accepts V1 connections, decodes their commands, passes them to the owner, and writes the responses.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio_util::sync::CancellationToken;

use crate::accept::{Admission, accept};
use crate::metrics::{CommandKind, Metrics, SessionEvent};
use crate::nsqd::TcpInterface;
use crate::nsqd::keeper::OpenSession;
use crate::nsqd::owner::{CloseReason, Verdict};
use crate::nsqd::protocol::{Instruction, OK, ProtocolError, Session, Verb, frame};
use crate::security::socket::Socket;
use crate::upstream_log;

/// Once this many commands of a client await a response, no more input is read.
const WINDOW: usize = 256;

/// Most commands are shorter than a hundred bytes.
const INPUT: usize = 4 * 1024;

/// How long an unidentified client may take to send a command; the first command is timed from accept. Between commands
/// the client may stay silent indefinitely, as in nsqlookupd. TCP keep-alive detects dead machines.
const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

/// How long a client may take to read a response.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);

type Answer = Pin<Box<dyn Future<Output = Verdict> + Send>>;

/// A response that is not sent yet. Responses are sent in the order of the commands.
enum Waiting {
    Body(Vec<u8>),
    Verdict(Asked, Answer),
}

/// The kind of a command and the time of its receipt, for the metrics.
#[derive(Clone, Copy)]
struct Asked(CommandKind, Instant);

/// Why the loop woke up.
enum Woken {
    Stop,
    Answered,
    Read(std::io::Result<usize>),
    Overdue,
    Closed(CloseReason),
    /// Another client needs the slot.
    Displaced,
}

/// Serves one client until either side closes. What an nsqd registered is withdrawn before the
/// connection closes, unless this member is stopping.
pub(crate) async fn serve(
    stream: TcpStream,
    remote: SocketAddr,
    interface: Arc<TcpInterface>,
    admission: Admission,
    stop: CancellationToken,
) {
    upstream_log::new_client(remote);
    let Some(stream) = secured(stream, remote, &interface, &admission, stop.clone()).await else {
        return;
    };
    let mut connection = Connection {
        stream,
        remote,
        admission,
        is_displaced: false,
        session: Session::new(),
        opened: None,
        interface,
        waiting: VecDeque::new(),
        held_back: None,
        is_exclusive: false,
        owed_until: None,
    };
    let stopped = connection.run(stop).await;
    if !stopped {
        upstream_log::exiting(remote);
        connection.waiting.clear();
        let mut stream = Some(connection.stream);
        if connection.is_displaced {
            // Another client waits for the slot, and should not wait for the registry as well.
            stream = None;
            connection.admission.free();
        }
        if let Some(OpenSession { session, .. }) = connection.opened {
            let interface = &connection.interface;
            interface.metrics.session(SessionEvent::Detached);
            interface.keeper.close(session).await;
        }
        if let Some(mut stream) = stream {
            // Both sides are done, so errors are ignored. With TLS, a client that reads nothing could block the
            // shutdown and keep its slot.
            tokio::select! {
                _ = tokio::time::timeout(WRITE_DEADLINE, stream.shutdown()) => {}
                () = connection.admission.displaced() => {}
            }
        }
    }
}

/// Performs the TLS handshake if the client begins one and this member has a certificate. Returns `None` if the
/// connection ended.
async fn secured(
    stream: TcpStream,
    remote: SocketAddr,
    interface: &TcpInterface,
    admission: &Admission,
    stop: CancellationToken,
) -> Option<Socket> {
    let Some(clients) = &interface.tls else {
        return Some(Socket::Plain(stream));
    };
    let detected = tokio::select! {
        detected = tokio::time::timeout(COMMAND_DEADLINE, Socket::detect(stream, clients)) => detected,
        () = admission.displaced() => return None,
        () = stop.cancelled() => return None,
    };
    match detected.unwrap_or_else(|late| Err(late.into())) {
        Ok(socket) => Some(socket),
        Err(error) => {
            tracing::info!(%remote, %error, "a connection on the TCP port ended before its first command");
            upstream_log::exiting(remote);
            None
        }
    }
}

struct Connection {
    stream: Socket,
    remote: SocketAddr,
    admission: Admission,
    /// Whether the connection ends because another client needs its slot.
    is_displaced: bool,
    interface: Arc<TcpInterface>,
    session: Session,
    /// Set once the client has identified itself.
    opened: Option<OpenSession>,
    waiting: VecDeque<Waiting>,
    /// A command that must wait for the responses to earlier commands.
    held_back: Option<Instruction>,
    /// Whether the next command must wait for the responses to all earlier commands.
    is_exclusive: bool,
    /// Deadline for an unidentified client's next command.
    owed_until: Option<Instant>,
}

impl Connection {
    /// Serves until the connection ends. Returns `true` if this member is stopping.
    async fn run(&mut self, stop: CancellationToken) -> bool {
        let mut input = vec![0; INPUT];
        let mut output = Vec::new();
        let mut open = true;
        loop {
            let more = open && self.perform(&mut open).await;
            if !open && self.waiting.is_empty() {
                return false;
            }
            let read = open && more;
            match self.wait(&stop, &mut input, &mut output, read).await {
                Woken::Stop => return true,
                Woken::Overdue => {
                    tracing::info!(remote = %self.remote, "client sent no complete command in time, closing connection");
                    return false;
                }
                Woken::Closed(reason) => {
                    log_close(self.remote, reason);
                    return false;
                }
                Woken::Displaced => {
                    self.is_displaced = true;
                    return false;
                }
                Woken::Read(Ok(0)) => self.session.end_of_input(),
                Woken::Read(Ok(count)) => self.session.receive(&input[..count]),
                Woken::Read(Err(error)) => {
                    tracing::debug!(remote = %self.remote, %error, "connection lost");
                    return false;
                }
                Woken::Answered => {
                    let written = async {
                        self.stream.write_all(&output).await?;
                        self.stream.flush().await
                    };
                    let written = tokio::time::timeout(WRITE_DEADLINE, written);
                    let written = tokio::select! {
                        written = written => written,
                        () = self.admission.displaced() => {
                            self.is_displaced = true;
                            return false;
                        }
                    };
                    if !matches!(written, Ok(Ok(()))) {
                        return false;
                    }
                    output.clear();
                }
            }
        }
    }

    /// Executes the received commands. Returns whether to read more input now.
    async fn perform(&mut self, open: &mut bool) -> bool {
        while self.waiting.len() < WINDOW {
            // Yield, or a client that pipelines many commands would starve other tasks.
            consume_budget().await;
            if self.is_exclusive && !self.waiting.is_empty() {
                return false;
            }
            self.is_exclusive = false;
            let Some(action) = self.held_back.take().or_else(|| self.session.next_action()) else {
                return true;
            };
            self.owed_until = None;
            // In nsqlookupd, a name that was registered and then unregistered stays listed. Here the two commands would
            // cancel out while the REGISTER is undecided, so the UNREGISTER waits for the REGISTER's response.
            if matches!(action, Instruction::Release(..)) && !self.waiting.is_empty() {
                self.held_back = Some(action);
                return false;
            }
            let action = self.allowed(action);
            if let Some(waiting) = self.act(action, open).await {
                self.waiting.push_back(waiting);
            }
            if !*open {
                return false;
            }
        }
        false
    }

    /// Turns an IDENTIFY into an error if this client may not announce its broadcast address.
    fn allowed(&self, action: Instruction) -> Instruction {
        let (Instruction::Attach(producer, _), Some(allowed)) =
            (&action, &self.interface.announce_allow)
        else {
            return action;
        };
        let address = &producer.broadcast_address;
        if allowed.allow(self.remote.ip(), address) {
            return action;
        }
        tracing::warn!(
            remote = %self.remote,
            address,
            "refused an nsqd: --announce-allow does not permit its broadcast address from this client"
        );
        Instruction::Fail(ProtocolError::AddressNotAllowed)
    }

    /// Executes one command, and returns its response, if any.
    async fn act(&mut self, action: Instruction, open: &mut bool) -> Option<Waiting> {
        let keeper = &self.interface.keeper;
        let session = self.opened.as_ref().map(|opened| opened.session);
        let asked = |command| Asked(command, Instant::now());
        match (action, session) {
            (Instruction::Ping, Some(session)) => {
                let asked = asked(CommandKind::Ping);
                Some(Waiting::Verdict(asked, Box::pin(keeper.ping(session))))
            }
            (Instruction::Ping, None) => Some(Waiting::Body(OK.to_vec())),
            (Instruction::Attach(producer, info), _) => {
                self.admission.requested();
                let Asked(command, begun) = asked(CommandKind::Identify);
                let remote = self.remote.to_string();
                upstream_log::identified(&remote, &producer, &info);
                self.interface.metrics.session(SessionEvent::Attached);
                self.opened = Some(keeper.identify(producer, info, remote).await);
                let metrics = &self.interface.metrics;
                metrics.command(command, true, begun.elapsed());
                Some(Waiting::Body(self.interface.identity.body()))
            }
            (Instruction::Claim(topic, channel), Some(session)) => {
                let asked = asked(CommandKind::Register);
                upstream_log::registration(self.remote, Verb::Register, &topic, channel.as_deref());
                let verdict = keeper.register(session, &topic, channel.as_deref());
                Some(Waiting::Verdict(asked, Box::pin(verdict)))
            }
            (Instruction::Release(topic, channel), Some(session)) => {
                let asked = asked(CommandKind::Unregister);
                self.is_exclusive = true;
                upstream_log::registration(
                    self.remote,
                    Verb::Unregister,
                    &topic,
                    channel.as_deref(),
                );
                let verdict = keeper.unregister(session, &topic, channel.as_deref());
                Some(Waiting::Verdict(asked, Box::pin(verdict)))
            }
            (Instruction::Claim(..) | Instruction::Release(..), None) => {
                debug_assert!(false, "the protocol refuses registrations before IDENTIFY");
                *open = false;
                None
            }
            (Instruction::Fail(error), _) => {
                self.interface.metrics.session(SessionEvent::ProtocolError);
                self.log_failure(&error);
                *open = false;
                Some(Waiting::Body(error.text()))
            }
            (Instruction::Close, _) => {
                *open = false;
                None
            }
        }
    }

    async fn wait(
        &mut self,
        stop: &CancellationToken,
        input: &mut [u8],
        output: &mut Vec<u8>,
        read: bool,
    ) -> Woken {
        self.owed_until = self.session.owes_command().then(|| {
            let from_now = || Instant::now() + COMMAND_DEADLINE;
            self.owed_until.unwrap_or_else(from_now)
        });
        let overdue_at = self.owed_until.unwrap_or_else(Instant::now);
        let is_owed = self.owed_until.is_some();
        let (waiting, interface) = (&mut self.waiting, &self.interface);
        let answered = poll_fn(|context| ready_answers(waiting, interface, output, context));
        let closed = async {
            match &mut self.opened {
                Some(opened) => closed(&mut opened.closed).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => Woken::Stop,
            reason = closed => Woken::Closed(reason),
            () = self.admission.displaced() => Woken::Displaced,
            () = answered => Woken::Answered,
            count = self.stream.read(input), if read => Woken::Read(count),
            () = tokio::time::sleep_until(overdue_at.into()), if is_owed => Woken::Overdue,
        }
    }

    fn log_failure(&self, error: &ProtocolError) {
        const METHODS: [&[u8]; 6] = [b"GET ", b"POST", b"HEAD", b"PUT ", b"DELE", b"OPTI"];
        if *error == ProtocolError::BadMagic && METHODS.contains(&self.session.opening()) {
            tracing::warn!(
                remote = %self.remote,
                "HTTP request on the TCP port; point the client at the HTTP port"
            );
            return;
        }
        let text = error.text();
        let text = String::from_utf8_lossy(&text[..text.len().min(200)]);
        upstream_log::protocol_error(self.remote, &text);
    }
}

/// Moves the responses that are ready, up to the first that is not, to the output. The responses to pipelined commands
/// become ready together, and one write for all of them is much cheaper.
fn ready_answers(
    waiting: &mut VecDeque<Waiting>,
    interface: &TcpInterface,
    output: &mut Vec<u8>,
    context: &mut Context<'_>,
) -> Poll<()> {
    while let Some(first) = waiting.front_mut() {
        match first {
            Waiting::Body(body) => frame(body, output),
            Waiting::Verdict(asked, verdict) => {
                let Poll::Ready(verdict) = verdict.as_mut().poll(context) else {
                    break;
                };
                frame(&answer(&interface.metrics, *asked, verdict), output);
            }
        }
        waiting.pop_front();
    }
    if output.is_empty() {
        Poll::Pending
    } else {
        Poll::Ready(())
    }
}

/// Counts a command, and returns the response for its verdict.
fn answer(metrics: &Metrics, Asked(command, begun): Asked, verdict: Verdict) -> Vec<u8> {
    metrics.command(command, verdict == Verdict::Done, begun.elapsed());
    match verdict {
        Verdict::Done => OK.to_vec(),
        Verdict::Unavailable | Verdict::Confirm => {
            metrics.session(SessionEvent::Unavailable);
            ProtocolError::Unavailable.text()
        }
    }
}

async fn closed(closed: &mut oneshot::Receiver<CloseReason>) -> CloseReason {
    match closed.await {
        Ok(reason) => reason,
        // The owner has been dropped; the connection ends by itself.
        Err(_) => std::future::pending().await,
    }
}

fn log_close(remote: SocketAddr, reason: CloseReason) {
    match reason {
        CloseReason::TooMuchUndecided => tracing::warn!(
            %remote,
            "too many registrations from this client are waiting for a quorum, closing connection"
        ),
        CloseReason::MostUndecided => tracing::warn!(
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
    interface: Arc<TcpInterface>,
    stop: CancellationToken,
) {
    let slots = interface.slots.clone();
    let stopping = stop.clone();
    accept(
        "TCP",
        listener,
        &slots,
        stop,
        |stream, remote, admission| {
            // A child token has its own lock, so connections do not contend when they poll it.
            let (interface, stop) = (interface.clone(), stopping.child_token());
            tokio::spawn(async move {
                serve(stream, remote, interface, admission, stop).await;
            });
        },
    )
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accept::Slots;
    use crate::metrics::Metrics;
    use crate::nsqd::IdentifyAnswer;
    use crate::nsqd::keeper::Keeper;
    use crate::nsqd::owner::Settings;

    fn interface() -> Arc<TcpInterface> {
        let metrics = Arc::new(Metrics::new());
        let (_, registry) = tokio::sync::watch::channel(None);
        let settings = Settings::with_timeout(Duration::from_secs(300));
        Arc::new(TcpInterface {
            slots: Slots::new("TCP", 10),
            announce_allow: None,
            keeper: Keeper::new(settings, registry, metrics.clone()),
            metrics,
            identity: IdentifyAnswer {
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
    async fn a_client_with_many_commands_lets_others_run() {
        const COMMANDS: usize = 10_000;
        let interface = interface();
        let stop = CancellationToken::new();
        let stopping = stop.clone();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(async move {
            let serve = |stream, remote, admission| {
                let served = serve(
                    stream,
                    remote,
                    interface.clone(),
                    admission,
                    stopping.clone(),
                );
                tokio::spawn(served);
            };
            accept("TCP", listener, &interface.slots, stopping.clone(), serve).await;
        });
        let mut client = TcpStream::connect(address).await.unwrap();
        let commands = format!("  V1{}", "PING\n".repeat(COMMANDS));
        client.write_all(commands.as_bytes()).await.unwrap();
        let answer = {
            let mut answer = Vec::new();
            frame(OK, &mut answer);
            answer.len()
        };
        let (mut received, mut most) = (0, 0);
        let mut answers = vec![0; COMMANDS * answer];
        while received < answers.len() {
            let count = client.read(&mut answers).await.unwrap();
            assert!(count > 0, "the connection ended");
            received += count;
            most = most.max(count);
        }
        assert!(most <= 2 * WINDOW * answer, "{} at once", most / answer);
        stop.cancel();
        serving.await.unwrap();
    }
}
