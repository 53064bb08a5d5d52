//! Detects a data path that was rolled back to an older copy, by the history of its boots. PURE.
//!
//! Raft requires that a member never loses a vote that it has granted or an entry that it has acknowledged (thesis,
//! 3.8). A data path that was restored from an older copy has lost some of them, but looks intact. So every boot
//! chooses a unique id, and records the id with the [watermark](AckWatermark) that it finds on disk. Peers record the
//! boot id of the process that they last talked to, and what that process acknowledged. A data path that does not cover
//! such a record was rolled back.
//!
//! Two cases go undetected: acknowledgements in the last two seconds before their only witness crashed, and
//! acknowledgements made only to members that are lost.
//!
//! A rolled-back data path can recover if all other voters are reachable: see [`BootHistory::relearn`]. That is safe
//! only while its log is a part of their logs, which is no longer true after its first election: see
//! [`BootHistory::has_forked`].

use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::types::{LeaderId, LogId};

/// Limits the length of the history. A peer that was out of contact for this many boots mistakes the data path for a
/// rolled-back one.
const MOST_STARTS: usize = 20_000;

/// The number of random bits in a boot id.
const RANDOM_BITS: u32 = 20;

/// Returns a boot id: the wall clock, followed by random bits. A restored data path lacks the boot that a peer has
/// recorded, and only the order of the ids tells which of its own boots came later. The ids of release 0.2.0 are
/// entirely random.
pub(crate) fn start_id(wall_clock: UnixMillis, random: u64) -> u64 {
    (wall_clock << RANDOM_BITS) | (random % (1 << RANDOM_BITS))
}

/// The latest vote and log position that a member has acknowledged. The log index is compared only under the same
/// leader, since a later leader may have replaced entries. One term can have several successive leaders, because
/// openraft's `single-term-leader` feature is off.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) struct Promises {
    /// The term of the last vote.
    pub(crate) term: u64,
    /// The candidate that got the vote.
    pub(crate) candidate: MemberId,
    /// The log has all entries before this index.
    pub(crate) next: u64,
}

impl Promises {
    /// The watermark of a vote for this candidate or leader, with all entries before `next_index`.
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
    /// See [`new_boot_id`].
    id: u64,
    /// The watermark that earlier boots had left on disk.
    found: Promises,
}

/// The boots of a data path. The last one is this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    starts: Vec<Start>,
    /// The end of the newest log among the voters when this data path relearned its history.
    relearnt: Option<LogId>,
}

/// A peer's record of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    /// The member's id.
    pub(crate) id: MemberId,
    /// The boot id of the process that the peer last talked to.
    pub(crate) start: u64,
    /// What that process acknowledged to the peer.
    pub(crate) promised: Promises,
    /// The member's incarnation in the registry.
    pub(crate) incarnation: u64,
}

impl Lineage {
    /// Converts the history that was stored up to format 8 of the data path: for each boot, its id and the term and
    /// next index that it found. The candidates are unknown, so any watermark of the same term counts as covered.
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

    /// Records a boot, and the watermark that it found on disk.
    pub(crate) fn begin(&mut self, id: u64, found: Promises) {
        self.starts.push(Start { id, found });
        if self.starts.len() > MOST_STARTS {
            self.starts.remove(0);
        }
    }

    pub(crate) fn current(&self) -> Option<u64> {
        self.starts.last().map(|start| start.id)
    }

    /// Whether the data path has everything that a peer has recorded of it. What one boot has acknowledged must be on
    /// disk when the next boot begins.
    pub(crate) fn remembers(&self, known: &Known) -> bool {
        // Search from the end: relearning appends a boot id a second time.
        let position = self
            .starts
            .iter()
            .rposition(|start| start.id == known.start);
        let Some(position) = position else {
            return false;
        };
        self.starts
            .iter()
            .skip(position + 1)
            .take(1)
            .all(|next| next.found >= known.promised)
    }

    /// Whether this data path, which does not cover a peer's record, has voted since it was restored. `vote` is the
    /// vote of the running member, or `None` while the member loads.
    ///
    /// Every history that continues from a copy begins with an election, since a restart ends any leadership. That
    /// election may repeat a term of the lost history, with the same leader. The two logs then have different entries
    /// with equal log ids, which Raft can neither detect nor repair.
    pub(crate) fn has_forked(&self, known: &Known, vote: Option<LeaderId>) -> bool {
        let Some(current) = self.starts.last() else {
            return false;
        };
        let restored = self.first_start_after_restore(known).unwrap_or(current);
        let voted = vote.map_or(current.found, |vote| Promises::to(vote, 0));
        (voted.term, voted.candidate) > (restored.found.term, restored.found.candidate)
    }

    /// The earliest boot that is known not to cover a peer's record. `None` if the history does not show it, for
    /// example because the wall clock was set back.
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
        self.starts
            .iter()
            .rev()
            .take_while(|start| later.contains(&start.id))
            .last()
    }

    /// Recovers from a rollback with what all other voters know: the boot ids that they have recorded, and the end of
    /// the newest log among them. The new vote must have a later term than any of their votes.
    ///
    /// Whichever vote this member has lost, the candidate knows a term at least as late. Whichever entry it has
    /// acknowledged for a quorum, the newest log has the entry. So Raft stays safe if this member neither votes in
    /// those terms again, nor votes [for a candidate](Self::may_vote_for) that lacks a part of that log.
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

    /// Whether this member may vote for a candidate, including itself, whose log ends at `last`.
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
        // The peer has recorded a later boot, or a later watermark of the boot during which the copy was taken.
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
        // One peer has recorded a later watermark of that boot, and another peer a later boot.
        lineage.begin(12, promises(1, 1, 5));
        let forgotten = [known(11, promises(6, 1, 90)), known(17, promises(7, 2, 95))];
        assert!(!forgotten.iter().any(|known| lineage.remembers(known)));
        lineage.relearn([11, 17], promises(8, 1, 0), id(7, 94));
        lineage.begin(18, promises(8, 1, 5));
        assert!(forgotten.iter().all(|known| lineage.remembers(known)));
        assert!(!lineage.may_elect(id(1, 4)) && !lineage.may_elect(id(7, 93)));
        assert!(lineage.may_elect(id(7, 94)) && lineage.may_elect(id(8, 3)));
        // Relearning again from an older log changes nothing.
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
