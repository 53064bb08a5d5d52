//! Sends HTTP requests, for commands and for members that visit nsqds. Wraps hyper's client with timeouts and size limits.

pub(crate) mod dial;

use std::error::Error;
use std::fmt::Debug;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_rustls::{HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpInfo;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower::BoxError;
use tower::timeout::Timeout;
use tower::timeout::error::Elapsed as NotConnected;
use tower::util::BoxCloneSyncService;

use crate::http_client::dial::Dialer;
use crate::net::address::is_same_machine;
use crate::security::describe::describe_tls_error;
use crate::text::durations::format_duration;

/// Timeout for each chunk of a streamed response.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects to the host of a URL.
type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

/// A client for `http://` and `https://`. Clones share the connection pool. It follows no redirects and ignores proxy
/// settings, which are meant for the Internet and not for members.
#[derive(Debug, Clone)]
pub(crate) struct HttpClient {
    inner: Client<Connector, Full<Bytes>>,
    dialer: Dialer,
    headers: HeaderMap,
    authorization: Option<Arc<dyn Authorization>>,
    connect_timeout: Duration,
    /// Describes an error before any response, with the advice that fits the kind of server.
    describe: DescribeError,
}

type DescribeError = fn(&(dyn Error + 'static)) -> String;

/// Provides the `Authorization` header of requests.
pub(crate) trait Authorization: Debug + Send + Sync {
    /// The header for the first attempt of a request, if any.
    fn header_for(&self, url: &Uri) -> Option<&HeaderValue>;

    /// The header with which to repeat a request that a server on this machine has refused with these headers.
    ///
    /// # Errors
    /// Why the header that the server asks for is not available.
    fn header_for_local_server(
        &self,
        method: &Method,
        url: &Uri,
        headers: &HeaderMap,
    ) -> Result<Option<HeaderValue>, String>;
}

/// A response whose body is still arriving.
pub(crate) struct StreamingResponse(Response<Incoming>);

/// A response whose body has been read completely.
pub(crate) struct BufferedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

/// Why a response is missing or incomplete.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    /// The request was not sent, so it had no effect.
    #[error("{0}")]
    NotSent(String),
    /// The request may have arrived, but no complete response did.
    #[error("{0}")]
    ResponseLost(String),
    /// The server has refused the request, and the credentials that it asks for are not available.
    #[error("{0}")]
    NoCredentials(String),
    #[error("responded with {0} and a body of more than {1} bytes")]
    BodyTooLarge(StatusCode, usize),
}

impl HttpClient {
    /// Creates a client that sends these headers with each request. `connect_timeout` covers connecting and the TLS
    /// handshake.
    pub(crate) fn new(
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
            authorization: None,
            connect_timeout,
            describe: describe_cause,
        }
    }

    pub(crate) fn with_authorization(self, authorization: Arc<dyn Authorization>) -> Self {
        HttpClient {
            authorization: Some(authorization),
            ..self
        }
    }

    pub(crate) fn with_error_description(self, describe: DescribeError) -> Self {
        HttpClient { describe, ..self }
    }

    /// Sends a request, and reads a response of up to `max_bytes`. The timeout covers both steps.
    pub(crate) async fn request(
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
    pub(crate) async fn request_with_body(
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
    pub(crate) async fn get_streaming(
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
            .authorization
            .as_ref()
            .and_then(|authorization| authorization.header_for(&url));
        let response = self
            .send_once(method, url.clone(), body.clone(), header)
            .await?;
        let refusing_server = response
            .local_server()
            .filter(|_| response.status().is_client_error());
        let (Some(authorization), Some(server)) = (&self.authorization, refusing_server) else {
            return Ok(response);
        };
        let asked_for = authorization.header_for_local_server(method, &url, response.headers());
        let Some(header) = asked_for.map_err(RequestError::NoCredentials)? else {
            return Ok(response);
        };
        // The name may have addresses on other machines too, which must not get this header.
        self.dialer.pin(&url, server);
        // The refused request had no effect, so even a change may be repeated.
        drop(response);
        self.send_once(method, url, body, Some(&header)).await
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
    pub(crate) fn status(&self) -> StatusCode {
        self.0.status()
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        self.0.headers()
    }

    /// The address of the server, if it is on this machine.
    fn local_server(&self) -> Option<SocketAddr> {
        let connection = self.0.extensions().get::<HttpInfo>()?;
        let server = connection.remote_addr();
        is_same_machine(server, Some(connection.local_addr())).then_some(server)
    }

    /// The length of the body, if known.
    pub(crate) fn content_length(&self) -> Option<u64> {
        self.0.body().size_hint().exact()
    }

    /// Returns the next chunk; `None` at the end.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Bytes>, RequestError> {
        with_timeout(CHUNK_TIMEOUT, self.read_chunk()).await
    }

    /// Reads the rest of the body, up to `max_bytes`.
    pub(crate) async fn read_to_end(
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
                frame.map_err(|error| RequestError::ResponseLost(describe_cause(&error)))?;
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

/// Describes the cause of an error, without any advice.
pub(crate) fn describe_cause(error: &(dyn Error + 'static)) -> String {
    let cause = root_cause(error);
    if let Some(error) = cause.downcast_ref() {
        describe_tls_error(error)
    } else if cause.downcast_ref().map(std::io::Error::kind) == Some(ErrorKind::UnexpectedEof) {
        "the connection was lost".into()
    } else {
        cause.to_string()
    }
}

/// The innermost source of an error. Libraries also nest errors in I/O errors, whose `source` skips the nested error.
pub(crate) fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let nested = error.downcast_ref().and_then(std::io::Error::get_ref);
    match nested {
        // A nested text is no cause, and would lose the kind of the I/O error.
        Some(nested) if nested.is::<std::io::Error>() || nested.is::<rustls::Error>() => {
            root_cause(nested)
        }
        _ => error.source().map_or(error, root_cause),
    }
}
