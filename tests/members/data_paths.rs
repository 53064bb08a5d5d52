//! Tests copied, restored, incomplete and lost data paths: at most one process per member takes
//! part, and no acknowledged write is lost.

mod forks;

use std::path::Path;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::wal::StoredVote;

const COPY_MESSAGE: &str = "copy of the other's data path";

/// Creates a topic, and returns whether it was acknowledged.
fn create_topic(member: &Member, topic: &str) -> bool {
    let response = member.post(&format!("/topic/create?topic={topic}"));
    response.is_some_and(|response| response.status == 200)
}

#[track_caller]
fn create_topic_with_retry(member: &Member, topic: &str) {
    wait_until("a write", || create_topic(member, topic));
}

fn node_id(member: &Member) -> serde_json::Value {
    member.status().unwrap()["id"].clone()
}

fn assert_same_state(cluster: &Cluster) {
    let hashes = cluster.state_hashes();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn a_clone_of_a_running_member_exits_and_changes_nothing() {
    let cluster = Cluster::start(3, &[]);
    for number in 0..3 {
        let original = &cluster.members[number];
        create_topic_with_retry(original, "before");
        let copy = original.copy_data(&format!("clone{number}"));
        let mut clone = original.clone_with_data_path(&copy);
        let (code, log) = clone.run_until_exit();
        assert_eq!(code, Some(1), "{log}");
        assert_eq!(log.matches("cannot start").count(), 1, "{log}");
        assert!(log.contains(COPY_MESSAGE), "{log}");
        original.wait_for_log(COPY_MESSAGE);
        create_topic_with_retry(original, &format!("after{number}"));
    }
    assert_same_state(&cluster);
}

/// The original is the leader. It dials the other member's address, and finds the clone there.
#[test]
fn a_clone_on_the_machine_of_another_member_does_not_end_the_original() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    create_topic_with_retry(&cluster.members[leader], "before");
    let copy = cluster.members[leader].copy_data("clone");
    cluster.members[other].terminate();
    wait_until("the original meets the clone", || {
        let original = &cluster.members[leader];
        let mut clone = original.clone_with_data_path(&copy);
        clone.peer_port = cluster.members[other].peer_port;
        let (code, log) = clone.run_until_exit();
        assert_eq!(code, Some(1), "{log}");
        assert!(log.contains(COPY_MESSAGE), "{log}");
        let refusal = "a peer refuses connections from this member";
        original.log().contains(refusal)
    });
    create_topic_with_retry(&cluster.members[leader], "after");
    assert!(cluster.members[leader].is_running());
    cluster.members[other].start();
    assert_eq!(
        cluster.members[other].wait_for_topics(),
        ["after", "before"]
    );
}

/// The clone and the original are indistinguishable, so the process at the member's address stays.
#[test]
fn only_one_of_a_clone_and_its_original_takes_part() {
    let mut cluster = Cluster::start(3, &[]);
    create_topic_with_retry(&cluster.members[0], "before");
    for member in &mut cluster.members {
        member.terminate();
    }
    let copy = cluster.members[1].copy_data("clone");
    let mut clone = cluster.members[1].clone_with_data_path(&copy);
    clone.start();
    for number in [0, 2, 1] {
        cluster.members[number].start();
    }
    cluster.members[0].wait_ready();
    create_topic_with_retry(&cluster.members[0], "after");
    wait_until("one of the two ends", || {
        !clone.is_running() || !cluster.members[1].is_running()
    });
    assert!(clone.is_running() || cluster.members[1].is_running());
    let logs = [clone.log(), cluster.members[1].log()];
    let with_message = logs.iter().filter(|log| log.contains(COPY_MESSAGE));
    assert!(with_message.count() > 0);
    clone.kill();
    cluster.wait_ready_supervised();
    assert_eq!(cluster.members[1].wait_for_topics(), ["after", "before"]);
    assert_same_state(&cluster);
}

/// Restores a member from a copy that is older than its last starts and writes. The other members keep running, or are
/// all restarted with it.
fn restore_from_older_copy(restart_all: bool) {
    let mut cluster = Cluster::start(3, &[]);
    let old = (cluster.leader() + 1) % 3;
    let other = (old + 1) % 3;
    cluster.members[old].terminate();
    // An nsqd uses the same directory.
    let queue = cluster.members[old]
        .data_path
        .join("orders.diskqueue.000000.dat");
    std::fs::write(&queue, "messages").unwrap();
    let copy = cluster.members[old].copy_data("older");
    for number in 0..2 {
        cluster.members[old].start();
        cluster.members[old].wait_ready();
        create_topic_with_retry(&cluster.members[old], &format!("t{number}"));
        cluster.members[old].kill();
    }
    let old_id = node_id(&cluster.members[other]);
    if restart_all {
        for member in &mut cluster.members {
            member.kill();
        }
    }
    cluster.members[old].restore(&copy);
    for member in &mut cluster.members {
        if !member.is_running() {
            member.start();
        }
    }
    cluster.wait_ready_supervised();
    assert_eq!(node_id(&cluster.members[other]), old_id);
    let restored = &cluster.members[old];
    let has_new_id = node_id(restored).as_u64() > Some(3);
    // If the other members take long to elect a leader, the restored member keeps its id.
    if restart_all && !has_new_id {
        restored.wait_for_log("this member keeps its data");
    } else {
        assert!(has_new_id && restored.data_path.join("set-aside-1").is_dir());
        restored.wait_for_log("set aside");
    }
    assert_eq!(std::fs::read_to_string(&queue).unwrap(), "messages");
    wait_until("all vote", || {
        let status = cluster.members[other].status().unwrap();
        let members = status["members"].as_array().unwrap();
        members.len() == 3 && members.iter().all(|member| member["voter"] == true)
    });
    create_topic_with_retry(&cluster.members[old], "after");
    assert_eq!(
        cluster.members[other].wait_for_topics(),
        ["after", "t0", "t1"]
    );
    assert_same_state(&cluster);
}

#[test]
fn a_member_restored_from_an_older_copy_rejoins_as_a_new_one() {
    restore_from_older_copy(false);
}

#[test]
fn a_restored_member_rejoins_if_all_start_together() {
    restore_from_older_copy(true);
}

/// The copies have different ages, so each newer copy has data that the older copies lack.
#[test]
fn members_that_are_all_restored_accept_one_another() {
    let mut cluster = Cluster::start(3, &[]);
    create_topic_with_retry(&cluster.members[0], "before");
    let mut copies = Vec::new();
    for number in 0..3 {
        let member = &mut cluster.members[number];
        member.terminate();
        copies.push(member.copy_data(&format!("older-{number}")));
        member.start();
        member.wait_ready();
        create_topic_with_retry(member, &format!("t{number}"));
    }
    for (member, copy) in cluster.members.iter_mut().zip(&copies) {
        member.kill();
        member.restore(copy);
    }
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    for member in &cluster.members {
        create_topic_with_retry(member, &format!("after-{}", member.name));
    }
    for member in &mut cluster.members {
        assert!(member.is_running(), "{}", member.log());
    }
    let found = cluster.members[0].wait_for_topics();
    for topic in ["before", "t0", "after-a", "after-b", "after-c"] {
        assert!(found.contains(&topic.to_string()), "{topic}: {found:?}");
    }
    assert_same_state(&cluster);
}

/// The copy was taken from the running member, during its current boot.
#[test]
fn a_restored_copy_from_the_same_boot_is_detected() {
    let mut cluster = Cluster::start(3, &[]);
    let old = (cluster.leader() + 1) % 3;
    let copy = cluster.members[old].copy_data("older");
    for number in 0..20 {
        create_topic_with_retry(&cluster.members[old], &format!("t{number}"));
    }
    let old_id = node_id(&cluster.members[old]);
    cluster.members[old].kill();
    cluster.members[old].restore(&copy);
    cluster.members[old].start();
    cluster.wait_ready_supervised();
    assert_ne!(node_id(&cluster.members[old]), old_id);
    assert_eq!(cluster.members[old].wait_for_topics().len(), 20);
}

fn keep_only(data_path: &Path, kept: &[&str]) {
    for entry in std::fs::read_dir(data_path).unwrap() {
        let entry = entry.unwrap();
        let is_kept = kept.iter().any(|kept| entry.file_name() == *kept);
        match entry.path() {
            _ if is_kept => {}
            path if path.is_dir() => std::fs::remove_dir_all(path).unwrap(),
            path => std::fs::remove_file(path).unwrap(),
        }
    }
}

#[test]
fn an_identity_without_log_and_votes_is_refused() {
    let mut cluster = Cluster::start(3, &[]);
    let lost = (cluster.leader() + 1) % 3;
    let member = &mut cluster.members[lost];
    member.kill();
    keep_only(&member.data_path, &["identity", "starts", "peers"]);
    let (code, log) = member.run_until_exit();
    assert_eq!(code, Some(74), "{log}");
    assert!(log.contains("neither its log nor its votes"), "{log}");
    assert!(log.contains("empty --data-path"), "{log}");
}

/// The vote is on disk but the first entry is not, and the other members do not know the cluster yet.
#[test]
fn bootstrap_completes_after_a_power_failure_during_bootstrap() {
    let mut cluster = Cluster::prepare(3, &[]);
    for number in [1, 2] {
        cluster.members[number].start();
        let identity = cluster.members[number].data_path.join("identity");
        wait_until("it has an instance", || identity.exists());
        cluster.members[number].kill();
    }
    let fresh =
        [1, 2].map(|number: usize| cluster.members[number].copy_data(&format!("f{number}")));
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    for member in &mut cluster.members {
        member.kill();
    }
    cluster.members[1].restore(&fresh[0]);
    cluster.members[2].restore(&fresh[1]);
    let bootstrap_path = cluster.members[0].data_path.clone();
    keep_only(&bootstrap_path, &["identity"]);
    let identity = std::fs::read(bootstrap_path.join("identity")).unwrap();
    std::fs::remove_file(bootstrap_path.join("identity")).unwrap();
    let store = Store::open(&bootstrap_path).unwrap();
    let vote = StoredVote {
        term: 1,
        node_id: 1,
        committed: false,
    };
    store.log().save_vote(vote).unwrap();
    store.close().unwrap();
    std::fs::write(bootstrap_path.join("identity"), identity).unwrap();
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    create_topic_with_retry(&cluster.members[1], "orders");
    assert_same_state(&cluster);
}

/// Single-member clusters that later get the same `--initial-cluster` report that they stay separate.
#[test]
fn an_initial_cluster_that_differs_from_the_membership_is_reported() {
    let mut cluster = Cluster::prepare(2, &[]);
    for member in &mut cluster.members {
        let list = member.args.pop().unwrap();
        member.start();
        member.wait_ready();
        member.terminate();
        member.args.push(list);
    }
    // A member contacts the listed members only once, at its start, so the other member must be running by then.
    cluster.members[1].start();
    cluster.members[1].wait_ready();
    for member in &mut cluster.members {
        member.kill();
        member.start();
        member.wait_ready();
        wait_until("both are named", || {
            let log = member.log();
            log.contains("--initial-cluster differs from the recorded members")
                && log.contains("lists a member of another cluster")
        });
    }
}

/// A seeded pseudo-random generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }

    fn sleep_up_to(&mut self, max_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.below(max_ms)));
    }
}

/// Alternates between a clone next to its original, a copy restored after further writes, and a
/// copy restored at once, at random times under load. `COPY_RUNS` sets the number of runs.
#[test]
fn copies_at_random_times_lose_no_acknowledged_write() {
    let mut rejoined = 0;
    let runs = std::env::var("COPY_RUNS").map_or(3, |value| value.parse::<u64>().unwrap());
    for seed in 1..=runs {
        let mut rng = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let mut cluster = Cluster::start(3, &["--snapshot-count=60"]);
        let number = rng.below(3) as usize;
        let old_id = node_id(&cluster.members[number]);
        let mut acknowledged = Vec::new();
        let mut write = |cluster: &Cluster, count: u64| {
            for attempt in 0..count {
                let topic = format!("t{}-{attempt}", acknowledged.len());
                let member = &cluster.members[attempt as usize % 3];
                if create_topic(member, &topic) {
                    acknowledged.push(topic);
                }
            }
        };
        write(&cluster, 5 + rng.below(60));
        if rng.below(2) == 0 {
            cluster.members[number].terminate();
        }
        let copy = cluster.members[number].copy_data("copy");
        if !cluster.members[number].is_running() {
            cluster.members[number].start();
        }
        write(&cluster, rng.below(100));
        let kind = seed % 3;
        let mut clone = cluster.members[number].clone_with_data_path(&copy);
        if kind == 0 {
            // While the original runs.
            clone.start();
        } else {
            cluster.members[number].kill();
            if kind == 1 {
                write(&cluster, rng.below(20));
            }
            cluster.members[number].restore(&copy);
            cluster.members[number].start();
        }
        rng.sleep_up_to(500);
        if rng.below(2) == 0 {
            let other = (number + 1 + rng.below(2) as usize) % 3;
            cluster.members[other].kill();
            cluster.members[other].start();
        }
        write(&cluster, rng.below(60));
        if kind == 0 {
            assert_eq!(clone.wait_for_exit(), Some(1), "{}", clone.log());
            assert!(
                clone.log().contains(COPY_MESSAGE),
                "seed {seed}: {}",
                clone.log()
            );
        }
        cluster.wait_ready_supervised();
        if kind != 0 {
            // The member either reports lost data, or has lost none.
            let restored = &cluster.members[number];
            let rejoin_count = usize::from(node_id(restored) != old_id);
            restored.expect_log_count("it was set aside", rejoin_count);
            rejoined += rejoin_count;
        }
        let listed = cluster.members[0].wait_for_topics();
        let lost: Vec<_> = acknowledged
            .iter()
            .filter(|topic| !listed.contains(topic))
            .collect();
        assert!(
            lost.is_empty(),
            "seed {seed}, kind {kind}: {lost:?} of {}",
            acknowledged.len()
        );
        assert_same_state(&cluster);
    }
    println!("{rejoined} of the copies that were put back had forgotten something");
}
