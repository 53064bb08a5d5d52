//! Decides when a member campaigns. PURE.
//!
//! openraft 0.9 campaigns as soon as its election timer expires. This has two problems. A follower that was
//! partitioned deposes a leader that all others follow. A cluster with slow disks never elects a leader, since openraft
//! drops a vote response that takes longer than an election timeout. So openraft's timer is off, and these rules start
//! every election. [`fitness::leader`](crate::fitness::leader) decides when a leader steps down. **S** is the leader lease:
//! the upper bound of `--election-timeout`.
//!
//! | situation | behaviour |
//! |---|---|
//! | a member hears from no leader | it requests pre-votes from all voters (thesis, 9.6) after [`ElectionPolicy::election_timeout`]: S, and a little longer if the leader may be alive. Each voter with a higher priority adds some time, so that votes are not split |
//! | no quorum has called a member for three seconds, the others are better connected, or it cannot accept writes | it campaigns after all other voters. It is not barred from campaigning, because a voter that has never met the member never calls it |
//! | a voter receives a pre-vote request | it grants the pre-vote if it has not heard from a leader for S either (thesis, 4.2.3), and the candidate's log is at least as up to date as its own. Its own list of voters may be outdated, and is ignored. A leader denies the pre-vote, unless it is stepping down |
//! | a member is installing a snapshot | it does not campaign. openraft would queue its elections, each in a higher term, and they would depose the next leader |
//! | disks are slow | S is at least four times the duration of an fsync, so that nobody interrupts an election that waits for the disk |
//! | a quorum grants the pre-vote | the member first collects their votes (*early votes*), however long their disks take. Then it starts openraft's election, whose repeated requests no longer need the disk. Meanwhile it denies its own vote to a lower candidate |
//! | a voter that grants the pre-vote has a higher term | the member starts the election immediately. The election fails, and raises the member's term |
//! | there has never been a leader, or there is only one voter | S is zero |
//! | a leader steps down | for three seconds, it sends its followers nothing, and accepts no batches. If nobody takes over, it resumes and checks again, since it may have the longest log |
//! | a leader transfers its leadership | the transferee campaigns four round trips before the others, and skips the pre-vote if it and the leader are a majority. The old leader does not campaign until another member leads or the attempt ends |
//!
//! The goal is liveness: if a majority of the voters run, have healthy disks and reach each other, one of them accepts
//! writes within ten seconds, whatever happened before and whatever the other members do. That also requires a [sync
//! estimate](raftlookupd_storage::wal::SyncEstimate) that forgets past stalls, and
//! [`must_withhold`](crate::consensus::network::must_withhold).
//!
//! Several simpler rules do not work. If voters granted pre-votes before S, openraft would still deny their votes. If a
//! leader only stopped its heartbeats, retried entries would keep its followers from campaigning.
//! `raft/tests/simulation/scripts.rs` has the counterexamples to simpler versions of the other rules.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::fitness::contact::ContactSnapshot;
use crate::fitness::quorum::is_quorum;
use crate::timing::request_timeout;
use crate::types::{LeaderId, LogId, Vote};

/// A voter must be without a leader for this many times the duration of an fsync before it grants a pre-vote. An
/// election takes three syncs.
const MIN_TIMEOUT_IN_SYNCS: u32 = 4;

/// The time from the end of the leader lease until the first member campaigns, if the leader is gone. The lease ends at
/// slightly different moments at each voter.
const LEASE_EXPIRY_MARGIN: Duration = Duration::from_millis(30);

/// A member's state at one moment. It must be read after all messages that openraft has queued. Otherwise, a busy
/// member would miss that its leader is alive.
#[derive(Debug, Clone)]
pub(crate) struct ElectionState {
    pub(crate) own_id: MemberId,
    pub(crate) is_leader: bool,
    /// The leader or candidate that it last voted for.
    pub(crate) vote: Vote,
    /// The time since the last message from a leader, the last vote, or the start of the process.
    pub(crate) since_leader_contact: Duration,
    pub(crate) last_log_id: Option<LogId>,
    /// The voters; two sets during a membership change, none before the first entry.
    pub(crate) voters: Vec<BTreeSet<MemberId>>,
    /// The usual duration of a disk sync, or that of the running one if it is longer.
    pub(crate) sync_time: Duration,
    /// Whether it is installing a snapshot. Until that is done, openraft stores no vote.
    pub(crate) is_installing_snapshot: bool,
}

impl ElectionState {
    /// Whether this member is a voter that does not lead, and could store a vote for itself.
    pub(crate) fn may_campaign(&self) -> bool {
        let is_voter = self.voters.iter().flatten().any(|id| *id == self.own_id);
        is_voter && !self.is_leader && !self.is_installing_snapshot
    }

    /// Whether this member and the leader are a quorum by themselves.
    pub(crate) fn is_quorum_with(&self, leader: MemberId) -> bool {
        is_quorum(&self.voters, |id| id == self.own_id || id == leader)
    }
}

/// The election rules, with all timeouts derived from the leader lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ElectionPolicy {
    /// S in the table above.
    pub(crate) leader_lease: Duration,
}

impl ElectionPolicy {
    /// How long a member must be without a leader before it grants pre-votes.
    fn leaderless_threshold(&self, state: &ElectionState) -> Duration {
        let is_alone = state.voters.iter().flatten().all(|id| *id == state.own_id);
        if state.vote.leader_id.term == 0 || is_alone {
            Duration::ZERO
        } else {
            self.leader_lease
                .max(state.sync_time * MIN_TIMEOUT_IN_SYNCS)
        }
    }

    /// How long a member must be without a leader before it campaigns; `None` if it may not campaign. `is_leader_gone`
    /// means that the leader's process has ended, or that the leader has stepped down.
    pub(crate) fn election_timeout(
        &self,
        state: &ElectionState,
        is_leader_gone: bool,
        priority: Priority,
    ) -> Option<Duration> {
        let me = state.own_id;
        if !state.may_campaign() || priority == Priority::Never {
            return None;
        }
        let leader = state.vote.leader_id.node_id;
        let voters: BTreeSet<MemberId> = state.voters.iter().flatten().copied().collect();
        let others = voters.iter().filter(|id| **id != leader && **id != me);
        let lower = others.clone().filter(|id| **id < me).count();
        let before = match priority {
            Priority::First => 0,
            Priority::ById => lower,
            // Several members may have the lowest priority, so they are staggered too.
            Priority::Last | Priority::Never => others.count() + 1 + lower,
        };
        let before = u32::try_from(before).unwrap_or(u32::MAX);
        let priority = self.leader_lease * 3 / 10 * before;
        let pause = if is_leader_gone || !state.vote.committed {
            LEASE_EXPIRY_MARGIN
        } else {
            self.leader_lease * 5 / 8
        };
        Some(match self.leaderless_threshold(state) {
            Duration::ZERO => priority,
            threshold => threshold + pause + priority,
        })
    }

    /// Whether a quorum has called this member recently, or has had no time to do so since the member started. A leader
    /// that its followers cannot call would get no writes.
    pub(crate) fn is_reachable_by_quorum(
        &self,
        state: &ElectionState,
        contacts: &ContactSnapshot,
        started: Instant,
    ) -> bool {
        contacts.is_within(started, request_timeout(self.leader_lease))
            || is_quorum(&state.voters, |id| {
                id == state.own_id || contacts.has_called(id, self.leader_lease)
            })
    }

    /// Whether a voter grants a pre-vote to a candidate with this log. A removed member cannot disrupt the cluster,
    /// because the voters hear from their leader, and have entries that the removed member lacks.
    pub(crate) fn grants_pre_vote(
        &self,
        state: &ElectionState,
        is_stepping_down: bool,
        candidate_log: Option<LogId>,
    ) -> bool {
        let has_no_leader = self.is_leaderless(state) || (state.is_leader && is_stepping_down);
        has_no_leader && candidate_log >= state.last_log_id
    }

    /// Whether a member still has no leader.
    fn is_leaderless(&self, state: &ElectionState) -> bool {
        !state.is_leader && state.since_leader_contact >= self.leaderless_threshold(state)
    }

    /// Interval between pre-vote requests to a voter.
    pub(crate) fn pre_vote_retry_interval(&self, state: &ElectionState) -> Duration {
        match self.leaderless_threshold(state) {
            Duration::ZERO => Duration::from_millis(10),
            _ => self.leader_lease / 8,
        }
    }

    /// Timeout for one campaign. The voters' disks may be as slow as this member's.
    pub(crate) fn campaign_timeout(&self, state: &ElectionState) -> Duration {
        (2 * self.leaderless_threshold(state)).max(Duration::from_secs(1))
    }
}

/// When a member campaigns, compared with the other voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// It is the leader's transferee.
    First,
    ById,
    /// Any other voter would probably be a better leader.
    Last,
    /// It is stepping down, and may have given its vote to the transferee.
    Never,
}

/// The next step of a candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ElectionStep {
    /// Wait for more responses.
    Wait,
    /// Request early votes from these members.
    RequestVotes(Vec<MemberId>),
    StartElection,
    /// End the campaign, because there is a leader, or this member has voted for another candidate or received a snapshot.
    GiveUp,
}

/// One attempt to be elected.
#[derive(Debug)]
pub(crate) struct Campaign {
    /// The vote that the member asks for.
    pub(crate) vote: Vote,
    voters: Vec<BTreeSet<MemberId>>,
    pre_votes: BTreeSet<MemberId>,
    vote_requests: BTreeSet<MemberId>,
    votes: BTreeSet<MemberId>,
    /// Whether a voter that granted the pre-vote has a higher vote than the one that this member asks for.
    has_stale_term: bool,
}

impl Campaign {
    /// Begins with the member's own vote.
    pub(crate) fn new(state: &ElectionState) -> Campaign {
        let me = BTreeSet::from([state.own_id]);
        let term = state.vote.leader_id.term + 1;
        Campaign {
            vote: Vote::new(term, state.own_id),
            voters: state.voters.clone(),
            pre_votes: me.clone(),
            vote_requests: me.clone(),
            votes: me,
            has_stale_term: false,
        }
    }

    /// The voters that have not granted a pre-vote yet.
    pub(crate) fn missing_pre_votes(&self) -> BTreeSet<MemberId> {
        let voters = self.voters.iter().flatten().copied();
        voters.filter(|id| !self.pre_votes.contains(id)).collect()
    }

    pub(crate) fn record_pre_vote(&mut self, voter: MemberId, voter_vote: Vote) {
        self.pre_votes.insert(voter);
        self.has_stale_term |= voter_vote.leader_id >= self.vote.leader_id;
    }

    pub(crate) fn record_vote(&mut self, voter: MemberId) {
        self.votes.insert(voter);
    }

    /// The next step after the responses so far.
    pub(crate) fn next_step(
        &mut self,
        policy: ElectionPolicy,
        state: &ElectionState,
    ) -> ElectionStep {
        let own = state.vote.leader_id;
        // The vote that this campaign asks for is useless once the member's own vote has reached it. A returning leader
        // ends the campaign only before early votes were requested: a voter that has granted one rejects that leader,
        // so the election has to be completed. A snapshot has come from a leader, and
        // that leader steps down if a voter rejects it.
        if own >= self.vote.leader_id
            || state.is_installing_snapshot
            || !(self.early_vote().is_some() || policy.is_leaderless(state))
        {
            return ElectionStep::GiveUp;
        }
        // Without a quorum of pre-votes, no term may rise, or a partitioned member would depose a working leader.
        if !self.is_quorum(&self.pre_votes) {
            return ElectionStep::Wait;
        }
        // With a stale term, early votes would be denied. The election fails too, but openraft learns the voters' term
        // from it, and the next campaign asks for a higher one.
        if self.has_stale_term || self.is_quorum(&self.votes) {
            return ElectionStep::StartElection;
        }
        // Only voters that have granted the pre-vote are asked, each once. The others may still follow a leader.
        let voters = Vec::from_iter(&self.pre_votes - &self.vote_requests);
        self.vote_requests.extend(&voters);
        if voters.is_empty() {
            ElectionStep::Wait
        } else {
            ElectionStep::RequestVotes(voters)
        }
    }

    /// The vote for which the member is collecting early votes, if it is. Meanwhile, the member must deny its own vote
    /// to a lower candidate.
    pub(crate) fn early_vote(&self) -> Option<LeaderId> {
        (self.vote_requests.len() > 1).then_some(self.vote.leader_id)
    }

    fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        is_quorum(&self.voters, |id| members.contains(&id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: ElectionPolicy = ElectionPolicy {
        leader_lease: Duration::from_millis(400),
    };

    /// Member `me` of five, which follows member 2.
    fn follower(me: MemberId) -> ElectionState {
        ElectionState {
            own_id: me,
            is_leader: false,
            vote: Vote::new_committed(3, 2),
            since_leader_contact: Duration::from_millis(400),
            last_log_id: None,
            voters: vec![(1..=5).collect()],
            sync_time: Duration::from_millis(1),
            is_installing_snapshot: false,
        }
    }

    fn timeout_ms(state: &ElectionState, is_leader_gone: bool, priority: Priority) -> Option<u128> {
        let after = POLICY.election_timeout(state, is_leader_gone, priority);
        after.map(|after| after.as_millis())
    }

    #[test]
    fn voters_have_staggered_election_timeouts() {
        let turns = [1, 2, 3, 6].map(|me| timeout_ms(&follower(me), true, Priority::ById));
        assert_eq!(turns, [Some(430), Some(550), Some(550), None]);
        assert_eq!(timeout_ms(&follower(3), false, Priority::ById), Some(770));
        assert_eq!(timeout_ms(&follower(3), true, Priority::First), Some(430));
        assert_eq!(timeout_ms(&follower(3), true, Priority::Last), Some(1030));
        assert_eq!(timeout_ms(&follower(3), true, Priority::Never), None);
        let slow = ElectionState {
            sync_time: Duration::from_millis(300),
            ..follower(1)
        };
        assert_eq!(timeout_ms(&slow, true, Priority::ById), Some(1230));
        let bootstrapper = ElectionState {
            vote: Vote::default(),
            ..follower(1)
        };
        assert_eq!(timeout_ms(&bootstrapper, false, Priority::ById), Some(0));
        let leader = ElectionState {
            is_leader: true,
            ..follower(2)
        };
        assert_eq!(timeout_ms(&leader, false, Priority::ById), None);
    }

    #[test]
    fn a_member_that_installs_a_snapshot_neither_begins_nor_continues_a_campaign() {
        let installing = ElectionState {
            is_installing_snapshot: true,
            ..follower(1)
        };
        assert_eq!(timeout_ms(&installing, true, Priority::First), None);
        let step = Campaign::new(&follower(1)).next_step(POLICY, &installing);
        assert_eq!(step, ElectionStep::GiveUp);
    }

    #[test]
    fn the_leader_and_its_transferee_must_be_a_majority_of_each_voter_set() {
        for (voters, expected) in [
            (&[&[1, 2][..]][..], true),
            (&[&[1, 2, 3]], true),
            (&[&[1, 2, 3, 4]], false),
            // Member 2 is being removed.
            (&[&[1, 2, 3], &[1, 3]], false),
        ] {
            let sets = voters.iter().map(|ids| ids.iter().copied().collect());
            let transferee = ElectionState {
                voters: sets.collect(),
                ..follower(1)
            };
            assert_eq!(transferee.is_quorum_with(2), expected, "{voters:?}");
        }
    }

    #[test]
    fn a_leaderless_voter_grants_a_pre_vote_to_an_up_to_date_candidate() {
        let voter = follower(3);
        let grants = |voter: &ElectionState| POLICY.grants_pre_vote(voter, false, None);
        assert!(grants(&voter));
        let with_leader = ElectionState {
            since_leader_contact: Duration::from_millis(399),
            ..voter.clone()
        };
        let knows_more = ElectionState {
            last_log_id: Some(LogId::default()),
            ..voter.clone()
        };
        assert!(!grants(&with_leader) && !grants(&knows_more));
        let leader = ElectionState {
            is_leader: true,
            ..voter
        };
        assert!(!grants(&leader) && POLICY.grants_pre_vote(&leader, true, None));
    }

    #[test]
    fn a_pre_vote_compares_the_terms_of_the_logs_before_their_lengths() {
        let log_id = |term, index| Some(LogId::new(LeaderId::new(term, 2), index));
        let voter = ElectionState {
            last_log_id: log_id(2, 20),
            ..follower(3)
        };
        for (term, index, expected) in [
            (3, 5, true),
            (2, 21, true),
            (2, 20, true),
            (2, 19, false),
            (1, 50, false),
        ] {
            let is_granted = POLICY.grants_pre_vote(&voter, false, log_id(term, index));
            assert_eq!(is_granted, expected, "term {term}, index {index}");
        }
    }
}
