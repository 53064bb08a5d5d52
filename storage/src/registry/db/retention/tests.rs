//! Tests when names without producers are removed, with examples and with a model under random events.

use proptest::prelude::*;

use super::*;
use crate::registry::event::{Event, MemberBatch, Proposal};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, is_ephemeral};

const RETENTION_MS: u64 = 10_000;

/// The maximum time between two clock ticks that counts.
const MAX_TICK_MS: u64 = 2_000;

const MEMBERS: [MemberId; 2] = [1, 2];

/// A registry with one nsqd that is connected to two members, and the time.
struct Fixture {
    db: RegistrationDb,
    now: UnixMillis,
    /// The last batch of each member.
    sequences: BTreeMap<MemberId, u64>,
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture {
            db: RegistrationDb::new(),
            now: 100_000,
            sequences: BTreeMap::new(),
        };
        fixture.advance(0);
        for member in MEMBERS {
            fixture.event_of(member, attach());
        }
        fixture
    }

    fn event(&mut self, event: Event) {
        self.event_of(1, event);
    }

    fn event_of(&mut self, member: MemberId, event: Event) {
        let (batches, leader_events) = (vec![self.batch(member, event)], Vec::new());
        self.db
            .apply(&Proposal {
                batches,
                leader_events,
            })
            .unwrap();
    }

    fn batch(&mut self, member: MemberId, event: Event) -> MemberBatch {
        let sequence = self.sequences.entry(member).or_default();
        *sequence += 1;
        MemberBatch {
            member,
            incarnation: 1,
            sequence: *sequence,
            at: self.now,
            events: vec![event],
        }
    }

    /// Advances the time as the leader does: proposes a clock tick, and marks the idle names.
    fn advance(&mut self, time: u64) {
        self.now += time;
        self.apply_leader_event(Event::ClockTick {
            at: self.now,
            max_elapsed_ms: MAX_TICK_MS,
            retention_ms: RETENTION_MS,
        });
        let mut cursor = None;
        loop {
            let (names, next) = self.db.unmarked_idle_names_after(cursor.as_ref(), 3);
            self.apply_leader_event(Event::UpdateIdle { names });
            if next.is_none() {
                break;
            }
            cursor = next;
        }
        let mut cursor = None;
        loop {
            let (names, next) = self.db.stale_idle_marks_after(cursor.as_ref(), 3);
            self.apply_leader_event(Event::UpdateIdle { names });
            if next.is_none() {
                return;
            }
            cursor = next;
        }
    }

    /// Loads the registry as a restart and a snapshot do.
    fn restart(&mut self) {
        let loaded = self.db.reloaded().unwrap();
        assert_eq!(loaded.state_hash(), self.db.state_hash());
        assert_eq!(loaded.idle_names(99), self.db.idle_names(99));
        assert_eq!(
            loaded.idle_and_pinned_counts(),
            self.db.idle_and_pinned_counts()
        );
        self.db = loaded;
    }

    fn apply_leader_event(&mut self, event: Event) {
        let (batches, leader_events) = (Vec::new(), vec![event]);
        self.db
            .apply(&Proposal {
                batches,
                leader_events,
            })
            .unwrap();
    }

    fn names(&self) -> BTreeSet<RegistrationKey> {
        self.db
            .topics()
            .flat_map(|topic| {
                self.db
                    .channels(topic)
                    .into_iter()
                    .flatten()
                    .map(move |channel| key(topic, Some(channel)))
                    .chain([key(topic, None)])
            })
            .collect()
    }

    fn has(&self, topic: &str, channel: Option<&str>) -> bool {
        self.names().contains(&key(topic, channel))
    }
}

fn h1() -> ProducerId {
    ProducerId {
        broadcast_address: "h1".into(),
        tcp_port: 4150,
    }
}

fn attach() -> Event {
    Event::Attach {
        producer: h1(),
        remote_address: String::new(),
        info: PeerInfo::default(),
        at: 0,
    }
}

fn key(topic: &str, channel: Option<&str>) -> RegistrationKey {
    (topic.into(), channel.map(Into::into))
}

fn create((topic, channel): RegistrationKey) -> Event {
    match channel {
        None => Event::CreateTopic { topic },
        Some(channel) => Event::CreateChannel { topic, channel },
    }
}

fn claim((topic, channel): RegistrationKey) -> Event {
    let producer = h1();
    Event::Claim {
        producer,
        topic,
        channel,
    }
}

fn release((topic, channel): RegistrationKey) -> Event {
    let producer = h1();
    Event::Release {
        producer,
        topic,
        channel,
    }
}

fn pin((topic, channel): RegistrationKey, pinned: bool) -> Event {
    Event::Pin {
        topic,
        channel,
        pinned,
    }
}

fn declare(set: &str, (topic, channel): RegistrationKey, declared: bool) -> Event {
    Event::Declare {
        set: set.into(),
        topic,
        channel,
        declared,
    }
}

#[test]
fn a_name_is_removed_when_it_was_idle_for_long_enough() {
    let mut fixture = Fixture::new();
    for channel in ["old", "used"] {
        fixture.event(claim(key("orders", Some(channel))));
    }
    fixture.event(create(key("mails", Some("archive"))));
    fixture.event(release(key("orders", Some("old"))));
    fixture.advance(1_000);
    for _ in 0..9 {
        fixture.advance(1_000);
        assert_eq!(fixture.names().len(), 5, "at {}", fixture.now);
    }
    fixture.advance(1_000);
    let left = [key("orders", None), key("orders", Some("used"))];
    assert_eq!(fixture.names(), left.into());
    let deletion = fixture.db.last_deletion("mails").unwrap();
    assert_eq!(
        (deletion.action, deletion.at),
        (Action::Expired, fixture.now)
    );
}

#[test]
fn declarations_do_not_displace_deletions_from_the_history() {
    let mut fixture = Fixture::new();
    fixture.event(create(key("mails", None)));
    fixture.event(Event::DeleteTopic {
        topic: "mails".into(),
    });
    for number in 0..3_100 {
        fixture.event(declare("shop", key("orders", None), number % 2 == 0));
    }
    assert!(fixture.db.last_deletion("mails").is_some());
}

#[test]
fn time_without_a_leader_does_not_count() {
    let mut fixture = Fixture::new();
    fixture.event(create(key("orders", None)));
    fixture.advance(1_000);
    // The cluster is off for years; then a clock is wrong, and is set right.
    fixture.advance(100_000_000_000);
    fixture.now -= 50_000_000_000;
    fixture.advance(0);
    fixture.advance(1_000);
    assert!(fixture.has("orders", None));
    let (idle, _) = fixture.db.idle_names(1);
    assert_eq!(idle[0].idle_ms, MAX_TICK_MS + 1_000);
}

#[test]
fn many_names_expire_step_by_step_and_none_is_listed_too_long() {
    let mut fixture = Fixture::new();
    for number in 0..500 {
        fixture.event(create(key(&format!("topic-{number}"), Some("a"))));
    }
    fixture.advance(1_000);
    let mut before = 500;
    while before > 0 {
        fixture.advance(1_000);
        let (idle, _) = fixture.db.idle_names(1);
        assert!(idle.iter().all(|idle| idle.idle_ms < RETENTION_MS));
        let left = fixture.db.topics().count();
        assert!(before - left <= MAX_REMOVALS_PER_EVENT);
        before = left;
    }
    assert!(fixture.now < 100_000 + RETENTION_MS + 12_000);
    // The marks of the channels, if any, are gone as well.
    (0..12).for_each(|_| fixture.advance(1_000));
    assert_eq!(fixture.db.idle_and_pinned_counts(), (0, 0));
}

#[test]
fn idle_marks_of_deleted_names_are_removed_by_the_next_scan() {
    let mut fixture = Fixture::new();
    for number in 0..20 {
        fixture.event(claim(key("orders", None)));
        fixture.event(create(key("orders", Some(&format!("channel-{number}")))));
        fixture.advance(10);
        assert_eq!(fixture.db.idle_and_pinned_counts(), (1, 0));
        let topic = "orders".into();
        fixture.event(Event::DeleteTopic { topic });
    }
    fixture.advance(10);
    assert_eq!(fixture.db.idle_and_pinned_counts(), (0, 0));
}

#[test]
fn a_claim_in_the_entry_that_would_remove_the_name_keeps_it() {
    let mut fixture = Fixture::new();
    fixture.event(create(key("orders", Some("billing"))));
    (0..10).for_each(|_| fixture.advance(1_000));
    assert_eq!(fixture.db.next_removal_in_ms(), Some(1_000));
    let batch = fixture.batch(1, claim(key("orders", Some("billing"))));
    let time = Event::ClockTick {
        at: fixture.now + MAX_TICK_MS,
        max_elapsed_ms: MAX_TICK_MS,
        retention_ms: RETENTION_MS,
    };
    let (batches, leader_events) = (vec![batch], vec![time]);
    fixture
        .db
        .apply(&Proposal {
            batches,
            leader_events,
        })
        .unwrap();
    assert!(fixture.has("orders", Some("billing")));
}

#[derive(Debug, Clone)]
enum Step {
    Create(RegistrationKey),
    Claim(MemberId, RegistrationKey),
    Release(MemberId, RegistrationKey),
    Delete(RegistrationKey),
    Pin(RegistrationKey, bool),
    Declare(&'static str, RegistrationKey, bool),
    Tombstone(String),
    /// The nsqd disconnects from a member, and connects again without registering anything.
    Reconnect(MemberId),
    /// A member stops responding, until its next event.
    Away(MemberId),
    /// The leader's scan was slow, so its result may be outdated.
    StaleIdleReport(RegistrationKey),
    Restart,
    Advance(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let topic = proptest::sample::select(vec!["a", "b"]);
    let channels = vec![None, Some("x"), Some("y"), Some("z#ephemeral")];
    let channel = proptest::sample::select(channels);
    let name = (topic.clone(), channel).prop_map(|(topic, channel)| key(topic, channel));
    let member = proptest::sample::select(MEMBERS.to_vec());
    let of_member = (member.clone(), name.clone());
    let set = proptest::sample::select(vec!["s", "t"]);
    let step = prop_oneof![
        3 => name.clone().prop_map(Step::Create),
        2 => of_member.clone().prop_map(|(member, name)| Step::Claim(member, name)),
        2 => of_member.prop_map(|(member, name)| Step::Release(member, name)),
        1 => name.clone().prop_map(Step::Delete),
        1 => name.clone().prop_map(Step::StaleIdleReport),
        1 => (name.clone(), any::<bool>()).prop_map(|(name, pinned)| Step::Pin(name, pinned)),
        1 => (set, name, any::<bool>()).prop_map(|(set, name, declared)| Step::Declare(set, name, declared)),
        1 => topic.prop_map(|topic| Step::Tombstone(topic.into())),
        1 => member.clone().prop_map(Step::Reconnect),
        1 => member.prop_map(Step::Away),
        1 => Just(Step::Restart),
        9 => (0..4_000u64).prop_map(Step::Advance),
        // The cluster is off for longer than the retention.
        1 => Just(Step::Advance(RETENTION_MS * 5)),
    ];
    proptest::collection::vec(step, 1..120)
}

/// The rules, with sets that are scanned in full.
#[derive(Default)]
struct Model {
    /// Each name with the clock's reading when it was found idle.
    names: BTreeMap<RegistrationKey, Option<u64>>,
    claims: BTreeSet<(MemberId, RegistrationKey)>,
    away: BTreeSet<MemberId>,
    /// Each name with the set that declares it; with no set for an operator.
    pinned: BTreeSet<(&'static str, RegistrationKey)>,
    uptime_ms: u64,
}

/// Whether a name is this one, or a channel of it.
fn is_within((topic, channel): &RegistrationKey, outer: &RegistrationKey) -> bool {
    *topic == outer.0 && (outer.1.is_none() || *channel == outer.1)
}

impl Model {
    fn is_idle(&self, name: &RegistrationKey) -> bool {
        let claimed = self.claims.iter().any(|(_, claimed)| claimed == name);
        // Sets keep only the channels that they declare.
        let pinned = |(set, pin): &(&str, RegistrationKey)| {
            if set.is_empty() {
                is_within(name, pin) || is_within(pin, name)
            } else {
                is_within(pin, name)
            }
        };
        !claimed && !self.pinned.iter().any(pinned)
    }

    fn remove(&mut self, outer: &RegistrationKey) {
        self.names.retain(|name, _| !is_within(name, outer));
        self.claims.retain(|(_, name)| !is_within(name, outer));
    }

    /// Removes claims, and ephemeral channels with their last one.
    fn unclaim(&mut self, is_removed: impl Fn(MemberId, &RegistrationKey) -> bool) {
        let all = std::mem::take(&mut self.claims);
        let is_removed = |(member, name): &(MemberId, RegistrationKey)| is_removed(*member, name);
        let (gone, left): (BTreeSet<_>, BTreeSet<_>) = all.into_iter().partition(is_removed);
        self.claims = left;
        for (_, name) in gone {
            self.drop_ephemeral(&name);
        }
    }

    fn drop_ephemeral(&mut self, name: &RegistrationKey) {
        let claimed = self.claims.iter().any(|(_, claimed)| claimed == name);
        if !claimed && name.1.as_deref().is_some_and(is_ephemeral) {
            self.names.remove(name);
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Create(name) => self.create(name),
            Step::Claim(member, name) => {
                self.away.remove(member);
                self.create(name);
                let topic = (name.0.clone(), None);
                self.claims
                    .extend([(*member, topic), (*member, name.clone())]);
            }
            Step::Release(member, name) => {
                self.away.remove(member);
                // Claims of the name that only away members hold are removed as well.
                let holds = |other| self.claims.contains(&(other, name.clone()));
                let held: Vec<MemberId> = MEMBERS
                    .into_iter()
                    .filter(|other| other != member)
                    .filter(|other| self.away.contains(other) && holds(*other))
                    .chain([*member])
                    .collect();
                self.unclaim(|member, claimed| held.contains(&member) && is_within(claimed, name));
                self.drop_ephemeral(name);
            }
            Step::Delete(name) => {
                self.away.remove(&1);
                self.remove(name);
            }
            Step::Pin(name, true) => drop(self.pinned.insert(("", name.clone()))),
            Step::Pin(name, false) => drop(self.pinned.remove(&("", name.clone()))),
            Step::Declare(set, name, true) => {
                self.create(name);
                self.pinned.insert((set, name.clone()));
            }
            Step::Declare(set, name, false) => drop(self.pinned.remove(&(set, name.clone()))),
            Step::Reconnect(member) => {
                self.away.remove(member);
                self.unclaim(|of, _| of == *member);
            }
            Step::Away(member) => drop(self.away.insert(*member)),
            Step::StaleIdleReport(name) => self.examine(name),
            Step::Tombstone(_) | Step::Restart => {}
            Step::Advance(time) => self.advance(*time),
        }
        if matches!(
            step,
            Step::Create(_) | Step::Pin(..) | Step::Declare(..) | Step::Tombstone(_)
        ) {
            self.away.remove(&1);
        }
    }

    fn create(&mut self, name: &RegistrationKey) {
        self.names.insert((name.0.clone(), None), None);
        self.names.insert(name.clone(), None);
    }

    fn examine(&mut self, name: &RegistrationKey) {
        let (is_idle, uptime_ms) = (self.is_idle(name), self.uptime_ms);
        if let Some(marked) = self.names.get_mut(name) {
            *marked = is_idle.then(|| marked.unwrap_or(uptime_ms));
        }
    }

    fn advance(&mut self, time: u64) {
        self.uptime_ms += time.min(MAX_TICK_MS);
        let too_old = |marked: &Option<u64>| {
            marked.is_some_and(|marked| marked + RETENTION_MS <= self.uptime_ms)
        };
        let expired: Vec<RegistrationKey> = self
            .names
            .iter()
            .filter(|(_, marked)| too_old(marked))
            .map(|(name, _)| name.clone())
            .collect();
        for name in expired {
            if self.is_idle(&name) {
                self.remove(&name);
            } else {
                self.names.insert(name, None);
            }
        }
        let names: Vec<RegistrationKey> = self.names.keys().cloned().collect();
        for name in names {
            // The channels of an idle topic are removed with it.
            let covered = name.1.is_some() && self.is_idle(&(name.0.clone(), None));
            if !covered || !self.is_idle(&name) {
                self.examine(&name);
            }
        }
    }
}

impl Fixture {
    fn step(&mut self, step: Step) {
        match step {
            Step::Create(name) => self.event(create(name)),
            Step::Claim(member, name) => self.event_of(member, claim(name)),
            Step::Release(member, name) => self.event_of(member, release(name)),
            Step::Delete((topic, None)) => self.event(Event::DeleteTopic { topic }),
            Step::Delete((topic, Some(channel))) => {
                self.event(Event::DeleteChannel { topic, channel });
            }
            Step::Pin(name, pinned) => self.event(pin(name, pinned)),
            Step::Declare(set, name, declared) => self.event(declare(set, name, declared)),
            Step::Tombstone(topic) => {
                let (node, at) = ("h1:4150".into(), self.now);
                self.event(Event::Tombstone { topic, node, at });
            }
            Step::Reconnect(member) => {
                let (producer, at) = (h1(), self.now);
                self.event_of(member, Event::Detach { producer, at });
                self.event_of(member, attach());
            }
            Step::Away(member) => {
                let (last_heard, at) = (self.now, self.now);
                self.apply_leader_event(Event::Away {
                    member,
                    last_heard,
                    at,
                });
            }
            Step::StaleIdleReport(name) => {
                self.apply_leader_event(Event::UpdateIdle { names: vec![name] });
            }
            Step::Restart => self.restart(),
            Step::Advance(time) => self.advance(time),
        }
    }
}

proptest! {
    #[test]
    fn the_registry_keeps_what_the_model_keeps(steps in steps()) {
        let (mut model, mut fixture) = (Model::default(), Fixture::new());
        for step in &steps {
            model.step(step);
            fixture.step(step.clone());
            let names: BTreeSet<RegistrationKey> = model.names.keys().cloned().collect();
            prop_assert_eq!(fixture.names(), names, "{:?} at {}", step, model.uptime_ms);
        }
        fixture.restart();
    }
}
