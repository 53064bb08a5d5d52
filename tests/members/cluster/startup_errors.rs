//! Tests starts that fail. The member reports the reason in one line, and leaves the data path unchanged, because an
//! operator who returns to the version that wrote the data must be able to use it.

use std::net::TcpListener;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::read_all_files;
use raftlookupd_storage::data_dir::Store;

#[track_caller]
fn assert_refused_without_changes(member: &mut Member, expected: &str) {
    let before = read_all_files(&member.data_path);
    let (code, log) = member.run_until_exit();
    assert_ne!(code, Some(0), "{log}");
    assert!(log.contains(expected), "{log}");
    let after = read_all_files(&member.data_path);
    assert!(after == before, "{expected}: the data path was changed");
}

#[test]
fn a_start_that_fails_changes_nothing() {
    let mut member = Member::start_single(&[]);
    assert_eq!(member.terminate(), Some(0));

    let peers = member.data_path.join("peers");
    let before = std::fs::read(&peers).ok();
    std::fs::write(&peers, [1, 0, 0, 0, 0, 0]).unwrap();
    assert_refused_without_changes(&mut member, "`peers` fails its checksum");
    match before {
        Some(before) => std::fs::write(&peers, before).unwrap(),
        None => std::fs::remove_file(&peers).unwrap(),
    }

    member.args = vec![format!(
        "--initial-cluster=b=127.0.0.1:{}",
        member.peer_port
    )];
    member.name = "b".into();
    assert_refused_without_changes(&mut member, "holds the data of member \"a\"");
    member.args.clear();

    let store = Store::open(&member.data_path).unwrap();
    let next = store.log().last_index().map_or(0, |last| last + 1);
    let (sender, synced) = std::sync::mpsc::channel();
    let unknown = vec![(next, b"of another version".to_vec())];
    let appended = store
        .log()
        .append(unknown, move |outcome| sender.send(outcome).unwrap());
    appended.unwrap();
    synced.recv().unwrap().unwrap();
    store.close().unwrap();
    assert_refused_without_changes(&mut member, "has a log that this version cannot read");
}

#[test]
fn an_unguarded_peer_port_beyond_loopback_is_refused_before_anything_is_written() {
    let mut member = Member::single(&[]);
    member.add_flag(&format!("--peer-address=0.0.0.0:{}", member.peer_port));
    assert_start_fails(&mut member, 2, "add --cluster-secret-file");
    assert!(!member.data_path.exists());
    member.add_flag("--peer-allow=127.0.0.1");
    member.start_and_wait();
}

/// Asserts that the member exits with this status, and logs exactly one line that contains this text.
#[track_caller]
pub(crate) fn assert_start_fails(member: &mut Member, code: i32, text: &str) {
    let (exit, log) = member.run_until_exit();
    assert_eq!(exit, Some(code), "{log}");
    let lines: Vec<&str> = log.lines().filter(|line| line.contains(text)).collect();
    assert_eq!(lines.len(), 1, "{text:?} in:\n{log}");
}

#[test]
fn a_port_in_use_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    for which in ["tcp", "http", "peer"] {
        let mut member = Member::new(which, dir.path());
        match which {
            "tcp" => member.tcp_port = port,
            "http" => member.http_port = port,
            _ => member.peer_port = port,
        }
        assert_start_fails(&mut member, 1, &format!("listen (127.0.0.1:{port}) failed"));
        assert!(
            !member.data_path.exists(),
            "nothing is touched on disk before"
        );
    }
}

#[test]
fn check_config_needs_neither_the_port_nor_the_data_path() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
        .args(["check-config", "--data-path=data"])
        .arg(format!("--tcp-address={}", taken.local_addr().unwrap()))
        .current_dir(&dir)
        .env_clear()
        // Without it, a program that tests/scripts/coverage has built writes its profile to the working directory.
        .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn an_unusable_data_path_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", dir.path());
    std::fs::write(dir.path().join("file"), b"").unwrap();
    member.data_path = dir.path().join("file").join("data");
    let path = member.data_path.display().to_string();
    assert_start_fails(&mut member, 74, &path);
}

#[test]
fn a_data_path_with_a_tilde_is_used_only_if_it_exists() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", dir.path());
    member.shell_prelude = format!("cd {}", dir.path().display());
    member.data_path = "~/data".into();
    assert_start_fails(&mut member, 2, "a ~ that no shell has expanded");
    assert!(!dir.path().join("~").exists());
    std::fs::create_dir_all(dir.path().join("~/data")).unwrap();
    member.start_and_wait();
    member.wait_for_log("is probably not the intended one");
}

#[test]
fn a_data_path_in_use_is_refused() {
    let cluster = Cluster::start(1, &[]);
    let dir = tempfile::tempdir().unwrap();
    let mut second = Member::new("a", dir.path());
    second.data_path.clone_from(&cluster.members[0].data_path);
    assert_start_fails(&mut second, 74, "is in use by another process");
    cluster.members[0].wait_ready();
}

#[test]
fn data_of_another_member_is_refused() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].kill();
    cluster.members[1].kill();
    let path = cluster.members[1].data_path.clone();
    cluster.members[0].data_path = path;
    assert_start_fails(
        &mut cluster.members[0],
        1,
        r#"holds the data of member "b""#,
    );
}

#[test]
fn a_wal_without_its_identity_is_refused() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    assert_eq!(member.terminate(), Some(0));
    std::fs::remove_file(member.data_path.join("identity")).unwrap();
    assert_start_fails(member, 74, "its identity is missing");
}

#[test]
fn inconsistent_settings_are_reported_like_invalid_values() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, text) in [
        (
            &["--heartbeat-interval=0"][..],
            "invalid value \"0s\" for heartbeat-interval: must be at least 1ms",
        ),
        (
            &["--heartbeat-interval=1s", "--election-timeout=250ms..400ms"],
            "shorter than the shortest election-timeout, 250ms",
        ),
        (
            &["--heartbeat-interval=soon"],
            "invalid value \"soon\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--election-timeout=600ms..300ms"],
            "invalid value \"600ms..300ms\" for flag -election-timeout: the first must be",
        ),
        (
            &["--initial-cluster=x=h:1"],
            "invalid value \"a\" for name: must be a name that initial-cluster lists: x",
        ),
    ] {
        let mut member = Member::new("a", dir.path());
        member.args = flags.iter().map(ToString::to_string).collect();
        assert_start_fails(&mut member, 2, text);
    }
}
