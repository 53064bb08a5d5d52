//! Guards the scopes `cluster` and `debug` at a member without an auth file.
//!
//! Every consumer must reach the HTTP port, and no client can stop an nsqlookupd for good. A membership change can stop a
//! member, and so can the memory of one CPU profile. So both scopes need the [token in the data path](crate::auth::local_token).

use std::os::unix::ffi::OsStrExt;

use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::AUTHORIZATION;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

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
        // A member has no token until it has loaded, because a start that fails must change nothing on disk.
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
            let error = authorization.map_or(HttpError::NoLocalToken(None), |_| {
                HttpError::WrongLocalToken
            });
            let mut refusal = error.into_response();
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
