//! Measures which members work, before the leader changes the voters or transfers its leadership on request.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use super::MembershipCoordinator;
use crate::fitness::Cluster;
use crate::fitness::quorum::{BrokenLink, TOO_DISTANT};
use crate::peer::message::RpcResult;

/// Interval between checks of the members' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Why a change of the voters is refused.
#[derive(Debug, thiserror::Error)]
#[error("{description}")]
pub(super) struct Harm {
    /// Whether the cluster would only lose its failure tolerance.
    pub(super) keeps_quorum: bool,
    /// What would happen, and what to do first.
    description: String,
}

impl MembershipCoordinator {
    /// Commits an entry that changes nothing visible. Of the members that call this leader, those work that store the
    /// entry in time. A response to a mere request would not show that: a member with a full or hanging disk responds too.
    pub(super) async fn measure(&self) -> RpcResult<Cluster> {
        let timeout = self.view.store_timeout();
        // After an election, a voter has the vote and the leader's first entry to store. If that counted against it, this
        // leader could refuse the removal for which its predecessor has just handed over.
        if let Some(elected_at) = self.leadership_transfer.read_state.vote_changed_at() {
            self.wait_until_stored(u64::MAX, elected_at + 2 * timeout)
                .await;
        }
        // The commit also confirms that this member still leads.
        self.proposer
            .submit_leader_events(vec![Event::Sweep])
            .await?;
        let index = self.state.applied_index();
        // The time counts from the commit, so that a cluster whose disks are all slow can still change.
        Ok(self
            .wait_until_stored(index, Instant::now() + timeout)
            .await)
    }

    /// Returns the cluster in which only those members work that have the log up to this index by the deadline.
    async fn wait_until_stored(&self, index: u64, deadline: Instant) -> Cluster {
        loop {
            let mut cluster = self.leadership_transfer.cluster();
            let lags = self.leadership_transfer.lags_up_to(index);
            let callers = cluster.working.len();
            cluster.working.retain(|id| lags.get(id) == Some(&0));
            if cluster.working.len() == callers || Instant::now() >= deadline {
                return cluster;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that these members may become the voters.
    pub(super) fn check_change(
        &self,
        cluster: &Cluster,
        voters: &BTreeSet<MemberId>,
    ) -> Result<(), Harm> {
        // A distant voter stores one entry in time, but its batches time out once the quorum needs it.
        let mut cluster = cluster.clone();
        let distant = self
            .view
            .other_nodes()
            .into_keys()
            .filter(|id| self.view.is_too_distant(*id));
        cluster.broken_links.extend(distant.map(|from| BrokenLink {
            from,
            to: self.view.own_id(),
            error: TOO_DISTANT.into(),
        }));
        let Err(refusal) = cluster.check_change(voters) else {
            return Ok(());
        };
        let (mut counted, mut causes) = (voters.len(), String::new());
        for (ids, cause) in [
            (
                &refusal.not_working,
                "not storing log entries in time, or not calling the leader",
            ),
            (
                &refusal.not_connected,
                "not connected to all of the others, or too distant from them",
            ),
        ] {
            let names: Vec<String> = ids.iter().map(|id| self.view.name(*id)).collect();
            if !names.is_empty() {
                counted -= names.len();
                causes += &format!("; {cause}: {}", names.join(", "));
            }
        }
        let harm = if refusal.keeps_quorum {
            "so one more failure would cost the quorum"
        } else {
            "which is no quorum"
        };
        let remedy = if causes.is_empty() {
            "Add a member first"
        } else {
            "Repair or remove those members first"
        };
        let total = voters.len();
        Err(Harm {
            keeps_quorum: refusal.keeps_quorum,
            description: format!(
                "{counted} of {total} voters would work, {harm}{causes}. {remedy}"
            ),
        })
    }
}
