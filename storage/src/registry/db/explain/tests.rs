//! Tests each reason why a producer is listed or hidden. `tests/registration_model.rs` tests that
//! explanations agree with lookups under random events.

use super::super::ChangeSet;
use super::*;
use crate::registry::fixture::*;
use crate::registry::rows::MemberRow;

/// The topic `orders`, registered by h1 at member 1.
fn registered() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", ("orders", None));
    fixture
}

impl Fixture {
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
    producer("h1")
}

#[test]
fn a_listed_producer_is_explained() {
    let fixture = registered();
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
    let mut fixture = registered();
    assert_eq!(fixture.db.explain("mails", &h1(), fixture.context()), None);
    fixture.detach(1, "h1");
    assert_eq!(fixture.visibility(), (false, vec![]));
}

#[test]
fn a_producer_that_has_not_registered_the_topic_is_hidden() {
    let mut fixture = registered();
    fixture.apply_accepted(1, delete("orders", None));
    fixture.apply_accepted(1, create("orders", None));
    let expected = vec![(1, Some(HiddenReason::NotRegistered))];
    assert_eq!(fixture.visibility(), (false, expected));
    let claimants = fixture
        .db
        .explain_claimants("orders", &[0], fixture.context());
    assert!(claimants.is_empty(), "{claimants:?}");
}

#[test]
fn an_inactive_producer_is_listed_through_another_member() {
    let mut fixture = registered();
    fixture.apply_accepted(1, set_active("h1", false));
    let expected = (1, Some(HiddenReason::Inactive));
    assert_eq!(fixture.visibility(), (false, vec![expected]));
    fixture.register(&[2], "h1", ("orders", None));
    assert_eq!(fixture.visibility(), (true, vec![expected, (2, None)]));
}

#[test]
fn a_member_that_is_away_for_too_long_hides_its_producers() {
    let mut fixture = registered();
    fixture.away(1, fixture.now - 3_000);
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
    let mut fixture = registered();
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
    let mut fixture = registered();
    fixture.apply_accepted(1, tombstone("orders", "h1:4151", fixture.now));
    fixture.now += 44_999;
    assert_eq!(fixture.visibility(), (false, vec![(1, None)]));
    assert_eq!(fixture.explain().tombstone_remaining_ms, Some(1));
    fixture.now += 1;
    assert_eq!(fixture.visibility(), (true, vec![(1, None)]));
    assert_eq!(fixture.explain().tombstone_remaining_ms, None);
}

#[test]
fn a_restarted_members_attachments_are_inherited() {
    let mut fixture = registered();
    fixture.restart(1);
    assert!(fixture.explain().attachments[0].inherited);
    assert!(fixture.explain().listed);
    fixture.attach(1, "h1");
    assert!(!fixture.explain().attachments[0].inherited);
}

#[test]
fn the_end_of_a_session_elsewhere_is_shown() {
    let mut fixture = registered();
    fixture.attach(2, "h1");
    fixture.away(1, fixture.now - 3_000);
    fixture.detach(2, "h1");
    assert_eq!(fixture.explain().ended, Some(fixture.now));
    assert!(fixture.explain().listed);
}

#[test]
fn producers_are_found_by_either_port() {
    let fixture = registered();
    for (host, port, found) in [
        ("h1", 4150, true),
        ("h1", 4151, true),
        ("h1", 4152, false),
        ("h", 4150, false),
        ("h2", 4150, false),
    ] {
        let producer = fixture.db.find_producer(host, port).cloned();
        assert_eq!(producer, found.then(h1), "{host}:{port}");
    }
}

#[test]
fn former_producers_are_those_that_the_history_shows() {
    let mut fixture = registered();
    // The history begins once the cluster's time is known.
    fixture.tick_clock(0, 0);
    let of = |fixture: &Fixture, topic| fixture.db.former_producers(topic);
    fixture.claim(1, "h1", ("mails", None));
    assert_eq!(of(&fixture, "mails"), []);
    fixture.now += 5;
    fixture.release(1, "h1", ("mails", None));
    let lost = TopicLoss::Unregistered(fixture.now);
    assert_eq!(of(&fixture, "mails"), [(h1(), lost)]);
    assert_eq!(fixture.db.topic_loss("mails", &h1()), Some(lost));
    fixture.claim(1, "h1", ("invoices", Some("print")));
    fixture.now += 5;
    fixture.detach(1, "h1");
    let ended = TopicLoss::Disconnected(fixture.now);
    assert_eq!(of(&fixture, "invoices"), [(h1(), ended)]);
    // It had lost `mails` before.
    assert_eq!(of(&fixture, "mails"), [(h1(), lost)]);
    // It had `orders` before there was a history.
    assert_eq!(of(&fixture, "orders"), []);
    assert_eq!(fixture.explain().loss, Some(ended));
    fixture.attach(1, "h1");
    assert_eq!(fixture.explain().loss, None, "it has reconnected");
    fixture.claim(1, "h1", ("invoices", None));
    assert_eq!(of(&fixture, "invoices"), []);
}

#[test]
fn deleted_channels_are_shown_until_listed_again() {
    let mut fixture = registered();
    for (topic, channel) in [
        ("order", "a"),
        ("orders", "a"),
        ("orders", "b"),
        ("orders2", "a"),
    ] {
        fixture.claim(1, "h1", (topic, Some(channel)));
        fixture.now += 1;
        fixture.apply_accepted(1, delete(topic, Some(channel)));
    }
    let both = [("a", 100_002), ("b", 100_003)].map(|(name, at)| ChannelDeletion {
        producer: None,
        name: name.into(),
        at,
        cause: None,
    });
    assert_eq!(fixture.db.deleted_channels("orders"), both);
    fixture.claim(1, "h1", ("orders", Some("a")));
    assert_eq!(fixture.db.deleted_channels("orders"), both[1..]);
}
