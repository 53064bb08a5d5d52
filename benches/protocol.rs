//! Measures parsing the commands of an nsqd.
#![allow(missing_docs)] // criterion's macros generate undocumented items
#![allow(clippy::expect_used)] // a benchmark may panic

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use raftlookupd::nsqd::protocol::Decoder;

/// About as many lines as one read of a connection returns.
const LINES: usize = 256;

/// The first bytes of a session.
fn identify() -> Vec<u8> {
    let body = br#"{"broadcast_address":"nsqd-1.example.org","hostname":"nsqd-1","tcp_port":4150,"http_port":4151,"version":"1.3.0"}"#;
    let length = u32::try_from(body.len()).expect("a short body");
    [b"  V1IDENTIFY\n", &length.to_be_bytes()[..], body].concat()
}

/// Parses input, and returns the number of actions.
fn take(session: &mut Decoder, bytes: &[u8]) -> usize {
    session.receive(bytes);
    let mut actions = 0;
    while let Some(action) = session.next_action() {
        black_box(action);
        actions += 1;
    }
    actions
}

fn protocol(criterion: &mut Criterion) {
    let identify = identify();
    criterion.bench_function("IDENTIFY", |bencher| {
        bencher.iter(|| take(&mut Decoder::new(), black_box(&identify)));
    });

    let mut group = criterion.benchmark_group("lines");
    group.throughput(Throughput::Elements(LINES as u64));
    let registers = (0..LINES).map(|number| format!("REGISTER topic-{number:05} channel-1\n"));
    for (name, lines) in [
        ("REGISTER", registers.collect::<String>()),
        ("PING", "PING\n".repeat(LINES)),
    ] {
        let mut session = Decoder::new();
        take(&mut session, &identify);
        group.bench_function(name, |bencher| {
            bencher.iter(|| take(&mut session, black_box(lines.as_bytes())));
        });
    }
    group.finish();
}

criterion_group!(benches, protocol);
criterion_main!(benches);
