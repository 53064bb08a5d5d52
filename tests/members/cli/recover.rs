//! Tests `raftlookupd recover`.

use std::path::Path;

use crate::support::cli::{CommandOutput, program_command, run_command};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{read_all_files, wait_until};

fn recover(data_paths: &[&Path], extra_args: &[&str]) -> CommandOutput {
    let mut command = program_command(&["recover"]);
    for data_path in data_paths {
        command.arg("--data-path").arg(data_path);
    }
    run_command(command.args(extra_args))
}

/// Runs a `recover` that must succeed, and returns all of its output.
fn recovery_report(data_paths: &[&Path], extra_args: &[&str]) -> String {
    let output = recover(data_paths, extra_args).expect_code(0);
    output.stdout + &output.stderr
}

#[test]
fn the_survivor_of_a_lost_quorum_bootstraps_a_new_cluster_with_the_registry() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].create_topic("first");
    cluster.wait_ready();
    let survivor = (cluster.leader() + 1) % 3;
    let lagging = (survivor + 1) % 3;
    let before = cluster.members[survivor].cluster_id();
    cluster.members[lagging].kill();
    cluster.members[survivor].create_topic("second");
    let topics = cluster.members[survivor].wait_for_topics();
    assert_eq!(topics, ["first", "second"]);
    let survivors_path = cluster.members[survivor].data_path.clone();
    let laggings_path = cluster.members[lagging].data_path.clone();
    // The data path is in use.
    recover(&[&survivors_path], &[]).expect_code(74);
    cluster.kill_all();

    let text = recovery_report(&[&laggings_path, &survivors_path], &[]);
    let newest = format!("{} has the newest log", survivors_path.display());
    assert!(text.contains(&newest), "{text}");
    assert!(text.contains(&before), "{text}");
    for member in &cluster.members {
        assert!(text.contains(&format!("127.0.0.1:{}", member.peer_port)));
    }
    let output = recover(&[&laggings_path, &survivors_path], &["--output=json"]);
    let json = output.expect_code(0).json();
    assert_eq!(json["newest"], survivors_path.display().to_string());
    let [older, newer] = [0, 1].map(|number| &json["data_paths"][number]);
    assert_eq!((&older["topics"], &newer["topics"]), (&1.into(), &2.into()));
    assert!(older["last_index"].as_u64() < newer["last_index"].as_u64());
    assert_eq!(newer["cluster_id"], before.as_str());

    let text = recovery_report(&[&survivors_path], &["--force-new-cluster"]);
    assert!(!text.contains(&before), "{text}");

    // A returning member of the old cluster is refused.
    cluster.members[survivor].start();
    assert_eq!(
        cluster.members[survivor].wait_for_topics(),
        ["first", "second"]
    );
    cluster.members[survivor].create_topic("third");
    let after = cluster.members[survivor].cluster_id();
    assert_ne!(after, before);
    cluster.members[lagging].start();
    wait_until("it says that it belongs elsewhere", || {
        let log = cluster.members[lagging].log();
        log.contains("different clusters") || log.contains("another cluster")
    });
    let status = cluster.members[survivor].status().unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 1);
    for number in (0..3).filter(|number| *number != survivor) {
        let member = &cluster.members[number];
        let (name, address) = (&member.name, member.peer_address());
        cluster.members[survivor].post_ok(&format!("/cluster/add?name={name}&address={address}"));
        cluster.members[number].wipe();
        cluster.members[number].start();
    }
    cluster.wait_ready();
    for member in &cluster.members {
        assert_eq!(member.wait_for_topics(), ["first", "second", "third"]);
        assert_eq!(member.cluster_id(), after);
    }
    cluster.wait_until_all_vote(survivor);
}

#[test]
fn invalid_data_paths_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing");
    for path in [dir.path(), &missing] {
        for flags in [&[][..], &["--force-new-cluster"]] {
            let output = recover(&[path], flags).expect_stderr(1, "cannot be recovered");
            let text = output.stdout + &output.stderr;
            assert_eq!(text.lines().count(), 1, "{text}");
        }
    }
    assert!(!missing.exists(), "nothing is created");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    recover(&[], &[]).expect_code(2);
}

#[test]
fn set_aside_leaves_the_files_of_other_programs_alone() {
    let mut member = Member::start_single(&[]);
    member.create_topic("orders");
    // The data path is in use.
    recover(&[&member.data_path], &["--set-aside"]).expect_code(74);
    recover(&[&member.data_path], &["--force-new-cluster"]).expect_code(74);
    member.terminate();
    let queue = member.data_path.join("orders.diskqueue.000000.dat");
    std::fs::write(&queue, "messages").unwrap();
    let text = recovery_report(&[&member.data_path], &["--set-aside"]);
    let kept = member.data_path.join("set-aside-1");
    assert!(text.contains(&kept.display().to_string()), "{text}");
    assert_eq!(std::fs::read_to_string(&queue).unwrap(), "messages");
    let output = recover(&[&member.data_path], &["--set-aside", "--output=json"]);
    let response = output.expect_code(0).json();
    assert!(response["data_paths"][0]["set_aside"].is_null());

    member.start();
    assert!(member.wait_for_topics().is_empty());
    member.terminate();
    // Nothing was lost, and a report changes no data. Opening a data path locks it, and may update sled's files and
    // the hard state.
    let files = || {
        let mut files = read_all_files(&kept);
        for name in ["LOCK", "sled", "mark"] {
            files.retain(|path, _| !path.starts_with(kept.join(name)));
        }
        files
    };
    let before = files();
    let text = recovery_report(&[&kept], &[]);
    assert!(files() == before, "the report has changed a file");
    assert!(text.contains("1 topic,"), "{text}");
}

#[test]
fn a_new_cluster_lists_an_nsqd_only_once_it_has_connected() {
    let mut member = Member::start_single(&[]);
    let _nsqd = member.register_nsqd("h1", "orders", "billing");
    member.kill();
    recover(&[&member.data_path], &["--force-new-cluster"]).expect_stdout(0, "0 nsqds");
    member.start();
    let first = member.get_with_retry("/lookup?topic=orders&consistency=stale");
    assert_eq!(first.body, r#"{"channels":["billing"],"producers":[]}"#);
    let _nsqd = member.register_nsqd("h1", "orders", "billing");
    assert_eq!(member.linearizable_lookup("orders"), ["h1"]);
}
