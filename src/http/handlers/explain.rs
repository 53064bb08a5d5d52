//! Serves GET /explain (why a topic lists a producer, or does not), /events (what changed, when, and who caused it),
//! and /idle (the topics and channels without nsqds, and when they expire).

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use raftlookupd_raft::Registry;
use raftlookupd_raft::storage::registry::db::{
    Explanation, HistoryFilter, Lifetimes, RegistrationDb,
};
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use crate::api::{
    Explained, ExplainedProducer, ExplainedTopic, History, HistoryEvent, IdleName, IdleNames,
    PinnedName,
};
use crate::durations::{format_duration, millis, parse_long_duration};
use crate::http::Shared;
use crate::http::answer::Answer;
use crate::http::arguments::Arguments;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::explanation::{Around, sentence};
use crate::http::long_answers::{AnswerPool, Page};
use crate::http::pages;
use crate::http::read::{BARRIER, Consistency, begin_read};
use crate::nsqd::keeper::Keeper;
use crate::nsqd::owner::{Pending, Scope};

/// GET /explain?topic=TOPIC[&producer=ADDRESS:PORT]. Without a producer, it explains all producers that have registered
/// the topic. It runs on the thread for large responses, because a topic may have thousands of producers.
pub(in crate::http) async fn explain(
    State(context): State<Shared>,
    client: ClientSocket,
    arguments: Arguments,
) -> Result<Answer, HttpError> {
    let topic = arguments.require("topic", "TOPIC")?;
    let producer = arguments
        .get("producer")
        .map(|text| parse_producer(&text))
        .transpose()?;
    let read = begin_read(&context, Consistency::of(&arguments)?, BARRIER).await?;
    let keeper = context.keeper.clone();
    let long = read.long_with_pending(
        &context,
        &client,
        AnswerPool::Topic,
        Some(Scope::Lookup(topic.as_str().into())),
        move |registry, pending, page, lifetimes| {
            let around = around(registry, lifetimes);
            // An explanation does not list channels.
            pending.channels.clear();
            let found = if let Some(producer) = producer {
                explain_one(
                    registry, &keeper, pending, &topic, &producer, &around, lifetimes,
                )
                .map(|explained| page.json(&explained))
            } else {
                let heard = |producer: &ProducerId| keeper.silence(producer);
                pages::explain(registry, pending, &topic, lifetimes, heard, &around, page)?
            };
            found.ok_or_else(|| not_found(registry, &topic, &around))
        },
    );
    Ok(long.await)
}

/// Returns `None` if the topic is not listed. Removes all other nsqds from `pending`.
fn explain_one(
    registry: &Registry,
    keeper: &Keeper,
    pending: &mut Pending,
    topic: &str,
    asked: &ProducerId,
    around: &Around,
    lifetimes: Lifetimes,
) -> Option<Explained> {
    pending.nsqds.retain(|id, nsqd| {
        id.broadcast_address == asked.broadcast_address
            && [id.tcp_port, nsqd.producer.info.http_port].contains(&asked.tcp_port)
    });
    let (explanation, of_topic) = registry.read(|db| {
        let known = db.find_producer(&asked.broadcast_address, asked.tcp_port);
        (
            db.explain(topic, known.unwrap_or(asked), lifetimes),
            db.explain_topic(topic),
        )
    });
    let producer = match pending.nsqds.first_key_value() {
        Some((id, nsqd)) => {
            ExplainedProducer::pending(topic, &nsqd.producer, keeper.silence(id), around)
        }
        None => {
            let is_topic_pending = !pending.topics.is_empty();
            let explanation =
                explanation.or_else(|| is_topic_pending.then(|| Explanation::unknown(asked)))?;
            let heard = keeper.silence(&explanation.producer);
            ExplainedProducer::new(topic, explanation, heard, around)
        }
    };
    Some(Explained {
        topic: ExplainedTopic::new(topic, of_topic, around),
        summary: producer.summary.clone(),
        producers: vec![producer],
    })
}

/// The error for a topic that is not listed, with who deleted it if that is known.
fn not_found(registry: &Registry, topic: &str, around: &Around) -> HttpError {
    let deletion = registry.read(|db| db.deletion(topic).cloned());
    deletion.map_or(HttpError::TopicNotFound, |deletion| {
        let member = deletion.member.map(|member| around.name(member));
        let what = sentence(&deletion, member.as_deref().unwrap_or_default());
        let ago = Duration::from_secs(around.now.saturating_sub(deletion.at) / 1_000);
        HttpError::TopicDeleted(format!("{what}, {} ago", format_duration(ago)))
    })
}

pub(super) fn around(registry: &Registry, lifetimes: Lifetimes) -> Around {
    let names: BTreeMap<_, _> = registry
        .status()
        .members
        .into_iter()
        .map(|member| (member.id, member.name))
        .collect();
    Around {
        here: registry.member_id(),
        names,
        now: lifetimes.now,
        is_read_only: registry.is_read_only(),
    }
}

fn parse_producer(text: &str) -> Result<ProducerId, HttpError> {
    let parts = text.rsplit_once(':').and_then(|(address, port)| {
        let tcp_port = port.parse().ok()?;
        let unbracketed = address
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let address = unbracketed.unwrap_or(address);
        (!address.is_empty()).then_some((address, tcp_port))
    });
    let (address, tcp_port) = parts.ok_or(HttpError::InvalidArg("PRODUCER"))?;
    Ok(ProducerId {
        broadcast_address: address.into(),
        tcp_port,
    })
}

const LIMIT: usize = 100;

const MOST: usize = 1_000;

/// GET /events[?topic=TOPIC][&producer=ADDRESS:PORT][&since=ID or DURATION][&limit=N], oldest first. Returns the first
/// events after the given id or, without an id, the newest events.
pub(in crate::http) async fn events(
    State(context): State<Shared>,
    arguments: Arguments,
) -> Result<Answer, HttpError> {
    let producer = arguments
        .get("producer")
        .map(|text| parse_producer(&text))
        .transpose()?;
    let since = arguments
        .get("since")
        .map(|text| parse_since(&text))
        .transpose()?;
    let limit = arguments
        .get("limit")
        .map(|text| parse_limit(&text))
        .transpose()?;
    let topic = arguments.get("topic").map(Into::into);
    let read = begin_read(&context, Consistency::of(&arguments)?, BARRIER).await?;
    let is_stale = read.is_stale();
    Ok(read.reads(|registry, lifetimes| {
        let around = around(registry, lifetimes);
        let (entries, next) = registry.read(|db| {
            // Either port of a connected nsqd will do.
            let known = producer.as_ref().and_then(|producer| {
                db.find_producer(&producer.broadcast_address, producer.tcp_port)
            });
            let filter = HistoryFilter {
                topic,
                producer: known.cloned().or(producer.clone()),
                since: match since {
                    Some(Since::Ago(ago)) => Some(lifetimes.now.saturating_sub(ago)),
                    _ => None,
                },
                after: match since {
                    Some(Since::Entry(id)) => Some(id),
                    _ => None,
                },
            };
            let (entries, next) = db.history(&filter, limit.unwrap_or(LIMIT));
            // A lagging member must not move the client's cursor back to entries that the client has seen elsewhere.
            (
                entries,
                next.max(filter.after.filter(|_| is_stale).unwrap_or(0)),
            )
        });
        let events = entries
            .into_iter()
            .map(|(id, entry)| HistoryEvent::new(id, entry, |member| around.name(member)));
        Answer::json(&History {
            events: events.collect(),
            next,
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

fn parse_since(text: &str) -> Result<Since, HttpError> {
    if let Ok(id) = text.parse() {
        return Ok(Since::Entry(id));
    }
    let ago = parse_long_duration(text).map_err(|_| HttpError::InvalidArg("SINCE"))?;
    Ok(Since::Ago(millis(ago)))
}

fn parse_limit(text: &str) -> Result<usize, HttpError> {
    text.parse()
        .ok()
        .filter(|limit| (1..=MOST).contains(limit))
        .ok_or(HttpError::InvalidArg("LIMIT"))
}

/// Limit of names in each list of the response.
const MOST_IDLE: usize = 1_000;

/// GET /idle[?dry_run=DURATION]. With a duration, it returns only what a retention of that length
/// would remove.
pub(in crate::http) async fn idle(
    State(context): State<Shared>,
    arguments: Arguments,
) -> Result<Answer, HttpError> {
    let dry_run = arguments
        .get("dry_run")
        .map(|text| parse_long_duration(&text))
        .transpose()
        .map_err(|_| HttpError::InvalidArg("DRY_RUN"))?;
    let read = begin_read(&context, Consistency::of(&arguments)?, BARRIER).await?;
    Ok(
        read.reads(|registry, _| {
            Answer::json(&registry.read(|db| report(db, dry_run.map(millis))))
        }),
    )
}

fn report(db: &RegistrationDb, dry_run: Option<u64>) -> IdleNames {
    let retention = Some(dry_run.unwrap_or(db.retention())).filter(|retention| *retention > 0);
    let (idle, more) = db.idle(MOST_IDLE);
    let idle: Vec<IdleName> = idle
        .into_iter()
        .map(|idle| {
            let (topic, channel) = idle.name;
            IdleName {
                topic,
                channel,
                since_ms: idle.since,
                idle_ms: idle.counted,
                left_ms: retention.map(|retention| retention.saturating_sub(idle.counted)),
            }
        })
        .filter(|name| dry_run.is_none() || name.left_ms == Some(0))
        .collect();
    let mut pinned = match dry_run {
        None => db.pinned_after(None, MOST_IDLE + 1),
        Some(_) => Vec::new(),
    };
    let more_pinned = pinned.len() > MOST_IDLE;
    pinned.truncate(MOST_IDLE);
    IdleNames {
        retention_ms: retention,
        more: more && idle.len() == MOST_IDLE || more_pinned,
        idle,
        pinned: pinned.into_iter().map(PinnedName::from).collect(),
    }
}
