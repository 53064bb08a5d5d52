//! Logs one line for each transition, and stops the member when Raft has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::error::Fatal;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::leader_contact::LeaderContact;
use crate::cluster_state::view::ClusterView;
use crate::error::{FatalError, FatalSender, root_cause};
use crate::types::{PeerNode, Raft};

/// An election usually takes much less than this, and is not worth a warning.
const MIN_OUTAGE_DURATION: Duration = Duration::from_secs(3);

#[derive(Default)]
struct LoggedState {
    leader: Option<MemberId>,
    members: BTreeMap<MemberId, PeerNode>,
    voters: BTreeSet<MemberId>,
}

/// The beginning or the end of an outage.
#[derive(Debug, PartialEq, Eq)]
enum QuorumChange {
    Lost,
    Regained { after: Duration },
}

/// Tells outages from elections.
struct OutageTracker {
    /// A shorter time without a quorum is not reported.
    min_duration: Duration,
    without_quorum_since: Option<Instant>,
    is_reported: bool,
}

impl OutageTracker {
    fn new(leader_loss_timeout: Duration) -> OutageTracker {
        OutageTracker {
            // Elections take longer with a longer --election-timeout.
            min_duration: MIN_OUTAGE_DURATION.max(leader_loss_timeout),
            without_quorum_since: None,
            is_reported: false,
        }
    }

    fn observe(&mut self, has_quorum: bool, now: Instant) -> Option<QuorumChange> {
        if has_quorum {
            let after = now - self.without_quorum_since.take()?;
            return std::mem::take(&mut self.is_reported)
                .then_some(QuorumChange::Regained { after });
        }
        let since = *self.without_quorum_since.get_or_insert(now);
        if self.is_reported || now - since < self.min_duration {
            return None;
        }
        self.is_reported = true;
        Some(QuorumChange::Lost)
    }
}

/// Logs changes until Raft stops.
pub(crate) async fn log_transitions(
    view: ClusterView,
    leader_contact: Arc<LeaderContact>,
    raft: Raft,
    election_timeout: Duration,
    fatal_sender: FatalSender,
) {
    let mut metrics = raft.server_metrics();
    let mut logged = LoggedState::default();
    let mut outage = OutageTracker::new(view.leader_loss_timeout());
    loop {
        metrics.mark_unchanged();
        let now = LoggedState {
            leader: view.leader(),
            members: view.nodes(),
            voters: view.stable_voters(),
        };
        log_changes(&view, &logged, &now);
        logged = now;
        let has_quorum = leader_contact.leader_with_quorum(&view).is_some();
        match outage.observe(has_quorum, Instant::now()) {
            Some(QuorumChange::Lost) => tracing::warn!(
                term = view.term(),
                "quorum lost: this member knows no leader with a quorum, so its responses may be stale"
            ),
            Some(QuorumChange::Regained { after }) => {
                let duration = format!("{:.1}s", after.as_secs_f64());
                tracing::info!(duration, "quorum regained: the outage is over");
            }
            None => {}
        }
        // The time since the last quorum grows without a change in the metrics.
        if let Ok(Err(_)) = tokio::time::timeout(election_timeout, metrics.changed()).await {
            fatal_sender.send_replace(Some(fatal_error_of(&raft)));
            return;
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

fn log_changes(view: &ClusterView, before: &LoggedState, now: &LoggedState) {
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
                let node = now.members.get(&leader);
                let name =
                    node.map_or_else(|| format!("member {leader}"), |node| node.name.clone());
                tracing::info!(leader = name, term, "following a new leader");
            }
            None => tracing::info!(term, "waiting for an election"),
        }
    }
    let changed = now.members.keys().ne(before.members.keys()) || now.voters != before.voters;
    if changed && !now.members.is_empty() {
        let voters = now.voters.len();
        let learners = now.members.len().saturating_sub(voters);
        if before.members.is_empty() {
            tracing::info!(voters, learners, "the membership is loaded");
        } else {
            tracing::info!(voters, learners, "the membership has changed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The changes after observations that are one second apart, each with its second. `+` means a quorum.
    fn changes(observations: &str, leader_loss_timeout: Duration) -> Vec<(u64, QuorumChange)> {
        let (mut tracker, start) = (OutageTracker::new(leader_loss_timeout), Instant::now());
        let observe = |(second, observation)| {
            let now = start + Duration::from_secs(second);
            Some((second, tracker.observe(observation == '+', now)?))
        };
        (0..)
            .zip(observations.chars())
            .filter_map(observe)
            .collect()
    }

    #[test]
    fn an_outage_is_reported_once_and_ends_with_its_duration() {
        let after = Duration::from_secs(6);
        assert_eq!(
            changes("+------++", Duration::ZERO),
            [
                (4, QuorumChange::Lost),
                (7, QuorumChange::Regained { after })
            ]
        );
    }

    #[test]
    fn an_election_is_not_an_outage() {
        assert_eq!(changes("--+---+--+", Duration::ZERO), []);
        assert_eq!(changes("+------+", Duration::from_secs(6)), []);
    }
}
