//! Transfers leadership to a follower that has caught up.
//!
//! The leader stops proposing, waits until the heir has the whole log, stops sending AppendEntries, and
//! announces the transfer to all members. Of three voters, the heir is elected within a round trip,
//! since the leader votes for it; of more, when the lease that the others respect has expired.
//! Until then the leader still answers reads. If no member takes over in time, it continues to
//! lead.
//!
//! A leader that stops does the same, with one exception: often all members stop together. Then none can take over,
//! and to wait for an heir would only delay the end.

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
use crate::peer::message::{AskDisk, LeaderLeaves};
use crate::types::{Raft, RaftMetrics};
use crate::write::proposer::Proposer;
use transferee::choose_transferee;

/// Deadline for the entry in flight. Until it is in the log, the heir may seem to have everything,
/// but would not get this member's vote.
const DECISION: Duration = Duration::from_millis(250);

/// Deadline for the heir to receive the last entries.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Deadline for the election, after the lease.
const ELECTION: Duration = Duration::from_secs(2);

/// Interval between checks of the heir's progress.
const LOOK: Duration = Duration::from_millis(2);

/// Interval between checks whether the heir stops as well.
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
    /// The number of attempts in progress: an operator may ask for one while the member stops or resigns.
    pub(crate) attempts: AtomicUsize,
}

/// The reason why this member still leads.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stayed {
    /// No other voter can take over.
    #[error("no other voter answers and can take writes")]
    NoHeir,
    /// The heir did not receive the last entries in time.
    #[error("{0} misses entries")]
    Behind(String),
    /// The heir was not elected.
    #[error("{0} was not elected in time")]
    NotElected(String),
}

/// Resumes proposals and AppendEntries when the last one is dropped.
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
    /// Transfers leadership to this follower, or to the [best one](transferee). Returns when another
    /// member leads.
    pub(crate) async fn hand_over(&self, to: Option<MemberId>) -> Result<MemberId, Stayed> {
        let heir = match to {
            Some(named) => named,
            None => self.choose_heir().await.ok_or(Stayed::NoHeir)?,
        };
        let node = self.view.node(heir).ok_or(Stayed::NoHeir)?;
        self.wait_for_lease().await;
        // Also resumes if the caller gives up.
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
        tracing::info!(heir = name, "handing leadership over");
        self.resignation.begin();
        self.announce_departure(Some(heir)).await;
        let elected = self.view.another_leader(Some(self.view.me()));
        let within = self.lease + ELECTION;
        match tokio::time::timeout(within, elected).await {
            Ok(()) => Ok(self.view.leader().unwrap_or(heir)),
            Err(_) => Err(Stayed::NotElected(name)),
        }
    }

    /// Gives up leadership without an heir. Returns whether another member leads within this time.
    pub(crate) async fn resign(&self, patience: Duration) -> bool {
        let _held = Held::by(self);
        self.proposer.decline();
        self.resignation.begin();
        self.announce_departure(None).await;
        let replaced = self.view.another_leader(Some(self.view.me()));
        tokio::time::timeout(patience, replaced).await.is_ok()
    }

    /// Waits until this leader may vote for another member: after an election, its lease forbids
    /// that.
    async fn wait_for_lease(&self) {
        if let Some(voted) = self.facts.voted() {
            tokio::time::sleep_until(voted + self.lease + LOOK).await;
        }
    }

    /// Deadline for a question to another member. One that has just died must not delay this one's end for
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

    /// Announces this leader's departure to all members.
    async fn announce_departure(&self, heir: Option<MemberId>) {
        let (mut goodbyes, round) = (JoinSet::new(), self.round());
        for (id, node) in self.view.nodes() {
            if id == self.view.me() {
                continue;
            }
            let peers = self.peers.clone();
            goodbyes.spawn(async move {
                let noted = peers.call(id, &node, LeaderLeaves { heir }, round).await;
                if let Err(error) = noted {
                    tracing::debug!(peer = node.name, %error, "the goodbye was not acknowledged");
                }
            });
        }
        goodbyes.join_all().await;
    }
}

/// Transfers leadership to a voter that stays, if there is one.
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

/// Resolves when a member stops, or does not answer.
async fn stops(handover: &Handover, heir: MemberId) {
    while let Some(node) = handover.view.node(heir)
        && handover
            .peers
            .call(heir, &node, AskDisk, handover.round())
            .await
            .is_ok()
    {
        tokio::time::sleep(STOPPING).await;
    }
}
