//! Proxies the peer connections of a cluster, and cuts, stalls or slows each link separately.
//!
//! The members know each other by the addresses of the proxies. A link is directed from the dialling
//! member to the dialled one, and includes the responses on the same connection. The proxy
//! identifies the dialling member by the handshake.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};

/// The state of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LinkState {
    #[default]
    Pass,
    /// Connections are closed, and new ones are refused.
    Cut,
    /// Connections stay open, but all data is lost. A connection that has lost data stays dead
    /// after the link is healed, as with a firewall that has dropped its state.
    Stall,
    /// Data is delayed, in both directions of the connection.
    Slow(Duration),
    /// Open connections go on, but new ones are closed, as by a firewall that keeps state and has lost a rule.
    NoNewConnections,
    /// Each connection carries this many bytes per second in each direction.
    Narrow(u32),
}

/// The state that all proxies share.
#[derive(Debug, Clone, Default)]
struct NetworkState {
    /// By (from, to).
    links: BTreeMap<(usize, usize), LinkState>,
    /// Members whose process has ended. Their address refuses connections, as it would without a
    /// proxy.
    down: BTreeSet<usize>,
    /// Proxy ports that are no longer in use, and refuse connections.
    closed_ports: BTreeSet<u16>,
    /// The members by their names in the handshake.
    names: BTreeMap<String, usize>,
}

impl NetworkState {
    fn refuses(&self, member: usize, port: u16) -> bool {
        self.down.contains(&member) || self.closed_ports.contains(&port)
    }
}

/// The proxies of a cluster, which stop when this is dropped.
pub struct ProxyNetwork {
    network: Arc<watch::Sender<NetworkState>>,
    member_count: usize,
    runtime: Runtime,
}

impl ProxyNetwork {
    /// Creates the links between members with these names.
    pub fn new(names: Vec<String>) -> ProxyNetwork {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let members = names.len();
        let network = NetworkState {
            names: names.into_iter().zip(0..).collect(),
            ..NetworkState::default()
        };
        ProxyNetwork {
            network: Arc::new(watch::Sender::new(network)),
            member_count: members,
            runtime: runtime.unwrap(),
        }
    }

    /// Adds another name by which the member is recognized in handshakes.
    pub fn add_name(&self, member: usize, name: &str) {
        self.network.send_modify(|network| {
            network.names.insert(name.into(), member);
        });
    }

    pub fn set_link(&self, from: usize, to: usize, link: LinkState) {
        self.network.send_modify(|network| {
            network.links.insert((from, to), link);
        });
    }

    pub fn heal(&self) {
        self.network.send_modify(|network| network.links.clear());
    }

    /// Sets the state of all inbound and outbound links of a member.
    pub fn set_links_of(&self, member: usize, inbound: LinkState, outbound: LinkState) {
        self.network.send_modify(|network| {
            for other in (0..self.member_count).filter(|other| *other != member) {
                network.links.insert((other, member), inbound);
                network.links.insert((member, other), outbound);
            }
        });
    }

    /// Records that the member's process has started.
    pub fn mark_up(&self, member: usize) {
        self.network.send_modify(|network| {
            network.down.remove(&member);
        });
    }

    /// Records that the member's process has exited.
    pub fn mark_down(&self, member: usize) {
        self.network.send_modify(|network| {
            network.down.insert(member);
        });
    }

    /// Closes this proxy port permanently.
    pub fn close_port(&self, proxy_port: u16) {
        self.network.send_modify(|network| {
            network.closed_ports.insert(proxy_port);
        });
    }

    /// Starts the proxy in front of a member.
    pub fn listen(&self, proxy_port: u16, member: usize, member_port: u16) {
        let proxy = Proxy {
            member,
            member_port,
            network: self.network.subscribe(),
        };
        let first = self.runtime.block_on(bind(proxy_port)).unwrap();
        self.runtime.spawn(proxy.serve(proxy_port, first));
    }
}

async fn bind(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind(("127.0.0.1", port)).await
}

/// The proxy in front of one member.
#[derive(Clone)]
struct Proxy {
    member: usize,
    member_port: u16,
    network: watch::Receiver<NetworkState>,
}

impl Proxy {
    async fn serve(mut self, port: u16, first: TcpListener) {
        let to = self.member;
        let mut network = self.network.clone();
        let mut listener = Some(first);
        loop {
            let Some(open) = &listener else {
                let opens = self.network.wait_for(|state| !state.refuses(to, port));
                if opens.await.is_err() {
                    return;
                }
                listener = bind(port).await.ok();
                continue;
            };
            tokio::select! {
                _ = network.wait_for(|state| state.refuses(to, port)) => listener = None,
                accepted = open.accept() => {
                    if let Ok((client, _)) = accepted {
                        tokio::spawn(self.clone().proxy_connection(client));
                    }
                }
            }
        }
    }

    async fn proxy_connection(mut self, client: TcpStream) {
        let _ = client.set_nodelay(true);
        let mut first = [0; 1024];
        let Ok(count) = client.peek(&mut first).await else {
            return;
        };
        let name = sender_name(&first[..count]).and_then(|name| std::str::from_utf8(name).ok());
        let from = name.and_then(|name| self.network.borrow().names.get(name).copied());
        if matches!(
            self.link_state(from),
            LinkState::Cut | LinkState::NoNewConnections
        ) {
            return;
        }
        let Ok(server) = TcpStream::connect(("127.0.0.1", self.member_port)).await else {
            return;
        };
        let _ = server.set_nodelay(true);
        let (client_read, client_write) = client.into_split();
        let (server_read, server_write) = server.into_split();
        // When one direction ends, both are dropped, which closes the connection.
        tokio::select! {
            () = self.clone().copy_with_faults(client_read, server_write, from) => {}
            () = self.clone().copy_with_faults(server_read, client_write, from) => {}
            () = self.wait_until_cut(from) => {}
        }
    }

    async fn wait_until_cut(&mut self, from: Option<usize>) {
        while self.link_state(from) != LinkState::Cut {
            if self.network.changed().await.is_err() {
                return;
            }
        }
    }

    /// Copies data in one direction until either side closes.
    async fn copy_with_faults(
        mut self,
        mut source: OwnedReadHalf,
        mut sink: OwnedWriteHalf,
        from: Option<usize>,
    ) {
        let (queue_sender, mut queue) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        let read_loop = async move {
            let mut bytes = vec![0; 16 * 1024];
            let mut lost = false;
            let mut delay = Duration::ZERO;
            while let Ok(count) = source.read(&mut bytes).await {
                let link = self.link_state(from);
                lost |= link == LinkState::Stall;
                if let LinkState::Narrow(rate) = link {
                    tokio::time::sleep(Duration::from_secs(count as u64) / rate).await;
                }
                delay = match link {
                    LinkState::Slow(delay) => delay,
                    // Delay the close like the data before it, so that the receiver can still act
                    // on the data.
                    _ if count == 0 => delay,
                    _ => Duration::ZERO,
                };
                if !lost
                    && queue_sender
                        .send((Instant::now() + delay, bytes[..count].to_vec()))
                        .is_err()
                {
                    return;
                }
                if count == 0 {
                    return;
                }
            }
        };
        let write_loop = async {
            while let Some((at, bytes)) = queue.recv().await {
                tokio::time::sleep_until(at.into()).await;
                if bytes.is_empty() || sink.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        };
        tokio::pin!(read_loop, write_loop);
        tokio::select! {
            () = &mut read_loop => write_loop.await,
            () = &mut write_loop => {}
        }
    }

    /// Returns the state of the link from this member.
    fn link_state(&mut self, from: Option<usize>) -> LinkState {
        let network = self.network.borrow_and_update();
        let link = from.and_then(|from| network.links.get(&(from, self.member)));
        link.copied().unwrap_or_default()
    }
}

/// Returns the name in a handshake. It follows the magic, the protocol version, a length of two
/// bytes, the encoding version and the feature level, and has a length of one byte. Connections
/// without a recognizable sender are refused, because they would escape all faults.
fn sender_name(first: &[u8]) -> Option<&[u8]> {
    let handshake = first.strip_prefix(b"RLKP")?;
    let name = match handshake {
        [_, _, _, _, _, length, rest @ ..] => rest.get(..usize::from(*length)),
        _ => None,
    };
    let is_name = |name: &&[u8]| !name.is_empty() && name.iter().all(u8::is_ascii_graphic);
    let name = name.filter(is_name);
    assert!(name.is_some(), "the handshake has changed: {handshake:?}");
    name
}
