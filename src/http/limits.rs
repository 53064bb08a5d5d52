//! Limits the size and duration of request bodies. `rate_limit` limits the requests per second of each client.
//!
//! The body of each request is read before its handler runs. nsqlookupd ignores bodies, but they still have to be read
//! completely, so that the connection can carry the next request, and so that an incomplete request has no effect.

mod rate_limit;

use std::error::Error;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http;
use http_body_util::{BodyExt, LengthLimitError, Limited};

use crate::http::error::HttpError;
pub(crate) use rate_limit::RequestLimiter;

const MAX_BODY_BYTES: usize = 1024 * 1024;

const BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How much of a body is kept for its handler: enough to see that it is longer than any valid
/// value. Keeping the complete bodies of many clients would take too much memory.
pub(super) const BODY_PREFIX_BYTES: usize = 64;

type BoxError = Box<dyn Error + Send + Sync>;

/// Returns the request once its body has arrived.
pub(super) async fn read_body<B>(request: http::Request<B>) -> Result<Request, HttpError>
where
    B: HttpBody<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    if request.body().is_end_stream() {
        return Ok(request.map(|_| Body::empty()));
    }
    // Boxed, so that the futures of requests without a body stay small.
    Box::pin(wait_for_body(request)).await
}

async fn wait_for_body<B>(request: http::Request<B>) -> Result<Request, HttpError>
where
    B: HttpBody<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    let (head, body) = request.into_parts();
    if body.size_hint().lower() > MAX_BODY_BYTES as u64 {
        return Err(HttpError::BodyTooLarge);
    }
    let prefix = read_body_prefix(Limited::new(body, MAX_BODY_BYTES));
    match tokio::time::timeout(BODY_READ_TIMEOUT, prefix).await {
        Ok(Ok(prefix)) => Ok(Request::from_parts(head, Body::from(prefix))),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(HttpError::BodyTooLarge),
        Ok(Err(_)) => Err(HttpError::InvalidRequest),
        Err(_) => Err(HttpError::BodyTooSlow),
    }
}

/// Reads a body completely, and keeps its first bytes.
async fn read_body_prefix<B>(body: Limited<B>) -> Result<Vec<u8>, BoxError>
where
    B: HttpBody<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    let mut body = pin!(body);
    let mut kept = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame?.data_ref() {
            let room = BODY_PREFIX_BYTES - kept.len();
            kept.extend_from_slice(&data[..data.len().min(room)]);
        }
    }
    Ok(kept)
}
