//! Measures applying events and querying, by the size of the registry.
#![allow(missing_docs)] // criterion's macros make items without
#![allow(clippy::expect_used)] // a benchmark says what it expects

mod support;

use std::hint::black_box;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raftlookupd_storage::event::Event;

use support::{CHANNELS_PER_TOPIC, QUERY_CONTEXT, claims, producer, registry, topic};

/// The topics of a small, a medium and a large registry.
const TOPIC_COUNTS: [usize; 3] = [10, 1_000, 20_000];

/// The number of topics that one proposal claims.
const TOPICS_PER_PROPOSAL: usize = 20;

fn apply(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(
        (TOPICS_PER_PROPOSAL * CHANNELS_PER_TOPIC) as u64,
    ));
    for topics in TOPIC_COUNTS {
        let (mut db, mut proposals) = registry(topics);
        // Together they leave the registry as it was: one releases what the other claims.
        let release = |topic| Event::Release {
            producer: producer(0),
            topic,
            channel: None,
        };
        let new = topics..topics + TOPICS_PER_PROPOSAL;
        group.bench_function(BenchmarkId::new("claims and releases", topics), |bencher| {
            bencher.iter_batched(
                || {
                    let mut events = claims(0, new.clone());
                    events.extend(new.clone().map(topic).map(release));
                    proposals.next(events)
                },
                |proposal| db.apply(&proposal),
                BatchSize::SmallInput,
            );
        });
        let (mut db, mut proposals) = registry(topics);
        let existing = 0..TOPICS_PER_PROPOSAL.min(topics);
        group.bench_function(
            BenchmarkId::new("claims already there", topics),
            |bencher| {
                bencher.iter_batched(
                    || proposals.next(claims(0, existing.clone())),
                    |proposal| db.apply(&proposal),
                    BatchSize::SmallInput,
                );
            },
        );
    }
    group.finish();
}

fn query(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("query");
    for topics in TOPIC_COUNTS {
        let (db, _) = registry(topics);
        let name = topic(topics / 2);
        group.bench_function(BenchmarkId::new("producers", topics), |bencher| {
            bencher.iter(|| {
                let producers = db.producers(black_box(&name), QUERY_CONTEXT);
                producers.map(Iterator::count)
            });
        });
        group.bench_function(BenchmarkId::new("channels", topics), |bencher| {
            bencher.iter(|| db.channels(black_box(&name)).map(Iterator::count));
        });
        group.bench_function(BenchmarkId::new("topics", topics), |bencher| {
            bencher.iter(|| db.topics().map(str::len).sum::<usize>());
        });
        let nsqd = producer(0);
        group.bench_function(BenchmarkId::new("is_recorded", topics), |bencher| {
            bencher.iter(|| db.is_claim_recorded(1, &nsqd, black_box(&name), Some("channel-0")));
        });
    }
    group.finish();
}

criterion_group!(benches, apply, query);
criterion_main!(benches);
