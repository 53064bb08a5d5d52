//! Counts and times HTTP requests, and counts reads by consistency.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use raftlookupd_raft::storage::histogram::{Histogram, LATENCY_BUCKETS_MICROS};

use super::encode::Encoder;

/// The label of unknown paths. Clients must not be able to create labels.
const OTHER_PATH_LABEL: &str = "other";

/// The consistency of a read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadKind {
    Linearizable,
    /// Without a barrier, as requested.
    Stale,
    /// Without a barrier, because there was no quorum.
    Degraded,
}

#[derive(Debug, Default)]
pub(super) struct HttpMetrics {
    /// By path. Set when the router is built.
    endpoints: OnceLock<BTreeMap<&'static str, EndpointMetrics>>,
    linearizable: AtomicU64,
    stale: AtomicU64,
    degraded: AtomicU64,
    stalled_clients: AtomicU64,
}

#[derive(Debug)]
struct EndpointMetrics {
    status_counts: StatusCounts,
    durations: Histogram,
}

/// Counts requests by status code. A code takes a free slot when it first occurs. No endpoint has more
/// codes than there are slots.
#[derive(Debug, Default)]
struct StatusCounts([(AtomicU16, AtomicU64); 16]);

impl StatusCounts {
    fn record(&self, code: u16) {
        for (slot, count) in &self.0 {
            let claimed = match slot.load(Ordering::Relaxed) {
                0 => slot.compare_exchange(0, code, Ordering::Relaxed, Ordering::Relaxed),
                taken => Err(taken),
            };
            if claimed.is_ok() || claimed == Err(code) {
                count.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }
}

impl HttpMetrics {
    /// Sets the paths whose requests are counted separately.
    pub(super) fn register_paths(&self, paths: impl Iterator<Item = &'static str>) {
        let endpoint = || EndpointMetrics {
            status_counts: StatusCounts::default(),
            durations: Histogram::new(LATENCY_BUCKETS_MICROS),
        };
        let endpoints = paths
            .chain([OTHER_PATH_LABEL])
            .map(|path| (path, endpoint()));
        // The paths never change, so later calls are ignored.
        let _ = self.endpoints.set(endpoints.collect());
    }

    pub(super) fn record_request(&self, path: &str, code: u16, elapsed: Duration) {
        let Some(endpoints) = self.endpoints.get() else {
            return;
        };
        if let Some(endpoint) = endpoints
            .get(path)
            .or_else(|| endpoints.get(OTHER_PATH_LABEL))
        {
            endpoint.status_counts.record(code);
            endpoint.durations.observe_micros(elapsed);
        }
    }

    pub(super) fn record_read(&self, kind: ReadKind) {
        let count = match kind {
            ReadKind::Linearizable => &self.linearizable,
            ReadKind::Stale => &self.stale,
            ReadKind::Degraded => &self.degraded,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_stalled_client(&self) {
        self.stalled_clients.fetch_add(1, Ordering::Relaxed);
    }

    /// Encodes the metrics. `builds_in_progress` and `pool_bytes` are the number and the memory of large responses.
    pub(super) fn encode(
        &self,
        encoder: &mut Encoder,
        builds_in_progress: usize,
        pool_bytes: usize,
        cache_bytes: usize,
    ) {
        self.encode_requests(encoder);
        encoder.counter_by_label(
            "nsqlookup_reads_total",
            "Reads by consistency: linearizable, stale (requested), degraded (no quorum)",
            "consistency",
            [
                ("linearizable", self.linearizable.load(Ordering::Relaxed)),
                ("stale", self.stale.load(Ordering::Relaxed)),
                ("degraded", self.degraded.load(Ordering::Relaxed)),
            ],
        );
        encoder.counter(
            "nsqlookup_http_clients_stalled_total",
            "HTTP clients, including watchers, disconnected because they read nothing for a minute",
            self.stalled_clients.load(Ordering::Relaxed),
        );
        encoder.gauge(
            "nsqlookup_http_long_answers_building",
            "Large HTTP responses being built",
            builds_in_progress,
        );
        encoder.gauge(
            "nsqlookup_http_long_answer_bytes",
            "Memory used by large HTTP responses being built, sent or cached, in bytes",
            pool_bytes,
        );
        encoder.gauge(
            "nsqlookup_http_cache_bytes",
            "Memory used by cached HTTP responses, small and large, in bytes",
            cache_bytes,
        );
    }

    fn encode_requests(&self, encoder: &mut Encoder) {
        let endpoints = || self.endpoints.get().into_iter().flatten();
        let mut requests = encoder.counter_family(
            "nsqlookup_http_requests_total",
            "HTTP requests by endpoint (other: unknown paths) and status code",
        );
        for (path, endpoint) in endpoints() {
            for (code, count) in &endpoint.status_counts.0 {
                let (code, count) = (code.load(Ordering::Relaxed), count.load(Ordering::Relaxed));
                if code > 0 {
                    requests.sample(&[("path", path), ("code", &code.to_string())], count);
                }
            }
        }
        let mut durations = encoder.histogram_family(
            "nsqlookup_http_request_duration_seconds",
            "Time from a request to the headers of its response, by endpoint",
        );
        for (path, endpoint) in endpoints() {
            let counts = endpoint.durations.snapshot();
            if counts.total() > 0 {
                durations.duration_histogram(&[("path", path)], &counts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::encode::MetricsFormat;

    #[test]
    fn unknown_paths_are_counted_under_one_label() {
        let metrics = HttpMetrics::default();
        metrics.register_paths(["/lookup", "/topics"].into_iter());
        for (path, code) in [("/lookup", 200), ("/lookup", 404), ("/lookup", 200)] {
            metrics.record_request(path, code, Duration::from_millis(1));
        }
        for path in ["/a", "/b"] {
            metrics.record_request(path, 404, Duration::from_millis(1));
        }
        let mut encoder = Encoder::new(MetricsFormat::Text);
        metrics.encode(&mut encoder, 0, 0, 0);
        let encoder = encoder.finish();
        let is_count = |line: &&str| line.starts_with("nsqlookup_http_requests_total{");
        let counts: Vec<&str> = encoder.lines().filter(is_count).collect();
        assert_eq!(
            counts,
            [
                r#"nsqlookup_http_requests_total{path="/lookup",code="200"} 2"#,
                r#"nsqlookup_http_requests_total{path="/lookup",code="404"} 1"#,
                r#"nsqlookup_http_requests_total{path="other",code="404"} 2"#,
            ]
        );
        assert!(!encoder.contains(r#"{path="/topics""#), "{encoder}");
    }
}
