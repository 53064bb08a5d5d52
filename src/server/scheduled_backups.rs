//! Writes scheduled backups while this member leads, and removes old ones.
//!
//! File names contain the time of the backup, so a new leader or a restarted member continues the schedule if it uses
//! the same directory. The names begin with the cluster id, so backups of other clusters, such as the one that this
//! cluster was restored from, are never removed.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, NaiveDateTime};
use raftlookupd_raft::health::MAX_QUORUM_AGE;
use raftlookupd_raft::storage::backup::BackupOrigin;
use raftlookupd_raft::storage::fs::durable::TEMP_SUFFIX;
use raftlookupd_raft::{Error, NodeHandle};

use crate::config::BackupSchedule;
use crate::metrics::Metrics;
use crate::text::durations::{to_millis, unix_millis};
use crate::version;

/// Interval between checks whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of the barrier before a backup.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after a failed backup. Only another attempt shows that the cause is gone, and the alarm must end within 15
/// seconds of a repair.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Interval between a follower's checks of its directory, and between reports of an unusable directory.
const DIR_CHECK_INTERVAL: Duration = Duration::from_secs(60);

const EXTENSION: &str = ".backup";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The scheduled backups of one member.
pub(super) struct ScheduledBackups {
    pub(super) schedule: BackupSchedule,
    pub(super) node: NodeHandle,
    pub(super) metrics: Arc<Metrics>,
}

impl ScheduledBackups {
    /// Runs while the member runs. A follower only checks its directory, because it may become the leader later.
    pub(super) async fn run(self) {
        let prefix = file_prefix(&self.node.status().cluster_id);
        let (mut failed, mut checked, mut is_unusable) = (None, None, false);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_leader = self.node.leads_with_quorum(MAX_QUORUM_AGE);
            let delay = if failed.is_some() && !is_unusable {
                RETRY_DELAY
            } else {
                DIR_CHECK_INTERVAL
            };
            let recent = |at: Option<Instant>| {
                at.is_some_and(|at| at.elapsed() < delay.min(self.schedule.interval))
            };
            // An operator who has just created the directory should not have to wait for the retry delay.
            let is_usable_again = is_unusable && self.newest_backup_time(&prefix).await.is_ok();
            if !is_usable_again && (recent(failed) || !is_leader && recent(checked)) {
                continue;
            }
            let newest = self.newest_backup_time(&prefix).await;
            is_unusable = newest.is_err();
            let done = match newest {
                Ok(newest) if is_leader => self.take_if_due(&prefix, newest).await,
                other => other.map(drop),
            };
            checked = Some(Instant::now());
            failed = done.is_err().then(Instant::now);
            if let Err(reason) = &done {
                let dir = self.schedule.dir.display().to_string();
                if is_leader {
                    self.metrics.backups.record_failure();
                    tracing::warn!(folder = dir, reason, "a scheduled backup failed; retrying");
                } else {
                    tracing::warn!(
                        folder = dir,
                        reason,
                        "this member could not write scheduled backups"
                    );
                }
            }
            self.node.report_backup_error(done.err());
        }
    }

    /// A backup with a later time than this was taken with a wrong clock. The margin allows for the cluster's time
    /// going back a little.
    fn max_plausible_time(&self) -> u64 {
        let interval = to_millis(self.schedule.interval);
        self.node.now().saturating_add(interval)
    }

    /// The time of the newest backup in the directory, in milliseconds.
    async fn newest_backup_time(&self, prefix: &str) -> Result<Option<u64>, String> {
        let max_plausible_time = self.max_plausible_time();
        let names = spawn_blocking_in_dir(&self.schedule.dir, prefix, move |dir, prefix| {
            let names = list_backups(dir, prefix, max_plausible_time)?;
            // A follower would otherwise find out only when it leads.
            let writable = rustix::fs::access(dir, rustix::fs::Access::WRITE_OK);
            writable.map_err(|error| format!("cannot write to {}: {error}", dir.display()))?;
            Ok(names)
        })
        .await?;
        let newest = names
            .last()
            .and_then(|name| taken_at(name, prefix))
            .filter(|newest| *newest < max_plausible_time);
        if let Some(newest) = newest {
            self.record_backup(newest);
        }
        Ok(newest)
    }

    /// Records the time of the newest backup by the wall clock, with which Prometheus compares it. The cluster's time
    /// can be days behind after a suspend.
    fn record_backup(&self, cluster_time: u64) {
        let wall_time = cluster_time
            .saturating_add(unix_millis())
            .saturating_sub(self.node.now());
        self.metrics.backups.record_success(wall_time / 1000);
    }

    async fn take_if_due(&self, prefix: &str, newest: Option<u64>) -> Result<(), String> {
        let now = self.node.now();
        let interval = self.schedule.interval.as_millis();
        if newest.is_some_and(|newest| u128::from(now.abs_diff(newest)) < interval) {
            return Ok(());
        }
        let dir = &self.schedule.dir;
        let started_at = Instant::now();
        let (path, bytes) = match self.take_backup(prefix).await {
            // These errors say nothing about backups. The backup stays due, so the next poll tries again.
            Err(Error::NoQuorum | Error::Loading | Error::Stopping) => return Ok(()),
            taken => taken.map_err(|error| error.to_string())?,
        };
        let taken_ms = started_at.elapsed().as_millis();
        let (keep, max_plausible_time) = (self.schedule.keep, self.max_plausible_time());
        let removed = spawn_blocking_in_dir(dir, prefix, move |dir, prefix| {
            prune(dir, prefix, keep, max_plausible_time)
        })
        .await?;
        self.record_backup(self.node.now());
        tracing::info!(
            file = %path.display(),
            bytes,
            taken_ms,
            removed,
            "scheduled backup written"
        );
        Ok(())
    }

    async fn take_backup(&self, prefix: &str) -> Result<(PathBuf, u64), Error> {
        self.node.barrier(BARRIER_TIMEOUT).await?;
        let taken = self
            .node
            .backup(version::RAFTLOOKUPD_VERSION, false)
            .await?;
        let path = self.schedule.dir.join(file_name(prefix, &taken.origin));
        let bytes = taken.total_bytes();
        taken.write(&path).await?;
        Ok((path, bytes))
    }
}

/// Accesses the backup directory on a blocking thread: a network share may hang, and clients must not wait for it.
async fn spawn_blocking_in_dir<T: Send + 'static>(
    dir: &Path,
    prefix: &str,
    work: impl FnOnce(&Path, &str) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let (dir, prefix) = (dir.to_path_buf(), prefix.to_string());
    let done = tokio::task::spawn_blocking(move || work(&dir, &prefix)).await;
    done.unwrap_or_else(|error| Err(error.to_string()))
}

fn file_prefix(cluster_id: &str) -> String {
    let short = cluster_id.get(..8).unwrap_or(cluster_id);
    format!("raftlookupd-{short}-")
}

/// Returns a file name that sorts by time.
fn file_name(prefix: &str, origin: &BackupOrigin) -> String {
    let time = i64::try_from(origin.taken_at)
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or_default()
        .format(TIME_FORMAT);
    format!("{prefix}{time}-{:016}{EXTENSION}", origin.index)
}

/// Returns the time of the backup with this name, in milliseconds.
fn taken_at(name: &str, prefix: &str) -> Option<u64> {
    let (time, _) = name.strip_prefix(prefix)?.split_once('-')?;
    let time = NaiveDateTime::parse_from_str(time, TIME_FORMAT).ok()?;
    time.and_utc().timestamp_millis().try_into().ok()
}

/// Lists the backups of a cluster in a directory, oldest first. Backups with an implausibly late time count as the
/// oldest: otherwise they would remain, and every new backup would be removed.
fn list_backups(dir: &Path, prefix: &str, max_plausible_time: u64) -> Result<Vec<String>, String> {
    let unreadable = |error: std::io::Error| format!("cannot read {}: {error}", dir.display());
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let dir = dir.display();
            return Err(format!(
                "{dir} does not exist: create it, or correct --backup-folder"
            ));
        }
        entries => entries.map_err(unreadable)?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry
            .map_err(unreadable)?
            .file_name()
            .to_string_lossy()
            .into_owned();
        if name.ends_with(EXTENSION) && taken_at(&name, prefix).is_some() {
            names.push(name);
        }
    }
    names.sort_by_cached_key(|name| {
        let is_plausible = taken_at(name, prefix).is_some_and(|taken| taken < max_plausible_time);
        (is_plausible, name.clone())
    });
    Ok(names)
}

/// Removes all but the newest backups, and incomplete ones. Returns how many backups were removed.
fn prune(dir: &Path, prefix: &str, keep: usize, max_plausible_time: u64) -> Result<usize, String> {
    let names = list_backups(dir, prefix, max_plausible_time)?;
    let surplus = names.len().saturating_sub(keep);
    for name in &names[..surplus] {
        remove_if_exists(&dir.join(name))?;
    }
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix) && name.ends_with(TEMP_SUFFIX) {
            remove_if_exists(&entry.path())?;
        }
    }
    Ok(surplus)
}

fn remove_if_exists(path: &Path) -> Result<(), String> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(format!("cannot remove {}: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_contain_the_time_and_the_cluster() {
        let origin = BackupOrigin {
            cluster: 0,
            member: "a".into(),
            index: 1234,
            term: 1,
            state_hash: 0,
            taken_at: 1_800_000_000_999,
            stale: false,
        };
        let prefix = file_prefix("0123456789abcdef");
        let name = file_name(&prefix, &origin);
        assert_eq!(
            name,
            "raftlookupd-01234567-20270115T080000Z-0000000000001234.backup"
        );
        assert_eq!(taken_at(&name, &prefix), Some(1_800_000_000_000));
        for other in ["", "raftlookupd-01234567-x-1.backup", "notes.backup"] {
            assert_eq!(taken_at(other, &prefix), None);
        }
        assert_eq!(taken_at(&name, "raftlookupd-76543210-"), None);
    }

    /// The runtime has one thread.
    #[tokio::test]
    async fn unresponsive_directory_does_not_block_the_runtime() {
        let (respond, responds) = std::sync::mpsc::channel();
        let slow = move |_: &Path, _: &str| responds.recv().map_err(|error| error.to_string());
        let other = async { respond.send(7) };
        let (looked, others) = tokio::join!(spawn_blocking_in_dir(Path::new("/"), "", slow), other);
        assert_eq!((looked, others), (Ok(7), Ok(())));
    }

    #[test]
    fn only_old_and_incomplete_backups_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let prefix = "raftlookupd-01234567-";
        let own =
            |second: u32| format!("{prefix}20270115T0800{second:02}Z-0000000000000001.backup");
        let other = "raftlookupd-76543210-20200115T080000Z-0000000000000001.backup".to_string();
        let unfinished = own(9) + TEMP_SUFFIX;
        let all = [
            own(1),
            own(2),
            own(3),
            other.clone(),
            unfinished,
            "my.backup".into(),
        ];
        for name in &all {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        assert_eq!(prune(dir.path(), prefix, 2, u64::MAX), Ok(1));
        let mut left: Vec<String> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        left.sort();
        assert_eq!(left, ["my.backup".to_string(), own(2), own(3), other]);
        // The newest name is from a clock that was ahead.
        let max_plausible_time = taken_at(&own(3), prefix).unwrap();
        assert_eq!(prune(dir.path(), prefix, 1, max_plausible_time), Ok(1));
        assert_eq!(
            list_backups(dir.path(), prefix, max_plausible_time),
            Ok(vec![own(2)])
        );
        let missing = list_backups(&dir.path().join("missing"), prefix, 0).unwrap_err();
        assert!(missing.ends_with("missing does not exist: create it, or correct --backup-folder"));
    }

    #[test]
    fn files_with_similar_names_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let names = [
            "raftlookupd-01234567-20270115T080000Z-1.backup.gz".into(),
            "raftlookupd-01234567-before-upgrade.backup".into(),
            "old-raftlookupd-01234567-20270115T080000Z-1.backup".into(),
            format!("raftlookupd-01234568-20270115T080000Z-1.backup{TEMP_SUFFIX}"),
        ];
        for name in &names {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        prune(dir.path(), "raftlookupd-01234567-", 0, u64::MAX).unwrap();
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), names.len());
    }

    #[tokio::test]
    async fn a_failed_backup_is_an_error_and_removes_no_older_one() {
        let [data, dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        // A new name has more digits than these, and so exceeds the limit of 255 bytes.
        let prefix = "x".repeat(225);
        for day in 1..=2 {
            let name = format!("{prefix}2020010{day}T080000Z-1.backup");
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        let backups = ScheduledBackups {
            schedule: BackupSchedule {
                dir: dir.path().into(),
                interval: Duration::from_secs(3600),
                keep: 1,
            },
            node: crate::tests::start_single_node(data.path()).await,
            metrics: Arc::new(Metrics::new()),
        };
        // On a busy machine, the barrier may fail, which only postpones the backup.
        let mut has_failed = false;
        for _ in 0..10 {
            has_failed = has_failed || backups.take_if_due(&prefix, None).await.is_err();
        }
        assert!(has_failed);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 2);
        backups.node.shutdown().await;
    }
}
