//! Provides the parts from which tests of commands build a mock of a cluster.

use std::net::TcpListener;
use std::sync::LazyLock;
use std::sync::mpsc::{self, Receiver};

use axum::http::{Method, Uri};
use axum::response::IntoResponse;
use serde_json::{Value, json};

use super::member::Member;

/// A response to /cluster/status that says nothing about the members of a mock.
pub static STATUS: LazyLock<Value> = LazyLock::new(|| {
    let mut status = Member::start_single(&[]).status().unwrap();
    status["id"] = json!(0);
    status["members"] = json!([]);
    status
});

/// An entry of /cluster/members, for a member that responds.
pub fn member(id: u64, name: &str, role: &str) -> Value {
    json!({
        "id": id, "name": name, "role": role, "peer_address": format!("127.0.0.1:{id}"),
        "leader": id == 1, "lag": 0, "heard_ms": 0, "feature_level": 3,
    })
}

/// Starts a server, and returns its port. Unlike `mock_http`, it passes bodies of requests, and binary responses. The
/// handler gets `METHOD TARGET`, and the body.
pub fn serve<R: IntoResponse + 'static>(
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

/// Starts a cluster whose members never change. It responds to every change as if that had affected the member `c`
/// (id 3). Returns its port, and the targets of the requested changes.
pub fn serve_members(leader: Option<u64>, members: &[Value]) -> (u16, Receiver<String>) {
    serve_members_and_nsqds(leader, members, &[])
}

/// The same, with these entries of /nsqds.
pub fn serve_members_and_nsqds(
    leader: Option<u64>,
    members: &[Value],
    nsqds: &[Value],
) -> (u16, Receiver<String>) {
    let other = json!({"id": 3, "name": "c", "nsqds": nsqds});
    let members =
        json!({"leader": leader, "feature_level": 3, "security_flags": [], "members": members});
    let (status, (sender, requested)) = (&*STATUS, mpsc::channel());
    let port = serve(move |request, _| {
        if let Some(change) = request.strip_prefix("POST ") {
            sender.send(change.to_string()).unwrap();
        }
        match request.trim_end_matches("?consistency=linearizable") {
            "GET /cluster/members" => members.to_string(),
            "GET /cluster/status" => status.to_string(),
            _ => other.to_string(),
        }
    });
    (port, requested)
}
