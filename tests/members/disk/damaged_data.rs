//! Tests members whose WAL, tables or snapshot files are damaged. A file that a member merely cannot open must be kept.

use std::collections::BTreeMap;

use crate::support::cluster::Cluster;
use crate::support::member::{Member, with_commit};
use crate::support::strace::{can_trace, read_trace, strace_prelude};
use crate::support::{read_all_files, wait_until};

/// Starts a member and registers 200 topics. Each gets a log entry of its own, because its `OK` waits for the commit.
fn start_with_topics(snapshot_count: &str) -> Cluster {
    let cluster = Cluster::start(1, &with_commit(&[snapshot_count]));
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
    // If the beginning were intact, sled might drop the rest silently, and the tables would only look outdated.
    let tables = member.data_path.join("sled/db");
    let length = std::fs::metadata(&tables).unwrap().len();
    std::fs::write(&tables, vec![0xA5; length as usize]).unwrap();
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

/// After a failed fsync, the page cache has data that is not on the disk. strace lists the system calls, so the test is
/// skipped if strace is not on `PATH`, or tracing is not permitted.
#[test]
fn a_start_drops_cached_data_before_it_reads_a_file() {
    if !can_trace() {
        return;
    }
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    member.post("/topic/create?topic=orders").unwrap();
    member.kill();
    let trace = member.data_path.with_extension("trace");
    member.shell_prelude = strace_prelude(&trace, "-e trace=openat,close,read,pread64,fadvise64");
    member.start_and_wait();
    let data_path = format!("{}/", member.data_path.display());
    // The file of each descriptor, until its cached data is dropped.
    let mut cached: BTreeMap<&str, &str> = BTreeMap::new();
    let mut dropped = Vec::new();
    let calls = read_trace(&trace);
    for call in &calls {
        let rest = &call.text;
        let descriptor = rest.split([',', ')']).next().unwrap();
        match call.name.as_str() {
            "openat" => {
                let opened = rest.rsplit(' ').next().unwrap();
                let path = rest.split('"').nth(1).unwrap_or_default();
                cached.remove(opened);
                if let Some(name) = path.strip_prefix(&data_path)
                    && !name.starts_with("sled")
                    // A lost token is simply replaced.
                    && name != "local.token"
                    && !dropped.contains(&name)
                {
                    cached.insert(opened, name);
                }
            }
            "fadvise64" => dropped.extend(cached.remove(descriptor)),
            "close" => drop(cached.remove(descriptor)),
            _ => assert!(!cached.contains_key(descriptor), "{call:?}: {cached:?}"),
        }
    }
    for file in ["log/0000000000000001.log", "mark", "identity", "starts"] {
        assert!(dropped.contains(&file), "{file}: {dropped:?}");
    }
}

#[test]
fn a_damaged_newest_snapshot_is_replaced() {
    let mut member = Member::start_single(&["--snapshot-count=20"]);
    // In three steps, because a fast member would cover all topics with one snapshot, and have none to delete.
    for numbers in [0..40, 40..80, 80..120] {
        let previous = member.snapshot_files().pop();
        for number in numbers {
            member.post_ok(&format!("/topic/create?topic=t{number}"));
        }
        wait_until("there is another snapshot", || {
            member.snapshot_files().pop() > previous
        });
    }
    wait_until("only two snapshots are kept", || {
        member.snapshot_files().len() == 2
    });
    member.kill();
    let newest = member.snapshot_files().pop().unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&newest, &bytes).unwrap();

    member.start_and_wait();
    // The new snapshot may have the same index, if no entry has been applied since.
    wait_until("another snapshot is there", || {
        let newer = member.snapshot_files().pop();
        newer.is_some_and(|newer| {
            newer >= newest && std::fs::read(newer).is_ok_and(|newer| newer != bytes)
        })
    });
    assert!(member.data_path.join("snapshots/damaged").exists());
    member.kill();
    std::fs::remove_dir_all(member.data_path.join("sled")).unwrap();
    member.start();
    assert_eq!(member.wait_for_topics().len(), 120);
    assert_eq!(member.status().unwrap()["registry_rebuilt"], true);
    member.wait_for_log("rebuilt from snapshot and log");
}

/// Only Linux can change the limits of another process.
#[cfg(target_os = "linux")]
#[test]
fn a_lack_of_file_descriptors_postpones_snapshots_and_scrubs() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

    let member = Member::start_single(&["--snapshot-count=5", "--scrub-interval=50ms"]);
    // The connection is opened first, because the member cannot accept one later.
    let mut nsqd = member.connect_nsqd("h1");
    let mut registered = 0;
    let mut register_until = |what: &str, is_done: &dyn Fn() -> bool| {
        wait_until(what, || {
            registered += 1;
            nsqd.command(&format!("REGISTER t{registered}")).unwrap();
            is_done()
        });
    };
    register_until("there is a snapshot", &|| {
        !member.snapshot_files().is_empty()
    });

    let pid = member.pid().and_then(|pid| Pid::from_raw(pid as i32));
    let exhausted = Rlimit {
        current: Some(3),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(pid, Resource::Nofile, exhausted).unwrap();
    register_until("both have to wait", &|| {
        let log = member.log();
        let is_postponed =
            log.contains("no snapshot taken") || log.contains("a snapshot is delayed");
        is_postponed && log.contains("could not check the data on disk")
    });
    prlimit(pid, Resource::Nofile, usual).unwrap();

    assert_eq!(member.get("/cluster/backup").unwrap().status, 200);
    assert_eq!(member.status().unwrap()["damage_found"], 0);
    assert!(!member.data_path.join("snapshots/damaged").exists());
}
