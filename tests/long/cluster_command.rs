//! Tests the output, refusals and exit statuses of `raftlookupd cluster`.

use std::thread;

use crate::support::cli::run_cluster_command;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{free_port, wait_until};
use serde_json::Value;

fn http_ports(members: &[Member]) -> Vec<u16> {
    members.iter().map(|member| member.http_port).collect()
}

/// Runs a command that must succeed.
#[track_caller]
fn run_successfully(ports: &[u16], args: &[&str]) -> String {
    run_cluster_command(ports, args).expect_code(0).stdout
}

/// This happens when members are first started without `--initial-cluster`.
#[test]
fn separate_clusters_are_not_healthy() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(name, dir.path()));
    members.iter_mut().for_each(Member::start);
    members.iter().for_each(Member::wait_ready);
    assert_eq!(
        run_successfully(&[members[0].http_port], &["status"])
            .matches("healthy")
            .count(),
        1
    );
    let status = run_cluster_command(&http_ports(&members), &["status"]).expect_code(1);
    let problem = format!(
        "http://127.0.0.1:{} belongs to another cluster",
        members[1].http_port
    );
    assert!(status.stdout.contains(&problem), "{status:?}");
}

#[test]
fn cluster_commands_have_their_documented_exit_statuses() {
    let cluster = Cluster::start(3, &[]);
    let all = http_ports(&cluster.members);
    wait_until("healthy", || {
        run_cluster_command(&all, &["status"]).code == Some(0)
    });
    let output = run_cluster_command(&all, &["members", "--output=json"]);
    let output: Value = serde_json::from_str(&output.stdout).unwrap();
    let roles = output["members"].as_array().unwrap().iter();
    assert!(roles.clone().all(|one| one["role"] == "voter"), "{output}");
    assert_eq!(roles.filter(|one| one["leader"] == true).count(), 1);

    assert_eq!(run_cluster_command(&all, &["remove"]).code, Some(2));
    let unused_port = [free_port()];
    assert_eq!(
        run_cluster_command(&unused_port, &["members"]).code,
        Some(3)
    );
    assert_eq!(run_cluster_command(&all, &["remove", "z"]).code, Some(5));
    let refused = run_cluster_command(&all, &["remove", "c"]);
    assert_eq!(refused.code, Some(6), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("Add a member first"),
        "{}",
        refused.stderr
    );
    let taken = format!("127.0.0.1:{}", cluster.members[1].peer_port);
    let free = format!("127.0.0.1:{}", unused_port[0]);
    for refused in [
        &["add", "d", &taken][..],
        &["add", "a", &free],
        &["move", "a", &free],
        &["move", "a", &taken],
        &["replace", "a", "a", &free],
        &["replace", "a", "d", &taken],
    ] {
        run_cluster_command(&all, refused).expect_code(6);
    }
    run_cluster_command(&all, &["move", "z", &free]).expect_code(5);
    run_cluster_command(&all, &["replace", "z", "d", &free]).expect_code(5);
    assert_eq!(
        cluster.members[0].status().unwrap()["members"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    let second = [unused_port[0], all[1]];
    assert_eq!(
        run_cluster_command(&second, &["members"]).code,
        Some(0),
        "the next is asked"
    );

    let names = ["a", "b", "c"];
    let transferee = names[(cluster.leader() + 1) % 3];
    let message = run_successfully(&all, &["transfer-leader", "--to", transferee]);
    assert_eq!(message.lines().count(), 1);
    assert!(message.starts_with(transferee), "{message}");
    wait_until("the others follow it", || {
        names[cluster.leader()] == transferee
    });

    run_successfully(&all, &["add", "d", &free]);
    let at_leader = [all[cluster.leader()]];
    for repeated in [
        &["transfer-leader", "--to", transferee][..],
        &["move", "b", &taken],
        &["add", "d", &free],
    ] {
        let output = run_cluster_command(&at_leader, repeated).expect_code(0);
        assert!(output.stderr.contains(" already "), "{output:?}");
    }
}

#[test]
fn without_a_quorum_nothing_is_changed() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[1].kill();
    let all = http_ports(&cluster.members);
    wait_until("b is missed", || {
        run_cluster_command(&all, &["status"]).code == Some(1)
    });
    cluster.members[2].kill();
    wait_until("no quorum", || {
        run_cluster_command(&all[..1], &["status"]).code == Some(4)
    });
    assert_eq!(
        run_cluster_command(&all, &["add", "d", "127.0.0.1:1"]).code,
        Some(4)
    );
    assert_eq!(
        run_cluster_command(&all, &["members"]).code,
        Some(0),
        "what is known here"
    );
    wait_until("the table shows who is down", || {
        let table = run_successfully(&all, &["list"]);
        let rows = table.lines().skip(1);
        let states = rows.filter_map(|row| row.split_whitespace().nth(4));
        states.eq(["up", "unreachable", "unreachable"])
    });
}

#[test]
fn an_unannounced_member_is_refused_and_logs_it_once() {
    let cluster = Cluster::start(3, &[]);
    let mut outsider = cluster.prepare_new_member("staging");
    outsider.start();
    let waiting_messages = || outsider.log().matches("waiting to be admitted").count();
    wait_until("it says why", || waiting_messages() > 0);
    let hint = "raftlookupd cluster add staging 127.0.0.1:";
    outsider.wait_for_log(hint);
    // Wait for ten more requests of the new member.
    let before = cluster.members[0].status().unwrap();
    thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(waiting_messages(), 1, "{}", outsider.log());
    assert_eq!(before["members"].as_array().unwrap().len(), 3);
}
