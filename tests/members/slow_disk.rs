//! Tests slow and failed disks. If every fsync takes 150 ms, writes take longer, but the leader stays. A leader whose
//! disk is the only slow one steps down. After a failed fsync, a start must read the disk, not the page cache.
//!
//! strace delays or lists the system calls. The tests are skipped if strace is not on `PATH`, or tracing is not
//! permitted.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::strace::{can_trace, read_trace, strace_prelude};
use crate::support::timing::{DEFAULT_ELECTION_TIMEOUT_FLAG, time_limit};
use crate::support::wait_until;

/// Delay of each sync.
const FSYNC_DELAY: Duration = Duration::from_millis(150);

/// Many election timeouts.
const TEST_DURATION: Duration = Duration::from_secs(12);

/// A slow leader steps down within about four seconds.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns a shell prelude that delays the fsyncs of a member.
fn slow_disk_prelude(fsync_delay: Duration) -> String {
    let delay = fsync_delay.as_micros();
    let options = format!("-e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_exit={delay}");
    strace_prelude(Path::new("/dev/null"), &options)
}

/// After a failed fsync, the page cache has data that is not on the disk.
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
    member.start();
    member.wait_ready();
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

fn term(cluster: &Cluster) -> u64 {
    let status = cluster.members[0].status().unwrap();
    status["term"].as_u64().unwrap()
}

#[test]
fn a_slow_disk_delays_writes_but_does_not_depose_the_leader() {
    if !can_trace() {
        return;
    }
    let mut cluster = Cluster::prepare(3, &[]);
    for member in &mut cluster.members {
        member.shell_prelude = slow_disk_prelude(FSYNC_DELAY);
        member.start();
    }
    cluster.wait_ready();
    let (leader, initial_term) = (cluster.leader(), term(&cluster));
    let follower = (leader + 1) % 3;
    let (mut took, started) = (Vec::new(), Instant::now());
    while started.elapsed() < TEST_DURATION {
        let (request_started, number) = (Instant::now(), took.len());
        let member = &cluster.members[[leader, follower][number % 2]];
        let created = member.post(&format!("/topic/create?topic=t{number}"));
        assert_eq!(created.unwrap().status, 200);
        took.push(request_started.elapsed());
        let response = member.get("/topics").unwrap();
        assert!(
            response.status == 200 && !response.is_stale(),
            "{}",
            response.head
        );
    }
    let leadership = (cluster.leader(), term(&cluster));
    assert_eq!(leadership, (leader, initial_term), "nobody else led");
    took.sort();
    let (fastest, median) = (took[0], took[took.len() / 2]);
    println!(
        "{} writes, {fastest:.0?} at least, {median:.0?} in the middle",
        took.len()
    );
    assert!(fastest > FSYNC_DELAY, "the disks were not slow");
    // The leader and the followers sync in parallel, or one after the other while an earlier entry
    // is being synced.
    assert!(median < time_limit(4 * FSYNC_DELAY), "{took:?}");
    let hashes = cluster.state_hashes();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn a_leader_with_a_slow_disk_steps_down_even_right_after_a_transfer() {
    if !can_trace() {
        return;
    }
    // What counts as slow depends on the election timeout.
    let mut cluster = Cluster::start(3, &[DEFAULT_ELECTION_TIMEOUT_FLAG]);
    let leader = cluster.leader();
    let slow = &mut cluster.members[(leader + 1) % 3];
    slow.kill();
    slow.shell_prelude = slow_disk_prelude(2 * FSYNC_DELAY);
    slow.start();
    slow.wait_ready();
    let (fast, slow) = (&cluster.members[leader], &cluster.members[(leader + 1) % 3]);
    wait_until("the slow member leads", || {
        fast.post(&format!("/cluster/transfer-leader?to={}", slow.name));
        slow.status()
            .is_some_and(|status| status["leader"] == status["id"])
    });
    let (mut number, transferred) = (0, Instant::now());
    wait_until("it resigns", || {
        assert!(
            transferred.elapsed() < time_limit(STEP_DOWN_TIMEOUT),
            "{}",
            slow.log()
        );
        number += 1;
        fast.post(&format!("/topic/create?topic=t{number}"));
        slow.log().contains("would be a faster leader")
    });
    wait_until("another member leads", || {
        cluster.members[cluster.leader()].name != slow.name
    });
}
