//! Configures the Raft node, and starts it once its data path is free and has space.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftlookupd_raft::health::ReportedValue;
use raftlookupd_raft::storage::data_dir::is_in_use;
use raftlookupd_raft::storage::fs::durable::disk_space;
use raftlookupd_raft::{BootstrapMode, MemberConfig, NodeHandle, StartupStatus, UnusableFiles};

use super::data_path::{
    DataPathCandidates, disk_full_error, explain_permission_error, is_locked_error,
};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::nsqd::handle::OwnerHandle;
use crate::text::durations::{format_duration, unix_millis};

/// Where and how other members connect.
pub(super) struct PeerInterface {
    /// `None` for a cluster of one.
    pub(super) listener: Option<TcpListener>,
    /// 0 without a listener.
    pub(super) port: u16,
    pub(super) max_connections: usize,
    pub(super) security: raftlookupd_raft::Security,
    pub(super) unusable_files: UnusableFiles,
    pub(super) startup: StartupStatus,
    /// Where nsqds reach this member. It is shared with the other members.
    pub(super) tcp_address: String,
}

/// How long a data path may stay locked after its member has closed its ports: longer than a shutdown takes.
const DATA_PATH_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

const DATA_PATH_POLL_INTERVAL: Duration = Duration::from_millis(50);

const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A start reads the whole log, so it is not repeated while the disk has less free space than this.
const MIN_RETRY_FREE_BYTES: u64 = 1 << 20;

/// Starts the Raft node on the preferred data path, or on the fallback if another process holds that path. Waits for a
/// former process of this member to release its path, and for space on a full disk.
pub(super) async fn start_node(
    data_path: &DataPathCandidates,
    config: impl Fn(PathBuf) -> Result<MemberConfig>,
    owner: &OwnerHandle,
    startup: &StartupStatus,
) -> Result<(NodeHandle, PathBuf)> {
    let has_waited_for_space = AtomicBool::new(false);
    let start = async |dir: &Path| loop {
        let started = NodeHandle::start(config(dir.into())?, owner.shared_owner());
        let started = started.await.map_err(Error::Start);
        match disk_full_error(&started) {
            Some(error) => wait_for_space(dir, &error.to_string(), startup).await,
            None => return started,
        }
        has_waited_for_space.store(true, Ordering::Relaxed);
    };
    let mut dir = &data_path.preferred;
    let mut started = start(dir).await;
    if is_locked_error(&started) {
        tracing::info!(
            "DATA: waiting up to {} for another process to release {}",
            format_duration(DATA_PATH_RELEASE_TIMEOUT),
            dir.display()
        );
        let end = Instant::now() + DATA_PATH_RELEASE_TIMEOUT;
        while is_locked_error(&started) && Instant::now() < end {
            tokio::time::sleep(DATA_PATH_POLL_INTERVAL).await;
            if data_path.is_preferred_taken() {
                break;
            }
            if !is_in_use(dir) {
                started = start(dir).await;
            }
        }
    }
    // A member that has waited for space may have data in the preferred directory, even if that is locked now.
    if let Some(other) = &data_path.fallback
        && is_locked_error(&started)
        && !has_waited_for_space.load(Ordering::Relaxed)
    {
        dir = other;
        started = start(dir).await;
    }
    let node = started.map_err(|error| explain_permission_error(error, dir))?;
    Ok((node, dir.clone()))
}

/// Waits until another start is worth trying. The member keeps running, because it can list its nsqds without a disk.
async fn wait_for_space(dir: &Path, error: &str, startup: &StartupStatus) {
    let has_no_inodes = disk_space(dir).is_ok_and(|space| space.free_inodes == Some(0));
    let reason = if has_no_inodes {
        format!("{error}. The disk has no free inodes: delete some files")
    } else {
        format!("{error}. Free some disk space")
    };
    if startup
        .wait_reason()
        .is_none_or(|(known, _)| known != reason)
    {
        tracing::error!(
            error,
            "disk full: the registry is not loaded until space is freed, so only connected nsqds are listed"
        );
        startup.set_waiting(&reason);
    }
    loop {
        tokio::time::sleep(DISK_FULL_RETRY_INTERVAL).await;
        if !disk_space(dir).is_ok_and(|space| space.free_bytes < MIN_RETRY_FREE_BYTES) {
            return;
        }
    }
}

/// The key under which members compare their retention. Members of the previous release must use the same key.
const RETENTION_KEY: &str = "the flag --registration-retention";

/// Settings that all members should share. If they differ, the response to a lookup depends on the member, or the
/// expiry of names depends on the leader.
fn common_settings(config: &Config) -> Vec<ReportedValue> {
    let settings = [
        (
            "--inactive-producer-timeout",
            config.inactive_producer_timeout,
        ),
        ("--tombstone-lifetime", config.tombstone_lifetime),
        (RETENTION_KEY, config.registration_retention),
    ];
    settings
        .map(|(flag, value)| ReportedValue {
            key: flag.into(),
            value: format_duration(value),
        })
        .into()
}

pub(super) fn node_config(
    config: &Config,
    peers: &PeerInterface,
    data_path: PathBuf,
) -> Result<MemberConfig> {
    let listener = peers
        .listener
        .as_ref()
        .map(TcpListener::try_clone)
        .transpose()
        .map_err(|source| Error::System {
            action: "duplicate the peer listener",
            source,
        })?;
    let (heartbeat_interval, election_timeout) = config.raft_timing();
    Ok(MemberConfig {
        max_peer_connections: peers.max_connections,
        security: peers.security.clone(),
        peer_broadcast_address: config.peer_broadcast_address(peers.port),
        peer_listener: listener,
        peer_allow: config.peer_allow.clone(),
        name: config.name().into(),
        data_path,
        bootstrap_mode: match &config.initial_cluster {
            Some(members) => BootstrapMode::InitialCluster(members.clone()),
            None => BootstrapMode::SingleMember,
        },
        heartbeat_interval,
        election_timeout,
        read_lease: config.read_lease,
        member_timeout: config.inactive_producer_timeout,
        wall_clock: unix_millis,
        snapshot_count: config.snapshot_count,
        min_free_bytes: config.min_free_bytes,
        max_memory_bytes: config.max_memory_bytes,
        scrub_interval: config.scrub_interval,
        registration_retention: config.registration_retention,
        startup: peers.startup.clone(),
        unusable_files: peers.unusable_files.clone(),
        common_settings: common_settings(config),
        tcp_address: peers.tcp_address.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, load};

    #[test]
    fn the_settings_that_members_compare_keep_their_texts() {
        let args = [
            "--inactive-producer-timeout=5m",
            "--tombstone-lifetime=45s",
            "--registration-retention=48h",
        ];
        let Ok(Invocation::Member { config, .. }) = load(args.map(Into::into), [], "host1") else {
            panic!("the flags are not valid");
        };
        let texts = common_settings(&config)
            .into_iter()
            .map(|it| format!("{}={}", it.key, it.value));
        assert_eq!(
            Vec::from_iter(texts),
            [
                "--inactive-producer-timeout=5m0s",
                "--tombstone-lifetime=45s",
                "the flag --registration-retention=48h0m0s"
            ]
        );
    }
}
