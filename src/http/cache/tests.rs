//! Tests that cached responses equal freshly built ones, and that the cache stays within its limits.

use std::cell::RefCell;
use std::sync::Arc;

use http_body_util::BodyExt;
use raftlookupd_raft::storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_raft::storage::registry::db::{Lifetimes, ProducerCopy, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{MemberId, PeerInfo, ProducerId};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;
use crate::http::pages::Sizes;
use crate::nsqd::owner::PendingNsqd;

const TOPICS: [&str; 3] = ["a", "b", "c#ephemeral"];
const CHANNELS: [&str; 2] = ["x", "y#ephemeral"];

/// A registry with two members, and its clock.
#[derive(Default)]
struct World {
    db: RegistrationDb,
    now: UnixMillis,
}

impl World {
    fn lifetimes(&self) -> Lifetimes {
        Lifetimes {
            now: self.now,
            tombstone: 50,
            away: 30,
        }
    }

    fn apply(&mut self, member: MemberId, events: Vec<Event>) {
        let batch = MemberBatch {
            member,
            incarnation: 1,
            sequence: self.db.member(member).map_or(0, |row| row.sequence) + 1,
            at: self.now,
            events,
        };
        let proposal = Proposal {
            batches: vec![batch],
            own: Vec::new(),
        };
        self.db.apply(&proposal).unwrap();
    }

    /// Applies an event, moves the clock, or installs a snapshot.
    fn change(&mut self, random: &mut StdRng) {
        let member = random.random_range(1..=2);
        match random.random_range(0..40) {
            0..8 => self.now += random.random_range(0..30),
            // The clock of a new leader may be behind.
            8 => self.now = self.now.saturating_sub(random.random_range(0..10)),
            9 => {
                let own = vec![Event::Away {
                    member,
                    last_heard: self.now,
                    at: self.now,
                }];
                let batches = Vec::new();
                self.db.apply(&Proposal { batches, own }).unwrap();
            }
            10 => {
                let mut ahead = World {
                    db: self.db.reloaded().unwrap(),
                    now: self.now,
                };
                ahead.apply(member, vec![random_event(random, self.now)]);
                self.db.replace(ahead.db.reloaded().unwrap());
            }
            _ => self.apply(member, vec![random_event(random, self.now)]),
        }
    }

    fn query<'a>(&self, listing: &'a Listing, pending: &Pending) -> CacheQuery<'a> {
        CacheQuery::new(listing, &self.db, pending, self.now)
    }

    fn build(&self, cache: &AnswerCache, listing: &Listing, pending: &Pending) -> Option<Vec<u8>> {
        let (body, validity) = listing.at_once(&self.db, pending, self.lifetimes())?;
        if let Some(validity) = validity {
            let query = self.query(listing, pending);
            cache.keep_short(&query, validity, &vec![body.clone().into()].into());
        }
        Some(body)
    }
}

fn producer(host: u32) -> ProducerId {
    ProducerId {
        broadcast_address: format!("h{host}"),
        tcp_port: 4150,
    }
}

fn attach(producer: ProducerId, at: UnixMillis) -> Event {
    Event::Attach {
        producer,
        remote_address: format!("10.0.0.1:{at}"),
        info: PeerInfo {
            http_port: 4151,
            ..PeerInfo::default()
        },
        at,
    }
}

fn claim(producer: ProducerId, topic: &str) -> Event {
    Event::Claim {
        producer,
        topic: topic.into(),
        channel: None,
    }
}

fn random_event(random: &mut StdRng, at: UnixMillis) -> Event {
    let producer = producer(random.random_range(0..3));
    let topic = TOPICS.choose(random).unwrap().to_string();
    let name = CHANNELS.choose(random).unwrap().to_string();
    let channel = random.random_bool(0.5).then(|| name.clone());
    match random.random_range(0..20) {
        0..4 => attach(producer, at),
        4..11 => Event::Claim {
            producer,
            topic,
            channel,
        },
        11 => Event::Release {
            producer,
            topic,
            channel,
        },
        12 => Event::Detach { producer, at },
        13 => Event::SetActive {
            producer,
            active: random.random_bool(0.5),
        },
        14 => Event::DeleteTopic { topic },
        15 => Event::DeleteChannel {
            topic,
            channel: name,
        },
        _ => Event::Tombstone {
            topic,
            node: format!("{}:4151", producer.broadcast_address),
            at,
        },
    }
}

fn random_pending(random: &mut StdRng) -> Pending {
    let mut pending = Pending::default();
    if random.random_bool(0.3) {
        pending
            .channels
            .insert(Arc::from(*CHANNELS.choose(random).unwrap()));
    }
    if random.random_bool(0.3) {
        pending
            .topics
            .insert(Arc::from(*TOPICS.choose(random).unwrap()));
    }
    if random.random_bool(0.4) {
        let nsqd = PendingNsqd {
            producer: ProducerCopy {
                id: producer(random.random_range(2..4)),
                remote_address: format!("10.0.0.2:{}", random.random_range(0..2)),
                info: PeerInfo::default(),
                attached_at: 0,
            },
            topics: [(Arc::from("a"), random.random_bool(0.5))].into(),
        };
        pending.nsqds.insert(nsqd.producer.id.clone(), nsqd);
    }
    pending
}

/// A registry that may change between any two reads.
struct Changing<'a>(RefCell<(&'a mut World, &'a mut StdRng)>);

impl Source for Changing<'_> {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        let (world, random) = &mut *self.0.borrow_mut();
        let result = query(&world.db);
        if random.random_bool(0.3) {
            world.apply(1, vec![random_event(random, world.now)]);
        }
        result
    }
}

/// Builds a large response while the registry changes, and caches it.
fn build_while_changing(
    world: &mut World,
    random: &mut StdRng,
    cache: &AnswerCache,
    listing: &Listing,
    pending: &Pending,
) {
    let (query, lifetimes) = (world.query(listing, pending), world.lifetimes());
    let source = Changing(RefCell::new((world, random)));
    let mut body = Vec::new();
    let written = listing.write(&source, pending, Sizes::default(), lifetimes, &mut body);
    if let Ok(Some(validity)) = written {
        cache.keep_long(&query, validity, &vec![body.into()].into());
    }
}

fn lookup(topic: &str) -> Listing {
    Listing::Lookup(topic.into())
}

#[tokio::test]
async fn a_cached_answer_equals_a_fresh_one() {
    let mut listings = vec![Listing::Topics, Listing::Nodes, Listing::Debug];
    listings.extend(TOPICS.map(lookup));
    listings.extend(TOPICS.map(|topic| Listing::Channels(topic.into())));
    let (mut hits, mut hits_with_pending) = (0, 0);
    for seed in 0..20 {
        let random = &mut StdRng::seed_from_u64(seed);
        let (mut world, cache) = (World::default(), AnswerCache::default());
        let mut pending = Pending::default();
        for step in 0..200 {
            world.change(random);
            if random.random_bool(0.2) {
                pending = random_pending(random);
            }
            if random.random_bool(0.2) {
                let listing = listings.choose(random).unwrap();
                build_while_changing(&mut world, random, &cache, listing, &pending);
            }
            for listing in &listings {
                let cached = cache.get(&world.query(listing, &pending));
                let fresh = world.build(&cache, listing, &pending);
                if let Some(cached) = cached {
                    let cached = cached.collect().await.unwrap().to_bytes();
                    let fresh = fresh.unwrap_or_default();
                    assert_eq!(cached, fresh, "seed {seed}, step {step}, {listing:?}");
                    hits += 1;
                    hits_with_pending += usize::from(!pending.is_empty());
                }
            }
        }
    }
    assert!(hits > 5_000 && hits_with_pending > 2_000, "{hits} hits");
}

/// Producer 0 has the topic `a`, and producer 1 has the topic `b`.
fn two_topics() -> World {
    let mut world = World::default();
    for (host, topic) in [(0, "a"), (1, "b")] {
        let events = vec![attach(producer(host), 0), claim(producer(host), topic)];
        world.apply(1, events);
    }
    world
}

#[test]
fn changes_of_other_topics_and_their_nsqds_keep_an_answer() {
    let (mut world, cache, none) = (two_topics(), AnswerCache::default(), Pending::default());
    let listing = lookup("a");
    world.build(&cache, &listing, &none);
    world.apply(2, vec![attach(producer(1), 1), claim(producer(1), "b")]);
    assert!(cache.get(&world.query(&listing, &none)).is_some());
    world.apply(2, vec![attach(producer(0), 1)]);
    assert!(cache.get(&world.query(&listing, &none)).is_none());
}

#[test]
fn an_nsqd_with_very_many_topics_changes_all_of_them() {
    let (mut world, cache, none) = (two_topics(), AnswerCache::default(), Pending::default());
    let claims = (0..1_500).map(|number| claim(producer(0), &format!("t{number:04}")));
    world.apply(1, claims.collect());
    let listing = lookup("t1499");
    world.build(&cache, &listing, &none);
    world.apply(1, vec![attach(producer(0), 1)]);
    assert!(cache.get(&world.query(&listing, &none)).is_none());
}

#[test]
fn a_waiting_request_shares_an_answer_that_was_begun_after_it() {
    let (mut world, cache, none) = (two_topics(), AnswerCache::default(), Pending::default());
    let listing = lookup("a");
    let waiting = world.query(&listing, &none);
    world.apply(1, vec![claim(producer(1), "a")]);
    world.build(&cache, &listing, &none);
    world.apply(1, vec![attach(producer(0), 1)]);
    assert!(cache.get(&waiting).is_some());
    assert!(cache.get(&world.query(&listing, &none)).is_none());
}

#[test]
fn short_and_long_answers_have_separate_limits() {
    let (world, cache, none) = (World::default(), AnswerCache::default(), Pending::default());
    let validity = || Validity {
        revision: 0,
        times: 0..1,
    };
    let body = |length| BuiltBody::from(vec![vec![b'x'; length].into()]);
    let nodes = world.query(&Listing::Nodes, &none);
    for _ in 0..2 {
        cache.keep_long(&nodes, validity(), &body(1));
        assert_eq!(cache.bytes(), CHUNK + OVERHEAD);
    }
    let short = body(MAX_SHORT_BYTES / 10);
    for number in 0..100 {
        let listing = lookup(&format!("t{number}"));
        let query = world.query(&listing, &none);
        cache.keep_short(&query, validity(), &short);
        assert!(cache.get(&query).is_some() && cache.get(&nodes).is_some());
        assert!(cache.short.lock().bytes <= MAX_SHORT_BYTES);
    }
    cache.keep_long(&nodes, validity(), &body(MAX_LONG_BYTES / 2));
    assert!(cache.get(&nodes).is_none(), "it is too long");
    assert_eq!(cache.long.lock().bytes, 0);
}
