//! Tests copied, restored, incomplete and lost data paths: at most one process per member takes
//! part, and no acknowledged write is lost.

mod forks;

use std::path::Path;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{wait_for, wait_until};
use raftlookupd_raft::storage::log::StoredVote;
use raftlookupd_raft::storage::store::Store;

const COPY: &str = "copy of the other's data path";

/// Creates a topic, and returns whether it was acknowledged.
fn create(member: &Member, topic: &str) -> bool {
    let answer = member.post(&format!("/topic/create?topic={topic}"));
    answer.is_some_and(|answer| answer.status == 200)
}

#[track_caller]
fn must_create(member: &Member, topic: &str) {
    wait_until("a write", || create(member, topic));
}

fn topics(member: &Member) -> Vec<String> {
    let answer = wait_for("a linearizable answer", || {
        let answer = member.get("/topics?consistency=linearizable")?;
        (answer.status == 200).then_some(answer)
    });
    serde_json::from_value(answer.json()["topics"].clone()).unwrap()
}

fn id(member: &Member) -> serde_json::Value {
    member.status().unwrap()["id"].clone()
}

fn cluster_id(member: &Member) -> String {
    member.status().unwrap()["cluster_id"].to_string()
}

fn agree(cluster: &Cluster) {
    let hashes = cluster.state_hashes();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn a_clone_of_a_running_member_exits_and_changes_nothing() {
    let cluster = Cluster::start(3, &[]);
    for number in 0..3 {
        let original = &cluster.members[number];
        must_create(original, "before");
        let copy = original.copy_data(&format!("clone{number}"));
        let mut clone = original.clone_on(&copy);
        let (code, log) = clone.run_to_its_end();
        assert_eq!(code, Some(1), "{log}");
        assert_eq!(log.matches("cannot start").count(), 1, "{log}");
        assert!(log.contains(COPY), "{log}");
        assert!(original.log().contains(COPY), "said at both ends");
        must_create(original, &format!("after{number}"));
    }
    agree(&cluster);
}

/// The original is the leader. It dials the other member's address, and finds the clone there.
#[test]
fn a_clone_on_the_machine_of_another_member_does_not_end_the_original() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    must_create(&cluster.members[leader], "before");
    let copy = cluster.members[leader].copy_data("clone");
    cluster.members[other].terminate();
    wait_until("the original meets the clone", || {
        let original = &cluster.members[leader];
        let mut clone = original.clone_on(&copy);
        clone.peer = cluster.members[other].peer;
        let (code, log) = clone.run_to_its_end();
        assert_eq!(code, Some(1), "{log}");
        assert!(log.contains(COPY), "{log}");
        let met = "a peer refuses connections from this member";
        original.log().contains(met)
    });
    must_create(&cluster.members[leader], "after");
    assert!(cluster.members[leader].is_running());
    cluster.members[other].start();
    cluster.members[other].wait_ready();
    assert_eq!(topics(&cluster.members[other]), ["after", "before"]);
}

/// The clone and the original are indistinguishable, so the process at the member's address stays.
#[test]
fn only_one_of_a_clone_and_its_original_takes_part() {
    let mut cluster = Cluster::start(3, &[]);
    must_create(&cluster.members[0], "before");
    for member in &mut cluster.members {
        member.terminate();
    }
    let copy = cluster.members[1].copy_data("clone");
    let mut clone = cluster.members[1].clone_on(&copy);
    clone.start();
    for number in [0, 2, 1] {
        cluster.members[number].start();
    }
    cluster.members[0].wait_ready();
    must_create(&cluster.members[0], "after");
    wait_until("one of the two ends", || {
        !clone.is_running() || !cluster.members[1].is_running()
    });
    assert!(clone.is_running() || cluster.members[1].is_running());
    let said = [clone.log(), cluster.members[1].log()];
    let told = said.iter().filter(|log| log.contains(COPY));
    assert!(told.count() > 0);
    clone.kill();
    cluster.wait_ready_supervised();
    assert_eq!(topics(&cluster.members[1]), ["after", "before"]);
    agree(&cluster);
}

/// Restores a member from a copy that is older than its last starts and writes. The other members keep running, or are
/// all restarted with it.
fn put_back(together: bool) {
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
        must_create(&cluster.members[old], &format!("t{number}"));
        cluster.members[old].kill();
    }
    let was = id(&cluster.members[other]);
    if together {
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
    assert_eq!(id(&cluster.members[other]), was);
    let log = cluster.members[old].log();
    // If the other members take long to elect a leader, the restored member keeps its id.
    if !(together && log.contains("continuing from the newest data")) {
        assert!(log.contains("set aside"), "{log}");
        assert!(cluster.members[old].data_path.join("set-aside-1").is_dir());
        assert!(id(&cluster.members[old]).as_u64() > Some(3));
    }
    assert_eq!(std::fs::read_to_string(&queue).unwrap(), "messages");
    wait_until("all vote", || {
        let status = cluster.members[other].status().unwrap();
        let members = status["members"].as_array().unwrap();
        members.len() == 3 && members.iter().all(|member| member["voter"] == true)
    });
    must_create(&cluster.members[old], "after");
    assert_eq!(topics(&cluster.members[other]), ["after", "t0", "t1"]);
    agree(&cluster);
}

#[test]
fn a_member_restored_from_an_older_copy_rejoins_as_a_new_one() {
    put_back(false);
}

#[test]
fn a_restored_member_rejoins_if_all_start_together() {
    put_back(true);
}

/// The copies have different ages, so each newer copy has data that the older copies lack.
#[test]
fn members_that_are_all_restored_accept_one_another() {
    let mut cluster = Cluster::start(3, &[]);
    must_create(&cluster.members[0], "before");
    let mut copies = Vec::new();
    for number in 0..3 {
        let member = &mut cluster.members[number];
        member.terminate();
        copies.push(member.copy_data(&format!("older-{number}")));
        member.start();
        member.wait_ready();
        must_create(member, &format!("t{number}"));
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
        must_create(member, &format!("after-{}", member.name));
    }
    for member in &mut cluster.members {
        assert!(member.is_running(), "{}", member.log());
    }
    let found = topics(&cluster.members[0]);
    for topic in ["before", "t0", "after-a", "after-b", "after-c"] {
        assert!(found.contains(&topic.to_string()), "{topic}: {found:?}");
    }
    agree(&cluster);
}

/// The copy was taken from the running member, during its current boot.
#[test]
fn a_restored_copy_of_the_same_start_is_detected() {
    let mut cluster = Cluster::start(3, &[]);
    let old = (cluster.leader() + 1) % 3;
    let copy = cluster.members[old].copy_data("older");
    for number in 0..20 {
        must_create(&cluster.members[old], &format!("t{number}"));
    }
    let was = id(&cluster.members[old]);
    cluster.members[old].kill();
    cluster.members[old].restore(&copy);
    cluster.members[old].start();
    cluster.wait_ready_supervised();
    assert_ne!(id(&cluster.members[old]), was);
    assert_eq!(topics(&cluster.members[old]).len(), 20);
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
    let (code, log) = member.run_to_its_end();
    assert_eq!(code, Some(74), "{log}");
    assert!(log.contains("neither its log nor its votes"), "{log}");
    assert!(log.contains("empty --data-path"), "{log}");
}

/// The vote is on disk but the first entry is not, and the other members do not know the cluster yet.
#[test]
fn a_cluster_forms_after_a_power_failure_during_forming() {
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
    let founder = cluster.members[0].data_path.clone();
    keep_only(&founder, &["identity"]);
    let identity = std::fs::read(founder.join("identity")).unwrap();
    std::fs::remove_file(founder.join("identity")).unwrap();
    let store = Store::open(&founder).unwrap();
    let vote = StoredVote {
        term: 1,
        node_id: 1,
        committed: false,
    };
    store.log().save_vote(vote).unwrap();
    store.close().unwrap();
    std::fs::write(founder.join("identity"), identity).unwrap();
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    must_create(&cluster.members[1], "orders");
    agree(&cluster);
}

/// Single-member clusters that later get the same `--initial-cluster` report that they stay separate.
#[test]
fn a_list_that_differs_from_the_recorded_members_is_reported() {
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

    fn pause(&mut self, most_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.below(most_ms)));
    }
}

fn runs(variable: &str) -> u64 {
    std::env::var(variable).map_or(3, |given| given.parse().unwrap())
}

/// One or two members lose their disks, and all start in any order. `WIPED_RUNS` sets the number of
/// runs.
#[test]
fn wiped_members_never_form_a_second_cluster() {
    for seed in 1..=runs("WIPED_RUNS") {
        let mut random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let mut cluster = Cluster::start(3, &[]);
        must_create(&cluster.members[0], "precious");
        let was = cluster_id(&cluster.members[0]);
        for member in &mut cluster.members {
            member.kill();
        }
        let two = random.below(2) == 1;
        let survivor = random.below(3) as usize;
        let kept = |number: usize| number == survivor || (!two && number == (survivor + 1) % 3);
        for number in (0..3).filter(|number| !kept(*number)) {
            cluster.members[number].wipe();
        }
        let mut order = [0, 1, 2];
        for place in (1..3).rev() {
            order.swap(place, random.below(place as u64 + 1) as usize);
        }
        if two {
            order.sort_by_key(|number| *number == survivor);
        }
        for number in order {
            cluster.members[number].start();
            random.pause(400);
        }
        if two {
            // The cluster has no quorum left, and no second cluster is bootstrapped.
            wait_until("the survivor has loaded", || {
                cluster.members[survivor].status().is_some()
            });
            random.pause(3_000);
        } else {
            cluster.wait_ready();
            assert!(topics(&cluster.members[0]).contains(&"precious".to_string()));
        }
        for (number, member) in cluster.members.iter().enumerate() {
            let id = member.status().map(|_| cluster_id(member));
            let fine = id.as_ref().is_none_or(|id| *id == was);
            assert!(
                fine,
                "seed {seed}: {number} belongs to {id:?}, not to {was}"
            );
        }
    }
}

/// Alternates between a clone next to its original, a copy restored after further writes, and a
/// copy restored at once, at random times under load. `COPY_RUNS` sets the number of runs.
#[test]
fn copies_at_random_times_lose_no_acknowledged_write() {
    let mut anew = 0;
    for seed in 1..=runs("COPY_RUNS") {
        let mut random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let mut cluster = Cluster::start(3, &["--snapshot-count=60"]);
        let number = random.below(3) as usize;
        let was = id(&cluster.members[number]);
        let mut acknowledged = Vec::new();
        let mut write = |cluster: &Cluster, count: u64| {
            for attempt in 0..count {
                let topic = format!("t{}-{attempt}", acknowledged.len());
                let member = &cluster.members[attempt as usize % 3];
                if create(member, &topic) {
                    acknowledged.push(topic);
                }
            }
        };
        write(&cluster, 5 + random.below(60));
        if random.below(2) == 0 {
            cluster.members[number].terminate();
        }
        let copy = cluster.members[number].copy_data("copy");
        if !cluster.members[number].is_running() {
            cluster.members[number].start();
        }
        write(&cluster, random.below(100));
        let kind = seed % 3;
        let mut clone = cluster.members[number].clone_on(&copy);
        if kind == 0 {
            // While the original runs.
            clone.start();
        } else {
            cluster.members[number].kill();
            if kind == 1 {
                write(&cluster, random.below(20));
            }
            cluster.members[number].restore(&copy);
            cluster.members[number].start();
        }
        random.pause(500);
        if random.below(2) == 0 {
            let other = (number + 1 + random.below(2) as usize) % 3;
            cluster.members[other].kill();
            cluster.members[other].start();
        }
        write(&cluster, random.below(60));
        if kind == 0 {
            assert_eq!(clone.wait_for_exit(), Some(1), "{}", clone.log());
            assert!(clone.log().contains(COPY), "seed {seed}: {}", clone.log());
        }
        cluster.wait_ready_supervised();
        if kind != 0 {
            // The member either reports lost data, or has lost none.
            let log = cluster.members[number].log();
            let said = log.contains("it was set aside");
            assert_eq!(
                id(&cluster.members[number]) != was,
                said,
                "seed {seed}: {log}"
            );
            anew += usize::from(said);
        }
        let there = topics(&cluster.members[0]);
        let lost: Vec<_> = acknowledged
            .iter()
            .filter(|topic| !there.contains(topic))
            .collect();
        assert!(
            lost.is_empty(),
            "seed {seed}, kind {kind}: {lost:?} of {}",
            acknowledged.len()
        );
        agree(&cluster);
    }
    println!("{anew} of the copies that were put back had forgotten something");
}
