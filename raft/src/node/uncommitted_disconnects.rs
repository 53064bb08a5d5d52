//! Stores the disconnects that this member could not commit: the ends of nsqds' last sessions while there was no
//! quorum.
//!
//! A disconnected nsqd cannot be asked again. Without this file, a member that restarts before the quorum returns would
//! give all of its former nsqds the full grace period, and would list those that are already gone.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::fs::record_file::RecordFile;
use raftlookupd_storage::own_files;
use raftlookupd_storage::registry::values::{ProducerId, UnixMillis};

use crate::error::Result;
use crate::owner::{DisconnectTimes, SharedOwner};
use crate::runtime::run_blocking;

/// Names the file in error messages.
const DESCRIPTION: &str = "the uncommitted disconnects";

/// How long a disconnect may stay uncommitted before it is stored. With a quorum, the commit takes milliseconds.
const PERSIST_DELAY: Duration = Duration::from_millis(250);

/// Pause after a failure. The disk is full, or about to stop the member.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// The stored form.
pub(crate) type StoredDisconnects = Vec<(ProducerId, UnixMillis)>;

/// Keeps the file in sync with the owner's uncommitted disconnects.
pub(crate) struct UncommittedDisconnects {
    owner: SharedOwner,
    file: RecordFile,
    state: Mutex<PersistState>,
}

struct PersistState {
    /// The contents of the file.
    stored: DisconnectTimes,
    /// The disconnects that were uncommitted at the previous check.
    previous: DisconnectTimes,
}

impl UncommittedDisconnects {
    /// Restores the disconnects that an earlier process could not commit. Called before the registry has loaded.
    pub(crate) fn load(data_path: &Path, owner: SharedOwner) -> UncommittedDisconnects {
        let file = RecordFile::new(data_path.join(own_files::UNCOMMITTED_DISCONNECTS_FILE));
        let stored: DisconnectTimes = file.load().and_then(|bytes| match bytes {
            Some(bytes) => decode::<StoredDisconnects>(DESCRIPTION, &bytes),
            None => Ok(StoredDisconnects::new()),
        }).unwrap_or_else(|error| {
            tracing::warn!(%error, "nsqds that disconnected before the restart may stay listed for a minute");
            StoredDisconnects::new()
        }).into_iter().map(|(id, ended)| (Arc::new(id), ended)).collect();
        owner.lock().restore_disconnects(stored.clone());
        let state = Mutex::new(PersistState {
            stored,
            previous: DisconnectTimes::new(),
        });
        UncommittedDisconnects { owner, file, state }
    }

    /// Stores uncommitted disconnects for as long as the member runs.
    pub(crate) async fn persist_periodically(self: Arc<Self>) {
        loop {
            let disconnects = self.clone();
            let stored = run_blocking(move || disconnects.persist(true)).await;
            let pause = match stored {
                Ok(()) => PERSIST_DELAY,
                Err(error) => {
                    tracing::warn!(%error, "could not store which nsqds have disconnected");
                    RETRY_BACKOFF
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Stores all uncommitted disconnects, however recent.
    pub(crate) fn persist_all(&self) -> Result<()> {
        self.persist(false)
    }

    fn persist(&self, only_overdue: bool) -> Result<()> {
        // Held while writing, so that an older state never overwrites a newer one.
        let mut state = self.state.lock();
        let current = self.owner.lock().uncommitted_disconnects();
        let mut wanted = current.clone();
        wanted.retain(|id, _| !only_overdue || state.previous.contains_key(id));
        state.previous = current;
        if state.stored == wanted {
            return Ok(());
        }
        let ended: StoredDisconnects = wanted
            .iter()
            .map(|(id, ended)| ((**id).clone(), *ended))
            .collect();
        let saved = encode(DESCRIPTION, &ended).and_then(|bytes| self.file.save(&bytes));
        if let Err(error) = saved {
            // The old file may name an nsqd that has reconnected since. Removing it works even on a full disk.
            state.stored.clear();
            self.file.remove()?;
            return Err(error.into());
        }
        state.stored = wanted;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outdated_file_that_cannot_be_replaced_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(own_files::UNCOMMITTED_DISCONNECTS_FILE);
        let nsqd = ProducerId {
            broadcast_address: "h1".into(),
            tcp_port: 4150,
        };
        let stored: StoredDisconnects = vec![(nsqd, 1)];
        RecordFile::new(&path)
            .save(&encode(DESCRIPTION, &stored).unwrap())
            .unwrap();
        // This owner has no disconnects, as if the nsqd had reconnected.
        let disconnects = UncommittedDisconnects::load(dir.path(), SharedOwner::default());
        std::fs::create_dir(path.with_extension("tmp")).unwrap();
        disconnects.persist_all().unwrap_err();
        assert!(!path.exists());
    }
}
