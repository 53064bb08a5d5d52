//! Tests when scheduled backups are written, and that backups make neither a member's log nor a command's output grow
//! without a limit. The schedule follows from the names of the files, so the tests backdate files instead of waiting.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use chrono::{TimeDelta, Utc};
use tempfile::TempDir;

use crate::support::cli::{run_cli, run_program};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{assert_contains, list_files, mock_http, wait_until};

const WRITTEN: &str = "scheduled backup written";

/// Creates an empty file with the name of a backup of this age.
fn create_backup(member: &Member, dir: &Path, age_in_minutes: i64) -> PathBuf {
    let time = (Utc::now() - TimeDelta::minutes(age_in_minutes)).format("%Y%m%dT%H%M%SZ");
    let cluster = &member.cluster_id()[..8];
    let path = dir.join(format!("raftlookupd-{cluster}-{time}-1.backup"));
    fs::write(&path, "").unwrap();
    path
}

fn wait_for_reported_age(member: &Member, minutes: i64) {
    let expected = Utc::now().timestamp() - minutes * 60;
    wait_until("the metric has the time of the newest backup", || {
        let time = member.metric("nsqlookup_backup_last_success_timestamp_seconds");
        time.abs_diff(expected.cast_unsigned()) < 120
    });
}

#[test]
fn a_backup_is_written_after_the_interval_and_not_before() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let flag = format!("--backup-folder={}", dir.display());
    let member = Member::start_single(&[&flag, "--backup-interval=10h", "--backup-keep=2"]);
    member.wait_for_log(WRITTEN);
    let mut newest = list_files(dir, "backup").remove(0);
    member.create_topic("orders");
    create_backup(&member, dir, 2000);
    let overdue = create_backup(&member, dir, 605);
    // This one is from a wrong clock, and must not delay the schedule.
    create_backup(&member, dir, -700);

    // When the member reports the second age, it has finished with the first.
    for age in [590, 580] {
        let older = create_backup(&member, dir, age);
        fs::remove_file(std::mem::replace(&mut newest, older)).unwrap();
        wait_for_reported_age(&member, age);
        assert_eq!(list_files(dir, "backup").len(), 4);
    }

    fs::remove_file(newest).unwrap();
    member.expect_log_count(WRITTEN, 2);
    wait_for_reported_age(&member, 0);
    let [previous, new] = list_files(dir, "backup").try_into().unwrap();
    assert_eq!(previous, overdue);
    assert_eq!(new.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    run_program(&["backup", "export", new.to_str().unwrap()]).expect_stdout(0, "orders");
}

#[test]
fn every_member_checks_its_directory_but_only_the_leader_writes() {
    let dir_of = |member: &Member| member.data_path.with_extension("backups");
    let mut cluster = Cluster::prepare(2, &[]);
    for member in &mut cluster.members {
        member.add_flag(&format!("--backup-folder={}", dir_of(member).display()));
    }
    cluster.start_and_wait();
    let term = || cluster.members[0].status_field("term").as_u64().unwrap();
    let (first_term, leader) = (term(), cluster.leader());
    let (leader, follower) = (&cluster.members[leader], &cluster.members[1 - leader]);
    let wait_for_complaints = |count| {
        wait_until("the missing directories are reported", || {
            leader.get("/cluster/health").is_some_and(|health| {
                let complaints = health.json()["complaints"].to_string();
                complaints.matches("does not exist").count() == count
            })
        });
    };
    wait_for_complaints(2);
    fs::create_dir(dir_of(follower)).unwrap();
    wait_for_complaints(1);
    fs::create_dir(dir_of(leader)).unwrap();
    wait_for_complaints(0);
    let count = |member| list_files(&dir_of(member), "backup").len();
    wait_until("a backup is written", || {
        count(leader) + count(follower) > 0
    });
    // On a starved machine, the follower may have been elected meanwhile.
    assert!(count(follower) == 0 || term() != first_term);
    // While the directory is missing, the leader tries only once a minute.
    assert!(leader.metric("nsqlookup_backup_failures_total") <= 1);
}

#[test]
fn frequent_backups_do_not_keep_the_log_from_being_purged() {
    let cluster = Cluster::start(1, &["--snapshot-count=10"]);
    let member = &cluster.members[0];
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    // Fewer entries than the count come between two backups.
    for number in 0..24 {
        member.post_with_retry(&format!("/topic/create?topic=t{number}"));
        if number % 3 == 0 {
            run_cli(&[member.http_port], &["backup", file.to_str().unwrap()]).expect_code(0);
        }
    }
    wait_until("the log is purged", || {
        member
            .status()
            .is_some_and(|status| status["purged_index"].as_u64() > Some(0))
    });
}

#[test]
fn a_response_that_is_not_a_backup_is_not_written() {
    let port = mock_http::serve(|_, _| (200, "<html>".repeat(10_000)));
    let output = run_cli(&[port], &["backup", "-"]);
    assert_contains(&output.stderr, "it is not a raftlookupd backup");
    assert_eq!((output.code == Some(0), &*output.stdout), (false, ""));
}

#[test]
fn a_member_without_space_is_skipped() {
    let full = mock_http::serve(|_, _| (503, r#"{"message":"DISK_FULL"}"#.into()));
    let cluster = Cluster::start(1, &[]);
    let args = ["backup", "/dev/null"];
    run_cli(&[full, cluster.members[0].http_port], &args).expect_code(0);
    run_cli(&[full], &args).expect_stderr(1, &format!("127.0.0.1:{full}: "));
}
