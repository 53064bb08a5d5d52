//! Accepts connections for the V1 and HTTP interfaces, up to a limit that clients share fairly.
//!
//! `fair_share` (PURE) counts each client's connections, and decides which one to evict when the limit is reached.

mod sharing;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_raft::{Networks, RateLimit};
use rustix::io::Errno;
pub(crate) use sharing::client_of;
use sharing::{Placement, Share, Sharing};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

/// Delay after an accept has failed because file descriptors or memory ran out.
const PAUSE: Duration = Duration::from_millis(200);

/// Detects the machine of a silent client as dead within a minute.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// Detects a dead machine while sent data is unacknowledged. Linux sends no keep-alives then, and would give up only
/// after a quarter of an hour.
const UNACKNOWLEDGED: Duration = Duration::from_secs(60);

/// Of consecutive accept errors, only one in this many is logged.
const PAUSES_PER_LINE: u64 = 50;

/// Holds a connection's slot, and keeps the accept loop from returning. Must be kept until the connection has ended.
#[derive(Debug)]
pub(crate) struct Admission {
    slot: Option<Slot>,
    _open: mpsc::Sender<()>,
}

impl Admission {
    /// Resolves when another client needs the slot. The connection must then end soon.
    pub(crate) async fn displaced(&self) {
        match &self.slot {
            Some(slot) => slot.displaced().await,
            None => std::future::pending().await,
        }
    }

    /// Records that the client has sent a request. Connections without a request are evicted first.
    pub(crate) fn requested(&self) {
        if let Some(slot) = &self.slot {
            slot.requested();
        }
    }

    /// Whether the client has sent a request.
    pub(crate) fn is_used(&self) -> bool {
        self.slot.as_ref().is_some_and(Slot::is_used)
    }

    /// Frees the slot, because the socket is closed.
    pub(crate) fn free(&mut self) {
        self.slot = None;
    }
}

/// Passes each connection to `serve`, which must keep the permit until the connection ends. Returns once `stop` is
/// cancelled and all connections have ended.
pub(crate) async fn accept(
    what: &'static str,
    listener: TcpListener,
    slots: &Slots,
    stop: CancellationToken,
    mut serve: impl FnMut(TcpStream, SocketAddr, Admission),
) {
    // Carries no messages; it closes when the last sender is dropped.
    let (open, mut all_ended) = mpsc::channel::<()>(1);
    let mut errors: u64 = 0;
    loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            accepted = next(&listener, slots) => accepted,
        };
        match accepted {
            Ok(accepted) => {
                errors = 0;
                let Some((stream, remote, slot)) = accepted else {
                    continue;
                };
                if let Err(error) = set_options(&stream) {
                    tracing::debug!(%remote, %error, "cannot set the options of a connection");
                }
                let admission = Admission {
                    slot: Some(slot),
                    _open: open.clone(),
                };
                serve(stream, remote, admission);
            }
            Err(error) if is_of_client(&error) => {
                tracing::debug!(%error, "{what}: a client left before it was accepted");
            }
            Err(error) => {
                if errors.is_multiple_of(PAUSES_PER_LINE) {
                    tracing::error!(%error, "{what}: cannot accept connections");
                }
                errors += 1;
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    drop(listener);
    drop(open);
    // Always `None`, because no message is sent.
    let _ = all_ended.recv().await;
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED))
}

/// Whether an accept error concerns only the new connection, so that the next one can be accepted at once.
fn is_of_client(error: &io::Error) -> bool {
    // accept(2) lists them.
    matches!(
        Errno::from_io_error(error),
        Some(
            Errno::CONNABORTED
                | Errno::PROTO
                | Errno::NOPROTOOPT
                | Errno::OPNOTSUPP
                | Errno::PERM
                | Errno::NETDOWN
                | Errno::NETUNREACH
                | Errno::NONET
                | Errno::HOSTDOWN
                | Errno::HOSTUNREACH
        )
    )
}

/// Waits for a connection, then for its slot. Returns `None` if the connection was refused, which closes it.
async fn next(
    listener: &TcpListener,
    slots: &Slots,
) -> io::Result<Option<(TcpStream, SocketAddr, Slot)>> {
    let (stream, remote) = listener.accept().await?;
    // A dual-stack listener reports IPv4 addresses as ::ffff:10.0.0.1.
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let slot = slots.enter(remote.ip()).await;
    Ok(slot.map(|slot| (stream, remote, slot)))
}

/// How often to yield to other tasks before a connection is refused. They may notice that the client has closed some of
/// its other connections.
const GLANCES: usize = 3;

/// Limits the concurrent connections of an interface. Clones share the limit.
#[derive(Debug, Clone)]
pub(crate) struct Slots(Arc<Shared>);

/// Which connections an interface accepts.
#[derive(Debug)]
pub(crate) struct Limits {
    /// The name of the interface in the log. In lower case, it is the prefix of the interface's flags.
    pub(crate) what: &'static str,
    /// The limit for all clients together.
    pub(crate) most: usize,
    /// `None` if one client may use all slots while no other client needs one.
    pub(crate) most_per_client: Option<usize>,
    /// The networks that may connect; `None` for all.
    pub(crate) allowed: Option<Networks>,
}

#[derive(Debug)]
struct Shared {
    limits: Limits,
    sharing: Mutex<Sharing<Arc<Notify>>>,
    /// Wakes the next waiting connection.
    freed: Notify,
    displaced: AtomicU64,
    refused: AtomicU64,
    not_allowed: AtomicU64,
    lines: RateLimit,
}

/// A connection's slot, which becomes free when this is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Shared>,
    client: IpAddr,
    number: u64,
    displaced: Arc<Notify>,
    /// Whether the client has sent a request.
    is_used: AtomicBool,
}

impl Slots {
    /// Creates a limiter without a per-client limit or an allowlist.
    pub(crate) fn new(what: &'static str, most: usize) -> Slots {
        Slots::limited(Limits {
            what,
            most,
            most_per_client: None,
            allowed: None,
        })
    }

    pub(crate) fn limited(limits: Limits) -> Slots {
        let most_per_client = limits.most_per_client.unwrap_or(usize::MAX);
        let sharing = Sharing::new(limits.most, most_per_client);
        Slots(Arc::new(Shared {
            limits,
            sharing: Mutex::new(sharing),
            freed: Notify::new(),
            displaced: AtomicU64::default(),
            refused: AtomicU64::default(),
            not_allowed: AtomicU64::default(),
            lines: RateLimit::default(),
        }))
    }

    pub(crate) fn most(&self) -> usize {
        self.0.limits.most
    }

    pub(crate) fn taken(&self) -> usize {
        self.0.sharing.lock().open()
    }

    /// The numbers of evicted, refused and disallowed connections, with their metric labels.
    pub(crate) fn denied(&self) -> [(&'static str, u64); 3] {
        [
            ("displaced", self.0.displaced.load(Ordering::Relaxed)),
            ("refused", self.0.refused.load(Ordering::Relaxed)),
            ("not_allowed", self.0.not_allowed.load(Ordering::Relaxed)),
        ]
    }

    /// Acquires a slot. At the limit, evicts an unused connection, or a connection of the client that has the most.
    /// Returns `None` if this client has the most itself, or is not on the allowlist. Waits while every other client
    /// has only one connection, which is in use.
    pub(crate) async fn enter(&self, address: IpAddr) -> Option<Slot> {
        if !self.0.allows(address) {
            return None;
        }
        let (client, displaced) = (client_of(address), Arc::new(Notify::new()));
        let mut glances = GLANCES;
        let number = loop {
            match self.0.place(client, &displaced, false) {
                Placement::Admitted(number) => break Some(number),
                Placement::Refused(_) if glances > 0 => {
                    glances -= 1;
                    tokio::task::yield_now().await;
                }
                Placement::Refused(heaviest) => {
                    self.0.note_refused(heaviest);
                    break None;
                }
                // `Notify` stores a permit, so a slot that was freed in the meantime is not missed.
                Placement::Displaces(..) | Placement::Soon | Placement::Full => {
                    self.0.freed.notified().await;
                }
            }
        };
        // HTTP and HTTPS share the slots: the other listener may be waiting for the same eviction.
        self.0.freed.notify_one();
        number.map(|number| self.slot(client, number, displaced))
    }

    /// Like [`Self::acquire`], but does not wait or check the allowlist. The limit may be exceeded until the evicted
    /// connection has ended.
    pub(crate) fn try_enter(&self, address: IpAddr) -> Option<Slot> {
        let (client, displaced) = (client_of(address), Arc::new(Notify::new()));
        let number = match self.0.place(client, &displaced, true) {
            Placement::Admitted(number) => number,
            Placement::Displaces(..) => {
                self.0
                    .sharing
                    .lock()
                    .add(client, displaced.clone(), Instant::now())
            }
            Placement::Refused(heaviest) => {
                self.0.note_refused(heaviest);
                return None;
            }
            Placement::Soon | Placement::Full => return None,
        };
        Some(self.slot(client, number, displaced))
    }

    fn slot(&self, client: IpAddr, number: u64, displaced: Arc<Notify>) -> Slot {
        Slot {
            slots: self.0.clone(),
            client,
            number,
            displaced,
            is_used: AtomicBool::default(),
        }
    }
}

impl Shared {
    fn allows(&self, address: IpAddr) -> bool {
        let allowed = self.limits.allowed.as_ref();
        if allowed.is_none_or(|allowed| allowed.contains(address)) {
            return true;
        }
        self.not_allowed.fetch_add(1, Ordering::Relaxed);
        if self.lines.allows(&address.to_string(), Instant::now()) {
            let what = self.limits.what;
            let flag = what.to_lowercase();
            tracing::warn!(client = %address, "{what}: refused a client whose address is not in --{flag}-allow");
        }
        false
    }

    /// Decides whether to admit a new connection. Signals, counts and logs an eviction.
    fn place(&self, client: IpAddr, end: &Arc<Notify>, at_once: bool) -> Placement<Arc<Notify>> {
        let mut sharing = self.sharing.lock();
        let now = Instant::now();
        let mut placement = sharing.place(client, end.clone(), now);
        if at_once && matches!(placement, Placement::Soon) {
            placement = sharing.displace_for(client, now);
        }
        drop(sharing);
        match &placement {
            Placement::Displaces(displaced, heaviest) => {
                displaced.notify_one();
                self.displaced.fetch_add(1, Ordering::Relaxed);
                self.log_heaviest(*heaviest);
            }
            Placement::Full if !at_once && self.lines.allows("full", Instant::now()) => {
                tracing::warn!(
                    most = self.limits.most,
                    "{}: connection limit reached, new connections wait; to allow more, raise the limit of open \
                     files",
                    self.limits.what
                )
            }
            Placement::Admitted(_) | Placement::Refused(_) | Placement::Soon | Placement::Full => {}
        }
        placement
    }

    /// Counts and logs a refused connection.
    fn note_refused(&self, heaviest: Share) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        match self.limits.most_per_client {
            Some(most) if heaviest.connections >= most => {
                let reason = "refusing connections beyond --max-connections-per-client";
                self.log_denied(heaviest, None, reason);
            }
            _ => self.log_heaviest(heaviest),
        }
    }

    /// Logs a client whose connections are denied. `limit` is the total limit, or `None` if the per-client limit was
    /// reached.
    fn log_denied(&self, denied: Share, limit: Option<usize>, reason: &str) {
        let Share {
            client,
            connections,
        } = denied;
        if self.lines.allows(&client.to_string(), Instant::now()) {
            tracing::warn!(%client, connections, most = limit, "{}: {reason}", self.limits.what);
        }
    }

    fn log_heaviest(&self, heaviest: Share) {
        let reason = "connection limit reached, closing unused connections, then connections of the client that has \
                      the most";
        self.log_denied(heaviest, Some(self.limits.most), reason);
    }
}

impl Slot {
    /// Resolves when another client needs the slot.
    pub(crate) async fn displaced(&self) {
        self.displaced.notified().await;
    }

    /// Records that the client has sent a request. Until then, the slot is among the first to be evicted.
    pub(crate) fn requested(&self) {
        if !self.is_used.swap(true, Ordering::Relaxed) {
            self.slots
                .sharing
                .lock()
                .requested(self.client, self.number);
        }
    }

    fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.sharing.lock().remove(self.client, self.number);
        self.slots.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn only_an_error_of_this_process_needs_a_pause() {
        for (error, expected) in [
            (Errno::CONNABORTED, true),
            (Errno::PROTO, true),
            (Errno::MFILE, false),
            (Errno::NOBUFS, false),
        ] {
            assert_eq!(is_of_client(&error.into()), expected, "{error}");
        }
    }

    #[tokio::test]
    async fn dead_machines_are_noticed_within_a_minute() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let slots = Slots::new("TCP", 1);
        let stop = CancellationToken::new();
        let serve = |stream: TcpStream, _, _| {
            let socket = SockRef::from(&stream);
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(UNACKNOWLEDGED));
            assert!(socket.keepalive().unwrap() && socket.tcp_nodelay().unwrap());
            stop.cancel();
        };
        let accepted = accept("TCP", listener, &slots, stop.clone(), serve);
        let (client, ()) = tokio::join!(TcpStream::connect(address), accepted);
        client.unwrap();
    }

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn a_client_that_has_just_closed_its_connections_gets_another() {
        let slots = Slots::new("TCP", 2);
        let mut clients = Vec::new();
        for _ in 0..2 {
            let slot = slots.enter(CLIENT).await.unwrap();
            let (client, closed) = oneshot::channel::<()>();
            clients.push(client);
            tokio::spawn(async move {
                let _ = closed.await;
                drop(slot);
            });
        }
        assert!(slots.enter(CLIENT).await.is_none());
        drop(clients);
        assert!(slots.enter(CLIENT).await.is_some());
        assert_eq!(slots.denied()[1], ("refused", 1));
    }
}
