//! Sends the HTTP requests of commands. Wraps hyper's client with timeouts, size limits and bounded concurrency.

use std::error::Error;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use axum::body::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_rustls::{HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{AlertDescription, CertificateError, ClientConfig};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};
use tower::BoxError;
use tower::timeout::Timeout;
use tower::timeout::error::Elapsed as NotConnected;
use tower::util::BoxCloneSyncService;

use crate::cli::client::dial::Dialer;
use crate::cli::client::token::Token;
use crate::error::CliError;
use crate::security::describe::describe_tls_error;
use crate::text::durations::format_duration;

/// Timeout for each chunk of a streamed response.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects to the host of a URL.
type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

/// A client for `http://` and `https://`. Clones share the connection pool. It follows no redirects and ignores proxy
/// settings, which are meant for the Internet and not for members.
#[derive(Debug, Clone)]
pub(in crate::cli) struct HttpClient {
    inner: Client<Connector, Full<Bytes>>,
    dialer: Dialer,
    headers: HeaderMap,
    token: Option<Token>,
    connect_timeout: Duration,
    /// Describes an error before any response, with the advice that fits the kind of server.
    describe: fn(&(dyn Error + 'static)) -> String,
}

/// A response whose body is still arriving.
pub(in crate::cli) struct StreamingResponse(Response<Incoming>);

/// A response whose body has been read completely.
pub(in crate::cli) struct BufferedResponse {
    pub(in crate::cli) status: StatusCode,
    pub(in crate::cli) headers: HeaderMap,
    pub(in crate::cli) body: Vec<u8>,
}

/// Why a response is missing or incomplete.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::cli) enum RequestError {
    /// The request was not sent, so it had no effect.
    #[error("{0}")]
    NotSent(String),
    /// The request may have arrived, but no complete response did.
    #[error("{0}")]
    ResponseLost(String),
    #[error("responded with {0} and a body of more than {1} bytes")]
    BodyTooLarge(StatusCode, usize),
}

impl HttpClient {
    /// Creates a client that sends these headers with each request. `connect_timeout` covers connecting and the TLS
    /// handshake.
    pub(in crate::cli) fn new(
        tls: ClientConfig,
        connect_timeout: Duration,
        headers: HeaderMap,
    ) -> Self {
        HttpClient::with_dialer(Dialer::default(), tls, connect_timeout, headers)
    }

    pub(in crate::cli) fn with_token(self, token: Option<Token>) -> Self {
        HttpClient { token, ..self }
    }

    /// Creates a client of the nsqd at this address. It sends no token.
    pub(super) fn for_nsqd(ip: IpAddr, tls: ClientConfig, connect_timeout: Duration) -> Self {
        let dialer = Dialer::with_fixed_ip(ip);
        HttpClient {
            describe: describe_nsqd_error,
            ..HttpClient::with_dialer(dialer, tls, connect_timeout, HeaderMap::new())
        }
    }

    fn with_dialer(
        dialer: Dialer,
        tls: ClientConfig,
        connect_timeout: Duration,
        headers: HeaderMap,
    ) -> Self {
        let shared_dialer = dialer.clone();
        let tcp = tower::service_fn(move |url: Uri| {
            let dialer = shared_dialer.clone();
            async move { dialer.connect(&url).await.map(TokioIo::new) }
        });
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let timed_connector = BoxCloneSyncService::new(Timeout::new(connector, connect_timeout));
        HttpClient {
            inner: Client::builder(TokioExecutor::new()).build(timed_connector),
            dialer,
            headers,
            token: None,
            connect_timeout,
            describe: describe_unanswered,
        }
    }

    /// Sends a request, and reads a response of up to `max_bytes`. The timeout covers both steps.
    pub(in crate::cli) async fn request(
        &self,
        method: &Method,
        url: &str,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<BufferedResponse, RequestError> {
        self.request_with_body(method, url, Bytes::new(), max_bytes, timeout)
            .await
    }

    /// Like [`request`](Self::request), with a body.
    pub(in crate::cli) async fn request_with_body(
        &self,
        method: &Method,
        url: &str,
        body: Bytes,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<BufferedResponse, RequestError> {
        let exchange = async |url| {
            let response = self.send(method, url, body).await?;
            response.read_body(max_bytes).await
        };
        self.resolve_and_run(url, timeout, exchange).await
    }

    /// Sends a GET request, and returns as soon as the response's headers have arrived.
    pub(in crate::cli) async fn get_streaming(
        &self,
        url: &str,
        timeout: Duration,
    ) -> Result<StreamingResponse, RequestError> {
        let exchange = async |url| self.send(&Method::GET, url, Bytes::new()).await;
        self.resolve_and_run(url, timeout, exchange).await
    }

    /// Resolves the URL's host, and only then starts the timeout of the exchange.
    async fn resolve_and_run<T, F: Future<Output = Result<T, RequestError>>>(
        &self,
        url: &str,
        timeout: Duration,
        exchange: impl FnOnce(Uri) -> F,
    ) -> Result<T, RequestError> {
        let not_sent = |error: &dyn Error| RequestError::NotSent(error.to_string());
        let url: Uri = url.parse().map_err(|error| not_sent(&error))?;
        let resolved = self.dialer.resolve(&url).await;
        resolved.map_err(|error| not_sent(&error))?;
        with_timeout(timeout, exchange(url.clone()))
            .await
            .inspect_err(|_| self.dialer.forget(&url))
    }

    async fn send(
        &self,
        method: &Method,
        url: Uri,
        body: Bytes,
    ) -> Result<StreamingResponse, RequestError> {
        let header = self
            .token
            .as_ref()
            .and_then(|token| token.header_for(method, &url));
        let response = self
            .send_once(method, url.clone(), body.clone(), header)
            .await?;
        match &self.token {
            // The refused request had no effect, so even a change may be repeated.
            Some(token) if header.is_none() && response.status() == StatusCode::UNAUTHORIZED => {
                drop(response);
                let header = token.header_after_401(method, &url);
                self.send_once(method, url, body, Some(header)).await
            }
            _ => Ok(response),
        }
    }

    async fn send_once(
        &self,
        method: &Method,
        url: Uri,
        body: Bytes,
        authorization: Option<&HeaderValue>,
    ) -> Result<StreamingResponse, RequestError> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method.clone();
        *request.uri_mut() = url;
        *request.headers_mut() = self.headers.clone();
        if let Some(value) = authorization {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }
        let response = self.inner.request(request).await;
        response.map(StreamingResponse).map_err(|error| {
            if root_cause(&error).is::<NotConnected>() {
                let limit = format_duration(self.connect_timeout);
                RequestError::NotSent(format!("no connection within {limit}"))
            } else if error.is_connect() {
                RequestError::NotSent((self.describe)(&error))
            } else {
                RequestError::ResponseLost((self.describe)(&error))
            }
        })
    }
}

impl StreamingResponse {
    pub(in crate::cli) fn status(&self) -> StatusCode {
        self.0.status()
    }

    pub(in crate::cli) fn headers(&self) -> &HeaderMap {
        self.0.headers()
    }

    /// The length of the body, if known.
    pub(in crate::cli) fn content_length(&self) -> Option<u64> {
        self.0.body().size_hint().exact()
    }

    /// Returns the next chunk; `None` at the end.
    pub(in crate::cli) async fn next_chunk(&mut self) -> Result<Option<Bytes>, RequestError> {
        with_timeout(CHUNK_TIMEOUT, self.read_chunk()).await
    }

    /// Reads the rest of the body, up to `max_bytes`.
    pub(in crate::cli) async fn read_to_end(
        self,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<BufferedResponse, RequestError> {
        with_timeout(timeout, self.read_body(max_bytes)).await
    }

    async fn read_body(mut self, max_bytes: usize) -> Result<BufferedResponse, RequestError> {
        let mut body = Vec::new();
        while let Some(chunk) = self.read_chunk().await? {
            if body.len() + chunk.len() > max_bytes {
                return Err(RequestError::BodyTooLarge(self.status(), max_bytes));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(BufferedResponse {
            status: self.status(),
            headers: std::mem::take(self.0.headers_mut()),
            body,
        })
    }

    async fn read_chunk(&mut self) -> Result<Option<Bytes>, RequestError> {
        while let Some(frame) = self.0.body_mut().frame().await {
            let frame =
                frame.map_err(|error| RequestError::ResponseLost(describe_error(&error)))?;
            // Trailers have no meaning here.
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, RequestError>>,
) -> Result<T, RequestError> {
    let result = tokio::time::timeout(timeout, work).await;
    result.unwrap_or_else(|_| {
        let reason = format!("no response within {}", format_duration(timeout));
        Err(RequestError::ResponseLost(reason))
    })
}

/// Describes an error before any response. A member closes a connection that it does not allow without a word.
fn describe_unanswered(error: &(dyn Error + 'static)) -> String {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let cause = root_cause(error);
    let io_kind = cause.downcast_ref().map(std::io::Error::kind);
    let is_closed = |error: &hyper::Error| error.is_incomplete_message() || error.is_canceled();
    let mut text = describe_error(error);
    if matches!(io_kind, Some(BrokenPipe | ConnectionReset | UnexpectedEof))
        || cause.downcast_ref().is_some_and(is_closed)
    {
        text +=
            "; if it is a member, it closes connections from addresses outside its --http-allow";
    }
    text
}

fn describe_nsqd_error(error: &(dyn Error + 'static)) -> String {
    let cause = root_cause(error);
    cause
        .downcast_ref()
        .map_or_else(|| cause.to_string(), describe_tls_error)
}

fn describe_error(error: &(dyn Error + 'static)) -> String {
    let cause = root_cause(error);
    let io_kind = cause.downcast_ref().map(std::io::Error::kind);
    if let Some(error) = cause.downcast_ref::<rustls::Error>() {
        tls_advice(error).map_or_else(|| describe_tls_error(error), String::from)
    } else if cause.downcast_ref().is_some_and(hyper::Error::is_parse) {
        "the response is not HTTP; if the port is for HTTPS, use https://".into()
    } else if io_kind == Some(ErrorKind::UnexpectedEof) {
        "the connection was lost".into()
    } else {
        cause.to_string()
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

/// The innermost source of an error. Libraries also nest errors in I/O errors, whose `source` skips the nested error.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let nested = error.downcast_ref().and_then(std::io::Error::get_ref);
    match nested {
        // A nested text is no cause, and would lose the kind of the I/O error.
        Some(nested) if nested.is::<std::io::Error>() || nested.is::<rustls::Error>() => {
            root_cause(nested)
        }
        _ => error.source().map_or(error, root_cause),
    }
}

/// The limit of concurrent requests. A cluster commits the requests that arrive together in one log entry, so
/// concurrency is what makes an import fast.
pub(in crate::cli) const MAX_IN_FLIGHT_REQUESTS: usize = 32;

/// Runs `work` for every item concurrently, and passes each result to `on_result` as it arrives. After an error, no new
/// work is started, but the requests in flight are awaited.
pub(in crate::cli) async fn for_each_concurrent<I, T, W>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> W,
    mut on_result: impl FnMut(T) -> Result<(), CliError>,
) -> Result<(), CliError>
where
    W: Future<Output = Result<T, CliError>> + 'static,
    T: 'static,
{
    let mut items = items.into_iter();
    let mut in_flight = JoinSet::new();
    let mut outcome = Ok(());
    let run_all = async {
        loop {
            while outcome.is_ok()
                && in_flight.len() < MAX_IN_FLIGHT_REQUESTS
                && let Some(item) = items.next()
            {
                in_flight.spawn_local(work(item));
            }
            let Some(result) = in_flight.join_next().await else {
                return outcome;
            };
            let result =
                result.unwrap_or_else(|_| Err(CliError::other("a request ended unexpectedly")));
            outcome = outcome.and(result.and_then(&mut on_result));
        }
    };
    LocalSet::new().run_until(run_all).await
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::security::tls;

    /// Requests a URL, and returns the error. The timeout of the response is four times that of the connection.
    async fn request_error(url: &str, limit: Duration) -> String {
        let tls = tls::cli_client_config(None, None).unwrap();
        let client = HttpClient::new(tls, limit, HeaderMap::new());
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

    #[tokio::test]
    async fn all_items_are_processed_with_bounded_concurrency() {
        let in_flight = Arc::new(AtomicUsize::new(0));
        let mut sum = 0;
        let work = |number: usize| {
            let in_flight = Arc::clone(&in_flight);
            async move {
                let others = in_flight.fetch_add(1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                in_flight.fetch_sub(1, Ordering::SeqCst);
                assert!(others < MAX_IN_FLIGHT_REQUESTS);
                Ok::<_, CliError>(number)
            }
        };
        let add = |number| {
            sum += number;
            Ok(())
        };
        for_each_concurrent(1..=100, work, add).await.unwrap();
        assert_eq!(sum, 5050);
    }

    #[tokio::test]
    async fn no_work_is_started_after_an_error() {
        let started = Arc::new(AtomicUsize::new(0));
        let work = |number: usize| {
            started.fetch_add(1, Ordering::SeqCst);
            async move {
                match number {
                    1 => Err(CliError::other("first")),
                    number => Ok(number),
                }
            }
        };
        let mut done = Vec::new();
        let record = |number| {
            done.push(number);
            Ok(())
        };
        let outcome = for_each_concurrent(0..1000, work, record).await;
        assert_eq!(outcome, Err(CliError::other("first")));
        let started = started.load(Ordering::SeqCst);
        assert!(started < 1000, "{started}");
        // Requests in flight are reported.
        assert_eq!(done.len(), started - 1);
    }
}
