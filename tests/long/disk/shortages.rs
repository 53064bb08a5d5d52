//! Checks that **a full disk only postpones the work outside the log**. The disk of one member runs full at a random
//! write, for a moment or for long. Its measurements still show free space, as if another program had been faster.
//!
//! The member keeps running and serves lookups, does not retry in a busy loop, and recovers by itself. If it is killed
//! at any point, even without snapshot files, it has every acknowledged write after its restart. A restart while the disk
//! is full does not wait for the tables.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::seeds;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{compile_library, wait_until};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/long/disk/shortages.c");

const SHORTAGE_FILE: &str = "shortage";
const FAILURES_FILE: &str = "failures";

/// The member whose disk runs full. The first member leads.
const VICTIM: usize = 2;

const SNAPSHOT_COUNT: usize = 30;

/// How long the member is watched after the work has been started.
const SHORTAGE_DURATION: Duration = Duration::from_secs(3);

/// Far fewer than a busy loop would attempt.
const MAX_FAILURES_PER_SECOND: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Work {
    Checkpoint,
    Snapshot,
    Installation,
    Backup,
    Repair,
    /// Replacing snapshot files that a restart would need if the tables were gone.
    LostSnapshots,
}

/// Each kind of work with a part of the data path, and about the number of writes that the work makes there.
const TARGETS: [(Work, &str, u64); 14] = [
    (Work::Checkpoint, "sled", 1),
    (Work::Snapshot, "sled", 2),
    (Work::Snapshot, "snapshots", 4),
    (Work::Installation, "sled", 16),
    (Work::Installation, "snapshots", 6),
    (Work::Installation, "identity", 3),
    (Work::Installation, "", 12),
    (Work::Backup, "sled", 2),
    (Work::Backup, "snapshots", 4),
    (Work::Repair, "sled", 16),
    (Work::Repair, "snapshots", 4),
    (Work::Repair, "", 12),
    (Work::LostSnapshots, "sled", 1),
    (Work::LostSnapshots, "", 2),
];

#[test]
fn a_disk_that_runs_full_outside_the_log_only_postpones_work() {
    let dir = tempfile::tempdir().unwrap();
    let library = dir.path().join("shortages.so");
    compile_library(SOURCE, &library);
    let (seeds, struck) = (seeds::from_environment(28), AtomicU64::new(0));
    seeds::run_in_parallel(seeds.clone(), 3, |seed| {
        struck.fetch_add(play(seed, &library).into(), Ordering::Relaxed);
    });
    let struck = struck.into_inner();
    assert!(
        2 * struck >= seeds.end - seeds.start,
        "only {struck} disks ran full"
    );
}

/// Starts a single member with the topic `before`. Returns it, and the file that starts its shortage.
fn start_single(dir: &Path) -> (Member, PathBuf) {
    let library = dir.join("shortages.so");
    compile_library(SOURCE, &library);
    let mut member = Member::single(&[]);
    preload(&mut member, &library, dir);
    member.start_and_wait();
    member.create_topic("before");
    (member, dir.join(SHORTAGE_FILE))
}

#[test]
fn a_member_that_exits_at_a_quota_may_be_restarted_and_then_waits_for_space() {
    for part in ["log/", "mark"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut member, shortage_file) = start_single(dir.path());
        let prefix = member.data_path.canonicalize().unwrap().join(part);
        fs::write(
            &shortage_file,
            format!("0 {} {}", u32::MAX, prefix.display()),
        )
        .unwrap();
        if part == "log/" {
            member.post("/topic/create?topic=unknown");
            assert_eq!(member.wait_for_exit(), Some(1), "{}", member.log());
        } else {
            // A single member writes no vote while it runs.
            member.kill();
        }

        member.start();
        member.wait_for_log("registry is not loaded until space is freed");
        let mut nsqd = member.connect_nsqd("h1");
        nsqd.register_until_unavailable("orders", "billing");
        member.wait_until_lists("orders", &["h1"]);
        fs::remove_file(&shortage_file).unwrap();
        wait_until("the member has recovered", || {
            let topics = member.linearizable_topics().unwrap_or_default();
            ["before", "orders"]
                .iter()
                .all(|topic| topics.contains(&topic.to_string()))
        });
    }
}

#[test]
fn a_blocked_write_is_reported_like_a_blocked_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (member, shortage_file) = start_single(dir.path());
    let log = member.data_path.canonicalize().unwrap().join("log/");
    fs::write(&shortage_file, format!("0 -1 {}", log.display())).unwrap();
    member.post("/topic/create?topic=blocked");
    member.wait_for_log("disk sync has not finished");
    fs::remove_file(&shortage_file).unwrap();
}

fn preload(member: &mut Member, library: &Path, dir: &Path) {
    member.shell_prelude = format!(
        "export LD_PRELOAD='{}' SHORTAGE_FILE='{}' FAILURES_FILE='{}'",
        library.display(),
        dir.join(SHORTAGE_FILE).display(),
        dir.join(FAILURES_FILE).display()
    );
}

/// Returns whether a write has failed.
fn play(seed: u64, library: &Path) -> bool {
    let mut random = Random::new(seed, 0);
    let (work, part, writes) = TARGETS[seed as usize % TARGETS.len()];
    let (successes, failures) = (
        random.below(writes),
        random.pick(&[1, 3, u32::MAX, u32::MAX]),
    );
    println!("seed {seed}: {work:?}, {failures} failures after {successes} writes below {part:?}");
    let dir = tempfile::tempdir().unwrap();
    let [shortage_file, failures_file] =
        [SHORTAGE_FILE, FAILURES_FILE].map(|name| dir.path().join(name));
    let snapshot_count = if work == Work::Checkpoint {
        10_000
    } else {
        SNAPSHOT_COUNT
    };
    let mut cluster = Cluster::prepare(3, &[&format!("--snapshot-count={snapshot_count}")]);
    preload(&mut cluster.members[VICTIM], library, dir.path());
    cluster.start_and_wait();
    cluster.transfer_leadership_to(0);
    let _nsqd = cluster.members[0].register_nsqd("h1", "orders", "billing");
    cluster.members[0].create_topics(0..SNAPSHOT_COUNT + 10);
    cluster.assert_same_registry();

    let prefix = cluster.members[VICTIM]
        .data_path
        .canonicalize()
        .unwrap()
        .join(part);
    let started_at = Instant::now();
    cause(work, &cluster, || {
        let shortage = format!("{successes} {failures} {}", prefix.display());
        fs::write(&shortage_file, shortage).unwrap();
    });
    let topics = cluster.members[0].wait_for_topics();
    let victim = &mut cluster.members[VICTIM];
    let watched_since = Instant::now();
    while watched_since.elapsed() < SHORTAGE_DURATION {
        assert!(victim.is_running(), "seed {seed}: {}", victim.log());
        victim.wait_until_lists("orders", &["h1"]);
        std::thread::sleep(Duration::from_millis(100));
    }
    let failed = fs::metadata(&failures_file).map_or(0, |file| file.len());
    let limit = started_at.elapsed().as_secs() * MAX_FAILURES_PER_SECOND;
    assert!(failed < limit, "seed {seed}: {failed} writes have failed");

    let is_killed = work == Work::LostSnapshots || random.percent_chance(50);
    let restarts_while_full = is_killed && random.percent_chance(66);
    if restarts_while_full && (work, part) == (Work::LostSnapshots, "sled") {
        // Without a snapshot, the start needs the tables, and rightly waits for space.
        wait_until("the member has a snapshot again", || {
            !victim.snapshot_files().is_empty()
        });
    }
    if is_killed {
        victim.kill();
    }
    if restarts_while_full {
        victim.start();
        if part == "sled" {
            assert_eq!(victim.wait_for_topics(), topics, "seed {seed}");
        } else {
            victim.get_with_retry("/ping");
            // The response depends on whether the start has to wait.
            let mut nsqd = victim.connect_nsqd("h1");
            nsqd.pipeline(["REGISTER orders billing".to_string()]).ok();
            victim.wait_until_lists("orders", &["h1"]);
        }
    }
    fs::remove_file(&shortage_file).unwrap();
    if is_killed && !restarts_while_full {
        victim.start();
    } else if !is_killed {
        wait_for_rewrite(victim);
        let copy = victim.data_path.join("sled.damaged");
        assert!(
            work == Work::Repair || !copy.exists(),
            "seed {seed}: {}",
            victim.log()
        );
    }
    assert_eq!(victim.wait_for_topics(), topics, "seed {seed}");
    wait_until("the member is healthy, and takes a backup", || {
        let succeeds = |target| victim.get(target).is_some_and(|it| it.status == 200);
        succeeds("/cluster/health") && victim.cli("backup /dev/null").code == Some(0)
    });
    victim.kill();
    victim.start();
    assert_eq!(victim.wait_for_topics(), topics, "seed {seed}");
    cluster.assert_same_registry();
    failed > 0
}

/// Makes the victim start this work. Calls `fill_disk` right before.
fn cause(work: Work, cluster: &Cluster, fill_disk: impl FnOnce()) {
    let (leader, victim) = (&cluster.members[0], &cluster.members[VICTIM]);
    let register_channels = |count: u64| {
        let line = |number| format!("REGISTER large{} {number:064}", number / 500);
        let lines: Vec<String> = (0..count).map(line).collect();
        let mut nsqd = leader.connect_nsqd("h2");
        nsqd.pipeline_in_windows(&lines, 1_000);
        nsqd.disconnect_with_long_timeout();
        leader.wait_until_committed();
    };
    match work {
        Work::Checkpoint => {
            fill_disk();
            // sled writes when its buffer is full.
            register_channels(12_000);
        }
        Work::Snapshot => {
            fill_disk();
            leader.create_topics(100..100 + SNAPSHOT_COUNT);
        }
        Work::Installation => {
            victim.pause();
            let end = leader.status_field("last_log_index").as_u64();
            // The snapshot has several chunks.
            register_channels(4_000);
            let mut number = 100;
            wait_until("the entries that the member needs are purged", || {
                leader.create_topics(number..number + SNAPSHOT_COUNT);
                number += SNAPSHOT_COUNT;
                leader.status_field("purged_index").as_u64() > end.map(|end| end + 10)
            });
            fill_disk();
            victim.resume();
        }
        Work::Backup => {
            fill_disk();
            victim.cli("backup /dev/null");
        }
        Work::Repair => {
            wait_until("the member has a snapshot", || {
                !victim.snapshot_files().is_empty()
            });
            fill_disk();
            // The log was never purged, so a restart needs neither of them.
            fs::remove_file(victim.data_path.join("sled/db")).unwrap();
            fs::remove_dir_all(victim.data_path.join("snapshots")).unwrap();
        }
        Work::LostSnapshots => {
            let mut number = 100;
            wait_until("the member has purged its log", || {
                leader.create_topics(number..number + SNAPSHOT_COUNT);
                number += SNAPSHOT_COUNT;
                victim.status_field("purged_index").as_u64() > Some(0)
            });
            // The next snapshot must write these to the tables first.
            leader.create_topics(number..number + 3);
            victim.pause();
            fill_disk();
            // The member may be writing a snapshot, and would exit if that file were removed too.
            for file in victim.snapshot_files() {
                fs::remove_file(file).unwrap();
            }
            victim.resume();
        }
    }
}

/// Waits until the member has tables again, without asking it for a snapshot.
fn wait_for_rewrite(member: &Member) {
    wait_until("the tables are rewritten", || {
        let log = member.log();
        log.rfind("tables cannot be written now") <= log.rfind("rewrote the registry's tables")
    });
}
