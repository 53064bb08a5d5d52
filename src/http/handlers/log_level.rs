//! Serves /config/log_level. The path and the bodies are nsqd's, so that scripts for nsqd work here as well.

use axum::body::Bytes;
use axum::extract::State;

use crate::http::SharedState;
use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::limits::BODY_PREFIX_BYTES;
use crate::http::response::ApiResponse;
use crate::logging::LogLevel;

const MAX_VALUE_BYTES: usize = 16;

// Otherwise the start of a longer body could be mistaken for a value.
const _: () = assert!(BODY_PREFIX_BYTES > MAX_VALUE_BYTES);

/// GET: the level as nsqd numbers them, 1 (debug) to 5 (fatal).
pub(in crate::http) async fn log_level(
    State(state): State<SharedState>,
) -> Result<ApiResponse, HttpError> {
    ApiResponse::json(&state.log.level().number())
}

/// PUT: the level's name as the body, in any case, without quotes. Applies until this member
/// restarts.
pub(in crate::http) async fn set_log_level(
    State(state): State<SharedState>,
    requester: Requester,
    body: Bytes,
) -> Result<ApiResponse, HttpError> {
    if body.is_empty() || body.len() > MAX_VALUE_BYTES {
        return Err(HttpError::InvalidValueSize);
    }
    let name = std::str::from_utf8(&body).map_err(|_| HttpError::InvalidValue)?;
    let level: LogLevel = name.parse().map_err(|_| HttpError::InvalidValue)?;
    let before = state.log.level();
    let change = format!("log level {}", name.to_ascii_lowercase());
    if level.number() > before.number() {
        // Afterwards, the line might be filtered out.
        requester.log(&change, &Ok(()));
    }
    state.log.set_level(level);
    if level.number() < before.number() {
        requester.log(&change, &Ok(()));
    }
    if level != before
        && let Some(node) = &*state.node.borrow()
    {
        requester.record(node, &change);
    }
    ApiResponse::json(&level.number())
}
