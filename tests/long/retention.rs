//! Tests that topics and channels without nsqds are removed after `--registration-retention`. The simulation in the
//! crate `raft` tests which time counts towards it.

use std::time::Duration;

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{wait_for, wait_until};

const RETENTION_PERIOD: Duration = Duration::from_secs(3);

fn list_names(member: &Member, target: &str) -> Vec<String> {
    let response = wait_for(target, || member.get(target));
    let names = response
        .json()
        .as_object()
        .unwrap()
        .values()
        .next()
        .cloned();
    serde_json::from_value(names.unwrap()).unwrap()
}

#[test]
fn names_without_nsqds_are_removed_after_the_retention() {
    let retention = format!("--registration-retention={}s", RETENTION_PERIOD.as_secs());
    let cluster = Cluster::start(3, &[&retention]);
    let ports: Vec<u16> = cluster
        .members
        .iter()
        .map(|member| member.http_port)
        .collect();
    let run = |line: &str| run_cli(&ports, &line.split(' ').collect::<Vec<_>>());
    let mut h1 = cluster.members[1].connect_nsqd("h1");
    h1.register_with_retry("orders", "billing");
    // Pins need the support of all members, which must first have contacted each other. Until then, the topic may
    // expire.
    wait_until("the topic is pinned", || {
        run("topic create kept").expect_code(0);
        run("topic pin kept").code == Some(0)
    });
    run("topic pin unknown").expect_code(5);
    run("channel create orders archive").expect_code(0);
    let would_expire = wait_for("a dry run lists the channel", || {
        let listed = run("idle --dry-run=1ms").expect_code(0).stdout;
        listed.contains("archive").then_some(listed)
    });
    assert!(!would_expire.contains("kept"), "{would_expire}");
    assert!(!would_expire.contains("billing"), "{would_expire}");

    run("channel create orders archive").expect_code(0);
    run("topic create gone").expect_code(0);
    wait_until("the topic is found idle", || {
        let idle = cluster.members[0].get("/idle").unwrap().json();
        let mut names = idle["idle"].as_array().unwrap().iter();
        names.any(|name| name["topic"] == "gone" && name["since_ms"].is_u64())
    });
    for member in &cluster.members {
        wait_until("idle names are removed", || {
            list_names(member, "/topics") == ["kept", "orders"]
                && list_names(member, "/channels?topic=orders") == ["billing"]
        });
    }
    let events = cluster.members[2].get("/events?topic=gone").unwrap().json();
    let mut events = events["events"].as_array().unwrap().iter();
    assert!(events.any(|event| event["event"] == "expired"));
    let explained = run("explain gone").expect_code(5).stderr;
    assert!(explained.contains("had no nsqd"), "{explained}");
}

#[test]
fn pin_and_unpin_report_when_they_have_no_effect() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let run = |line: &str| run_cli(&[member.http_port], &line.split(' ').collect::<Vec<_>>());
    let mut nsqd = member.connect_nsqd("h1");
    nsqd.register_with_retry("live#ephemeral", "billing");
    nsqd.register_with_retry("orders", "billing");
    for names in [
        "topic=live%23ephemeral",
        "topic=orders&channel=tail%23ephemeral",
    ] {
        let declared = member.post(&format!("/declare?set=shop&{names}")).unwrap();
        assert_eq!(declared.status, 400, "{names}");
    }
    let refused = run("channel pin live#ephemeral billing");
    assert!(
        refused.code != Some(0) && refused.stderr.contains("cannot be pinned"),
        "{refused:?}"
    );
    assert_eq!(
        member
            .post("/topic/pin?topic=live%23ephemeral")
            .unwrap()
            .status,
        400
    );

    run("topic pin orders").expect_code(0);
    assert!(
        run("topic unpin ordres")
            .expect_code(0)
            .stderr
            .contains("was not pinned")
    );
    assert!(
        run("channel unpin orders billing")
            .expect_code(0)
            .stderr
            .contains("its topic is pinned")
    );
    assert_eq!(run("topic unpin orders").expect_code(0).stderr, "");
    assert_eq!(
        member
            .post("/declare?set=shop&topic=orders")
            .unwrap()
            .status,
        200
    );
    assert!(
        run("topic unpin orders")
            .expect_code(0)
            .stderr
            .contains("the set shop")
    );
}
