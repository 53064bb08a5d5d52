//! Tests that backups make neither the log of a member nor the output of the command grow without a limit.

use tempfile::TempDir;

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::{assert_contains, mock_http, wait_until};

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
