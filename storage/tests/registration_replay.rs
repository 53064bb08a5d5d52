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

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{MemberId, PeerInfo, ProducerId, Requester};
use raftlookupd_storage::rows::Row;

/// A name, and the function that makes the proposals.
type Scenario = (&'static str, fn(&mut Recorder));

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
        let mut recorder = Recorder::new();
        record(&mut recorder);
        let proposals = recorder.proposals;
        let hashes = replay(&mut RegistrationDb::new(), &proposals);
        let recorded: FixtureContents = (proposals, hashes);
        let bytes = encode("recorded proposals", &recorded).unwrap();
        std::fs::create_dir_all(path(scenario).parent().unwrap()).unwrap();
        std::fs::write(path(scenario), bytes).unwrap();
    }
}

/// Makes proposals, and applies them to learn their effect.
struct Recorder {
    proposals: Vec<Proposal>,
    db: RegistrationDb,
    now: u64,
    /// The last batch of each member.
    last_batches: BTreeMap<MemberId, (u64, u64)>,
}

impl Recorder {
    /// Begins with a history.
    fn new() -> Self {
        let mut recorder = Recorder {
            proposals: Vec::new(),
            db: RegistrationDb::new(),
            now: 1_000_000,
            last_batches: BTreeMap::new(),
        };
        recorder.tick_clock(0);
        recorder
    }

    fn propose(&mut self, proposal: Proposal) {
        self.db.apply(&proposal).unwrap();
        self.proposals.push(proposal);
    }

    fn apply_leader_event(&mut self, event: Event) {
        self.propose(Proposal {
            batches: Vec::new(),
            leader_events: vec![event],
        });
    }

    fn batch(&mut self, member: MemberId, events: Vec<Event>) {
        let (incarnation, sequence) = self.last_batches.entry(member).or_insert((1, 0));
        *sequence += 1;
        let batch = MemberBatch {
            member,
            incarnation: *incarnation,
            sequence: *sequence,
            at: self.now,
            events,
        };
        self.propose(Proposal {
            batches: vec![batch],
            leader_events: Vec::new(),
        });
    }

    fn restart(&mut self, member: MemberId) {
        let (incarnation, sequence) = self.last_batches.entry(member).or_insert((1, 0));
        (*incarnation, *sequence) = (*incarnation + 1, 0);
        self.batch(member, Vec::new());
    }

    fn away(&mut self, member: MemberId, last_heard: u64) {
        self.apply_leader_event(Event::Away {
            member,
            last_heard,
            at: self.now,
        });
    }

    fn tick_clock(&mut self, retention: u64) {
        self.apply_leader_event(Event::ClockTick {
            at: self.now,
            max_elapsed_ms: 60_000,
            retention_ms: retention,
        });
    }

    fn sweep(&mut self) {
        while self.db.needs_sweep() {
            self.apply_leader_event(Event::Sweep);
        }
    }

    /// Expires a producer, or a name that it has released.
    fn expire(&mut self, choice: usize) {
        let ended = self.db.rows().filter_map(|row| match row {
            Row::Producer(_, row) => Some(Event::Expire {
                producer: row.id,
                ended: row.ended?,
            }),
            _ => None,
        });
        let (names, _) = self.db.expirable_names(None, usize::MAX);
        let names = names.into_iter().map(|found| Event::ExpireName {
            producer: found.producer,
            topic: found.name.0.to_string(),
            channel: found.name.1.as_deref().map(String::from),
            released: found.released,
        });
        let events: Vec<Event> = ended.chain(names).collect();
        if let Some(event) = events.get(choice % events.len().max(1)) {
            self.apply_leader_event(event.clone());
        }
    }
}

fn producer(number: usize) -> ProducerId {
    ProducerId {
        broadcast_address: format!("h{number}"),
        tcp_port: 4150,
    }
}

fn attach(number: usize, at: u64) -> Event {
    Event::Attach {
        producer: producer(number),
        remote_address: String::from("10.0.0.1:5000"),
        info: PeerInfo {
            http_port: 4151,
            ..PeerInfo::default()
        },
        at,
    }
}

fn claim(number: usize, topic: &str, channel: Option<String>) -> Event {
    Event::Claim {
        producer: producer(number),
        topic: topic.into(),
        channel,
    }
}

fn release(number: usize, topic: &str, channel: Option<String>) -> Event {
    Event::Release {
        producer: producer(number),
        topic: topic.into(),
        channel,
    }
}

fn detach(number: usize, at: u64) -> Event {
    let producer = producer(number);
    Event::Detach { producer, at }
}

fn create_channel(topic: &str, channel: String) -> Event {
    Event::CreateChannel {
        topic: topic.into(),
        channel,
    }
}

fn delete_channel(topic: &str, channel: String) -> Event {
    Event::DeleteChannel {
        topic: topic.into(),
        channel,
    }
}

/// Removes claims that are too many for one event.
fn record_steps(recorder: &mut Recorder) {
    for (number, suffix) in [(1, ""), (2, "#ephemeral")] {
        let channels = (0..2_300).map(|channel| Some(format!("{channel}{suffix}")));
        let mut events = vec![attach(number, recorder.now)];
        events.extend(channels.map(|channel| claim(number, "t", channel)));
        recorder.batch(1, events);
    }
    recorder.batch(1, vec![release(1, "t", None)]);
    recorder.sweep();
    recorder.batch(1, vec![detach(2, recorder.now)]);
    recorder.sweep();
}

/// Restarts members that have attachments, and expires those of absent ones.
fn record_restarts(recorder: &mut Recorder) {
    for restart in 0..300 {
        recorder.now += 1_000 + restart as u64;
        recorder.batch(1, vec![attach(restart, recorder.now)]);
        recorder.restart(1);
    }
    // Because of clock skew, a member may be known to be alive slightly after a session has ended elsewhere.
    for (number, later) in (1_000..).zip([0, 499, 500, 501, 1_000]) {
        for member in [2, 3] {
            let events = vec![attach(number, recorder.now), claim(number, "t", None)];
            recorder.batch(member, events);
        }
        recorder.now += 10_000;
        let ended = recorder.now;
        recorder.batch(2, vec![detach(number, ended)]);
        recorder.away(3, ended + later);
        recorder.apply_leader_event(Event::Expire {
            producer: producer(number),
            ended,
        });
        recorder.restart(3);
    }
}

/// Deletes channels at several members, and more than are remembered.
fn record_deletions(recorder: &mut Recorder) {
    for (channel, later) in [14_999, 15_000, 15_001].into_iter().enumerate() {
        let channel = format!("x{channel}");
        let events = vec![
            create_channel("t", channel.clone()),
            delete_channel("t", channel.clone()),
        ];
        recorder.batch(1, events);
        recorder.now += later;
        recorder.batch(2, vec![delete_channel("t", channel)]);
    }
    for part in 0..42 {
        let channels = (0..100).map(|channel| (part * 100 + channel).to_string());
        let both = |name: String| [create_channel("t", name.clone()), delete_channel("t", name)];
        recorder.batch(1, channels.flat_map(both).collect());
    }
    // Later, each deletion forgets some of them.
    recorder.now += 15_001;
    for channel in ["y", "z"] {
        let events = vec![
            create_channel("t", channel.into()),
            delete_channel("t", channel.into()),
        ];
        recorder.batch(1, events);
    }
}

/// Removes names without producers, more than one event may remove.
fn record_retention(recorder: &mut Recorder) {
    let names: Vec<String> = (0..1_100).map(|topic| topic.to_string()).collect();
    let create = |topic: &String| Event::CreateTopic {
        topic: topic.clone(),
    };
    recorder.batch(1, names.iter().map(create).collect());
    let names = names.into_iter().map(|topic| (topic, None)).collect();
    recorder.apply_leader_event(Event::UpdateIdle { names });
    for _ in 0..25 {
        recorder.now += 20_000;
        recorder.tick_clock(30_000);
    }
}

/// Fills the history's quota of each kind, and exceeds its rate limit.
fn record_history(recorder: &mut Recorder) {
    let many = |count: usize, event: &dyn Fn(usize, u64) -> Event, recorder: &mut Recorder| {
        for part in 0..count.div_ceil(16) {
            recorder.now += 1_000;
            let now = recorder.now;
            let events = (0..16).map(|number| event(part * 16 + number, now));
            recorder.batch(1, events.collect());
        }
    };
    let create = |number: usize, _| Event::CreateTopic {
        topic: number.to_string(),
    };
    many(3_050, &create, recorder);
    let connect = |number: usize, now| match number % 2 {
        0 => attach(1, now),
        _ => detach(1, now),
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
    let same_second = (0..40).map(|topic| Event::CreateTopic {
        topic: format!("same{topic}"),
    });
    recorder.batch(1, same_second.collect());
}

/// Exceeds the history's rate limit, at times that do not fall on full seconds.
fn record_seconds(recorder: &mut Recorder) {
    for step in 0..60 {
        recorder.now += 137;
        let create = |topic: u32| Event::CreateTopic {
            topic: format!("{step}-{topic}"),
        };
        recorder.batch(1, (0..7).map(create).collect());
    }
}

/// Applies all kinds of events at random.
fn record_mixture(recorder: &mut Recorder) {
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
        let topic = TOPICS[below(4)];
        let channel = [None, Some(CHANNELS[below(3)].to_string())][below(2)].clone();
        let listed = (String::from(topic), channel.clone());
        let event = match below(40) {
            0..6 => attach(number, now),
            6..17 => claim(number, topic, channel),
            17..21 => release(number, topic, channel),
            21 => detach(number, now),
            22 => Event::Vacate {
                producer: producer(number),
                at: now,
            },
            23 => Event::SetActive {
                producer: producer(number),
                active: below(2) == 0,
            },
            24 => Event::CreateTopic {
                topic: topic.into(),
            },
            25 => Event::DeleteTopic {
                topic: topic.into(),
            },
            26 => create_channel(topic, CHANNELS[below(3)].into()),
            27 => delete_channel(topic, CHANNELS[below(3)].into()),
            28 => Event::Tombstone {
                topic: topic.into(),
                node: format!("h{number}:4151"),
                at: now,
            },
            29 => Event::Pin {
                topic: topic.into(),
                channel,
                pinned: below(2) == 0,
            },
            30 => Event::AdminAction {
                change: topic.into(),
            },
            31 => {
                let client = Requester {
                    address: String::from("10.0.0.2:6000"),
                    token: None,
                };
                let delete = Event::DeleteTopic {
                    topic: topic.into(),
                };
                recorder.batch(member, vec![Event::RequestedBy { client }, delete]);
                continue;
            }
            other => {
                match other {
                    32 => recorder.restart(member),
                    33 | 34 => recorder.away(member, now.saturating_sub(below(5_000) as u64)),
                    35 | 36 => recorder.expire(below(100)),
                    37 => recorder.apply_leader_event(Event::UpdateIdle {
                        names: vec![listed],
                    }),
                    38 => recorder.tick_clock([0, 20_000][below(2)]),
                    _ => recorder.apply_leader_event(Event::Sweep),
                }
                continue;
            }
        };
        recorder.batch(member, vec![event]);
    }
    recorder.apply_leader_event(Event::RemoveMember { member: 3 });
    recorder.sweep();
}

/// Two sets declare names and withdraw them, while the retention removes what neither keeps.
fn record_declarations(recorder: &mut Recorder) {
    for (set, channel, declared) in [
        ("shop", Some("billing"), true),
        ("mail", Some("billing"), true),
        ("shop", None, true),
        ("shop", Some("billing"), false),
        ("mail", Some("unknown"), false),
        ("mail", Some("billing"), false),
        ("shop", None, false),
    ] {
        let event = Event::Declare {
            set: set.into(),
            topic: "orders".into(),
            channel: channel.map(Into::into),
            declared,
        };
        recorder.batch(1, vec![event]);
        let (names, _) = recorder.db.unmarked_idle_names_after(None, 100);
        recorder.apply_leader_event(Event::UpdateIdle { names });
        recorder.now += 2_000;
        recorder.tick_clock(1_000);
    }
    assert_eq!(recorder.db.topics().len(), 0);
}
