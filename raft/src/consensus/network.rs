//! Implements openraft's network traits over [`PeerClient`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::error::{
    Fatal, InstallSnapshotError, RPCError, RaftError, ReplicationClosed, StreamingError,
    Unreachable,
};
use openraft::network::snapshot_transport::{Chunked, SnapshotTransport};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::leader_contact::Resignation;
use crate::consensus::append_calls::{Append, AppendCalls, Caller, ReadSignals};
use crate::consensus::durable_index::DurableIndex;
use crate::consensus::log_facts::LogFacts;
use crate::peer::client::{ANSWER, CallError, PeerClient};
use crate::peer::identity::lineage::Promises;
use crate::peer::message::{RaftResponse, Rpc, StateHashRequest};
use crate::peer::speakers::Speakers;
use crate::types::{Entry, LogId, PeerNode, Snapshot, TypeConfig, Vote};

/// Pause in the replication to a peer that could not be reached.
const BACKOFF: Duration = Duration::from_millis(100);

/// The shorter pause while the peer is probably restarting. The pause also delays the peer's first entries.
const SHORT_BACKOFF: Duration = Duration::from_millis(20);

/// The number of short pauses. Together they take ten seconds, which is longer than most restarts.
const SHORT_BACKOFFS: usize = 500;

/// The pause for a member that is only announced. Each attempt reads entries from the disk, and openraft restarts the
/// replication when the member joins. The pause is finite because it delays purges of the log.
const ANNOUNCED_BACKOFF: Duration = Duration::from_secs(10);

/// Timeout of an AppendEntries call, in heartbeat intervals. It allows for a slow disk, or a link across half the
/// world. A follower that hangs for longer is dialled again.
const APPEND_INTERVALS: u32 = 10;

/// Timeout of a heartbeat, which does not wait for the disk, in heartbeat intervals.
const HEARTBEAT_INTERVALS: u32 = 5;

/// openraft drops a call at its deadline. Calls time out this much earlier, so that they are recorded as failed.
const MARGIN: Duration = Duration::from_millis(2);

/// How long an open snapshot is kept for a follower that does not respond. After that time, there may be a newer
/// snapshot.
const KEPT: Duration = Duration::from_secs(1);

/// Interval between pings to such a follower.
const CHECK: Duration = Duration::from_millis(200);

/// Interval between log lines about the progress of a snapshot.
const PROGRESS: Duration = Duration::from_secs(2);

/// Creates connections to peers. This is cheap, since openraft requests one per barrier and peer.
pub(crate) struct Network {
    /// The client that makes the calls.
    pub(crate) peers: PeerClient,
    /// Tells which entries may be announced as committed.
    pub(crate) durable: DurableIndex,
    /// Records which entries were announced as committed.
    pub(crate) facts: Arc<LogFacts>,
    /// Interval between two heartbeats.
    pub(crate) heartbeat_interval: Duration,
    /// Records what the peers have acknowledged.
    pub(crate) speakers: Arc<Speakers>,
    /// Notified when a follower's reads wait for the commit index.
    pub(crate) read_signals: ReadSignals,
    /// Whether this leader is stepping down, and must send nothing.
    pub(crate) resignation: Arc<Resignation>,
}

/// openraft's connection to one peer.
pub(crate) struct PeerConnection {
    client: PeerClient,
    durable: DurableIndex,
    facts: Arc<LogFacts>,
    speakers: Arc<Speakers>,
    resignation: Arc<Resignation>,
    heartbeat_interval: Duration,
    /// The last commit index that was sent to the peer.
    announced: Option<LogId>,
    target: MemberId,
    node: PeerNode,
    /// Never contended: openraft requires connections that threads can share, but shares none.
    appends: Mutex<AppendCalls<AppendError>>,
    sending: Option<Sending>,
}

type AppendError = RpcError<RaftError<MemberId>>;

/// A snapshot that is being sent to the peer.
struct Sending {
    bytes: u64,
    begun: Instant,
    /// `None` until the peer has accepted the first chunk. The peer may be down.
    logged: Option<Instant>,
}

impl Sending {
    fn begin(bytes: u64) -> Self {
        Sending {
            bytes,
            begun: Instant::now(),
            logged: None,
        }
    }

    /// Records and logs the number of bytes that have arrived.
    fn arrived(&mut self, arrived: u64, peer: &str) {
        let bytes = self.bytes;
        if arrived >= bytes {
            let took_ms = self.begun.elapsed().as_millis();
            tracing::info!(peer, bytes, took_ms, "snapshot sent");
        } else if self.logged.is_none_or(|logged| logged.elapsed() > PROGRESS) {
            self.logged = Some(Instant::now());
            let percent = arrived.saturating_mul(100) / bytes;
            tracing::info!(peer, bytes, percent, "sending a snapshot");
        }
    }
}

type RpcError<E> = RPCError<MemberId, PeerNode, E>;

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: MemberId, node: &PeerNode) -> PeerConnection {
        let appends = self.appending(target, node);
        PeerConnection {
            client: self.peers.clone(),
            durable: self.durable.clone(),
            facts: self.facts.clone(),
            speakers: self.speakers.clone(),
            resignation: self.resignation.clone(),
            heartbeat_interval: self.heartbeat_interval,
            announced: None,
            target,
            node: node.clone(),
            appends: Mutex::new(AppendCalls::new(appends, self.read_signals.of(target))),
            sending: None,
        }
    }
}

impl PeerConnection {
    async fn call<Q, T, E>(&self, request: Q, option: &RPCOption) -> Result<T, RpcError<E>>
    where
        Q: Rpc<Response = RaftResponse<T>>,
        E: std::error::Error,
    {
        let deadline = option.hard_ttl().saturating_sub(MARGIN);
        call(&self.client, self.target, &self.node, request, deadline).await
    }

    /// Caps the request's commit index at what is durable on this leader and not held back by a read lease. A heartbeat
    /// waits for the cap to rise, since openraft sends it to announce a commit. It does not wait long, because
    /// followers must still hear from a leader whose disk is slow.
    async fn limit_announcement(&mut self, request: &mut Append) -> Result<(), AppendError> {
        let Some(committed) = request.leader_commit else {
            return Ok(());
        };
        let patience = if request.entries.is_empty() {
            self.heartbeat_interval / 2
        } else {
            Duration::ZERO
        };
        let ready = async {
            self.facts.leases_end_before(committed.index).await;
            self.durable.reaches(committed.index).await
        };
        match tokio::time::timeout(patience, ready).await {
            Ok(Ok(())) => self.announced = Some(committed),
            Ok(Err(error)) => return Err(RPCError::Unreachable(Unreachable::new(&error))),
            Err(_) => request.leader_commit = self.announced,
        }
        if let Some(committed) = request.leader_commit {
            // Recorded before any follower can act on it.
            self.facts.committed(committed.index);
        }
        Ok(())
    }

    /// The position of the first entry that the peer must not get yet.
    fn first_withheld(&self, entries: &[Entry]) -> Option<usize> {
        entries.iter().position(|entry| {
            let EntryPayload::Membership(membership) = &entry.payload else {
                return false;
            };
            let is_voter = membership.voter_ids().any(|id| id == self.target);
            let latest = self.facts.membership_index();
            must_withhold(
                entry.log_id.index,
                is_voter,
                self.facts.committed_index(),
                latest,
            )
        })
    }

    /// Pings the follower until it responds. openraft sends no heartbeats to a follower that needs a snapshot.
    async fn answers(&self) {
        let ask = || {
            self.client
                .call(self.target, &self.node, StateHashRequest, ANSWER)
        };
        while ask().await.is_err() {
            tokio::time::sleep(CHECK).await;
        }
    }
}

impl Network {
    /// Creates a function that makes AppendEntries calls, which outlive openraft's own deadline.
    fn appending(&self, target: MemberId, node: &PeerNode) -> Arc<Caller<AppendError>> {
        let client = self.peers.clone();
        let (speakers, resignation) = (self.speakers.clone(), self.resignation.clone());
        let (node, interval) = (node.clone(), self.heartbeat_interval);
        let facts = self.facts.clone();
        Arc::new(move |request: AppendEntriesRequest<TypeConfig>| {
            let (client, node) = (client.clone(), node.clone());
            let (speakers, is_silent) = (speakers.clone(), resignation.is_silent());
            let facts = facts.clone();
            let intervals = if request.entries.is_empty() {
                HEARTBEAT_INTERVALS
            } else {
                APPEND_INTERVALS
            };
            let deadline = interval.saturating_mul(intervals);
            let is_heartbeat = request.entries.is_empty();
            Box::pin(async move {
                if is_silent {
                    let resigned = CallError::Lost("this leader is stepping down".into());
                    return Err(RPCError::Unreachable(Unreachable::new(&resigned)));
                }
                let sent = Instant::now();
                let leader = request.vote.leader_id;
                let last = last_log_id(&request);
                let answer = call(&client, target, &node, request, deadline).await;
                let contacts = client.contacts();
                let answer = answer.inspect_err(|_| contacts.record_missed(target))?;
                if is_heartbeat {
                    contacts.record_round_trip(target, sent.elapsed());
                }
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    contacts.record_accepted(target, sent);
                    let next = acknowledged(&answer, last);
                    speakers.promised(target, Promises::to(leader, next));
                    facts.acknowledged(leader, target, next);
                }
                Ok(answer)
            })
        })
    }
}

/// Whether the membership entry at `index` must not be sent to a member yet, because the member is not a voter in it
/// and the entry is not committed.
///
/// Otherwise the last entry of a removal could reach only the leaving member. If the leader then died, the others would
/// need that member's vote, but it would reject their shorter logs, and could not campaign itself. Its acknowledgement
/// does not count towards the entry's quorum anyway.
///
/// Membership entries before the `latest` one are committed, even if a new leader does not know that yet. The new
/// leader may need the vote of a member that was a learner in those entries.
pub(crate) fn must_withhold(index: u64, is_voter: bool, committed: u64, latest: u64) -> bool {
    !is_voter && index > committed && index >= latest
}

/// Converts a peer's higher vote into one that openraft may adopt. A leader that was restored from an older copy can
/// learn of a later term of its own, which it has lost. openraft would resume that term without an election, and write
/// different entries under the same log ids. A vote for the peer in that term makes the leader step down instead.
fn adoptable_vote(higher: Vote, me: MemberId, peer: MemberId) -> Vote {
    if higher.leader_id.node_id == me {
        Vote::new(higher.leader_id.term, peer)
    } else {
        higher
    }
}

/// The index after the last entry that a follower has acknowledged; 0 if it acknowledged none.
fn acknowledged(answer: &AppendEntriesResponse<MemberId>, sent: Option<LogId>) -> u64 {
    let last = match answer {
        AppendEntriesResponse::Success => sent,
        AppendEntriesResponse::PartialSuccess(last) => *last,
        AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => None,
    };
    last.map_or(0, |last| last.index + 1)
}

/// The entry up to which a follower has the leader's log after it has accepted this request.
fn last_log_id(request: &Append) -> Option<LogId> {
    request
        .entries
        .last()
        .map(|entry| entry.log_id)
        .or(request.prev_log_id)
}

async fn call<Q, T, E>(
    client: &PeerClient,
    target: MemberId,
    node: &PeerNode,
    request: Q,
    deadline: Duration,
) -> Result<T, RpcError<E>>
where
    Q: Rpc<Response = RaftResponse<T>>,
    E: std::error::Error,
{
    match client.call(target, node, request, deadline).await {
        Ok(Ok(answer)) => Ok(answer),
        // openraft backs off only after this error. After any other error it retries immediately and indefinitely, so a
        // proxy that accepts and closes connections would keep a CPU busy.
        Err(error) => Err(RPCError::Unreachable(Unreachable::new(&error))),
    }
}

impl RaftNetwork<TypeConfig> for PeerConnection {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<MemberId>, RpcError<RaftError<MemberId>>> {
        let withheld = self.first_withheld(&rpc.entries);
        if let Some(position) = withheld {
            rpc.entries.truncate(position);
        }
        if withheld == Some(0) {
            // The remaining request is a heartbeat, and openraft retries as soon as it gets the response.
            tokio::time::sleep(self.heartbeat_interval / 4).await;
        }
        let (last, me) = (last_log_id(&rpc), rpc.vote.leader_id.node_id);
        self.limit_announcement(&mut rpc).await?;
        let appends = self.appends.get_mut();
        Ok(match appends.append(rpc).await? {
            AppendEntriesResponse::Success if withheld.is_some() => {
                AppendEntriesResponse::PartialSuccess(last)
            }
            AppendEntriesResponse::HigherVote(vote) => {
                AppendEntriesResponse::HigherVote(adoptable_vote(vote, me, self.target))
            }
            response => response,
        })
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<MemberId>,
        RpcError<RaftError<MemberId, InstallSnapshotError>>,
    > {
        let arrived = rpc.offset.saturating_add(rpc.data.len() as u64);
        // A chunk counts as a heartbeat at the follower. The transfer continues if this member stays the leader.
        while self.resignation.is_silent() {
            tokio::time::sleep(BACKOFF).await;
        }
        let (vote, sent) = (rpc.vote, Instant::now());
        let mut answer: InstallSnapshotResponse<MemberId> = self.call(rpc, &option).await?;
        if answer.vote == vote {
            self.client.contacts().record_accepted(self.target, sent);
        } else {
            answer.vote = adoptable_vote(answer.vote, vote.leader_id.node_id, self.target);
        }
        if let Some(sending) = &mut self.sending {
            sending.arrived(arrived, &self.node.name);
        }
        Ok(answer)
    }

    /// Waits until the follower responds, then sends the snapshot in chunks with `install_snapshot`. openraft would
    /// retry continuously, and each attempt reads the whole file.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<MemberId>, StreamingError<TypeConfig, Fatal<MemberId>>> {
        let mut cancel = Box::pin(cancel);
        tokio::select! {
            closed = &mut cancel => return Err(closed.into()),
            () = self.answers() => {}
            () = tokio::time::sleep(KEPT) => {
                drop(snapshot);
                tokio::select! {
                    closed = &mut cancel => return Err(closed.into()),
                    () = self.answers() => {}
                }
                let returned = CallError::Lost("the follower was unreachable until now".into());
                return Err(Unreachable::new(&returned).into());
            }
        }
        let measured = snapshot.snapshot.metadata().await;
        let bytes = measured.map_or(0, |measured| measured.len());
        self.sending = Some(Sending::begin(bytes));
        Chunked::send_snapshot(self, vote, snapshot, cancel, option).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<MemberId>,
        option: RPCOption,
    ) -> Result<VoteResponse<MemberId>, RpcError<RaftError<MemberId>>> {
        let candidate = rpc.vote.leader_id;
        if !self.client.me().may_elect(rpc.last_log_id) {
            let lacks =
                std::io::Error::other("this member lacks entries that it may have acknowledged");
            return Err(RPCError::Unreachable(Unreachable::new(&lacks)));
        }
        let answer = self.call(rpc, &option).await?;
        if answer.vote_granted {
            let promised = Promises::to(candidate, 0);
            self.speakers.promised(self.target, promised);
        }
        Ok(answer)
    }

    fn backoff(&self) -> Backoff {
        if self.node.is_announced() {
            return Backoff::new(std::iter::repeat(ANNOUNCED_BACKOFF));
        }
        let pauses = std::iter::repeat(BACKOFF);
        if self.sending.is_some() {
            // Each attempt to send a snapshot reads all of it.
            return Backoff::new(pauses);
        }
        Backoff::new(std::iter::repeat_n(SHORT_BACKOFF, SHORT_BACKOFFS).chain(pauses))
    }
}

#[cfg(test)]
mod tests {
    //! Tests when a commit is announced, with a leader whose log is not durable yet and a follower that
    //! records its messages.

    use std::collections::BTreeMap;

    use openraft::Membership;

    use super::*;
    use crate::peer::message::{RemoteError, Request, Response, StateHashResponse};
    use crate::testing::{node, peers, run, speakers};
    use crate::types::LeaderId;

    /// The commit indexes that have reached member 2.
    type Announced = Arc<Mutex<Vec<Option<u64>>>>;

    /// The connection to member 2, and what it announces.
    async fn connection(log: &DurableIndex) -> (PeerConnection, Announced) {
        connection_to_disk(log, Duration::ZERO).await
    }

    /// Like `connection`, but to a follower whose syncs take this long.
    async fn connection_to_disk(log: &DurableIndex, sync: Duration) -> (PeerConnection, Announced) {
        let (mut network, announced) = network(log, sync);
        (network.new_client(2, &node(2)).await, announced)
    }

    /// For how long member 2 fails pings. It accepts log entries all the time.
    const AWAY: Duration = Duration::from_secs(3600);

    fn network(log: &DurableIndex, sync: Duration) -> (Network, Announced) {
        let announced = Announced::default();
        let (notes, begun) = (announced.clone(), tokio::time::Instant::now());
        let network = Network {
            peers: peers(move |_, request| {
                let (answer, takes) = match request {
                    Request::AppendEntries(append) => {
                        let committed = append.leader_commit.map(|last| last.index);
                        notes.lock().push(committed);
                        let writes = !append.entries.is_empty();
                        let takes = if writes { sync } else { Duration::ZERO };
                        let answer = Response::AppendEntries(Ok(AppendEntriesResponse::Success));
                        (answer, takes)
                    }
                    Request::InstallSnapshot(piece) => {
                        let response = InstallSnapshotResponse { vote: piece.vote };
                        (Response::InstallSnapshot(Ok(response)), Duration::ZERO)
                    }
                    Request::StateHash(_) if begun.elapsed() < AWAY => {
                        (Response::Error(RemoteError::Loading), Duration::ZERO)
                    }
                    Request::StateHash(_) => (
                        Response::StateHash(StateHashResponse {
                            index: 0,
                            state_hash: 0,
                        }),
                        Duration::ZERO,
                    ),
                    other => panic!("{other:?}"),
                };
                async move {
                    tokio::time::sleep(takes).await;
                    answer
                }
            }),
            durable: log.clone(),
            facts: Arc::default(),
            heartbeat_interval: PATIENCE,
            speakers: speakers(),
            read_signals: ReadSignals::default(),
            resignation: Arc::default(),
        };
        (network, announced)
    }

    /// A message that announces everything up to this entry as committed.
    fn committed(index: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(LogId::new(LeaderId::new(1, 1), index)),
        }
    }

    /// How long openraft waits for a response: a heartbeat interval.
    const PATIENCE: Duration = Duration::from_millis(100);

    fn option() -> RPCOption {
        RPCOption::new(PATIENCE)
    }

    #[test]
    fn a_leader_does_not_resume_a_term_that_it_has_forgotten() {
        run(async {
            for (leader, expected) in [(1, Vote::new(5, 2)), (3, Vote::new_committed(5, 3))] {
                let (mut network, _) = network(&DurableIndex::new(9), Duration::ZERO);
                network.peers = peers(move |_, _| async move {
                    let vote = Vote::new_committed(5, leader);
                    Response::AppendEntries(Ok(AppendEntriesResponse::HigherVote(vote)))
                });
                let mut connection = network.new_client(2, &node(2)).await;
                let answer = connection.append_entries(committed(7), option()).await;
                let Ok(AppendEntriesResponse::HigherVote(vote)) = answer else {
                    panic!("{answer:?}");
                };
                assert_eq!(vote, expected);
            }
        });
    }

    #[test]
    fn a_commit_is_announced_when_the_leases_before_it_have_ended() {
        run(async {
            let (mut network, announced) = network(&DurableIndex::new(9), Duration::ZERO);
            let facts = network.facts.clone();
            let mut with_entry = committed(7);
            with_entry.entries.push(Entry {
                log_id: LogId::new(LeaderId::new(1, 1), 8),
                payload: openraft::EntryPayload::Blank,
            });
            // Member 2 ends its lease by acknowledging an entry of this term. The others expire.
            for (holder, term, waits) in [(2, 1, false), (3, 1, true), (2, 2, true)] {
                let begun = tokio::time::Instant::now();
                facts.set_vote(Some(Vote::new_committed(term, 1)));
                assert!(facts.leases().grant(holder, 6, begun.into_std()));
                let mut connection = network.new_client(2, &node(2)).await;
                for request in [with_entry.clone(), committed(7)] {
                    connection.append_entries(request, option()).await.unwrap();
                }
                assert_eq!(!begun.elapsed().is_zero(), waits, "{holder}, term {term}");
                tokio::time::sleep(PATIENCE).await;
                let announced = std::mem::take(&mut *announced.lock());
                assert_eq!(announced, [None, Some(7)]);
            }
        });
    }

    #[test]
    fn a_commit_is_announced_when_the_leaders_copy_is_durable() {
        run(async {
            let log = DurableIndex::new(7);
            let (mut connection, announced) = connection(&log).await;
            let facts = connection.facts.clone();
            let told = || (announced.lock().clone(), facts.committed_index());
            let announce = connection.append_entries(committed(6), option());
            announce.await.unwrap();
            assert_eq!(told(), (vec![Some(6)], 6));
            let synced = log.written(7);
            let begun = tokio::time::Instant::now();
            let announce = connection.append_entries(committed(7), option());
            announce.await.unwrap();
            assert_eq!(told(), (vec![Some(6); 2], 6), "a heartbeat");
            assert_eq!(begun.elapsed(), PATIENCE / 2);
            synced(Ok(()));
            let announce = connection.append_entries(committed(7), option());
            announce.await.unwrap();
            assert_eq!(told(), (vec![Some(6), Some(6), Some(7)], 7));
            log.written(8)(Err(std::io::Error::other("broken")));
            let announce = connection.append_entries(committed(7), option());
            announce.await.unwrap_err();
            assert_eq!(told().0.len(), 3, "log writes have stopped");
        });
    }

    #[test]
    fn a_leader_that_has_resigned_sends_nothing() {
        run(async {
            let (mut network, announced) = network(&DurableIndex::new(7), Duration::ZERO);
            let mut connection = network.new_client(2, &node(2)).await;
            network.resignation.begin();
            let heartbeat = connection.append_entries(committed(6), option());
            heartbeat.await.unwrap_err();
            assert!(announced.lock().is_empty());
            network.resignation.end();
            let heartbeat = connection.append_entries(committed(6), option());
            heartbeat.await.unwrap();
        });
    }

    #[test]
    fn a_snapshot_pauses_while_the_leader_is_silent_and_counts_as_contact() {
        run(async {
            let (mut network, _) = network(&DurableIndex::new(7), Duration::ZERO);
            let mut connection = network.new_client(2, &node(2)).await;
            let piece = InstallSnapshotRequest {
                vote: Vote::new_committed(1, 1),
                meta: Default::default(),
                offset: 0,
                data: vec![0],
                done: false,
            };
            let contacts = network.peers.contacts().clone();
            network.resignation.begin();
            let mut sent = std::pin::pin!(connection.install_snapshot(piece, option()));
            let early = tokio::time::timeout(Duration::from_secs(3), &mut sent);
            early.await.unwrap_err();
            assert_eq!(contacts.last(2).accepted, None);
            network.resignation.end();
            sent.await.unwrap();
            assert!(contacts.last(2).accepted.is_some());
        });
    }

    #[test]
    fn a_member_gets_the_entry_that_takes_its_vote_only_after_the_commit() {
        run(async {
            let (mut connection, announced) = connection(&DurableIndex::new(10)).await;
            let id = |index| LogId::new(LeaderId::new(1, 1), index);
            let membership = |index, voters: &[&[MemberId]]| {
                let voters = voters.iter().map(|ids| ids.iter().copied().collect());
                let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, node(id))).collect();
                Entry {
                    log_id: id(index),
                    payload: EntryPayload::Membership(Membership::new(voters.collect(), nodes)),
                }
            };
            let removal = [
                membership(8, &[&[1, 2, 3], &[1, 3]]),
                membership(9, &[&[1, 3]]),
            ];
            for (first, commit, expected) in [
                (8, 7, AppendEntriesResponse::PartialSuccess(Some(id(8)))),
                (9, 8, AppendEntriesResponse::PartialSuccess(Some(id(8)))),
                (9, 9, AppendEntriesResponse::Success),
            ] {
                connection.facts.committed(commit);
                let request = AppendEntriesRequest {
                    prev_log_id: Some(id(first - 1)),
                    entries: removal
                        .iter()
                        .filter(|entry| entry.log_id.index >= first)
                        .cloned()
                        .collect(),
                    ..committed(commit)
                };
                let response = connection.append_entries(request, option()).await;
                assert_eq!(response.unwrap(), expected);
                tokio::time::sleep(PATIENCE).await;
            }
            assert_eq!(announced.lock().len(), 3, "heartbeats continue");
        });
    }

    #[test]
    fn an_announced_member_is_rarely_tried() {
        run(async {
            let (mut network, _) = network(&DurableIndex::new(7), Duration::ZERO);
            let announced = PeerNode::announced("m2".into(), "2".into());
            let connection = network.new_client(2, &announced).await;
            assert_eq!(connection.backoff().next(), Some(ANNOUNCED_BACKOFF));
        });
    }

    #[test]
    fn a_snapshot_waits_until_the_follower_has_returned() {
        run(async {
            let (mut connection, _) = connection(&DurableIndex::new(7)).await;
            let begun = tokio::time::Instant::now();
            let file = tokio::fs::File::from_std(tempfile::tempfile().unwrap());
            let snapshot = Snapshot {
                meta: Default::default(),
                snapshot: Box::new(file),
            };
            let vote = Vote::new_committed(1, 1);
            let sent = connection.full_snapshot(vote, snapshot, std::future::pending(), option());
            // openraft tries again at once, with the newest snapshot.
            assert!(matches!(sent.await, Err(StreamingError::Unreachable(_))));
            assert!(begun.elapsed() >= AWAY && begun.elapsed() < AWAY + 2 * CHECK);
        });
    }

    /// Replicates one entry as openraft does: it drops a call after a heartbeat interval and makes it again at
    /// once, but pauses first if the follower counts as unreachable.
    async fn replicate(connection: &mut PeerConnection) {
        let entry = Entry {
            log_id: LogId::new(LeaderId::new(1, 1), 8),
            payload: openraft::EntryPayload::Blank,
        };
        let request = AppendEntriesRequest {
            entries: vec![entry],
            ..committed(7)
        };
        loop {
            let call = connection.append_entries(request.clone(), option());
            match tokio::time::timeout(PATIENCE, call).await {
                Ok(Ok(_)) => return,
                Ok(Err(_)) => tokio::time::sleep(BACKOFF).await,
                Err(_) => {}
            }
        }
    }

    #[test]
    fn a_slow_disk_costs_its_own_time_and_no_pause() {
        run(async {
            for sync in [30, 150, 450].map(Duration::from_millis) {
                let (mut connection, _) = connection_to_disk(&DurableIndex::new(8), sync).await;
                let begun = tokio::time::Instant::now();
                replicate(&mut connection).await;
                assert_eq!(begun.elapsed(), sync);
            }
        });
    }
}
