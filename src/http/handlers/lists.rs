//! Serves GET /lookup, which consumers poll for the producers of a topic, /watch, which streams changes of the
//! producers, and the listings: /topics, /channels, /names, /coverage, /nodes, /debug, /nsqds, /pinned, and
//! /prometheus/targets.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use raftlookupd_raft::READ_BARRIER_TIMEOUT;
use raftlookupd_raft::storage::registry::db::{OwnedProducer, QueryContext};
use raftlookupd_raft::storage::registry::values::ProducerId;

use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::explanation::ExplainContext;
use crate::http::handlers::explain::{explain_context, parse_producer};
use crate::http::listing::{Listing, Order, RegistrySource};
use crate::http::query::QueryParams;
use crate::http::read::{Consistency, RegistryRead, begin_read, begin_read_without_registry};
use crate::http::response::{ApiResponse, BodyHash};
use crate::http::response_pool::PoolKind;
use crate::http::watching::{EventStream, LongPoll, Watcher};
use crate::http::{AppState, SharedState};
use crate::nsqd::owner::{PendingScope, ReceiptScope};

/// nsqd requests the channels of a new topic before it accepts the topic's first message, and continues without the
/// channels if it does not receive them in time.
const CHANNELS_BARRIER_TIMEOUT: Duration = Duration::from_millis(400);

/// Serves a listing that contains pending registrations. A member without a registry serves them alone, but no long
/// polls.
async fn serve(
    state: &AppState,
    client: &ClientSocket,
    listing: Listing,
    order: Order,
    consistency: Consistency,
    poll: LongPoll,
) -> Result<ApiResponse, HttpError> {
    if !poll.waits()
        && let Some(read) = begin_read_without_registry(state, consistency)
    {
        // Boxed, so that the futures of ordinary reads stay small.
        return Ok(Box::pin(read.serve_listing(state, client, &listing, order)).await);
    }
    let (scope, timeout) = match &listing {
        Listing::Channels(topic) => (ReceiptScope::Channels(topic), CHANNELS_BARRIER_TIMEOUT),
        _ => (
            ReceiptScope::topic_or_all(listing.topic()),
            READ_BARRIER_TIMEOUT,
        ),
    };
    let read = begin_read(state, scope, consistency, timeout).await?;
    poll.respond(state, client, listing, order, read).await
}

/// GET /lookup.
pub(in crate::http) async fn lookup(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
    order: Order,
    poll: LongPoll,
) -> Result<ApiResponse, HttpError> {
    let topic = query.require("topic")?;
    let consistency = Consistency::from_params(&query)?;
    serve(
        &state,
        &client,
        Listing::Lookup(topic),
        order,
        consistency,
        poll,
    )
    .await
}

/// GET /topics.
pub(in crate::http) async fn topics(
    State(state): State<SharedState>,
    client: ClientSocket,
    consistency: Consistency,
    poll: LongPoll,
) -> Result<ApiResponse, HttpError> {
    serve(
        &state,
        &client,
        Listing::Topics,
        Order::Stable,
        consistency,
        poll,
    )
    .await
}

/// GET /channels.
pub(in crate::http) async fn channels(
    State(state): State<SharedState>,
    headers: HeaderMap,
    client: ClientSocket,
    query: QueryParams,
    poll: LongPoll,
) -> Result<ApiResponse, HttpError> {
    let topic = query.require("topic")?;
    let consistency = Consistency::from_params(&query)?;
    if let Some(user_agent) = headers.get(USER_AGENT) {
        state
            .broadcast_check
            .on_channels_request(user_agent.as_bytes());
    }
    serve(
        &state,
        &client,
        Listing::Channels(topic),
        Order::Stable,
        consistency,
        poll,
    )
    .await
}

/// GET /names.
pub(in crate::http) async fn names(
    State(state): State<SharedState>,
    client: ClientSocket,
    consistency: Consistency,
) -> Result<ApiResponse, HttpError> {
    let read = begin_read(&state, ReceiptScope::All, consistency, READ_BARRIER_TIMEOUT).await?;
    let pool = PoolKind::Registry;
    let response = read.respond_large(&state, &client, pool, None, |registry, writer| {
        registry.write_all_names(writer)?;
        Ok(false)
    });
    Ok(response.await)
}

/// GET /coverage[?topic=TOPIC[&channel=CHANNEL]].
pub(in crate::http) async fn coverage(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let topic = query.optional_name("topic")?;
    let channel = query.optional_name("channel")?;
    if topic.is_none() && channel.is_some() {
        return Err(HttpError::InvalidArg("channel"));
    }
    let scope = ReceiptScope::topic_or_all(topic.as_deref());
    let consistency = Consistency::from_params(&query)?;
    let read = begin_read(&state, scope, consistency, READ_BARRIER_TIMEOUT).await?;
    // Even for one topic, this must not delay the lookups that consumers wait for in the other pool.
    let pool = PoolKind::Registry;
    let response = read.respond_large(&state, &client, pool, None, move |registry, writer| {
        registry.write_coverage(topic.as_deref(), channel.as_deref(), writer)?;
        Ok(false)
    });
    Ok(response.await)
}

/// GET /nodes.
pub(in crate::http) async fn nodes(
    State(state): State<SharedState>,
    client: ClientSocket,
    consistency: Consistency,
) -> Result<ApiResponse, HttpError> {
    let poll = LongPoll::default();
    serve(
        &state,
        &client,
        Listing::Nodes,
        Order::Stable,
        consistency,
        poll,
    )
    .await
}

/// GET /nsqds[?producer=ADDRESS:PORT][&hidden=true].
pub(in crate::http) async fn nsqds(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let consistency = Consistency::from_params(&query)?;
    let only = query.optional("producer", parse_producer)?;
    let with_hidden = query.switch("hidden")?;
    let is_requested = move |nsqd: &OwnedProducer, is_hidden: bool| {
        let is_match = |only: &ProducerId| {
            only.broadcast_address == nsqd.id.broadcast_address
                && [nsqd.id.tcp_port, nsqd.info.http_port].contains(&only.tcp_port)
        };
        (with_hidden || !is_hidden) && only.as_ref().is_none_or(is_match)
    };
    if let Some(read) = begin_read_without_registry(&state, consistency) {
        let name = state.member_name.clone();
        let context = move |_: &_, query_context: QueryContext| ExplainContext {
            // The member may not have an id yet.
            local_member: 0,
            names: [(0, name)].into(),
            unreachable: [].into(),
            now: query_context.now,
            is_read_only: false,
            withheld: [].into(),
        };
        return Ok(serve_nsqds(&state, &client, read, is_requested, context).await);
    }
    let read = begin_read(&state, ReceiptScope::All, consistency, READ_BARRIER_TIMEOUT).await?;
    Ok(serve_nsqds(&state, &client, read, is_requested, explain_context).await)
}

async fn serve_nsqds<S: RegistrySource + Clone + Send + Sync + 'static>(
    state: &AppState,
    client: &ClientSocket,
    read: RegistryRead<S>,
    is_requested: impl Fn(&OwnedProducer, bool) -> bool + Send + 'static,
    explain_context: impl FnOnce(&S, QueryContext) -> ExplainContext + Send + 'static,
) -> ApiResponse {
    let owner = state.owner.clone();
    let connections = move |nsqd: &OwnedProducer, is_hidden| {
        is_requested(nsqd, is_hidden).then(|| owner.remote_addresses(&nsqd.id))
    };
    let (pool, scope) = (PoolKind::Registry, Some(PendingScope::Connections));
    let response = read.respond_large(state, client, pool, scope, move |registry, writer| {
        let context = explain_context(registry.source, registry.query_context);
        registry.write_nsqds(&context, connections, writer)?;
        Ok(!registry.pending.is_empty())
    });
    response.await
}

/// GET /prometheus/targets[?port=PORT].
pub(in crate::http) async fn scrape_targets(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let port = query.optional("port", |text| text.parse().ok().filter(|port| *port > 0))?;
    let read = begin_read(
        &state,
        ReceiptScope::All,
        Consistency::from_params(&query)?,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    let (pool, scope) = (PoolKind::Registry, Some(PendingScope::Disconnects));
    let response = read.respond_large(&state, &client, pool, scope, move |registry, writer| {
        registry.write_scrape_targets(port, writer)?;
        Ok(!registry.pending.is_empty())
    });
    Ok(response.await)
}

/// GET /pinned[?set=SET].
pub(in crate::http) async fn pinned(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let set = query.optional_name("set")?;
    let read = begin_read(
        &state,
        ReceiptScope::All,
        Consistency::from_params(&query)?,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    let pool = PoolKind::Registry;
    let response = read.respond_large(&state, &client, pool, None, move |registry, writer| {
        registry.write_pinned(set.as_deref(), writer)?;
        Ok(false)
    });
    Ok(response.await)
}

/// GET /debug.
pub(in crate::http) async fn debug(
    State(state): State<SharedState>,
    client: ClientSocket,
    consistency: Consistency,
) -> Result<ApiResponse, HttpError> {
    let read = begin_read(&state, ReceiptScope::All, consistency, READ_BARRIER_TIMEOUT).await?;
    Ok(read
        .serve_listing(&state, &client, &Listing::Debug, Order::Stable)
        .await)
}

/// The header with which browsers resume a stream.
const LAST_EVENT_ID: &str = "last-event-id";

/// GET /watch?topic=TOPIC[&index=INDEX]. Without a quorum it fails, unless the client accepts stale responses, because
/// the client may already have a newer response from another member.
pub(in crate::http) async fn watch(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
    headers: HeaderMap,
) -> Result<ApiResponse, HttpError> {
    let topic = query.require("topic")?;
    let consistency = match Consistency::from_params(&query)? {
        Consistency::Default => Consistency::Linearizable,
        other => other,
    };
    let read = begin_read(
        &state,
        ReceiptScope::Topic(&topic),
        consistency,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    // A browser that reconnects repeats the query, so the header is newer.
    let last_event_id = headers
        .get(LAST_EVENT_ID)
        .and_then(|index| BodyHash::parse(index.to_str().ok()?));
    let client_hash = last_event_id.or_else(|| BodyHash::parse(&query.get("index")?));
    let listing = Listing::Lookup(topic);
    let watcher = Watcher::new(&state, &client, listing, read.without_new_barrier(&state));
    let events = EventStream::new(state, watcher, client_hash)?;
    Ok(read.mark_if_stale(Ok(ApiResponse::event_stream(Body::new(events))), false))
}
