//! Tests the subcommands that show and change the registry of a cluster.

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::faults::FaultyCluster;
use crate::support::nsqd::{nsqd_http_address, nsqd_http_port};
use crate::support::wait_until;

#[test]
fn commands_show_and_change_the_registry() {
    let cluster = Cluster::start(3, &[]);
    let ports = cluster.http_ports();
    let run = |line: &str| run_cli(&ports, &Vec::from_iter(line.split(' ')));
    let stdout_of = |line: &str| run(line).expect_code(0).stdout;
    let _h1 = cluster.members[1].register_nsqd("h1", "orders", "billing");

    assert_eq!(stdout_of("topics"), "orders\n");
    assert_eq!(stdout_of("channels orders"), "billing\n");
    for line in ["lookup orders", "nodes"] {
        let table = stdout_of(line);
        let row = format!("\nh1:4150  {}  h1 ", nsqd_http_port());
        assert!(table.contains(&row), "{table}");
    }
    let found = run("lookup orders --output=json").expect_code(0).json();
    assert_eq!(found["producers"][0]["broadcast_address"], "h1");
    let explained = stdout_of("explain orders h1:4150");
    let listed = "h1:4150 is listed for orders: it is connected to b\n";
    assert!(explained.starts_with(listed), "{explained}");

    // Either port of an nsqd identifies it.
    let hidden = stdout_of("tombstone orders h1:4150");
    let expected = "h1:4150 is not listed for orders: it is tombstoned for another ";
    assert!(hidden.starts_with(expected), "{hidden}");
    let empty = stdout_of("lookup orders");
    assert!(empty.starts_with("no nsqds"), "{empty}");
    assert!(stdout_of("explain orders").contains(expected));
    run("tombstone orders h9:4150").expect_code(5);

    assert_eq!(stdout_of("topic create mails"), "created topic mails\n");
    stdout_of("channel create mails archive");
    assert_eq!(stdout_of("channels mails"), "archive\n");
    stdout_of("channel delete mails archive");
    run("channel delete mails archive").expect_code(5);
    stdout_of("topic delete mails");
    let deleted = "topic mails was deleted by the HTTP client 127.0.0.1:";
    run("explain mails").expect_stderr(5, deleted);
    run("explain unknown").expect_stderr(5, "no such topic");

    wait_until("healthy", || run("status").code == Some(0));
    let status = stdout_of("status");
    let counts = "\nregistry: 1 topic, 1 channel, 1 nsqd\nfailure tolerance: 1\n";
    assert!(status.contains(counts), "{status}");
}

#[test]
fn commands_say_whether_they_changed_anything() {
    let cluster = Cluster::start(1, &[]);
    let port = [cluster.members[0].http_port];
    let run = |line: &str| run_cli(&port, &Vec::from_iter(line.split(' '))).expect_code(0);
    for (line, first, second) in [
        (
            "topic create t",
            "created topic t",
            "topic t already exists",
        ),
        ("channel create t c", "created channel", "already exists"),
        ("channel pin t c", "pinned channel", "is already pinned"),
        ("topic pin t", "pinned topic t", "is already pinned"),
        ("topic unpin t", "unpinned topic t", "was not pinned"),
        ("channel unpin t c", "unpinned channel", "was not pinned"),
        ("topic delete t", "deleted topic t", "t does not exist"),
    ] {
        let changed = run(line);
        assert!(changed.stdout.starts_with(first), "{changed:?}");
        let unchanged = run(line);
        assert_eq!(unchanged.stdout, "", "{line}");
        assert!(unchanged.stderr.contains(second), "{unchanged:?}");
    }
    for changed in [true, false] {
        let result = run("topic create t --output=json").json();
        assert_eq!(result["changed"], changed);
    }
}

#[test]
fn nsqds_are_shown_in_the_order_of_their_addresses() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let _nsqds =
        ["zeta", "alpha", "mid"].map(|host| member.register_nsqd(host, "orders", "billing"));
    for args in [
        &["nodes"][..],
        &["nsqds"],
        &["lookup", "orders"],
        &["explain", "orders"],
    ] {
        let stdout = run_cli(&[member.http_port], args).expect_code(0).stdout;
        let words = stdout.split_whitespace();
        let hosts: Vec<&str> = words
            .filter_map(|word| word.strip_suffix(":4150"))
            .collect();
        assert_eq!(hosts, ["alpha", "mid", "zeta"], "{args:?}");
    }
}

#[test]
fn members_with_a_quorum_are_preferred() {
    let faulty = FaultyCluster::start(&[]);
    let members = &faulty.cluster.members;
    let isolated = faulty.cluster.leader();
    let other = (isolated + 1) % 3;
    faulty.isolate(isolated);
    let only = [members[isolated].http_port];
    wait_until("it has no quorum", || {
        let topics = run_cli(&only, &["topics"]).expect_code(0);
        topics.stderr.starts_with("stale: ")
    });
    let both = [members[isolated].http_port, members[other].http_port];
    wait_until("the others have one", || {
        run_cli(&both, &["topic", "create", "orders"]).code == Some(0)
    });
    let topics = run_cli(&both, &["topics"]).expect_code(0);
    assert_eq!((&*topics.stdout, &*topics.stderr), ("orders\n", ""));
    run_cli(&both, &["lookup", "orders"]).expect_code(0);
    run_cli(&only, &["lookup", "orders"]).expect_code(5);
    // One member is missing, but there is a quorum.
    run_cli(&both, &["status"]).expect_stdout(1, "registry: 1 topic,");
}

#[test]
fn an_ipv6_nsqd_is_printed_with_brackets_and_accepted_with_or_without_them() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    member.wait_for_history();
    let _nsqd = member.register_nsqd("fd00::7", "orders", "billing");
    let stdout_of = |args: &[&str]| run_cli(&[member.http_port], args).expect_code(0).stdout;
    for args in [&["nsqds"][..], &["nodes"], &["lookup", "orders"]] {
        assert!(stdout_of(args).contains("[fd00::7]:4150"), "{args:?}");
    }
    for address in [
        "[fd00::7]:4150",
        "fd00::7:4150",
        &nsqd_http_address("[fd00::7]"),
    ] {
        assert!(stdout_of(&["explain", "orders", address]).contains(" is listed"));
        assert!(stdout_of(&["events", "--producer", address]).contains("fd00::7"));
    }
    stdout_of(&["tombstone", "orders", "[fd00::7]:4150"]);
    assert_eq!(member.lookup("orders"), Some(vec![]));
}
