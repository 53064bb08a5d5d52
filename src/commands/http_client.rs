//! Sends the HTTP requests of commands. Wraps hyper's client with timeouts, size limits and bounded concurrency.

use std::error::Error;
use std::fmt;
use std::io::ErrorKind;
use std::time::Duration;

use axum::body::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::header::HeaderMap;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_rustls::{HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::AlertDescription;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};
use tower::BoxError;
use tower::timeout::Timeout;
use tower::timeout::error::Elapsed as NotConnected;
use tower::util::BoxCloneSyncService;

use crate::durations::format_duration;
use crate::error::Failed;

/// Connects to the host of a URL.
type Dialer = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

/// A client for `http://` and `https://`. Clones share the connection pool. It follows no redirects and ignores proxy
/// settings, which are meant for the Internet and not for members.
#[derive(Debug, Clone)]
pub(super) struct HttpClient {
    hyper: Client<Dialer, Full<Bytes>>,
    headers: HeaderMap,
    connect: Duration,
}

/// A response whose body is still arriving.
pub(super) struct Arriving(Response<Incoming>);

/// A response whose body has been read completely.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

/// Why a response is missing or incomplete.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// The request was not sent, so it had no effect. Holds the reason.
    NotSent(String),
    /// The request may have arrived, but no complete response did. Holds the reason.
    Lost(String),
    /// The body exceeds the size limit. Holds the response's status and the limit in bytes.
    TooLong(StatusCode, usize),
}

impl HttpClient {
    /// Creates a client that sends these headers with each request. `connect_timeout` covers name resolution,
    /// connecting and the TLS handshake.
    pub(super) fn new(tls: ClientConfig, connect: Duration, headers: HeaderMap) -> Self {
        let mut http = HttpConnector::new();
        // Otherwise the connector rejects `https://` URLs.
        http.enforce_http(false);
        http.set_nodelay(true);
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .wrap_connector(http);
        let dialer = BoxCloneSyncService::new(Timeout::new(connector, connect));
        HttpClient {
            hyper: Client::builder(TokioExecutor::new()).build(dialer),
            headers,
            connect,
        }
    }

    /// Sends a request, and reads a response of up to `max_bytes`. The timeout covers both steps.
    pub(super) async fn ask(
        &self,
        method: &Method,
        url: &str,
        longest: usize,
        deadline: Duration,
    ) -> Result<Answer, NoAnswer> {
        self.exchange(method, url, Bytes::new(), longest, deadline)
            .await
    }

    /// Sends a PUT request with a body, and reads the response, as [`ask`](Self::ask) does.
    pub(super) async fn put(
        &self,
        url: &str,
        body: Vec<u8>,
        longest: usize,
        deadline: Duration,
    ) -> Result<Answer, NoAnswer> {
        self.exchange(&Method::PUT, url, body.into(), longest, deadline)
            .await
    }

    async fn exchange(
        &self,
        method: &Method,
        url: &str,
        body: Bytes,
        longest: usize,
        deadline: Duration,
    ) -> Result<Answer, NoAnswer> {
        let exchange = async { self.send(method, url, body).await?.whole(longest).await };
        within(deadline, exchange).await
    }

    /// Sends a GET request, and returns as soon as the response's headers have arrived.
    pub(super) async fn begin(&self, url: &str, deadline: Duration) -> Result<Arriving, NoAnswer> {
        within(deadline, self.send(&Method::GET, url, Bytes::new())).await
    }

    async fn send(&self, method: &Method, url: &str, body: Bytes) -> Result<Arriving, NoAnswer> {
        let url = url
            .parse::<Uri>()
            .map_err(|error| NoAnswer::NotSent(error.to_string()))?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method.clone();
        *request.uri_mut() = url;
        *request.headers_mut() = self.headers.clone();
        let answer = self.hyper.request(request).await;
        answer.map(Arriving).map_err(|error| {
            if cause(&error).is::<NotConnected>() {
                let limit = format_duration(self.connect);
                return NoAnswer::NotSent(format!("no connection within {limit}"));
            }
            if error.is_connect() {
                NoAnswer::NotSent(reason(&error))
            } else {
                NoAnswer::Lost(reason(&error))
            }
        })
    }
}

impl Arriving {
    pub(super) fn status(&self) -> StatusCode {
        self.0.status()
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        self.0.headers()
    }

    /// The length of the body, if known.
    pub(super) fn length(&self) -> Option<u64> {
        self.0.body().size_hint().exact()
    }

    /// Returns the next chunk; `None` at the end.
    pub(super) async fn next(&mut self, deadline: Duration) -> Result<Option<Bytes>, NoAnswer> {
        within(deadline, self.piece()).await
    }

    /// Reads the rest of the body, up to `max_bytes`.
    pub(super) async fn rest(self, longest: usize, deadline: Duration) -> Result<Answer, NoAnswer> {
        within(deadline, self.whole(longest)).await
    }

    async fn whole(mut self, longest: usize) -> Result<Answer, NoAnswer> {
        let mut body = Vec::new();
        while let Some(piece) = self.piece().await? {
            if body.len() + piece.len() > longest {
                return Err(NoAnswer::TooLong(self.status(), longest));
            }
            body.extend_from_slice(&piece);
        }
        Ok(Answer {
            status: self.status(),
            headers: std::mem::take(self.0.headers_mut()),
            body,
        })
    }

    async fn piece(&mut self) -> Result<Option<Bytes>, NoAnswer> {
        while let Some(frame) = self.0.body_mut().frame().await {
            // Trailers have no meaning here.
            if let Ok(data) = frame
                .map_err(|error| NoAnswer::Lost(reason(&error)))?
                .into_data()
            {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

async fn within<T>(
    deadline: Duration,
    work: impl Future<Output = Result<T, NoAnswer>>,
) -> Result<T, NoAnswer> {
    tokio::time::timeout(deadline, work)
        .await
        .unwrap_or_else(|_| {
            let limit = format_duration(deadline);
            Err(NoAnswer::Lost(format!("no response within {limit}")))
        })
}

fn reason(error: &(dyn Error + 'static)) -> String {
    let cause = cause(error);
    let advice = if cause
        .downcast_ref::<hyper::Error>()
        .is_some_and(hyper::Error::is_parse)
    {
        Some("the response is not HTTP; if the port is for HTTPS, use https://")
    } else if cause
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::UnexpectedEof)
    {
        Some("the connection was lost")
    } else {
        tls_error(cause).and_then(advice)
    };
    advice.map_or_else(|| cause.to_string(), String::from)
}

/// Finds the TLS error within an I/O error. `source` does not return it, and libraries nest I/O errors.
fn tls_error<'a>(cause: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    cause.downcast_ref().or_else(|| {
        let contained = cause.downcast_ref::<std::io::Error>()?.get_ref()?;
        tls_error(contained)
    })
}

/// Returns advice for the TLS errors that the user's flags can cause.
fn advice(error: &rustls::Error) -> Option<&'static str> {
    match error {
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            Some("the response is not TLS; if the port is for plain HTTP, use http://")
        }
        rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer) => Some(
            "its certificate is from an unknown CA (UnknownIssuer): specify the CA with --ca-file",
        ),
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => Some(
            "it requires a certificate (CertificateRequired): provide one with --cert-file and --key-file",
        ),
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        ) => Some(
            "it does not accept --cert-file, which must be from the CA in its --tls-root-ca-file",
        ),
        _ => None,
    }
}

/// The innermost source of an error.
fn cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoAnswer::NotSent(reason) | NoAnswer::Lost(reason) => f.write_str(reason),
            NoAnswer::TooLong(status, longest) => {
                write!(
                    f,
                    "responded with {status} and a body of more than {longest} bytes"
                )
            }
        }
    }
}

impl From<NoAnswer> for String {
    fn from(reason: NoAnswer) -> String {
        reason.to_string()
    }
}

/// The limit of concurrent requests. A cluster commits the requests that arrive together in one log entry, so
/// concurrency is what makes an import fast.
const IN_FLIGHT: usize = 32;

/// Runs `work` for every item concurrently, and passes each result to `on_result` as it arrives. After an error, no new
/// work is started, but the requests in flight are awaited.
pub(super) async fn each<I, T, W>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> W,
    mut done: impl FnMut(T) -> Result<(), Failed>,
) -> Result<(), Failed>
where
    W: Future<Output = Result<T, Failed>> + 'static,
    T: 'static,
{
    let mut items = items.into_iter();
    let mut under_way = JoinSet::new();
    let mut outcome = Ok(());
    let all = async {
        loop {
            while outcome.is_ok()
                && under_way.len() < IN_FLIGHT
                && let Some(item) = items.next()
            {
                under_way.spawn_local(work(item));
            }
            let Some(ended) = under_way.join_next().await else {
                return outcome;
            };
            let ended =
                ended.unwrap_or_else(|_| Err(Failed::other("a request ended unexpectedly")));
            outcome = outcome.and(ended.and_then(&mut done));
        }
    };
    LocalSet::new().run_until(all).await
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::security::tls;

    #[tokio::test]
    async fn a_port_for_plain_http_is_named() {
        let plain = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = plain.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = plain.accept().unwrap();
            let _ = stream.read(&mut [0; 4096]);
            stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .unwrap();
        });
        let tls = tls::for_commands(None, None).unwrap();
        let limit = Duration::from_secs(5);
        let client = HttpClient::new(tls, limit, HeaderMap::new());
        let url = format!("https://{address}/ping");
        let answer = client.ask(&Method::GET, &url, 100, limit).await;
        let reason = answer.err().map(String::from).unwrap_or_default();
        assert!(reason.starts_with("the response is not TLS"), "{reason}");
        server.join().unwrap();
    }

    /// A hanging process still accepts connections, since the kernel does.
    #[tokio::test]
    async fn hanging_and_missing_servers() {
        let limit = Duration::from_millis(50);
        let tls = tls::for_commands(None, None).unwrap();
        let client = HttpClient::new(tls, limit, HeaderMap::new());
        let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = hanging.local_addr().unwrap();
        let reason = async |scheme: &str| {
            let url = format!("{scheme}://{address}/ping");
            client
                .ask(&Method::GET, &url, 100, 4 * limit)
                .await
                .err()
                .map(String::from)
                .unwrap_or_default()
        };
        assert_eq!(reason("https").await, "no connection within 50ms");
        assert_eq!(reason("http").await, "no response within 200ms");
        drop(hanging);
        assert!(reason("http").await.starts_with("Connection refused"));
    }

    #[tokio::test]
    async fn all_are_done_and_never_too_many_at_once() {
        let under_way = Arc::new(AtomicUsize::new(0));
        let mut sum = 0;
        let work = |number: usize| {
            let under_way = Arc::clone(&under_way);
            async move {
                let others = under_way.fetch_add(1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                under_way.fetch_sub(1, Ordering::SeqCst);
                assert!(others < IN_FLIGHT);
                Ok::<_, Failed>(number)
            }
        };
        let add = |number| {
            sum += number;
            Ok(())
        };
        each(1..=100, work, add).await.unwrap();
        assert_eq!(sum, 5050);
    }

    #[tokio::test]
    async fn after_an_error_nothing_is_begun() {
        let begun = Arc::new(AtomicUsize::new(0));
        let work = |number: usize| {
            begun.fetch_add(1, Ordering::SeqCst);
            async move {
                match number {
                    1 => Err(Failed::other("first")),
                    number => Ok(number),
                }
            }
        };
        let mut done = Vec::new();
        let note = |number| {
            done.push(number);
            Ok(())
        };
        let error = each(0..1000, work, note).await.unwrap_err();
        assert_eq!(error.to_string(), "first");
        let begun = begun.load(Ordering::SeqCst);
        assert!(begun < 1000, "{begun}");
        // Requests in flight are reported.
        assert_eq!(done.len(), begun - 1);
    }
}
