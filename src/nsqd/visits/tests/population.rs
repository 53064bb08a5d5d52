//! Generates the ordinary nsqds from which all seeded histories draw, so that a trait which one rule needs also meets the
//! other rules.
//!
//! Beside the topics that a history gives it, an ordinary nsqd has a busy topic, an idle one, and one that is deleted and
//! created again, also during a visit. It may run beside one of its members.

use std::time::Duration;

use raftlookupd_test_kit::random::Random;
use tokio::time::Instant;

use super::cluster::MEMBERS;
use super::nsqd::{Fault, Nsqd};
use super::world::{FIRST_CHANNEL, State, World};
use crate::nsqd::owner::SessionId;

pub(super) const ALL_MEMBERS: [usize; MEMBERS] = [0, 1, 2];

const BUSY_TOPIC: &str = "clicks";
const IDLE_TOPIC: &str = "reports";
const RECREATED_TOPIC: &str = "jobs";
pub(super) const ORDINARY_TOPICS: [&str; 3] = [BUSY_TOPIC, IDLE_TOPIC, RECREATED_TOPIC];

const CHANNELS: [&str; 2] = [FIRST_CHANNEL, "audit"];

/// The number of requests with which one member repairs a topic.
const REPAIR_REQUESTS: u64 = 5;

/// Decides when an nsqd's topic is deleted and created again.
pub(super) struct Recreations {
    random: Random,
    /// `None` once the history lets the members come to rest.
    next_at: Option<Instant>,
    /// After this many further requests about the topic, it happens once more.
    requests_until_next: Option<u64>,
    /// The sessions that have seen the topic return without channels.
    witnesses: [Option<SessionId>; MEMBERS],
}

impl World {
    /// Adds an nsqd that is meant for these members, without connecting it.
    pub(super) fn add_ordinary_nsqd(&self, members: &[usize], random: &mut Random) -> usize {
        let index = self.add_nsqd(Fault::None);
        let State { nsqds, cluster, .. } = &mut *self.state();
        if nsqds.iter().all(|nsqd| nsqd.recreations.is_none()) {
            for channel in CHANNELS {
                cluster.create(RECREATED_TOPIC, channel);
            }
        }
        let nsqd = &mut nsqds[index];
        nsqd.beside = random.percent_chance(35).then(|| random.pick(members));
        nsqd.create_topic(BUSY_TOPIC, &[FIRST_CHANNEL]);
        nsqd.create_topic(IDLE_TOPIC, &[FIRST_CHANNEL]);
        nsqd.create_topic(RECREATED_TOPIC, &CHANNELS);
        nsqd.idle_topics.insert(IDLE_TOPIC.into());
        nsqd.recreations = Some(Recreations {
            random: Random::new(random.between(0, u32::MAX.into()), 2),
            next_at: Some(Instant::now() + Duration::from_millis(random.between(0, 20_000))),
            requests_until_next: None,
            witnesses: Default::default(),
        });
        index
    }

    /// Ends the deletions of topics, so that the members can come to rest.
    pub(super) fn end_recreations(&self) {
        for nsqd in &mut self.state().nsqds {
            if let Some(plan) = &mut nsqd.recreations {
                (plan.next_at, plan.requests_until_next) = (None, None);
            }
        }
    }
}

impl Nsqd {
    pub(super) fn recreate_topic_if_due(&mut self) {
        let Some(plan) = self
            .recreations
            .as_mut()
            .filter(|it| it.next_at.is_some_and(|at| at <= Instant::now()))
        else {
            return;
        };
        plan.next_at =
            Some(Instant::now() + Duration::from_millis(plan.random.between(5_000, 90_000)));
        let requests = plan.random.between(1, REPAIR_REQUESTS);
        plan.requests_until_next = plan.random.percent_chance(50).then_some(requests);
        let asks_for_channels = plan.random.percent_chance(30);
        self.recreate_topic(asks_for_channels);
    }

    /// Call it when the nsqd has served a member's request.
    pub(super) fn recreate_topic_after(&mut self, request: &str) {
        if let Some(plan) = &mut self.recreations
            && request.contains(RECREATED_TOPIC)
            && let Some(remaining) = plan.requests_until_next.take()
        {
            match remaining {
                1 => self.recreate_topic(false),
                _ => plan.requests_until_next = Some(remaining - 1),
            }
        }
    }

    fn recreate_topic(&mut self, asks_for_channels: bool) {
        if self.is_stopped || self.is_exiting || !self.topics.contains_key(RECREATED_TOPIC) {
            return;
        }
        // nsqd unregisters the topic first, and then each of its channels.
        let channels = Vec::from_iter(self.topics[RECREATED_TOPIC].channels.keys().cloned());
        self.delete(RECREATED_TOPIC, None);
        for channel in channels {
            self.delete(RECREATED_TOPIC, Some(&channel));
        }
        // A repair at a slow nsqd takes half a minute, for which the histories' deadlines have no room.
        if asks_for_channels || self.fault == Fault::IsSlow {
            return self.create_topic(RECREATED_TOPIC, &CHANNELS);
        }
        self.create_topic(RECREATED_TOPIC, &[]);
        if let Some(plan) = &mut self.recreations {
            plan.witnesses = self.sessions;
        }
    }
}

/// Checks that a topic which has returned without channels stays withheld until it has one, and that its deletions on the
/// nsqds cost the registry no channel.
pub(super) fn check_recreated_topics(state: &State) {
    for (index, nsqd) in state.nsqds.iter().enumerate() {
        let Some(plan) = &nsqd.recreations else {
            continue;
        };
        for channel in CHANNELS {
            let listed = state
                .cluster
                .log
                .registry
                .shared_key(RECREATED_TOPIC, Some(channel));
            assert!(listed.is_some(), "{RECREATED_TOPIC}/{channel} was deleted");
        }
        let is_bare = nsqd
            .topics
            .get(RECREATED_TOPIC)
            .is_some_and(|it| it.channels.is_empty());
        if !is_bare || !nsqd.commands.is_empty() {
            continue;
        }
        // A member lists a failing nsqd unrepaired.
        let members = state.cluster.nodes.iter().enumerate();
        for (member, node) in members.filter(|(member, _)| !nsqd.has_failed[*member]) {
            if let Some(session) =
                plan.witnesses[member].filter(|it| nsqd.sessions[member] == Some(*it))
            {
                assert!(
                    node.member.owner.is_withheld(session, RECREATED_TOPIC),
                    "member {member} lists nsqd {index} without channels, after {:?}",
                    nsqd.requests
                );
            }
        }
    }
}

impl Recreations {
    /// The next process of a member numbers its sessions anew.
    pub(super) fn forget_session(&mut self, member: usize) {
        self.witnesses[member] = None;
    }
}
