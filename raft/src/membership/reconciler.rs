//! Asks the leader to record this member's address and to promote it to a voter, until the membership shows both.

mod initial_cluster;
mod removal;

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;

use crate::cluster_state::view::ClusterView;
use crate::fitness::is_running;
use crate::log_limiter::LogRateLimiter;
use crate::membership::address::broadcast_address;
use crate::membership::changes::MembershipCoordinator;
use crate::monitor::link_probe::report_distances;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::identity::handshake::ConnectionRefusal;
use crate::peer::message::{Hello, PromoteRequest, RemoteError};
use crate::timing::{CONNECT_AND_RPC_TIMEOUT, PROMOTE_TIMEOUT};
use crate::types::PeerNode;

pub(crate) use initial_cluster::warn_if_initial_cluster_differs;
pub(crate) use removal::monitor_removal;

/// Interval between requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// While the leader refuses the promotion, the interval doubles up to this, because each attempt may cost a log entry.
const MAX_REFUSAL_BACKOFF: Duration = Duration::from_secs(2);

/// Interval between checks whether this member is still a voter.
const VOTER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between log lines.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// An ordinary move is refused for a few seconds, while the member may still return at its old address.
const ADDRESS_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Makes this member a voter at its current address.
pub(crate) struct VoterReconciler {
    pub(crate) hello: Hello,
    pub(crate) request: PromoteRequest,
    pub(crate) view: ClusterView,
    pub(crate) membership: Arc<MembershipCoordinator>,
    pub(crate) peers: PeerClient,
    pub(crate) refusal_log_limiter: LogRateLimiter,
}

impl VoterReconciler {
    /// Keeps this member a voter for as long as it runs. A member is left as a learner if its removal is interrupted
    /// and not retried.
    pub(crate) async fn run(self) {
        loop {
            self.reconcile().await;
            while self.is_reconciled() {
                tokio::time::sleep(VOTER_CHECK_INTERVAL).await;
            }
        }
    }

    /// Asks the leader to record this member's address and to promote it, until both are done.
    async fn reconcile(&self) {
        let started_at = tokio::time::Instant::now();
        let (mut last_logged, mut pause) = (started_at, RETRY_INTERVAL);
        while !self.is_reconciled() {
            let result = self.request_promotion().await;
            let is_refused = matches!(result, Err(CallError::Remote(RemoteError::Rejected(_))));
            if let Err(error) = result
                && last_logged.elapsed() > WAITING_LOG_INTERVAL
            {
                last_logged = tokio::time::Instant::now();
                let is_lasting = started_at.elapsed() > ADDRESS_WARNING_DELAY;
                self.log_waiting(&error, is_refused && is_lasting);
            }
            tokio::time::sleep(if is_refused { pause } else { RETRY_INTERVAL }).await;
            if is_refused {
                pause = MAX_REFUSAL_BACKOFF.min(2 * pause);
            }
        }
    }

    fn log_waiting(&self, error: &CallError, is_lasting_refusal: bool) {
        let address = &self.request.address;
        let own = self.view.node(self.request.id);
        match own.filter(|own| is_lasting_refusal && own.address != *address) {
            Some(own) if self.refusal_log_limiter.allows("address") => tracing::warn!(
                address,
                recorded = own.address,
                %error,
                "the cluster does not record this member's new address: check --peer-broadcast-address or, without \
                 that flag, this member's address in --initial-cluster"
            ),
            Some(_) => {}
            None => tracing::info!(%error, "waiting to be admitted as a voter"),
        }
    }

    async fn request_promotion(&self) -> Result<(), CallError> {
        let request = self.request.clone();
        if self.view.is_leader() {
            let promoted = self.membership.promote(request).await;
            return promoted.map_err(CallError::Remote);
        }
        let leader = match self.view.remote_leader() {
            Some(leader) => Some(leader),
            None => self.leader_known_to_others().await,
        };
        let Some((leader, node)) = leader else {
            // The address cannot be recorded in the log, but the members need each other's votes to elect a leader.
            broadcast_address(&self.peers, &request, &self.view.other_nodes()).await;
            return Err(CallError::NoResponse("no leader is known".into()));
        };
        if !self.view.voters().contains(&self.view.own_id()) {
            // Until it has received the entry that admits it, this member does not know the current voters. But
            // if no entries arrive, the leader may need this request to learn a new address.
            let is_receiving = is_running(
                self.view
                    .contacts()
                    .last_leader_contact()
                    .map(|at| at.elapsed()),
            );
            if self.view.node(self.view.own_id()).is_none() && is_receiving {
                return Err(CallError::NoResponse("it has not caught up yet".into()));
            }
            report_distances(&self.view, &self.peers).await;
        }
        let result = self
            .peers
            .call(leader, &node, request.clone(), PROMOTE_TIMEOUT)
            .await;
        match result {
            // Until the leader has recorded this member's new address, it treats it as unknown.
            Err(
                CallError::ConnectionRefused
                | CallError::NoResponse(_)
                | CallError::ProtocolMismatch(_)
                | CallError::Rejected {
                    refusal: ConnectionRefusal::DialBackFailed { .. },
                    ..
                },
            ) => {
                self.peers
                    .call_any_address(leader, &node, request, PROMOTE_TIMEOUT)
                    .await
            }
            result => result,
        }
    }

    /// The leader as known to another member. No leader can reach a member that has moved, and a
    /// restarted member may not know which leader it followed.
    async fn leader_known_to_others(&self) -> Option<(MemberId, PeerNode)> {
        for (id, node) in self.view.other_nodes() {
            let hello = self.hello.clone();
            let response = self
                .peers
                .call_any_address(id, &node, hello, CONNECT_AND_RPC_TIMEOUT)
                .await;
            if let Some(formed) = response.ok().and_then(|response| response.cluster)
                && let Some(leader) = formed.leader.filter(|id| *id != self.request.id)
                && let Some(found) = formed.members.into_iter().find(|(id, _)| *id == leader)
            {
                return Some(found);
            }
        }
        None
    }

    /// Whether this member is a voter, is recorded at its address, and is the only member with its name. In a joint
    /// configuration it does not count as a voter yet, because the leader may die before it completes the change.
    fn is_reconciled(&self) -> bool {
        let mut others = self.view.nodes();
        let Some(node) = others.remove(&self.request.id) else {
            return false;
        };
        node.address == self.request.address
            && self.view.stable_voters().contains(&self.request.id)
            && !others.values().any(|other| other.name == node.name)
    }
}
