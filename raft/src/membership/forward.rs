//! Forwards an operator's change to the leader, which may be this member.
//!
//! An attempt without a response may have taken effect. The change is then repeated only while this member does not see
//! its effect, and the refusal of a later attempt is reported only if nothing has changed since the first attempt.

mod effect;

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::error::{Error, Result};
use crate::membership::changes::MembershipCoordinator;
use crate::membership_change::{AffectedMember, MembershipChange, ReplicationProgress};
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{ProgressRequest, RemoteError, RpcResult, TimedChangeRequest};
use crate::read::barrier::{FetchReadIndex, ReadIndexClient};
use crate::read::clock::ClusterClock;
use crate::timing::RPC_TIMEOUT;
use effect::{AppliedMembers, Observation};

/// Interval between requests, unless another leader becomes known earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Without a leader for this long, or for several elections if that is longer, there is no quorum.
const MIN_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends membership changes to the leader, local or remote.
pub(crate) struct ChangeForwarder {
    pub(crate) view: ClusterView,
    pub(crate) membership: Arc<MembershipCoordinator>,
    pub(crate) read_index_client: ReadIndexClient,
    pub(crate) peers: PeerClient,
    pub(crate) clock: Arc<ClusterClock>,
}

impl ChangeForwarder {
    /// Retries the change until its outcome is known. The change is sent only after a leader has confirmed its
    /// quorum, so [`Error::NoQuorum`] means that it was never sent. Once sent, the change may be in the log whatever
    /// the response was, because a leader that responds with [`RemoteError::NotLeader`] may have lost its quorum
    /// halfway.
    pub(crate) async fn forward(
        &self,
        change: MembershipChange,
        timeout: Duration,
    ) -> Result<AffectedMember> {
        let deadline = Instant::now() + timeout;
        let quorum_timeout = MIN_QUORUM_TIMEOUT
            .max(4 * self.view.leader_loss_timeout())
            .min(timeout);
        let (index, before) = tokio::time::timeout(quorum_timeout, self.observe_with_leader())
            .await
            .map_err(|_| Error::NoQuorum)?;
        let is_transfer = matches!(change, MembershipChange::TransferLeader { .. });
        let (mut leader, mut is_retry) = (before.leader_id(), false);
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(Error::OutcomeUnknown);
            }
            match self.attempt(leader, change.clone(), remaining).await {
                Some(Err(refusal)) if is_retry => {
                    return self
                        .check_refusal(&change, &before, refusal, deadline)
                        .await;
                }
                Some(outcome) => return outcome,
                None => is_retry = true,
            }
            self.view
                .wait_for_leader_change(RETRY_INTERVAL.min(remaining))
                .await;
            let now = self.observe(index);
            if let Some(affected) = now.effect_since(&before, &change) {
                return Ok(affected);
            }
            leader = now.leader_id();
            // The next leader may not know that the request has already cost an election, and would pause writes again.
            if is_transfer
                && leader.is_some()
                && (leader, now.term) != (before.leader_id(), before.term)
            {
                return Err(Error::OutcomeUnknown);
            }
        }
    }

    /// Waits for a leader with a quorum. Returns its read index, and the state before the first attempt.
    async fn observe_with_leader(&self) -> (u64, Observation) {
        let index = self.wait_for_quorum().await;
        // A member that cannot catch up forwards the change too, but will not recognize its effect on the members.
        let _ = tokio::time::timeout(self.view.rpc_timeout(), self.wait_applied(index)).await;
        self.view.wait_for_other_leader(None).await;
        (index, self.observe(index))
    }

    /// The outcome of a change whose retry was refused, possibly because an earlier attempt has made the change.
    async fn check_refusal(
        &self,
        change: &MembershipChange,
        before: &Observation,
        refusal: Error,
        deadline: Instant,
    ) -> Result<AffectedMember> {
        // This needs no entries, which a member that has removed itself no longer receives.
        if let (MembershipChange::Remove { member, .. }, Error::UnknownMember(_)) =
            (change, &refusal)
            && let Some(removed) = before.member(member)
        {
            return Ok(removed);
        }
        let catch_up = async {
            let index = self.wait_for_quorum().await;
            self.wait_applied(index).await;
            self.observe(index)
        };
        let now = tokio::time::timeout_at(deadline, catch_up)
            .await
            .map_err(|_| Error::OutcomeUnknown)?;
        match now.effect_since(before, change) {
            Some(affected) => Ok(affected),
            None if now.rules_out_effect_since(before, change) => Err(refusal),
            None => Err(Error::OutcomeUnknown),
        }
    }

    /// Waits until a leader provides a read index, and returns it. Unlike a barrier, this does not wait for the entries,
    /// so it also works at a member that cannot store them.
    async fn wait_for_quorum(&self) -> u64 {
        loop {
            if let Some(index) = self.read_index_client.fetch_read_index().await {
                return index;
            }
            self.view.wait_for_leader_change(RETRY_INTERVAL).await;
        }
    }

    /// Waits until this member has applied the read index and its newest membership, or stops.
    async fn wait_applied(&self, read_index: u64) {
        let index = read_index.max(self.view.membership_index());
        self.membership.state.wait_applied(index).await;
    }

    fn observe(&self, read_index: u64) -> Observation {
        let (nodes, index) = (self.view.nodes(), self.view.membership_index());
        let is_applied = self.membership.state.applied_index() >= read_index.max(index);
        // In this order, a former leader is never seen with its successor's term.
        let (term, leader) = (self.view.term(), self.view.leader());
        Observation {
            leader: leader.map(|id| AffectedMember {
                id,
                name: self.view.name(id),
            }),
            term,
            members: is_applied.then_some(AppliedMembers { index, nodes }),
        }
    }

    /// Makes one attempt. `None` if its outcome is unknown.
    async fn attempt(
        &self,
        leader: Option<MemberId>,
        change: MembershipChange,
        timeout: Duration,
    ) -> Option<Result<AffectedMember>> {
        match self.send_to_leader(leader?, change, timeout).await? {
            Ok(affected) => Some(Ok(affected)),
            Err(RemoteError::Rejected(reason)) => Some(Err(Error::ChangeRejected(reason))),
            Err(RemoteError::UnknownMember(reason)) => Some(Err(Error::UnknownMember(reason))),
            Err(_) => None,
        }
    }

    /// Sends the change to the leader. `None` if it does not respond.
    async fn send_to_leader(
        &self,
        id: MemberId,
        change: MembershipChange,
        timeout: Duration,
    ) -> Option<RpcResult<AffectedMember>> {
        if id == self.view.own_id() {
            let changed = self.membership.apply_operator_change(change);
            return tokio::time::timeout(timeout, changed).await.ok();
        }
        let leader = self.view.node(id)?;
        let sent_at = self.clock.now();
        let change = TimedChangeRequest { change, sent_at };
        let peers = self.peers.without_resending();
        match peers.call(id, &leader, change, timeout).await {
            Ok(changed) => Some(Ok(changed)),
            Err(CallError::Remote(remote_error)) => Some(Err(remote_error)),
            Err(error) => {
                tracing::debug!(leader = leader.name, %error, "the leader did not respond");
                None
            }
        }
    }

    /// The progress of all members; `None` if this member does not lead.
    pub(crate) fn local_progress(&self) -> Option<Vec<ReplicationProgress>> {
        self.membership.progress().ok()
    }

    /// The progress of all members, if the leader can be reached.
    pub(crate) async fn progress(&self) -> Option<Vec<ReplicationProgress>> {
        if let Some(progress) = self.local_progress() {
            return Some(progress);
        }
        let (id, leader) = self.view.remote_leader()?;
        self.peers
            .call(id, &leader, ProgressRequest, RPC_TIMEOUT)
            .await
            .ok()
    }
}
