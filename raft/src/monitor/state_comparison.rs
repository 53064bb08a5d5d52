//! Compares the state hashes of members at the same log index.
//!
//! Members that have applied the same entries must have the same registry. Otherwise the result of a lookup would
//! depend on the member that serves it, and nothing else would reveal that. Of two members with different registries,
//! at least one stops serving linearizable reads: see [`is_diverged`]. Hashes are also compared across versions, so a
//! release that applies an event differently is noticed at the first member that is upgraded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::peer::message::StateHashResponse;

/// A former member with another history is reported for this long after its last entries. A leader without a quorum is
/// silent for seconds at a time.
const FORMER_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// The results of comparisons since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateComparisons {
    /// Comparisons that found the same registry.
    pub matches: u64,
    /// Comparisons that found a difference.
    pub mismatches: u64,
    /// The names of members that differed in their latest comparison.
    pub differing_members: BTreeMap<MemberId, String>,
    /// The members that had the same registry in their latest comparison.
    matching_members: BTreeSet<MemberId>,
    /// The last leader that has committed another history. This member may be unable to follow it.
    forked_leader: Option<MemberId>,
    /// When each peer has last shown another history.
    forks_seen_at: BTreeMap<MemberId, Instant>,
}

impl StateComparisons {
    /// Counts a comparison. Returns whether the result for this member has changed.
    fn record(&mut self, id: MemberId, name: &str, is_match: bool) -> bool {
        if is_match {
            self.matches += 1;
            self.matching_members.insert(id);
            self.differing_members.remove(&id).is_some()
        } else {
            self.mismatches += 1;
            self.matching_members.remove(&id);
            self.differing_members.insert(id, name.into()).is_none()
        }
    }

    /// Forgets an earlier match with a member that no longer responds. Otherwise two members that diverge later would
    /// each count it towards a majority. A match is kept if a difference is known already, since it may have decided
    /// that difference.
    fn record_no_response(&mut self, id: MemberId) {
        if self.differing_members.is_empty() {
            self.matching_members.remove(&id);
        }
    }
}

/// Whether this member must stop serving linearizable reads. That is the case if so many voters differ from it that no
/// majority can have its registry, or if the leader differs and no majority is known to have this member's registry.
/// The second rule decides while members are down.
fn is_diverged(comparisons: &StateComparisons, view: &ClusterView) -> bool {
    let differs = |id: &MemberId| comparisons.differing_members.contains_key(id);
    if comparisons.differing_members.is_empty() {
        return false;
    }
    let mut same = view.voters();
    same.retain(|id| !differs(id));
    let leaders = [view.leader(), comparisons.forked_leader];
    if leaders.iter().flatten().any(differs) {
        same.retain(|id| *id == view.own_id() || comparisons.matching_members.contains(id));
    }
    !view.is_quorum(&same)
}

/// Shares the results of the comparisons with elections, metrics and health.
#[derive(Debug, Default)]
pub(crate) struct ComparisonTracker(Mutex<StateComparisons>);

impl ComparisonTracker {
    pub(crate) fn snapshot(&self) -> StateComparisons {
        self.0.lock().clone()
    }

    /// Whether a peer had another registry in its latest comparison. Two such members do not elect each other: the
    /// winner would append entries of its own history to the other's log.
    pub(crate) fn has_different_registry(&self, id: MemberId) -> bool {
        self.0.lock().differing_members.contains_key(&id)
    }

    /// Records that a peer has committed different entries than this member has applied. The hashes of two such members
    /// may never be comparable. `has_quorum` means that a quorum has accepted the peer's log.
    pub(crate) fn record_fork(&self, id: MemberId, peer: &str, has_quorum: bool) {
        let mut comparisons = self.0.lock();
        if has_quorum {
            comparisons.forked_leader = Some(id);
        }
        comparisons.forks_seen_at.insert(id, Instant::now());
        let is_new = comparisons.record(id, peer, false);
        drop(comparisons);
        if is_new {
            tracing::error!(
                peer,
                "a peer has committed different log entries than this member: their histories have forked, \
                 probably because data paths were restored from older copies"
            );
        }
    }

    /// Marks the registry as diverged, or no longer diverged, according to the comparisons.
    pub(crate) fn update_divergence(&self, state: &RegistryState, view: &ClusterView) {
        let diverged = is_diverged(&self.0.lock(), view);
        if !state.set_diverged(diverged) {
            return;
        }
        if diverged {
            tracing::error!(
                "this member's registry has diverged from the cluster's: the member marks its responses as \
                 stale and refuses changes"
            );
        } else {
            tracing::info!("this member's registry matches the cluster's again");
        }
    }

    pub(super) fn record_no_response(&self, id: MemberId) {
        self.0.lock().record_no_response(id);
    }

    /// Forgets former members, except those that keep showing another history.
    pub(super) fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        let StateComparisons {
            differing_members,
            matching_members,
            forks_seen_at,
            ..
        } = &mut *self.0.lock();
        forks_seen_at.retain(|_, at| at.elapsed() < FORMER_MEMBER_TIMEOUT);
        differing_members.retain(|id, _| is_member(*id) || forks_seen_at.contains_key(id));
        matching_members.retain(|id| is_member(*id));
    }
}

/// Records whether a peer has the same registry, unless the two members are too far apart to tell. Returns whether the
/// registries are known to match.
pub(super) fn record_comparison(
    state: &RegistryState,
    report: &ComparisonTracker,
    id: MemberId,
    peer: &str,
    theirs: StateHashResponse,
) -> bool {
    let StateHashResponse { index, state_hash } = theirs;
    let Some(is_match) = state.matches_hash(index, state_hash) else {
        return false;
    };
    let changed = report.0.lock().record(id, peer, is_match);
    if changed && is_match {
        tracing::info!(peer, index, "a peer has the same registry again");
    } else if changed {
        tracing::error!(
            peer,
            index,
            "the registry of a peer differs from this member's"
        );
    }
    is_match
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{FakeMetrics, applied_point, empty_registry};

    #[test]
    fn a_member_has_diverged_unless_its_registry_may_be_the_clusters() {
        let (three, five): (&[MemberId], &[MemberId]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
        // This is member 1.
        let rows: [(_, _, &[MemberId], &[MemberId], _); 9] = [
            (three, 2, &[], &[], false),
            (three, 1, &[], &[2, 3], true),
            (three, 2, &[3], &[2], false),
            // The third member is down.
            (three, 2, &[], &[2], true),
            (three, 1, &[], &[2], false),
            // A learner has no say.
            (three, 2, &[], &[3, 9], false),
            (five, 2, &[2], &[3, 4, 5], true),
            (five, 2, &[3], &[2, 4], true),
            (five, 2, &[3, 5], &[2, 4], false),
        ];
        for (voters, leader, agreeing, differing, expected) in rows {
            let mut comparisons = StateComparisons::default();
            for id in agreeing.iter().chain(differing) {
                comparisons.record(*id, "", agreeing.contains(id));
            }
            let view = FakeMetrics::new(&[voters], Some(leader)).view();
            let diverged = is_diverged(&comparisons, &view);
            assert_eq!(diverged, expected, "{comparisons:?}, leader {leader}");
        }
    }

    #[test]
    fn a_member_has_diverged_from_a_leader_that_it_cannot_follow() {
        let view = FakeMetrics::new(&[&[1, 2, 3]], None).view();
        let report = ComparisonTracker::default();
        let has_diverged = || is_diverged(&report.0.lock(), &view);
        report.record_fork(2, "m2", false);
        assert!(
            report.has_different_registry(2) && !has_diverged(),
            "it has only been elected"
        );
        report.record_fork(2, "m2", true);
        assert!(has_diverged());
        report.0.lock().record(3, "m3", true);
        assert!(!has_diverged(), "a majority has this member's registry");
    }

    #[tokio::test(start_paused = true)]
    async fn a_former_member_is_remembered_while_it_shows_another_history() {
        let report = ComparisonTracker::default();
        report.record_fork(9, "m9", true);
        for (seconds, is_remembered) in [(9, true), (2, false)] {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            report.retain(|id| id != 9);
            assert_eq!(report.has_different_registry(9), is_remembered);
        }
    }

    #[test]
    fn a_match_with_a_member_that_is_down_does_not_outweigh_the_leader() {
        let view = FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view();
        let mut comparisons = StateComparisons::default();
        comparisons.record(3, "m3", true);
        comparisons.record_no_response(3);
        comparisons.record(2, "m2", false);
        assert!(is_diverged(&comparisons, &view));

        comparisons.record(3, "m3", true);
        comparisons.record_no_response(3);
        assert!(
            !is_diverged(&comparisons, &view),
            "the difference was decided"
        );
    }

    #[test]
    fn a_peer_that_differs_is_named_until_it_agrees() {
        let (state, _) = empty_registry();
        let report = ComparisonTracker::default();
        for index in 1..=9 {
            let mut point = applied_point(index);
            point.state_hash = 70 + u128::from(index);
            state.record_hash(point);
        }
        let compare = |index, state_hash| {
            let theirs = StateHashResponse { index, state_hash };
            record_comparison(&state, &report, 2, "b", theirs);
            let seen = report.snapshot();
            let differing = seen.differing_members.into_values().collect();
            (seen.matches, seen.mismatches, differing)
        };
        let (nobody, b) = (Vec::<String>::new(), vec!["b".to_string()]);
        assert_eq!(compare(8, 78), (1, 0, nobody.clone()));
        assert_eq!(compare(9, 78), (1, 1, b.clone()));
        assert_eq!(compare(7, 78), (1, 2, b.clone()));
        assert_eq!(compare(10, 78), (1, 2, b), "not comparable");
        assert_eq!(compare(9, 79), (2, 2, nobody));
    }
}
