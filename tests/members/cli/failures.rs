//! Tests that commands report what has happened when responses are lost, requests are rate-limited, or output cannot be
//! written.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftlookupd::api::ClusterHealth;

use crate::support::certificates::CertificateAuthority;
use crate::support::cli::{
    program_command, run_cli, run_command, spawn_cli, spawn_line_reader, wait_for_output,
};
use crate::support::cluster::Cluster;
use crate::support::{free_port, http, mock_http, wait_for, wait_until};

/// A command with `RAFTLOOKUPD_ENDPOINTS` set to this port.
fn command_with_endpoint(port: u16, args: &[&str]) -> Command {
    let mut command = program_command(args);
    command.env("RAFTLOOKUPD_ENDPOINTS", format!("127.0.0.1:{port}"));
    command
}

/// Starts a proxy that forwards every request to a member, and replaces the responses to POST requests with 502.
/// Returns its port, and counts those requests.
fn start_lossy_proxy(member: u16, changes: &Arc<AtomicUsize>) -> u16 {
    let changes = Arc::clone(changes);
    mock_http::serve(move |method, target| {
        let response = http::request(member, method, target).unwrap();
        if method == "POST" {
            changes.fetch_add(1, Ordering::SeqCst);
            return (502, "Bad Gateway".into());
        }
        (response.status, response.body)
    })
}

#[test]
fn the_port_for_nsqds_as_an_endpoint_is_explained() {
    let cluster = Cluster::start(1, &[]);
    run_cli(&[cluster.members[0].tcp_port], &["status"]).expect_stderr(3, "its HTTP port");
}

#[test]
fn a_change_whose_response_is_lost_is_retried_only_if_that_is_safe() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let changes = Arc::new(AtomicUsize::new(0));
    let [one, two] = [(); 2].map(|()| start_lossy_proxy(member.http_port, &changes));

    run_cli(&[one, member.http_port], &["topic", "create", "orders"]).expect_code(0);
    run_cli(&[one, free_port()], &["topic", "create", "orders"])
        .expect_stderr(1, "may have been made");

    for args in [
        &["topic", "delete", "orders"][..],
        &["cluster", "transfer-leader"],
    ] {
        changes.store(0, Ordering::SeqCst);
        run_cli(&[one, two], args).expect_stderr(1, "may have been made");
        assert_eq!(changes.load(Ordering::SeqCst), 1, "{args:?}");
    }
    assert_eq!(member.lookup("orders"), None);
    run_cli(&[free_port()], &["topic", "delete", "orders"]).expect_code(3);
}

#[test]
fn each_failed_endpoint_has_its_own_line() {
    let ports = [free_port(), free_port()];
    for command in ["status", "doctor"] {
        let output = run_cli(&ports, &[command]).expect_code(3);
        let lines: Vec<&str> = output.stderr.lines().collect();
        assert_eq!(lines.len(), ports.len(), "{output:?}");
        for (line, port) in lines.iter().zip(ports) {
            let prefix = format!("raftlookupd: http://127.0.0.1:{port}: ");
            assert!(line.starts_with(&prefix), "{output:?}");
        }
    }
}

#[test]
fn a_lost_quorum_is_explained_on_its_own_line() {
    let health = ClusterHealth {
        complaints: vec!["b is down".into()],
        ..ClusterHealth::default()
    };
    let port = mock_http::serve(move |_, target| match target {
        "/cluster/health" => (503, serde_json::to_string(&health).unwrap()),
        _ => (503, r#"{"message":"NO_QUORUM"}"#.into()),
    });
    let stderr = |args: &[&str]| run_cli(&[port], args).expect_code(4).stderr;
    assert_eq!(
        stderr(&["topic", "create", "orders"]),
        "raftlookupd: nothing was changed, since there is no quorum\nraftlookupd: b is down\n"
    );
    assert_eq!(
        stderr(&["watch", "orders"]),
        "raftlookupd: there is no quorum\nraftlookupd: b is down\n"
    );
}

#[test]
fn watch_says_why_it_cannot_reconnect() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    member.post_with_retry("/channel/create?topic=orders&channel=billing");
    let mut watch = spawn_cli(&[member.http_port], &["watch", "orders"]);
    let mut changes = BufReader::new(watch.stdout.take().unwrap()).lines();
    changes.next().unwrap().unwrap();
    member.kill();
    let notes = spawn_line_reader(watch.stderr.take().unwrap());
    let note = wait_for("watch gives a reason", || {
        notes
            .try_iter()
            .find(|note| note.starts_with("still disconnected: "))
    });
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(note.contains("refused"), "{note}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn output_that_cannot_be_written_fails_the_command_unless_the_pipe_is_closed() {
    let cluster = Cluster::start(1, &[]);
    let port = cluster.members[0].http_port;
    cluster.members[0].wait_for_history();
    run_cli(&[port], &["channel", "create", "orders", "billing"]).expect_code(0);
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("a.backup").display().to_string();
    for args in [
        &["topics", "--output=declared"][..],
        &["lookup", "orders", "--output=json"],
        &["status"],
        &["watch", "orders"],
        &["events", "--follow"],
        &["backup", &backup],
        &["backup", "export", &backup],
        &["completion", "bash"],
        &["version"],
    ] {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let lost = run_command(command_with_endpoint(port, args).stdout(full)).expect_code(1);
        assert!(
            lost.stderr.contains("standard output"),
            "{args:?}: {lost:?}"
        );

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let unread = run_command(command_with_endpoint(port, args).stdout(writer)).expect_code(0);
        assert_eq!(unread.stderr, "", "{args:?}");
    }
}

#[test]
fn events_follow_exits_when_its_output_pipe_is_closed() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    member.wait_for_history();
    let mut follower = spawn_cli(&[member.http_port], &["events", "--follow"]);
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    drop(lines);
    let mut topics = 0;
    wait_until("it ends", || {
        topics += 1;
        member.post(&format!("/topic/create?topic=t{topics}"));
        follower.try_wait().unwrap().is_some()
    });
    wait_for_output(follower).expect_code(0);
}

#[test]
fn apply_slows_down_to_the_rate_limit() {
    let cluster = Cluster::start(1, &["--max-request-rate-per-client=100"]);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("topics.toml");
    let topics: String = (0..250).map(|number| format!("t{number} = []\n")).collect();
    std::fs::write(&file, format!("set = \"shop\"\n[topics]\n{topics}")).unwrap();
    let port = [cluster.members[0].http_port];
    run_cli(&port, &["apply", file.to_str().unwrap()]).expect_code(0);
    let listed = run_cli(&port, &["topics"]).expect_code(0);
    assert_eq!(listed.stdout.lines().count(), 250);
}

#[test]
fn import_diff_and_health_use_the_endpoints_in_the_environment() {
    let (old, new) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (old, new) = (&old.members[0], &new.members[0]);
    old.post("/topic/create?topic=orders").unwrap();
    let run = |port, args: &[&str]| run_command(&mut command_with_endpoint(port, args));
    let from = format!("--from=127.0.0.1:{}", old.http_port);
    run(new.http_port, &["diff", &from]).expect_code(1);
    run(new.http_port, &["import", &from]).expect_code(0);
    assert_eq!(new.lookup("orders"), Some(vec![]));
    run_cli(&[new.http_port], &["diff", &from]).expect_code(0);
    run(old.http_port, &["import", &from]).expect_stderr(2, "RAFTLOOKUPD_ENDPOINTS");

    run(new.http_port, &["health"]).expect_code(0);
    run(free_port(), &["health"]).expect_code(3);
}

#[test]
fn changes_warn_once_of_endpoints_in_different_clusters() {
    let clusters = [(); 2].map(|()| Cluster::start(1, &[]));
    let [one, two] = clusters
        .each_ref()
        .map(|cluster| cluster.members[0].http_port);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("topics.toml").display().to_string();
    let count_warnings = |ports: &[u16], topic: &str| {
        let declared = format!("set = '{topic}'\n[topics]\n{topic} = ['audit', 'billing']\n");
        std::fs::write(&file, declared).unwrap();
        let output = run_cli(ports, &["apply", &file]).expect_code(0);
        output.stderr.matches("different clusters").count()
    };
    assert_eq!(count_warnings(&[one, free_port()], "mails"), 0);
    assert_eq!(count_warnings(&[one, free_port(), two], "orders"), 1);
}

#[test]
fn an_unusable_token_file_is_refused_before_any_request_and_is_not_quoted() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    let flag = format!("--token-file={}", file.display());
    let run = || run_cli(&[free_port()], &["topic", "delete", "orders", &flag]);
    run().expect_stderr(
        1,
        &format!("the token's file: cannot read {}", file.display()),
    );
    for content in ["", "hunter2\nhunter3"] {
        std::fs::write(&file, content).unwrap();
        let output = run().expect_stderr(1, "must contain one line with a token");
        assert!(!output.stderr.contains("hunter"), "{output:?}");
    }
}

#[test]
fn a_secret_in_place_of_a_commands_file_is_not_quoted() {
    let secret = "s3cret".repeat(8);
    let endpoints = format!("--endpoints=https://127.0.0.1:{}", free_port());
    let key = format!("-----BEGIN PRIVATE KEY----- {secret}");
    let output = run_command(&mut program_command(&[
        "topics",
        &endpoints,
        "--key-file",
        &key,
    ]));
    assert!(!output.expect_stderr(2, "PEM").stderr.contains("s3cret"));
    let directory = tempfile::tempdir().unwrap();
    CertificateAuthority::new(directory.path(), "ca").issue("a");
    for name in [
        "token",
        "ca",
        "cert",
        "key",
        "nsqd-ca",
        "nsqd-cert",
        "nsqd-key",
    ] {
        let variable =
            |name: &str| format!("RAFTLOOKUPD_{}_FILE", name.replace('-', "_").to_uppercase());
        let command = || {
            let mut command = program_command(&["queues", &endpoints]);
            command
                .current_dir(&directory)
                .env(variable("ca"), "ca.pem");
            for prefix in ["", "nsqd-"] {
                command.env(variable(&format!("{prefix}cert")), "a.crt");
                command.env(variable(&format!("{prefix}key")), "a.key");
            }
            command
        };
        for output in [
            run_command(command().arg(format!("--{name}-file={secret}"))),
            run_command(command().env(variable(name), &secret)),
        ] {
            let output = output.expect_stderr(1, "takes a file's path");
            assert!(!output.stderr.contains("s3cret"), "{output:?}");
        }
    }
}

/// serde_json 1.0.154 parses the string under this key as JSON, with a new limit for its nesting (RUSTSEC-2026-0650).
#[test]
fn nesting_that_is_hidden_in_strings_does_not_abort_a_command() {
    let (open, close) = ("[".repeat(120), "]".repeat(120));
    let nested = (0..400).fold("1".to_string(), |inner, _| {
        let inner = inner.replace('\\', "\\u005c").replace('"', "\\u0022");
        format!(r#"{{"$serde_json::private::RawValue":"{open}{inner}{close}"}}"#)
    });
    let body = format!(r#"{{"topics":["orders"],"more":{nested}}}"#);
    let port = mock_http::serve(move |_, _| (200, body.clone()));
    run_cli(&[port], &["topics"]).expect_stderr(3, "is not a valid lookupd response");
}
