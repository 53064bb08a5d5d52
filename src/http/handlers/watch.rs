//! Answers GET /watch: a topic's lookup, and every change of it.

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;

use crate::http::answer::Answer;
use crate::http::arguments::Arguments;
use crate::http::connection::client::ClientSocket;
use crate::http::context::Shared;
use crate::http::error::HttpError;
use crate::http::index::Index;
use crate::http::pages::Listing;
use crate::http::read::{BARRIER, Consistency, begin_read};
use crate::http::watching::{Events, Watcher};

/// The header with which browsers resume a stream.
const LAST_EVENT_ID: &str = "last-event-id";

/// GET /watch?topic=TOPIC[&index=INDEX]. Without a quorum there is an error, unless the client
/// accepts stale answers: it may have newer ones from another member.
pub(in crate::http) async fn watch(
    State(context): State<Shared>,
    client: ClientSocket,
    arguments: Arguments,
    headers: HeaderMap,
) -> Result<Answer, HttpError> {
    let topic = arguments.require("topic", "TOPIC")?;
    let consistency = match Consistency::of(&arguments)? {
        Consistency::Default => Consistency::Linearizable,
        other => other,
    };
    let read = begin_read(&context, consistency, BARRIER).await?;
    // A browser that reconnects repeats the query, so the header is newer.
    let resumed = headers.get(LAST_EVENT_ID);
    let resumed = resumed.and_then(|index| Index::parse(index.to_str().ok()?));
    let seen = resumed.or_else(|| Index::parse(&arguments.get("index")?));
    let watcher = Watcher::new(&client, Listing::Lookup(topic), read);
    let events = Events::new(context, watcher, seen)?;
    Ok(Answer::events(Body::new(events)))
}
