//! Tests that a member serves the registrations that it cannot commit, and marks exactly the responses that contain
//! them.

use std::thread;
use std::time::{Duration, Instant};

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::http::Response;
use crate::support::member::Member;
use crate::support::nsqd::nsqd_http_address;
use crate::support::timing::time_limit;
use crate::support::watcher::Watcher;
use crate::support::{assert_contains, wait_for, wait_until};

/// The responses that show the nsqd `new`, its topic `mails` or its channel `audit`.
const AFFECTED_TARGETS: [&str; 7] = [
    "/lookup?topic=orders",
    "/lookup?topic=mails",
    "/channels?topic=orders",
    "/topics?",
    "/nodes?",
    "/nsqds?",
    "/explain?topic=orders",
];

fn stale_reason(response: &Response) -> Option<&str> {
    let reason = response.header("X-Raftlookupd-Stale-Reason");
    assert_eq!(reason.is_some(), response.is_stale(), "{response:?}");
    reason
}

fn shows_new_names(response: &Response) -> bool {
    ["\"new\"", "\"mails\"", "\"audit\""]
        .iter()
        .any(|name| response.body.contains(name))
}

#[track_caller]
fn assert_shows_new_names(member: &Member, target: &str, reason: &str) {
    let response = member.get(target).unwrap();
    assert!(shows_new_names(&response), "{target}: {response:?}");
    assert_eq!(stale_reason(&response), Some(reason), "{target}");
}

/// Asserts that the response lacks the new names, and is not marked as stale.
#[track_caller]
fn assert_shows_only_committed_names(member: &Member, target: &str) {
    let response = member.get(target).unwrap();
    assert!(!shows_new_names(&response), "{target}: {response:?}");
    assert!(!response.is_stale(), "{target}: {response:?}");
}

/// Starts a single member that has a quorum, and the topic `orders` with a channel, but refuses registrations.
fn start_read_only_member() -> Member {
    let mut member = Member::start_single(&[]);
    drop(member.register_nsqd("old", "orders", "billing"));
    member.wait_until_lists("orders", &[]);
    member.add_flag("--max-memory-bytes=1");
    member.restart_and_wait();
    member
}

#[test]
fn without_a_quorum_a_new_nsqd_is_listed_in_marked_responses_until_it_is_committed() {
    let mut cluster = Cluster::start(3, &[]);
    let _old = cluster.members[0].register_nsqd("old", "orders", "billing");
    cluster.wait_ready();
    cluster.kill_majority();
    let member = &cluster.members[0];
    let mut new = member.connect_nsqd("new");
    new.register_until_unavailable("orders", "audit");
    new.register_until_unavailable("mails", "");
    for target in AFFECTED_TARGETS {
        assert_shows_new_names(member, target, "no-quorum");
    }
    assert_eq!(member.lookup("orders").unwrap(), ["new", "old"]);
    let explained = run_cli(
        &[member.http_port],
        &["explain", "orders", &nsqd_http_address("new")],
    )
    .stdout;
    assert!(explained.contains("waits for a quorum"), "{explained}");
    assert_eq!(member.metric("nsqlookup_pending_registrations"), 4);
    assert_eq!(member.status().unwrap()["pending_registrations"], 4);

    cluster.members[1..].iter_mut().for_each(Member::start);
    cluster.wait_ready();
    let healed = Instant::now();
    for member in &cluster.members {
        for target in AFFECTED_TARGETS {
            wait_until("the response is committed and unmarked", || {
                let response = member.get(target).unwrap();
                shows_new_names(&response) && !response.is_stale()
            });
        }
    }
    assert!(healed.elapsed() < time_limit(Duration::from_secs(5)));
    wait_until("nothing is pending", || {
        cluster.members[0].metric("nsqlookup_pending_registrations") == 0
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the memory limit")]
fn with_a_quorum_only_responses_with_uncommitted_names_are_marked() {
    let member = &start_read_only_member();
    // These responses are cached now.
    for target in AFFECTED_TARGETS {
        assert!(!member.get(target).unwrap().is_stale());
    }
    let mut new = member.connect_nsqd("new");
    new.register("orders", "audit").unwrap();
    new.register("mails", "").unwrap();
    for target in AFFECTED_TARGETS {
        assert_shows_new_names(member, target, "pending");
        assert_shows_only_committed_names(member, &format!("{target}&consistency=linearizable"));
    }
    for target in [
        "/channels?topic=mails",
        "/lookup?topic=other",
        "/debug",
        "/events",
    ] {
        assert_shows_only_committed_names(member, target);
    }
    let degraded = member.metric("nsqlookup_reads_total{consistency=\"degraded\"}");
    assert_eq!(degraded, 0);
    let lookup = run_cli(&[member.http_port], &["lookup", "orders"]).expect_stdout(0, "new");
    assert!(!lookup.stderr.contains("quorum"), "{lookup:?}");
    let status = run_cli(&[member.http_port], &["status"]);
    assert_contains(&status.stdout, "pending at a: 4 registrations");

    member.post_ok("/channel/delete?topic=orders&channel=audit");
    let channels = member.get("/channels?topic=orders").unwrap();
    assert_eq!(channels.body, r#"{"channels":["billing"]}"#);
    assert!(!channels.is_stale());
    new.disconnect();
    assert_eq!(member.lookup("mails"), Some(Vec::new()));
    member.post_ok("/topic/delete?topic=mails");
    for target in AFFECTED_TARGETS {
        assert_shows_only_committed_names(member, target);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the memory limit")]
fn long_polls_and_stale_streams_follow_pending_registrations() {
    let member = &start_read_only_member();
    let mut stream = Watcher::start(member.http_port, "orders&consistency=stale", "");
    stream.wait_for_producers(&[]);
    let mut committed = Watcher::start(member.http_port, "orders", "");
    committed.wait_for_producers(&[]);
    let before = member.get("/lookup?topic=orders&wait=1ms").unwrap();
    let index = before.header("X-Raftlookupd-Index").unwrap();
    let mut new = member.connect_nsqd("new");
    let polled = thread::scope(|scope| {
        let poll =
            scope.spawn(|| member.get(&format!("/lookup?topic=orders&wait=1m&index={index}")));
        wait_for("the poll waits", || {
            (member.metric("nsqlookup_watchers") == 3).then_some(())
        });
        new.register("orders", "").unwrap();
        poll.join().unwrap().unwrap()
    });
    assert_eq!(
        polled.body,
        member.get("/lookup?topic=orders").unwrap().body
    );
    assert_eq!(stale_reason(&polled), Some("pending"));
    stream.wait_for_producers(&["new"]);
    new.disconnect();
    stream.wait_for_producers(&[]);
    assert!(committed.has_no_event());
}

#[test]
fn a_member_without_a_registry_lists_its_nsqds_but_never_an_empty_list() {
    let mut cluster = Cluster::prepare(3, &[]);
    let member = &mut cluster.members[0];
    member.start();
    wait_until("the member listens", || member.get("/ping").is_some());
    let mut new = member.connect_nsqd("new");
    for (topic, channel) in [("orders", "audit"), ("mails", "")] {
        new.register(topic, channel).unwrap();
    }
    // The topic without a channel is withheld for a few seconds, in which the member may still get a registry.
    for topic in ["orders", "mails"] {
        member.wait_until_lists(topic, &["new"]);
    }
    for target in AFFECTED_TARGETS {
        if !target.starts_with("/explain") {
            assert_shows_new_names(member, target, "no-quorum");
        }
    }
    for target in [
        "/lookup?topic=other",
        "/channels?topic=mails",
        "/lookup?topic=orders&consistency=linearizable",
        "/readyz",
    ] {
        assert_eq!(member.get(target).unwrap().status, 503, "{target}");
    }
    new.disconnect();
    assert_eq!(member.get("/lookup?topic=orders").unwrap().status, 503);
    assert!(shows_new_names(
        &member.get("/channels?topic=orders").unwrap()
    ));
}

#[test]
fn commands_prefer_any_registry_to_a_member_without_one() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.members[0].post_ok("/topic/create?topic=invoices");
    cluster.members[1].kill();
    let survivor = &cluster.members[0];
    wait_until("the registry is older than the empty member", || {
        let status = survivor.get_with_retry("/cluster/status").json();
        status["staleness_ms"].as_u64().unwrap() > 2_000
    });
    let mut unformed = Cluster::prepare(3, &[]);
    let empty = &mut unformed.members[0];
    empty.start();
    wait_until("the member listens", || empty.get("/ping").is_some());
    let mut nsqd = empty.connect_nsqd("new");
    nsqd.register("orders", "audit").unwrap();
    empty.wait_until_lists("orders", &["new"]);

    let response = empty.get("/topics").unwrap();
    assert!(response.header("X-Raftlookupd-Consistency").is_some());
    assert_eq!(response.header("X-Raftlookupd-Staleness-Ms"), None);
    let ports = [empty.http_port, survivor.http_port];
    let output = run_cli(&ports, &["topics"]).expect_stderr(0, "stale: ");
    assert_eq!(output.stdout, "invoices\n");
    let output = empty.cli("topics").expect_stderr(0, "has no registry yet");
    assert_eq!(output.stdout, "orders\n");
}

#[test]
fn a_member_that_restarts_on_a_full_disk_serves_its_registry_and_its_nsqds() {
    let mut cluster = Cluster::start(3, &[]);
    let _old = cluster.members[0].register_nsqd("old", "orders", "billing");
    cluster.wait_ready();
    cluster.members[2].terminate();
    cluster.members[0].post_with_retry("/topic/create?topic=missed");
    let member = &mut cluster.members[2];
    member.add_flag(&format!("--min-free-bytes={}", 1_u64 << 60));
    member.start();
    member.get_with_retry("/readyz");
    let mut new = member.connect_nsqd("new");
    new.register("orders", "").unwrap();
    // The REGISTER is withheld while the member tries to confirm its registry.
    member.wait_until_lists("orders", &["new", "old"]);
    assert!(member.get("/topics").unwrap().is_stale());
}

#[test]
fn without_a_quorum_an_unregistered_topic_and_a_stopped_nsqd_are_hidden() {
    let mut cluster = Cluster::start(3, &[]);
    let mut nsqds = ["stopped", "retired", "running"]
        .map(|host| cluster.members[0].register_nsqd(host, "orders", ""));
    cluster.wait_ready();
    cluster.kill_majority();
    let member = &cluster.members[0];
    nsqds[1].command("UNREGISTER orders").unwrap();
    assert_eq!(member.lookup("orders").unwrap(), ["running", "stopped"]);
    let explained = member.get("/explain?topic=orders&producer=retired:4150");
    assert_eq!(explained.unwrap().json()["producers"][0]["listed"], false);
    let [stopped, _retired, _running] = nsqds;
    drop(stopped);
    wait_until("the stopped nsqd is hidden", || {
        member.lookup("orders").unwrap() == ["running"]
    });
    for target in ["/nodes", "/debug", "/prometheus/targets"] {
        let response = member.get(target).unwrap();
        assert_contains(&response.body, "running");
        assert!(!response.body.contains("stopped"), "{target}: {response:?}");
    }
    let nsqds = member.get("/nsqds").unwrap().json();
    for nsqd in nsqds["nsqds"].as_array().unwrap() {
        assert_eq!(nsqd["hidden"], nsqd["hostname"] == "stopped", "{nsqd}");
    }
    let explained = member
        .get("/explain?topic=orders&producer=stopped:4150")
        .unwrap();
    assert_eq!(explained.json()["producers"][0]["listed"], false);
    assert_contains(&explained.body, "it has closed its last connection to");
}
