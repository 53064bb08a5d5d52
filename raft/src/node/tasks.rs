//! Lists everything that a member does in the background, and starts it.
//!
//! # What an idle follower sends, how often, and why
//!
//! | request | to | every | why |
//! |---|---|---|---|
//! | `DiskState` | the leader | 0.5 s | to refuse writes at once while the leader is low on space |
//! | `KeepAlive` | the leader | 1 s | to show that it runs, and to learn the cluster's time and whether the leader has a quorum |
//! | `ReadIndex`, or `Lease` with read leases | the leader | 2 s | the self-check tries a linearizable read |
//! | an empty `ProbeEntry` | the leader | 2 s | the self-check tries the connection that carries writes |
//! | an empty `ProbeEntry` | each other follower | 1 s | to keep a connection open for its heartbeats, should it be elected |
//! | `Report` | each member | 2 s | to learn alarms, reported values and state hashes |
//! | a new handshake, then `Links` | each member | 4 s | old connections would hide an expired certificate or a lost firewall rule |
//!
//! It also responds to the leader's heartbeats. A learner omits the two requests of the self-check.
//!
//! The loops are separate on purpose: they test different paths, and a
//! hanging disk must not delay a keep-alive.
//!
//! # Tasks
//!
//! Every member starts all tasks, in this order, and stops if one of them fails. The role says where a task has work. A
//! period is the pause between two rounds while all is well. Its constant is in [`timing`](crate::timing) if other
//! durations depend on it, and otherwise beside the task. openraft's own tasks send heartbeats, entries and snapshots.
//!
//! The first four tasks start with their components in `startup`, before there is a [`Node`].
//!
//! | task | role | period | sends | effect |
//! |---|---|---|---|---|
//! | `Server::serve` | any with a peer port | on demand | a handshake, to dial back | serves peers |
//! | `Barrier::run_rounds` | any | on demand | `ReadIndex` or `Lease`; the leader `ConfirmLeader` or `HoldVote` | confirms reads |
//! | `Proposer::run` | leader | on demand | - | merges batches into log entries |
//! | `Batcher::run` | any | on demand | `SubmitBatch` | gets this member's events to the leader |
//! | `ElectionDriver::run` | voter | `--election-timeout` | `Hello`, `PreVote`, `EarlyVote` | probes a silent leader, and campaigns |
//! | [`LeaderMonitor`] | leader | `CHECK_INTERVAL`, 0.1 s | if unfit: `CommitProbe`, `ProbeEntry`, `DiskState`, `StepDown` | hands over or steps down |
//! | [`log_transitions`] | any | on change | - | logs leaders and members; stops the member if Raft fails |
//! | [`warn_if_initial_cluster_differs`] | any | once | `Hello` | warns of a wrong `--initial-cluster` |
//! | [`KeepAliveTask`] | any | `KEEP_ALIVE_INTERVAL`, 1 s | `KeepAlive` | followers adopt the leader's time; the leader records away and removed members |
//! | [`monitor_removal`] | any | `REMOVAL_CHECK_INTERVAL`, 1 s | if notified or without a leader: `Hello`, `LogInfo` | stops a removed member |
//! | [`Scrubber`] | any | `--scrub-interval` | - | finds damage in snapshots and the log |
//! | [`Compaction`] | any | `COMPACTION_CHECK_INTERVAL`, 0.1 s | - | takes snapshots, and purges the log |
//! | [`Repair`] | any | `CHECK_INTERVAL`, 1 s | - | replaces damaged or lost files, and tables that were given up |
//! | [`monitor_store`] | any | `STORE_CHECK_INTERVAL`, 1 s | - | reports a hanging sync; stops the member if the store fails |
//! | [`poll_leader_disk`] | follower | `POLL_INTERVAL`, 0.5 s | `DiskState` | refuses writes for which the leader has no space |
//! | `ResourceLimits::monitor` | any | `MEASURE_INTERVAL`, 0.5 s | - | makes the member read-only while disk or memory is short |
//! | [`VoterReconciler`] | learner, moved member | `VOTER_CHECK_INTERVAL`, 5 s | `Promote`, `Hello`, `Links` | makes this member a voter at its address |
//! | `MembershipCoordinator::monitor_interrupted_changes` | leader | `CHECK_INTERVAL`, 0.5 s | - | completes membership changes |
//! | [`report_address_periodically`] | moved member | `ADDRESS_REPORT_INTERVAL`, 1 s | `Promote` | lets peers verify this process |
//! | [`sweep_periodically`] | leader | `SWEEP_INTERVAL`, 0.1 s | - | removes the claims of ended attachments |
//! | [`ExpiryTask`] | leader | `EXPIRY_INTERVAL`, 1 s, and when a session ends | - | expires producers and names |
//! | [`RetentionTask`] | leader | up to `MAX_TICK_INTERVAL`, 60 s | - | records the time, and marks idle names |
//! | [`slew_to_wall_clock`] | leader | `CLOCK_SLEW_INTERVAL`, 1 s | - | corrects the cluster's time |
//! | [`stop_when_fenced`] | any | once | - | stops a cloned or restored process |
//! | [`persist_known_peers_periodically`] | any | `KNOWN_PEERS_PERSIST_INTERVAL`, 2 s | - | stores the watermarks of peers |
//! | `UncommittedDisconnects::persist_periodically` | any | `PERSIST_DELAY`, 0.25 s | - | stores disconnects that wait for a quorum |
//! | [`ReportCollector`] | any | `REPORT_INTERVAL`, 2 s | `Report` | collects alarms; compares settings and registries |
//! | `ForkMonitor::run` | any | `CHECK_INTERVAL`, 0.5 s | after a conflict: a handshake, `Hello`, `ConfirmQuorum` | raises an alarm, or sets forked data aside |
//! | [`monitor_only_voter`] | only voter | `CHECK_INTERVAL`, 0.5 s, and when a peer shows a rollback | - | stops confirming reads and changes |
//! | [`LinkProbe`] | any | `LINK_PROBE_INTERVAL`, 4 s; `LINK_RETRY_INTERVAL`, 1 s | a handshake, `Links`; `ProbeEntry` | finds broken and slow links |
//! | [`SelfCheck`] | any; a learner checks only its disk | `SELF_CHECK_INTERVAL`, 2 s | a round of the barrier, `ProbeEntry` | raises an alarm if reads, writes or syncs fail |
//! | [`StartupComparison`] | any | once | `StateHash`, `ReadIndex` | lets the barrier confirm reads |
//! | [`CatchUp`] | any | once | `ReadIndex` | lets the member serve its registry |

use std::time::Duration;

use crate::config::MAX_LOG_GROWTH_BYTES;
use crate::election::leader_monitor::LeaderMonitor;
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
use crate::node::fencing::only_voter::monitor_only_voter;
use crate::node::fencing::{persist_known_peers_periodically, stop_when_fenced};
use crate::peer::message::PromoteRequest;
use crate::read::catch_up::CatchUp;
use crate::tasks::Tasks;
use crate::write::low_disk::poll_leader_disk;
use crate::write::resource_limits::SpaceLevel;

/// How long a member that has caught up waits for its first batch before it serves reads.
const FIRST_BATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Builds a struct from clones of the node's fields of the same names. Other fields follow a semicolon.
macro_rules! from_node {
    ($node:ident, $task:ident { $($shared:ident),+ $(; $($field:ident: $value:expr),+ $(,)?)? }) => {
        $task { $($shared: $node.$shared.clone(),)+ $($($field: $value,)+)? }
    };
}

impl Node {
    /// Starts the tasks, in the order of the table above.
    pub(super) fn spawn_tasks(&self, tasks: &mut Tasks, has_silent_peers: bool) {
        let view = || self.view.clone();
        let peers = || self.peers.clone();
        let state = || self.state.clone();
        let limits = || self.resource_limits.clone();
        let fatal = || self.fatal_sender.clone();
        let cluster = self.own_membership.cluster;

        tasks.spawn(self.elections.clone().run(limits()));
        tasks.spawn(self.leader_monitor().run());
        tasks.spawn(self.log_transitions());
        tasks.spawn_finite(warn_if_initial_cluster_differs(
            self.hello.clone(),
            cluster,
            view(),
            peers(),
        ));
        tasks.spawn(self.keep_alive().run());
        tasks.spawn(self.monitor_removal());
        tasks.spawn_finite(self.scrubber().run());
        let is_at_least = |level| {
            let limits = limits();
            move || limits.disk_level() >= level
        };
        let (is_almost_full, is_full) = (
            is_at_least(SpaceLevel::Low),
            is_at_least(SpaceLevel::Exhausted),
        );
        let refuses_appends = is_full.clone();
        self.snapshots
            .leave_room_for_log(move || !refuses_appends());
        tasks.spawn(self.compaction().run(is_almost_full, is_full));
        tasks.spawn(self.repair_periodically());
        tasks.spawn(self.monitor_store());
        tasks.spawn(poll_leader_disk(
            view(),
            peers(),
            limits(),
            self.batcher.clone(),
        ));
        tasks.spawn(self.monitor_resources());
        tasks.spawn(self.voter_reconciler().run());
        tasks.spawn(self.membership.clone().monitor_interrupted_changes());
        tasks.spawn(report_address_periodically(
            view(),
            peers(),
            self.promote_request(),
        ));
        tasks.spawn(sweep_periodically(view(), state(), self.proposer.clone()));
        tasks.spawn(self.expiry().run());
        tasks.spawn(self.retention().run());
        tasks.spawn(slew_to_wall_clock(
            view(),
            self.clock.clone(),
            self.config.wall_clock,
        ));
        tasks.spawn(stop_when_fenced(self.local_identity.clone(), fatal()));
        tasks.spawn(persist_known_peers_periodically(
            self.verifier.clone(),
            state(),
        ));
        tasks.spawn(self.uncommitted_disconnects.clone().persist_periodically());
        tasks.spawn(self.report_collector().run());
        tasks.spawn(self.fork_monitor.clone().run(fatal()));
        tasks.spawn(monitor_only_voter(
            self.local_identity.clone(),
            view(),
            state(),
        ));
        tasks.spawn(self.link_probe().run());
        tasks.spawn(self.self_check().run());
        tasks.spawn_finite(self.startup_comparison());
        tasks.spawn_finite(self.catch_up(has_silent_peers));
    }

    fn leader_monitor(&self) -> LeaderMonitor {
        from_node!(self, LeaderMonitor {
            view, barrier, reports, resource_limits, state;
            transfer: self.leadership_transfer.clone(),
            commit_probe: self.commit_probe(),
            change_lock: self.membership.change_lock.clone(),
        })
    }

    fn log_transitions(&self) -> impl Future<Output = ()> + use<> {
        log_transitions(
            self.view.clone(),
            self.leader_contact.clone(),
            self.raft.clone(),
            self.config.election_timeout.start,
            self.fatal_sender.clone(),
        )
    }

    fn keep_alive(&self) -> KeepAliveTask {
        let batcher = self.batcher.clone();
        from_node!(self, KeepAliveTask {
            view, peers, state, proposer, leader_contact, clock;
            force_next_batch: Box::new(move || batcher.force_next_batch()),
            member_timeout: self.config.member_timeout,
        })
    }

    fn monitor_removal(&self) -> impl Future<Output = ()> + use<> {
        monitor_removal(
            self.hello.clone(),
            self.own_membership.cluster,
            self.view.clone(),
            self.leader_contact.clone(),
            self.peers.clone(),
            self.fatal_sender.clone(),
        )
    }

    fn scrubber(&self) -> Scrubber {
        from_node!(self, Scrubber {
            snapshots, stop;
            log: self.wal.clone(),
            report: self.scrub_report.clone(),
            interval: self.config.scrub_interval,
        })
    }

    fn compaction(&self) -> Compaction {
        from_node!(self, Compaction {
            raft, snapshots, tables;
            log: self.wal.clone(),
            entries_per_snapshot: self.config.snapshot_count,
            log_bytes_per_snapshot: MAX_LOG_GROWTH_BYTES,
        })
    }

    pub(super) fn repair(&self) -> Repair {
        from_node!(self, Repair {
            raft, snapshots, tables;
            log: self.wal.clone(),
            report: self.scrub_report.clone(),
        })
    }

    fn repair_periodically(&self) -> impl Future<Output = ()> + use<> {
        let alarms = self.reports.alarms.clone();
        let limits = self.resource_limits.clone();
        let has_room = move || limits.disk_state().has_space;
        self.repair().run(has_room, move |alarm| {
            alarms.set(AlarmSource::Repair, alarm);
        })
    }

    fn monitor_store(&self) -> impl Future<Output = ()> + use<> {
        let limits = self.resource_limits.clone();
        let set_hanging = move |is_hanging| limits.set_sync_hanging(is_hanging);
        monitor_store(self.wal.clone(), self.fatal_sender.clone(), set_hanging)
    }

    fn monitor_resources(&self) -> impl Future<Output = ()> + use<> {
        let limits = self.resource_limits.clone();
        let batcher = self.batcher.clone();
        async move { limits.monitor(|| batcher.wake()).await }
    }

    fn voter_reconciler(&self) -> VoterReconciler {
        from_node!(self, VoterReconciler {
            hello, view, membership, peers;
            request: self.promote_request(),
            refusal_log_limiter: Default::default(),
        })
    }

    fn promote_request(&self) -> PromoteRequest {
        PromoteRequest {
            id: self.own_membership.id,
            address: self.config.peer_broadcast_address.clone(),
        }
    }

    fn expiry(&self) -> ExpiryTask {
        from_node! { self, ExpiryTask { view, state, proposer } }
    }

    fn retention(&self) -> RetentionTask {
        from_node!(self, RetentionTask {
            view, state, clock, proposer, reports;
            retention: self.config.registration_retention,
        })
    }

    fn report_collector(&self) -> ReportCollector {
        from_node! { self, ReportCollector { view, state, feature_levels, peers, reports } }
    }

    fn link_probe(&self) -> LinkProbe {
        from_node!(self, LinkProbe {
            view, peers, resolver;
            alarms: self.reports.alarms.clone(),
        })
    }

    fn self_check(&self) -> SelfCheck {
        from_node!(self, SelfCheck {
            view, peers, state, barrier, batcher, wal, resource_limits;
            alarms: self.reports.alarms.clone(),
        })
    }

    fn startup_comparison(&self) -> impl Future<Output = ()> + use<> {
        let (log, barrier) = (self.log_store.clone(), self.barrier.clone());
        let comparison = StartupComparison {
            collector: self.report_collector(),
            read_index_client: self.read_index_client(),
            last_index: Box::new(move || log.last_index().unwrap_or(0)),
        };
        async move {
            comparison.run().await;
            barrier.record_registry_match();
        }
    }

    fn catch_up(&self, has_silent_peers: bool) -> impl Future<Output = ()> + use<> {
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
        async move {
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
        }
    }
}
