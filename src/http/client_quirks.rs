//! Adapts responses that some clients would misinterpret.
//!
//! | client | response | what it would do | what it receives |
//! |---|---|---|---|
//! | `EventSource` in a browser | 429, 503 of `/watch` | give up until the page is loaded again | a stream that ends, so that it reconnects |
//! | nsqadmin and other programs of NSQ | 403 | repeat the request over HTTPS, and show that this failed | 401 with the same body, which they show |
//! | consumers of NSQ | `/lookup` in a stable order | all start at the same nsqd | a rotated [`Order`] |
//! | a browser that opens `/` | 404 | show JSON | a redirect to the web UI |
//!
//! These clients are recognized by `Accept`. The log and the metrics have the status that the client receives.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::header::ACCEPT;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

use crate::http::listing::Order;
use crate::http::response::ApiResponse;
use crate::http::watching::RECONNECT_DIRECTIVE;

/// Returns the response that the client receives, which is nearly always the original one.
pub(super) fn adapt_response(
    method: &Method,
    uri: &Uri,
    accept: Option<&HeaderValue>,
    mut response: Response,
) -> Response {
    match response.status() {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
            if uri.path() == "/watch" && accepts(accept, "text/event-stream") =>
        {
            ApiResponse::event_stream(RECONNECT_DIRECTIVE.into()).into_response()
        }
        StatusCode::FORBIDDEN if is_nsq_client(accept) => {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
            response
        }
        StatusCode::NOT_FOUND
            if *method == Method::GET && uri.path() == "/" && accepts(accept, "text/html") =>
        {
            ApiResponse::redirect_found("/ui").into_response()
        }
        _ => response,
    }
}

impl<S: Sync> FromRequestParts<S> for Order {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(if is_nsq_client(parts.headers.get(ACCEPT)) {
            Order::Rotated
        } else {
            Order::Stable
        })
    }
}

/// Whether a request with this `Accept` header comes from one of NSQ's programs or client libraries.
fn is_nsq_client(accept: Option<&HeaderValue>) -> bool {
    accepts(accept, "application/vnd.nsq")
}

fn accepts(accept: Option<&HeaderValue>, media_type: &str) -> bool {
    // Each lookup comes here. Comparing bytes saves the validation of `to_str`, and the setup of `contains`.
    let accept = accept.map(HeaderValue::as_bytes).unwrap_or_default();
    accept
        .windows(media_type.len())
        .any(|part| part == media_type.as_bytes())
}

#[cfg(test)]
mod tests {
    use axum::http::header::{CONTENT_TYPE, LOCATION};

    use super::*;
    use crate::http::error::HttpError;

    #[test]
    fn responses_are_adapted_only_for_affected_clients() {
        let events = "text/event-stream";
        let nsq = "application/vnd.nsq; version=1.0";
        let browser = "text/html,application/xhtml+xml,*/*;q=0.8";
        let json = "application/json";
        for (accept, path, error, status, header) in [
            (events, "/watch", HttpError::Loading(None), 200, events),
            (events, "/watch", HttpError::TooManyRequests, 200, events),
            (events, "/watch", HttpError::NotFound, 404, json),
            ("*/*", "/watch", HttpError::Loading(None), 503, json),
            (events, "/readyz", HttpError::NoQuorum, 503, json),
            (browser, "/", HttpError::NotFound, 302, "/ui"),
            (browser, "/x", HttpError::NotFound, 404, json),
            (nsq, "/", HttpError::NotFound, 404, json),
            ("", "/", HttpError::NotFound, 404, json),
        ] {
            let (uri, accept) = (Uri::from_static(path), HeaderValue::from_static(accept));
            let response = adapt_response(&Method::GET, &uri, Some(&accept), error.into_response());
            let headers = [CONTENT_TYPE, LOCATION].map(|name| response.headers().get(name));
            let found = headers.into_iter().flatten().next().unwrap();
            assert_eq!(response.status(), status, "{accept:?} {path}");
            assert!(found.to_str().unwrap().starts_with(header), "{found:?}");
        }
        for (accept, status) in [(nsq, 401), ("*/*", 403)] {
            let mut forbidden = Response::default();
            *forbidden.status_mut() = StatusCode::FORBIDDEN;
            let accept = HeaderValue::from_static(accept);
            let uri = Uri::from_static("/topic/delete");
            let response = adapt_response(&Method::POST, &uri, Some(&accept), forbidden);
            assert_eq!(response.status(), status);
        }
    }
}
