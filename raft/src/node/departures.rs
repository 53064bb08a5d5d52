//! Stores the disconnects that this member could not commit: the ends of nsqds' last sessions while there was no
//! quorum.
//!
//! A disconnected nsqd cannot be asked again. Without this file, a member that restarts before the quorum returns would
//! give all of its former nsqds the full grace period, and would list those that are already gone.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::disk::record_file::RecordFile;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::registry::values::{ProducerId, UnixMillis};
use raftlookupd_storage::store::own_files;

use crate::error::Result;
use crate::node::runtime::blocking;
use crate::owner::{Departed, SharedOwner};

/// Names the file in error messages.
const WHAT: &str = "the pending disconnects";

/// How long a disconnect may stay uncommitted before it is stored. With a quorum, the commit takes milliseconds.
const LATE: Duration = Duration::from_millis(250);

/// Pause after a failure. The disk is full, or about to stop the member.
const RETRY: Duration = Duration::from_secs(10);

/// The stored form.
pub(crate) type EndedNsqds = Vec<(ProducerId, UnixMillis)>;

/// Keeps the file in sync with the owner's uncommitted disconnects.
pub(crate) struct Departures {
    owner: SharedOwner,
    file: RecordFile,
    seen: Mutex<Seen>,
}

struct Seen {
    /// The contents of the file.
    stored: Departed,
    /// The disconnects that were uncommitted at the previous check.
    before: Departed,
}

impl Departures {
    /// Restores the disconnects that an earlier process could not commit. Called before the registry has loaded.
    pub(crate) fn load(data_path: &Path, owner: SharedOwner) -> Departures {
        let file = RecordFile::new(data_path.join(own_files::PENDING_DISCONNECTS_FILE));
        let stored: Departed = file.load().and_then(|bytes| match bytes {
            Some(bytes) => decode::<EndedNsqds>(WHAT, &bytes),
            None => Ok(EndedNsqds::new()),
        }).unwrap_or_else(|error| {
            tracing::warn!(%error, "nsqds that disconnected before the restart may stay listed for a minute");
            EndedNsqds::new()
        }).into_iter().map(|(id, ended)| (Arc::new(id), ended)).collect();
        owner.lock().remember(stored.clone());
        let seen = Mutex::new(Seen {
            stored,
            before: Departed::new(),
        });
        Departures { owner, file, seen }
    }

    /// Stores uncommitted disconnects for as long as the member runs.
    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            let departures = self.clone();
            let stored = blocking(move || departures.store(true)).await;
            let pause = match stored {
                Ok(()) => LATE,
                Err(error) => {
                    tracing::warn!(%error, "could not store which nsqds have disconnected");
                    RETRY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Stores all uncommitted disconnects, when the member stops.
    pub(crate) fn store_last(&self) -> Result<()> {
        self.store(false)
    }

    fn store(&self, only_late: bool) -> Result<()> {
        // Held while writing, so that an older state never overwrites a newer one.
        let mut seen = self.seen.lock();
        let departed = self.owner.lock().departed();
        let mut wanted = departed.clone();
        wanted.retain(|id, _| !only_late || seen.before.contains_key(id));
        seen.before = departed;
        if seen.stored == wanted {
            return Ok(());
        }
        let ended: EndedNsqds = wanted
            .iter()
            .map(|(id, ended)| ((**id).clone(), *ended))
            .collect();
        let saved = encode(WHAT, &ended).and_then(|bytes| self.file.save(&bytes));
        if let Err(error) = saved {
            // The old file may name an nsqd that has reconnected since. Removing it works even on a full disk.
            seen.stored.clear();
            self.file.remove()?;
            return Err(error.into());
        }
        seen.stored = wanted;
        Ok(())
    }
}
