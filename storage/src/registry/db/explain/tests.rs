//! Tests each reason why a producer is listed or hidden. `tests/registration_model.rs` tests that
//! explanations agree with lookups under random events.

use std::collections::BTreeMap;

use super::super::ChangeSet;
use super::*;
use crate::registry::event::{Event, MemberBatch, Proposal};
use crate::registry::rows::MemberRow;
use crate::registry::values::PeerInfo;

/// The topic `orders`, registered by h1 at member 1.
struct Fixture {
    db: RegistrationDb,
    batches: BTreeMap<MemberId, (u64, u64)>,
    now: UnixMillis,
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture {
            db: RegistrationDb::new(),
            batches: BTreeMap::new(),
            now: 100_000,
        };
        fixture.attach(1);
        fixture.claim(1, "orders", None);
        fixture
    }

    fn apply(&mut self, member: MemberId, events: Vec<Event>) {
        let (incarnation, sequence) = self.batches.entry(member).or_insert((1, 0));
        *sequence += 1;
        let batch = MemberBatch {
            member,
            incarnation: *incarnation,
            sequence: *sequence,
            at: self.now,
            events,
        };
        self.propose(vec![batch], Vec::new());
    }

    fn apply_leader_event(&mut self, event: Event) {
        self.propose(Vec::new(), vec![event]);
    }

    fn propose(&mut self, batches: Vec<MemberBatch>, leader_events: Vec<Event>) {
        self.db
            .apply(&Proposal {
                batches,
                leader_events,
            })
            .unwrap();
    }

    fn attach(&mut self, member: MemberId) {
        let attach = Event::Attach {
            producer: h1(),
            remote_address: format!("10.0.0.{member}:5000"),
            info: PeerInfo {
                http_port: 4151,
                ..PeerInfo::default()
            },
            at: self.now,
        };
        self.apply(member, vec![attach]);
    }

    fn claim(&mut self, member: MemberId, topic: &str, channel: Option<&str>) {
        let claim = Event::Claim {
            producer: h1(),
            topic: topic.into(),
            channel: channel.map(Into::into),
        };
        self.apply(member, vec![claim]);
    }

    fn away(&mut self, member: MemberId) {
        self.apply_leader_event(Event::Away {
            member,
            last_heard: self.now - 3_000,
            at: self.now,
        });
    }

    fn tombstone(&mut self) {
        let tombstone = Event::Tombstone {
            topic: "orders".into(),
            node: "h1:4151".into(),
            at: self.now,
        };
        self.apply(1, vec![tombstone]);
    }

    fn context(&self) -> QueryContext {
        QueryContext {
            now: self.now,
            tombstone_lifetime_ms: 45_000,
            away_timeout_ms: 300_000,
        }
    }

    fn explain(&self) -> ProducerExplanation {
        self.db.explain("orders", &h1(), self.context()).unwrap()
    }

    /// Whether the producer is listed, and the reason why each member's attachment does not list
    /// it.
    fn visibility(&self) -> (bool, Vec<(MemberId, Option<HiddenReason>)>) {
        let explained = self.explain();
        let hidden = explained
            .attachments
            .iter()
            .map(|one| (one.member, one.hidden));
        (explained.listed, hidden.collect())
    }
}

fn h1() -> ProducerId {
    ProducerId {
        broadcast_address: "h1".into(),
        tcp_port: 4150,
    }
}

#[test]
fn a_listed_producer_is_explained() {
    let fixture = Fixture::new();
    let attachment = ExplainedAttachment {
        member: 1,
        since: 100_000,
        remote_address: "10.0.0.1:5000".into(),
        inherited: false,
        vacant_since: None,
        away_since: None,
        hidden: None,
    };
    let expected = ProducerExplanation {
        producer: h1(),
        listed: true,
        http_port: Some(4151),
        tombstone_remaining_ms: None,
        ended: None,
        loss: None,
        attachments: vec![attachment],
    };
    assert_eq!(fixture.explain(), expected);
    let claimants = fixture
        .db
        .explain_claimants("orders", &[0, 7], fixture.context());
    assert_eq!(claimants, [expected]);
}

#[test]
fn an_unknown_topic_or_producer_is_not_listed() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.db.explain("mails", &h1(), fixture.context()), None);
    let (producer, at) = (h1(), fixture.now);
    fixture.apply(1, vec![Event::Detach { producer, at }]);
    assert_eq!(fixture.visibility(), (false, vec![]));
}

#[test]
fn a_producer_that_has_not_registered_the_topic_is_hidden() {
    let mut fixture = Fixture::new();
    let topic = "orders".into();
    fixture.apply(1, vec![Event::DeleteTopic { topic }]);
    let topic = "orders".into();
    fixture.apply(1, vec![Event::CreateTopic { topic }]);
    let expected = vec![(1, Some(HiddenReason::NotRegistered))];
    assert_eq!(fixture.visibility(), (false, expected));
    let claimants = fixture
        .db
        .explain_claimants("orders", &[0], fixture.context());
    assert!(claimants.is_empty(), "{claimants:?}");
}

#[test]
fn an_inactive_producer_is_listed_through_another_member() {
    let mut fixture = Fixture::new();
    let silent = |producer| Event::SetActive {
        producer,
        active: false,
    };
    fixture.apply(1, vec![silent(h1())]);
    let expected = (1, Some(HiddenReason::Inactive));
    assert_eq!(fixture.visibility(), (false, vec![expected]));
    fixture.attach(2);
    fixture.claim(2, "orders", None);
    assert_eq!(fixture.visibility(), (true, vec![expected, (2, None)]));
}

#[test]
fn a_member_that_is_away_for_too_long_hides_its_producers() {
    let mut fixture = Fixture::new();
    fixture.away(1);
    fixture.now += 300_000;
    assert_eq!(fixture.visibility(), (true, vec![(1, None)]));
    assert_eq!(fixture.explain().attachments[0].away_since, Some(100_000));
    fixture.now += 1;
    let expected = vec![(1, Some(HiddenReason::MemberAway))];
    assert_eq!(fixture.visibility(), (false, expected));
}

/// Its attachments are removed step by step.
#[test]
fn a_removed_member_hides_at_once() {
    let mut fixture = Fixture::new();
    let removed = |row: &mut MemberRow| row.removed = true;
    fixture
        .db
        .change_member(1, &mut ChangeSet::default(), removed)
        .unwrap();
    let expected = vec![(1, Some(HiddenReason::MemberRemoved))];
    assert_eq!(fixture.visibility(), (false, expected));
}

#[test]
fn a_tombstone_hides_for_a_while() {
    let mut fixture = Fixture::new();
    fixture.tombstone();
    fixture.now += 44_999;
    assert_eq!(fixture.visibility(), (false, vec![(1, None)]));
    assert_eq!(fixture.explain().tombstone_remaining_ms, Some(1));
    fixture.now += 1;
    assert_eq!(fixture.visibility(), (true, vec![(1, None)]));
    assert_eq!(fixture.explain().tombstone_remaining_ms, None);
}

#[test]
fn a_restarted_members_attachments_are_inherited() {
    let mut fixture = Fixture::new();
    fixture.batches.insert(1, (2, 0));
    fixture.apply(1, Vec::new());
    assert!(fixture.explain().attachments[0].inherited);
    assert!(fixture.explain().listed);
    fixture.attach(1);
    assert!(!fixture.explain().attachments[0].inherited);
}

#[test]
fn the_end_of_a_session_elsewhere_is_shown() {
    let mut fixture = Fixture::new();
    fixture.attach(2);
    fixture.away(1);
    let (producer, at) = (h1(), fixture.now);
    fixture.apply(2, vec![Event::Detach { producer, at }]);
    assert_eq!(fixture.explain().ended, Some(at));
    assert!(fixture.explain().listed);
}

#[test]
fn producers_are_found_by_either_port() {
    let fixture = Fixture::new();
    for (host, port, found) in [
        ("h1", 4150, true),
        ("h1", 4151, true),
        ("h1", 4152, false),
        ("h", 4150, false),
        ("h2", 4150, false),
    ] {
        let expected = h1();
        let expected = found.then_some(&expected);
        assert_eq!(
            fixture.db.find_producer(host, port),
            expected,
            "{host}:{port}"
        );
    }
}

#[test]
fn former_producers_are_those_that_the_history_shows() {
    let mut fixture = Fixture::new();
    // The history begins once the cluster's time is known.
    fixture.apply_leader_event(Event::ClockTick {
        at: fixture.now,
        max_elapsed_ms: 0,
        retention_ms: 0,
    });
    let of = |fixture: &Fixture, topic| fixture.db.former_producers(topic);
    fixture.claim(1, "mails", None);
    assert_eq!(of(&fixture, "mails"), []);
    let (producer, topic) = (h1(), "mails".into());
    let release = |channel| Event::Release {
        producer,
        topic,
        channel,
    };
    fixture.now += 5;
    fixture.apply(1, vec![release(None)]);
    let lost = TopicLoss::Unregistered(fixture.now);
    assert_eq!(of(&fixture, "mails"), [(h1(), lost)]);
    assert_eq!(fixture.db.topic_loss("mails", &h1()), Some(lost));
    fixture.claim(1, "invoices", Some("print"));
    fixture.now += 5;
    let (producer, at) = (h1(), fixture.now);
    fixture.apply(1, vec![Event::Detach { producer, at }]);
    let ended = TopicLoss::Disconnected(fixture.now);
    assert_eq!(of(&fixture, "invoices"), [(h1(), ended)]);
    assert_eq!(
        of(&fixture, "mails"),
        [(h1(), lost)],
        "it had lost it before"
    );
    // It had `orders` before there was a history.
    assert_eq!(of(&fixture, "orders"), []);
    assert_eq!(fixture.explain().loss, Some(ended));
    fixture.attach(1);
    assert_eq!(fixture.explain().loss, None, "it has reconnected");
    fixture.claim(1, "invoices", None);
    assert_eq!(of(&fixture, "invoices"), []);
}

#[test]
fn deleted_channels_are_shown_until_listed_again() {
    let mut fixture = Fixture::new();
    for (topic, channel) in [
        ("order", "a"),
        ("orders", "a"),
        ("orders", "b"),
        ("orders2", "a"),
    ] {
        fixture.claim(1, topic, Some(channel));
        fixture.now += 1;
        let (topic, channel) = (topic.into(), channel.into());
        fixture.apply(1, vec![Event::DeleteChannel { topic, channel }]);
    }
    let deleted = |at: &[(&str, UnixMillis)]| -> Vec<ChannelDeletion> {
        let deleted = |(name, at): &(&str, UnixMillis)| ChannelDeletion {
            name: name.to_string(),
            at: *at,
            cause: None,
        };
        at.iter().map(deleted).collect()
    };
    let both = deleted(&[("a", 100_002), ("b", 100_003)]);
    assert_eq!(fixture.db.deleted_channels("orders"), both);
    fixture.claim(1, "orders", Some("a"));
    assert_eq!(fixture.db.deleted_channels("orders"), both[1..]);
}
