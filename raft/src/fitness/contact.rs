//! Decides whether a peer is in contact with this member, in either direction. PURE.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use super::presence::SignsOfLife;
use crate::timing::request_timeout;

/// When a peer was last in contact with this member.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LastContact {
    /// When this member, as the leader, sent the last message that the peer has acknowledged.
    pub(crate) last_ack: Option<Instant>,
    /// When the peer last responded to any request.
    pub(crate) last_response: Option<Instant>,
    pub(crate) signs_of_life: SignsOfLife,
}

/// The last contact with each peer, as of one moment.
#[derive(Debug, Clone)]
pub(crate) struct ContactSnapshot {
    pub(crate) now: Instant,
    pub(crate) peers: BTreeMap<MemberId, LastContact>,
}

impl ContactSnapshot {
    /// Whether a peer sends requests to this member. If not, its writes would not reach this member as the leader.
    pub(crate) fn has_called(&self, peer: MemberId, leader_lease: Duration) -> bool {
        let timeout = request_timeout(leader_lease);
        self.is_recent(peer, |last| last.signs_of_life.last_request, timeout)
    }

    /// Whether there was this kind of contact with a peer within the timeout.
    pub(super) fn is_recent(
        &self,
        peer: MemberId,
        kind: fn(&LastContact) -> Option<Instant>,
        timeout: Duration,
    ) -> bool {
        let last = self.peers.get(&peer).and_then(kind);
        last.is_some_and(|last| self.is_within(last, timeout))
    }

    pub(crate) fn is_within(&self, since: Instant, timeout: Duration) -> bool {
        self.now.saturating_duration_since(since) < timeout
    }
}
