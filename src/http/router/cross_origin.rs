//! Rejects changes that a browser sends on behalf of a page of another origin (cross-site request forgery).
//!
//! The rule is that of `CrossOriginProtection` in Go's `net/http`. Browsers set the headers that it looks at, and
//! pages cannot override them. Other clients send neither header, and pass.

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::{HOST, ORIGIN};
use axum::middleware::Next;
use axum::response::Response;

use crate::http::error::HttpError;

/// Passes a request on unless it is a cross-origin change. A valid token makes no difference, because a proxy may
/// have added it.
pub(super) async fn reject_cross_origin_writes(
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    if !request.method().is_safe() && is_cross_origin(request.headers()) {
        return Err(HttpError::CrossOrigin);
    }
    Ok(next.run(request).await)
}

fn is_cross_origin(headers: &HeaderMap) -> bool {
    // `none` means that the user has caused the request, not a page.
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    // Browsers send that header only over HTTPS and to loopback addresses.
    let Some(origin) = headers.get(ORIGIN) else {
        return false;
    };
    let origin = origin.to_str().ok().and_then(|url| url.split_once("://"));
    match (origin, headers.get(HOST)) {
        (Some((_, authority)), Some(host)) => {
            !authority.as_bytes().eq_ignore_ascii_case(host.as_bytes())
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sec_fetch_site_takes_precedence_over_origin() {
        for (site, origin, expected) in [
            (None, None, false),
            (Some("same-origin"), Some("https://proxy.example"), false),
            (Some("none"), None, false),
            (Some("same-site"), Some("http://a.example:8080"), true),
            (Some("cross-site"), None, true),
            (Some("cross-site"), Some("https://a.example:4161"), true),
            (None, Some("http://A.example:4161"), false),
            (None, Some("http://a.example"), true),
            (None, Some("http://a.example:4161.b.example"), true),
            (None, Some("null"), true),
        ] {
            let mut headers = HeaderMap::new();
            let host = Some("a.example:4161");
            for (name, value) in [("sec-fetch-site", site), ("origin", origin), ("host", host)] {
                if let Some(value) = value {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            assert_eq!(is_cross_origin(&headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn an_origin_without_a_host_to_compare_is_foreign() {
        let headers = HeaderMap::from_iter([(ORIGIN, "http://a.example".parse().unwrap())]);
        assert!(is_cross_origin(&headers));
    }
}
