//! Opens a TCP connection to a host that may have several addresses.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::io::Errno;
use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::timing::CONNECTION_ATTEMPT_DELAY;

/// The TCP payload of a 576-byte packet, which every network carries.
const REDUCED_MSS_BYTES: u32 = 536;

/// The kernel closes a connection whose data stays unacknowledged for this long. A large request has a long timeout,
/// which is meant for a slow link and not for a dead one.
#[cfg(target_os = "linux")]
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum segment size of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpMss {
    /// The size that the operating system negotiates.
    Default,
    /// A size that passes every network. Some tunnels and VPNs silently drop larger packets, so that heartbeats still
    /// arrive but entries never do.
    Reduced,
}

/// Connects to one address of a peer.
pub(super) async fn connect(address: SocketAddr, mss: TcpMss) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // If the system rejects an option, its default applies.
    if mss == TcpMss::Reduced {
        // The MSS is also announced to the other end.
        let _ = SockRef::from(&socket).set_tcp_mss(REDUCED_MSS_BYTES);
    }
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(&socket).set_tcp_user_timeout(Some(STALL_TIMEOUT));
    // Closing resets the connection. Otherwise the kernel would keep retransmitting a request that was given up, and an
    // old copy of a batch could overtake the retry that has withdrawn some of its events.
    let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns the first connection that `connect` makes to any of these addresses (Happy Eyeballs, RFC 8305). The attempts
/// start in order and overlap, so an address that drops packets delays the next one only briefly.
///
/// # Errors
/// The error of the attempt that failed last. An address to which there is no route counts only if all are like that:
/// many names have an IPv6 address that nobody uses, and its error would hide a refusal at the address that matters.
pub async fn connect_to_any<T, F>(
    addresses: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
{
    let mut untried = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error = None;
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(connect(address));
        }
        tokio::select! {
            biased;
            ended = attempts.join_next() => match ended {
                Some(Ok(Ok(connection))) => return Ok(connection),
                Some(Ok(Err(error))) if is_unrouted(&error) => last_error = last_error.or(Some(error)),
                Some(Ok(Err(error))) => last_error = Some(error),
                Some(Err(cancelled)) => last_error = Some(cancelled.into()),
                None => break,
            },
            () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
    Err(last_error
        .unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no address")))
}

/// Whether an attempt has failed because this machine cannot reach the address at all.
fn is_unrouted(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, HostUnreachable, NetworkDown, NetworkUnreachable};
    // A kernel without IPv6 cannot even create the socket.
    matches!(
        error.kind(),
        AddrNotAvailable | HostUnreachable | NetworkDown | NetworkUnreachable
    ) || Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT)
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// What an address does, and after how many milliseconds.
    #[derive(Debug, Clone, Copy)]
    enum Host {
        Accepts(u64),
        Fails(u64),
        Unrouted(u64),
    }

    /// Returns the position of the host that was connected to, or else of the host whose error is reported, and the
    /// milliseconds that it took.
    async fn race(hosts: &[Host]) -> (Result<u16, String>, u128) {
        let ports = (0..).take(hosts.len());
        let addresses = Vec::from_iter(ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port))));
        let started_at = Instant::now();
        let connect = |address: SocketAddr| {
            let host = hosts[usize::from(address.port())];
            async move {
                let (Host::Accepts(delay) | Host::Fails(delay) | Host::Unrouted(delay)) = host;
                tokio::time::sleep(Duration::from_millis(delay)).await;
                match host {
                    Host::Accepts(_) => Ok(address.port()),
                    Host::Unrouted(_) => Err(io::Error::new(
                        io::ErrorKind::NetworkUnreachable,
                        address.port().to_string(),
                    )),
                    Host::Fails(_) => Err(io::Error::other(address.port().to_string())),
                }
            }
        };
        let connected = connect_to_any(&addresses, connect).await;
        let connected = connected.map_err(|error| error.to_string());
        (connected, started_at.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_address_that_accepts_is_used() {
        use Host::{Accepts, Fails};
        let silent = Fails(500);
        for (hosts, expected, took) in [
            (&[Accepts(10), Accepts(1)][..], 0, 10),
            (&[Fails(10), Accepts(10)], 1, 20),
            (&[silent, Accepts(10)], 1, 110),
            (&[silent, silent, Fails(10), Accepts(10)], 3, 220),
            (&[Accepts(300), silent], 0, 300),
        ] {
            assert_eq!(race(hosts).await, (Ok(expected), took), "{hosts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_without_a_route_hides_no_other_error() {
        use Host::{Fails, Unrouted};
        for (hosts, reported) in [
            (&[Fails(1), Unrouted(1)][..], "0"),
            (&[Unrouted(1), Fails(1), Unrouted(1)], "1"),
            (&[Unrouted(1)], "0"),
        ] {
            assert_eq!(race(hosts).await.0, Err(reported.into()), "{hosts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connecting_fails_only_after_every_address_has_failed() {
        let hosts = [Host::Fails(500), Host::Fails(10)];
        assert_eq!(race(&hosts).await, (Err("0".into()), 500));
        assert_eq!(race(&[]).await, (Err("the name has no address".into()), 0));
    }

    #[tokio::test]
    async fn closing_resets_the_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = connect(listener.local_addr().unwrap(), TcpMss::Default)
            .await
            .unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        drop(client);
        let error = tokio::io::AsyncReadExt::read_u8(&mut server)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
