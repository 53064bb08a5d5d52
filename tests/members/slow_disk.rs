//! Tests slow and failed disks. If every fsync takes 150 ms, writes take longer, but the leader stays. A leader whose
//! disk is the only slow one steps down. After a failed fsync, a start must read the disk, not the page cache.
//!
//! strace delays or lists the system calls. The tests are skipped if strace is not on `PATH`, or tracing is not
//! permitted.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::skip::skip;
use crate::support::timing::{DEFAULT_ELECTION_TIMEOUT_FLAG, time_limit};
use crate::support::wait_until;

/// Delay of each sync.
const FSYNC_DELAY: Duration = Duration::from_millis(150);

/// Many election timeouts.
const TEST_DURATION: Duration = Duration::from_secs(12);

/// A slow leader steps down within about four seconds.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns a command prefix that delays the fsyncs of a program. The program keeps its process id.
fn strace_args(fsync_delay: Duration) -> Vec<String> {
    let delay = format!(
        "inject=fsync,fdatasync:delay_exit={}",
        fsync_delay.as_micros()
    );
    "strace -D -f --seccomp-bpf -qq -o /dev/null -e trace=fsync,fdatasync -e"
        .split(' ')
        .map(String::from)
        .chain([delay])
        .collect()
}

fn can_trace() -> bool {
    let args = strace_args(FSYNC_DELAY);
    let traced = Command::new(&args[0]).args(&args[1..]).arg("true").output();
    traced.is_ok_and(|traced| traced.status.success() && traced.stderr.is_empty())
}

/// After a failed fsync, the page cache has data that is not on the disk.
#[test]
fn a_start_drops_cached_data_before_it_reads_a_file() {
    if !can_trace() {
        skip("install strace, and permit tracing");
        return;
    }
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    member.post("/topic/create?topic=orders").unwrap();
    member.kill();
    let trace = member.data_path.with_extension("trace");
    let calls = "trace=openat,close,read,pread64,fadvise64";
    member.shell_prelude = format!(
        "exec strace -D -f --seccomp-bpf -qq -o {} -e {calls} \"$0\" \"$@\"",
        trace.display()
    );
    member.start();
    member.wait_ready();
    let data_path = format!("{}/", member.data_path.display());
    // The file of each descriptor, until its cached data is dropped.
    let mut cached: BTreeMap<&str, &str> = BTreeMap::new();
    let mut dropped = Vec::new();
    let trace = std::fs::read_to_string(trace).unwrap();
    let lines = complete_syscalls(&trace);
    for line in &lines {
        let Some((call, rest)) = line.split_once('(') else {
            continue;
        };
        let descriptor = rest.split([',', ')']).next().unwrap();
        match call {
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
            _ => assert!(!cached.contains_key(descriptor), "{line}: {cached:?}"),
        }
    }
    for file in ["log/0000000000000001.log", "mark", "identity", "starts"] {
        assert!(dropped.contains(&file), "{file}: {dropped:?}");
    }
}

/// Returns the traced system calls, in the order in which they returned. strace splits a call into two lines if another
/// thread made a call in between.
fn complete_syscalls(trace: &str) -> Vec<String> {
    let mut unfinished = BTreeMap::new();
    let calls = trace.lines().filter_map(|line| {
        let (thread, call) = line.split_once(' ')?;
        if let Some(begin) = call.strip_suffix("<unfinished ...>") {
            unfinished.insert(thread, begin.trim());
            return None;
        }
        Some(match call.split_once(" resumed>") {
            Some((_, end)) => format!("{}{end}", unfinished.remove(thread)?),
            None => call.trim().to_string(),
        })
    });
    calls.collect()
}

fn term(cluster: &Cluster) -> u64 {
    let status = cluster.members[0].status().unwrap();
    status["term"].as_u64().unwrap()
}

#[test]
fn a_slow_disk_delays_writes_but_does_not_depose_the_leader() {
    if !can_trace() {
        skip("install strace, and permit tracing");
        return;
    }
    let mut cluster = Cluster::prepare(3, &[]);
    for member in &mut cluster.members {
        member.shell_prelude = format!("exec {} \"$0\" \"$@\"", strace_args(FSYNC_DELAY).join(" "));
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
        skip("install strace, and permit tracing");
        return;
    }
    // What counts as slow depends on the election timeout.
    let mut cluster = Cluster::start(3, &[DEFAULT_ELECTION_TIMEOUT_FLAG]);
    let leader = cluster.leader();
    let slow = &mut cluster.members[(leader + 1) % 3];
    slow.kill();
    slow.shell_prelude = format!(
        "exec {} \"$0\" \"$@\"",
        strace_args(2 * FSYNC_DELAY).join(" ")
    );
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
