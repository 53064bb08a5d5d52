//! Accepts TLS handshakes, and explains TLS errors to operators: what is wrong at which end, and what to do.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::{AlertDescription, CertificateError, Error, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// How long a rejected client may take to close the connection.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// Performs the server's side of a handshake, such that a rejected client learns the reason.
pub(super) async fn accept<S>(config: Arc<ServerConfig>, stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    match TlsAcceptor::from(config)
        .accept(stream)
        .into_fallible()
        .await
    {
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
            "the other end closed the connection during the TLS handshake: it may not use TLS",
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

fn describe_tls_error(error: &Error) -> String {
    match error {
        Error::InvalidMessage(_) => {
            "the other end does not use TLS: configure TLS at both ends, or at neither; between members, the \
             same applies to --cluster-secret-file"
                .into()
        }
        Error::NoCertificatesPresented => "the other end has no client certificate".into(),
        Error::InvalidCertificate(error) => describe_certificate_error(error),
        Error::AlertReceived(alert) => describe_alert(*alert),
        other => format!("TLS handshake: {other}"),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    use CertificateError as E;
    match error {
        E::Expired | E::ExpiredContext { .. } => "its certificate has expired: renew it".into(),
        E::NotValidYet | E::NotValidYetContext { .. } => {
            "its certificate is not valid yet: check the clocks".into()
        }
        E::UnknownIssuer | E::BadSignature => {
            "its certificate was issued by a CA that is not trusted here: check the CA files".into()
        }
        E::NotValidForNameContext { presented, .. } => format!(
            "its certificate is not valid for the requested address, only for: {}",
            presented.join(", ")
        ),
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "its certificate must be valid for servers and for clients".into()
        }
        other => format!("its certificate is invalid: {other}"),
    }
}

/// Describes why the other end has rejected this end.
fn describe_alert(alert: AlertDescription) -> String {
    use AlertDescription as A;
    let why = match alert {
        A::CertificateRequired => "the other end requires a client certificate",
        A::CertificateExpired => "the other end refuses the local certificate, which has expired",
        A::UnknownCA | A::DecryptError => {
            "the other end refuses the local certificate, whose CA it does not trust"
        }
        A::BadCertificate | A::UnsupportedCertificate | A::CertificateUnknown => {
            "the other end refuses the local certificate; see its log"
        }
        other => return format!("the other end refuses the TLS handshake: {other:?}"),
    };
    why.into()
}
