//! Tests that each kind of request waits for the commands that got `OK` on receipt. The receipt is never committed, so
//! only a request that waits for it until the deadline can settle it.

use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::Request;
use futures_util::FutureExt;
use raftlookupd_raft::NodeHandle;
use tokio::sync::watch;

use super::{LOCAL_TOKEN, TestMember};
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::SessionId;
use crate::tests::start_single_node;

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
            .header(LOCAL_TOKEN.0, LOCAL_TOKEN.1)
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
async fn a_read_waits_for_a_register_that_is_withheld_during_its_other_waits() {
    let dir = tempfile::tempdir().unwrap();
    let started = start_single_node(dir.path()).await;
    let (_sender, node) = watch::channel(Some(started.clone()));
    let owner = OwnerHandle::with_unsettled_receipt("mails", node.clone());
    let member = TestMember::with_state(|state| {
        state.node = node;
        state.owner = owner.clone();
    })
    .await;
    let request = Request::get("/lookup?topic=orders").body(Body::empty());
    let interface = member.interface.clone();
    let mut response = Box::pin(interface.handle_request(request.unwrap(), member.client.clone()));
    // The request has found nothing to wait for, and has begun its barrier.
    assert!((&mut response).now_or_never().is_none());
    let withheld_at = Instant::now();
    owner.withhold(SessionId(1), "orders");
    response.await;
    // Nothing repairs the topic, so the request waits for as long as it may.
    assert!(withheld_at.elapsed() >= Duration::from_millis(400));
    started.shutdown().await;
}

#[tokio::test]
async fn reads_changes_and_backups_wait_for_earlier_receipts() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_single_node(dir.path()).await;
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
