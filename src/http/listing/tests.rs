//! Tests that responses do not depend on the page size, and stay valid while the registry changes.

use std::cell::RefCell;
use std::collections::BTreeSet;

use raftlookupd_raft::storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_raft::storage::registry::db::{GapFilter, OwnedProducer};
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};
use raftlookupd_test_kit::sample;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::json::write_producer;
use super::*;
use crate::api::{Channels, Coverage, ListedNsqd, Lookup, Nodes, Producer, Registrations, Topics};
use crate::nsqd::owner::PendingNsqd;

const QUERY_CONTEXT: QueryContext = QueryContext {
    now: 1_000,
    tombstone_lifetime_ms: 500,
    away_timeout_ms: 500,
};

/// Names that sort differently before a colon.
const TOPICS: [&str; 6] = ["a", "a-b", "a.b", "a#ephemeral", "ab", "b"];

/// A registry that changes between any two reads.
struct ChangingSource {
    db: RefCell<RegistrationDb>,
    rng: RefCell<StdRng>,
    /// The producers that each topic has ever listed.
    ever_listed: RefCell<BTreeSet<(String, String)>>,
}

impl ChangingSource {
    fn new(seed: u64) -> Self {
        let source = ChangingSource {
            db: RefCell::default(),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            ever_listed: RefCell::default(),
        };
        for _ in 0..5 {
            source.apply_random_change();
        }
        source
    }

    fn apply_random_change(&self) {
        let rng = &mut *self.rng.borrow_mut();
        let mut db = self.db.borrow_mut();
        let sequence = db.member(1).map_or(0, |row| row.sequence) + 1;
        let mut events = Vec::new();
        for _ in 0..rng.random_range(1..4) {
            let producer = producer(rng.random_range(0..5));
            if rng.random_bool(0.4) {
                events.push(Event::Detach {
                    producer,
                    at: sequence.into(),
                });
                continue;
            }
            push_attach_events(rng, &mut events, producer, 1);
        }
        if rng.random_bool(0.3) {
            let topic = TOPICS[rng.random_range(0..TOPICS.len())].into();
            events.push(Event::DeleteTopic { topic });
        }
        apply(&mut db, 1, sequence, events);
        for topic in TOPICS {
            let views = db.producers(topic, QUERY_CONTEXT).into_iter().flatten();
            let listed = views.map(|view| (topic.into(), view.id.broadcast_address.clone()));
            self.ever_listed.borrow_mut().extend(listed);
        }
    }
}

impl RegistrySource for ChangingSource {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        let result = query(&self.db.borrow());
        self.apply_random_change();
        result
    }
}

fn producer(host: usize) -> ProducerId {
    ProducerId {
        broadcast_address: format!("h{host}"),
        tcp_port: 4150,
    }
}

fn id_of(nsqd: &Producer) -> ProducerId {
    ProducerId {
        broadcast_address: nsqd.broadcast_address.clone(),
        tcp_port: nsqd.tcp_port,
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
fn push_attach_events(
    rng: &mut StdRng,
    events: &mut Vec<Event>,
    producer: ProducerId,
    member: u64,
) {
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
        at: rng.random_range(0..9),
    });
    for _ in 0..rng.random_range(0..8) {
        let channel = format!("c{}", rng.random_range(0..4));
        events.push(Event::Claim {
            producer: producer.clone(),
            topic: TOPICS[rng.random_range(0..TOPICS.len())].into(),
            channel: rng.random_bool(0.7).then_some(channel),
        });
    }
    events.push(Event::SetActive {
        producer,
        active: rng.random_bool(0.8),
    });
}

fn random_registry(seed: u64) -> RegistrationDb {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut db = RegistrationDb::new();
    for member in 1..=3 {
        let mut events = Vec::new();
        for host in 0..rng.random_range(0..5) {
            push_attach_events(&mut rng, &mut events, producer(host), member);
        }
        let topic = TOPICS[rng.random_range(0..TOPICS.len())].to_string();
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
fn write_with_page_size(
    listing: &Listing,
    source: &impl RegistrySource,
    size: usize,
) -> Option<String> {
    let no_pending = PendingRegistrations::default();
    let mut registry = RegistryView::new(source, &no_pending, QUERY_CONTEXT);
    (registry.names_per_page, registry.producers_per_page) = (size, size);
    let mut body = Vec::new();
    listing.write(&registry, None, &mut body).ok()?;
    Some(String::from_utf8(body).unwrap())
}

/// Parses the response, which must be the same for all page sizes, and exactly the JSON of its declared type.
fn parse_response<T>(listing: &Listing, db: &RegistrationDb) -> Option<T>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    let whole = write_with_page_size(listing, db, 100)?;
    for size in [1, 2] {
        let paged = write_with_page_size(listing, db, size).unwrap();
        assert_eq!(paged, whole, "{listing:?}");
    }
    let parsed = serde_json::from_str(&whole).unwrap();
    assert_eq!(serde_json::to_string(&parsed).unwrap(), whole);
    Some(parsed)
}

fn coverage(db: &RegistrationDb, only: Option<(&str, &str)>, names_per_page: usize) -> Coverage {
    let no_pending = PendingRegistrations::default();
    let mut registry = RegistryView::new(db, &no_pending, QUERY_CONTEXT);
    registry.names_per_page = names_per_page;
    let ((topic, channel), mut body) = (only.unzip(), Vec::new());
    registry.write_coverage(topic, channel, &mut body).unwrap();
    serde_json::from_slice(&body).unwrap()
}

#[test]
fn coverage_and_gaps_name_the_same_nsqds() {
    let (no_pending, mut incomplete) = (PendingRegistrations::default(), 0);
    for db in (0..60).map(random_registry) {
        let registry = RegistryView::new(&db, &no_pending, QUERY_CONTEXT);
        let lacking = |topic: &str, channel: &str| {
            let gaps = registry.gaps(GapFilter {
                topic: Some(topic.into()),
                channel: Some(channel.into()),
                producer: None,
            });
            Vec::from_iter(gaps.into_iter().flat_map(|gap| gap.examples))
        };
        let topics = coverage(&db, None, 2).topics;
        assert!(topics.keys().eq(db.topics()));
        for (topic, channels) in topics {
            assert!(channels.keys().eq(db.channels(&topic).unwrap()));
            let nsqds = lacking(&topic, "on-no-nsqd").len();
            for (channel, counted) in channels {
                let expected = lacking(&topic, &channel);
                assert_eq!(counted.missing, expected.len());
                assert_eq!(counted.present + counted.missing, nsqds);
                assert_eq!(counted.missing_on, None);
                let named = coverage(&db, Some((&topic, &channel)), 2);
                assert_eq!(named.topics[&topic][&channel].missing_on, Some(expected));
                incomplete += counted.missing;
            }
        }
    }
    assert!(incomplete > 0);
}

#[test]
fn coverage_counts_each_nsqd_once_across_pages_and_members() {
    let mut db = RegistrationDb::new();
    for member in 1..=2 {
        let events = (0..600).flat_map(|host| {
            let attach = Event::Attach {
                producer: producer(host),
                remote_address: format!("h{host}:{member}"),
                info: PeerInfo::default(),
                at: 0,
            };
            // Only the second member knows of the channel, which every third nsqd has.
            let claim = Event::Claim {
                producer: producer(host),
                topic: "a".into(),
                channel: (member == 2 && host % 3 == 0).then(|| "c".into()),
            };
            [attach, claim]
        });
        apply(&mut db, member, 1, events.collect());
    }
    let counted = &coverage(&db, None, 100).topics["a"]["c"];
    assert_eq!((counted.present, counted.missing), (200, 400));
    let named = &coverage(&db, Some(("a", "c")), 100).topics["a"]["c"];
    assert_eq!((named.present, named.missing), (200, 400));
}

#[test]
fn the_steps_of_a_coverage_scan_are_bounded_and_follow_the_claims() {
    // Each nsqd has its own channels.
    for (hosts, channels_per_host, expected_steps) in [(1_000, 1, 2), (2, 4_500, 3)] {
        let mut db = RegistrationDb::new();
        let name = |host, number| format!("c{host}-{number}");
        for host in 0..hosts {
            let attach = Event::Attach {
                producer: producer(host),
                remote_address: String::new(),
                info: PeerInfo::default(),
                at: 0,
            };
            let claims = (0..channels_per_host).map(|number| Event::Claim {
                producer: producer(host),
                topic: "a".into(),
                channel: Some(name(host, number)),
            });
            apply(
                &mut db,
                1,
                host as u64 + 1,
                [attach].into_iter().chain(claims).collect(),
            );
        }
        let mut scan = raftlookupd_raft::storage::registry::db::CoverageScan::default();
        assert_eq!((1..100).find(|_| scan.step(&db, "a")), Some(expected_steps));
        assert_eq!(scan.topic_nsqds(), hosts);
        assert!(
            db.channels("a")
                .unwrap()
                .all(|channel| scan.channel_nsqds(channel) == 1)
        );
    }
}

#[test]
fn responses_do_not_depend_on_the_page_size() {
    for seed in 0..60 {
        let db = random_registry(seed);
        parse_response::<Registrations>(&Listing::Debug, &db).unwrap();
        let nodes: Nodes = parse_response(&Listing::Nodes, &db).unwrap();
        let all: Topics = parse_response(&Listing::Topics, &db).unwrap();
        assert!(db.topics().eq(&all.topics), "seed {seed}");
        for topic in TOPICS {
            let known: Channels = parse_response(&Listing::Channels(topic.into()), &db).unwrap();
            let channels = db.channels(topic).into_iter().flatten();
            assert!(channels.eq(&known.channels), "seed {seed}, {topic}");
            let found = parse_response::<Lookup>(&Listing::Lookup(topic.into()), &db);
            assert_eq!(found.is_some(), db.channels(topic).is_some());
            let found = found.unwrap_or_default();
            assert_eq!(found.channels, known.channels);

            let hosts = || found.producers.iter().map(|nsqd| &nsqd.broadcast_address);
            let listed = db.producers(topic, QUERY_CONTEXT).into_iter().flatten();
            let listed = listed.map(|view| &view.id.broadcast_address);
            assert!(hosts().eq(listed), "seed {seed}");
            let nodes = nodes.producers.iter().filter(|node| {
                let mut topics = node.topics.iter().zip(&node.tombstones);
                topics.any(|(name, tombstoned)| name == topic && !tombstoned)
            });
            let nodes = nodes.map(|node| &node.producer.broadcast_address);
            assert!(hosts().eq(nodes), "seed {seed}");
        }
    }
}

/// A response must be well-formed, and must not contain anything that was never true.
#[test]
fn responses_stay_valid_if_the_registry_changes_between_pages_sampled() {
    for seed in 0..sample::count(15, 60) {
        let assert_was_listed = |source: &ChangingSource, topic: &str, nsqd: &Producer| {
            let pair = (topic.to_string(), nsqd.broadcast_address.clone());
            let ever_listed = source.ever_listed.borrow();
            assert!(ever_listed.contains(&pair), "seed {seed}, {pair:?}");
        };
        let source = ChangingSource::new(seed);
        let topic = TOPICS[seed as usize % TOPICS.len()];
        if let Some(response) = write_with_page_size(&Listing::Lookup(topic.into()), &source, 1) {
            for nsqd in serde_json::from_str::<Lookup>(&response).unwrap().producers {
                assert_was_listed(&source, topic, &nsqd);
            }
        }
        let source = ChangingSource::new(seed);
        let response = write_with_page_size(&Listing::Nodes, &source, 1).unwrap();
        for node in serde_json::from_str::<Nodes>(&response).unwrap().producers {
            assert_eq!(node.tombstones.len(), node.topics.len());
            for topic in &node.topics {
                assert_was_listed(&source, topic, &node.producer);
            }
        }
        let response =
            write_with_page_size(&Listing::Debug, &ChangingSource::new(seed), 1).unwrap();
        serde_json::from_str::<Registrations>(&response).unwrap();
    }
}

/// Pending registrations are found before the registry is read, so some of them may have been committed since.
#[test]
fn pending_registrations_are_merged_in_order_and_only_once() {
    let names = |names: &[&str]| names.iter().map(|name| Arc::from(*name)).collect();
    let nsqd = |number| {
        let producer = OwnedProducer {
            id: producer(number),
            remote_address: String::new(),
            info: PeerInfo::default(),
            attached_at: 0,
        };
        let topics = TOPICS.map(|topic| (Arc::from(topic), false)).into();
        (producer.id.clone(), PendingNsqd { producer, topics })
    };
    let pending = PendingRegistrations {
        topics: names(&["0", "a.b", "aa", "z"]),
        channels: names(&["0", "c1", "z"]),
        nsqds: [0, 1, 99].map(nsqd).into(),
        ..PendingRegistrations::new()
    };
    for seed in 0..60 {
        let db = random_registry(seed);
        let merged = |listing: Listing| listing.to_bytes(&db, &pending, QUERY_CONTEXT).unwrap().0;
        let union = |listed: Vec<&str>, pending: &BTreeSet<Arc<str>>| -> Vec<String> {
            let names = listed.into_iter().chain(pending.iter().map(|name| &**name));
            Vec::from_iter(BTreeSet::from_iter(names.map(String::from)))
        };
        let topics: Topics = serde_json::from_slice(&merged(Listing::Topics)).unwrap();
        assert_eq!(topics.topics, union(db.topics().collect(), &pending.topics));

        let lookup: Lookup = serde_json::from_slice(&merged(Listing::Lookup("a".into()))).unwrap();
        let channels = db.channels("a").into_iter().flatten().collect();
        assert_eq!(lookup.channels, union(channels, &pending.channels));
        let nodes: Nodes = serde_json::from_slice(&merged(Listing::Nodes)).unwrap();
        for id in pending.nsqds.keys() {
            let listed = lookup.producers.iter().filter(|nsqd| id_of(nsqd) == *id);
            assert_eq!(listed.count(), 1, "seed {seed}");
            let is_match = |node: &&ListedNsqd| id_of(&node.producer) == *id;
            let found = Vec::from_iter(nodes.producers.iter().filter(is_match));
            assert_eq!(found.len(), 1, "seed {seed}");
            let topics = found[0].topics.iter();
            assert!(topics.eq(BTreeSet::from(TOPICS)), "seed {seed}");
        }
    }
}

#[test]
fn a_producer_is_written_as_the_serializer_writes_it() {
    let others = ['\u{9b}', '\u{e9}', '\u{202e}'];
    for character in ('\0'..='\u{7f}').chain(others) {
        let text = |field: &str| format!("{field}{character}");
        let nsqd = OwnedProducer {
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
        serialized.write_json(&Producer::from(nsqd.view()));
        assert_eq!(written, serialized, "{character:?}");
    }
}

#[test]
fn hidden_and_disconnected_nsqds_are_omitted_and_doubtful_ones_come_last() {
    let mut checked = 0;
    for db in (0..200).map(random_registry) {
        let producers = db.producers("a", QUERY_CONTEXT).into_iter().flatten();
        let ids: Vec<ProducerId> = producers.map(|view| view.id.clone()).collect();
        let [ended, unknown, hidden, rest @ ..] = &ids[..] else {
            continue;
        };
        let pending = PendingRegistrations {
            hidden: [(hidden.clone(), ["a".into()].into())].into(),
            disconnected: [ended.clone()].into(),
            doubtful: [unknown.clone()].into(),
            ..PendingRegistrations::new()
        };
        let body = |listing: Listing| listing.to_bytes(&db, &pending, QUERY_CONTEXT).unwrap().0;
        let lookup: Lookup = serde_json::from_slice(&body(Listing::Lookup("a".into()))).unwrap();
        let expected = rest.iter().chain([unknown]).cloned();
        assert!(lookup.producers.iter().map(id_of).eq(expected));
        let nodes: Nodes = serde_json::from_slice(&body(Listing::Nodes)).unwrap();
        let mut nodes = nodes.producers.iter();
        assert!(nodes.clone().all(|node| id_of(&node.producer) != *ended));
        let node = nodes.find(|node| id_of(&node.producer) == *hidden).unwrap();
        assert!(node.topics.iter().all(|topic| topic != "a"));
        checked += 1;
    }
    assert!(checked > 0);
}

/// Text that looks like the JSON around it, of very different lengths.
fn hostile_text(rng: &mut StdRng) -> String {
    let parts = [
        "},{",
        "\"",
        "\\",
        "]}",
        "{\"remote_address\":",
        "\n",
        "é",
        "\u{2028}",
    ];
    let part = parts[rng.random_range(0..parts.len())];
    part.repeat(rng.random_range(0..4_usize).pow(3))
}

/// Returns a registry and pending registrations for the topic `a`, with the ports of the nsqds that are connected.
fn site_with_hostile_names(
    rng: &mut StdRng,
) -> (RegistrationDb, PendingRegistrations, BTreeSet<i64>) {
    let (mut db, mut pending) = (RegistrationDb::new(), PendingRegistrations::new());
    let (mut events, mut connected, mut absent) = (Vec::new(), BTreeSet::new(), Vec::new());
    let has_pending = rng.random_bool(0.5);
    events.push(Event::CreateTopic { topic: "a".into() });
    for tcp_port in 0..rng.random_range(0..9) {
        let id = ProducerId {
            broadcast_address: hostile_text(rng),
            tcp_port,
        };
        let info = PeerInfo {
            hostname: hostile_text(rng),
            ..PeerInfo::default()
        };
        let state = rng.random_range(0..if has_pending { 6 } else { 3 });
        match state {
            0 | 1 => drop(connected.insert(tcp_port)),
            2 => absent.push(id.clone()),
            3 => drop(pending.doubtful.insert(id.clone())),
            4 => drop(pending.disconnected.insert(id.clone())),
            _ => {
                connected.insert(tcp_port);
                let producer = OwnedProducer {
                    id: id.clone(),
                    remote_address: String::new(),
                    info,
                    attached_at: 0,
                };
                pending.nsqds.insert(
                    id,
                    PendingNsqd {
                        producer,
                        topics: Default::default(),
                    },
                );
                continue;
            }
        }
        events.push(Event::Attach {
            producer: id.clone(),
            remote_address: String::new(),
            info,
            at: 1,
        });
        events.push(Event::Claim {
            producer: id,
            topic: "a".into(),
            channel: None,
        });
    }
    for id in absent {
        // Once the owner reports anything, it also names the absent nsqds that have no session.
        if !pending.nsqds.is_empty() || !pending.doubtful.is_empty() {
            pending.doubtful.insert(id.clone());
        }
        events.push(Event::Vacate {
            producer: id,
            at: 2.into(),
        });
    }
    apply(&mut db, 1, 1, events);
    (db, pending, connected)
}

#[test]
fn a_rotated_lookup_has_the_same_nsqds_and_begins_at_each_connected_one() {
    let concat = |body: BuiltBody| {
        let bytes = Vec::from_iter(body.slices(0..usize::MAX).flatten().copied());
        assert_eq!(bytes.len() as u64, body.length());
        bytes
    };
    let mut rotations = 0;
    for seed in 0..200 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (db, pending, connected) = site_with_hostile_names(rng);
        let mut registry = RegistryView::new(&db, &pending, QUERY_CONTEXT);
        registry.producers_per_page = rng.random_range(1..5);
        let mut stable = Vec::new();
        let validity = Listing::Lookup("a".into()).write(&registry, None, &mut stable);
        let chunks = stable
            .chunks(rng.random_range(1..400))
            .map(|chunk| chunk.to_vec().into());
        let body = ListingBody::new(Vec::from_iter(chunks).into(), validity.unwrap().as_ref());
        assert_eq!(
            concat(body.clone().in_order(Order::Stable)),
            stable,
            "seed {seed}"
        );

        let stable: serde_json::Value = serde_json::from_slice(&stable).unwrap();
        let ports = stable["producers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|nsqd| nsqd["tcp_port"].as_i64().unwrap());
        assert_eq!(
            BTreeSet::from_iter(ports.take(connected.len())),
            connected,
            "seed {seed}"
        );
        assert_eq!(body.offsets.len(), connected.len() + 1, "seed {seed}");
        for index in 0..connected.len() {
            let mut expected = stable.clone();
            expected["producers"].as_array_mut().unwrap()[..connected.len()].rotate_left(index);
            let rotated = concat(body.clone().beginning_at(index));
            let rotated: serde_json::Value = serde_json::from_slice(&rotated).unwrap();
            assert_eq!(rotated, expected, "seed {seed}");
            rotations += index.min(1);
        }
    }
    assert!(rotations > 200, "{rotations}");
}

#[test]
fn each_connected_nsqd_comes_first_about_equally_often() {
    // The odds that a fair choice leaves these bounds are below one in 10^20.
    const DRAWS_PER_NSQD: usize = 1_000;
    for seed in 0..10 {
        let (db, pending, connected) = site_with_hostile_names(&mut StdRng::seed_from_u64(seed));
        let (bytes, validity) = Listing::Lookup("a".into())
            .to_bytes(&db, &pending, QUERY_CONTEXT)
            .unwrap();
        let body = ListingBody::new(vec![bytes.into()].into(), validity.as_ref());
        let mut counts = std::collections::BTreeMap::<Vec<u8>, usize>::new();
        for _ in 0..DRAWS_PER_NSQD * connected.len() {
            let rotated = body.clone().in_order(Order::Rotated);
            *counts
                .entry(Vec::from_iter(rotated.slices(0..usize::MAX)).concat())
                .or_default() += 1;
        }
        assert_eq!(counts.len(), connected.len(), "seed {seed}");
        assert!(
            counts.values().all(|count| (650..1_350).contains(count)),
            "seed {seed}: {:?}",
            counts.values()
        );
    }
}
