//! Checks the data on disk for damage, about once a day.
//!
//! A member rarely reads what it has written, so damage would otherwise surface too late: at the next start, or when a
//! peer needs the entries. Until then nothing is lost, since the registry is also in memory, from which
//! [`repair`](super::repair) replaces what is damaged.
//!
//! The tables are read, and checked against the state hash, whenever a snapshot is taken.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raftlookupd_storage::Result;
use raftlookupd_storage::fs::throttle::Throttle;
use raftlookupd_storage::snapshot::SnapshotFiles;
use raftlookupd_storage::wal::RaftLog;
use tokio_util::sync::CancellationToken;

/// The rate limit for reading, which is a small part of a disk's throughput.
const MAX_SCRUB_BYTES_PER_SECOND: u64 = 16 << 20;

/// Pause before retrying a check that a resource shortage has interrupted.
const SCRUB_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Damage found, and progress made, since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    /// When the last full check ended, in seconds since the Unix epoch; 0 if there was none.
    pub last_finished_at: u64,
    /// Bytes read.
    pub bytes_read: u64,
    /// The number of damaged snapshot files.
    pub damaged_snapshots: u64,
    /// The number of times that the log was damaged.
    pub log_damage: u64,
    /// The number of times that the registry's tables were damaged.
    pub table_damage: u64,
}

impl ScrubCounts {
    /// How often damage was found, in total.
    pub fn total_damage(&self) -> u64 {
        self.damaged_snapshots + self.log_damage + self.table_damage
    }
}

/// Counts damage, and records whether the tables must be rewritten.
#[derive(Debug, Default)]
pub(crate) struct ScrubReport {
    counts: Mutex<ScrubCounts>,
    tables_damaged: AtomicBool,
}

impl ScrubReport {
    pub(crate) fn counts(&self) -> ScrubCounts {
        *self.counts.lock()
    }

    /// Records that a snapshot file was damaged and is no longer used.
    pub(crate) fn record_snapshot_damage(&self) {
        self.counts.lock().damaged_snapshots += 1;
    }

    /// Records that the log, or a small file beside it, was damaged or lost.
    pub(crate) fn record_log_damage(&self) {
        self.counts.lock().log_damage += 1;
    }

    /// Records that the tables cannot be read. They are rewritten before the next snapshot.
    pub(crate) fn record_table_damage(&self) {
        self.counts.lock().table_damage += 1;
        self.tables_damaged.store(true, Ordering::Release);
    }

    pub(crate) fn clear_table_damage(&self) {
        self.tables_damaged.store(false, Ordering::Release);
    }

    /// Whether the tables must be rewritten.
    pub(crate) fn are_tables_damaged(&self) -> bool {
        self.tables_damaged.load(Ordering::Acquire)
    }
}

/// Checks the snapshot files and the log for damage.
#[derive(Clone)]
pub(crate) struct Scrubber {
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) report: Arc<ScrubReport>,
    /// Interval between two checks; zero disables them.
    pub(crate) interval: Duration,
    pub(crate) stop: CancellationToken,
}

impl Scrubber {
    /// Checks everything now, and again after each interval.
    pub(crate) async fn run(self) {
        while !self.interval.is_zero() {
            let scrubber = self.clone();
            let read = tokio::task::spawn_blocking(move || scrubber.scrub_once()).await;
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

    fn scrub_once(&self) -> Result<()> {
        let stopped = || self.stop.is_cancelled();
        let mut throttle = Throttle::new(MAX_SCRUB_BYTES_PER_SECOND, &stopped);
        let read = self.verify_files(&mut throttle);
        let bytes = throttle.bytes_read();
        self.report.counts.lock().bytes_read += bytes;
        if stopped() {
            return Ok(());
        }
        read?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.report.counts.lock().last_finished_at = now.as_secs();
        tracing::debug!(bytes, "checked the data on disk");
        Ok(())
    }

    fn verify_files(&self, throttle: &mut Throttle<'_>) -> Result<()> {
        for index in self.snapshots.newest_first() {
            let Err(error) = self.snapshots.verify(index, throttle) else {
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
            self.report.record_snapshot_damage();
        }
        self.log.scrub(throttle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::run_in_real_time;
    use crate::tests::follower::Follower;

    /// A member with snapshots of entries 1 and 2, and its scrubber.
    async fn setup() -> (Follower, Scrubber) {
        let member = Follower::start().await;
        member.snapshot_next().await;
        member.snapshot_next().await;
        let scrubber = Scrubber {
            log: member.store.log(),
            snapshots: member.store.snapshots(),
            report: Arc::default(),
            interval: Duration::ZERO,
            stop: CancellationToken::new(),
        };
        (member, scrubber)
    }

    #[test]
    fn every_damaged_snapshot_file_is_set_aside() {
        run_in_real_time(async {
            for (damaged, intact) in [(&[1][..], &[2][..]), (&[1, 2], &[])] {
                let (member, scrubber) = setup().await;
                for index in damaged {
                    member.damage_snapshot(*index);
                }
                scrubber.scrub_once().unwrap();
                assert_eq!(scrubber.snapshots.newest_first(), intact);
                let counts = scrubber.report.counts();
                assert_eq!(counts.damaged_snapshots, damaged.len() as u64);
            }
        });
    }

    #[test]
    fn a_check_that_is_stopped_finds_no_damage_and_does_not_count() {
        run_in_real_time(async {
            let (_member, scrubber) = setup().await;
            scrubber.stop.cancel();
            scrubber.scrub_once().unwrap();
            assert_eq!(scrubber.snapshots.newest_first(), [2, 1]);
            assert_eq!(scrubber.report.counts(), ScrubCounts::default());
        });
    }
}
