//! Checks in seeded histories that the members delete a channel only if somebody has deleted it on its nsqd, and that they then do.
//!
//! Each nsqd is the only one of its topic, and unregisters the topic's channel [`CHANNEL`] for a reason of its own.

use std::time::Duration;

use raftlookupd_raft::storage::event::Event;
use raftlookupd_test_kit::random::Random;

use super::cluster::MEMBERS;
use super::histories::for_each_seed;
use super::nsqd::Fault;
use super::world::{State, World};

const CHANNEL: &str = "audit";
const OTHER_CHANNEL: &str = "archive";

/// Its consumer has kept up.
const EMPTY_CHANNEL: &str = "search";

/// Two intervals between PINGs, the check for a drain, and the commit.
const DELETION_TIMEOUT_MS: u64 = 45_000;

/// At a slow nsqd, each of two visits takes ten seconds, with its connection.
const SLOW_VISITS_MS: u64 = 20_000;

/// Why an nsqd unregisters the channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// An operator deletes it, while publishers go on.
    Deletion,
    /// An operator deletes it, and no message waits.
    QuietDeletion,
    /// An operator deletes it, but the members cannot read the statistics.
    DeletionBehindFirewall,
    /// It is deleted, and a client pins its topic while a member's deletion is on its way.
    DeletionAndPin,
    /// The same with a declaration of the channel.
    DeletionAndDeclaration,
    /// Its topic is drained, and the other channel has a backlog. The nsqd's other topics still get messages.
    Drain,
    SlowExit,
    Recreation,
}

const CAUSES: [Cause; 8] = [
    Cause::Deletion,
    Cause::QuietDeletion,
    Cause::DeletionBehindFirewall,
    Cause::DeletionAndPin,
    Cause::DeletionAndDeclaration,
    Cause::Drain,
    Cause::SlowExit,
    Cause::Recreation,
];

impl Cause {
    fn topic(self) -> String {
        format!("{self:?}")
    }

    fn justifies_deletion(self) -> bool {
        matches!(self, Cause::Deletion | Cause::QuietDeletion)
    }

    /// The client's request that races the deletion.
    fn racing_request(self) -> Option<Event> {
        let topic = self.topic();
        match self {
            Cause::DeletionAndPin => Some(Event::Pin {
                topic,
                channel: None,
                pinned: true,
            }),
            Cause::DeletionAndDeclaration => Some(Event::Declare {
                set: "shop".into(),
                topic,
                channel: Some(CHANNEL.into()),
                declared: true,
            }),
            _ => None,
        }
    }

    fn is_listed(self, state: &State) -> bool {
        let registry = &state.cluster.log.registry;
        registry.shared_key(&self.topic(), Some(CHANNEL)).is_some()
    }

    fn is_being_deleted(self, state: &State) -> bool {
        let in_flight = state
            .cluster
            .nodes
            .iter()
            .flat_map(|node| &node.member.in_flight);
        in_flight.flat_map(|it| &it.batch.events).any(
            |event| matches!(event, Event::DeleteChannel { topic, .. } if *topic == self.topic()),
        )
    }
}

#[test]
fn a_channel_goes_if_and_only_if_it_was_deleted_for_good() {
    for_each_seed(async |seed| {
        let (world, mut random) = (World::start(seed, ""), Random::new(seed, 1));
        let cause = CAUSES[seed as usize % CAUSES.len()];
        let nsqd = start_nsqd(&world, cause, &mut random).await;
        world.state().cluster.commit_delay = Duration::from_millis(random.between(150, 900));
        // In some histories, one of the nsqd's members is down throughout.
        if random.percent_chance(30) {
            let member = 1 + random.index(MEMBERS - 1);
            world.restart_member(member, Duration::from_secs(600)).await;
        }
        let mut timeout_ms = DELETION_TIMEOUT_MS;
        if random.percent_chance(30) {
            timeout_ms += SLOW_VISITS_MS;
            world.state().nsqds[nsqd].fault = Fault::IsSlow;
        }
        unregister_channel(&world, nsqd, cause, seed as usize / CAUSES.len());
        let mut request = cause.racing_request();
        for _ in 0..timeout_ms / 100 {
            world.run_for(100).await;
            let mut state = world.state();
            if let Some(event) = request.take_if(|_| cause.is_being_deleted(&state)) {
                state.cluster.change(event);
            }
            assert!(
                cause.is_listed(&state) || cause.justifies_deletion(),
                "{cause:?}"
            );
        }
        assert_eq!(request, None, "no deletion has raced the request");
        assert_ne!(
            cause.is_listed(&world.state()),
            cause.justifies_deletion(),
            "{cause:?}"
        );
        world.end();
    });
}

/// Starts an nsqd with the three channels, which is connected to the first member, and perhaps to others.
async fn start_nsqd(world: &World, cause: Cause, random: &mut Random) -> usize {
    let members = Vec::from_iter(0..=random.index(MEMBERS));
    let nsqd = world.add_ordinary_nsqd(&members, random);
    if cause == Cause::QuietDeletion {
        world.state().nsqds[nsqd].idle_topics.insert(cause.topic());
    }
    world.state().nsqds[nsqd]
        .create_topic(&cause.topic(), &[CHANNEL, OTHER_CHANNEL, EMPTY_CHANNEL]);
    members
        .into_iter()
        .for_each(|member| world.connect_to(nsqd, member));
    world.run_for(random.between(1_000, 16_000)).await;
    nsqd
}

/// `round` counts the earlier histories with this cause, so that few seeds cover each kind of backlog.
fn unregister_channel(world: &World, nsqd: usize, cause: Cause, round: usize) {
    let (nsqd, topic) = (&mut world.state().nsqds[nsqd], cause.topic());
    if cause == Cause::Drain {
        nsqd.idle_topics.insert(topic.clone());
    }
    let channels = &mut nsqd.topics.get_mut(&topic).unwrap().channels;
    channels.get_mut(EMPTY_CHANNEL).unwrap().depth = 0;
    // Consumers may have taken the other channel's backlog, without having finished it.
    let other = channels.get_mut(OTHER_CHANNEL).unwrap();
    match round % 3 {
        0 => other.in_flight = std::mem::take(&mut other.depth),
        1 => other.deferred = std::mem::take(&mut other.depth),
        _ => {}
    }
    if cause == Cause::DeletionBehindFirewall {
        nsqd.fault = Fault::Hangs;
    }
    match cause {
        Cause::SlowExit => nsqd.exit_slowly(&topic, CHANNEL),
        Cause::Recreation => nsqd.recreate_out_of_order(&topic, CHANNEL),
        _ => nsqd.delete(&topic, Some(CHANNEL)),
    }
}
