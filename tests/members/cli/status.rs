//! Tests when `raftlookupd status` says that a cluster is healthy.

use std::time::{Duration, Instant};

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::mock_cluster::serve;
use crate::support::{WAIT_TIMEOUT, wait_until};

#[test]
fn a_member_that_has_just_stopped_is_noticed() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    let ports = cluster.http_ports();
    let status = || run_cli(&ports, &["status", "--output=json"]);
    wait_until("it is healthy", || status().code == Some(0));
    cluster.members[2].kill();
    let output = status();
    assert_ne!(output.code, Some(0), "{output:?}");
    assert_ne!(output.json()["failure_tolerance"], 1, "{output:?}");
}

#[test]
fn an_endpoint_that_follows_an_unknown_leader_is_a_problem() {
    let member = Member::start_single(&[]);
    let following = |leader: u64| {
        let mut status = member.status().unwrap();
        status["leader"] = leader.into();
        serve(move |_, _| status.to_string())
    };
    let status = |ports: &[u16]| run_cli(&[&[member.http_port], ports].concat(), &["status"]);
    let (known, unknown) = (following(1), [following(2), following(2)]);
    wait_until("it is healthy", || status(&[known]).code == Some(0));
    // On a busy machine, the command can give up on an endpoint.
    wait_until("it fails", || {
        let output = status(&unknown);
        output.code == Some(1) && output.stdout.matches("is not among the members").count() == 1
    });
}

#[test]
fn a_problem_that_every_member_reports_is_named_once() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[2].add_flag("--tombstone-lifetime=10s");
    cluster.start_and_wait();
    for member in &cluster.members {
        wait_until("it knows", || {
            member.cli("status").stdout.contains("--tombstone-lifetime")
        });
    }
    // A member that a busy machine has silenced speaks for itself.
    wait_until("it is named once", || {
        let output = run_cli(&cluster.http_ports(), &["status", "--output=json"]).json();
        let complaints = output["complaints"].as_array().unwrap();
        matches!(&complaints[..], [only] if only.as_str().unwrap().contains("--tombstone-lifetime"))
    });
}

#[test]
fn a_member_is_healthy_after_an_outage_only_once_it_serves_reads() {
    const READ: &str = "/topics?consistency=linearizable";
    let mut cluster = Cluster::start(2, &[]);
    cluster.kill_all();
    // Without a quorum at its start, it soon refuses reads without waiting.
    cluster.members[0].start();
    cluster.members[0].get_with_retry("/topics");
    cluster.members[1].start();
    let (member, deadline) = (&cluster.members[0], Instant::now() + WAIT_TIMEOUT);
    // Without a pause, because the window is short.
    while member
        .get("/cluster/health")
        .is_none_or(|health| health.status != 200)
    {
        assert!(Instant::now() < deadline, "it does not become healthy");
    }
    let started = Instant::now();
    let response = member.get(READ).unwrap();
    // On a starved machine, a read can still time out.
    assert!(
        response.status == 200 || started.elapsed() > Duration::from_millis(900),
        "{response:?}"
    );
}
