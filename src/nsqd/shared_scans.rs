//! Shares scans for pending registrations between requests, so that a lookup of pending nsqds costs as little time and
//! memory as a lookup of committed nsqds.
//!
//! Each scope has at most one scan in progress, and keeps its latest result. A request accepts a result whose scan
//! began after every change that preceded the request. Requests that arrive during a scan therefore share the next
//! scan, however often the sessions change.

use std::collections::HashMap;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_raft::storage::registry::db::Revision;
use raftlookupd_raft::storage::registry::values::UnixMillis;

use crate::nsqd::owner::{PendingRegistrations, PendingScope};

/// A result is reused for at most this many milliseconds, because a session falls silent without any change.
const MAX_RESULT_AGE_MS: UnixMillis = 1_000;

/// An outdated result is kept this long. If the next scan finds the same, the responses built from it stay valid.
const RETENTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Clients choose the scopes. Beyond this number of them, scans are not shared.
const MAX_SCOPES: usize = 16 * 1024;

/// What this member knows about the other members' nsqds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryFreshness {
    /// A quorum keeps the registry up to date.
    Current,
    /// The registry has not been confirmed for seconds.
    Stale,
    /// The member has no registry to serve.
    Missing,
}

/// The state that a scan starts from.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScanVersion {
    pub(super) freshness: RegistryFreshness,
    pub(super) registry_revision: Revision,
    pub(super) owner_revision: u64,
    /// The cluster's time.
    pub(super) now: UnixMillis,
}

/// The outcome of one scan.
pub(super) struct ScanResult {
    pub(super) version: ScanVersion,
    /// When a tombstone or a member's absence next changes the result.
    pub(super) expires_at: Option<UnixMillis>,
    pub(super) found: PendingRegistrations,
}

/// The pending registrations of a scope. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedPending {
    /// `None` if nothing is pending.
    found: Option<Arc<PendingRegistrations>>,
    generation: u64,
}

impl SharedPending {
    /// Shares the result of a scan. A later result must have a higher generation.
    pub(crate) fn new(found: PendingRegistrations, generation: u64) -> Self {
        SharedPending {
            found: (!found.is_empty()).then(|| Arc::new(found)),
            generation,
        }
    }

    /// A number that increases whenever the result for the scope changes; `None` if nothing is pending.
    pub(crate) fn generation(&self) -> Option<u64> {
        self.found.as_ref().map(|_| self.generation)
    }
}

impl Deref for SharedPending {
    type Target = PendingRegistrations;

    fn deref(&self) -> &PendingRegistrations {
        static NOTHING: PendingRegistrations = PendingRegistrations::new();
        self.found.as_deref().unwrap_or(&NOTHING)
    }
}

/// The latest result of a scope. Its lock is held during a scan.
type Slot = Arc<tokio::sync::Mutex<Option<Entry>>>;

struct Entry {
    version: ScanVersion,
    time_range: Range<UnixMillis>,
    scanned_at: Instant,
    pending: SharedPending,
}

impl Entry {
    fn satisfies(&self, request: ScanVersion) -> bool {
        self.version.freshness == request.freshness
            && self.version.registry_revision >= request.registry_revision
            && self.version.owner_revision >= request.owner_revision
            && self.time_range.contains(&request.now)
    }
}

/// The latest scan of each scope that was requested recently.
#[derive(Default)]
pub(super) struct SharedScans {
    slots: Mutex<HashMap<PendingScope, Slot>>,
    last_generation: AtomicU64,
}

impl SharedScans {
    /// Returns a result that is at least as new as `request`. Awaits `scan` only if there is no such result.
    pub(super) async fn get(
        &self,
        scope: &PendingScope,
        request: ScanVersion,
        scan: impl Future<Output = ScanResult>,
    ) -> SharedPending {
        let slot = self.slot(scope);
        let mut entry = slot.lock().await;
        if let Some(entry) = entry.as_ref().filter(|entry| entry.satisfies(request)) {
            return entry.pending.clone();
        }
        let ScanResult {
            version,
            expires_at,
            found,
        } = scan.await;
        // Equal registrations do not make equal responses if a registry has appeared in the meantime.
        let unchanged = entry
            .take()
            .filter(|old| old.version.freshness == version.freshness && *old.pending == found);
        let pending = unchanged.map_or_else(
            || SharedPending::new(found, self.last_generation.fetch_add(1, Ordering::Relaxed)),
            |old| old.pending,
        );
        let too_old_at = version.now.saturating_add(MAX_RESULT_AGE_MS);
        let end = expires_at.map_or(too_old_at, |at| at.min(too_old_at));
        *entry = Some(Entry {
            version,
            time_range: version.now.saturating_sub(MAX_RESULT_AGE_MS)..end,
            scanned_at: Instant::now(),
            pending: pending.clone(),
        });
        pending
    }

    fn slot(&self, scope: &PendingScope) -> Slot {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get(scope) {
            return slot.clone();
        }
        let slot = Slot::default();
        if slots.len() < MAX_SCOPES {
            slots.insert(scope.clone(), slot.clone());
        }
        slot
    }

    /// The number of scopes whose results are kept.
    pub(super) fn len(&self) -> usize {
        self.slots.lock().len()
    }

    /// Frees the results that no request has needed recently.
    pub(super) fn remove_unused(&self, now: Instant) {
        let is_recent = |entry: &Entry| now.duration_since(entry.scanned_at) < RETENTION_TIMEOUT;
        self.slots.lock().retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot
                    .try_lock()
                    .is_ok_and(|entry| entry.as_ref().is_some_and(is_recent))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCOPE: PendingScope = PendingScope::Topics;

    const FIRST: ScanVersion = ScanVersion {
        freshness: RegistryFreshness::Missing,
        registry_revision: 0,
        owner_revision: 1,
        now: 10_000,
    };

    /// A scan that takes two steps, and finds one topic.
    async fn scan(version: ScanVersion, topic: &str) -> ScanResult {
        tokio::task::yield_now().await;
        let found = PendingRegistrations {
            topics: [topic.into()].into(),
            ..PendingRegistrations::new()
        };
        ScanResult {
            version,
            expires_at: None,
            found,
        }
    }

    fn revised(owner_revision: u64) -> ScanVersion {
        ScanVersion {
            owner_revision,
            ..FIRST
        }
    }

    #[tokio::test]
    async fn requests_that_arrive_during_a_scan_share_the_next_one() {
        let scans = SharedScans::default();
        let (first, second, third) = tokio::join!(
            scans.get(&SCOPE, FIRST, scan(FIRST, "a")),
            scans.get(&SCOPE, revised(2), scan(revised(3), "b")),
            scans.get(&SCOPE, revised(3), scan(revised(4), "c")),
        );
        assert!(first.topics.contains("a") && second.topics.contains("b"));
        assert!(std::ptr::eq(&*second, &*third));
        assert!(first.generation() < second.generation());
    }

    #[tokio::test]
    async fn every_kind_of_change_causes_a_new_scan() {
        let changes: [fn(&mut ScanVersion); 4] = [
            |version| version.freshness = RegistryFreshness::Stale,
            |version| version.registry_revision += 1,
            |version| version.owner_revision += 1,
            |version| version.now += MAX_RESULT_AGE_MS,
        ];
        for change in changes {
            let (scans, mut later) = (SharedScans::default(), FIRST);
            change(&mut later);
            scans.get(&SCOPE, FIRST, scan(FIRST, "a")).await;
            let found = scans.get(&SCOPE, later, scan(later, "b")).await;
            assert!(found.topics.contains("b"), "{later:?}");
        }
    }

    #[tokio::test]
    async fn an_equal_result_keeps_its_generation_unless_a_registry_has_appeared() {
        let scans = SharedScans::default();
        let generation = async |version| {
            let found = scans.get(&SCOPE, version, scan(version, "a")).await;
            found.generation()
        };
        let first = generation(FIRST).await;
        assert_eq!(generation(revised(2)).await, first);
        let loaded = ScanVersion {
            freshness: RegistryFreshness::Current,
            ..FIRST
        };
        assert!(generation(loaded).await > first);
    }

    #[tokio::test]
    async fn results_are_limited_in_number_and_age() {
        let scans = SharedScans::default();
        scans.get(&SCOPE, FIRST, scan(FIRST, "a")).await;
        let scanned_at = Instant::now();
        scans.remove_unused(scanned_at);
        assert_eq!(scans.len(), 1);
        for number in 0..MAX_SCOPES {
            scans.slot(&PendingScope::Lookup(number.to_string().into()));
        }
        assert_eq!(scans.len(), MAX_SCOPES);
        scans.remove_unused(scanned_at + RETENTION_TIMEOUT);
        assert_eq!(scans.len(), 0);
    }
}
