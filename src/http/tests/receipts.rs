//! Tests that each kind of request waits for the commands that got `OK` on receipt. The receipt is never committed, so
//! only a request that waits for it until the deadline can settle it.

use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::Request;
use raftlookupd_raft::owner::SharedOwner;
use raftlookupd_raft::{BootstrapMode, MemberConfig, NodeHandle};
use tokio::sync::watch;

use super::TestMember;
use crate::nsqd::handle::OwnerHandle;

async fn settles_receipt(node: &NodeHandle, method: &str, target: &str) -> bool {
    let (_sender, node) = watch::channel(Some(node.clone()));
    let owner = OwnerHandle::with_unsettled_receipt("orders", node.clone());
    let member = TestMember::with_state(|state| {
        state.node = node;
        state.owner = owner.clone();
        state.write_timeout = Duration::from_millis(100);
    })
    .await;
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let request = Request::builder()
            .method(method)
            .uri(target)
            .body(Body::empty())
            .unwrap();
        let response = member
            .interface
            .clone()
            .handle_request(request, member.client.clone())
            .await;
        let is_settled = !owner.has_unsettled_receipt();
        // On a busy machine, the barrier may fail before the request waits for the receipt.
        if is_settled || !response.status().is_server_error() || Instant::now() > deadline {
            return is_settled;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn reads_changes_and_backups_wait_for_earlier_receipts() {
    let dir = tempfile::tempdir().unwrap();
    let config = MemberConfig {
        name: "m1".into(),
        data_path: dir.path().join("data"),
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
    let check = async |method: &str, target: &str, expected: bool| {
        let is_settled = Box::pin(settles_receipt(&node, method, target)).await;
        assert_eq!(is_settled, expected, "{method} {target}");
    };
    tokio::join!(
        check("GET", "/lookup?topic=orders", true),
        check("GET", "/topics", true),
        check("GET", "/cluster/backup", true),
        check("POST", "/topic/delete?topic=orders", true),
        check("GET", "/nodes", true),
        check("GET", "/nsqds", true),
        check("GET", "/explain?topic=orders", true),
        check("GET", "/gaps", true),
        check("GET", "/coverage", true),
        check("GET", "/events", true),
        check("POST", "/channel/delete?topic=orders&channel=a", true),
        check("POST", "/topic/tombstone?topic=orders&node=h1:4151", true),
        check("POST", "/topic/pin?topic=orders", true),
        check("GET", "/channels?topic=orders", false),
        check("GET", "/lookup?topic=mails", false),
        check("GET", "/topics?consistency=stale", false),
    );
    node.shutdown().await;
}
