//! Binds the addresses that a member listens on, as Go does.

use std::io::{Error as IoError, ErrorKind, Result as IoResult};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use raftlookupd_raft::set_incoming_options;
use socket2::{Domain, Protocol, Socket, Type};

use crate::error::{Error, Result};
use crate::net::address::split_host_port;

/// Large, because all nsqds reconnect at once after a restart. The system caps it at its own limit.
const BACKLOG: i32 = 4096;

const WILDCARD_HOSTS: [&str; 3] = ["", "0.0.0.0", "::"];

/// Binds `host:port` as Go does: an empty host or `0.0.0.0` means all IPv4 and IPv6 addresses.
pub(crate) fn bind(address: &str) -> Result<TcpListener> {
    with_host_port(address, bind_host)
}

/// Returns the addresses that [`bind`] would try, in order.
pub(crate) fn resolve(address: &str) -> Result<Vec<SocketAddr>> {
    with_host_port(address, resolve_host)
}

/// Whether a listener on one address keeps another from binding the other address.
pub(crate) fn overlaps(a: SocketAddr, b: SocketAddr) -> bool {
    let share_host = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    share_host && a.port() == b.port() && a.port() != 0
}

/// Parses an address for `action`, and reports the errors of both steps in nsqlookupd's words.
fn with_host_port<T>(address: &str, action: fn(&str, u16) -> IoResult<T>) -> Result<T> {
    let failed = |reason: String| Error::Listen {
        address: address.to_string(),
        reason,
    };
    let (host, port) = split_host_port(address).map_err(|reason| failed(reason.into()))?;
    let port: u16 = port
        .parse()
        .map_err(|_| failed(format!("invalid port {port:?}, must be 0 to 65535")))?;
    action(host, port).map_err(|error| failed(go_error_text(&error)))
}

/// Registers a listener with the async runtime.
pub(crate) fn into_tokio(listener: TcpListener) -> Result<tokio::net::TcpListener> {
    tokio::net::TcpListener::from_std(listener).map_err(|source| Error::System {
        action: "register a listening socket",
        source,
    })
}

fn bind_host(host: &str, port: u16) -> IoResult<TcpListener> {
    if WILDCARD_HOSTS.contains(&host) {
        return match bind_address((Ipv6Addr::UNSPECIFIED, port).into()) {
            Err(error) if !is_unrelated_to_ipv6(&error) => {
                // A host without IPv6.
                bind_address((Ipv4Addr::UNSPECIFIED, port).into())
            }
            bound => bound,
        };
    }
    let mut failure = IoError::new(ErrorKind::NotFound, "no such host");
    for address in resolve_host(host, port)? {
        match bind_address(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn resolve_host(host: &str, port: u16) -> IoResult<Vec<SocketAddr>> {
    if WILDCARD_HOSTS.contains(&host) {
        return Ok(vec![(Ipv6Addr::UNSPECIFIED, port).into()]);
    }
    let mut addresses: Vec<SocketAddr> = (host, port).to_socket_addrs()?.collect();
    // Go prefers IPv4 if a name has both.
    addresses.sort_by_key(SocketAddr::is_ipv6);
    Ok(addresses)
}

fn bind_address(address: SocketAddr) -> IoResult<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    // Connections of the previous process may still be closing.
    socket.set_reuse_address(true)?;
    if domain == Domain::IPV6 {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // On Linux, HTTP's many connections inherit the options, which saves six system calls for each.
    set_incoming_options(&socket);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn is_unrelated_to_ipv6(error: &IoError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AddrInUse | ErrorKind::PermissionDenied
    )
}

/// Returns the system's error message in Go's spelling, such as `address already in use`.
fn go_error_text(error: &IoError) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    let mut chars = text.chars();
    match chars.next() {
        Some(first) => first.to_lowercase().chain(chars).collect(),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_has_the_options_that_its_connections_inherit() {
        let socket = Socket::from(bind("127.0.0.1:0").unwrap());
        assert!(socket.keepalive().unwrap() && socket.tcp_nodelay().unwrap());
    }

    #[test]
    fn empty_host_binds_ipv4_and_ipv6() {
        let listener = bind(":0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        let taken = bind(&format!("0.0.0.0:{port}")).unwrap_err().to_string();
        assert_eq!(
            taken,
            format!(
                "failed to instantiate nsqlookupd - listen (0.0.0.0:{port}) failed - \
                 address already in use"
            )
        );
    }

    #[test]
    fn binds_a_specific_address() {
        let listener = bind("127.0.0.1:0").unwrap();
        assert!(listener.local_addr().unwrap().ip().is_loopback());
    }

    #[test]
    fn rejects_invalid_addresses() {
        for address in [
            "",
            "nonsense",
            "127.0.0.1",
            "127.0.0.1:99999",
            "127.0.0.1:http-no",
            "192.0.2.1:0",
        ] {
            let message = bind(address).unwrap_err().to_string();
            assert!(
                message.contains(&format!("listen ({address}) failed - ")),
                "{message}"
            );
        }
    }
}
