//! Serves /config/log_level. The path and the bodies are nsqd's, so that scripts for nsqd work here as well.

use axum::body::Bytes;
use axum::extract::State;

use crate::http::Shared;
use crate::http::answer::Answer;
use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::limits::KEPT;
use crate::logging::LogLevel;

const LONGEST_VALUE: usize = 16;

// Otherwise the start of a longer body could be mistaken for a value.
const _: () = assert!(KEPT > LONGEST_VALUE);

/// GET: the level as nsqd numbers them, 1 (debug) to 5 (fatal).
pub(in crate::http) async fn log_level(State(context): State<Shared>) -> Result<Answer, HttpError> {
    Answer::json(&context.log.level().number())
}

/// PUT: the level's name as the body, in any case, without quotes. Applies until this member
/// restarts.
pub(in crate::http) async fn set_log_level(
    State(context): State<Shared>,
    requester: Requester,
    body: Bytes,
) -> Result<Answer, HttpError> {
    if body.is_empty() || body.len() > LONGEST_VALUE {
        return Err(HttpError::ValueSize);
    }
    let name = std::str::from_utf8(&body).map_err(|_| HttpError::InvalidValue)?;
    let level: LogLevel = name.parse().map_err(|_| HttpError::InvalidValue)?;
    let before = context.log.level();
    let change = format!("log level {}", name.to_ascii_lowercase());
    if level.number() > before.number() {
        // Afterwards, the line might be filtered out.
        requester.log(&change, &Ok(()));
    }
    context.log.set_level(level);
    if level.number() < before.number() {
        requester.log(&change, &Ok(()));
    }
    if level != before
        && let Some(registry) = &*context.registry.borrow()
    {
        requester.record(registry, &change);
    }
    Answer::json(&level.number())
}
