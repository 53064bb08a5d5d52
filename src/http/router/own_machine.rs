//! Keeps the scopes `cluster` and `debug` to the member's own machine, if the member has no auth file.
//!
//! Every consumer must reach the HTTP port, and no client can stop an nsqlookupd for good. Whoever can run a command on
//! the member's machine is trusted instead.

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::ORIGIN;
use axum::middleware::Next;
use axum::response::Response;

use super::cross_origin::is_cross_origin;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;

/// Passes a request on if a program on this machine has sent it.
pub(super) async fn require_own_machine(
    client: ClientSocket,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    if !client.is_on_this_machine() || is_from_web_page(request.headers()) {
        return Err(HttpError::OwnMachineOnly);
    }
    Ok(next.run(request).await)
}

/// A browser on this machine runs the pages of any site. With DNS rebinding, such a page even has the member's origin.
fn is_from_web_page(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || is_cross_origin(headers)
}
