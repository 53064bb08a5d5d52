//! Runs short-lived nsqds, which connect to all members and stop after some seconds. They must be unlisted [in
//! time](super::unlist_deadline), even by members that were down or isolated when they stopped.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::fault_run::{FaultRun, MemberPorts};
use super::history::{RunTime, Write};
use super::multi_session_nsqd::MultiSessionNsqd;
use super::workload::{FinalRegistrations, OPERATION_INTERVAL, item_name};
use crate::support::WAIT_TIMEOUT;
use crate::support::timing::time_limit;

const TOPICS: [&str; 3] = ["lives-0", "lives-1", "lives-2"];

/// Lifetime of an nsqd, in milliseconds.
const LIFETIME_MS: std::ops::Range<u64> = 1_000..30_000;

/// Time until a stopped nsqd is unlisted if all members are healthy.
const HEALTHY_UNLIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time within which a topic must be unlisted after a running nsqd has unregistered it. If the nsqd stops earlier,
/// a claim at a member that hangs is only removed together with the nsqd.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(15);

/// An nsqd that has stopped. The deadline for unlisting it is determined a little later.
struct StoppedNsqd {
    stopped_at: RunTime,
    host: String,
    fault_counters: Vec<u64>,
    /// The members at which it had open sessions, each with its [`Run::exit_count`].
    sessions: Vec<(usize, u64)>,
    /// For each topic that the nsqd has unregistered, the deadline for unlisting it.
    unregister_deadlines: Vec<Option<RunTime>>,
    /// For each topic, the writes that a batch in flight may still cause.
    late_claim_writes: Vec<Vec<Write>>,
}

/// Runs one nsqd after the other until the run ends. The last one keeps running.
pub fn run_short_lived_nsqds(
    run: &FaultRun,
    members: &[MemberPorts],
    number: u64,
    seed: u64,
) -> FinalRegistrations {
    let mut rng = StdRng::seed_from_u64(seed ^ (number << 36));
    let mut stopped: Vec<StoppedNsqd> = Vec::new();
    for generation in 0.. {
        let mut nsqd =
            MultiSessionNsqd::new(run, format!("l{number}-{generation}"), members, &TOPICS);
        for slot in 0..members.len() {
            (0..TOPICS.len()).for_each(|topic| nsqd.set_wanted(slot, topic, true));
        }
        let mut unregister_deadlines = vec![None; TOPICS.len()];
        let stops_at = run.now() + Duration::from_millis(rng.random_range(LIFETIME_MS));
        while run.now() < stops_at && !run.is_stopped() {
            std::thread::sleep(OPERATION_INTERVAL);
            let (due, not_due) = stopped.into_iter().partition(|stopped| {
                stopped.stopped_at + time_limit(HEALTHY_UNLIST_TIMEOUT) < run.now()
            });
            stopped = not_due;
            due.iter()
                .for_each(|stopped: &StoppedNsqd| record_unlist_deadline(run, stopped));
            let is_blocked = |slot: &usize| run.is_blocked(members[*slot].member);
            (0..members.len())
                .filter(is_blocked)
                .for_each(|slot| nsqd.quit(slot));
            let slot = rng.random_range(0..members.len());
            match rng.random_range(0..100) {
                _ if !nsqd.is_open(slot) => nsqd.connect(slot),
                0..2 => nsqd.disconnect(slot),
                2..10 => nsqd.ping(slot),
                10 => {
                    let topic = rng.random_range(0..TOPICS.len());
                    if unregister_deadlines[topic].is_none() && nsqd.is_certainly_listed(topic) {
                        unregister_deadlines[topic] = retire_topic(run, &mut nsqd, topic, stops_at);
                    }
                }
                _ => {}
            }
        }
        if run.is_stopped() {
            stopped
                .iter()
                .for_each(|stopped| record_unlist_deadline(run, stopped));
            let started = Instant::now();
            while started.elapsed() < WAIT_TIMEOUT
                && !(0..members.len()).all(|slot| nsqd.sync_all_topics(slot))
            {
                std::thread::sleep(OPERATION_INTERVAL);
            }
            return nsqd.into_final_registrations();
        }
        let sessions = (0..members.len())
            .filter(|slot| nsqd.is_alive(*slot))
            .map(|slot| (members[slot].member, run.exit_count(members[slot].member)));
        let stopped_at = run.now();
        stopped.push(StoppedNsqd {
            sessions: sessions.collect(),
            fault_counters: run.fault_counters(),
            stopped_at,
            host: nsqd.host.clone(),
            unregister_deadlines,
            late_claim_writes: (0..TOPICS.len())
                .map(|topic| nsqd.late_claim_writes(topic, stopped_at))
                .collect(),
        });
        nsqd.exit();
        for topic in TOPICS {
            run.watch_host(topic, &nsqd.host, Some(run.now()));
        }
    }
    unreachable!("lives follow one another without end")
}

/// Permanently unregisters a topic at every member that the nsqd can reach. The nsqd stops at the time `stops_at`.
fn retire_topic(
    run: &FaultRun,
    nsqd: &mut MultiSessionNsqd<'_>,
    topic: usize,
    stops_at: RunTime,
) -> Option<RunTime> {
    let started_at = run.now();
    let was_received = nsqd.send_unregisters(topic, started_at);
    // If no member received the command, the topic stays listed until a session ends, at an unknown time.
    let deadline = run.now() + time_limit(UNREGISTER_TIMEOUT);
    let acknowledged_at = was_received.then_some(deadline);
    let write = Write {
        listed: false,
        started_at,
        acknowledged_at,
    };
    nsqd.finalize(topic, write);
    if was_received && deadline >= stops_at {
        run.postpone_until_unlisted(&item_name(TOPICS[topic], &nsqd.host), stops_at);
    }
    acknowledged_at
}

/// Records when a stopped nsqd must be unlisted.
fn record_unlist_deadline(run: &FaultRun, stopped: &StoppedNsqd) {
    let was_healthy = stopped.sessions.len() == run.member_count()
        && stopped
            .fault_counters
            .iter()
            .all(|count| count.is_multiple_of(2))
        && stopped.fault_counters == run.fault_counters()
        && stopped.stopped_at + time_limit(HEALTHY_UNLIST_TIMEOUT) < run.now();
    // The end of a session counts if its member stayed up to propagate it.
    let stayed_up = |(member, exits): &&(usize, u64)| run.exit_count(*member) == *exits;
    let is_known = stopped.sessions.iter().filter(stayed_up).count() > 1;
    for (number, topic) in TOPICS.iter().enumerate() {
        let deadline = (stopped.stopped_at + time_limit(HEALTHY_UNLIST_TIMEOUT))
            .max(stopped.unregister_deadlines[number].unwrap_or_default());
        let unlisted = Write {
            listed: false,
            started_at: stopped.stopped_at,
            acknowledged_at: is_known.then_some(deadline),
        };
        let item = item_name(topic, &stopped.host);
        for write in stopped.late_claim_writes[number].iter().chain([&unlisted]) {
            run.record_write(&item, *write);
        }
        if !was_healthy {
            run.postpone_until_unlisted(&item, stopped.stopped_at);
        }
    }
}
