//! Serves GET /explain (why a topic lists a producer, or does not), /events (what changed, when, and who caused it),
//! /gaps (the declared channels that nsqds lack), and /idle (the topics and channels without nsqds, and when they expire).

use axum::extract::State;
use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::READ_BARRIER_TIMEOUT;
use raftlookupd_raft::storage::registry::db::{
    GapFilter, HistoryFilter, ProducerExplanation, QueryContext, RegistrationDb,
};
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use crate::api::{
    ChannelGaps, Explained, ExplainedProducer, ExplainedTopic, History, HistoryEvent, IdleName,
    IdleNames, MAX_EVENTS_LIMIT, PinnedName, StatusMember,
};
use crate::http::SharedState;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::explanation::ExplainContext;
use crate::http::history::event_summary;
use crate::http::listing::RegistryView;
use crate::http::query::QueryParams;
use crate::http::read::{Consistency, begin_read};
use crate::http::response::ApiResponse;
use crate::http::response_pool::{BodyWriter, PoolKind};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::{PendingScope, ReceiptScope};
use crate::text::durations::{parse_duration_with_days, to_millis};

/// GET /explain?topic=TOPIC[&producer=ADDRESS:PORT]. Without a producer, it explains all producers that have registered
/// the topic. It runs on the thread for large responses, because a topic may have thousands of producers.
pub(in crate::http) async fn explain(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let topic = query.require("topic")?;
    let producer = query.optional("producer", parse_producer)?;
    let read = begin_read(
        &state,
        ReceiptScope::Topic(&topic),
        Consistency::from_params(&query)?,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    let owner = state.owner.clone();
    let withheld = state
        .visits
        .as_ref()
        .map(|_| owner.read(|owner, _| owner.withheld_nsqds(&topic)));
    let scope = Some(PendingScope::Lookup(topic.as_str().into()));
    let pool = PoolKind::Topic;
    let response = read.respond_large(&state, &client, pool, scope, move |registry, writer| {
        let pending = registry.pending;
        let context = ExplainContext {
            withheld: withheld.unwrap_or_default(),
            ..explain_context(registry.source, registry.query_context)
        };
        // An explanation lists no channels, and its order has no meaning.
        let mut has_pending = !pending.topics.is_empty();
        let found = if let Some(producer) = producer {
            explain_one(registry, &owner, &topic, &producer, &context).map(|explained| {
                has_pending |= explained.producers.iter().any(|nsqd| nsqd.pending);
                writer.write_json(&explained);
            })
        } else {
            has_pending |= !pending.nsqds.is_empty()
                || !pending.hidden.is_empty()
                || !pending.disconnected.is_empty();
            let since_last_ping = |producer: &ProducerId| owner.since_last_ping(producer);
            registry.write_explanation(&topic, since_last_ping, &context, writer)?
        };
        found.ok_or_else(|| not_found(registry.source, &topic, &context))?;
        Ok(has_pending)
    });
    Ok(response.await)
}

/// Returns `None` if the topic is not listed.
fn explain_one(
    registry: &RegistryView<'_, NodeHandle>,
    owner: &OwnerHandle,
    topic: &str,
    requested: &ProducerId,
    context: &ExplainContext,
) -> Option<Explained> {
    let pending = registry.pending;
    let pending_nsqd = pending.nsqds.iter().find(|(id, nsqd)| {
        id.broadcast_address == requested.broadcast_address
            && [id.tcp_port, nsqd.producer.info.http_port].contains(&requested.tcp_port)
    });
    let (explanation, of_topic) = registry.source.read(|db| {
        let known = db.find_producer(&requested.broadcast_address, requested.tcp_port);
        let explanation = db.explain(topic, known.unwrap_or(requested), registry.query_context);
        (explanation, db.explain_topic(topic))
    });
    let producer = if let Some((id, nsqd)) = pending_nsqd {
        ExplainedProducer::pending(topic, &nsqd.producer, owner.since_last_ping(id), context)
    } else {
        let is_topic_pending = !pending.topics.is_empty();
        let explanation = explanation
            .or_else(|| is_topic_pending.then(|| ProducerExplanation::unknown(requested)))?;
        let since_last_ping = owner.since_last_ping(&explanation.producer);
        ExplainedProducer::new(topic, explanation, since_last_ping, pending, context)
    };
    let gaps = registry.gaps(GapFilter {
        topic: Some(topic.into()),
        channel: None,
        producer: Some(ProducerId {
            broadcast_address: producer.broadcast_address.clone(),
            tcp_port: producer.tcp_port,
        }),
    });
    Some(Explained {
        topic: ExplainedTopic::new(topic, of_topic, gaps, context),
        summary: producer.summary.clone(),
        producers: vec![producer],
    })
}

/// The error for a topic that is not listed, with who deleted it if that is known.
fn not_found(node: &NodeHandle, topic: &str, context: &ExplainContext) -> HttpError {
    let deletion = node.read(|db| db.last_deletion(topic));
    deletion.map_or(HttpError::TopicNotFound, |deletion| {
        let member = deletion.member.map(|member| context.member_name(member));
        let what = event_summary(&deletion, member.as_deref().unwrap_or_default());
        let ago = context.elapsed_text(deletion.at);
        HttpError::TopicDeleted(format!("{what}, {ago} ago"))
    })
}

pub(super) fn explain_context(node: &NodeHandle, query_context: QueryContext) -> ExplainContext {
    let status = node.status();
    let members = Vec::from_iter(status.members.into_iter().map(StatusMember::from));
    // With a quorum, the registry has the leader's verdict, which is the same at all members.
    let unreachable = members
        .iter()
        .filter(|member| status.leader.is_none() && member.id != status.id)
        .filter(|member| !member.has_replied_recently())
        .map(|member| {
            let ago = member.last_contact_ms;
            let ago = ago.unwrap_or_else(|| to_millis(node.staleness()));
            (member.id, query_context.now.saturating_sub(ago))
        })
        .collect();
    let names = members.into_iter().map(|member| (member.id, member.name));
    ExplainContext {
        local_member: status.id,
        names: names.collect(),
        unreachable,
        now: query_context.now,
        is_read_only: node.is_read_only(),
        withheld: [].into(),
    }
}

pub(super) fn parse_producer(text: &str) -> Option<ProducerId> {
    let (address, port) = text.rsplit_once(':')?;
    let tcp_port = port.parse().ok()?;
    let unbracketed = address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let address = unbracketed.unwrap_or(address);
    (!address.is_empty()).then(|| ProducerId {
        broadcast_address: address.into(),
        tcp_port,
    })
}

/// GET /gaps[?topic=TOPIC[&channel=CHANNEL]][&producer=ADDRESS:PORT].
pub(in crate::http) async fn gaps(
    State(state): State<SharedState>,
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let filter = GapFilter {
        topic: query.optional_name("topic")?,
        channel: query.optional_name("channel")?,
        producer: query.optional("producer", parse_producer)?,
    };
    if filter.topic.is_none() && filter.channel.is_some() {
        return Err(HttpError::InvalidArg("channel"));
    }
    let scope = ReceiptScope::topic_or_all(filter.topic.as_deref());
    let read = begin_read(
        &state,
        scope,
        Consistency::from_params(&query)?,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    let pool = PoolKind::Registry;
    let response = read.respond_large(&state, &client, pool, None, move |registry, writer| {
        writer.write_json(&ChannelGaps {
            gaps: registry.gaps(filter),
        });
        Ok(false)
    });
    Ok(response.await)
}

const DEFAULT_EVENTS_LIMIT: usize = 100;

/// GET /events[?topic=TOPIC][&producer=ADDRESS:PORT][&since=ID or DURATION][&limit=N][&distinct=true], oldest first.
/// Returns the first events after the given id or, without an id, the newest events.
pub(in crate::http) async fn events(
    State(state): State<SharedState>,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let producer = query.optional("producer", parse_producer)?;
    let since = query.optional("since", parse_since)?;
    let limit = query
        .optional("limit", parse_limit)?
        .unwrap_or(DEFAULT_EVENTS_LIMIT);
    let is_distinct = query.switch("distinct")?;
    let topic = query.get("topic").map(String::from);
    let read = begin_read(
        &state,
        ReceiptScope::topic_or_all(topic.as_deref()),
        Consistency::from_params(&query)?,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    let is_stale = read.is_stale();
    Ok(read.respond_small(|node, query_context| {
        let explain_context = explain_context(node, query_context);
        let (entries, next, gaps) = node.read(|db| {
            // Either port of a connected nsqd will do.
            let known = producer.as_ref().and_then(|producer| {
                db.find_producer(&producer.broadcast_address, producer.tcp_port)
            });
            let mut filter = HistoryFilter {
                topic,
                is_distinct,
                producer: known.cloned().or(producer.clone()),
                since: match since {
                    Some(Since::Ago(ago)) => Some(query_context.now.saturating_sub(ago)),
                    _ => None,
                },
                after: match since {
                    Some(Since::Entry(id)) => Some(id),
                    _ => None,
                },
            };
            let (entries, next) = db.history(&filter, limit);
            // A lagging member must not move the client's cursor back to entries that the client has seen elsewhere.
            let cursor = filter.after.filter(|_| is_stale).unwrap_or(0);
            // A full page of the newest events covers only the period from its first event on.
            if filter.after.is_none() && entries.len() == limit {
                filter.after = entries.first().map(|(id, _)| id.saturating_sub(1));
            }
            (entries, next.max(cursor), db.history_gaps(&filter, next))
        });
        let events = entries.into_iter().map(|(id, entry)| {
            HistoryEvent::new(id, entry, |member| explain_context.member_name(member))
        });
        ApiResponse::json(&History {
            events: events.collect(),
            next,
            omitted_at_ms: gaps.omitted_at,
            evicted_before_ms: gaps.evicted_before,
        })
    }))
}

/// Where the listed events begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Since {
    /// After the entry with this number.
    Entry(u64),
    /// This many milliseconds ago.
    Ago(UnixMillis),
}

fn parse_since(text: &str) -> Option<Since> {
    match text.parse() {
        Ok(id) => Some(Since::Entry(id)),
        Err(_) => parse_millis(text).map(Since::Ago),
    }
}

fn parse_millis(text: &str) -> Option<u64> {
    parse_duration_with_days(text).ok().map(to_millis)
}

fn parse_limit(text: &str) -> Option<usize> {
    let limit = text.parse().ok()?;
    (1..=MAX_EVENTS_LIMIT).contains(&limit).then_some(limit)
}

/// Limit of names in each list of the response.
const MAX_IDLE_NAMES: usize = 1_000;

/// GET /idle[?dry_run=DURATION]. With a duration, it returns only what a retention of that length
/// would remove.
pub(in crate::http) async fn idle(
    State(state): State<SharedState>,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let dry_run = query.optional("dry_run", parse_millis)?;
    let read = begin_read(
        &state,
        ReceiptScope::All,
        Consistency::from_params(&query)?,
        READ_BARRIER_TIMEOUT,
    )
    .await?;
    Ok(read.respond_small(|node, _| ApiResponse::json(&node.read(|db| idle_names(db, dry_run)))))
}

fn idle_names(db: &RegistrationDb, dry_run: Option<u64>) -> IdleNames {
    let retention = Some(dry_run.unwrap_or(db.retention_ms())).filter(|retention| *retention > 0);
    let (idle, more) = db.idle_names(MAX_IDLE_NAMES);
    let idle: Vec<IdleName> = idle
        .into_iter()
        .map(|idle| {
            let (topic, channel) = idle.name;
            IdleName {
                topic,
                channel,
                since_ms: idle.since,
                idle_ms: idle.idle_ms,
                left_ms: retention.map(|retention| retention.saturating_sub(idle.idle_ms)),
            }
        })
        .filter(|name| dry_run.is_none() || name.left_ms == Some(0))
        .collect();
    let mut pinned = match dry_run {
        None => db.pins_after(None, MAX_IDLE_NAMES + 1),
        Some(_) => Vec::new(),
    };
    let more_pinned = pinned.len() > MAX_IDLE_NAMES;
    pinned.truncate(MAX_IDLE_NAMES);
    IdleNames {
        retention_ms: retention,
        more: more && idle.len() == MAX_IDLE_NAMES || more_pinned,
        idle,
        pinned: pinned.into_iter().map(PinnedName::from).collect(),
    }
}
