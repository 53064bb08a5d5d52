//! Tests GET /explain at three members, with facts that only one member knows, and with a member that is down.

use serde_json::Value;

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{wait_for, wait_until};

fn explain(member: &Member, target: &str) -> Value {
    let response = wait_for("an explanation", || member.get(target));
    assert_eq!(response.status, 200, "{}", response.body);
    response.json()
}

#[test]
fn a_producer_whose_member_is_down_is_explained() {
    let mut cluster = Cluster::start(3, &[]);
    let _h1 = cluster.members[0].register_nsqd("h1", "orders", "billing");
    let h1_target = "/explain?topic=orders&producer=h1:4150";
    for (at, member) in cluster.members.iter().enumerate() {
        let explained = explain(member, h1_target);
        let producer = &explained["producers"][0];
        assert_eq!(producer["listed"], true, "{explained}");
        let summary = "h1:4150 is listed for orders: it is connected to a";
        assert_eq!(explained["summary"], summary);
        // Only the member that receives the PINGs knows when the last one arrived.
        let last_ping = &producer["members"][0]["heard_ms"];
        assert_eq!(last_ping.is_u64(), at == 0, "{explained}");
    }
    let ports = [cluster.members[1].http_port, cluster.members[0].http_port];
    wait_until("the command asks that member, too", || {
        let output = run_cli(&ports, &["explain", "orders", "h1:4150"]).expect_code(0);
        output.stdout.contains("LAST PING") && !output.stdout.contains('?')
    });
    cluster.members[0].kill();
    let still = "h1:4150 is listed for orders: it was connected to a, which has been away for ";
    for member in &cluster.members[1..] {
        let explained = wait_for("it is found away", || {
            let explained = explain(member, h1_target);
            let member = &explained["producers"][0]["members"][0];
            member["away_ms"].is_u64().then_some(explained)
        });
        let summary = explained["summary"].as_str().unwrap();
        assert!(summary.starts_with(still), "{summary}");
        assert_eq!(member.lookup("orders").unwrap(), ["h1"]);
        let topic = explain(member, "/explain?topic=orders");
        let summary = "orders has 1 nsqd, which is listed";
        assert_eq!(topic["summary"], summary);
        assert_eq!(topic["producers"][0]["members"][0]["name"], "a", "{topic}");
    }
}

#[test]
fn without_a_quorum_no_dead_member_counts_as_connected() {
    let mut cluster = Cluster::start(3, &[]);
    let _sessions = [0, 1].map(|at| cluster.members[at].register_nsqd("h1", "orders", "billing"));
    cluster.wait_ready();
    cluster.kill_majority();
    let port = [cluster.members[0].http_port];
    let stdout_of = |args: &[&str]| run_cli(&port, args).expect_code(0).stdout;
    let summary = "it is connected to a; it was connected to b, which has been away for ";
    wait_until("b counts as away", || {
        stdout_of(&["explain", "orders"]).contains(summary)
    });
    let table = stdout_of(&["explain", "orders", "h1:4150"]);
    assert!(table.contains("before it became unreachable"), "{table}");
    let listed = run_cli(&port, &["nsqds", "--output=json"]).json();
    assert_eq!(listed["nsqds"][0]["members"], serde_json::json!(["a"]));
    let absent = &listed["nsqds"][0]["absent_members"];
    assert_eq!(*absent, serde_json::json!(["b"]));
}
