//! Accepts TLS handshakes, and turns TLS errors into I/O errors that operators understand.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::security::describe::describe_tls_error;

/// How long a rejected client may take to close the connection.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// Performs the server's side of a handshake, such that a rejected client learns the reason.
pub(super) async fn accept<S>(config: Arc<ServerConfig>, stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let handshake = TlsAcceptor::from(config).accept(stream);
    match handshake.into_fallible().await {
        Ok(accepted) => Ok(accepted),
        Err((error, mut stream)) => {
            let _timed_out = tokio::time::timeout(LINGER_TIMEOUT, drain(&mut stream)).await;
            Err(explain_handshake_error(error))
        }
    }
}

/// Reads until the client closes. In TLS 1.3, the client sends its first message before it learns that its certificate
/// was rejected. Closing a socket with unread bytes could discard the alert.
async fn drain(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    let _broken = stream.shutdown().await;
    let mut ignored = [0; 1024];
    while matches!(stream.read(&mut ignored).await, Ok(1..)) {}
}

/// Explains why a handshake failed.
pub(super) fn explain_handshake_error(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the other end closed the connection during the TLS handshake: it has stopped, or does not use TLS",
        ),
        _ => explain_tls_error(error),
    }
}

/// Explains an error of a connection after the handshake.
pub(super) fn explain_tls_error(error: io::Error) -> io::Error {
    let reason = error.get_ref().and_then(|inner| inner.downcast_ref());
    match reason.map(describe_tls_error) {
        // The peer was rejected; the connection itself is not broken.
        Some(reason) => io::Error::new(io::ErrorKind::PermissionDenied, reason),
        None => error,
    }
}
