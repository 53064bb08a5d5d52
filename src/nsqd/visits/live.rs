//! Connects the visits to this member's owner, registry and data path, and to real nsqds.

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};
use raftlookupd_raft::{MemberStatus, Networks, NodeHandle};
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;

use super::Visits;
use super::connector::NsqdConnector;
use super::environment::Environment;
use super::repair::pause_file::PauseFile;
use super::repair::slow_pauses::PAUSE_TIMEOUT;
use super::restarted::StartingRegistry;
use super::scheduler::{PauseNote, Target};
use crate::net::address::join_host_port;
use crate::nsqd::client::stats::NsqdStats;
use crate::nsqd::client::{MAX_STATS_BYTES, NsqdClient, NsqdError};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::{Owner, SessionId};

/// The statistics of a topic with about 400 channels. Few visits at a time may read a larger response.
const MAX_SMALL_STATS_BYTES: usize = 128 << 10;
const MAX_LARGE_STATS_READERS: usize = 2;

/// How long a visit waits for its turn to read a large response.
const LARGE_STATS_QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct LiveEnvironment {
    owner: OwnerHandle,
    node: watch::Receiver<Option<NodeHandle>>,
    connector: NsqdConnector,
    large_stats_permits: Semaphore,
    /// Set once this member has locked its data path.
    pause_file: OnceLock<Arc<PauseFile>>,
}

impl LiveEnvironment {
    /// `allowed` is the value of `--repair-allow`.
    pub(crate) fn new(
        owner: OwnerHandle,
        node: watch::Receiver<Option<NodeHandle>>,
        tls: watch::Receiver<ClientConfig>,
        allowed: Option<Networks>,
    ) -> LiveEnvironment {
        LiveEnvironment {
            connector: NsqdConnector::new(owner.clone(), tls, allowed),
            owner,
            node,
            large_stats_permits: Semaphore::new(MAX_LARGE_STATS_READERS),
            pause_file: OnceLock::new(),
        }
    }

    fn node(&self) -> Option<NodeHandle> {
        self.node.borrow().clone()
    }
}

impl Visits {
    /// Loads the notes of an earlier process. Call it before the registry is served, because repairs need the registry.
    pub(crate) async fn open_data_path(&self, data_path: &Path) {
        let file = self
            .environment
            .pause_file
            .get_or_init(|| Arc::new(PauseFile::new(data_path)))
            .clone();
        self.restore_pauses(
            spawn_blocking(move || file.load())
                .await
                .unwrap_or_default(),
        );
    }
}

impl StartingRegistry for NodeHandle {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        NodeHandle::read(self, query)
    }

    fn member(&self) -> MemberId {
        self.member_id()
    }

    fn now(&self) -> UnixMillis {
        NodeHandle::now(self)
    }
}

impl Environment for LiveEnvironment {
    type Client = NsqdClient;

    fn read_owner<T>(&self, query: impl FnOnce(&Owner, Option<&RegistrationDb>) -> T) -> T {
        self.owner.read(query)
    }

    fn read_registry<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> Option<T> {
        Some(self.node()?.read(query))
    }

    fn is_caught_up(&self) -> bool {
        self.node().is_some_and(|node| node.is_caught_up())
    }

    fn member_and_time(&self) -> Option<(MemberId, UnixMillis)> {
        self.node().map(|node| (node.member_id(), node.now()))
    }

    fn members(&self) -> Vec<MemberStatus> {
        self.node()
            .map(|node| node.status().members)
            .unwrap_or_default()
    }

    fn withhold(&self, session: SessionId, topic: &str) {
        self.owner.withhold(session, topic);
    }

    fn serve_withheld(&self, session: SessionId, topic: &Arc<str>) -> bool {
        self.owner.serve_withheld(session, topic)
    }

    fn stop_withholding(&self, session: SessionId, topic: &str) {
        self.owner.stop_withholding(session, topic);
    }

    fn take_channels_to_check(&self, session: SessionId) -> Vec<SharedRegistrationKey> {
        self.owner.take_channels_to_check(session)
    }

    fn confirm_deletion(&self, session: SessionId, name: SharedRegistrationKey) {
        self.owner.confirm_deletion(session, name);
    }

    fn unlist_restarted(&self, id: ProducerId, connected_at: UnixMillis, now: UnixMillis) {
        self.owner.unlist_restarted(id, connected_at, now);
    }

    fn set_adopts(&self, adopts: bool) {
        self.owner.set_adopts(adopts);
    }

    fn set_adopter_close(&self, id: &ProducerId, close: Close) {
        self.owner.set_adopter_close(id, close);
    }

    async fn confirm_registry(&self, timeout: Duration) -> bool {
        match self.node() {
            Some(node) => node.barrier(timeout).await.is_ok(),
            None => false,
        }
    }

    async fn save_pauses(&self, notes: Vec<PauseNote>) -> Result<(), String> {
        let file = self
            .pause_file
            .get()
            .cloned()
            .ok_or("the data path is not open")?;
        spawn_blocking(move || file.save(&notes))
            .await
            .map_err(|error| error.to_string())?
    }

    async fn connect(&self, target: &Target) -> Result<NsqdClient, NsqdError> {
        let client = self.connector.connect(target).await?;
        Ok(client.with_pause_timeout(PAUSE_TIMEOUT))
    }

    async fn connect_beside(
        &self,
        target: &Target,
        other_nsqd: Option<&ProducerId>,
    ) -> Result<NsqdClient, NsqdError> {
        let address = || other_nsqd.map(|id| join_host_port(&id.broadcast_address, id.tcp_port));
        self.connector.connect_beside(target, address).await
    }

    fn ip_of(&self, client: &NsqdClient) -> IpAddr {
        client.ip()
    }

    fn start_time(&self, client: &NsqdClient) -> Option<i64> {
        client.start_time()
    }

    async fn resolve(&self, host: &str) -> Vec<IpAddr> {
        self.connector.resolve(host).await.unwrap_or_default()
    }

    async fn uptime(
        &self,
        client: &NsqdClient,
        topic: &str,
    ) -> Result<Option<Duration>, NsqdError> {
        client.uptime(topic, MAX_SMALL_STATS_BYTES).await
    }

    async fn stats(&self, client: &NsqdClient, topic: &str) -> Result<NsqdStats, NsqdError> {
        match client
            .stats_without_consumers(Some(topic), MAX_SMALL_STATS_BYTES)
            .await
        {
            Err(error @ NsqdError::ResponseTooLarge(_)) => {
                let permit = tokio::time::timeout(
                    LARGE_STATS_QUEUE_TIMEOUT,
                    self.large_stats_permits.acquire(),
                );
                let _permit = permit.await.map_err(|_| error)?;
                client
                    .stats_without_consumers(Some(topic), MAX_STATS_BYTES)
                    .await
            }
            stats => stats,
        }
    }
}

#[cfg(test)]
mod tests;
