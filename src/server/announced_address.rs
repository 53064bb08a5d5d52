//! Remembers in the data path which V1 address its member has announced.
//!
//! A member that announces another address may run on a plain copy, such as a clone of production's volume for staging. It
//! must not send consumers to the nsqds of the original: `nsqd::owner::new_address` has the rules. The port also tells whose
//! default [data path](super::data_path) it is.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftlookupd_raft::storage::fs::record_file::RecordFile;
use raftlookupd_raft::storage::own_files::{ANNOUNCED_ADDRESS_FILE, LOCAL_TOKEN_FILE};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::StartAtNewAddress;

/// Precedes a stored address that is not settled. No host begins with it, so the next start finds a changed address.
const UNSETTLED_PREFIX: char = '?';

const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn file(data_path: &Path) -> RecordFile {
    RecordFile::new(data_path.join(ANNOUNCED_ADDRESS_FILE))
}

fn load_record(data_path: &Path) -> Option<String> {
    String::from_utf8(file(data_path).load().ok()??).ok()
}

/// The stored `host:port`; `None` if the data path has no readable record.
pub(super) fn load(data_path: &Path) -> Option<String> {
    Some(
        load_record(data_path)?
            .trim_start_matches(UNSETTLED_PREFIX)
            .into(),
    )
}

/// The address that a member announces, and the record in its data path.
#[derive(Clone)]
pub(super) struct AnnouncedAddress {
    data_path: PathBuf,
    current: String,
    stored: Option<String>,
}

impl AnnouncedAddress {
    pub(super) async fn load(data_path: &Path, current: &str) -> AnnouncedAddress {
        let dir = data_path.to_owned();
        let stored = spawn_blocking(move || load_record(&dir)).await;
        AnnouncedAddress {
            data_path: data_path.into(),
            current: current.into(),
            stored: stored.ok().flatten(),
        }
    }

    /// Returns `None` unless the address is new.
    pub(super) fn start_at_new_address(&self) -> Option<StartAtNewAddress> {
        match self.stored.as_deref()? {
            stored if stored == self.current => None,
            stored if stored.starts_with(UNSETTLED_PREFIX) => Some(StartAtNewAddress::Repeated),
            _ => Some(StartAtNewAddress::First),
        }
    }

    /// Tells the owner and the next start that the address is new, if it is. Returns the write, which no lookup has to wait
    /// for. It cannot come later, because the data path is about to remember peers that may be copies too.
    pub(super) fn begin(&self, owner: &OwnerHandle) -> Option<JoinHandle<()>> {
        owner.begin_at_new_address(self.start_at_new_address()?);
        tracing::info!(
            former = self
                .stored
                .as_deref()
                .filter(|it| !it.starts_with(UNSETTLED_PREFIX)),
            current = self.current,
            "the announced V1 address has changed; unless another member has kept running, nsqds are listed only once \
             they reconnect"
        );
        Some(self.store(format!("{UNSETTLED_PREFIX}{}", self.current)))
    }

    /// Whoever can read a copy must not find the token of the original there. Blocks.
    pub(super) fn remove_former_token(&self) -> raftlookupd_raft::Result<()> {
        if self.start_at_new_address().is_some() {
            RecordFile::new(self.data_path.join(LOCAL_TOKEN_FILE)).remove()?;
        }
        Ok(())
    }

    /// Stores the current address once it is settled, so that the next start repeats whatever is left undone.
    pub(super) async fn store_when_settled(self, owner: OwnerHandle) {
        while owner.may_be_copy() {
            sleep(SETTLE_POLL_INTERVAL).await;
        }
        if self.stored.as_ref() != Some(&self.current) {
            let _ = self.store(self.current.clone()).await;
        }
    }

    fn store(&self, record: String) -> JoinHandle<()> {
        let file = file(&self.data_path);
        spawn_blocking(move || {
            if let Err(error) = file.save(record.as_bytes()) {
                tracing::warn!(%error, "could not store the announced V1 address; the next start tries again");
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;
    use crate::nsqd::owner::OwnerSettings;

    #[tokio::test]
    async fn a_new_address_stays_new_until_it_is_settled() {
        let dir = tempfile::tempdir().unwrap();
        let start = async |current| {
            let settings = OwnerSettings::with_timeout(Duration::from_secs(300));
            let (_, node) = tokio::sync::watch::channel(None);
            let owner = OwnerHandle::new(settings, node, Metrics::new().into());
            let address = AnnouncedAddress::load(dir.path(), current).await;
            if let Some(write) = address.begin(&owner) {
                write.await.unwrap();
            }
            let start = address.start_at_new_address();
            assert_eq!(owner.may_be_copy(), start.is_some());
            start
        };
        assert_eq!(start("a:1").await, None);
        file(dir.path()).save(b"a:1").unwrap();
        assert_eq!(start("a:1").await, None);
        assert_eq!(start("[::1]:2").await, Some(StartAtNewAddress::First));
        assert_eq!(load(dir.path()).unwrap(), "[::1]:2");
        for address in ["[::1]:2", "a:1"] {
            assert_eq!(start(address).await, Some(StartAtNewAddress::Repeated));
        }
    }
}
