//! Adapts responses that some clients would misinterpret.
//!
//! | client | response | what it would do | what it receives |
//! |---|---|---|---|
//! | `EventSource` in a browser | 429, 503 of `/watch` | give up until the page is loaded again | a stream that ends, so that it reconnects |
//! | nsqadmin and other programs of NSQ | 403 | repeat the request over HTTPS, and show that this failed | 401 with the same body, which they show |
//! | a browser that opens `/` | 404 | show JSON | a redirect to the web UI |
//!
//! These clients are recognized by `Accept`. The log and the metrics have the status that the client receives.

use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

use crate::http::response::ApiResponse;
use crate::http::watching::RECONNECT_DIRECTIVE;

/// Returns the response that the client receives, which is nearly always the original one.
pub(super) fn adapt_response(
    method: &Method,
    uri: &Uri,
    accept: Option<&HeaderValue>,
    mut response: Response,
) -> Response {
    let accepts = |media_type: &str| {
        accept
            .and_then(|accept| accept.to_str().ok())
            .is_some_and(|accept| accept.contains(media_type))
    };
    match response.status() {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
            if uri.path() == "/watch" && accepts("text/event-stream") =>
        {
            ApiResponse::event_stream(RECONNECT_DIRECTIVE.into()).into_response()
        }
        StatusCode::FORBIDDEN if accepts("application/vnd.nsq") => {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
            response
        }
        StatusCode::NOT_FOUND
            if *method == Method::GET && uri.path() == "/" && accepts("text/html") =>
        {
            ApiResponse::redirect_found("/ui").into_response()
        }
        _ => response,
    }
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
