//! Obtains a read index from the leader, or computes it at the leader (thesis, 6.4).
//!
//! A leader may provide a read index if a majority of the voters has not voted for a newer leader since the read began.
//! The next leader needs the vote of one of them, and commits nothing before it has that vote. The entries that the
//! leader then knows to be committed include every acknowledged write. They include the writes of earlier leaders,
//! because those precede the leader's own first entry, which it has applied. They include its own writes, because an
//! entry is recorded as committed before any session or follower learns of it. The applied index would not be enough,
//! because sessions get their responses while their entry is being applied.
//!
//! The follower that asks is usually a voter too. Its request confirms that it follows this leader, and two of three
//! members are a majority, so one request is enough.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use super::Rounds;
use crate::cluster::view::View;
use crate::consensus::log_facts::LogFacts;
use crate::consensus::registry_state::RegistryState;
use crate::peer::client::PeerClient;
use crate::peer::message::{
    ConfirmLeaderRequest, HoldVoteRequest, LeaseRequest, LeaseResponse, ReadIndexRequest,
};
use crate::read::clock::ClusterClock;
use crate::types::{LeaderId, PeerNode};

/// How long to wait for the members that responded last time, before the other voters are asked too. Every request
/// costs a context switch in two processes, and with three voters one response is enough. The delay is several times
/// the duration of a round.
const ALONE: Duration = Duration::from_millis(5);

type Asked<'a> = Pin<Box<dyn Future<Output = Option<MemberId>> + Send + 'a>>;

/// Obtains read indexes for one member, whether it leads or follows.
pub(crate) struct ReadRound {
    authority: ReadAuthority,
    clock: Arc<ClusterClock>,
    peers: PeerClient,
    /// The members that responded in the last round that this member ran as the leader.
    prompt: Mutex<BTreeSet<MemberId>>,
    /// Whether this member requests read leases.
    leases: bool,
}

impl Rounds for ReadRound {
    /// Also updates the cluster's clock.
    async fn index(&self) -> Option<u64> {
        let leader = self.authority.voted_for()?;
        let asked = Instant::now().into_std();
        let wants_lease = self.leases && self.authority.facts.pledge(leader);
        let (index, is_leased) = if leader.node_id == self.authority.view.me() {
            (self.lead(leader, wants_lease).await?, wants_lease)
        } else if self.authority.leader().is_some() {
            self.follow(leader, wants_lease).await?
        } else {
            // The leader may have been replaced while this member was down.
            tokio::select! {
                answer = self.follow(leader, false) => answer?,
                () = self.authority.view.another_leader(Some(leader.node_id)) => return None,
            }
        };
        // The leader's own entries begin at or before its read index. An earlier leader's entry there or after it
        // belongs to another history.
        let applied = self.authority.state.applied_log_id();
        if applied.is_some_and(|applied| applied.index >= index && applied.leader_id < leader) {
            return None;
        }
        if is_leased {
            self.authority.facts.leases().hold(index, asked);
        }
        Some(index)
    }
}

impl ReadRound {
    pub(crate) fn new(
        authority: ReadAuthority,
        clock: Arc<ClusterClock>,
        peers: PeerClient,
    ) -> Self {
        ReadRound {
            authority,
            clock,
            peers,
            prompt: Mutex::default(),
            leases: false,
        }
    }

    /// Enables or disables read leases.
    pub(crate) fn with_leases(self, leases: bool) -> Self {
        ReadRound { leases, ..self }
    }

    /// Whether this member leads, and a quorum has confirmed that after this call. openraft can check this too, but
    /// gives the followers only one heartbeat interval to respond, which may be shorter than a round trip.
    pub(crate) async fn leads(&self) -> bool {
        match self.authority.leader() {
            Some(leader) if leader.node_id == self.authority.view.me() => {
                self.lead(leader, false).await.is_some()
            }
            _ => false,
        }
    }

    /// Returns the leader's read index, and whether it comes with a lease.
    async fn follow(&self, leader: LeaderId, wants_lease: bool) -> Option<(u64, bool)> {
        let (id, node) = (leader.node_id, self.authority.view.node(leader.node_id)?);
        let (asked, deadline) = (std::time::Instant::now(), self.authority.view.round());
        let answer = if wants_lease {
            self.peers
                .call(id, &node, LeaseRequest { leader }, deadline)
                .await
        } else {
            let answer = self
                .peers
                .call(id, &node, ReadIndexRequest { leader }, deadline);
            let is_leased = false;
            let unleased = |point| LeaseResponse { point, is_leased };
            answer.await.map(|point| point.map(unleased))
        };
        match answer {
            Ok(Some(LeaseResponse { point, is_leased })) => {
                // The response may have sat in the socket buffer while this process was suspended.
                if asked.elapsed() < deadline {
                    self.clock.adopt(point.time);
                }
                Some((point.index, is_leased))
            }
            Ok(None) => None,
            Err(error) => {
                tracing::debug!(leader = node.name, %error, "no read index");
                None
            }
        }
    }

    /// Returns the read index once a quorum has confirmed this leader. With `wants_lease`, the quorum also holds its
    /// votes.
    async fn lead(&self, leader: LeaderId, wants_lease: bool) -> Option<u64> {
        let index = self.authority.index(leader)?;
        let mut following = BTreeSet::from([self.authority.view.me()]);
        if self.authority.is_quorum(&following) {
            return Some(index);
        }
        let mut others = self.authority.view.other_voters();
        let prompt = self.prompt.lock().clone();
        let is_quorum = |members: &BTreeSet<MemberId>| self.authority.is_quorum(members);
        let first = ask_first(&mut others, &prompt, &following, is_quorum);
        let mut asked = self.ask(&others[..first], leader, wants_lease);
        let mut rest = Some(&others[first..]);
        let mut alone = pin!(tokio::time::sleep(ALONE));
        // Stops at a quorum. Later responses are skipped when they arrive.
        let enough = poll_fn(|context| {
            loop {
                let mut refused = false;
                asked.retain_mut(|answer| match answer.as_mut().poll(context) {
                    Poll::Pending => true,
                    Poll::Ready(answer) => {
                        refused |= answer.is_none();
                        following.extend(answer);
                        false
                    }
                });
                if self.authority.is_quorum(&following) {
                    return Poll::Ready(true);
                }
                let late = refused || asked.is_empty() || alone.as_mut().poll(context).is_ready();
                match rest.take_if(|_| late) {
                    Some(rest) => asked.extend(self.ask(rest, leader, wants_lease)),
                    None if asked.is_empty() => return Poll::Ready(false),
                    None => return Poll::Pending,
                }
            }
        })
        .await;
        *self.prompt.lock() = following;
        enough.then_some(index)
    }

    fn ask<'a>(
        &'a self,
        others: &'a [(MemberId, PeerNode)],
        leader: LeaderId,
        wants_lease: bool,
    ) -> Vec<Asked<'a>> {
        let (peers, deadline) = (&self.peers, self.authority.view.round());
        let ask = |(id, node): &'a (MemberId, PeerNode)| -> Asked<'a> {
            Box::pin(async move {
                let follows = if wants_lease {
                    peers
                        .call(*id, node, HoldVoteRequest { leader }, deadline)
                        .await
                } else {
                    peers
                        .call(*id, node, ConfirmLeaderRequest { leader }, deadline)
                        .await
                };
                matches!(follows, Ok(true)).then_some(*id)
            })
        };
        others.iter().map(ask).collect()
    }
}

/// Moves the members that responded last time to the front. Returns how many members from the front make a quorum,
/// together with the members that have already confirmed the leader.
fn ask_first<T>(
    others: &mut [(MemberId, T)],
    prompt: &BTreeSet<MemberId>,
    follow: &BTreeSet<MemberId>,
    is_quorum: impl Fn(&BTreeSet<MemberId>) -> bool,
) -> usize {
    others.sort_by_key(|(id, _)| !prompt.contains(id));
    let mut members = follow.clone();
    others
        .iter()
        .position(|(id, _)| {
            members.insert(*id);
            is_quorum(&members)
        })
        .map_or(others.len(), |last| last + 1)
}

/// The local state from which a member computes a read index.
#[derive(Clone)]
pub(crate) struct ReadAuthority {
    pub(crate) view: View,
    pub(crate) facts: Arc<LogFacts>,
    pub(crate) state: Arc<RegistryState>,
}

impl ReadAuthority {
    /// The established leader that this member follows. It may be this member.
    pub(crate) fn leader(&self) -> Option<LeaderId> {
        let vote = self.facts.vote()?;
        vote.committed.then_some(vote.leader_id)
    }

    /// The leader or candidate that this member last voted for. After a restart, only that member can tell whether it
    /// leads.
    pub(crate) fn voted_for(&self) -> Option<LeaderId> {
        self.facts.vote().map(|vote| vote.leader_id)
    }

    /// Whether this member has not voted for a newer leader.
    pub(crate) fn follows(&self, leader: LeaderId) -> bool {
        let vote = self.facts.vote();
        vote.is_some_and(|vote| vote.leader_id == leader)
    }

    /// The index that must be applied before a read that starts now, provided that a majority still follows this
    /// leader. `None` if this member is not that leader, or does not know yet what earlier leaders have committed.
    pub(crate) fn index(&self, leader: LeaderId) -> Option<u64> {
        let applied = self.state.applied_log_id()?;
        let leads = leader.node_id == self.view.me() && self.leader() == Some(leader);
        let index = applied.index.max(self.facts.committed_index());
        (leads && applied.leader_id == leader).then_some(index)
    }

    /// Whether a lease covers a read that starts now.
    pub(super) fn has_lease(&self) -> bool {
        let (applied, now) = (self.state.applied(), Instant::now().into_std());
        self.facts.leases().covers_read(applied, now)
    }

    /// Whether these members are a quorum in the leader's newest membership.
    pub(crate) fn is_quorum(&self, following: &BTreeSet<MemberId>) -> bool {
        // No set of members is a quorum while the view does not show the newest membership.
        let is_newest = self.view.membership_index() >= self.facts.membership_index();
        is_newest && self.view.is_quorum(following)
    }
}

#[cfg(test)]
mod client_tests;

#[cfg(test)]
mod source_tests;
