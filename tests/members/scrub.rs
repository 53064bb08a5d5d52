//! Tests that files damaged on disk are detected and replaced while the member runs.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    files.retain(|path| path.extension().is_none_or(|extension| extension != "tmp"));
    files.sort();
    files
}

fn snapshot_files(member: &Member) -> Vec<PathBuf> {
    let mut files = list_files(&member.data_path.join("snapshots"));
    files.retain(|path| path.extension().is_some());
    files
}

fn wal_files(member: &Member) -> Vec<PathBuf> {
    list_files(&member.data_path.join("log"))
}

/// Flips a bit of a file in place, like a failing disk.
fn flip_bit(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn create_topics(member: &Member, topics: std::ops::Range<usize>) {
    for number in topics {
        member.post_with_retry(&format!("/topic/create?topic=t{number}"));
    }
}

fn has_found_damage(member: &Member, kind: &str) -> bool {
    let metrics = member.get("/metrics").unwrap().body;
    let line = format!("nsqlookup_scrub_damage_total{{part=\"{kind}\"}} ");
    let found = metrics.lines().find_map(|found| found.strip_prefix(&line));
    found.is_some_and(|count| count != "0")
}

const SCRUB_FLAGS: [&str; 2] = ["--scrub-interval=100ms", "--snapshot-count=30"];

#[test]
fn a_damaged_snapshot_file_is_replaced_while_the_member_runs() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", dir.path());
    member.args = SCRUB_FLAGS.map(String::from).to_vec();
    member.start();
    member.wait_ready();
    // A snapshot is due after 30 entries. The test waits for each one, and writes too few entries
    // for a third, which would replace the first.
    create_topics(&member, 0..40);
    wait_until("there is a snapshot", || snapshot_files(&member).len() == 1);
    create_topics(&member, 40..80);
    wait_until("there are two snapshots", || {
        snapshot_files(&member).len() == 2
    });
    assert!(!has_found_damage(&member, "snapshot"));
    // Check the older one as well, because it is the fallback if the newest is damaged.
    let older = snapshot_files(&member)[0].clone();
    flip_bit(&older, std::fs::metadata(&older).unwrap().len() / 2);
    wait_until("it is found", || has_found_damage(&member, "snapshot"));
    create_topics(&member, 80..82);
    wait_until("there are two others", || {
        let now = snapshot_files(&member);
        now.len() == 2 && !now.contains(&older)
    });
    let status = member.status().unwrap();
    assert!(status["damage_found"].as_u64() > Some(0) && status["scrubbed_at"].as_u64() > Some(0));
    member.wait_for_log("a snapshot file is damaged");
}

#[test]
fn a_damaged_wal_file_is_removed_after_a_snapshot() {
    let mut cluster = Cluster::start(3, &SCRUB_FLAGS);
    create_topics(&cluster.members[0], 0..20);
    let follower = (cluster.leader() + 1) % 3;
    let member = &cluster.members[follower];
    assert_eq!(member.wait_for_topics().len(), 20);
    let damaged = wal_files(member)[0].clone();
    flip_bit(&damaged, 600);
    wait_until("it is found", || has_found_damage(member, "log"));
    create_topics(member, 20..30);
    wait_until("the damaged part is gone", || {
        !wal_files(member).contains(&damaged)
    });
    member.wait_for_log("the log is damaged");
    let member = &mut cluster.members[follower];
    member.kill();
    member.start();
    assert_eq!(member.wait_for_topics().len(), 30);
    cluster.assert_same_registry();
}

#[test]
fn wal_damage_that_a_snapshot_covers_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", dir.path());
    member.args = vec!["--snapshot-count=30".into()];
    member.start();
    member.wait_ready();
    create_topics(&member, 0..40);
    wait_until("there is a snapshot", || {
        !snapshot_files(&member).is_empty()
    });
    create_topics(&member, 40..45);
    member.terminate();
    flip_bit(&wal_files(&member)[0], 600);
    member.start();
    member.wait_ready();
    assert!(has_found_damage(&member, "log"));
    member.wait_for_log("but a snapshot covers every entry");
    create_topics(&member, 45..50);
    for _ in 0..2 {
        assert_eq!(member.wait_for_topics().len(), 50);
        member.kill();
        member.start();
        member.wait_ready();
    }
}

#[test]
fn a_member_with_a_damaged_wal_refuses_to_start_and_recovers_from_its_peers() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=1000"]);
    create_topics(&cluster.members[0], 0..20);
    let follower = (cluster.leader() + 1) % 3;
    let member = &mut cluster.members[follower];
    assert_eq!(member.wait_for_topics().len(), 20);
    member.terminate();
    flip_bit(&wal_files(member)[0], 600);
    for _ in 0..2 {
        let (code, log) = member.run_until_exit();
        assert_eq!(code, Some(74), "{log}");
        assert!(log.contains("empty --data-path"), "{log}");
    }
    member.wipe();
    member.start();
    assert_eq!(member.wait_for_topics().len(), 20);
}
