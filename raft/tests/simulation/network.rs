//! Simulates TCP between the hosts. Bytes arrive in order or not at all, and what a broken link holds back arrives once
//! the link is repaired. If its sender has given up meanwhile, it may arrive after what was sent on a newer connection.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::{AcceptFuture, Dialer, Listener, Stream, TcpMss};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::context::{HostId, Time, between, now};
use super::file_system::FileSystem;

pub const HOSTS: usize = 7;

/// The address of this host leads every host to itself.
pub const LOCALHOST: HostId = HOSTS;

/// The name of the temporary directory of a simulation begins with this.
pub const DIRECTORY_PREFIX: &str = "raftlookupd-simulation-";

/// The address of a host is this port plus its index. No socket is ever opened.
const FIRST_PORT: u16 = 4_200;

/// Linux's minimum retransmission timeout.
const RETRANSMISSION_DELAY: Time = 200;

/// Retransmissions back off while a link is broken, so the first one after the repair may take this long.
const MAX_RETRANSMISSION_DELAY: Time = 2_000;

/// A longer write does not fit through a link that drops large packets.
const MAX_SMALL_PACKET_BYTES: usize = 1_200;

thread_local! {
    /// How often each host has moved. Thread-local, so that an address needs no reference to the network.
    static MOVES: RefCell<[u8; HOSTS]> = const { RefCell::new([0; HOSTS]) };
}

/// The present address of a host. Until the host moves, any other IP address with its port leads there too.
pub fn address(host: HostId) -> SocketAddr {
    let ip = if host == LOCALHOST {
        [127, 0, 0, 1]
    } else {
        [192, 0, 2, 1 + moves(host)]
    };
    SocketAddr::from((ip, FIRST_PORT + host as u16))
}

/// Gives a host another address. Its earlier ones refuse connections.
pub fn change_address(host: HostId) {
    MOVES.with_borrow_mut(|moves| moves[host] += 1);
}

fn moves(host: HostId) -> u8 {
    MOVES.with_borrow(|moves| moves[host])
}

/// The faults of the link from one host to another.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    pub extra_delay: Time,
    pub loss_percent: u64,
    /// How many of the writes in this direction end their connection instead of arriving.
    pub reset_percent: u64,
    /// No packet passes in this direction.
    pub is_cut: bool,
    /// A firewall stops the connections that are dialled in this direction. Calls in the other direction work.
    pub is_blocked: bool,
    /// Connections cannot be dialled in this direction, but existing ones work.
    pub drops_new_connections: bool,
    pub drops_large_packets: bool,
}

/// The network between all hosts. Clones share it.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<State>>);

type Incoming = (Box<dyn Stream>, SocketAddr);

#[derive(Default)]
struct State {
    /// The longest delay of a healthy link.
    max_delay: Time,
    /// The delay between each two hosts that is due to their distance. No repair changes it.
    distances: [[Time; HOSTS]; HOSTS],
    links: [[Link; HOSTS]; HOSTS],
    /// The file system of each host that has started, which knows whether the host has power.
    file_systems: BTreeMap<HostId, FileSystem>,
    listeners: BTreeMap<HostId, UnboundedSender<Incoming>>,
    /// Two for each connection: an even index from the client to the server, and the next index for the way back.
    pipes: Vec<Pipe>,
    /// The pipes that have packets in flight.
    busy_pipes: BTreeSet<usize>,
    /// Covers the time and the contents of everything that was sent.
    hasher: DefaultHasher,
}

/// One direction of a connection.
struct Pipe {
    from: HostId,
    to: HostId,
    mss: TcpMss,
    /// Each packet with its time of arrival. An empty packet closes the pipe.
    in_flight: VecDeque<(Time, Vec<u8>)>,
    received: VecDeque<u8>,
    reader: Option<Waker>,
    is_writer_closed: bool,
    is_at_end: bool,
    last_sent_at: Time,
    /// Whether everything that is sent from now on is lost.
    is_silenced: bool,
}

impl Network {
    pub fn new(max_delay: Time) -> Network {
        MOVES.take();
        let network = Network::default();
        network.0.lock().max_delay = max_delay;
        network
    }

    pub fn change_link(&self, from: HostId, to: HostId, change: impl FnOnce(&mut Link)) {
        change(&mut self.0.lock().links[from][to]);
    }

    /// Makes a round trip between two hosts this much longer.
    pub fn set_distance(&self, a: HostId, b: HostId, round_trip: Time) {
        let distances = &mut self.0.lock().distances;
        distances[a][b] = round_trip / 2;
        distances[b][a] = round_trip / 2;
    }

    /// Loses the responses that a server owes to a client now. Other connections between the two keep working.
    pub fn lose_responses(&self, client: HostId, server: HostId) {
        for [there, back] in self.0.lock().pipes.as_chunks_mut().0 {
            back.is_silenced |= (there.from, there.to) == (client, server)
                && there.last_sent_at > back.last_sent_at;
        }
    }

    /// Ends the connections that have lost a response.
    pub fn reset_silenced_connections(&self) {
        let mut state = self.0.lock();
        for pipe in 0..state.pipes.len() {
            if state.pipes[pipe].is_silenced {
                state.pipes[pipe].in_flight.push_back((now(), Vec::new()));
                state.busy_pipes.insert(pipe);
            }
        }
    }

    /// A hash of all traffic so far.
    pub fn fingerprint(&self) -> u64 {
        self.0.lock().hasher.finish()
    }

    /// Opens the peer port of a host. After a power failure, its peers learn only now that their connections have ended.
    pub fn listen(&self, host: HostId, file_system: FileSystem) -> Arc<dyn Listener> {
        self.0.lock().file_systems.insert(host, file_system);
        self.close_all(host);
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.lock().listeners.insert(host, sender);
        Arc::new(Backlog(Mutex::new(receiver)))
    }

    /// Closes the port and the connections of a process that ends. Its tasks would close them too, but in an order that
    /// depends on their ids, which differ between runs.
    pub fn close_all(&self, host: HostId) {
        let mut state = self.0.lock();
        for pipe in 0..state.pipes.len() {
            if state.pipes[pipe].from == host {
                state.close(pipe);
            }
        }
        state.listeners.remove(&host);
    }

    pub fn dialer(&self, from: HostId) -> Arc<Dialer> {
        let network = self.clone();
        Arc::new(move |dialled, mss| {
            let to = HostId::from(dialled.port() - FIRST_PORT);
            if to != LOCALHOST && moves(to) > 0 && dialled != address(to) {
                return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
            }
            let to = if to == LOCALHOST { from } else { to };
            Box::pin(network.clone().connect(from, to, mss))
        })
    }

    async fn connect(self, from: HostId, to: HostId, mss: TcpMss) -> io::Result<Box<dyn Stream>> {
        let round_trip = self.0.lock().handshake_time(from, to);
        let Some(round_trip) = round_trip else {
            // The caller times out before a SYN would be sent again.
            return std::future::pending().await;
        };
        tokio::time::sleep(Duration::from_millis(round_trip)).await;
        let mut state = self.0.lock();
        let listener = state.listeners.get(&to).cloned();
        let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
        let first_pipe = state.pipes.len();
        state
            .pipes
            .extend([Pipe::new(from, to, mss), Pipe::new(to, from, mss)]);
        drop(state);
        let [client, server] = [first_pipe, first_pipe + 1].map(|outgoing| {
            let network = self.clone();
            Box::new(Socket { network, outgoing })
        });
        let accepted = listener.send((server, address(from)));
        accepted.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(client)
    }

    /// Delivers the packets that are due.
    pub fn tick(&self) {
        let State {
            links,
            pipes,
            busy_pipes,
            ..
        } = &mut *self.0.lock();
        let now = now();
        busy_pipes.retain(|index| {
            let pipe = &mut pipes[*index];
            let link = &links[pipe.from][pipe.to];
            let dialled = if index % 2 == 0 {
                link
            } else {
                &links[pipe.to][pipe.from]
            };
            if !link.is_cut && !dialled.is_blocked {
                pipe.deliver(now, link.drops_large_packets);
            } else if let Some((arrival, _)) = pipe.in_flight.front_mut()
                && pipe.is_writer_closed
                && *arrival <= now
            {
                *arrival = now + between(1..=MAX_RETRANSMISSION_DELAY);
            }
            !pipe.in_flight.is_empty()
        });
    }
}

impl State {
    fn has_power(&self, host: HostId) -> bool {
        self.file_systems
            .get(&host)
            .is_none_or(FileSystem::has_power)
    }

    fn delay(&self, from: HostId, to: HostId) -> Time {
        let link = self.links[from][to];
        let mut delay = between(1..=self.max_delay) + self.distances[from][to] + link.extra_delay;
        let mut retransmission_delay = RETRANSMISSION_DELAY;
        while between(1..=100) <= link.loss_percent {
            delay += retransmission_delay;
            retransmission_delay *= 2;
        }
        delay
    }

    /// `None` if the client gets no response.
    fn handshake_time(&self, from: HostId, to: HostId) -> Option<Time> {
        let (there, back) = (self.links[from][to], self.links[to][from]);
        let is_lost =
            there.is_cut || back.is_cut || there.is_blocked || there.drops_new_connections;
        (!is_lost && self.has_power(to)).then(|| self.delay(from, to) + self.delay(to, from))
    }

    fn send(&mut self, pipe: usize, bytes: &[u8]) {
        if self.pipes[pipe].is_silenced {
            return;
        }
        let reset_percent = self.links[self.pipes[pipe].from][self.pipes[pipe].to].reset_percent;
        if reset_percent > 0 && !bytes.is_empty() && between(1..=100) <= reset_percent {
            return self.reset(pipe);
        }
        self.pipes[pipe].last_sent_at = now();
        (now(), pipe, bytes.len()).hash(&mut self.hasher);
        // An alarm about a disk names the data path, which differs between runs.
        if !String::from_utf8_lossy(bytes).contains(DIRECTORY_PREFIX) {
            bytes.hash(&mut self.hasher);
        }
        let arrival = now() + self.delay(self.pipes[pipe].from, self.pipes[pipe].to);
        self.pipes[pipe]
            .in_flight
            .push_back((arrival, bytes.to_vec()));
        self.busy_pipes.insert(pipe);
    }

    /// Ends both directions of a connection, as a proxy does when it restarts.
    fn reset(&mut self, pipe: usize) {
        for pipe in [pipe, pipe ^ 1] {
            self.send(pipe, &[]);
            self.pipes[pipe].is_silenced = true;
        }
    }

    fn close(&mut self, pipe: usize) {
        if self.has_power(self.pipes[pipe].from)
            && !std::mem::replace(&mut self.pipes[pipe].is_writer_closed, true)
        {
            self.send(pipe, &[]);
        }
    }
}

impl Pipe {
    fn new(from: HostId, to: HostId, mss: TcpMss) -> Pipe {
        Pipe {
            from,
            to,
            mss,
            in_flight: VecDeque::new(),
            received: VecDeque::new(),
            reader: None,
            is_writer_closed: false,
            is_at_end: false,
            last_sent_at: 0,
            is_silenced: false,
        }
    }

    fn deliver(&mut self, now: Time, drops_large_packets: bool) {
        while let Some((arrival, bytes)) = self.in_flight.front()
            && *arrival <= now
            && !(drops_large_packets
                && self.mss == TcpMss::Default
                && bytes.len() > MAX_SMALL_PACKET_BYTES)
        {
            self.is_at_end = bytes.is_empty();
            self.received.extend(bytes);
            self.in_flight.pop_front();
            if let Some(reader) = self.reader.take() {
                reader.wake();
            }
        }
    }
}

/// The connections that a member has not accepted yet.
struct Backlog(Mutex<UnboundedReceiver<Incoming>>);

impl Listener for Backlog {
    fn accept(&self) -> AcceptFuture<'_> {
        Box::pin(std::future::poll_fn(|context| {
            let incoming = self.0.lock().poll_recv(context);
            incoming.map(|incoming| incoming.ok_or(io::ErrorKind::NotConnected.into()))
        }))
    }
}

/// One end of a connection.
struct Socket {
    network: Network,
    /// The pipe that it writes to. It reads from the other pipe of the pair.
    outgoing: usize,
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let pipe = &mut self.network.0.lock().pipes[self.outgoing ^ 1];
        if pipe.received.is_empty() && !pipe.is_at_end {
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let length = pipe.received.len().min(buffer.remaining());
        buffer.put_slice(&pipe.received.make_contiguous()[..length]);
        pipe.received.drain(..length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.network.0.lock();
        if !bytes.is_empty() && state.has_power(state.pipes[self.outgoing].from) {
            state.send(self.outgoing, bytes);
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.0.lock().close(self.outgoing);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = self.network.0.lock();
        state.close(self.outgoing);
    }
}
