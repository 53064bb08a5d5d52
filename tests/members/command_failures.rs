//! Tests that commands report what has happened when responses are lost, requests are rate-limited, or output cannot be
//! written.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::cluster::Cluster;
use crate::support::operator::{Done, finish, raftlookupd, start};
use crate::support::{free_port, http, scripted, wait_until};

/// A command with `RAFTLOOKUPD_ENDPOINTS` set to this port.
fn command(port: u16, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftlookupd"));
    command
        .args(args)
        .env("RAFTLOOKUPD_ENDPOINTS", format!("127.0.0.1:{port}"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn run(command: &mut Command) -> Done {
    finish(command.spawn().unwrap())
}

/// Starts a proxy that forwards every request to a member, and replaces the responses to POST requests with 502.
/// Returns its port, and counts those requests.
fn lossy_proxy(member: u16, changes: &Arc<AtomicUsize>) -> u16 {
    let changes = Arc::clone(changes);
    scripted::serve(move |method, target| {
        let response = http::request(member, method, target).unwrap();
        if method == "POST" {
            changes.fetch_add(1, Ordering::SeqCst);
            return (502, "Bad Gateway".into());
        }
        (response.status, response.body)
    })
}

#[test]
fn a_change_whose_response_is_lost_is_repeated_only_if_that_is_safe() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let changes = Arc::new(AtomicUsize::new(0));
    let [one, two] = [(); 2].map(|()| lossy_proxy(member.http, &changes));

    raftlookupd(&[one, member.http], &["topic", "create", "orders"]).expect(0);
    let create = raftlookupd(&[one, free_port()], &["topic", "create", "orders"]).expect(1);
    assert!(create.err.contains("may have been made"), "{create:?}");

    for args in [
        &["topic", "delete", "orders"][..],
        &["cluster", "transfer-leader"],
    ] {
        changes.store(0, Ordering::SeqCst);
        let done = raftlookupd(&[one, two], args).expect(1);
        assert!(done.err.contains("may have been made"), "{done:?}");
        assert_eq!(changes.load(Ordering::SeqCst), 1, "{args:?}");
    }
    assert_eq!(member.lookup("orders"), None);
    raftlookupd(&[free_port()], &["topic", "delete", "orders"]).expect(3);
}

#[test]
fn output_that_cannot_be_written_fails_the_command_unless_the_pipe_is_closed() {
    let cluster = Cluster::start(1, &[]);
    let port = cluster.members[0].http;
    raftlookupd(&[port], &["channel", "create", "orders", "billing"]).expect(0);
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
        let lost = run(command(port, args).stdout(full)).expect(1);
        assert!(lost.err.contains("standard output"), "{args:?}: {lost:?}");

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let unread = run(command(port, args).stdout(writer)).expect(0);
        assert_eq!(unread.err, "", "{args:?}");
    }
}

#[test]
fn a_follower_of_events_ends_when_its_reader_leaves() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    member.post("/topic/create?topic=first").unwrap();
    let mut follower = start(&[member.http], &["events", "--follow"]);
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    drop(lines);
    let mut topics = 0;
    wait_until("it ends", || {
        topics += 1;
        member.post(&format!("/topic/create?topic=t{topics}"));
        follower.try_wait().unwrap().is_some()
    });
    finish(follower).expect(0);
}

#[test]
fn apply_slows_down_to_the_rate_limit() {
    let cluster = Cluster::start(1, &["--max-request-rate-per-client=100"]);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("topics.toml");
    let topics: String = (0..250).map(|number| format!("t{number} = []\n")).collect();
    std::fs::write(&file, format!("set = \"shop\"\n[topics]\n{topics}")).unwrap();
    let port = [cluster.members[0].http];
    raftlookupd(&port, &["apply", file.to_str().unwrap()]).expect(0);
    let listed = raftlookupd(&port, &["topics"]).expect(0);
    assert_eq!(listed.out.lines().count(), 250);
}

#[test]
fn import_diff_and_health_use_the_endpoints_in_the_environment() {
    let (old, new) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (old, new) = (&old.members[0], &new.members[0]);
    old.post("/topic/create?topic=orders").unwrap();
    let from = format!("--from=127.0.0.1:{}", old.http);
    run(&mut command(new.http, &["diff", &from])).expect(1);
    run(&mut command(new.http, &["import", &from])).expect(0);
    assert_eq!(new.lookup("orders"), Some(vec![]));
    raftlookupd(&[new.http], &["diff", &from]).expect(0);
    let same = run(&mut command(old.http, &["import", &from])).expect(2);
    assert!(same.err.contains("RAFTLOOKUPD_ENDPOINTS"), "{same:?}");

    run(&mut command(new.http, &["health"])).expect(0);
    run(&mut command(free_port(), &["health"])).expect(3);
}
