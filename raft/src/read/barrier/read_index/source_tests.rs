//! Tests the read index of member 1, given its vote, log and view.

use super::*;
use crate::testing::{FakeMetrics, applied, registry};
use crate::types::Vote;

const FIRST: LeaderId = LeaderId {
    term: 1,
    node_id: 1,
};

/// The state that member 1 bases a read index on.
struct Facts {
    vote: Option<Vote>,
    /// The last applied entry, which belongs to the first leader.
    applied: u64,
    committed: u64,
}

impl Facts {
    fn authority(&self) -> ReadAuthority {
        let (state, progress) = registry();
        if self.applied > 0 {
            progress.send_replace(applied(self.applied));
        }
        let facts = LogFacts::default();
        facts.set_vote(self.vote);
        facts.committed(self.committed);
        ReadAuthority {
            view: FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view(),
            facts: Arc::new(facts),
            state,
        }
    }
}

fn leading() -> Facts {
    Facts {
        vote: Some(Vote::new_committed(1, 1)),
        applied: 5,
        committed: 5,
    }
}

#[test]
fn a_leader_provides_its_committed_index() {
    assert_eq!(leading().authority().index(FIRST), Some(5));
    let ahead = Facts {
        committed: 9,
        ..leading()
    };
    // A session may already have got its response because of an entry that is still being applied.
    assert_eq!(ahead.authority().index(FIRST), Some(9));
    let unknown = Facts {
        committed: 0,
        ..leading()
    };
    assert_eq!(unknown.authority().index(FIRST), Some(5));
}

#[test]
fn no_other_member_provides_an_index() {
    let second = LeaderId {
        term: 2,
        node_id: 1,
    };
    for (what, facts, leader) in [
        (
            "a vote that is being replaced",
            Facts {
                vote: None,
                ..leading()
            },
            FIRST,
        ),
        (
            "a candidate",
            Facts {
                vote: Some(Vote::new(1, 1)),
                ..leading()
            },
            FIRST,
        ),
        (
            "a vote for another member",
            Facts {
                vote: Some(Vote::new(2, 3)),
                ..leading()
            },
            FIRST,
        ),
        (
            "a leader that has applied no entry of its own",
            Facts {
                vote: Some(Vote::new_committed(2, 1)),
                ..leading()
            },
            second,
        ),
        (
            "nothing is applied",
            Facts {
                applied: 0,
                ..leading()
            },
            FIRST,
        ),
        ("it led in an earlier term", leading(), second),
    ] {
        assert_eq!(facts.authority().index(leader), None, "{what}");
    }
}

#[test]
fn a_member_follows_the_leader_it_last_voted_for() {
    let follows = |vote| {
        let authority = Facts { vote, ..leading() }.authority();
        let voted_for = authority.voted_for().map(|leader| leader.node_id);
        (authority.follows(FIRST), voted_for, authority.leader())
    };
    let established = Some(Vote::new_committed(1, 1));
    assert_eq!(follows(established), (true, Some(1), Some(FIRST)));
    assert_eq!(follows(Some(Vote::new(1, 1))), (true, Some(1), None));
    assert_eq!(follows(Some(Vote::new(2, 3))), (false, Some(3), None));
    assert_eq!(follows(None), (false, None, None));
}

#[test]
fn no_set_of_members_is_a_quorum_while_a_newer_membership_is_unknown() {
    let authority = leading().authority();
    let both = BTreeSet::from([1, 2]);
    assert!(authority.is_quorum(&both) && !authority.is_quorum(&BTreeSet::from([2])));
    authority.facts.appended_membership(7);
    assert!(!authority.is_quorum(&both));
    authority.facts.truncated(7);
    assert!(authority.is_quorum(&both));
}
