//! Tests that data of earlier versions opens, that data of newer versions is refused, and that a
//! cluster can be upgraded and rolled back member by member.
//!
//! `PREVIOUS_RAFTLOOKUPD` is the program of an earlier version for the rolling upgrade, which is
//! skipped without it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::cli::run_program;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsqd::tombstone_target;
use crate::support::traffic::Traffic;
use crate::support::{cli, read_all_files, wait_until};
use raftlookupd_storage::data_dir::{FORMAT_FILE, FORMAT_VERSION};
use raftlookupd_storage::feature_level::CURRENT_LEVEL;
use raftlookupd_storage::record_file::RecordFile;
use raftlookupd_test_kit::copy::copy_dir;
use raftlookupd_test_kit::skip::skip;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

/// The contents of a fixture's registry.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RegistryContents {
    /// Topics with their channels.
    topics: BTreeMap<String, Vec<String>>,
    /// Addresses of nsqds with their topics.
    nodes: BTreeMap<String, Vec<String>>,
}

fn fixtures_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Prepares a cluster of one with small files.
fn fixture_member(dir: &Path) -> Member {
    let mut member = Member::new("a", dir);
    member.peer_port = 0;
    member.args = vec!["--snapshot-count=20".into()];
    member
}

fn sorted_names(list: &serde_json::Value) -> Vec<String> {
    let mut names: Vec<String> = serde_json::from_value(list.clone()).unwrap();
    names.sort();
    names
}

fn registry_contents(member: &Member) -> RegistryContents {
    let get = |target: &str| {
        let response = member.get(target).unwrap();
        assert_eq!(response.status, 200, "{target}: {response:?}");
        response.json()
    };
    let nodes = get("/nodes")["producers"].clone();
    let nodes = nodes.as_array().unwrap().iter().map(|node| {
        let address = node["broadcast_address"].as_str().unwrap();
        let topics = sorted_names(&node["topics"]);
        (format!("{address}:{}", node["tcp_port"]), topics)
    });
    let topics = sorted_names(&get("/topics")["topics"]);
    let topics = topics.into_iter().map(|topic| {
        let encoded = topic.replace('#', "%23");
        let channels = sorted_names(&get(&format!("/channels?topic={encoded}"))["channels"]);
        (topic, channels)
    });
    RegistryContents {
        nodes: nodes.collect(),
        topics: topics.collect(),
    }
}

/// Removes the zeros at the end of the log's files.
fn trim_trailing_zeros(dir: &Path) {
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        bytes.truncate(end);
        std::fs::write(path, bytes).unwrap();
    }
}

/// Writes the fixture of this version; see CONTRIBUTING.md.
#[test]
#[ignore = "writes into tests/fixtures"]
fn write_fixture() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = fixture_member(dir.path());
    member.start_and_wait();
    let mut nsqd = member.connect_nsqd("h1");
    for number in 0..30 {
        nsqd.register_with_retry(&format!("orders-{number}"), "billing");
    }
    for request in [
        "channel/create?topic=orders-1&channel=archive",
        "topic/create?topic=empty",
        "topic/create?topic=deleted",
        "topic/delete?topic=deleted",
    ] {
        member.post_ok(&format!("/{request}"));
    }
    member.post_ok(&tombstone_target("orders-2", "h1"));
    let mut number = 30;
    wait_until("a log that is purged behind a snapshot", || {
        nsqd.register_with_retry(&format!("orders-{number}"), "billing");
        number += 1;
        let status = member.status().unwrap();
        let [purged, snapshot] =
            ["purged_index", "snapshot_index"].map(|index| status[index].as_u64());
        purged > Some(0) && snapshot > purged
    });
    let contents = registry_contents(&member);
    assert_eq!(member.terminate(), Some(0));
    let fixture = fixtures_dir().join(format!("format-{FORMAT_VERSION}"));
    let _ = std::fs::remove_dir_all(&fixture);
    std::fs::create_dir_all(&fixture).unwrap();
    copy_dir(&member.data_path, &fixture.join("data"));
    std::fs::remove_file(fixture.join("data/LOCK")).unwrap();
    trim_trailing_zeros(&fixture.join("data/log"));
    let text = serde_json::to_string(&contents).unwrap();
    std::fs::write(fixture.join("contents.json"), text + "\n").unwrap();
}

/// Starts a member on a copy of a fixture's data path, without these directories, and checks the registry's contents.
fn open_fixture(name: &str, without: &[&str]) -> (TempDir, Member) {
    let fixture = fixtures_dir().join(name);
    let dir = tempfile::tempdir().unwrap();
    let mut member = fixture_member(dir.path());
    copy_dir(&fixture.join("data"), &member.data_path);
    for part in without {
        std::fs::remove_dir_all(member.data_path.join(part)).unwrap();
    }
    member.start_and_wait();
    let expected = std::fs::read_to_string(fixture.join("contents.json")).unwrap();
    let expected: RegistryContents = serde_json::from_str(&expected).unwrap();
    assert_eq!(registry_contents(&member), expected, "{name}");
    member.post_ok("/topic/create?topic=written-by-this-version");
    (dir, member)
}

#[test]
fn data_of_every_earlier_format_opens() {
    for format in 5..=FORMAT_VERSION {
        let name = format!("format-{format}");
        let (_dir, member) = open_fixture(&name, &[]);
        assert_eq!(member.status_field("registry_rebuilt"), false, "{name}");
        // Without the tables, the registry is rebuilt from the snapshot file and the log.
        let (_dir, member) = open_fixture(&name, &["sled"]);
        assert_eq!(member.status().unwrap()["registry_rebuilt"], true, "{name}");
    }
}

fn files_by_relative_path(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = read_all_files(dir)
        .into_iter()
        .map(|(path, bytes)| (path.strip_prefix(dir).unwrap().into(), bytes));
    files
        .filter(|(path, _): &(PathBuf, _)| path.as_os_str() != "LOCK")
        .collect()
}

#[test]
fn data_of_format_3_is_converted_and_kept() {
    let (_dir, mut member) = open_fixture("format-3", &[]);
    let kept = files_by_relative_path(&member.data_path.join("set-aside-1"));
    assert!(kept == files_by_relative_path(&fixtures_dir().join("format-3/data")));
    // Names without nsqds are never removed, as in that version.
    cli::run_cli(&[member.http_port], &["idle"]).expect_stdout(0, "only-1");
    let before = registry_contents(&member);
    member.restart_and_wait();
    assert_eq!(registry_contents(&member), before);
}

#[test]
fn damaged_data_of_format_3_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = fixture_member(dir.path());
    copy_dir(&fixtures_dir().join("format-3/data"), &member.data_path);
    // sled opens a truncated file as if it were complete.
    let tables = member.data_path.join("sled/db");
    let bytes = std::fs::read(&tables).unwrap();
    std::fs::write(&tables, &bytes[..bytes.len() / 2]).unwrap();
    let before = files_by_relative_path(&member.data_path);
    member.expect_failed_start(74, "but the log begins after entry");
    assert!(files_by_relative_path(&member.data_path) == before);
}

/// The fixture is the data path of one of three members.
#[test]
fn a_cluster_of_format_3_is_converted_on_request() {
    let fixture = fixtures_dir().join("format-3-of-three");
    let dir = tempfile::tempdir().unwrap();
    let mut member = fixture_member(dir.path());
    copy_dir(&fixture.join("data"), &member.data_path);
    let before = files_by_relative_path(&member.data_path);
    member.expect_failed_start(74, "--force-new-cluster");
    let path = member.data_path.display().to_string();
    let recover = |flags: &[&str]| {
        let args = [&["recover", "--data-path", &path], flags].concat();
        run_program(&args).expect_code(0).stdout
    };
    assert!(recover(&[]).contains("--force-new-cluster"));
    assert!(
        files_by_relative_path(&member.data_path) == before,
        "a refusal changes nothing"
    );

    recover(&["--force-new-cluster"]);
    member.start_and_wait();
    let expected = std::fs::read_to_string(fixture.join("contents.json")).unwrap();
    let mut expected: RegistryContents = serde_json::from_str(&expected).unwrap();
    // The new cluster has no nsqds yet, and ephemeral names exist only while an nsqd has them.
    expected.topics.retain(|topic, channels| {
        channels.retain(|channel| !channel.ends_with("#ephemeral"));
        !topic.ends_with("#ephemeral")
    });
    assert_eq!(registry_contents(&member).topics, expected.topics);
}

#[test]
fn data_of_a_newer_version_is_refused_with_one_line() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = fixture_member(dir.path());
    member.start_and_wait();
    member.terminate();
    let format = RecordFile::new(member.data_path.join(FORMAT_FILE));
    format.save(&(FORMAT_VERSION + 1).to_be_bytes()).unwrap();
    for _ in 0..2 {
        let (code, log) = member.run_until_exit();
        assert_eq!(code, Some(74), "{log}");
        let line = format!(
            "data of format {}, this version reads up to {FORMAT_VERSION}",
            FORMAT_VERSION + 1
        );
        let lines: Vec<_> = log.lines().filter(|found| found.contains(&line)).collect();
        assert_eq!(lines.len(), 1, "{log}");
        assert!(lines[0].contains("start the newer version"), "{log}");
    }
    format.save(&FORMAT_VERSION.to_be_bytes()).unwrap();
    member.start_and_wait();
}

/// Asserts that every member accepts a write, which is visible at all members.
fn assert_all_accept_writes(cluster: &Cluster, stage: &str) {
    for writer in &cluster.members {
        let topic = format!("{stage}-at-{}", writer.name);
        writer.create_topic(&topic);
        for reader in &cluster.members {
            assert!(reader.wait_for_topics().contains(&topic), "{}", reader.name);
        }
    }
}

/// Stops a member, changes it, and starts it again.
fn restart(cluster: &mut Cluster, traffic: &mut Traffic, at: usize, change: impl Fn(&mut Member)) {
    let member = &mut cluster.members[at];
    traffic.withdraw_member(member);
    assert_eq!(member.terminate(), Some(0), "{}", member.log());
    change(member);
    member.start_and_wait();
    traffic.add_member(member);
    wait_until("the cluster is healthy", || {
        let health = cluster.members[at].get("/cluster/health");
        health.is_some_and(|health| health.status == 200)
    });
}

/// Restarts one member after the other with this program.
fn switch_program(cluster: &mut Cluster, traffic: &mut Traffic, stage: &str, program: &Path) {
    for at in 0..3 {
        restart(cluster, traffic, at, |member| {
            member.program = program.into();
        });
        assert_all_accept_writes(cluster, &format!("{stage}-switched-{at}"));
        // This version leads members of the other version, and replicates all data to one of them after a wipe.
        cluster.transfer_leadership_to(at);
        assert_all_accept_writes(cluster, &format!("{stage}-led-{at}"));
        if at == 0 {
            restart(cluster, traffic, 1, Member::wipe);
            assert_all_accept_writes(cluster, &format!("{stage}-refilled"));
        }
    }
}

/// Run by `tests/scripts/rolling-upgrade`.
#[test]
fn a_cluster_is_upgraded_and_rolled_back_member_by_member() {
    let Some(previous) = std::env::var_os("PREVIOUS_RAFTLOOKUPD") else {
        skip("run tests/scripts/rolling-upgrade, which builds the previous release");
        return;
    };
    let mut cluster = Cluster::prepare(3, &["--snapshot-count=20"]);
    for member in &mut cluster.members {
        member.program = previous.clone().into();
        member.start();
    }
    cluster.wait_ready();
    let mut traffic = Traffic::start(&cluster.members);
    assert_all_accept_writes(&cluster, "before");
    let (current, previous) = (Member::current_binary(), PathBuf::from(previous));
    for (stage, program) in [("up", &current), ("back", &previous), ("again", &current)] {
        switch_program(&mut cluster, &mut traffic, stage, program);
    }
    for member in &cluster.members {
        wait_until("the level of all is known", || {
            let status = member.status().unwrap();
            let members = status["members"].as_array().unwrap().iter();
            status["feature_level"] == CURRENT_LEVEL
                && members
                    .clone()
                    .all(|one| one["version"] == env!("CARGO_PKG_VERSION"))
        });
    }
    cluster.assert_same_registry();
    let logs = cluster.members.iter().map(Member::log);
    let alarms: usize = logs
        .map(|log| log.matches("differs from this member's").count())
        .sum();
    let (lookups, writes) = traffic.finish(&cluster.members);
    println!("of {lookups} lookups 0 without a registered nsqd");
    println!("of {writes} acknowledged writes 0 missing");
    println!("false alarms about differing members: {alarms}");
    assert_eq!(alarms, 0);
    for member in &cluster.members {
        assert!(!member.log().contains("older copy"), "{}", member.log());
    }
}
