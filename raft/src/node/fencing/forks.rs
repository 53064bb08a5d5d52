//! Handles a fork of the cluster's history at a running member.
//!
//! Members that were restored from older copies may continue before they meet a peer with newer records. From then on,
//! the two logs cannot be merged: see
//! [`BootHistory::has_forked`](crate::peer::identity::boot_history::BootHistory::has_forked). A restored member and such
//! a peer refuse each other's connections, and neither tells the other what to do. [`fencing`](super) lists the states.
//! This module decides what the member and its operator do in them, by the first row that applies:
//!
//! | this member | result |
//! |---|---|
//! | lacks something, and the leader [confirms](super::quorum_confirmation) a quorum without it | it sets its data aside, and rejoins as a new member |
//! | lacks something, and is the [only voter](super::only_voter) | it keeps its data, serves stale responses, and tells the operator the ways out |
//! | lacks something, has continued, and reaches the peer that shows that | it keeps running, because the cluster may depend on it |
//! | lacks something, but is only called by such a peer | it keeps its data, and tells the operator the way out. Unless it has continued, it [abstains](crate::peer::identity::rollback::RollbackState::abstains) |
//! | lacks nothing, but cannot follow the leader of a restored peer | it keeps its data, serves stale responses, and tells the operator both ways out |
//! | has a registry that has diverged for an unknown reason | it keeps its data. It advises to set the data aside only if a quorum without it agrees |
//!
//! The last row also covers a fork of which no peer has a record: see
//! [`startup_comparison`](crate::monitor::startup_comparison).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raftlookupd_storage::data_dir::begin_setting_aside;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::config::MemberConfig;
use crate::consensus::registry_state::RegistryState;
use crate::error::{Error, FatalError, FatalSender, Result};
use crate::health::{Alarm, describe_rollback};
use crate::log_limiter::LogRateLimiter;
use crate::monitor::alarms::{AlarmSource, OwnAlarms};
use crate::node::fencing::only_voter::witness_against_only_voter;
use crate::node::fencing::quorum_confirmation::{
    leader_known_at, peer_addresses, request_confirmation,
};
use crate::peer::client::PeerClient;
use crate::peer::identity::rollback::Evidence;
use crate::peer::message::Hello;
use crate::peer::verifier::PeerVerifier;
use crate::runtime::run_blocking;
use crate::timing::FORK_ALARM_TIMEOUT;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A member gives advice only after it has been without a quorum for this long, because the advice cannot be undone and
/// the member may be about to catch up.
const ADVICE_DELAY: Duration = Duration::from_secs(5);

/// A restored peer that has had no leader for this long is not part of a cluster that continues from its copy. A restart
/// or an election takes less time.
const MIN_LEADERLESS_PERIOD: Duration = Duration::from_secs(30);

const MAJORITY_AGREES_ADVICE: &str = "a majority of the voters agrees on another registry than this member's: stop this \
    member, run raftlookupd recover --set-aside --data-path=DIR, and start it again";

const NO_MAJORITY_ADVICE: &str = "this member's registry has diverged, and no majority of the voters is known to agree \
    on another one: keep the data of all members. Start the members that are down, and undo a recent upgrade. If no \
    majority has the same state_hash in /cluster/status then, stop all members, and run raftlookupd recover \
    --force-new-cluster --data-path=DIR at the member with the best data";

/// What new handshakes with the conflicting peers have shown.
#[derive(Default)]
struct Conflicts {
    /// The peers that remember something that this member lacks.
    witnesses: BTreeMap<MemberId, String>,
    /// The peers that lack something that this member remembers, and have a leader nevertheless.
    forked_peers: Vec<String>,
}

/// Watches one member's conflicts with its peers.
pub(crate) struct ForkMonitor {
    pub(crate) config: Arc<MemberConfig>,
    pub(crate) hello: Hello,
    pub(crate) peers: PeerClient,
    pub(crate) verifier: Arc<PeerVerifier>,
    pub(crate) view: ClusterView,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) alarms: Arc<OwnAlarms>,
    /// Since when each conflicting peer has been found not to continue from a copy.
    pub(crate) harmless_since: Mutex<BTreeMap<MemberId, Instant>>,
}

impl ForkMonitor {
    /// Runs until this member has to stop.
    pub(crate) async fn run(self: Arc<Self>, fatal_sender: FatalSender) {
        let log_limiter = LogRateLimiter::default();
        let mut last_quorum = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.view.confirmed_leader().is_some() && !self.state.is_untrusted() {
                last_quorum = Instant::now();
            }
            let needs_advice = last_quorum.elapsed() > ADVICE_DELAY;
            let conflicts = self.check_conflicts().await;
            // The order matters: first this member finds what it lacks, then the leader runs its round.
            if let Some(witness) = conflicts.witnesses.values().next_back()
                && let Some(fatal_error) = self.leave_if_confirmed(witness).await
            {
                fatal_sender.send_replace(Some(fatal_error));
                return;
            }
            let alarm = self.choose_alarm(conflicts, needs_advice);
            let has_alarm = alarm.is_some();
            self.alarms.set(AlarmSource::Forks, alarm);
            if !has_alarm && needs_advice && self.state.is_diverged() {
                let advice = match self.confirm_quorum().await {
                    Some(_) => MAJORITY_AGREES_ADVICE,
                    None => NO_MAJORITY_ADVICE,
                };
                if log_limiter.allows(advice) {
                    tracing::error!("{advice}");
                }
            }
        }
    }

    /// The alarm for the first row of the table that applies.
    fn choose_alarm(&self, conflicts: Conflicts, needs_advice: bool) -> Option<Alarm> {
        let local_identity = self.peers.local_identity();
        if let Some(witness) = witness_against_only_voter(local_identity, &self.view) {
            return Some(Alarm::OnlyVoterRolledBack { witness });
        }
        // Once this member's history has removed a witness, the operator has chosen that history.
        let is_removed = |id| {
            self.state
                .read(|db| db.member(id).is_some_and(|member| member.removed))
        };
        let mut witnesses = conflicts.witnesses.into_iter();
        if let Some((_, witness)) = witnesses.rfind(|(id, _)| !is_removed(*id)) {
            return Some(Alarm::RolledBack { witness });
        }
        let mut callers = local_identity.rollback.recent_witnesses().into_iter();
        let caller = callers.find(|caller| match caller.evidence {
            Evidence::Record => true,
            // A caller that was emptied can rejoin under the same id, and only the end of its calls shows that.
            Evidence::RecordAfterFork => {
                !is_removed(caller.id) && caller.seen_at.elapsed() < FORK_ALARM_TIMEOUT
            }
            Evidence::UnknownId => false,
        });
        if let Some(caller) = caller {
            let witness = caller.name;
            return Some(Alarm::RollbackShownByCaller { witness });
        }
        (needs_advice && !conflicts.forked_peers.is_empty())
            .then_some(Alarm::Forked(conflicts.forked_peers))
    }

    /// Whether this member may have the only copy of acknowledged writes. A conflict that could not be checked counts.
    pub(crate) fn may_have_only_copy(&self) -> bool {
        let conflicts = self.peers.local_identity().rollback.conflicts();
        let harmless_since = self.harmless_since.lock();
        let is_harmless = |id| {
            let since = harmless_since.get(id);
            since.is_some_and(|since| since.elapsed() > MIN_LEADERLESS_PERIOD)
        };
        self.state.is_untrusted() || !conflicts.keys().all(is_harmless)
    }

    /// Repeats the handshake with each peer with which a conflict is recorded. An old conflict proves nothing: the
    /// operator may have replaced the peer since.
    async fn check_conflicts(&self) -> Conflicts {
        let local_identity = self.peers.local_identity();
        let verifier = &self.verifier;
        let handshakes =
            local_identity
                .rollback
                .conflicts()
                .into_iter()
                .map(|(id, address)| async move {
                    let outcome = verifier.identify(&address, verifier.peer_record(id)).await;
                    (id, address, outcome)
                });
        let mut conflicts = Conflicts::default();
        for (id, address, outcome) in join_all(handshakes).await {
            let has_forked = match outcome {
                Ok(outcome) if outcome.is_caller_rolled_back => {
                    conflicts.witnesses.insert(id, outcome.identity.name);
                    false
                }
                Ok(outcome) if outcome.is_peer_rolled_back() => {
                    let has_leader = self.has_leader_at(address).await;
                    conflicts
                        .forked_peers
                        .extend(has_leader.then_some(outcome.identity.name));
                    has_leader
                }
                // Silence resolves nothing.
                Err(_) if self.view.is_member(id) => continue,
                Ok(_) | Err(_) => {
                    local_identity.rollback.forget_conflict(id);
                    self.harmless_since.lock().remove(&id);
                    continue;
                }
            };
            let mut harmless_since = self.harmless_since.lock();
            if has_forked {
                harmless_since.remove(&id);
            } else {
                harmless_since.entry(id).or_insert_with(Instant::now);
            }
        }
        conflicts.forked_peers.sort();
        conflicts
    }

    async fn has_leader_at(&self, address: String) -> bool {
        let Some(own) = self.peers.local_identity().cluster_node_id() else {
            return false;
        };
        let leader = leader_known_at(&self.peers, self.hello.clone(), address, own.cluster);
        leader.await.is_some()
    }

    /// Gives up the data if the leader confirms a quorum without this member. Returns the error that stops the member
    /// then.
    async fn leave_if_confirmed(&self, witness: &str) -> Option<FatalError> {
        let term = self.view.term();
        let leader = self.confirm_quorum().await?;
        // A leader that was elected meanwhile does not know that this member leaves, and may be counting on it.
        if self.view.term() != term {
            return None;
        }
        let reason = "this member rejoins as a new one when it starts again";
        Some(
            match set_aside_at_next_start(&self.config, witness, &leader).await {
                Ok(()) => FatalError::DataPathOutdated(reason.into()),
                Err(Error::Membership(advice)) => FatalError::Membership(advice),
                Err(error) => FatalError::Storage(error.to_string()),
            },
        )
    }

    /// Returns the name of a leader that has just confirmed a quorum without this member.
    async fn confirm_quorum(&self) -> Option<String> {
        let mut addresses = peer_addresses(&self.hello, &self.verifier);
        addresses.extend(self.view.nodes().into_values().map(|node| node.address));
        request_confirmation(&self.peers, &self.hello, addresses)
            .await
            .inspect_err(|reason| tracing::debug!(%reason, "no quorum without this member"))
            .ok()
    }
}

/// Makes the next start move the data aside and rejoin. Call this only after `leader` has confirmed a quorum without this
/// member, which lacks something that `witness` remembers.
pub(crate) async fn set_aside_at_next_start(
    config: &MemberConfig,
    witness: &str,
    leader: &str,
) -> Result<()> {
    let display_path = config.data_path.display();
    if config.bootstrap_mode.initial_cluster().len() <= 1 {
        // With an empty data path, this member would bootstrap a second cluster.
        return Err(Error::Membership(format!(
            "{}, and {leader} leads a quorum without it. Run raftlookupd recover --set-aside --data-path \
             {display_path}, and start this member with the --initial-cluster of the other members: it then rejoins \
             as a new member",
            describe_rollback(&config.name, witness)
        )));
    }
    let data_path = config.data_path.clone();
    let set_aside_dir = run_blocking(move || Ok(begin_setting_aside(&data_path)?)).await?;
    tracing::warn!(
        data_path = %display_path,
        remembered_by = witness,
        leader,
        kept = %set_aside_dir.display(),
        "the data path was restored from an older copy: it was set aside, and this member rejoins as a new one"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::event::{Event, Proposal};
    use tokio::time::sleep;

    use super::*;
    use crate::config::BootstrapMode;
    use crate::monitor::reports::tests::empty_reports;
    use crate::node::tests::config;
    use crate::peer::message::{ClusterInfo, HelloResponse, Request, Response};
    use crate::tests::fixtures::{
        FakeHosts, FakeMetrics, empty_registry, empty_verifier, fake_peers, hello, node, run,
        verify_new_process,
    };

    fn monitor(view: ClusterView, verifier: Arc<PeerVerifier>, peers: PeerClient) -> ForkMonitor {
        ForkMonitor {
            config: Arc::new(config(&tempfile::tempdir().unwrap())),
            hello: hello(1),
            peers,
            verifier,
            view,
            state: empty_registry().0,
            alarms: empty_reports().alarms.clone(),
            harmless_since: Mutex::default(),
        }
    }

    #[test]
    fn data_is_protected_until_a_restored_peer_has_had_no_leader_for_30_seconds() {
        run(async {
            let hosts = FakeHosts::default();
            let (verifier, peers) = hosts.verifier_and_client();
            verify_new_process(&verifier, 2).await;
            peers.local_identity().rollback.record_conflict(2, "2");
            let mut monitor = monitor(
                FakeMetrics::new(&[&[1, 2, 3]], None).view(),
                verifier,
                peers,
            );
            monitor.check_conflicts().await;
            sleep(Duration::from_secs(60)).await;
            assert!(monitor.may_have_only_copy(), "the peer is silent");
            hosts.start("2", 2);
            for (seconds, is_protected) in [(29, true), (2, false)] {
                monitor.check_conflicts().await;
                sleep(Duration::from_secs(seconds)).await;
                assert_eq!(monitor.may_have_only_copy(), is_protected);
            }
            monitor.peers = peers_with_leader(7, || {});
            monitor
                .peers
                .local_identity()
                .rollback
                .record_conflict(2, "2");
            monitor.check_conflicts().await;
            assert!(monitor.may_have_only_copy(), "the peer has a leader now");
        });
    }

    #[test]
    fn a_caller_raises_the_alarm_until_it_is_gone_or_removed() {
        run(async {
            let (verifier, peers) = FakeHosts::default().verifier_and_client();
            let view = FakeMetrics::new(&[&[1, 2, 3]], Some(3)).view();
            let monitor = monitor(view, verifier, peers);
            let me = monitor.peers.local_identity();
            let alarm = || monitor.choose_alarm(Conflicts::default(), false);
            let witness = "m2".into();
            let raised = Some(Alarm::RollbackShownByCaller { witness });
            me.rollback.record_witness(2, "m2", Evidence::UnknownId);
            for (evidence, seconds) in [(Evidence::Record, 29), (Evidence::RecordAfterFork, 5)] {
                assert_eq!(alarm(), None);
                me.rollback.record_witness(2, "m2", evidence);
                sleep(Duration::from_secs(seconds)).await;
                assert_eq!(alarm(), raised);
                sleep(Duration::from_secs(2)).await;
            }
            assert_eq!(alarm(), None);

            let removal = Proposal {
                batches: Vec::new(),
                leader_events: vec![Event::RemoveMember { member: 2 }],
            };
            monitor.state.write(|db| db.apply(&removal)).unwrap();
            me.rollback
                .record_witness(2, "m2", Evidence::RecordAfterFork);
            assert_eq!(alarm(), None);
            me.rollback.record_witness(2, "m2", Evidence::Record);
            assert_eq!(alarm(), raised, "a member that abstains must say why");
        });
    }

    #[test]
    fn a_removed_witness_raises_no_alarm_and_hides_no_other_witness() {
        run(async {
            let (verifier, peers) = FakeHosts::default().verifier_and_client();
            let view = FakeMetrics::new(&[&[1, 2]], Some(2)).view();
            let monitor = monitor(view, verifier, peers);
            let alarm = |ids: &[MemberId]| {
                let conflicts = Conflicts {
                    witnesses: ids.iter().map(|id| (*id, format!("m{id}"))).collect(),
                    ..Conflicts::default()
                };
                monitor.choose_alarm(conflicts, true)
            };
            let raised = |name: &str| {
                Some(Alarm::RolledBack {
                    witness: name.into(),
                })
            };
            assert_eq!(alarm(&[3]), raised("m3"));

            let removal = Proposal {
                batches: Vec::new(),
                leader_events: vec![Event::RemoveMember { member: 3 }],
            };
            monitor.state.write(|db| db.apply(&removal)).unwrap();
            assert_eq!(alarm(&[3]), None);
            assert_eq!(alarm(&[2, 3]), raised("m2"));
        });
    }

    /// Peers whose leader, member 2, confirms any quorum.
    fn peers_with_leader(
        cluster: u128,
        on_request: impl Fn() + Send + Sync + 'static,
    ) -> PeerClient {
        fake_peers(move |id, request| {
            on_request();
            std::future::ready(match request {
                Request::ConfirmQuorum(_) => Response::ConfirmQuorum(()),
                _ => Response::Hello(HelloResponse {
                    identity: hello(id),
                    cluster_id: Some(cluster),
                    is_loaded: true,
                    cluster: Some(ClusterInfo {
                        id: cluster,
                        members: vec![(2, node(2))],
                        leader: Some(2),
                    }),
                }),
            })
        })
    }

    /// How a member without an `--initial-cluster` stops if the leader of this cluster confirms a quorum without it.
    async fn leave(cluster: u128, has_election: bool) -> Option<FatalError> {
        let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
        let view = metrics.view();
        let peers = peers_with_leader(cluster, move || {
            if has_election {
                metrics.raise_term();
            }
        });
        monitor(view, empty_verifier(), peers)
            .leave_if_confirmed("m2")
            .await
    }

    #[test]
    fn a_confirmation_counts_only_in_its_term_and_cluster() {
        run(async {
            assert!(leave(7, true).await.is_none());
            assert!(leave(8, false).await.is_none());
            // With an empty data path, it would bootstrap a second cluster. So it leaves its data to the operator.
            assert!(matches!(
                leave(7, false).await,
                Some(FatalError::Membership(_))
            ));
        });
    }

    /// A cluster that has grown from one member works without a change of that member's list.
    #[tokio::test]
    async fn a_member_whose_list_names_only_itself_does_not_set_its_data_aside() {
        let dir = tempfile::tempdir().unwrap();
        let only_itself = [("m1".to_string(), "1".to_string())];
        let config = MemberConfig {
            bootstrap_mode: BootstrapMode::InitialCluster(only_itself.into()),
            data_path: dir.path().into(),
            ..config(&dir)
        };
        let result = set_aside_at_next_start(&config, "m2", "m3").await;
        assert!(matches!(result, Err(Error::Membership(_))), "{result:?}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_conflict_ends_when_the_peer_is_replaced_or_removed() {
        run(async {
            let hosts = FakeHosts::default();
            let (verifier, peers) = hosts.verifier_and_client();
            let monitor = monitor(
                FakeMetrics::new(&[&[1, 2, 3]], None).view(),
                verifier,
                peers,
            );
            hosts.start("2", 2);
            for id in [2, 3, 10] {
                monitor
                    .peers
                    .local_identity()
                    .rollback
                    .record_conflict(id, &node(id).address);
            }
            monitor.check_conflicts().await;
            assert_eq!(
                monitor.peers.local_identity().rollback.conflicts(),
                [(3, "3".into())].into()
            );
        });
    }
}
