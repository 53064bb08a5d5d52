//! Tests who has the scopes `cluster` and `debug` at a member without an auth file.

use std::net::SocketAddr;

use axum::body::Body;
use axum::http::Request;
use tokio_util::sync::CancellationToken;

use super::TestMember;
use crate::http::connection::client::ClientSocket;

/// The routes that a member refuses to a client with this address and these headers.
async fn refused_routes(source: &str, headers: &[(&str, &str)]) -> Vec<String> {
    let mut member = TestMember::new().await;
    let source = SocketAddr::new(source.parse().unwrap(), 50_000);
    member.client = ClientSocket::new(&member.connection.0, source, CancellationToken::new());
    let mut refused = Vec::new();
    for (method, path) in member.routes().await {
        // The duration is invalid, so that no profile is taken.
        let request = Request::builder()
            .method(&*method)
            .uri(format!("{path}?seconds=0"));
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        let response = member.send(request.body(Body::empty()).unwrap()).await;
        if response
            .body
            .starts_with(r#"{"message":"OWN_MACHINE_ONLY""#)
        {
            assert_eq!(response.status, 403);
            assert!(
                response.body.contains("member's machine") && response.body.contains("--auth-file")
            );
            refused.push(format!("{method} {path}"));
        }
    }
    refused
}

#[tokio::test(start_paused = true)]
async fn other_machines_and_web_pages_get_only_what_nsqlookupd_offers() {
    let expected = [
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
    let rebound = [
        ("origin", "http://evil.example:4161"),
        ("host", "evil.example:4161"),
    ];
    for (source, headers) in [
        ("192.0.2.7", &[][..]),
        ("::ffff:192.0.2.7", &[("x-forwarded-for", "127.0.0.1")]),
        ("127.0.0.1", &rebound),
    ] {
        assert_eq!(
            refused_routes(source, headers).await,
            expected,
            "{source} {headers:?}"
        );
    }
    // A browser sends no origin when it loads an image. Changes from other sites get another error.
    let refused = refused_routes("127.0.0.1", &[("sec-fetch-site", "cross-site")]).await;
    assert_eq!(
        refused,
        Vec::from_iter(
            expected
                .into_iter()
                .filter(|route| route.starts_with("GET"))
        )
    );
}

#[tokio::test(start_paused = true)]
async fn programs_on_the_members_machine_get_everything() {
    for source in ["127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1"] {
        assert_eq!(refused_routes(source, &[]).await, [""; 0], "{source}");
    }
}
