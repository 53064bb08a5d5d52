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

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::leader_contact::StepDownState;
use crate::cluster_state::view::ClusterView;
use crate::consensus::read_state::ReadState;
use crate::fitness::Cluster;
use crate::fitness::successor::CannotLead;
use crate::peer::client::PeerClient;
use crate::peer::message::StepDownRequest;
use crate::timing::{RPC_TIMEOUT, step_down_timeout};
use crate::types::{PeerNode, Raft, RaftMetrics};
use crate::write::proposer::Proposer;
use transferee::TransfereeSearch;

/// How long to wait for the entry in flight. Until that entry is in the log, the transferee may seem to be up to date,
/// but would not get this member's vote.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the transferee has to receive the last entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The same for a leader that steps down anyway, whose slow writes are an outage already.
const STEP_DOWN_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);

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

/// The reason why a transfer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("no other voter works, accepts writes and reaches a quorum")]
    NoTransferee,
    #[error("{0} cannot lead: {1}")]
    Unfit(String, CannotLead),
    #[error("{0} has not caught up")]
    Lagging(String),
    #[error("{0} was not elected in time")]
    NotElected(String),
    #[error("{0} was not elected, and {1} leads instead")]
    OtherElected(String, String),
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
    /// Whether this member leads under its stored vote. The view names a replaced leader until it has stored its next
    /// vote and truncated its log, which takes as long as its disk hangs.
    pub(crate) fn is_leader(&self) -> bool {
        let voted_for = self.read_state.vote().map(|vote| vote.leader_id.node_id);
        self.view.is_leader() && voted_for == Some(self.view.own_id())
    }

    /// The cluster without a measurement, in which the members that call this one count as working. A leader that is
    /// stopping or ill cannot wait for a commit, and may be the cause of missing acknowledgements.
    pub(crate) fn cluster(&self) -> Cluster {
        let (view, contacts) = (&self.view, self.view.contacts().snapshot());
        let is_calling =
            |id: &MemberId| *id == view.own_id() || contacts.has_called(*id, self.leader_lease);
        Cluster {
            voter_sets: view.voter_sets(),
            working: view.nodes().into_keys().filter(is_calling).collect(),
            broken_links: view.broken_links(),
        }
    }

    /// Begins a search for the next leader.
    pub(super) fn search(&self, cluster: Cluster) -> TransfereeSearch {
        TransfereeSearch {
            view: self.view.clone(),
            peers: self.peers.clone(),
            cluster,
            voters: self.view.other_voters(),
            lags: self.lags(),
            rpc_timeout: self.rpc_timeout(),
        }
    }

    /// Transfers leadership to the best member. Returns when another member leads.
    pub(crate) async fn hand_over(&self) -> Result<MemberId, TransferError> {
        self.transfer(self.cluster(), None, || ()).await
    }

    /// Transfers leadership to the named member, or else to the best one. Returns when another member leads. Calls
    /// `on_step_down` at the moment from which the transfer can take effect, even if this call fails or is dropped.
    pub(crate) async fn transfer(
        &self,
        cluster: Cluster,
        named: Option<MemberId>,
        on_step_down: impl FnOnce(),
    ) -> Result<MemberId, TransferError> {
        let search = self.search(cluster);
        let Some(named) = named else {
            let best = search.choose().await.ok_or(TransferError::NoTransferee)?;
            return self.transfer_to(best, on_step_down).await;
        };
        // Nothing has paused yet, so a refusal costs nothing.
        let unfit = |reason| TransferError::Unfit(self.view.name(named), reason);
        search.check(named).await.map_err(unfit)?;
        match self.transfer_to(named, on_step_down).await? {
            leader if leader == named => Ok(named),
            other => Err(TransferError::OtherElected(
                self.view.name(named),
                self.view.name(other),
            )),
        }
    }

    /// Returns the new leader, which is usually the transferee.
    async fn transfer_to(
        &self,
        transferee: MemberId,
        on_step_down: impl FnOnce(),
    ) -> Result<MemberId, TransferError> {
        let name = self.view.name(transferee);
        self.wait_for_lease().await;
        // The guard also resumes if the caller is cancelled.
        let _guard = TransferGuard::new(self);
        // An entry that is not decided by then waits for a disk. It is in the log, and `lags` counts it.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.proposer.pause_and_drain()).await;
        if !self.catches_up(transferee, CATCH_UP_TIMEOUT).await {
            return Err(TransferError::Lagging(name));
        }
        tracing::info!(heir = name, "transferring leadership");
        on_step_down();
        let timeout = self.leader_lease + ELECTION_TIMEOUT;
        if self.step_down_and_wait(Some(transferee), timeout).await {
            Ok(self.view.leader().unwrap_or(transferee))
        } else {
            Err(TransferError::NotElected(name))
        }
    }

    /// Steps down, whether or not a successor is ready. Returns whether another member leads in time.
    pub(crate) async fn step_down(&self, mut successor: Option<MemberId>) -> bool {
        let _guard = TransferGuard::new(self);
        self.proposer.pause();
        // A successor that lacks entries would not get this member's vote, and the others would wait for it in vain.
        if let Some(id) = successor
            && !self.catches_up(id, STEP_DOWN_CATCH_UP_TIMEOUT).await
        {
            successor = None;
        }
        self.step_down_and_wait(successor, step_down_timeout(self.leader_lease))
            .await
    }

    /// Whether a member has the whole log within the timeout.
    async fn catches_up(&self, id: MemberId, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.lags().get(&id) != Some(&0) {
            if Instant::now() > deadline {
                return false;
            }
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        true
    }

    /// Goes silent, so that the leases of the followers expire, and returns whether another member leads within the
    /// timeout. This member keeps its term and resumes otherwise, because it may be the only voter whose log can win.
    async fn step_down_and_wait(&self, transferee: Option<MemberId>, timeout: Duration) -> bool {
        self.announce_step_down(transferee).await;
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

    /// The number of entries that each member lacks, if this leader has reached it.
    pub(crate) fn lags(&self) -> BTreeMap<MemberId, u64> {
        self.lags_up_to(u64::MAX)
    }

    /// Like [`lags`](Self::lags), but ignores the entries after this index.
    pub(crate) fn lags_up_to(&self, index: u64) -> BTreeMap<MemberId, u64> {
        let metrics = self.raft.metrics();
        let metrics: &RaftMetrics = &metrics.borrow();
        let last = metrics.last_log_index.unwrap_or(0).min(index);
        let followers = metrics.replication.iter().flatten();
        let lags = followers
            .filter_map(|(id, matched)| Some((*id, last.saturating_sub(matched.as_ref()?.index))));
        lags.chain([(self.view.own_id(), 0)]).collect()
    }

    /// Stops sending entries, and tells all members so.
    async fn announce_step_down(&self, transferee: Option<MemberId>) {
        // This member may have been replaced while it was choosing the transferee.
        if !self.is_leader() {
            return;
        }
        if let Some(transferee) = transferee {
            self.view.contacts().record_transfer(transferee);
        }
        self.step_down.begin();
        let rpc_timeout = self.rpc_timeout();
        let announce = |(id, node): (MemberId, PeerNode)| async move {
            let request = StepDownRequest { transferee };
            if let Err(error) = self.peers.call(id, &node, request, rpc_timeout).await {
                tracing::debug!(peer = node.name, %error, "the step-down announcement was not acknowledged");
            }
        };
        join_all(self.view.other_nodes().into_iter().map(announce)).await;
    }
}

/// Transfers leadership to a voter that is not shutting down, if there is one.
pub(crate) async fn transfer_before_shutdown(transfer: &LeadershipTransfer) {
    loop {
        let search = transfer.search(transfer.cluster());
        let Some(transferee) = search.choose().await else {
            tracing::info!("no other voter can take over the leadership");
            break;
        };
        let became_unavailable = async {
            while !matches!(
                search.check(transferee).await,
                Err(CannotLead::Unavailable(_))
            ) {
                tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            result = transfer.transfer_to(transferee, || ()) => result,
            () = became_unavailable => continue,
        };
        let Err(transfer_error) = result else { return };
        tracing::info!(stayed = %transfer_error, "could not transfer leadership before stopping");
        break;
    }
    transfer.announce_step_down(None).await;
}
