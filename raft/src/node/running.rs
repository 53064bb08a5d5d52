//! Starts a member and its tasks, and stops it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::store::Store;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::config::{LONGEST_LOG, MemberConfig};
use crate::consensus::upkeep::compaction::Compaction;
use crate::consensus::upkeep::scrub::Scrub;
use crate::consensus::upkeep::watch_store;
use crate::error::{Ending, Error, Failure, Result};
use crate::members::handover::leave;
use crate::members::low_disk::LowDisk;
use crate::members::placement::{Placement, report_difference, watch_removal};
use crate::node::Node;
use crate::node::runtime::blocking;
use crate::node::standing;
use crate::node::standing::forks::watch_forks;
use crate::node::standing::{keep_speakers, report_moves, watch_standing};
use crate::owner::SharedOwner;
use crate::peer::message::PromoteRequest;
use crate::read::barrier::ReadRound;
use crate::read::catching_up::CatchingUp;
use crate::tasks::Tasks;
use crate::watch::cleanup::{Expiry, Timekeeping, approach_wall_clock, sweep};
use crate::watch::elections::LeaderWatch;
use crate::watch::liveness::Liveness;
use crate::watch::reports::ReportCollection;
use crate::watch::transitions::log_transitions;
use crate::watch::verification::Verification;

/// How long a new Raft node may take to publish the membership that it has loaded.
const MEMBERSHIP: Duration = Duration::from_secs(5);

/// How long the cause of a failed task may take to be reported. The store is checked once a second.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Opens the data path, bootstraps or joins a cluster, and starts to participate.
    pub(crate) async fn start(
        config: MemberConfig,
        owner: SharedOwner,
        readers: Handle,
    ) -> Result<(Arc<Node>, Store)> {
        let (opened, own) = standing::join(config).await?;
        let reachable = opened.reachable;
        let (node, store, mut tasks) = opened.load(own, owner, &readers).await?;
        if !reachable {
            node.check_alone().await?;
        }
        node.record_loaded_membership().await;
        node.watch(&mut tasks);
        tasks.spawn(watch_forks(Arc::downgrade(&node)));
        node.verify(&mut tasks);
        node.catch_up(&mut tasks);
        node.config.startup.waits(
            "the leader has not sent all data of the cluster yet. The leader cannot send it without a quorum, \
             or while this member's disk is full",
        );
        tokio::spawn(supervise(tasks, node.failure.clone(), node.stop.clone()));
        Ok((node, store))
    }

    /// Waits until this member has the data of its cluster.
    pub(crate) async fn caught_up(&self) {
        // Cannot fail: `self` has the sender.
        let _ = self.has_data.subscribe().wait_for(|has| *has).await;
    }

    /// Stops the member and closes the store. A leader transfers its leadership first.
    pub(crate) async fn stop(&self, store: &Mutex<Option<Store>>) {
        self.batcher.close();
        if self.view.leads() && !self.view.other_voters().is_empty() {
            leave(&self.handover).await;
        }
        self.stop.cancel();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        let store = store.lock().take();
        let Some(store) = store else { return };
        let (speakers, departures) = (self.speakers.clone(), self.departures.clone());
        let closed = blocking(move || {
            let peers_stored = speakers.store();
            let disconnects_stored = departures.store_last();
            store.close()?;
            peers_stored?;
            disconnects_stored
        })
        .await;
        if let Err(error) = closed {
            tracing::warn!(%error, "the store did not close cleanly");
        }
    }

    /// Records the last membership entry that Raft has loaded. The log store only sees those that are appended.
    async fn record_loaded_membership(&self) {
        let facts = self.log_store.facts();
        let recorded = self.raft.with_raft_state(move |state| {
            if let Some(id) = state.membership_state.effective().log_id() {
                facts.appended_membership(id.index);
            }
        });
        // If Raft has stopped, another task reports that.
        let _ = recorded.await;
    }

    /// Checks that a member that accepts no connections is the only one.
    async fn check_alone(&self) -> Result<()> {
        // Raft publishes the membership only once it runs. If it fails, another task reports that.
        let mut metrics = self.raft.metrics();
        let known = metrics.wait_for(|metrics| metrics.membership_config.nodes().next().is_some());
        let _ = tokio::time::timeout(MEMBERSHIP, known).await;
        if self.view.nodes().len() > 1 {
            return Err(Error::Membership(
                "its cluster has other members, but it does not listen for their connections: start it with \
                 --peer-address"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Starts to compare the registry with those of the other members.
    fn verify(&self, tasks: &mut Tasks) {
        let (log, barrier) = (self.log_store.clone(), self.barrier.clone());
        let verification = Verification {
            collection: self.report_collection(),
            rounds: self.read_round(),
            last_index: Box::new(move || log.last().map_or(0, |last| last.index)),
        };
        tasks.spawn_finite(async move {
            verification.run().await;
            barrier.record_verified();
        });
    }

    /// Starts to wait for the cluster's data.
    fn catch_up(&self, tasks: &mut Tasks) {
        let catching_up = CatchingUp {
            rounds: self.read_round(),
            view: self.view.clone(),
            state: self.state.clone(),
            patience: 3 * self.config.election_timeout.end,
        };
        let has_data = self.has_data.clone();
        tasks.spawn_finite(async move {
            catching_up.run().await;
            has_data.send_replace(true);
        });
    }

    /// Starts the tasks that monitor the cluster and this member.
    fn watch(&self, tasks: &mut Tasks) {
        self.watch_cluster(tasks);
        self.watch_disk(tasks);
        let placement = self.placement();
        let reports = report_moves(
            self.view.clone(),
            self.peers.clone(),
            placement.wanted.clone(),
        );
        let failure = &self.failure;
        let (view, state, proposer) = (&self.view, &self.state, &self.proposer);
        tasks.spawn(placement.keep());
        tasks.spawn(self.membership.clone().complete_interrupted_changes());
        tasks.spawn(reports);
        tasks.spawn(sweep(view.clone(), state.clone(), proposer.clone()));
        let clock = self.clock.clone();
        let expiry = Expiry {
            view: view.clone(),
            state: state.clone(),
            clock,
            contact: self.leader_contact.clone(),
            reports: self.reports.clone(),
            proposer: proposer.clone(),
        };
        tasks.spawn(expiry.run());
        let timekeeping = Timekeeping {
            view: view.clone(),
            levels: self.levels.clone(),
            state: state.clone(),
            clock: self.clock.clone(),
            proposer: proposer.clone(),
            reports: self.reports.clone(),
            retention: self.config.registration_retention,
        };
        tasks.spawn(timekeeping.run());
        let wall_clock = self.config.wall_clock;
        tasks.spawn(approach_wall_clock(
            view.clone(),
            self.clock.clone(),
            wall_clock,
        ));
        let (me, speakers) = (self.me.clone(), self.speakers.clone());
        tasks.spawn(watch_standing(me, failure.clone()));
        tasks.spawn(keep_speakers(speakers));
        tasks.spawn(self.departures.clone().keep());
        tasks.spawn(self.report_collection().run());
    }

    fn watch_disk(&self, tasks: &mut Tasks) {
        let (log, snapshots) = (self.log.clone(), self.snapshots.clone());
        let scrub = Scrub {
            log: log.clone(),
            snapshots: snapshots.clone(),
            report: self.scrubbed.clone(),
            interval: self.config.scrub_interval,
            stop: self.stop.clone(),
        };
        // It ends at once if checks are disabled.
        tasks.spawn_finite(scrub.run());
        let compaction = Compaction {
            raft: self.raft.clone(),
            log: log.clone(),
            snapshots,
            entries: self.config.snapshot_count,
            bytes: LONGEST_LOG,
            scrubbed: self.scrubbed.clone(),
        };
        tasks.spawn(compaction.run());
        let space = self.space.clone();
        let hangs = move |stuck| space.note_stuck(stuck);
        tasks.spawn(watch_store(log, self.failure.clone(), hangs));
        let low_disk = LowDisk {
            space: self.space.clone(),
            state: self.state.clone(),
            membership: self.membership.clone(),
            batcher: self.batcher.clone(),
        };
        tasks.spawn(low_disk.run());
        let (space, batcher) = (self.space.clone(), self.batcher.clone());
        tasks.spawn(async move { space.watch(|| batcher.wake()).await });
    }

    fn watch_cluster(&self, tasks: &mut Tasks) {
        let liveness = self.liveness();
        let (raft, view, own) = (&self.raft, &self.view, &self.own);
        let (hello, peers) = (&self.hello, &self.peers);
        let (contact, failure) = (&self.leader_contact, &self.failure);
        tasks.spawn(self.elections.clone().run(self.space.clone()));
        let leader_watch = LeaderWatch {
            rules: self.elections.rules,
            trial: self.trial(),
            proposer: self.proposer.clone(),
            handover: self.handover.clone(),
        };
        tasks.spawn(leader_watch.run());
        let patience = self.config.election_timeout.start;
        tasks.spawn(log_transitions(
            view.clone(),
            raft.clone(),
            patience,
            failure.clone(),
        ));
        tasks.spawn_finite(report_difference(
            hello.clone(),
            own.cluster,
            view.clone(),
            peers.clone(),
        ));
        tasks.spawn(liveness.run());
        tasks.spawn(watch_removal(
            hello.clone(),
            own.cluster,
            view.clone(),
            contact.clone(),
            peers.clone(),
            failure.clone(),
        ));
    }

    fn read_round(&self) -> ReadRound {
        ReadRound::new(
            self.read_authority.clone(),
            self.clock.clone(),
            self.peers.clone(),
        )
    }

    fn report_collection(&self) -> ReportCollection {
        ReportCollection {
            state: self.state.clone(),
            levels: self.levels.clone(),
            peers: self.peers.clone(),
            reports: self.reports.clone(),
        }
    }

    fn liveness(&self) -> Liveness {
        let batcher = self.batcher.clone();
        Liveness {
            view: self.view.clone(),
            peers: self.peers.clone(),
            state: self.state.clone(),
            proposer: self.proposer.clone(),
            show_presence: Box::new(move || batcher.show_presence()),
            leader_contact: self.leader_contact.clone(),
            clock: self.clock.clone(),
            timeout: self.config.member_timeout,
        }
    }

    fn placement(&self) -> Placement {
        Placement {
            hello: self.hello.clone(),
            wanted: PromoteRequest {
                id: self.own.id,
                address: self.config.peer_broadcast_address.clone(),
            },
            view: self.view.clone(),
            membership: self.membership.clone(),
            peers: self.peers.clone(),
        }
    }
}

/// Runs the tasks until the member stops, and stops it if one of them fails.
async fn supervise(mut tasks: Tasks, failure: Failure, stop: CancellationToken) {
    let supervision = async {
        let reason = tasks.failed().await;
        // Several tasks end when Raft or the store fails. The task that knows the cause comes first.
        let mut endings = failure.subscribe();
        let reported = endings.wait_for(Option::is_some);
        if tokio::time::timeout(CAUSE_TIMEOUT, reported).await.is_err() {
            failure.send_replace(Some(Ending::Other(reason)));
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
    use crate::error::failed;

    #[tokio::test(start_paused = true)]
    async fn a_failed_task_stops_the_member_unless_another_knows_the_cause() {
        for (cause, expected) in [
            (None, "panicked"),
            (Some("no disk"), "the store failed: no disk"),
        ] {
            let (mut tasks, failure) = (Tasks::default(), watch::Sender::new(None));
            tasks.spawn(async { panic!("injected") });
            if let Some(cause) = cause {
                let failure = failure.clone();
                tasks.spawn(async move {
                    tokio::time::sleep(CAUSE_TIMEOUT / 2).await;
                    failure.send_replace(Some(Ending::Storage(cause.into())));
                });
            }
            tokio::spawn(supervise(tasks, failure.clone(), CancellationToken::new()));
            tokio::time::sleep(2 * CAUSE_TIMEOUT).await;
            let error = failed(&failure).await.to_string();
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
