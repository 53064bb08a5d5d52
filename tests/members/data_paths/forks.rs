//! Tests members that continue from older copies, or return from a snapshot of their machine: only a member that lacks
//! something gives up its data.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raftlookupd_storage::data_dir::set_aside;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::record_file::RecordFile;
use serde::{Deserialize, Serialize};

use super::{assert_same_state, create_topic_with_retry, node_id};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{wait_for, wait_until};

fn kill_all(cluster: &mut Cluster) {
    cluster.members.iter_mut().for_each(Member::kill);
}

fn has_set_data_aside(member: &Member) -> bool {
    member.data_path.join("set-aside-1").is_dir()
}

/// Returns a cluster in which a and b are running, and have written the topic `restored` after they were restored. Member
/// c is down, and has the topic `lost` instead. Both histories begin with an election between a and b, so their terms are
/// equal.
fn forked_cluster() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    create_topic_with_retry(&cluster.members[0], "common");
    kill_all(&mut cluster);
    let copies: Vec<PathBuf> = cluster.members[..2]
        .iter()
        .map(|member| member.copy_data(&format!("copy-{}", member.name)))
        .collect();
    cluster.members[..2].iter_mut().for_each(Member::start);
    create_topic_with_retry(&cluster.members[0], "lost");
    cluster.members[2].start();
    cluster.wait_ready();
    cluster.wait_until_all_have_met();
    kill_all(&mut cluster);
    for (member, copy) in cluster.members.iter_mut().zip(&copies) {
        member.restore(copy);
        member.start();
    }
    create_topic_with_retry(&cluster.members[0], "restored");
    cluster
}

/// Checks that a member that lacks nothing names the restored members and both ways out, and still serves its data.
fn check_that_it_keeps_its_data(member: &Member, restored: &str) {
    let log = member.wait_for_log(&format!("continued from an older copy of {restored}"));
    assert!(log.contains("recover --set-aside") && log.contains("recover --force-new-cluster"));
    let topics = wait_for("a stale response", || {
        member.get("/topics").filter(|topics| topics.status == 200)
    });
    assert!(topics.body.contains("lost"), "{topics:?}");
    assert_eq!(member.linearizable_topics(), None);
    assert_eq!(member.get("/cluster/health").unwrap().status, 503);
}

#[test]
fn a_member_that_returns_to_a_restored_majority_waits_for_the_operator() {
    let mut cluster = forked_cluster();
    // The fork is still recognized after a restart.
    kill_all(&mut cluster);
    cluster.members.iter_mut().for_each(Member::start);
    check_that_it_keeps_its_data(&cluster.members[2], "a");
    assert!(!cluster.members.iter().any(has_set_data_aside));

    cluster.members[2].kill();
    set_aside(&cluster.members[2].data_path).unwrap();
    cluster.members[2].start();
    cluster.wait_until_healthy();
    assert_eq!(cluster.members[2].wait_for_topics(), ["common", "restored"]);
    // The restored members no longer conflict with anybody.
    assert!(!cluster.members[..2].iter().any(has_set_data_aside));
}

/// The new leader was never restored, so the former leader accepts its connections, and is offered its snapshot.
#[test]
fn a_snapshot_does_not_replace_the_only_copy_of_acknowledged_writes() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=10"]);
    let former = cluster.leader();
    let [restored, behind] = [1, 2].map(|offset| (former + offset) % 3);
    let members = &mut cluster.members;
    members[behind].kill();
    members[restored].kill();
    let copy = members[restored].copy_data("copy");
    members[restored].start();
    create_topic_with_retry(&members[former], "lost");
    let last_index = members[former].status().unwrap()["last_log_index"].as_u64();
    members[restored].kill();
    // After a kill, it might not know that its last entry is committed, and would leave that out of stale responses.
    members[former].terminate();
    members[restored].restore(&copy);
    members[restored].start();
    members[behind].start();
    let transfer = format!("/cluster/transfer-leader?to={}", members[behind].name);
    members[behind].post_with_retry(&transfer);
    wait_until("the former leader needs a snapshot", || {
        create_topic_with_retry(&members[behind], "restored");
        members[behind].status().unwrap()["purged_index"].as_u64() > last_index
    });

    members[former].start();
    check_that_it_keeps_its_data(&members[former], &members[restored].name);
    assert!(!members.iter().any(has_set_data_aside));
}

/// A member's record of a peer, as stored in the file `peers`.
#[derive(Serialize, Deserialize)]
struct KnownPeer {
    name: String,
    address: String,
    boot_id: u64,
    term: u64,
    leader: u64,
    next_index: u64,
}

/// Puts a running member into the position of a process that was restored with its memory: the other members remember a
/// later life of it. Checks that this member alone starts over.
fn revert_machine(is_leader: bool, later_life: impl Fn(&mut KnownPeer)) {
    let mut cluster = Cluster::start(3, &[]);
    create_topic_with_retry(&cluster.members[0], "before");
    cluster.wait_until_all_have_met();
    let leader = cluster.leader();
    let leader_id = node_id(&cluster.members[leader]).as_u64().unwrap();
    let reverted = (leader + usize::from(!is_leader)) % 3;
    let others = [1, 2].map(|offset| (reverted + offset) % 3);
    let members = &mut cluster.members;
    others.iter().for_each(|other| members[*other].kill());
    let status = members[reverted].status().unwrap();
    for other in others {
        let file = RecordFile::new(members[other].data_path.join("peers"));
        let mut peers: BTreeMap<u64, KnownPeer> =
            decode("", &file.load().unwrap().unwrap()).unwrap();
        let record = peers.get_mut(&status["id"].as_u64().unwrap()).unwrap();
        (record.term, record.leader) = (status["term"].as_u64().unwrap(), leader_id);
        later_life(record);
        file.save(&encode("", &peers).unwrap()).unwrap();
    }
    // If it met the others before they have a leader, it would rightly keep its data.
    members[reverted].pause();
    others.iter().for_each(|other| members[*other].start());
    create_topic_with_retry(&members[others[0]], "before");
    members[reverted].resume();

    members[reverted].wait_for_log("it was set aside");
    cluster.wait_until_healthy();
    for (number, member) in cluster.members.iter().enumerate() {
        assert_eq!(has_set_data_aside(member), number == reverted);
        assert_eq!(member.wait_for_topics(), ["before"]);
    }
    assert_same_state(&cluster);
}

#[test]
fn a_leader_that_is_reverted_to_before_a_restart_starts_over_alone() {
    revert_machine(true, |record| record.boot_id += 1);
}

#[test]
fn a_follower_that_is_reverted_without_a_restart_is_noticed() {
    revert_machine(false, |record| record.next_index += 1_000);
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
