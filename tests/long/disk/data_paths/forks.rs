//! Tests what a member whose history has forked shows to clients and operators. The simulation in the crate `raft` tests
//! which member gives up its data.

use std::path::PathBuf;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

/// Returns a cluster in which a and b are running, and have written the topic `restored` after they were restored. Member
/// c is down, and has the topic `lost` instead. Both histories begin with an election between a and b, so their terms are
/// equal.
fn forked_cluster() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].create_topic("common");
    cluster.kill_all();
    let copies: Vec<PathBuf> = cluster.members[..2]
        .iter()
        .map(|member| member.copy_data(&format!("copy-{}", member.name)))
        .collect();
    cluster.members[..2].iter_mut().for_each(Member::start);
    cluster.members[0].create_topic("lost");
    cluster.members[2].start();
    cluster.wait_ready();
    cluster.wait_until_all_have_met();
    cluster.kill_all();
    for (member, copy) in cluster.members.iter_mut().zip(&copies) {
        member.restore(copy);
        member.start();
    }
    cluster.members[0].create_topic("restored");
    cluster
}

/// Waits until a member logs that it is fenced. It must not serve a linearizable read before or after that.
fn wait_until_fenced(member: &Member, min_messages: usize) {
    wait_until("it is fenced", || {
        let message_count = member.log().matches("recover --set-aside").count();
        assert_eq!(member.linearizable_topics(), None, "{}", member.log());
        message_count >= min_messages
    });
    // Rolling restarts rely on this probe before they stop the next member.
    wait_until("the sync probe gives the reason", || {
        let probe = member.get("/readyz?sync").unwrap();
        assert_eq!(probe.status, 503, "{}", probe.body);
        probe.body.contains("not known to match")
    });
}

#[test]
fn a_forked_member_without_known_peers_is_fenced_at_every_start() {
    let mut cluster = forked_cluster();
    let outlier = &mut cluster.members[2];
    std::fs::remove_file(outlier.data_path.join("peers")).unwrap();
    outlier.start();
    wait_until_fenced(outlier, 1);
    // The fenced member may have the longest log, but it must not become the leader.
    cluster.kill_all();
    let message_count = cluster.members[2]
        .log()
        .matches("recover --set-aside")
        .count();
    cluster.members.iter_mut().rev().for_each(Member::start);
    wait_until_fenced(&cluster.members[2], message_count + 1);
    let expected = ["common", "restored"];
    for member in &cluster.members[..2] {
        let topics = member.wait_for_topics();
        assert_eq!(topics, expected, "{}", member.log());
    }
}
