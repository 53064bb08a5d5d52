//! Defines the configuration of a member's Raft node, and the state that it shares with its caller.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::UnixMillis;

use crate::error::{Error, Result};
use crate::health::{Alarm, CommonSetting};
use crate::networks::Networks;
use crate::peer::connection::Security;

/// A snapshot is taken when the log has grown by this many bytes, even if they are few entries.
pub(crate) const LONGEST_LOG: u64 = 32 * 1024 * 1024;

/// Size of one piece of a snapshot, in bytes.
const SNAPSHOT_CHUNK: u64 = 1024 * 1024;

/// Deadline for sending one piece of a snapshot. For the last piece, it includes the installation.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// The most entries in one AppendEntries message. Its size in bytes is limited as well.
const APPEND_ENTRIES: u64 = 64;

/// How a member with an empty data path becomes part of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forming {
    /// A cluster of one.
    Alone,
    /// The first members, this one included: names, and `host:port` of their peer interfaces.
    Initial(BTreeMap<String, String>),
}

impl Forming {
    /// (name, address), sorted by name; empty for a cluster of one.
    pub(crate) fn initial(&self) -> Vec<(String, String)> {
        match self {
            Forming::Alone => Vec::new(),
            Forming::Initial(members) => members.clone().into_iter().collect(),
        }
    }
}

/// The settings that a member's Raft node is started with.
#[derive(Debug)]
pub struct MemberConfig {
    /// The member's name: chosen by the operator, unique in the cluster.
    pub name: String,
    /// The folder that holds all data.
    pub data_path: PathBuf,
    /// The peer interface's listener. The caller binds it, so that a port conflict is reported
    /// before anything is written to disk. `None` for a cluster of one: see
    /// [`is_alone`](crate::is_alone).
    pub peer_listener: Option<std::net::TcpListener>,
    /// `host:port` at which the other members reach this one.
    pub peer_broadcast_address: String,
    /// `host:port` at which nsqds reach this member. The others learn it, for nsqds that do not know the member yet.
    pub tcp_address: String,
    /// How the connections between members are protected.
    pub security: Security,
    /// How to become part of a cluster if the data path is empty.
    pub forming: Forming,
    /// The most concurrent connections to the peer interface. A quarter of them is shared by
    /// clients that are not known to be members, and another quarter by those that have proved the
    /// secret or a certificate.
    pub most_peer_connections: usize,
    /// The networks that may connect to the peer interface; `None` for all.
    pub peer_allow: Option<Networks>,
    /// Interval between leader heartbeats.
    pub heartbeat_interval: Duration,
    /// The upper bound is the leader's lease: after this time without a message from it, the others may
    /// elect another one. A leader without a quorum counts as lost after three times the lower bound.
    pub election_timeout: Range<Duration>,
    /// Whether this member asks for read leases, and grants them.
    pub read_lease: bool,
    /// How long a member may be away before its nsqds are hidden.
    pub member_timeout: Duration,
    /// The member's own wall clock. The cluster's time approaches the leader's.
    pub wall_clock: fn() -> UnixMillis,
    /// Number of entries between two snapshots. Each snapshot allows the log to be purged.
    pub snapshot_count: u64,
    /// The member is read-only while fewer bytes than this are free. `None` for 64 MiB, or a
    /// twentieth of the disk if that is less.
    pub min_free_bytes: Option<u64>,
    /// The member is read-only while this process uses more memory. `None` for three quarters of what
    /// there is, 0 for any amount.
    pub max_memory_bytes: Option<u64>,
    /// Interval between checks of the data on disk; zero disables them.
    pub scrub_interval: Duration,
    /// How long topics and channels without producers are kept; zero keeps them indefinitely.
    pub registration_retention: Duration,
    /// Settings that the members compare with each other.
    pub common: Vec<CommonSetting>,
    /// Shows what the member waits for while it starts.
    pub startup: Startup,
    /// The changed files that the member cannot use.
    pub files: UnusableFiles,
}

/// The changed files of a member that cannot be used, by setting. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct UnusableFiles(Arc<Mutex<BTreeMap<String, String>>>);

impl UnusableFiles {
    /// Records why the file of a setting cannot be used; `None` if it can.
    pub fn note(&self, flag: &str, reason: Option<String>) {
        let mut reasons = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match reason {
            Some(reason) => drop(reasons.insert(flag.into(), reason)),
            None => drop(reasons.remove(flag)),
        }
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let reasons = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let alarm = |(flag, reason): (&String, &String)| Alarm::FileUnusable {
            flag: flag.clone(),
            reason: reason.clone(),
        };
        reasons.iter().map(alarm).collect()
    }
}

impl MemberConfig {
    pub(crate) fn openraft(&self) -> Result<Arc<openraft::Config>> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let lease = millis(self.election_timeout.end);
        let config = openraft::Config {
            cluster_name: "raftlookupd".into(),
            heartbeat_interval: millis(self.heartbeat_interval),
            // `watch::leadership` starts all elections. What is left of these: openraft drops a vote that takes
            // longer than the minimum, and the maximum is the lease.
            enable_elect: false,
            election_timeout_min: lease.saturating_sub(1),
            election_timeout_max: lease,
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
            max_payload_entries: APPEND_ENTRIES,
            // `consensus::upkeep` takes snapshots and purges the log.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            snapshot_max_chunk_size: SNAPSHOT_CHUNK,
            replication_lag_threshold: self.snapshot_count.saturating_mul(2),
            ..openraft::Config::default()
        };
        let config = config.validate();
        Ok(Arc::new(
            config.map_err(|error| Error::Fatal(error.to_string()))?,
        ))
    }
}

/// What a starting member waits for. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Startup(Arc<Mutex<Option<Wait>>>);

#[derive(Debug)]
struct Wait {
    reason: String,
    since: Instant,
}

impl Startup {
    /// Records the current reason, in one sentence with the next step.
    pub(crate) fn waits(&self, reason: &str) {
        let mut wait = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let since = wait.as_ref().map_or_else(Instant::now, |wait| wait.since);
        let reason = reason.into();
        *wait = Some(Wait { reason, since });
    }

    /// The reason, and for how long the member has been waiting; `None` if nothing holds it up.
    pub fn reason(&self) -> Option<(String, Duration)> {
        let wait = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = wait.as_ref()?;
        Some((wait.reason.clone(), wait.since.elapsed()))
    }

    /// Records that the member has found its place.
    pub(crate) fn proceeds(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}
