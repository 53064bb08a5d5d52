//! Tests how members bootstrap a cluster, and that misconfigured members cannot join one.

use super::startup_errors::assert_start_fails;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

#[test]
fn unreachable_members_are_logged_with_the_reason() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].start();
    let (b, c) = (cluster.members[1].peer_port, cluster.members[2].peer_port);
    let message = format!(
        "missing=\"b at 127.0.0.1:{b}: connection refused, c at 127.0.0.1:{c}: connection refused\""
    );
    cluster.members[0].wait_for_log(&message);
}

#[test]
fn members_of_two_clusters_refuse_each_other() {
    let mut one = Cluster::start(3, &[]);
    let mut other = Cluster::start(3, &[]);
    // A member of the other cluster takes over the address of a member.
    one.members[2].kill();
    other.members[2].kill();
    other.members[2].peer_port = one.members[2].peer_port;
    other.members[2].start();
    wait_until("somebody says so", || {
        let message = "different clusters";
        one.members[..2]
            .iter()
            .any(|member| member.log().contains(message))
            && other.members[2].log().contains(message)
    });
    let _nsqd = one.members[0].register_nsqd("h1", "orders", "");
    assert_eq!(one.members[1].linearizable_lookup("orders"), ["h1"]);
}

#[test]
fn a_running_member_is_not_replaced_by_one_with_its_name() {
    let cluster = Cluster::start(3, &[]);
    let _nsqd = cluster.members[1].register_nsqd("h1", "orders", "");
    let dir = tempfile::tempdir().unwrap();
    let mut duplicate = Member::new("b", dir.path());
    duplicate.args.clone_from(&cluster.members[1].args);
    assert_start_fails(&mut duplicate, 1, "a member called b is running");
    assert_eq!(cluster.members[0].linearizable_lookup("orders"), ["h1"]);
}

#[test]
fn a_test_cluster_runs_raft_on_one_worker_and_on_two() {
    const LINE: &str = "started the threads for raft workers=";
    let cluster = Cluster::start(2, &["--log-level=debug"]);
    let mut workers = [0, 1].map(|member| {
        let log = cluster.members[member].wait_for_log(LINE);
        log.split_once(LINE).unwrap().1[..1].to_string()
    });
    workers.sort();
    assert_eq!(workers, ["1", "2"]);
}
