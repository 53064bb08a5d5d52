//! Tests clusters in which a majority is restored from older copies and continues without the other members.

use std::path::PathBuf;

use super::create_topic_with_retry;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

fn kill_all(cluster: &mut Cluster) {
    cluster.members.iter_mut().for_each(Member::kill);
}

/// Waits until each member has contacted all other members, and so has recorded their boots.
fn wait_until_all_peers_are_known(cluster: &Cluster) {
    for member in &cluster.members {
        wait_until("all have met", || {
            member.status().is_some_and(|status| {
                let mut members = status["members"].as_array().into_iter().flatten();
                status["leader"] != serde_json::Value::Null
                    && members.all(|one| one["version"].is_string())
            })
        });
    }
}

/// Returns a cluster whose first members are running, and have written the topic `restored` after they were restored.
/// The other members are down, and have the topic `lost` instead. Both histories begin with an election among the first
/// members, so their terms are equal.
fn forked_cluster(size: usize) -> Cluster {
    let majority = size / 2 + 1;
    let mut cluster = Cluster::start(size, &[]);
    create_topic_with_retry(&cluster.members[0], "common");
    kill_all(&mut cluster);
    let copies: Vec<PathBuf> = cluster.members[..majority]
        .iter()
        .map(|member| member.copy_data(&format!("copy-{}", member.name)))
        .collect();
    cluster.members[..majority]
        .iter_mut()
        .for_each(Member::start);
    create_topic_with_retry(&cluster.members[0], "lost");
    cluster.members[majority..]
        .iter_mut()
        .for_each(Member::start);
    cluster.wait_ready();
    wait_until_all_peers_are_known(&cluster);
    kill_all(&mut cluster);
    for (member, copy) in cluster.members.iter_mut().zip(&copies) {
        member.restore(copy);
        member.start();
    }
    create_topic_with_retry(&cluster.members[0], "restored");
    cluster
}

/// Starts the members that are down, and waits until all members are voters with the registry of the restored members.
fn check_that_the_others_rejoin(mut cluster: Cluster) {
    let size = cluster.members.len();
    for member in &mut cluster.members {
        if !member.is_running() {
            member.start();
        }
    }
    let expected = ["common", "restored"];
    for member in cluster.members.iter().rev() {
        assert_eq!(member.wait_for_topics(), expected, "{}", member.log());
    }
    wait_until("all vote", || {
        let status = cluster.members[0].status().unwrap();
        let members = status["members"].as_array().unwrap();
        members.len() == size && members.iter().all(|member| member["voter"] == true)
    });
    for (number, member) in cluster.members.iter().enumerate() {
        let has_rejoined = member.data_path.join("set-aside-1").is_dir();
        assert_eq!(has_rejoined, number > size / 2, "{}", member.log());
    }
}

#[test]
fn members_that_return_to_a_restored_majority_rejoin_as_new_ones() {
    check_that_the_others_rejoin(forked_cluster(5));
}

#[test]
fn a_fork_is_still_recognised_after_all_members_have_restarted() {
    let mut cluster = forked_cluster(3);
    kill_all(&mut cluster);
    check_that_the_others_rejoin(cluster);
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
    let mut cluster = forked_cluster(3);
    let outlier = &mut cluster.members[2];
    std::fs::remove_file(outlier.data_path.join("peers")).unwrap();
    outlier.start();
    wait_until_fenced(outlier, 1);
    // The fenced member may have the longest log, but it must not become the leader.
    kill_all(&mut cluster);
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
