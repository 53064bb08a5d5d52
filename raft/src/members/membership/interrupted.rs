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

use super::Membership;
use crate::peer::message::{RemoteError, RpcResult};

/// Interval between checks for interrupted changes.
const INTERVAL: Duration = Duration::from_millis(500);

/// A leader without a quorum for this long cannot complete anything.
const QUORUM: Duration = Duration::from_secs(1);

impl Membership {
    /// Completes interrupted changes while this member leads. Runs for as long as the member does.
    pub(crate) async fn complete_interrupted_changes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let incomplete = self.view.voter_change().is_some() || !self.leaving().is_empty();
            if !incomplete || !self.view.leads_with_quorum(QUORUM) {
                continue;
            }
            // Every change holds this lock until it is complete.
            let _one_at_a_time = self.changing.lock().await;
            if let Err(declined) = self.complete_change().await {
                tracing::debug!(%declined, "an interrupted membership change is not complete yet");
            }
        }
    }

    /// Completes the last change, if it was interrupted. The caller holds `changing`.
    pub(super) async fn complete_change(&self) -> RpcResult<()> {
        let mut gone = self.leaving();
        if let Some(change) = self.view.voter_change() {
            if !change.after.contains(&self.view.me()) {
                // A leader cannot remove itself, so the next leader completes the change (compare the thesis, 4.2.2).
                let handed = self.handover.hand_over(None).await;
                let stayed = handed.map_err(|stayed| RemoteError::Refused(stayed.to_string()));
                return stayed.and(Err(RemoteError::NotLeader));
            }
            // A voter only loses its vote when it is removed or replaced.
            gone.extend(change.before.difference(&change.after));
            let voters = ChangeMembers::ReplaceAllVoters(change.after);
            self.change_keeping(voters).await?;
            tracing::info!("completed an interrupted change of the voters");
        }
        for member in gone {
            self.erase(member).await?;
            tracing::info!(id = member, "completed the interrupted removal of a member");
        }
        Ok(())
    }

    /// Learners whose removal is recorded in the registry, but that are still in the membership.
    fn leaving(&self) -> BTreeSet<MemberId> {
        let (members, voters) = (self.view.nodes(), self.view.voters());
        let others = members.into_keys().filter(|id| !voters.contains(id));
        self.state.read(|db| {
            let is_removed = |id: &MemberId| db.member(*id).is_some_and(|row| row.removed);
            others.filter(is_removed).collect()
        })
    }

    /// Removes a learner. The registry records the removal first, so that the id is never reused.
    pub(super) async fn erase(&self, member: MemberId) -> RpcResult<()> {
        let removal = vec![Event::RemoveMember { member }];
        self.proposer.submit_own(removal).await?;
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([member])))
            .await
    }
}
