//! Resolves host names, and connects to their addresses.
//!
//! A name is resolved before the timeout of a request starts. The system's resolver takes five seconds for each name
//! server that is down, and that says nothing about the server.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use hyper::http::uri::Scheme;
use parking_lot::Mutex;
use raftlookupd_raft::connect_to_any;
use tokio::net::{TcpStream, lookup_host};

use crate::text::durations::format_duration;

/// Long enough for the system's resolver to reach the last of its three name servers.
pub(crate) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(20);

/// How many addresses of one name are tried.
const MAX_ADDRESSES: usize = 8;

/// Why a name has no addresses.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error("the resolver did not respond within {}", format_duration(*.0))]
    Timeout(Duration),
    #[error(transparent)]
    Failed(io::Error),
}

/// Returns the distinct addresses of a host, in the resolver's order.
pub(crate) async fn resolve(
    host: &str,
    port: u16,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, ResolveError> {
    let found = tokio::time::timeout(timeout, lookup_host((host, port)))
        .await
        .map_err(|_| ResolveError::Timeout(timeout))?;
    let mut addresses = Vec::new();
    for address in found.map_err(ResolveError::Failed)?.take(MAX_ADDRESSES) {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// Connects to the hosts of URLs, and keeps their addresses until it is told to forget them. Clones share the addresses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dialer {
    addresses: Arc<Mutex<HashMap<HostPort, Vec<SocketAddr>>>>,
    /// Replaces the resolver.
    fixed_address: Option<SocketAddr>,
}

type HostPort = (String, u16);

impl Dialer {
    /// Creates a dialer that connects to this address, whatever the URL says.
    pub(crate) fn with_fixed_address(address: SocketAddr) -> Dialer {
        Dialer {
            fixed_address: Some(address),
            ..Dialer::default()
        }
    }

    /// Returns the addresses of a URL's host.
    pub(crate) async fn resolve(&self, url: &Uri) -> io::Result<Vec<SocketAddr>> {
        if let Some(address) = self.fixed_address {
            return Ok(vec![address]);
        }
        let key = host_port(url);
        if let Some(addresses) = self.addresses.lock().get(&key) {
            return Ok(addresses.clone());
        }
        let (host, port) = &key;
        let addresses = resolve(host, *port, RESOLVE_TIMEOUT)
            .await
            .map_err(|error| io::Error::other(format!("cannot resolve {host}: {error}")))?;
        self.addresses.lock().insert(key, addresses.clone());
        Ok(addresses)
    }

    /// Connects to any address of a URL's host.
    pub(crate) async fn connect(&self, url: &Uri) -> io::Result<TcpStream> {
        let stream = connect_to_any(&self.resolve(url).await?, TcpStream::connect).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Makes later connections to the URL's host use only this address.
    pub(crate) fn pin(&self, url: &Uri, address: SocketAddr) {
        self.addresses.lock().insert(host_port(url), vec![address]);
    }

    /// Makes the next request resolve the URL's host again, because the server may have moved.
    pub(crate) fn forget(&self, url: &Uri) {
        self.addresses.lock().remove(&host_port(url));
    }
}

fn host_port(url: &Uri) -> HostPort {
    let is_https = url.scheme() == Some(&Scheme::HTTPS);
    let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    (host.into(), port)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_url_has_a_host_and_a_port() {
        for (url, host, port) in [
            ("http://a:4161/ping", "a", 4161),
            ("https://[::1]:4163/", "::1", 4163),
            ("http://a/", "a", 80),
            ("https://a/", "a", 443),
        ] {
            assert_eq!(host_port(&url.parse().unwrap()), (host.into(), port));
        }
    }

    #[tokio::test]
    async fn addresses_are_kept_until_they_are_forgotten() {
        let earlier = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let earlier = earlier.local_addr().unwrap();
        let (dialer, url) = (Dialer::default(), Uri::from_static("http://127.0.0.1:1/"));
        let mut addresses = dialer.resolve(&url).await.unwrap();
        let resolved = addresses.clone();
        addresses.push(earlier);
        dialer.addresses.lock().insert(host_port(&url), addresses);
        let stream = dialer.connect(&url).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), earlier);
        dialer.forget(&url);
        assert_eq!(dialer.resolve(&url).await.unwrap(), resolved);
    }
}
