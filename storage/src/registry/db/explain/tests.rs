//! Tests each reason why a producer is listed or hidden. `tests/registration_model.rs` tests that
//! explanations agree with lookups under random events.

use std::collections::BTreeMap;

use super::super::RowLog;
use super::*;
use crate::registry::event::{Event, MemberBatch, Proposal};
use crate::registry::rows::MemberRow;
use crate::registry::values::PeerInfo;

/// The topic `orders`, registered by h1 at member 1.
struct Story {
    db: RegistrationDb,
    batches: BTreeMap<MemberId, (u64, u64)>,
    now: UnixMillis,
}

impl Story {
    fn new() -> Story {
        let mut story = Story {
            db: RegistrationDb::new(),
            batches: BTreeMap::new(),
            now: 100_000,
        };
        story.attach(1);
        story.claim(1, "orders", None);
        story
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

    fn own(&mut self, event: Event) {
        self.propose(Vec::new(), vec![event]);
    }

    fn propose(&mut self, batches: Vec<MemberBatch>, own: Vec<Event>) {
        self.db.apply(&Proposal { batches, own }).unwrap();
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
        self.own(Event::Away {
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

    fn lifetimes(&self) -> Lifetimes {
        Lifetimes {
            now: self.now,
            tombstone: 45_000,
            away: 300_000,
        }
    }

    fn explain(&self) -> Explanation {
        self.db.explain("orders", &h1(), self.lifetimes()).unwrap()
    }

    /// Whether the producer is listed, and the reason why each member's attachment does not list
    /// it.
    fn hidden(&self) -> (bool, Vec<(MemberId, Option<Hidden>)>) {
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
fn a_listed_producer() {
    let story = Story::new();
    let attachment = ExplainedAttachment {
        member: 1,
        since: 100_000,
        remote_address: "10.0.0.1:5000".into(),
        inherited: false,
        vacant_since: None,
        away_since: None,
        hidden: None,
    };
    let expected = Explanation {
        producer: h1(),
        listed: true,
        http_port: Some(4151),
        tombstone_left: None,
        ended: None,
        loss: None,
        attachments: vec![attachment],
    };
    assert_eq!(story.explain(), expected);
    let claimants = story
        .db
        .explain_claimants("orders", &[0, 7], story.lifetimes());
    assert_eq!(claimants, [expected]);
}

#[test]
fn an_unknown_topic_or_producer() {
    let mut story = Story::new();
    assert_eq!(story.db.explain("mails", &h1(), story.lifetimes()), None);
    let (producer, at) = (h1(), story.now);
    story.apply(1, vec![Event::Detach { producer, at }]);
    assert_eq!(story.hidden(), (false, vec![]));
}

#[test]
fn a_producer_that_has_not_registered_the_topic() {
    let mut story = Story::new();
    let topic = "orders".into();
    story.apply(1, vec![Event::DeleteTopic { topic }]);
    let topic = "orders".into();
    story.apply(1, vec![Event::CreateTopic { topic }]);
    let expected = vec![(1, Some(Hidden::NotRegistered))];
    assert_eq!(story.hidden(), (false, expected));
    let claimants = story
        .db
        .explain_claimants("orders", &[0], story.lifetimes());
    assert!(claimants.is_empty(), "{claimants:?}");
}

#[test]
fn a_silent_producer_is_listed_by_another_member() {
    let mut story = Story::new();
    let silent = |producer| Event::SetActive {
        producer,
        active: false,
    };
    story.apply(1, vec![silent(h1())]);
    let expected = (1, Some(Hidden::Inactive));
    assert_eq!(story.hidden(), (false, vec![expected]));
    story.attach(2);
    story.claim(2, "orders", None);
    assert_eq!(story.hidden(), (true, vec![expected, (2, None)]));
}

#[test]
fn a_member_that_is_away_for_too_long_hides_its_producers() {
    let mut story = Story::new();
    story.away(1);
    story.now += 300_000;
    assert_eq!(story.hidden(), (true, vec![(1, None)]));
    assert_eq!(story.explain().attachments[0].away_since, Some(100_000));
    story.now += 1;
    let expected = vec![(1, Some(Hidden::MemberAway))];
    assert_eq!(story.hidden(), (false, expected));
}

/// Its attachments are removed step by step.
#[test]
fn a_removed_member_hides_at_once() {
    let mut story = Story::new();
    let removed = |row: &mut MemberRow| row.removed = true;
    story
        .db
        .change_member(1, &mut RowLog::default(), removed)
        .unwrap();
    let expected = vec![(1, Some(Hidden::MemberRemoved))];
    assert_eq!(story.hidden(), (false, expected));
}

#[test]
fn a_tombstone_hides_for_a_while() {
    let mut story = Story::new();
    story.tombstone();
    story.now += 44_999;
    assert_eq!(story.hidden(), (false, vec![(1, None)]));
    assert_eq!(story.explain().tombstone_left, Some(1));
    story.now += 1;
    assert_eq!(story.hidden(), (true, vec![(1, None)]));
    assert_eq!(story.explain().tombstone_left, None);
}

#[test]
fn a_restarted_members_attachments_are_inherited() {
    let mut story = Story::new();
    story.batches.insert(1, (2, 0));
    story.apply(1, Vec::new());
    assert!(story.explain().attachments[0].inherited);
    assert!(story.explain().listed);
    story.attach(1);
    assert!(!story.explain().attachments[0].inherited);
}

#[test]
fn the_end_of_a_session_elsewhere_is_shown() {
    let mut story = Story::new();
    story.attach(2);
    story.away(1);
    let (producer, at) = (h1(), story.now);
    story.apply(2, vec![Event::Detach { producer, at }]);
    assert_eq!(story.explain().ended, Some(at));
    assert!(story.explain().listed);
}

#[test]
fn producers_are_found_by_either_port() {
    let story = Story::new();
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
            story.db.find_producer(host, port),
            expected,
            "{host}:{port}"
        );
    }
}

#[test]
fn former_producers_are_those_that_the_history_shows() {
    let mut story = Story::new();
    // The history begins once the cluster's time is known.
    story.own(Event::Time {
        at: story.now,
        longest: 0,
        retention: 0,
    });
    let of = |story: &Story, topic| story.db.former_producers(topic);
    story.claim(1, "mails", None);
    assert_eq!(of(&story, "mails"), []);
    let (producer, topic) = (h1(), "mails".into());
    let release = |channel| Event::Release {
        producer,
        topic,
        channel,
    };
    story.now += 5;
    story.apply(1, vec![release(None)]);
    let lost = Loss::Unregistered(story.now);
    assert_eq!(of(&story, "mails"), [(h1(), lost)]);
    assert_eq!(story.db.loss("mails", &h1()), Some(lost));
    story.claim(1, "invoices", Some("print"));
    story.now += 5;
    let (producer, at) = (h1(), story.now);
    story.apply(1, vec![Event::Detach { producer, at }]);
    let ended = Loss::Disconnected(story.now);
    assert_eq!(of(&story, "invoices"), [(h1(), ended)]);
    assert_eq!(of(&story, "mails"), [(h1(), lost)], "it had lost it before");
    // It had `orders` before there was a history.
    assert_eq!(of(&story, "orders"), []);
    assert_eq!(story.explain().loss, Some(ended));
    story.attach(1);
    assert_eq!(story.explain().loss, None, "it has reconnected");
    story.claim(1, "invoices", None);
    assert_eq!(of(&story, "invoices"), []);
}

#[test]
fn deleted_channels_are_shown_until_listed_again() {
    let mut story = Story::new();
    for (topic, channel) in [
        ("order", "a"),
        ("orders", "a"),
        ("orders", "b"),
        ("orders2", "a"),
    ] {
        story.claim(1, topic, Some(channel));
        story.now += 1;
        let (topic, channel) = (topic.into(), channel.into());
        story.apply(1, vec![Event::DeleteChannel { topic, channel }]);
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
    assert_eq!(story.db.deleted_channels("orders"), both);
    story.claim(1, "orders", Some("a"));
    assert_eq!(story.db.deleted_channels("orders"), both[1..]);
}
