//! Tests that GET /events is the same at all three members, across kills, restarts and a snapshot.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::cli::{run_cli, spawn_cli, spawn_line_reader};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{WAIT_TIMEOUT, mock_http, wait_for, wait_until};

/// Returns a member's events, with a linearizable read.
fn events(member: &Member) -> Value {
    let response = member.get_with_retry("/events?limit=1000&consistency=linearizable");
    response.json()["events"].clone()
}

fn assert_same_events(cluster: &Cluster) {
    wait_until("all members know the same events", || {
        let known: Vec<Value> = cluster.members.iter().map(events).collect();
        known[0].as_array().is_some_and(|events| !events.is_empty())
            && known.windows(2).all(|pair| pair[0] == pair[1])
    });
}

#[test]
fn all_members_record_who_deleted_a_topic() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=20"]);
    cluster.members[0].wait_for_history();
    let _h1 = cluster.members[1].register_nsqd("h1", "orders", "billing");
    cluster.members[2].post_with_retry("/topic/delete?topic=orders");
    assert_same_events(&cluster);

    let ports = cluster.http_ports();
    let output = run_cli(&ports, &["events", "--topic=orders"]).expect_code(0);
    let lines: Vec<&str> = output.stdout.lines().collect();
    assert!(lines.len() >= 2, "{output:?}");
    let created = "  channel billing of orders was created by nsqd h1:4150";
    assert!(lines[0].ends_with(created), "{output:?}");
    let deleted = "  topic orders was deleted by the HTTP client 127.0.0.1:";
    assert!(lines[lines.len() - 1].contains(deleted), "{output:?}");
    run_cli(&ports, &["explain", "orders"]).expect_stderr(5, deleted.trim());

    // One member restarts, and another one loses its disk.
    cluster.members[0].restart_and_wait();
    cluster.members[1].wipe();
    for number in 0..30 {
        let target = format!("/topic/create?topic=later-{number}");
        cluster.members[2].post_with_retry(&target);
    }
    cluster.members[1].start();
    cluster.wait_ready();
    assert_same_events(&cluster);
    let known = events(&cluster.members[1]);
    let mut deleted = known.as_array().unwrap().iter();
    assert!(deleted.any(|event| event["event"] == "deleted" && event["topic"] == "orders"));
    assert_follow_prints_new_events(&cluster);
}

/// Checks that `raftlookupd events --follow` prints what happens after its start.
fn assert_follow_prints_new_events(cluster: &Cluster) {
    let port = [cluster.members[0].http_port];
    let mut follower = spawn_cli(&port, &["events", "--follow", "--limit=1"]);
    let line = spawn_line_reader(follower.stdout.take().unwrap());
    let first = line.recv_timeout(WAIT_TIMEOUT);
    let started = Instant::now();
    let mut attempts = (0..).take_while(|_| first.is_ok() && started.elapsed() < WAIT_TIMEOUT);
    let followed = attempts.find_map(|number| {
        // The history does not record every name if many change within a second.
        let target = format!("/topic/create?topic=followed-{number}");
        cluster.members[2].post_with_retry(&target);
        let printed = line.recv_timeout(Duration::from_secs(2)).ok();
        printed.filter(|line| line.contains("followed"))
    });
    follower.kill().unwrap();
    follower.wait().unwrap();
    let followed = followed.unwrap_or_default();
    assert!(followed.contains("was created"), "{first:?} {followed:?}");
}

#[test]
fn a_removal_is_dated_when_it_happens_and_a_stale_member_keeps_the_cursor() {
    let cluster = Cluster::start(4, &[]);
    let leader = cluster.leader();
    let removed = (leader + 1) % 4;
    cluster.members[leader].wait_for_history();
    let name = &cluster.members[removed].name;
    cluster.members[leader].post_with_retry(&format!("/cluster/remove?name={name}"));
    let time_of = |word: &str| {
        let events = events(&cluster.members[leader]);
        let mut events = events.as_array()?.iter();
        events.rfind(|event| event["event"] == word)?["at_ms"].as_u64()
    };
    let removed_at = wait_for("the removal is recorded", || time_of("removed"));
    assert!(Some(removed_at) >= time_of("deleted"));
    let history = events(&cluster.members[leader]).to_string();
    assert!(history.contains("former member "), "{history}");

    let response = cluster.members[leader]
        .get("/events?since=1000000&consistency=stale")
        .unwrap();
    assert_eq!(response.json()["next"], 1_000_000);
}

#[test]
fn the_command_says_when_its_limit_leaves_events_out() {
    let member = Member::start_single(&[]);
    member.wait_for_history();
    member.post_ok("/topic/create?topic=orders");
    member.post_ok("/topic/pin?topic=orders");
    member.post_ok("/topic/delete?topic=orders");
    let run = |flags: &[&str]| {
        let args = [&["events", "--topic=orders", "--output=json"], flags].concat();
        run_cli(&[member.http_port], &args).expect_code(0)
    };
    run(&["--limit=1", "--since=1h"]).expect_stderr(0, "older events are omitted");
    let first = run(&["--limit=1", "--since=0"]);
    let advice = format!("continue with --since={}", first.json()["next"]);
    first.expect_stderr(0, &advice);
    let complete = run(&["--limit=3"]);
    assert!(!complete.stderr.contains("--limit"), "{complete:?}");
}

#[test]
fn the_command_reports_the_gaps_of_the_history() {
    let body = r#"{"events":[],"next":9,"omitted_at_ms":2000,"evicted_before_ms":1000}"#;
    let port = mock_http::serve(move |_, _| (200, body.into()));
    run_cli(&[port], &["events", "--topic=orders"])
        .expect_stderr(0, "most recently at 1970-01-01T00:00:02Z")
        .expect_stderr(0, "events before 1970-01-01T00:00:01Z");
}

#[test]
fn the_table_shows_an_unregistration_once_and_json_for_each_member() {
    let cluster = Cluster::start(3, &[]);
    cluster.register_and_unregister("orders");
    for (format, expected) in [("--output=table", 1), ("--output=json", 3)] {
        let output = run_cli(&[cluster.members[0].http_port], &["events", format]).expect_code(0);
        assert_eq!(
            output.stdout.matches("was unregistered").count(),
            expected,
            "{output:?}"
        );
    }
}
