//! Kills a member with SIGKILL at random moments, while it starts and while it writes. No start may be
//! refused, and nothing that was acknowledged with `--nsqd-ack=commit` may be lost. `KILLS` sets how often each test kills.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use raftlookupd_test_kit::sample;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::support::member::{Member, with_commit};
use crate::support::nsqd::FakeNsqd;

/// Kills during a start for each start that is allowed to complete.
const KILLS_PER_START: usize = 9;

/// nsqds that write at the same time.
const WRITER_COUNT: usize = 3;

/// The longest time that the nsqds write before the member is killed.
const MAX_LOAD_DURATION: Duration = Duration::from_millis(300);

/// Topics that are kept. Older ones are deleted, so that the registry does not grow.
const MAX_KEPT_TOPICS: usize = 8 * WRITER_COUNT;

fn kill_count() -> usize {
    std::env::var("KILLS").map_or(sample::count(6, 20), |kills| kills.parse().unwrap())
}

/// A member that takes snapshots often, with the channels that each topic must have.
struct Victim {
    member: Member,
    rng: StdRng,
    acknowledged: BTreeMap<String, usize>,
}

impl Victim {
    fn new(seed: u64) -> Victim {
        Victim {
            member: Member::single(&with_commit(&["--snapshot-count=200"])),
            rng: StdRng::seed_from_u64(seed),
            acknowledged: BTreeMap::new(),
        }
    }

    /// Starts the member, and checks that it has all acknowledged registrations. Returns how long the start took.
    fn start(&mut self) -> Duration {
        let started = Instant::now();
        self.member.start_and_wait();
        let took = started.elapsed();
        let topics = self.list("/topics", "topics");
        // A topic without an acknowledged channel may or may not exist.
        self.acknowledged
            .retain(|topic, acknowledged| *acknowledged > 0 || topics.contains(topic));
        assert!(topics.iter().eq(self.acknowledged.keys()), "{topics:?}");
        for (topic, acknowledged) in &self.acknowledged {
            let found = self.list(&format!("/channels?topic={topic}"), "channels");
            // The response to the last REGISTER may have been lost.
            let at_most = acknowledged + 1;
            assert!(
                (*acknowledged..=at_most).contains(&found.len()),
                "{topic} has {} of {acknowledged} channels",
                found.len()
            );
        }
        took
    }

    /// Returns a sorted list from the member's response.
    fn list(&self, target: &str, key: &str) -> Vec<String> {
        let response = self.member.get_with_retry(target);
        let mut names: Vec<String> = serde_json::from_value(response.json()[key].clone()).unwrap();
        names.sort();
        names
    }

    /// Kills the member after a random delay up to this limit. The member must not have exited before.
    fn kill_within(&mut self, max_delay: Duration) {
        thread::sleep(max_delay.mul_f64(self.rng.random()));
        assert!(self.member.is_running(), "the start was refused");
        self.member.kill();
    }

    /// Kills the member while nsqds register channels.
    fn kill_under_load(&mut self, round: usize) {
        while self.acknowledged.len() > MAX_KEPT_TOPICS {
            let (oldest, _) = self.acknowledged.pop_first().unwrap();
            self.member
                .post_ok(&format!("/topic/delete?topic={oldest}"));
        }
        let port = self.member.tcp_port;
        let writers: Vec<_> = (0..WRITER_COUNT)
            .map(|writer| {
                let topic = format!("t{round:06}-{writer}");
                thread::spawn(move || (register_until_killed(port, &topic), topic))
            })
            .collect();
        self.kill_within(MAX_LOAD_DURATION);
        for writer in writers {
            let (acknowledged, topic) = writer.join().unwrap();
            self.acknowledged.insert(topic, acknowledged);
        }
    }
}

/// Registers channels of a topic until the member is killed. Returns how many were acknowledged.
fn register_until_killed(port: u16, topic: &str) -> usize {
    let mut acknowledged = 0;
    let Ok(mut nsqd) = FakeNsqd::connect_and_identify(port, topic) else {
        return acknowledged;
    };
    while let Ok(response) = nsqd.register(topic, &format!("c{acknowledged}")) {
        // The member may have no leader yet.
        acknowledged += usize::from(response == "OK");
    }
    acknowledged
}

#[test]
fn a_member_that_is_killed_while_it_starts_loses_nothing_sampled() {
    let mut victim = Victim::new(1);
    let mut start_duration = Duration::ZERO;
    for kill in 0..kill_count() {
        if kill % KILLS_PER_START == 0 {
            start_duration = victim.start();
            victim.kill_under_load(kill);
        }
        victim.member.start();
        victim.kill_within(start_duration);
    }
    victim.start();
}

#[test]
fn a_member_that_is_killed_while_it_writes_loses_nothing_sampled() {
    let mut victim = Victim::new(2);
    for kill in 0..kill_count() {
        victim.start();
        victim.kill_under_load(kill);
    }
    victim.start();
}
