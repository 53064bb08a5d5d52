//! Guards the scopes `cluster` and `debug` at a member without an auth file.
//!
//! Every consumer must reach the HTTP port, and no client can stop an nsqlookupd for good. So `cluster` needs the
//! [token in the data path](crate::auth::local_token). `debug` only needs a client on the member's machine, because
//! nsqlookupd offers profiles to everybody.

use std::os::unix::ffi::OsStrExt;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, ORIGIN};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::cross_origin::is_cross_origin;
use crate::auth::local_token::TOKEN_FILE_HEADER;
use crate::http::SharedState;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;

/// Passes a request on if it has the token from this member's data path.
pub(super) async fn require_local_token(
    State(state): State<SharedState>,
    client: ClientSocket,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let token = &state.local_token;
    if token.path().is_none() {
        // A member has no token until it has loaded.
        state.node().await?;
    }
    let authorization = request.headers().get(AUTHORIZATION);
    let checked = token
        .matches(authorization.map(HeaderValue::as_bytes))
        .await;
    // Paths of this machine are of no use to other machines.
    let is_local = client.is_on_this_machine();
    match checked {
        Ok(true) => Ok(next.run(request).await),
        Err(error) if is_local => Err(HttpError::NoLocalToken(Some(error.to_string()))),
        Ok(false) | Err(_) => {
            let mut refusal = HttpError::NoLocalToken(None).into_response();
            let path = token.path().filter(|_| is_local);
            let path =
                path.and_then(|path| HeaderValue::from_bytes(path.as_os_str().as_bytes()).ok());
            refusal
                .headers_mut()
                .extend(path.map(|path| (TOKEN_FILE_HEADER, path)));
            Ok(refusal)
        }
    }
}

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
