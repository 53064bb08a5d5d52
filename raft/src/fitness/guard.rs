//! Decides whether a removal, a promotion or a replacement does harm. PURE.
//!
//! That depends on the voters that work, not on those that are listed. If one of three voters is dead, removing it costs
//! nothing. If it works, the remaining two can no longer tolerate a failure.

use std::collections::BTreeSet;

use raftlookupd_storage::registry::values::MemberId;

use super::Cluster;
use super::quorum::spare;

/// The state in which a refused change would leave the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnsafeChange {
    /// Whether the voters that count would still be a quorum, but without a spare one.
    pub(crate) keeps_quorum: bool,
    pub(crate) not_working: BTreeSet<MemberId>,
    /// The working voters that would not count, because of their broken links.
    pub(crate) not_connected: BTreeSet<MemberId>,
}

impl Cluster {
    /// Checks that these members may become the voters.
    pub(crate) fn check_change(&self, voters: &BTreeSet<MemberId>) -> Result<(), UnsafeChange> {
        let after = Cluster {
            voter_sets: vec![voters.clone()],
            ..self.clone()
        };
        // The cluster must keep its last spare voter, but need not gain one. Otherwise a cluster of two, or one that
        // already has a dead voter, could never change.
        let keeps_spare = |before: Option<usize>, after| after >= before.min(Some(1));
        // Broken links must count, because the next leader may not reach the voters that this one reaches. But they
        // must not be all that counts: after a certificate has expired, no link works before or after any change.
        let [spare_before, spare_after] =
            [self, &after].map(|it| spare(&it.voter_sets, &it.working));
        let (counted, left) = if !keeps_spare(spare_before.max(Some(0)), spare_after) {
            (after.working_voters(), spare_after)
        } else if !keeps_spare(self.failure_tolerance(), after.failure_tolerance()) {
            (after.connected_voters(), after.failure_tolerance())
        } else {
            return Ok(());
        };
        Err(UnsafeChange {
            keeps_quorum: left.is_some(),
            not_working: voters - &self.working,
            not_connected: &after.working_voters() - &counted,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::fitness::tests::{cluster, id};

    #[test]
    fn a_change_must_keep_the_quorum_and_the_last_spare_voter() {
        for (before, voters, expected) in [
            ("a b c d", "abc", "safe"),
            ("a b c", "ab", "no spare"),
            ("a b", "a", "safe"),
            // A voter that does not work can always be removed.
            ("a b -c", "ab", "safe"),
            ("a b c -d -e", "abcd", "safe"),
            ("a b -c", "ac", "no quorum"),
            ("a b c -d -e", "abde", "no quorum"),
            // Four voters need three, and three need two: neither cluster tolerates a failure.
            ("a b c -d", "abd", "safe"),
            ("a b c d -e", "abce", "no spare"),
            // Promotions and replacements.
            ("a (b)", "ab", "safe"),
            ("a b -c (d)", "abcd", "safe"),
            ("a b -c (d)", "abd", "safe"),
            ("a b -c (-d)", "abcd", "no quorum"),
            ("a b c (d) d/b", "abcd", "no spare"),
            // Only a reaches both sites.
            ("a b c d e b/d b/e c/d c/e", "bcde", "no quorum"),
            ("a b c d e b/d b/e c/d c/e", "acde", "safe"),
            // No new connection works.
            ("a b c a/b a/c b/c", "ab", "no spare"),
            ("a b -c a/b a/c b/c", "ab", "safe"),
        ] {
            let outcome = match cluster(before).check_change(&voters.chars().map(id).collect()) {
                Ok(()) => "safe",
                Err(refusal) if refusal.keeps_quorum => "no spare",
                Err(_) => "no quorum",
            };
            assert_eq!(outcome, expected, "{before} -> {voters}");
        }
    }
}
