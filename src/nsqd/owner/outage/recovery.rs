//! Keeps a topic hidden after an outage if its nsqd unregistered it during the outage. PURE.
//!
//! The nsqd could not tell the members that were down. Their claims list it until the leader has recorded those members
//! as away or restarted, which takes seconds. A consumer that polled in the meantime would create the topic again.
//!
//! The [`AbsentScan`](crate::nsqd::owner::producer::AbsentScan) removes such claims for good, but it cannot cover those seconds: it
//! needs a PING, a commit, and a member that is already recorded as away or restarted. It also runs only where the nsqd
//! has a session, whereas this rule hides the topic at every member.

use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use crate::nsqd::owner::Owner;
use crate::text::durations::to_millis;

/// How long before this member has noticed an outage that outage may have begun. A member that was down cannot know. An
/// older release is ignored, because the remaining claim may belong to a second nsqd with the same address.
const MAX_UNNOTICED_OUTAGE_MS: UnixMillis = 300_000;

/// How long after the outage a release may be dated. It has the time of its batch, and a restarted member repeats it at
/// the nsqd's first PING. By the end of this time, the other members are recorded as away, and lose their claims at once.
const MAX_RELEASE_DELAY_MS: UnixMillis = 6_000;

impl Owner {
    /// Whether this member has been without a quorum recently. Each start counts as such an outage.
    pub fn is_recovering(&self) -> bool {
        self.outage.began_at.is_some()
    }

    /// Whether the registry still lists an nsqd for a topic that it unregistered, at any member, in the recent outage.
    pub(super) fn was_unregistered_in_outage(
        &self,
        id: &ProducerId,
        topic: &str,
        db: &RegistrationDb,
    ) -> bool {
        let Some(began_at) = *self.outage.began_at else {
            return false;
        };
        let ended_at = if *self.outage.is_ongoing {
            self.now.monotonic
        } else {
            self.outage.lasted_until
        };
        // Converted only now, because a member that is starting does not know the cluster's time.
        let [start, end] = [began_at, ended_at].map(|time| {
            let age = self.now.monotonic.saturating_sub(time);
            self.now.cluster.saturating_sub(to_millis(age))
        });
        let period = start.saturating_sub(MAX_UNNOTICED_OUTAGE_MS)
            ..=end.saturating_add(MAX_RELEASE_DELAY_MS);
        db.topic_released_at(id, topic).is_some_and(|at| period.contains(&at))
            // An nsqd that has connected since has no outdated claims.
            && db.first_attached_at(id).is_some_and(|at| at <= end)
    }
}
