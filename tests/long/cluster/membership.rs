//! Tests the commands of the runbooks in docs/membership.md and docs/backup.md under load. The simulation in the crate
//! `raft` tests members that move by themselves, or return after their removal.

use crate::support::cli::{self, CommandOutput, run_cluster_command};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::traffic::Traffic;
use crate::support::{free_port, wait_until};

fn position(cluster: &Cluster, name: &str) -> usize {
    let mut members = cluster.members.iter();
    members.position(|member| member.name == name).unwrap()
}

/// Starts a new member while a command waits for it, and lets it serve traffic. Returns the output of the command.
fn join(
    cluster: &mut Cluster,
    traffic: &mut Traffic,
    mut member: Member,
    args: &[&str],
) -> CommandOutput {
    let command = cli::spawn_cluster_command(&cluster.http_ports(), args);
    member.start();
    let output = cli::wait_for_output(command).expect_code(0);
    member.wait_ready();
    traffic.add_member(&member);
    cluster.members.push(member);
    output
}

/// Removes a member, whose process must exit.
#[track_caller]
fn remove_member(cluster: &mut Cluster, traffic: &mut Traffic, name: &str) {
    let mut member = cluster.members.remove(position(cluster, name));
    traffic.withdraw_member(&member);
    run_cluster_command(&cluster.http_ports(), &["remove", name]).expect_code(0);
    assert_exits_as_removed(&mut member);
}

#[track_caller]
fn assert_exits_as_removed(member: &mut Member) {
    member.expect_exit_as_removed();
    member.expect_log_count("this member was removed from the cluster", 1);
}

struct MemberNames {
    all: Vec<String>,
    /// Empty if there is no leader.
    leader: String,
}

fn member_names(cluster: &Cluster) -> MemberNames {
    let listed = run_cluster_command(&cluster.http_ports(), &["members", "--output=json"])
        .expect_code(0)
        .json();
    let listed = listed["members"].as_array().unwrap();
    let name = |member: &serde_json::Value| member["name"].as_str().unwrap().to_string();
    let leader = listed.iter().find(|member| member["leader"] == true);
    let mut names: Vec<String> = listed.iter().map(name).collect();
    names.sort();
    MemberNames {
        all: names,
        leader: leader.map(name).unwrap_or_default(),
    }
}

fn wait_healthy(cluster: &Cluster) {
    wait_until("the cluster is healthy", || {
        run_cluster_command(&cluster.http_ports(), &["status"]).code == Some(0)
    });
}

#[test]
fn a_cluster_grows_from_one_to_five_members_and_shrinks_to_three() {
    let mut cluster = Cluster::start(1, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    for name in ["b", "c", "d", "e"] {
        let member = cluster.prepare_new_member(name);
        let args = ["add", name, &member.peer_address(), "--wait"];
        join(&mut cluster, &mut traffic, member, &args).expect_stderr(0, "may join");
    }
    assert_eq!(member_names(&cluster).all, ["a", "b", "c", "d", "e"]);
    wait_healthy(&cluster);
    for _ in 0..2 {
        let leader = cluster.members[cluster.leader()].name.clone();
        remove_member(&mut cluster, &mut traffic, &leader);
    }
    assert_eq!(member_names(&cluster).all.len(), 3);
    traffic.finish(&cluster.members);
    wait_healthy(&cluster);
}

#[test]
fn all_machines_are_replaced_one_after_the_other() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    for (new_name, old_name) in [("x", "a"), ("y", "b"), ("z", "c")] {
        let member = cluster.prepare_new_member(new_name);
        let args = ["replace", old_name, new_name, &member.peer_address()];
        let mut leaving = cluster.members.remove(position(&cluster, old_name));
        traffic.withdraw_member(&leaving);
        let output = join(&mut cluster, &mut traffic, member, &args);
        output.expect_stdout(0, "is a voter and replaces");
        assert_exits_as_removed(&mut leaving);
    }
    assert_eq!(member_names(&cluster).all, ["x", "y", "z"]);
    traffic.finish(&cluster.members);
    wait_healthy(&cluster);
}

/// Simulates a terminal that was closed after the new member had joined.
#[test]
fn an_interrupted_replacement_is_completed_when_it_is_retried() {
    let mut cluster = Cluster::start(3, &[]);
    let mut member = cluster.prepare_new_member("d");
    let address = member.peer_address();
    run_cluster_command(&cluster.http_ports(), &["add", "d", &address]).expect_code(0);
    member.start_and_wait();
    cluster.members.push(member);
    let output = run_cluster_command(&cluster.http_ports(), &["replace", "a", "d", &address]);
    output.expect_stdout(0, "is a voter and replaces a");
    assert_exits_as_removed(&mut cluster.members[0]);
}

#[test]
fn all_members_are_restarted_one_after_the_other() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    for at in 0..3 {
        let member = &mut cluster.members[at];
        traffic.withdraw_member(member);
        assert_eq!(member.terminate(), Some(0));
        member.start_and_wait();
        traffic.add_member(member);
        wait_healthy(&cluster);
    }
    traffic.finish(&cluster.members);
}

/// The new address is recorded in advance, for a member that cannot reach its peers by itself.
#[test]
fn a_stopped_member_is_moved() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    traffic.withdraw_member(&cluster.members[2]);
    assert_eq!(cluster.members[2].terminate(), Some(0));
    cluster.members[2].peer_port = free_port();
    let wanted = cluster.members[2].peer_address();
    let others = &cluster.http_ports()[..2];
    run_cluster_command(others, &["move", "c", &wanted]).expect_code(0);
    run_cluster_command(others, &["members"]).expect_stdout(0, &wanted);
    cluster.members[2].start_and_wait();
    traffic.add_member(&cluster.members[2]);
    traffic.finish(&cluster.members);
    wait_healthy(&cluster);
}

/// The replacement has the same name and another address.
#[test]
fn a_dead_machine_is_replaced_under_its_name() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    traffic.withdraw_member(&cluster.members[1]);
    cluster.members[1].kill();
    let dead = cluster.members.remove(1);
    let mut again = cluster.prepare_new_member(&dead.name);
    again.data_path = dead.data_path.with_file_name("b.on-another-machine");
    wait_until("it is missed", || {
        run_cluster_command(&cluster.http_ports(), &["status"]).code == Some(1)
    });
    let args = ["replace", &dead.name, &dead.name, &again.peer_address()];
    join(&mut cluster, &mut traffic, again, &args);
    wait_healthy(&cluster);
    assert_eq!(member_names(&cluster).all, ["a", "b", "c"]);
    traffic.finish(&cluster.members);
}

#[test]
fn leadership_is_transferred() {
    let cluster = Cluster::start(3, &[]);
    let traffic = Traffic::start(&cluster.members);
    for _ in 0..3 {
        let MemberNames { all, leader } = member_names(&cluster);
        let to = all.iter().find(|name| **name != leader).unwrap();
        run_cluster_command(&cluster.http_ports(), &["transfer-leader", "--to", to])
            .expect_stdout(0, to);
        wait_until("the others follow it", || {
            member_names(&cluster).leader == *to
        });
    }
    traffic.finish(&cluster.members);
}
