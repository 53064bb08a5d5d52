//! Serves information about the member itself: /ping, /info, /openapi.json and /cluster/status.

use std::io::Write;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, header};
use flate2::Compression;
use flate2::write::GzEncoder;
use raftlookupd_raft::storage::registry::db::{Lifetimes, ProducerCount, ProducerStates};
use raftlookupd_raft::{MemberStatus, Registry, Status};

use crate::api::{ClusterStatus, Info, StatusMember};
use crate::http::answer::Answer;
use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::limits::KEPT;
use crate::http::{Context, Shared};
use crate::logging::LogLevel;
use crate::metrics::{Format, Scraped};
use crate::version;

/// GET /ping.
pub(in crate::http) async fn ping() -> Answer {
    Answer::text("OK")
}

/// GET /info: nsqlookupd's only field.
pub(in crate::http) async fn info() -> Result<Answer, HttpError> {
    Answer::json(&Info {
        version: version::NSQLOOKUPD.into(),
    })
}

/// GET /openapi.json: the description of the HTTP interface.
pub(in crate::http) async fn openapi() -> Answer {
    Answer::built(vec![Bytes::from_static(include_bytes!("../openapi.json"))].into())
}

/// GET /cluster/status.
pub(in crate::http) async fn cluster_status(
    State(context): State<Shared>,
) -> Result<Answer, HttpError> {
    let registry = context.registry().await?;
    let status: Status = registry.status();
    let totals = registry.read(|db| db.totals());
    let initial = status
        .initial
        .iter()
        .map(|(name, address)| format!("{name}={address}"));
    Answer::json(&ClusterStatus {
        version: version::RAFTLOOKUPD.into(),
        commit: version::COMMIT.into(),
        cluster_id: status.cluster_id,
        id: status.id,
        name: status.name,
        http_address: Some(context.announced_address.clone()),
        initial_cluster: initial.collect(),
        leader: status.leader,
        term: status.term,
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        purged_index: status.purged_index,
        log_bytes: status.log_bytes,
        read_only: status.read_only,
        disk_free_bytes: status.disk_free_bytes,
        registry_rebuilt: status.registry_rebuilt,
        scrubbed_at: status.scrubbed.finished,
        damage_found: status.scrubbed.damage(),
        state_hash: status.state_hash,
        pending_events: status.pending_events,
        pending_registrations: context.keeper.counts().pending,
        committed_events: status.committed_events,
        staleness_ms: registry.staleness().as_millis() as u64,
        topics: totals.topics,
        channels: totals.channels,
        producers: totals.producers,
        attachments: totals.attachments,
        claims: totals.claims,
        feature_level: status.feature_level,
        members: status.members.into_iter().map(StatusMember::from).collect(),
    })
}

/// GET /metrics, for Prometheus. Works in every state of the member. Uses the OpenMetrics format and
/// compression if the client requests them, as Prometheus does.
pub(in crate::http) async fn metrics(
    State(context): State<Shared>,
    headers: HeaderMap,
) -> Result<Answer, HttpError> {
    let registry = context.registry.borrow().clone();
    let producers = match &registry {
        Some(registry) => count_producers(registry, context.lifetimes(registry)).await,
        None => ProducerStates::default(),
    };
    let format = if accepts(&headers, header::ACCEPT, "application/openmetrics-text") {
        Format::OpenMetrics
    } else {
        Format::Text
    };
    let is_gzip_accepted = accepts(&headers, header::ACCEPT_ENCODING, "gzip");
    let turn = context.metrics.turn().await.ok_or(HttpError::Busy)?;
    // Some metrics are sizes of files. If their disk hangs, so does this thread, but nothing else.
    let built = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let text = scrape(&context, registry.as_ref(), producers, format);
        let compressed = is_gzip_accepted.then(|| gzip(&text));
        match compressed {
            Some(Ok(compressed)) => Answer::metrics(format, compressed).gzipped(),
            _ => Answer::metrics(format, text),
        }
    });
    built.await.map_err(|_| HttpError::Internal)
}

fn scrape(
    context: &Context,
    registry: Option<&Registry>,
    producers: ProducerStates,
    format: Format,
) -> String {
    let scraped = Scraped {
        registry: registry.map(|registry| (registry, context.lifetimes(registry))),
        producers,
        sessions: context.keeper.counts(),
        connections: [("tcp", &context.tcp_slots), ("http", &context.http_slots)],
        watchers: &context.watch_slots,
        long_answers: context.long_answers.building(),
        long_answer_bytes: context.long_answers.bytes(),
        cache_bytes: context.cache.bytes(),
        lines_lost: context.log.lost(),
    };
    context.metrics.text(format, &scraped)
}

/// Counts in steps. Between them, other tasks run, and the registry can change.
async fn count_producers(registry: &Registry, lifetimes: Lifetimes) -> ProducerStates {
    let mut count = ProducerCount::default();
    loop {
        if let Some(states) = registry.read(|db| count.step(db, lifetimes)) {
            return states;
        }
        tokio::task::yield_now().await;
    }
}

fn gzip(text: &str) -> std::io::Result<Vec<u8>> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(text.as_bytes())?;
    gzip.finish()
}

/// Returns whether an `Accept` or `Accept-Encoding` header accepts this value.
fn accepts(headers: &HeaderMap, name: HeaderName, word: &str) -> bool {
    headers
        .get_all(name)
        .iter()
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|item| {
            let mut parts = item.split(';').map(str::trim);
            let is_meant = parts
                .next()
                .is_some_and(|what| what.eq_ignore_ascii_case(word));
            let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok());
            is_meant && quality != Some(0.0)
        })
}

impl From<MemberStatus> for StatusMember {
    fn from(member: MemberStatus) -> Self {
        StatusMember {
            id: member.id,
            name: member.name,
            peer_address: member.peer_address,
            voter: member.voter,
            joined: member.joined,
            version: member.version,
            feature_level: member.feature_level,
            last_contact_ms: member.last_contact.map(|ago| ago.as_millis() as u64),
        }
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_client_accepts() {
        let prometheus = "application/openmetrics-text;version=1.0.0,text/plain;q=0.5, */*;q=0.1";
        for (accepted, word, expected) in [
            (prometheus, "application/openmetrics-text", true),
            ("text/plain", "application/openmetrics-text", false),
            ("deflate, GZIP;q=0.5", "gzip", true),
            ("gzip; q=0, identity", "gzip", false),
            ("", "gzip", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accepted.parse().unwrap());
            assert_eq!(
                accepts(&headers, header::ACCEPT, word),
                expected,
                "{accepted}"
            );
        }
    }
}
