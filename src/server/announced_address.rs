//! Remembers in the data path which V1 address its member has announced.
//!
//! A member that announces another address may run on a plain copy, such as a clone of production's volume for staging. It
//! must not send consumers to the nsqds of the original. The port also tells whose default [data path](super::data_path)
//! it is.

use std::path::{Path, PathBuf};

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::storage::fs::record_file::RecordFile;
use raftlookupd_raft::storage::own_files::{ANNOUNCED_ADDRESS_FILE, LOCAL_TOKEN_FILE};

fn file(data_path: &Path) -> RecordFile {
    RecordFile::new(data_path.join(ANNOUNCED_ADDRESS_FILE))
}

/// The stored `host:port`; `None` if the data path has no readable record.
pub(super) fn load(data_path: &Path) -> Option<String> {
    String::from_utf8(file(data_path).load().ok()??).ok()
}

/// The address that a member announces, and the one in its data path.
pub(super) struct AnnouncedAddress {
    data_path: PathBuf,
    current: String,
    stored: Option<String>,
}

impl AnnouncedAddress {
    pub(super) async fn load(data_path: &Path, current: &str) -> AnnouncedAddress {
        let dir = data_path.to_owned();
        let stored = tokio::task::spawn_blocking(move || load(&dir)).await;
        AnnouncedAddress {
            data_path: data_path.into(),
            current: current.into(),
            stored: stored.ok().flatten(),
        }
    }

    /// The stored address, if it differs.
    fn former(&self) -> Option<&str> {
        self.stored
            .as_deref()
            .filter(|stored| *stored != self.current)
    }

    /// After a change, unlists the nsqds of the former address until they reconnect. Called before the registry is served.
    pub(super) fn unlist_former_nsqds(&self, node: &NodeHandle) {
        if let Some(former) = self.former() {
            tracing::info!(
                former,
                current = self.current,
                "the announced V1 address has changed, so nsqds are listed only once they reconnect"
            );
            node.disconnect_inherited_nsqds();
        }
    }

    /// Stores the current address, last of all, so that the next start repeats whatever has failed here. Blocks.
    pub(super) fn store(&self, node: &NodeHandle) -> raftlookupd_raft::Result<()> {
        if self.stored.as_ref() == Some(&self.current) {
            return Ok(());
        }
        if self.former().is_some() {
            node.store_uncommitted_disconnects()?;
            // Whoever can read a copy must not find the token of the original there.
            RecordFile::new(self.data_path.join(LOCAL_TOKEN_FILE)).remove()?;
        }
        Ok(file(&self.data_path).save(self.current.as_bytes())?)
    }
}
