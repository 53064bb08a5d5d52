//! Measures parsing the commands of an nsqd.
#![allow(missing_docs)] // criterion's macros generate undocumented items
#![allow(clippy::expect_used)] // a benchmark may panic

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use raftlookupd::nsqd::protocol::Decoder;

/// About as many lines as one read of a connection returns.
const LINES_PER_READ: usize = 256;

/// The first bytes of a session.
fn identify_bytes() -> Vec<u8> {
    let body = br#"{"broadcast_address":"nsqd-1.example.org","hostname":"nsqd-1","tcp_port":4150,"http_port":4151,"version":"1.3.0"}"#;
    let length = u32::try_from(body.len()).expect("a short body");
    [b"  V1IDENTIFY\n", &length.to_be_bytes()[..], body].concat()
}

/// Parses input, and returns the number of actions.
fn decode(decoder: &mut Decoder, bytes: &[u8]) -> usize {
    decoder.receive(bytes);
    let mut actions = 0;
    while let Some(action) = decoder.next_action() {
        black_box(action);
        actions += 1;
    }
    actions
}

fn bench_protocol(criterion: &mut Criterion) {
    let identify = identify_bytes();
    criterion.bench_function("IDENTIFY", |bencher| {
        bencher.iter(|| decode(&mut Decoder::new(), black_box(&identify)));
    });

    let mut group = criterion.benchmark_group("lines");
    group.throughput(Throughput::Elements(LINES_PER_READ as u64));
    let registers =
        (0..LINES_PER_READ).map(|number| format!("REGISTER topic-{number:05} channel-1\n"));
    for (name, lines) in [
        ("REGISTER", registers.collect::<String>()),
        ("PING", "PING\n".repeat(LINES_PER_READ)),
    ] {
        let mut decoder = Decoder::new();
        decode(&mut decoder, &identify);
        group.bench_function(name, |bencher| {
            bencher.iter(|| decode(&mut decoder, black_box(lines.as_bytes())));
        });
    }
    group.finish();
}

criterion_group!(benches, bench_protocol);
criterion_main!(benches);
