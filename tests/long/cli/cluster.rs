//! Tests the output, refusals and exit statuses of `raftlookupd cluster`, and of other commands without a quorum. A command
//! that waits in vain must not go on to its next change.

use std::thread;

use crate::support::cli::{run_cli, run_cluster_command};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::mock_cluster::{member, serve_members};
use crate::support::update_scenario::UpdateScenario;
use crate::support::{free_port, wait_until};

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
    let ports = members.each_ref().map(|member| member.http_port);
    let alone = run_successfully(&ports[..1], &["status"]);
    assert_eq!(alone.matches("healthy").count(), 1);
    let problem = format!("http://127.0.0.1:{} belongs to another cluster", ports[1]);
    run_cluster_command(&ports, &["status"]).expect_stdout(1, &problem);
}

#[test]
fn cluster_commands_have_their_documented_exit_statuses() {
    let cluster = Cluster::start(3, &[]);
    let all = cluster.http_ports();
    wait_until("healthy", || {
        run_cluster_command(&all, &["status"]).code == Some(0)
    });
    let output = run_cluster_command(&all, &["members", "--output=json"]).json();
    let roles = output["members"].as_array().unwrap().iter();
    assert!(roles.clone().all(|one| one["role"] == "voter"), "{output}");
    assert_eq!(roles.filter(|one| one["leader"] == true).count(), 1);

    run_cluster_command(&all, &["remove"]).expect_code(2);
    let unused_port = [free_port()];
    run_cluster_command(&unused_port, &["members"]).expect_code(3);
    run_cluster_command(&all, &["remove", "z"]).expect_code(5);
    run_cluster_command(&all, &["remove", "c"]).expect_stderr(6, "Add a member first");
    let taken = cluster.members[1].peer_address();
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
    let members = cluster.members[0].status_field("members");
    assert_eq!(members.as_array().unwrap().len(), 3);
    // The command tries the next endpoint.
    let second = [unused_port[0], all[1]];
    run_cluster_command(&second, &["members"]).expect_code(0);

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
        run_cluster_command(&at_leader, repeated).expect_stderr(0, " already ");
    }
}

#[test]
fn without_a_quorum_responses_are_stale_and_nothing_is_changed() {
    let mut cluster = Cluster::start(3, &[]);
    let all = cluster.http_ports();
    run_cli(&all[..1], &["topic", "create", "orders"]).expect_code(0);
    cluster.members[1].kill();
    wait_until("b is missed", || {
        run_cluster_command(&all, &["status"]).code == Some(1)
    });
    cluster.members[2].kill();
    wait_until("the response is stale", || {
        let topics = run_cli(&all[..1], &["topics"]).expect_code(0);
        assert_eq!(topics.stdout, "orders\n");
        let note = "stale: there is no leader with a quorum";
        topics.stderr.starts_with(note)
    });
    run_cli(&all[..1], &["topic", "create", "mails"]).expect_code(4);
    wait_until("status says so", || {
        run_cli(&all[..1], &["status"]).code == Some(4)
    });
    wait_until("no quorum", || {
        run_cluster_command(&all[..1], &["status"]).code == Some(4)
    });
    run_cluster_command(&all, &["add", "d", "127.0.0.1:1"]).expect_code(4);
    // `replace` must not advise emptying a data path.
    let replace = ["replace", "b", "b", "127.0.0.1:1"];
    let refused = run_cluster_command(&all[..1], &replace).expect_code(4);
    assert!(!refused.stderr.contains("may join"), "{refused:?}");
    // A member shows the membership as far as it knows it.
    run_cluster_command(&all, &["members"]).expect_code(0);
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

#[test]
fn an_nsqd_that_does_not_reach_a_new_member_gets_its_list_back() {
    let mut scenario = UpdateScenario::new();
    scenario.routes = [0, 2];
    scenario
        .update(&["--yes", "--replace"], &[&[0, 3], &[0, 3, 1], &[0, 3]])
        .expect_stderr(1, "did not register with b in time");
}

#[test]
fn nothing_is_dropped_from_an_nsqd_that_does_not_reach_a_kept_member() {
    let mut scenario = UpdateScenario::new();
    scenario.routes = [0, 2];
    scenario
        .update(&["--yes", "--replace"], &[&[0, 1, 3]])
        .expect_stderr(1, "nothing was dropped");
}

#[test]
fn a_member_is_not_removed_without_a_leader_or_for_a_replacement_that_is_gone() {
    for (leader, code, cause, expected) in [
        (None, 4, "there is no quorum", &[][..]),
        (
            Some(1),
            5,
            "c is no longer a member",
            &["/cluster/add?name=c&address=127.0.0.1%3A3"],
        ),
    ] {
        let members = [member(1, "a", "voter"), member(2, "b", "voter")];
        let (port, changes) = serve_members(leader, &members);
        run_cluster_command(&[port], &["replace", "b", "c", "127.0.0.1:3"])
            .expect_stderr(code, cause);
        assert_eq!(Vec::from_iter(changes.try_iter()), expected);
    }
}
