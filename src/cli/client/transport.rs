//! Creates the HTTP client with which commands reach members. Its errors name the flags that may be wrong.

use std::error::Error;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::HeaderMap;
use rustls::{AlertDescription, CertificateError, ClientConfig};

use crate::cli::client::token::Token;
use crate::http_client::dial::Dialer;
use crate::http_client::{HttpClient, describe_cause, root_cause};

/// Creates a client that sends these headers with each request, and the token where it is needed.
pub(crate) fn member_client(
    tls: ClientConfig,
    connect_timeout: Duration,
    headers: HeaderMap,
    token: Option<Token>,
) -> HttpClient {
    HttpClient::new(Dialer::default(), tls, connect_timeout, headers)
        .with_error_description(describe_unanswered)
        .with_authorization(Arc::new(token))
}

/// Describes an error before any response. A member closes a connection without a word if it does not allow the
/// client, or if the port is the one for its peers.
fn describe_unanswered(error: &(dyn Error + 'static)) -> String {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let cause = root_cause(error);
    let io_kind = cause.downcast_ref().map(std::io::Error::kind);
    let is_closed = |error: &hyper::Error| error.is_incomplete_message() || error.is_canceled();
    let mut text = describe_error(error);
    if matches!(io_kind, Some(BrokenPipe | ConnectionReset | UnexpectedEof))
        || cause.downcast_ref().is_some_and(is_closed)
    {
        text += "; if it is a member, either this is not its HTTP port, or this machine is outside its --http-allow";
    }
    text
}

fn describe_error(error: &(dyn Error + 'static)) -> String {
    let cause = root_cause(error);
    if let Some(advice) = cause.downcast_ref().and_then(tls_advice) {
        advice.into()
    } else if cause.downcast_ref().is_some_and(hyper::Error::is_parse) {
        "the response is not HTTP; if it is a member, use its HTTP port, which is 4161 by default, or https:// if the port is for HTTPS".into()
    } else {
        describe_cause(error)
    }
}

/// Returns advice for the TLS errors that the user's flags can cause.
fn tls_advice(error: &rustls::Error) -> Option<&'static str> {
    match error {
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            Some("the response is not TLS; if the port is for plain HTTP, use http://")
        }
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => Some("its certificate is from an unknown CA: specify the CA with --ca-file"),
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            Some("it requires a client certificate: provide one with --cert-file and --key-file")
        }
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        ) => Some(
            "it does not accept --cert-file, which must be from the CA in its --tls-root-ca-file",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use hyper::Method;

    use super::*;
    use crate::security::tls;

    /// Requests a URL, and returns the error. The timeout of the response is four times that of the connection.
    async fn request_error(url: &str, limit: Duration) -> String {
        let tls = tls::cli_client_config(None, None).unwrap();
        let client = member_client(tls, limit, HeaderMap::new(), None);
        let response = client.request(&Method::GET, url, 100, 4 * limit).await;
        response.err().unwrap().to_string()
    }

    #[tokio::test]
    async fn https_to_a_plain_http_port_is_explained() {
        let plain = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = plain.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = plain.accept().unwrap();
            let _ = stream.read(&mut [0; 4096]);
            let response = b"HTTP/1.1 400 Bad Request\r\n\r\n";
            stream.write_all(response).unwrap();
        });
        let reason =
            request_error(&format!("https://{address}/ping"), Duration::from_secs(5)).await;
        assert!(reason.starts_with("the response is not TLS"), "{reason}");
        server.join().unwrap();
    }

    #[tokio::test]
    async fn a_closed_connection_mentions_the_allow_list() {
        for scheme in ["http", "https"] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("{scheme}://{}/", listener.local_addr().unwrap());
            let server = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                stream.read_exact(&mut [0]).unwrap();
            });
            let reason = request_error(&url, Duration::from_secs(5)).await;
            assert!(reason.ends_with("--http-allow"), "{reason}");
            server.join().unwrap();
        }
    }

    /// A hanging process still accepts connections, since the kernel does.
    #[tokio::test]
    async fn hanging_and_missing_servers_have_distinct_errors() {
        let limit = Duration::from_millis(50);
        let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = hanging.local_addr().unwrap();
        let reason =
            async |scheme: &str| request_error(&format!("{scheme}://{address}/"), limit).await;
        assert_eq!(reason("https").await, "no connection within 50ms");
        assert_eq!(reason("http").await, "no response within 200ms");
        drop(hanging);
        assert!(reason("http").await.starts_with("Connection refused"));
    }
}
