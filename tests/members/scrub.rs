//! Tests that files damaged on disk are detected and replaced while the member runs.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    files.retain(|path| path.extension().is_none_or(|extension| extension != "tmp"));
    files.sort();
    files
}

fn snapshots(member: &Member) -> Vec<PathBuf> {
    let mut files = files(&member.data_path.join("snapshots"));
    files.retain(|path| path.extension().is_some());
    files
}

fn log(member: &Member) -> Vec<PathBuf> {
    files(&member.data_path.join("log"))
}

/// Flips a bit of a file in place, like a failing disk.
fn flip(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn create(member: &Member, topics: std::ops::Range<usize>) {
    for number in topics {
        let target = format!("/topic/create?topic=t{number}");
        wait_until("a write", || {
            member
                .post(&target)
                .is_some_and(|answer| answer.status == 200)
        });
    }
}

fn topics(member: &Member) -> Option<usize> {
    let answer = member.get("/topics?consistency=linearizable")?;
    (answer.status == 200).then(|| answer.json()["topics"].as_array().map_or(0, Vec::len))
}

fn damage_found(member: &Member, kind: &str) -> bool {
    let metrics = member.get("/metrics").unwrap().body;
    let line = format!("nsqlookup_scrub_damage_total{{part=\"{kind}\"}} ");
    let found = metrics.lines().find_map(|found| found.strip_prefix(&line));
    found.is_some_and(|count| count != "0")
}

const ARGS: [&str; 2] = ["--scrub-interval=100ms", "--snapshot-count=30"];

#[test]
fn a_damaged_snapshot_file_is_replaced_while_the_member_runs() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    member.args = ARGS.map(String::from).to_vec();
    member.start();
    member.wait_ready();
    // A snapshot is due after 30 entries. The test waits for each one, and writes too few entries
    // for a third, which would replace the first.
    create(&member, 0..40);
    wait_until("there is a snapshot", || snapshots(&member).len() == 1);
    create(&member, 40..80);
    wait_until("there are two snapshots", || snapshots(&member).len() == 2);
    assert!(!damage_found(&member, "snapshot"));
    // Check the older one as well, because it is the fallback if the newest is damaged.
    let older = snapshots(&member)[0].clone();
    flip(&older, std::fs::metadata(&older).unwrap().len() / 2);
    wait_until("it is found", || damage_found(&member, "snapshot"));
    create(&member, 80..82);
    wait_until("there are two others", || {
        let now = snapshots(&member);
        now.len() == 2 && !now.contains(&older)
    });
    let status = member.status().unwrap();
    assert!(status["damage_found"].as_u64() > Some(0) && status["scrubbed_at"].as_u64() > Some(0));
    assert!(member.log().contains("a snapshot file is damaged"));
}

#[test]
fn a_damaged_log_is_removed_behind_a_snapshot() {
    let mut cluster = Cluster::start(3, &ARGS);
    create(&cluster.members[0], 0..20);
    let follower = (cluster.leader() + 1) % 3;
    let member = &cluster.members[follower];
    wait_until("it has all", || topics(member) == Some(20));
    let damaged = log(member)[0].clone();
    flip(&damaged, 600);
    wait_until("it is found", || damage_found(member, "log"));
    create(member, 20..30);
    wait_until("the damaged part is gone", || {
        !log(member).contains(&damaged)
    });
    assert!(member.log().contains("the log is damaged"));
    let member = &mut cluster.members[follower];
    member.kill();
    member.start();
    member.wait_ready();
    assert_eq!(topics(member), Some(30));
    let hashes = cluster.state_hashes();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn a_log_that_is_damaged_below_a_snapshot_costs_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    member.args = vec!["--snapshot-count=30".into()];
    member.start();
    member.wait_ready();
    create(&member, 0..40);
    wait_until("there is a snapshot", || !snapshots(&member).is_empty());
    create(&member, 40..45);
    member.terminate();
    flip(&log(&member)[0], 600);
    member.start();
    member.wait_ready();
    assert!(damage_found(&member, "log"));
    assert!(member.log().contains("but a snapshot covers every entry"));
    create(&member, 45..50);
    for _ in 0..2 {
        assert_eq!(topics(&member), Some(50));
        member.kill();
        member.start();
        member.wait_ready();
    }
}

#[test]
fn a_log_that_is_damaged_at_the_start_is_refused_and_the_others_have_everything() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=1000"]);
    create(&cluster.members[0], 0..20);
    let follower = (cluster.leader() + 1) % 3;
    let member = &mut cluster.members[follower];
    wait_until("it has all", || topics(member) == Some(20));
    member.terminate();
    flip(&log(member)[0], 600);
    for _ in 0..2 {
        let (code, log) = member.run_to_its_end();
        assert_eq!(code, Some(74), "{log}");
        assert!(log.contains("empty --data-path"), "{log}");
    }
    member.wipe();
    member.start();
    member.wait_ready();
    assert_eq!(topics(member), Some(20));
}
