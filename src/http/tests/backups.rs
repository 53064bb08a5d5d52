//! Tests what a member does while it sends a backup.

use std::path::Path;

use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt;
use raftlookupd_raft::storage::backup::BackupReader;
use tokio::sync::watch;

use super::{LOCAL_TOKEN, TestMember};
use crate::tests::start_single_node;

#[tokio::test]
async fn a_stale_backup_says_so_and_counts_towards_the_limit_until_it_is_sent() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_single_node(dir.path()).await;
    let (_sender, loaded) = watch::channel(Some(node.clone()));
    // This member sends one backup at a time.
    let member = TestMember::with_state(|state| state.node = loaded).await;
    let request_backup = || {
        let request = Request::builder()
            .uri("/cluster/backup?consistency=stale")
            .header(LOCAL_TOKEN.0, LOCAL_TOKEN.1);
        let interface = member.interface.clone();
        interface.handle_request(request.body(Body::empty()).unwrap(), member.client.clone())
    };
    let unread = request_backup().await;
    assert_eq!(request_backup().await.status(), 503);

    let bytes = unread.into_body().collect().await.unwrap().to_bytes();
    let backup = BackupReader::open(&bytes[..], Path::new("response")).unwrap();
    assert!(backup.origin().stale);
    assert_eq!(request_backup().await.status(), 200);
    node.shutdown().await;
}
