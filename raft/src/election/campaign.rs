//! Carries out the decisions of [`ElectionPolicy`], as a candidate and as a voter.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::leader_contact::{LeaderContact, StepDown, StepDownState};
use crate::cluster_state::view::ClusterView;
use crate::consensus::durable_index::DurableIndex;
use crate::election::rules::{Campaign, ElectionPolicy, ElectionState, ElectionStep, Priority};
use crate::monitor::state_comparison::ComparisonTracker;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::identity::boot_history::AckWatermark;
use crate::peer::message::{EarlyVoteRequest, Hello, PreVoteRequest, PreVoteResponse};
use crate::peer::verifier::PeerVerifier;
use crate::types::{LeaderId, LogId, PeerNode, Raft, Vote};
use crate::write::resource_limits::ResourceLimits;

/// After this many heartbeat intervals without a message, the leader may be down, so its port is probed. openraft sends
/// heartbeats every 1.5 intervals.
const MISSED_HEARTBEATS_BEFORE_PROBE: u32 = 3;

/// The other voters leave a transferee this many of the longest round trips to collect its pre-votes and votes.
const TRANSFEREE_HEAD_START_ROUND_TRIPS: u32 = 4;

/// The operations of Raft that elections use.
pub(crate) trait ElectionCore: Send + Sync + 'static {
    /// This member's state after all messages that have arrived; `None` if Raft has stopped.
    fn election_state(&self) -> impl Future<Output = Option<ElectionState>> + Send;

    /// Starts an election, and returns when it has begun. Otherwise further elections would queue up behind a slow
    /// disk, each in a higher term.
    fn start_election(&self) -> impl Future<Output = ()> + Send;
}

/// openraft, and the log that its votes and entries are written to.
pub(crate) struct RaftCore {
    pub(crate) own_id: MemberId,
    pub(crate) raft: Raft,
    pub(crate) durable_index: DurableIndex,
}

impl ElectionCore for RaftCore {
    async fn election_state(&self) -> Option<ElectionState> {
        let (own_id, metrics) = (self.own_id, self.raft.data_metrics());
        let state = self
            .raft
            .with_raft_state(move |state| {
                let last_contact = state.vote_last_modified();
                let voters = state.membership_state.effective().get_joint_config();
                ElectionState {
                    own_id,
                    is_leader: state.server_state == ServerState::Leader,
                    vote: *state.vote_ref(),
                    since_leader_contact: last_contact.map_or(Duration::MAX, |at| at.elapsed()),
                    last_log_id: None,
                    voters: voters
                        .iter()
                        .map(|ids| ids.iter().copied().collect())
                        .collect(),
                    sync_time: Duration::ZERO,
                    // openraft records a snapshot as its own before the state machine installs it.
                    is_installing_snapshot: state.snapshot_meta.last_log_id
                        > metrics.borrow().last_applied,
                }
            })
            .await
            .ok()?;
        Some(ElectionState {
            last_log_id: self.raft.data_metrics().borrow().last_log,
            sync_time: self.durable_index.sync_time(),
            ..state
        })
    }

    async fn start_election(&self) {
        // If Raft has stopped, the next call notices.
        if self.raft.trigger().elect().await.is_ok() {
            let _ = self.raft.with_raft_state(|_| ()).await;
        }
    }
}

/// This member's part in elections, as a candidate and as a voter.
pub(crate) struct ElectionDriver<C> {
    pub(crate) core: C,
    pub(crate) policy: ElectionPolicy,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) hello: Hello,
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) verifier: Arc<PeerVerifier>,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) step_down: Arc<StepDownState>,
    pub(crate) comparisons: Arc<ComparisonTracker>,
    pub(crate) early_vote_round: EarlyVoteRound,
}

/// The vote for which this member is collecting early votes, if any.
pub(crate) type EarlyVoteRound = Mutex<Option<LeaderId>>;

/// A leader that has stepped down, or whose process has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DepartedLeader {
    leader: LeaderId,
    transferee: Option<MemberId>,
    since: Instant,
}

impl DepartedLeader {
    fn new(leader: LeaderId, transferee: Option<MemberId>) -> DepartedLeader {
        let since = Instant::now();
        DepartedLeader {
            leader,
            transferee,
            since,
        }
    }
}

/// A voter's response.
enum VoterResponse {
    /// It grants the pre-vote, and has this vote.
    PreVoteGranted(MemberId, Vote),
    /// It denies the pre-vote, or did not respond.
    PreVoteDenied(MemberId),
    VoteGranted(MemberId),
    VoteDenied,
}

impl<C: ElectionCore> ElectionDriver<C> {
    /// Runs until Raft stops.
    pub(crate) async fn run(self: Arc<Self>, resource_limits: Arc<ResourceLimits>) {
        let started = Instant::now();
        let mut departed: Option<DepartedLeader> = None;
        while let Some(state) = self.election_state().await {
            let leader = state.vote.leader_id;
            // A leader that is heard from again has stayed, because no other member took over.
            let silence = state
                .since_leader_contact
                .saturating_add(self.policy.leader_lease);
            let is_silent = |departed: &DepartedLeader| departed.since.elapsed() < silence;
            departed = departed.filter(|departed| departed.leader == leader && is_silent(departed));
            let priority = self.priority(&state, departed, &resource_limits, started);
            let head_start = match departed.and_then(|departed| departed.transferee) {
                Some(transferee) if transferee != state.own_id => {
                    TRANSFEREE_HEAD_START_ROUND_TRIPS * self.view.rpc_timeout()
                }
                _ => Duration::ZERO,
            };
            // Voters campaign one after the other, so that they do not split the vote. If the leader is known to be
            // gone, there is no need to allow for a late heartbeat.
            let election_timeout = self
                .policy
                .election_timeout(&state, departed.is_some(), priority)
                .map(|timeout| timeout + head_start)
                // A new leader appends an entry. Without room for it, the member would stop instead of serving reads.
                .filter(|_| resource_limits.has_room_to_append());
            let remaining =
                election_timeout.map(|timeout| timeout.saturating_sub(state.since_leader_contact));
            if remaining == Some(Duration::ZERO) {
                // A failed campaign is repeated at once. That disturbs nobody, because no term rises before a quorum
                // has granted its pre-votes.
                self.campaign(state).await;
                continue;
            }
            let has_leader = state.vote.committed && !state.is_leader;
            let probe_after = (self.heartbeat_interval * MISSED_HEARTBEATS_BEFORE_PROBE)
                .saturating_sub(state.since_leader_contact);
            let should_probe = has_leader && departed.is_none() && election_timeout.is_some();
            tokio::select! {
                step_down = self.leader_contact.wait_for_step_down() => {
                    // The voters decide how the transferee is elected, and they may have changed during the wait.
                    let Some(state) = self.election_state().await else {
                        break;
                    };
                    departed = self.on_step_down(step_down, &state).await.or(departed);
                }
                // Silence may be a delay, but a refused connection shows that the leader's process has ended.
                () = tokio::time::sleep(probe_after.max(self.heartbeat_interval / 4)), if should_probe => {
                    if probe_after.is_zero() && self.is_process_down(leader.node_id).await {
                        departed = Some(DepartedLeader::new(leader, None));
                    }
                }
                // The timeout may shrink meanwhile, for example when the disk recovers.
                () = tokio::time::sleep(remaining.unwrap_or(Duration::MAX).min(self.policy.leader_lease)) => {}
            }
        }
    }

    /// This member's state; `None` if Raft has stopped.
    async fn election_state(&self) -> Option<ElectionState> {
        let mut state = self.core.election_state().await?;
        // A member with a slow disk waits longer before it campaigns. The transferee must not, or another voter would win.
        if self.is_recent_transferee() {
            state.sync_time = Duration::ZERO;
        }
        Some(state)
    }

    fn priority(
        &self,
        state: &ElectionState,
        departed: Option<DepartedLeader>,
        resource_limits: &ResourceLimits,
        started: Instant,
    ) -> Priority {
        let contacts = self.view.contacts().snapshot();
        // The transferee's first election fails if the old leader's disk is too slow to store the vote in time.
        if departed.is_some_and(|departed| departed.transferee == Some(state.own_id))
            || self.is_recent_transferee()
        {
            Priority::First
        } else if self.step_down.is_stepping_down() {
            Priority::Never
        } else if self.step_down.has_low_priority()
            || !resource_limits.disk_state().accepts_writes()
            || !self
                .policy
                .is_reachable_by_quorum(state, &contacts, started)
            || self.view.are_others_better_connected()
        {
            Priority::Last
        } else {
            Priority::ById
        }
    }

    fn is_recent_transferee(&self) -> bool {
        self.view.contacts().recent_transferee() == Some(self.view.own_id())
    }

    /// Handles a leader's announcement that it steps down. Returns the departed leader if this member must still wait
    /// for its election timeout.
    async fn on_step_down(
        &self,
        step_down: StepDown,
        state: &ElectionState,
    ) -> Option<DepartedLeader> {
        let leader = state.vote.leader_id;
        let has_leader = state.vote.committed && !state.is_leader;
        if !has_leader || step_down.leader != leader.node_id {
            return None;
        }
        let is_transferee = step_down.transferee == Some(state.own_id);
        if is_transferee && state.may_campaign() && state.is_quorum_with(step_down.leader) {
            // The leader votes for its transferee at once, and no other vote is needed. Otherwise this member has to wait,
            // because the other followers deny their votes until the lease has expired.
            tracing::info!("taking over leadership");
            self.core.start_election().await;
            return None;
        }
        Some(DepartedLeader::new(leader, step_down.transferee))
    }

    /// Whether the process of a leader has ended: its port refuses connections.
    async fn is_process_down(&self, leader: MemberId) -> bool {
        let Some(node) = self.view.node(leader) else {
            return false;
        };
        let response =
            self.peers
                .call_address(&node.address, self.hello.clone(), self.heartbeat_interval);
        matches!(response.await, Err(CallError::ConnectionRefused))
    }

    /// Runs one campaign: pre-votes, early votes, and then openraft's election.
    async fn campaign(&self, mut state: ElectionState) {
        if !self
            .peers
            .local_identity()
            .rollback
            .may_vote_for(state.last_log_id)
        {
            // This member was restored, and lacks entries that it may have acknowledged. As the leader, it would overwrite
            // them. The pause keeps the caller from spinning.
            tokio::time::sleep(self.policy.leader_lease).await;
            return;
        }
        let mut campaign = Campaign::new(&state);
        let started_at = Instant::now();
        let mut deadline = started_at + self.policy.campaign_timeout(&state);
        let (mut calls, mut pre_votes_in_flight) = (JoinSet::new(), BTreeSet::new());
        let mut next_pre_vote_at = Instant::now();
        loop {
            match campaign.next_step(self.policy, &state) {
                ElectionStep::Wait => {}
                ElectionStep::GiveUp => break,
                ElectionStep::StartElection => {
                    // Only now does this member raise its term. Normally a quorum has stored its vote already, and
                    // grants openraft's requests without a sync. openraft counts the votes itself, so safety does not
                    // depend on our count.
                    let silent_ms = state.since_leader_contact.as_millis();
                    tracing::info!(silent_ms, "there is no leader: starting an election");
                    self.core.start_election().await;
                    break;
                }
                ElectionStep::RequestVotes(voters) => {
                    // A quorum has granted the pre-vote. Collect the real votes here, because openraft would not wait
                    // for a slow disk. Until the campaign ends, deny lower candidates: openraft does not know about
                    // this candidacy yet, and would help to elect a leader that this member is about to depose.
                    *self.early_vote_round.lock() = campaign.early_vote();
                    let request = VoteRequest::new(campaign.vote, state.last_log_id);
                    for (id, node) in self.nodes(&voters) {
                        calls.spawn(self.request_vote(id, node, request.clone(), deadline));
                    }
                }
            }
            // The lease expires at a different moment at each voter, so ask those again that have denied the pre-vote.
            // A pre-vote changes nothing at the voter (thesis, 9.6).
            if Instant::now() >= next_pre_vote_at {
                next_pre_vote_at = Instant::now() + self.policy.pre_vote_retry_interval(&state);
                let last_log_id = state.last_log_id;
                for (id, node) in self.nodes(&campaign.missing_pre_votes()) {
                    // A voter with another registry must not elect this member, whose entries would then be appended to
                    // a different history.
                    if !self.comparisons.has_different_registry(id)
                        && pre_votes_in_flight.insert(id)
                    {
                        calls.spawn(self.request_pre_vote(id, node, last_log_id, deadline));
                    }
                }
            }
            tokio::select! {
                biased;
                Some(Ok(response)) = calls.join_next() => match response {
                    VoterResponse::PreVoteGranted(voter, vote) => campaign.record_pre_vote(voter, vote),
                    VoterResponse::VoteGranted(voter) => campaign.record_vote(voter),
                    VoterResponse::PreVoteDenied(voter) => {
                        pre_votes_in_flight.remove(&voter);
                    }
                    VoterResponse::VoteDenied => {}
                },
                () = tokio::time::sleep_until(next_pre_vote_at.min(deadline)) => {}
            }
            // A leader or another candidate may have reached openraft meanwhile, so decide each step on fresh state.
            let Some(current) = self.election_state().await else {
                break;
            };
            // A slow disk extends the timeout. If it has recovered, do not keep waiting for a voter that is gone.
            deadline = deadline.min(started_at + self.policy.campaign_timeout(&current));
            if Instant::now() >= deadline {
                break;
            }
            state = current;
        }
        *self.early_vote_round.lock() = None;
    }

    fn nodes<'a>(&self, ids: impl IntoIterator<Item = &'a MemberId>) -> Vec<(MemberId, PeerNode)> {
        ids.into_iter()
            .filter_map(|id| Some((*id, self.view.node(*id)?)))
            .collect()
    }

    fn request_pre_vote(
        &self,
        id: MemberId,
        node: PeerNode,
        last_log_id: Option<LogId>,
        deadline: Instant,
    ) -> impl Future<Output = VoterResponse> + Send + 'static {
        let peers = self.peers.clone();
        async move {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let call = peers.call(id, &node, PreVoteRequest { last_log_id }, remaining);
            match call.await {
                Ok(response) if response.granted => {
                    VoterResponse::PreVoteGranted(id, response.vote)
                }
                Ok(_) | Err(_) => VoterResponse::PreVoteDenied(id),
            }
        }
    }

    /// Requests an early vote. The response may wait for the voter's disk.
    fn request_vote(
        &self,
        id: MemberId,
        node: PeerNode,
        request: VoteRequest<MemberId>,
        deadline: Instant,
    ) -> impl Future<Output = VoterResponse> + Send + 'static {
        let (peers, verifier) = (self.peers.clone(), self.verifier.clone());
        async move {
            let candidate = request.vote.leader_id;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let call = peers.call(id, &node, EarlyVoteRequest(request), remaining);
            match call.await {
                Ok(response) if response.vote_granted => {
                    // The voter has this vote on disk. If it ever returns without it, its data path was rolled back.
                    verifier.raise_watermark(id, AckWatermark::new(candidate, 0));
                    VoterResponse::VoteGranted(id)
                }
                Ok(_) | Err(_) => VoterResponse::VoteDenied,
            }
        }
    }

    /// Handles a candidate's pre-vote request; `None` if Raft has stopped.
    pub(crate) async fn handle_pre_vote(
        &self,
        candidate: MemberId,
        request: PreVoteRequest,
    ) -> Option<PreVoteResponse> {
        let election_state = self.election_state().await?;
        let is_stepping_down = self.step_down.is_stepping_down();
        let granted =
            self.policy
                .grants_pre_vote(&election_state, is_stepping_down, request.last_log_id)
                && !self.comparisons.has_different_registry(candidate);
        tracing::trace!(
            candidate,
            agrees = granted,
            "responded to a pre-vote request"
        );
        Some(PreVoteResponse {
            granted,
            vote: election_state.vote,
        })
    }

    /// Whether this member must deny its vote to a candidate, because it is collecting early votes for a higher vote of
    /// its own.
    pub(crate) fn outranks(&self, candidate: LeaderId) -> bool {
        *self.early_vote_round.lock() > Some(candidate)
    }
}

#[cfg(test)]
mod tests {
    //! Tests member 1, which follows member 2, in virtual time.

    use std::sync::atomic::{AtomicUsize, Ordering};

    use openraft::raft::VoteResponse;

    use super::*;
    use crate::peer::identity::handshake::LocalIdentity;
    use crate::peer::message::{HelloResponse, Request, Response};
    use crate::tests::fixtures::{
        FakeMetrics, empty_verifier, fake_peers_of, local_identity, relearned_identity,
        resource_limits, run, settle, verify_new_process,
    };

    const POLICY: ElectionPolicy = ElectionPolicy {
        leader_lease: Duration::from_millis(400),
    };

    /// A fake of the Raft operations that elections use.
    struct FakeCore {
        last_leader_contact: Mutex<Instant>,
        is_leader: Mutex<bool>,
        last_log_id: Mutex<Option<LogId>>,
        voters: Mutex<BTreeSet<MemberId>>,
        started_at: Instant,
        elections: Mutex<Vec<u128>>,
    }

    impl ElectionCore for Arc<FakeCore> {
        async fn election_state(&self) -> Option<ElectionState> {
            Some(ElectionState {
                own_id: 1,
                is_leader: *self.is_leader.lock(),
                vote: Vote::new_committed(1, 2),
                since_leader_contact: self.last_leader_contact.lock().elapsed(),
                last_log_id: *self.last_log_id.lock(),
                voters: vec![self.voters.lock().clone()],
                sync_time: Duration::ZERO,
                is_installing_snapshot: false,
            })
        }

        async fn start_election(&self) {
            let at = self.started_at.elapsed().as_millis();
            self.elections.lock().push(at);
            *self.is_leader.lock() = true;
        }
    }

    /// How the other voters respond.
    #[derive(Clone, Copy)]
    struct PeerBehaviour {
        grants_pre_vote: bool,
        /// The duration of their disk syncs.
        sync: Duration,
    }

    const HEALTHY: PeerBehaviour = PeerBehaviour {
        grants_pre_vote: true,
        sync: Duration::from_millis(1),
    };

    struct Follower {
        core: Arc<FakeCore>,
        /// How often it has dialled its leader.
        dial_count: Arc<AtomicUsize>,
        elections: Arc<ElectionDriver<Arc<FakeCore>>>,
        space: Arc<ResourceLimits>,
    }

    impl Follower {
        /// One of this many voters. It has just heard its leader.
        async fn start(voters: u64, others: PeerBehaviour) -> Follower {
            Follower::with_voters((1..=voters).collect(), others).await
        }

        async fn with_voters(voters: Vec<MemberId>, others: PeerBehaviour) -> Follower {
            Follower::with_identity(local_identity(1), voters, others).await
        }

        async fn with_identity(
            local: LocalIdentity,
            voters: Vec<MemberId>,
            others: PeerBehaviour,
        ) -> Follower {
            let core = Arc::new(FakeCore {
                last_leader_contact: Mutex::new(Instant::now()),
                is_leader: Mutex::default(),
                last_log_id: Mutex::default(),
                voters: Mutex::new(voters.iter().copied().collect()),
                started_at: Instant::now(),
                elections: Mutex::default(),
            });
            let hello = Hello {
                name: "m1".into(),
                instance: 10,
                initial_cluster: Vec::new(),
            };
            let (theirs, dial_count) = (hello.clone(), Arc::<AtomicUsize>::default());
            let count = dial_count.clone();
            let peers = fake_peers_of(local, move |_, request| {
                let (identity, count) = (theirs.clone(), count.clone());
                async move {
                    match request {
                        Request::PreVote(_) => Response::PreVote(PreVoteResponse {
                            granted: others.grants_pre_vote,
                            vote: Vote::new_committed(1, 2),
                        }),
                        Request::EarlyVote(EarlyVoteRequest(request)) => {
                            tokio::time::sleep(others.sync).await;
                            Response::EarlyVote(VoteResponse::new(request.vote, None, true))
                        }
                        _ => {
                            count.fetch_add(1, Ordering::Relaxed);
                            // The leader's process is running.
                            Response::Hello(HelloResponse {
                                identity,
                                cluster_id: None,
                                is_loaded: true,
                                cluster: None,
                            })
                        }
                    }
                }
            });
            let resource_limits = resource_limits(0);
            let elections = Arc::new(ElectionDriver {
                core: core.clone(),
                policy: POLICY,
                heartbeat_interval: Duration::from_millis(100),
                hello,
                view: FakeMetrics::new(&[&voters], Some(2)).view(),
                peers,
                verifier: empty_verifier(),
                leader_contact: Arc::default(),
                step_down: Arc::default(),
                comparisons: Arc::default(),
                early_vote_round: EarlyVoteRound::default(),
            });
            tokio::spawn(elections.clone().run(resource_limits.clone()));
            settle().await;
            Follower {
                core,
                dial_count,
                elections,
                space: resource_limits,
            }
        }

        /// The leader announces its step-down after 50 ms. Its last heartbeat arrives a little later.
        async fn receive_step_down(&self, transferee: Option<MemberId>) {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let step_down = StepDown {
                leader: 2,
                transferee,
            };
            self.elections.leader_contact.record_step_down(step_down);
            tokio::task::yield_now().await;
            *self.core.last_leader_contact.lock() = Instant::now();
        }

        /// Lets the leader send this many heartbeats, with a pause before each.
        async fn receive_heartbeats(&self, count: usize, pause_ms: u64) {
            for _ in 0..count {
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                *self.core.last_leader_contact.lock() = Instant::now();
            }
        }

        /// Asserts that the member starts a single election, within 5 ms after this time.
        async fn assert_one_election_at(&self, millis: u128) {
            let elections = self.election_times().await;
            assert!(
                matches!(elections[..], [at] if (millis..millis + 5).contains(&at)),
                "{elections:?}, expected {millis}"
            );
        }

        /// When the member has started elections, in milliseconds.
        async fn election_times(&self) -> Vec<u128> {
            tokio::time::sleep(Duration::from_secs(5)).await;
            self.core.elections.lock().clone()
        }
    }

    #[test]
    fn the_transferee_campaigns_at_once_even_if_a_heartbeat_follows_the_step_down() {
        run(async {
            let transferee = Follower::start(3, HEALTHY).await;
            transferee.receive_step_down(Some(1)).await;
            assert_eq!(transferee.election_times().await, [50]);
        });
    }

    /// An immediate election would get only two votes, and raise the term of the other voters.
    #[test]
    fn the_transferee_waits_if_a_fourth_voter_has_just_joined() {
        run(async {
            let transferee = Follower::start(3, HEALTHY).await;
            transferee.core.voters.lock().insert(4);
            transferee.receive_step_down(Some(1)).await;
            transferee.assert_one_election_at(480).await;
        });
    }

    #[test]
    fn a_follower_starts_an_election_after_the_lease_and_the_early_votes() {
        run(async {
            for (voters, transferee, at) in [(3, None, 480), (5, Some(1), 480), (3, Some(3), 1_680)]
            {
                let follower = Follower::start(voters, HEALTHY).await;
                follower.receive_step_down(transferee).await;
                follower.assert_one_election_at(at).await;
            }
            let sync = Duration::from_millis(800);
            let slow = Follower::start(3, PeerBehaviour { sync, ..HEALTHY }).await;
            slow.receive_step_down(None).await;
            let elections = slow.election_times().await;
            assert!(
                elections.len() == 1 && elections[0] >= 1280,
                "{elections:?}"
            );
        });
    }

    #[test]
    fn a_member_that_nobody_calls_or_whose_disk_hangs_campaigns_last() {
        run(async {
            for (is_called, hangs, at) in [
                (true, false, 4_480),
                (false, false, 4_720),
                (true, true, 4_720),
            ] {
                let follower = Follower::start(3, HEALTHY).await;
                follower.space.set_sync_hanging(hangs);
                for _ in 0..40 {
                    follower.receive_heartbeats(1, 100).await;
                    if is_called {
                        follower.elections.view.contacts().record_request(3);
                    }
                }
                follower.receive_step_down(None).await;
                follower.assert_one_election_at(at).await;
            }
        });
    }

    /// The member may have given its vote to the transferee.
    #[test]
    fn a_member_that_transfers_leadership_does_not_campaign() {
        run(async {
            let former = Follower::start(3, HEALTHY).await;
            former.elections.step_down.begin();
            assert!(former.election_times().await.is_empty());
            former.elections.step_down.end();
            assert_eq!(former.election_times().await.len(), 1);
        });
    }

    #[test]
    fn a_follower_starts_no_election_while_others_have_a_leader() {
        run(async {
            let mut others = HEALTHY;
            others.grants_pre_vote = false;
            let cut_off = Follower::start(3, others).await;
            assert!(cut_off.election_times().await.is_empty());
            let led = Follower::start(3, HEALTHY).await;
            led.receive_heartbeats(20, 150).await;
            assert!(led.core.elections.lock().is_empty());
        });
    }

    #[test]
    fn members_with_different_registries_do_not_elect_each_other() {
        run(async {
            let member = Follower::start(3, HEALTHY).await;
            for id in [2, 3] {
                member.elections.comparisons.record_fork(id, "", false);
            }
            assert!(member.election_times().await.is_empty());
            for (candidate, granted) in [(3, false), (4, true)] {
                let response = member
                    .elections
                    .handle_pre_vote(candidate, PreVoteRequest { last_log_id: None });
                assert_eq!(response.await.unwrap().granted, granted);
            }
        });
    }

    #[test]
    fn a_leader_that_announces_a_step_down_but_stays_is_followed_as_before() {
        run(async {
            let follower = Follower::start(3, HEALTHY).await;
            follower.receive_step_down(None).await;
            follower.receive_heartbeats(20, 100).await;
            // After 2050 ms, it falls silent, but its process still runs.
            follower.assert_one_election_at(2_700).await;
        });
    }

    #[test]
    fn only_a_voter_probes_its_leader() {
        run(async {
            for (voters, should_probe) in [(vec![1, 2, 3], true), (vec![2, 3], false)] {
                let follower = Follower::with_voters(voters, HEALTHY).await;
                follower.election_times().await;
                let dial_count = follower.dial_count.load(Ordering::Relaxed);
                assert_eq!(dial_count > 0, should_probe);
            }
        });
    }

    fn log_id(index: u64) -> LogId {
        LogId::new(LeaderId::new(1, 2), index)
    }

    #[test]
    fn a_candidate_with_a_shorter_log_gets_no_pre_vote() {
        run(async {
            let voter = Follower::start(3, HEALTHY).await;
            *voter.core.last_log_id.lock() = Some(log_id(9));
            tokio::time::sleep(POLICY.leader_lease).await;
            for (index, expected) in [(8, false), (9, true)] {
                let request = PreVoteRequest {
                    last_log_id: Some(log_id(index)),
                };
                let response = voter.elections.handle_pre_vote(3, request).await;
                assert_eq!(response.unwrap().granted, expected, "{index}");
            }
        });
    }

    #[test]
    fn a_restored_member_campaigns_only_with_the_log_that_it_has_learned_of() {
        run(async {
            let restored = relearned_identity(log_id(9));
            let member = Follower::with_identity(restored, vec![1, 2, 3], HEALTHY).await;
            for (index, elections) in [(8, 0), (9, 1)] {
                *member.core.last_log_id.lock() = Some(log_id(index));
                assert_eq!(member.election_times().await.len(), elections, "{index}");
            }
        });
    }

    #[test]
    fn a_candidate_outranks_lower_candidates_while_it_collects_early_votes() {
        run(async {
            let sync = Duration::from_millis(500);
            let candidate = Follower::start(3, PeerBehaviour { sync, ..HEALTHY }).await;
            let outranks = |term| candidate.elections.outranks(LeaderId::new(term, 3));
            // The campaign for term 2 begins after 650 ms.
            tokio::time::sleep(Duration::from_millis(900)).await;
            assert!(outranks(1) && !outranks(2));
            assert_eq!(candidate.election_times().await.len(), 1);
            assert!(!outranks(1));
        });
    }

    #[test]
    fn an_early_vote_raises_the_record_of_the_voter() {
        run(async {
            let candidate = Follower::start(2, HEALTHY).await;
            let verifier = &candidate.elections.verifier;
            verify_new_process(verifier, 2).await;
            assert_eq!(candidate.election_times().await.len(), 1);
            let expected = AckWatermark::new(LeaderId::new(2, 1), 0);
            assert_eq!(verifier.peer_record(2).unwrap().watermark, expected);
        });
    }
}
