//! Wraps connections in TLS: client connections that begin a handshake, and connections between members. Both members
//! need a certificate from their CA, and the certificate of the dialled member must contain its address.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use raftlookupd_raft::{ConnectFuture, LogRateLimiter, Stream, Transport};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::server::TlsStream;

use crate::net::address::{is_same_machine, split_host_port};
use crate::security::handshake::{accept, explain_handshake_error, explain_tls_error};
use crate::security::tls::{PeerTlsConfig, ServerTlsConfig};

/// The first byte of a TLS connection. No V1 client begins with it.
const TLS_HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// A client's connection.
#[derive(Debug)]
pub(crate) enum Socket {
    /// Plain TCP.
    Plain(TcpStream),
    /// Boxed, because most clients use plain TCP.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Socket {
    /// Waits for the client's first byte, and performs a TLS handshake if it begins one.
    pub(crate) async fn detect(
        stream: TcpStream,
        acceptor: &ClientTlsAcceptor,
    ) -> io::Result<Socket> {
        match first_byte(&stream).await {
            Some(TLS_HANDSHAKE_RECORD_TYPE) => {
                let is_local = is_from_this_machine(&stream);
                let accepted = acceptor.accept(stream, is_local).await?;
                Ok(Socket::Tls(Box::new(accepted)))
            }
            _ => Ok(Socket::Plain(stream)),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Socket::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Socket::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_flush(context),
            Socket::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Socket::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts TLS connections of clients, with the current certificate.
#[derive(Debug, Clone)]
pub(crate) struct ClientTlsAcceptor(pub(super) watch::Receiver<ServerTlsConfig>);

impl ClientTlsAcceptor {
    /// Performs the handshake with a client. `is_local` tells whether it [is on this machine](is_from_this_machine).
    pub(crate) async fn accept<S>(&self, stream: S, is_local: bool) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let ServerTlsConfig { remote, local, .. } = self.0.borrow().clone();
        let config = if is_local { local } else { remote };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, accept(config, stream)).await?
    }
}

/// Waits for a client's first byte, without reading it. Returns `None` if the client leaves first, as a health check does.
pub(crate) async fn first_byte(stream: &TcpStream) -> Option<u8> {
    let mut first = [0];
    matches!(stream.peek(&mut first).await, Ok(1)).then_some(first[0])
}

/// Logs that a client has begun a handshake that failed. A client that keeps trying does not flood the log.
pub(crate) fn log_failed_handshake(remote: SocketAddr, error: &io::Error, message: &str) {
    static LIMITER: LazyLock<LogRateLimiter> = LazyLock::new(LogRateLimiter::default);
    if LIMITER.allows(&format!("{message} {} {error}", remote.ip())) {
        tracing::info!(%remote, %error, "{message}");
    }
}

/// Whether the client of an accepted connection is on [the same machine](is_same_machine).
pub(crate) fn is_from_this_machine(stream: &TcpStream) -> bool {
    let source = stream.peer_addr();
    source.is_ok_and(|source| is_same_machine(source, stream.local_addr().ok()))
}

/// Mutual TLS between members, with the current certificate.
#[derive(Debug)]
pub(super) struct PeerTlsTransport(pub(super) watch::Receiver<PeerTlsConfig>);

impl Transport for PeerTlsTransport {
    fn connect(&self, stream: Box<dyn Stream>, address: &str) -> ConnectFuture {
        let connector = TlsConnector::from(self.0.borrow().client.clone());
        let name = server_name(address);
        Box::pin(async move {
            let connected = connector.connect(name?, stream).await;
            let stream = OutboundPeerStream(connected.map_err(explain_handshake_error)?);
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn accept(&self, stream: Box<dyn Stream>) -> ConnectFuture {
        let current = self.0.borrow().server.clone();
        Box::pin(async move { Ok(Box::new(accept(current, stream).await?) as Box<dyn Stream>) })
    }
}

/// A connection to another member. In TLS 1.3, the client learns only from its first read whether the
/// server accepts its certificate.
struct OutboundPeerStream(tokio_rustls::client::TlsStream<Box<dyn Stream>>);

impl AsyncRead for OutboundPeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.0).poll_read(context, buffer);
        read.map_err(explain_tls_error)
    }
}

impl AsyncWrite for OutboundPeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// The name or IP address that the certificate of a process at this address must have.
pub(super) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let invalid_input = |reason: String| io::Error::new(io::ErrorKind::InvalidInput, reason);
    let (host, _) = split_host_port(address).map_err(|reason| invalid_input(reason.into()))?;
    let name = ServerName::try_from(host.to_string());
    name.map_err(|_| invalid_input(format!("{host} cannot be the name in a certificate")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_name_accepts_host_names_and_ip_addresses() {
        for (address, name) in [
            ("b.example:4162", "b.example"),
            ("my_host:1", "my_host"),
            ("10.0.0.2:4162", "10.0.0.2"),
            ("[::1]:4162", "::1"),
        ] {
            assert_eq!(server_name(address).unwrap().to_str(), name);
        }
        assert!(server_name("-:1").is_err());
    }
}
