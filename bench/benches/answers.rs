//! Measures serializing lookup responses as JSON.
#![allow(missing_docs)] // criterion's macros generate undocumented items
#![allow(clippy::expect_used)] // a benchmark may panic

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raftlookupd::http::listing::Listing;
use raftlookupd::nsqd::owner::PendingRegistrations;
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};

const QUERY_CONTEXT: QueryContext = QueryContext {
    now: 1_700_000_000_000,
    tombstone_lifetime_ms: 45_000,
    away_timeout_ms: 300_000,
};

/// Creates a registry in which these nsqds have all topics, with two channels each.
fn build_registry(nsqds: u64, topics: usize) -> RegistrationDb {
    let mut db = RegistrationDb::new();
    for number in 0..nsqds {
        let host = format!("nsqd-{number}.example.org");
        let producer = ProducerId {
            broadcast_address: host.clone(),
            tcp_port: 4150,
        };
        let mut events = vec![Event::Attach {
            producer: producer.clone(),
            remote_address: format!("10.0.0.{number}:40000"),
            info: PeerInfo {
                hostname: host,
                http_port: 4151,
                version: "1.3.0".into(),
                ..PeerInfo::default()
            },
            at: 1_700_000_000_000,
        }];
        for topic in 0..topics {
            events.extend(["billing", "archive"].map(|channel| Event::Claim {
                producer: producer.clone(),
                topic: format!("topic-{topic:05}"),
                channel: Some(channel.into()),
            }));
        }
        let batch = MemberBatch {
            member: 1,
            incarnation: 1,
            sequence: number + 1,
            at: 0,
            events,
        };
        let proposal = Proposal {
            batches: vec![batch],
            ..Proposal::default()
        };
        db.apply(&proposal).expect("rows can be encoded");
    }
    db
}

fn bench_lookup(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("lookup");
    for nsqds in [1, 10, 100] {
        let db = build_registry(nsqds, 1);
        let lookup = Listing::Lookup("topic-00000".into());
        let encode = || {
            let (body, _) = black_box(&lookup)
                .to_bytes(&db, &PendingRegistrations::default(), QUERY_CONTEXT)
                .expect("a topic");
            body
        };
        group.throughput(Throughput::Bytes(encode().len() as u64));
        group.bench_function(BenchmarkId::new("producers", nsqds), |bencher| {
            bencher.iter(encode);
        });
    }
    group.finish();
}

fn bench_nodes(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("nodes");
    for topics in [10, 1_000, 20_000] {
        let db = build_registry(10, topics);
        let encode = || {
            let (body, _) = Listing::Nodes
                .to_bytes(&db, &PendingRegistrations::default(), QUERY_CONTEXT)
                .expect("a list");
            body
        };
        group.throughput(Throughput::Bytes(encode().len() as u64));
        group.bench_function(BenchmarkId::new("topics", topics), |bencher| {
            bencher.iter(encode);
        });
    }
    group.finish();
}

criterion_group!(benches, bench_lookup, bench_nodes);
criterion_main!(benches);
