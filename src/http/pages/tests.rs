//! Tests that responses do not depend on the page size, and stay valid while the registry changes.

use std::cell::{Cell, RefCell};

use raftlookupd_raft::storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::api::{Channels, Lookup, Nodes, Registrations, Topics};

const LIFETIMES: Lifetimes = Lifetimes {
    now: 1_000,
    tombstone: 500,
    away: 500,
};

/// Names that sort differently before a colon.
const TOPICS: [&str; 6] = ["a", "a-b", "a.b", "a#ephemeral", "ab", "b"];

/// A registry that changes between any two reads.
struct Changing {
    db: RefCell<RegistrationDb>,
    random: RefCell<StdRng>,
    sequence: Cell<u64>,
    /// The producers that each topic has ever listed.
    listed: RefCell<BTreeSet<(String, String)>>,
}

impl Changing {
    fn new(seed: u64) -> Self {
        let changing = Changing {
            db: RefCell::default(),
            random: RefCell::new(StdRng::seed_from_u64(seed)),
            sequence: Cell::new(0),
            listed: RefCell::default(),
        };
        for _ in 0..5 {
            changing.change();
        }
        changing
    }

    fn change(&self) {
        let random = &mut *self.random.borrow_mut();
        let sequence = self.sequence.get() + 1;
        self.sequence.set(sequence);
        let mut events = Vec::new();
        for _ in 0..random.random_range(1..4) {
            let producer = producer(random.random_range(0..5));
            if random.random_bool(0.4) {
                events.push(Event::Detach {
                    producer,
                    at: sequence,
                });
                continue;
            }
            attach(random, &mut events, producer, 1);
        }
        if random.random_bool(0.3) {
            let topic = TOPICS[random.random_range(0..TOPICS.len())].into();
            events.push(Event::DeleteTopic { topic });
        }
        let mut db = self.db.borrow_mut();
        apply(&mut db, 1, sequence, events);
        for topic in TOPICS {
            let listed = db
                .producers(topic, LIFETIMES)
                .into_iter()
                .flatten()
                .map(|view| (topic.into(), view.id.broadcast_address.clone()));
            self.listed.borrow_mut().extend(listed);
        }
    }
}

impl Source for Changing {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        let answer = query(&self.db.borrow());
        self.change();
        answer
    }
}

fn producer(host: usize) -> ProducerId {
    ProducerId {
        broadcast_address: format!("h{host}"),
        tcp_port: 4150,
    }
}

fn apply(db: &mut RegistrationDb, member: u64, sequence: u64, events: Vec<Event>) {
    let batch = MemberBatch {
        member,
        incarnation: 1,
        sequence,
        at: 900,
        events,
    };
    db.apply(&Proposal {
        batches: vec![batch],
        ..Proposal::default()
    })
    .unwrap();
}

/// Appends the events that attach a producer with a few claims.
fn attach(random: &mut StdRng, events: &mut Vec<Event>, producer: ProducerId, member: u64) {
    let host = producer.broadcast_address.clone();
    events.push(Event::Attach {
        producer: producer.clone(),
        remote_address: format!("{host}:{member}"),
        info: PeerInfo {
            hostname: format!("\"{host}\""),
            http_port: 4151,
            version: "1.3.0".into(),
            ..PeerInfo::default()
        },
        at: random.random_range(0..9),
    });
    for _ in 0..random.random_range(0..8) {
        let channel = format!("c{}", random.random_range(0..4));
        events.push(Event::Claim {
            producer: producer.clone(),
            topic: TOPICS[random.random_range(0..TOPICS.len())].into(),
            channel: random.random_bool(0.7).then_some(channel),
        });
    }
    events.push(Event::SetActive {
        producer,
        active: random.random_bool(0.8),
    });
}

fn random_registry(seed: u64) -> RegistrationDb {
    let mut random = StdRng::seed_from_u64(seed);
    let mut db = RegistrationDb::new();
    for member in 1..=3 {
        let mut events = Vec::new();
        for host in 0..random.random_range(0..5) {
            attach(&mut random, &mut events, producer(host), member);
        }
        let topic = TOPICS[random.random_range(0..TOPICS.len())].to_string();
        let node = "h1:4151".to_string();
        events.push(Event::Tombstone {
            topic,
            node,
            at: 900,
        });
        apply(&mut db, member, 1, events);
    }
    db
}

/// Returns `None` if the topic is not listed.
fn paged(listing: &Listing, source: &impl Source, size: usize) -> Option<String> {
    let sizes = Sizes {
        names: size,
        producers: size,
    };
    let mut body = Vec::new();
    listing
        .write(source, &Pending::default(), sizes, LIFETIMES, &mut body)
        .ok()?;
    Some(String::from_utf8(body).unwrap())
}

/// Parses the response, which must be the same for all page sizes, and exactly the JSON of its declared type.
fn answer<T>(listing: &Listing, db: &RegistrationDb) -> Option<T>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    let whole = paged(listing, db, 100)?;
    for size in [1, 2] {
        assert_eq!(paged(listing, db, size).unwrap(), whole, "{listing:?}");
    }
    let parsed = serde_json::from_str(&whole).unwrap();
    assert_eq!(serde_json::to_string(&parsed).unwrap(), whole);
    Some(parsed)
}

#[test]
fn answers_do_not_depend_on_the_size_of_pages() {
    for seed in 0..60 {
        let db = random_registry(seed);
        answer::<Registrations>(&Listing::Debug, &db).unwrap();
        let nodes: Nodes = answer(&Listing::Nodes, &db).unwrap();
        let all: Topics = answer(&Listing::Topics, &db).unwrap();
        assert!(db.topics().eq(&all.topics), "seed {seed}");
        for topic in TOPICS {
            let known: Channels = answer(&Listing::Channels(topic.into()), &db).unwrap();
            let channels = db.channels(topic).into_iter().flatten();
            assert!(channels.eq(&known.channels), "seed {seed}, {topic}");
            let found = answer::<Lookup>(&Listing::Lookup(topic.into()), &db);
            assert_eq!(found.is_some(), db.channels(topic).is_some());
            let found = found.unwrap_or_default();
            assert_eq!(found.channels, known.channels);

            let hosts = || found.producers.iter().map(|nsqd| &nsqd.broadcast_address);
            let listed = db.producers(topic, LIFETIMES).into_iter().flatten();
            assert!(
                hosts().eq(listed.map(|view| &view.id.broadcast_address)),
                "seed {seed}"
            );
            let nodes = nodes.producers.iter().filter(|node| {
                let mut topics = node.topics.iter().zip(&node.tombstones);
                topics.any(|(name, tombstoned)| name == topic && !tombstoned)
            });
            assert!(
                hosts().eq(nodes.map(|node| &node.producer.broadcast_address)),
                "seed {seed}"
            );
        }
    }
}

/// A response must be well-formed, and must not contain anything that was never true.
#[test]
fn answers_stay_valid_if_the_registry_changes_between_pages() {
    for seed in 0..60 {
        let was_listed = |source: &Changing, topic: &str, nsqd: &Producer| {
            let fact = (topic.to_string(), nsqd.broadcast_address.clone());
            assert!(
                source.listed.borrow().contains(&fact),
                "seed {seed}, {fact:?}"
            );
        };
        let (source, topic) = (Changing::new(seed), TOPICS[seed as usize % TOPICS.len()]);
        if let Some(answer) = paged(&Listing::Lookup(topic.into()), &source, 1) {
            for nsqd in serde_json::from_str::<Lookup>(&answer).unwrap().producers {
                was_listed(&source, topic, &nsqd);
            }
        }
        let source = Changing::new(seed);
        let answer = paged(&Listing::Nodes, &source, 1).unwrap();
        for node in serde_json::from_str::<Nodes>(&answer).unwrap().producers {
            assert_eq!(node.tombstones.len(), node.topics.len());
            for topic in &node.topics {
                was_listed(&source, topic, &node.producer);
            }
        }
        let answer = paged(&Listing::Debug, &Changing::new(seed), 1).unwrap();
        serde_json::from_str::<Registrations>(&answer).unwrap();
    }
}

/// Pending registrations are found before the registry is read, so some of them may have been committed since.
#[test]
fn pending_registrations_are_merged_in_order_and_only_once() {
    let names = |names: &[&str]| names.iter().map(|name| Arc::from(*name)).collect();
    let nsqd = |number| {
        let producer = ProducerCopy {
            id: producer(number),
            remote_address: String::new(),
            info: PeerInfo::default(),
            attached_at: 0,
        };
        let topics = TOPICS
            .iter()
            .map(|topic| (Arc::from(*topic), false))
            .collect();
        (producer.id.clone(), PendingNsqd { producer, topics })
    };
    let pending = Pending {
        topics: names(&["0", "a.b", "aa", "z"]),
        channels: names(&["0", "c1", "z"]),
        nsqds: [0, 1, 99].map(nsqd).into(),
    };
    for seed in 0..60 {
        let db = random_registry(seed);
        let merged = |listing: Listing| listing.at_once(&db, &pending, LIFETIMES).unwrap().0;
        let union = |listed: Vec<&str>, pending: &BTreeSet<Arc<str>>| -> Vec<String> {
            let names = listed.into_iter().chain(pending.iter().map(|name| &**name));
            BTreeSet::from_iter(names)
                .into_iter()
                .map(String::from)
                .collect()
        };
        let topics: Topics = serde_json::from_slice(&merged(Listing::Topics)).unwrap();
        assert_eq!(topics.topics, union(db.topics().collect(), &pending.topics));

        let lookup: Lookup = serde_json::from_slice(&merged(Listing::Lookup("a".into()))).unwrap();
        let channels = db.channels("a").into_iter().flatten().collect();
        assert_eq!(lookup.channels, union(channels, &pending.channels));
        let nodes: Nodes = serde_json::from_slice(&merged(Listing::Nodes)).unwrap();
        for id in pending.nsqds.keys() {
            let is_it = |nsqd: &Producer| {
                (&nsqd.broadcast_address, nsqd.tcp_port) == (&id.broadcast_address, id.tcp_port)
            };
            assert_eq!(
                lookup.producers.iter().filter(|nsqd| is_it(nsqd)).count(),
                1,
                "seed {seed}"
            );
            let found: Vec<_> = nodes
                .producers
                .iter()
                .filter(|node| is_it(&node.producer))
                .collect();
            assert_eq!(found.len(), 1, "seed {seed}");
            assert!(
                found[0].topics.iter().eq(BTreeSet::from(TOPICS)),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_producer_is_written_as_the_serializer_writes_it() {
    let others = ['\u{9b}', '\u{e9}', '\u{202e}'];
    for character in ('\0'..='\u{7f}').chain(others) {
        let text = |field: &str| format!("{field}{character}");
        let nsqd = ProducerCopy {
            id: ProducerId {
                broadcast_address: text("address"),
                tcp_port: -1,
            },
            remote_address: text("remote"),
            info: PeerInfo {
                hostname: text("host"),
                http_port: i64::MAX,
                version: text("version"),
                topology_zone: text("zone"),
                topology_region: text("region"),
            },
            attached_at: 0,
        };
        let (mut written, mut serialized) = (Vec::new(), Vec::new());
        write_producer(nsqd.view(), &mut written);
        serialized.json(&Producer::from(nsqd.view()));
        assert_eq!(written, serialized, "{character:?}");
    }
}
