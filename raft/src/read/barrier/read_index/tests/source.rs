//! Tests the read index of member 1, given its vote, log and view.

use crate::read::barrier::read_index::*;
use crate::tests::fixtures::{FakeMetrics, applied_point, read_index_source};
use crate::types::Vote;

const FIRST: LeaderId = LeaderId {
    term: 1,
    node_id: 1,
};

/// The source of a member that has applied the first leader's entries up to this index.
fn source(vote: Option<Vote>, applied: u64, committed: u64) -> ReadIndexSource {
    let view = FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view();
    let (source, progress) = read_index_source(view, vote);
    if applied > 0 {
        progress.send_replace(applied_point(applied));
    }
    source.read_state.raise_commit_index(committed);
    source
}

fn leading(term: u64) -> Option<Vote> {
    Some(Vote::new_committed(term, 1))
}

#[test]
fn a_leader_provides_its_committed_index() {
    assert_eq!(source(leading(1), 5, 5).read_index(FIRST), Some(5));
    // A session may already have got its response because of an entry that is still being applied.
    assert_eq!(source(leading(1), 5, 9).read_index(FIRST), Some(9));
    assert_eq!(source(leading(1), 5, 0).read_index(FIRST), Some(5));
}

#[test]
fn no_other_member_provides_an_index() {
    let second = LeaderId::new(2, 1);
    for (what, vote, applied, leader) in [
        ("a vote that is being replaced", None, 5, FIRST),
        ("a candidate", Some(Vote::new(1, 1)), 5, FIRST),
        ("a vote for another member", Some(Vote::new(2, 3)), 5, FIRST),
        ("no entry of its own is applied", leading(2), 5, second),
        ("nothing is applied", leading(1), 0, FIRST),
        ("it led in an earlier term", leading(1), 5, second),
    ] {
        assert_eq!(source(vote, applied, 5).read_index(leader), None, "{what}");
    }
}

#[test]
fn a_member_follows_the_leader_it_last_voted_for() {
    let follows = |vote| {
        let source = source(vote, 5, 5);
        let voted_for = source.voted_for().map(|leader| leader.node_id);
        (
            source.has_voted_for(FIRST),
            voted_for,
            source.committed_leader(),
        )
    };
    assert_eq!(follows(leading(1)), (true, Some(1), Some(FIRST)));
    assert_eq!(follows(Some(Vote::new(1, 1))), (true, Some(1), None));
    assert_eq!(follows(Some(Vote::new(2, 3))), (false, Some(3), None));
    assert_eq!(follows(None), (false, None, None));
}

#[test]
fn no_set_of_members_is_a_quorum_while_a_newer_membership_is_unknown() {
    let source = source(leading(1), 5, 5);
    let both = BTreeSet::from([1, 2]);
    assert!(source.is_quorum(&both) && !source.is_quorum(&BTreeSet::from([2])));
    source.read_state.record_membership_entry(7);
    assert!(!source.is_quorum(&both));
    source.read_state.record_truncation(7);
    assert!(source.is_quorum(&both));
}
