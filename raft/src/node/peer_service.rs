//! Handles the requests of peers, by passing them to Raft, the proposer or the membership coordinator. Entries are
//! acknowledged when they are durable.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use raftlookupd_storage::event::{BatchResult, MemberBatch};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::leader_contact::Goodbye;
use crate::consensus::durable_index::DurableIndex;
use crate::consensus::plausibility::{Implausible, check_entries, check_snapshot, check_vote};
use crate::node::Node;
use crate::peer::contacts::Contacts;
use crate::peer::identity::handshake::{ConnectionRefusal, Introduction, Me, Party, Place, Sender};
use crate::peer::identity::lineage::{Known, Promises};
use crate::peer::message::{
    ClusterInfo, CommitProbeRequest, EarlyVoteRequest, Hello, HelloResponse, HoldVoteRequest,
    KeepAliveResponse, LeaseRequest, LeaseResponse, LogInfo, MemberReport, PromoteRequest,
    ReadIndexRequest, ReadIndexResponse, RemoteError, Request, Response, RpcResult,
    StateHashResponse, StepDownRequest, SubmitBatchRequest, TimedChangeRequest,
};
use crate::peer::rate_limit::RateLimit;
use crate::peer::server::Service;
use crate::peer::speakers::Speakers;
use crate::types::{LeaderId, PeerNode, Raft, TypeConfig, Vote};
use crate::watch::liveness::missed_absence;
use crate::write::requests::is_late;
use crate::write::space::SpaceLevel;

/// Handles the peer requests of one member. Before [`RpcHandler::set_node`], it only reports its identity and the end
/// of its log.
pub(crate) struct PeerService {
    me: Arc<Me>,
    hello: Hello,
    speakers: Arc<Speakers>,
    /// The end of the log at startup.
    found: LogInfo,
    running: OnceLock<Arc<Node>>,
    refusals: RateLimit,
}

impl PeerService {
    pub(crate) fn new(me: Arc<Me>, hello: Hello, speakers: Arc<Speakers>, found: LogInfo) -> Self {
        PeerService {
            me,
            hello,
            speakers,
            found,
            running: OnceLock::new(),
            refusals: RateLimit::default(),
        }
    }

    /// Starts to handle all requests. Only the first call has an effect.
    pub(crate) fn run_as(&self, running: Arc<Node>) {
        let state = running.state.clone();
        self.speakers.ask_registry(move |id| {
            state.read(|db| db.member(id).map_or(0, |row| row.incarnation))
        });
        let facts = running.read_authority.facts.clone();
        self.me
            .track_vote(move || facts.vote().map(|vote| vote.leader_id));
        let _ = self.running.set(running);
    }

    /// The address and name of a member; `None` while this one is loading.
    fn node(&self, id: MemberId) -> Option<PeerNode> {
        self.running.get()?.view.node(id)
    }

    /// The refusal for a process that claims to be this member.
    fn refuse_twin(&self, id: MemberId) -> ConnectionRefusal {
        let own = |(name, _): &&(String, String)| *name == self.hello.name;
        let listed = || {
            self.hello
                .initial
                .iter()
                .find(own)
                .map(|(_, own)| own.clone())
        };
        let address = self.node(id).map(|node| node.address).or_else(listed);
        ConnectionRefusal::Copy {
            id,
            address: address.unwrap_or_else(|| "the address you dialled".into()),
        }
    }

    /// This member's name and instance, and its cluster if there is one.
    fn hello(&self) -> HelloResponse {
        let formed = self.running.get().and_then(|running| {
            let members: Vec<_> = running.view.nodes().into_iter().collect();
            (!members.is_empty()).then_some(ClusterInfo {
                cluster: running.own.cluster,
                members,
                // A leader that has lost its quorum cannot admit the caller.
                leader: running.view.confirmed_leader(),
            })
        });
        HelloResponse {
            me: self.hello.clone(),
            belongs_to: self.me.place().map(|place| place.cluster),
            votes: self.running.get().is_some(),
            formed,
        }
    }

    fn log_report(&self) -> LogInfo {
        let Some(running) = self.running.get() else {
            return self.found.clone();
        };
        let nodes = running.view.nodes();
        let voters = running
            .view
            .voters()
            .into_iter()
            .filter_map(|id| Some((id, nodes.get(&id)?.address.clone())));
        LogInfo {
            term: running.view.term(),
            last: running.log_store.last(),
            voters: voters.collect(),
        }
    }

    fn running(&self) -> RpcResult<&Node> {
        self.running
            .get()
            .map(Arc::as_ref)
            .ok_or(RemoteError::Loading)
    }

    /// Logs a message that no correct member sends, and returns the error that rejects it.
    fn refuse(&self, running: &Node, from: MemberId, implausible: Implausible) -> RemoteError {
        let reason = implausible.to_string();
        if self.refusals.allows(&from.to_string(), Instant::now()) {
            let peer = running.name(from);
            tracing::error!(peer, reason, "rejected a message from a peer");
        }
        RemoteError::Refused(reason)
    }

    async fn answer_member(&self, from: MemberId, request: Request) -> RpcResult<Response> {
        let running = self.running()?;
        if running.view.knows(from) {
            running.view.contacts().record_request(from);
        }
        let refuse = |implausible| self.refuse(running, from, implausible);
        Ok(match request {
            Request::AppendEntries(request) => self.answer_append(running, from, request).await?,
            Request::SubmitBatch(SubmitBatchRequest { batch, waited }) => {
                Response::SubmitBatch(running.submit(from, batch, waited).await?)
            }
            Request::InstallSnapshot(request) => {
                running.check(from, &request.vote).map_err(refuse)?;
                running.check_space()?;
                if !running.is_outdated(&request.vote) {
                    let applied = running.state.applied_log_id();
                    check_snapshot(&request.meta, applied).map_err(refuse)?;
                }
                Response::InstallSnapshot(Ok(running.snapshot(from, request).await?))
            }
            Request::Vote(request) => {
                running.check(from, &request.vote).map_err(refuse)?;
                // The candidate has voted for itself.
                self.note_promise(from, &request.vote, 0);
                Response::Vote(Ok(self.vote(running, request).await?))
            }
            Request::PreVote(asked) => {
                let answer = running.elections.answer(from, asked).await;
                Response::PreVote(answer.ok_or(RemoteError::Loading)?)
            }
            Request::EarlyVote(EarlyVoteRequest(request)) => {
                running.check(from, &request.vote).map_err(refuse)?;
                Response::EarlyVote(self.vote(running, request).await?)
            }
            Request::CommitProbe(CommitProbeRequest { duration }) => {
                Response::CommitProbe(running.trial().run(duration).await)
            }
            Request::ProbeEntry(_) => {
                running.trial().acknowledge().await;
                Response::ProbeEntry(())
            }
            Request::ReadIndex(ReadIndexRequest { leader }) => {
                Response::ReadIndex(running.read_index(from, leader).await)
            }
            Request::Lease(LeaseRequest { leader }) => {
                Response::Lease(running.lease(from, leader).await)
            }
            Request::HoldVote(HoldVoteRequest { leader }) => {
                Response::HoldVote(running.read_authority.facts.pledge(leader))
            }
            Request::ConfirmLeader(following) => {
                Response::ConfirmLeader(running.read_authority.follows(following.leader))
            }
            Request::KeepAlive(_) => Response::KeepAlive(running.leader_status()?),
            Request::DiskState(_) | Request::StepDown(_)
                if running.peers.leaving.is_cancelled() =>
            {
                // Another member must take over.
                return Err(RemoteError::Refused("it is stopping".into()));
            }
            Request::DiskState(_) | Request::StepDown(_) if running.state.is_diverged() => {
                // It must not take over, even if an operator has named it.
                let reason = "its registry has diverged from the cluster's";
                return Err(RemoteError::Refused(reason.into()));
            }
            Request::StepDown(StepDownRequest { heir }) => {
                let leader = from;
                running
                    .leader_contact
                    .record_goodbye(Goodbye { leader, heir });
                Response::StepDown(())
            }
            Request::Change(change) => {
                Response::Change(running.membership.change_for_operator(change).await?)
            }
            Request::TimedChange(TimedChangeRequest { change, sent }) => {
                if is_late(sent, running.clock.now()) {
                    let reason = "the change arrived too late: retry it";
                    return Err(RemoteError::Refused(reason.into()));
                }
                Response::TimedChange(running.membership.change_for_operator(change).await?)
            }
            Request::Progress(_) => Response::Progress(running.membership.progress()?),
            Request::DiskState(_) => Response::DiskState(running.space.state()),
            Request::StateHash(_) => Response::StateHash(running.state_point()),
            Request::Report(_) => Response::Report(running.report()),
            Request::Removed(_) => {
                running.leader_contact.record_removal();
                Response::Removed(())
            }
            Request::Promote(promote) => {
                Response::Promote(running.membership.promote(promote).await?)
            }
            Request::RetiredSubmit(_) | Request::RetiredAlarms(_) => {
                return Err(RemoteError::Refused(
                    "this request is no longer supported".into(),
                ));
            }
            Request::Hello(_) | Request::Join(_) | Request::LogInfo(_) => {
                return self.answer_guest(request).await;
            }
        })
    }

    /// Passes a vote request to Raft, unless this member must not vote for the candidate.
    async fn vote(
        &self,
        running: &Node,
        request: VoteRequest<MemberId>,
    ) -> RpcResult<VoteResponse<MemberId>> {
        let reason = if !self.me.may_elect(request.last_log_id) {
            "the candidate lacks entries that this member may have acknowledged"
        } else if running.elections.opposes(request.vote.leader_id) {
            "this member is a candidate itself"
        } else {
            return Ok(running.raft.vote(request).await?);
        };
        Err(RemoteError::Refused(reason.into()))
    }

    async fn answer_append(
        &self,
        running: &Node,
        from: MemberId,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<Response> {
        let refuse = |implausible| self.refuse(running, from, implausible);
        running.check(from, &request.vote).map_err(refuse)?;
        running.check_entries(from, &request).map_err(refuse)?;
        let full = if request.entries.is_empty() {
            None
        } else {
            running.check_space().err()
        };
        if full.is_some() {
            // The remaining request is a heartbeat. Without heartbeats, this member would campaign, and its higher term
            // would depose the leader as soon as there is space again.
            request.entries.clear();
        }
        // A leader has everything on disk that it announces as committed.
        let committed = request.leader_commit.map_or(0, |last| last.index + 1);
        self.note_promise(from, &request.vote, committed);
        let durable = running.log_store.durable_index();
        let answer = append(&running.raft, &durable, running.view.contacts(), request).await?;
        match full {
            Some(full) if !matches!(answer, AppendEntriesResponse::HigherVote(_)) => Err(full),
            _ => Ok(Response::AppendEntries(Ok(answer))),
        }
    }

    async fn check_moved(&self, promote: &PromoteRequest) -> RpcResult<()> {
        let running = self.running()?;
        let id = promote.id;
        let unknown = || RemoteError::Refused(format!("member {id} is not a member here"));
        let node = running.view.node(id).ok_or_else(unknown)?;
        let place = Place {
            cluster: running.own.cluster,
            id,
        };
        self.speakers
            .check_moved(place, &node, &promote.address)
            .await
            .map_err(RemoteError::Refused)
    }

    fn note_promise(&self, from: MemberId, vote: &Vote, next: u64) {
        self.speakers
            .promised(from, Promises::to(vote.leader_id, next));
    }

    async fn answer_guest(&self, request: Request) -> RpcResult<Response> {
        match request {
            Request::Hello(_) => Ok(Response::Hello(self.hello())),
            Request::LogInfo(_) => Ok(Response::LogInfo(self.log_report())),
            Request::Join(join) => {
                let admitted = self.running()?.membership.admit(join.node).await?;
                Ok(Response::Join(admitted))
            }
            // Connections from a member at a new address are refused until the address is recorded.
            Request::Promote(promote) => {
                self.check_moved(&promote).await?;
                let running = self.running()?;
                running.membership.promote(promote).await?;
                Ok(Response::Promote(()))
            }
            _ => Err(RemoteError::Refused(
                "only members may send this request".into(),
            )),
        }
    }
}

impl Service for PeerService {
    fn introduce(&self) -> Party {
        self.me.party()
    }

    async fn admit(&self, introduction: &Introduction) -> Result<Sender, ConnectionRefusal> {
        let from = &introduction.from;
        if let Some(place) = from.place.filter(|_| self.me.is_twin(from)) {
            return Err(self.refuse_twin(place.id));
        }
        let known = |id| self.node(id).map(|node| node.instance);
        let is_superseded = || {
            self.running()
                .is_ok_and(|running| running.supersedes(introduction))
        };
        let sender = match self.me.admit(introduction, known) {
            Err(ConnectionRefusal::ReceiverForgot) if is_superseded() => {
                Err(ConnectionRefusal::Forked)
            }
            admitted => admitted,
        }?;
        if let Sender::Member { id, .. } = sender {
            let recorded = self.node(id).map(|node| node.address);
            self.speakers.check(id, from, recorded).await?;
        }
        Ok(sender)
    }

    fn known(&self, introduction: &Introduction) -> Option<Known> {
        let (ours, theirs) = (self.me.place()?, introduction.from.place?);
        let same = ours.cluster == theirs.cluster;
        same.then(|| self.speakers.known(theirs.id)).flatten()
    }

    fn is_current(&self, sender: Sender) -> bool {
        match sender {
            // While this member loads, it may not know the caller's address, so it cannot verify the process.
            Sender::Member { id, start, known } => {
                self.speakers.speaks(id, start) || !(known || self.node(id).is_some())
            }
            Sender::Guest => true,
        }
    }

    async fn answer(&self, from: Sender, request: Request) -> Response {
        let answered = match from {
            Sender::Member { id, .. } => self.answer_member(id, request).await,
            Sender::Guest => self.answer_guest(request).await,
        };
        answered.unwrap_or_else(Response::Error)
    }
}

impl Node {
    fn report(&self) -> MemberReport {
        MemberReport {
            alarms: self.reports.alarms_for_peers(),
            settings: self.reports.settings.for_peers(),
            returned_by: self.reports.own_returned_by(self.view.me()),
            tcp_address: self.config.tcp_address.clone(),
            state: Some(self.state_point()),
            progress: self.membership.progress().ok(),
        }
    }

    fn state_point(&self) -> StateHashResponse {
        let applied = self.state.point();
        StateHashResponse {
            index: applied.log_id.map_or(0, |id| id.index),
            state_hash: applied.state_hash,
        }
    }

    /// Rejects a request that needs disk space if there is none.
    fn check_space(&self) -> RpcResult<()> {
        match self.space.level() {
            SpaceLevel::Enough | SpaceLevel::Low => Ok(()),
            SpaceLevel::Exhausted => Err(RemoteError::DiskFull),
        }
    }

    /// Proposes a member's batch, whose oldest write has waited there for this long.
    async fn submit(
        &self,
        from: MemberId,
        batch: MemberBatch,
        waited: Duration,
    ) -> RpcResult<BatchResult> {
        if batch.member != from {
            return Err(RemoteError::Refused(
                "the batch belongs to another member".into(),
            ));
        }
        // A member that knows that the leader is low on space sends no events that need space. A batch that it built
        // earlier must not block its later batches.
        self.check_space()?;
        let now = self.clock.now();
        let missed = |db: &RegistrationDb| missed_absence(self.view.contacts(), &batch, db, now);
        if let Some(absence) = self.state.read(missed) {
            // If this fails, the registry estimates when the member was last alive.
            let _ = self.proposer.submit_own(vec![absence]).await;
        }
        self.proposer.submit(batch, waited).await
    }

    /// The peer's name for log lines; its id if it is not a member.
    fn name(&self, peer: MemberId) -> String {
        let node = self.view.node(peer);
        node.map_or_else(|| peer.to_string(), |node| node.name)
    }

    /// Checks the vote of a leader or candidate.
    fn check(&self, from: MemberId, vote: &Vote) -> Result<(), Implausible> {
        check_vote(vote, from, self.view.term())
    }

    /// Whether this is the vote of a former leader, which may still have entries that were replaced since. openraft
    /// rejects its messages, whatever they contain.
    fn is_outdated(&self, vote: &Vote) -> bool {
        vote.leader_id.term < self.view.term()
    }

    /// Checks a leader's entries against the applied ones, and records a fork of the two histories.
    fn check_entries(
        &self,
        from: MemberId,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Implausible> {
        let at = |index| self.log_store.log_id_at(index);
        let Err(implausible) = check_entries(request, self.state.applied_log_id(), at) else {
            return Ok(());
        };
        match request.leader_commit {
            // This applies even if this member has the higher term, which is no reason to depose the leader of another
            // history.
            Some(committed) if implausible.proves_fork(committed) => {
                let has_quorum = committed.leader_id == request.vote.leader_id;
                let compared = &self.reports.compared;
                compared.record_fork(from, &self.name(from), has_quorum);
                compared.fence_if_diverged(&self.state, &self.view);
                Err(implausible)
            }
            _ if self.is_outdated(&request.vote) => Ok(()),
            _ => Err(implausible),
        }
    }

    async fn snapshot(
        &self,
        from: MemberId,
        request: InstallSnapshotRequest<TypeConfig>,
    ) -> RpcResult<InstallSnapshotResponse<MemberId>> {
        let vote = request.vote;
        let (offset, bytes, last) = (request.offset, request.data.len(), request.done);
        if offset == 0 {
            let peer = self.name(from);
            tracing::info!(peer, "receiving a snapshot");
        }
        if last {
            let (peer, bytes) = (self.name(from), offset.saturating_add(bytes as u64));
            tracing::info!(peer, bytes, "snapshot received, installing it");
        }
        let answer = self.raft.install_snapshot(request).await?;
        // The response to a rejected snapshot has a different vote.
        if answer.vote == vote {
            self.view.contacts().record_leader_heard();
        }
        Ok(answer)
    }

    async fn read_index(&self, from: MemberId, leader: LeaderId) -> Option<ReadIndexResponse> {
        let authority = &self.read_authority;
        // Taken before the quorum is checked: members must confirm the leader after this point.
        let index = authority.index(leader)?;
        self.read_signals.of(from).notify_one();
        if self.view.contacts().take_missed(from) {
            // The follower has probably restarted, and serves nsqds after the next heartbeat.
            let _ = self.raft.trigger().heartbeat().await;
        }
        if !self.barrier.is_verified() {
            return None;
        }
        let enough =
            self.is_quorum_with(from) || self.barrier.next_round(self.view.round()).await.is_ok();
        enough.then(|| ReadIndexResponse {
            index,
            time: self.clock.now(),
        })
    }

    /// Provides a read index, with a lease if a quorum has held its votes since the follower's request.
    async fn lease(&self, from: MemberId, leader: LeaderId) -> Option<LeaseResponse> {
        let (facts, arrived) = (&self.read_authority.facts, Instant::now());
        let point = self.read_index(from, leader).await?;
        let is_leased = self.config.read_lease
            && facts.pledge(leader)
            && (self.is_quorum_with(from) || facts.leases().is_pledged_since(arrived))
            && facts.leases().grant(from, point.index, Instant::now());
        Some(LeaseResponse { point, is_leased })
    }

    fn is_quorum_with(&self, follower: MemberId) -> bool {
        let both = BTreeSet::from([self.view.me(), follower]);
        self.read_authority.is_quorum(&both)
    }

    /// This member's status as the leader.
    fn leader_status(&self) -> RpcResult<KeepAliveResponse> {
        let authority = &self.read_authority;
        let leader = authority.leader().ok_or(RemoteError::NotLeader)?;
        let index = authority.index(leader).ok_or(RemoteError::NotLeader)?;
        let without_quorum = self.view.quorum_age();
        Ok(KeepAliveResponse {
            time: self.clock.now(),
            index,
            without_quorum: without_quorum.unwrap_or(Duration::MAX),
        })
    }
}

/// Appends entries, and waits until they are durable. Fails with [`RemoteError::Rejected`] if they could not be
/// appended or synced.
async fn append(
    raft: &Raft,
    durable: &DurableIndex,
    contacts: &Contacts,
    request: AppendEntriesRequest<TypeConfig>,
) -> RpcResult<AppendEntriesResponse<MemberId>> {
    let last = request
        .entries
        .last()
        .map(|entry| entry.log_id)
        .or(request.prev_log_id);
    let answer = raft.append_entries(request).await?;
    if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
        contacts.record_leader_heard();
    }
    if let AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_) = answer {
        // The leader counts every acknowledged entry towards the quorum.
        if let Some(last) = last
            && let Err(error) = durable.reaches(last.index).await
        {
            return Err(RemoteError::Refused(error.to_string()));
        }
    }
    Ok(answer)
}

#[cfg(test)]
mod tests;
