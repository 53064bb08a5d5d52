//! Transfers leadership to a follower that has caught up (thesis, 3.10).
//!
//! The leader stops proposing, waits until the transferee has the whole log, stops sending AppendEntries requests, and
//! announces the transfer to all members. With three voters, the transferee is elected within a round trip, since the
//! leader votes for it. With more voters, it is elected when the leader lease has expired at the other followers. Until
//! then, the leader still serves reads. If no member takes over in time, the leader resumes.
//!
//! A leader that shuts down does the same, with one exception. Often all members stop together, so none can take over,
//! and waiting for a transferee would only delay the shutdown.

mod transferee;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::leader_contact::StepDownState;
use crate::cluster_state::view::ClusterView;
use crate::consensus::read_state::ReadState;
use crate::peer::client::{PeerClient, RPC_TIMEOUT};
use crate::peer::message::{DiskStateRequest, StepDownRequest};
use crate::types::{Raft, RaftMetrics};
use crate::write::proposer::Proposer;
use transferee::choose_transferee;

/// How long to wait for the entry in flight. Until that entry is in the log, the transferee may seem to be up to date,
/// but would not get this member's vote.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the transferee has to receive the last entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the election, after the leader lease has expired.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between checks of the transferee's progress.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Interval between checks whether the transferee is shutting down too.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Transfers the leadership of this member.
pub(crate) struct LeadershipTransfer {
    pub(crate) raft: Raft,
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) step_down: Arc<StepDownState>,
    /// How long a follower refuses to vote for another member after it last heard from the leader.
    pub(crate) leader_lease: Duration,
    /// The number of attempts in progress. An operator may request a transfer while the member shuts down or steps
    /// down.
    pub(crate) active_attempts: AtomicUsize,
}

/// The reason why a transfer failed. This member still leads.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransferError {
    /// No other voter can take over.
    #[error("no other voter responds and can accept writes")]
    NoTransferee,
    /// The transferee did not receive the last entries in time.
    #[error("{0} has not caught up")]
    Lagging(String),
    /// The transferee was not elected.
    #[error("{0} was not elected in time")]
    NotElected(String),
}

/// Resumes proposals and AppendEntries requests when the last guard is dropped.
struct TransferGuard<'a>(&'a LeadershipTransfer);

impl<'a> TransferGuard<'a> {
    fn new(transfer: &'a LeadershipTransfer) -> Self {
        transfer.active_attempts.fetch_add(1, Ordering::AcqRel);
        TransferGuard(transfer)
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        if self.0.active_attempts.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.proposer.resume();
            self.0.step_down.end();
        }
    }
}

impl LeadershipTransfer {
    /// Transfers leadership to this follower, or to the [best one](transferee). Returns when another member leads.
    pub(crate) async fn transfer(&self, to: Option<MemberId>) -> Result<MemberId, TransferError> {
        let transferee = match to {
            Some(named) => named,
            None => self
                .select_transferee()
                .await
                .ok_or(TransferError::NoTransferee)?,
        };
        let node = self
            .view
            .node(transferee)
            .ok_or(TransferError::NoTransferee)?;
        self.wait_for_lease().await;
        // The guard also resumes if the caller is cancelled.
        let _guard = TransferGuard::new(self);
        // An entry that is not decided by then waits for a disk. It is in the log, and `lag` counts it.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.proposer.pause_and_drain()).await;
        self.transfer_to(transferee, node.name).await
    }

    async fn transfer_to(
        &self,
        transferee: MemberId,
        name: String,
    ) -> Result<MemberId, TransferError> {
        let started_at = Instant::now();
        while self.lag(transferee) != Some(0) {
            if started_at.elapsed() > CATCH_UP_TIMEOUT {
                return Err(TransferError::Lagging(name));
            }
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        tracing::info!(heir = name, "transferring leadership");
        self.view.contacts().record_transfer(transferee);
        self.step_down.begin();
        self.broadcast_step_down(Some(transferee)).await;
        let elected = self.view.wait_for_other_leader(Some(self.view.own_id()));
        let timeout = self.leader_lease + ELECTION_TIMEOUT;
        match tokio::time::timeout(timeout, elected).await {
            Ok(()) => Ok(self.view.leader().unwrap_or(transferee)),
            Err(_) => Err(TransferError::NotElected(name)),
        }
    }

    /// Steps down without a transferee. Returns whether another member leads within the timeout.
    pub(crate) async fn step_down(&self, timeout: Duration) -> bool {
        let _guard = TransferGuard::new(self);
        self.proposer.pause();
        self.step_down.begin();
        self.broadcast_step_down(None).await;
        let replaced = self.view.wait_for_other_leader(Some(self.view.own_id()));
        tokio::time::timeout(timeout, replaced).await.is_ok()
    }

    /// Waits until this leader may vote for another member. Right after an election, its own lease forbids that.
    async fn wait_for_lease(&self) {
        if let Some(voted) = self.read_state.vote_changed_at() {
            tokio::time::sleep_until(voted + self.leader_lease + CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Timeout for a request to another member. A member that has just died must not delay this member's shutdown for
    /// long.
    fn rpc_timeout(&self) -> Duration {
        self.view.rpc_timeout().min(RPC_TIMEOUT)
    }

    async fn select_transferee(&self) -> Option<MemberId> {
        choose_transferee(&self.view, &self.peers, self.rpc_timeout(), |id| {
            self.lag(id)
        })
        .await
    }

    /// The number of entries a member lacks; `None` if it was never reached, or this member does
    /// not lead.
    pub(crate) fn lag(&self, id: MemberId) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics: &RaftMetrics = &metrics.borrow();
        let matched = metrics.replication.as_ref()?.get(&id).copied().flatten()?;
        let last = metrics.last_log_index.unwrap_or(0);
        Some(last.saturating_sub(matched.index))
    }

    /// Announces to all members that this leader is stepping down.
    async fn broadcast_step_down(&self, transferee: Option<MemberId>) {
        let (mut calls, rpc_timeout) = (JoinSet::new(), self.rpc_timeout());
        for (id, node) in self.view.nodes() {
            if id == self.view.own_id() {
                continue;
            }
            let peers = self.peers.clone();
            calls.spawn(async move {
                let result = peers.call(id, &node, StepDownRequest { transferee }, rpc_timeout).await;
                if let Err(error) = result {
                    tracing::debug!(peer = node.name, %error, "the step-down announcement was not acknowledged");
                }
            });
        }
        calls.join_all().await;
    }
}

/// Transfers leadership to a voter that is not shutting down, if there is one.
pub(crate) async fn transfer_before_shutdown(transfer: &LeadershipTransfer) {
    loop {
        let Some(transferee) = transfer.select_transferee().await else {
            tracing::info!("no other voter can take over the leadership");
            break;
        };
        let result = tokio::select! {
            result = transfer.transfer(Some(transferee)) => result,
            () = wait_until_unavailable(transfer, transferee) => continue,
        };
        let Err(transfer_error) = result else { return };
        tracing::info!(stayed = %transfer_error, "could not transfer leadership before stopping");
        break;
    }
    transfer.step_down.begin();
    transfer.broadcast_step_down(None).await;
}

/// Resolves when a member is shutting down, or does not respond.
async fn wait_until_unavailable(transfer: &LeadershipTransfer, transferee: MemberId) {
    while let Some(node) = transfer.view.node(transferee)
        && transfer
            .peers
            .call(transferee, &node, DiskStateRequest, transfer.rpc_timeout())
            .await
            .is_ok()
    {
        tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
    }
}
