//! Provides this member's view of the cluster: the leader, the voters, the members' addresses.
//!
//! Everything that depends on the leader or on a majority uses this view. It follows openraft's metrics, which are
//! published slightly after the fact. State that must be exact is in
//! [`ReadState`](crate::consensus::log_facts::LogFacts).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::watch;

use crate::peer::contacts::Contacts;
use crate::types::{PeerNode, ServerMetrics, StoredMembership};

/// A leader counts as lost after this many minimum election timeouts without contact.
const LOST_AFTER: u32 = 3;

/// The lower bound of [`ClusterView::rpc_timeout`].
const ROUND: Duration = Duration::from_millis(250);

/// One member's view. Clones share it.
#[derive(Clone)]
pub(crate) struct View {
    me: MemberId,
    metrics: watch::Receiver<ServerMetrics>,
    contacts: Arc<Contacts>,
    lost_after: Duration,
    round: Duration,
    /// How often a new leader was seen.
    leader_changes: Arc<AtomicU64>,
}

/// A joint configuration (thesis, 4.3). Until the change is complete, a quorum needs a majority of both sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JointVoters {
    pub(crate) before: BTreeSet<MemberId>,
    pub(crate) after: BTreeSet<MemberId>,
}

/// The smallest majority of this many members.
pub(crate) fn majority(of: usize) -> usize {
    of / 2 + 1
}

/// Whether this many members are a majority.
pub(crate) fn is_majority(count: usize, of: usize) -> bool {
    count >= majority(of)
}

impl View {
    /// Creates the view of this member. `election_timeout` is the lower bound.
    pub(crate) fn new(
        me: MemberId,
        metrics: watch::Receiver<ServerMetrics>,
        contacts: Arc<Contacts>,
        election_timeout: Duration,
    ) -> Self {
        View {
            me,
            metrics,
            contacts,
            lost_after: election_timeout.saturating_mul(LOST_AFTER),
            round: election_timeout.max(ROUND),
            leader_changes: Arc::default(),
        }
    }

    /// This member's id.
    pub(crate) fn me(&self) -> MemberId {
        self.me
    }

    /// The leader, if one is known.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        self.metrics.borrow().current_leader
    }

    /// The leader as shown to operators: one that has a quorum, as far as this member can know.
    /// (openraft keeps naming a leader until it learns of another.)
    pub(crate) fn confirmed_leader(&self) -> Option<MemberId> {
        let heard = self.contacts.leader_heard();
        let confirmed = if self.leads() {
            self.leads_with_quorum(self.lost_after)
        } else {
            heard.is_some_and(|heard| heard.elapsed() < self.lost_after)
        };
        self.leader().filter(|_| confirmed)
    }

    /// Timeout for a request to which a member responds immediately. Such a request normally takes one round trip,
    /// which operators allow for in `--election-timeout`. A slower request is better retried.
    pub(crate) fn round(&self) -> Duration {
        self.round
    }

    /// How long a leader may lack a quorum before it counts as lost.
    pub(crate) fn lost_after(&self) -> Duration {
        self.lost_after
    }

    /// Whether this member believes that it leads.
    pub(crate) fn leads(&self) -> bool {
        self.leader() == Some(self.me)
    }

    /// The leader, if one is known and it is another member.
    pub(crate) fn other_leader(&self) -> Option<(MemberId, PeerNode)> {
        let leader = self.leader().filter(|leader| *leader != self.me)?;
        Some((leader, self.node(leader)?))
    }

    /// Whether this member leads, and a majority has acknowledged it within this time. The time is at least the leader
    /// loss timeout, to allow for long heartbeat intervals.
    pub(crate) fn leads_with_quorum(&self, within: Duration) -> bool {
        let within = within.max(self.lost_after);
        self.leads() && self.quorum_age().is_some_and(|age| age < within)
    }

    /// The time since a quorum last acknowledged a message of this leader; `None` if no quorum ever has.
    pub(crate) fn quorum_age(&self) -> Option<Duration> {
        let metrics = self.metrics.borrow();
        let membership = metrics.membership_config.membership();
        self.contacts
            .quorum_age(self.me, membership.get_joint_config())
    }

    /// The last contact with each member.
    pub(crate) fn contacts(&self) -> &Contacts {
        &self.contacts
    }

    /// Counts a new leader.
    pub(crate) fn note_leader_change(&self) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how often a new leader was seen since this member started.
    pub(crate) fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }

    /// The current Raft term.
    pub(crate) fn term(&self) -> u64 {
        self.metrics.borrow().vote.leader_id.term
    }

    /// The address and name of a member.
    pub(crate) fn node(&self, id: MemberId) -> Option<PeerNode> {
        self.with_membership(|membership| membership.membership().get_node(&id).cloned())
    }

    /// Whether this id belongs to a member.
    pub(crate) fn knows(&self, id: MemberId) -> bool {
        self.with_membership(|membership| membership.membership().get_node(&id).is_some())
    }

    /// All members, learners included.
    pub(crate) fn nodes(&self) -> BTreeMap<MemberId, PeerNode> {
        self.with_membership(|membership| {
            membership
                .nodes()
                .map(|(id, node)| (*id, node.clone()))
                .collect()
        })
    }

    /// The voters. In a joint configuration, these are the voters of both sets.
    pub(crate) fn voters(&self) -> BTreeSet<MemberId> {
        self.with_membership(|membership| membership.voter_ids().collect())
    }

    /// The sets of voters of which a quorum needs a majority: two during a membership change.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<MemberId>> {
        self.with_membership(|membership| membership.membership().get_joint_config().clone())
    }

    /// The voters as of the last complete change.
    pub(crate) fn settled_voters(&self) -> BTreeSet<MemberId> {
        let change = self.voter_change();
        change.map_or_else(|| self.voters(), |change| change.before)
    }

    /// The joint configuration, if a change of the voters is in progress.
    pub(crate) fn voter_change(&self) -> Option<JointVoters> {
        self.with_membership(
            |membership| match &membership.membership().get_joint_config()[..] {
                [before, .., after] => Some(JointVoters {
                    before: before.clone(),
                    after: after.clone(),
                }),
                _ => None,
            },
        )
    }

    /// The voters other than this member.
    pub(crate) fn other_voters(&self) -> Vec<(MemberId, PeerNode)> {
        self.with_membership(|membership| {
            let others = membership.voter_ids().filter(|id| *id != self.me);
            let membership = membership.membership();
            others
                .filter_map(|id| Some((id, membership.get_node(&id)?.clone())))
                .collect()
        })
    }

    /// Whether these members are a quorum: a majority of the voters, or of both voter sets during a
    /// membership change.
    pub(crate) fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        self.with_membership(|membership| {
            let configs = membership.membership().get_joint_config();
            let has_majority = |voters: &BTreeSet<MemberId>| {
                is_majority(voters.intersection(members).count(), voters.len())
            };
            !configs.is_empty() && configs.iter().all(has_majority)
        })
    }

    /// How many of these members may fail, in the worst case, before the rest lose the quorum; 0 if
    /// they have none now.
    pub(crate) fn failure_tolerance(&self, members: &BTreeSet<MemberId>) -> usize {
        self.with_membership(|membership| {
            membership
                .membership()
                .get_joint_config()
                .iter()
                .map(|voters| {
                    voters
                        .intersection(members)
                        .count()
                        .saturating_sub(majority(voters.len()))
                })
                .min()
                .unwrap_or(0)
        })
    }

    /// Log index of the current membership; 0 if there is none.
    pub(crate) fn membership_index(&self) -> u64 {
        self.with_membership(|membership| membership.log_id().map_or(0, |id| id.index))
    }

    /// Waits until the leader changes, but at most this long.
    pub(crate) async fn leader_changed(&self, at_most: Duration) {
        let leader = self.leader();
        let mut metrics = self.metrics.clone();
        let changed = async {
            let changed = metrics.wait_for(|metrics| metrics.current_leader != leader);
            if changed.await.is_err() {
                // Raft has stopped: wait for the timeout instead of retrying at once.
                std::future::pending::<()>().await;
            }
        };
        // A change and a timeout both end the wait.
        let _ = tokio::time::timeout(at_most, changed).await;
    }

    /// Waits until a leader other than `previous` is known.
    pub(crate) async fn another_leader(&self, than: Option<MemberId>) {
        let mut metrics = self.metrics.clone();
        let another = |leader: Option<MemberId>| leader.is_some() && leader != than;
        let found = metrics.wait_for(|metrics| another(metrics.current_leader));
        if found.await.is_err() {
            // Raft has stopped, and the callers are about to be dropped.
            std::future::pending::<()>().await;
        }
    }

    fn with_membership<T>(&self, read: impl FnOnce(&StoredMembership) -> T) -> T {
        read(&self.metrics.borrow().membership_config)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::testing::{FakeMetrics, run, settle};

    fn view(configs: &[&[MemberId]], leader: Option<MemberId>) -> View {
        FakeMetrics::new(configs, leader).view()
    }

    #[test]
    fn majorities() {
        let sizes = [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)];
        for (of, least) in sizes {
            assert!(
                is_majority(least, of) && !is_majority(least - 1, of),
                "{of}"
            );
        }
        let quorum = |configs: &[&[MemberId]], members: &[MemberId]| {
            view(configs, None).is_quorum(&members.iter().copied().collect())
        };
        assert!(quorum(&[&[1, 2, 3]], &[1, 3]));
        assert!(!quorum(&[&[1, 2, 3]], &[1, 9]), "a learner does not count");
        assert!(!quorum(&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3]));
        assert!(quorum(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4]));
        assert!(!quorum(&[], &[1]), "there is no cluster yet");
    }

    #[test]
    fn failures_that_are_survived() {
        let tolerance = |configs: &[&[MemberId]], members: &[MemberId]| {
            view(configs, None).failure_tolerance(&members.iter().copied().collect())
        };
        assert_eq!(tolerance(&[&[1, 2, 3]], &[1, 2, 3]), 1);
        assert_eq!(tolerance(&[&[1, 2, 3]], &[1, 3, 9]), 0);
        assert_eq!(tolerance(&[&[1, 2, 3]], &[1]), 0);
        assert_eq!(tolerance(&[&[1, 2, 3, 4]], &[1, 2, 3, 4]), 1);
        assert_eq!(tolerance(&[&[1, 2, 3, 4, 5]], &[1, 2, 3, 4, 5]), 2);
        let joint: &[&[MemberId]] = &[&[1, 2, 3], &[3, 4, 5]];
        assert_eq!(tolerance(joint, &[1, 2, 3, 4]), 0);
        assert_eq!(tolerance(joint, &[1, 2, 3, 4, 5]), 1);
        assert_eq!(tolerance(&[], &[1]), 0);
    }

    #[test]
    fn a_change_of_voters_counts_once_it_is_complete() {
        let joint = view(&[&[1, 2], &[1, 2, 3]], None);
        assert!(joint.voters().contains(&3));
        assert_eq!(joint.settled_voters(), [1, 2].into());
        assert_eq!(joint.voter_change().unwrap().after, [1, 2, 3].into());
        let complete = view(&[&[1, 2, 3]], None);
        assert_eq!(complete.settled_voters(), [1, 2, 3].into());
        assert_eq!(complete.voter_change(), None);
        assert_eq!(view(&[], None).voter_change(), None);
    }

    #[test]
    fn the_leader() {
        let led = view(&[&[1, 2, 3]], Some(2));
        assert!(!led.leads() && !led.leads_with_quorum(Duration::MAX));
        assert_eq!(led.other_leader().map(|(id, _)| id), Some(2));
        let alone = view(&[&[1]], Some(1));
        assert!(alone.leads_with_quorum(Duration::from_secs(1)));
        assert_eq!(alone.other_leader(), None);
        let unfollowed = view(&[&[1, 2, 3]], Some(1));
        assert!(unfollowed.leads() && !unfollowed.leads_with_quorum(Duration::MAX));
        unfollowed
            .contacts()
            .record_accepted(3, std::time::Instant::now());
        assert!(unfollowed.leads_with_quorum(Duration::from_secs(60)));
        // Between two heartbeats.
        let rarely = FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view();
        let last = Instant::now().checked_sub(Duration::from_millis(500));
        rarely.contacts().record_accepted(3, last.unwrap());
        assert!(rarely.leads_with_quorum(Duration::from_millis(100)));
        assert_eq!(view(&[&[1, 2, 3]], None).other_leader(), None);
    }

    #[test]
    fn only_a_leader_with_a_quorum_is_shown_to_operators() {
        let mut led = view(&[&[1, 2, 3]], Some(2));
        assert_eq!(led.confirmed_leader(), None);
        led.contacts().record_leader_heard();
        assert_eq!(led.confirmed_leader(), Some(2));
        led.lost_after = Duration::ZERO;
        assert_eq!(led.confirmed_leader(), None, "it was heard too long ago");
        let leads = view(&[&[1, 2, 3]], Some(1));
        leads.contacts().record_leader_heard();
        assert_eq!(leads.confirmed_leader(), None);
        leads.contacts().record_accepted(3, Instant::now());
        assert_eq!(leads.confirmed_leader(), Some(1));
        assert_eq!(view(&[&[1]], Some(1)).confirmed_leader(), Some(1));
        assert_eq!(view(&[&[1]], None).confirmed_leader(), None);
    }

    #[test]
    fn waiting_for_another_leader_does_not_return_when_raft_stops() {
        run(async {
            let pause = Duration::from_millis(20);
            let begun = tokio::time::Instant::now();
            view(&[&[1, 2, 3]], Some(2)).leader_changed(pause).await;
            assert!(begun.elapsed() >= pause);
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
            let view = metrics.view();
            let changes = async {
                settle().await;
                metrics.lead(None);
            };
            let begun = tokio::time::Instant::now();
            tokio::join!(view.leader_changed(pause), changes);
            assert_eq!(begun.elapsed(), Duration::ZERO);
        });
    }
}
