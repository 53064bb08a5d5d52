//! Tests clusters with a single member.

use crate::support::cli::{self, run_cluster_command};
use crate::support::member::Member;
use crate::support::{free_port, wait_until};

/// Prepares a member without `--peer-address`.
fn member_without_peer_address(name: &str, dir: &std::path::Path) -> Member {
    let mut member = Member::new(name, dir);
    member.peer_port = 0;
    member
}

#[test]
fn single_member_clusters_can_share_a_host() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| member_without_peer_address(name, dir.path()));
    for member in &mut members {
        member.start();
    }
    for member in &mut members {
        member.wait_ready();
        member.register_nsqd("h1", "orders", "");
        assert!(!member.log().contains("PEERS"), "{}", member.log());
    }
    let [first, second] = &mut members;
    // A second process on the first one's data path.
    second.terminate();
    second.data_path = first.data_path.clone();
    second.expect_failed_start(74, "--data-path");
    // The first one continues unaffected.
    first.terminate();
    first.start();
    wait_until("the topic is there", || first.lookup("orders").is_some());
}

/// Prepares a member without `--data-path` that has this working directory.
fn member_with_working_dir(dir: &std::path::Path, name: &str) -> Member {
    let mut member = member_without_peer_address(name, dir);
    member.data_path = "".into();
    member.shell_prelude = format!("cd {}", dir.display());
    member
}

/// A member that stops closes its ports before it releases its data path.
#[test]
fn a_member_that_is_restarted_at_once_finds_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_working_dir(dir.path(), "a");
    member.start_and_wait();
    member.post_ok("/topic/create?topic=kept");
    member.terminate();

    let old_lock = std::fs::File::open(dir.path().join("raftlookupd-data/LOCK")).unwrap();
    old_lock.lock().unwrap();
    member.start();
    member.wait_for_log("to release /");
    drop(old_lock);
    member.wait_ready();
    let topics = member.get("/topics").unwrap().json();
    assert_eq!(topics["topics"], serde_json::json!(["kept"]));
}

#[test]
fn members_started_in_one_directory_use_separate_data_paths() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| member_with_working_dir(dir.path(), name));
    for round in 0..3 {
        for member in &mut members {
            member.start();
        }
        for member in &members {
            member.wait_ready();
            if round == 0 {
                member.post_ok(&format!("/topic/create?topic={}", member.name));
            }
            let topics = member.get("/topics").unwrap().json();
            assert_eq!(topics["topics"], serde_json::json!([member.name]));
            member.wait_for_log("DATA: stored in /");
        }
        for member in &mut members {
            member.terminate();
        }
        // Start them in the opposite order next time.
        members.reverse();
    }
}

#[test]
fn the_default_directory_of_a_stopped_member_is_kept_for_its_port() {
    let dir = tempfile::tempdir().unwrap();
    let [mut first, mut second] = ["a", "b"].map(|name| member_with_working_dir(dir.path(), name));
    first.start_and_wait();
    first.post_ok("/topic/create?topic=kept");
    first.terminate();
    second.start_and_wait();
    assert_eq!(second.wait_for_topics(), [""; 0]);
    second.wait_for_log(&format!(
        "belongs to the member with V1 port {}",
        first.tcp_port
    ));
    first.start_and_wait();
    assert_eq!(first.wait_for_topics(), ["kept"]);
}

#[test]
fn a_member_whose_port_the_system_chooses_keeps_the_default_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_working_dir(dir.path(), "a");
    member.tcp_port = 0;
    member.start_and_wait();
    member.post_ok("/topic/create?topic=kept");
    member.terminate();
    member.start_and_wait();
    assert_eq!(member.wait_for_topics(), ["kept"]);
}

#[test]
fn a_member_at_another_address_lists_an_nsqd_only_once_it_has_reconnected() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_without_peer_address("a", dir.path());
    member.start_and_wait();
    let _nsqd = member.register_nsqd("h1", "orders", "billing");
    let listed = Some(vec!["h1".to_string()]);
    wait_until("the nsqd is listed", || member.lookup("orders") == listed);
    member.terminate();
    member.start_and_wait();
    assert_eq!(member.lookup("orders"), listed);

    let token_file = member.data_path.join("local.token");
    let token = std::fs::read(&token_file).unwrap();
    member.terminate();
    member.tcp_port = free_port();
    // Each start is killed, perhaps before it has committed anything.
    for _ in 0..2 {
        member.start_and_wait();
        assert_eq!(member.lookup("orders"), Some(Vec::new()));
        member.kill();
    }
    member.start_and_wait();
    let _nsqd = member.register_nsqd("h1", "orders", "billing");
    wait_until("the nsqd is listed", || member.lookup("orders") == listed);
    wait_until("the token is new", || {
        std::fs::read(&token_file).is_ok_and(|new| new != token)
    });
}

#[test]
fn sighup_does_not_stop_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_without_peer_address("a", dir.path());
    member.start_and_wait();
    let mut nsqd = member.connect_nsqd("h1");
    member.signal("HUP");
    nsqd.register_with_retry("orders", "");
    assert_eq!(member.lookup("orders"), Some(vec!["h1".to_string()]));
    assert!(member.is_running());
}

/// The cluster keeps its registry. The error message explains how to make its member reachable first.
#[test]
fn a_single_member_cluster_can_grow() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = member_without_peer_address("a", dir.path());
    first.start_and_wait();
    first.post("/topic/create?topic=kept").unwrap();
    let mut second = Member::new("b", dir.path());
    let address = second.peer_address();
    run_cluster_command(&[first.http_port], &["add", "b", &address])
        .expect_stderr(6, "--peer-address");

    first.terminate();
    first.peer_port = free_port();
    first.start_and_wait();
    let adding = cli::spawn_cluster_command(&[first.http_port], &["add", "b", &address, "--wait"]);
    let list = format!(
        "--initial-cluster={},{}",
        first.initial_cluster_entry(),
        second.initial_cluster_entry()
    );
    second.args.push(list);
    second.start();
    cli::wait_for_output(adding).expect_code(0);
    wait_until("the new member has it, too", || {
        let topics = second.get("/topics").unwrap().json();
        topics["topics"] == serde_json::json!(["kept"])
    });

    // With its old flags, the first member and its peers could not reach each other.
    first.terminate();
    first.peer_port = 0;
    for _ in 0..5 {
        first.expect_failed_start(1, "start it with --peer-address");
    }
}
