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

use super::FetchReadIndex;
use crate::cluster_state::view::ClusterView;
use crate::consensus::observer::{self, Observation};
use crate::consensus::read_state::ReadState;
use crate::consensus::registry_state::RegistryState;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{ConfirmLeaderRequest, HoldVoteRequest, LeaseRequest, ReadIndexRequest};
use crate::read::clock::ClusterClock;
use crate::reusable_timer::ReusableTimer;
use crate::types::LeaderId;

/// How long to wait for the members that responded last time, before the other voters are asked too. Every request
/// costs a context switch in two processes, and with three voters one response is enough. The delay is several times
/// the duration of a round.
const HEDGE_DELAY: Duration = Duration::from_millis(5);

/// The most round trips that a leader needs to confirm a follower's read: its own round, and before that one in progress
/// that it cannot overlap.
pub(crate) const LEADER_ROUND_TRIPS: u32 = 2;

type ConfirmationFuture<'a> = Pin<Box<dyn Future<Output = Option<MemberId>> + Send + 'a>>;

/// Obtains read indexes for one member, whether it leads or follows.
pub(crate) struct ReadIndexClient {
    source: ReadIndexSource,
    clock: Arc<ClusterClock>,
    peers: PeerClient,
    /// The members that responded in the last round that this member ran as the leader.
    last_responders: Mutex<Vec<MemberId>>,
    /// A round takes it, and puts it back. A round that overlaps gets a new one.
    hedge_timer: Mutex<ReusableTimer>,
    /// Whether this member requests read leases.
    use_leases: bool,
}

impl FetchReadIndex for ReadIndexClient {
    /// Also updates the cluster's clock.
    async fn fetch_read_index(&self) -> Option<u64> {
        let leader = self.source.voted_for()?;
        // A round counts this member as one of the voters that confirm the leader.
        if self.peers.local_identity().rollback.abstains() {
            return None;
        }
        // The request itself says that this member still has that vote.
        observer::report(|| Observation::LeaderConfirmed(leader));
        let requested_at = Instant::now();
        let wants_lease = self.use_leases && self.source.read_state.hold_vote(leader);
        let is_committed = self.source.committed_leader().is_some();
        let round = pin!(async {
            if leader.node_id == self.source.view.own_id() {
                let index = self.confirm_with_quorum(leader, wants_lease).await?;
                Some((index, wants_lease))
            } else {
                self.request_from_leader(leader, wants_lease && is_committed)
                    .await
            }
        });
        // A round may take longer than an election. The leader may also have been replaced while this member was down.
        let (index, is_lease_granted) = tokio::select! {
            biased;
            outcome = round => outcome?,
            () = self.source.view.wait_for_other_leader(Some(leader.node_id)) => return None,
        };
        // The leader's own entries begin at or before its read index. An earlier leader's entry there or after it
        // belongs to another history.
        let applied = self.source.state.applied_log_id();
        if applied.is_some_and(|applied| applied.index >= index && applied.leader_id < leader) {
            return None;
        }
        observer::report(|| Observation::ReadIndexObtained {
            leader,
            index,
            duration: requested_at.elapsed(),
            has_lease: is_lease_granted,
        });
        if is_lease_granted {
            let read_state = &self.source.read_state;
            read_state.leases().set_own_lease(index, requested_at);
        }
        Some(index)
    }
}

impl ReadIndexClient {
    pub(crate) fn new(
        source: ReadIndexSource,
        clock: Arc<ClusterClock>,
        peers: PeerClient,
    ) -> Self {
        ReadIndexClient {
            source,
            clock,
            peers,
            last_responders: Mutex::default(),
            hedge_timer: Mutex::default(),
            use_leases: false,
        }
    }

    pub(crate) fn with_leases(self, use_leases: bool) -> Self {
        ReadIndexClient { use_leases, ..self }
    }

    /// Whether this member leads, and has committed an entry since its election.
    pub(crate) fn has_committed_as_leader(&self) -> bool {
        let leader = self.source.committed_leader();
        leader.is_some_and(|leader| self.source.read_index(leader).is_some())
    }

    /// Whether this member leads, and a quorum has confirmed that after this call. openraft can check this too, but
    /// gives the followers only one heartbeat interval to respond, which may be shorter than a round trip.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        match self.source.committed_leader() {
            Some(leader) if leader.node_id == self.source.view.own_id() => {
                self.confirm_with_quorum(leader, false).await.is_some()
            }
            _ => false,
        }
    }

    /// How long a follower waits for the leader, which may have to ask other voters before it responds.
    ///
    /// The leader waits as long for a voter. A voter counts towards the failure tolerance as long as it can be connected
    /// to, which allows for more than one `rpc_timeout`, and must then also count for a quorum.
    fn response_timeout(&self) -> Duration {
        (1 + LEADER_ROUND_TRIPS) * self.source.view.rpc_timeout()
    }

    /// Returns the leader's read index, and whether it comes with a lease.
    async fn request_from_leader(
        &self,
        leader: LeaderId,
        wants_lease: bool,
    ) -> Option<(u64, bool)> {
        let (id, stored) = (leader.node_id, self.source.view.shared_membership());
        let node = stored.membership().get_node(&id)?;
        let (requested_at, rpc_timeout) = (Instant::now(), self.source.view.rpc_timeout());
        let (peers, timeout) = (&self.peers, self.response_timeout());
        let log_error =
            |error: &CallError| tracing::debug!(leader = node.name, %error, "no read index");
        let (read_index, is_lease_granted) = if wants_lease {
            let response = peers.call(id, node, LeaseRequest { leader }, timeout).await;
            let lease = response.inspect_err(log_error).ok()??;
            (lease.read_index, lease.is_lease_granted)
        } else {
            let response = peers
                .call(id, node, ReadIndexRequest { leader }, timeout)
                .await;
            (response.inspect_err(log_error).ok()??, false)
        };
        // The response may have sat in the socket buffer while this process was suspended.
        if requested_at.elapsed() < rpc_timeout {
            self.clock.adopt(read_index.time);
        }
        Some((read_index.index, is_lease_granted))
    }

    /// Returns the read index once a quorum has confirmed this leader. With `wants_lease`, the quorum also holds its
    /// votes.
    async fn confirm_with_quorum(&self, leader: LeaderId, wants_lease: bool) -> Option<u64> {
        // Take the index first. A quorum that still follows this leader afterwards proves that no later leader had
        // committed anything when the read began.
        let index = self.source.read_index(leader)?;
        let own_id = self.source.view.own_id();
        let is_quorum = |others: &[MemberId]| {
            self.source
                .is_quorum_of(|id| id == own_id || others.contains(&id))
        };
        if is_quorum(&[]) {
            return Some(index);
        }
        // Ask only as many voters as a quorum needs, and prefer those that responded last time. This saves messages on
        // every read.
        let mut others = self.source.view.other_voter_ids();
        let last_responders = self.last_responders.lock().clone();
        let (first, rest) = split_by_responsiveness(&mut others, &last_responders, is_quorum);
        let mut in_flight = self.request_confirmations(first, leader, wants_lease);
        let (mut confirmed, mut rest) = (Vec::new(), Some(rest));
        let mut timer = std::mem::take(&mut *self.hedge_timer.lock());
        let mut hedge_timer = timer.sleep_until(Instant::now() + HEDGE_DELAY);
        // Stops at a quorum. Later responses are skipped when they arrive.
        let has_quorum = poll_fn(|context| {
            loop {
                let mut refused = false;
                in_flight.retain_mut(|response| match response.as_mut().poll(context) {
                    Poll::Pending => true,
                    Poll::Ready(response) => {
                        refused |= response.is_none();
                        confirmed.extend(response);
                        false
                    }
                });
                if is_quorum(&confirmed) {
                    return Poll::Ready(true);
                }
                // Ask all other voters as soon as one refuses or is late, so that a dead voter costs only a short
                // delay.
                let should_hedge = refused
                    || in_flight.is_empty()
                    || hedge_timer.as_mut().poll(context).is_ready();
                match rest.take_if(|_| should_hedge) {
                    Some(rest) => {
                        in_flight.extend(self.request_confirmations(rest, leader, wants_lease));
                    }
                    None if in_flight.is_empty() => return Poll::Ready(false),
                    None => return Poll::Pending,
                }
            }
        })
        .await;
        *self.last_responders.lock() = confirmed;
        *self.hedge_timer.lock() = timer;
        has_quorum.then_some(index)
    }

    fn request_confirmations<'a>(
        &'a self,
        others: &[MemberId],
        leader: LeaderId,
        wants_lease: bool,
    ) -> Vec<ConfirmationFuture<'a>> {
        let (peers, timeout) = (&self.peers, self.response_timeout());
        let ask = |&id: &MemberId| -> ConfirmationFuture<'a> {
            Box::pin(async move {
                let stored = self.source.view.shared_membership();
                let node = stored.membership().get_node(&id)?;
                let follows = if wants_lease {
                    let request = HoldVoteRequest { leader };
                    peers.call(id, node, request, timeout).await
                } else {
                    let request = ConfirmLeaderRequest { leader };
                    peers.call(id, node, request, timeout).await
                };
                matches!(follows, Ok(true)).then_some(id)
            })
        };
        others.iter().map(ask).collect()
    }
}

/// Splits the other voters into as few as make a quorum with this member, and the rest. Those that responded last time
/// come first.
fn split_by_responsiveness<'a>(
    others: &'a mut [MemberId],
    last_responders: &[MemberId],
    is_quorum: impl Fn(&[MemberId]) -> bool,
) -> (&'a [MemberId], &'a [MemberId]) {
    others.sort_by_key(|id| !last_responders.contains(id));
    let needed = (1..others.len()).find(|count| is_quorum(&others[..*count]));
    others.split_at(needed.unwrap_or(others.len()))
}

/// The local state from which a member computes a read index.
#[derive(Clone)]
pub(crate) struct ReadIndexSource {
    pub(crate) view: ClusterView,
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) state: Arc<RegistryState>,
}

impl ReadIndexSource {
    /// The established leader that this member follows. It may be this member.
    pub(crate) fn committed_leader(&self) -> Option<LeaderId> {
        let vote = self.read_state.vote()?;
        vote.committed.then_some(vote.leader_id)
    }

    /// The leader or candidate that this member last voted for. After a restart, only that member can tell whether it
    /// leads.
    pub(crate) fn voted_for(&self) -> Option<LeaderId> {
        self.read_state.vote().map(|vote| vote.leader_id)
    }

    /// Whether this member has not voted for a newer leader.
    pub(crate) fn has_voted_for(&self, leader: LeaderId) -> bool {
        self.voted_for() == Some(leader)
    }

    /// The index that must be applied before a read that starts now, provided that a majority still follows this
    /// leader. `None` if this member is not that leader, or does not know yet what earlier leaders have committed.
    pub(crate) fn read_index(&self, leader: LeaderId) -> Option<u64> {
        let applied = self.state.applied_log_id()?;
        let leads = leader.node_id == self.view.own_id() && self.committed_leader() == Some(leader);
        let index = applied.index.max(self.read_state.commit_index());
        // An outdated only voter would confirm itself. Without a read index, it makes no membership change either.
        (leads && applied.leader_id == leader && !self.state.is_outdated()).then_some(index)
    }

    /// Whether a lease covers a read that starts now.
    pub(crate) fn has_lease(&self) -> bool {
        let (applied, now) = (self.state.applied_index(), Instant::now());
        self.read_state.leases().covers_read(applied, now)
    }

    /// Whether these members are a quorum in the leader's newest membership.
    pub(crate) fn is_quorum(&self, confirmed: &BTreeSet<MemberId>) -> bool {
        self.is_quorum_of(|id| confirmed.contains(&id))
    }

    fn is_quorum_of(&self, counts: impl Fn(MemberId) -> bool) -> bool {
        // No set of members is a quorum while the view does not show the newest membership.
        let is_newest = self.view.membership_index() >= self.read_state.membership_index();
        is_newest && self.view.is_quorum_of(counts)
    }

    /// Whether this member and one other are a quorum.
    pub(crate) fn is_quorum_with(&self, other: MemberId) -> bool {
        let own_id = self.view.own_id();
        self.is_quorum_of(|id| id == own_id || id == other)
    }
}

#[cfg(test)]
mod tests {
    mod client;
    mod source;
}
