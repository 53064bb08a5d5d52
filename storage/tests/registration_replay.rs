//! Replays recorded proposals, and compares the registry's state hash after each.
//!
//! Members of different versions apply the same log, so the effect of an event may never change: neither its rules, nor
//! the limits that decide where it stops. `fixtures/proposals/` has one file per scenario. If this test fails, restore
//! the old behaviour. A new effect needs a new kind of event, and that needs its own file: add a scenario, and record
//! it with
//!
//! ```sh
//! cargo test -p raftlookupd-storage --test all registration_replay -- --ignored
//! ```
//!
//! Files that exist are never written again.

use std::path::{Path, PathBuf};

use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::event::{Event, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{MemberId, Requester};
use raftlookupd_storage::rows::Row;

use crate::registration_db::fixture::*;

/// A name, and the function that makes the proposals.
type Scenario = (&'static str, fn(&mut Fixture));

const SCENARIOS: [Scenario; 8] = [
    ("steps", record_steps),
    ("restarts", record_restarts),
    ("deletions", record_deletions),
    ("retention", record_retention),
    ("history", record_history),
    ("seconds", record_seconds),
    ("mixture", record_mixture),
    ("declarations", record_declarations),
];

/// The maximum time between two clock ticks that counts.
const MAX_TICK_MS: u64 = 60_000;

/// The proposals, and the combined state hashes after them.
type FixtureContents = (Vec<Proposal>, u128);

fn path(scenario: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/proposals");
    dir.join(scenario)
}

fn replay(db: &mut RegistrationDb, proposals: &[Proposal]) -> u128 {
    proposals.iter().fold(0, |hashes: u128, proposal| {
        db.apply(proposal).unwrap();
        hashes.rotate_left(7) ^ db.state_hash()
    })
}

#[test]
fn recorded_proposals_produce_the_recorded_state_hashes() {
    for (scenario, _) in SCENARIOS {
        let bytes = std::fs::read(path(scenario)).unwrap();
        let (proposals, expected): FixtureContents = decode("recorded proposals", &bytes).unwrap();
        let mut db = RegistrationDb::new();
        assert_eq!(replay(&mut db, &proposals), expected, "{scenario}");
        // Events update the hash row by row, whereas a restart computes it from what is stored.
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        store.checkpoint().install(&db, b"").unwrap();
        let reloaded = store.checkpoint().load().expect(scenario).unwrap();
        assert_eq!(reloaded.db.state_hash(), db.state_hash(), "{scenario}");
    }
}

#[test]
#[ignore = "writes into tests/fixtures"]
fn record() {
    for (scenario, record) in SCENARIOS {
        if path(scenario).exists() {
            continue;
        }
        let mut recorder = Fixture::new();
        (recorder.now, recorder.checks_restarts) = (1_000_000, false);
        // Begins the history.
        recorder.tick_clock(MAX_TICK_MS, 0);
        record(&mut recorder);
        let proposals = recorder.proposals;
        let hashes = replay(&mut RegistrationDb::new(), &proposals);
        let recorded: FixtureContents = (proposals, hashes);
        let bytes = encode("recorded proposals", &recorded).unwrap();
        std::fs::create_dir_all(path(scenario).parent().unwrap()).unwrap();
        std::fs::write(path(scenario), bytes).unwrap();
    }
}

/// Expires a producer, or a name that it has released.
fn expire(recorder: &mut Fixture, choice: usize) {
    let ended = recorder.db.rows().filter_map(|row| match row {
        Row::Producer(_, row) => Some(Event::Expire {
            producer: row.id,
            ended: row.ended?,
        }),
        _ => None,
    });
    let events: Vec<Event> = ended.chain(recorder.name_expiries()).collect();
    if let Some(event) = events.get(choice % events.len().max(1)) {
        recorder.apply_leader_event(event.clone());
    }
}

/// Removes claims that are too many for one event.
fn record_steps(recorder: &mut Fixture) {
    for (host, suffix) in [("h1", ""), ("h2", "#ephemeral")] {
        let channels = (0..2_300).map(|channel| format!("{channel}{suffix}"));
        let mut events = vec![attach(host, recorder.now)];
        events.extend(channels.map(|channel| claim(host, ("t", Some(&channel)))));
        recorder.apply(1, events);
    }
    recorder.apply(1, vec![release("h1", ("t", None))]);
    recorder.sweep();
    recorder.apply(1, vec![detach("h2", recorder.now)]);
    recorder.sweep();
}

/// Restarts members that have attachments, and expires those of absent ones.
fn record_restarts(recorder: &mut Fixture) {
    for restart in 0..300 {
        recorder.now += 1_000 + restart;
        recorder.apply(1, vec![attach(&format!("h{restart}"), recorder.now)]);
        recorder.restart(1);
    }
    // Because of clock skew, a member may be known to be alive slightly after a session has ended elsewhere.
    for (number, later) in (1_000..).zip([0, 499, 500, 501, 1_000]) {
        let host = &format!("h{number}");
        for member in [2, 3] {
            let events = vec![attach(host, recorder.now), claim(host, ("t", None))];
            recorder.apply(member, events);
        }
        recorder.now += 10_000;
        let ended = recorder.now;
        recorder.apply(2, vec![detach(host, ended)]);
        recorder.away(3, ended + later);
        recorder.apply_leader_event(Event::Expire {
            producer: producer(host),
            ended: ended.into(),
        });
        recorder.restart(3);
    }
}

/// Deletes channels at several members, and more than are remembered.
fn record_deletions(recorder: &mut Fixture) {
    for (channel, later) in [14_999, 15_000, 15_001].into_iter().enumerate() {
        let channel = format!("x{channel}");
        recorder.apply(1, create_and_delete("t", &channel));
        recorder.now += later;
        recorder.apply(2, vec![delete("t", Some(&channel))]);
    }
    for part in 0..42 {
        let channels = (0..100).map(|channel| (part * 100 + channel).to_string());
        let both = |name: String| create_and_delete("t", &name);
        recorder.apply(1, channels.flat_map(both).collect());
    }
    // Later, each deletion forgets some of them.
    recorder.now += 15_001;
    for channel in ["y", "z"] {
        recorder.apply(1, create_and_delete("t", channel));
    }
}

/// Removes names without producers, more than one event may remove.
fn record_retention(recorder: &mut Fixture) {
    let names: Vec<String> = (0..1_100).map(|topic| topic.to_string()).collect();
    recorder.apply(1, names.iter().map(|topic| create(topic, None)).collect());
    let names = names.into_iter().map(|topic| (topic, None)).collect();
    recorder.apply_leader_event(Event::UpdateIdle { names });
    for _ in 0..25 {
        recorder.now += 20_000;
        recorder.tick_clock(MAX_TICK_MS, 30_000);
    }
}

/// Fills the history's quota of each kind, and exceeds its rate limit.
fn record_history(recorder: &mut Fixture) {
    let many = |count: usize, event: &dyn Fn(usize, u64) -> Event, recorder: &mut Fixture| {
        for part in 0..count.div_ceil(16) {
            recorder.now += 1_000;
            let now = recorder.now;
            let events = (0..16).map(|number| event(part * 16 + number, now));
            recorder.apply(1, events.collect());
        }
    };
    many(
        3_050,
        &|number, _| create(&number.to_string(), None),
        recorder,
    );
    let connect = |number: usize, now| match number % 2 {
        0 => attach("h1", now),
        _ => detach("h1", now),
    };
    many(2_050, &connect, recorder);
    let administer = |number: usize, _| Event::AdminAction {
        change: number.to_string(),
    };
    many(1_050, &administer, recorder);
    for _ in 0..1_050 {
        recorder.restart(2);
    }
    recorder.now += 1_000;
    let same_second = (0..40).map(|topic| create(&format!("same{topic}"), None));
    recorder.apply(1, same_second.collect());
}

/// Exceeds the history's rate limit, at times that do not fall on full seconds.
fn record_seconds(recorder: &mut Fixture) {
    for step in 0..60 {
        recorder.now += 137;
        let events = (0..7).map(|topic| create(&format!("{step}-{topic}"), None));
        recorder.apply(1, events.collect());
    }
}

/// Applies all kinds of events at random.
fn record_mixture(recorder: &mut Fixture) {
    const TOPICS: [&str; 4] = ["a", "b", "c", "d#ephemeral"];
    const CHANNELS: [&str; 3] = ["x", "y", "z#ephemeral"];
    let mut state = 1_u64;
    let mut below = |limit: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 20) as usize % limit
    };
    for _ in 0..4_000 {
        recorder.now += [0, 10, 300, 700, 5_000][below(5)];
        let now = recorder.now;
        let (member, number) = (1 + below(3) as MemberId, below(5));
        let host = &format!("h{number}");
        let topic = TOPICS[below(4)];
        let channel = [None, Some(CHANNELS[below(3)])][below(2)];
        let event = match below(40) {
            0..6 => attach(host, now),
            6..17 => claim(host, (topic, channel)),
            17..21 => release(host, (topic, channel)),
            21 => detach(host, now),
            22 => vacate(host, now),
            23 => set_active(host, below(2) == 0),
            24 => create(topic, None),
            25 => delete(topic, None),
            26 => create(topic, Some(CHANNELS[below(3)])),
            27 => delete(topic, Some(CHANNELS[below(3)])),
            28 => tombstone(topic, &format!("{host}:4151"), now),
            29 => pin((topic, channel), below(2) == 0),
            30 => Event::AdminAction {
                change: topic.into(),
            },
            31 => {
                let client = Requester {
                    address: String::from("10.0.0.2:6000"),
                    token: None,
                };
                let events = vec![Event::RequestedBy { client }, delete(topic, None)];
                recorder.apply(member, events);
                continue;
            }
            other => {
                match other {
                    32 => recorder.restart(member),
                    33 | 34 => recorder.away(member, now.saturating_sub(below(5_000) as u64)),
                    35 | 36 => expire(recorder, below(100)),
                    37 => recorder.apply_leader_event(Event::UpdateIdle {
                        names: vec![(topic.into(), channel.map(Into::into))],
                    }),
                    38 => recorder.tick_clock(MAX_TICK_MS, [0, 20_000][below(2)]),
                    _ => recorder.apply_leader_event(Event::Sweep),
                }
                continue;
            }
        };
        recorder.apply(member, vec![event]);
    }
    recorder.apply_leader_event(Event::RemoveMember { member: 3 });
    recorder.sweep();
}

/// Two sets declare names and withdraw them, while the retention removes what neither keeps.
fn record_declarations(recorder: &mut Fixture) {
    for (set, channel, declared) in [
        ("shop", Some("billing"), true),
        ("mail", Some("billing"), true),
        ("shop", None, true),
        ("shop", Some("billing"), false),
        ("mail", Some("unknown"), false),
        ("mail", Some("billing"), false),
        ("shop", None, false),
    ] {
        recorder.apply(1, vec![declare(set, ("orders", channel), declared)]);
        let (names, _) = recorder.db.unmarked_idle_names_after(None, 100);
        recorder.apply_leader_event(Event::UpdateIdle { names });
        recorder.now += 2_000;
        recorder.tick_clock(MAX_TICK_MS, 1_000);
    }
    assert_eq!(recorder.db.topics().len(), 0);
}
