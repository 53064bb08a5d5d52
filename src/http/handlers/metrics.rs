//! Serves GET /metrics.

use std::io::Write;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, header};
use flate2::Compression;
use flate2::write::GzEncoder;
use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::storage::registry::db::{GapFilter, GapScan, ProducerCounter};

use crate::http::error::HttpError;
use crate::http::response::ApiResponse;
use crate::http::{AppState, SharedState};
use crate::metrics::{MetricsFormat, RegistryScans, ScrapeInput};

/// GET /metrics, for Prometheus. Works in every state of the member. Uses the OpenMetrics format and
/// compression if the client requests them, as Prometheus does.
pub(in crate::http) async fn metrics(
    State(state): State<SharedState>,
    headers: HeaderMap,
) -> Result<ApiResponse, HttpError> {
    let node = state.node.borrow().clone();
    let scans = match &node {
        Some(node) => scan_registry(&state, node).await,
        None => RegistryScans::default(),
    };
    let format = if accepts(&headers, header::ACCEPT, "application/openmetrics-text") {
        MetricsFormat::OpenMetrics
    } else {
        MetricsFormat::Text
    };
    let is_gzip_accepted = accepts(&headers, header::ACCEPT_ENCODING, "gzip");
    let permit = state
        .metrics
        .acquire_scrape_permit()
        .await
        .ok_or(HttpError::Busy)?;
    // Some metrics are sizes of files. If their disk hangs, so does this thread, but nothing else.
    let built = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let text = scrape(&state, node.as_ref(), &scans, format);
        let compressed = is_gzip_accepted.then(|| gzip(&text));
        match compressed {
            Some(Ok(compressed)) => ApiResponse::metrics(format, compressed).gzipped(),
            _ => ApiResponse::metrics(format, text),
        }
    });
    built.await.map_err(|_| HttpError::Internal)
}

fn scrape(
    state: &AppState,
    node: Option<&NodeHandle>,
    scans: &RegistryScans,
    format: MetricsFormat,
) -> String {
    let input = ScrapeInput {
        node: node.map(|node| (node, state.query_context(node.now()))),
        scans,
        sessions: state.owner.counts(),
        repairs: state.visits.as_ref().map(|visits| visits.counts()),
        connections: [("tcp", &state.tcp_limiter), ("http", &state.http_limiter)],
        watchers: &state.watch_limiter,
        responses_in_progress: state.response_pools.builds_in_progress(),
        response_bytes: state.response_pools.allocated_bytes(),
        cache_bytes: state.cache.size_bytes(),
        dropped_log_lines: state.log.dropped_lines(),
    };
    state.metrics.encode(format, &input)
}

async fn scan_registry(state: &AppState, node: &NodeHandle) -> RegistryScans {
    let query_context = state.query_context(node.now());
    let stranded = node.stranded_nsqds(query_context).await;
    let mut counter = ProducerCounter::default();
    let mut gap_scan = GapScan::new(GapFilter::default(), query_context.now);
    RegistryScans {
        producers: node
            .read_in_steps(|db| counter.step(db, query_context))
            .await,
        gaps: node.read_in_steps(|db| gap_scan.step(db)).await,
        stranded,
    }
}

fn gzip(text: &str) -> std::io::Result<Vec<u8>> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(text.as_bytes())?;
    gzip.finish()
}

/// Returns whether an `Accept` or `Accept-Encoding` header accepts this value.
fn accepts(headers: &HeaderMap, name: HeaderName, value: &str) -> bool {
    headers
        .get_all(name)
        .iter()
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|item| {
            let mut parts = item.split(';').map(str::trim);
            let is_match = parts
                .next()
                .is_some_and(|what| what.eq_ignore_ascii_case(value));
            let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok());
            is_match && quality != Some(0.0)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_accept_headers() {
        let prometheus = "application/openmetrics-text;version=1.0.0,text/plain;q=0.5, */*;q=0.1";
        for (accepted, value, expected) in [
            (prometheus, "application/openmetrics-text", true),
            ("text/plain", "application/openmetrics-text", false),
            ("deflate, GZIP;q=0.5", "gzip", true),
            ("gzip; q=0, identity", "gzip", false),
            ("", "gzip", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accepted.parse().unwrap());
            assert_eq!(
                accepts(&headers, header::ACCEPT, value),
                expected,
                "{accepted}"
            );
        }
    }
}
