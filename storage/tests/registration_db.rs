//! Tests the registry's rules, each with a short scenario.

#[path = "../src/registry/fixture.rs"]
pub mod fixture;

use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use raftlookupd_storage::registry::db::{
    Change, Notification, ProducerCounter, ProducerStates, ProposalApplier, QueryContext,
    RecordedAttachment, StepResult,
};
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_test_kit::sample;
// For the fixture, which finds them next to itself in the crate.
use raftlookupd_storage::registry::{db, event, values};

use fixture::*;

const CONTEXT: QueryContext = QueryContext {
    now: 100_000,
    tombstone_lifetime_ms: 45_000,
    away_timeout_ms: 300_000,
};

const ORDERS: Name = ("orders", None);
const BILLING: Name = ("orders", Some("billing"));

impl Fixture {
    fn apply_refused(&mut self, member: MemberId, event: Event) -> Refusal {
        match self.apply(member, vec![event]) {
            BatchResult::Applied { refused } if refused.len() == 1 => refused[0].1,
            other => panic!("not refused: {other:?}"),
        }
    }

    fn expire_all(&mut self) {
        let (found, _) = self.db.expirable_producers(None, 1_000);
        for (producer, ended) in found {
            self.apply_leader_event(Event::Expire { producer, ended });
        }
        for event in self.name_expiries() {
            self.apply_leader_event(event);
        }
    }

    /// Applies a proposal step by step, with notifications for the observer.
    fn steps(&mut self, proposal: &Proposal, observer: Option<MemberId>) -> Vec<StepResult> {
        let mut applier = ProposalApplier::new(proposal, observer);
        let mut steps: Vec<StepResult> = Vec::new();
        while !steps.last().is_some_and(|step| step.is_last) {
            steps.push(applier.step(&mut self.db).unwrap());
        }
        steps
    }

    /// The number of producers in each state, and the number of steps that counted them.
    fn count_producers(&self, now: u64) -> (ProducerStates, usize) {
        let mut counter = ProducerCounter::default();
        let context = QueryContext { now, ..CONTEXT };
        let step = |steps| Some((counter.step(&self.db, context)?, steps));
        (1..100).find_map(step).unwrap()
    }

    /// The number of rows whose keys begin with this letter.
    fn count_rows(&self, kind: u8) -> usize {
        self.db.rows().filter(|row| row.key()[0] == kind).count()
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
        let mut lines = Vec::new();
        for node in nodes {
            let mut line = format!("{}:", node.producer.id.broadcast_address);
            for (name, tombstoned) in node.topics_with_tombstones {
                if tombstoned {
                    line += &format!(" ({name})");
                } else {
                    line += &format!(" {name}");
                }
            }
            lines.push(line);
        }
        lines
    }

    /// Whether a member has recorded this claim of h1.
    fn is_recorded(&self, member: MemberId, (topic, channel): Name) -> bool {
        self.db
            .is_claim_recorded(member, &producer("h1"), topic, channel)
    }
}

#[test]
fn a_channel_claim_also_claims_the_topic() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", BILLING);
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
    let mut fixture = Fixture::new();
    let claimed = || claim("h1", ORDERS);
    assert_eq!(fixture.apply_refused(1, claimed()), Refusal::NotAttached);
    fixture.attach(2, "h1");
    assert_eq!(fixture.apply_refused(1, claimed()), Refusal::NotAttached);
    assert!(fixture.topics().is_empty());
}

#[test]
fn claims_in_one_proposal_count_for_their_own_members() {
    let mut fixture = Fixture::new();
    fixture.attach(1, "h1");
    fixture.attach(2, "h1");
    let mut proposal = fixture.next_batch(1, vec![claim("h1", ORDERS)]);
    let second = fixture.next_batch(2, vec![claim("h1", BILLING)]);
    proposal.batches.extend(second.batches);
    fixture.propose(proposal);
    assert!(fixture.is_recorded(2, BILLING));
    assert!(!fixture.is_recorded(1, BILLING));
}

/// The end of a large session takes several steps. A member that restarted in the meantime must stop
/// after the same ones.
#[test]
fn a_restarted_member_removes_a_large_session_in_the_same_steps() {
    let mut fixture = Fixture::new();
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
                claim("large", (&topic, Some(&channel)))
            } else {
                Event::CreateChannel { topic, channel }
            }
        });
    fixture.apply(1, events.collect());
    let mut restarted = fixture.db.reloaded().unwrap();
    for proposal in [
        fixture.next_batch(1, vec![detach("large", fixture.now)]),
        fixture.next_batch(1, vec![attach("next", fixture.now)]),
        leader_proposal(vec![Event::Sweep]),
        leader_proposal(vec![Event::Sweep]),
    ] {
        for db in [&mut fixture.db, &mut restarted] {
            db.apply(&proposal).unwrap();
        }
        assert_eq!(restarted.state_hash(), fixture.db.state_hash());
        assert_eq!(restarted.totals(), fixture.db.totals());
    }
}

#[test]
fn a_member_cannot_propose_what_only_the_leader_decides() {
    let mut fixture = Fixture::new();
    fixture.register(&[2], "h1", ORDERS);
    for event in [
        Event::RemoveMember { member: 2 },
        Event::RemoveMember { member: 1 },
        away(2, 0, 1),
        Event::Sweep,
        clock_tick(1, 1, 1),
    ] {
        assert_eq!(fixture.apply_refused(1, event), Refusal::NotAttached);
    }
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn names_stay_listed_without_claims() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", BILLING);
    fixture.release(1, "h1", BILLING);
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.channels("orders").unwrap(), ["billing"]);
    fixture.release(1, "h1", ORDERS);
    assert!(fixture.producers("orders").unwrap().is_empty());
    fixture.claim(1, "h1", BILLING);
    fixture.detach(1, "h1");
    assert_eq!(fixture.topics(), ["orders"]);
    assert_eq!(fixture.channels("orders").unwrap(), ["billing"]);
    assert!(fixture.nodes().is_empty());
    assert_eq!(fixture.db.totals().claims, 0);
}

#[test]
fn releasing_a_topic_releases_its_channels() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", ("orders", Some("a")));
    fixture.claim(1, "h1", ("orders", Some("b#ephemeral")));
    fixture.release(1, "h1", ORDERS);
    assert_eq!(fixture.channels("orders").unwrap(), ["a"]);
    assert_eq!(fixture.db.totals().claims, 0);
}

#[test]
fn ephemeral_names_are_removed_with_their_last_claim() {
    for last in ["release", "detach", "remove member"] {
        let mut fixture = Fixture::new();
        for host in ["h1", "h2"] {
            fixture.register(&[1], host, ("t#ephemeral", Some("c")));
            fixture.claim(1, host, ("orders", Some("c#ephemeral")));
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
                fixture.release(1, "h2", ("t#ephemeral", None));
                fixture.release(1, "h2", ("orders", Some("c#ephemeral")));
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
    let mut fixture = Fixture::new();
    fixture.attach(1, "h1");
    fixture.apply_accepted(1, create("orders", Some("c#ephemeral")));
    let has_effect = |fixture: &Fixture, topic, channel| {
        fixture
            .db
            .release_has_effect(1, &producer("h1"), topic, Some(channel))
    };
    assert!(has_effect(&fixture, "orders", "c#ephemeral"));
    fixture.release(1, "h1", ("orders", Some("c#ephemeral")));
    assert!(fixture.channels("orders").unwrap().is_empty());
    assert!(!has_effect(&fixture, "orders", "c#ephemeral"));
    fixture.release(1, "h1", ("unknown", Some("c")));
    fixture.release(1, "h1", ("unknown", None));
    assert_eq!(fixture.topics(), ["orders"]);
}

#[test]
fn an_nsqd_at_three_members_is_one_producer() {
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2, 3], "h1", BILLING);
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
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", BILLING);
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
    assert!(fixture.is_recorded(1, BILLING));
    assert_eq!(fixture.db.inherited_count(1, 2), 0);
}

#[test]
fn the_leaders_events_are_applied_after_the_batches() {
    let mut fixture = Fixture::new();
    let mut proposal = fixture.next_batch(1, vec![attach("h1", 0), claim("h1", ORDERS)]);
    proposal.leader_events.push(away(1, 90_000, 93_000));
    let results = fixture.propose(proposal.clone());
    assert_eq!(results.len(), 1, "the leader's own events have no results");
    assert!(fixture.db.member(1).unwrap().away.is_some());
    // A repeated batch has no effect, so it does not end the absence either.
    fixture.propose(proposal);
    assert!(fixture.db.member(1).unwrap().away.is_some());
    fixture.apply(1, Vec::new());
    assert!(fixture.db.member(1).unwrap().away.is_none());
}

#[test]
fn an_inactive_attachment_is_hidden() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", ORDERS);
    fixture.apply_accepted(1, set_active("h1", false));
    assert!(fixture.producers("orders").unwrap().is_empty());
    assert!(fixture.nodes().is_empty());
    let (clients, _) = fixture.db.producers_after(None, None, 9);
    let (claimants, _) = fixture.db.claimants_after("orders", None, 9).unwrap();
    let claimants = fixture
        .db
        .claimants_with_tombstones("orders", None, &claimants);
    // /debug includes inactive producers.
    assert_eq!((clients.len(), claimants.len()), (1, 1));
    fixture.apply_accepted(1, set_active("h1", true));
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    assert_eq!(fixture.nodes().len(), 1);
}

#[test]
fn each_producer_has_one_state() {
    let mut fixture = Fixture::new();
    for host in ["listed", "hidden", "silent", "gone", "inherited"] {
        fixture.register(&[1], host, ORDERS);
    }
    fixture.restart(1);
    for host in ["listed", "hidden", "silent"] {
        fixture.attach(1, host);
    }
    fixture.apply_accepted(1, tombstone("orders", "hidden:4151", fixture.now));
    fixture.apply_accepted(1, set_active("silent", false));
    fixture.detach(1, "gone");
    let states = |now| fixture.count_producers(now).0;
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
    let mut fixture = Fixture::new();
    let hosts = || (0..600).map(|number| format!("h{number}"));
    let attached = hosts().map(|host| attach(&host, 0)).collect();
    fixture.apply(1, attached);
    let claimed = hosts().map(|host| claim(&host, (&format!("t-{host}"), None)));
    fixture.apply(1, claimed.collect());
    fixture.apply_accepted(1, tombstone("t-h599", "h599:4151", fixture.now));
    let (states, steps) = fixture.count_producers(fixture.now);
    assert_eq!((states.listed, states.tombstoned), (599, 1));
    assert_eq!(steps, 4, "two for topics, two for producers");
}

#[test]
fn a_member_that_is_away_for_too_long_is_hidden() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", ORDERS);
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
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", ("orders", Some("c#ephemeral")));
    fixture.register(&[2], "h2", ("orders", Some("own#ephemeral")));
    fixture.away(2, fixture.now - 3_000);
    fixture.release(1, "h1", ("orders", Some("c#ephemeral")));
    assert_eq!(fixture.channels("orders").unwrap(), ["own#ephemeral"]);
    fixture.release(1, "h1", ORDERS);
    assert!(!fixture.is_recorded(2, ORDERS));
    assert_eq!(fixture.producers("orders").unwrap(), ["h2"]);
    // Also for a session that never claimed it.
    let has_effect = |fixture: &Fixture| {
        fixture
            .db
            .release_has_effect(1, &producer("h2"), "orders", Some("own#ephemeral"))
    };
    assert!(has_effect(&fixture));
    fixture.release(1, "h2", ("orders", Some("own#ephemeral")));
    assert!(fixture.channels("orders").unwrap().is_empty());
    assert!(!has_effect(&fixture));
}

#[test]
fn a_release_does_not_apply_to_another_present_member() {
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2, 3], "h1", ORDERS);
    fixture.away(2, fixture.now - 3_000);
    fixture.release(1, "h1", ORDERS);
    assert!(fixture.is_recorded(2, ORDERS));
    fixture.release(3, "h1", ORDERS);
    assert!(!fixture.is_recorded(2, ORDERS));
    assert!(fixture.producers("orders").unwrap().is_empty());
}

#[test]
fn a_release_is_remembered_for_a_member_recorded_as_away_later() {
    for found_by in ["away", "restart"] {
        let mut fixture = Fixture::new();
        fixture.register(&[1, 2], "h1", ("t#ephemeral", Some("c")));
        let died = fixture.now;
        fixture.now += 50;
        fixture.release(1, "h1", ("t#ephemeral", None));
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
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", ORDERS);
    fixture.release(1, "h1", ORDERS);
    fixture.now += 60_000;
    fixture.away(2, fixture.now - 3_000);
    fixture.expire_all();
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
    // Claiming the name again clears the release.
    fixture.apply(2, Vec::new());
    fixture.claim(1, "h1", ORDERS);
    fixture.away(2, 0);
    fixture.away(1, 0);
    fixture.expire_all();
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_disconnect_at_a_present_member_also_applies_to_an_away_one() {
    for found_away in ["before", "afterwards"] {
        let mut fixture = Fixture::new();
        fixture.register(&[1, 2], "h1", ORDERS);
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
        let mut fixture = Fixture::new();
        for member in 1..=3 {
            fixture.attach(member, "h1");
        }
        fixture.claim(2, "h1", ORDERS);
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
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", ORDERS);
    fixture.restart(1);
    fixture.detach(1, "h1");
    fixture.away(2, fixture.now);
    fixture.now += 60_000;
    fixture.expire_all();
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_crash_loop_does_not_keep_stopped_nsqds() {
    let mut fixture = Fixture::new();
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
    // Only the first start after each incarnation with attachments is kept.
    assert_eq!(fixture.count_rows(b's'), 2);
}

#[test]
fn incarnation_starts_are_bounded_sampled() {
    let mut fixture = Fixture::new();
    for incarnation in 0..400 {
        // Checking a restart is slow, and matters most around the bound.
        fixture.checks_restarts = sample::count((254..260).contains(&incarnation), true);
        fixture.attach(1, &format!("h{incarnation}"));
        fixture.now += 1_000;
        fixture.restart(1);
    }
    let starts = fixture.count_rows(b's');
    assert!(starts <= 257, "{starts}");
    let abandoned = fixture.db.abandoned_producers(1, 401, fixture.now, 1_000);
    assert_eq!(abandoned.len(), 400);
}

#[test]
fn deleted_names_come_back_only_with_a_new_claim() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", BILLING);
    fixture.apply_accepted(1, delete("orders", Some("billing")));
    assert!(fixture.channels("orders").unwrap().is_empty());
    fixture.apply_accepted(1, delete("orders", None));
    assert!(fixture.topics().is_empty());
    assert_eq!(fixture.nodes(), ["h1:"]);
    assert!(!fixture.is_recorded(1, ORDERS));
    fixture.apply_accepted(1, delete("*", None));
    fixture.claim(1, "h1", BILLING);
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_channel_can_be_deleted_at_every_member_once() {
    let mut fixture = Fixture::new();
    fixture.apply_accepted(1, create("orders", Some("billing")));
    let billing = || delete("orders", Some("billing"));
    fixture.apply_accepted(1, billing());
    fixture.apply_accepted(2, billing());
    assert_eq!(
        fixture.apply_refused(2, billing()),
        Refusal::ChannelNotFound
    );
    assert_eq!(
        fixture.apply_refused(1, billing()),
        Refusal::ChannelNotFound
    );
    fixture.now += 15_000;
    fixture.apply_accepted(3, billing());
    fixture.now += 1;
    assert_eq!(
        fixture.apply_refused(4, billing()),
        Refusal::ChannelNotFound
    );
    let unknown = delete("orders", Some("unknown"));
    assert_eq!(fixture.apply_refused(1, unknown), Refusal::ChannelNotFound);
}

#[test]
fn deleted_channels_are_forgotten() {
    let mut fixture = Fixture::new();
    fixture.checks_restarts = false;
    for number in 0..5_000 {
        fixture.apply(1, create_and_delete("orders", &format!("c{number}")));
    }
    let remembered = fixture.count_rows(b'd');
    assert!((1..5_000).contains(&remembered), "{remembered}");
    fixture.checks_restarts = true;
    fixture.now += 60_000;
    let events = (0..300).flat_map(|number| create_and_delete("orders", &format!("d{number}")));
    fixture.apply(1, events.collect());
    assert_eq!(fixture.count_rows(b'd'), 300);
}

#[test]
fn a_tombstone_hides_one_producer_of_one_topic_for_a_while() {
    let mut fixture = Fixture::new();
    for host in ["h1", "h2"] {
        fixture.register(&[1], host, ORDERS);
        fixture.claim(1, host, ("mails", None));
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
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", ORDERS);
    fixture.apply_accepted(1, tombstone("orders", "h1:4151", 100_000));
    fixture.claim(1, "h1", ORDERS);
    fixture.release(1, "h1", ORDERS);
    assert!(fixture.producers("orders").unwrap().is_empty());
    fixture.claim(1, "h1", ORDERS);
    assert!(fixture.producers("orders").unwrap().is_empty());
    fixture.release(1, "h1", ORDERS);
    fixture.release(2, "h1", ORDERS);
    fixture.claim(1, "h1", ORDERS);
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);
}

#[test]
fn a_batch_is_applied_once() {
    let mut fixture = Fixture::new();
    let mut apply = |incarnation, sequence, topic: &str| {
        let proposal = batch_proposal(MemberBatch {
            member: 1,
            incarnation,
            sequence,
            at: CONTEXT.now,
            events: vec![delete("orders", Some("none")), create(topic, None)],
        });
        let result = fixture.propose(proposal).remove(0);
        (result, fixture.db.state_hash())
    };
    let refused = BatchResult::Applied {
        refused: vec![(0, Refusal::ChannelNotFound)],
    };
    assert_eq!(apply(1, 1, "one").0, refused);
    let (result, hash) = apply(1, 2, "two");
    assert_eq!(result, refused);
    assert_eq!(apply(1, 2, "repeated"), (result, hash));
    assert_eq!(apply(1, 1, "late"), (BatchResult::Superseded, hash));
    assert_eq!(apply(2, 1, "new incarnation").0, refused);
    assert_eq!(apply(1, 3, "old incarnation").0, BatchResult::Superseded);
    assert_eq!(fixture.topics(), ["new incarnation", "one", "two"]);
}

#[test]
fn a_removed_member_loses_its_attachments_and_its_batches_are_refused() {
    let mut fixture = Fixture::new();
    fixture.register(&[1], "h1", ORDERS);
    fixture.apply_leader_event(Event::RemoveMember { member: 1 });
    assert!(fixture.producers("orders").unwrap().is_empty());
    let late = fixture.apply(1, vec![attach("h1", 0)]);
    assert_eq!(late, BatchResult::Superseded);
    fixture.away(1, 0);
    assert_eq!(fixture.db.member(1).unwrap().away, None);
    assert_eq!(fixture.db.max_member_id(), Some(1));
    assert_eq!(fixture.db.current_members().count(), 0);
    assert_eq!(fixture.db.totals().attachments, 0);
}

#[test]
fn the_newest_session_describes_a_producer() {
    let mut fixture = Fixture::new();
    fixture.apply_accepted(1, attach_from("h1", "h1:2000", 2_000));
    fixture.apply_accepted(2, attach_from("h1", "h1:1000", 1_000));
    fixture.claim(2, "h1", ORDERS);
    let mut found = fixture.db.producers("orders", CONTEXT).unwrap();
    assert_eq!(found.next().unwrap().remote_address, "h1:2000");
}

#[test]
fn producer_and_attachment_numbers_are_reused() {
    let mut fixture = Fixture::new();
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
    let mut fixture = Fixture::new();
    fixture.attach(1, "h1");
    for some in claims.chunks(4_096) {
        fixture.apply(1, some.to_vec());
    }
    fixture
}

fn topic_claims(count: usize) -> Vec<Event> {
    let topic = |number: usize| claim("h1", (&format!("t{number:05}"), None));
    (0..count).map(topic).collect()
}

fn channel_claims(count: usize, suffix: &str) -> Vec<Event> {
    let channel = |number: usize| format!("c{number:06}{suffix}");
    let claim = |number: usize| claim("h1", ("large", Some(&channel(number))));
    (0..count).map(claim).collect()
}

#[test]
fn a_large_nsqd_is_hidden_at_once_and_removed_step_by_step() {
    let mut fixture = large_nsqd_fixture(topic_claims(20_000));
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
    let mut fixture = large_nsqd_fixture(topic_claims(20_000));
    fixture.apply_accepted(1, tombstone("t19999", "h1:4151", CONTEXT.now));
    fixture.detach(1, "h1");
    fixture.attach(1, "h1");
    assert_eq!(fixture.nodes(), ["h1:"]);
    assert_eq!(fixture.producers("t19999"), Some(vec![]));
    fixture.claim(1, "h1", ("t19999", None));
    assert_eq!(fixture.producers("t19999"), Some(vec!["h1"]));
    fixture.sweep();
    assert_eq!(fixture.nodes(), ["h1: t19999"]);
    assert_eq!(fixture.db.totals().claims, 1);
}

#[test]
fn a_removed_member_with_a_large_nsqd_is_hidden_at_once() {
    let mut fixture = large_nsqd_fixture(topic_claims(20_000));
    fixture.apply_leader_event(Event::RemoveMember { member: 1 });
    assert!(fixture.nodes().is_empty());
    assert!(fixture.db.needs_sweep());
    fixture.sweep();
    assert_eq!(fixture.db.totals().claims, 0);
}

#[test]
fn the_channels_of_a_topic_are_removed_at_once() {
    for event in [
        release("h1", ("large", None)),
        detach("h1", 0),
        delete("large", None),
    ] {
        let mut fixture = large_nsqd_fixture(channel_claims(50_000, ""));
        let proposal = fixture.next_batch(1, vec![event.clone()]);
        let steps = fixture.steps(&proposal, None);
        let changes: usize = steps.iter().map(|step| step.changes.len()).sum();
        let steps = steps.len();
        assert!(steps <= 2 && changes <= 10, "{event:?}: {steps}, {changes}");
        assert!(!fixture.db.needs_sweep());
        assert_eq!(fixture.db.totals().claims, 0);
        assert_reloads(&fixture.db);
    }
}

#[test]
fn a_restart_in_the_middle_of_a_removal_continues_it() {
    for removal in [release("h1", ("large", None)), detach("h1", 0)] {
        for next in [Event::Sweep, delete("large", None)] {
            let mut fixture = large_nsqd_fixture(channel_claims(3_000, "#ephemeral"));
            fixture.apply_accepted(1, removal.clone());
            fixture.db = assert_reloads(&fixture.db);
            assert!(fixture.db.needs_sweep(), "{removal:?}");
            assert_eq!(fixture.producers("large"), Some(vec![]));
            fixture.apply_leader_event(next);
            fixture.sweep();
            assert_eq!(fixture.db.totals().claims, 0);
        }
    }
}

/// Collects the results of a search in several steps, each of which continues at the cursor of the previous one.
fn search_in_steps<T, C>(step: impl Fn(Option<C>) -> (Vec<T>, Option<C>)) -> Vec<T> {
    let (mut all, mut cursor) = step(None);
    assert!(cursor.is_some(), "the limit was ignored");
    while cursor.is_some() && all.len() < 100 {
        let (found, next) = step(cursor);
        all.extend(found);
        cursor = next;
    }
    all
}

#[test]
fn searches_in_steps_find_everything_once() {
    let hosts = ["h1", "h2", "h3"];
    let names = [("mails", None), ORDERS];
    let mut fixture = Fixture::new();
    for host in hosts {
        for name in names {
            fixture.register(&[1, 2], host, name);
            fixture.release(1, host, name);
        }
        fixture.detach(1, host);
    }
    fixture.restart(2);
    let found = search_in_steps(|cursor| fixture.db.expirable_names(cursor.as_ref(), 1));
    assert_eq!(found.len(), hosts.len() * names.len());
    let db = &fixture.db;
    assert_eq!(
        search_in_steps(|cursor| db.expirable_producers(cursor, 1)),
        hosts.map(|host| (producer(host), fixture.now.into()))
    );
    assert_eq!(
        search_in_steps(|cursor| db.producers_without_session(2, 2, u64::MAX, cursor, 1)),
        hosts.map(producer)
    );
}

#[test]
fn many_ephemeral_channels_are_removed_step_by_step() {
    let mut fixture = large_nsqd_fixture(channel_claims(20_000, "#ephemeral"));
    fixture.release(1, "h1", ("large", None));
    assert!(fixture.db.needs_sweep());
    // The claim is ignored.
    assert_eq!(fixture.producers("large"), Some(vec![]));
    assert!(fixture.nodes()[0].ends_with(':'));
    assert!(!fixture.is_recorded(1, ("large", None)));
    let again = claim("h1", ("large", None));
    assert_eq!(fixture.apply_refused(1, again.clone()), Refusal::Releasing);
    assert!((5..30).contains(&fixture.sweep()));
    assert!(fixture.channels("large").unwrap().is_empty());
    fixture.apply_accepted(1, again);
    assert_eq!(fixture.producers("large"), Some(vec!["h1"]));
}

#[test]
fn a_member_is_notified_of_changes_that_concern_it() {
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", BILLING);
    fixture.away(2, fixture.now);
    let events = vec![
        release("h1", BILLING),
        delete("orders", Some("billing")),
        delete("x", Some("y")),
    ];
    let proposal = fixture.next_batch(1, events);
    let mut notifications = Vec::new();
    for step in fixture.steps(&proposal, Some(2)) {
        let of_topic = |change: &Change| matches!(change, Change::Topic { .. });
        assert!(step.changes.iter().any(of_topic));
        notifications.extend(step.notifications);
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
    assert_eq!(notifications, [revoked, deleted, not_found]);
    // Only its own batches are reported to the member.
    let empty = fixture.next_batch(2, Vec::new());
    let applied = Notification::BatchApplied {
        incarnation: 1,
        sequence: 3,
        refused: Vec::new(),
    };
    assert_eq!(fixture.steps(&empty, Some(2))[0].notifications, [applied]);
}

#[test]
fn a_vacant_attachment_counts_as_absent_until_the_nsqd_attaches_again() {
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", ORDERS);
    let is_absent = |fixture: &Fixture| {
        let topics = fixture.db.absent_topics_after(&producer("h1"), None, 9);
        assert_eq!(fixture.db.has_absent_attachments(), topics.is_some());
        topics.is_some()
    };
    assert!(!is_absent(&fixture));
    fixture.apply_accepted(1, vacate("h1", fixture.now));
    assert!(is_absent(&fixture));
    fixture.attach(1, "h1");
    assert!(!is_absent(&fixture));
}

#[test]
fn the_claims_of_a_vacant_attachment_stay_only_while_a_present_one_has_them() {
    let mut fixture = Fixture::new();
    fixture.register(&[1, 2], "h1", BILLING);
    fixture.apply_accepted(1, vacate("h1", fixture.now));
    fixture.expire_all();
    assert!(fixture.is_recorded(1, BILLING));

    fixture.release(2, "h1", BILLING);
    fixture.expire_all();
    assert!(!fixture.is_recorded(1, BILLING));
    assert_eq!(fixture.producers("orders").unwrap(), ["h1"]);

    fixture.detach(2, "h1");
    fixture.expire_all();
    assert!(fixture.producers("orders").unwrap().is_empty());
}

#[test]
fn an_nsqd_with_only_a_vacant_attachment_is_listed_last() {
    let mut fixture = Fixture::new();
    for host in ["h1", "h2"] {
        fixture.register(&[1], host, ORDERS);
    }
    assert_eq!(fixture.producers("orders").unwrap(), ["h1", "h2"]);
    fixture.apply_accepted(1, vacate("h1", fixture.now));
    assert_eq!(fixture.producers("orders").unwrap(), ["h2", "h1"]);
}

#[test]
fn a_late_close_spares_a_newer_vacant_attachment_only_after_a_late_attach() {
    for (is_attach_late, listed) in [(false, &[][..]), (true, &["h1"])] {
        let mut fixture = Fixture::new();
        let closed_at = fixture.now;
        if !is_attach_late {
            fixture.attach(1, "h1");
        }
        fixture.now += 60_000;
        fixture.register(&[2], "h1", ORDERS);
        fixture.apply_accepted(2, vacate("h1", fixture.now));
        if is_attach_late {
            // This erases the close at member 2.
            fixture.apply_accepted(1, attach("h1", closed_at));
        }
        fixture.apply_accepted(1, detach("h1", closed_at));
        fixture.expire_all();
        assert_eq!(fixture.producers("orders").unwrap(), listed);
    }
}
