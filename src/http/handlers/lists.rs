//! Serves GET /lookup, which consumers poll for the producers of a topic, /watch, which streams changes of the
//! producers, and the listings: /topics, /channels, /nodes, /debug, /nsqds, /pinned, and /prometheus/targets.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;

use crate::http::Shared;
use crate::http::answer::{Answer, Index};
use crate::http::arguments::Arguments;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::handlers::explain::around;
use crate::http::long_answers::AnswerPool;
use crate::http::pages::{self, Listing, Sizes};
use crate::http::read::{BARRIER, Consistency, begin_read};
use crate::http::watching::{Events, LongPoll, Watcher};
use crate::nsqd::owner::Scope;

/// nsqd requests the channels of a new topic before it accepts the topic's first message, and continues without the
/// channels if it does not receive them in time.
const CHANNELS_BARRIER: Duration = Duration::from_millis(400);

/// GET /lookup.
pub(in crate::http) async fn lookup(
    State(context): State<Shared>,
    client: ClientSocket,
    arguments: Arguments,
    poll: LongPoll,
) -> Result<Answer, HttpError> {
    let topic = arguments.require("topic", "TOPIC")?;
    let read = begin_read(&context, Consistency::of(&arguments)?, BARRIER).await?;
    poll.answer(&context, &client, Listing::Lookup(topic), read)
        .await
}

/// GET /topics.
pub(in crate::http) async fn topics(
    State(context): State<Shared>,
    client: ClientSocket,
    consistency: Consistency,
    poll: LongPoll,
) -> Result<Answer, HttpError> {
    let read = begin_read(&context, consistency, BARRIER).await?;
    poll.answer(&context, &client, Listing::Topics, read).await
}

/// GET /channels.
pub(in crate::http) async fn channels(
    State(context): State<Shared>,
    client: ClientSocket,
    arguments: Arguments,
    poll: LongPoll,
) -> Result<Answer, HttpError> {
    let topic = arguments.require("topic", "TOPIC")?;
    let read = begin_read(&context, Consistency::of(&arguments)?, CHANNELS_BARRIER).await?;
    poll.answer(&context, &client, Listing::Channels(topic), read)
        .await
}

/// GET /nodes.
pub(in crate::http) async fn nodes(
    State(context): State<Shared>,
    client: ClientSocket,
    consistency: Consistency,
) -> Result<Answer, HttpError> {
    let read = begin_read(&context, consistency, BARRIER).await?;
    Ok(read.list(&context, &client, &Listing::Nodes).await)
}

/// GET /nsqds.
pub(in crate::http) async fn nsqds(
    State(context): State<Shared>,
    client: ClientSocket,
    consistency: Consistency,
) -> Result<Answer, HttpError> {
    let read = begin_read(&context, consistency, BARRIER).await?;
    let keeper = context.keeper.clone();
    let long = read.long_with_pending(
        &context,
        &client,
        AnswerPool::Registry,
        Some(Scope::Connections),
        move |registry, pending, page, lifetimes| {
            let around = around(registry, lifetimes);
            let connections = |nsqd: &_| keeper.remote_addresses(nsqd);
            Ok(pages::nsqds(
                registry,
                pending,
                Sizes::default(),
                lifetimes,
                &around,
                connections,
                page,
            )?)
        },
    );
    Ok(long.await)
}

/// GET /prometheus/targets[?port=PORT].
pub(in crate::http) async fn scrape_targets(
    State(context): State<Shared>,
    client: ClientSocket,
    arguments: Arguments,
) -> Result<Answer, HttpError> {
    let port = arguments
        .get("port")
        .map(|port| match port.parse() {
            Ok(0) | Err(_) => Err(HttpError::InvalidArg("PORT")),
            Ok(port) => Ok(port),
        })
        .transpose()?;
    let read = begin_read(&context, Consistency::of(&arguments)?, BARRIER).await?;
    let long = read.long(
        &context,
        &client,
        AnswerPool::Registry,
        move |registry, page, lifetimes| {
            let sizes = Sizes::default();
            Ok(pages::scrape_targets(
                registry, sizes, lifetimes, port, page,
            )?)
        },
    );
    Ok(long.await)
}

/// GET /pinned[?set=SET].
pub(in crate::http) async fn pinned(
    State(context): State<Shared>,
    client: ClientSocket,
    arguments: Arguments,
) -> Result<Answer, HttpError> {
    let set = arguments.name("set", "SET")?;
    let read = begin_read(&context, Consistency::of(&arguments)?, BARRIER).await?;
    let long = read.long(
        &context,
        &client,
        AnswerPool::Registry,
        move |registry, page, _| {
            let sizes = Sizes::default();
            Ok(pages::pinned(registry, sizes, set.as_deref(), page)?)
        },
    );
    Ok(long.await)
}

/// GET /debug.
pub(in crate::http) async fn debug(
    State(context): State<Shared>,
    client: ClientSocket,
    consistency: Consistency,
) -> Result<Answer, HttpError> {
    let read = begin_read(&context, consistency, BARRIER).await?;
    Ok(read.list(&context, &client, &Listing::Debug).await)
}

/// The header with which browsers resume a stream.
const LAST_EVENT_ID: &str = "last-event-id";

/// GET /watch?topic=TOPIC[&index=INDEX]. Without a quorum it fails, unless the client accepts stale responses, because
/// the client may already have a newer response from another member.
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
    let resumed = headers
        .get(LAST_EVENT_ID)
        .and_then(|index| Index::parse(index.to_str().ok()?));
    let seen = resumed.or_else(|| Index::parse(&arguments.get("index")?));
    let watcher = Watcher::new(
        &context,
        &client,
        Listing::Lookup(topic),
        read.again(&context),
    );
    let events = Events::new(context, watcher, seen)?;
    Ok(read.marked(Ok(Answer::events(Body::new(events))), false))
}
