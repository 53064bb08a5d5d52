//! Tests that commands make no harmful change, with mocks in states that real servers reach only slowly or rarely.

mod backup;
mod cluster;
mod nsqds;

use std::net::TcpListener;
use std::sync::LazyLock;

use axum::http::{Method, Uri};
use axum::response::IntoResponse;
use serde_json::{Value, json};

use crate::support::member::Member;

/// A response to /cluster/status that says nothing about the members of a mock.
static STATUS: LazyLock<Value> = LazyLock::new(|| {
    let mut status = Member::start_single(&[]).status().unwrap();
    status["id"] = json!(0);
    status["members"] = json!([]);
    status
});

/// An entry of /cluster/members, for a member that responds.
fn member(id: u64, name: &str, role: &str) -> Value {
    json!({
        "id": id, "name": name, "role": role, "peer_address": format!("127.0.0.1:{id}"),
        "leader": id == 1, "lag": 0, "heard_ms": 0, "feature_level": 3,
    })
}

/// Starts a server, and returns its port. Unlike `mock_http`, it passes bodies of requests, and binary responses. The
/// handler gets `METHOD TARGET`, and the body.
fn serve<R: IntoResponse + 'static>(
    handler: impl Fn(&str, &str) -> R + Clone + Send + Sync + 'static,
) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let router = axum::Router::new().fallback(move |method: Method, uri: Uri, body: String| {
        std::future::ready(handler(&format!("{method} {uri}"), &body).into_response())
    });
    static RUNTIME: LazyLock<tokio::runtime::Runtime> =
        LazyLock::new(|| tokio::runtime::Runtime::new().unwrap());
    RUNTIME
        .spawn(async { axum::serve(tokio::net::TcpListener::from_std(listener)?, router).await });
    port
}
