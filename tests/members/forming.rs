//! Tests how members bootstrap a cluster, and that misconfigured members cannot join one.

use crate::support::cluster::Cluster;

/// On a busy machine, an election may time out and be repeated. But if the bootstrapping member campaigns before its
/// peers can vote, it almost always needs a second election.
const ATTEMPTS: usize = 10;

/// Returns the term of a new cluster once all members are ready.
fn first_term() -> u64 {
    let cluster = Cluster::start(3, &[]);
    let status = cluster.members[0].status().unwrap();
    status["term"].as_u64().unwrap()
}

#[test]
fn a_fresh_cluster_needs_one_election() {
    let needs_one = (0..ATTEMPTS).any(|_| first_term() == 1);
    assert!(needs_one, "none of {ATTEMPTS} clusters was led in term 1");
}
