//! Measures serializing lookup responses as JSON.
#![allow(missing_docs)] // criterion's macros generate undocumented items
#![allow(clippy::expect_used)] // a benchmark may panic

mod support;

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raftlookupd::http::listing::Listing;
use raftlookupd::nsqd::owner::PendingRegistrations;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::RegistrationDb;

use support::{ProposalBuilder, QUERY_CONTEXT, attach, producer, topic};

/// Creates a registry in which these nsqds have all topics, with two channels each.
fn build_registry(nsqds: u64, topics: usize) -> RegistrationDb {
    let (mut db, mut proposals) = (RegistrationDb::new(), ProposalBuilder::default());
    for nsqd in 0..nsqds {
        let mut events = vec![attach(nsqd)];
        for number in 0..topics {
            events.extend(["billing", "archive"].map(|channel| Event::Claim {
                producer: producer(nsqd),
                topic: topic(number),
                channel: Some(channel.into()),
            }));
        }
        db.apply(&proposals.next(events))
            .expect("rows can be encoded");
    }
    db
}

fn encode(listing: &Listing, db: &RegistrationDb) -> Vec<u8> {
    let no_pending = PendingRegistrations::default();
    let written = black_box(listing).to_bytes(db, &no_pending, QUERY_CONTEXT);
    let (body, _) = written.expect("the topic is listed");
    body
}

fn bench_lookup(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("lookup");
    let lookup = Listing::Lookup(topic(0));
    for nsqds in [1, 10, 100] {
        let db = build_registry(nsqds, 1);
        group.throughput(Throughput::Bytes(encode(&lookup, &db).len() as u64));
        group.bench_function(BenchmarkId::new("producers", nsqds), |bencher| {
            bencher.iter(|| encode(&lookup, &db));
        });
    }
    group.finish();
}

fn bench_nodes(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("nodes");
    for topics in [10, 1_000, 20_000] {
        let db = build_registry(10, topics);
        group.throughput(Throughput::Bytes(encode(&Listing::Nodes, &db).len() as u64));
        group.bench_function(BenchmarkId::new("topics", topics), |bencher| {
            bencher.iter(|| encode(&Listing::Nodes, &db));
        });
    }
    group.finish();
}

criterion_group!(benches, bench_lookup, bench_nodes);
criterion_main!(benches);
