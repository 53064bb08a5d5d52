//! Tests the output, refusals and exit statuses of `raftlookupd cluster`.

use std::thread;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::operator::command;
use crate::support::{free_port, wait_until};
use serde_json::Value;

fn ports(members: &[Member]) -> Vec<u16> {
    members.iter().map(|member| member.http).collect()
}

/// Runs a command that must succeed.
#[track_caller]
fn done(ports: &[u16], words: &[&str]) -> String {
    command(ports, words).expect(0).out
}

/// This happens when members are first started without `--initial-cluster`.
#[test]
fn separate_clusters_are_not_healthy() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(name, folder.path()));
    members.iter_mut().for_each(Member::start);
    members.iter().for_each(Member::wait_ready);
    assert_eq!(
        done(&[members[0].http], &["status"])
            .matches("healthy")
            .count(),
        1
    );
    let status = command(&ports(&members), &["status"]).expect(1);
    let complaint = format!(
        "http://127.0.0.1:{} belongs to another cluster",
        members[1].http
    );
    assert!(status.out.contains(&complaint), "{status:?}");
}

#[test]
fn exit_statuses() {
    let cluster = Cluster::start(3, &[]);
    let all = ports(&cluster.members);
    wait_until("healthy", || command(&all, &["status"]).code == Some(0));
    let shown = command(&all, &["members", "--output=json"]);
    let shown: Value = serde_json::from_str(&shown.out).unwrap();
    let roles = shown["members"].as_array().unwrap().iter();
    assert!(roles.clone().all(|one| one["role"] == "voter"), "{shown}");
    assert_eq!(roles.filter(|one| one["leader"] == true).count(), 1);

    assert_eq!(command(&all, &["remove"]).code, Some(2));
    let nobody = [free_port()];
    assert_eq!(command(&nobody, &["members"]).code, Some(3));
    assert_eq!(command(&all, &["remove", "z"]).code, Some(5));
    let refused = command(&all, &["remove", "c"]);
    assert_eq!(refused.code, Some(6), "{}", refused.err);
    assert!(
        refused.err.contains("Add a member first"),
        "{}",
        refused.err
    );
    let taken = format!("127.0.0.1:{}", cluster.members[1].peer);
    let free = format!("127.0.0.1:{}", nobody[0]);
    for refused in [
        &["add", "d", &taken][..],
        &["add", "a", &free],
        &["move", "a", &free],
        &["move", "a", &taken],
        &["replace", "a", "a", &free],
        &["replace", "a", "d", &taken],
    ] {
        command(&all, refused).expect(6);
    }
    command(&all, &["move", "z", &free]).expect(5);
    command(&all, &["replace", "z", "d", &free]).expect(5);
    assert_eq!(
        cluster.members[0].status().unwrap()["members"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    let second = [nobody[0], all[1]];
    assert_eq!(
        command(&second, &["members"]).code,
        Some(0),
        "the next is asked"
    );

    let names = ["a", "b", "c"];
    let heir = names[(cluster.leader() + 1) % 3];
    let said = done(&all, &["transfer-leader", "--to", heir]);
    assert_eq!(said.lines().count(), 1);
    assert!(said.starts_with(heir), "{said}");
    wait_until("the others follow it", || names[cluster.leader()] == heir);
}

#[test]
fn without_a_quorum_nothing_is_changed() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[1].kill();
    let all = ports(&cluster.members);
    wait_until("b is missed", || command(&all, &["status"]).code == Some(1));
    cluster.members[2].kill();
    wait_until("no quorum", || {
        command(&all[..1], &["status"]).code == Some(4)
    });
    assert_eq!(command(&all, &["add", "d", "127.0.0.1:1"]).code, Some(4));
    assert_eq!(
        command(&all, &["members"]).code,
        Some(0),
        "what is known here"
    );
}

#[test]
fn an_unannounced_member_is_refused_and_logs_it_once() {
    let cluster = Cluster::start(3, &[]);
    let mut stranger = cluster.newcomer("staging");
    stranger.start();
    let waits = || stranger.log().matches("waiting to be admitted").count();
    wait_until("it says why", || waits() > 0);
    let hint = "raftlookupd cluster add staging 127.0.0.1:";
    assert!(stranger.log().contains(hint), "{}", stranger.log());
    // Wait for ten more requests of the new member.
    let before = cluster.members[0].status().unwrap();
    thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(waits(), 1, "{}", stranger.log());
    assert_eq!(before["members"].as_array().unwrap().len(), 3);
}
