//! Checks liveness: a majority of healthy, connected members accepts writes, whatever the third member does. Health
//! must be true meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{FaultyCluster, NARROW_LINK};
use crate::support::member::Member;
use crate::support::proxy::LinkState;
use crate::support::timing::time_limit;

/// The time in which a member of the majority must begin to accept writes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the member must then accept every write. A single write proves nothing, because a leader takes three
/// seconds to notice that it has no quorum.
const STEADY_WRITE_PERIOD: Duration = Duration::from_secs(4);

const WRITE_INTERVAL: Duration = Duration::from_millis(100);

impl FaultyCluster {
    /// Breaks one member or its links, usually the leader, checks that the other two members accept writes and
    /// report the truth, and heals the fault.
    pub fn check_majority_liveness(&mut self, rng: &mut StdRng) {
        let leader = self.cluster.leader();
        let victim = *[leader, leader, (leader + 1) % 3].choose(rng).unwrap();
        let majority = [(victim + 1) % 3, (victim + 2) % 3];
        let (fault, is_harmless) = match rng.random_range(0..6) {
            0 => {
                self.kill(victim);
                ("dead".into(), false)
            }
            1 => {
                self.cluster.members[victim].pause();
                ("paused".into(), false)
            }
            2 => {
                self.links.set_links_of(victim, NARROW_LINK, NARROW_LINK);
                ("behind a narrow link".into(), true)
            }
            _ => self.break_links(victim, majority, rng),
        };
        let took = time_to_steady_writes(majority.map(|member| &self.cluster.members[member]));
        let outcome = format!("leader {leader}, member {victim} {fault}: writes after {took:.1?}");
        println!("{outcome}");
        assert!(took.is_some(), "{outcome}");
        if is_harmless {
            self.cluster.check_health_is_good(rng);
        } else {
            self.cluster.check_health_is_true(&majority, rng);
        }
        self.links.heal();
        self.kill(victim);
        self.start_member(victim);
        self.cluster.wait_ready();
    }

    /// Randomly breaks or keeps each direction of each link of a member. Returns a description of the result, and whether
    /// all links were kept.
    fn break_links(&self, victim: usize, others: [usize; 2], rng: &mut StdRng) -> (String, bool) {
        let (mut links, mut is_intact) = (Vec::new(), true);
        for other in others {
            for (from, to) in [(victim, other), (other, victim)] {
                let link = *[
                    LinkState::Pass,
                    LinkState::Pass,
                    LinkState::Cut,
                    LinkState::Stall,
                    LinkState::NoNewConnections,
                ]
                .choose(rng)
                .unwrap();
                self.links.set_link(from, to, link);
                is_intact &= link == LinkState::Pass;
                links.push(format!("{from} to {to}: {link:?}"));
            }
        }
        (format!("with links {}", links.join(", ")), is_intact)
    }
}

/// Returns when the first of these members began to accept every write; `None` if none did in time.
pub fn time_to_steady_writes(members: [&Member; 2]) -> Option<Duration> {
    let (started, is_found) = (Instant::now(), AtomicBool::new(false));
    let write = |member: &Member| {
        let mut since = None;
        while !is_found.load(Ordering::Relaxed)
            && since.unwrap_or(started.elapsed()) < time_limit(RECOVERY_TIMEOUT)
        {
            let topic = format!("{}-{}", member.name, started.elapsed().as_millis());
            let is_accepted = member.try_post(&format!("/topic/create?topic={topic}"));
            since = is_accepted.then(|| since.unwrap_or(started.elapsed()));
            if since.is_some_and(|since| started.elapsed() >= since + STEADY_WRITE_PERIOD) {
                is_found.store(true, Ordering::Relaxed);
                return since;
            }
            std::thread::sleep(WRITE_INTERVAL);
        }
        None
    };
    // One thread per member, so that a hanging member does not delay the other.
    std::thread::scope(|threads| {
        let writers = members.map(|member| threads.spawn(move || write(member)));
        writers
            .into_iter()
            .filter_map(|writer| writer.join().unwrap())
            .min()
    })
}
