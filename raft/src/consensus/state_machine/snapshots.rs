//! Takes, opens and installs the snapshots of the state machine.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::{AnyError, ErrorSubject, ErrorVerb, RaftSnapshotBuilder, StorageIOError};
use raftlookupd_storage::checkpoint::FrozenCheckpoint;
use raftlookupd_storage::snapshot::{SnapshotFiles, SnapshotHeader};
use raftlookupd_storage::{Error, ErrorClass, Result};

use super::{RaftResult, StateMachine, storage_error};
use crate::async_file::AsyncFile;
use crate::consensus::applied_state::AppliedState;
use crate::consensus::blocking::block_in_place;
use crate::consensus::checkpoint::{FREEZE_POLL_INTERVAL, record_table_damage};
use crate::consensus::observer::{self, Observation};
use crate::maintenance::scrub::ScrubReport;
use crate::types::{LeaderId, Snapshot, SnapshotMeta, TypeConfig};

/// Interval between attempts while file descriptors, memory or disk space are short.
const SHORTAGE_RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl StateMachine {
    pub(super) async fn install_snapshot_file(
        &mut self,
        meta: &SnapshotMeta,
        mut file: std::fs::File,
    ) -> Result<()> {
        self.checkpoint_writer.wait_for_write().await?;
        let decoded = block_in_place(|| self.snapshots.read_received(&mut file))?;
        let applied_state = AppliedState::decode(&decoded.applied_state)?;
        let announced = meta.last_log_id;
        let Some(last) = announced.filter(|_| announced == applied_state.last_applied) else {
            return Err(Error::Encoding {
                what: "a snapshot",
                reason: "its position differs from the announced one".into(),
            });
        };
        // The file comes first. Once it exists, a restart rebuilds the tables if they are older or incomplete.
        retry_during_shortage(|| self.snapshots.install_received(&mut file, last.index)).await?;
        observer::report(|| Observation::SnapshotInstalled);
        self.checkpoint_writer
            .install(&decoded.db, &decoded.applied_state)
            .await?;
        retry_during_shortage(|| self.store_next_incarnation(&decoded.db)).await?;
        block_in_place(|| {
            self.applied_state = applied_state;
            let replaced = self.replace_registry(decoded.db);
            self.publish_applied();
            self.state.wake_all_watchers();
            drop(replaced);
            drop(file);
            Ok(())
        })
    }

    /// Opens the newest snapshot after verifying it, since a damaged snapshot would stop the peer that installs it.
    /// Takes a new snapshot if the file cannot be used or all files were damaged, because openraft stops the member if
    /// a peer needs a snapshot and there is none. During a shortage, the result has no position, and is not sent.
    pub(super) fn open_current_snapshot(&self) -> Result<Option<Snapshot>> {
        let opened = match self.snapshots.newest() {
            Some(newest) => match self.snapshots.open_checked(newest) {
                Ok(opened) => Ok(opened),
                Err(error) => {
                    self.discard_snapshot_file(newest, error)?;
                    self.take_snapshot_now()
                }
            },
            None if self.snapshots.all_damaged() => self.take_snapshot_now(),
            None => return Ok(None),
        };
        let (file, header) = match opened {
            // A full disk may stay full, and a backup that waited here would keep deletions from being applied.
            Err(error) if error.is_shortage() => {
                tracing::warn!(%error, "cannot replace a damaged snapshot file now");
                return snapshot_without_file(SnapshotMeta::default()).map(Some);
            }
            opened => opened?,
        };
        Ok(Some(Snapshot {
            meta: snapshot_meta(&AppliedState::decode(&header.applied_state)?),
            snapshot: Box::new(AsyncFile::new(file)),
        }))
    }

    /// Handles a snapshot file that cannot be opened. Fails if a new file would not help.
    fn discard_snapshot_file(&self, index: u64, error: Error) -> Result<()> {
        match error.class() {
            ErrorClass::ResourceShortage => return Err(error),
            ErrorClass::Damage => {
                tracing::warn!(index, %error, "a snapshot file is damaged: taking a new one");
                self.snapshots.set_aside(index);
                self.scrub_report.record_snapshot_damage();
            }
            ErrorClass::Fatal => {
                tracing::warn!(index, %error, "a snapshot file cannot be used: taking a new one");
            }
        }
        Ok(())
    }

    /// Takes a snapshot of everything applied, and opens it.
    fn take_snapshot_now(&self) -> Result<(std::fs::File, SnapshotHeader)> {
        let index = applied_index(&self.applied_state);
        let write = |frozen: FrozenCheckpoint| frozen.write_snapshot(&self.snapshots, index);
        if let Err(error) = write(self.freeze_blocking()?) {
            record_table_damage(&self.scrub_report, error)?;
            write(self.freeze_blocking()?)?;
        }
        self.snapshots.open_checked(index)
    }

    /// Freezes the tables, waiting while another snapshot holds them frozen.
    fn freeze_blocking(&self) -> Result<FrozenCheckpoint> {
        let applied_state = self.applied_state.encode()?;
        loop {
            if let Some(frozen) = self.checkpoint_writer.freeze(&applied_state)? {
                return Ok(frozen);
            }
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
    }

    pub(super) async fn freeze(&mut self) -> Result<Option<FrozenCheckpoint>> {
        self.checkpoint_writer.wait_for_write().await?;
        let applied_state = self.applied_state.encode()?;
        block_in_place(|| self.checkpoint_writer.freeze(&applied_state))
    }
}

/// Copies the registry, as of the builder's creation, into a file.
pub struct SnapshotBuilder {
    /// The frozen tables, or why they could not be frozen; `None` after they were copied.
    pub(super) frozen: Option<Result<Option<FrozenCheckpoint>>>,
    pub(super) snapshots: SnapshotFiles,
    pub(super) meta: SnapshotMeta,
    pub(super) scrub_report: Arc<ScrubReport>,
}

impl SnapshotBuilder {
    /// Writes the file. Returns the position to report to openraft: that of the new snapshot, or
    /// none during a shortage or if the tables are damaged. The log is then kept for longer.
    fn write(
        frozen: Result<Option<FrozenCheckpoint>>,
        snapshots: &SnapshotFiles,
        meta: SnapshotMeta,
        scrub_report: &ScrubReport,
    ) -> Result<SnapshotMeta> {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let Some(frozen) = frozen
            .inspect_err(|_| snapshots.record_failure())
            .transpose()
        else {
            return Ok(SnapshotMeta::default());
        };
        match frozen.and_then(|frozen| frozen.write_snapshot(snapshots, index)) {
            Ok(bytes) => {
                tracing::info!(
                    index,
                    bytes,
                    "snapshot taken: older log entries can be purged"
                );
                return Ok(meta);
            }
            Err(error) if error.is_shortage() => {
                tracing::warn!(%error, "no snapshot taken; retrying");
            }
            Err(error) => record_table_damage(scrub_report, error)?,
        }
        Ok(SnapshotMeta::default())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    /// openraft uses only the metadata that a build returns, so the file is not opened.
    async fn build_snapshot(&mut self) -> RaftResult<Snapshot> {
        let (snapshots, meta) = (self.snapshots.clone(), self.meta.clone());
        let frozen = self.frozen.take().unwrap_or(Ok(None));
        let scrub_report = self.scrub_report.clone();
        let built = tokio::task::spawn_blocking(move || {
            Self::write(frozen, &snapshots, meta, &scrub_report)
        });
        let subject = ErrorSubject::Snapshot(Some(self.meta.signature()));
        let built = built.await.map_err(|error| {
            StorageIOError::new(subject.clone(), ErrorVerb::Write, AnyError::new(&error))
        })?;
        let failed = |error| storage_error(subject.clone(), ErrorVerb::Write, &error);
        let meta = built.map_err(failed)?;
        let built = retry_during_shortage(|| snapshot_without_file(meta.clone()));
        built.await.map_err(failed)
    }
}

/// A snapshot of which only the metadata is used.
fn snapshot_without_file(meta: SnapshotMeta) -> Result<Snapshot> {
    let null = Path::new("/dev/null");
    let empty_file = std::fs::File::open(null).map_err(Error::io("open", null))?;
    Ok(Snapshot {
        meta,
        snapshot: Box::new(AsyncFile::new(empty_file)),
    })
}

/// Repeats a blocking attempt until the end of a [resource shortage](ErrorClass::ResourceShortage). openraft stops the
/// member at any error of the state machine, so a call that cannot report a temporary failure has to wait.
pub(super) async fn retry_during_shortage<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut is_logged = false;
    loop {
        match block_in_place(&mut attempt) {
            Err(error) if error.is_shortage() => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(%error, "a snapshot is delayed by a resource shortage; retrying");
                }
                tokio::time::sleep(SHORTAGE_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

pub(super) fn applied_index(applied_state: &AppliedState) -> u64 {
    applied_state.last_applied.map_or(0, |id| id.index)
}

pub(super) fn snapshot_meta(applied_state: &AppliedState) -> SnapshotMeta {
    let snapshot_id = applied_state.last_applied.map_or_else(String::new, |id| {
        let LeaderId { term, node_id } = id.leader_id;
        format!("{term}-{node_id}-{}", id.index)
    });
    SnapshotMeta {
        last_log_id: applied_state.last_applied,
        last_membership: applied_state.membership.clone(),
        snapshot_id,
    }
}
