//! Tests who has the scopes `cluster` and `debug` at a member without an auth file.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use tokio_util::sync::CancellationToken;

use super::{LOCAL_TOKEN, TestMember, TestResponse};
use crate::http::connection::client::ClientSocket;

const GUARDED_ROUTES: [&str; 11] = [
    "POST /cluster/add",
    "GET /cluster/backup",
    "POST /cluster/move",
    "POST /cluster/remove",
    "POST /cluster/transfer-leader",
    "GET /config/log_level",
    "PUT /config/log_level",
    "GET /debug/pprof",
    "GET /debug/pprof/cmdline",
    "GET /debug/pprof/heap",
    "GET /debug/pprof/profile",
];

impl TestMember {
    async fn send_from(
        &mut self,
        source: &str,
        route: &str,
        headers: &[(&str, &str)],
    ) -> TestResponse {
        let source = SocketAddr::new(source.parse().unwrap(), 50_000);
        self.client = ClientSocket::new(&self.connection.0, source, CancellationToken::new());
        let (method, path) = route.split_once(' ').unwrap();
        // The duration is invalid, so that no profile is taken.
        let request = Request::builder()
            .method(method)
            .uri(format!("{path}?seconds=0"));
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        self.send(request.body(Body::empty()).unwrap()).await
    }
}

/// The routes that a member refuses to a client with this address and these headers.
async fn refused_routes(source: &str, headers: &[(&str, &str)]) -> Vec<String> {
    let mut member = TestMember::new().await;
    let mut refused = Vec::new();
    for (method, path) in member.routes().await {
        let route = format!("{method} {path}");
        let response = member.send_from(source, &route, headers).await;
        if response
            .body
            .starts_with(r#"{"message":"OWN_MACHINE_ONLY""#)
        {
            assert_eq!(response.status, 403);
            assert!(
                response.body.contains("member's machine") && response.body.contains("--auth-file")
            );
            refused.push(route);
        }
    }
    refused
}

/// A proxy makes every client local.
#[tokio::test(start_paused = true)]
async fn the_scopes_cluster_and_debug_need_the_token_wherever_the_client_is() {
    let wrong_token = [("authorization", "Bearer rlk_other")];
    for source in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "192.0.2.7"] {
        assert_eq!(refused_routes(source, &[]).await, GUARDED_ROUTES);
        assert_eq!(refused_routes(source, &wrong_token).await, GUARDED_ROUTES);
        assert_eq!(refused_routes(source, &[LOCAL_TOKEN]).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_token_is_not_reported_as_a_missing_one() {
    let mut member = TestMember::new().await;
    for headers in [&[][..], &[("authorization", "Bearer rlk_old")]] {
        let refusal = member
            .send_from("192.0.2.7", "GET /cluster/backup", headers)
            .await;
        let (reason, has_token) = (refusal.body, !headers.is_empty());
        assert_eq!(reason.contains("was refused"), has_token, "{reason}");
        assert_eq!(reason.contains("--token-file"), !has_token, "{reason}");
        assert!(!reason.contains("rlk_"), "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_client_on_the_members_machine_learns_about_the_token_file() {
    const ROUTE: &str = "GET /cluster/backup";
    let mut member = TestMember::new().await;
    let path = member
        .interface
        .state
        .local_token
        .path()
        .unwrap()
        .to_owned();
    for (source, expected) in [("127.0.0.1", path.to_str().unwrap()), ("192.0.2.7", "")] {
        let refusal = member.send_from(source, ROUTE, &[]).await;
        assert_eq!(refusal.header("x-raftlookupd-token-file"), expected);
    }
    // The file can be neither read nor created.
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
    for (source, is_told) in [("127.0.0.1", true), ("192.0.2.7", false)] {
        let refusal = member.send_from(source, ROUTE, &[LOCAL_TOKEN]).await;
        assert_eq!(refusal.status, 403);
        assert_eq!(
            refusal.body.contains("No such file"),
            is_told,
            "{}",
            refusal.body
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_no_token_yet_says_that_it_is_loading() {
    let member = TestMember::with_state(|state| state.local_token = Arc::default()).await;
    let loading = r#"{"message":"LOADING"}"#;
    for route in GUARDED_ROUTES {
        member.assert_response(route, 503, loading).await;
    }
}
