//! Tests the registry's rules, each with a short scenario.

use std::collections::BTreeMap;

use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use raftlookupd_storage::registry::db::{
    Change, Notification, ProducerCounter, ProducerStates, ProposalApplier, QueryContext,
    RecordedAttachment, RegistrationDb,
};
use raftlookupd_storage::registry::values::{MemberId, PeerInfo, ProducerId};

const CONTEXT: QueryContext = QueryContext {
    now: 100_000,
    tombstone_lifetime_ms: 45_000,
    away_timeout_ms: 300_000,
};

/// A registry, its members' sequence numbers, and the time.
struct Fixture {
    db: RegistrationDb,
    sequences: BTreeMap<MemberId, (u64, u64)>,
    now: u64,
}

impl Default for Fixture {
    fn default() -> Self {
        Fixture {
            db: RegistrationDb::new(),
            sequences: BTreeMap::new(),
            now: CONTEXT.now,
        }
    }
}

impl Fixture {
    fn batch(&mut self, member: MemberId, events: Vec<Event>) -> MemberBatch {
        let (incarnation, sequence) = self.sequences.entry(member).or_insert((1, 0));
        *sequence += 1;
        MemberBatch {
            member,
            incarnation: *incarnation,
            sequence: *sequence,
            at: self.now,
            events,
        }
    }

    fn apply(&mut self, member: MemberId, events: Vec<Event>) -> BatchResult {
        let batch = self.batch(member, events);
        self.apply_batch(batch)
    }

    fn apply_batch(&mut self, batch: MemberBatch) -> BatchResult {
        let proposal = Proposal {
            batches: vec![batch],
            ..Proposal::default()
        };
        self.propose(&proposal).remove(0)
    }

    fn propose(&mut self, proposal: &Proposal) -> Vec<BatchResult> {
        let is_small = self.db.totals().claims < 100;
        let restarted = is_small.then(|| self.restarted());
        let applied = self.db.apply(proposal).unwrap();
        if let Some(mut restarted) = restarted {
            restarted.apply(proposal).unwrap();
            assert_eq!(restarted.state_hash(), self.db.state_hash());
        }
        if self.db.totals().claims < 1_000 {
            self.assert_reloads();
        }
        applied.results
    }

    fn apply_leader_event(&mut self, event: Event) {
        self.propose(&Proposal {
            leader_events: vec![event],
            ..Proposal::default()
        });
    }

    /// The registry of a member that has just restarted.
    fn restarted(&self) -> RegistrationDb {
        self.db.reloaded().unwrap()
    }

    fn assert_reloads(&self) {
        let loaded = self.restarted();
        assert_eq!(loaded.state_hash(), self.db.state_hash());
        assert_eq!(loaded.totals(), self.db.totals());
    }

    /// Applies one event, which must be accepted.
    fn apply_accepted(&mut self, member: MemberId, event: Event) {
        let result = self.apply(member, vec![event]);
        assert_eq!(result, BatchResult::Applied { refused: vec![] });
    }

    fn apply_refused(&mut self, member: MemberId, event: Event) -> Refusal {
        match self.apply(member, vec![event]) {
            BatchResult::Applied { refused } if refused.len() == 1 => refused[0].1,
            other => panic!("not refused: {other:?}"),
        }
    }

    fn attach(&mut self, member: MemberId, host: &str) {
        let at = self.now;
        self.apply_accepted(member, attach(host, at));
    }

    fn claim(&mut self, member: MemberId, host: &str, topic: &str, channel: Option<&str>) {
        self.apply_accepted(member, claim(host, topic, channel));
    }

    fn release(&mut self, member: MemberId, host: &str, topic: &str, channel: Option<&str>) {
        self.apply_accepted(
            member,
            Event::Release {
                producer: producer(host),
                topic: topic.into(),
                channel: channel.map(Into::into),
            },
        );
    }

    fn detach(&mut self, member: MemberId, host: &str) {
        let at = self.now;
        let producer = producer(host);
        self.apply_accepted(member, Event::Detach { producer, at });
    }

    /// Starts a new incarnation of the member, with an empty batch.
    fn restart(&mut self, member: MemberId) {
        let (incarnation, sequence) = self.sequences.entry(member).or_insert((1, 0));
        (*incarnation, *sequence) = (*incarnation + 1, 0);
        self.apply(member, Vec::new());
    }

    fn away(&mut self, member: MemberId, last_heard: u64) {
        let at = self.now;
        self.apply_leader_event(Event::Away {
            member,
            last_heard,
            at,
        });
    }

    fn expire_all(&mut self) {
        let (found, _) = self.db.expirable_producers(self.now, None, 1_000);
        for (producer, ended) in found {
            self.apply_leader_event(Event::Expire { producer, ended });
        }
        let (names, _) = self.db.expirable_names(None, 1_000);
        for found in names {
            self.apply_leader_event(Event::ExpireName {
                producer: found.producer,
                topic: found.name.0.to_string(),
                channel: found.name.1.map(|channel| channel.to_string()),
                released: found.released,
            });
        }
    }

    fn sweep(&mut self) -> usize {
        let mut sweeps = 0;
        while self.db.needs_sweep() {
            self.apply_leader_event(Event::Sweep);
            sweeps += 1;
        }
        self.assert_reloads();
        sweeps
    }

    fn topics(&self) -> Vec<&str> {
        self.db.topics().collect()
    }

    fn channels(&self, topic: &str) -> Option<Vec<&str>> {
        Some(self.db.channels(topic)?.collect())
    }

    fn producers(&self, topic: &str) -> Option<Vec<&str>> {
        self.producers_at(topic, CONTEXT.now)
    }

    fn producers_at(&self, topic: &str, now: u64) -> Option<Vec<&str>> {
        let found = self.db.producers(topic, QueryContext { now, ..CONTEXT })?;
        let hosts = found.map(|view| view.id.broadcast_address.as_str());
        Some(hosts.collect())
    }

    /// Each listed host with its topics. Tombstoned ones are in brackets.
    fn nodes(&self) -> Vec<String> {
        let (nodes, _) = self.db.nodes_after(None, CONTEXT, 1_000_000);
        nodes
            .iter()
            .map(|node| {
                let topics = node
                    .topics_with_tombstones
                    .iter()
                    .map(|(name, tombstoned)| {
                        if *tombstoned {
                            format!(" ({name})")
                        } else {
                            format!(" {name}")
                        }
                    });
                format!(
                    "{}:{}",
                    node.producer.id.broadcast_address,
                    topics.collect::<String>()
                )
            })
            .collect()
    }

    fn is_recorded(
        &self,
        member: MemberId,
        host: &str,
        topic: &str,
        channel: Option<&str>,
    ) -> bool {
        self.db
            .is_claim_recorded(member, &producer(host), topic, channel)
    }
}

fn producer(host: &str) -> ProducerId {
    ProducerId {
        broadcast_address: host.into(),
        tcp_port: 4150,
    }
}

fn attach(host: &str, at: u64) -> Event {
    Event::Attach {
        producer: producer(host),
        remote_address: format!("{host}:{at}"),
        info: PeerInfo {
            hostname: host.into(),
            http_port: 4151,
            version: "1.3.0".into(),
            ..PeerInfo::default()
        },
        at,
    }
}

fn claim(host: &str, topic: &str, channel: Option<&str>) -> Event {
    Event::Claim {
        producer: producer(host),
        topic: topic.into(),
        channel: channel.map(Into::into),
    }
}

fn tombstone(topic: &str, node: &str, at: u64) -> Event {
    Event::Tombstone {
        topic: topic.into(),
        node: node.into(),
        at,
    }
}

fn delete_channel(topic: &str, channel: &str) -> Event {
    Event::DeleteChannel {
        topic: topic.into(),
        channel: channel.into(),
    }
}

#[test]
fn a_channel_claim_also_claims_the_topic() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", Some("billing"));
    assert_eq!(fixture.topics(), ["orders"]);
    assert_eq!(fixture.channels("orders").unwrap(), ["billing"]);
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.nodes(), ["h1: orders"]);
    assert_eq!(fixture.db.totals().claims, 2);
    assert_eq!(fixture.channels("unknown"), None);
    assert_eq!(fixture.producers("unknown"), None);
}

#[test]
fn nothing_is_claimed_without_an_attachment() {
    let mut fixture = Fixture::default();
    let claimed = claim("h1", "orders", None);
    assert_eq!(
        fixture.apply_refused(1, claimed.clone()),
        Refusal::NotAttached
    );
    fixture.attach(2, "h1");
    assert_eq!(fixture.apply_refused(1, claimed), Refusal::NotAttached);
    assert!(fixture.topics().is_empty());
}

/// The end of a large session takes several steps. A member that restarted in the meantime must stop
/// after the same ones.
#[test]
fn a_restarted_member_removes_a_large_session_in_the_same_steps() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "large");
    let events = (0..55)
        .flat_map(|topic| {
            // The first ones to be created are the last ones in order.
            (0..70)
                .rev()
                .map(move |channel| (format!("t{topic}"), format!("c{channel:02}")))
        })
        .map(|(topic, channel)| {
            if channel.as_str() < "c40" {
                claim("large", &topic, Some(&channel))
            } else {
                Event::CreateChannel { topic, channel }
            }
        });
    fixture.apply(1, events.collect());
    let mut restarted = fixture.restarted();
    let detach = Event::Detach {
        producer: producer("large"),
        at: fixture.now,
    };
    let next = attach("next", fixture.now);
    for event in [detach, next, Event::Sweep, Event::Sweep] {
        let proposal = if event.is_leader_only() {
            Proposal {
                leader_events: vec![event],
                ..Proposal::default()
            }
        } else {
            Proposal {
                batches: vec![fixture.batch(1, vec![event])],
                ..Proposal::default()
            }
        };
        for db in [&mut fixture.db, &mut restarted] {
            db.apply(&proposal).unwrap();
        }
        assert_eq!(restarted.state_hash(), fixture.db.state_hash());
        assert_eq!(restarted.totals(), fixture.db.totals());
    }
}

#[test]
fn a_member_cannot_propose_what_only_the_leader_decides() {
    let mut fixture = Fixture::default();
    fixture.attach(2, "h1");
    fixture.claim(2, "h1", "orders", None);
    for leader_events in [
        Event::RemoveMember { member: 2 },
        Event::RemoveMember { member: 1 },
        Event::Away {
            member: 2,
            last_heard: 0,
            at: 1,
        },
        Event::Sweep,
        Event::ClockTick {
            at: 1,
            max_elapsed_ms: 1,
            retention_ms: 1,
        },
    ] {
        assert_eq!(
            fixture.apply_refused(1, leader_events),
            Refusal::NotAttached
        );
    }
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn names_stay_listed_without_claims() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", Some("billing"));
    fixture.release(1, "h1", "orders", Some("billing"));
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.channels("orders").unwrap(), ["billing"]);
    fixture.release(1, "h1", "orders", None);
    assert!(fixture.producers("orders").unwrap().is_empty());
    fixture.claim(1, "h1", "orders", Some("billing"));
    fixture.detach(1, "h1");
    assert_eq!(fixture.topics(), ["orders"]);
    assert_eq!(fixture.channels("orders").unwrap(), ["billing"]);
    assert!(fixture.nodes().is_empty());
    assert_eq!(fixture.db.totals().claims, 0);
}

#[test]
fn releasing_a_topic_releases_its_channels() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", Some("a"));
    fixture.claim(1, "h1", "orders", Some("b#ephemeral"));
    fixture.release(1, "h1", "orders", None);
    assert_eq!(fixture.channels("orders").unwrap(), ["a"]);
    assert_eq!(fixture.db.totals().claims, 0);
}

#[test]
fn ephemeral_names_are_removed_with_their_last_claim() {
    for last in ["release", "detach", "remove member"] {
        let mut fixture = Fixture::default();
        for host in ["h1", "h2"] {
            fixture.attach(1, host);
            fixture.claim(1, host, "t#ephemeral", Some("c"));
            fixture.claim(1, host, "orders", Some("c#ephemeral"));
        }
        fixture.detach(1, "h1");
        assert_eq!(fixture.topics(), ["orders", "t#ephemeral"], "{last}");
        assert_eq!(
            fixture.channels("orders").unwrap(),
            ["c#ephemeral"],
            "{last}"
        );
        match last {
            "release" => {
                fixture.release(1, "h2", "t#ephemeral", None);
                fixture.release(1, "h2", "orders", Some("c#ephemeral"));
            }
            "detach" => fixture.detach(1, "h2"),
            _ => fixture.apply_leader_event(Event::RemoveMember { member: 1 }),
        }
        assert_eq!(fixture.topics(), ["orders"], "{last}");
        assert!(fixture.channels("orders").unwrap().is_empty(), "{last}");
    }
}

#[test]
fn releasing_an_unclaimed_ephemeral_name_removes_it() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    let (topic, channel) = ("orders".to_string(), "c#ephemeral".to_string());
    fixture.apply_accepted(1, Event::CreateChannel { topic, channel });
    let has_effect = |fixture: &Fixture, topic, channel| {
        fixture
            .db
            .release_has_effect(1, &producer("h1"), topic, Some(channel))
    };
    assert!(has_effect(&fixture, "orders", "c#ephemeral"));
    fixture.release(1, "h1", "orders", Some("c#ephemeral"));
    assert!(fixture.channels("orders").unwrap().is_empty());
    assert!(!has_effect(&fixture, "orders", "c#ephemeral"));
    fixture.release(1, "h1", "unknown", Some("c"));
    fixture.release(1, "h1", "unknown", None);
    assert_eq!(fixture.topics(), ["orders"]);
}

#[test]
fn an_nsqd_at_three_members_is_one_producer() {
    let mut fixture = Fixture::default();
    for member in 1..=3 {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", Some("billing"));
    }
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.nodes().len(), 1);
    fixture.detach(1, "h1");
    fixture.detach(3, "h1");
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    fixture.detach(2, "h1");
    assert!(fixture.producers("orders").unwrap().is_empty());
    assert_eq!(fixture.db.totals().producers, 0);
}

#[test]
fn a_new_incarnation_keeps_the_previous_claims() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", Some("billing"));
    fixture.restart(1);
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.db.inherited_count(1, 2), 1);
    fixture.attach(1, "h1");
    let recorded = RecordedAttachment {
        incarnation: 2,
        at: fixture.now,
        active: true,
        vacant: false,
    };
    assert_eq!(
        fixture.db.recorded_attachment(1, &producer("h1")),
        Some(recorded)
    );
    assert!(fixture.is_recorded(1, "h1", "orders", Some("billing")));
    assert_eq!(fixture.db.inherited_count(1, 2), 0);
}

#[test]
fn the_leaders_events_are_applied_after_the_batches() {
    let mut fixture = Fixture::default();
    let batch = fixture.batch(1, vec![attach("h1", 0), claim("h1", "orders", None)]);
    let proposal = Proposal {
        batches: vec![batch],
        leader_events: vec![Event::Away {
            member: 1,
            last_heard: 90_000,
            at: 93_000,
        }],
    };
    let results = fixture.propose(&proposal);
    assert_eq!(results.len(), 1, "the leader's own events have no results");
    assert!(fixture.db.member(1).unwrap().away.is_some());
    // A repeated batch has no effect, so it does not end the absence either.
    fixture.propose(&proposal);
    assert!(fixture.db.member(1).unwrap().away.is_some());
    fixture.apply(1, Vec::new());
    assert!(fixture.db.member(1).unwrap().away.is_none());
}

#[test]
fn an_inactive_attachment_is_hidden() {
    let set_active = |active| Event::SetActive {
        producer: producer("h1"),
        active,
    };
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", None);
    fixture.apply_accepted(1, set_active(false));
    assert!(fixture.producers("orders").unwrap().is_empty());
    assert!(fixture.nodes().is_empty());
    let (clients, _) = fixture.db.producers_after(None, None, 9);
    let (claimants, _) = fixture.db.claimants_after("orders", None, None, 9).unwrap();
    assert_eq!(
        (
            clients.len(),
            fixture
                .db
                .claimants_with_tombstones("orders", None, &claimants)
                .len()
        ),
        (1, 1),
        "/debug includes inactive producers"
    );
    fixture.apply_accepted(1, set_active(true));
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.nodes().len(), 1);
}

#[test]
fn each_producer_has_one_state() {
    let mut fixture = Fixture::default();
    for host in ["listed", "hidden", "silent", "gone", "inherited"] {
        fixture.attach(1, host);
        fixture.claim(1, host, "orders", None);
    }
    fixture.restart(1);
    for host in ["listed", "hidden", "silent"] {
        fixture.attach(1, host);
    }
    fixture.apply_accepted(1, tombstone("orders", "hidden:4151", fixture.now));
    let producer = producer("silent");
    let active = false;
    fixture.apply_accepted(1, Event::SetActive { producer, active });
    fixture.detach(1, "gone");
    let states = |now| {
        let mut count = ProducerCounter::default();
        let context = QueryContext { now, ..CONTEXT };
        loop {
            if let Some(states) = count.step(&fixture.db, context) {
                return states;
            }
        }
    };
    let expected = ProducerStates {
        listed: 1,
        absent: 1,
        tombstoned: 1,
        inactive: 1,
    };
    assert_eq!(states(fixture.now), expected);
    let later = ProducerStates {
        listed: 2,
        tombstoned: 0,
        ..expected
    };
    assert_eq!(states(fixture.now + CONTEXT.tombstone_lifetime_ms), later);
}

#[test]
fn producers_are_counted_in_steps() {
    let mut fixture = Fixture::default();
    let hosts = || (0..600).map(|number| format!("h{number}"));
    let attached = hosts().map(|host| attach(&host, 0)).collect();
    fixture.apply(1, attached);
    let claimed = hosts().map(|host| claim(&host, &format!("t-{host}"), None));
    fixture.apply(1, claimed.collect());
    fixture.apply_accepted(1, tombstone("t-h599", "h599:4151", fixture.now));
    let mut count = ProducerCounter::default();
    let mut steps = 1;
    let states = loop {
        match count.step(&fixture.db, CONTEXT) {
            Some(states) => break states,
            None => steps += 1,
        }
    };
    assert_eq!((states.listed, states.tombstoned), (599, 1));
    assert_eq!(steps, 4, "two for topics, two for producers");
}

#[test]
fn a_member_that_is_away_for_too_long_is_hidden() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", None);
    fixture.away(1, fixture.now - 3_000);
    let since = fixture.now;
    let last = since + CONTEXT.away_timeout_ms;
    assert_eq!(fixture.producers_at("orders", last).unwrap(), ["h1"]);
    assert!(fixture.producers_at("orders", last + 1).unwrap().is_empty());
    // A repeated record does not restart the timeout.
    fixture.now += 10_000;
    fixture.away(1, since);
    assert!(fixture.producers_at("orders", last + 1).unwrap().is_empty());
    fixture.apply(1, Vec::new());
    assert_eq!(fixture.producers_at("orders", last + 1).unwrap(), ["h1"]);
}

#[test]
fn a_release_at_a_present_member_also_applies_to_an_away_one() {
    let mut fixture = Fixture::default();
    for member in 1..=2 {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", Some("c#ephemeral"));
    }
    fixture.attach(2, "h2");
    fixture.claim(2, "h2", "orders", Some("own#ephemeral"));
    fixture.away(2, fixture.now - 3_000);
    fixture.release(1, "h1", "orders", Some("c#ephemeral"));
    assert_eq!(fixture.channels("orders").unwrap(), ["own#ephemeral"]);
    fixture.release(1, "h1", "orders", None);
    assert!(!fixture.is_recorded(2, "h1", "orders", None));
    assert_eq!(fixture.producers("orders").unwrap(), ["h2"]);
    // Also for a session that never claimed it.
    let has_effect = |fixture: &Fixture| {
        fixture
            .db
            .release_has_effect(1, &producer("h2"), "orders", Some("own#ephemeral"))
    };
    assert!(has_effect(&fixture));
    fixture.release(1, "h2", "orders", Some("own#ephemeral"));
    assert!(fixture.channels("orders").unwrap().is_empty());
    assert!(!has_effect(&fixture));
}

#[test]
fn a_release_does_not_apply_to_another_present_member() {
    let mut fixture = Fixture::default();
    for member in 1..=3 {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", None);
    }
    fixture.away(2, fixture.now - 3_000);
    fixture.release(1, "h1", "orders", None);
    assert!(fixture.is_recorded(2, "h1", "orders", None));
    fixture.release(3, "h1", "orders", None);
    assert!(!fixture.is_recorded(2, "h1", "orders", None));
    assert!(fixture.producers("orders").unwrap().is_empty());
}

#[test]
fn a_release_is_remembered_for_a_member_recorded_as_away_later() {
    for found_by in ["away", "restart"] {
        let mut fixture = Fixture::default();
        for member in 1..=2 {
            fixture.attach(member, "h1");
            fixture.claim(member, "h1", "t#ephemeral", Some("c"));
        }
        let died = fixture.now;
        fixture.now += 50;
        fixture.release(1, "h1", "t#ephemeral", None);
        fixture.expire_all();
        assert_eq!(fixture.topics(), ["t#ephemeral"], "member 2 may be alive");
        fixture.now += 3_000;
        match found_by {
            "away" => fixture.away(2, died),
            _ => fixture.restart(2),
        }
        fixture.expire_all();
        assert!(fixture.topics().is_empty(), "{found_by}");
    }
}

#[test]
fn an_old_release_does_not_apply_to_a_member_that_was_alive_later() {
    let mut fixture = Fixture::default();
    for member in 1..=2 {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", None);
    }
    fixture.release(1, "h1", "orders", None);
    fixture.now += 60_000;
    fixture.away(2, fixture.now - 3_000);
    fixture.expire_all();
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    // Claiming the name again clears the release.
    fixture.apply(2, Vec::new());
    fixture.claim(1, "h1", "orders", None);
    fixture.away(2, 0);
    fixture.away(1, 0);
    fixture.expire_all();
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_disconnect_at_a_present_member_also_applies_to_an_away_one() {
    for found_away in ["before", "afterwards"] {
        let mut fixture = Fixture::default();
        for member in 1..=2 {
            fixture.attach(member, "h1");
            fixture.claim(member, "h1", "orders", None);
        }
        let died = fixture.now;
        if found_away == "before" {
            fixture.now += 3_000;
            fixture.away(2, died);
        }
        fixture.detach(1, "h1");
        if found_away == "afterwards" {
            fixture.now += 3_000;
            fixture.away(2, died);
        }
        assert_eq!(fixture.producers("orders").unwrap(), ["h1"], "for now");
        fixture.expire_all();
        assert!(
            fixture.producers("orders").unwrap().is_empty(),
            "{found_away}"
        );
        assert_eq!(fixture.db.totals().producers, 0);
    }
}

#[test]
fn a_disconnect_does_not_apply_if_the_nsqd_returns_or_the_member_was_alive_later() {
    let fixture_with = |last_heard: u64| {
        let mut fixture = Fixture::default();
        for member in 1..=3 {
            fixture.attach(member, "h1");
        }
        fixture.claim(2, "h1", "orders", None);
        fixture.detach(3, "h1");
        fixture.detach(1, "h1");
        fixture.now += 60_000;
        fixture.away(2, last_heard);
        fixture
    };
    let mut alive_longer = fixture_with(CONTEXT.now + 30_000);
    alive_longer.expire_all();
    assert_eq!(alive_longer.producers("orders").unwrap(), ["h1"]);
    let mut comes_back = fixture_with(CONTEXT.now);
    comes_back.attach(3, "h1");
    comes_back.expire_all();
    assert_eq!(comes_back.producers("orders").unwrap(), ["h1"]);
    let mut gone = fixture_with(CONTEXT.now);
    gone.expire_all();
    assert!(gone.producers("orders").unwrap().is_empty());
}

#[test]
fn dropping_an_inherited_attachment_does_not_affect_others() {
    let mut fixture = Fixture::default();
    for member in 1..=2 {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", None);
    }
    fixture.restart(1);
    fixture.detach(1, "h1");
    fixture.away(2, fixture.now);
    fixture.now += 60_000;
    fixture.expire_all();
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_crash_loop_does_not_keep_stopped_nsqds() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "ghost");
    let first_start = fixture.now + 1_000;
    for _ in 0..50 {
        fixture.now += 1_000;
        fixture.restart(1);
    }
    let abandoned = |fixture: &Fixture, incarnation, until| {
        let found = fixture.db.abandoned_producers(1, incarnation, until, 10);
        found.len()
    };
    assert_eq!(abandoned(&fixture, 51, first_start - 1), 0);
    assert_eq!(abandoned(&fixture, 51, first_start), 1);
    // An attachment recorded in between is dated by the start after it.
    fixture.attach(1, "late");
    fixture.now += 1_000;
    fixture.restart(1);
    assert_eq!(abandoned(&fixture, 52, first_start), 1);
    assert_eq!(abandoned(&fixture, 52, fixture.now), 2);
    let starts = fixture.db.rows().filter(|row| row.key()[0] == b's').count();
    assert_eq!(
        starts, 2,
        "the first one after each incarnation with attachments"
    );
}

#[test]
fn incarnation_starts_are_bounded() {
    let mut fixture = Fixture::default();
    for incarnation in 0..400 {
        fixture.attach(1, &format!("h{incarnation}"));
        fixture.now += 1_000;
        fixture.restart(1);
    }
    let starts = fixture.db.rows().filter(|row| row.key()[0] == b's').count();
    assert!(starts <= 257, "{starts}");
    assert_eq!(
        fixture
            .db
            .abandoned_producers(1, 401, fixture.now, 1_000)
            .len(),
        400
    );
}

#[test]
fn deleted_names_come_back_only_with_a_new_claim() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", Some("billing"));
    fixture.apply_accepted(1, delete_channel("orders", "billing"));
    assert!(fixture.channels("orders").unwrap().is_empty());
    let topic = "orders".to_string();
    fixture.apply_accepted(1, Event::DeleteTopic { topic });
    assert!(fixture.topics().is_empty());
    assert_eq!(fixture.nodes(), ["h1:"]);
    assert!(!fixture.is_recorded(1, "h1", "orders", None));
    fixture.apply_accepted(1, Event::DeleteTopic { topic: "*".into() });
    fixture.claim(1, "h1", "orders", Some("billing"));
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_channel_can_be_deleted_at_every_member_once() {
    let mut fixture = Fixture::default();
    let (topic, channel) = ("orders".to_string(), "billing".to_string());
    fixture.apply_accepted(1, Event::CreateChannel { topic, channel });
    let delete = || delete_channel("orders", "billing");
    fixture.apply_accepted(1, delete());
    fixture.apply_accepted(2, delete());
    assert_eq!(fixture.apply_refused(2, delete()), Refusal::ChannelNotFound);
    assert_eq!(fixture.apply_refused(1, delete()), Refusal::ChannelNotFound);
    fixture.now += 15_000;
    fixture.apply_accepted(3, delete());
    fixture.now += 1;
    assert_eq!(fixture.apply_refused(4, delete()), Refusal::ChannelNotFound);
    let unknown = delete_channel("orders", "unknown");
    assert_eq!(fixture.apply_refused(1, unknown), Refusal::ChannelNotFound);
}

#[test]
fn deleted_channels_are_forgotten() {
    let mut fixture = Fixture::default();
    for number in 0..5_000 {
        let (topic, channel) = ("orders".to_string(), format!("c{number}"));
        let create = Event::CreateChannel { topic, channel };
        let delete = delete_channel("orders", &format!("c{number}"));
        fixture
            .db
            .apply(&Proposal {
                batches: vec![MemberBatch {
                    member: 1,
                    incarnation: 1,
                    sequence: number + 1,
                    at: CONTEXT.now,
                    events: vec![create, delete],
                }],
                ..Proposal::default()
            })
            .unwrap();
    }
    let remembered =
        |fixture: &Fixture| fixture.db.rows().filter(|row| row.key()[0] == b'd').count();
    assert!(
        (1..5_000).contains(&remembered(&fixture)),
        "{}",
        remembered(&fixture)
    );
    fixture.sequences.insert(1, (1, 5_000));
    fixture.now += 60_000;
    let events = (0..300).flat_map(|number| {
        let (topic, channel) = ("orders".to_string(), format!("d{number}"));
        let delete = delete_channel(&topic, &channel);
        [Event::CreateChannel { topic, channel }, delete]
    });
    fixture.apply(1, events.collect());
    assert_eq!(remembered(&fixture), 300);
}

#[test]
fn a_tombstone_hides_one_producer_of_one_topic_for_a_while() {
    let mut fixture = Fixture::default();
    for host in ["h1", "h2"] {
        fixture.attach(1, host);
        fixture.claim(1, host, "orders", None);
        fixture.claim(1, host, "mails", None);
    }
    fixture.apply_accepted(1, tombstone("orders", "h1:4151", 100_000));
    fixture.apply_accepted(1, tombstone("orders", "h2:4150", 100_000)); // not its HTTP port
    fixture.apply_accepted(1, tombstone("unknown", "h1:4151", 100_000));
    assert_eq!(fixture.producers("orders").unwrap(), ["h2"]);
    assert_eq!(fixture.producers("mails").unwrap(), ["h1", "h2"]);
    let nodes = fixture.nodes();
    assert_eq!(nodes[0], "h1: mails (orders)");
    let before_its_end = fixture.producers_at("orders", 144_999);
    assert_eq!(before_its_end.unwrap(), ["h2"]);
    let after_its_end = fixture.producers_at("orders", 145_000);
    assert_eq!(after_its_end.unwrap(), ["h1", "h2"]);
    let on_a_slow_clock = fixture.producers_at("orders", 90_000);
    assert_eq!(on_a_slow_clock.unwrap(), ["h2"]);
}

#[test]
fn a_tombstone_ends_with_the_last_claim_on_the_topic() {
    let mut fixture = Fixture::default();
    for member in [1, 2] {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", None);
    }
    fixture.apply_accepted(1, tombstone("orders", "h1:4151", 100_000));
    fixture.claim(1, "h1", "orders", None);
    fixture.release(1, "h1", "orders", None);
    assert!(fixture.producers("orders").unwrap().is_empty());
    fixture.claim(1, "h1", "orders", None);
    assert!(fixture.producers("orders").unwrap().is_empty());
    fixture.release(1, "h1", "orders", None);
    fixture.release(2, "h1", "orders", None);
    fixture.claim(1, "h1", "orders", None);
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_batch_is_applied_once() {
    let mut fixture = Fixture::default();
    let batch = |incarnation, sequence, topic: &str| MemberBatch {
        member: 1,
        incarnation,
        sequence,
        at: CONTEXT.now,
        events: vec![
            delete_channel("orders", "none"),
            Event::CreateTopic {
                topic: topic.into(),
            },
        ],
    };
    let refused = BatchResult::Applied {
        refused: vec![(0, Refusal::ChannelNotFound)],
    };
    assert_eq!(fixture.apply_batch(batch(1, 1, "one")), refused);
    assert_eq!(fixture.apply_batch(batch(1, 2, "two")), refused);
    let hash = fixture.db.state_hash();
    assert_eq!(fixture.apply_batch(batch(1, 2, "repeated")), refused);
    assert_eq!(
        fixture.apply_batch(batch(1, 1, "late")),
        BatchResult::Superseded
    );
    assert_eq!(fixture.db.state_hash(), hash);
    assert_eq!(fixture.apply_batch(batch(2, 1, "new incarnation")), refused);
    assert_eq!(
        fixture.apply_batch(batch(1, 3, "old incarnation")),
        BatchResult::Superseded
    );
    assert_eq!(fixture.topics(), ["new incarnation", "one", "two"]);
}

#[test]
fn a_removed_member_loses_its_attachments_and_its_batches_are_refused() {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    fixture.claim(1, "h1", "orders", None);
    fixture.apply_leader_event(Event::RemoveMember { member: 1 });
    assert!(fixture.producers("orders").unwrap().is_empty());
    assert_eq!(
        fixture.apply(1, vec![attach("h1", 0)]),
        BatchResult::Superseded
    );
    fixture.away(1, 0);
    assert_eq!(fixture.db.member(1).unwrap().away, None);
    assert_eq!(fixture.db.max_member_id(), Some(1));
    assert_eq!(fixture.db.current_members().count(), 0);
    assert_eq!(fixture.db.totals().attachments, 0);
}

#[test]
fn the_newest_session_describes_a_producer() {
    let mut fixture = Fixture::default();
    fixture.apply_accepted(1, attach("h1", 2_000));
    fixture.apply_accepted(2, attach("h1", 1_000));
    fixture.claim(2, "h1", "orders", None);
    let mut found = fixture.db.producers("orders", CONTEXT).unwrap();
    assert_eq!(found.next().unwrap().remote_address, "h1:2000");
}

#[test]
fn producer_and_attachment_numbers_are_reused() {
    let mut fixture = Fixture::default();
    for _ in 0..3 {
        fixture.attach(1, "h1");
        fixture.attach(1, "h2");
        fixture.detach(1, "h1");
        fixture.attach(1, "h3");
        fixture.detach(1, "h2");
        fixture.detach(1, "h3");
    }
    let only_the_member_row_is_left = fixture.db.rows().count();
    assert_eq!(only_the_member_row_is_left, 1);
}

/// An nsqd with this many claims.
fn large_nsqd_fixture(claims: Vec<Event>) -> Fixture {
    let mut fixture = Fixture::default();
    fixture.attach(1, "h1");
    for some in claims.chunks(4_096) {
        fixture.apply(1, some.to_vec());
    }
    fixture
}

fn topic_claims(host: &str, count: usize) -> Vec<Event> {
    let topic = |number: usize| claim(host, &format!("t{number:05}"), None);
    (0..count).map(topic).collect()
}

fn channel_claims(host: &str, count: usize, suffix: &str) -> Vec<Event> {
    let channel = |number: usize| format!("c{number:06}{suffix}");
    let claim = |number: usize| claim(host, "large", Some(&channel(number)));
    (0..count).map(claim).collect()
}

/// The number of steps of one event, and of the changes that they write.
fn count_steps(fixture: &mut Fixture, event: Event) -> (usize, usize) {
    let batch = fixture.batch(1, vec![event]);
    let proposal = Proposal {
        batches: vec![batch],
        ..Proposal::default()
    };
    let mut applier = ProposalApplier::new(&proposal, None);
    let (mut steps, mut changes) = (0, 0);
    loop {
        let step = applier.step(&mut fixture.db).unwrap();
        (steps, changes) = (steps + 1, changes + step.changes.len());
        if step.is_last {
            return (steps, changes);
        }
    }
}

#[test]
fn a_large_nsqd_is_hidden_at_once_and_removed_step_by_step() {
    let mut fixture = large_nsqd_fixture(topic_claims("h1", 20_000));
    fixture.detach(1, "h1");
    assert!(fixture.nodes().is_empty());
    assert_eq!(fixture.producers("t19999"), Some(vec![]));
    let left = fixture.db.totals().claims;
    assert!((1..20_000).contains(&left), "{left}");
    assert!((5..30).contains(&fixture.sweep()));
    let totals = fixture.db.totals();
    assert_eq!((totals.claims, totals.producers), (0, 0));
    assert_eq!(totals.topics, 20_000);
}

#[test]
fn a_large_nsqd_that_returns_gets_none_of_its_remaining_claims() {
    let mut fixture = large_nsqd_fixture(topic_claims("h1", 20_000));
    fixture.apply_accepted(1, tombstone("t19999", "h1:4151", CONTEXT.now));
    fixture.detach(1, "h1");
    fixture.attach(1, "h1");
    assert_eq!(fixture.nodes(), ["h1:"]);
    assert_eq!(fixture.producers("t19999"), Some(vec![]));
    fixture.claim(1, "h1", "t19999", None);
    assert_eq!(fixture.producers("t19999"), Some(vec!["h1"]));
    fixture.sweep();
    assert_eq!(fixture.nodes(), ["h1: t19999"]);
    assert_eq!(fixture.db.totals().claims, 1);
}

#[test]
fn a_removed_member_with_a_large_nsqd_is_hidden_at_once() {
    let mut fixture = large_nsqd_fixture(topic_claims("h1", 20_000));
    fixture.apply_leader_event(Event::RemoveMember { member: 1 });
    assert!(fixture.nodes().is_empty());
    assert!(fixture.db.needs_sweep());
    fixture.sweep();
    assert_eq!(fixture.db.totals().claims, 0);
}

#[test]
fn the_channels_of_a_topic_are_removed_at_once() {
    let release = Event::Release {
        producer: producer("h1"),
        topic: "large".into(),
        channel: None,
    };
    let detach = Event::Detach {
        producer: producer("h1"),
        at: 0,
    };
    let delete = Event::DeleteTopic {
        topic: "large".into(),
    };
    for event in [release, detach, delete] {
        let mut fixture = large_nsqd_fixture(channel_claims("h1", 50_000, ""));
        let (steps, changes) = count_steps(&mut fixture, event.clone());
        assert!(steps <= 2 && changes <= 10, "{event:?}: {steps}, {changes}");
        assert!(!fixture.db.needs_sweep());
        assert_eq!(fixture.db.totals().claims, 0);
        fixture.assert_reloads();
    }
}

#[test]
fn many_ephemeral_channels_are_removed_step_by_step() {
    let mut fixture = large_nsqd_fixture(channel_claims("h1", 20_000, "#ephemeral"));
    fixture.release(1, "h1", "large", None);
    assert!(fixture.db.needs_sweep());
    assert_eq!(
        fixture.producers("large"),
        Some(vec![]),
        "the claim is ignored"
    );
    assert!(fixture.nodes()[0].ends_with(':'));
    assert!(!fixture.is_recorded(1, "h1", "large", None));
    let again = claim("h1", "large", None);
    assert_eq!(fixture.apply_refused(1, again.clone()), Refusal::Releasing);
    assert!((5..30).contains(&fixture.sweep()));
    assert!(fixture.channels("large").unwrap().is_empty());
    fixture.apply_accepted(1, again);
    assert_eq!(fixture.producers("large"), Some(vec!["h1"]));
}

#[test]
fn a_member_is_notified_of_changes_that_concern_it() {
    let mut fixture = Fixture::default();
    for member in 1..=2 {
        fixture.attach(member, "h1");
        fixture.claim(member, "h1", "orders", Some("billing"));
    }
    fixture.away(2, fixture.now);
    let release = Event::Release {
        producer: producer("h1"),
        topic: "orders".into(),
        channel: Some("billing".into()),
    };
    let batch = fixture.batch(
        1,
        vec![
            release,
            delete_channel("orders", "billing"),
            delete_channel("x", "y"),
        ],
    );
    let proposal = Proposal {
        batches: vec![batch],
        ..Proposal::default()
    };
    let mut notifications = Vec::new();
    let mut applier = ProposalApplier::new(&proposal, Some(2));
    loop {
        let step = applier.step(&mut fixture.db).unwrap();
        let of_topic = |change: &Change| matches!(change, Change::Topic { .. });
        assert!(step.changes.iter().any(of_topic));
        notifications.extend(step.notifications);
        if step.is_last {
            break;
        }
    }
    let name = || ("orders".into(), Some("billing".into()));
    let revoked = Notification::Revoked {
        producer: producer("h1"),
        name: Some(name()),
        at: proposal.batches[0].at,
    };
    let deleted = Notification::Deleted {
        topic: name().0,
        channel: name().1,
        holders: Vec::new(),
    };
    let not_found = Notification::ChannelNotFound {
        topic: "x".into(),
        channel: "y".into(),
    };
    assert_eq!(
        notifications,
        [revoked, deleted, not_found],
        "notes on its own batches would be included"
    );
    let empty = fixture.batch(2, Vec::new());
    let proposal = Proposal {
        batches: vec![empty],
        ..Proposal::default()
    };
    let step = ProposalApplier::new(&proposal, Some(2))
        .step(&mut fixture.db)
        .unwrap();
    let [
        Notification::BatchApplied {
            incarnation: 1,
            sequence: 3,
            ..
        },
    ] = step.notifications.as_slice()
    else {
        panic!("{:?}", step.notifications);
    };
}
