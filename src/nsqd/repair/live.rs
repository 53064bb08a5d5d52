//! Connects the repair to this member's owner, registry and data path, and to real nsqds.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::storage::registry::db::{GapFilter, GapScan, RegistrationDb, Revision};
use raftlookupd_raft::storage::registry::values::{ProducerId, is_ephemeral};
use raftlookupd_raft::{Networks, NodeHandle};
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};
use tokio::task::{spawn_blocking, yield_now};

use super::ChannelRepair;
use super::address::NsqdConnector;
use super::environment::{Environment, NoChannelList};
use super::pause_file::PauseFile;
use super::scheduler::{FoundGaps, Need, PauseNote, Target};
use crate::nsqd::client::stats::TopicStats;
use crate::nsqd::client::{MAX_STATS_BYTES, NsqdClient, NsqdError};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::{Register, SessionId};

/// How many channels are read while the registry is locked.
const CHANNELS_PER_PAGE: usize = 1_024;

/// A topic with more durable channels does not get them all from a member. nsqd rewrites its metadata for each of them.
const MAX_DURABLE_CHANNELS: usize = 2_048;

/// Limits the pairs of an nsqd and a channel that one search returns. Once these are closed, the next search finds more.
const MAX_GAPS: usize = 200_000;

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
    /// A revision of the registry that had no gaps.
    revision_without_gaps: Mutex<Option<Revision>>,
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
            revision_without_gaps: Mutex::new(None),
        }
    }

    fn node(&self) -> Option<NodeHandle> {
        self.node.borrow().clone()
    }
}

impl ChannelRepair {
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

impl Environment for LiveEnvironment {
    type Client = NsqdClient;

    fn need_for_channels(&self, session: SessionId, topic: &str) -> Need {
        let need = match self.node().filter(NodeHandle::is_caught_up) {
            Some(node) if node.read(|db| may_have_durable_channel(db, topic)) => Need::Channels,
            Some(_) => return Need::None,
            None => Need::Unknown,
        };
        if self.owner.has_topic(session, topic) {
            Need::None
        } else {
            need
        }
    }

    fn register(&self, session: SessionId, topic: &str, channel: Option<&str>) {
        // Nobody waits for the verdict, so with `--nsqd-ack=commit` the name is pending until its commit.
        drop(self.owner.register(
            session,
            Register {
                topic,
                channel,
                is_pipelined: true,
            },
        ));
    }

    async fn confirm_registry(&self, timeout: Duration) -> bool {
        match self.node() {
            Some(node) => node.barrier(timeout).await.is_ok(),
            None => false,
        }
    }

    async fn durable_channels(&self, topic: &str) -> Result<BTreeSet<String>, NoChannelList> {
        let node = self.node().ok_or(NoChannelList::NotLoaded)?;
        let mut durable = BTreeSet::new();
        let mut cursor = None;
        loop {
            let mut page = node
                .read(|db| db.channels_after(topic, cursor.as_deref(), CHANNELS_PER_PAGE))
                .unwrap_or_default();
            durable.extend(
                page.iter()
                    .filter(|name| !is_ephemeral(name))
                    .map(|name| name.to_string()),
            );
            if durable.len() > MAX_DURABLE_CHANNELS {
                return Err(NoChannelList::TooManyChannels);
            }
            if page.len() < CHANNELS_PER_PAGE {
                return Ok(durable);
            }
            cursor = page.pop();
            yield_now().await;
        }
    }

    fn is_listed(&self, topic: &str, channel: &str) -> bool {
        self.node()
            .is_some_and(|node| node.read(|db| db.shared_key(topic, Some(channel)).is_some()))
    }

    fn is_declared(&self, topic: &str, channel: &str) -> bool {
        self.node()
            .is_some_and(|node| node.read(|db| db.is_declared(topic, channel)))
    }

    async fn find_gaps(&self) -> FoundGaps {
        let mut found = FoundGaps::new();
        let Some(node) = self.node() else {
            return found;
        };
        let revision = Some(node.read(RegistrationDb::revision));
        if *self.revision_without_gaps.lock() == revision {
            return found;
        }
        let mut scan = GapScan::new(GapFilter::default(), node.now());
        let mut count = 0;
        let mut step = |db: &RegistrationDb| {
            scan.step_with(db, |nsqd: &ProducerId, topic, channel| {
                if count < MAX_GAPS
                    && !is_ephemeral(channel)
                    && db.recorded_attachment(node.member_id(), nsqd).is_some()
                {
                    count += 1;
                    let topics = found.entry(nsqd.clone()).or_default();
                    topics
                        .entry(topic.clone())
                        .or_default()
                        .push(channel.clone());
                }
            })
        };
        while node.read(&mut step).is_none() {
            yield_now().await;
        }
        *self.revision_without_gaps.lock() = revision.filter(|_| found.is_empty());
        found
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
        self.connector.connect(target).await
    }

    async fn topic_stats(
        &self,
        client: &NsqdClient,
        topic: &str,
    ) -> Result<Option<TopicStats>, NsqdError> {
        let stats = match client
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
        };
        Ok(stats?.topics.pop())
    }
}

/// Examines only the first channels, because a command must not wait. The visit examines them all.
fn may_have_durable_channel(db: &RegistrationDb, topic: &str) -> bool {
    db.channels(topic).is_some_and(|mut channels| {
        channels.len() > CHANNELS_PER_PAGE || channels.any(|channel| !is_ephemeral(channel))
    })
}
