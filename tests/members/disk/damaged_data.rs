//! Tests starts with a damaged WAL or damaged tables.

use crate::support::cluster::Cluster;
use crate::support::read_all_files;

/// Starts a member and registers 200 topics.
fn start_with_topics(snapshot_count: &str) -> Cluster {
    let cluster = Cluster::start(1, &[snapshot_count]);
    let mut nsqd = cluster.members[0].connect_nsqd("h1");
    for number in 0..200 {
        nsqd.register_with_retry(&format!("t{number}"), "");
    }
    cluster
}

#[test]
fn a_damaged_wal_is_refused_if_no_snapshot_covers_it() {
    let mut cluster = start_with_topics("--snapshot-count=10000");
    let member = &mut cluster.members[0];
    // Stop gracefully, because the hard state may not cover the last second before a crash.
    assert_eq!(member.terminate(), Some(0));
    let files = read_all_files(&member.data_path);
    damage_largest_file(&member.data_path.join("log"));
    let lines = member.expect_failed_start(74, "damaged");
    assert!(!lines.contains("panicked"), "{lines}");
    let left = read_all_files(&member.data_path);
    assert!(left.keys().eq(files.keys()), "{:?}", left.keys());
}

#[test]
fn damaged_tables_are_rebuilt() {
    let mut cluster = start_with_topics("--snapshot-count=50");
    let member = &mut cluster.members[0];
    // Before the first snapshot, the tables are almost empty.
    member.wait_for_log("snapshot taken");
    assert_eq!(member.terminate(), Some(0));
    damage_largest_file(&member.data_path.join("sled"));
    member.start();
    for number in [0, 100, 199] {
        member.get_with_retry(&format!("/channels?topic=t{number}"));
    }
    member.wait_for_log("rebuilt");
    let kept = read_all_files(&member.data_path.join("sled.damaged"));
    assert!(!kept.is_empty(), "what was set aside");
}

/// Overwrites the middle of the largest file with zeros.
fn damage_largest_file(dir: &std::path::Path) {
    let files = read_all_files(dir).into_iter();
    let (largest, mut damaged) = files.max_by_key(|(_, bytes)| bytes.len()).unwrap();
    // The unused part of the file consists of zeros.
    let used = 1 + damaged.iter().rposition(|byte| *byte != 0).unwrap();
    damaged[used / 4..used * 3 / 4].fill(0);
    std::fs::write(&largest, &damaged).unwrap();
}
