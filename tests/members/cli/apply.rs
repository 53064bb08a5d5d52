//! Tests `raftlookupd apply`, which declares the topics and channels of a file. They exist before their first message,
//! and are kept for as long as a set declares them.

use std::path::{Path, PathBuf};

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program, publish};
use crate::support::wait_until;

/// Writes a file that declares these topics.
fn write_set(dir: &Path, set: &str, topics: &str) -> PathBuf {
    let path = dir.join(format!("{set}.toml"));
    std::fs::write(&path, format!("set = \"{set}\"\n[topics]\n{topics}")).unwrap();
    path
}

fn channels(member: &Member, topic: &str) -> String {
    let response = member.get(&format!("/channels?topic={topic}"));
    response.map_or(String::new(), |response| response.body)
}

#[test]
fn names_are_kept_for_as_long_as_a_set_declares_them() {
    let cluster = Cluster::start(3, &["--registration-retention=2s"]);
    let ports = cluster.http_ports();
    let dir = tempfile::tempdir().unwrap();
    let apply = |file: &Path, flag: &str| {
        let output = run_cli(&ports, &["apply", file.to_str().unwrap(), flag]).expect_code(0);
        output.stdout.lines().last().unwrap().to_string()
    };
    let assert_applies = |file: &Path, flag: &str, [declared, withdrawn, unchanged]: [u32; 3]| {
        let summary =
            format!("declared: {declared}, withdrawn: {withdrawn}, unchanged: {unchanged}");
        assert_eq!(apply(file, flag), summary);
    };
    let shop = write_set(
        dir.path(),
        "shop",
        "orders = ['billing', 'old']\naudit = []",
    );
    let mail = write_set(dir.path(), "mail", "orders = ['mail', 'old']");
    let planned = apply(&shop, "--dry-run");
    assert_eq!(planned, "would be declared: 3, withdrawn: 0, unchanged: 0");
    assert_applies(&shop, "--wait", [3, 0, 0]);
    assert_applies(&shop, "--prune", [0, 0, 3]);
    assert_applies(&mail, "--prune", [2, 0, 0]);

    write_set(dir.path(), "shop", "orders = ['billing']");
    write_set(dir.path(), "mail", "orders = ['mail']");
    assert_applies(&shop, "--wait", [0, 0, 1]);
    assert_applies(&shop, "--prune", [0, 2, 1]);
    wait_until("the retention removes the topic that nobody keeps", || {
        let topics = cluster.members[1].get("/topics");
        topics.is_some_and(|response| response.body == r#"{"topics":["orders"]}"#)
    });
    let all = r#"{"channels":["billing","mail","old"]}"#;
    assert_eq!(channels(&cluster.members[2], "orders"), all);
    assert_applies(&mail, "--prune", [0, 1, 1]);
    wait_until(
        "the retention removes the channel that no set keeps",
        || channels(&cluster.members[0], "orders") == r#"{"channels":["billing","mail"]}"#,
    );

    // A name that an operator has deleted is declared again.
    run_cli(&ports, &["topic", "delete", "orders"]).expect_code(0);
    assert_applies(&mail, "--prune", [1, 0, 0]);
    assert_eq!(
        channels(&cluster.members[0], "orders"),
        r#"{"channels":["mail"]}"#
    );
}

#[test]
fn an_invalid_file_changes_nothing() {
    let cluster = Cluster::start(1, &[]);
    let ports = [cluster.members[0].http_port];
    let dir = tempfile::tempdir().unwrap();
    let file = write_set(
        dir.path(),
        "shop",
        "orders = ['billing']\n'a b' = []\nc = 1",
    );
    let output = run_cli(&ports, &["apply", file.to_str().unwrap()]).expect_code(2);
    let lines: Vec<&str> = output.stderr.lines().collect();
    assert!(lines[0].contains("topics.a b: "), "{lines:?}");
    assert!(lines[1].contains("topics.c: "), "{lines:?}");
    assert_eq!(lines.len(), 2, "{lines:?}");
    let topics = cluster.members[0].get("/topics").unwrap().body;
    assert_eq!(topics, r#"{"topics":[]}"#);
}

#[test]
fn the_first_message_reaches_every_declared_channel() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let cluster = Cluster::start(3, &[]);
    let ports = cluster.http_ports();
    let dir = tempfile::tempdir().unwrap();
    let file = write_set(dir.path(), "shop", "orders = ['billing', 'shipping']");
    let args = ["apply", file.to_str().unwrap(), "--wait"];
    run_cli(&ports, &args).expect_code(0);
    let tcp = cluster.tcp_ports();
    let nsqd = NsqProcess::nsqd(&program, dir.path(), &tcp);
    // nsqd asks only the lookupds that it is connected to.
    for member in &cluster.members {
        member.wait_for_log(": IDENTIFY Address:");
    }
    wait_until("nsqd knows its lookupds", || {
        publish(&nsqd, "probe", "first");
        run_cli(&ports, &["lookup", "probe"])
            .stdout
            .contains("127.0.0.1")
    });
    publish(&nsqd, "orders", "first");
    // nsqd copies the message to the channels after its response.
    wait_until("both channels have the message", || {
        let stats = nsqd.topic_stats("orders");
        let channels = stats["channels"].as_array().unwrap();
        let mut waiting: Vec<(&str, u64)> = channels
            .iter()
            .map(|channel| {
                let name = channel["channel_name"].as_str().unwrap();
                (name, channel["message_count"].as_u64().unwrap())
            })
            .collect();
        waiting.sort_unstable();
        waiting == [("billing", 1), ("shipping", 1)]
    });
}

#[test]
fn deleted_names_are_reported_until_they_are_restored_or_withdrawn() {
    let member = Member::start_single(&[]);
    let run = |args: &[&str]| run_cli(&[member.http_port], args).expect_code(0);
    let dir = tempfile::tempdir().unwrap();
    let file = write_set(
        dir.path(),
        "shop",
        "orders = ['billing', 'mail']\naudit = []",
    );
    let apply = ["apply", file.to_str().unwrap(), "--prune", "--wait"];
    run(&apply);
    assert_eq!(run(&["idle"]).stderr, "");

    run(&["channel", "delete", "orders", "mail"])
        .expect_stderr(0, "shop declares channel mail of orders");
    run(&["channel", "create", "orders", "debug"]);
    assert_eq!(run(&["channel", "delete", "orders", "debug"]).stderr, "");
    run(&["topic", "delete", "orders"]).expect_stderr(0, "shop declares channel billing of orders");
    let audit = run(&["topic", "delete", "audit"]).expect_stderr(0, "shop declares topic audit");
    assert!(!audit.stderr.contains("channel"), "{audit:?}");
    run(&["idle"])
        .expect_stdout(0, "missing: deleted, but declared by shop")
        .expect_stderr(0, "raftlookupd apply FILE");

    write_set(dir.path(), "shop", "orders = ['billing']");
    run(&apply).expect_stdout(0, "+ channel orders/billing");
    assert_eq!(run(&["idle"]).stderr, "");
}
