//! Tests many nsqds that reconnect to a restarted member and repeat their registrations.
//!
//! `STORM_TOPICS` sets the number of registrations per nsqd (default 10).

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::support::cluster::Cluster;
use crate::support::member::{Member, OK_MEANS_COMMIT};
use crate::support::nsqd::FakeNsqd;

const NSQD_COUNT: usize = 200;

/// Number of pipelined commands.
const PIPELINE_DEPTH: usize = 25;

/// Pause before unacknowledged registrations are repeated.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// Raft's term, the last log index, and the number of events that the running members have committed.
#[derive(Debug)]
struct LogPosition {
    term: u64,
    index: u64,
    events: u64,
}

fn log_position(cluster: &Cluster, member: usize) -> LogPosition {
    // A follower can lag, and an IDENTIFY that has timed out is committed later.
    cluster
        .members
        .iter()
        .for_each(Member::wait_until_committed);
    cluster.wait_ready();
    let status = cluster.members[member].status().unwrap();
    LogPosition {
        term: status["term"].as_u64().unwrap(),
        index: status["last_log_index"].as_u64().unwrap(),
        events: cluster
            .members
            .iter()
            .map(|member| member.status_field("committed_events").as_u64().unwrap())
            .sum(),
    }
}

/// Runs the nsqds concurrently. Claims of an nsqd that stays silent for too long after IDENTIFY
/// would be released.
fn for_each_concurrent(nsqds: &mut [FakeNsqd], work: impl Fn(usize, &mut FakeNsqd) + Sync) {
    std::thread::scope(|threads| {
        for (number, nsqd) in nsqds.iter_mut().enumerate() {
            let work = &work;
            threads.spawn(move || work(number, nsqd));
        }
    });
}

fn connect(port: u16) -> Vec<FakeNsqd> {
    (0..NSQD_COUNT)
        .map(|_| FakeNsqd::connect(port).unwrap())
        .collect()
}

fn identify(nsqds: &mut [FakeNsqd]) {
    for_each_concurrent(nsqds, |number, nsqd| {
        let response = nsqd.identify(&format!("h{number}")).unwrap();
        assert!(response.starts_with('{'), "{response}");
    });
}

/// Registers all topics of every nsqd, and repeats unacknowledged ones. Returns the number of
/// repetitions.
fn register(nsqds: &mut [FakeNsqd], topics: usize) -> u64 {
    let retries = AtomicU64::new(0);
    for_each_concurrent(nsqds, |number, nsqd| {
        let line = |topic| format!("REGISTER h{number}-t{topic} billing");
        let mut remaining: Vec<String> = (0..topics).map(line).collect();
        while !remaining.is_empty() {
            remaining = nsqd.pipeline_in_windows(&remaining, PIPELINE_DEPTH);
            retries.fetch_add(remaining.len() as u64, Relaxed);
            if !remaining.is_empty() {
                // 200 immediate retries would leave no CPU time for an election.
                std::thread::sleep(RETRY_DELAY);
            }
        }
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
    });
    retries.into_inner()
}

fn repeated_claims_are_not_logged(mode_flags: &[&str]) {
    let topics = std::env::var("STORM_TOPICS").map_or(10, |topics| topics.parse().unwrap());
    let mut cluster = Cluster::start(3, mode_flags);
    let restarted = (cluster.leader() + 1) % 3;
    let present = (restarted + 1) % 3;
    let mut nsqds = connect(cluster.members[restarted].tcp_port);
    let empty = log_position(&cluster, present);
    identify(&mut nsqds);
    register(&mut nsqds, topics);
    let filled = log_position(&cluster, present);

    cluster.members[restarted].restart_and_wait();
    let back = log_position(&cluster, present);
    let mut again = connect(cluster.members[restarted].tcp_port);
    identify(&mut again);
    let attached = log_position(&cluster, present);
    let started = std::time::Instant::now();
    let retries = register(&mut again, topics);
    let took = started.elapsed();
    let repeated = log_position(&cluster, present);
    println!(
        "{NSQD_COUNT} nsqds with {topics} registrations: the log was at {empty:?}, {filled:?} \
         when registered, {back:?} after the restart, {attached:?} when attached again, \
         {repeated:?} when all was repeated, which took {took:?} with {retries} repetitions"
    );
    assert!(
        attached.index - back.index <= NSQD_COUNT as u64,
        "more than the sessions was logged"
    );
    // On a busy machine, an election may add an entry, and a claim whose barrier timed out is
    // recorded again.
    let elections = repeated.term - attached.term;
    let entries = repeated.index - attached.index;
    let events = repeated.events - attached.events;
    let is_small = if mode_flags == OK_MEANS_COMMIT {
        entries <= elections + retries
    } else {
        // Each batch has one claim, which confirms the others.
        events <= entries + retries
    };
    assert!(
        is_small,
        "claims were logged: {entries} entries, {events} events, {retries} repetitions"
    );
    let last = format!("h{}-t{}", NSQD_COUNT - 1, topics - 1);
    for member in &cluster.members {
        let hosts = member.lookup(&last).unwrap();
        assert_eq!(hosts, [format!("h{}", NSQD_COUNT - 1)]);
    }
}

test_in_both_modes!(repeated_claims_are_not_logged);
