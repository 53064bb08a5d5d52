//! Forwards an operator's change to the leader, which may be this member.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::error::{Error, Result};
use crate::membership::changes::{MembershipCoordinator, find_member};
use crate::membership_change::{AffectedMember, MembershipChange, ReplicationProgress};
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{ProgressRequest, RemoteError, RpcResult, TimedChangeRequest};
use crate::read::barrier::{FetchReadIndex, ReadIndexClient};
use crate::read::clock::ClusterClock;
use crate::timing::RPC_TIMEOUT;
use crate::types::PeerNode;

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
    /// Retries the change until a leader reports its outcome. The change is sent only after a leader has confirmed its
    /// quorum, so [`Error::NoQuorum`] means that it was never sent. Once sent, the change may be in the log whatever
    /// the response was, because a leader that responds with [`RemoteError::NotLeader`] may have lost its quorum
    /// halfway.
    pub(crate) async fn forward(
        &self,
        change: MembershipChange,
        timeout: Duration,
    ) -> Result<AffectedMember> {
        let started_at = Instant::now();
        let to_remove = self.member_to_remove(&change);
        let adds_new_member =
            matches!(change, MembershipChange::Add { .. }) && self.member_to_add(&change).is_none();
        let quorum_timeout = MIN_QUORUM_TIMEOUT
            .max(4 * self.view.leader_loss_timeout())
            .min(timeout);
        tokio::time::timeout(quorum_timeout, self.wait_for_quorum())
            .await
            .map_err(|_| Error::NoQuorum)?;
        let is_transfer = matches!(change, MembershipChange::TransferLeader { .. });
        let leader_changes = self.view.leader_changes();
        let mut is_retry = false;
        loop {
            let remaining = timeout.saturating_sub(started_at.elapsed());
            // Each election pauses writes, so a transferee that keeps losing gets only a second chance.
            let has_lost_twice = is_transfer && self.view.leader_changes() >= leader_changes + 2;
            if remaining.is_zero() || has_lost_twice {
                return Err(Error::OutcomeUnknown);
            }
            match self.send_to_leader(change.clone(), remaining).await {
                Some(Ok(changed)) => return Ok(changed),
                Some(Err(RemoteError::Rejected(reason))) if is_retry && adds_new_member => {
                    // An earlier attempt may have announced the member, which has joined since.
                    if !self.catches_up_by(started_at + timeout).await {
                        return Err(Error::OutcomeUnknown);
                    }
                    return self
                        .member_to_add(&change)
                        .ok_or(Error::ChangeRejected(reason));
                }
                Some(Err(RemoteError::Rejected(reason))) => {
                    return Err(Error::ChangeRejected(reason));
                }
                Some(Err(RemoteError::UnknownMember(reason))) => {
                    // An earlier attempt removed it, but the response was lost, or another leader
                    // completed the removal.
                    let removed = to_remove.filter(|_| is_retry);
                    return removed.ok_or(Error::UnknownMember(reason));
                }
                Some(Err(_)) | None => {}
            }
            is_retry = true;
            self.view
                .wait_for_leader_change(RETRY_INTERVAL.min(remaining))
                .await;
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

    /// Whether this member applies, before the deadline, all entries that are committed now.
    async fn catches_up_by(&self, deadline: Instant) -> bool {
        let catch_up = async {
            let index = self.wait_for_quorum().await;
            self.membership.state.wait_applied(index).await
        };
        tokio::time::timeout_at(deadline, catch_up).await == Ok(true)
    }

    /// The member with the name and address to be added, if this member knows it.
    fn member_to_add(&self, change: &MembershipChange) -> Option<AffectedMember> {
        let MembershipChange::Add { name, address } = change else {
            return None;
        };
        let mut nodes = self.view.nodes().into_iter();
        let (id, node) = nodes.find(|(_, node)| node.name == *name && node.address == *address)?;
        Some(AffectedMember {
            id,
            name: node.name,
        })
    }

    /// The member to be removed, if this member knows it.
    fn member_to_remove(&self, change: &MembershipChange) -> Option<AffectedMember> {
        let MembershipChange::Remove { member, .. } = change else {
            return None;
        };
        let (id, PeerNode { name, .. }) = find_member(&self.view.nodes(), member).ok()?;
        Some(AffectedMember { id, name })
    }

    /// Sends the change to the leader. `None` if it does not respond.
    async fn send_to_leader(
        &self,
        change: MembershipChange,
        timeout: Duration,
    ) -> Option<RpcResult<AffectedMember>> {
        if self.view.is_leader() {
            let changed = self.membership.apply_operator_change(change);
            return tokio::time::timeout(timeout, changed).await.ok();
        }
        let (id, leader) = self.view.remote_leader()?;
        let sent_at = self.clock.now();
        let change = TimedChangeRequest { change, sent_at };
        match self.peers.call(id, &leader, change, timeout).await {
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
