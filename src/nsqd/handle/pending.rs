//! Finds the pending registrations for readers, and tells watchers when those may have changed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb};
use tokio::sync::watch;

use super::{MAX_STALENESS, OwnerHandle, read_or_empty};
use crate::nsqd::owner::{PendingRegistrations, PendingScan, PendingScope};
use crate::nsqd::protocol::is_valid_name;
use crate::nsqd::shared_scans::{RegistryFreshness, ScanResult, ScanVersion, SharedPending};

impl RegistryFreshness {
    /// The state of a registry that may have missed changes for this long.
    pub(crate) fn with_staleness(staleness: Duration) -> Self {
        if staleness < MAX_STALENESS {
            RegistryFreshness::Current
        } else {
            RegistryFreshness::Stale
        }
    }
}

impl OwnerHandle {
    /// Whether responses may differ from a registry in this state. Does not lock the owner.
    pub(crate) fn may_have_pending(&self, freshness: RegistryFreshness) -> bool {
        freshness == RegistryFreshness::Stale
            || self.pending.may_exist.load(Ordering::Acquire)
            || self.pending.is_recovering.load(Ordering::Acquire)
                && read_or_empty(self.node.borrow().as_ref(), RegistrationDb::has_releases)
    }

    /// Finds the pending registrations in a scope. Read the registry for the response afterwards.
    pub(crate) async fn find_pending(
        &self,
        scope: &PendingScope,
        freshness: RegistryFreshness,
        context: QueryContext,
    ) -> SharedPending {
        let topic = scope.topic();
        if topic.is_some_and(|topic| !is_valid_name(topic.as_bytes())) {
            return SharedPending::default();
        }
        // The registry may have appeared since the request began, but its response will not contain it.
        let node = self
            .node()
            .filter(|_| freshness != RegistryFreshness::Missing);
        let node = node.as_ref();
        let current_version = || ScanVersion {
            freshness,
            registry_revision: read_or_empty(node, |db| {
                topic.map_or(db.revision(), |topic| db.topic_revision(topic))
            }),
            owner_revision: self.pending.revision.load(Ordering::Acquire),
            now: context.now,
        };
        let scan = async {
            let version = current_version();
            let has_quorum = freshness == RegistryFreshness::Current;
            let mut scan = PendingScan::new(scope.clone(), context, has_quorum);
            loop {
                if let Some(found) = self.step_scan(&mut scan, node) {
                    let next_expiry = |db: &RegistrationDb| db.next_expiry(topic?, context);
                    return ScanResult {
                        version,
                        expires_at: read_or_empty(node, next_expiry),
                        found,
                    };
                }
                // Commands of nsqds need the owner, too.
                tokio::task::yield_now().await;
            }
        };
        self.pending.scans.get(scope, current_version(), scan).await
    }

    fn step_scan(
        &self,
        scan: &mut PendingScan,
        node: Option<&NodeHandle>,
    ) -> Option<PendingRegistrations> {
        let state = self.lock();
        read_or_empty(node, |db| scan.step(&state.owner, db))
    }

    /// Returns a receiver that is notified when the pending registrations may have changed.
    pub(crate) fn watch_pending(&self) -> watch::Receiver<u64> {
        self.pending.changed.subscribe()
    }

    /// Wakes the watchers if the pending registrations may have changed. In a healthy cluster, no command does that.
    pub(super) fn notify_watchers(&self, node: Option<&NodeHandle>) {
        let staleness = node.map_or(Duration::MAX, NodeHandle::staleness);
        let revision = if self.may_have_pending(RegistryFreshness::with_staleness(staleness)) {
            self.pending.revision.load(Ordering::Acquire)
        } else {
            0
        };
        let update = |known: &mut u64| std::mem::replace(known, revision) != revision;
        self.pending.changed.send_if_modified(update);
    }
}
