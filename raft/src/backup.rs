//! Takes a backup of a running member: a snapshot of everything applied so far, and a header that
//! describes its origin.
//!
//! The snapshot is an ordinary one: taken in the background, without a second copy of the registry
//! in memory, and reused if nothing was applied since the last one. The backup is sent from that
//! file, so a slow reader delays nothing.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use raftlookupd_storage::backup::{BackupOrigin, encode_header};
use raftlookupd_storage::disk::fs::AtomicFile;
use raftlookupd_storage::registry::values::UnixMillis;
use raftlookupd_storage::snapshots::SnapshotFiles;

use crate::consensus::applied_state::AppliedMark;
use crate::error::{Error, Result};
use crate::node::runtime::blocking;
use crate::types::{LogId, Raft};

const PATIENCE: Duration = Duration::from_secs(120);

/// Interval between requests for the snapshot: openraft ignores one while it takes another.
const AGAIN: Duration = Duration::from_millis(500);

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
pub(crate) struct Source {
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
    wanted: LogId,
    source: Source,
) -> Result<ReadyBackup> {
    let begun = Instant::now();
    loop {
        snapshot_that_has(raft, wanted, begun).await?;
        let (snapshots, source) = (snapshots.clone(), source.clone());
        let opened = blocking(move || open(&snapshots, wanted, source)).await;
        match opened {
            Ok(Some(taken)) => return Ok(taken),
            Ok(None) => {}
            Err(Error::Storage(error)) if error.is_shortage() => {
                check_time(begun)?;
                tracing::warn!(%error, "the snapshot for a backup cannot be opened; retrying");
                tokio::time::sleep(AGAIN).await;
                continue;
            }
            // The file was removed meanwhile, or is damaged.
            Err(error) => tracing::warn!(%error, "the snapshot for a backup cannot be read"),
        }
        // Makes the state machine replace the newest file if it is damaged.
        let replaced = raft.get_snapshot().await;
        replaced.map_err(|error| Error::Fatal(error.to_string()))?;
        check_time(begun)?;
    }
}

/// Waits for a snapshot that includes this entry, and requests one if there is none.
async fn snapshot_that_has(raft: &Raft, wanted: LogId, begun: Instant) -> Result<()> {
    let fatal = |error: &dyn std::fmt::Display| Error::Fatal(error.to_string());
    while raft.metrics().borrow().snapshot < Some(wanted) {
        check_time(begun)?;
        let requested = raft.trigger().snapshot().await;
        requested.map_err(|error| fatal(&error))?;
        let waiting = raft.wait(Some(AGAIN));
        let taken = waiting.metrics(
            |metrics| metrics.snapshot >= Some(wanted),
            "the snapshot for a backup",
        );
        match taken.await {
            Ok(_) | Err(openraft::metrics::WaitError::Timeout(..)) => {}
            Err(error) => return Err(fatal(&error)),
        }
    }
    Ok(())
}

fn check_time(begun: Instant) -> Result<()> {
    if begun.elapsed() > PATIENCE {
        Err(Error::StorageFailed(
            "no snapshot could be taken for a backup".into(),
        ))
    } else {
        Ok(())
    }
}

/// Opens the newest snapshot; `None` if it does not include the entry.
fn open(snapshots: &SnapshotFiles, wanted: LogId, source: Source) -> Result<Option<ReadyBackup>> {
    let Some(newest) = snapshots.newest().filter(|newest| *newest >= wanted.index) else {
        return Ok(None);
    };
    let (snapshot, head) = snapshots.open_verified(newest)?;
    let mark = AppliedMark::decode(&head.applied_state)?;
    let Some(last) = mark.last_applied else {
        return Ok(None);
    };
    let snapshot_bytes = snapshots.file_size(newest)?;
    let origin = BackupOrigin {
        cluster: source.cluster,
        member: source.member,
        index: last.index,
        term: last.leader_id.term,
        state_hash: head.state_hash,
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
    pub fn bytes(&self) -> u64 {
        self.header.len() as u64 + self.snapshot_bytes
    }

    /// Writes the backup to a file, which gets its name only when it is complete and durable.
    ///
    /// # Errors
    /// [`Error::Storage`] if it cannot be written.
    pub async fn write(self, path: &Path) -> Result<()> {
        let path = path.to_path_buf();
        blocking(move || {
            let mut file = AtomicFile::create(&path)?;
            let mut whole = self.header.chain(self.snapshot.take(self.snapshot_bytes));
            let copied = std::io::copy(&mut whole, &mut file);
            copied.map_err(raftlookupd_storage::Error::io("write", file.temp_path()))?;
            Ok(file.commit()?)
        })
        .await
    }
}
