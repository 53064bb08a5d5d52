//! Exposes metrics, as OpenMetrics or in Prometheus' text format.
//!
//! Counters are atomics, updated where events happen: lookups and registrations take no lock for them.
//! Everything else is read at each scrape. No metric has a topic or an nsqd as a label, because their
//! number is unlimited.
//!
//! `encode` writes both formats. Each of the other modules has the metrics of one group.

pub(crate) mod cluster;
mod http;
mod page;
mod process;
mod sessions;

use std::sync::Arc;
use std::time::Duration;

use crate::accept::Slots;
use raftlookupd_raft::storage::error::IoErrors;
use raftlookupd_raft::storage::registry::db::{Lifetimes, ProducerStates};
use raftlookupd_raft::{Measures, Registry};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use http::HttpMetrics;
use page::Page;
use process::{BackupMetrics, CertificateMetrics, ProcessMetrics};
use sessions::{CommandMetrics, SessionMetrics};

pub(crate) use http::Read;
pub(crate) use page::Format;
pub(crate) use sessions::{CommandKind, SessionCounts, SessionEvent};

/// How long a scrape waits for an earlier scrape: less than Prometheus' scrape timeout.
const TURN: Duration = Duration::from_secs(5);

/// The counters of one member.
#[derive(Debug)]
pub(crate) struct Metrics {
    http: HttpMetrics,
    sessions: SessionMetrics,
    commands: CommandMetrics,
    process: ProcessMetrics,
    backups: BackupMetrics,
    certificates: CertificateMetrics,
    /// Held by the scrape in progress.
    turn: Arc<Semaphore>,
}

/// Everything that is read at a scrape.
pub(crate) struct Scraped<'a> {
    /// `None` until the registry has loaded.
    pub(crate) registry: Option<(&'a Registry, Lifetimes)>,
    /// Counted in advance, since that takes several steps.
    pub(crate) producers: ProducerStates,
    pub(crate) sessions: SessionCounts,
    /// The connection slots of each interface.
    pub(crate) connections: [(&'static str, &'a Slots); 2],
    /// The slots of clients that wait for changes.
    pub(crate) watchers: &'a Slots,
    /// The number of long responses being built.
    pub(crate) long_answers: usize,
    /// Memory held by long responses being built, sent or cached.
    pub(crate) long_answer_bytes: usize,
    /// Memory held by cached responses.
    pub(crate) cache_bytes: usize,
    /// Log lines dropped because standard error was not read.
    pub(crate) lines_lost: usize,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Metrics {
            http: HttpMetrics::default(),
            sessions: SessionMetrics::default(),
            commands: CommandMetrics::default(),
            process: ProcessMetrics::new(),
            backups: BackupMetrics::default(),
            certificates: CertificateMetrics::default(),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// Sets the paths whose requests are counted separately.
    pub(crate) fn serve(&self, paths: impl Iterator<Item = &'static str>) {
        self.http.serve(paths);
    }

    pub(crate) fn request(&self, path: &str, code: u16, took: Duration) {
        self.http.request(path, code, took);
    }

    /// Counts a client that was disconnected because it did not read.
    pub(crate) fn client_stalled(&self) {
        self.http.stalled();
    }

    pub(crate) fn read(&self, read: Read) {
        self.http.read(read);
    }

    pub(crate) fn session(&self, event: SessionEvent) {
        self.sessions.event(event);
    }

    /// Counts a command of an nsqd whose response was `OK` or `E_UNAVAILABLE`.
    pub(crate) fn command(&self, command: CommandKind, done: bool, took: Duration) {
        self.commands.answered(command, done, took);
    }

    /// Records the time of the newest scheduled backup, in seconds.
    pub(crate) fn backup_taken(&self, seconds: u64) {
        self.backups.taken(seconds);
    }

    /// Counts a failed scheduled backup.
    pub(crate) fn backup_failed(&self) {
        self.backups.failed();
    }

    /// Records when the certificate in a file expires, in seconds. The flag names the file.
    pub(crate) fn certificate_expires(&self, flag: &'static str, seconds: u64) {
        self.certificates.expires(flag, seconds);
    }

    /// Waits until no other scrape is in progress. Returns `None` if that takes too long.
    pub(crate) async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        let turn = self.turn.clone().acquire_owned();
        tokio::time::timeout(TURN, turn).await.ok()?.ok()
    }

    /// Returns all metrics. Those of the registry are missing until it has loaded.
    pub(crate) fn text(&self, format: Format, scraped: &Scraped<'_>) -> String {
        let mut page = Page::new(format);
        self.process.show(&mut page);
        let measures = scraped.registry.map(|(registry, _)| registry.measures());
        show_connections(&mut page, scraped, measures.as_ref());
        let status = scraped.registry.map(|(registry, _)| registry.status());
        cluster::show_leader(&mut page, status.as_ref());
        if let (Some((registry, lifetimes)), Some(status), Some(measures)) =
            (scraped.registry, &status, &measures)
        {
            cluster::show_raft(&mut page, status, measures);
            cluster::show_members(&mut page, registry, lifetimes, status);
            cluster::show_peers(&mut page, measures);
            cluster::show_alarms(&mut page, registry);
            cluster::show_registry(&mut page, registry, status);
            cluster::show_producers(&mut page, scraped.producers);
            process::show_disk(&mut page, status, measures);
        }
        process::show_errors(&mut page, IoErrors::so_far());
        self.sessions.show(&mut page, scraped.sessions);
        self.commands.show(&mut page);
        let (building, bytes) = (scraped.long_answers, scraped.long_answer_bytes);
        self.http
            .show(&mut page, building, bytes, scraped.cache_bytes);
        self.backups.show(&mut page);
        self.certificates.show(&mut page);
        page.finish()
    }
}

fn show_connections(page: &mut Page, scraped: &Scraped<'_>, measures: Option<&Measures>) {
    let slots = || scraped.connections.into_iter();
    page.gauge("nsqlookup_connections", "Open connections by interface")
        .by(
            "interface",
            slots().map(|(name, slots)| (name, slots.taken())),
        );
    page.gauge(
        "nsqlookup_connections_limit",
        "Limit of open connections by interface; at the limit, the clients with the most connections are \
         disconnected first",
    )
    .by(
        "interface",
        slots().map(|(name, slots)| (name, slots.most())),
    );
    let mut denied = page.counter(
        "nsqlookup_connections_denied_total",
        "Connections that were closed to make room for other clients (displaced), refused at a limit, or not allowed",
    );
    for (interface, slots) in slots() {
        for (how, count) in slots.denied() {
            denied.sample(&[("interface", interface), ("how", how)], count);
        }
    }
    for (how, count) in measures
        .into_iter()
        .flat_map(|measures| measures.denied_peers)
    {
        denied.sample(&[("interface", "peer"), ("how", how)], count);
    }
    page.gauge(
        "nsqlookup_watchers",
        "Clients waiting for changes through /watch or a long poll",
    )
    .value(scraped.watchers.taken());
    page.gauge(
        "nsqlookup_watchers_limit",
        "Maximum number of clients waiting for changes; additional clients get status 503",
    )
    .value(scraped.watchers.most());
    page.counter(
        "nsqlookup_log_lines_lost_total",
        "Log lines dropped because standard error was not read fast enough",
    )
    .value(scraped.lines_lost);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_scrape_does_not_wait_indefinitely_for_another() {
        let metrics = Metrics::new();
        let first = metrics.turn().await;
        assert!(first.is_some() && metrics.turn().await.is_none());
        drop(first);
        assert!(metrics.turn().await.is_some());
    }
}
