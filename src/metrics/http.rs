//! Counts and times HTTP requests, and counts reads by consistency.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use foldhash::HashMap;
use raftlookupd_raft::storage::histogram::{Histogram, LATENCY_BUCKETS_MICROS};

use super::ScrapeInput;
use super::encode::Encoder;

/// The label of unknown paths. Clients must not be able to create labels.
const OTHER_PATH_LABEL: &str = "other";

/// Success, and every server error. They are exported from the start, because Prometheus finds no increase in the first
/// sample of a series.
const INITIAL_STATUS_CODES: [u16; 4] = [200, 500, 503, 504];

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
pub(crate) struct HttpMetrics {
    /// By path. Set when the router is built.
    endpoints: OnceLock<HashMap<&'static str, EndpointMetrics>>,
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

/// Counts requests by status code. A code without a slot takes a free one when it first occurs. No endpoint has more
/// codes than there are slots.
#[derive(Debug)]
struct StatusCounts([(AtomicU16, AtomicU64); 16]);

impl StatusCounts {
    fn new() -> StatusCounts {
        StatusCounts(std::array::from_fn(|slot| {
            let code = INITIAL_STATUS_CODES.get(slot).copied().unwrap_or(0);
            (AtomicU16::new(code), AtomicU64::new(0))
        }))
    }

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
    pub(crate) fn register_paths(&self, paths: impl Iterator<Item = &'static str>) {
        let endpoint = || EndpointMetrics {
            status_counts: StatusCounts::new(),
            durations: Histogram::new(LATENCY_BUCKETS_MICROS),
        };
        let endpoints = paths
            .chain([OTHER_PATH_LABEL])
            .map(|path| (path, endpoint()));
        // The paths never change, so later calls are ignored.
        let _ = self.endpoints.set(endpoints.collect());
    }

    pub(crate) fn record_request(&self, path: &str, code: u16, elapsed: Duration) {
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

    pub(crate) fn record_read(&self, kind: ReadKind) {
        let count = match kind {
            ReadKind::Linearizable => &self.linearizable,
            ReadKind::Stale => &self.stale,
            ReadKind::Degraded => &self.degraded,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_stalled_client(&self) {
        self.stalled_clients.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut Encoder, input: &ScrapeInput<'_>) {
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
            input.responses_in_progress,
        );
        encoder.gauge(
            "nsqlookup_http_long_answer_bytes",
            "Memory used by large HTTP responses being built, sent or cached, in bytes",
            input.response_bytes,
        );
        encoder.gauge(
            "nsqlookup_http_cache_bytes",
            "Memory used by cached HTTP responses, small and large, in bytes",
            input.cache_bytes,
        );
    }

    fn encode_requests(&self, encoder: &mut Encoder) {
        let endpoints: BTreeMap<_, _> = self.endpoints.get().into_iter().flatten().collect();
        let mut requests = encoder.counter_family(
            "nsqlookup_http_requests_total",
            "HTTP requests by endpoint (other: unknown paths) and status code",
        );
        for (path, endpoint) in &endpoints {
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
        for (path, endpoint) in &endpoints {
            let counts = endpoint.durations.snapshot();
            if counts.total() > 0 {
                durations.duration_histogram(&[("path", path)], &counts);
            }
        }
    }
}
