//! Defines the configuration of a member's Raft node, and the state that it shares with its caller.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::UnixMillis;
use tokio::time::Instant;

use crate::allowlist::Networks;
use crate::error::{Error, Result};
use crate::health::{Alarm, ReportedValue};
use crate::peer::connection::Security;
use crate::timing::SNAPSHOT_CHUNK_TIMEOUT;

/// A snapshot is taken when the log has grown by this many bytes, however few entries that is.
pub(crate) const MAX_LOG_GROWTH_BYTES: u64 = 32 * 1024 * 1024;

/// A follower gets no heartbeats while it receives a snapshot, so the chunks must arrive often enough to replace them.
/// A link of 1 Mbit/s carries one chunk per second.
const SNAPSHOT_CHUNK_BYTES: u64 = 128 * 1024;

/// Limits the entries in one AppendEntries request. The size in bytes is limited as well.
const MAX_APPEND_ENTRIES: u64 = 64;

/// How a member with an empty data path becomes part of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapMode {
    /// A cluster of one.
    SingleMember,
    /// The initial members, including this one: their names and the `host:port` of their peer interfaces.
    InitialCluster(BTreeMap<String, String>),
}

impl BootstrapMode {
    /// (name, address), sorted by name; empty for a cluster of one.
    pub(crate) fn initial_cluster(&self) -> Vec<(String, String)> {
        match self {
            BootstrapMode::SingleMember => Vec::new(),
            BootstrapMode::InitialCluster(members) => members.clone().into_iter().collect(),
        }
    }
}

/// The settings that a member's Raft node is started with.
#[derive(Debug)]
pub struct MemberConfig {
    /// The member's name: chosen by the operator, unique in the cluster.
    pub name: String,
    /// The directory that holds all data.
    pub data_path: PathBuf,
    /// The peer interface's listener. The caller binds it, so that a port conflict is reported
    /// before anything is written to disk. `None` for a cluster of one: see
    /// [`is_single_member`](crate::is_single_member).
    pub peer_listener: Option<std::net::TcpListener>,
    /// `host:port` at which the other members reach this one.
    pub peer_broadcast_address: String,
    /// `host:port` at which nsqds reach this member. It is reported to the other members, for nsqds that do not know
    /// this member yet.
    pub tcp_address: String,
    /// How the connections between members are protected.
    pub security: Security,
    /// How to become part of a cluster if the data path is empty.
    pub bootstrap_mode: BootstrapMode,
    /// Limits the concurrent connections to the peer interface. Clients that are not known to be members share a
    /// quarter of the connections, and another quarter once they have authenticated with the secret or a certificate.
    pub max_peer_connections: usize,
    /// The networks that may connect to the peer interface; `None` for all.
    pub peer_allow: Option<Networks>,
    /// The longest interval between leader heartbeats that the operator wants. The leader may use a shorter one.
    pub heartbeat_interval: Duration,
    /// The upper bound is the leader lease: after this time without a message from the leader, the followers may elect
    /// another one. A leader without a quorum counts as lost after three times the lower bound.
    pub election_timeout: Range<Duration>,
    /// Whether this member requests and grants read leases.
    pub read_lease: bool,
    /// How long a member may be away before its nsqds are hidden.
    pub member_timeout: Duration,
    /// The member's wall clock. The cluster's time converges to the leader's wall clock.
    pub wall_clock: fn() -> UnixMillis,
    /// Number of entries between two snapshots. Each snapshot allows the log to be purged.
    pub snapshot_count: u64,
    /// The member is read-only while fewer bytes than this are free. `None` for 64 MiB, or a
    /// twentieth of the disk if that is less.
    pub min_free_bytes: Option<u64>,
    /// The member is read-only while this process uses more memory than this. `None` means three quarters of the
    /// available memory, and 0 means no limit.
    pub max_memory_bytes: Option<u64>,
    /// Interval between checks of the data on disk; zero disables them.
    pub scrub_interval: Duration,
    /// How long topics and channels without producers are kept; zero keeps them indefinitely.
    pub registration_retention: Duration,
    /// Settings that the members compare with each other.
    pub common_settings: Vec<ReportedValue>,
    /// Reports what the member is waiting for while it starts.
    pub startup: StartupStatus,
    /// The files that were changed and can no longer be loaded.
    pub unusable_files: UnusableFiles,
}

/// Files that were changed and can no longer be loaded, by flag. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct UnusableFiles(Arc<Mutex<BTreeMap<String, String>>>);

impl UnusableFiles {
    /// Records why the file of a flag cannot be loaded; `None` clears the error.
    pub fn set(&self, flag: &str, reason: Option<String>) {
        let mut reasons = self.0.lock();
        match reason {
            Some(reason) => drop(reasons.insert(flag.into(), reason)),
            None => drop(reasons.remove(flag)),
        }
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let reasons = self.0.lock();
        let alarm = |(flag, reason): (&String, &String)| Alarm::FileUnusable {
            flag: flag.clone(),
            reason: reason.clone(),
        };
        reasons.iter().map(alarm).collect()
    }
}

impl MemberConfig {
    pub(crate) fn effective_heartbeat_interval(&self) -> Duration {
        crate::timing::heartbeat_interval(self.heartbeat_interval, &self.election_timeout)
    }

    pub(crate) fn openraft_config(&self) -> Result<Arc<openraft::Config>> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let lease = millis(self.election_timeout.end);
        let config = openraft::Config {
            cluster_name: "raftlookupd".into(),
            heartbeat_interval: millis(self.effective_heartbeat_interval()),
            // `ElectionPolicy` starts all elections, so these two values have only side effects: openraft drops a vote
            // response that takes longer than the minimum, and uses the maximum as the leader lease.
            enable_elect: false,
            election_timeout_min: lease.saturating_sub(1),
            election_timeout_max: lease,
            // The call itself times out first, so that it is recorded as failed and retried.
            install_snapshot_timeout: millis(2 * SNAPSHOT_CHUNK_TIMEOUT),
            max_payload_entries: MAX_APPEND_ENTRIES,
            // `Compaction` takes snapshots and purges the log.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
            replication_lag_threshold: self.snapshot_count.saturating_mul(2),
            ..openraft::Config::default()
        };
        let config = config.validate().map(Arc::new);
        config.map_err(|error| Error::Fatal(error.to_string()))
    }
}

/// What a starting member is waiting for. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct StartupStatus(Arc<Mutex<StartupState>>);

#[derive(Debug)]
struct StartupState {
    wait: Option<StartupWait>,
    started_at: Instant,
    last_progress: Instant,
}

impl Default for StartupState {
    fn default() -> Self {
        StartupState {
            wait: None,
            started_at: Instant::now(),
            last_progress: Instant::now(),
        }
    }
}

#[derive(Debug)]
struct StartupWait {
    reason: String,
    since: Instant,
}

impl StartupStatus {
    /// Records why the member is waiting, in one sentence that includes what the operator can do.
    pub fn set_waiting(&self, reason: &str) {
        let wait = &mut self.0.lock().wait;
        let since = wait.as_ref().map_or_else(Instant::now, |wait| wait.since);
        let reason = reason.into();
        *wait = Some(StartupWait { reason, since });
    }

    /// Returns why the member is waiting and for how long; `None` if it is not waiting.
    pub fn wait_reason(&self) -> Option<(String, Duration)> {
        let state = self.0.lock();
        let wait = state.wait.as_ref()?;
        Some((wait.reason.clone(), wait.since.elapsed()))
    }

    /// The time since the member started.
    pub fn elapsed(&self) -> Duration {
        self.0.lock().started_at.elapsed()
    }

    /// Records that the member is no longer waiting.
    pub(crate) fn clear(&self) {
        self.0.lock().wait = None;
    }

    /// Records that the member has received or applied some of the cluster's data.
    pub(crate) fn record_progress(&self) {
        self.0.lock().last_progress = Instant::now();
    }

    /// When the member last received or applied some of the cluster's data, or else when it started.
    pub(crate) fn last_progress(&self) -> Instant {
        self.0.lock().last_progress
    }
}
