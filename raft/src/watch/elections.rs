//! Carries out the decisions of [`ElectionPolicy`]: campaigns, step-downs, and the commit probes by which a leader with
//! slow writes finds out whether another member would be faster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::VoteRequest;
use parking_lot::{Mutex, MutexGuard};
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::leader_contact::{Goodbye, LeaderContact, Resignation};
use crate::cluster::view::View;
use crate::consensus::durable_index::DurableIndex;
use crate::members::handover::Handover;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::contacts::now;
use crate::peer::identity::lineage::Promises;
use crate::peer::message::{
    CommitProbeRequest, EarlyVoteRequest, Hello, PreVoteRequest, PreVoteResponse, ProbeEntryRequest,
};
use crate::peer::rate_limit::RateLimit;
use crate::peer::speakers::Speakers;
use crate::types::{LeaderId, LogId, PeerNode, Raft, Vote};
use crate::watch::leadership;
use crate::watch::leadership::{
    Attempt, Candidacy, ElectionStep, LeaderAction, LeaderCheck, LeaderState, Rules, STANDS_LAST,
    Situation,
};
use crate::watch::reports::StateReport;
use crate::write::proposer::Proposer;
use crate::write::space::DiskSpace;

/// After this many heartbeat intervals without a message, the leader may be down, so its port is probed. openraft sends
/// heartbeats every 1.5 intervals.
const MISSED: u32 = 3;

/// Interval between checks of the leader's quorum and writes.
const INTERVAL: Duration = Duration::from_millis(100);

/// A probe entry is larger than a packet, since a network may drop only large packets.
const TRIAL_ENTRY: usize = 2048;

/// Keeps a commit probe cheap.
const TRIAL_PAUSE: Duration = Duration::from_millis(20);

/// How long to wait for the results of the other members after the end of a probe.
const TRIAL_ANSWER: Duration = Duration::from_secs(1);

/// The longest probe that a leader may request.
const LONGEST_TRIAL: Duration = Duration::from_secs(30);

/// The operations of Raft that elections use.
pub(crate) trait Core: Send + Sync + 'static {
    /// This member's state after all messages that have arrived; `None` if Raft has stopped.
    fn situation(&self) -> impl Future<Output = Option<Situation>> + Send;

    /// Starts an election, and returns when it has begun. Otherwise further elections would queue up behind a slow
    /// disk, each in a higher term.
    fn elect(&self) -> impl Future<Output = ()> + Send;
}

/// openraft, and the log that its votes and entries are written to.
pub(crate) struct RaftCore {
    pub(crate) me: MemberId,
    pub(crate) raft: Raft,
    pub(crate) durable: DurableIndex,
}

impl Core for RaftCore {
    async fn situation(&self) -> Option<Situation> {
        let me = self.me;
        let situation = self
            .raft
            .with_raft_state(move |state| {
                let heard = state.vote_last_modified();
                let voters = state.membership_state.effective().get_joint_config();
                Situation {
                    me,
                    leads: state.server_state == ServerState::Leader,
                    vote: *state.vote_ref(),
                    silence: heard.map_or(Duration::MAX, |heard| heard.elapsed()),
                    last_log: None,
                    voters: voters
                        .iter()
                        .map(|ids| ids.iter().copied().collect())
                        .collect(),
                    sync: Duration::ZERO,
                }
            })
            .await
            .ok()?;
        Some(Situation {
            last_log: self.raft.data_metrics().borrow().last_log,
            sync: self.durable.sync_time(),
            ..situation
        })
    }

    async fn elect(&self) {
        // If Raft has stopped, the next call notices.
        if self.raft.trigger().elect().await.is_ok() {
            let _ = self.raft.with_raft_state(|_| ()).await;
        }
    }
}

/// This member's part in elections, as a candidate and as a voter.
pub(crate) struct Elections<C> {
    pub(crate) core: C,
    pub(crate) rules: Rules,
    /// Interval between heartbeats.
    pub(crate) heartbeat: Duration,
    pub(crate) hello: Hello,
    pub(crate) view: View,
    pub(crate) peers: PeerClient,
    pub(crate) speakers: Arc<Speakers>,
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) resignation: Arc<Resignation>,
    pub(crate) compared: Arc<StateReport>,
    pub(crate) collecting: Collecting,
}

/// The vote for which this member is collecting early votes, if any.
#[derive(Debug, Default)]
pub(crate) struct Collecting(Mutex<Option<LeaderId>>);

impl Collecting {
    fn vote(&self) -> MutexGuard<'_, Option<LeaderId>> {
        self.0.lock()
    }
}

/// A leader that has stepped down, or whose process has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Gone {
    leader: LeaderId,
    /// Whether this member is its transferee.
    is_heir: bool,
    since: Instant,
}

impl Gone {
    fn now(leader: LeaderId, is_heir: bool) -> Gone {
        let since = Instant::now();
        Gone {
            leader,
            is_heir,
            since,
        }
    }
}

/// A voter's response.
enum Answer {
    /// It grants the pre-vote, and has this vote.
    Agrees(MemberId, Vote),
    /// It denies the pre-vote, or did not respond.
    Disagrees(MemberId),
    /// It has voted for this member.
    Votes(MemberId),
    /// It has not voted for this member.
    Refuses,
}

impl<C: Core> Elections<C> {
    /// Runs until Raft stops.
    pub(crate) async fn run(self: Arc<Self>, space: Arc<DiskSpace>) {
        let started = now();
        let mut gone: Option<Gone> = None;
        while let Some(situation) = self.core.situation().await {
            let leader = situation.vote.leader_id;
            // A leader that is heard from again has stayed, because no other member took over.
            let is_silent = |gone: &Gone| {
                gone.since.elapsed() < situation.silence.saturating_add(self.rules.lease)
            };
            gone = gone.filter(|gone| gone.leader == leader && is_silent(gone));
            let candidacy = Candidacy {
                is_heir: gone.is_some_and(|gone| gone.is_heir),
                is_silent: self.resignation.is_silent(),
                was_slow: self.resignation.stands_last(),
                takes_writes: space.state().takes_writes(),
                is_called: self.rules.is_called(
                    &situation,
                    &self.view.contacts().snapshot(),
                    started,
                ),
            };
            let after = self
                .rules
                .stands_after(&situation, gone.is_some(), candidacy.turn());
            let left = after.map(|after| after.saturating_sub(situation.silence));
            if left == Some(Duration::ZERO) {
                self.stand(situation).await;
                continue;
            }
            let has_leader = situation.vote.committed && !situation.leads;
            let dial_after = (self.heartbeat * MISSED).saturating_sub(situation.silence);
            let dials = has_leader && gone.is_none() && after.is_some();
            tokio::select! {
                goodbye = self.contact.goodbye() => {
                    // The voters decide how the transferee is elected, and they may have changed during the wait.
                    let Some(situation) = self.core.situation().await else {
                        break;
                    };
                    gone = self.on_goodbye(goodbye, &situation).await.or(gone);
                }
                () = tokio::time::sleep(dial_after.max(self.heartbeat / 4)), if dials => {
                    if dial_after.is_zero() && self.has_ended(leader.node_id).await {
                        gone = Some(Gone::now(leader, false));
                    }
                }
                // The timeout may shrink meanwhile, for example when the disk recovers.
                () = tokio::time::sleep(left.unwrap_or(Duration::MAX).min(self.rules.lease)) => {}
            }
        }
    }

    /// Handles a leader's announcement that it steps down. Returns the departed leader if this member must still wait
    /// for its election timeout.
    async fn on_goodbye(&self, goodbye: Goodbye, situation: &Situation) -> Option<Gone> {
        let leader = situation.vote.leader_id;
        let has_leader = situation.vote.committed && !situation.leads;
        if !has_leader || goodbye.leader != leader.node_id {
            return None;
        }
        let is_heir = goodbye.heir == Some(situation.me);
        if is_heir && situation.needs_only(goodbye.leader) {
            // The leader votes for its transferee at once.
            tracing::info!("taking over leadership");
            self.core.elect().await;
            return None;
        }
        (is_heir || goodbye.heir.is_none()).then(|| Gone::now(leader, is_heir))
    }

    /// Whether the process of a leader has ended: its port refuses connections.
    async fn has_ended(&self, leader: MemberId) -> bool {
        let Some(node) = self.view.node(leader) else {
            return false;
        };
        let answer = self
            .peers
            .ask(&node.address, self.hello.clone(), self.heartbeat);
        matches!(answer.await, Err(CallError::Refused))
    }

    /// Runs one campaign: pre-votes, early votes, and then openraft's election.
    async fn stand(&self, mut situation: Situation) {
        if !self.peers.me().may_elect(situation.last_log) {
            // It lacks entries that it may have acknowledged.
            tokio::time::sleep(self.rules.lease).await;
            return;
        }
        let mut attempt = Attempt::begin(&situation);
        let begun = Instant::now();
        let mut deadline = begun + self.rules.attempt(&situation);
        let (mut calls, mut asked) = (JoinSet::new(), BTreeSet::new());
        let mut ask_at = Instant::now();
        loop {
            match attempt.next(self.rules, &situation) {
                ElectionStep::Wait => {}
                ElectionStep::GiveUp => break,
                ElectionStep::Elect => {
                    let silent_ms = situation.silence.as_millis();
                    tracing::info!(silent_ms, "there is no leader: starting an election");
                    self.core.elect().await;
                    break;
                }
                ElectionStep::Request(voters) => {
                    *self.collecting.vote() = attempt.collects();
                    let request = VoteRequest::new(attempt.vote, situation.last_log);
                    for (id, node) in self.nodes(&voters) {
                        calls.spawn(self.request(id, node, request.clone(), deadline));
                    }
                }
            }
            if Instant::now() >= ask_at {
                ask_at = Instant::now() + self.rules.asks_again(&situation);
                let last_log = situation.last_log;
                for (id, node) in self.nodes(&attempt.missing()) {
                    if !self.compared.differs(id) && asked.insert(id) {
                        calls.spawn(self.ask(id, node, last_log, deadline));
                    }
                }
            }
            tokio::select! {
                biased;
                Some(Ok(answer)) = calls.join_next() => match answer {
                    Answer::Agrees(voter, vote) => attempt.agreed(voter, vote),
                    Answer::Votes(voter) => attempt.granted(voter),
                    Answer::Disagrees(voter) => {
                        asked.remove(&voter);
                    }
                    Answer::Refuses => {}
                },
                () = tokio::time::sleep_until(ask_at.min(deadline)) => {}
            }
            let Some(now) = self.core.situation().await else {
                break;
            };
            // The disk may have recovered.
            deadline = deadline.min(begun + self.rules.attempt(&now));
            if Instant::now() >= deadline {
                break;
            }
            situation = now;
        }
        *self.collecting.vote() = None;
    }

    fn nodes<'a>(&self, ids: impl IntoIterator<Item = &'a MemberId>) -> Vec<(MemberId, PeerNode)> {
        ids.into_iter()
            .filter_map(|id| Some((*id, self.view.node(*id)?)))
            .collect()
    }

    /// Requests a pre-vote.
    fn ask(
        &self,
        id: MemberId,
        node: PeerNode,
        last_log: Option<LogId>,
        deadline: Instant,
    ) -> impl Future<Output = Answer> + Send + 'static {
        let peers = self.peers.clone();
        async move {
            let left = deadline.saturating_duration_since(Instant::now());
            match peers
                .call(id, &node, PreVoteRequest { last_log }, left)
                .await
            {
                Ok(PreVoteResponse { agrees: true, vote }) => Answer::Agrees(id, vote),
                Ok(_) | Err(_) => Answer::Disagrees(id),
            }
        }
    }

    /// Requests an early vote. The response may wait for the voter's disk.
    fn request(
        &self,
        id: MemberId,
        node: PeerNode,
        request: VoteRequest<MemberId>,
        deadline: Instant,
    ) -> impl Future<Output = Answer> + Send + 'static {
        let (peers, speakers) = (self.peers.clone(), self.speakers.clone());
        async move {
            let candidate = request.vote.leader_id;
            let left = deadline.saturating_duration_since(Instant::now());
            match peers.call(id, &node, EarlyVoteRequest(request), left).await {
                Ok(answer) if answer.vote_granted => {
                    speakers.promised(id, Promises::to(candidate, 0));
                    Answer::Votes(id)
                }
                Ok(_) | Err(_) => Answer::Refuses,
            }
        }
    }

    /// Handles a candidate's pre-vote request; `None` if Raft has stopped.
    pub(crate) async fn answer(
        &self,
        candidate: MemberId,
        asked: PreVoteRequest,
    ) -> Option<PreVoteResponse> {
        let situation = self.core.situation().await?;
        let resigned = self.resignation.is_silent();
        let agrees = self.rules.agrees(&situation, resigned, asked.last_log)
            && !self.compared.differs(candidate);
        tracing::trace!(candidate, agrees, "responded to a pre-vote request");
        Some(PreVoteResponse {
            agrees,
            vote: situation.vote,
        })
    }

    /// Whether this member must deny its vote to a candidate, because it is collecting early votes for a higher vote of
    /// its own.
    pub(crate) fn opposes(&self, candidate: LeaderId) -> bool {
        *self.collecting.vote() > Some(candidate)
    }
}

/// Measures how many entries this member could commit as the leader.
#[derive(Clone)]
pub(crate) struct CommitTrial {
    pub(crate) view: View,
    pub(crate) peers: PeerClient,
    pub(crate) durable: DurableIndex,
}

impl CommitTrial {
    /// Sends dummy entries to all voters for this long, each after a majority has acknowledged the previous one.
    /// Returns how many entries a majority has acknowledged.
    pub(crate) async fn run(&self, duration: Duration) -> u32 {
        let end = Instant::now() + duration.min(LONGEST_TRIAL);
        let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
        let mut number = 0;
        loop {
            let next = Instant::now() + TRIAL_PAUSE.max(self.durable.sync_time());
            let mut acknowledged = BTreeSet::from([self.view.me()]);
            while !self.view.is_quorum(&acknowledged) {
                // Like openraft, send a follower one message at a time.
                for (id, node) in self.view.other_voters() {
                    if !acknowledged.contains(&id) && called.insert(id) {
                        let peers = self.peers.clone();
                        calls.spawn(async move {
                            let entry = ProbeEntryRequest(vec![0; TRIAL_ENTRY]);
                            // The timeout is longer than the probe, whose end must not count as a failure of the peer.
                            let answer = peers.call(id, &node, entry, LONGEST_TRIAL).await;
                            (id, answer.is_ok().then_some(number))
                        });
                    }
                }
                match tokio::time::timeout_at(end, calls.join_next()).await {
                    Ok(Some(Ok((id, answered)))) => {
                        called.remove(&id);
                        if answered == Some(number) {
                            acknowledged.insert(id);
                        } else if answered.is_none() {
                            // The peer does not respond, so avoid a busy loop.
                            tokio::time::sleep(TRIAL_PAUSE).await;
                        }
                    }
                    Ok(Some(Err(_))) => {}
                    Ok(None) | Err(_) => return number,
                }
            }
            tokio::time::sleep_until(next).await;
            if Instant::now() >= end {
                return number;
            }
            number += 1;
        }
    }

    /// Acknowledges a probe entry after the time that an fsync would take.
    pub(crate) async fn acknowledge(&self) {
        tokio::time::sleep(self.durable.sync_time()).await;
    }
}

/// Monitors the quorum and the write latency of this member while it leads.
pub(crate) struct LeaderWatch {
    pub(crate) rules: Rules,
    pub(crate) trial: CommitTrial,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) handover: Arc<Handover>,
}

impl LeaderWatch {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let (view, resignation) = (&self.trial.view, &self.handover.resignation);
        let mut check = LeaderCheck::new(now());
        // While the cluster has no quorum, its leader may step down every few seconds.
        let warnings = RateLimit::default();
        loop {
            tokio::time::sleep(INTERVAL).await;
            if !view.leads() || resignation.is_silent() {
                check = LeaderCheck::new(now());
                continue;
            }
            let reason = match check.next(self.rules, &self.state()) {
                LeaderAction::Lead => continue,
                LeaderAction::Resign => {
                    "no quorum is in contact with this member in both directions".into()
                }
                LeaderAction::Compare => {
                    let Some(better) = self.find_better().await.filter(|_| view.leads()) else {
                        continue;
                    };
                    resignation.stand_last_for(STANDS_LAST);
                    format!("writes are slow, and {better} would be a faster leader")
                }
            };
            let is_logged = warnings.allows(&format!("{} {reason}", view.term()), now());
            if is_logged {
                tracing::warn!(reason, "stepping down as leader");
            }
            if !self.handover.resign(self.rules.resignation()).await && is_logged {
                tracing::warn!("no other member has taken over: continuing as leader");
            }
            check = LeaderCheck::new(now());
        }
    }

    fn state(&self) -> LeaderState {
        let view = &self.trial.view;
        LeaderState {
            me: view.me(),
            voters: view.voter_sets(),
            contacts: view.contacts().snapshot(),
            slowest_write: self.proposer.slowest(),
        }
    }

    /// Finds a voter that could commit clearly more entries.
    async fn find_better(&self) -> Option<String> {
        let duration = self.rules.trial();
        let mut trials = JoinSet::new();
        for (id, node) in self.trial.view.other_voters() {
            let peers = self.trial.peers.clone();
            trials.spawn(async move {
                let deadline = duration + TRIAL_ANSWER;
                let count = peers
                    .call(id, &node, CommitProbeRequest { duration }, deadline)
                    .await;
                (count.unwrap_or(0), node.name)
            });
        }
        let own = self.trial.run(duration).await;
        let (best, name) = trials.join_all().await.into_iter().max()?;
        tracing::debug!(own, best, name, "writes are slow: compared the members");
        leadership::resigns(own, best).then_some(name)
    }
}

#[cfg(test)]
mod tests {

    //! Tests member 1, which follows member 2, in virtual time.

    use std::sync::atomic::{AtomicUsize, Ordering};

    use openraft::raft::VoteResponse;

    use super::*;
    use crate::peer::message::{HelloResponse, Request, Response};
    use crate::testing::{FakeMetrics, peers, run, settle, speakers};

    const RULES: Rules = Rules {
        lease: Duration::from_millis(400),
    };

    fn vote(term: u64, id: MemberId, committed: bool) -> Vote {
        Vote {
            leader_id: LeaderId::new(term, id),
            committed,
        }
    }

    /// A fake of the Raft operations that elections use.
    struct FakeCore {
        heard: Mutex<Instant>,
        leads: Mutex<bool>,
        voters: Mutex<BTreeSet<MemberId>>,
        begun: Instant,
        elections: Mutex<Vec<u128>>,
    }

    impl Core for Arc<FakeCore> {
        async fn situation(&self) -> Option<Situation> {
            Some(Situation {
                me: 1,
                leads: *self.leads.lock(),
                vote: vote(1, 2, true),
                silence: self.heard.lock().elapsed(),
                last_log: None,
                voters: vec![self.voters.lock().clone()],
                sync: Duration::ZERO,
            })
        }

        async fn elect(&self) {
            let at = self.begun.elapsed().as_millis();
            self.elections.lock().push(at);
            *self.leads.lock() = true;
        }
    }

    /// How the other voters respond.
    #[derive(Clone, Copy)]
    struct Others {
        agree: bool,
        /// The duration of their disk syncs.
        sync: Duration,
    }

    const GOOD: Others = Others {
        agree: true,
        sync: Duration::from_millis(1),
    };

    struct Follower {
        core: Arc<FakeCore>,
        /// How often it has dialled its leader.
        dialled: Arc<AtomicUsize>,
        elections: Arc<Elections<Arc<FakeCore>>>,
        space: Arc<DiskSpace>,
    }

    impl Follower {
        /// One of this many voters. It has just heard its leader.
        async fn start(voters: u64, others: Others) -> Follower {
            Follower::of((1..=voters).collect(), others).await
        }

        async fn of(voters: Vec<MemberId>, others: Others) -> Follower {
            let core = Arc::new(FakeCore {
                heard: Mutex::new(Instant::now()),
                leads: Mutex::default(),
                voters: Mutex::new(voters.iter().copied().collect()),
                begun: Instant::now(),
                elections: Mutex::default(),
            });
            let hello = Hello {
                name: "m1".into(),
                instance: 10,
                initial: Vec::new(),
            };
            let (theirs, dialled) = (hello.clone(), Arc::<AtomicUsize>::default());
            let count = dialled.clone();
            let answer = move |request: Request| match request {
                Request::PreVote(_) => Response::PreVote(PreVoteResponse {
                    agrees: others.agree,
                    vote: vote(1, 2, true),
                }),
                Request::EarlyVote(EarlyVoteRequest(request)) => {
                    Response::EarlyVote(VoteResponse::new(request.vote, None, true))
                }
                _ => {
                    count.fetch_add(1, Ordering::Relaxed);
                    // The leader's process is running.
                    Response::Hello(HelloResponse {
                        me: theirs.clone(),
                        belongs_to: None,
                        votes: true,
                        formed: None,
                    })
                }
            };
            let peers = peers(move |_, request| {
                let sync = match request {
                    Request::EarlyVote(_) => others.sync,
                    _ => Duration::ZERO,
                };
                let response = answer(request);
                async move {
                    tokio::time::sleep(sync).await;
                    response
                }
            });
            let space = Arc::new(DiskSpace::new(std::env::temp_dir(), Some(0), Some(0)));
            let elections = Arc::new(Elections {
                core: core.clone(),
                rules: RULES,
                heartbeat: Duration::from_millis(100),
                hello,
                view: FakeMetrics::new(&[&voters], Some(2)).view(),
                peers,
                speakers: speakers(),
                contact: Arc::default(),
                resignation: Arc::default(),
                compared: Arc::default(),
                collecting: Collecting::default(),
            });
            tokio::spawn(elections.clone().run(space.clone()));
            settle().await;
            Follower {
                core,
                dialled,
                elections,
                space,
            }
        }

        /// The leader announces its step-down after 50 ms. Its last heartbeat arrives a little later.
        async fn is_left(&self, heir: Option<MemberId>) {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let goodbye = Goodbye { leader: 2, heir };
            self.elections.contact.record_goodbye(goodbye);
            tokio::task::yield_now().await;
            *self.core.heard.lock() = Instant::now();
        }

        /// When the member has started elections, in milliseconds.
        async fn elections(&self) -> Vec<u128> {
            tokio::time::sleep(Duration::from_secs(5)).await;
            self.core.elections.lock().clone()
        }
    }

    #[test]
    fn the_heir_stands_at_once_even_if_a_heartbeat_follows_the_goodbye() {
        run(async {
            let heir = Follower::start(3, GOOD).await;
            heir.is_left(Some(1)).await;
            assert_eq!(heir.elections().await, [50]);
        });
    }

    /// An immediate election would get only two votes, and raise the term of the other voters.
    #[test]
    fn the_heir_waits_if_a_fourth_voter_has_just_joined() {
        run(async {
            let heir = Follower::start(3, GOOD).await;
            heir.core.voters.lock().insert(4);
            heir.is_left(Some(1)).await;
            let elections = heir.elections().await;
            assert!(
                elections.len() == 1 && (480..485).contains(&elections[0]),
                "{elections:?}"
            );
        });
    }

    #[test]
    fn a_follower_stands_when_the_lease_has_expired_and_the_votes_are_collected() {
        run(async {
            for (voters, heir, at) in [(3, None, 480), (5, Some(1), 480), (3, Some(3), 700)] {
                let follower = Follower::start(voters, GOOD).await;
                follower.is_left(heir).await;
                let elections = follower.elections().await;
                assert!(
                    elections.len() == 1 && (at..at + 5).contains(&elections[0]),
                    "{elections:?}"
                );
            }
            let sync = Duration::from_millis(800);
            let slow = Follower::start(3, Others { sync, ..GOOD }).await;
            slow.is_left(None).await;
            let elections = slow.elections().await;
            assert!(
                elections.len() == 1 && elections[0] >= 1280,
                "{elections:?}"
            );
        });
    }

    #[test]
    fn a_member_that_nobody_calls_or_whose_disk_hangs_stands_last() {
        run(async {
            for (is_called, hangs, at) in [
                (true, false, 4_480),
                (false, false, 4_720),
                (true, true, 4_720),
            ] {
                let follower = Follower::start(3, GOOD).await;
                follower.space.note_stuck(hangs);
                for _ in 0..40 {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    *follower.core.heard.lock() = Instant::now();
                    if is_called {
                        follower.elections.view.contacts().record_request(3);
                    }
                }
                follower.is_left(None).await;
                let elections = follower.elections().await;
                assert!(
                    elections.len() == 1 && (at..at + 5).contains(&elections[0]),
                    "{elections:?}"
                );
            }
        });
    }

    /// The member may have given its vote to the transferee.
    #[test]
    fn a_member_that_hands_over_does_not_stand() {
        run(async {
            let former = Follower::start(3, GOOD).await;
            former.elections.resignation.begin();
            assert!(former.elections().await.is_empty());
            former.elections.resignation.end();
            assert_eq!(former.elections().await.len(), 1);
        });
    }

    #[test]
    fn a_follower_does_not_stand_while_others_have_a_leader() {
        run(async {
            let agree = false;
            let cut_off = Follower::start(3, Others { agree, ..GOOD }).await;
            assert!(cut_off.elections().await.is_empty());
            let led = Follower::start(3, GOOD).await;
            for _ in 0..20 {
                tokio::time::sleep(Duration::from_millis(150)).await;
                *led.core.heard.lock() = Instant::now();
            }
            assert!(led.core.elections.lock().is_empty());
        });
    }

    #[test]
    fn members_with_different_registries_do_not_elect_each_other() {
        run(async {
            let member = Follower::start(3, GOOD).await;
            for id in [2, 3] {
                member.elections.compared.record_fork(id, "", false);
            }
            assert!(member.elections().await.is_empty());
            for (candidate, agrees) in [(3, false), (4, true)] {
                let answer = member
                    .elections
                    .answer(candidate, PreVoteRequest { last_log: None });
                assert_eq!(answer.await.unwrap().agrees, agrees);
            }
        });
    }

    #[test]
    fn a_leader_that_has_said_goodbye_but_stays_is_followed_as_before() {
        run(async {
            let follower = Follower::start(3, GOOD).await;
            follower.is_left(None).await;
            for _ in 0..20 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                *follower.core.heard.lock() = Instant::now();
            }
            // After 2050 ms, it falls silent, but its process still runs.
            let elections = follower.elections().await;
            assert!(
                elections.len() == 1 && (2_700..2_705).contains(&elections[0]),
                "{elections:?}"
            );
        });
    }

    #[test]
    fn only_a_voter_finds_out_whether_its_leader_is_gone() {
        run(async {
            for (voters, dials) in [(vec![1, 2, 3], true), (vec![2, 3], false)] {
                let follower = Follower::of(voters, GOOD).await;
                follower.elections().await;
                let dialled = follower.dialled.load(Ordering::Relaxed);
                assert_eq!(dialled > 0, dials);
            }
        });
    }
}
