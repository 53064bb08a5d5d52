//! Tests how members bootstrap a cluster, and that misconfigured members cannot join one.

use crate::startup_errors::assert_start_fails;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

/// On a busy machine, an election may time out and be repeated. But if the bootstrapping member campaigns before its
/// peers can vote, it almost always needs a second election.
const MAX_ATTEMPTS: usize = 10;

/// Returns the term of a new cluster once all members are ready.
fn term_after_bootstrap() -> u64 {
    let cluster = Cluster::start(3, &[]);
    let status = cluster.members[0].status().unwrap();
    status["term"].as_u64().unwrap()
}

#[test]
fn a_fresh_cluster_needs_one_election() {
    let needs_one = (0..MAX_ATTEMPTS).any(|_| term_after_bootstrap() == 1);
    assert!(
        needs_one,
        "none of {MAX_ATTEMPTS} clusters was led in term 1"
    );
}

#[test]
fn unreachable_members_are_logged_with_the_reason() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].start();
    let (b, c) = (cluster.members[1].peer_port, cluster.members[2].peer_port);
    let message = format!(
        "missing=\"b at 127.0.0.1:{b}: connection refused, c at 127.0.0.1:{c}: connection refused\""
    );
    wait_until("it says who is missing", || {
        cluster.members[0].log().contains(&message)
    });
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
    let mut nsqd = one.members[0].connect_nsqd("h1");
    nsqd.register_with_retry("orders", "");
    assert_eq!(one.members[1].lookup("orders").unwrap(), ["h1"]);
}

#[test]
fn different_member_lists_are_refused() {
    let mut cluster = Cluster::prepare(3, &[]);
    let shorter = format!(
        "--initial-cluster=a=127.0.0.1:{},b=127.0.0.1:{}",
        cluster.members[0].peer_port, cluster.members[1].peer_port
    );
    *cluster.members[1].args.last_mut().unwrap() = shorter;
    cluster.members[1].start();
    cluster.members[0].start();
    // The member that contacts the other first exits. The other waits for it to return with a matching list.
    wait_until("one of the two ends and says why", || {
        cluster.members[..2].iter_mut().any(|member| {
            !member.is_running() && member.log().contains("was started with a different list")
        })
    });
}

#[test]
fn a_running_member_is_not_replaced_by_one_with_its_name() {
    let cluster = Cluster::start(3, &[]);
    let mut nsqd = cluster.members[1].connect_nsqd("h1");
    nsqd.register_with_retry("orders", "");
    let dir = tempfile::tempdir().unwrap();
    let mut duplicate = Member::new("b", dir.path());
    duplicate.args.clone_from(&cluster.members[1].args);
    assert_start_fails(&mut duplicate, 1, "a member called b is running");
    assert_eq!(cluster.members[0].lookup("orders").unwrap(), ["h1"]);
}

#[test]
fn a_wrong_address_does_not_make_a_member_join_another_cluster() {
    let cluster = Cluster::start(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    let mut outsider = Member::new("c", dir.path());
    let other = Member::new("a", dir.path());
    let prod = &cluster.members;
    for (list, message) in [
        (
            format!(
                "a=127.0.0.1:{},b=127.0.0.1:{}",
                other.peer_port, prod[0].peer_port
            ),
            "the address of b leads to a member called a",
        ),
        (
            format!(
                "a=127.0.0.1:{},b=127.0.0.1:{}",
                other.peer_port, prod[1].peer_port
            ),
            "a is listed at",
        ),
    ] {
        outsider.args = vec![format!(
            "--initial-cluster={list},c=127.0.0.1:{}",
            outsider.peer_port
        )];
        assert_start_fails(&mut outsider, 1, message);
    }
    let status = prod[0].status().unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 3, "{status}");
    assert_eq!(status["members"][2]["id"], 3, "{status}");
}
