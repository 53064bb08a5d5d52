//! Tests that files damaged on disk are detected and replaced while the member runs.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

/// Flips a bit of a file in place, like a failing disk.
fn flip_bit(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn has_found_damage(member: &Member, part: &str) -> bool {
    let name = format!("nsqlookup_scrub_damage_total{{part=\"{part}\"}}");
    member.get("/metrics").unwrap().metric(&name) > Some(0)
}

const SCRUB_FLAGS: [&str; 2] = ["--scrub-interval=100ms", "--snapshot-count=30"];

#[test]
fn a_damaged_snapshot_file_is_replaced_while_the_member_runs() {
    let member = Member::start_single(&SCRUB_FLAGS);
    // A snapshot is due after 30 entries. The test waits for each one, and writes too few entries
    // for a third, which would replace the first.
    member.create_topics(0..40);
    wait_until("there is a snapshot", || member.snapshot_files().len() == 1);
    member.create_topics(40..80);
    wait_until("there are two snapshots", || {
        member.snapshot_files().len() == 2
    });
    assert!(!has_found_damage(&member, "snapshot"));
    // Check the older one as well, because it is the fallback if the newest is damaged.
    let older = member.snapshot_files()[0].clone();
    flip_bit(&older, std::fs::metadata(&older).unwrap().len() / 2);
    wait_until("it is found", || has_found_damage(&member, "snapshot"));
    member.create_topics(80..82);
    wait_until("there are two others", || {
        let now = member.snapshot_files();
        now.len() == 2 && !now.contains(&older)
    });
    let status = member.status().unwrap();
    assert!(status["damage_found"].as_u64() > Some(0) && status["scrubbed_at"].as_u64() > Some(0));
    member.wait_for_log("a snapshot file is damaged");
}

#[test]
fn a_backup_is_not_taken_from_a_damaged_snapshot_file() {
    let mut cluster = Cluster::start(2, &["--scrub-interval=0s"]);
    cluster.members[0].create_topic("orders");
    // Without a quorum, the member soon applies nothing more, and so each backup reuses the last snapshot.
    cluster.kill_majority();
    let member = &cluster.members[0];
    let file = member.data_path.with_file_name("backup");
    wait_until("a backup finds the damage", || {
        if let Some(newest) = member.snapshot_files().pop() {
            flip_bit(&newest, std::fs::metadata(&newest).unwrap().len() / 2);
        }
        // The command verifies what it has received.
        member
            .cli(&format!("backup --stale {}", file.display()))
            .expect_code(0);
        has_found_damage(member, "snapshot")
    });
}

#[test]
fn a_damaged_wal_file_is_removed_after_a_snapshot() {
    let mut cluster = Cluster::start(3, &SCRUB_FLAGS);
    cluster.members[0].create_topics(0..20);
    let follower = (cluster.leader() + 1) % 3;
    let member = &cluster.members[follower];
    assert_eq!(member.wait_for_topics().len(), 20);
    let damaged = member.wal_files()[0].clone();
    flip_bit(&damaged, 600);
    wait_until("it is found", || has_found_damage(member, "log"));
    member.create_topics(20..30);
    wait_until("the damaged part is gone", || {
        !member.wal_files().contains(&damaged)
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
    let mut member = Member::start_single(&["--snapshot-count=30"]);
    member.create_topics(0..40);
    wait_until("there is a snapshot", || {
        !member.snapshot_files().is_empty()
    });
    member.create_topics(40..45);
    member.terminate();
    flip_bit(&member.wal_files()[0], 600);
    member.start_and_wait();
    assert!(has_found_damage(&member, "log"));
    member.wait_for_log("but a snapshot covers every entry");
    member.create_topics(45..50);
    for _ in 0..2 {
        assert_eq!(member.wait_for_topics().len(), 50);
        member.restart_and_wait();
    }
}

#[test]
fn a_member_with_a_damaged_wal_refuses_to_start_and_recovers_from_its_peers() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=1000"]);
    cluster.members[0].create_topics(0..20);
    let follower = (cluster.leader() + 1) % 3;
    let member = &mut cluster.members[follower];
    assert_eq!(member.wait_for_topics().len(), 20);
    member.terminate();
    flip_bit(&member.wal_files()[0], 600);
    for _ in 0..2 {
        member.expect_failed_start(74, "empty --data-path");
    }
    member.wipe();
    member.start();
    assert_eq!(member.wait_for_topics().len(), 20);
}
