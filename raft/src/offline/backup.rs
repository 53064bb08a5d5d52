//! Takes a backup of a running member: a snapshot of everything applied so far, and a header that
//! describes its origin.
//!
//! The snapshot is an ordinary one: taken in the background, without a second copy of the registry
//! in memory, and reused if nothing was applied since the last one. The backup is sent from that
//! file, so a slow reader delays nothing.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use raftlookupd_storage::backup::{BackupOrigin, encode_header};
use raftlookupd_storage::fs::durable::AtomicFile;
use raftlookupd_storage::registry::values::UnixMillis;
use raftlookupd_storage::snapshot::SnapshotFiles;
use tokio::time::Instant;

use crate::consensus::applied_state::AppliedState;
use crate::error::{Error, Result};
use crate::runtime::run_blocking;
use crate::types::{LogId, Raft};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between requests for the snapshot: openraft ignores one while it takes another.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A backup fails after this many snapshots could not be written, so that the client can try another member. By then,
/// the member has measured its disk again, and can report that it is full.
const MAX_FAILED_SNAPSHOTS: u64 = 3;

const CANNOT_BE_WRITTEN: &str = "the snapshot for a backup cannot be written; see the log";

/// A backup that is ready to be copied: the header, then the file.
#[derive(Debug)]
pub struct ReadyBackup {
    /// The header, which precedes the snapshot.
    pub header: Vec<u8>,
    /// The snapshot, positioned at its beginning. The file may have been unlinked since.
    pub snapshot: File,
    /// The snapshot's length.
    pub snapshot_bytes: u64,
    /// The origin, as described in the header.
    pub origin: BackupOrigin,
}

/// The origin of a backup, as far as the caller knows it.
#[derive(Debug, Clone)]
pub(crate) struct BackupSource {
    pub(crate) cluster: u128,
    pub(crate) member: String,
    pub(crate) software: &'static str,
    pub(crate) now: UnixMillis,
    pub(crate) stale: bool,
}

/// Takes a backup that includes this log entry.
pub(crate) async fn take(
    raft: &Raft,
    snapshots: &SnapshotFiles,
    min_log_id: LogId,
    source: BackupSource,
) -> Result<ReadyBackup> {
    let started_at = Instant::now();
    loop {
        wait_for_snapshot(raft, snapshots, min_log_id, started_at).await?;
        let (snapshots, source) = (snapshots.clone(), source.clone());
        let opened = run_blocking(move || open_newest(&snapshots, min_log_id, source)).await;
        match opened {
            Ok(Some(taken)) => return Ok(taken),
            Ok(None) => {}
            Err(Error::Storage(error)) if error.is_shortage() => {
                check_timeout(started_at)?;
                tracing::warn!(%error, "the snapshot for a backup cannot be opened; retrying");
                tokio::time::sleep(SNAPSHOT_RETRY_INTERVAL).await;
                continue;
            }
            // The file was removed meanwhile, or is damaged.
            Err(error) => tracing::warn!(%error, "the snapshot for a backup cannot be read"),
        }
        // Makes the state machine replace the newest file if it is damaged.
        let replaced = raft.get_snapshot().await;
        let replaced = replaced.map_err(|error| Error::Fatal(error.to_string()))?;
        if replaced.is_some_and(|snapshot| snapshot.meta.last_log_id.is_none()) {
            return Err(Error::StorageFailed(CANNOT_BE_WRITTEN.into()));
        }
        check_timeout(started_at)?;
    }
}

/// Waits for a snapshot that includes this entry, and requests one if there is none.
async fn wait_for_snapshot(
    raft: &Raft,
    snapshots: &SnapshotFiles,
    min_log_id: LogId,
    started_at: Instant,
) -> Result<()> {
    let fatal = |error: &dyn std::fmt::Display| Error::Fatal(error.to_string());
    let failed_before = snapshots.counts().failed;
    while raft.metrics().borrow().snapshot < Some(min_log_id) {
        check_timeout(started_at)?;
        if snapshots.counts().failed >= failed_before + MAX_FAILED_SNAPSHOTS {
            return Err(Error::StorageFailed(CANNOT_BE_WRITTEN.into()));
        }
        let requested = raft.trigger().snapshot().await;
        requested.map_err(|error| fatal(&error))?;
        let waiting = raft.wait(Some(SNAPSHOT_RETRY_INTERVAL));
        let taken = waiting.metrics(
            |metrics| metrics.snapshot >= Some(min_log_id),
            "the snapshot for a backup",
        );
        match taken.await {
            Ok(_) | Err(openraft::metrics::WaitError::Timeout(..)) => {}
            Err(error) => return Err(fatal(&error)),
        }
    }
    Ok(())
}

fn check_timeout(started_at: Instant) -> Result<()> {
    if started_at.elapsed() > SNAPSHOT_TIMEOUT {
        let reason = "no snapshot could be taken for a backup";
        return Err(Error::StorageFailed(reason.into()));
    }
    Ok(())
}

/// Opens the newest snapshot; `None` if it does not include the entry.
fn open_newest(
    snapshots: &SnapshotFiles,
    min_log_id: LogId,
    source: BackupSource,
) -> Result<Option<ReadyBackup>> {
    let Some(newest) = snapshots.newest().filter(|at| *at >= min_log_id.index) else {
        return Ok(None);
    };
    let (snapshot, snapshot_header) = snapshots.open_checked(newest)?;
    let applied_state = AppliedState::decode(&snapshot_header.applied_state)?;
    let Some(last) = applied_state.last_applied else {
        return Ok(None);
    };
    let snapshot_bytes = snapshots.file_size(newest)?;
    let origin = BackupOrigin {
        cluster: source.cluster,
        member: source.member,
        index: last.index,
        term: last.leader_id.term,
        state_hash: snapshot_header.state_hash,
        taken_at: source.now,
        stale: source.stale,
    };
    Ok(Some(ReadyBackup {
        header: encode_header(source.software, &origin, snapshot_bytes)?,
        snapshot,
        snapshot_bytes,
        origin,
    }))
}

impl ReadyBackup {
    /// The length of the whole backup.
    pub fn total_bytes(&self) -> u64 {
        self.header.len() as u64 + self.snapshot_bytes
    }

    /// Writes the backup to a file, which gets its name only when it is complete and durable.
    ///
    /// # Errors
    /// [`Error::Storage`] if it cannot be written.
    pub async fn write(self, path: &Path) -> Result<()> {
        let path = path.to_path_buf();
        run_blocking(move || {
            let mut file = AtomicFile::create_shared(&path)?;
            let mut contents = self.header.chain(self.snapshot.take(self.snapshot_bytes));
            let copied = std::io::copy(&mut contents, &mut file);
            copied.map_err(raftlookupd_storage::Error::io("write", file.temp_path()))?;
            Ok(file.commit_on_any_file_system()?)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::backup::BackupReader;

    use super::*;
    use crate::tests::fixtures::run_in_real_time;
    use crate::tests::follower::Follower;

    fn source(stale: bool) -> BackupSource {
        BackupSource {
            cluster: 7,
            member: "m1".into(),
            software: "",
            now: 1,
            stale,
        }
    }

    /// Takes a backup that must include this entry, and returns the origin in its file.
    async fn back_up(member: &Follower, entry: LogId, stale: bool) -> BackupOrigin {
        let backup = take(
            &member.raft,
            &member.store.snapshots(),
            entry,
            source(stale),
        )
        .await;
        let path = member.store.data_path().join("a.backup");
        backup.unwrap().write(&path).await.unwrap();
        let reader = BackupReader::open(File::open(&path).unwrap(), &path).unwrap();
        let origin = reader.origin().clone();
        reader.load().unwrap();
        origin
    }

    #[test]
    fn a_backup_includes_the_last_entry_although_there_is_an_older_snapshot() {
        run_in_real_time(async {
            let member = Follower::start().await;
            for stale in [false, true] {
                let entry = member.apply_next().await;
                let origin = back_up(&member, entry, stale).await;
                assert_eq!((origin.term, origin.index), (1, entry.index));
                assert_eq!((origin.cluster, origin.stale), (7, stale));
            }
        });
    }

    #[test]
    fn an_older_snapshot_does_not_stand_in_for_one_that_was_set_aside() {
        run_in_real_time(async {
            let member = Follower::start().await;
            member.snapshot_next().await;
            member.snapshot_next().await;
            let (snapshots, entry) = (
                member.store.snapshots(),
                member.raft.metrics().borrow().snapshot.unwrap(),
            );
            snapshots.set_aside(entry.index);
            assert!(
                open_newest(&snapshots, entry, source(false))
                    .unwrap()
                    .is_none()
            );
        });
    }
}
