//! Forwards an operator's change to the leader, which may be this member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::change::{Changed, MembershipChange, Progress};
use crate::cluster::view::View;
use crate::error::{Error, Result};
use crate::members::membership::{Membership, find};
use crate::peer::client::{ANSWER, CallError, PeerClient};
use crate::peer::message::{ProgressRequest, RemoteError, RpcResult, TimedChangeRequest};
use crate::read::barrier::Rounds;
use crate::read::clock::ClusterClock;
use crate::types::PeerNode;

/// Interval between requests, unless another leader becomes known earlier.
const RETRY: Duration = Duration::from_millis(100);

/// Without a leader for this long, or for several elections if that is longer, there is no quorum.
const HOPELESS: Duration = Duration::from_secs(5);

/// Sends membership changes to the leader, local or remote.
pub(crate) struct ChangeLink {
    pub(crate) view: View,
    pub(crate) membership: Arc<Membership>,
    pub(crate) peers: PeerClient,
    pub(crate) clock: Arc<ClusterClock>,
}

impl ChangeLink {
    /// Retries the change until a leader reports its outcome. The change is sent only after a leader has confirmed its
    /// quorum, so [`Error::NoQuorum`] means that it was never sent. Once sent, the change may be in the log whatever
    /// the response was, because a leader that responds with [`RemoteError::NotLeader`] may have lost its quorum
    /// halfway.
    pub(crate) async fn change(
        &self,
        change: MembershipChange,
        deadline: Duration,
    ) -> Result<Changed> {
        let begun = Instant::now();
        let to_remove = self.member_to_remove(&change);
        let quorum_timeout = HOPELESS.max(4 * self.view.lost_after()).min(deadline);
        tokio::time::timeout(quorum_timeout, self.wait_for_quorum())
            .await
            .map_err(|_| Error::NoQuorum)?;
        let mut repeated = false;
        loop {
            let left = deadline.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return Err(Error::OutcomeUnknown);
            }
            match self.ask(change.clone(), left).await {
                Some(Ok(changed)) => return Ok(changed),
                Some(Err(RemoteError::Refused(reason))) => {
                    return Err(Error::ChangeRefused(reason));
                }
                Some(Err(RemoteError::UnknownMember(reason))) => {
                    // An earlier attempt removed it, but the response was lost, or another leader
                    // completed the removal.
                    let removed = to_remove.filter(|_| repeated);
                    return removed.ok_or(Error::UnknownMember(reason));
                }
                Some(Err(_)) | None => {}
            }
            repeated = true;
            self.view.leader_changed(RETRY.min(left)).await;
        }
    }

    /// Waits until a leader provides a read index. Unlike a barrier, this does not wait for the entries, so it also
    /// works at a member that cannot store them.
    async fn wait_for_quorum(&self) {
        while self.membership.rounds.index().await.is_none() {
            self.view.leader_changed(RETRY).await;
        }
    }

    /// The member to be removed, if this member knows it.
    fn member_to_remove(&self, change: &MembershipChange) -> Option<Changed> {
        let MembershipChange::Remove { member, .. } = change else {
            return None;
        };
        find(&self.view.nodes(), member)
            .ok()
            .map(|(id, PeerNode { name, .. })| Changed { id, name })
    }

    /// Sends the change to the leader. `None` if it does not respond.
    async fn ask(
        &self,
        change: MembershipChange,
        deadline: Duration,
    ) -> Option<RpcResult<Changed>> {
        if self.view.leads() {
            let changed = self.membership.change_for_operator(change);
            return tokio::time::timeout(deadline, changed).await.ok();
        }
        let (id, leader) = self.view.other_leader()?;
        let sent = self.clock.now();
        let change = TimedChangeRequest { change, sent };
        match self.peers.call(id, &leader, change, deadline).await {
            Ok(changed) => Some(Ok(changed)),
            Err(CallError::Declined(declined)) => Some(Err(declined)),
            Err(error) => {
                tracing::debug!(leader = leader.name, %error, "the leader did not respond");
                None
            }
        }
    }

    /// The progress of all members; `None` if this member does not lead.
    pub(crate) fn local_progress(&self) -> Option<Vec<Progress>> {
        self.membership.progress().ok()
    }

    /// The progress of all members, if the leader can be reached.
    pub(crate) async fn progress(&self) -> Option<Vec<Progress>> {
        if let Some(progress) = self.local_progress() {
            return Some(progress);
        }
        let (id, leader) = self.view.other_leader()?;
        self.peers
            .call(id, &leader, ProgressRequest, ANSWER)
            .await
            .ok()
    }
}
