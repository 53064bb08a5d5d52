//! Copies the registry, as it was at one moment, into a snapshot file.

use std::io::Write;
use std::path::Path;
use std::sync::atomic::Ordering;

use super::sled_engine::{Engine, catch_corruption};
use super::table::{Record, TableView};
use super::{CheckpointStore, is_mostly_unused, to_corruption};
use crate::error::{Error, Result};
use crate::snapshot::SnapshotFiles;
use crate::snapshot::format::SnapshotWriter;

/// The registry as it was when the tables were frozen. Dropping this unfreezes them.
pub struct FrozenCheckpoint {
    pub(super) store: CheckpointStore,
    pub(super) contents: Contents,
}

pub(super) enum Contents {
    Tables {
        engine: Engine,
        view: TableView,
        state_hash: u128,
        applied_state: Vec<u8>,
    },
    /// The whole snapshot, because the tables are given up.
    Encoded(Vec<u8>),
}

impl FrozenCheckpoint {
    /// Writes a snapshot file of the registry up to the entry at `index`, durably. Returns its
    /// length. Unless they are given up, the tables are durable up to there as well.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the tables are damaged, [`Error::Io`] if the file cannot be written or
    /// the store is being closed.
    pub fn write_snapshot(self, files: &SnapshotFiles, index: u64) -> Result<u64> {
        // The tables are synced first, because tables that end before the newest snapshot are rebuilt after a power
        // failure.
        self.store.sync().inspect_err(|_| files.record_failure())?;
        let contents_bytes = match &self.contents {
            Contents::Tables { engine, .. } => engine.size_on_disk().ok(),
            Contents::Encoded(bytes) => Some(bytes.len() as u64),
        };
        let max_bytes = contents_bytes.unwrap_or(u64::MAX);
        let written = files.write(index, max_bytes, |out, path| self.encode(out, path));
        // Encoding errors and hash mismatches mean that the tables are damaged.
        let length = written.map_err(|error| to_corruption(self.store.0.data_path(), error))?;
        // Only now is the size of the contents known.
        self.store.0.state.lock().is_shrinkable =
            contents_bytes.is_some_and(|bytes| is_mostly_unused(bytes, length));
        Ok(length)
    }

    /// Writes the snapshot, and returns its length. `path` is named in errors.
    fn encode(&self, out: &mut dyn Write, path: &Path) -> Result<u64> {
        let (view, mut writer) = match &self.contents {
            Contents::Encoded(bytes) => {
                out.write_all(bytes).map_err(Error::io("write", path))?;
                return Ok(bytes.len() as u64);
            }
            Contents::Tables {
                view,
                state_hash,
                applied_state,
                ..
            } => (
                view,
                SnapshotWriter::begin(out, path, *state_hash, applied_state)?,
            ),
        };
        let data_path = self.store.0.data_path();
        catch_corruption(data_path, || {
            view.for_each(|record| {
                if self.store.0.is_stopping.load(Ordering::Relaxed) {
                    let stopped = std::io::Error::other("the store is being closed");
                    return Err(Error::io("copy", data_path)(stopped));
                }
                match record {
                    Record::Row(key, value) => writer.write_row(key, value),
                    Record::Topic(name, packed) => writer.write_topic(name, packed),
                }
            })
        })?;
        Ok(writer.finish()?.1)
    }
}

impl Drop for FrozenCheckpoint {
    fn drop(&mut self) {
        if let Contents::Tables { view, .. } = &mut self.contents {
            view.release_index();
        }
        self.store.0.state.lock().is_frozen = false;
    }
}
