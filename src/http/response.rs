//! Builds HTTP responses with nsqlookupd's statuses, headers and bodies.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::response::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use serde::Serialize;
use xxhash_rust::xxh3::Xxh3;

use crate::api::ErrorMessage;
use crate::http::error::HttpError;
use crate::http::response_pool::BuiltBody;
use crate::metrics::MetricsFormat;
use crate::text::json;

const JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");
const TEXT_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const HTML_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
const OPEN_METRICS_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
const METRICS_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const EVENT_STREAM_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/event-stream");
const BINARY_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/octet-stream");
/// The web UI loads only its own files, and cannot be embedded in another page.
const UI_CONTENT_SECURITY_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);
const NO_SNIFF: HeaderValue = HeaderValue::from_static("nosniff");
/// Makes `go tool pprof` print a plain-text error that is sent instead of a profile.
const GO_PPROF_HEADER: HeaderName = HeaderName::from_static("x-go-pprof");
const NSQ_CONTENT_TYPE_HEADER: HeaderName = HeaderName::from_static("x-nsq-content-type");
const NSQ_VERSION: HeaderValue = HeaderValue::from_static("nsq; version=1.0");
const CONSISTENCY_HEADER: HeaderName = HeaderName::from_static("x-raftlookupd-consistency");
const STALENESS_HEADER: HeaderName = HeaderName::from_static("x-raftlookupd-staleness-ms");
const STALE_REASON_HEADER: HeaderName = HeaderName::from_static("x-raftlookupd-stale-reason");
const INDEX_HEADER: HeaderName = HeaderName::from_static("x-raftlookupd-index");
/// Stops nginx from buffering events.
const NGINX_BUFFERING_HEADER: HeaderName = HeaderName::from_static("x-accel-buffering");

/// The response to a request.
#[derive(Debug)]
pub(super) struct ApiResponse(Response);

impl ApiResponse {
    /// 200 with a JSON body.
    pub(super) fn json<T: Serialize + ?Sized>(body: &T) -> Result<ApiResponse, HttpError> {
        let body = json::to_vec(body).map_err(|_| HttpError::Internal)?;
        Ok(ApiResponse::with_nsq_header(StatusCode::OK, body.into())
            .with_header(header::CONTENT_TYPE, JSON_CONTENT_TYPE))
    }

    /// 200 with a JSON body that is already written.
    pub(super) fn from_json_body(body: BuiltBody) -> ApiResponse {
        ApiResponse::with_nsq_header(StatusCode::OK, Body::new(body))
            .with_header(header::CONTENT_TYPE, JSON_CONTENT_TYPE)
    }

    /// 200 with a stream of server-sent events.
    pub(super) fn event_stream(body: Body) -> ApiResponse {
        ApiResponse::with_nsq_header(StatusCode::OK, body)
            .with_header(header::CONTENT_TYPE, EVENT_STREAM_CONTENT_TYPE)
            .with_header(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))
            .with_header(NGINX_BUFFERING_HEADER, HeaderValue::from_static("no"))
    }

    /// 200 with a backup, as a file.
    pub(super) fn backup(body: Body) -> ApiResponse {
        ApiResponse::with_nsq_header(StatusCode::OK, body)
            .with_header(header::CONTENT_TYPE, BINARY_CONTENT_TYPE)
            .with_header(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF)
    }

    /// 200 without a body.
    pub(super) fn empty() -> ApiResponse {
        ApiResponse::with_nsq_header(StatusCode::OK, Body::empty())
    }

    /// Plain text, without nsqlookupd's own header.
    pub(super) fn text(body: impl Into<Body>) -> ApiResponse {
        ApiResponse(Response::new(body.into())).with_header(header::CONTENT_TYPE, TEXT_CONTENT_TYPE)
    }

    /// Changes the status to 503 unless `healthy` is set.
    pub(super) fn with_health(mut self, healthy: bool) -> ApiResponse {
        if !healthy {
            *self.0.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        self
    }

    /// Metrics in this format, possibly compressed.
    pub(super) fn metrics(format: MetricsFormat, text: impl Into<Body>) -> ApiResponse {
        let content_type = match format {
            MetricsFormat::Text => METRICS_CONTENT_TYPE,
            MetricsFormat::OpenMetrics => OPEN_METRICS_CONTENT_TYPE,
        };
        ApiResponse(Response::new(text.into())).with_header(header::CONTENT_TYPE, content_type)
    }

    /// Marks the body as compressed.
    pub(super) fn gzipped(self) -> ApiResponse {
        self.with_header(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))
    }

    /// A page for a browser.
    pub(super) fn html(body: &'static str) -> ApiResponse {
        ApiResponse(Response::new(Body::from(body)))
            .with_header(header::CONTENT_TYPE, HTML_CONTENT_TYPE)
    }

    /// A file of the web UI. Browsers revalidate it, so they get the new file after an upgrade.
    pub(super) fn ui_asset(content_type: HeaderValue, content: &'static str) -> ApiResponse {
        ApiResponse(Response::new(Body::from(content)))
            .with_header(header::CONTENT_TYPE, content_type)
            .with_header(header::CONTENT_SECURITY_POLICY, UI_CONTENT_SECURITY_POLICY)
            .with_header(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF)
            .with_header(
                header::REFERRER_POLICY,
                HeaderValue::from_static("no-referrer"),
            )
            .with_header(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"))
    }

    /// A profile for `go tool pprof`, with the headers that Go programs send.
    pub(super) fn profile(name: &str, profile: Vec<u8>) -> ApiResponse {
        let response = ApiResponse(Response::new(Body::from(profile)))
            .with_header(header::CONTENT_TYPE, BINARY_CONTENT_TYPE)
            .with_header(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF);
        match HeaderValue::from_str(&format!("attachment; filename=\"{name}\"")) {
            Ok(name) => response.with_header(header::CONTENT_DISPOSITION, name),
            Err(_) => response,
        }
    }

    /// The response to OPTIONS: the allowed methods, if any.
    pub(super) fn options(allow: &'static str) -> ApiResponse {
        let response = ApiResponse(Response::new(Body::empty()));
        match allow {
            "" => response,
            allow => response.with_header(header::ALLOW, HeaderValue::from_static(allow)),
        }
    }

    /// Redirects to the same request at another path.
    pub(super) fn redirect(method: &Method, location: &str) -> ApiResponse {
        let Ok(value) = HeaderValue::from_bytes(location.as_bytes()) else {
            return HttpError::NotFound.into();
        };
        let mut response = Response::new(Body::empty());
        let headers = response.headers_mut();
        headers.insert(header::LOCATION, value);
        if method == Method::GET {
            headers.insert(header::CONTENT_TYPE, HTML_CONTENT_TYPE);
            let link = location.replace('&', "&amp;");
            let body = format!("<a href=\"{link}\">Moved Permanently</a>.\n\n");
            *response.body_mut() = Body::from(body);
            *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        } else {
            *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        }
        ApiResponse(response)
    }

    /// Redirects with 302, because browsers would cache a permanent redirect.
    pub(super) fn redirect_found(location: &'static str) -> ApiResponse {
        let mut response = ApiResponse(Response::new(Body::empty()));
        *response.0.status_mut() = StatusCode::FOUND;
        response.with_header(header::LOCATION, HeaderValue::from_static(location))
    }

    /// Marks a response that may miss the changes of the last `staleness`, or contains uncommitted changes.
    pub(super) fn mark_stale(self, reason: StaleReason, staleness: Duration) -> ApiResponse {
        let millis = HeaderValue::from(staleness.as_millis() as u64);
        self.mark_stale_without_age(reason)
            .with_header(STALENESS_HEADER, millis)
    }

    /// Marks a response that may miss changes of any age.
    pub(super) fn mark_stale_without_age(self, reason: StaleReason) -> ApiResponse {
        let reason = match reason {
            StaleReason::NoQuorum => "no-quorum",
            StaleReason::Requested => "requested",
            StaleReason::Pending => "pending",
        };
        self.with_header(CONSISTENCY_HEADER, HeaderValue::from_static("stale"))
            .with_header(STALE_REASON_HEADER, HeaderValue::from_static(reason))
    }

    /// Collects and hashes the body of a JSON response. The body is already built, so this does not wait.
    pub(super) async fn into_buffered(self) -> BufferedResponse {
        let (head, mut body) = self.0.into_parts();
        let mut chunks = Vec::new();
        while let Some(Ok(frame)) = body.frame().await {
            chunks.extend(frame.into_data().ok());
        }
        let hash = BodyHash::from_chunks(&chunks);
        BufferedResponse { head, chunks, hash }
    }

    fn with_nsq_header(status: StatusCode, body: Body) -> ApiResponse {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        ApiResponse(response).with_header(NSQ_CONTENT_TYPE_HEADER, NSQ_VERSION)
    }

    fn with_header(mut self, name: HeaderName, value: HeaderValue) -> ApiResponse {
        self.0.headers_mut().insert(name, value);
        self
    }
}

/// Why a response is marked stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StaleReason {
    /// No quorum has confirmed the read in time.
    NoQuorum,
    /// The client has requested a stale read.
    Requested,
    /// A quorum has confirmed the read, but the response also contains pending registrations.
    Pending,
}

/// A response with its whole body, and the hash of the body.
#[derive(Debug)]
pub(super) struct BufferedResponse {
    head: Parts,
    pub(super) chunks: Vec<Bytes>,
    pub(super) hash: BodyHash,
}

/// How long a long poll waited. This time does not count towards the duration of the request.
#[derive(Debug, Clone, Copy)]
pub(super) struct LongPollWait(pub(super) Duration);

impl BufferedResponse {
    /// Whether the response reports what is registered, or that nothing is, rather than a failure to find out.
    pub(super) fn is_definitive(&self) -> bool {
        matches!(self.head.status, StatusCode::OK | StatusCode::NOT_FOUND)
    }

    /// The length of the body.
    pub(super) fn len(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    /// Converts it into the response to a long poll, which has the hash in a header.
    pub(super) fn into_long_poll_response(self, waited: Duration) -> ApiResponse {
        let hash = HeaderValue::from_str(&self.hash.to_string());
        let body = Body::new(BuiltBody::from(self.chunks));
        let mut response = Response::from_parts(self.head, body);
        response.extensions_mut().insert(LongPollWait(waited));
        match hash {
            Ok(hash) => ApiResponse(response).with_header(INDEX_HEADER, hash),
            Err(_) => ApiResponse(response),
        }
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(self) -> Response {
        self.0
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        ApiResponse::from(self).0
    }
}

impl From<HttpError> for ApiResponse {
    fn from(error: HttpError) -> Self {
        let (status, message) = error.status_and_message();
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if let HttpError::Profile(_) = error {
            let mut error_response = ApiResponse::text(message + "\n")
                .with_header(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF)
                .with_header(GO_PPROF_HEADER, HeaderValue::from_static("1"));
            *error_response.0.status_mut() = status;
            return error_response;
        }
        let reason = error.reason().map(Cow::into_owned);
        let body = ErrorMessage { message, reason };
        // A struct of strings can always be serialized.
        let body = json::to_vec(&body).unwrap_or_default();
        let error_response = ApiResponse::with_nsq_header(status, Body::from(body))
            .with_header(header::CONTENT_TYPE, JSON_CONTENT_TYPE);
        match error {
            HttpError::Auth(auth_error) => {
                let mut response = match HeaderValue::from_str(&auth_error.challenge()) {
                    Ok(challenge) => {
                        error_response.with_header(header::WWW_AUTHENTICATE, challenge)
                    }
                    Err(_) => error_response,
                };
                // For the request's line in the log.
                response.0.extensions_mut().insert(auth_error);
                response
            }
            HttpError::MethodNotAllowed(allow) => {
                error_response.with_header(header::ALLOW, HeaderValue::from_static(allow))
            }
            HttpError::Busy | HttpError::TooManyWatchers | HttpError::TooManyRequests => {
                error_response.with_header(header::RETRY_AFTER, HeaderValue::from_static("1"))
            }
            _ => error_response,
        }
    }
}

/// The hash of a response body, which the API calls its index. Equal bodies have the same hash at every member, and
/// after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BodyHash(u64);

impl BodyHash {
    /// Hashes a body. The result does not depend on how the body is split into chunks.
    pub(super) fn from_chunks(chunks: &[Bytes]) -> BodyHash {
        let mut hash = Xxh3::new();
        for chunk in chunks {
            hash.update(chunk);
        }
        BodyHash(hash.digest())
    }

    /// Parses the index that a client sends back. Returns `None` if it is malformed, and so matches no response.
    pub(super) fn parse(text: &str) -> Option<BodyHash> {
        let is_valid = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let hash = is_valid.then(|| u64::from_str_radix(text, 16));
        hash?.ok().map(BodyHash)
    }
}

impl fmt::Display for BodyHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_hash_depends_only_on_the_content() {
        let index = |chunks: &[&'static str]| {
            let chunks = chunks
                .iter()
                .map(|chunk| Bytes::from_static(chunk.as_bytes()));
            BodyHash::from_chunks(&chunks.collect::<Vec<_>>())
        };
        let whole = index(&["{\"topics\":[]}"]);
        assert_eq!(index(&["{\"topics\"", ":", "", "[]}"]), whole);
        assert_ne!(index(&["{\"topics\":[\"a\"]}"]), whole);
        // Clients keep an index across upgrades.
        assert_eq!(whole.to_string(), "398243393bc4ef61");
        assert_eq!(BodyHash::parse(&whole.to_string()), Some(whole));
        for other in ["", "17", "+123456789abcdef", "0123456789abcdefg"] {
            assert_eq!(BodyHash::parse(other), None, "{other}");
        }
    }
}
