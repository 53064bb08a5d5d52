//! Holds the state that HTTP handlers share.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::health::for_people;
use raftlookupd_raft::storage::registry::db::Lifetimes;
use raftlookupd_raft::{Registry, Startup};
use tokio::sync::{Semaphore, watch};

use crate::accept::Slots;
use crate::access::AuthFile;
use crate::durations::millis;
use crate::http::cache::AnswerCache;
use crate::http::error::HttpError;
use crate::http::limits::RequestLimit;
use crate::http::long_answers::LongAnswers;
use crate::logging::Log;
use crate::metrics::Metrics;
use crate::nsqd::keeper::Keeper;

/// How long a request waits for the registry to load.
const LOADING: Duration = Duration::from_millis(500);

/// Limit of concurrent backups.
pub(crate) const BACKUPS: usize = 4;

/// The share of HTTP connections that may wait for changes, in percent. The others are left for
/// lookups.
const WATCHERS: usize = 75;

/// Limits the clients that wait for changes, given the limit of HTTP connections.
pub(crate) fn watch_slots(connections: usize) -> Slots {
    Slots::new("watchers", (connections * WATCHERS / 100).max(1))
}

/// The time after which the outcome of a change is reported as unknown, given how long a round trip between members may
/// take. A change at a follower takes up to eight if it has to dial. nsqadmin waits 5 seconds.
pub(crate) fn change_deadline(round_trip: Duration) -> Duration {
    round_trip
        .saturating_mul(8)
        .clamp(Duration::from_secs(2), Duration::from_secs(4))
}

/// The state of all handlers.
pub(crate) type Shared = Arc<Context>;

/// Shared by all requests.
#[derive(Debug)]
pub(crate) struct Context {
    /// A session without PING for longer is hidden from lookups.
    pub(crate) inactive_producer_timeout: Duration,
    /// How long a tombstone hides a producer.
    pub(crate) tombstone_lifetime: Duration,
    /// See [`change_deadline`].
    pub(crate) change_deadline: Duration,
    /// Connections of the V1 interface, for metrics.
    pub(crate) tcp_slots: Slots,
    /// Limits HTTP connections.
    pub(crate) http_slots: Slots,
    /// Limits the clients that wait for changes.
    pub(crate) watch_slots: Slots,
    /// Limits how many requests each client may send per second; `None` for any number.
    pub(crate) request_limit: Option<RequestLimit>,
    /// The tokens of HTTP clients; `None` if everybody may do everything.
    pub(crate) auth: Option<Arc<AuthFile>>,
    /// The log of this process, whose level can be changed.
    pub(crate) log: Log,
    /// The member's metrics.
    pub(crate) metrics: Arc<Metrics>,
    /// Builds long answers.
    pub(crate) long_answers: LongAnswers,
    /// The answers since the last change of the registry.
    pub(crate) cache: AnswerCache,
    /// Permits for concurrent backups.
    pub(crate) backups: Arc<Semaphore>,
    /// The sessions of nsqds.
    pub(crate) keeper: Keeper,
    /// The registry, once it has loaded.
    pub(crate) registry: watch::Receiver<Option<Registry>>,
    /// What the member waits for until then.
    pub(crate) startup: Startup,
}

impl Context {
    /// Returns the registry, after waiting briefly for it to load.
    pub(crate) async fn registry(&self) -> Result<Registry, HttpError> {
        if let Some(registry) = &*self.registry.borrow() {
            return Ok(registry.clone());
        }
        let mut slot = self.registry.clone();
        let loaded = slot.wait_for(Option::is_some);
        let loaded = tokio::time::timeout(LOADING, loaded).await;
        let registry = loaded.ok().and_then(|slot| slot.ok()?.clone());
        registry.ok_or_else(|| self.loading())
    }

    /// The error while the registry is loading.
    pub(crate) fn loading(&self) -> HttpError {
        HttpError::Loading(self.startup.reason().map(|(reason, since)| {
            let since = for_people(since);
            format!("waiting for {since}: {reason}")
        }))
    }

    /// Returns the current time and the timeouts that queries about producers need.
    pub(crate) fn lifetimes(&self, registry: &Registry) -> Lifetimes {
        Lifetimes {
            now: registry.now(),
            tombstone: millis(self.tombstone_lifetime),
            away: millis(self.inactive_producer_timeout),
        }
    }
}
