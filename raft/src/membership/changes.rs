//! Changes the membership at the request of members and operators. The leader makes one change at a time, through joint
//! consensus (thesis, 4.3).

mod guard;
mod interrupted;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, LogIdOptionExt};
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Mutex;
use tokio::time::error::Elapsed;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::election::transfer::LeadershipTransfer;
use crate::fitness::Replication;
use crate::fitness::quorum::TOO_DISTANT;
use crate::health::{LinkError, human_duration};
use crate::loopback::leads_to_dialer;
use crate::member_choice::find_member_id;
use crate::membership_change::{AffectedMember, MembershipChange, ReplicationProgress};
use crate::monitor::reports::Reports;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{
    Hello, JoinResponse, PromoteRequest, RemoteError, RemovalNotice, RpcResult,
};
use crate::read::barrier::ReadIndexClient;
use crate::timing::{CHANGE_LOCK_TIMEOUT, CHANGE_TIMEOUT, CONNECT_AND_RPC_TIMEOUT, RPC_TIMEOUT};
use crate::types::{PeerNode, Raft, TypeConfig};
use crate::write::proposer::Proposer;
use transfer::UndecidedTransfer;

/// The leader's side of membership changes.
pub(crate) struct MembershipCoordinator {
    pub(crate) hello: Hello,
    pub(crate) cluster: u128,
    pub(crate) raft: Raft,
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) leadership_transfer: Arc<LeadershipTransfer>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) read_index_client: Arc<ReadIndexClient>,
    pub(crate) change_lock: Arc<Mutex<()>>,
    pub(crate) undecided_transfer: UndecidedTransfer,
    /// Whether this member listens for connections from other members.
    pub(crate) is_listening: bool,
}

impl MembershipCoordinator {
    /// Admits a member with an empty data path as a learner. The member must have been announced, or replace a member
    /// of the same name that has lost its disk. A retried request returns the same id.
    pub(crate) async fn admit_learner(&self, node: PeerNode) -> RpcResult<JoinResponse> {
        let _guard = self.change_lock.lock().await;
        let members = self.view.nodes();
        let cluster = self.cluster;
        if let Some((id, _)) = members
            .iter()
            .find(|(_, existing)| existing.instance == node.instance)
        {
            if !self.is_admission_committed(node.instance) {
                return Err(RemoteError::NotLeader);
            }
            return Ok(JoinResponse { cluster, id: *id });
        }
        if !self.read_index_client.confirm_leadership().await {
            return Err(RemoteError::NotLeader);
        }
        // The new member retries many times a second, so nothing is logged until a change is possible.
        self.check_membership_is_committed()?;
        let (name, address) = (&node.name, &node.address);
        let Some((&id, existing)) = members.iter().find(|(_, existing)| existing.name == *name)
        else {
            // One wrong line in a configuration must not create a voter.
            return Err(RemoteError::Rejected(format!(
                "no member called {name} was announced: to admit it, run `raftlookupd cluster add {name} \
                 {address}` against a member of the cluster"
            )));
        };
        let old = existing.address.as_str();
        if existing.is_announced() {
            if old != address {
                return Err(RemoteError::Rejected(format!(
                    "{name} was announced at {old}, but reports the address {address}: correct its \
                     --peer-broadcast-address, or run `raftlookupd cluster add {name} {address}`"
                )));
            }
            tracing::info!(id, name, address, "an announced member joined as a learner");
            self.set_node(id, node).await?;
            return Ok(JoinResponse { cluster, id });
        }
        let id = self.next_id(&members);
        let same_name = members.values().filter(|existing| existing.name == *name);
        self.check_instances_are_gone(same_name.collect()).await?;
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

    /// Whether the entry that has admitted this instance can no longer be rolled back. Only then may the new member learn
    /// its id, because it keeps that id for good, and would wait forever for a cluster that does not know it.
    pub(crate) fn is_admission_committed(&self, instance: u128) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = &metrics.membership_config;
        let is_applied = membership.log_id().index() <= metrics.last_applied.index();
        // A voter has formed the cluster, or was promoted after its admission was committed.
        let is_voter = |id| membership.voter_ids().any(|voter| voter == id);
        membership
            .nodes()
            .any(|(id, node)| node.instance == instance && (is_applied || is_voter(*id)))
    }

    /// An id that no member has ever had. A removed member is no longer in the membership, but its
    /// row stays in the registry.
    pub(crate) fn next_id(&self, members: &BTreeMap<MemberId, PeerNode>) -> MemberId {
        let in_membership = members.last_key_value().map(|(id, _)| *id);
        let in_registry = self.state.read(|db| db.max_member_id());
        in_membership.max(in_registry).map_or(1, |last| last + 1)
    }

    async fn add_learner(&self, id: MemberId, node: PeerNode) -> RpcResult<()> {
        self.check_membership_is_committed()?;
        let added = self.raft.add_learner(id, node, false);
        to_rpc_result(tokio::time::timeout(CHANGE_TIMEOUT, added).await)
    }

    async fn set_node(&self, id: MemberId, node: PeerNode) -> RpcResult<()> {
        self.change(ChangeMembers::SetNodes([(id, node)].into()))
            .await
    }

    /// Checks that these members may be replaced by another of their name. If an old instance still responds, it has not
    /// lost its disk: the new member was started with the wrong name.
    async fn check_instances_are_gone(&self, members: Vec<&PeerNode>) -> RpcResult<()> {
        for existing in members {
            if self.instance_at(&existing.address).await == Some(existing.instance) {
                return Err(RemoteError::NameTaken {
                    name: existing.name.clone(),
                    address: existing.address.clone(),
                });
            }
        }
        Ok(())
    }

    /// Records a member's address, and makes a learner that has caught up a voter, replacing all
    /// other members of its name.
    pub(crate) async fn promote(&self, request: PromoteRequest) -> RpcResult<()> {
        let PromoteRequest { id, address } = request;
        // The member keeps asking, and a wrong address may be silent, so the dial must not hold up other changes.
        let is_new_address = self.check_new_address(id, &address).await?;
        let _guard = self.change_lock.lock().await;
        self.complete_interrupted_change().await?;
        if is_new_address {
            self.update_address(id, address).await?;
        }
        let members = self.view.nodes();
        let Some(node) = members.get(&id) else {
            return Err(RemoteError::Rejected(format!(
                "member {id} is not a learner here"
            )));
        };
        let replaced: BTreeSet<MemberId> = members
            .iter()
            .filter(|(other, existing)| **other != id && existing.name == node.name)
            .map(|(other, _)| *other)
            .collect();
        if !self.view.voters().contains(&id) || !replaced.is_empty() {
            self.make_voter(id, &replaced).await?;
            tracing::info!(
                name = node.name,
                id,
                replaced = replaced.len(),
                "learner promoted to voter"
            );
            for replaced_id in &replaced {
                tracing::info!(
                    name = node.name,
                    id,
                    replaced_id,
                    "the new voter has replaced the member of the same name"
                );
            }
        }
        if replaced.is_empty() {
            return Ok(());
        }
        let removal = |member| Event::RemoveMember { member };
        let removals = replaced.into_iter().map(removal).collect();
        self.proposer.submit_leader_events(removals).await
    }

    /// Makes a learner that has caught up a voter, replacing these members.
    async fn make_voter(&self, id: MemberId, replaced: &BTreeSet<MemberId>) -> RpcResult<()> {
        // A measurement costs a log entry, which is wasted on a learner that is still far behind.
        let keeps_up = |member: &ReplicationProgress| {
            member.id == id && member.replication() == Replication::KeepsUp
        };
        if !self.progress()?.iter().any(keeps_up) {
            return Err(RemoteError::Rejected("it has not caught up yet".into()));
        }
        // A learner keeps asking, so sooner or later one slow commit would give its slow disk enough time.
        if !self.reports.passes_self_check(&self.view, id)
            && self
                .reports
                .passes_self_check(&self.view, self.view.own_id())
        {
            return Err(RemoteError::Rejected("it fails its self-check".into()));
        }
        // With five voters, the guard below would accept a voter that does not count.
        let has_reported_distance = self.view.broken_links().iter().any(|link| {
            link.from == id
                && link.to == self.view.own_id()
                && LinkError::decode(&link.error) == LinkError::TooDistant
        });
        if has_reported_distance || self.view.is_too_distant(id) {
            return Err(RemoteError::Rejected(format!(
                "between it and the leader, {TOO_DISTANT}"
            )));
        }
        // The replacement cannot be undone, and the learner may have taken long to catch up. So the evidence with which
        // it was admitted is collected again.
        let mut leaving = self.view.nodes();
        leaving.retain(|id, _| replaced.contains(id));
        self.check_instances_are_gone(leaving.values().collect())
            .await?;
        let cluster = self.measure().await?;
        // The measurement has committed all earlier entries. They may record the removal of this learner, which exits
        // when it learns of that.
        if self.half_removed_members().contains(&id) {
            return Err(RemoteError::Rejected("it is being removed".into()));
        }
        if !cluster.working.contains(&id) {
            let timeout = human_duration(self.view.store_timeout());
            return Err(RemoteError::Rejected(format!(
                "it has not stored a new log entry within {timeout}"
            )));
        }
        let mut voters = &self.view.voters() - replaced;
        voters.insert(id);
        self.check_change(&cluster, &voters)
            .map_err(|harm| RemoteError::Rejected(format!("with this member, {harm}")))?;
        self.change(ChangeMembers::ReplaceAllVoters(voters)).await?;
        let mut to_remove: BTreeSet<MemberId> = self.view.nodes().into_keys().collect();
        to_remove.retain(|id| replaced.contains(id));
        if to_remove.is_empty() {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveNodes(to_remove)).await
    }

    /// Returns whether a member reports another address than the recorded one. Fails unless the member responds there:
    /// its peers would go on using the address that they remember, so a mistake would show only when one loses its disk.
    async fn check_new_address(&self, id: MemberId, address: &str) -> RpcResult<bool> {
        let Some(node) = self.view.node(id).filter(|node| node.address != address) else {
            return Ok(false);
        };
        if !self.view.is_leader() {
            return Err(RemoteError::NotLeader);
        }
        // A single member may have no peer port, and has no peer that could be misled.
        let others = self.view.other_nodes();
        if others.values().all(PeerNode::is_announced) {
            return Ok(true);
        }
        // The leader would find itself there, but its peers would not.
        let has_remote_peer = others.values().any(|peer| !leads_to_dialer(&peer.address));
        if id == self.view.own_id() && leads_to_dialer(address) && has_remote_peer {
            return Err(RemoteError::Rejected(format!(
                "at {address}, other machines would reach themselves instead of {}",
                node.name
            )));
        }
        let reason = match self.identify(address).await {
            Ok(found) if found.instance == node.instance => return Ok(true),
            Ok(found) => format!("another process, called {}, responds there", found.name),
            Err(error) => error.to_string(),
        };
        Err(RemoteError::Rejected(format!(
            "the leader does not find {} at {address}: {reason}",
            node.name
        )))
    }

    /// Replaces the node's address. This is safe because the handshake names the recipient, so
    /// another member at that address refuses the connection.
    async fn update_address(&self, id: MemberId, address: String) -> RpcResult<()> {
        let node = self.view.node(id);
        let Some(moved) = node.filter(|node| node.address != address) else {
            return Ok(());
        };
        // A member that was restored alone has had no address yet.
        if !moved.address.is_empty() {
            tracing::info!(
                name = moved.name,
                from = moved.address,
                to = address,
                "a member's address has changed"
            );
        }
        let node = PeerNode { address, ..moved };
        self.set_node(id, node).await
    }

    pub(super) async fn change(&self, change: ChangeMembers<MemberId, PeerNode>) -> RpcResult<()> {
        self.write_change(change, false).await
    }

    /// Like [`change`](Self::change), but removed voters stay as learners.
    pub(super) async fn change_retaining_learners(
        &self,
        change: ChangeMembers<MemberId, PeerNode>,
    ) -> RpcResult<()> {
        self.write_change(change, true).await
    }

    async fn write_change(
        &self,
        change: ChangeMembers<MemberId, PeerNode>,
        retains_learners: bool,
    ) -> RpcResult<()> {
        self.check_membership_is_committed()?;
        // openraft writes the second entry of a joint change by itself, but only after the first one is applied.
        let changed = self.raft.change_membership(change, retains_learners);
        to_rpc_result(tokio::time::timeout(CHANGE_TIMEOUT, changed).await)
    }

    /// Checks that this leader's newest membership is durable at a quorum, so that no earlier one can still win. The
    /// quorums of an earlier membership and of the next one need not overlap.
    fn check_membership_is_committed(&self) -> RpcResult<()> {
        // Until this leader has committed an entry, a change of an earlier leader that it has never seen can still win.
        // openraft 0.9 does not check this.
        if !self.read_index_client.has_committed_as_leader() {
            return Err(RemoteError::NotLeader);
        }
        // openraft does check this, but counts the leader's copy before it is durable.
        let read_state = &self.leadership_transfer.read_state;
        if read_state.membership_index() > read_state.commit_index() {
            return Err(RemoteError::NotLeader);
        }
        Ok(())
    }

    /// Applies an operator's change. After [`RemoteError::NotLeader`], the outcome is unknown: either nothing was done,
    /// or the change is in the log and undecided. The caller retries it at the leader.
    pub(crate) async fn apply_operator_change(
        &self,
        change: MembershipChange,
    ) -> RpcResult<AffectedMember> {
        // Without a quorum, the change before this one may never end.
        let lock_result = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, self.change_lock.lock()).await;
        let Ok(_guard) = lock_result else {
            return Err(RemoteError::NotLeader);
        };
        if !self.read_index_client.confirm_leadership().await {
            return Err(RemoteError::NotLeader);
        }
        // The view also shows an undecided entry, which may be that of an earlier attempt of this very change. A
        // transfer does not depend on it, and may be the way out if that entry waits for this leader's disk.
        if !matches!(change, MembershipChange::TransferLeader { .. }) {
            self.check_membership_is_committed()?;
        }
        match change {
            MembershipChange::Add { name, address } => self.announce(name, address).await,
            MembershipChange::Remove { member, force } => self.remove(&member, force).await,
            MembershipChange::TransferLeader { to } => {
                self.transfer_leadership(to.as_deref()).await
            }
            MembershipChange::Move { member, address } => {
                self.change_address(&member, address).await
            }
        }
    }

    /// The progress of all members.
    pub(crate) fn progress(&self) -> RpcResult<Vec<ReplicationProgress>> {
        if !self.view.is_leader() {
            return Err(RemoteError::NotLeader);
        }
        let lags = self.leadership_transfer.lags();
        // An acknowledgement from an earlier leadership says nothing about the time since then.
        let elected_at = self.leadership_transfer.read_state.vote_changed_at();
        let since_last_ack = |id| {
            if id == self.view.own_id() {
                return Some(Duration::ZERO);
            }
            let last_ack = self.view.contacts().last(id).last_ack?;
            (Some(last_ack) >= elected_at).then(|| last_ack.elapsed())
        };
        let progress = self.view.nodes().into_keys().map(|id| ReplicationProgress {
            id,
            lag: lags.get(&id).copied(),
            since_last_ack: since_last_ack(id),
        });
        Ok(progress.collect())
    }

    /// Announces a member as a learner without an instance. That way the announcement is
    /// replicated, survives a change of leader, is listed, and fixes the node id.
    async fn announce(&self, name: String, address: String) -> RpcResult<AffectedMember> {
        if !self.is_listening {
            return Err(RemoteError::Rejected(format!(
                "{} accepts no connections from other members: restart it with --peer-address=0.0.0.0:4162, with \
                 --peer-broadcast-address=HOST:4162, where the other members reach it, and with the \
                 --cluster-secret-file that they will have too; its data is kept",
                self.hello.name
            )));
        }
        let members = self.view.nodes();
        for (id, existing) in &members {
            if existing.name == name && existing.is_announced() {
                if existing.address != address {
                    let node = PeerNode::announced(name.clone(), address);
                    self.set_node(*id, node).await?;
                }
                return Ok(AffectedMember { id: *id, name });
            }
            if existing.name == name {
                return Err(RemoteError::Rejected(format!(
                    "{name} is already a member (id {id}, at {}); if its machine is gone, start it \
                     with the same name and an empty data path, or remove it first",
                    existing.address
                )));
            }
            if existing.address == address {
                return Err(RemoteError::Rejected(format!(
                    "{address} is the address of member {0} (id {id}); if that member is gone for good, first run \
                     `raftlookupd cluster remove {0}`",
                    existing.name
                )));
            }
        }
        let id = self.next_id(&members);
        tracing::info!(id, name, address, "announced a new member");
        let node = PeerNode::announced(name.clone(), address);
        self.add_learner(id, node).await?;
        Ok(AffectedMember { id, name })
    }

    /// Changes the address of a member that cannot report the address itself, because it is stopped or cannot reach the
    /// other members. A running member would immediately restore its old address.
    async fn change_address(&self, member: &str, address: String) -> RpcResult<AffectedMember> {
        let members = self.view.nodes();
        let (id, node) = find_member(&members, member)?;
        let name = node.name.clone();
        if node.address == address {
            return Ok(AffectedMember { id, name });
        }
        if let Some((other, existing)) = members
            .iter()
            .find(|(_, existing)| existing.address == address)
        {
            return Err(RemoteError::Rejected(format!(
                "{address} is the address of member {} (id {other})",
                existing.name
            )));
        }
        if id == self.view.own_id() || self.instance_at(&node.address).await == Some(node.instance)
        {
            return Err(RemoteError::Rejected(format!(
                "{name} responds at {}: stop it, and start it with --peer-broadcast-address={address}; it then \
                 records the new address itself",
                node.address
            )));
        }
        if let Some(found) = self.instance_at(&address).await
            && found != node.instance
        {
            return Err(RemoteError::Rejected(format!(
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
        Ok(AffectedMember { id, name })
    }

    /// The process that responds at an address.
    async fn identify(&self, address: &str) -> Result<Hello, CallError> {
        let hello = self.hello.clone();
        let response = self
            .peers
            .call_address(address, hello, CONNECT_AND_RPC_TIMEOUT);
        Ok(response.await?.identity)
    }

    /// The instance of the process that responds at an address.
    async fn instance_at(&self, address: &str) -> Option<u128> {
        Some(self.identify(address).await.ok()?.instance)
    }

    async fn remove(&self, member: &str, force: bool) -> RpcResult<AffectedMember> {
        let (id, node) = find_member(&self.view.nodes(), member)?;
        let name = node.name.clone();
        if id == self.view.own_id() {
            self.check_transfer_is_decided()?;
        }
        self.complete_interrupted_change().await?;
        if !self.view.is_member(id) {
            return Ok(AffectedMember { id, name });
        }
        let mut voters = self.view.voters();
        let is_voter = voters.remove(&id);
        if voters.is_empty() {
            return Err(RemoteError::Rejected(format!(
                "{name} is the only voter: to shut the cluster down, stop it"
            )));
        }
        let mut cluster = self.leadership_transfer.cluster();
        if is_voter && !force {
            cluster = self.measure().await?;
            self.check_change(&cluster, &voters).map_err(|harm| {
                let mut reason = format!("without {name}, {harm}");
                // Nobody wants to lose the quorum. The command is named because `cluster replace` shows this text too.
                if harm.keeps_quorum {
                    reason +=
                        &format!(", or run `raftlookupd cluster remove {member}` with --force");
                }
                RemoteError::Rejected(reason)
            })?;
        }
        if id == self.view.own_id() {
            let refusal =
                |error| format!("{name} is the leader, and cannot transfer leadership: {error}");
            self.transfer_on_request(cluster, None, refusal).await?;
            // The next leader will remove this member.
            return Err(RemoteError::NotLeader);
        }
        if self.view.voters().contains(&id) {
            let voter = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
            self.change_retaining_learners(voter).await?;
        }
        self.remove_learner(id).await?;
        tracing::info!(id, name, force, "removed a member");
        // The member verifies the notification with its peers. If the notification is lost, the member finds out by
        // polling them.
        if let Err(error) = self.peers.call(id, &node, RemovalNotice, RPC_TIMEOUT).await {
            tracing::debug!(name, %error, "could not notify the removed member");
        }
        Ok(AffectedMember { id, name })
    }
}

type WriteResult = Result<ClientWriteResponse<TypeConfig>, RaftError<MemberId, WriteError>>;
type WriteError = ClientWriteError<MemberId, PeerNode>;

/// Translates openraft's result of a change. Only a change that is certainly not in the log is reported as rejected.
fn to_rpc_result(written: Result<WriteResult, Elapsed>) -> RpcResult<()> {
    match written {
        Ok(Ok(_)) => Ok(()),
        Err(_)
        | Ok(Err(RaftError::Fatal(_) | RaftError::APIError(
            ClientWriteError::ForwardToLeader(_)
            // The change before this one is not committed, so there is no quorum for another.
            | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
        ))) => Err(RemoteError::NotLeader),
        Ok(Err(error)) => Err(RemoteError::Rejected(error.to_string())),
    }
}

pub(super) type Members = BTreeMap<MemberId, PeerNode>;

/// Finds a member by name or node id.
pub(super) fn find_member(members: &Members, name_or_id: &str) -> RpcResult<(MemberId, PeerNode)> {
    let candidates = Vec::from_iter(members.iter().map(|(id, node)| (*id, node.name.as_str())));
    let id = find_member_id(&candidates, name_or_id)
        .map_err(|ambiguous| RemoteError::Rejected(ambiguous.to_string()))?;
    let found = id.and_then(|id| Some((id, members.get(&id)?.clone())));
    found.ok_or_else(|| {
        let existing = Vec::from_iter(
            members
                .iter()
                .map(|(id, node)| format!("{} (id {id})", node.name)),
        );
        RemoteError::UnknownMember(format!(
            "there is no member {name_or_id:?}; the members are {}",
            existing.join(", ")
        ))
    })
}
