//! Gathers the facts for [`fitness::leader`](crate::fitness::leader) while this member leads, and takes its actions.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::election::commit_probe::{CommitProbe, PROBE_RESULT_TIMEOUT};
use crate::election::transfer::{LeadershipTransfer, TransferError};
use crate::fitness::leader::{
    JITTER_PERIOD, LeaderAction, LeaderCheck, LeaderState, Reason, is_clearly_faster,
};
use crate::health::RaisedAlarm;
use crate::log_limiter::LogRateLimiter;
use crate::monitor::reports::Reports;
use crate::read::barrier::Barrier;
use crate::timing::MIN_STEP_DOWN_TIMEOUT;
use crate::types::PeerNode;
use crate::write::resource_limits::ResourceLimits;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between searches for a successor. A search pauses nothing, and a voter may get space at any moment.
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a failed transfer, which has held up deletes. A healthy majority must get a leader within ten seconds, so
/// there must be time for another attempt.
const HANDOVER_BACKOFF: Duration = Duration::from_secs(3);

/// For this long, a leader that has stepped down because of slow writes or broken links campaigns last.
const LOW_PRIORITY_PERIOD: Duration = Duration::from_secs(60);

/// Watches this member while it leads.
pub(crate) struct LeaderMonitor {
    pub(crate) view: ClusterView,
    pub(crate) transfer: Arc<LeadershipTransfer>,
    pub(crate) commit_probe: CommitProbe,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) resource_limits: Arc<ResourceLimits>,
    pub(crate) state: Arc<RegistryState>,
    /// Held during a membership change.
    pub(crate) change_lock: Arc<Mutex<()>>,
}

impl LeaderMonitor {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let (view, step_down) = (&self.view, &self.transfer.step_down);
        let (mut check, mut next_handover_at) = (LeaderCheck::new(Instant::now()), Instant::now());
        // While the cluster has no quorum, its leader may step down every few seconds.
        let warnings = LogRateLimiter::default();
        // Whether this leader has stepped down since its links became poor, and no other voter could win.
        let mut is_kept = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_leader = self.transfer.is_leader();
            let has_poor_links = is_leader && view.are_others_better_connected();
            // Another step-down would only pause writes again. But the next incident is judged afresh.
            is_kept &= has_poor_links && step_down.has_low_priority();
            if !is_leader || step_down.is_stepping_down() {
                // The check starts over with each leadership, so that followers have time to get in contact.
                check = LeaderCheck::new(Instant::now());
                continue;
            }
            let action =
                check.next_action(&self.state(next_handover_at, has_poor_links && !is_kept));
            let (reason, successor) = match action {
                LeaderAction::Stay => continue,
                LeaderAction::HandOver(reason) => {
                    let pause = self.hand_over(reason).await;
                    next_handover_at = Instant::now() + pause;
                    continue;
                }
                LeaderAction::Resign(reason) => (reason.to_string(), None),
                LeaderAction::Probe(duration) => {
                    let faster = self
                        .find_faster_voter(duration)
                        .await
                        .filter(|_| self.transfer.is_leader());
                    let Some(PeerNode { name, .. }) = faster.and_then(|id| view.node(id)) else {
                        continue;
                    };
                    let reason =
                        format!("writes or reads are slow, and {name} would be a faster leader");
                    (reason, faster)
                }
            };
            if action.lowers_priority() {
                step_down.lower_priority_for(LOW_PRIORITY_PERIOD);
            }
            let is_logged = warnings.allows(&format!("{} {reason}", view.term()));
            if is_logged {
                tracing::warn!(reason, "stepping down as leader");
            }
            let is_replaced = tokio::select! {
                biased;
                is_replaced = self.transfer.step_down(successor) => is_replaced,
                () = self.wait_until_best_connected(), if action.ends_once_best_connected() => false,
            };
            is_kept = !is_replaced;
            if !is_replaced && is_logged {
                tracing::warn!("no other member has taken over: continuing as leader");
            }
            check = LeaderCheck::new(Instant::now());
        }
    }

    /// Voters that die together seem better connected until their reports expire. None of them will take over, and with a
    /// long lease, the leader would stay silent for long after the quorum has returned.
    async fn wait_until_best_connected(&self) {
        tokio::time::sleep(MIN_STEP_DOWN_TIMEOUT).await;
        while self.view.are_others_better_connected() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn state(&self, next_handover_at: Instant, has_poor_links: bool) -> LeaderState {
        let view = &self.view;
        let jitter = |id| {
            let recent = view.contacts().recent_round_trips(id, JITTER_PERIOD);
            Some((id, *recent.iter().max()? - *recent.iter().min()?))
        };
        let reason_to_hand_over = if self.resource_limits.disk_state().accepts_writes() {
            self.state.is_untrusted().then_some(Reason::Diverged)
        } else {
            Some(Reason::AcceptsNoWrites)
        };
        LeaderState {
            own_id: view.own_id(),
            leader_lease: self.transfer.leader_lease,
            voters: view.voter_sets(),
            contacts: view.contacts().snapshot(),
            has_poor_links,
            // It matters only with poor links, and collecting the alarms formats all of them.
            is_any_check_failing: has_poor_links
                && self
                    .reports
                    .all_alarms()
                    .iter()
                    .any(RaisedAlarm::is_from_self_check),
            reason_to_hand_over: reason_to_hand_over.filter(|_| Instant::now() >= next_handover_at),
            slowest_write: self.transfer.proposer.slowest_write_time(),
            has_slow_reads: self.barrier.is_slow(),
            jitter: view.voters().into_iter().filter_map(jitter).collect(),
        }
    }

    /// Transfers leadership to another voter. Returns the pause before the next attempt.
    async fn hand_over(&self, reason: Reason) -> Duration {
        // A membership change may be waiting for this leader's disk, so the other checks must not wait for its end.
        let lock = tokio::time::timeout(HANDOVER_RETRY_INTERVAL, self.change_lock.lock());
        let Ok(_changing) = lock.await else {
            return HANDOVER_RETRY_INTERVAL;
        };
        match self.transfer.hand_over().await {
            Ok(_) => tracing::info!("transferred leadership: {reason}"),
            Err(error @ TransferError::NoTransferee) => tracing::debug!(%error, "{reason}"),
            Err(error) => {
                tracing::warn!(stayed = %error, "{reason}, and leadership could not be transferred");
                return HANDOVER_BACKOFF;
            }
        }
        HANDOVER_RETRY_INTERVAL
    }

    /// Finds the best voter that can lead, and could commit clearly more entries.
    async fn find_faster_voter(&self, duration: Duration) -> Option<MemberId> {
        let (own, mut others) = self.commit_probe.run_at_all_voters(duration).await;
        tracing::debug!(own, ?others, "writes are slow: compared the members");
        others.retain(|(_, commits)| is_clearly_faster(own, *commits));
        let mut search = self.transfer.search(self.transfer.cluster());
        // This leader's own links may be what is slow.
        search.rpc_timeout = PROBE_RESULT_TIMEOUT;
        // The commit probe cannot rank them: in a cluster of three, both followers wait for the slower of their disks.
        search
            .voters
            .retain(|(id, _)| others.iter().any(|(faster, _)| faster == id));
        search.choose().await
    }
}
