//! Tests the read index of member 1, given its vote, log and view.

use crate::read::barrier::read_index::*;
use crate::tests::fixtures::{FakeMetrics, applied_point, empty_registry};
use crate::types::Vote;

const FIRST: LeaderId = LeaderId {
    term: 1,
    node_id: 1,
};

/// The state that member 1 bases a read index on.
struct SourceInputs {
    vote: Option<Vote>,
    /// The last applied entry, which belongs to the first leader.
    applied: u64,
    committed: u64,
}

impl SourceInputs {
    fn source(&self) -> ReadIndexSource {
        let (state, progress) = empty_registry();
        if self.applied > 0 {
            progress.send_replace(applied_point(self.applied));
        }
        let read_state = ReadState::default();
        read_state.set_vote(self.vote);
        read_state.raise_commit_index(self.committed);
        ReadIndexSource {
            view: FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view(),
            read_state: Arc::new(read_state),
            state,
        }
    }
}

fn leading() -> SourceInputs {
    SourceInputs {
        vote: Some(Vote::new_committed(1, 1)),
        applied: 5,
        committed: 5,
    }
}

#[test]
fn a_leader_provides_its_committed_index() {
    assert_eq!(leading().source().read_index(FIRST), Some(5));
    let ahead = SourceInputs {
        committed: 9,
        ..leading()
    };
    // A session may already have got its response because of an entry that is still being applied.
    assert_eq!(ahead.source().read_index(FIRST), Some(9));
    let unknown = SourceInputs {
        committed: 0,
        ..leading()
    };
    assert_eq!(unknown.source().read_index(FIRST), Some(5));
}

#[test]
fn no_other_member_provides_an_index() {
    let second = LeaderId {
        term: 2,
        node_id: 1,
    };
    for (what, read_state, leader) in [
        (
            "a vote that is being replaced",
            SourceInputs {
                vote: None,
                ..leading()
            },
            FIRST,
        ),
        (
            "a candidate",
            SourceInputs {
                vote: Some(Vote::new(1, 1)),
                ..leading()
            },
            FIRST,
        ),
        (
            "a vote for another member",
            SourceInputs {
                vote: Some(Vote::new(2, 3)),
                ..leading()
            },
            FIRST,
        ),
        (
            "a leader that has applied no entry of its own",
            SourceInputs {
                vote: Some(Vote::new_committed(2, 1)),
                ..leading()
            },
            second,
        ),
        (
            "nothing is applied",
            SourceInputs {
                applied: 0,
                ..leading()
            },
            FIRST,
        ),
        ("it led in an earlier term", leading(), second),
    ] {
        assert_eq!(read_state.source().read_index(leader), None, "{what}");
    }
}

#[test]
fn a_member_follows_the_leader_it_last_voted_for() {
    let follows = |vote| {
        let source = SourceInputs { vote, ..leading() }.source();
        let voted_for = source.voted_for().map(|leader| leader.node_id);
        (
            source.has_voted_for(FIRST),
            voted_for,
            source.committed_leader(),
        )
    };
    let established = Some(Vote::new_committed(1, 1));
    assert_eq!(follows(established), (true, Some(1), Some(FIRST)));
    assert_eq!(follows(Some(Vote::new(1, 1))), (true, Some(1), None));
    assert_eq!(follows(Some(Vote::new(2, 3))), (false, Some(3), None));
    assert_eq!(follows(None), (false, None, None));
}

#[test]
fn no_set_of_members_is_a_quorum_while_a_newer_membership_is_unknown() {
    let source = leading().source();
    let both = BTreeSet::from([1, 2]);
    assert!(source.is_quorum(&both) && !source.is_quorum(&BTreeSet::from([2])));
    source.read_state.record_membership_entry(7);
    assert!(!source.is_quorum(&both));
    source.read_state.record_truncation(7);
    assert!(source.is_quorum(&both));
}
