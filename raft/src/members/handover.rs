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
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;

use crate::cluster::leader_contact::Resignation;
use crate::cluster::view::View;
use crate::consensus::log_facts::LogFacts;
use crate::peer::client::{ANSWER, PeerClient};
use crate::peer::message::{DiskStateRequest, StepDownRequest};
use crate::types::{Raft, RaftMetrics};
use crate::write::proposer::Proposer;
use transferee::choose_transferee;

/// How long to wait for the entry in flight. Until that entry is in the log, the transferee may seem to be up to date,
/// but would not get this member's vote.
const DECISION: Duration = Duration::from_millis(250);

/// How long the transferee has to receive the last entries.
const CATCH_UP: Duration = Duration::from_secs(1);

/// How long to wait for the election, after the leader lease has expired.
const ELECTION: Duration = Duration::from_secs(2);

/// Interval between checks of the transferee's progress.
const LOOK: Duration = Duration::from_millis(2);

/// Interval between checks whether the transferee is shutting down too.
const STOPPING: Duration = Duration::from_millis(50);

/// Transfers the leadership of this member.
pub(crate) struct Handover {
    pub(crate) raft: Raft,
    pub(crate) view: View,
    pub(crate) peers: PeerClient,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) facts: Arc<LogFacts>,
    pub(crate) resignation: Arc<Resignation>,
    /// How long a follower refuses to vote for another member after it last heard from the leader.
    pub(crate) lease: Duration,
    /// The number of attempts in progress. An operator may request a transfer while the member shuts down or steps
    /// down.
    pub(crate) attempts: AtomicUsize,
}

/// The reason why a transfer failed. This member still leads.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stayed {
    /// No other voter can take over.
    #[error("no other voter responds and can accept writes")]
    NoHeir,
    /// The transferee did not receive the last entries in time.
    #[error("{0} has not caught up")]
    Behind(String),
    /// The transferee was not elected.
    #[error("{0} was not elected in time")]
    NotElected(String),
}

/// Resumes proposals and AppendEntries requests when the last guard is dropped.
struct Held<'a>(&'a Handover);

impl<'a> Held<'a> {
    fn by(handover: &'a Handover) -> Self {
        handover.attempts.fetch_add(1, Ordering::AcqRel);
        Held(handover)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if self.0.attempts.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.proposer.resume();
            self.0.resignation.end();
        }
    }
}

impl Handover {
    /// Transfers leadership to this follower, or to the [best one](transferee). Returns when another member leads.
    pub(crate) async fn hand_over(&self, to: Option<MemberId>) -> Result<MemberId, Stayed> {
        let heir = match to {
            Some(named) => named,
            None => self.choose_heir().await.ok_or(Stayed::NoHeir)?,
        };
        let node = self.view.node(heir).ok_or(Stayed::NoHeir)?;
        self.wait_for_lease().await;
        // The guard also resumes if the caller is cancelled.
        let _held = Held::by(self);
        // An entry that is not decided by then waits for a disk. It is in the log, and `lag` counts it.
        let _ = tokio::time::timeout(DECISION, self.proposer.hold()).await;
        self.give_to(heir, node.name).await
    }

    async fn give_to(&self, heir: MemberId, name: String) -> Result<MemberId, Stayed> {
        let begun = Instant::now();
        while self.lag(heir) != Some(0) {
            if begun.elapsed() > CATCH_UP {
                return Err(Stayed::Behind(name));
            }
            tokio::time::sleep(LOOK).await;
        }
        tracing::info!(heir = name, "transferring leadership");
        self.resignation.begin();
        self.announce_departure(Some(heir)).await;
        let elected = self.view.another_leader(Some(self.view.me()));
        let within = self.lease + ELECTION;
        match tokio::time::timeout(within, elected).await {
            Ok(()) => Ok(self.view.leader().unwrap_or(heir)),
            Err(_) => Err(Stayed::NotElected(name)),
        }
    }

    /// Steps down without a transferee. Returns whether another member leads within the timeout.
    pub(crate) async fn resign(&self, patience: Duration) -> bool {
        let _held = Held::by(self);
        self.proposer.decline();
        self.resignation.begin();
        self.announce_departure(None).await;
        let replaced = self.view.another_leader(Some(self.view.me()));
        tokio::time::timeout(patience, replaced).await.is_ok()
    }

    /// Waits until this leader may vote for another member. Right after an election, its own lease forbids that.
    async fn wait_for_lease(&self) {
        if let Some(voted) = self.facts.voted() {
            tokio::time::sleep_until(voted + self.lease + LOOK).await;
        }
    }

    /// Timeout for a request to another member. A member that has just died must not delay this member's shutdown for
    /// long.
    fn round(&self) -> Duration {
        self.view.round().min(ANSWER)
    }

    async fn choose_heir(&self) -> Option<MemberId> {
        choose_transferee(&self.view, &self.peers, self.round(), |id| self.lag(id)).await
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
    async fn announce_departure(&self, heir: Option<MemberId>) {
        let (mut goodbyes, round) = (JoinSet::new(), self.round());
        for (id, node) in self.view.nodes() {
            if id == self.view.me() {
                continue;
            }
            let peers = self.peers.clone();
            goodbyes.spawn(async move {
                let noted = peers.call(id, &node, StepDownRequest { heir }, round).await;
                if let Err(error) = noted {
                    tracing::debug!(peer = node.name, %error, "the step-down announcement was not acknowledged");
                }
            });
        }
        goodbyes.join_all().await;
    }
}

/// Transfers leadership to a voter that is not shutting down, if there is one.
pub(crate) async fn leave(handover: &Handover) {
    loop {
        let Some(heir) = handover.choose_heir().await else {
            tracing::info!("no other voter can take over the leadership");
            break;
        };
        let handed = tokio::select! {
            handed = handover.hand_over(Some(heir)) => handed,
            () = stops(handover, heir) => continue,
        };
        let Err(stayed) = handed else { return };
        tracing::info!(%stayed, "could not transfer leadership before stopping");
        break;
    }
    handover.resignation.begin();
    handover.announce_departure(None).await;
}

/// Resolves when a member is shutting down, or does not respond.
async fn stops(handover: &Handover, heir: MemberId) {
    while let Some(node) = handover.view.node(heir)
        && handover
            .peers
            .call(heir, &node, DiskStateRequest, handover.round())
            .await
            .is_ok()
    {
        tokio::time::sleep(STOPPING).await;
    }
}
