//! Detects a data path that was restored from an older copy, by the starts that it remembers. PURE.
//!
//! A member makes promises: votes that it has granted, entries that it has acknowledged. A data
//! path restored from an older copy has forgotten some of them, but looks intact. So every start
//! chooses a unique id, and records it with the promises found on disk. Peers remember the id of
//! the process that they last talked to, and what it promised them. If a data path does not know of
//! these, it has forgotten them.
//!
//! Two cases go unnoticed: promises of the last two seconds before the only witness crashed, and promises made only to
//! members that are lost.
//!
//! A data path can learn its promises again if all other voters are there: see [`Lineage::relearn`]. That is only safe
//! while its log is a part of theirs, which ends with its first election: see [`Lineage::has_forked`].

use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::types::{LeaderId, LogId};

/// The most starts remembered. A peer that has been out of contact for all of them takes the data
/// path for a copy.
const MOST_STARTS: usize = 20_000;

/// The number of random bits in a start id.
const RANDOM_BITS: u32 = 20;

/// The id of a start: the wall clock, followed by random bits. A data path that was restored has forgotten the start
/// that a peer remembers, and only this order tells which of its own starts came after that one. Ids of release 0.2.0
/// are entirely random.
pub(crate) fn start_id(wall_clock: UnixMillis, random: u64) -> u64 {
    (wall_clock << RANDOM_BITS) | (random % (1 << RANDOM_BITS))
}

/// A member's promises, ordered by age. The index is only compared under the same leader, since every
/// later one may have replaced entries. One term can have several leaders, one after the other:
/// openraft's `single-term-leader` is off.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) struct Promises {
    /// The term of the last vote.
    pub(crate) term: u64,
    /// The candidate that it was for.
    pub(crate) candidate: MemberId,
    /// The log has all entries before this index.
    pub(crate) next: u64,
}

impl Promises {
    /// The promise to support this candidate or leader, which includes all entries before an index.
    pub(crate) fn to(candidate: LeaderId, next: u64) -> Promises {
        Promises {
            term: candidate.term,
            candidate: candidate.node_id,
            next,
        }
    }
}

/// One start of a process on this data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Start {
    /// See [`start_id`].
    id: u64,
    /// The promises of earlier starts, as found on disk.
    found: Promises,
}

/// The starts on a data path. The last one is this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    starts: Vec<Start>,
    /// The end of the newest log that there was when this data path learnt its promises again.
    relearnt: Option<LogId>,
}

/// What a peer remembers of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    /// The member's id.
    pub(crate) id: MemberId,
    /// The start that the peer last talked to.
    pub(crate) start: u64,
    /// The promises that this start made to the peer.
    pub(crate) promised: Promises,
    /// The member's incarnation in the registry.
    pub(crate) incarnation: u64,
}

impl Lineage {
    /// The lineage stored up to format 8 of the data path: for each start its id, and the term and the next
    /// index that it found. The candidates are unknown, so any promise of the same term counts as kept.
    pub(crate) fn of_format_8(starts: Vec<(u64, u64, u64)>) -> Lineage {
        let starts = starts.into_iter().map(|(id, term, next)| {
            let candidate = MemberId::MAX;
            let found = Promises {
                term,
                candidate,
                next,
            };
            Start { id, found }
        });
        Lineage {
            starts: starts.collect(),
            relearnt: None,
        }
    }

    /// Records a start, and the promises that it found.
    pub(crate) fn begin(&mut self, id: u64, found: Promises) {
        self.starts.push(Start { id, found });
        if self.starts.len() > MOST_STARTS {
            self.starts.remove(0);
        }
    }

    /// The id of the last start.
    pub(crate) fn current(&self) -> Option<u64> {
        self.starts.last().map(|start| start.id)
    }

    /// Whether the data path has everything that a peer remembers of it. The promises of a start
    /// must be on disk when the next one begins.
    pub(crate) fn remembers(&self, known: &Known) -> bool {
        // The last one: a start is repeated if its later promises were learnt again.
        let position = self
            .starts
            .iter()
            .rposition(|start| start.id == known.start);
        let Some(position) = position else {
            return false;
        };
        let later = self.starts.iter().skip(position + 1);
        later.take(1).all(|next| next.found >= known.promised)
    }

    /// Whether this data path, which has forgotten something that a peer remembers, has voted since it was restored.
    /// `vote` is that of the running member; `None` while it loads.
    ///
    /// Every history that continues from a copy begins with an election, since a start ends any leadership. That
    /// election may repeat a term of the forgotten history, with the same leader. The two logs then have different
    /// entries with equal log ids, which Raft can neither notice nor repair.
    pub(crate) fn has_forked(&self, known: &Known, vote: Option<LeaderId>) -> bool {
        let Some(current) = self.starts.last() else {
            return false;
        };
        let restored = self.first_start_after_restore(known).unwrap_or(current);
        let voted = vote.map_or(current.found, |vote| Promises::to(vote, 0));
        (voted.term, voted.candidate) > (restored.found.term, restored.found.candidate)
    }

    /// The earliest start that is known to lack what a peer remembers. `None` if the starts do not show it, as when the
    /// wall clock was set back.
    fn first_start_after_restore(&self, known: &Known) -> Option<&Start> {
        if let Some(position) = self
            .starts
            .iter()
            .rposition(|start| start.id == known.start)
        {
            return self
                .starts
                .get(position + 1)
                .filter(|next| next.found < known.promised);
        }
        let later = known.start..=self.current()?;
        let newest_first = self.starts.iter().rev();
        newest_first
            .take_while(|start| later.contains(&start.id))
            .last()
    }

    /// Learns again what was forgotten, from all other voters: the starts that they remember, and the end of
    /// the newest log among them. The new vote must be for a later term than any of theirs.
    ///
    /// Whatever this member had voted, its candidate knows a term as late. Whatever it had acknowledged for a
    /// quorum, the newest log has. So it keeps its promises if it neither votes in those terms again, nor
    /// [for a candidate](Self::may_elect) that lacks a part of that log.
    pub(crate) fn relearn(
        &mut self,
        starts: impl IntoIterator<Item = u64>,
        vote: Promises,
        newest: Option<LogId>,
    ) {
        for start in starts {
            self.begin(start, vote);
        }
        self.relearnt = self.relearnt.max(newest);
    }

    /// Whether this member may vote for a candidate whose log ends here, itself included.
    pub(crate) fn may_elect(&self, last: Option<LogId>) -> bool {
        last >= self.relearnt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promises(term: u64, candidate: MemberId, next: u64) -> Promises {
        Promises {
            term,
            candidate,
            next,
        }
    }

    fn known(start: u64, promised: Promises) -> Known {
        Known {
            id: 1,
            start,
            promised,
            incarnation: 0,
        }
    }

    #[test]
    fn promises_must_be_found_by_the_next_start() {
        let mut lineage = Lineage::default();
        lineage.begin(11, Promises::default());
        lineage.begin(12, promises(3, 2, 100));
        lineage.begin(13, promises(4, 2, 90));
        assert_eq!(lineage.current(), Some(13));
        for (start, promised, remembered) in [
            (11, promises(3, 2, 100), true),
            (11, promises(3, 2, 101), false),
            (11, promises(2, 2, 500), true),
            (11, promises(4, 2, 1), false),
            // Another leader of the same term: before, and after the last vote.
            (11, promises(3, 1, 500), true),
            (11, promises(3, 3, 1), false),
            (12, promises(3, 2, 500), true),
            (12, promises(4, 2, 91), false),
            // The running process is always up to date.
            (13, promises(9, 2, 900), true),
            (14, Promises::default(), false),
        ] {
            let known = known(start, promised);
            assert_eq!(lineage.remembers(&known), remembered, "{known:?}");
        }
    }

    #[test]
    fn two_starts_from_one_copy_differ() {
        let mut copy = Lineage::default();
        copy.begin(11, Promises::default());
        let mut original = copy.clone();
        original.begin(12, promises(1, 1, 5));
        copy.begin(13, promises(1, 1, 5));
        assert!(!copy.remembers(&known(12, Promises::default())));
        assert!(original.remembers(&known(12, Promises::default())));
    }

    #[test]
    fn a_history_forks_with_the_first_vote_after_a_restore() {
        let vote = |term| Some(LeaderId::new(term, 1));
        let id = |time| start_id(time, u64::MAX - time);
        let mut copy = Lineage::default();
        copy.begin(id(10), Promises::default());
        copy.begin(id(20), promises(1, 1, 5));
        // The peer remembers a later start, or more of the start during which the copy was taken.
        for known in [
            known(id(30), promises(3, 1, 9)),
            known(id(20), promises(2, 1, 9)),
        ] {
            let mut lineage = copy.clone();
            for time in [40, 50] {
                lineage.begin(id(time), promises(2, 1, 7));
                assert!(!lineage.remembers(&known));
                assert!(!lineage.has_forked(&known, None) && !lineage.has_forked(&known, vote(2)));
                assert!(lineage.has_forked(&known, vote(3)));
            }
            lineage.begin(id(60), promises(3, 1, 8));
            assert!(lineage.has_forked(&known, None) && lineage.has_forked(&known, vote(3)));
        }
        // The clock was set back together with the data path.
        copy.begin(id(21), promises(2, 1, 7));
        assert!(copy.has_forked(&known(id(30), promises(3, 1, 9)), vote(3)));
    }

    #[test]
    fn forgotten_promises_can_be_learnt_again() {
        let id = |term, index| Some(LogId::new(LeaderId::new(term, 1), index));
        let mut lineage = Lineage::default();
        lineage.begin(11, promises(1, 1, 5));
        assert!(lineage.may_elect(None));
        // One peer remembers a later promise of that start, another one a later start.
        lineage.begin(12, promises(1, 1, 5));
        let forgotten = [known(11, promises(6, 1, 90)), known(17, promises(7, 2, 95))];
        assert!(!forgotten.iter().any(|known| lineage.remembers(known)));
        lineage.relearn([11, 17], promises(8, 1, 0), id(7, 94));
        lineage.begin(18, promises(8, 1, 5));
        assert!(forgotten.iter().all(|known| lineage.remembers(known)));
        assert!(!lineage.may_elect(id(1, 4)) && !lineage.may_elect(id(7, 93)));
        assert!(lineage.may_elect(id(7, 94)) && lineage.may_elect(id(8, 3)));
        // A later, older one changes nothing.
        lineage.relearn([], promises(9, 1, 0), id(2, 7));
        assert!(!lineage.may_elect(id(7, 93)));
    }

    #[test]
    fn the_number_of_remembered_starts_is_limited() {
        let mut lineage = Lineage::default();
        for id in 0..=MOST_STARTS as u64 {
            lineage.begin(id, Promises::default());
        }
        assert_eq!(lineage.starts.len(), MOST_STARTS);
        assert!(!lineage.remembers(&known(0, Promises::default())));
        assert!(lineage.remembers(&known(1, Promises::default())));
    }
}
