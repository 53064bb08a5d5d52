//! Keeps a topic hidden after an outage if its nsqd unregistered it during the outage. PURE.
//!
//! The nsqd could not tell the members that were down. Their claims list it until the leader has recorded those members
//! as away or restarted, which takes seconds. A consumer that polled in the meantime would create the topic again.

use std::time::Duration;

use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::Owner;

/// How long outdated claims can outlast an outage. If an nsqd reconnects before they have expired, they stay until its
/// first PING, 15 seconds later.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

/// A release has the time of its batch, which may be built only after the outage, when the previous batch is decided.
const MAX_BATCH_DELAY_MS: UnixMillis = 2_000;

impl Owner {
    /// Whether this member has been without a quorum recently. Each start counts as such an outage.
    pub fn is_recovering(&self) -> bool {
        self.outage_end.is_some()
    }

    /// Begins, prolongs or ends the recovery.
    pub(super) fn track_outage(&mut self, has_quorum: bool) {
        let was_recovering = self.is_recovering();
        self.outage_end = if has_quorum {
            let now = self.now.monotonic;
            self.outage_end
                .filter(|end| now < end.monotonic + RECOVERY_PERIOD)
        } else {
            Some(self.now)
        };
        self.overdue.revision += u64::from(self.is_recovering() != was_recovering);
    }

    /// Whether the registry still lists an nsqd for a topic that it unregistered, at any member, before the outage ended.
    pub(super) fn was_unregistered_in_outage(
        &self,
        id: &ProducerId,
        topic: &str,
        db: &RegistrationDb,
    ) -> bool {
        self.outage_end.is_some_and(|end| {
            let released_at = db.topic_released_at(id, topic);
            released_at.is_some_and(|at| at <= end.cluster.saturating_add(MAX_BATCH_DELAY_MS))
                // An nsqd that has connected since has no outdated claims.
                && db.first_attached_at(id).is_some_and(|at| at <= end.cluster)
        })
    }
}
