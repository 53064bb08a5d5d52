//! Tests that topics and channels without nsqds are removed after `--registration-retention`. The simulation in the
//! crate `raft` tests which time counts towards it.

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::{assert_contains, wait_for, wait_until};

#[test]
fn names_without_nsqds_are_removed_after_the_retention() {
    let cluster = Cluster::start(3, &["--registration-retention=3s"]);
    let ports = cluster.http_ports();
    let run = |line: &str| run_cli(&ports, &line.split(' ').collect::<Vec<_>>());
    let _h1 = cluster.members[1].register_nsqd("h1", "orders", "billing");
    // Pins need the support of all members, which must first have contacted each other. Until then, the topic may
    // expire.
    wait_until("the topic is pinned", || {
        run("topic create kept").expect_code(0);
        run("topic pin kept").code == Some(0)
    });
    run("topic pin unknown").expect_code(5);
    // On a busy machine, a name can expire before the test has seen that it is idle.
    let create_if_missing = |list: &str, name: &str, command: &str| {
        if !cluster.members[0].get_with_retry(list).body.contains(name) {
            run(command).expect_code(0);
        }
    };
    let would_expire = wait_for("a dry run lists the channel", || {
        create_if_missing(
            "/channels?topic=orders",
            "archive",
            "channel create orders archive",
        );
        let listed = run("idle --dry-run=1ms").expect_code(0).stdout;
        listed.contains("archive").then_some(listed)
    });
    assert!(!would_expire.contains("kept"), "{would_expire}");
    assert!(!would_expire.contains("billing"), "{would_expire}");

    run("channel create orders archive").expect_code(0);
    wait_until("the topic is found idle", || {
        create_if_missing("/topics", "gone", "topic create gone");
        let idle = cluster.members[0].get("/idle").unwrap().json();
        let mut names = idle["idle"].as_array().unwrap().iter();
        names.any(|name| name["topic"] == "gone" && name["since_ms"].is_u64())
    });
    for member in &cluster.members {
        let body = |target: &str| member.get_with_retry(target).body;
        wait_until("idle names are removed", || {
            body("/topics") == r#"{"topics":["kept","orders"]}"#
                && body("/channels?topic=orders") == r#"{"channels":["billing"]}"#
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
    let mut nsqd = member.register_nsqd("h1", "live#ephemeral", "billing");
    nsqd.register_with_retry("orders", "billing");
    for target in [
        "/declare?set=shop&topic=live%23ephemeral",
        "/declare?set=shop&topic=orders&channel=tail%23ephemeral",
        "/topic/pin?topic=live%23ephemeral",
    ] {
        assert_eq!(member.post(target).unwrap().status, 400, "{target}");
    }
    let refused = run("channel pin live#ephemeral billing");
    assert_ne!(refused.code, Some(0));
    assert_contains(&refused.stderr, "cannot be pinned");

    run("topic pin orders").expect_code(0);
    run("topic unpin ordres").expect_stderr(0, "was not pinned");
    run("channel unpin orders billing").expect_stderr(0, "its topic is pinned");
    assert_eq!(run("topic unpin orders").expect_code(0).stderr, "");
    member.post_ok("/declare?set=shop&topic=orders");
    run("topic unpin orders").expect_stderr(0, "the set shop");
}
