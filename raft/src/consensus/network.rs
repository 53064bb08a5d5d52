//! Implements openraft's network traits over [`PeerClient`].

use std::sync::Arc;
use std::time::Duration;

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
use openraft::{EntryPayload, LogIdOptionExt};
use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::leader_contact::StepDownState;
use crate::consensus::durable_index::DurableIndex;
use crate::consensus::observer::{self, Observation};
use crate::consensus::read_state::ReadState;
use crate::consensus::replication::{
    AppendRequest, AppendResponse, ReadSignals, ReplicationStream, SendAppend, last_log_id,
};
use crate::peer::client::{CallError, PeerClient};
use crate::peer::identity::boot_history::AckWatermark;
use crate::peer::message::{RaftResponse, Rpc, StateHashRequest};
use crate::peer::verifier::PeerVerifier;
use crate::timing::{RPC_TIMEOUT, SNAPSHOT_CHUNK_TIMEOUT, append_timeout, heartbeat_timeout};
use crate::types::{Entry, LeaderId, LogId, PeerNode, Snapshot, TypeConfig, Vote};

/// Pause in the replication to a peer that could not be reached.
const REPLICATION_BACKOFF: Duration = Duration::from_millis(100);

/// The shorter pause while the peer is probably restarting. The pause also delays the peer's first entries.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);

/// The number of short pauses. Together they take ten seconds, which is longer than most restarts.
const INITIAL_BACKOFF_COUNT: usize = 500;

/// The pause for a member that is only announced. Each attempt reads entries from the disk, and openraft restarts the
/// replication when the member joins. The pause is finite because it delays purges of the log.
const ANNOUNCED_MEMBER_BACKOFF: Duration = Duration::from_secs(10);

/// openraft drops a call at its deadline. Calls time out this much earlier, so that they are recorded as failed.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(2);

/// How long an open snapshot is kept for a follower that does not respond. After that time, there may be a newer
/// snapshot.
const OPEN_SNAPSHOT_TTL: Duration = Duration::from_secs(1);

/// The pause after a shortage has left this leader without a snapshot. Each attempt writes a file in vain.
const MISSING_SNAPSHOT_BACKOFF: Duration = Duration::from_secs(5);

/// Interval between pings to a follower that needs a snapshot.
const PING_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between log lines about the progress of a snapshot.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(2);

/// Creates connections to peers. This is cheap, since openraft requests one per barrier and peer.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: PeerClient,
    /// Tells which entries may be announced as committed.
    pub(crate) durable_index: DurableIndex,
    /// Records which entries were announced as committed.
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) heartbeat_interval: Duration,
    /// Records what the peers have acknowledged.
    pub(crate) verifier: Arc<PeerVerifier>,
    /// Notified when a follower's reads wait for the commit index.
    pub(crate) read_signals: ReadSignals,
    /// Whether this leader is stepping down, and must send nothing.
    pub(crate) step_down: Arc<StepDownState>,
}

/// openraft's connection to one peer.
pub(crate) struct PeerConnection {
    network: Network,
    /// The last commit index that was sent to the peer.
    sent_commit_index: Option<LogId>,
    target: MemberId,
    node: PeerNode,
    /// Never contended: openraft requires connections that threads can share, but shares none.
    replication: Mutex<ReplicationStream<AppendError>>,
    snapshot_transfer: Option<SnapshotTransfer>,
}

type AppendError = RpcError<RaftError<MemberId>>;

/// A snapshot that is being sent to the peer.
struct SnapshotTransfer {
    bytes: u64,
    started_at: Instant,
    /// `None` until the peer has accepted the first chunk. The peer may be down.
    last_logged: Option<Instant>,
}

impl SnapshotTransfer {
    /// Records and logs the number of bytes that have arrived.
    fn record_progress(&mut self, sent_bytes: u64, peer: &str) {
        let (bytes, last_logged) = (self.bytes, self.last_logged);
        if sent_bytes >= bytes {
            let took_ms = self.started_at.elapsed().as_millis();
            tracing::info!(peer, bytes, took_ms, "snapshot sent");
        } else if last_logged.is_none_or(|at| at.elapsed() > PROGRESS_LOG_INTERVAL) {
            self.last_logged = Some(Instant::now());
            let percent = sent_bytes.saturating_mul(100) / bytes;
            tracing::info!(peer, bytes, percent, "sending a snapshot");
        }
    }
}

type RpcError<E> = RPCError<MemberId, PeerNode, E>;

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: MemberId, node: &PeerNode) -> PeerConnection {
        let send_append = self.append_sender(target, node);
        let read_signal = self.read_signals.for_follower(target);
        PeerConnection {
            network: self.clone(),
            sent_commit_index: None,
            target,
            node: node.clone(),
            replication: Mutex::new(ReplicationStream::new(send_append, read_signal)),
            snapshot_transfer: None,
        }
    }
}

impl PeerConnection {
    /// Announces openraft's commit index only once it is durable on this leader and not held back by a read lease, and
    /// until then repeats the last one that was announced. A heartbeat waits for that, since openraft sends it to
    /// announce a commit. It does not wait long, because followers must still hear from a leader whose disk is slow.
    ///
    /// **Never announce `min(commit index, durable index)` instead.** That can be an entry of an earlier leader, which
    /// a quorum has on disk, but which another leader can still replace (Raft paper, figure 8). Only an entry of this
    /// leader that is durable at a quorum commits the entries before it.
    async fn cap_commit_index(&mut self, request: &mut AppendRequest) -> Result<(), AppendError> {
        let Some(committed) = request.leader_commit else {
            return Ok(());
        };
        let (read_state, durable_index) = (&self.network.read_state, &self.network.durable_index);
        let timeout = if request.entries.is_empty() {
            self.network.heartbeat_interval / 2
        } else {
            Duration::ZERO
        };
        let ready = async {
            read_state.wait_for_leases_before(committed.index).await;
            durable_index.wait_until_durable(committed.index).await
        };
        match tokio::time::timeout(timeout, ready).await {
            Ok(Ok(())) => self.sent_commit_index = Some(committed),
            Ok(Err(error)) => return Err(RPCError::Unreachable(Unreachable::new(&error))),
            Err(_) => request.leader_commit = self.sent_commit_index,
        }
        if let Some(committed) = request.leader_commit {
            // Recorded before any follower can act on it.
            read_state.raise_commit_index(committed.index);
        }
        Ok(())
    }

    /// The position of the first entry that the peer must not get yet.
    fn first_withheld(&self, entries: &[Entry]) -> Option<usize> {
        let read_state = &self.network.read_state;
        entries.iter().position(|entry| {
            let EntryPayload::Membership(membership) = &entry.payload else {
                return false;
            };
            let is_voter = membership.voter_ids().any(|id| id == self.target);
            let (committed, latest) = (read_state.commit_index(), read_state.membership_index());
            must_withhold(entry.log_id.index, is_voter, committed, latest)
        })
    }

    /// Pings the follower until it responds, or this leadership ends. openraft sends no heartbeats to a follower that
    /// needs a snapshot.
    async fn wait_until_reachable(&self, leadership: Vote) {
        let peers = &self.network.peers;
        let ping = || peers.call(self.target, &self.node, StateHashRequest, RPC_TIMEOUT);
        while self.network.later_vote(leadership) == Ok(None) && ping().await.is_err() {
            tokio::time::sleep(PING_INTERVAL).await;
        }
    }
}

impl Network {
    /// The stored vote, if it has ended this leadership. Fails while the vote is being replaced. Nothing may be sent
    /// unless the result is `Ok(None)`.
    ///
    /// openraft's replication tasks outlive their leadership, and read the log by index. They would send the next
    /// leader's entries as their own, and heartbeats that keep a follower from voting. Such a task ends when it gets the
    /// later vote as a response. After a failure, it waits for a command that never comes.
    fn later_vote(&self, leadership: Vote) -> Result<Option<Vote>, Unreachable> {
        let stored = self.read_state.vote();
        let stored = stored.ok_or_else(|| no_response("this member no longer leads"))?;
        Ok((stored.leader_id > leadership.leader_id).then_some(stored))
    }

    /// Creates a function that makes AppendEntries calls, which outlive openraft's own deadline.
    fn append_sender(&self, target: MemberId, node: &PeerNode) -> Arc<SendAppend<AppendError>> {
        let (network, node) = (self.clone(), node.clone());
        Arc::new(move |request| {
            let (network, node) = (network.clone(), node.clone());
            let is_stepping_down = network.step_down.is_stepping_down();
            Box::pin(async move {
                if is_stepping_down {
                    return Err(no_response("this leader is stepping down").into());
                }
                network.send_append(target, &node, request).await
            })
        })
    }

    async fn send_append(
        &self,
        target: MemberId,
        node: &PeerNode,
        request: AppendRequest,
    ) -> Result<AppendResponse, AppendError> {
        // The entries were read before this check, and the vote changes before another leader replaces any of them.
        if let Some(vote) = self.later_vote(request.vote)? {
            return Ok(AppendResponse::HigherVote(vote));
        }
        let is_heartbeat = request.entries.is_empty();
        let timeout = if is_heartbeat {
            heartbeat_timeout(self.heartbeat_interval)
        } else {
            append_timeout(self.heartbeat_interval)
        };
        let sent = Instant::now();
        let (leader, last) = (request.vote.leader_id, last_log_id(&request));
        let committed_end = request.leader_commit.next_index();
        let (me, contacts) = (self.peers.local_identity(), self.peers.contacts());
        me.rollback.raise_watermark(announced_watermark(&request));
        observer::report(|| Observation::Sent {
            vote: request.vote,
            last_entry: last,
            committed: request.leader_commit,
        });
        let response = call(&self.peers, target, node, request, timeout).await;
        let response = response.inspect_err(|_| contacts.record_missed_append(target))?;
        if is_heartbeat {
            contacts.record_round_trip(target, sent.elapsed());
        }
        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            contacts.record_ack(target, sent);
            let next_index = acknowledged_end(&response, last);
            if !is_heartbeat && next_index > 0 {
                contacts.record_stored(target);
            } else if next_index >= committed_end {
                contacts.record_up_to_date(target);
            }
            let watermark = AckWatermark::new(leader, next_index);
            self.verifier.raise_watermark(target, watermark);
            self.read_state.record_ack(leader, target, next_index);
        }
        Ok(response)
    }
}

/// Makes openraft back off as if the peer had not responded.
fn no_response(reason: &str) -> Unreachable {
    Unreachable::new(&CallError::NoResponse(reason.into()))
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

/// Converts a peer's vote into one that openraft may adopt. A member that was restored from an older copy can learn of
/// a later term of its own, which it has lost. As the leader, openraft would resume that term without an election, and
/// write different entries under the same log ids. As a candidate, it would go on to win the earlier term, which breaks
/// one of its assertions and leaves the cluster without a leader. A vote for the peer in that term makes the member
/// step down instead.
fn adoptable_vote(theirs: Vote, sender: LeaderId, peer: MemberId) -> Vote {
    let LeaderId { term, node_id } = theirs.leader_id;
    if node_id == sender.node_id && term > sender.term {
        Vote::new(term, peer)
    } else {
        theirs
    }
}

/// The watermark of the leader that sends this request. A leader has everything on disk that it announces as committed.
pub(crate) fn announced_watermark(request: &AppendRequest) -> AckWatermark {
    AckWatermark::new(request.vote.leader_id, request.leader_commit.next_index())
}

/// The index after the last entry that a follower has acknowledged; 0 if it acknowledged none.
pub(crate) fn acknowledged_end(response: &AppendResponse, sent: Option<LogId>) -> u64 {
    match response {
        AppendResponse::Success => sent.next_index(),
        AppendResponse::PartialSuccess(last) => last.next_index(),
        AppendResponse::Conflict | AppendResponse::HigherVote(_) => 0,
    }
}

async fn call<Q, T, E>(
    client: &PeerClient,
    target: MemberId,
    node: &PeerNode,
    request: Q,
    timeout: Duration,
) -> Result<T, RpcError<E>>
where
    Q: Rpc<Response = RaftResponse<T>>,
    E: std::error::Error,
{
    match client.call(target, node, request, timeout).await {
        Ok(Ok(response)) => Ok(response),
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
    ) -> Result<AppendResponse, AppendError> {
        let read_state = &self.network.read_state;
        if rpc.entries.is_empty() && read_state.take_unreadable(rpc.prev_log_id.next_index()) {
            // openraft purges no entries that it is still trying to send, and gives up only after a failure.
            return Err(no_response("its next entries are damaged at the leader").into());
        }
        let withheld = self.first_withheld(&rpc.entries);
        if let Some(position) = withheld {
            rpc.entries.truncate(position);
        }
        if withheld == Some(0) {
            // The remaining request is a heartbeat, and openraft retries as soon as it gets the response.
            tokio::time::sleep(self.network.heartbeat_interval / 4).await;
        }
        let (last, leader) = (last_log_id(&rpc), rpc.vote.leader_id);
        self.cap_commit_index(&mut rpc).await?;
        let replication = self.replication.get_mut();
        Ok(match replication.append(rpc).await? {
            AppendEntriesResponse::Success if withheld.is_some() => {
                AppendEntriesResponse::PartialSuccess(last)
            }
            AppendEntriesResponse::HigherVote(vote) => {
                AppendEntriesResponse::HigherVote(adoptable_vote(vote, leader, self.target))
            }
            response => response,
        })
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<MemberId>,
        RpcError<RaftError<MemberId, InstallSnapshotError>>,
    > {
        let sent_bytes = rpc.offset.saturating_add(rpc.data.len() as u64);
        // A chunk counts as a heartbeat at the follower. The transfer continues if this member stays the leader.
        while self.network.step_down.is_stepping_down() {
            tokio::time::sleep(REPLICATION_BACKOFF).await;
        }
        if let Some(vote) = self.network.later_vote(rpc.vote)? {
            return Ok(InstallSnapshotResponse { vote });
        }
        let (peers, vote, sent) = (&self.network.peers, rpc.vote, Instant::now());
        observer::report(|| Observation::Sent {
            vote,
            last_entry: rpc.meta.last_log_id,
            committed: rpc.meta.last_log_id,
        });
        let mut response: InstallSnapshotResponse<MemberId> =
            call(peers, self.target, &self.node, rpc, SNAPSHOT_CHUNK_TIMEOUT).await?;
        // A follower that has restarted responds with a lower vote until the last chunk.
        if response.vote <= vote {
            peers.contacts().record_ack(self.target, sent);
            peers.contacts().record_stored(self.target);
        } else {
            response.vote = adoptable_vote(response.vote, vote.leader_id, self.target);
        }
        if let Some(snapshot_transfer) = &mut self.snapshot_transfer {
            snapshot_transfer.record_progress(sent_bytes, &self.node.name);
        }
        Ok(response)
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
        if snapshot.meta.last_log_id.is_none() {
            tokio::select! {
                closed = &mut cancel => return Err(closed.into()),
                () = tokio::time::sleep(MISSING_SNAPSHOT_BACKOFF) => {}
            }
            return Err(no_response("this member cannot write a snapshot now").into());
        }
        tokio::select! {
            closed = &mut cancel => return Err(closed.into()),
            () = self.wait_until_reachable(vote) => {}
            () = tokio::time::sleep(OPEN_SNAPSHOT_TTL) => {
                drop(snapshot);
                tokio::select! {
                    closed = &mut cancel => return Err(closed.into()),
                    () = self.wait_until_reachable(vote) => {}
                }
                return Err(no_response("the follower was unreachable until now").into());
            }
        }
        self.snapshot_transfer = Some(SnapshotTransfer {
            bytes: snapshot.snapshot.size().await.unwrap_or(0),
            started_at: Instant::now(),
            last_logged: None,
        });
        Chunked::send_snapshot(self, vote, snapshot, cancel, option).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<MemberId>,
        option: RPCOption,
    ) -> Result<VoteResponse<MemberId>, RpcError<RaftError<MemberId>>> {
        let (peers, verifier) = (&self.network.peers, &self.network.verifier);
        let candidate = rpc.vote.leader_id;
        if !peers
            .local_identity()
            .rollback
            .may_vote_for(rpc.last_log_id)
        {
            let error =
                std::io::Error::other("this member lacks entries that it may have acknowledged");
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        }
        // The voter records that this member has voted for itself.
        let watermark = AckWatermark::new(candidate, 0);
        peers.local_identity().rollback.raise_watermark(watermark);
        let timeout = option.hard_ttl().saturating_sub(TIMEOUT_MARGIN);
        let mut response = call(peers, self.target, &self.node, rpc, timeout).await?;
        if response.vote_granted {
            verifier.raise_watermark(self.target, watermark);
        } else {
            response.vote = adoptable_vote(response.vote, candidate, self.target);
        }
        Ok(response)
    }

    fn backoff(&self) -> Backoff {
        if self.node.is_announced() {
            return Backoff::new(std::iter::repeat(ANNOUNCED_MEMBER_BACKOFF));
        }
        let pauses = std::iter::repeat(REPLICATION_BACKOFF);
        if self.snapshot_transfer.is_some() {
            // Each attempt to send a snapshot reads all of it.
            return Backoff::new(pauses);
        }
        Backoff::new(std::iter::repeat_n(INITIAL_BACKOFF, INITIAL_BACKOFF_COUNT).chain(pauses))
    }
}

#[cfg(test)]
mod tests {
    //! Tests when a commit is announced, with a leader whose log is not durable yet and a follower that
    //! records its messages.

    use std::collections::BTreeMap;

    use openraft::Membership;

    use super::*;
    use crate::consensus::fixtures::{blank_entry, heartbeat, log_id};
    use crate::peer::message::{RemoteError, Request, Response, StateHashResponse};
    use crate::tests::fixtures::{
        covers_watermark, empty_verifier, fake_peers, fake_peers_of, is_pending, node,
        relearned_identity, run, verify_new_process,
    };

    /// The commit indexes that have reached member 2.
    type SentCommitIndexes = Arc<Mutex<Vec<Option<u64>>>>;

    const TEST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

    /// For how long member 2 fails pings. It accepts log entries all the time.
    const OUTAGE_DURATION: Duration = Duration::from_secs(3600);

    /// Connects member 2 to a leader whose entries before `durable_end` are durable.
    async fn connect(peers: PeerClient, durable_end: u64) -> PeerConnection {
        let mut network = Network {
            peers,
            durable_index: DurableIndex::new(durable_end),
            read_state: Arc::default(),
            heartbeat_interval: TEST_HEARTBEAT_INTERVAL,
            verifier: empty_verifier(),
            read_signals: ReadSignals::default(),
            step_down: Arc::default(),
        };
        network.read_state.set_vote(Some(Vote::new_committed(1, 1)));
        network.new_client(2, &node(2)).await
    }

    fn first_chunk() -> InstallSnapshotRequest<TypeConfig> {
        InstallSnapshotRequest {
            vote: Vote::new_committed(1, 1),
            meta: Default::default(),
            offset: 0,
            data: vec![0],
            done: false,
        }
    }

    /// Connects to a follower whose syncs take this long.
    async fn follower(durable_end: u64, sync: Duration) -> (PeerConnection, SentCommitIndexes) {
        let announced = SentCommitIndexes::default();
        let (recorded, started_at) = (announced.clone(), Instant::now());
        let peers = fake_peers(move |_, request| {
            let recorded = recorded.clone();
            async move {
                match request {
                    Request::AppendEntries(append) => {
                        recorded.lock().push(append.leader_commit.index());
                        if !append.entries.is_empty() {
                            tokio::time::sleep(sync).await;
                        }
                        Response::AppendEntries(Ok(AppendEntriesResponse::Success))
                    }
                    Request::InstallSnapshot(chunk) => {
                        // As after a restart.
                        let vote = Vote {
                            committed: false,
                            ..chunk.vote
                        };
                        Response::InstallSnapshot(Ok(InstallSnapshotResponse { vote }))
                    }
                    Request::StateHash(_) if started_at.elapsed() < OUTAGE_DURATION => {
                        Response::Error(RemoteError::Loading)
                    }
                    Request::StateHash(_) => Response::StateHash(StateHashResponse {
                        index: 0,
                        state_hash: 0,
                    }),
                    other => panic!("{other:?}"),
                }
            }
        });
        (connect(peers, durable_end).await, announced)
    }

    /// openraft waits one heartbeat interval for a response.
    fn option() -> RPCOption {
        RPCOption::new(TEST_HEARTBEAT_INTERVAL)
    }

    /// Announces the entries up to this one as committed.
    async fn announce(connection: &mut PeerConnection, index: u64) -> Option<AppendResponse> {
        let call = connection.append_entries(heartbeat(index), option());
        call.await.ok()
    }

    #[test]
    fn a_leader_does_not_resume_a_term_that_it_has_forgotten() {
        run(async {
            for (leader, expected) in [(1, Vote::new(5, 2)), (3, Vote::new_committed(5, 3))] {
                let peers = fake_peers(move |_, _| async move {
                    let vote = Vote::new_committed(5, leader);
                    Response::AppendEntries(Ok(AppendEntriesResponse::HigherVote(vote)))
                });
                let response = announce(&mut connect(peers, 9).await, 7).await;
                assert_eq!(response, Some(AppendResponse::HigherVote(expected)));
            }
        });
    }

    /// A follower that has restarted responds to the first chunk of a snapshot with such a vote.
    #[test]
    fn an_uncommitted_vote_for_the_leaders_own_term_does_not_depose_it() {
        let restarted = Vote::new(5, 1);
        assert_eq!(adoptable_vote(restarted, LeaderId::new(5, 1), 2), restarted);
    }

    #[test]
    fn a_candidate_steps_down_if_it_learns_of_a_later_term_of_its_own() {
        run(async {
            for (term, expected) in [(5, Vote::new(5, 2)), (2, Vote::new_committed(2, 1))] {
                let peers = fake_peers(move |_, _| async move {
                    let vote = Vote::new_committed(term, 1);
                    Response::Vote(Ok(VoteResponse::new(vote, None, false)))
                });
                let mut connection = connect(peers, 9).await;
                let request = VoteRequest::new(Vote::new(3, 1), None);
                let response = connection.vote(request, option()).await.unwrap();
                assert_eq!(response.vote, expected);
            }
        });
    }

    #[test]
    fn a_commit_is_announced_when_the_leases_before_it_have_ended() {
        run(async {
            let (PeerConnection { mut network, .. }, announced) = follower(9, Duration::ZERO).await;
            let read_state = network.read_state.clone();
            let mut with_entry = heartbeat(7);
            with_entry.entries.push(blank_entry(8));
            // Member 2 ends its lease by acknowledging an entry. That of member 3 expires.
            for (holder, waits) in [(2, false), (3, true)] {
                let started_at = Instant::now();
                assert!(read_state.leases().grant(holder, 6, started_at));
                let mut connection = network.new_client(2, &node(2)).await;
                for request in [with_entry.clone(), heartbeat(7)] {
                    connection.append_entries(request, option()).await.unwrap();
                }
                let has_waited = !started_at.elapsed().is_zero();
                assert_eq!(has_waited, waits, "{holder}");
                tokio::time::sleep(TEST_HEARTBEAT_INTERVAL).await;
                let announced = std::mem::take(&mut *announced.lock());
                assert_eq!(announced, [None, Some(7)]);
            }
        });
    }

    #[test]
    fn a_response_that_arrives_after_its_leadership_ends_no_lease() {
        run(async {
            let sync = TEST_HEARTBEAT_INTERVAL;
            let (mut connection, _) = follower(9, sync).await;
            let read_state = connection.network.read_state.clone();
            let mut request = heartbeat(0);
            request.entries.push(blank_entry(8));
            let lead_again = async {
                tokio::time::sleep(sync - Duration::from_millis(1)).await;
                read_state.set_vote(Some(Vote::new_committed(3, 1)));
                assert!(read_state.leases().grant(2, 6, Instant::now()));
            };
            let (response, ()) =
                tokio::join!(connection.append_entries(request, option()), lead_again);
            assert_eq!(response.unwrap(), AppendResponse::Success);
            assert!(
                read_state
                    .leases()
                    .entry_blocked_until(7, Instant::now())
                    .is_some()
            );
        });
    }

    #[test]
    fn a_commit_is_announced_when_the_leaders_copy_is_durable() {
        run(async {
            let (mut connection, announced) = follower(7, Duration::ZERO).await;
            let log = connection.network.durable_index.clone();
            let read_state = connection.network.read_state.clone();
            let observed = || (announced.lock().clone(), read_state.commit_index());
            announce(&mut connection, 6).await.unwrap();
            assert_eq!(observed(), (vec![Some(6)], 6));
            let synced = log.record_written(7);
            let started_at = Instant::now();
            announce(&mut connection, 7).await.unwrap();
            assert_eq!(observed(), (vec![Some(6); 2], 6), "a heartbeat");
            assert_eq!(started_at.elapsed(), TEST_HEARTBEAT_INTERVAL / 2);
            synced(Ok(()));
            announce(&mut connection, 7).await.unwrap();
            assert_eq!(observed(), (vec![Some(6), Some(6), Some(7)], 7));
            log.record_written(8)(Err(std::io::Error::other("broken")));
            assert_eq!(announce(&mut connection, 7).await, None);
            assert_eq!(observed().0.len(), 3, "log writes have stopped");
        });
    }

    #[test]
    fn a_leader_that_is_stepping_down_sends_nothing() {
        run(async {
            let (mut connection, announced) = follower(7, Duration::ZERO).await;
            let network = connection.network.clone();
            network.step_down.begin();
            assert_eq!(announce(&mut connection, 6).await, None);
            assert!(announced.lock().is_empty());
            network.step_down.end();
            announce(&mut connection, 6).await.unwrap();
        });
    }

    #[test]
    fn a_former_leader_sends_no_entries_heartbeats_chunks_or_pings() {
        run(async {
            let peers = fake_peers(|_, request| async move { panic!("{request:?}") });
            let PeerConnection { mut network, .. } = connect(peers, 9).await;
            let mut with_entry = heartbeat(7);
            with_entry.entries.push(blank_entry(8));
            for stored in [None, Some(Vote::new(1, 3)), Some(Vote::new_committed(3, 2))] {
                network.read_state.set_vote(stored);
                let mut connection = network.new_client(2, &node(2)).await;
                for request in [heartbeat(7), with_entry.clone()] {
                    let response = connection.append_entries(request, option()).await;
                    assert_eq!(response.ok(), stored.map(AppendResponse::HigherVote));
                }
                let response = connection.install_snapshot(first_chunk(), option()).await;
                assert_eq!(response.ok().map(|response| response.vote), stored);
                let pings = connection.wait_until_reachable(with_entry.vote);
                assert!(!is_pending(pings));
            }
        });
    }

    #[test]
    fn a_snapshot_pauses_while_the_leader_is_silent_and_counts_as_contact() {
        run(async {
            let (mut connection, _) = follower(7, Duration::ZERO).await;
            let network = connection.network.clone();
            let contacts = network.peers.contacts().clone();
            network.step_down.begin();
            let mut sent = std::pin::pin!(connection.install_snapshot(first_chunk(), option()));
            let early = tokio::time::timeout(Duration::from_secs(3), &mut sent);
            early.await.unwrap_err();
            assert_eq!(contacts.last(2).last_ack, None);
            network.step_down.end();
            sent.await.unwrap();
            assert!(contacts.last(2).last_ack.is_some());
        });
    }

    #[test]
    fn a_member_gets_the_entry_that_demotes_it_only_after_the_commit() {
        run(async {
            let (mut connection, announced) = follower(10, Duration::ZERO).await;
            let membership = |index, voters: &[&[MemberId]]| {
                let voters = voters.iter().map(|ids| ids.iter().copied().collect());
                let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, node(id))).collect();
                Entry {
                    log_id: log_id(index),
                    payload: EntryPayload::Membership(Membership::new(voters.collect(), nodes)),
                }
            };
            let removal = [
                membership(8, &[&[1, 2, 3], &[1, 3]]),
                membership(9, &[&[1, 3]]),
            ];
            for (first, commit, expected) in [
                (8, 7, AppendResponse::PartialSuccess(Some(log_id(8)))),
                (9, 8, AppendResponse::PartialSuccess(Some(log_id(8)))),
                (9, 9, AppendEntriesResponse::Success),
            ] {
                connection.network.read_state.raise_commit_index(commit);
                let mut request = heartbeat(commit);
                request.prev_log_id = Some(log_id(first - 1));
                request.entries = removal.to_vec();
                request.entries.retain(|entry| entry.log_id.index >= first);
                let response = connection.append_entries(request, option()).await;
                assert_eq!(response.unwrap(), expected);
                tokio::time::sleep(TEST_HEARTBEAT_INTERVAL).await;
            }
            assert_eq!(announced.lock().len(), 3, "heartbeats continue");
        });
    }

    #[test]
    fn an_announced_member_is_rarely_tried() {
        run(async {
            let (mut connection, _) = follower(7, Duration::ZERO).await;
            connection.node = PeerNode::announced("m2".into(), "2".into());
            assert_eq!(connection.backoff().next(), Some(ANNOUNCED_MEMBER_BACKOFF));
        });
    }

    fn snapshot_of(last_log_id: Option<LogId>) -> Snapshot {
        let file = crate::async_file::AsyncFile::new(tempfile::tempfile().unwrap());
        Snapshot {
            meta: crate::types::SnapshotMeta {
                last_log_id,
                ..Default::default()
            },
            snapshot: Box::new(file),
        }
    }

    #[test]
    fn a_snapshot_that_could_not_be_written_is_not_sent() {
        run(async {
            let peers = fake_peers(|_, request| async move { panic!("{request:?}") });
            let (mut connection, started_at) = (connect(peers, 9).await, Instant::now());
            let (vote, snapshot) = (Vote::new_committed(1, 1), snapshot_of(None));
            let sent = connection.full_snapshot(vote, snapshot, std::future::pending(), option());
            assert!(matches!(sent.await, Err(StreamingError::Unreachable(_))));
            assert_eq!(started_at.elapsed(), MISSING_SNAPSHOT_BACKOFF);
        });
    }

    #[test]
    fn a_snapshot_waits_until_the_follower_has_returned() {
        run(async {
            let (mut connection, _) = follower(7, Duration::ZERO).await;
            let started_at = Instant::now();
            let (vote, snapshot) = (Vote::new_committed(1, 1), snapshot_of(Some(log_id(6))));
            let sent = connection.full_snapshot(vote, snapshot, std::future::pending(), option());
            // openraft tries again at once, with the newest snapshot.
            assert!(matches!(sent.await, Err(StreamingError::Unreachable(_))));
            let expected = OUTAGE_DURATION..OUTAGE_DURATION + 2 * PING_INTERVAL;
            assert!(expected.contains(&started_at.elapsed()));
        });
    }

    /// Replicates one entry as openraft does: it drops a call after a heartbeat interval and makes it again at
    /// once, but pauses first if the follower counts as unreachable.
    async fn replicate(connection: &mut PeerConnection) {
        let mut request = heartbeat(7);
        request.entries.push(blank_entry(8));
        loop {
            let call = connection.append_entries(request.clone(), option());
            match tokio::time::timeout(TEST_HEARTBEAT_INTERVAL, call).await {
                Ok(Ok(_)) => return,
                Ok(Err(_)) => tokio::time::sleep(REPLICATION_BACKOFF).await,
                Err(_) => {}
            }
        }
    }

    #[test]
    fn a_slow_follower_disk_causes_no_backoff() {
        run(async {
            for sync in [30, 150, 450].map(Duration::from_millis) {
                let (mut connection, _) = follower(8, sync).await;
                let started_at = Instant::now();
                replicate(&mut connection).await;
                assert_eq!(started_at.elapsed(), sync);
            }
        });
    }

    async fn grant_vote(_: MemberId, request: Request) -> Response {
        let Request::Vote(request) = request else {
            panic!("not a vote request");
        };
        Response::Vote(Ok(VoteResponse::new(request.vote, None, true)))
    }

    /// A transferee starts its election without a campaign, so the check in the campaign is not enough.
    #[test]
    fn a_restored_member_requests_votes_only_with_the_log_that_it_has_learned_of() {
        run(async {
            let peers = fake_peers_of(relearned_identity(log_id(9)), grant_vote);
            let mut connection = connect(peers, 10).await;
            for (index, expected) in [(8, false), (9, true)] {
                let request = VoteRequest::new(Vote::new(3, 1), Some(log_id(index)));
                let response = connection.vote(request, option()).await;
                assert_eq!(response.is_ok(), expected, "{index}");
            }
        });
    }

    #[test]
    fn a_candidate_raises_both_watermarks() {
        run(async {
            let mut connection = connect(fake_peers(grant_vote), 9).await;
            let Network {
                peers, verifier, ..
            } = connection.network.clone();
            verify_new_process(&verifier, 2).await;
            let request = VoteRequest::new(Vote::new(3, 1), None);
            connection.vote(request, option()).await.unwrap();
            let watermark = AckWatermark::new(LeaderId::new(3, 1), 0);
            assert!(covers_watermark(peers.local_identity(), watermark));
            assert_eq!(verifier.peer_record(2).unwrap().watermark, watermark);
        });
    }

    #[test]
    fn a_leader_raises_both_watermarks() {
        run(async {
            let (mut connection, _) = follower(9, Duration::ZERO).await;
            let Network {
                peers, verifier, ..
            } = connection.network.clone();
            verify_new_process(&verifier, 2).await;
            replicate(&mut connection).await;
            let watermark = |next_index| AckWatermark::new(LeaderId::new(1, 1), next_index);
            assert!(covers_watermark(peers.local_identity(), watermark(8)));
            assert_eq!(verifier.peer_record(2).unwrap().watermark, watermark(9));
        });
    }

    #[test]
    fn the_response_to_a_snapshot_does_not_resume_a_forgotten_term() {
        run(async {
            let peers = fake_peers(|_, _| async {
                let vote = Vote::new_committed(5, 1);
                Response::InstallSnapshot(Ok(InstallSnapshotResponse { vote }))
            });
            let mut connection = connect(peers, 9).await;
            let response = connection.install_snapshot(first_chunk(), option()).await;
            assert_eq!(response.unwrap().vote, Vote::new(5, 2));
        });
    }
}
