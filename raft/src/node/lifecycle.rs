//! Starts a member and its tasks, and stops it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::data_dir::Store;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::config::{MAX_LOG_GROWTH_BYTES, MemberConfig};
use crate::election::leader_monitor::LeaderMonitor;
use crate::election::transfer::transfer_before_shutdown;
use crate::environment::Environment;
use crate::error::{Error, FatalError, FatalSender, Result};
use crate::leader_jobs::clock::slew_to_wall_clock;
use crate::leader_jobs::expiry::ExpiryTask;
use crate::leader_jobs::retention::RetentionTask;
use crate::leader_jobs::sweep::sweep_periodically;
use crate::maintenance::compaction::Compaction;
use crate::maintenance::monitor_store;
use crate::maintenance::repair::Repair;
use crate::maintenance::scrub::Scrubber;
use crate::membership::address::report_address_periodically;
use crate::membership::reconciler::{
    VoterReconciler, monitor_removal, warn_if_initial_cluster_differs,
};
use crate::monitor::alarms::AlarmSource;
use crate::monitor::keep_alive::KeepAliveTask;
use crate::monitor::link_probe::LinkProbe;
use crate::monitor::reports::ReportCollector;
use crate::monitor::self_check::SelfCheck;
use crate::monitor::startup_comparison::StartupComparison;
use crate::monitor::transitions::log_transitions;
use crate::node::Node;
use crate::node::fencing::{persist_known_peers_periodically, stop_when_fenced};
use crate::node::startup::rollback::open_and_join;
use crate::owner::SharedOwner;
use crate::peer::message::PromoteRequest;
use crate::read::catch_up::CatchUp;
use crate::runtime::run_blocking;
use crate::tasks::Tasks;
use crate::timing::FAILURE_CAUSE_TIMEOUT;
use crate::write::low_disk::poll_leader_disk;

/// How long a new Raft node may take to publish the membership that it has loaded.
const MEMBERSHIP_LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a member that has caught up waits for its first batch before it serves reads.
const FIRST_BATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a stopping member may take to repair its data path.
const SHUTDOWN_REPAIR_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Opens the data path, bootstraps or joins a cluster, and starts to participate.
    pub(crate) async fn start(
        environment: Environment,
        config: MemberConfig,
        owner: SharedOwner,
        reader_runtime: Handle,
    ) -> Result<(Arc<Node>, Store)> {
        let (opened, own) = open_and_join(environment, config).await?;
        let (is_listening, has_silent_peers) = (opened.is_listening, opened.has_silent_peers);
        let (node, store, mut tasks) = opened.load(own, owner, &reader_runtime).await?;
        if !is_listening {
            node.check_single_member().await?;
        }
        node.record_loaded_membership().await;
        node.spawn_background_tasks(&mut tasks);
        tasks.spawn(node.fork_monitor.clone().run(node.fatal_sender.clone()));
        node.spawn_health_checks(&mut tasks);
        node.spawn_comparison(&mut tasks);
        node.spawn_catch_up(&mut tasks, has_silent_peers);
        node.config.startup.set_waiting(
            "this member has not caught up with the cluster yet. It needs a leader with a quorum, and free disk \
             space",
        );
        tokio::spawn(supervise(
            tasks,
            node.fatal_sender.clone(),
            node.stop.clone(),
        ));
        Ok((node, store))
    }

    /// Stops the member and closes the store. A leader transfers its leadership first.
    pub(crate) async fn stop(&self, store: &Mutex<Option<Store>>) {
        self.batcher.close();
        let transfer = async {
            if self.view.is_leader() && !self.view.other_voters().is_empty() {
                transfer_before_shutdown(&self.leadership_transfer).await;
            }
        };
        tokio::join!(biased; self.repair_before_shutdown(), transfer);
        self.stop.cancel();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        let store = store.lock().take();
        let Some(store) = store else { return };
        let (verifier, uncommitted_disconnects) =
            (self.verifier.clone(), self.uncommitted_disconnects.clone());
        let closed = run_blocking(move || {
            let peers_stored = verifier.persist();
            let disconnects_stored = uncommitted_disconnects.persist_all();
            store.close()?;
            peers_stored?;
            disconnects_stored
        })
        .await;
        if let Err(error) = closed {
            tracing::warn!(%error, "the store did not close cleanly");
        }
    }

    /// A clean-up job may restart the service right after it has emptied the files.
    async fn repair_before_shutdown(&self) {
        if self.wal.write_failure().is_some() {
            return;
        }
        let repair = self.repair();
        let repaired = tokio::time::timeout(SHUTDOWN_REPAIR_TIMEOUT, repair.repair(|_| ()));
        if repaired.await.is_err() {
            tracing::warn!("the data path was not checked and repaired in time");
        }
    }

    /// Records the last membership entry that Raft has loaded. The log store only sees those that are appended.
    async fn record_loaded_membership(&self) {
        let read_state = self.log_store.read_state();
        let recorded = self.raft.with_raft_state(move |state| {
            if let Some(id) = state.membership_state.effective().log_id() {
                read_state.record_membership_entry(id.index);
            }
        });
        // If Raft has stopped, another task reports that.
        let _ = recorded.await;
    }

    /// Checks that a member that accepts no connections is the only one.
    async fn check_single_member(&self) -> Result<()> {
        // Raft publishes the membership only once it runs. If it fails, another task reports that.
        let mut metrics = self.raft.metrics();
        let known = metrics.wait_for(|metrics| metrics.membership_config.nodes().next().is_some());
        let _ = tokio::time::timeout(MEMBERSHIP_LOAD_TIMEOUT, known).await;
        if self.view.nodes().len() > 1 {
            return Err(Error::Membership(
                "its cluster has other members, but it does not listen for their connections: start it with \
                 --peer-address"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Starts to try what health claims: new connections, reads and writes.
    fn spawn_health_checks(&self, tasks: &mut Tasks) {
        let link_probe = LinkProbe {
            view: self.view.clone(),
            peers: self.peers.clone(),
            resolver: self.resolver.clone(),
            alarms: self.reports.alarms.clone(),
        };
        tasks.spawn(link_probe.run());
        let self_check = SelfCheck {
            view: self.view.clone(),
            peers: self.peers.clone(),
            state: self.state.clone(),
            barrier: self.barrier.clone(),
            batcher: self.batcher.clone(),
            wal: self.wal.clone(),
            resource_limits: self.resource_limits.clone(),
            alarms: self.reports.alarms.clone(),
        };
        tasks.spawn(self_check.run());
    }

    /// Starts to compare the registry with those of the other members.
    fn spawn_comparison(&self, tasks: &mut Tasks) {
        let (log, barrier) = (self.log_store.clone(), self.barrier.clone());
        let comparison = StartupComparison {
            collector: self.report_collector(),
            read_index_client: self.read_index_client(),
            last_index: Box::new(move || log.last_index().unwrap_or(0)),
        };
        tasks.spawn_finite(async move {
            comparison.run().await;
            barrier.record_registry_match();
        });
    }

    /// Starts to wait for the cluster's data.
    fn spawn_catch_up(&self, tasks: &mut Tasks, has_silent_peers: bool) {
        // After seconds spent on silent peers, consumers must not also wait for an election. One election timeout is
        // enough to hear from a leader that exists.
        let election_timeouts = if has_silent_peers { 1 } else { 3 };
        let catch_up = CatchUp {
            read_index_client: self.read_index_client(),
            view: self.view.clone(),
            state: self.state.clone(),
            startup: self.config.startup.clone(),
            leader_timeout: election_timeouts * self.config.election_timeout.end,
        };
        let (is_caught_up, barrier) = (self.is_caught_up.clone(), self.barrier.clone());
        let batcher = self.batcher.clone();
        tasks.spawn_finite(async move {
            if catch_up.run().await {
                // If this start has restored the quorum, the other members are only now committing what their nsqds
                // sent during the outage. That usually takes fewer rounds than this member's first batch.
                let _ =
                    tokio::time::timeout(FIRST_BATCH_TIMEOUT, batcher.wait_for_first_batch()).await;
            } else {
                // Otherwise the first reads would wait for the same leader once more.
                barrier.fail_fast();
            }
            is_caught_up.send_replace(true);
        });
    }

    /// Starts the tasks that monitor the cluster and this member.
    fn spawn_background_tasks(&self, tasks: &mut Tasks) {
        self.spawn_cluster_tasks(tasks);
        self.spawn_storage_tasks(tasks);
        let (view, state, proposer) = (&self.view, &self.state, &self.proposer);
        let (peers, clock) = (&self.peers, &self.clock);
        let own = PromoteRequest {
            id: self.own_membership.id,
            address: self.config.peer_broadcast_address.clone(),
        };
        let reconciler = VoterReconciler {
            hello: self.hello.clone(),
            request: own.clone(),
            view: view.clone(),
            membership: self.membership.clone(),
            peers: peers.clone(),
        };
        tasks.spawn(reconciler.run());
        tasks.spawn(self.membership.clone().monitor_interrupted_changes());
        let address_reports = report_address_periodically(view.clone(), peers.clone(), own);
        tasks.spawn(address_reports);
        let sweeps = sweep_periodically(view.clone(), state.clone(), proposer.clone());
        tasks.spawn(sweeps);
        let expiry = ExpiryTask {
            view: view.clone(),
            state: state.clone(),
            clock: clock.clone(),
            leader_contact: self.leader_contact.clone(),
            reports: self.reports.clone(),
            proposer: proposer.clone(),
        };
        tasks.spawn(expiry.run());
        let retention = RetentionTask {
            view: view.clone(),
            feature_levels: self.feature_levels.clone(),
            state: state.clone(),
            clock: self.clock.clone(),
            proposer: proposer.clone(),
            reports: self.reports.clone(),
            retention: self.config.registration_retention,
        };
        tasks.spawn(retention.run());
        let wall_clock = self.config.wall_clock;
        tasks.spawn(slew_to_wall_clock(view.clone(), clock.clone(), wall_clock));
        let (me, verifier) = (self.local_identity.clone(), self.verifier.clone());
        tasks.spawn(stop_when_fenced(me, self.fatal_sender.clone()));
        tasks.spawn(persist_known_peers_periodically(verifier, state.clone()));
        tasks.spawn(self.uncommitted_disconnects.clone().persist_periodically());
        tasks.spawn(self.report_collector().run());
    }

    fn spawn_storage_tasks(&self, tasks: &mut Tasks) {
        let (log, snapshots) = (self.wal.clone(), self.snapshots.clone());
        let scrub = Scrubber {
            log: log.clone(),
            snapshots: snapshots.clone(),
            report: self.scrub_report.clone(),
            interval: self.config.scrub_interval,
            stop: self.stop.clone(),
        };
        // It ends at once if checks are disabled.
        tasks.spawn_finite(scrub.run());
        let compaction = Compaction {
            raft: self.raft.clone(),
            log: log.clone(),
            snapshots,
            entries_per_snapshot: self.config.snapshot_count,
            log_bytes_per_snapshot: MAX_LOG_GROWTH_BYTES,
        };
        tasks.spawn(compaction.run());
        let reports = self.reports.clone();
        let set_alarm = move |alarm| reports.alarms.set(AlarmSource::Repair, alarm);
        tasks.spawn(self.repair().run(set_alarm));
        let resource_limits = self.resource_limits.clone();
        let set_hanging = move |is_hanging| resource_limits.set_sync_hanging(is_hanging);
        tasks.spawn(monitor_store(log, self.fatal_sender.clone(), set_hanging));
        tasks.spawn(poll_leader_disk(
            self.view.clone(),
            self.peers.clone(),
            self.resource_limits.clone(),
            self.batcher.clone(),
        ));
        let (resource_limits, batcher) = (self.resource_limits.clone(), self.batcher.clone());
        tasks.spawn(async move { resource_limits.monitor(|| batcher.wake()).await });
    }

    fn spawn_cluster_tasks(&self, tasks: &mut Tasks) {
        let (raft, view, own) = (&self.raft, &self.view, &self.own_membership);
        let (hello, peers) = (&self.hello, &self.peers);
        let (contact, fatal_sender) = (&self.leader_contact, &self.fatal_sender);
        tasks.spawn(self.elections.clone().run(self.resource_limits.clone()));
        let leader_monitor = LeaderMonitor {
            view: view.clone(),
            transfer: self.leadership_transfer.clone(),
            commit_probe: self.commit_probe(),
            barrier: self.barrier.clone(),
            reports: self.reports.clone(),
            resource_limits: self.resource_limits.clone(),
            state: self.state.clone(),
            change_lock: self.membership.change_lock.clone(),
        };
        tasks.spawn(leader_monitor.run());
        let timeout = self.config.election_timeout.start;
        tasks.spawn(log_transitions(
            view.clone(),
            contact.clone(),
            raft.clone(),
            timeout,
            fatal_sender.clone(),
        ));
        tasks.spawn_finite(warn_if_initial_cluster_differs(
            hello.clone(),
            own.cluster,
            view.clone(),
            peers.clone(),
        ));
        let batcher = self.batcher.clone();
        let keep_alive = KeepAliveTask {
            view: view.clone(),
            peers: peers.clone(),
            state: self.state.clone(),
            proposer: self.proposer.clone(),
            force_next_batch: Box::new(move || batcher.force_next_batch()),
            leader_contact: contact.clone(),
            clock: self.clock.clone(),
            member_timeout: self.config.member_timeout,
        };
        tasks.spawn(keep_alive.run());
        tasks.spawn(monitor_removal(
            hello.clone(),
            own.cluster,
            view.clone(),
            contact.clone(),
            peers.clone(),
            fatal_sender.clone(),
        ));
    }

    fn repair(&self) -> Repair {
        Repair {
            raft: self.raft.clone(),
            log: self.wal.clone(),
            snapshots: self.snapshots.clone(),
            report: self.scrub_report.clone(),
        }
    }

    fn report_collector(&self) -> ReportCollector {
        ReportCollector {
            view: self.view.clone(),
            state: self.state.clone(),
            feature_levels: self.feature_levels.clone(),
            peers: self.peers.clone(),
            reports: self.reports.clone(),
        }
    }
}

/// Runs the tasks until the member stops, and stops it if one of them fails.
async fn supervise(mut tasks: Tasks, fatal_sender: FatalSender, stop: CancellationToken) {
    let supervision = async {
        let reason = tasks.wait_for_failure().await;
        // Several tasks end when Raft or the store fails. The task that knows the cause comes first.
        let mut fatal_errors = fatal_sender.subscribe();
        let reported = fatal_errors.wait_for(Option::is_some);
        if tokio::time::timeout(FAILURE_CAUSE_TIMEOUT, reported)
            .await
            .is_err()
        {
            fatal_sender.send_replace(Some(FatalError::Other(reason)));
        }
    };
    // The other tasks keep running until the member stops, because they are needed to transfer the leadership.
    stop.run_until_cancelled(supervision).await;
    stop.cancelled().await;
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;
    use crate::error::wait_for_fatal_error;

    #[tokio::test(start_paused = true)]
    async fn a_failed_task_stops_the_member_unless_another_knows_the_cause() {
        for (cause, expected) in [
            (None, "panicked"),
            (Some("no disk"), "the store failed: no disk"),
        ] {
            let (mut tasks, fatal_sender) = (Tasks::default(), watch::Sender::new(None));
            tasks.spawn(async { panic!("injected") });
            if let Some(cause) = cause {
                let fatal_sender = fatal_sender.clone();
                tasks.spawn(async move {
                    tokio::time::sleep(FAILURE_CAUSE_TIMEOUT / 2).await;
                    fatal_sender.send_replace(Some(FatalError::Storage(cause.into())));
                });
            }
            tokio::spawn(supervise(
                tasks,
                fatal_sender.clone(),
                CancellationToken::new(),
            ));
            tokio::time::sleep(2 * FAILURE_CAUSE_TIMEOUT).await;
            let error = wait_for_fatal_error(&fatal_sender).await.to_string();
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
