//! Serves the peer port, with one task per connection that handles one request at a time.
//!
//! The memory of a connection is limited, at first to a handshake of one kilobyte, and then to one frame and its
//! response. The number of connections is limited too, in a way that unknown clients can never lock out a member.
//!
//! Every connection begins as a guest. Guests share a fixed number of slots. When all are taken, a new guest evicts the
//! oldest connection of the address that has the most. So a member, which sends its handshake immediately, gets through
//! however many other clients are connected. Authentication takes longer, so authenticated connections compete only
//! with each other. After the handshake, a member's connection moves to the slots reserved for that member. There the
//! newest connection evicts the oldest, since a crashed member leaves connections behind.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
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

/// Timeout for an idle connection, and for each of receiving a request, handling it and sending the response. It is
/// longer than a peer keeps an idle connection, and longer than the slowest request takes: the last chunk of a
/// snapshot.
const PATIENCE: Duration = Duration::from_secs(60);

/// Pause after a failed accept, which is most likely caused by a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(200);

/// Bulk connections carry replication, snapshots and the member's batches.
const BULK: usize = 4;

const SMALL: usize = 8;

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

/// The group of slots that a connection competes for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SeatGroup {
    /// Clients that are not known to be members.
    Guests,
    /// Such clients, once they have authenticated with the cluster secret or a certificate.
    Proven,
    /// One member's connections of one class.
    Member(MemberId, Class),
}

/// Limits the connections to one peer port.
#[derive(Debug)]
pub(crate) struct Seats {
    guests: usize,
    taken: Mutex<Taken>,
    lines: RateLimit,
}

#[derive(Debug, Default)]
struct Taken {
    next: u64,
    /// The occupied slots of each group, oldest first.
    rows: BTreeMap<SeatGroup, VecDeque<Sitting>>,
}

/// A connection's entry in the table.
#[derive(Debug, Clone)]
struct Sitting {
    number: u64,
    client: IpAddr,
    evicted: Arc<Notify>,
}

/// A connection's slot, which is freed when dropped.
#[derive(Debug)]
pub(crate) struct Seat {
    seats: Arc<Seats>,
    row: SeatGroup,
    sitting: Sitting,
}

impl Seats {
    /// Creates a limiter with this many slots for guests.
    pub(crate) fn new(guests: usize) -> Arc<Self> {
        Arc::new(Seats {
            guests,
            taken: Mutex::default(),
            lines: RateLimit::default(),
        })
    }

    /// Gives a new connection from this address a guest slot.
    pub(crate) fn enter(self: &Arc<Self>, client: IpAddr) -> Seat {
        let mut taken = self.taken.lock();
        taken.next += 1;
        let sitting = Sitting {
            number: taken.next,
            client,
            evicted: Arc::new(Notify::new()),
        };
        let evicted = taken.push(
            SeatGroup::Guests,
            self.most(SeatGroup::Guests),
            sitting.clone(),
        );
        drop(taken);
        if let Some(client) = evicted
            && self.lines.allows(&client.to_string(), Instant::now())
        {
            tracing::warn!(
                %client,
                most = self.guests,
                "PEERS: too many connections of clients that are not members, closing connections of the client \
                 that has the most"
            );
        }
        Seat {
            seats: self.clone(),
            row: SeatGroup::Guests,
            sitting,
        }
    }

    fn most(&self, row: SeatGroup) -> usize {
        match row {
            SeatGroup::Guests | SeatGroup::Proven => self.guests,
            SeatGroup::Member(_, Class::Bulk) => BULK,
            SeatGroup::Member(_, Class::Small) => SMALL,
        }
    }
}

impl Taken {
    /// Occupies a slot. Returns the address of the connection that was evicted, if any.
    fn push(&mut self, row: SeatGroup, most: usize, sitting: Sitting) -> Option<IpAddr> {
        let seats = self.rows.entry(row).or_default();
        seats.push_back(sitting);
        if seats.len() <= most {
            return None;
        }
        let position = match row {
            SeatGroup::Guests | SeatGroup::Proven => oldest_of_heaviest(seats),
            SeatGroup::Member(..) => 0,
        };
        let other = seats.remove(position)?;
        other.evicted.notify_one();
        Some(other.client)
    }

    fn remove(&mut self, row: SeatGroup, number: u64) {
        if let Some(seats) = self.rows.get_mut(&row) {
            seats.retain(|other| other.number != number);
            if seats.is_empty() {
                self.rows.remove(&row);
            }
        }
    }
}

/// The position of the oldest slot of the address that has the most. A linear search is enough, because guests are few.
fn oldest_of_heaviest(seats: &VecDeque<Sitting>) -> usize {
    let mut shares: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for sitting in seats {
        *shares.entry(sitting.client).or_default() += 1;
    }
    let largest = shares.values().max().copied();
    let is_heaviest = |sitting: &Sitting| shares.get(&sitting.client).copied() == largest;
    seats.iter().position(is_heaviest).unwrap_or_default()
}

impl Seat {
    /// Moves the connection to another group.
    pub(crate) fn move_to(&mut self, row: SeatGroup) {
        let mut taken = self.seats.taken.lock();
        taken.remove(self.row, self.sitting.number);
        taken.push(row, self.seats.most(row), self.sitting.clone());
        self.row = row;
    }

    /// Waits until a newer connection takes the slot.
    pub(crate) async fn evicted(&self) {
        self.sitting.evicted.notified().await;
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats
            .taken
            .lock()
            .remove(self.row, self.sitting.number);
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod seat_tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Waker};

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn is_evicted(seat: &Seat) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(seat.evicted()).poll(&mut context).is_ready()
    }

    #[test]
    fn the_newest_guest_evicts_the_oldest() {
        let seats = Seats::new(3);
        let all: Vec<Seat> = (0..5).map(|_| seats.enter(ip(1))).collect();
        let evicted: Vec<bool> = all.iter().map(is_evicted).collect();
        assert_eq!(evicted, [true, true, false, false, false]);
        drop(all);
        assert!(seats.taken.lock().rows.is_empty());
    }

    /// A member that has not sent its handshake yet is not evicted by a flood from one address.
    #[test]
    fn one_address_evicts_only_its_own_guests() {
        let seats = Seats::new(3);
        let flood: Vec<Seat> = (0..3).map(|_| seats.enter(ip(1))).collect();
        let others = [seats.enter(ip(2)), seats.enter(ip(3))];
        let more: Vec<Seat> = (0..100).map(|_| seats.enter(ip(1))).collect();
        assert!(!others.iter().any(is_evicted));
        assert!(flood.iter().all(is_evicted));
        assert_eq!(more.iter().filter(|seat| !is_evicted(seat)).count(), 1);
    }

    #[test]
    fn guests_never_evict_a_member() {
        let seats = Seats::new(3);
        let mut member = seats.enter(ip(1));
        member.move_to(SeatGroup::Member(2, Class::Bulk));
        let strangers: Vec<Seat> = (0..100).map(|_| seats.enter(ip(1))).collect();
        assert!(!is_evicted(&member));
        assert!(is_evicted(&strangers[0]));
        let mut late = seats.enter(ip(1));
        late.move_to(SeatGroup::Member(3, Class::Small));
        assert!(!is_evicted(&late) && !is_evicted(&member));
    }

    #[test]
    fn a_member_has_a_limited_number_of_seats_per_class() {
        let seats = Seats::new(3);
        let sit = |class| {
            let mut seat = seats.enter(ip(1));
            seat.move_to(SeatGroup::Member(2, class));
            seat
        };
        let small: Vec<Seat> = (0..SMALL).map(|_| sit(Class::Small)).collect();
        let bulk: Vec<Seat> = (0..=BULK).map(|_| sit(Class::Bulk)).collect();
        assert!(!small.iter().any(is_evicted));
        assert!(is_evicted(&bulk[0]) && !is_evicted(&bulk[1]));
    }
}
