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
pub enum Link {
    #[default]
    Pass,
    /// Connections are closed, and new ones are refused.
    Cut,
    /// Connections stay open, but all data is lost. A connection that has lost data stays dead
    /// after the link is healed, as with a firewall that has dropped its state.
    Stall,
    /// Data is delayed, in both directions of the connection.
    Slow(Duration),
}

/// The state that all proxies share.
#[derive(Debug, Clone, Default)]
struct Weather {
    /// By (from, to).
    links: BTreeMap<(usize, usize), Link>,
    /// Members whose process has ended. Their address refuses connections, as it would without a
    /// proxy.
    down: BTreeSet<usize>,
    /// Proxy ports that are no longer in use, and refuse connections.
    left: BTreeSet<u16>,
    /// The members by their names in the handshake.
    names: BTreeMap<String, usize>,
}

impl Weather {
    fn refuses(&self, member: usize, port: u16) -> bool {
        self.down.contains(&member) || self.left.contains(&port)
    }
}

/// The proxies of a cluster, which stop when this is dropped.
pub struct Links {
    weather: Arc<watch::Sender<Weather>>,
    members: usize,
    runtime: Runtime,
}

impl Links {
    /// Creates the links between members with these names.
    pub fn new(names: Vec<String>) -> Links {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let members = names.len();
        let weather = Weather {
            names: names.into_iter().zip(0..).collect(),
            ..Weather::default()
        };
        Links {
            weather: Arc::new(watch::Sender::new(weather)),
            members,
            runtime: runtime.unwrap(),
        }
    }

    /// Adds another name by which the member is recognized in handshakes.
    pub fn call(&self, member: usize, name: &str) {
        self.weather.send_modify(|weather| {
            weather.names.insert(name.into(), member);
        });
    }

    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.weather.send_modify(|weather| {
            weather.links.insert((from, to), link);
        });
    }

    pub fn heal(&self) {
        self.weather.send_modify(|weather| weather.links.clear());
    }

    /// Sets the state of all inbound and outbound links of a member.
    pub fn around(&self, member: usize, inwards: Link, outwards: Link) {
        self.weather.send_modify(|weather| {
            for other in (0..self.members).filter(|other| *other != member) {
                weather.links.insert((other, member), inwards);
                weather.links.insert((member, other), outwards);
            }
        });
    }

    /// Records that the member's process has started.
    pub fn up(&self, member: usize) {
        self.weather.send_modify(|weather| {
            weather.down.remove(&member);
        });
    }

    /// Records that the member's process has exited.
    pub fn down(&self, member: usize) {
        self.weather.send_modify(|weather| {
            weather.down.insert(member);
        });
    }

    /// Closes this proxy port permanently.
    pub fn leave(&self, proxy_port: u16) {
        self.weather.send_modify(|weather| {
            weather.left.insert(proxy_port);
        });
    }

    /// Starts the proxy in front of a member.
    pub fn listen(&self, proxy_port: u16, member: usize, member_port: u16) {
        let front = Front {
            to: member,
            port: member_port,
            weather: self.weather.subscribe(),
        };
        let first = self.runtime.block_on(bind(proxy_port)).unwrap();
        self.runtime.spawn(front.serve(proxy_port, first));
    }
}

async fn bind(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind(("127.0.0.1", port)).await
}

/// The proxy in front of one member.
#[derive(Clone)]
struct Front {
    to: usize,
    port: u16,
    weather: watch::Receiver<Weather>,
}

impl Front {
    async fn serve(mut self, port: u16, first: TcpListener) {
        let to = self.to;
        let mut weather = self.weather.clone();
        let mut listener = Some(first);
        loop {
            let Some(open) = &listener else {
                let opens = self.weather.wait_for(|now| !now.refuses(to, port));
                if opens.await.is_err() {
                    return;
                }
                listener = bind(port).await.ok();
                continue;
            };
            tokio::select! {
                _ = weather.wait_for(|now| now.refuses(to, port)) => listener = None,
                accepted = open.accept() => {
                    if let Ok((client, _)) = accepted {
                        tokio::spawn(self.clone().carry(client));
                    }
                }
            }
        }
    }

    async fn carry(mut self, client: TcpStream) {
        let _ = client.set_nodelay(true);
        let mut first = [0; 1024];
        let Ok(count) = client.peek(&mut first).await else {
            return;
        };
        let name = sender(&first[..count]).and_then(|name| std::str::from_utf8(name).ok());
        let from = name.and_then(|name| self.weather.borrow().names.get(name).copied());
        if self.state(from) == Link::Cut {
            return;
        }
        let Ok(server) = TcpStream::connect(("127.0.0.1", self.port)).await else {
            return;
        };
        let _ = server.set_nodelay(true);
        let (client_read, client_write) = client.into_split();
        let (server_read, server_write) = server.into_split();
        // When one direction ends, both are dropped, which closes the connection.
        tokio::select! {
            () = self.clone().pump(client_read, server_write, from) => {}
            () = self.clone().pump(server_read, client_write, from) => {}
            () = self.until_cut(from) => {}
        }
    }

    async fn until_cut(&mut self, from: Option<usize>) {
        while self.state(from) != Link::Cut {
            if self.weather.changed().await.is_err() {
                return;
            }
        }
    }

    /// Copies data in one direction until either side closes.
    async fn pump(
        mut self,
        mut source: OwnedReadHalf,
        mut sink: OwnedWriteHalf,
        from: Option<usize>,
    ) {
        let (leave, mut travelling) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        let departure = async move {
            let mut bytes = vec![0; 16 * 1024];
            let mut lost = false;
            let mut late = Duration::ZERO;
            while let Ok(count) = source.read(&mut bytes).await {
                let link = self.state(from);
                lost |= link == Link::Stall;
                late = match link {
                    Link::Slow(late) => late,
                    // Delay the close like the data before it, so that the receiver can still act
                    // on the data.
                    _ if count == 0 => late,
                    _ => Duration::ZERO,
                };
                if !lost
                    && leave
                        .send((Instant::now() + late, bytes[..count].to_vec()))
                        .is_err()
                {
                    return;
                }
                if count == 0 {
                    return;
                }
            }
        };
        let arrival = async {
            while let Some((at, bytes)) = travelling.recv().await {
                tokio::time::sleep_until(at.into()).await;
                if bytes.is_empty() || sink.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        };
        tokio::pin!(departure, arrival);
        tokio::select! {
            () = &mut departure => arrival.await,
            () = &mut arrival => {}
        }
    }

    /// Returns the state of the link from this member.
    fn state(&mut self, from: Option<usize>) -> Link {
        let weather = self.weather.borrow_and_update();
        let link = from.and_then(|from| weather.links.get(&(from, self.to)));
        link.copied().unwrap_or_default()
    }
}

/// Returns the name in a handshake. It follows the magic, the protocol version, a length of two
/// bytes, the encoding version and the feature level, and has a length of one byte. Connections
/// without a recognizable sender are refused, because they would escape all faults.
fn sender(first: &[u8]) -> Option<&[u8]> {
    let introduction = first.strip_prefix(b"RLKP")?;
    let name = match introduction {
        [_, _, _, _, _, length, rest @ ..] => rest.get(..usize::from(*length)),
        _ => None,
    };
    let is_name = |name: &&[u8]| !name.is_empty() && name.iter().all(u8::is_ascii_graphic);
    let name = name.filter(is_name);
    assert!(
        name.is_some(),
        "the handshake has changed: {introduction:?}"
    );
    name
}
