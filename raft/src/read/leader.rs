//! Responds to a follower's request for a read index or a lease (thesis, 6.4). `barrier::read_index` sends these
//! requests, and explains why the index is safe.

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::consensus::observer;
use crate::consensus::replication::ReadSignals;
use crate::peer::message::{LeaseResponse, ReadIndexResponse};
use crate::read::barrier::{Barrier, LEADER_ROUND_TRIPS, ReadIndexSource};
use crate::read::clock::ClusterClock;
use crate::types::{LeaderId, Raft};

/// The leader's side of ReadIndex.
pub(crate) struct ReadIndexServer<'a> {
    pub(crate) raft: &'a Raft,
    pub(crate) source: &'a ReadIndexSource,
    pub(crate) barrier: &'a Barrier,
    pub(crate) read_signals: &'a ReadSignals,
    pub(crate) clock: &'a ClusterClock,
    pub(crate) grants_leases: bool,
}

impl ReadIndexServer<'_> {
    /// Provides a read index once a quorum has confirmed this leader since the follower's request.
    pub(crate) async fn read_index(
        &self,
        from: MemberId,
        leader: LeaderId,
    ) -> Option<ReadIndexResponse> {
        let source = self.source;
        // Taken before the quorum is checked: members must confirm the leader after this point.
        let index = source.read_index(leader)?;
        self.read_signals.for_follower(from).notify_one();
        if source.view.contacts().take_missed_append(from) {
            // The follower has probably restarted, and serves nsqds after the next heartbeat.
            let _ = self.raft.trigger().heartbeat().await;
        }
        if !self.barrier.has_registry_matched() {
            return None;
        }
        let is_confirmed = self.source.is_quorum_with(from)
            || self
                .barrier
                .wait_for_next_round(LEADER_ROUND_TRIPS * source.view.rpc_timeout())
                .await
                .is_ok();
        // The barrier also succeeds if this member has been deposed, and follows the next leader. That says nothing about
        // the index above. Votes only rise, so a member that still has this one has had it throughout the round.
        let still_leads = is_confirmed && source.has_voted_for(leader);
        observer::report_confirmation(leader, still_leads).then(|| ReadIndexResponse {
            index,
            time: self.clock.now(),
        })
    }

    /// Provides a read index, with a lease if a quorum has held its votes since the follower's request.
    pub(crate) async fn read_index_with_lease(
        &self,
        from: MemberId,
        leader: LeaderId,
    ) -> Option<LeaseResponse> {
        let (read_state, received_at) = (&self.source.read_state, Instant::now());
        let read_index = self.read_index(from, leader).await?;
        let is_lease_granted = self.grants_leases
            && read_state.hold_vote(leader)
            && (self.source.is_quorum_with(from)
                || read_state.leases().has_lease_requested_since(received_at))
            && read_state
                .leases()
                .grant(from, read_index.index, Instant::now());
        Some(LeaseResponse {
            read_index,
            is_lease_granted,
        })
    }
}
