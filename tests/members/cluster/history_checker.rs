//! Tests the history checker of the fault tests with valid and invalid histories.

use std::time::Duration;

use crate::support::faults::history::{History, ItemHistory, Read, RunTime, Write};
use crate::support::faults::listing::Listing;
use crate::support::faults::unlist_deadline::Outages;

fn ms(at: u64) -> RunTime {
    Duration::from_millis(at)
}

fn write(listed: bool, started_at: u64, acknowledged_at: Option<u64>) -> Write {
    Write {
        listed,
        started_at: ms(started_at),
        acknowledged_at: acknowledged_at.map(ms),
    }
}

fn read(listed: bool, started_at: u64, ended_at: u64) -> Read {
    Read {
        listed,
        started_at: ms(started_at),
        ended_at: ms(ended_at),
        member: 0,
    }
}

#[track_caller]
fn assert_violations(writes: &[Write], reads: &[Read], violations: usize) {
    let item = ItemHistory {
        writes: writes.to_vec(),
        reads: reads.to_vec(),
    };
    let found = item.violations();
    assert_eq!(found.len(), violations, "{found:#?}");
}

#[test]
fn an_acknowledged_registration_is_seen_by_every_later_read() {
    let writes = [write(true, 10, Some(20))];
    assert_violations(&writes, &[read(false, 0, 5), read(true, 21, 22)], 0);
    assert_violations(&writes, &[read(false, 21, 22)], 1);
    assert_violations(&writes, &[read(true, 0, 5)], 1);
}

#[test]
fn a_read_during_a_write_may_return_either_value() {
    let writes = [write(true, 10, Some(20)), write(false, 30, Some(40))];
    for listed in [true, false] {
        assert_violations(&writes, &[read(listed, 12, 15)], 0);
        assert_violations(&writes, &[read(listed, 12, 35)], 0);
    }
    assert_violations(&writes, &[read(true, 41, 42)], 1);
}

#[test]
fn reads_do_not_go_back_in_time() {
    let writes = [write(true, 10, Some(50))];
    assert_violations(&writes, &[read(true, 12, 15), read(true, 20, 22)], 0);
    assert_violations(&writes, &[read(true, 12, 15), read(false, 20, 22)], 1);
    assert_violations(&writes, &[read(true, 12, 25), read(false, 20, 22)], 0);
}

#[test]
fn an_unknown_write_may_take_effect_until_the_next_acknowledged_one() {
    let writes = [write(true, 10, None), write(false, 50, Some(60))];
    for listed in [true, false] {
        assert_violations(&writes, &[read(listed, 30, 31)], 0);
    }
    assert_violations(&writes, &[read(true, 61, 62)], 1);
}

#[test]
fn an_unknown_write_that_was_read_stays_visible() {
    let writes = [write(true, 10, Some(20)), write(false, 30, None)];
    assert_violations(&writes, &[read(true, 40, 41), read(false, 42, 43)], 0);
    assert_violations(&writes, &[read(false, 40, 41), read(true, 42, 43)], 1);
    // Nor is the write visible before it was requested.
    assert_violations(&writes, &[read(false, 25, 29)], 1);
}

#[test]
fn a_broken_connection_does_not_undo_writes_of_the_next_session() {
    let writes = [
        write(true, 10, Some(20)),
        write(false, 30, None),
        write(true, 40, Some(50)),
    ];
    for listed in [true, false] {
        assert_violations(&writes, &[read(listed, 35, 36)], 0);
    }
    // The end of the old session must not undo acknowledged writes of the new one.
    assert_violations(&writes, &[read(false, 51, 52)], 1);
}

#[test]
fn a_refused_write_must_not_take_effect() {
    assert_violations(&[], &[read(false, 10, 11)], 0);
    assert_violations(&[], &[read(true, 10, 11)], 1);
}

#[test]
fn items_are_checked_independently() {
    let mut history = History::default();
    for (name, listed) in [("orders", true), ("mails", false)] {
        let item = history.0.entry(name.into()).or_default();
        item.writes.push(write(true, 10, Some(20)));
        item.reads.push(read(listed, 30, 31));
    }
    let found = history.violations();
    assert_eq!(found.len(), 1, "{found:#?}");
    assert!(found[0].starts_with("mails: "), "{found:#?}");
}

#[test]
fn a_long_history_is_checked_quickly() {
    let mut item = ItemHistory::default();
    for number in 0..50_000 {
        let at = number * 10;
        item.writes.push(write(number % 2 == 0, at, Some(at + 5)));
        item.reads.push(read(number % 2 == 0, at + 6, at + 7));
    }
    assert!(item.violations().is_empty());
    item.reads[20_000].listed ^= true;
    assert_eq!(item.violations().len(), 1);
}

/// Formats writes as `yes` or `no` for whether they list the item, with `?` if their outcome is unknown.
fn format_writes(writes: &[Write]) -> String {
    let one = |write: &Write| match (write.listed, write.acknowledged_at) {
        (true, Some(_)) => "yes ",
        (false, Some(_)) => "no ",
        (true, None) => "yes? ",
        (false, None) => "no? ",
    };
    writes.iter().map(one).collect::<String>().trim_end().into()
}

#[test]
fn an_nsqd_is_listed_while_any_of_its_sessions_has_a_claim() {
    let mut listing = Listing::new(2);
    let at = Some(ms(2));
    assert_eq!(format_writes(&listing.register(0, ms(1), at)), "yes");
    assert_eq!(format_writes(&listing.register(1, ms(1), at)), "yes");
    assert_eq!(format_writes(&listing.unregister(0, ms(1), at)), "");
    assert!(listing.is_certainly_listed());
    assert_eq!(format_writes(&listing.unregister(1, ms(1), at)), "no");
    assert!(!listing.is_certainly_listed());
}

#[test]
fn a_claim_is_not_made_uncertain_by_another_session() {
    let mut listing = Listing::new(2);
    assert_eq!(
        format_writes(&listing.register(0, ms(1), Some(ms(2)))),
        "yes"
    );
    assert_eq!(format_writes(&listing.register(1, ms(3), None)), "");
    assert!(listing.is_uncertain());
    assert_eq!(format_writes(&listing.unregister(1, ms(4), None)), "");
    assert_eq!(format_writes(&listing.end_session(1, ms(5))), "");
    assert!(!listing.is_uncertain());
    assert_eq!(
        format_writes(&listing.end_session(0, ms(6))),
        "no? yes? no?"
    );
    assert_eq!(format_writes(&listing.end_session(0, ms(7))), "");
}

#[test]
fn an_unknown_claim_may_be_visible_after_another_session_unregistered() {
    let mut listing = Listing::new(2);
    assert_eq!(
        format_writes(&listing.register(0, ms(1), Some(ms(2)))),
        "yes"
    );
    assert_eq!(format_writes(&listing.register(1, ms(3), None)), "");
    let writes = listing.unregister(0, ms(4), Some(ms(5)));
    assert_eq!(format_writes(&writes), "no no? yes? no?");
}

#[test]
fn only_an_unknown_claim_may_list_an_nsqd_again_after_its_unregistrations() {
    // The first session has a claim. The second session gets these responses to its REGISTER and its UNREGISTER.
    let history = |registered_at, is_unregistered: bool| {
        let mut listing = Listing::new(2);
        let mut writes = listing.register(0, ms(1), Some(ms(2)));
        writes.extend(listing.register(1, ms(3), registered_at));
        writes.extend(listing.record_unregisters(ms(10), &[true, is_unregistered], ms(20)));
        writes.push(write(false, 10, Some(50)));
        writes
    };
    let listed_again_at = |at| [read(false, at - 2, at - 1), read(true, at, at + 1)];
    assert_violations(&history(None, false), &listed_again_at(30), 0);
    assert_violations(&history(None, false), &listed_again_at(60), 1);
    assert_violations(&history(None, true), &listed_again_at(15), 0);
    assert_violations(&history(None, true), &listed_again_at(30), 1);
    assert_violations(&history(Some(ms(4)), false), &listed_again_at(15), 1);
}

#[test]
fn only_time_without_a_quorum_extends_the_unlist_deadline() {
    let unlisted_by = |outage: std::ops::Range<u64>| {
        let mut outages = Outages::default();
        for second in (0..600).filter(|second| *second == outage.start || !outage.contains(second))
        {
            outages.record_commit(Duration::from_secs(second));
        }
        outages.unlist_deadline(Duration::from_secs(100)).as_secs()
    };
    let usual = unlisted_by(0..0);
    assert!((108..200).contains(&usual), "{usual}");
    assert_eq!(
        [10..20, 95..110, 102..112, 300..310].map(unlisted_by),
        [usual, usual + 10, usual + 10, usual]
    );
}
