//! Tests that a member replaces damaged snapshot files, and keeps those that it merely cannot open.

use crate::support::member::Member;
use crate::support::wait_until;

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
