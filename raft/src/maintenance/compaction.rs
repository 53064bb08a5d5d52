//! Takes snapshots, and purges the log up to them (thesis, 5.1).
//!
//! The log is purged only up to the second newest snapshot. A member that was down briefly then needs no snapshot, and
//! the registry survives damage to the newest file. If the disk is almost full, and the log is larger than the newest
//! snapshot, a member does not wait for further entries, which it may refuse. It purges its whole log, provided that its
//! tables are a second copy, or that the disk is full.
//!
//! Backups take snapshots too, but purge nothing. So entries are counted from the last compaction, and not from the
//! newest snapshot.

use std::time::Duration;

use raftlookupd_storage::checkpoint::CheckpointStore;
use raftlookupd_storage::snapshot::SnapshotFiles;
use raftlookupd_storage::wal::{MAX_SEGMENT_BYTES, RaftLog};

use crate::types::{LogId, Raft, RaftMetrics};

/// Interval between checks of the log's length.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a snapshot before requesting it again, which is also the pause after a failed snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// Up to this size, a snapshot is taken as soon as there are enough new entries.
const SMALL_SNAPSHOT_BYTES: u64 = 1024 * 1024;

/// A larger snapshot is taken only after the log has grown by at least 1/4 of its size, so that
/// snapshot I/O stays proportional to log I/O.
const SNAPSHOT_TO_LOG_GROWTH_RATIO: u64 = 4;

/// Takes snapshots and purges the log.
pub(crate) struct Compaction {
    pub(crate) raft: Raft,
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) tables: CheckpointStore,
    /// The number of entries between two snapshots.
    pub(crate) entries_per_snapshot: u64,
    /// The number of log bytes between two snapshots.
    pub(crate) log_bytes_per_snapshot: u64,
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// The index at which an earlier process has last compacted the log. It is not stored, but a compaction keeps about
/// `entries_per_snapshot` entries before its snapshot.
fn estimate_last_compaction(metrics: &RaftMetrics, entries_per_snapshot: u64) -> u64 {
    let kept_up_to = index(metrics.purged).saturating_add(entries_per_snapshot);
    index(metrics.snapshot).min(kept_up_to)
}

impl Compaction {
    /// Takes snapshots until the member stops. A disk that is full is also almost full.
    pub(crate) async fn run(self, is_almost_full: impl Fn() -> bool, is_full: impl Fn() -> bool) {
        // Size of the log that is kept after the newest snapshot.
        let mut retained_bytes = 0;
        let mut last_compaction = None;
        loop {
            tokio::time::sleep(COMPACTION_CHECK_INTERVAL).await;
            let bytes = self.log.live_bytes();
            retained_bytes = bytes.min(retained_bytes);
            let metrics = self.raft.metrics().borrow().clone();
            let compacted = last_compaction
                .unwrap_or_else(|| estimate_last_compaction(&metrics, self.entries_per_snapshot));
            // Installing a snapshot purges the log as well.
            let compacted = compacted.max(index(metrics.purged));
            let entries = index(metrics.last_applied).saturating_sub(compacted);
            let is_urgent = is_almost_full() && entries > 0 && self.frees_space(bytes);
            if !is_urgent && !self.is_due(entries, bytes - retained_bytes) {
                continue;
            }
            let purges_all = || is_urgent && (is_full() || !self.tables.is_given_up());
            match self.compact(&metrics, purges_all).await {
                Some(true) => {
                    last_compaction = Some(index(metrics.last_applied));
                    retained_bytes = self.log.live_bytes();
                }
                Some(false) => {}
                None => return,
            }
        }
    }

    /// Whether an early snapshot is likely to free more than it takes. Only whole segments of the log are freed.
    fn frees_space(&self, log_bytes: u64) -> bool {
        log_bytes > MAX_SEGMENT_BYTES.max(self.snapshots.newest_size().unwrap_or(0))
    }

    fn is_due(&self, entries: u64, new_log_bytes: u64) -> bool {
        if entries == 0 {
            return false;
        }
        let size = self.snapshots.newest_size().unwrap_or(0);
        let worthwhile =
            size <= SMALL_SNAPSHOT_BYTES || new_log_bytes >= size / SNAPSHOT_TO_LOG_GROWTH_RATIO;
        new_log_bytes > self.log_bytes_per_snapshot
            || (entries >= self.entries_per_snapshot && worthwhile)
    }

    /// Takes a snapshot, and purges the log up to the previous one, or up to the new one if `purges_all`. Returns
    /// whether the snapshot was taken, or `None` if Raft has stopped.
    async fn compact(&self, metrics: &RaftMetrics, purges_all: impl Fn() -> bool) -> Option<bool> {
        self.raft.trigger().snapshot().await.ok()?;
        let waiting = self.raft.wait(Some(SNAPSHOT_TIMEOUT));
        let applied = metrics.last_applied;
        let taken = waiting.metrics(
            |metrics| metrics.snapshot >= applied,
            "the snapshot that shortens the log",
        );
        if taken.await.is_err() {
            return Some(false);
        }
        let up_to = if purges_all() {
            self.snapshots.newest()
        } else {
            self.snapshots.second_newest()
        };
        if let Some(up_to) = up_to {
            self.raft.trigger().purge_log(up_to).await.ok()?;
        }
        Some(true)
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::data_dir::Store;

    use super::*;
    use crate::tests::fixtures::run_in_real_time;
    use crate::tests::follower::Follower;

    fn compaction_of(member: &Follower) -> Compaction {
        Compaction {
            raft: member.raft.clone(),
            log: member.store.log(),
            snapshots: member.store.snapshots(),
            tables: member.store.checkpoint(),
            entries_per_snapshot: 10,
            log_bytes_per_snapshot: 1_000,
        }
    }

    #[test]
    fn the_log_is_purged_only_up_to_the_second_newest_snapshot_unless_that_is_urgent() {
        run_in_real_time(async {
            let member = Follower::start().await;
            let compaction = compaction_of(&member);
            for (is_urgent, expected) in [
                (false, None),
                (false, Some(2)),
                (false, Some(4)),
                (true, Some(8)),
            ] {
                member.apply_next().await;
                member.apply_next().await;
                let metrics = member.raft.metrics().borrow().clone();
                assert_eq!(compaction.compact(&metrics, || is_urgent).await, Some(true));
                // openraft handles its requests in order, so it has purged the log when it responds to this one.
                member.raft.with_raft_state(|_| ()).await.unwrap();
                assert_eq!(member.store.log().purged_index(), expected);
            }
        });
    }

    #[test]
    fn a_snapshot_is_due_after_enough_entries_or_bytes() {
        run_in_real_time(async {
            let member = Follower::start().await;
            let compaction = compaction_of(&member);
            for (entries, bytes, expected) in [
                (9, 1_000, false),
                (10, 0, true),
                (1, 1_001, true),
                (0, 1_001, false),
            ] {
                assert_eq!(
                    compaction.is_due(entries, bytes),
                    expected,
                    "{entries}, {bytes}"
                );
            }
        });
    }

    #[test]
    fn an_early_snapshot_needs_a_log_that_is_larger_than_a_segment_and_the_newest_snapshot() {
        run_in_real_time(async {
            let (member, segment) = (Follower::start().await, MAX_SEGMENT_BYTES);
            let mut compaction = compaction_of(&member);
            assert!(compaction.frees_space(segment + 1) && !compaction.frees_space(segment));

            // A store reads only the sizes of its snapshots when it opens.
            let dir = tempfile::tempdir().unwrap();
            Store::open(dir.path()).unwrap().close().unwrap();
            let path = dir.path().join("snapshots/0000000000000001.snapshot");
            let file = std::fs::File::create(path).unwrap();
            file.set_len(3 * segment).unwrap();
            compaction.snapshots = Store::open(dir.path()).unwrap().snapshots();
            assert!(
                compaction.frees_space(3 * segment + 1) && !compaction.frees_space(3 * segment)
            );
        });
    }
}
