//! Maintains the data on disk: takes snapshots, purges the log up to them, monitors the store, and checks it for damage
//! about once a day.
//!
//! The log is purged only up to the second newest snapshot: a member that was away briefly then
//! needs no snapshot, and the registry survives damage of the newest file.
//!
//! A member rarely reads what it has written, so damage would surface when it is too late: at the
//! next start, or when a peer needs the entries. Until then nothing is lost, since the registry is
//! also in memory: a damaged snapshot file is replaced by a new one, a damaged part of the log is
//! purged behind a new snapshot, and damaged tables are rewritten (see `tables`). The tables are
//! read, and checked against the state hash, whenever a snapshot is taken.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raftlookupd_storage::Result;
use raftlookupd_storage::disk::pace::Pace;
use raftlookupd_storage::log::RaftLog;
use raftlookupd_storage::snapshots::SnapshotFiles;
use tokio_util::sync::CancellationToken;

use crate::error::{Ending, Failure};
use crate::types::{LogId, Raft, RaftMetrics};

/// Interval between checks of the store.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// An fsync that takes longer than this counts as hanging.
const HANGS_AFTER: Duration = Duration::from_secs(3);

/// Interval between checks of the log's length.
const INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a snapshot before requesting it again, which is also the pause after a failed snapshot.
const PATIENCE: Duration = Duration::from_secs(30);

/// Up to this size, a snapshot is taken as soon as there are enough new entries.
const SMALL_SNAPSHOT: u64 = 1024 * 1024;

/// A larger snapshot is taken only after the log has grown by at least 1/4 of its size, so that
/// snapshot I/O stays proportional to log I/O.
const GROWTH: u64 = 4;

/// The rate limit for reading, which is a small part of a disk's throughput.
const BYTES_PER_SECOND: u64 = 16 << 20;

/// Pause before retrying a check that a resource shortage has interrupted.
const SCRUB_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Stops the member as soon as the store refuses writes, even if there is nothing to write. Logs a hanging sync after
/// one, two, four seconds and so on, and reports it to `set_hanging`.
pub(crate) async fn watch_store(log: RaftLog, failure: Failure, hangs: impl Fn(bool)) {
    let mut reported = WATCH_INTERVAL;
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let running = log.sync_running_for();
        hangs(running.is_some_and(|running| running >= HANGS_AFTER));
        match running {
            Some(running) if running >= reported => {
                let seconds = running.as_secs();
                tracing::warn!(
                    seconds,
                    "disk sync has not finished: no writes are acknowledged"
                );
                reported = 2 * running;
            }
            Some(_) => {}
            None => reported = WATCH_INTERVAL,
        }
        if let Some(reason) = log.failure() {
            failure.send_replace(Some(Ending::Storage(reason)));
            return;
        }
    }
}

/// Takes snapshots and purges the log.
pub(crate) struct Compaction {
    pub(crate) raft: Raft,
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    /// The number of entries between two snapshots.
    pub(crate) entries: u64,
    /// The number of log bytes between two snapshots.
    pub(crate) bytes: u64,
    /// Damage that calls for a snapshot.
    pub(crate) scrubbed: Arc<ScrubReport>,
}

/// The number of entries applied since the last snapshot.
fn applied_since_snapshot(metrics: &RaftMetrics) -> u64 {
    let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
    index(metrics.last_applied).saturating_sub(index(metrics.snapshot))
}

impl Compaction {
    /// Takes snapshots until the member stops.
    pub(crate) async fn run(self) {
        // Size of the log that is kept after the newest snapshot.
        let mut kept = 0;
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.purge_damaged().await.is_none() {
                return;
            }
            let bytes = self.log.live_bytes();
            kept = bytes.min(kept);
            let metrics = self.raft.metrics().borrow().clone();
            if !self.replaces_damaged(&metrics) && !self.is_due(&metrics, bytes - kept) {
                continue;
            }
            if self.compact(&metrics).await.is_none() {
                return;
            }
            kept = self.log.live_bytes();
        }
    }

    fn is_due(&self, metrics: &RaftMetrics, grown: u64) -> bool {
        let entries = applied_since_snapshot(metrics);
        if entries == 0 {
            return false;
        }
        let newest = self.snapshots.newest();
        let size = newest
            .and_then(|newest| self.snapshots.bytes(newest).ok())
            .unwrap_or(0);
        let worthwhile = size <= SMALL_SNAPSHOT || grown >= size / GROWTH;
        grown > self.bytes || (entries >= self.entries && worthwhile)
    }

    /// Whether a snapshot is needed to replace something damaged. openraft takes none if nothing
    /// was applied since the last one.
    fn replaces_damaged(&self, metrics: &RaftMetrics) -> bool {
        let applied = metrics.last_applied.map(|id| id.index);
        let frees_log = |upto| applied >= Some(upto) && !self.snapshots.contain(upto);
        applied_since_snapshot(metrics) > 0
            && (self.scrubbed.wants_snapshot()
                || self.scrubbed.wants_purge().is_some_and(frees_log))
    }

    /// Purges a damaged part of the log as soon as a snapshot includes it. `None` if Raft has
    /// stopped.
    async fn purge_damaged(&self) -> Option<()> {
        if let Some(upto) = self.scrubbed.wants_purge()
            && self.snapshots.contain(upto)
        {
            self.raft.trigger().purge_log(upto).await.ok()?;
            self.scrubbed.purged();
        }
        Some(())
    }

    /// Takes a snapshot, and purges the log up to the previous one. `None` if Raft has stopped.
    async fn compact(&self, metrics: &RaftMetrics) -> Option<()> {
        self.raft.trigger().snapshot().await.ok()?;
        let waiting = self.raft.wait(Some(PATIENCE));
        let applied = metrics.last_applied;
        let taken = waiting.metrics(
            |metrics| metrics.snapshot >= applied,
            "the snapshot that shortens the log",
        );
        if taken.await.is_err() {
            return Some(());
        }
        self.scrubbed.snapshot_taken();
        if let Some(upto) = self.snapshots.second_newest() {
            self.raft.trigger().purge_log(upto).await.ok()?;
        }
        Some(())
    }
}

/// Damage found, and progress made, since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    /// When the last full check ended, in seconds since the Unix epoch; 0 if there was none.
    pub finished: u64,
    /// Bytes read.
    pub bytes: u64,
    /// The number of damaged snapshot files.
    pub snapshots: u64,
    /// The number of times that the log was damaged.
    pub log: u64,
    /// The number of times that the registry's tables were damaged.
    pub tables: u64,
}

impl ScrubCounts {
    /// How often damage was found, in total.
    pub fn damage(&self) -> u64 {
        self.snapshots + self.log + self.tables
    }
}

/// Counts damage, and records which repairs are pending.
#[derive(Debug, Default)]
pub(crate) struct ScrubReport {
    counts: Mutex<ScrubCounts>,
    /// Whether a new snapshot is needed.
    snapshot_wanted: AtomicBool,
    /// The last entry to purge, plus one; 0 for none.
    purge: AtomicU64,
    tables_damaged: AtomicBool,
}

impl ScrubReport {
    pub(crate) fn counts(&self) -> ScrubCounts {
        *self.counts.lock()
    }

    fn count(&self, count: impl FnOnce(&mut ScrubCounts)) {
        count(&mut self.counts.lock());
    }

    /// Records that a snapshot file was damaged and is no longer used.
    pub(crate) fn snapshot_damaged(&self) {
        self.count(|counts| counts.snapshots += 1);
        self.snapshot_wanted.store(true, Ordering::Release);
    }

    /// Whether a new snapshot is needed.
    pub(crate) fn wants_snapshot(&self) -> bool {
        self.snapshot_wanted.load(Ordering::Acquire)
    }

    /// Records that a snapshot was taken.
    pub(crate) fn snapshot_taken(&self) {
        self.snapshot_wanted.store(false, Ordering::Release);
    }

    /// The log was damaged.
    pub(crate) fn log_damaged(&self) {
        self.count(|counts| counts.log += 1);
    }

    /// The last entry of a damaged part of the log, which must be purged.
    pub(crate) fn wants_purge(&self) -> Option<u64> {
        self.purge.load(Ordering::Acquire).checked_sub(1)
    }

    /// Records that the damaged part of the log was purged.
    pub(crate) fn purged(&self) {
        self.purge.store(0, Ordering::Release);
    }

    /// Records that the tables cannot be read. They are rewritten before the next snapshot.
    pub(crate) fn tables_damaged(&self) {
        self.count(|counts| counts.tables += 1);
        self.tables_damaged.store(true, Ordering::Release);
    }

    /// The tables were rewritten.
    pub(crate) fn tables_replaced(&self) {
        self.tables_damaged.store(false, Ordering::Release);
    }

    /// Returns whether the tables must be rewritten, and clears the flag. The caller must then rewrite them.
    pub(crate) fn take_tables_damaged(&self) -> bool {
        self.tables_damaged.swap(false, Ordering::AcqRel)
    }
}

/// Checks the snapshot files and the log for damage.
#[derive(Clone)]
pub(crate) struct Scrub {
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) report: Arc<ScrubReport>,
    /// Interval between two checks; zero disables them.
    pub(crate) interval: Duration,
    pub(crate) stop: CancellationToken,
}

impl Scrub {
    /// Checks everything now, and again after each interval.
    pub(crate) async fn run(self) {
        while !self.interval.is_zero() {
            let scrub = self.clone();
            let read = tokio::task::spawn_blocking(move || scrub.read_all()).await;
            let mut pause = self.interval;
            if let Ok(Err(error)) = read {
                tracing::warn!(%error, "could not check the data on disk");
                if error.is_shortage() {
                    pause = pause.min(SCRUB_RETRY_INTERVAL);
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn read_all(&self) -> Result<()> {
        let stopped = || self.stop.is_cancelled();
        let mut pace = Pace::new(BYTES_PER_SECOND, &stopped);
        let read = self.read_files(&mut pace);
        let bytes = pace.bytes();
        self.report.count(|counts| counts.bytes += bytes);
        if stopped() {
            return Ok(());
        }
        read?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.report.count(|counts| counts.finished = now.as_secs());
        tracing::debug!(bytes, "checked the data on disk");
        Ok(())
    }

    fn read_files(&self, pace: &mut Pace<'_>) -> Result<()> {
        for index in self.snapshots.newest_first() {
            let Err(error) = self.snapshots.check(index, pace) else {
                continue;
            };
            // The file may have been removed meanwhile, as the oldest one.
            if !self.snapshots.newest_first().contains(&index) {
                continue;
            }
            if !error.is_damage() {
                return Err(error);
            }
            tracing::error!(
                index,
                %error,
                "a snapshot file is damaged: taking a new one; check this member's disk"
            );
            self.snapshots.set_aside(index);
            self.report.snapshot_damaged();
        }
        let Some(damage) = self.log.scrub(pace)? else {
            return Ok(());
        };
        tracing::error!(
            damage,
            "the log is damaged: purging that part after a new snapshot; check this member's disk"
        );
        self.report.log_damaged();
        let last = self.log.begin_segment()?;
        let upto = last.map_or(0, |last| last.saturating_add(1));
        self.report.purge.store(upto, Ordering::Release);
        Ok(())
    }
}
