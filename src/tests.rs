//! Starts a Raft node for the unit tests that need a registry.

use std::path::Path;
use std::time::Duration;

use raftlookupd_raft::owner::SharedOwner;
use raftlookupd_raft::{BootstrapMode, MemberConfig, NodeHandle};

/// Starts a cluster of one, with its data path below this directory.
pub(crate) async fn start_single_node(dir: &Path) -> NodeHandle {
    let config = MemberConfig {
        name: "m1".into(),
        data_path: dir.join("data"),
        peer_listener: None,
        peer_broadcast_address: "127.0.0.1:0".into(),
        tcp_address: String::new(),
        security: Default::default(),
        bootstrap_mode: BootstrapMode::SingleMember,
        max_peer_connections: 16,
        peer_allow: None,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_millis(250)..Duration::from_millis(400),
        read_lease: false,
        member_timeout: Duration::from_secs(300),
        wall_clock: || 1_700_000_000_000,
        snapshot_count: 5_000,
        min_free_bytes: Some(0),
        max_memory_bytes: Some(0),
        scrub_interval: Duration::ZERO,
        registration_retention: Duration::ZERO,
        common_settings: Vec::new(),
        startup: Default::default(),
        unusable_files: Default::default(),
    };
    let node = NodeHandle::start(config, SharedOwner::default())
        .await
        .unwrap();
    node.wait_until_caught_up().await;
    node
}
