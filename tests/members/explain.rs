//! Tests GET /explain at three members, with facts that only one member knows, and with a member that is down.

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::operator::raftlookupd;
use crate::support::{wait_for, wait_until};

fn explain(member: &Member, target: &str) -> Value {
    let answer = wait_for("an explanation", || member.get(target));
    assert_eq!(answer.status, 200, "{}", answer.body);
    answer.json()
}

#[test]
fn a_producer_whose_member_is_gone() {
    let mut cluster = Cluster::start(3, &[]);
    let mut h1 = cluster.members[0].nsqd("h1");
    h1.registered("orders", "billing");
    let h1_alone = "/explain?topic=orders&producer=h1:4150";
    for (at, member) in cluster.members.iter().enumerate() {
        let explained = explain(member, h1_alone);
        let producer = &explained["producers"][0];
        assert_eq!(producer["listed"], true, "{explained}");
        let summary = "h1:4150 is listed for orders: it is connected to a";
        assert_eq!(explained["summary"], summary);
        // Only the member that receives the PINGs knows when the last one arrived.
        let heard = &producer["members"][0]["heard_ms"];
        assert_eq!(heard.is_u64(), at == 0, "{explained}");
    }
    let ports = [cluster.members[1].http, cluster.members[0].http];
    wait_until("the command asks that member, too", || {
        let shown = raftlookupd(&ports, &["explain", "orders", "h1:4150"]).expect(0);
        shown.out.contains("LAST PING") && !shown.out.contains('?')
    });
    cluster.members[0].kill();
    let still = "h1:4150 is listed for orders: it was connected to a, which has been away for ";
    for member in &cluster.members[1..] {
        let explained = wait_for("it is found away", || {
            let explained = explain(member, h1_alone);
            let member = &explained["producers"][0]["members"][0];
            member["away_ms"].is_u64().then_some(explained)
        });
        let summary = explained["summary"].as_str().unwrap();
        assert!(summary.starts_with(still), "{summary}");
        assert_eq!(member.lookup("orders").unwrap(), ["h1"]);
        let topic = explain(member, "/explain?topic=orders");
        let summary = "orders lists the one producer that has registered it";
        assert_eq!(topic["summary"], summary);
        assert_eq!(topic["producers"][0]["members"][0]["name"], "a", "{topic}");
    }
}
