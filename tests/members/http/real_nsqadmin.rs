//! Tests the real nsqadmin, if installed, with all members: the result must be the same as with one
//! nsqlookupd.

use crate::support::cluster::Cluster;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::{http, wait_until};
use serde_json::{Value, json};

/// Performs an operator's actions, and checks their effect on the nsqd.
fn perform_admin_actions(nsqadmin: &NsqProcess, nsqd: &NsqProcess) {
    let send = |method: &str, target: &str, body: Value| {
        let response =
            http::request_with_body(nsqadmin.http_port, method, target, &body.to_string())
                .expect("nsqadmin answers");
        assert_eq!(response.status, 200, "{method} {target}: {}", response.body);
    };
    let names = |topic: &str, channel: &str| json!({"topic": topic, "channel": channel});
    send("POST", "/api/topics", names("orders", "billing"));
    send("POST", "/api/topics", names("mails", "archive"));
    send("POST", "/api/topics", names("old", ""));
    for (topic, channel) in [
        ("orders", "billing"),
        ("orders", "spare"),
        ("mails", "archive"),
    ] {
        nsqd.create_channel(topic, channel);
    }
    // nsqadmin gets the producers of a topic from the lookupds.
    wait_until("nsqadmin knows who has the topics", || {
        let found = |target: &str, text: &str| {
            let response = http::request(nsqadmin.http_port, "GET", target);
            response.is_some_and(|response| response.body.contains(text))
        };
        found("/api/topics/orders", "spare") && found("/api/topics/mails", "archive")
    });
    let paused = |pointer: &str| nsqd.topic_stats("orders").pointer(pointer) == Some(&json!(true));
    for (target, pointer) in [
        ("/api/topics/orders", "/paused"),
        ("/api/topics/orders/billing", "/channels/0/paused"),
    ] {
        send("POST", target, json!({"action": "pause"}));
        assert!(paused(pointer), "{target}");
        send("POST", target, json!({"action": "unpause"}));
        assert!(!paused(pointer), "{target}");
    }
    send("POST", "/api/topics/orders", json!({"action": "empty"}));
    send("DELETE", "/api/topics/orders/spare", json!({}));
    send("DELETE", "/api/topics/old", json!({}));
    // Tombstones the node at the lookupds, and deletes the topic at the nsqd.
    let node = format!("/api/nodes/127.0.0.1:{}", nsqd.http_port);
    send("DELETE", &node, json!({"topic": "mails"}));
}

/// Whether a lookupd lists exactly the remaining names.
fn lists_remaining_names(lookupd_http: u16) -> bool {
    let get = |target: &str| http::request(lookupd_http, "GET", target).unwrap().json();
    let sorted = |list: &Value| {
        let mut names = Vec::from_iter(list.as_array().unwrap().iter().map(Value::to_string));
        names.sort();
        names.join(" ")
    };
    let channels = |topic: &str| sorted(&get(&format!("/channels?topic={topic}"))["channels"]);
    let producers = |topic: &str| {
        let found = get(&format!("/lookup?topic={topic}"));
        found["producers"].as_array().map_or(0, Vec::len)
    };
    let nodes = get("/nodes");
    let node = &nodes["producers"][0];
    sorted(&get("/topics")["topics"]) == r#""mails" "orders""#
        && channels("orders") == r#""billing""#
        && channels("mails") == r#""archive""#
        && channels("old").is_empty()
        && (producers("orders"), producers("mails")) == (1, 0)
        && sorted(&node["topics"]) == r#""orders""#
        && node["tombstones"] == json!([false])
}

#[test]
fn nsqadmins_changes_apply_at_every_member() {
    let (Some(nsqd), Some(nsqadmin)) = (find_program("nsqd"), find_program("nsqadmin")) else {
        return;
    };
    let cluster = Cluster::start(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    let tcp = cluster.tcp_ports();
    let http = cluster.http_ports();
    let nsqd = NsqProcess::nsqd(&nsqd, dir.path(), &tcp);
    let nsqadmin = NsqProcess::nsqadmin(&nsqadmin, &http);
    perform_admin_actions(&nsqadmin, &nsqd);
    for member in &cluster.members {
        // The nsqd unregisters a deleted channel after it has answered.
        wait_until(&format!("{} lists what is left", member.name), || {
            lists_remaining_names(member.http_port)
        });
    }
    cluster.assert_same_registry();
}

#[test]
fn nsqadmins_changes_have_the_same_result_with_nsqlookupd() {
    let (Some(nsqd), Some(nsqadmin)) = (find_program("nsqd"), find_program("nsqadmin")) else {
        return;
    };
    let Some(nsqlookupd) = find_program("nsqlookupd") else {
        return;
    };
    let lookupd = NsqProcess::start(&nsqlookupd, []);
    let dir = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(&nsqd, dir.path(), &[lookupd.tcp_port]);
    let nsqadmin = NsqProcess::nsqadmin(&nsqadmin, &[lookupd.http_port]);
    perform_admin_actions(&nsqadmin, &nsqd);
    wait_until("nsqlookupd lists what is left", || {
        lists_remaining_names(lookupd.http_port)
    });
}
