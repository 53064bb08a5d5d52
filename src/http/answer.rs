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
use crate::http::long_answers::BuiltBody;
use crate::json;
use crate::metrics::Format;

const JSON: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
const OPEN_METRICS: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
const METRICS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");
const BYTES: HeaderValue = HeaderValue::from_static("application/octet-stream");
/// The web UI loads only its own files, and cannot be embedded in another page.
const OWN_FILES_ONLY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);
const NO_SNIFF: HeaderValue = HeaderValue::from_static("nosniff");
/// Makes `go tool pprof` print a plain-text error that is sent instead of a profile.
const GO_PPROF: HeaderName = HeaderName::from_static("x-go-pprof");
const NSQ_CONTENT_TYPE: HeaderName = HeaderName::from_static("x-nsq-content-type");
const NSQ_VERSION: HeaderValue = HeaderValue::from_static("nsq; version=1.0");
const CONSISTENCY: HeaderName = HeaderName::from_static("x-raftlookupd-consistency");
const STALENESS: HeaderName = HeaderName::from_static("x-raftlookupd-staleness-ms");
const STALE_REASON: HeaderName = HeaderName::from_static("x-raftlookupd-stale-reason");
const INDEX: HeaderName = HeaderName::from_static("x-raftlookupd-index");
/// Stops nginx from buffering events.
const NO_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// The response to a request.
#[derive(Debug)]
pub(super) struct Answer(Response);

impl Answer {
    /// 200 with a JSON body.
    pub(super) fn json<T: Serialize + ?Sized>(body: &T) -> Result<Answer, HttpError> {
        let body = json::to_vec(body).map_err(|_| HttpError::Internal)?;
        Ok(Answer::nsq(StatusCode::OK, body.into()).with(header::CONTENT_TYPE, JSON))
    }

    /// 200 with a JSON body that is already written.
    pub(super) fn built(body: BuiltBody) -> Answer {
        Answer::nsq(StatusCode::OK, Body::new(body)).with(header::CONTENT_TYPE, JSON)
    }

    /// 200 with a stream of server-sent events.
    pub(super) fn events(body: Body) -> Answer {
        Answer::nsq(StatusCode::OK, body)
            .with(header::CONTENT_TYPE, EVENTS)
            .with(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))
            .with(NO_BUFFERING, HeaderValue::from_static("no"))
    }

    /// 200 with a backup, as a file.
    pub(super) fn backup(body: Body) -> Answer {
        Answer::nsq(StatusCode::OK, body)
            .with(header::CONTENT_TYPE, BYTES)
            .with(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF)
    }

    /// 200 without a body.
    pub(super) fn empty() -> Answer {
        Answer::nsq(StatusCode::OK, Body::empty())
    }

    /// Plain text, without nsqlookupd's own header.
    pub(super) fn text(body: impl Into<Body>) -> Answer {
        Answer(Response::new(body.into())).with(header::CONTENT_TYPE, TEXT)
    }

    /// The response to a probe: 200 or 503, as plain text.
    pub(super) fn probe(passed: bool, body: String) -> Answer {
        Answer::text(body).with_health(passed)
    }

    /// Changes the status to 503 unless `healthy` is set.
    pub(super) fn with_health(mut self, healthy: bool) -> Answer {
        if !healthy {
            *self.0.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        self
    }

    /// Metrics in this format, possibly compressed.
    pub(super) fn metrics(format: Format, text: impl Into<Body>) -> Answer {
        let content_type = match format {
            Format::Text => METRICS,
            Format::OpenMetrics => OPEN_METRICS,
        };
        Answer(Response::new(text.into())).with(header::CONTENT_TYPE, content_type)
    }

    /// Marks the body as compressed.
    pub(super) fn gzipped(self) -> Answer {
        self.with(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))
    }

    /// A page for a browser.
    pub(super) fn html(body: &'static str) -> Answer {
        Answer(Response::new(Body::from(body))).with(header::CONTENT_TYPE, HTML)
    }

    /// A file of the web UI. Browsers revalidate it, so they get the new file after an upgrade.
    pub(super) fn file(content_type: HeaderValue, content: &'static str) -> Answer {
        Answer(Response::new(Body::from(content)))
            .with(header::CONTENT_TYPE, content_type)
            .with(header::CONTENT_SECURITY_POLICY, OWN_FILES_ONLY)
            .with(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF)
            .with(
                header::REFERRER_POLICY,
                HeaderValue::from_static("no-referrer"),
            )
            .with(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"))
    }

    /// A profile for `go tool pprof`, with the headers that Go programs send.
    pub(super) fn profile(name: &str, profile: Vec<u8>) -> Answer {
        let answer = Answer(Response::new(Body::from(profile)))
            .with(header::CONTENT_TYPE, BYTES)
            .with(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF);
        match HeaderValue::from_str(&format!("attachment; filename=\"{name}\"")) {
            Ok(name) => answer.with(header::CONTENT_DISPOSITION, name),
            Err(_) => answer,
        }
    }

    /// The response to OPTIONS: the allowed methods, if any.
    pub(super) fn options(allow: &'static str) -> Answer {
        let answer = Answer(Response::new(Body::empty()));
        match allow {
            "" => answer,
            allow => answer.with(header::ALLOW, HeaderValue::from_static(allow)),
        }
    }

    /// Redirects to the same request at another path.
    pub(super) fn redirect(method: &Method, location: &str) -> Answer {
        let Ok(value) = HeaderValue::from_bytes(location.as_bytes()) else {
            return HttpError::NotFound.into();
        };
        let mut response = Response::new(Body::empty());
        let headers = response.headers_mut();
        headers.insert(header::LOCATION, value);
        if method == Method::GET {
            headers.insert(header::CONTENT_TYPE, HTML);
            let link = location.replace('&', "&amp;");
            let body = format!("<a href=\"{link}\">Moved Permanently</a>.\n\n");
            *response.body_mut() = Body::from(body);
            *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        } else {
            *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        }
        Answer(response)
    }

    /// Redirects with 302, because browsers would cache a permanent redirect.
    pub(super) fn found(location: &'static str) -> Answer {
        let mut answer = Answer(Response::new(Body::empty()));
        *answer.0.status_mut() = StatusCode::FOUND;
        answer.with(header::LOCATION, HeaderValue::from_static(location))
    }

    /// Marks a response that may miss the changes of the last `staleness`, or contains uncommitted changes.
    pub(super) fn stale(self, reason: StaleReason, staleness: Duration) -> Answer {
        let reason = match reason {
            StaleReason::NoQuorum => "no-quorum",
            StaleReason::Requested => "requested",
            StaleReason::Pending => "pending",
        };
        self.with(CONSISTENCY, HeaderValue::from_static("stale"))
            .with(STALE_REASON, HeaderValue::from_static(reason))
            .with(STALENESS, HeaderValue::from(staleness.as_millis() as u64))
    }

    /// Collects and hashes the body of a JSON response. The body is already built, so this does not wait.
    pub(super) async fn complete(self) -> Complete {
        let (head, mut body) = self.0.into_parts();
        let mut chunks = Vec::new();
        while let Some(Ok(frame)) = body.frame().await {
            chunks.extend(frame.into_data().ok());
        }
        let index = Index::of(&chunks);
        Complete {
            head,
            chunks,
            index,
        }
    }

    fn nsq(status: StatusCode, body: Body) -> Answer {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        Answer(response).with(NSQ_CONTENT_TYPE, NSQ_VERSION)
    }

    fn with(mut self, name: HeaderName, value: HeaderValue) -> Answer {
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
pub(super) struct Complete {
    head: Parts,
    pub(super) chunks: Vec<Bytes>,
    pub(super) index: Index,
}

/// How long a long poll waited. This time does not count towards the duration of the request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waited(pub(super) Duration);

impl Complete {
    /// Whether the response reports what is registered, or that nothing is, rather than a failure to find out.
    pub(super) fn is_state(&self) -> bool {
        matches!(self.head.status, StatusCode::OK | StatusCode::NOT_FOUND)
    }

    /// The length of the body.
    pub(super) fn len(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    /// Converts it into the response to a long poll, which has the hash in a header.
    pub(super) fn into_answer(self, waited: Duration) -> Answer {
        let index = HeaderValue::from_str(&self.index.to_string());
        let body = Body::new(BuiltBody::from(self.chunks));
        let mut response = Response::from_parts(self.head, body);
        response.extensions_mut().insert(Waited(waited));
        match index {
            Ok(index) => Answer(response).with(INDEX, index),
            Err(_) => Answer(response),
        }
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        self.0
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        Answer::from(self).0
    }
}

impl From<HttpError> for Answer {
    fn from(error: HttpError) -> Self {
        let (status, message) = error.status_and_message();
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if let HttpError::Profile(_) = error {
            let mut answer = Answer::text(message + "\n")
                .with(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF)
                .with(GO_PPROF, HeaderValue::from_static("1"));
            *answer.0.status_mut() = status;
            return answer;
        }
        let reason = error.reason().map(Cow::into_owned);
        let body = ErrorMessage { message, reason };
        // A struct of strings can always be serialized.
        let body = json::to_vec(&body).unwrap_or_default();
        let answer = Answer::nsq(status, Body::from(body)).with(header::CONTENT_TYPE, JSON);
        match error {
            HttpError::Denied(denied) => match HeaderValue::from_str(&denied.challenge()) {
                Ok(challenge) => answer.with(header::WWW_AUTHENTICATE, challenge),
                Err(_) => answer,
            },
            HttpError::MethodNotAllowed(allow) => {
                answer.with(header::ALLOW, HeaderValue::from_static(allow))
            }
            HttpError::Busy | HttpError::TooManyWatchers | HttpError::TooManyRequests => {
                answer.with(header::RETRY_AFTER, HeaderValue::from_static("1"))
            }
            _ => answer,
        }
    }
}

/// The hash of a response body, which the API calls its index. Equal bodies have the same hash at every member, and
/// after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Index(u64);

impl Index {
    /// Hashes a body. The result does not depend on how the body is split into chunks.
    pub(super) fn of(chunks: &[Bytes]) -> Index {
        let mut hash = Xxh3::new();
        for chunk in chunks {
            hash.update(chunk);
        }
        Index(hash.digest())
    }

    /// Parses the index that a client sends back. Returns `None` if it is malformed, and so matches no response.
    pub(super) fn parse(text: &str) -> Option<Index> {
        let is_index = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let hash = is_index.then(|| u64::from_str_radix(text, 16));
        hash?.ok().map(Index)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_depends_on_the_content_only() {
        let index = |chunks: &[&'static str]| {
            let chunks = chunks
                .iter()
                .map(|chunk| Bytes::from_static(chunk.as_bytes()));
            Index::of(&chunks.collect::<Vec<_>>())
        };
        let whole = index(&["{\"topics\":[]}"]);
        assert_eq!(index(&["{\"topics\"", ":", "", "[]}"]), whole);
        assert_ne!(index(&["{\"topics\":[\"a\"]}"]), whole);
        // Clients keep an index across upgrades.
        assert_eq!(whole.to_string(), "398243393bc4ef61");
        assert_eq!(Index::parse(&whole.to_string()), Some(whole));
        for other in ["", "17", "+123456789abcdef", "0123456789abcdefg"] {
            assert_eq!(Index::parse(other), None, "{other}");
        }
    }
}
