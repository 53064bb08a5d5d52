//! Transfers the leadership at an operator's request, also to let the next leader remove this member.
//!
//! Once the leader has announced a transfer, the election can end at any later time, for example when a slow disk has
//! stored a vote. So the request is no longer refused. Its retries get [`RemoteError::NotLeader`], until the member
//! that forwards it sees another leader, or reports that the outcome is unknown. They start no further transfer, because
//! each would pause writes for seconds.

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use super::{MembershipCoordinator, find_member};
use crate::consensus::observer::{self, Observation};
use crate::election::transfer::TransferError;
use crate::fitness::{Cluster, MAX_QUORUM_AGE};
use crate::membership_change::AffectedMember;
use crate::peer::message::{RemoteError, RpcResult};
use crate::timing::MEMBERSHIP_REQUEST_TIMEOUT;
use crate::types::PeerNode;

/// When this member last stepped down on request, unless that transfer has succeeded.
pub(super) type UndecidedTransfer = Mutex<Option<Instant>>;

impl MembershipCoordinator {
    pub(super) async fn transfer_leadership(&self, to: Option<&str>) -> RpcResult<AffectedMember> {
        self.check_transfer_is_decided()?;
        let members = self.view.nodes();
        let to = to.map(|member| find_member(&members, member)).transpose()?;
        if let Some((id, PeerNode { name, .. })) = to.clone()
            && id == self.view.own_id()
        {
            return Ok(AffectedMember { id, name });
        }
        let cluster = match self.measure().await {
            // The leader's own disk may be the reason why it should go.
            Err(_) if self.view.leads_with_quorum(MAX_QUORUM_AGE) => {
                self.leadership_transfer.cluster()
            }
            measured => measured?,
        };
        let named = to.map(|(id, _)| id);
        let id = self
            .transfer_on_request(cluster, named, |error| error.to_string())
            .await?;
        let name = self.view.name(id);
        Ok(AffectedMember { id, name })
    }

    /// Fails while the request for which this member has stepped down may still be retried. The term does not matter,
    /// because this member may have won the election that followed.
    pub(super) fn check_transfer_is_decided(&self) -> RpcResult<()> {
        let is_retried = |since: Instant| since.elapsed() < MEMBERSHIP_REQUEST_TIMEOUT;
        if self.undecided_transfer.lock().is_some_and(is_retried) {
            return Err(RemoteError::NotLeader);
        }
        Ok(())
    }

    /// Returns the new leader. `describe_refusal` words an error that has changed nothing.
    pub(super) async fn transfer_on_request(
        &self,
        cluster: Cluster,
        named: Option<MemberId>,
        describe_refusal: impl FnOnce(TransferError) -> String,
    ) -> RpcResult<MemberId> {
        let mut has_stepped_down = false;
        let on_step_down = || {
            observer::report(|| Observation::SteppedDownOnRequest);
            has_stepped_down = true;
            *self.undecided_transfer.lock() = Some(Instant::now());
        };
        let transfer = &self.leadership_transfer;
        match transfer.transfer(cluster, named, on_step_down).await {
            Ok(leader) => {
                *self.undecided_transfer.lock() = None;
                Ok(leader)
            }
            Err(error) if has_stepped_down => {
                tracing::warn!(%error, "a requested transfer of the leadership has not succeeded");
                Err(RemoteError::NotLeader)
            }
            Err(error) => Err(RemoteError::Rejected(describe_refusal(error))),
        }
    }
}
