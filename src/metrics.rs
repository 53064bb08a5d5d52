//! Exposes metrics, as OpenMetrics or in Prometheus' text format.
//!
//! Counters are atomics, updated where events happen: lookups and registrations take no lock for them.
//! Everything else is read at each scrape. No metric has a topic or an nsqd as a label, because their
//! number is unlimited.
//!
//! `encode` writes both formats. Each of the other modules has the metrics of one group.

pub(crate) mod cluster;
mod encode;
mod http;
mod process;
mod repairs;
mod sessions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raftlookupd_raft::storage::error::IoErrorCounts;
use raftlookupd_raft::storage::registry::db::{Gaps, ProducerStates, QueryContext, Stranded};
use raftlookupd_raft::{NodeHandle, NodeMetrics};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::net::accept::ConnectionLimiter;
use encode::Encoder;
use http::HttpMetrics;
use process::BackupMetrics;
use repairs::RepairMetrics;
use sessions::{CommandMetrics, SessionMetrics};

pub(crate) use encode::MetricsFormat;
pub(crate) use http::ReadKind;
pub(crate) use repairs::{RepairCounts, RepairResult};
pub(crate) use sessions::{CommandKind, CommandResult, SessionCounts, SessionEvent};

/// How long a scrape waits for an earlier scrape: less than Prometheus' scrape timeout.
const SCRAPE_QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The counters of one member.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) http: HttpMetrics,
    pub(crate) backups: BackupMetrics,
    sessions: SessionMetrics,
    commands: CommandMetrics,
    repairs: RepairMetrics,
    started_at: SystemTime,
    /// By the flag that names the file, in seconds.
    certificate_periods: Mutex<BTreeMap<&'static str, Range<u64>>>,
    /// Held by the scrape in progress.
    scrape_permit: Arc<Semaphore>,
}

/// The results of the queries that take several steps, and therefore run before a scrape is encoded.
#[derive(Default)]
pub(crate) struct RegistryScans {
    pub(crate) producers: ProducerStates,
    pub(crate) gaps: Gaps,
    pub(crate) stranded: Stranded,
}

/// Everything that is read at a scrape.
pub(crate) struct ScrapeInput<'a> {
    /// `None` until the registry has loaded.
    pub(crate) node: Option<(&'a NodeHandle, QueryContext)>,
    pub(crate) scans: &'a RegistryScans,
    pub(crate) sessions: SessionCounts,
    /// `None` if repairs are off.
    pub(crate) repairs: Option<RepairCounts>,
    /// The connection slots of each interface.
    pub(crate) connections: [(&'static str, &'a ConnectionLimiter); 2],
    /// The slots of clients that wait for changes.
    pub(crate) watchers: &'a ConnectionLimiter,
    /// The number of long responses being built.
    pub(crate) responses_in_progress: usize,
    /// Memory held by long responses being built, sent or cached.
    pub(crate) response_bytes: usize,
    /// Memory held by cached responses.
    pub(crate) cache_bytes: usize,
    /// Log lines dropped because standard error was not read.
    pub(crate) dropped_log_lines: usize,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Metrics {
            http: HttpMetrics::default(),
            sessions: SessionMetrics::default(),
            commands: CommandMetrics::default(),
            repairs: RepairMetrics::default(),
            started_at: SystemTime::now(),
            backups: BackupMetrics::default(),
            certificate_periods: Mutex::default(),
            scrape_permit: Arc::new(Semaphore::new(1)),
        }
    }

    pub(crate) fn record_session_event(&self, event: SessionEvent) {
        self.sessions.record(event);
    }

    pub(crate) fn count_session_events(&self, event: SessionEvent) -> u64 {
        self.sessions.count(event)
    }

    pub(crate) fn record_repair(&self, result: RepairResult) {
        self.repairs.record(result);
    }

    /// Counts a command of an nsqd that was valid.
    pub(crate) fn record_command(
        &self,
        command: CommandKind,
        result: CommandResult,
        elapsed: Duration,
    ) {
        self.commands.record(command, result, elapsed);
    }

    /// Records the validity period of the certificate in a file, in seconds. The flag names the file.
    pub(crate) fn set_certificate_period(&self, flag: &'static str, period: Range<u64>) {
        self.certificate_periods.lock().insert(flag, period);
    }

    /// The recorded validity periods of certificates, by flag.
    pub(crate) fn certificate_periods(&self) -> BTreeMap<&'static str, Range<u64>> {
        self.certificate_periods.lock().clone()
    }

    /// Waits until no other scrape is in progress. Returns `None` if that takes too long.
    pub(crate) async fn acquire_scrape_permit(&self) -> Option<OwnedSemaphorePermit> {
        let permit = self.scrape_permit.clone().acquire_owned();
        tokio::time::timeout(SCRAPE_QUEUE_TIMEOUT, permit)
            .await
            .ok()?
            .ok()
    }

    /// Returns all metrics. Those of the registry are missing until it has loaded.
    pub(crate) fn encode(&self, format: MetricsFormat, input: &ScrapeInput<'_>) -> String {
        let mut encoder = Encoder::new(format);
        process::encode_process(&mut encoder, self.started_at);
        let node_metrics = input.node.map(|(node, _)| node.metrics());
        encode_connections(&mut encoder, input, node_metrics.as_ref());
        let status = input.node.map(|(node, _)| node.status());
        cluster::encode_leader(&mut encoder, status.as_ref());
        if let (Some((node, lifetimes)), Some(status), Some(node_metrics)) =
            (input.node, &status, &node_metrics)
        {
            cluster::encode_raft(&mut encoder, status, node_metrics);
            cluster::encode_members(&mut encoder, node, lifetimes, status);
            cluster::encode_peers(&mut encoder, node_metrics);
            cluster::encode_alarms(&mut encoder, node);
            cluster::encode_registry(&mut encoder, node, status);
            cluster::encode_producers(&mut encoder, input.scans.producers);
            cluster::encode_gaps(&mut encoder, &input.scans.gaps);
            cluster::encode_stranded(&mut encoder, status, input.scans);
            process::encode_disk(&mut encoder, status, node_metrics);
        }
        process::encode_io_errors(&mut encoder, IoErrorCounts::current());
        self.sessions.encode(&mut encoder, input.sessions);
        self.commands.encode(&mut encoder);
        self.repairs.encode(&mut encoder, input.repairs);
        self.http.encode(&mut encoder, input);
        self.backups.encode(&mut encoder);
        process::encode_certificates(&mut encoder, &self.certificate_periods());
        encoder.finish()
    }
}

fn encode_connections(
    encoder: &mut Encoder,
    input: &ScrapeInput<'_>,
    node_metrics: Option<&NodeMetrics>,
) {
    let limiter = || input.connections.into_iter();
    encoder.gauge_by_label(
        "nsqlookup_connections",
        "Open connections by interface",
        "interface",
        limiter().map(|(name, limiter)| (name, limiter.open_count())),
    );
    encoder.gauge_by_label(
        "nsqlookup_connections_limit",
        "Limit of open connections by interface; at the limit, the clients with the most connections are \
         disconnected first. The limit for HTTP includes the connections that no nsqd uses",
        "interface",
        limiter().map(|(name, limiter)| (name, limiter.limit())),
    );
    let mut denied = encoder.counter_family(
        "nsqlookup_connections_denied_total",
        "Connections that were closed to make room for other clients (idle if between two requests, else displaced), \
         refused at a limit, or not allowed",
    );
    for (interface, limiter) in limiter() {
        for (reason, count) in limiter.denied_counts() {
            denied.sample(&[("interface", interface), ("how", reason)], count);
        }
    }
    for (reason, count) in node_metrics
        .into_iter()
        .flat_map(|node_metrics| node_metrics.denied_connections)
    {
        denied.sample(&[("interface", "peer"), ("how", reason)], count);
    }
    encoder.gauge(
        "nsqlookup_watchers",
        "Clients waiting for changes through /watch or a long poll",
        input.watchers.open_count(),
    );
    encoder.gauge(
        "nsqlookup_watchers_limit",
        "Maximum number of clients waiting for changes; additional clients get status 503",
        input.watchers.limit(),
    );
    encoder.counter(
        "nsqlookup_log_lines_lost_total",
        "Log lines dropped because standard error was not read fast enough",
        input.dropped_log_lines,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_scrape_does_not_wait_indefinitely_for_another() {
        let metrics = Metrics::new();
        let first = metrics.acquire_scrape_permit().await;
        assert!(first.is_some() && metrics.acquire_scrape_permit().await.is_none());
        drop(first);
        assert!(metrics.acquire_scrape_permit().await.is_some());
    }
}
