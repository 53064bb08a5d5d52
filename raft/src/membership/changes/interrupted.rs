//! Completes membership changes that were interrupted. Runs at the leader.
//!
//! A change of the voters takes two log entries (thesis, 4.3). After the first, a quorum needs a majority of both the
//! old and the new voters; the second leaves only the new voters. openraft writes the second entry only while the
//! requester waits. If the leader dies or loses its quorum in between, the cluster stays in the joint configuration,
//! where it may not survive the loss of one of three voters. A removal takes two more entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::MemberId;

use super::MembershipCoordinator;
use crate::fitness::MAX_QUORUM_AGE;
use crate::peer::message::{RemoteError, RpcResult};

/// Interval between checks for interrupted changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl MembershipCoordinator {
    /// Completes interrupted changes while this member leads. Runs for as long as the member does.
    pub(crate) async fn monitor_interrupted_changes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let incomplete =
                self.view.joint_voters().is_some() || !self.half_removed_members().is_empty();
            if !incomplete || !self.view.leads_with_quorum(MAX_QUORUM_AGE) {
                continue;
            }
            // Every change holds this lock until it is complete.
            let _guard = self.change_lock.lock().await;
            if let Err(remote_error) = self.complete_interrupted_change().await {
                tracing::debug!(declined = %remote_error, "an interrupted membership change is not complete yet");
            }
        }
    }

    /// Completes the last change, if it was interrupted. The caller holds `change_lock`.
    pub(super) async fn complete_interrupted_change(&self) -> RpcResult<()> {
        let mut to_remove = self.half_removed_members();
        if let Some(change) = self.view.joint_voters() {
            if !change.new.contains(&self.view.own_id()) {
                // A leader cannot remove itself, so the next leader completes the change (compare the thesis, 4.2.2).
                if let Err(error) = self.leadership_transfer.hand_over().await {
                    tracing::debug!(%error, "could not hand over to a leader that can complete the change");
                }
                // This is no refusal, since the change can still take effect.
                return Err(RemoteError::NotLeader);
            }
            // A voter only loses its vote when it is removed or replaced.
            to_remove.extend(change.old.difference(&change.new));
            let voters = ChangeMembers::ReplaceAllVoters(change.new);
            self.change_retaining_learners(voters).await?;
            tracing::info!("completed an interrupted change of the voters");
        }
        for member in to_remove {
            self.remove_learner(member).await?;
            tracing::info!(id = member, "completed the interrupted removal of a member");
        }
        Ok(())
    }

    /// Learners whose removal is recorded in the registry, but that are still in the membership.
    pub(super) fn half_removed_members(&self) -> BTreeSet<MemberId> {
        let (members, voters) = (self.view.nodes(), self.view.voters());
        let others = members.into_keys().filter(|id| !voters.contains(id));
        self.state.read(|db| {
            let is_removed = |id: &MemberId| db.member(*id).is_some_and(|row| row.removed);
            others.filter(is_removed).collect()
        })
    }

    /// Removes a learner. The registry records the removal first, so that the id is never reused.
    pub(super) async fn remove_learner(&self, member: MemberId) -> RpcResult<()> {
        let removal = vec![Event::RemoveMember { member }];
        self.proposer.submit_leader_events(removal).await?;
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([member])))
            .await
    }
}
