//! Tests `raftlookupd backup` and `restore`.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::UNIX_EPOCH;

use crate::support::cli::{CommandOutput, program_command, run_cli, run_command, run_program};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{list_files, wait_for, wait_until, with_load};

/// Runs `raftlookupd` with these arguments and this standard input.
fn run_with_input(args: &[&str], input: &[u8]) -> (CommandOutput, Vec<u8>) {
    let mut process = program_command(args).stdin(Stdio::piped()).spawn().unwrap();
    // The command may exit before it has read everything.
    let _ = process.stdin.take().unwrap().write_all(input);
    let process_output = process.wait_with_output().unwrap();
    let output = CommandOutput {
        code: process_output.status.code(),
        stdout: String::from_utf8_lossy(&process_output.stdout).into_owned(),
        stderr: String::from_utf8(process_output.stderr).unwrap(),
    };
    (output, process_output.stdout)
}

/// Takes a backup from a member.
fn backup(member: &Member, file: &str, extra_args: &[&str]) -> CommandOutput {
    let endpoints = format!("--endpoints=127.0.0.1:{}", member.http_port);
    run_program(&[&["backup", file, &endpoints], extra_args].concat())
}

/// Restores a backup into a member's data path.
fn restore(member: &Member, file: &str) -> CommandOutput {
    let data_path = format!("--data-path={}", member.data_path.display());
    let name = format!("--name={}", member.name);
    let mut command = program_command(&["restore", file, &data_path, &name]);
    let is_list = |flag: &&String| flag.starts_with("--initial-cluster");
    run_command(command.args(member.args.iter().filter(is_list)))
}

fn export(file: &str) -> serde_json::Value {
    let output = run_program(&["backup", "export", file]);
    output.expect_code(0).json()
}

/// Returns the path of a file in a directory.
fn path_string(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

#[test]
fn a_backup_from_a_follower_under_load_restores_a_new_three_member_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let file = path_string(dir.path(), "a.backup");
    let old = Cluster::start(3, &[]);
    let _nsqd = old.members[0].register_nsqd("host", "orders", "billing");
    let follower = &old.members[(old.leader() + 1) % 3];
    let leader = &old.members[old.leader()];
    let (created, mut numbers) = (AtomicUsize::new(0), 0..);
    let create_next = || {
        let target = format!("/topic/create?topic=load{}", numbers.next().unwrap());
        if leader.try_post(&target) {
            created.fetch_add(1, Ordering::Relaxed);
        }
    };
    let before = with_load(create_next, || {
        wait_until("there is load", || created.load(Ordering::Relaxed) > 50);
        let before = created.load(Ordering::Relaxed);
        backup(follower, &file, &[]).expect_stdout(0, &follower.cluster_id());
        before
    });
    run_program(&["backup", "verify", &file]).expect_code(0);
    let inspected = run_program(&["backup", "inspect", &file, "--output=json"]).expect_code(0);
    assert_eq!(inspected.json()["cluster_id"], follower.cluster_id());
    assert_eq!(inspected.json()["consistency"], "linearizable");
    let exported = export(&file);
    let topics = exported["topics"].as_array().unwrap().iter();
    let exported_topics = Vec::from_iter(topics.map(|topic| topic["topic"].as_str().unwrap()));
    for number in 0..before {
        let topic = format!("load{number}");
        assert!(exported_topics.contains(&&*topic), "{topic} is missing");
    }
    assert_eq!(exported["producers"][0]["broadcast_address"], "host");
    assert_eq!(inspected.json()["topics"], exported_topics.len());

    let mut new = Cluster::prepare(3, &[]);
    for member in &mut new.members {
        restore(member, &file).expect_stdout(0, "of the new cluster");
        restore(member, &file).expect_stderr(1, "is not empty");
        member.start();
    }
    new.wait_ready();
    let ids: Vec<String> = new.members.iter().map(Member::cluster_id).collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    assert_ne!(ids[0], follower.cluster_id());
    for member in &new.members {
        assert_eq!(member.wait_for_topics(), exported_topics);
        assert_eq!(member.lookup("orders"), Some(Vec::new()));
        let status = member.status().unwrap();
        assert_eq!(status["members"].as_array().unwrap().len(), 3);
    }
    new.assert_same_registry();
    assert_cluster_works(&mut new);
}

/// Checks that the cluster accepts writes, keeps them over a restart, and replaces a lost disk.
fn assert_cluster_works(cluster: &mut Cluster) {
    cluster.members[0].post_ok("/topic/create?topic=afterwards");
    for member in &mut cluster.members {
        member.kill();
        member.start();
    }
    cluster.wait_ready();
    cluster.members[1].wipe();
    cluster.members[1].start();
    cluster.wait_ready();
    for member in &cluster.members {
        assert!(member.wait_for_topics().contains(&"afterwards".to_string()));
    }
    cluster.assert_same_registry();
}

#[test]
fn a_backup_is_restored_to_a_single_member_with_another_name() {
    let dir = tempfile::tempdir().unwrap();
    let file = path_string(dir.path(), "a.backup");
    let old = Cluster::start(3, &[]);
    let _nsqd = old.members[0].register_nsqd("host", "orders", "billing");
    backup(&old.members[1], &file, &[]).expect_code(0);
    let mut solo = Member::new("solo", dir.path());
    solo.peer_port = 0;
    let restored_at = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    restore(&solo, &file).expect_stdout(0, "0 nsqds");
    solo.start();
    assert_eq!(solo.wait_for_topics(), ["orders"]);
    assert_eq!(solo.lookup("orders"), Some(Vec::new()));
    assert!(!solo.log().contains("PEERS: listening"), "{}", solo.log());
    // The history dates the removal of the three old members after the backup.
    let removals = wait_for("the old members are removed", || {
        let events = solo.get("/events")?.json()["events"].as_array()?.clone();
        let removals = Vec::from_iter(
            events
                .into_iter()
                .filter(|event| event["event"] == "removed"),
        );
        (removals.len() == 3).then_some(removals)
    });
    for removal in removals {
        assert!(
            removal["at_ms"].as_u64().unwrap() >= restored_at,
            "{removal}"
        );
    }
    let _nsqd = solo.register_nsqd("host", "orders", "billing");
    assert_eq!(solo.lookup("orders"), Some(vec!["host".to_string()]));
    // A different cluster from the same backup.
    let mut other = Member::new("solo", dir.path());
    other.data_path = dir.path().join("other.data");
    let data_path = format!("--data-path={}", other.data_path.display());
    let args = ["restore", &file, &data_path, "--name=solo", "--token=2"];
    run_program(&args).expect_code(0);
    other.start_and_wait();
    assert_ne!(other.cluster_id(), solo.cluster_id());
}

#[test]
fn an_interrupted_restore_is_refused() {
    let mut member = Member::single(&[]);
    restore(&member, FORMAT_1_BACKUP).expect_code(0);
    // The identity is written last.
    std::fs::remove_file(member.data_path.join("identity")).unwrap();
    for _ in 0..2 {
        member.expect_failed_start(74, "its identity is missing");
    }
}

/// A backup in format 1, which every later version must restore. It contains topics, channels, a
/// tombstone, and an nsqd that was connected to member a.
const FORMAT_1_BACKUP: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/fixtures/format-1.backup"
);

#[test]
fn a_backup_of_the_first_format_is_restored() {
    let inspected =
        run_program(&["backup", "inspect", FORMAT_1_BACKUP, "--output=json"]).expect_code(0);
    let hash = "a847cf40718f380f2b74cc62d7ab5488";
    assert_eq!(inspected.json()["state_hash"], hash);
    let mut member = Member::single(&[]);
    restore(&member, FORMAT_1_BACKUP).expect_code(0);
    member.start();
    assert_eq!(
        member.wait_for_topics(),
        ["orders", "topic-00000", "topic-00001", "topic-00002"]
    );
    assert_eq!(
        export(FORMAT_1_BACKUP)["producers"][0]["broadcast_address"],
        "nsqd1"
    );
    assert_eq!(member.lookup("topic-00002"), Some(Vec::new()));
    let response = member.get("/channels?topic=orders").unwrap().json();
    assert_eq!(response["channels"], serde_json::json!(["billing"]));
}

#[test]
fn names_are_imported_from_a_backup_into_a_running_cluster() {
    let member = Member::start_single(&[]);
    let import = |flags: &[&str]| {
        let args = [&["import", "--from-backup", FORMAT_1_BACKUP], flags].concat();
        run_cli(&[member.http_port], &args)
    };
    import(&["--dry-run"]).expect_stdout(0, "to be imported: topics 4,");
    import(&["--topic=orders", "--topic=typo"]).expect_stderr(1, "has no topic typo");
    assert_eq!(member.linearizable_topics(), Some(vec![]));

    import(&["--topic=orders", "--topic=topic-00002"]).expect_stdout(0, "+ channel orders/billing");
    assert_eq!(member.wait_for_topics(), ["orders", "topic-00002"]);
    assert_eq!(member.lookup("topic-00002"), Some(vec![]));
    import(&[]).expect_stdout(0, "already there: topics 2,");
}

#[test]
fn without_a_quorum_only_stale_backups_are_possible() {
    let dir = tempfile::tempdir().unwrap();
    let file = path_string(dir.path(), "a.backup");
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].post_ok("/topic/create?topic=orders");
    wait_until("all have it", || {
        cluster.members[0].wait_for_topics() == ["orders"]
    });
    cluster.kill_majority();
    let alone = &cluster.members[0];
    let refused = wait_for("the quorum is missed", || {
        Some(backup(alone, &file, &[])).filter(|output| output.code == Some(4))
    });
    assert!(refused.stderr.contains("--stale"), "{refused:?}");
    backup(alone, &file, &["--stale"]).expect_code(0);
    let inspected = run_program(&["backup", "inspect", &file]).expect_code(0);
    assert!(inspected.stdout.contains("stale: taken without a quorum"));
    let exported = export(&file);
    assert_eq!(exported["topics"][0]["topic"], "orders");
    // No other file is left behind.
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn damaged_and_newer_backups_are_refused_with_one_line() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(1, &[]);
    for number in 0..50 {
        cluster.members[0].post_ok(&format!("/topic/create?topic=t{number}"));
    }
    // Use standard output and input.
    let endpoints = format!("--endpoints=127.0.0.1:{}", cluster.members[0].http_port);
    let (output, valid) = run_with_input(&["backup", "-", &endpoints], b"");
    output.expect_code(0);
    let (verified, _) = run_with_input(&["backup", "verify", "-"], &valid);
    verified.expect_code(0);
    let mut flipped = valid.clone();
    flipped[valid.len() / 2] ^= 1;
    let mut newer = valid.clone();
    newer[8] += 1;
    let member = Member::new("a", dir.path());
    for (bytes, message) in [
        (&flipped[..], "at byte"),
        (&valid[..valid.len() - 1], "truncated, at byte"),
        (&valid[..20], "ends in its header, at byte 20"),
        (&newer, "written by raftlookupd"),
        (b"{}", "ends in its header"),
        (b"{\"topics\":[]}", "not a raftlookupd backup"),
    ] {
        let file = path_string(dir.path(), "bad.backup");
        std::fs::write(&file, bytes).unwrap();
        for refused in [
            run_program(&["backup", "verify", &file]),
            run_program(&["backup", "inspect", &file]),
            run_program(&["backup", "export", &file]),
            restore(&member, &file),
        ] {
            let refused = refused.expect_stderr(74, message);
            assert_eq!(refused.stderr.lines().count(), 1, "{refused:?}");
            assert_eq!(refused.stdout, "");
        }
        assert!(!member.data_path.exists());
        let refused = run_program(&["import", "--from-backup", &file, &endpoints]);
        assert_eq!(refused.expect_stderr(1, message).stderr.lines().count(), 1);
    }
    let missing = path_string(dir.path(), "missing.backup");
    run_program(&["backup", "verify", &missing]).expect_code(74);
    let nowhere = path_string(dir.path(), "missing/a.backup");
    backup(&cluster.members[0], &nowhere, &[]).expect_code(74);
}

#[test]
fn an_interrupted_download_keeps_the_old_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = path_string(dir.path(), "a.backup");
    std::fs::write(&file, "old").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = format!("--endpoints={}", listener.local_addr().unwrap());
    let server = thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut request = [0; 1024];
        let _ = socket.read(&mut request).unwrap();
        socket
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\nRLBACKUP")
            .unwrap();
    });
    run_program(&["backup", &file, &endpoints])
        .expect_stderr(1, "was interrupted after 8 of 1000 bytes");
    server.join().unwrap();
    assert_eq!(std::fs::read(&file).unwrap(), b"old");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    run_program(&["backup", &file, &endpoints]).expect_code(3);
}

/// Returns the backups in a directory, oldest first.
fn list_backups(dir: &Path) -> Vec<PathBuf> {
    list_files(dir, "backup")
}

#[test]
fn the_leader_takes_scheduled_backups_and_removes_old_ones() {
    let dir = tempfile::tempdir().unwrap();
    let flag = format!("--backup-folder={}", dir.path().display());
    let flags = [&*flag, "--backup-interval=1s", "--backup-keep=2"];
    let mut cluster = Cluster::start(3, &flags);
    cluster.members[0].post_ok("/topic/create?topic=orders");
    let mut seen = std::collections::BTreeSet::new();
    let mut wait_for_backups = |more: usize| {
        let wanted = seen.len() + more;
        wait_until("backups are taken", || {
            seen.extend(list_backups(dir.path()));
            seen.len() >= wanted
        });
    };
    wait_for_backups(4);
    wait_until("old ones are removed", || {
        list_backups(dir.path()).len() == 2
    });
    let leader = cluster.leader();
    let last = cluster.members[leader].metric("nsqlookup_backup_last_success_timestamp_seconds");
    assert!(last > 1_700_000_000, "{last}");
    cluster.members[leader].wait_for_log("scheduled backup written");
    cluster.members[leader].kill();
    wait_for_backups(2);
    wait_until("the newest can be used", || {
        let newest = list_backups(dir.path()).pop().unwrap();
        let verified = run_program(&["backup", "verify", &newest.display().to_string()]);
        verified.code == Some(0)
    });
}

#[test]
fn a_scheduled_backup_that_fails_is_counted_and_logged() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing");
    let flag = format!("--backup-folder={}", missing.display());
    let cluster = Cluster::start(1, &[&flag, "--backup-interval=1s"]);
    let member = &cluster.members[0];
    wait_until("failures are counted", || {
        member.metric("nsqlookup_backup_failures_total") >= 2
    });
    member.wait_for_log("a scheduled backup failed");
    std::fs::create_dir(&missing).unwrap();
    wait_until("one is taken", || list_backups(&missing).len() == 1);
}

#[test]
fn a_missing_backup_directory_is_reported_until_it_is_created() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("backups");
    let cluster = Cluster::start(3, &[&format!("--backup-folder={}", dir.display())]);
    let problems = || {
        let health = cluster.members[0].get("/cluster/health").unwrap();
        health.json()["complaints"].to_string()
    };
    wait_until("all complain", || {
        problems().matches("does not exist").count() == 3
    });
    std::fs::create_dir(&dir).unwrap();
    let created = std::time::Instant::now();
    wait_until("none does", || problems() == "[]");
    assert!(
        created.elapsed().as_secs() < 40,
        "not only with the next retry, after a minute"
    );
    assert_eq!(list_backups(&dir).len(), 1);
}
