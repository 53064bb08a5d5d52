//! Tests when names without producers are removed, with examples and with a model under random events.

use proptest::prelude::*;

use super::*;
use crate::registry::event::{Event, MemberBatch, Proposal};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, is_ephemeral};

const RETENTION: u64 = 10_000;

/// The maximum time between two clock ticks that counts.
const LONGEST: u64 = 2_000;

const MEMBERS: [MemberId; 2] = [1, 2];

/// A registry with one nsqd that is connected to two members, and the time.
struct Story {
    db: RegistrationDb,
    now: UnixMillis,
    /// The last batch of each member.
    sequences: BTreeMap<MemberId, u64>,
}

impl Story {
    fn new() -> Story {
        let mut story = Story {
            db: RegistrationDb::new(),
            now: 100_000,
            sequences: BTreeMap::new(),
        };
        story.pass(0);
        for member in MEMBERS {
            story.event_of(member, attach());
        }
        story
    }

    fn event(&mut self, event: Event) {
        self.event_of(1, event);
    }

    fn event_of(&mut self, member: MemberId, event: Event) {
        let (batches, own) = (vec![self.batch(member, event)], Vec::new());
        self.db.apply(&Proposal { batches, own }).unwrap();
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
    fn pass(&mut self, time: u64) {
        self.now += time;
        self.own(Event::Time {
            at: self.now,
            longest: LONGEST,
            retention: RETENTION,
        });
        let mut behind = None;
        loop {
            let (names, next) = self.db.idle_after(behind.as_ref(), 3);
            self.own(Event::Idle { names });
            if next.is_none() {
                break;
            }
            behind = next;
        }
        let mut behind = None;
        loop {
            let (names, next) = self.db.outdated_after(behind.as_ref(), 3);
            self.own(Event::Idle { names });
            if next.is_none() {
                return;
            }
            behind = next;
        }
    }

    /// Loads the registry as a restart and a snapshot do.
    fn restart(&mut self) {
        let loaded = self.db.reloaded().unwrap();
        assert_eq!(loaded.state_hash(), self.db.state_hash());
        assert_eq!(loaded.idle(99), self.db.idle(99));
        assert_eq!(loaded.idle_totals(), self.db.idle_totals());
        self.db = loaded;
    }

    fn own(&mut self, event: Event) {
        let (batches, own) = (Vec::new(), vec![event]);
        self.db.apply(&Proposal { batches, own }).unwrap();
    }

    fn names(&self) -> BTreeSet<Listed> {
        self.db
            .topics()
            .flat_map(|topic| {
                self.db
                    .channels(topic)
                    .into_iter()
                    .flatten()
                    .map(move |channel| listed(topic, Some(channel)))
                    .chain([listed(topic, None)])
            })
            .collect()
    }

    fn has(&self, topic: &str, channel: Option<&str>) -> bool {
        self.names().contains(&listed(topic, channel))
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

fn listed(topic: &str, channel: Option<&str>) -> Listed {
    (topic.into(), channel.map(Into::into))
}

fn create((topic, channel): Listed) -> Event {
    match channel {
        None => Event::CreateTopic { topic },
        Some(channel) => Event::CreateChannel { topic, channel },
    }
}

fn claim((topic, channel): Listed) -> Event {
    let producer = h1();
    Event::Claim {
        producer,
        topic,
        channel,
    }
}

fn release((topic, channel): Listed) -> Event {
    let producer = h1();
    Event::Release {
        producer,
        topic,
        channel,
    }
}

fn pin((topic, channel): Listed, pinned: bool) -> Event {
    Event::Pin {
        topic,
        channel,
        pinned,
    }
}

fn declare(set: &str, (topic, channel): Listed, declared: bool) -> Event {
    Event::Declare {
        set: set.into(),
        topic,
        channel,
        declared,
    }
}

#[test]
fn a_name_is_removed_when_it_was_idle_for_long_enough() {
    let mut story = Story::new();
    for channel in ["old", "used"] {
        story.event(claim(listed("orders", Some(channel))));
    }
    story.event(create(listed("mails", Some("archive"))));
    story.event(release(listed("orders", Some("old"))));
    story.pass(1_000);
    for _ in 0..9 {
        story.pass(1_000);
        assert_eq!(story.names().len(), 5, "at {}", story.now);
    }
    story.pass(1_000);
    let left = [listed("orders", None), listed("orders", Some("used"))];
    assert_eq!(story.names(), left.into());
    let deletion = story.db.deletion("mails").unwrap();
    assert_eq!((deletion.action, deletion.at), (Action::Expired, story.now));
}

#[test]
fn declarations_do_not_displace_deletions_from_the_history() {
    let mut story = Story::new();
    story.event(create(listed("mails", None)));
    story.event(Event::DeleteTopic {
        topic: "mails".into(),
    });
    for number in 0..3_100 {
        story.event(declare("shop", listed("orders", None), number % 2 == 0));
    }
    assert!(story.db.deletion("mails").is_some());
}

#[test]
fn time_without_a_leader_does_not_count() {
    let mut story = Story::new();
    story.event(create(listed("orders", None)));
    story.pass(1_000);
    // The cluster is off for years; then a clock is wrong, and is set right.
    story.pass(100_000_000_000);
    story.now -= 50_000_000_000;
    story.pass(0);
    story.pass(1_000);
    assert!(story.has("orders", None));
    let (idle, _) = story.db.idle(1);
    assert_eq!(idle[0].counted, LONGEST + 1_000);
}

#[test]
fn many_names_expire_step_by_step_and_none_is_listed_too_long() {
    let mut story = Story::new();
    for number in 0..500 {
        story.event(create(listed(&format!("topic-{number}"), Some("a"))));
    }
    story.pass(1_000);
    let mut before = 500;
    while before > 0 {
        story.pass(1_000);
        let (idle, _) = story.db.idle(1);
        assert!(idle.iter().all(|idle| idle.counted < RETENTION));
        let left = story.db.topics().count();
        assert!(before - left <= REMOVED_AT_ONCE);
        before = left;
    }
    assert!(story.now < 100_000 + RETENTION + 12_000);
    // The marks of the channels, if any, are gone as well.
    (0..12).for_each(|_| story.pass(1_000));
    assert_eq!(story.db.idle_totals(), (0, 0));
}

#[test]
fn marks_of_deleted_names_go_at_the_next_search() {
    let mut story = Story::new();
    for number in 0..20 {
        story.event(claim(listed("orders", None)));
        story.event(create(listed("orders", Some(&format!("channel-{number}")))));
        story.pass(10);
        assert_eq!(story.db.idle_totals(), (1, 0));
        let topic = "orders".into();
        story.event(Event::DeleteTopic { topic });
    }
    story.pass(10);
    assert_eq!(story.db.idle_totals(), (0, 0));
}

#[test]
fn a_claim_in_the_entry_that_would_remove_the_name_keeps_it() {
    let mut story = Story::new();
    story.event(create(listed("orders", Some("billing"))));
    (0..10).for_each(|_| story.pass(1_000));
    assert_eq!(story.db.next_removal(), Some(1_000));
    let batch = story.batch(1, claim(listed("orders", Some("billing"))));
    let time = Event::Time {
        at: story.now + LONGEST,
        longest: LONGEST,
        retention: RETENTION,
    };
    let (batches, own) = (vec![batch], vec![time]);
    story.db.apply(&Proposal { batches, own }).unwrap();
    assert!(story.has("orders", Some("billing")));
}

#[derive(Debug, Clone)]
enum Step {
    Create(Listed),
    Claim(MemberId, Listed),
    Release(MemberId, Listed),
    Delete(Listed),
    Pin(Listed, bool),
    Declare(&'static str, Listed, bool),
    Tombstone(String),
    /// The nsqd disconnects from a member, and connects again without registering anything.
    Reconnect(MemberId),
    /// A member stops responding, until its next event.
    Away(MemberId),
    /// The leader's scan was slow, so its result may be outdated.
    Late(Listed),
    Restart,
    Pass(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let topic = proptest::sample::select(vec!["a", "b"]);
    let channels = vec![None, Some("x"), Some("y"), Some("z#ephemeral")];
    let channel = proptest::sample::select(channels);
    let name = (topic.clone(), channel).prop_map(|(topic, channel)| listed(topic, channel));
    let member = proptest::sample::select(MEMBERS.to_vec());
    let of_member = (member.clone(), name.clone());
    let set = proptest::sample::select(vec!["s", "t"]);
    let step = prop_oneof![
        3 => name.clone().prop_map(Step::Create),
        2 => of_member.clone().prop_map(|(member, name)| Step::Claim(member, name)),
        2 => of_member.prop_map(|(member, name)| Step::Release(member, name)),
        1 => name.clone().prop_map(Step::Delete),
        1 => name.clone().prop_map(Step::Late),
        1 => (name.clone(), any::<bool>()).prop_map(|(name, pinned)| Step::Pin(name, pinned)),
        1 => (set, name, any::<bool>()).prop_map(|(set, name, declared)| Step::Declare(set, name, declared)),
        1 => topic.prop_map(|topic| Step::Tombstone(topic.into())),
        1 => member.clone().prop_map(Step::Reconnect),
        1 => member.prop_map(Step::Away),
        1 => Just(Step::Restart),
        9 => (0..4_000u64).prop_map(Step::Pass),
        // The cluster is off for longer than the retention.
        1 => Just(Step::Pass(RETENTION * 5)),
    ];
    proptest::collection::vec(step, 1..120)
}

/// The rules, with sets that are scanned in full.
#[derive(Default)]
struct Model {
    /// Each name with the clock's reading when it was found idle.
    names: BTreeMap<Listed, Option<u64>>,
    claims: BTreeSet<(MemberId, Listed)>,
    away: BTreeSet<MemberId>,
    /// Each name with the set that declares it; with no set for an operator.
    pinned: BTreeSet<(&'static str, Listed)>,
    reading: u64,
}

/// Whether a name is this one, or a channel of it.
fn is_within((topic, channel): &Listed, outer: &Listed) -> bool {
    *topic == outer.0 && (outer.1.is_none() || *channel == outer.1)
}

impl Model {
    fn is_idle(&self, name: &Listed) -> bool {
        let claimed = self.claims.iter().any(|(_, claimed)| claimed == name);
        // Sets keep only the channels that they declare.
        let pinned = |(set, pin): &(&str, Listed)| {
            if set.is_empty() {
                is_within(name, pin) || is_within(pin, name)
            } else {
                is_within(pin, name)
            }
        };
        !claimed && !self.pinned.iter().any(pinned)
    }

    fn remove(&mut self, outer: &Listed) {
        self.names.retain(|name, _| !is_within(name, outer));
        self.claims.retain(|(_, name)| !is_within(name, outer));
    }

    /// Removes claims, and ephemeral channels with their last one.
    fn unclaim(&mut self, goes: impl Fn(MemberId, &Listed) -> bool) {
        let all = std::mem::take(&mut self.claims);
        let goes = |(member, name): &(MemberId, Listed)| goes(*member, name);
        let (gone, left): (BTreeSet<_>, BTreeSet<_>) = all.into_iter().partition(goes);
        self.claims = left;
        for (_, name) in gone {
            self.drop_ephemeral(&name);
        }
    }

    fn drop_ephemeral(&mut self, name: &Listed) {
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
            Step::Late(name) => self.examine(name),
            Step::Tombstone(_) | Step::Restart => {}
            Step::Pass(time) => self.pass(*time),
        }
        if matches!(
            step,
            Step::Create(_) | Step::Pin(..) | Step::Declare(..) | Step::Tombstone(_)
        ) {
            self.away.remove(&1);
        }
    }

    fn create(&mut self, name: &Listed) {
        self.names.insert((name.0.clone(), None), None);
        self.names.insert(name.clone(), None);
    }

    fn examine(&mut self, name: &Listed) {
        let (is_idle, reading) = (self.is_idle(name), self.reading);
        if let Some(marked) = self.names.get_mut(name) {
            *marked = is_idle.then(|| marked.unwrap_or(reading));
        }
    }

    fn pass(&mut self, time: u64) {
        self.reading += time.min(LONGEST);
        let too_old =
            |marked: &Option<u64>| marked.is_some_and(|marked| marked + RETENTION <= self.reading);
        let expired: Vec<Listed> = self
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
        let names: Vec<Listed> = self.names.keys().cloned().collect();
        for name in names {
            // The channels of an idle topic are removed with it.
            let covered = name.1.is_some() && self.is_idle(&(name.0.clone(), None));
            if !covered || !self.is_idle(&name) {
                self.examine(&name);
            }
        }
    }
}

impl Story {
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
                self.own(Event::Away {
                    member,
                    last_heard,
                    at,
                });
            }
            Step::Late(name) => self.own(Event::Idle { names: vec![name] }),
            Step::Restart => self.restart(),
            Step::Pass(time) => self.pass(time),
        }
    }
}

proptest! {
    #[test]
    fn the_registry_keeps_what_the_model_keeps(steps in steps()) {
        let (mut model, mut story) = (Model::default(), Story::new());
        for step in &steps {
            model.step(step);
            story.step(step.clone());
            let names: BTreeSet<Listed> = model.names.keys().cloned().collect();
            prop_assert_eq!(story.names(), names, "{:?} at {}", step, model.reading);
        }
        story.restart();
    }
}
