//! Counts and times HTTP requests, and counts reads by consistency.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use raftlookupd_raft::storage::histogram::{Histogram, LATENCY_MICROS};

use super::page::Page;

/// The label of unknown paths. Clients must not be able to create labels.
const OTHER: &str = "other";

/// The consistency of a read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Read {
    Linearizable,
    /// Without a barrier, as requested.
    Stale,
    /// Without a barrier, because there was no quorum.
    Degraded,
}

#[derive(Debug, Default)]
pub(super) struct HttpMetrics {
    /// By path. Set when the router is built.
    endpoints: OnceLock<BTreeMap<&'static str, Endpoint>>,
    linearizable: AtomicU64,
    stale: AtomicU64,
    degraded: AtomicU64,
    stalled: AtomicU64,
}

#[derive(Debug)]
struct Endpoint {
    codes: Codes,
    durations: Histogram,
}

/// Counts requests by status code. A code takes a free slot when it first occurs. No endpoint has more
/// codes than there are slots.
#[derive(Debug, Default)]
struct Codes([(AtomicU16, AtomicU64); 16]);

impl Codes {
    fn count(&self, code: u16) {
        for (slot, count) in &self.0 {
            let has = match slot.load(Ordering::Relaxed) {
                0 => slot.compare_exchange(0, code, Ordering::Relaxed, Ordering::Relaxed),
                taken => Err(taken),
            };
            if has.is_ok() || has == Err(code) {
                count.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }
}

impl HttpMetrics {
    /// Sets the paths whose requests are counted separately.
    pub(super) fn serve(&self, paths: impl Iterator<Item = &'static str>) {
        let endpoint = || Endpoint {
            codes: Codes::default(),
            durations: Histogram::new(LATENCY_MICROS),
        };
        let endpoints = paths.chain([OTHER]).map(|path| (path, endpoint()));
        // The paths never change, so later calls are ignored.
        let _ = self.endpoints.set(endpoints.collect());
    }

    pub(super) fn request(&self, path: &str, code: u16, took: Duration) {
        let Some(endpoints) = self.endpoints.get() else {
            return;
        };
        if let Some(endpoint) = endpoints.get(path).or_else(|| endpoints.get(OTHER)) {
            endpoint.codes.count(code);
            endpoint.durations.observe_micros(took);
        }
    }

    pub(super) fn read(&self, read: Read) {
        let count = match read {
            Read::Linearizable => &self.linearizable,
            Read::Stale => &self.stale,
            Read::Degraded => &self.degraded,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn stalled(&self) {
        self.stalled.fetch_add(1, Ordering::Relaxed);
    }

    /// Encodes the metrics. `builds_in_progress` and `pool_bytes` are the number and the memory of large responses.
    pub(super) fn show(&self, page: &mut Page, building: usize, bytes: usize, cached: usize) {
        self.show_requests(page);
        page.counter(
            "nsqlookup_reads_total",
            "Reads by consistency: linearizable, stale (requested), degraded (no quorum)",
        )
        .by(
            "consistency",
            [
                ("linearizable", self.linearizable.load(Ordering::Relaxed)),
                ("stale", self.stale.load(Ordering::Relaxed)),
                ("degraded", self.degraded.load(Ordering::Relaxed)),
            ],
        );
        page.counter(
            "nsqlookup_http_clients_stalled_total",
            "HTTP clients, including watchers, disconnected because they read nothing for a minute",
        )
        .value(self.stalled.load(Ordering::Relaxed));
        page.gauge(
            "nsqlookup_http_long_answers_building",
            "Large HTTP responses being built",
        )
        .value(building);
        page.gauge(
            "nsqlookup_http_long_answer_bytes",
            "Memory used by large HTTP responses being built, sent or cached, in bytes",
        )
        .value(bytes);
        page.gauge(
            "nsqlookup_http_cache_bytes",
            "Memory used by cached HTTP responses, small and large, in bytes",
        )
        .value(cached);
    }

    fn show_requests(&self, page: &mut Page) {
        let endpoints = || self.endpoints.get().into_iter().flatten();
        let mut requests = page.counter(
            "nsqlookup_http_requests_total",
            "HTTP requests by endpoint (other: unknown paths) and status code",
        );
        for (path, endpoint) in endpoints() {
            for (code, count) in &endpoint.codes.0 {
                let (code, count) = (code.load(Ordering::Relaxed), count.load(Ordering::Relaxed));
                if code > 0 {
                    requests.sample(&[("path", path), ("code", &code.to_string())], count);
                }
            }
        }
        let mut durations = page.histogram(
            "nsqlookup_http_request_duration_seconds",
            "Time from a request to the headers of its response, by endpoint",
        );
        for (path, endpoint) in endpoints() {
            let counts = endpoint.durations.counts();
            if counts.total() > 0 {
                durations.seconds(&[("path", path)], &counts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::page::Format;

    #[test]
    fn paths_that_clients_make_up_are_counted_together() {
        let metrics = HttpMetrics::default();
        metrics.serve(["/lookup", "/topics"].into_iter());
        for (path, code) in [("/lookup", 200), ("/lookup", 404), ("/lookup", 200)] {
            metrics.request(path, code, Duration::from_millis(1));
        }
        for path in ["/a", "/b"] {
            metrics.request(path, 404, Duration::from_millis(1));
        }
        let mut page = Page::new(Format::Text);
        metrics.show(&mut page, 0, 0, 0);
        let page = page.finish();
        let is_count = |line: &&str| line.starts_with("nsqlookup_http_requests_total{");
        let counts: Vec<&str> = page.lines().filter(is_count).collect();
        assert_eq!(
            counts,
            [
                r#"nsqlookup_http_requests_total{path="/lookup",code="200"} 2"#,
                r#"nsqlookup_http_requests_total{path="/lookup",code="404"} 1"#,
                r#"nsqlookup_http_requests_total{path="other",code="404"} 2"#,
            ]
        );
        assert!(!page.contains(r#"{path="/topics""#), "{page}");
    }
}
