//! Tests that cached responses equal freshly built ones, and that the cache stays within its limits.

use std::cell::RefCell;
use std::sync::Arc;

use http_body_util::BodyExt;
use raftlookupd_raft::storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::{
    OwnedProducer, PRODUCERS_PER_REVISION, QueryContext, RegistrationDb,
};
use raftlookupd_raft::storage::registry::values::{MemberId, PeerInfo, ProducerId};
use raftlookupd_test_kit::sample;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;
use crate::http::listing::RegistryView;
use crate::nsqd::owner::{PendingNsqd, PendingRegistrations};

const TOPICS: [&str; 3] = ["a", "b", "c#ephemeral"];
const CHANNELS: [&str; 2] = ["x", "y#ephemeral"];

/// A registry with two members, its clock, and the cache of its responses.
#[derive(Default)]
struct TestRegistry {
    db: RegistrationDb,
    now: UnixMillis,
    cache: ResponseCache,
}

impl TestRegistry {
    fn query_context(&self) -> QueryContext {
        QueryContext {
            now: self.now,
            tombstone_lifetime_ms: 50,
            away_timeout_ms: 30,
        }
    }

    fn apply(&mut self, member: MemberId, events: Vec<Event>) {
        let row = self.db.member(member);
        let (incarnation, sequence) = row.map_or((1, 0), |row| (row.incarnation, row.sequence));
        self.apply_as(member, incarnation, sequence + 1, events);
    }

    fn restart(&mut self, member: MemberId) {
        let incarnation = self.db.member(member).map_or(0, |row| row.incarnation);
        self.apply_as(member, incarnation + 1, 1, Vec::new());
    }

    fn apply_as(&mut self, member: MemberId, incarnation: u64, sequence: u64, events: Vec<Event>) {
        let batch = MemberBatch {
            member,
            incarnation,
            sequence,
            at: self.now,
            events,
        };
        let proposal = Proposal {
            batches: vec![batch],
            leader_events: Vec::new(),
        };
        self.db.apply(&proposal).unwrap();
    }

    /// Applies an event, moves the clock, restarts a member, or installs a snapshot.
    fn apply_random_change(&mut self, rng: &mut StdRng) {
        let member = rng.random_range(1..=2);
        match rng.random_range(0..40) {
            0..8 => self.now += rng.random_range(0..30),
            // The clock of a new leader may be behind.
            8 => self.now = self.now.saturating_sub(rng.random_range(0..10)),
            9 => {
                let leader_events = vec![Event::Away {
                    member,
                    last_heard: self.now,
                    at: self.now,
                }];
                let proposal = Proposal {
                    batches: Vec::new(),
                    leader_events,
                };
                self.db.apply(&proposal).unwrap();
            }
            10 => {
                let mut ahead = TestRegistry {
                    db: self.db.reloaded().unwrap(),
                    now: self.now,
                    ..TestRegistry::default()
                };
                ahead.apply(member, vec![random_event(rng, self.now)]);
                self.db.replace(ahead.db.reloaded().unwrap());
            }
            11 => self.restart(member),
            _ => self.apply(member, vec![random_event(rng, self.now)]),
        }
    }

    fn query<'a>(&self, listing: &'a Listing, pending: &SharedPending) -> CacheQuery<'a> {
        CacheQuery::new(listing, &self.db, pending, self.now)
    }

    /// The cached response for a request that begins now.
    fn cached(&self, listing: &Listing, pending: &SharedPending) -> Option<ListingBody> {
        self.cache.get(&self.query(listing, pending))
    }

    fn build_and_cache(&self, listing: &Listing, pending: &SharedPending) -> Option<Vec<u8>> {
        let (body, validity) = listing.to_bytes(&self.db, pending, self.query_context())?;
        if let Some(validity) = validity {
            let query = self.query(listing, pending);
            let body = vec![body.clone().into()].into();
            self.cache.insert_small(&query, validity, &body);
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

fn random_event(rng: &mut StdRng, at: UnixMillis) -> Event {
    let producer = producer(rng.random_range(0..3));
    let topic = TOPICS.choose(rng).unwrap().to_string();
    let name = CHANNELS.choose(rng).unwrap().to_string();
    let channel = rng.random_bool(0.5).then(|| name.clone());
    match rng.random_range(0..20) {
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
        12 => Event::Detach {
            producer,
            at: [Close::Withdrawn, Close::Adopted, Close::At(at)][rng.random_range(0..3)],
        },
        13 => Event::SetActive {
            producer,
            active: rng.random_bool(0.5),
        },
        14 => Event::DeleteTopic { topic },
        15 => Event::DeleteChannel {
            topic,
            channel: name,
        },
        16 => Event::Vacate {
            producer,
            at: at.into(),
        },
        _ => Event::Tombstone {
            topic,
            node: format!("{}:4151", producer.broadcast_address),
            at,
        },
    }
}

fn random_pending(rng: &mut StdRng) -> PendingRegistrations {
    let mut pending = PendingRegistrations::default();
    if rng.random_bool(0.3) {
        pending.channels = [Arc::from(*CHANNELS.choose(rng).unwrap())].into();
    }
    if rng.random_bool(0.3) {
        pending.topics = [Arc::from(*TOPICS.choose(rng).unwrap())].into();
    }
    if rng.random_bool(0.4) {
        let nsqd = PendingNsqd {
            producer: OwnedProducer {
                id: producer(rng.random_range(2..4)),
                remote_address: format!("10.0.0.2:{}", rng.random_range(0..2)),
                info: PeerInfo::default(),
                attached_at: 0,
            },
            topics: [(Arc::from("a"), rng.random_bool(0.5))].into(),
        };
        pending.nsqds.insert(nsqd.producer.id.clone(), nsqd);
    }
    pending
}

/// A registry that may change between any two reads.
struct ChangingSource<'a>(RefCell<(&'a mut TestRegistry, &'a mut StdRng)>);

impl RegistrySource for ChangingSource<'_> {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        let (registry, rng) = &mut *self.0.borrow_mut();
        let result = query(&registry.db);
        if rng.random_bool(0.3) {
            registry.apply(1, vec![random_event(rng, registry.now)]);
        }
        result
    }
}

/// Builds a large response while the registry changes, and caches it.
fn build_while_changing(
    registry: &mut TestRegistry,
    rng: &mut StdRng,
    listing: &Listing,
    pending: &SharedPending,
) {
    let (query, query_context) = (registry.query(listing, pending), registry.query_context());
    let previous = registry.cache.previous(listing);
    let source = ChangingSource(RefCell::new((&mut *registry, rng)));
    let mut body = Vec::new();
    let view = RegistryView::new(&source, pending, query_context);
    if let Ok(Some(validity)) = listing.write(&view, previous.as_ref(), &mut body) {
        let body = vec![body.into()].into();
        registry.cache.insert_large(&query, validity, &body);
    }
}

fn lookup(topic: &str) -> Listing {
    Listing::Lookup(topic.into())
}

#[tokio::test]
async fn a_cached_response_equals_a_fresh_one_sampled() {
    let mut listings = vec![Listing::Topics, Listing::Nodes, Listing::Debug];
    listings.extend(TOPICS.map(lookup));
    listings.extend(TOPICS.map(|topic| Listing::Channels(topic.into())));
    let (mut hits, mut hits_with_pending) = (0, 0);
    let seeds = sample::count(5, 20);
    for seed in 0..seeds as u64 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut registry = TestRegistry::default();
        let mut pending = SharedPending::default();
        for step in 0..200 {
            registry.apply_random_change(rng);
            if rng.random_bool(0.2) {
                pending = SharedPending::new(random_pending(rng), step);
            }
            if rng.random_bool(0.2) {
                let listing = listings.choose(rng).unwrap();
                build_while_changing(&mut registry, rng, listing, &pending);
            }
            for listing in &listings {
                let cached = registry.cached(listing, &pending);
                let fresh = registry.build_and_cache(listing, &pending);
                if let Some(cached) = cached {
                    let cached = cached.bytes.collect().await.unwrap().to_bytes();
                    let fresh = fresh.unwrap_or_default();
                    assert_eq!(cached, fresh, "seed {seed}, step {step}, {listing:?}");
                    hits += 1;
                    hits_with_pending += usize::from(!pending.is_empty());
                }
            }
        }
    }
    assert!(
        hits > 250 * seeds && hits_with_pending > 100 * seeds,
        "{hits} hits"
    );
}

/// Producers that no random event changes separate the others, so that each of those has a page of its own.
fn registry_with_three_pages() -> TestRegistry {
    let mut registry = TestRegistry::default();
    for host in 0..3 {
        let idle = (1..PRODUCERS_PER_REVISION).map(|number| 1_000 * number + host);
        let attached = [host].into_iter().chain(idle);
        let mut events: Vec<Event> = attached.map(|host| attach(producer(host), 0)).collect();
        events.extend([host, 1_000 + host].map(|host| claim(producer(host), "a")));
        registry.apply(1, events);
    }
    registry
}

/// Builds a large response with the pages of the previous one, and caches it in chunks that split the pages.
fn rebuild(registry: &TestRegistry, listing: &Listing) -> Option<Vec<u8>> {
    let (cache, pending, mut body) = (&registry.cache, SharedPending::default(), Vec::new());
    let view = RegistryView::new(&registry.db, &pending, registry.query_context());
    let validity = listing.write(&view, cache.previous(listing).as_ref(), &mut body);
    let chunks: Vec<_> = body
        .chunks(100)
        .map(|chunk| chunk.to_vec().into())
        .collect();
    let query = registry.query(listing, &pending);
    cache.insert_large(&query, validity.ok()??, &chunks.into());
    Some(body)
}

#[test]
fn a_response_with_copied_pages_equals_a_fresh_one() {
    let listing = lookup("a");
    for seed in 0..10 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut registry = registry_with_three_pages();
        for step in 0..100 {
            registry.apply_random_change(rng);
            if rng.random_bool(0.3) {
                let pending = SharedPending::new(random_pending(rng), step);
                build_while_changing(&mut registry, rng, &listing, &pending);
            }
            let no_pending = PendingRegistrations::new();
            let fresh = listing.to_bytes(&registry.db, &no_pending, registry.query_context());
            let rebuilt = rebuild(&registry, &listing);
            let (fresh, validity) = fresh.unzip();
            assert_eq!(rebuilt, fresh, "seed {seed}, step {step}");
            if let Some(validity) = validity.flatten() {
                let cached = registry.cached(&listing, &SharedPending::default());
                assert_eq!(
                    cached.unwrap().offsets,
                    validity.offsets,
                    "seed {seed}, step {step}"
                );
            }
        }
    }
}

#[test]
fn only_the_page_of_a_changed_producer_is_written_again() {
    let mut registry = registry_with_three_pages();
    let listing = lookup("a");
    // The first producer is absent, and comes last.
    let vacate = Event::Vacate {
        producer: producer(0),
        at: 2.into(),
    };
    registry.apply(1, vec![vacate]);
    // In upper case, the copied pages can be told from those that are written again.
    let marked = rebuild(&registry, &listing).unwrap().to_ascii_uppercase();
    let entries = &mut registry.cache.large.get_mut().by_listing;
    entries.get_mut(&listing).unwrap().body = vec![marked.into()].into();
    registry.apply(1, vec![attach(producer(1), 1)]);
    let body = String::from_utf8(rebuild(&registry, &listing).unwrap()).unwrap();
    for host in ["H0", "H1000", "h1", "h1001", "H2", "H1002"] {
        assert!(body.contains(&format!("\"{host}\"")), "{host}: {body}");
    }
    assert!(body.find("\"H0\"") > body.find("\"H1002\""), "{body}");
}

/// Producer 0 has the topic `a`, and producer 1 has the topic `b`. Both members have started.
fn registry_with_two_topics() -> TestRegistry {
    let mut registry = TestRegistry::default();
    for (host, topic) in [(0, "a"), (1, "b")] {
        let events = vec![attach(producer(host), 0), claim(producer(host), topic)];
        registry.apply(1, events);
    }
    registry.restart(2);
    registry
}

#[test]
fn changes_to_other_topics_do_not_invalidate_a_response() {
    let (mut registry, no_pending) = (registry_with_two_topics(), SharedPending::default());
    let listing = lookup("a");
    registry.build_and_cache(&listing, &no_pending);
    registry.apply(2, vec![attach(producer(1), 1), claim(producer(1), "b")]);
    assert!(registry.cached(&listing, &no_pending).is_some());
    registry.apply(2, vec![attach(producer(0), 1)]);
    assert!(registry.cached(&listing, &no_pending).is_none());
}

#[test]
fn a_change_of_an_nsqd_with_very_many_topics_invalidates_all_of_them() {
    let (mut registry, no_pending) = (registry_with_two_topics(), SharedPending::default());
    let claims = (0..1_500).map(|number| claim(producer(0), &format!("t{number:04}")));
    registry.apply(1, claims.collect());
    let listing = lookup("t1499");
    registry.build_and_cache(&listing, &no_pending);
    registry.apply(1, vec![attach(producer(0), 1)]);
    assert!(registry.cached(&listing, &no_pending).is_none());
}

#[test]
fn a_waiting_request_shares_a_response_whose_build_started_later() {
    let (mut registry, no_pending) = (registry_with_two_topics(), SharedPending::default());
    let listing = lookup("a");
    let waiting = registry.query(&listing, &no_pending);
    registry.apply(1, vec![claim(producer(1), "a")]);
    registry.build_and_cache(&listing, &no_pending);
    registry.apply(1, vec![attach(producer(0), 1)]);
    assert!(registry.cache.get(&waiting).is_some());
    assert!(registry.cached(&listing, &no_pending).is_none());
}

/// Valid for a new registry.
fn validity() -> Validity {
    Validity {
        revision: 0,
        time_range: 0..1,
        pages: Arc::default(),
        offsets: Arc::default(),
    }
}

fn body(length: usize) -> BuiltBody {
    BuiltBody::from(vec![vec![b'x'; length].into()])
}

#[test]
fn small_and_large_responses_have_separate_limits() {
    let (registry, no_pending) = (TestRegistry::default(), SharedPending::default());
    let cache = &registry.cache;
    let nodes = registry.query(&Listing::Nodes, &no_pending);
    for _ in 0..2 {
        cache.insert_large(&nodes, validity(), &body(1));
        assert_eq!(cache.size_bytes(), CHUNK_BYTES + ENTRY_OVERHEAD_BYTES);
    }
    let small_body = body(MAX_SMALL_CACHE_BYTES / 10);
    for number in 0..100 {
        let listing = lookup(&format!("t{number}"));
        let query = registry.query(&listing, &no_pending);
        cache.insert_small(&query, validity(), &small_body);
        assert!(cache.get(&query).is_some() && cache.get(&nodes).is_some());
        assert!(cache.small.lock().bytes <= MAX_SMALL_CACHE_BYTES);
    }
    cache.insert_large(&nodes, validity(), &body(MAX_LARGE_CACHE_BYTES / 2));
    assert!(cache.get(&nodes).is_none(), "it is too long");
    assert_eq!(cache.large.lock().bytes, 0);
}

#[test]
fn a_waiting_request_shares_a_response_with_newer_pending_registrations() {
    let registry = registry_with_two_topics();
    let listing = lookup("a");
    let pending = |generation| {
        let found = PendingRegistrations {
            channels: ["x".into()].into(),
            ..PendingRegistrations::new()
        };
        SharedPending::new(found, generation)
    };
    registry.build_and_cache(&listing, &pending(2));
    let is_hit = |pending| registry.cached(&listing, &pending).is_some();
    assert!(is_hit(pending(1)) && is_hit(pending(2)));
    assert!(!is_hit(pending(3)) && !is_hit(SharedPending::default()));
}

#[test]
fn polling_slightly_more_topics_than_fit_still_mostly_hits() {
    let registry = TestRegistry::default();
    let body = body(MAX_SMALL_CACHE_BYTES / 100);
    let mut hits = 0;
    for number in 0..11_000 {
        let listing = lookup(&format!("t{}", number % 110));
        let query = registry.query(&listing, &SharedPending::default());
        if registry.cache.get(&query).is_some() {
            hits += 1;
            continue;
        }
        registry.cache.insert_small(&query, validity(), &body);
    }
    assert!(hits > 5_500, "{hits} hits");
}
