//! Tests members whose files are emptied, deleted or replaced by another program while they run.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{read_all_files, wait_until};

const REPAIRED: &str = "the data path is intact again";

fn files_in(dir: &Path) -> Vec<PathBuf> {
    read_all_files(dir).into_keys().collect()
}

fn empty_files(dir: &Path) {
    for file in files_in(dir) {
        File::create(file).unwrap();
    }
}

/// Harms the data path at one instant, so that the member has nothing to repair after it has reported a repair.
fn harm_while_paused(member: &Member, harm: impl Fn(&Path)) {
    member.pause();
    harm(&member.data_path);
    member.resume();
}

#[test]
fn a_member_repairs_what_a_clean_up_does_to_its_files() {
    let harms: [fn(&Path); 4] = [
        |path| empty_files(&path.join("log")),
        // The log is purged by now, and nothing was applied since the snapshot.
        |path| fs::remove_dir_all(path.join("snapshots")).unwrap(),
        empty_files,
        |path| fs::remove_dir_all(path).unwrap(),
    ];
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    member.create_topics(0..5);
    for (count, harm) in (1..).zip(harms) {
        harm_while_paused(member, harm);
        member.wait_for_log_count(REPAIRED, count);
        if count > 1 {
            member.kill();
            // The tables would hide the lack of a snapshot. The member may not have rewritten them yet.
            let tables = member.data_path.join("sled");
            if tables.exists() {
                fs::remove_dir_all(tables).unwrap();
            }
            member.start();
            assert_eq!(member.wait_for_topics().len(), 5, "harm {count}");
        }
    }
}

#[test]
fn a_member_that_is_stopped_right_after_a_clean_up_keeps_its_registry() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    member.create_topics(0..5);
    empty_files(&member.data_path.join("log"));
    assert_eq!(member.terminate(), Some(0));
    member.start();
    assert_eq!(member.wait_for_topics().len(), 5);
}

#[test]
fn a_cluster_survives_a_clean_up_on_all_machines() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].create_topics(0..5);
    for member in &cluster.members {
        empty_files(&member.data_path.join("log"));
    }
    for member in &cluster.members {
        member.wait_for_log(REPAIRED);
    }
    cluster.kill_all();
    cluster.start_all();
    for member in &cluster.members {
        assert_eq!(member.wait_for_topics().len(), 5);
    }
}

/// Starts a cluster whose third member is down, and lacks five topics that the others have only in their files.
fn cluster_with_lagging_member() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[2].kill();
    cluster.members[0].create_topics(0..5);
    // After a restart, the entries are no longer in memory.
    for member in &mut cluster.members[..2] {
        member.kill();
        member.start();
    }
    cluster
}

#[test]
fn a_follower_that_needs_lost_entries_gets_a_snapshot() {
    let mut cluster = cluster_with_lagging_member();
    for member in &cluster.members[..2] {
        member.wait_ready();
    }
    for member in &cluster.members[..2] {
        empty_files(&member.data_path.join("log"));
    }
    cluster.members[2].start();
    for member in &cluster.members {
        assert_eq!(member.wait_for_topics().len(), 5);
    }
}

#[test]
fn a_lagging_follower_gets_a_snapshot_although_the_last_damaged_entry_is_not_committed() {
    let mut cluster = cluster_with_lagging_member();
    cluster.members[0].create_topics(5..6);
    let leader = cluster.leader();
    cluster.members[1 - leader].kill();
    let undecided = cluster.members[leader].post("/topic/create?topic=undecided");
    assert!(undecided.is_none_or(|response| response.status >= 503));
    empty_files(&cluster.members[leader].data_path.join("log"));
    cluster.members[2].start();
    assert!(cluster.members[2].wait_for_topics().contains(&"t5".into()));
    cluster.members[leader].wait_for_log(REPAIRED);
}

#[test]
fn a_data_path_that_cannot_be_repaired_makes_the_cluster_unhealthy() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let identity = member.data_path.join("identity");
    harm_while_paused(member, |_| {
        fs::remove_file(&identity).unwrap();
        fs::create_dir(&identity).unwrap();
    });
    let health = || member.get("/cluster/health").unwrap();
    wait_until("there is an alarm", || {
        health()
            .body
            .contains("is damaged, and may not survive a restart")
    });
    assert_eq!(health().status, 503);
    wait_until("it is ready, because reads and writes still work", || {
        member.get("/readyz?sync").unwrap().status == 200
    });
    fs::remove_dir(&identity).unwrap();
    wait_until("it is healthy", || health().status == 200);
}
