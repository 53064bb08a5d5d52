//! Starts a member and its tasks, and stops it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::data_dir::Store;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::config::MemberConfig;
use crate::consensus::observer::{self, Observation};
use crate::election::transfer::transfer_before_shutdown;
use crate::environment::Environment;
use crate::error::{Error, FatalError, FatalSender, Result};
use crate::node::Node;
use crate::node::startup::rollback::open_and_join;
use crate::owner::SharedOwner;
use crate::runtime::run_blocking;
use crate::tasks::Tasks;
use crate::timing::FAILURE_CAUSE_TIMEOUT;

/// How long a new Raft node may take to publish the membership that it has loaded.
const MEMBERSHIP_LOAD_TIMEOUT: Duration = Duration::from_secs(5);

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
        node.spawn_tasks(&mut tasks, has_silent_peers);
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
        let (id, log, registry) = (
            self.view.own_id(),
            self.log_store.clone(),
            self.state.clone(),
        );
        let instance = self.hello.instance;
        let recorded = self.raft.with_raft_state(move |state| {
            let membership = *state.membership_state.effective().log_id();
            observer::report(|| Observation::Started {
                id,
                instance,
                vote: *state.vote_ref(),
                last_entry: log.last_readable_log_id(),
                applied: registry.applied_log_id(),
                membership,
            });
            if let Some(entry) = membership {
                log.read_state().record_membership_entry(entry.index);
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
