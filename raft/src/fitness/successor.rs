//! Decides which voters can take over from a leader, and which of them is best. PURE.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;

use super::Cluster;
use super::quorum::{connected_to, spare};
use crate::timing::MIN_STORE_TIMEOUT;

/// A voter that lacks no more entries than this catches up in one round trip.
const MAX_LAG_ENTRIES: u64 = 16;

/// Voters whose probes take this long are considered equally slow.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a member cannot lead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CannotLead {
    #[error("it does not vote")]
    NoVoter,
    #[error("it does not store log entries in time, or does not call the leader")]
    NotWorking,
    #[error("new connections fail between it and a quorum, or round trips are too slow")]
    NotConnected,
    #[error("its disk or memory is almost full, or its disk hangs")]
    AcceptsNoWrites,
    /// The request for the state of its disk has failed. A member that is stopping or has diverged rejects it.
    #[error("{0}")]
    Unavailable(String),
}

impl Cluster {
    /// Checks that a member can take over from the leader. `accepts_writes` is what the member has just responded.
    pub(crate) fn check_successor(
        &self,
        leader: MemberId,
        id: MemberId,
        accepts_writes: Result<bool, String>,
    ) -> Result<(), CannotLead> {
        let has_quorum = |id| spare(&self.voter_sets, &self.reached_by(id)).is_some();
        // During a change, only the new voters stay.
        if !self.voter_sets.last().is_some_and(|new| new.contains(&id)) {
            Err(CannotLead::NoVoter)
        } else if !accepts_writes.map_err(CannotLead::Unavailable)? {
            // It would hand the leadership back at once.
            Err(CannotLead::AcceptsNoWrites)
        } else if !self.working.contains(&id) {
            Err(CannotLead::NotWorking)
        } else if !has_quorum(id) && has_quorum(leader) {
            // If the leader has no such links either, all members live on old connections, and none is worse.
            Err(CannotLead::NotConnected)
        } else {
            Ok(())
        }
    }

    /// How many voters would lose their connection to the leader if this member took over.
    pub(crate) fn count_unreached(&self, leader: MemberId, id: MemberId) -> usize {
        (&self.reached_by(leader) - &self.reached_by(id)).len()
    }

    fn reached_by(&self, id: MemberId) -> BTreeSet<MemberId> {
        connected_to(id, &self.working_voters(), &self.broken_links)
    }
}

/// A voter that can lead. The best one is the least, so the fields are in the order of their importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    /// The handover or the writes would wait for it, and may time out. Such a voter is still better than none.
    is_late: bool,
    /// Writes would fail at this many voters, which is worse than slow writes everywhere.
    unreached: usize,
    /// How long it takes for one entry, disk included. Every write would wait that long.
    delay: Duration,
    lag: u64,
    pub(crate) id: MemberId,
}

impl Candidate {
    pub(crate) fn new(id: MemberId, unreached: usize, delay: Duration, lag: u64) -> Candidate {
        Candidate {
            is_late: delay > MIN_STORE_TIMEOUT || lag > MAX_LAG_ENTRIES,
            unreached,
            delay: delay.min(PROBE_TIMEOUT),
            lag,
            id,
        }
    }

    /// Whether no slower voter can be better, if each slower voter has at least this many unreached voters.
    pub(crate) fn beats_all_slower(&self, min_unreached: usize) -> bool {
        !self.is_late && self.unreached <= min_unreached
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fitness::tests::{cluster, id};

    #[test]
    fn a_successor_votes_works_accepts_writes_and_reaches_a_quorum() {
        let stopping = CannotLead::Unavailable("it is stopping".into());
        for (text, accepts_writes, expected) in [
            ("a b c", Ok(true), Ok(())),
            ("a (b) c", Ok(true), Err(CannotLead::NoVoter)),
            ("a -b c", Ok(true), Err(CannotLead::NotWorking)),
            ("a b c", Ok(false), Err(CannotLead::AcceptsNoWrites)),
            ("a b c", Err(stopping.to_string()), Err(stopping)),
            ("a b c d b/c d/b", Ok(true), Err(CannotLead::NotConnected)),
            (
                "a b c d -e b/c b/d",
                Ok(true),
                Err(CannotLead::NotConnected),
            ),
            ("a b c a/b a/c b/c", Ok(true), Ok(())),
        ] {
            let result = cluster(text).check_successor(id('a'), id('b'), accepts_writes);
            assert_eq!(result, expected, "{text}");
        }
    }

    #[test]
    fn the_best_successor_is_ready_then_well_connected_then_fast() {
        let ms = Duration::from_millis;
        let ranked = [
            Candidate::new(5, 0, ms(5), 16),
            Candidate::new(4, 0, ms(300), 0),
            Candidate::new(3, 1, ms(1), 0),
            Candidate::new(2, 0, ms(1), 17),
            Candidate::new(1, 0, ms(501), 0),
        ];
        assert!(ranked.is_sorted());
    }
}
