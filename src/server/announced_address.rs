//! Remembers in the data path which V1 address its member has announced.
//!
//! A member that announces another address may run on a plain copy, such as a clone of production's volume for staging. It
//! must not send consumers to the nsqds of the original: `nsqd::owner::new_address` has the rules. The port also tells whose
//! default [data path](super::data_path) it is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::owner::StartTimes;
use raftlookupd_raft::storage::fs::record_file::RecordFile;
use raftlookupd_raft::storage::own_files::{ANNOUNCED_ADDRESS_FILE, LOCAL_TOKEN_FILE};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

use crate::net::address::join_host_port;
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::RECONNECT_GRACE_PERIOD;

/// The record of an address that is not settled is `STARTS?host:port`, with the start times of the processes that the
/// member knew at its former address. No host contains this character, so the next start finds a changed address.
const UNSETTLED_MARK: char = '?';

/// How many nsqds one line of the log names.
const MAX_NAMED_NSQDS: usize = 100;

const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn file(data_path: &Path) -> RecordFile {
    RecordFile::new(data_path.join(ANNOUNCED_ADDRESS_FILE))
}

fn load_record(data_path: &Path) -> Option<String> {
    String::from_utf8(file(data_path).load().ok()??).ok()
}

/// The stored `host:port`; `None` if the data path has no readable record.
pub(super) fn load(data_path: &Path) -> Option<String> {
    let record = load_record(data_path)?;
    record.rsplit(UNSETTLED_MARK).next().map(String::from)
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

    /// The stored record, if the address is new.
    fn former_record(&self) -> Option<&str> {
        self.stored.as_deref().filter(|it| *it != self.current)
    }

    /// Tells the owner and the next start that the address is new, if it is. `inherited` are the processes that the data
    /// path knew at this start. Returns the write, which no lookup has to wait for. It begins at once, because the data
    /// path is about to remember peers that may be copies too.
    pub(super) fn begin(
        &self,
        owner: &OwnerHandle,
        inherited: StartTimes,
    ) -> Option<JoinHandle<()>> {
        let record = self.former_record()?;
        let (former, former_peers) = match record.split_once(UNSETTLED_MARK) {
            Some((starts, _)) => (None, starts.split(',').flat_map(str::parse).collect()),
            None => (Some(record), inherited),
        };
        let starts = Vec::from_iter(former_peers.iter().map(u64::to_string)).join(",");
        owner.begin_at_new_address(former_peers);
        tracing::info!(
            former,
            current = self.current,
            "the announced V1 address has changed; unless another member has kept running, nsqds are listed only once \
             they reconnect"
        );
        Some(self.store(format!("{starts}{UNSETTLED_MARK}{}", self.current)))
    }

    /// Whoever can read a copy must not find the token of the original there. Blocks.
    pub(super) fn remove_former_token(&self) -> raftlookupd_raft::Result<()> {
        if self.former_record().is_some() {
            RecordFile::new(self.data_path.join(LOCAL_TOKEN_FILE)).remove()?;
        }
        Ok(())
    }

    /// Returns the task that names this member's nsqds if they do not follow it to a new address. Nobody adopts them, because
    /// their member is present. Call it once the registry is current, and before the owner gives them up.
    pub(super) fn watch_nsqds(
        &self,
        node: NodeHandle,
        owner: OwnerHandle,
    ) -> impl Future<Output = ()> + use<> {
        let (mut nsqds, mut adopted) = (Vec::new(), BTreeSet::new());
        if self.former_record().is_some() {
            nsqds = node.read(|db| db.attached_producers(node.member_id()));
            adopted.extend(
                nsqds
                    .iter()
                    .filter(|id| node.read(|db| db.was_adopted(id)))
                    .cloned(),
            );
        }
        let address = self.current.clone();
        async move {
            sleep(RECONNECT_GRACE_PERIOD).await;
            // Any other member will do, as behind a load balancer, but an adopter only until the nsqd restarts.
            nsqds.retain(|id| {
                owner.since_last_ping(id).is_none()
                    && (adopted.contains(id) || node.read(|db| db.members_of(id).is_empty()))
            });
            if !nsqds.is_empty() {
                let named = nsqds.iter().take(MAX_NAMED_NSQDS);
                tracing::warn!(
                    address,
                    nsqds = nsqds.len(),
                    examples = Vec::from_iter(
                        named.map(|id| join_host_port(&id.broadcast_address, id.tcp_port))
                    )
                    .join(","),
                    "nsqds have not followed this member to its new address; check their --lookupd-tcp-address"
                );
            }
        }
    }

    /// Stores the current address once it is settled, so that the next start repeats whatever is left undone.
    pub(super) async fn store_when_settled(self, owner: OwnerHandle) {
        while owner.may_be_copy() {
            sleep(SETTLE_POLL_INTERVAL).await;
        }
        if self.former_record().is_some() {
            tracing::info!(
                "the new V1 address is settled, so this member lists the nsqds of all members"
            );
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
        // Returns whether the member may be a copy, and the record for its next start.
        let start = async |current, inherited: &[u64]| {
            let settings = OwnerSettings::with_timeout(Duration::from_secs(300));
            let (_, node) = tokio::sync::watch::channel(None);
            let owner = OwnerHandle::new(settings, node, Metrics::new().into());
            let address = AnnouncedAddress::load(dir.path(), current).await;
            if let Some(write) = address.begin(&owner, inherited.iter().copied().collect()) {
                write.await.unwrap();
            }
            (
                owner.may_be_copy(),
                load_record(dir.path()).unwrap_or_default(),
            )
        };
        assert_eq!(start("a:1", &[]).await, (false, String::new()));
        file(dir.path()).save(b"a:1").unwrap();
        assert_eq!(start("a:1", &[5, 6]).await, (false, "a:1".into()));
        assert_eq!(
            start("[::1]:2", &[5, 6]).await,
            (true, "5,6?[::1]:2".into())
        );
        assert_eq!(load(dir.path()).unwrap(), "[::1]:2");
        // The processes that were met at the new address may be copies.
        for address in ["[::1]:2", "a:1"] {
            assert_eq!(
                start(address, &[6, 7]).await,
                (true, format!("5,6?{address}"))
            );
        }
    }
}
