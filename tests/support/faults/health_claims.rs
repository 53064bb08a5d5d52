//! Compares what the members claim about the health of their cluster with what then happens.

use std::time::{Duration, Instant};

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::timing::{assert_within, time_limit};
use crate::support::{wait_for, wait_until};

/// Health is true within this time of a fault or its repair.
const HEALTH_DELAY: Duration = Duration::from_secs(15);

/// An election makes any cluster unhealthy for a moment. A lasting fault must be reported for longer than this.
const MIN_UNHEALTHY_PERIOD: Duration = Duration::from_secs(3);

/// The response of `/cluster/health`; `None` unless the member has loaded and responds.
pub fn health(member: &Member) -> Option<Value> {
    let health = member.get("/cluster/health")?.json();
    health["healthy"].is_boolean().then_some(health)
}

/// Waits until a member reports a problem that contains this text.
pub fn wait_for_complaint(member: &Member, text: &str) {
    wait_until(&format!("{} reports {text:?}", member.name), || {
        health(member).is_some_and(|health| health["complaints"].to_string().contains(text))
    });
}

impl Cluster {
    /// Waits until all members report a healthy cluster with its full failure tolerance, and returns that tolerance.
    pub fn wait_until_healthy(&self) -> u64 {
        let tolerance = (self.members.len() as u64 - 1) / 2;
        for member in &self.members {
            wait_until(&format!("{} reports good health", member.name), || {
                health(member).is_some_and(|health| {
                    health["healthy"] == true && health["failure_tolerance"] == tolerance
                })
            });
        }
        tolerance
    }

    /// Checks a cluster that has no fault, or only a harmless one: it must report good health, and rightly so.
    pub fn check_health_is_good(&mut self, rng: &mut StdRng) {
        let tolerance = assert_within(HEALTH_DELAY, "good health", || self.wait_until_healthy());
        self.try_claims(tolerance, rng);
    }

    /// Checks a cluster of three with a fault that is still in place. Whatever these members still claim after
    /// [`HEALTH_DELAY`] must be true.
    pub fn check_health_is_true(&mut self, witnesses: &[usize], rng: &mut StdRng) {
        let (started, mut last_claim) = (Instant::now(), Instant::now());
        while last_claim.elapsed() < MIN_UNHEALTHY_PERIOD {
            for witness in witnesses {
                let health = wait_for("health", || health(&self.members[*witness]));
                let tolerance = health["failure_tolerance"].as_u64().unwrap_or(0);
                if health["healthy"] == true || tolerance > 0 {
                    if started.elapsed() > time_limit(HEALTH_DELAY) {
                        return self.try_claims(tolerance, rng);
                    }
                    last_claim = Instant::now();
                }
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Does what good health promises: a write and a linearizable read at every member, the restart of a member, and the
    /// loss of as many members as the tolerance allows.
    fn try_claims(&mut self, tolerance: u64, rng: &mut StdRng) {
        let mut order: Vec<usize> = (0..self.members.len()).collect();
        self.write_and_read_at(&order, rng);
        order.shuffle(rng);
        self.members[order[0]].kill();
        self.members[order[0]].start();
        self.write_and_read_at(&order, rng);
        order.shuffle(rng);
        let (killed, survivors) = order.split_at(tolerance as usize);
        killed
            .iter()
            .for_each(|member| self.members[*member].kill());
        self.write_and_read_at(survivors, rng);
        killed
            .iter()
            .for_each(|member| self.members[*member].start());
        self.wait_ready();
    }

    fn write_and_read_at(&self, members: &[usize], rng: &mut StdRng) {
        for member in members.iter().map(|member| &self.members[*member]) {
            let topic = format!("claim-{}", rng.random::<u32>());
            member.post_with_retry(&format!("/topic/create?topic={topic}"));
            assert!(member.wait_for_topics().contains(&topic));
        }
    }
}
