//! Tests clusters with a single member.

use crate::support::member::Member;
use crate::support::operator::{self, command};
use crate::support::{free_port, wait_until};

/// Prepares a member without `--peer-address`.
fn alone(name: &str, folder: &std::path::Path) -> Member {
    let mut member = Member::new(name, folder);
    member.peer = 0;
    member
}

#[test]
fn clusters_of_one_share_a_host() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = [alone("a", folder.path()), alone("b", folder.path())];
    for member in &mut members {
        member.start();
    }
    for member in &mut members {
        member.wait_ready();
        member.nsqd("h1").registered("orders", "");
        assert!(!member.log().contains("PEERS"), "{}", member.log());
    }
    let [first, second] = &mut members;
    // A second process on the first one's data path.
    second.terminate();
    second.data_path = first.data_path.clone();
    let (code, log) = second.run_to_its_end();
    assert_eq!(code, Some(74), "{log}");
    assert!(log.contains("--data-path"), "{log}");
    // The first one continues unaffected.
    first.terminate();
    first.start();
    wait_until("the topic is there", || first.lookup("orders").is_some());
}

/// Prepares a member without `--data-path` that has this working directory.
fn started_in(folder: &std::path::Path, name: &str) -> Member {
    let mut member = alone(name, folder);
    member.data_path = "".into();
    member.prelude = format!("cd {}", folder.display());
    member
}

/// A member that stops closes its ports before it releases its data path.
#[test]
fn a_member_that_is_restarted_at_once_finds_its_data() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = started_in(folder.path(), "a");
    member.start();
    member.wait_ready();
    let created = member.post("/topic/create?topic=kept");
    assert_eq!(created.unwrap().status, 200);
    member.terminate();

    let former = std::fs::File::open(folder.path().join("raftlookupd-data/LOCK")).unwrap();
    former.lock().unwrap();
    member.start();
    wait_until("it waits", || member.log().contains("to release /"));
    drop(former);
    member.wait_ready();
    let topics = member.get("/topics").unwrap().json();
    assert_eq!(topics["topics"], serde_json::json!(["kept"]));
}

#[test]
fn members_started_in_one_folder_keep_their_data_apart() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| started_in(folder.path(), name));
    for round in 0..3 {
        for member in &mut members {
            member.start();
        }
        for member in &members {
            member.wait_ready();
            if round == 0 {
                let created = member.post(&format!("/topic/create?topic={}", member.name));
                assert_eq!(created.unwrap().status, 200);
            }
            let topics = member.get("/topics").unwrap().json();
            assert_eq!(topics["topics"], serde_json::json!([member.name]));
            assert!(
                member.log().contains("DATA: stored in /"),
                "{}",
                member.log()
            );
        }
        for member in &mut members {
            member.terminate();
        }
        // Start them in the opposite order next time.
        members.reverse();
    }
}

#[test]
fn a_hangup_does_not_stop_a_member() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = alone("a", folder.path());
    member.start();
    member.wait_ready();
    let mut nsqd = member.nsqd("h1");
    member.signal("HUP");
    nsqd.registered("orders", "");
    assert_eq!(member.lookup("orders"), Some(vec!["h1".to_string()]));
    assert!(member.is_running());
}

/// The cluster keeps its registry. The error message explains how to make its member reachable first.
#[test]
fn a_cluster_of_one_grows() {
    let folder = tempfile::tempdir().unwrap();
    let mut first = alone("a", folder.path());
    first.start();
    first.wait_ready();
    first.post("/topic/create?topic=kept").unwrap();
    let mut second = Member::new("b", folder.path());
    let at = second.listed().split_off(2);
    let refused = command(&[first.http], &["add", "b", &at]).expect(6);
    assert!(refused.err.contains("--peer-address"), "{refused:?}");

    first.terminate();
    first.peer = free_port();
    first.start();
    first.wait_ready();
    let adding = operator::begin(&[first.http], &["add", "b", &at, "--wait"]);
    let list = format!("--initial-cluster={},{}", first.listed(), second.listed());
    second.args.push(list);
    second.start();
    operator::finish(adding).expect(0);
    wait_until("the new member has it, too", || {
        let topics = second.get("/topics").unwrap().json();
        topics["topics"] == serde_json::json!(["kept"])
    });

    // With its old flags, the first member and its peers could not reach each other.
    first.terminate();
    first.peer = 0;
    for _ in 0..5 {
        let (code, log) = first.run_to_its_end();
        assert_eq!(code, Some(1), "{log}");
        assert!(log.contains("start it with --peer-address"), "{log}");
    }
}
