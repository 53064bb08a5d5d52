//! Tests each runbook of docs/operations.md under load.

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::operator::{self, command};
use crate::support::traffic::Traffic;
use crate::support::{free_port, wait_until};

/// Exit status of a removed member, which supervisors must not restart.
const REMOVED: i32 = 77;

fn address(member: &Member) -> String {
    format!("127.0.0.1:{}", member.peer)
}

fn ports(cluster: &Cluster) -> Vec<u16> {
    cluster.members.iter().map(|member| member.http).collect()
}

fn position(cluster: &Cluster, name: &str) -> usize {
    let mut members = cluster.members.iter();
    members.position(|member| member.name == name).unwrap()
}

/// Announces a member, starts it, and waits until the command reports it as a voter.
#[track_caller]
fn add(cluster: &mut Cluster, traffic: &mut Traffic, name: &str) {
    let mut member = cluster.newcomer(name);
    let words = ["add", name, &address(&member), "--wait"];
    let adding = operator::begin(&ports(cluster), &words);
    member.start();
    let done = operator::finish(adding).expect(0);
    assert!(done.err.contains("may join"), "{done:?}");
    member.wait_ready();
    traffic.serve(&member);
    cluster.members.push(member);
}

/// Removes a member, whose process must exit.
#[track_caller]
fn remove(cluster: &mut Cluster, traffic: &mut Traffic, name: &str) {
    let mut member = cluster.members.remove(position(cluster, name));
    traffic.withdraw(&member);
    command(&ports(cluster), &["remove", name]).expect(0);
    ends_as_removed(&mut member);
}

#[track_caller]
fn ends_as_removed(member: &mut Member) {
    assert_eq!(member.wait_for_exit(), Some(REMOVED), "{}", member.log());
    let said = "this member was removed from the cluster";
    let lines = member.log().matches(said).count();
    assert_eq!(lines, 1, "{}", member.log());
}

struct MemberNames {
    all: Vec<String>,
    /// Empty if there is no leader.
    leader: String,
}

fn names(cluster: &Cluster) -> MemberNames {
    let listed = command(&ports(cluster), &["members", "--output=json"])
        .expect(0)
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
        command(&ports(cluster), &["status"]).code == Some(0)
    });
}

/// Updates the member lists to the current addresses.
fn relist(cluster: &mut Cluster) {
    let list: Vec<String> = cluster.members.iter().map(Member::listed).collect();
    let list = format!("--initial-cluster={}", list.join(","));
    for member in &mut cluster.members {
        *member.args.last_mut().unwrap() = list.clone();
    }
}

#[test]
fn from_one_to_three_to_five_to_three() {
    let mut cluster = Cluster::start(1, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    for name in ["b", "c", "d", "e"] {
        add(&mut cluster, &mut traffic, name);
    }
    assert_eq!(names(&cluster).all, ["a", "b", "c", "d", "e"]);
    wait_healthy(&cluster);
    for _ in 0..2 {
        let leader = names(&cluster).leader;
        remove(&mut cluster, &mut traffic, &leader);
    }
    assert_eq!(names(&cluster).all.len(), 3);
    traffic.end(&cluster.members);
    wait_healthy(&cluster);
}

#[test]
fn all_machines_are_replaced_one_after_the_other() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    for (comes, goes) in [("x", "a"), ("y", "b"), ("z", "c")] {
        let mut member = cluster.newcomer(comes);
        let words = ["replace", goes, comes, &address(&member)];
        let mut leaving = cluster.members.remove(position(&cluster, goes));
        traffic.withdraw(&leaving);
        let replacing = operator::begin(&ports(&cluster), &words);
        member.start();
        let done = operator::finish(replacing).expect(0);
        assert!(done.out.contains("is a voter and replaces"), "{done:?}");
        ends_as_removed(&mut leaving);
        member.wait_ready();
        traffic.serve(&member);
        cluster.members.push(member);
    }
    assert_eq!(names(&cluster).all, ["x", "y", "z"]);
    traffic.end(&cluster.members);
    wait_healthy(&cluster);
}

/// Simulates a terminal that was closed after the new member had joined.
#[test]
fn an_interrupted_replacement_is_completed_when_it_is_repeated() {
    let mut cluster = Cluster::start(3, &[]);
    let mut member = cluster.newcomer("d");
    let address = address(&member);
    command(&ports(&cluster), &["add", "d", &address]).expect(0);
    member.start();
    member.wait_ready();
    cluster.members.push(member);
    let done = command(&ports(&cluster), &["replace", "a", "d", &address]).expect(0);
    assert!(done.out.contains("is a voter and replaces a"), "{done:?}");
    ends_as_removed(&mut cluster.members[0]);
}

#[test]
fn nobody_is_told_to_empty_a_data_path_without_a_quorum() {
    let mut cluster = Cluster::start(3, &[]);
    for member in &mut cluster.members[1..] {
        member.kill();
    }
    wait_until("the quorum is lost", || {
        let members = cluster.members[0].get("/cluster/members").unwrap();
        members.json()["leader"].is_null()
    });
    let words = ["replace", "b", "b", "127.0.0.1:1"];
    let refused = command(&ports(&cluster)[..1], &words).expect(4);
    assert!(!refused.err.contains("may join"), "{refused:?}");
}

#[test]
fn all_members_are_restarted_one_after_the_other() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    for at in 0..3 {
        let member = &mut cluster.members[at];
        traffic.withdraw(member);
        assert_eq!(member.terminate(), Some(0));
        member.start();
        member.wait_ready();
        traffic.serve(member);
        wait_healthy(&cluster);
    }
    traffic.end(&cluster.members);
}

#[test]
fn one_member_moves() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    traffic.withdraw(&cluster.members[1]);
    assert_eq!(cluster.members[1].terminate(), Some(0));
    cluster.members[1].peer = free_port();
    let member = &mut cluster.members[1];
    member.start();
    member.wait_ready();
    let wanted = address(member);
    wait_until("it is known by its new address", || {
        let listed = command(&ports(&cluster), &["members"]);
        listed.out.contains(&wanted)
    });
    traffic.serve(&cluster.members[1]);
    traffic.end(&cluster.members);
    wait_healthy(&cluster);
}

/// The new address is recorded in advance, for a member that cannot reach its peers by itself.
#[test]
fn a_stopped_member_is_moved() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    traffic.withdraw(&cluster.members[2]);
    assert_eq!(cluster.members[2].terminate(), Some(0));
    cluster.members[2].peer = free_port();
    let wanted = address(&cluster.members[2]);
    let others = &ports(&cluster)[..2];
    command(others, &["move", "c", &wanted]).expect(0);
    let listed = command(others, &["members"]).expect(0);
    assert!(listed.out.contains(&wanted), "{listed:?}");
    cluster.members[2].start();
    cluster.members[2].wait_ready();
    traffic.serve(&cluster.members[2]);
    traffic.end(&cluster.members);
    wait_healthy(&cluster);
}

#[test]
fn all_members_move_at_once() {
    let mut cluster = Cluster::start(3, &[]);
    let created = cluster.members[0].post("/topic/create?topic=kept").unwrap();
    assert_eq!(created.status, 200);
    for member in &mut cluster.members {
        assert_eq!(member.terminate(), Some(0));
        member.peer = free_port();
    }
    relist(&mut cluster);
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    wait_healthy(&cluster);
    wait_until("the new addresses are recorded", || {
        let listed = command(&ports(&cluster), &["members"]).out;
        let mut members = cluster.members.iter();
        members.all(|member| listed.contains(&address(member)))
    });
    for member in &cluster.members {
        let topics = member.get("/topics").unwrap().json();
        assert_eq!(topics["topics"], serde_json::json!(["kept"]));
    }
}

/// The replacement has the same name and another address.
#[test]
fn a_dead_machine_is_replaced_under_its_name() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    traffic.withdraw(&cluster.members[1]);
    cluster.members[1].kill();
    let dead = cluster.members.remove(1);
    let mut again = cluster.newcomer(&dead.name);
    again.data_path = dead.data_path.with_file_name("b.on-another-machine");
    wait_until("it is missed", || {
        command(&ports(&cluster), &["status"]).code == Some(1)
    });
    let words = ["replace", &dead.name, &dead.name, &address(&again)];
    let replacing = operator::begin(&ports(&cluster), &words);
    again.start();
    operator::finish(replacing).expect(0);
    again.wait_ready();
    traffic.serve(&again);
    cluster.members.push(again);
    wait_healthy(&cluster);
    assert_eq!(names(&cluster).all, ["a", "b", "c"]);
    traffic.end(&cluster.members);
}

#[test]
fn a_dead_machine_is_replaced_under_another_name() {
    let mut cluster = Cluster::start(3, &[]);
    let mut traffic = Traffic::start(&cluster.members);
    let mut dead = cluster.members.remove((cluster.leader() + 1) % 3);
    traffic.withdraw(&dead);
    dead.kill();
    add(&mut cluster, &mut traffic, "d");
    command(&ports(&cluster), &["remove", &dead.name]).expect(0);
    assert!(!names(&cluster).all.contains(&dead.name));
    wait_healthy(&cluster);
    traffic.end(&cluster.members);
    // The lost disk comes back.
    dead.start();
    ends_as_removed(&mut dead);
}

/// A follower hangs, so the membership change is started but not committed. Then the leader dies. The next leader
/// either completes the change or has never received it, so no joint configuration remains.
#[test]
fn an_interrupted_removal_leaves_one_set_of_voters() {
    let mut cluster = Cluster::start(3, &[]);
    wait_healthy(&cluster);
    let leader = cluster.leader();
    let (hangs, goes) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.members[hangs].pause();
    let gone = cluster.members[goes].name.clone();
    let words = ["remove", &gone, "--force"];
    let mut removing = operator::begin(&[cluster.members[leader].http], &words);
    let change = |member: &Member| {
        let health = member.get("/cluster/health")?.json();
        Some(health["voter_change"].clone())
    };
    wait_until("the change is under way", || {
        let change = change(&cluster.members[leader]).unwrap();
        change["leaving"] == serde_json::json!([gone])
    });
    cluster.members[leader].kill();
    removing.wait().unwrap();
    cluster.members[hangs].resume();
    cluster.members[leader].start();
    wait_until("there is one set of voters", || {
        let stay = [leader, hangs].map(|at| change(&cluster.members[at]));
        stay.iter()
            .all(|change| *change == Some(serde_json::Value::Null))
            && command(&ports(&cluster), &["status"]).code == Some(0)
    });
}

#[test]
fn leadership_is_transferred() {
    let cluster = Cluster::start(3, &[]);
    let traffic = Traffic::start(&cluster.members);
    for _ in 0..3 {
        let MemberNames { all, leader } = names(&cluster);
        let to = all.iter().find(|name| **name != leader).unwrap();
        let done = command(&ports(&cluster), &["transfer-leader", "--to", to]).expect(0);
        assert!(done.out.contains(to), "{done:?}");
        wait_until("the others follow it", || names(&cluster).leader == *to);
    }
    traffic.end(&cluster.members);
}
