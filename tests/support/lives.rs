//! Runs short-lived nsqds, which connect to all members and stop after some seconds. They must be unlisted [in
//! time](super::stopped), even by members that were down or isolated when they stopped.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::DEADLINE;
use super::history::{At, Write};
use super::load::{Ended, PAUSE, item};
use super::paths::ManyPaths;
use super::run::{Ports, Run};

const TOPICS: [&str; 3] = ["lives-0", "lives-1", "lives-2"];

/// Lifetime of an nsqd, in milliseconds.
const LIFE: std::ops::Range<u64> = 1_000..30_000;

/// Time until a stopped nsqd is unlisted if all members are healthy.
const GONE: Duration = Duration::from_secs(5);

/// The time within which a topic must be unlisted after a running nsqd has unregistered it. If the nsqd stops earlier,
/// a claim at a member that hangs is only removed together with the nsqd.
const GIVEN_UP: Duration = Duration::from_secs(15);

/// An nsqd that has stopped. The deadline for unlisting it is determined a little later.
struct Over {
    at: At,
    host: String,
    disturbances: Vec<u64>,
    /// The members at which it had open sessions, each with its [`Run::ends_of`] count.
    sessions: Vec<(usize, u64)>,
    /// For each topic that the nsqd has unregistered, the deadline for unlisting it.
    given_up: Vec<Option<At>>,
    /// For each topic, whether a batch in flight may still record it.
    in_doubt: Vec<bool>,
}

/// Runs one nsqd after the other until the run ends. The last one keeps running.
pub fn lives(run: &Run, at: &[Ports], number: u64, seed: u64) -> Ended {
    let mut random = StdRng::seed_from_u64(seed ^ (number << 36));
    let mut over: Vec<Over> = Vec::new();
    for life in 0.. {
        let mut nsqd = ManyPaths::new(run, format!("l{number}-{life}"), at, &TOPICS);
        for path in 0..at.len() {
            (0..TOPICS.len()).for_each(|topic| nsqd.want(path, topic, true));
        }
        let mut given_up = vec![None; TOPICS.len()];
        let until = run.now() + Duration::from_millis(random.random_range(LIFE));
        while run.now() < until && !run.is_over() {
            std::thread::sleep(5 * PAUSE);
            let (known, open) = over
                .into_iter()
                .partition(|over| over.at + GONE < run.now());
            over = open;
            known.iter().for_each(|over: &Over| judge(run, over));
            let held = |path: &usize| run.is_held(at[*path].member);
            (0..at.len()).filter(held).for_each(|path| nsqd.quit(path));
            let path = random.random_range(0..at.len());
            match random.random_range(0..100) {
                _ if !nsqd.is_open(path) => nsqd.connect(path),
                0..2 => nsqd.leave(path),
                2..10 => nsqd.ping(path),
                10 => {
                    let topic = random.random_range(0..TOPICS.len());
                    if given_up[topic].is_none() && nsqd.is_held(topic) {
                        given_up[topic] = give_up(run, &mut nsqd, topic, at.len(), until);
                    }
                }
                _ => {}
            }
        }
        if run.is_over() {
            over.iter().for_each(|over| judge(run, over));
            let started = Instant::now();
            while started.elapsed() < DEADLINE && !(0..at.len()).all(|path| nsqd.say_all(path)) {
                std::thread::sleep(PAUSE);
            }
            return nsqd.into_ended();
        }
        let sessions = (0..at.len())
            .filter(|path| nsqd.is_alive(*path))
            .map(|path| (at[path].member, run.ends_of(at[path].member)));
        over.push(Over {
            sessions: sessions.collect(),
            disturbances: run.disturbances(),
            at: run.now(),
            host: nsqd.host.clone(),
            given_up,
            in_doubt: (0..TOPICS.len())
                .map(|topic| nsqd.is_in_doubt(topic))
                .collect(),
        });
        nsqd.end();
        for topic in TOPICS {
            run.watch(topic, &nsqd.host, Some(run.now()));
        }
    }
    unreachable!("lives follow one another without end")
}

/// Permanently unregisters a topic at every member that the nsqd can reach. The nsqd stops at the time `until`.
fn give_up(
    run: &Run,
    nsqd: &mut ManyPaths<'_>,
    topic: usize,
    paths: usize,
    until: At,
) -> Option<At> {
    let began = run.now();
    let mut heard = false;
    for path in 0..paths {
        nsqd.want(path, topic, false);
        heard |= nsqd.give_up(path, topic);
    }
    // If no member received the command, the topic stays listed until a session ends, at an unknown time.
    let gone = run.now() + GIVEN_UP;
    let acknowledged = heard.then_some(gone);
    let write = Write {
        listed: false,
        began,
        acknowledged,
    };
    nsqd.settle(topic, write);
    if heard && gone >= until {
        run.postpone_until_unlisted(&item(TOPICS[topic], &nsqd.host), until);
    }
    acknowledged
}

/// Records when a stopped nsqd must be unlisted.
fn judge(run: &Run, over: &Over) {
    let all_well = over.sessions.len() == run.members()
        && over
            .disturbances
            .iter()
            .all(|count| count.is_multiple_of(2))
        && over.disturbances == run.disturbances()
        && over.at + GONE < run.now();
    // The end of a session counts if its member stayed up to propagate it.
    let lived = |(member, ends): &&(usize, u64)| run.ends_of(*member) == *ends;
    let is_known = over.sessions.iter().filter(lived).count() > 1;
    for (number, topic) in TOPICS.iter().enumerate() {
        let gone = (over.at + GONE).max(over.given_up[number].unwrap_or_default());
        let write = |listed, acknowledged| Write {
            listed,
            began: over.at,
            acknowledged,
        };
        let mut writes = vec![write(false, is_known.then_some(gone))];
        if over.in_doubt[number] {
            writes.splice(0..0, [write(false, None), write(true, None)]);
        }
        let item = item(topic, &over.host);
        for write in writes {
            run.note_write(&item, write);
        }
        if !all_well {
            run.postpone_until_unlisted(&item, over.at);
        }
    }
}
