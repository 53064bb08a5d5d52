//! Confirms that the cluster works without a member, before that member gives up its data.
//!
//! What a process remembers about a quorum proves nothing, because the process itself may have been restored from a
//! snapshot a moment ago. So the leader runs a new round for each request. A voter counts if it follows this leader now,
//! has applied everything that was committed, and has the leader's registry. The member that asks never counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{
    ConfirmLeaderRequest, ConfirmQuorumRequest, Hello, RemoteError, RpcResult, StateHashRequest,
};
use crate::peer::verifier::PeerVerifier;
use crate::read::barrier::ReadIndexSource;
use crate::timing::CONNECT_AND_RPC_TIMEOUT;
use crate::types::{LeaderId, PeerNode};

/// Timeout for the leader's round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between requests to a voter that has not applied the last commit yet.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A member that has got a confirmation stops within this time.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why no quorum was confirmed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unconfirmed {
    #[error("no leader with a quorum responds")]
    NoLeader,
    #[error("the leader, {leader}, does not confirm a quorum without this member: {error}")]
    Refused { leader: String, error: CallError },
}

/// The addresses at which other members were reached or are listed.
pub(crate) fn peer_addresses(hello: &Hello, verifier: &PeerVerifier) -> BTreeSet<String> {
    let listed = hello.initial_cluster.iter();
    let listed = listed.map(|(_, address)| address.clone());
    listed
        .chain(verifier.known_addresses().into_keys())
        .collect()
}

/// Finds the leader through the members at these addresses, and asks it to confirm a quorum without this member. Returns
/// the leader's name.
pub(crate) async fn request_confirmation(
    peers: &PeerClient,
    hello: &Hello,
    addresses: BTreeSet<String>,
) -> Result<String, Unconfirmed> {
    let mut unconfirmed = Unconfirmed::NoLeader;
    let Some(own) = peers.local_identity().cluster_node_id() else {
        return Err(unconfirmed);
    };
    let request = ConfirmQuorumRequest {
        cluster: own.cluster,
        without: own.id,
    };
    let mut lookups = JoinSet::new();
    for address in addresses {
        let (peers, hello) = (peers.clone(), hello.clone());
        lookups.spawn(async move { leader_known_at(&peers, hello, address, own.cluster).await });
    }
    // After a fork, or a restore of the leader, several members may believe that they lead.
    let mut asked = BTreeSet::new();
    while let Some(found) = lookups.join_next().await {
        let Ok(Some(PeerNode { name, address, .. })) = found else {
            continue;
        };
        if !asked.insert(address.clone()) {
            continue;
        }
        let timeout = CONNECT_AND_RPC_TIMEOUT + ROUND_TIMEOUT;
        match peers.call_address(&address, request, timeout).await {
            Ok(()) => return Ok(name),
            Err(CallError::Remote(RemoteError::NotLeader)) => {}
            Err(error) => {
                let leader = name;
                unconfirmed = Unconfirmed::Refused { leader, error };
            }
        }
    }
    Err(unconfirmed)
}

/// The leader that the member of this cluster at this address knows, if any.
pub(crate) async fn leader_known_at(
    peers: &PeerClient,
    hello: Hello,
    address: String,
    cluster: u128,
) -> Option<PeerNode> {
    let response = peers.call_address(&address, hello, CONNECT_AND_RPC_TIMEOUT);
    let response = response.await.ok()?;
    let info = response.cluster.filter(|info| info.id == cluster)?;
    let mut members = info.members.into_iter();
    let (_, leader) = members.find(|(id, _)| Some(*id) == info.leader)?;
    // A leader that has moved may not have recorded its new address yet.
    Some(if leader.instance == response.identity.instance {
        PeerNode { address, ..leader }
    } else {
        leader
    })
}

/// The leader's side of the confirmation.
pub(crate) struct QuorumConfirmer {
    source: ReadIndexSource,
    peers: PeerClient,
    /// The members that have got a confirmation, and when. They do not count for other members, or two members could
    /// each leave because the other one stays. Locked during a round.
    departing: Mutex<BTreeMap<MemberId, Instant>>,
}

impl QuorumConfirmer {
    pub(crate) fn new(source: ReadIndexSource, peers: PeerClient) -> Self {
        QuorumConfirmer {
            source,
            peers,
            departing: Mutex::default(),
        }
    }

    /// Succeeds if this member leads, and a quorum without `member` confirms that after this call.
    pub(crate) async fn confirm_without(&self, member: MemberId) -> RpcResult<()> {
        let (source, view) = (&self.source, &self.source.view);
        let leader = source
            .committed_leader()
            .filter(|_| view.confirmed_leader() == Some(view.own_id()))
            .ok_or(RemoteError::NotLeader)?;
        // The read index covers every acknowledged write, so a voter that has the leader's registry at this index lacks
        // nothing that the departing member could have.
        let index = source.read_index(leader).ok_or(RemoteError::NotLeader)?;
        // One round at a time, so that each round knows who has been allowed to leave.
        let mut departing = self.departing.lock().await;
        departing.retain(|id, since| view.is_member(*id) && since.elapsed() < DEPARTURE_TIMEOUT);
        let counts = |id: &MemberId| *id != member && !departing.contains_key(id);
        let mut confirmed: BTreeSet<_> = [view.own_id()].into_iter().filter(counts).collect();
        let mut calls = JoinSet::new();
        for (id, node) in view.other_voters().into_iter().filter(|(id, _)| counts(id)) {
            let has_registry = self.has_registry(id, node, leader, index);
            calls.spawn(async move {
                let result = tokio::time::timeout(ROUND_TIMEOUT, has_registry).await;
                (result == Ok(Some(true))).then_some(id)
            });
        }
        // The quorum is a majority of all voters, including those that do not count. A leader never confirms its own
        // departure, because its registry is the one that the voters are compared with.
        while member == view.own_id() || !source.is_quorum(&confirmed) {
            let Some(voter) = calls.join_next().await else {
                return Err(RemoteError::Rejected(format!(
                    "only {} of the {} voters could continue without it",
                    confirmed.len(),
                    view.voters().len()
                )));
            };
            confirmed.extend(voter.ok().flatten());
        }
        // Recorded before the response is sent, because the member may leave as soon as it has the response.
        departing.insert(member, Instant::now());
        Ok(())
    }

    /// Whether a voter follows this leader, and has its registry at or after `index`; `None` if it does not respond.
    fn has_registry(
        &self,
        id: MemberId,
        node: PeerNode,
        leader: LeaderId,
        index: u64,
    ) -> impl Future<Output = Option<bool>> + Send + 'static {
        let (peers, state) = (self.peers.clone(), self.source.state.clone());
        async move {
            let follows = peers.call(id, &node, ConfirmLeaderRequest { leader }, ROUND_TIMEOUT);
            if !follows.await.ok()? {
                return Some(false);
            }
            // A voter with another history may have adopted the leader's vote, and still reject its entries.
            loop {
                let theirs = peers.call(id, &node, StateHashRequest, ROUND_TIMEOUT);
                let theirs = theirs.await.ok()?;
                if theirs.index >= index
                    && let Some(is_match) = state.matches_hash(theirs.index, theirs.state_hash)
                {
                    return Some(is_match);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Tests member 1, which remembers a quorum, and has applied ten entries, in virtual time.

    use super::*;
    use crate::peer::message::{Request, Response, StateHashResponse};
    use crate::tests::fixtures::{FakeMetrics, applied_point, fake_peers, read_index_source, run};
    use crate::types::Vote;

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Voter {
        Current,
        Silent,
        FollowsAnother,
        Behind,
        Diverged,
    }

    /// The leader of members 2, 3 and so on.
    fn leader_of(others: &'static [Voter]) -> QuorumConfirmer {
        let peers = fake_peers(move |id, request| async move {
            let voter = others[id as usize - 2];
            match request {
                _ if voter == Voter::Silent => std::future::pending().await,
                Request::ConfirmLeader(_) => {
                    Response::ConfirmLeader(voter != Voter::FollowsAnother)
                }
                _ => Response::StateHash(StateHashResponse {
                    index: if voter == Voter::Behind { 9 } else { 10 },
                    state_hash: (voter == Voter::Diverged).into(),
                }),
            }
        });
        let voters: Vec<MemberId> = (1..).take(others.len() + 1).collect();
        let view = FakeMetrics::new(&[&voters], Some(1)).view();
        // An instant in the future never gets old, however slowly the test runs.
        let acknowledged_at = Instant::now() + Duration::from_secs(3600);
        for voter in voters {
            view.contacts().record_ack(voter, acknowledged_at);
        }
        let (source, progress) = read_index_source(view, Some(Vote::new_committed(1, 1)));
        for point in [9, 10].map(applied_point) {
            source.state.record_hash(point);
            progress.send_replace(point);
        }
        QuorumConfirmer::new(source, peers)
    }

    #[test]
    fn only_voters_that_have_the_leaders_registry_now_count() {
        use Voter::*;
        let rows: [(&[Voter], MemberId, bool); 9] = [
            (&[Silent, Current], 2, true),
            (&[Current, Silent], 2, false),
            (&[Silent, Silent], 2, false),
            (&[Current, FollowsAnother], 2, false),
            (&[Current, Behind], 2, false),
            (&[Current, Diverged], 2, false),
            (&[Current, Current, Silent, Silent], 2, false),
            (&[Current, Current, Current, Silent], 2, true),
            // The leader cannot vouch for a quorum without itself.
            (&[Current, Current], 1, false),
        ];
        run(async move {
            for (others, member, is_confirmed) in rows {
                let result = leader_of(others).confirm_without(member).await;
                assert_eq!(result.is_ok(), is_confirmed, "{others:?} without {member}");
            }
        });
    }

    #[test]
    fn two_members_do_not_leave_on_each_others_account() {
        run(async {
            let leader = leader_of(&[Voter::Current, Voter::Current]);
            assert_eq!(leader.confirm_without(2).await, Ok(()));
            assert!(leader.confirm_without(3).await.is_err());
            assert_eq!(leader.confirm_without(2).await, Ok(()));
            tokio::time::sleep(DEPARTURE_TIMEOUT).await;
            assert_eq!(leader.confirm_without(3).await, Ok(()));
        });
    }
}
