//! Serves GET /metrics.

use std::io::Write;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, header};
use flate2::Compression;
use flate2::write::GzEncoder;
use raftlookupd_raft::Registry;
use raftlookupd_raft::storage::registry::db::{Lifetimes, ProducerCount, ProducerStates};

use crate::http::answer::Answer;
use crate::http::error::HttpError;
use crate::http::{Context, Shared};
use crate::metrics::{Format, Scraped};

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
