//! Checks every second that the data path would survive a restart, and repairs it from memory if it would not.
//!
//! A clean-up job that empties or deletes files runs on all machines alike, so the other members are no help. The log
//! restores lost files by itself (see [`RaftLog::check_files`]). What remains needs a new snapshot: it replaces a lost
//! snapshot file, and allows damaged segments to be purged. Entries that are not committed yet cannot be purged, so a
//! member without a quorum may have to wait for one.
//!
//! A snapshot also rewrites the tables that a shortage has given up. They are not needed for a restart, so they raise no
//! alarm, and wait until the disk has room, unless the new tables fit into the space of the old ones.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::checkpoint::CheckpointStore;
use raftlookupd_storage::snapshot::SnapshotFiles;
use raftlookupd_storage::wal::RaftLog;
use tokio::time::Instant;

use super::scrub::ScrubReport;
use crate::health::Alarm;
use crate::runtime::run_blocking;
use crate::types::Raft;

/// Interval between checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between the steps of a repair.
const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between requests for a snapshot doubles up to this length. On a full disk, each attempt reads the whole
/// registry in vain.
const MAX_SNAPSHOT_BACKOFF: Duration = Duration::from_secs(10);

/// A repair that takes longer than this raises an alarm.
const ALARM_DELAY: Duration = Duration::from_secs(3);

/// Repairs the data path of a running member.
#[derive(Clone)]
pub(crate) struct Repair {
    pub(crate) raft: Raft,
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) tables: CheckpointStore,
    pub(crate) report: Arc<ScrubReport>,
}

impl Repair {
    /// Runs for as long as the member does.
    pub(crate) async fn run(self, has_room: impl Fn() -> bool, set_alarm: impl Fn(Option<Alarm>)) {
        let mut next_rewrite_at = Instant::now();
        loop {
            let raise = |problem: &str| set_alarm(Some(Alarm::DataPathDamaged(problem.into())));
            self.repair(raise).await;
            set_alarm(None);
            if self.tables.is_given_up()
                && Instant::now() >= next_rewrite_at
                && self.request_rewrite(has_room()).await
            {
                // The request fails only if Raft has stopped, which another task reports.
                let _ = self.raft.trigger().snapshot().await;
                next_rewrite_at = Instant::now() + MAX_SNAPSHOT_BACKOFF;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn request_rewrite(&self, may_grow: bool) -> bool {
        let tables = self.tables.clone();
        matches!(
            run_blocking(move || Ok(tables.request_rewrite_if_it_fits(may_grow))).await,
            Ok(true)
        )
    }

    /// Returns as soon as the data path is intact. Passes the problem to `on_delay` for as long as that is overdue.
    pub(crate) async fn repair(&self, on_delay: impl Fn(&str)) {
        let (started_at, mut has_repaired) = (Instant::now(), false);
        let (mut next_snapshot_at, mut backoff) = (started_at, STEP_INTERVAL);
        while let Some(problem) = self.find_problem().await {
            // Requests fail only if Raft has stopped, which another task reports.
            if self.needs_snapshot() && Instant::now() >= next_snapshot_at {
                let _ = self.raft.trigger().snapshot().await;
                next_snapshot_at = Instant::now() + backoff;
                backoff = MAX_SNAPSHOT_BACKOFF.min(2 * backoff);
            }
            // The last damaged entry may be committed only with a follower that needs the earlier ones. That follower
            // gets a snapshot only once they are purged.
            if let Some(up_to) = self.purge_target().min(self.newest_snapshot()) {
                let _ = self.raft.trigger().purge_log(up_to).await;
            }
            if started_at.elapsed() >= ALARM_DELAY {
                on_delay(&problem);
            }
            has_repaired = true;
            tokio::time::sleep(STEP_INTERVAL).await;
        }
        if has_repaired {
            tracing::info!("the data path is intact again");
        }
    }

    /// Restores what can be restored without a snapshot, and describes what is still wrong.
    async fn find_problem(&self) -> Option<String> {
        let repair = self.clone();
        if let Err(error) = run_blocking(move || Ok(repair.check_files()?)).await {
            return Some(error.to_string());
        }
        let is_snapshot_lost = self.snapshots.needs_replacement();
        let damage = self.log.damage().map(|damage| damage.description);
        damage.or_else(|| is_snapshot_lost.then(|| "a snapshot file is not replaced yet".into()))
    }

    fn check_files(&self) -> raftlookupd_storage::Result<()> {
        let checked = self.log.check_files();
        if self.log.take_damage_news() {
            self.report.record_log_damage();
        }
        if checked.is_err() {
            // The directory may now hold other data, whose files must not be moved.
            self.log.check_directory()?;
        }
        for index in self.snapshots.find_lost() {
            tracing::error!(
                index,
                "a snapshot file was deleted or truncated: taking a new one; make sure that no other program changes \
                 the data path"
            );
            self.snapshots.set_aside(index);
            self.report.record_snapshot_damage();
        }
        checked
    }

    /// The index up to which the log must be purged to get rid of its damaged segments.
    fn purge_target(&self) -> Option<u64> {
        self.log.damage()?.purge_up_to
    }

    fn needs_snapshot(&self) -> bool {
        // What has been applied is saved at once, even if the purge must wait for later entries.
        let applied = self.raft.metrics().borrow().last_applied.map(|id| id.index);
        self.snapshots.needs_replacement()
            || self.purge_target().min(applied) > self.newest_snapshot()
    }

    /// The last entry that a snapshot file includes, as far as openraft knows. It purges no further than it knows.
    fn newest_snapshot(&self) -> Option<u64> {
        let known = self.raft.metrics().borrow().snapshot.map(|id| id.index);
        known.min(self.snapshots.newest())
    }
}
