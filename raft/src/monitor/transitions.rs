//! Logs one line for each transition, and stops the member when Raft has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::error::Fatal;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::error::{FatalError, FatalSender, root_cause};
use crate::types::{PeerNode, Raft};

#[derive(PartialEq, Eq)]
struct LoggedState {
    leader: Option<MemberId>,
    has_quorum: bool,
    members: BTreeSet<MemberId>,
    voters: BTreeSet<MemberId>,
}

/// Logs changes until Raft stops.
pub(crate) async fn log_transitions(
    view: ClusterView,
    raft: Raft,
    election_timeout: Duration,
    fatal_sender: FatalSender,
) {
    let mut metrics = raft.server_metrics();
    let mut logged = LoggedState {
        leader: None,
        has_quorum: true,
        members: BTreeSet::new(),
        voters: BTreeSet::new(),
    };
    let mut leader_since = Instant::now();
    let mut warn_at = None;
    loop {
        metrics.mark_unchanged();
        let leader = view.leader();
        if leader != logged.leader {
            leader_since = Instant::now();
            // A planned leadership transfer has no leader either, for a few milliseconds.
            warn_at = leader.is_none().then(|| leader_since + election_timeout);
        }
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!(term = view.term(), "no leader is known");
        }
        let nodes = view.nodes();
        let now = observe(&view, leader, nodes.keys(), leader_since);
        log_changes(&view, &nodes, &logged, &now);
        logged = now;
        // The time since the last quorum grows without a change in the metrics.
        match tokio::time::timeout(election_timeout, metrics.changed()).await {
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(_)) => {
                fatal_sender.send_replace(Some(fatal_error_of(&raft)));
                return;
            }
        }
    }
}

/// The reason why openraft's core has ended.
fn fatal_error_of(raft: &Raft) -> FatalError {
    match &raft.metrics().borrow().running_state {
        Err(Fatal::StorageError(error)) => FatalError::Storage(root_cause(error).to_string()),
        Err(Fatal::Panicked) => FatalError::Other("raft's core panicked".into()),
        Err(Fatal::Stopped) => FatalError::Other("raft was stopped".into()),
        Ok(()) => FatalError::Other("raft's core has stopped".into()),
    }
}

fn observe<'a>(
    view: &ClusterView,
    leader: Option<MemberId>,
    members: impl Iterator<Item = &'a MemberId>,
    leader_since: Instant,
) -> LoggedState {
    // A newly elected leader still has the time of its previous leadership.
    let age = view.quorum_age().map(|age| age.min(leader_since.elapsed()));
    LoggedState {
        leader,
        has_quorum: !view.is_leader() || age.is_none_or(|age| age < view.leader_loss_timeout()),
        members: members.copied().collect(),
        voters: view.stable_voters(),
    }
}

fn log_changes(
    view: &ClusterView,
    nodes: &BTreeMap<MemberId, PeerNode>,
    before: &LoggedState,
    now: &LoggedState,
) {
    let term = view.term();
    if now.leader != before.leader {
        if now.leader.is_some() {
            view.record_leader_change();
        }
        match now.leader {
            Some(leader) if leader == view.own_id() => {
                tracing::info!(term, "this member is now the leader");
            }
            Some(leader) => {
                // A new member learns the names from the log, which begins to arrive now.
                let node = nodes.get(&leader);
                let name =
                    node.map_or_else(|| format!("member {leader}"), |node| node.name.clone());
                tracing::info!(leader = name, term, "following a new leader");
            }
            None => tracing::info!(term, "waiting for an election"),
        }
    }
    match (before.has_quorum, now.has_quorum) {
        (true, false) => tracing::warn!("quorum lost: the other members do not respond"),
        (false, true) => tracing::info!("quorum regained"),
        _ => {}
    }
    let changed = now.members != before.members || now.voters != before.voters;
    if changed && !now.members.is_empty() {
        let voters = now.voters.len();
        let learners = now.members.len().saturating_sub(voters);
        tracing::info!(voters, learners, "membership");
    }
}
