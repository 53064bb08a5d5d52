//! Tests that topics and channels without nsqds are removed after `--registration-retention`, and that downtime of the
//! cluster does not count towards it.

use std::thread;
use std::time::Duration;

use serde_json::Value;

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{wait_for, wait_until};

const RETENTION_PERIOD: Duration = Duration::from_secs(3);

/// Longer than the retention.
const OUTAGE_DURATION: Duration = Duration::from_secs(4);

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

/// Returns the entry for this topic in the response to /idle.
fn idle_topic(member: &Member, topic: &str) -> Option<Value> {
    let response = member.get("/idle")?.json();
    let mut idle = response["idle"].as_array()?.iter();
    idle.find(|name| name["topic"] == topic && name["channel"].is_null())
        .cloned()
}

#[test]
fn names_without_nsqds_are_removed_after_the_retention() {
    let retention = format!("--registration-retention={}s", RETENTION_PERIOD.as_secs());
    let mut cluster = Cluster::start(3, &[&retention]);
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
    let gone = wait_for("the topic is found idle", || {
        idle_topic(&cluster.members[0], "gone")
    });
    for member in &mut cluster.members {
        member.kill();
    }
    // There is no condition to wait for: time itself must pass.
    thread::sleep(OUTAGE_DURATION);
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    for member in &cluster.members {
        wait_until("idle names are removed", || {
            list_names(member, "/topics") == ["kept", "orders"]
                && list_names(member, "/channels?topic=orders") == ["billing"]
        });
    }
    let events = cluster.members[2].get("/events?topic=gone").unwrap().json();
    let mut events = events["events"].as_array().unwrap().iter();
    let expired = events.find(|event| event["event"] == "expired").unwrap();
    let lived = expired["at_ms"].as_u64().unwrap() - gone["since_ms"].as_u64().unwrap();
    // Up to a fifth of the retention may count although the cluster was down.
    let minimum = OUTAGE_DURATION + RETENTION_PERIOD - RETENTION_PERIOD / 5;
    assert!(u128::from(lived) >= minimum.as_millis(), "{lived} ms");
    let explained = run("explain gone").expect_code(5).stderr;
    assert!(explained.contains("had no nsqd"), "{explained}");
}

/// A read-only member cannot commit the registration that would keep the topic, and the leader has no other way to
/// learn of it.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the memory limit")]
fn no_name_is_removed_while_any_member_is_read_only() {
    let retention = format!("--registration-retention={}s", RETENTION_PERIOD.as_secs());
    let mut cluster = Cluster::prepare(3, &[&retention]);
    cluster.members[2].args.push("--max-memory-bytes=1".into());
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    wait_until("the healthy members know of the full one", || {
        cluster.members[..2].iter().all(|member| {
            let health = member.get("/cluster/health");
            health.is_some_and(|health| health.body.contains("no_memory"))
        })
    });
    let healthy = &cluster.members[0];
    wait_until("the topic is idle", || {
        healthy.post("/topic/create?topic=monthly");
        thread::sleep(RETENTION_PERIOD / 5);
        idle_topic(healthy, "monthly").is_some()
    });
    // There is no condition to wait for: time itself must pass.
    thread::sleep(OUTAGE_DURATION);
    assert_eq!(list_names(healthy, "/topics"), ["monthly"]);

    let full = &mut cluster.members[2];
    full.kill();
    full.args.pop();
    full.start();
    wait_until("the retention continues", || {
        list_names(&cluster.members[0], "/topics").is_empty()
    });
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
