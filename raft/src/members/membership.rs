//! Changes the membership at the request of members and operators. The leader makes one change at a time, through joint
//! consensus (thesis, 4.3).

mod interrupted;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::error::Elapsed;

use crate::change::{Changed, MembershipChange, Progress};
use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::members::handover::Handover;
use crate::members::steps::{self, MembershipStep, Objection, ProbedMember};
use crate::peer::client::{ANSWER, FIRST_ANSWER, PeerClient};
use crate::peer::message::{
    Hello, JoinResponse, PromoteRequest, RemoteError, RemovalNotice, RpcResult,
};
use crate::read::barrier::ReadRound;
use crate::types::{PeerNode, Raft, TypeConfig};
use crate::write::proposer::Proposer;

/// A learner that lags by at most this many entries may become a voter.
const READY_LAG: u64 = 100;

/// Timeout for one membership change. The requester then retries.
const DEADLINE: Duration = Duration::from_secs(10);

/// How long a change waits for the previous change. The requester then retries.
const TURN: Duration = Duration::from_millis(500);

/// The leader's side of membership changes.
pub(crate) struct Membership {
    pub(super) me: Hello,
    cluster: u128,
    pub(super) raft: Raft,
    pub(super) view: View,
    pub(super) peers: PeerClient,
    pub(super) state: Arc<RegistryState>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) handover: Arc<Handover>,
    pub(super) rounds: Arc<ReadRound>,
    pub(super) changing: Mutex<()>,
    /// Whether this member listens for connections from other members.
    reachable: bool,
}

impl Membership {
    pub(crate) fn new(
        me: Hello,
        cluster: u128,
        state: Arc<RegistryState>,
        handover: Arc<Handover>,
        rounds: Arc<ReadRound>,
        reachable: bool,
    ) -> Self {
        Membership {
            me,
            cluster,
            raft: handover.raft.clone(),
            view: handover.view.clone(),
            peers: handover.peers.clone(),
            proposer: handover.proposer.clone(),
            state,
            handover,
            rounds,
            changing: Mutex::const_new(()),
            reachable,
        }
    }

    /// Admits a member with an empty data path as a learner. The member must have been announced, or replace a member
    /// of the same name that has lost its disk. A retried request returns the same id.
    pub(crate) async fn admit(&self, node: PeerNode) -> RpcResult<JoinResponse> {
        let _one_at_a_time = self.changing.lock().await;
        let members = self.view.nodes();
        let cluster = self.cluster;
        if let Some((id, _)) = members
            .iter()
            .find(|(_, known)| known.instance == node.instance)
        {
            return Ok(JoinResponse { cluster, id: *id });
        }
        if !self.rounds.leads().await {
            return Err(RemoteError::NotLeader);
        }
        let announced = members.iter().find(|(_, known)| known.name == node.name);
        let Some((_, known)) = announced else {
            return Err(RemoteError::Refused(not_expected(&node)));
        };
        let (id, name, address) = (self.next_id(&members), &node.name, &node.address);
        if let Some((id, known)) = announced.filter(|(_, known)| known.is_announced()) {
            check_announced(known, &node)?;
            tracing::info!(id, name, address, "an announced member joined as a learner");
            self.set_node(*id, node).await?;
            return Ok(JoinResponse { cluster, id: *id });
        }
        self.check_name_is_free(&node, &members).await?;
        let old = known.address.as_str();
        tracing::info!(
            id,
            name,
            address,
            old,
            "a member with an empty data path joined as a learner"
        );
        self.add_learner(id, node).await?;
        Ok(JoinResponse { cluster, id })
    }

    /// An id that no member has ever had. A removed member is no longer in the membership, but its
    /// row stays in the registry.
    fn next_id(&self, members: &BTreeMap<MemberId, PeerNode>) -> MemberId {
        let in_membership = members.last_key_value().map(|(id, _)| *id);
        let in_registry = self.state.read(|db| db.max_member_id());
        in_membership.max(in_registry).map_or(1, |last| last + 1)
    }

    async fn add_learner(&self, id: MemberId, node: PeerNode) -> RpcResult<()> {
        let added = self.raft.add_learner(id, node, false);
        settled(tokio::time::timeout(DEADLINE, added).await)
    }

    async fn set_node(&self, id: MemberId, node: PeerNode) -> RpcResult<()> {
        self.change(ChangeMembers::SetNodes([(id, node)].into()))
            .await
    }

    /// Checks that a member may be replaced by another of its name. If the old instance still
    /// responds, it has not lost its disk: the new member was started with the wrong name.
    async fn check_name_is_free(
        &self,
        node: &PeerNode,
        members: &BTreeMap<MemberId, PeerNode>,
    ) -> RpcResult<()> {
        for known in members.values().filter(|known| known.name == node.name) {
            let answer = self
                .peers
                .ask(&known.address, self.me.clone(), FIRST_ANSWER)
                .await;
            if answer.is_ok_and(|answer| answer.me.instance == known.instance) {
                return Err(RemoteError::NameTaken {
                    name: known.name.clone(),
                    address: known.address.clone(),
                });
            }
        }
        Ok(())
    }

    /// Records a member's address, and makes a learner that has caught up a voter, replacing all
    /// other members of its name.
    pub(crate) async fn promote(
        &self,
        PromoteRequest { id, address }: PromoteRequest,
    ) -> RpcResult<()> {
        let _one_at_a_time = self.changing.lock().await;
        self.complete_change().await?;
        self.note_address(id, address).await?;
        let members = self.view.nodes();
        let Some(node) = members.get(&id) else {
            return Err(RemoteError::Refused(format!(
                "member {id} is not a learner here"
            )));
        };
        let replaced: BTreeSet<MemberId> = members
            .iter()
            .filter(|(other, known)| **other != id && known.name == node.name)
            .map(|(other, _)| *other)
            .collect();
        if !self.view.voters().contains(&id) || !replaced.is_empty() {
            self.make_voter(id, &replaced).await?;
            let replaced = replaced.len();
            tracing::info!(name = node.name, id, replaced, "learner promoted to voter");
        }
        let removals: Vec<Event> = replaced
            .into_iter()
            .map(|member| Event::RemoveMember { member })
            .collect();
        if removals.is_empty() {
            Ok(())
        } else {
            self.proposer.submit_own(removals).await
        }
    }

    /// Makes a learner that has caught up a voter, replacing these members.
    async fn make_voter(&self, id: MemberId, replaced: &BTreeSet<MemberId>) -> RpcResult<()> {
        let lag = self.handover.lag(id).filter(|lag| *lag <= READY_LAG);
        if lag.is_none() {
            return Err(RemoteError::Refused("it has not caught up yet".into()));
        }
        let steps = match replaced.first() {
            None => vec![None],
            Some(_) => replaced.iter().copied().map(Some).collect(),
        };
        let seen = self.probe_members(&self.view.nodes()).await;
        for replaces in steps {
            let step = MembershipStep::Promote {
                learner: id,
                replaces,
            };
            steps::check(&seen, step, true)
                .map_err(|objection| RemoteError::Refused(objection.to_string()))?;
        }
        let mut voters = self.view.voters();
        voters.insert(id);
        voters.retain(|voter| !replaced.contains(voter));
        self.change(ChangeMembers::ReplaceAllVoters(voters)).await?;
        let mut gone: BTreeSet<MemberId> = self.view.nodes().into_keys().collect();
        gone.retain(|id| replaced.contains(id));
        if gone.is_empty() {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveNodes(gone)).await
    }

    /// Replaces the node's address. This is safe because the handshake names the recipient, so
    /// another member at that address refuses the connection.
    async fn note_address(&self, id: MemberId, address: String) -> RpcResult<()> {
        let node = self.view.node(id);
        let Some(moved) = node.filter(|node| node.address != address) else {
            return Ok(());
        };
        tracing::info!(
            name = moved.name,
            from = moved.address,
            to = address,
            "a member's address has changed"
        );
        let node = PeerNode { address, ..moved };
        self.set_node(id, node).await
    }

    pub(super) async fn change(&self, change: ChangeMembers<MemberId, PeerNode>) -> RpcResult<()> {
        let changed = self.raft.change_membership(change, false);
        settled(tokio::time::timeout(DEADLINE, changed).await)
    }

    /// Like [`change`](Self::change), but removed voters stay as learners.
    pub(super) async fn change_keeping(
        &self,
        change: ChangeMembers<MemberId, PeerNode>,
    ) -> RpcResult<()> {
        let changed = self.raft.change_membership(change, true);
        settled(tokio::time::timeout(DEADLINE, changed).await)
    }

    /// Applies an operator's change. After [`RemoteError::NotLeader`], the outcome is unknown: either nothing was done,
    /// or the change is in the log and undecided. The caller retries it at the leader.
    pub(crate) async fn change_for_operator(&self, change: MembershipChange) -> RpcResult<Changed> {
        // Without a quorum, the change before this one may never end.
        let turn = tokio::time::timeout(TURN, self.changing.lock()).await;
        let Ok(_one_at_a_time) = turn else {
            return Err(RemoteError::NotLeader);
        };
        if !self.rounds.leads().await {
            return Err(RemoteError::NotLeader);
        }
        match change {
            MembershipChange::Add { name, address } => self.announce(name, address).await,
            MembershipChange::Remove { member, force } => self.remove(&member, force).await,
            MembershipChange::TransferLeader { to } => self.transfer(to.as_deref()).await,
            MembershipChange::Move { member, address } => self.relocate(&member, address).await,
        }
    }

    /// The progress of all members.
    pub(crate) fn progress(&self) -> RpcResult<Vec<Progress>> {
        if !self.view.leads() {
            return Err(RemoteError::NotLeader);
        }
        let progress = self.view.nodes().into_keys().map(|id| Progress {
            id,
            lag: if id == self.view.me() {
                Some(0)
            } else {
                self.handover.lag(id)
            },
            heard: if id == self.view.me() {
                Some(Duration::ZERO)
            } else {
                self.view
                    .contacts()
                    .last(id)
                    .accepted
                    .map(|at| at.elapsed())
            },
        });
        Ok(progress.collect())
    }

    /// Announces a member as a learner without an instance. That way the announcement is
    /// replicated, survives a change of leader, is listed, and fixes the node id.
    async fn announce(&self, name: String, address: String) -> RpcResult<Changed> {
        if !self.reachable {
            return Err(RemoteError::Refused(format!(
                "{} accepts no connections from other members: restart it with --peer-address=0.0.0.0:4162 and \
                 --peer-broadcast-address=HOST:4162, where the other members reach it; its data is kept",
                self.me.name
            )));
        }
        let members = self.view.nodes();
        for (id, known) in &members {
            if known.name == name && known.is_announced() {
                if known.address != address {
                    let node = PeerNode::announced(name.clone(), address);
                    self.set_node(*id, node).await?;
                }
                return Ok(Changed { id: *id, name });
            }
            if known.name == name {
                return Err(RemoteError::Refused(format!(
                    "{name} is already a member (id {id}, at {}); if its machine is gone, start it \
                     with the same name and an empty data path, or remove it first",
                    known.address
                )));
            }
            if known.address == address {
                return Err(RemoteError::Refused(format!(
                    "{address} is the address of member {} (id {id})",
                    known.name
                )));
            }
        }
        let id = self.next_id(&members);
        tracing::info!(id, name, address, "announced a new member");
        let node = PeerNode::announced(name.clone(), address);
        self.add_learner(id, node).await?;
        Ok(Changed { id, name })
    }

    /// Changes the address of a member that cannot report the address itself, because it is stopped or cannot reach the
    /// other members. A running member would immediately restore its old address.
    async fn relocate(&self, member: &str, address: String) -> RpcResult<Changed> {
        let members = self.view.nodes();
        let (id, node) = find(&members, member)?;
        let name = node.name.clone();
        if node.address == address {
            return Ok(Changed { id, name });
        }
        if let Some((other, known)) = members.iter().find(|(_, known)| known.address == address) {
            return Err(RemoteError::Refused(format!(
                "{address} is the address of member {} (id {other})",
                known.name
            )));
        }
        if id == self.view.me() || self.found_at(&node.address).await == Some(node.instance) {
            return Err(RemoteError::Refused(format!(
                "{name} responds at {}: stop it, and start it with --peer-broadcast-address={address}; it then \
                 records the new address itself",
                node.address
            )));
        }
        if let Some(found) = self.found_at(&address).await
            && found != node.instance
        {
            return Err(RemoteError::Refused(format!(
                "the process at {address} is not {name} (id {id}): check which member runs there"
            )));
        }
        tracing::info!(
            id,
            name,
            from = node.address,
            to = address,
            "changed a member's address"
        );
        self.set_node(id, PeerNode { address, ..node }).await?;
        Ok(Changed { id, name })
    }

    /// The instance of the process that responds at an address.
    async fn found_at(&self, address: &str) -> Option<u128> {
        let answer = self.peers.ask(address, self.me.clone(), FIRST_ANSWER).await;
        answer.ok().map(|answer| answer.me.instance)
    }

    async fn remove(&self, member: &str, force: bool) -> RpcResult<Changed> {
        let members = self.view.nodes();
        let (id, node) = find(&members, member)?;
        self.complete_change().await?;
        let members = self.view.nodes();
        if !members.contains_key(&id) {
            let name = node.name;
            return Ok(Changed { id, name });
        }
        let seen = self.probe_members(&members).await;
        steps::check(&seen, MembershipStep::Remove(id), force).map_err(declined)?;
        if id == self.view.me() {
            let stayed = self.handover.hand_over(None).await.err();
            // The next leader will remove this member.
            return Err(stayed.map_or(RemoteError::NotLeader, |stayed| {
                RemoteError::Refused(format!(
                    "{} is the leader, and cannot transfer leadership: {stayed}",
                    node.name
                ))
            }));
        }
        self.take_out(id).await?;
        tracing::info!(id, name = node.name, force, "removed a member");
        // The member verifies the notification with its peers. If the notification is lost, the member finds out by
        // polling them.
        if let Err(error) = self.peers.call(id, &node, RemovalNotice, ANSWER).await {
            tracing::debug!(name = node.name, %error, "could not notify the removed member");
        }
        let name = node.name;
        Ok(Changed { id, name })
    }

    /// Demotes a member to a learner, and then removes it.
    async fn take_out(&self, id: MemberId) -> RpcResult<()> {
        if self.view.voters().contains(&id) {
            let voter = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
            self.change_keeping(voter).await?;
        }
        self.erase(id).await
    }

    async fn transfer(&self, to: Option<&str>) -> RpcResult<Changed> {
        let members = self.view.nodes();
        let to = to.map(|member| find(&members, member)).transpose()?;
        if let Some((id, node)) = &to {
            let name = node.name.clone();
            if *id == self.view.me() {
                return Ok(Changed { id: *id, name });
            }
            if !self.view.voters().contains(id) {
                return Err(RemoteError::Refused(format!("{name} does not vote yet")));
            }
        }
        let handed = self.handover.hand_over(to.map(|(id, _)| id)).await;
        let id = handed.map_err(|stayed| RemoteError::Refused(stayed.to_string()))?;
        let name = members.get(&id).map(|node| node.name.clone());
        Ok(Changed {
            id,
            name: name.unwrap_or_default(),
        })
    }

    /// Finds out which members respond with the instance that is recorded in the membership.
    async fn probe_members(&self, members: &Members) -> Vec<ProbedMember> {
        let voters = self.view.voters();
        let mut asked = JoinSet::new();
        for (id, node) in members.clone() {
            let (peers, me) = (self.peers.clone(), self.me.clone());
            let (myself, voter) = (id == self.view.me(), voters.contains(&id));
            asked.spawn(async move {
                let answer = peers.ask(&node.address, me, FIRST_ANSWER).await;
                let is_it = answer.is_ok_and(|answer| answer.me.instance == node.instance);
                let answers = myself || is_it;
                let name = node.name;
                ProbedMember {
                    id,
                    name,
                    voter,
                    answers,
                }
            });
        }
        let mut seen = asked.join_all().await;
        seen.sort_by_key(|member| member.id);
        seen
    }
}

type Written = Result<ClientWriteResponse<TypeConfig>, RaftError<MemberId, WriteError>>;
type WriteError = ClientWriteError<MemberId, PeerNode>;

/// Translates openraft's result of a change. Only a change that is certainly not in the log is reported as rejected.
fn settled(written: Result<Written, Elapsed>) -> RpcResult<()> {
    match written {
        Ok(Ok(_)) => Ok(()),
        Err(_)
        | Ok(Err(RaftError::Fatal(_) | RaftError::APIError(
            ClientWriteError::ForwardToLeader(_)
            // The change before this one is not committed, so there is no quorum for another.
            | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
        ))) => Err(RemoteError::NotLeader),
        Ok(Err(error)) => Err(RemoteError::Refused(error.to_string())),
    }
}

/// The error for a member that no operator has announced: one wrong line in a configuration must
/// not create a voter.
fn not_expected(node: &PeerNode) -> String {
    let PeerNode { name, address, .. } = node;
    format!(
        "no member called {name} was announced: to admit it, run `raftlookupd cluster add {name} \
         {address}` against a member of the cluster"
    )
}

fn check_announced(announced: &PeerNode, node: &PeerNode) -> RpcResult<()> {
    let PeerNode { name, address, .. } = node;
    if announced.address == *address {
        return Ok(());
    }
    Err(RemoteError::Refused(format!(
        "{name} was announced at {}, but reports the address {address}: correct its \
         --peer-broadcast-address, or run `raftlookupd cluster add {name} {address}`",
        announced.address
    )))
}

type Members = BTreeMap<MemberId, PeerNode>;

/// Finds a member by name or node id.
pub(super) fn find(members: &Members, wanted: &str) -> RpcResult<(MemberId, PeerNode)> {
    let named: Vec<_> = members
        .iter()
        .filter(|(_, node)| node.name == wanted)
        .collect();
    match named[..] {
        [(id, node)] => return Ok((*id, node.clone())),
        [] => {}
        _ => {
            let ids: Vec<String> = named.iter().map(|(id, _)| id.to_string()).collect();
            return Err(RemoteError::Refused(format!(
                "{wanted} is being replaced: specify one of the node ids, {}",
                ids.join(" or ")
            )));
        }
    }
    let by_id = wanted.parse().ok().and_then(|id| {
        let node: &PeerNode = members.get(&id)?;
        Some((id, node.clone()))
    });
    by_id.ok_or_else(|| {
        let known: Vec<&str> = members.values().map(|node| node.name.as_str()).collect();
        RemoteError::UnknownMember(format!(
            "no member is called {wanted:?}; there are {}",
            known.join(", ")
        ))
    })
}

fn declined(objection: Objection) -> RemoteError {
    match objection {
        Objection::Unknown(_) => RemoteError::UnknownMember(objection.to_string()),
        _ => RemoteError::Refused(objection.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_named_by_name_or_id() {
        let node = |name: &str| PeerNode::announced(name.into(), String::new());
        let members = [
            (1, node("a")),
            (2, node("b")),
            (4, node("b")),
            (5, node("1")),
        ]
        .into();
        let found = |wanted| find(&members, wanted).map(|(id, _)| id);
        assert_eq!(found("a"), Ok(1));
        assert_eq!(found("4"), Ok(4));
        assert_eq!(found("1"), Ok(5), "names take precedence");
        let both = found("b").unwrap_err().to_string();
        assert!(both.ends_with("one of the node ids, 2 or 4"), "{both}");
        for unknown in ["c", "3", "", "-1"] {
            let unknown = found(unknown);
            assert!(matches!(unknown, Err(RemoteError::UnknownMember(_))));
        }
    }
}
