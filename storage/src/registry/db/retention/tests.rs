//! Tests when names without producers are removed, with examples and with a model under random events.

use proptest::prelude::*;
use raftlookupd_test_kit::sample;

use super::*;
use crate::registry::event::Event;
use crate::registry::fixture::*;
use crate::registry::values::{MemberId, is_ephemeral};

const RETENTION_MS: u64 = 10_000;

/// The maximum time between two clock ticks that counts.
const MAX_TICK_MS: u64 = 2_000;

const MEMBERS: [MemberId; 2] = [1, 2];

/// A registry with one nsqd that is connected to two members.
fn connected() -> Fixture {
    let mut fixture = Fixture::with_history();
    fixture.advance(0);
    for member in MEMBERS {
        fixture.attach(member, "h1");
    }
    fixture
}

impl Fixture {
    fn event(&mut self, event: Event) {
        self.apply(1, vec![event]);
    }

    /// Advances the time as the leader does: proposes a clock tick, and marks the idle names.
    fn advance(&mut self, time: u64) {
        self.now += time;
        self.tick_clock(MAX_TICK_MS, RETENTION_MS);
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
    fn reload(&mut self) {
        let loaded = assert_reloads(&self.db);
        assert_eq!(loaded.idle_names(99), self.db.idle_names(99));
        assert_eq!(
            loaded.idle_and_pinned_counts(),
            self.db.idle_and_pinned_counts()
        );
        self.db = loaded;
    }

    fn names(&self) -> BTreeSet<Name<'_>> {
        let mut names = BTreeSet::new();
        for topic in self.db.topics() {
            names.insert((topic, None));
            let channels = self.db.channels(topic).unwrap();
            names.extend(channels.map(|channel| (topic, Some(channel))));
        }
        names
    }
}

#[test]
fn a_name_is_removed_when_it_was_idle_for_long_enough() {
    let mut fixture = connected();
    for channel in ["old", "used"] {
        fixture.claim(1, "h1", ("orders", Some(channel)));
    }
    fixture.event(create("mails", Some("archive")));
    fixture.release(1, "h1", ("orders", Some("old")));
    fixture.advance(1_000);
    for _ in 0..9 {
        fixture.advance(1_000);
        assert_eq!(fixture.names().len(), 5, "at {}", fixture.now);
    }
    fixture.advance(1_000);
    let left = [("orders", None), ("orders", Some("used"))];
    assert_eq!(fixture.names(), left.into());
    let deletion = fixture.db.last_deletion("mails").unwrap();
    assert_eq!(
        (deletion.action, deletion.at),
        (Action::Expired, fixture.now)
    );
}

#[test]
fn declarations_do_not_displace_deletions_from_the_history() {
    let mut fixture = connected();
    fixture.event(create("mails", None));
    fixture.event(delete("mails", None));
    for number in 0..3_100 {
        fixture.event(declare("shop", ("orders", None), number % 2 == 0));
    }
    assert!(fixture.db.last_deletion("mails").is_some());
}

#[test]
fn time_without_a_leader_does_not_count() {
    let mut fixture = connected();
    fixture.event(create("orders", None));
    fixture.advance(1_000);
    // The cluster is off for years; then a clock is wrong, and is set right.
    fixture.advance(100_000_000_000);
    fixture.now -= 50_000_000_000;
    fixture.advance(0);
    fixture.advance(1_000);
    assert!(fixture.names().contains(&("orders", None)));
    let (idle, _) = fixture.db.idle_names(1);
    assert_eq!(idle[0].idle_ms, MAX_TICK_MS + 1_000);
}

#[test]
fn many_names_expire_step_by_step_and_none_is_listed_too_long() {
    let mut fixture = connected();
    for number in 0..500 {
        fixture.event(create(&format!("topic-{number}"), Some("a")));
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
    let mut fixture = connected();
    for number in 0..20 {
        fixture.claim(1, "h1", ("orders", None));
        fixture.event(create("orders", Some(&format!("channel-{number}"))));
        fixture.advance(10);
        assert_eq!(fixture.db.idle_and_pinned_counts(), (1, 0));
        fixture.event(delete("orders", None));
    }
    fixture.advance(10);
    assert_eq!(fixture.db.idle_and_pinned_counts(), (0, 0));
}

#[test]
fn a_claim_in_the_entry_that_would_remove_the_name_keeps_it() {
    let mut fixture = connected();
    fixture.event(create("orders", Some("billing")));
    (0..10).for_each(|_| fixture.advance(1_000));
    assert_eq!(fixture.db.next_removal_in_ms(), Some(1_000));
    let mut proposal = fixture.next_batch(1, vec![claim("h1", ("orders", Some("billing")))]);
    let tick = clock_tick(fixture.now + MAX_TICK_MS, MAX_TICK_MS, RETENTION_MS);
    proposal.leader_events.push(tick);
    fixture.propose(proposal);
    assert!(fixture.names().contains(&("orders", Some("billing"))));
}

/// A name that the steps use.
type Key = Name<'static>;

#[derive(Debug, Clone, Copy)]
enum Step {
    Create(Key),
    Claim(MemberId, Key),
    Release(MemberId, Key),
    Delete(Key),
    Pin(Key, bool),
    Declare(&'static str, Key, bool),
    Tombstone(&'static str),
    /// The nsqd disconnects from a member, and connects again without registering anything.
    Reconnect(MemberId),
    /// A member stops responding, until its next event.
    Away(MemberId),
    /// The leader's scan was slow, so its result may be outdated.
    StaleIdleReport(Key),
    Restart,
    Advance(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let topic = proptest::sample::select(vec!["a", "b"]);
    let channels = vec![None, Some("x"), Some("y"), Some("z#ephemeral")];
    let channel = proptest::sample::select(channels);
    let name = (topic.clone(), channel);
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
        1 => topic.prop_map(Step::Tombstone),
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
    names: BTreeMap<Key, Option<u64>>,
    claims: BTreeSet<(MemberId, Key)>,
    away: BTreeSet<MemberId>,
    /// Each name with the set that declares it; with no set for an operator.
    pinned: BTreeSet<(&'static str, Key)>,
    uptime_ms: u64,
}

/// Whether a name is this one, or a channel of it.
fn is_within((topic, channel): Key, outer: Key) -> bool {
    topic == outer.0 && (outer.1.is_none() || channel == outer.1)
}

impl Model {
    fn is_claimed(&self, name: Key) -> bool {
        self.claims.iter().any(|(_, claimed)| *claimed == name)
    }

    fn is_idle(&self, name: Key) -> bool {
        // Sets keep only the channels that they declare.
        let keeps = |&(set, pin): &(&str, Key)| {
            is_within(pin, name) || (set.is_empty() && is_within(name, pin))
        };
        !self.is_claimed(name) && !self.pinned.iter().any(keeps)
    }

    fn remove(&mut self, outer: Key) {
        self.names.retain(|name, _| !is_within(*name, outer));
        self.claims.retain(|(_, name)| !is_within(*name, outer));
    }

    /// Removes claims, and ephemeral channels with their last one.
    fn unclaim(&mut self, is_removed: impl Fn(MemberId, Key) -> bool) {
        for (member, name) in self.claims.clone() {
            if is_removed(member, name) {
                self.claims.remove(&(member, name));
                self.drop_ephemeral(name);
            }
        }
    }

    fn drop_ephemeral(&mut self, name: Key) {
        if !self.is_claimed(name) && name.1.is_some_and(is_ephemeral) {
            self.names.remove(&name);
        }
    }

    fn step(&mut self, step: Step) {
        if let Some(member) = step.proposer() {
            self.away.remove(&member);
        }
        match step {
            Step::Create(name) => self.create(name),
            Step::Claim(member, name) => {
                self.create(name);
                let topic = (name.0, None);
                self.claims.extend([(member, topic), (member, name)]);
            }
            Step::Release(member, name) => {
                // Claims of the name that only away members hold are removed as well.
                let mut held = self.away.clone();
                held.retain(|other| self.claims.contains(&(*other, name)));
                held.insert(member);
                self.unclaim(|member, claimed| held.contains(&member) && is_within(claimed, name));
                self.drop_ephemeral(name);
            }
            Step::Delete(name) => self.remove(name),
            Step::Pin(name, true) => drop(self.pinned.insert(("", name))),
            Step::Pin(name, false) => drop(self.pinned.remove(&("", name))),
            Step::Declare(set, name, true) => {
                self.create(name);
                self.pinned.insert((set, name));
            }
            Step::Declare(set, name, false) => drop(self.pinned.remove(&(set, name))),
            Step::Reconnect(member) => self.unclaim(|of, _| of == member),
            Step::Away(member) => drop(self.away.insert(member)),
            Step::StaleIdleReport(name) => self.examine(name),
            Step::Tombstone(_) | Step::Restart => {}
            Step::Advance(time) => self.advance(time),
        }
    }

    fn create(&mut self, name: Key) {
        self.names.insert((name.0, None), None);
        self.names.insert(name, None);
    }

    fn examine(&mut self, name: Key) {
        let (is_idle, uptime_ms) = (self.is_idle(name), self.uptime_ms);
        if let Some(marked) = self.names.get_mut(&name) {
            *marked = is_idle.then(|| marked.unwrap_or(uptime_ms));
        }
    }

    fn advance(&mut self, time: u64) {
        self.uptime_ms += time.min(MAX_TICK_MS);
        for (name, marked) in self.names.clone() {
            if marked.is_none_or(|marked| marked + RETENTION_MS > self.uptime_ms) {
                continue;
            }
            if self.is_idle(name) {
                self.remove(name);
            } else {
                self.names.insert(name, None);
            }
        }
        for name in self.names.clone().into_keys() {
            // The channels of an idle topic are removed with it.
            let covered = name.1.is_some() && self.is_idle((name.0, None));
            if !covered || !self.is_idle(name) {
                self.examine(name);
            }
        }
    }
}

impl Step {
    /// The member whose batch carries the step, and whose absence it therefore ends.
    fn proposer(self) -> Option<MemberId> {
        match self {
            Step::Claim(member, _) | Step::Release(member, _) | Step::Reconnect(member) => {
                Some(member)
            }
            Step::Away(_) | Step::StaleIdleReport(_) | Step::Restart | Step::Advance(_) => None,
            _ => Some(1),
        }
    }
}

impl Fixture {
    fn step(&mut self, step: Step) {
        match step {
            Step::Create((topic, channel)) => self.event(create(topic, channel)),
            Step::Claim(member, name) => self.claim(member, "h1", name),
            Step::Release(member, name) => self.release(member, "h1", name),
            Step::Delete((topic, channel)) => self.event(delete(topic, channel)),
            Step::Pin(name, pinned) => self.event(pin(name, pinned)),
            Step::Declare(set, name, declared) => self.event(declare(set, name, declared)),
            Step::Tombstone(topic) => self.event(tombstone(topic, "h1:4151", self.now)),
            Step::Reconnect(member) => {
                self.detach(member, "h1");
                self.attach(member, "h1");
            }
            Step::Away(member) => self.away(member, self.now),
            Step::StaleIdleReport((topic, channel)) => {
                let names = vec![(topic.into(), channel.map(Into::into))];
                self.apply_leader_event(Event::UpdateIdle { names });
            }
            Step::Restart => self.reload(),
            Step::Advance(time) => self.advance(time),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / sample::count(8, 1)))]

    #[test]
    fn the_registry_keeps_what_the_model_keeps_sampled(steps in steps()) {
        let (mut model, mut fixture) = (Model::default(), connected());
        for step in steps {
            model.step(step);
            fixture.step(step);
            let names: BTreeSet<Name> = model.names.keys().copied().collect();
            prop_assert_eq!(fixture.names(), names, "{:?} at {}", step, model.uptime_ms);
        }
        fixture.reload();
    }
}

#[test]
fn a_mark_shares_the_name_of_its_topic_also_after_a_restart() {
    let mut fixture = connected();
    fixture.event(Event::CreateTopic { topic: "t".into() });
    fixture.advance(1);
    for db in [&fixture.db.reloaded().unwrap(), &fixture.db] {
        let (_, marked, _) = db.retention.idle.by_age().first().unwrap();
        let (listed, _) = db.topics.get_key_value("t").unwrap();
        assert!(std::sync::Arc::ptr_eq(marked, listed));
    }
}
