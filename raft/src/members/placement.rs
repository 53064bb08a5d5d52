//! Asks the leader to record this member's address and to promote it to a voter, until the membership shows both.

mod initial_cluster;
mod removal;

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;

use crate::cluster::view::View;
use crate::members::membership::Membership;
use crate::peer::client::{CallError, FIRST_ANSWER, PeerClient};
use crate::peer::identity::handshake::ConnectionRefusal;
use crate::peer::message::{Hello, PromoteRequest};
use crate::types::PeerNode;

pub(crate) use initial_cluster::report_difference;
pub(crate) use removal::watch_removal;

/// Interval between requests.
const RETRY: Duration = Duration::from_millis(100);

/// Interval between checks whether this member is still a voter.
const REVIEW: Duration = Duration::from_secs(5);

/// Interval between log lines.
const REMIND: Duration = Duration::from_secs(5);

/// Timeout for reporting this member's address to one peer, which then dials the new and the old address.
const REPORT: Duration = Duration::from_secs(4);

/// Timeout for a promotion request, which includes a membership change.
const CHANGE: Duration = Duration::from_secs(15);

/// Makes this member a voter at its current address.
pub(crate) struct Placement {
    pub(crate) hello: Hello,
    pub(crate) wanted: PromoteRequest,
    pub(crate) view: View,
    pub(crate) membership: Arc<Membership>,
    pub(crate) peers: PeerClient,
}

impl Placement {
    /// Keeps this member a voter for as long as it runs. A member is left as a learner if its removal is interrupted
    /// and not retried.
    pub(crate) async fn keep(self) {
        loop {
            self.take().await;
            while self.is_settled() {
                tokio::time::sleep(REVIEW).await;
            }
        }
    }

    /// Asks the leader to record this member's address and to promote it, until both are done.
    async fn take(&self) {
        let mut reminded = std::time::Instant::now();
        while !self.is_settled() {
            if let Err(error) = self.ask().await
                && reminded.elapsed() > REMIND
            {
                reminded = std::time::Instant::now();
                tracing::info!(error, "waiting to be admitted as a voter");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn ask(&self) -> Result<(), String> {
        let wanted = self.wanted.clone();
        if self.view.leads() {
            let done = self.membership.promote(wanted).await;
            return done.map_err(|declined| declined.to_string());
        }
        let leader = match self.view.other_leader() {
            Some(leader) => Some(leader),
            None => self.leader_known_to_others().await,
        };
        let Some((leader, node)) = leader else {
            self.report_to_all().await;
            return Err("no leader is known".into());
        };
        let done = self.peers.call(leader, &node, wanted.clone(), CHANGE).await;
        let done = match done {
            // Until the leader has recorded this member's new address, it treats it as unknown.
            Err(
                CallError::Refused
                | CallError::Lost(_)
                | CallError::Mismatch(_)
                | CallError::Unwelcome {
                    refusal: ConnectionRefusal::NotAtItsAddress { .. },
                    ..
                },
            ) => self.peers.ask_at(leader, &node, wanted, CHANGE).await,
            done => done,
        };
        done.map_err(|error| error.to_string())
    }

    /// Reports this member's address to all other members. Without a leader, the address cannot be recorded in the log,
    /// but the members need each other's votes to elect one.
    async fn report_to_all(&self) {
        let mut reports = JoinSet::new();
        for (id, node) in self.view.nodes() {
            if id == self.wanted.id {
                continue;
            }
            let (peers, wanted) = (self.peers.clone(), self.wanted.clone());
            // The responses do not matter: there is no leader to record the address.
            reports.spawn(async move { drop(peers.ask_at(id, &node, wanted, REPORT).await) });
        }
        reports.join_all().await;
    }

    /// The leader as known to another member. No leader can reach a member that has moved, and a
    /// restarted member may not know which leader it followed.
    async fn leader_known_to_others(&self) -> Option<(MemberId, PeerNode)> {
        for (id, node) in self.view.nodes() {
            if id == self.wanted.id {
                continue;
            }
            let hello = self.hello.clone();
            let answer = self.peers.ask_at(id, &node, hello, FIRST_ANSWER).await;
            let formed = answer.ok().and_then(|answer| answer.formed);
            let leader = formed.and_then(|formed| {
                formed
                    .members
                    .into_iter()
                    .find(|(id, _)| Some(*id) == formed.leader)
            });
            if let Some(leader) = leader.filter(|(id, _)| *id != self.wanted.id) {
                return Some(leader);
            }
        }
        None
    }

    /// Whether this member is a voter, is recorded at its address, and is the only member with its name. In a joint
    /// configuration it does not count as a voter yet, because the leader may die before it completes the change.
    fn is_settled(&self) -> bool {
        let mut others = self.view.nodes();
        let Some(node) = others.remove(&self.wanted.id) else {
            return false;
        };
        node.address == self.wanted.address
            && self.view.settled_voters().contains(&self.wanted.id)
            && !others.values().any(|other| other.name == node.name)
    }
}
