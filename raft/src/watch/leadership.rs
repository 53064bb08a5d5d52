//! Decides when a member campaigns, and when a leader steps down. PURE.
//!
//! openraft 0.9 campaigns as soon as its election timer expires. This has three problems. A follower that was
//! partitioned deposes a leader that all others follow. A cluster with slow disks never elects a leader, since openraft
//! drops a vote response that takes longer than an election timeout. And a leader that sends heartbeats but cannot
//! commit stays in office. So openraft's timer is off, and these rules start every election. **S** is the leader lease:
//! the upper bound of `--election-timeout`.
//!
//! | situation | behaviour |
//! |---|---|
//! | a member hears from no leader | it requests pre-votes from all voters (thesis, 9.6) after [`ElectionPolicy::election_timeout`]: S, and a little longer if the leader may be alive. Each voter with a higher priority adds some time, so that votes are not split |
//! | no quorum has called a member for three seconds, or it cannot accept writes | it campaigns after all other voters. It is not barred from campaigning, because a voter that has never met the member never calls it |
//! | a voter receives a pre-vote request | it grants the pre-vote if it has not heard from a leader for S either (thesis, 4.2.3), and the candidate's log is at least as up to date as its own. Its own list of voters may be outdated, and is ignored. A leader denies the pre-vote, unless it is stepping down |
//! | disks are slow | S is at least four times the duration of an fsync, so that nobody interrupts an election that waits for the disk |
//! | a quorum grants the pre-vote | the member first collects their votes (*early votes*), however long their disks take. Then it starts openraft's election, whose repeated requests no longer need the disk. Meanwhile it denies its own vote to a lower candidate |
//! | a voter that grants the pre-vote has a higher term | the member starts the election immediately. The election fails, and raises the member's term |
//! | there has never been a leader, or there is only one voter | S is zero |
//! | a leader lacks a quorum of voters that *each* acknowledge its messages and send it requests | it steps down (check-quorum; thesis, 6.2), but only while a voter still hears from it. Otherwise it blocks no election |
//! | writes are slow at the leader for two seconds, even right after a transfer | each voter measures how many entries it could commit (*commit probe*). The leader steps down if another voter is clearly faster, and campaigns last for a minute |
//! | a leader steps down | for three seconds, it sends its followers nothing, and accepts no batches. If nobody takes over, it resumes and checks again, since it may have the longest log |
//! | a leader transfers its leadership | the transferee campaigns first, and skips the pre-vote if it and the leader are a majority. The old leader does not campaign until another member leads or the attempt ends |
//!
//! The goal is liveness: if a majority of the voters run, have healthy disks and reach each other, one of them accepts
//! writes within ten seconds, whatever happened before and whatever the other members do. That also requires a [sync
//! estimate](raftlookupd_storage::log::SyncEstimate) that forgets past stalls, and
//! [`must_withhold`](crate::consensus::network::must_withhold).
//!
//! The [`simulation`] refutes several simpler rules. If voters granted pre-votes before S, openraft would still deny
//! their votes. If a leader stepped down whenever its writes are slow, or in favour of the member with the best
//! connection, a cluster in which all members are slow would never settle. If a leader only stopped its heartbeats,
//! retried entries would keep its followers from campaigning. The simulation's `scripts` have the counterexamples to
//! simpler versions of the other rules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::view::is_majority;
use crate::health::SILENT;
use crate::peer::contacts::{ContactSnapshot, LastContact};
use crate::types::{LeaderId, LogId, Vote};

#[cfg(test)]
mod simulation;

/// A voter must be without a leader for this many times the duration of an fsync before it grants a pre-vote. An
/// election takes three syncs.
const SYNCS: u32 = 4;

/// The time from the end of the leader lease until the first member campaigns, if the leader is gone. The lease ends at
/// slightly different moments at each voter.
const AFTER_LEASE: Duration = Duration::from_millis(30);

/// A voter that has acknowledged no message of its leader for this long does not count for check-quorum.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader whose writes were slow for this long starts a commit probe.
const SLOW_FOR: Duration = Duration::from_secs(2);

/// Pause between two commit probes.
const COMPARES_AGAIN: Duration = Duration::from_secs(3);

/// A voter that could commit no more entries than this in a probe is not worth an election, unless the leader could
/// commit none.
const FEWEST: u32 = 4;

/// For this long, a leader that has stepped down because of slow writes campaigns last.
pub(crate) const STANDS_LAST: Duration = Duration::from_secs(60);

/// A member's state at one moment. It must be read after all messages that openraft has queued. Otherwise, a busy
/// member would miss that its leader is alive.
#[derive(Debug, Clone)]
pub(crate) struct Situation {
    pub(crate) me: MemberId,
    /// Whether this member leads.
    pub(crate) leads: bool,
    /// The leader or candidate that it last voted for.
    pub(crate) vote: Vote,
    /// The time since the last message from a leader, the last vote, or the start of the process.
    pub(crate) silence: Duration,
    pub(crate) last_log: Option<LogId>,
    /// The voters; two sets during a membership change, none before the first entry.
    pub(crate) voters: Vec<BTreeSet<MemberId>>,
    /// The usual duration of a disk sync, or that of the running one if it is longer.
    pub(crate) sync: Duration,
}

impl Situation {
    fn is_voter(&self, member: MemberId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&member))
    }

    /// Whether this member and the leader are a quorum by themselves.
    pub(crate) fn needs_only(&self, leader: MemberId) -> bool {
        is_quorum(&self.voters, |id| id == self.me || id == leader)
    }
}

/// Whether the members that count are a majority of each set of voters.
fn is_quorum(voters: &[BTreeSet<MemberId>], counts: impl Fn(MemberId) -> bool) -> bool {
    voters.iter().all(|voters| {
        let counted = voters.iter().filter(|id| counts(**id));
        is_majority(counted.count(), voters.len())
    })
}

impl ContactSnapshot {
    /// Whether there was this kind of contact with a peer within the timeout.
    fn is_recent(
        &self,
        peer: MemberId,
        kind: fn(&LastContact) -> Option<Instant>,
        timeout: Duration,
    ) -> bool {
        let last = self.peers.get(&peer).and_then(kind);
        last.is_some_and(|last| self.is_within(last, timeout))
    }

    fn is_within(&self, since: Instant, timeout: Duration) -> bool {
        self.now.saturating_duration_since(since) < timeout
    }
}

/// The election rules, with all timeouts derived from the leader lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    /// S in the table above.
    pub(crate) lease: Duration,
}

impl Rules {
    /// How long a member must be without a leader before it grants pre-votes.
    fn patience(&self, situation: &Situation) -> Duration {
        let is_alone = situation
            .voters
            .iter()
            .flatten()
            .all(|id| *id == situation.me);
        if situation.vote.leader_id.term == 0 || is_alone {
            Duration::ZERO
        } else {
            self.lease.max(situation.sync * SYNCS)
        }
    }

    /// How long a member must be without a leader before it campaigns; `None` if it may not campaign. `is_leader_gone`
    /// means that the leader's process has ended, or that the leader has stepped down.
    pub(crate) fn stands_after(
        &self,
        situation: &Situation,
        gone: bool,
        turn: Turn,
    ) -> Option<Duration> {
        let me = situation.me;
        if situation.leads || !situation.is_voter(me) || turn == Turn::Never {
            return None;
        }
        let leader = situation.vote.leader_id.node_id;
        let voters: BTreeSet<MemberId> = situation.voters.iter().flatten().copied().collect();
        let others = voters.iter().filter(|id| **id != leader && **id != me);
        let lower = others.clone().filter(|id| **id < me).count();
        let before = match turn {
            Turn::First => 0,
            Turn::ById => lower,
            // Several members may have the lowest priority, so they are staggered too.
            Turn::Last | Turn::Never => others.count() + 1 + lower,
        };
        let before = u32::try_from(before).unwrap_or(u32::MAX);
        let turn = self.lease * 3 / 10 * before;
        let pause = if gone || !situation.vote.committed {
            AFTER_LEASE
        } else {
            self.lease * 5 / 8
        };
        Some(match self.patience(situation) {
            Duration::ZERO => turn,
            patience => patience + pause + turn,
        })
    }

    /// Whether a quorum has called this member recently, or has had no time to do so since the member started. A leader
    /// that its followers cannot call would get no writes.
    pub(crate) fn is_called(
        &self,
        situation: &Situation,
        contacts: &ContactSnapshot,
        started: Instant,
    ) -> bool {
        contacts.is_within(started, self.request_timeout())
            || is_quorum(&situation.voters, |id| {
                id == situation.me || self.calls(contacts, id)
            })
    }

    /// Whether a peer sends requests to this member.
    fn calls(&self, contacts: &ContactSnapshot, peer: MemberId) -> bool {
        contacts.is_recent(peer, |last| last.requested, self.request_timeout())
    }

    /// Whether a peer acknowledges the messages of this leader.
    fn follows(&self, contacts: &ContactSnapshot, peer: MemberId) -> bool {
        contacts.is_recent(peer, |last| last.accepted, self.accept_timeout())
    }

    /// Long enough for a heartbeat interval and a round trip, whatever they are configured to be.
    fn accept_timeout(&self) -> Duration {
        ACCEPT_TIMEOUT.max(3 * self.lease)
    }

    fn request_timeout(&self) -> Duration {
        SILENT.max(self.accept_timeout())
    }

    /// Whether a voter grants a pre-vote to a candidate with this log. A removed member cannot disrupt the cluster,
    /// because the voters hear from their leader, and have entries that the removed member lacks.
    pub(crate) fn agrees(
        &self,
        situation: &Situation,
        resigned: bool,
        its_log: Option<LogId>,
    ) -> bool {
        let has_no_leader = if situation.leads {
            resigned
        } else {
            situation.silence >= self.patience(situation)
        };
        has_no_leader && its_log >= situation.last_log
    }

    /// Whether a member still has no leader.
    fn may_stand(&self, situation: &Situation) -> bool {
        !situation.leads && situation.silence >= self.patience(situation)
    }

    /// Interval between pre-vote requests to a voter.
    pub(crate) fn asks_again(&self, situation: &Situation) -> Duration {
        match self.patience(situation) {
            Duration::ZERO => Duration::from_millis(10),
            _ => self.lease / 8,
        }
    }

    /// Timeout for one campaign. The voters' disks may be as slow as this member's.
    pub(crate) fn attempt(&self, situation: &Situation) -> Duration {
        (2 * self.patience(situation)).max(Duration::from_secs(1))
    }

    /// A write that takes longer is slow.
    fn slow(&self) -> Duration {
        self.lease / 2
    }

    /// The duration of a commit probe, which is long enough for several round trips.
    pub(crate) fn trial(&self) -> Duration {
        self.lease * 5 / 4
    }

    /// How long a leader that is stepping down waits for a successor.
    pub(crate) fn resignation(&self) -> Duration {
        (4 * self.lease).max(Duration::from_secs(3))
    }
}

/// When a member campaigns, compared with the other voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    /// It is the leader's transferee.
    First,
    ById,
    /// Any other voter would probably be a better leader.
    Last,
    /// It is stepping down, and may have given its vote to the transferee.
    Never,
}

/// The inputs that decide a member's [`Priority`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidacy {
    /// Whether the leader has named it as its transferee.
    pub(crate) is_heir: bool,
    /// Whether it is transferring its leadership, or stepping down.
    pub(crate) is_silent: bool,
    /// Whether it has stepped down because of slow writes within [`LOW_PRIORITY_PERIOD`].
    pub(crate) was_slow: bool,
    /// Whether its disk and its memory have space, and its disk does not hang.
    pub(crate) takes_writes: bool,
    /// See [`Rules::is_called`].
    pub(crate) is_called: bool,
}

impl Candidacy {
    pub(crate) fn turn(self) -> Turn {
        if self.is_heir {
            Turn::First
        } else if self.is_silent {
            Turn::Never
        } else if self.was_slow || !self.takes_writes || !self.is_called {
            Turn::Last
        } else {
            Turn::ById
        }
    }
}

/// The next step of a candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ElectionStep {
    /// Wait for more responses.
    Wait,
    /// Request early votes from these members.
    Request(Vec<MemberId>),
    /// Start the election.
    Elect,
    /// End the campaign, because there is a leader or this member has voted for another candidate.
    GiveUp,
}

/// One attempt to be elected.
#[derive(Debug)]
pub(crate) struct Attempt {
    /// The vote that the member asks for.
    pub(crate) vote: Vote,
    voters: Vec<BTreeSet<MemberId>>,
    agreed: BTreeSet<MemberId>,
    requested: BTreeSet<MemberId>,
    granted: BTreeSet<MemberId>,
    /// Whether a voter that granted the pre-vote has a higher vote than the one that this member asks for.
    is_behind: bool,
}

impl Attempt {
    /// Begins with the member's own vote.
    pub(crate) fn begin(situation: &Situation) -> Attempt {
        let me = BTreeSet::from([situation.me]);
        let term = situation.vote.leader_id.term + 1;
        Attempt {
            vote: Vote {
                leader_id: LeaderId::new(term, situation.me),
                committed: false,
            },
            voters: situation.voters.clone(),
            agreed: me.clone(),
            requested: me.clone(),
            granted: me,
            is_behind: false,
        }
    }

    /// The voters that have not granted a pre-vote yet.
    pub(crate) fn missing(&self) -> BTreeSet<MemberId> {
        self.voters
            .iter()
            .flatten()
            .copied()
            .filter(|id| !self.agreed.contains(id))
            .collect()
    }

    /// Records that a voter has granted a pre-vote.
    pub(crate) fn agreed(&mut self, voter: MemberId, its_vote: Vote) {
        self.agreed.insert(voter);
        self.is_behind |= its_vote.leader_id >= self.vote.leader_id;
    }

    /// Records that a voter has granted its vote.
    pub(crate) fn granted(&mut self, voter: MemberId) {
        self.granted.insert(voter);
    }

    /// The next step after the responses so far.
    pub(crate) fn next(&mut self, rules: Rules, situation: &Situation) -> ElectionStep {
        let own = situation.vote.leader_id;
        if own >= self.vote.leader_id || !(self.collects().is_some() || rules.may_stand(situation))
        {
            return ElectionStep::GiveUp;
        }
        if !self.is_quorum(&self.agreed) {
            return ElectionStep::Wait;
        }
        if self.is_behind || self.is_quorum(&self.granted) {
            return ElectionStep::Elect;
        }
        let voters: Vec<MemberId> = self.agreed.difference(&self.requested).copied().collect();
        self.requested.extend(&voters);
        if voters.is_empty() {
            ElectionStep::Wait
        } else {
            ElectionStep::Request(voters)
        }
    }

    /// The vote for which the member is collecting early votes, if it is. Meanwhile, the member must deny its own vote
    /// to a lower candidate.
    pub(crate) fn collects(&self) -> Option<LeaderId> {
        (self.requested.len() > 1).then_some(self.vote.leader_id)
    }

    fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        is_quorum(&self.voters, |id| members.contains(&id))
    }
}

/// What a leader knows at one moment.
#[derive(Debug, Clone)]
pub(crate) struct LeaderState {
    pub(crate) me: MemberId,
    /// The voters; two sets during a membership change.
    pub(crate) voters: Vec<BTreeSet<MemberId>>,
    pub(crate) contacts: ContactSnapshot,
    /// The duration of the slowest write of the last second.
    pub(crate) slowest_write: Duration,
}

/// What a leader must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderAction {
    Lead,
    /// Run a commit probe, and step down if [`should_step_down`] says so.
    Compare,
    /// Step down without a probe, because the leader has no quorum.
    Resign,
}

/// Decides whether a leader steps down. It is reset at the election, and after each failed attempt to step down.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaderCheck {
    /// Since when the voters have had the chance to get in contact with this leader.
    since: Instant,
    slowness: Slowness,
    compares_after: Instant,
}

impl LeaderCheck {
    pub(crate) fn new(now: Instant) -> LeaderCheck {
        LeaderCheck {
            since: now,
            slowness: Slowness::new(now),
            compares_after: now,
        }
    }

    /// Must be called several times a second.
    pub(crate) fn next(&mut self, rules: Rules, state: &LeaderState) -> LeaderAction {
        if self.blocks_without_quorum(rules, state) {
            return LeaderAction::Resign;
        }
        let now = state.contacts.now;
        let is_slow = state.slowest_write > rules.slow();
        self.slowness.check(now, is_slow);
        if is_slow && self.slowness.is_lasting() && now >= self.compares_after {
            self.compares_after = now + rules.trial() + COMPARES_AGAIN;
            return LeaderAction::Compare;
        }
        LeaderAction::Lead
    }

    /// Whether this leader has no quorum, but keeps a voter from granting pre-votes to other candidates.
    fn blocks_without_quorum(&mut self, rules: Rules, state: &LeaderState) -> bool {
        let contacts = &state.contacts;
        let voters = state.voters.iter().flatten().copied();
        let followers: Vec<MemberId> = voters.filter(|id| rules.follows(contacts, *id)).collect();
        if followers.is_empty() {
            // The first follower that returns needs time to send a request.
            self.since = contacts.now;
        }
        // An acknowledgement is dated by when its message was sent, which over a slow link is more than a lease ago. So
        // use the time of the last response.
        let hears = |id: &MemberId| contacts.is_recent(*id, |last| last.responded, rules.lease);
        let is_in_contact = |id| {
            (followers.contains(&id) || contacts.is_within(self.since, rules.accept_timeout()))
                && (rules.calls(contacts, id)
                    || contacts.is_within(self.since, rules.request_timeout()))
        };
        followers.iter().any(hears)
            && !is_quorum(&state.voters, |id| id == state.me || is_in_contact(id))
    }
}

/// Decides whether a leader's writes are persistently slow. The slow time grows while writes are slow, and shrinks
/// while they are not, because with packet loss some writes are fast by chance.
#[derive(Debug, Clone, Copy)]
struct Slowness {
    lasts: Duration,
    checked: Instant,
}

impl Slowness {
    fn new(now: Instant) -> Slowness {
        Slowness {
            lasts: Duration::ZERO,
            checked: now,
        }
    }

    /// Checks the slowest write of the last second. Must be called several times a second.
    fn check(&mut self, now: Instant, is_slow: bool) {
        let passed = now.duration_since(self.checked);
        self.checked = now;
        self.lasts = if is_slow {
            (self.lasts + passed).min(SLOW_FOR)
        } else {
            self.lasts.saturating_sub(passed)
        };
    }

    /// Whether writes have been slow for so long that the leader starts a commit probe.
    fn is_lasting(&self) -> bool {
        self.lasts >= SLOW_FOR
    }
}

/// Whether a leader steps down, given the number of entries that it and the best other voter could commit in a probe.
pub(crate) fn resigns(own: u32, best: u32) -> bool {
    match own {
        0 => best > 1,
        _ => best > FEWEST && u64::from(best) * 2 > u64::from(own) * 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Rules = Rules {
        lease: Duration::from_millis(400),
    };

    /// Member `me` of five, which follows member 2.
    fn follower(me: MemberId) -> Situation {
        Situation {
            me,
            leads: false,
            vote: Vote {
                leader_id: LeaderId::new(3, 2),
                committed: true,
            },
            silence: Duration::from_millis(400),
            last_log: None,
            voters: vec![(1..=5).collect()],
            sync: Duration::from_millis(1),
        }
    }

    fn stands_after(situation: &Situation, gone: bool, turn: Turn) -> Option<u128> {
        let after = RULES.stands_after(situation, gone, turn);
        after.map(|after| after.as_millis())
    }

    #[test]
    fn voters_stand_one_after_the_other() {
        let turns = [1, 2, 3, 6].map(|me| stands_after(&follower(me), true, Turn::ById));
        assert_eq!(turns, [Some(430), Some(550), Some(550), None]);
        let others = [(false, Turn::ById), (true, Turn::First), (true, Turn::Last)];
        let others = others.map(|(gone, turn)| stands_after(&follower(3), gone, turn));
        assert_eq!(others, [Some(770), Some(430), Some(1030)]);
        assert_eq!(stands_after(&follower(3), true, Turn::Never), None);
        let slow = Situation {
            sync: Duration::from_millis(300),
            ..follower(1)
        };
        assert_eq!(stands_after(&slow, true, Turn::ById), Some(1230));
        let founder = Situation {
            vote: Vote::default(),
            ..follower(1)
        };
        assert_eq!(stands_after(&founder, false, Turn::ById), Some(0));
        let leader = Situation {
            leads: true,
            ..follower(2)
        };
        assert_eq!(stands_after(&leader, false, Turn::ById), None);
    }

    #[test]
    fn the_leader_and_its_heir_are_a_majority_of_each_set_of_voters() {
        for (voters, expected) in [
            (&[&[1, 2][..]][..], true),
            (&[&[1, 2, 3]], true),
            (&[&[1, 2, 3, 4]], false),
            // Member 2 is being removed.
            (&[&[1, 2, 3], &[1, 3]], false),
        ] {
            let sets = voters.iter().map(|ids| ids.iter().copied().collect());
            let heir = Situation {
                voters: sets.collect(),
                ..follower(1)
            };
            assert_eq!(heir.needs_only(2), expected, "{voters:?}");
        }
    }

    #[test]
    fn a_voter_agrees_to_a_good_candidate_when_it_has_no_leader() {
        let voter = follower(3);
        let agrees = |voter: &Situation| RULES.agrees(voter, false, None);
        assert!(agrees(&voter));
        let is_led = Situation {
            silence: Duration::from_millis(399),
            ..voter.clone()
        };
        let knows_more = Situation {
            last_log: Some(LogId::default()),
            ..voter.clone()
        };
        assert!(!agrees(&is_led) && !agrees(&knows_more));
        let leader = Situation {
            leads: true,
            ..voter
        };
        assert!(!agrees(&leader) && RULES.agrees(&leader, true, None));
    }

    /// After how many milliseconds leader 1 of three steps down, if it does within a minute. `ages` returns how many
    /// milliseconds before a given time a peer last acknowledged a message, responded, and sent a request.
    fn resigns_after(rules: Rules, ages: impl Fn(MemberId, u64) -> [u64; 3]) -> Option<u64> {
        let elected = Instant::now();
        let mut check = LeaderCheck::new(elected);
        let at = |millis| elected + Duration::from_millis(millis);
        (0..60_000).step_by(100).find(|now: &u64| {
            let contact = |id| {
                let [accepted, responded, requested] =
                    ages(id, *now).map(|age| now.checked_sub(age).map(at));
                let contact = LastContact {
                    accepted,
                    responded,
                    requested,
                };
                (id, contact)
            };
            let state = LeaderState {
                me: 1,
                voters: vec![(1..=3).collect()],
                contacts: ContactSnapshot {
                    now: at(*now),
                    peers: [2, 3].map(contact).into(),
                },
                slowest_write: Duration::ZERO,
            };
            check.next(rules, &state) == LeaderAction::Resign
        })
    }

    const NEVER: u64 = u64::MAX;

    #[test]
    fn a_leader_needs_a_quorum_of_voters_that_are_each_in_contact_in_both_directions() {
        for (second, third, expected) in [
            ([0, 0, 0], [NEVER; 3], None),
            ([0, 0, NEVER], [0, 0, NEVER], Some(3_000)),
            ([0, 0, NEVER], [NEVER, NEVER, 0], Some(3_000)),
            // Nobody hears from the leader, or only a member that is loading.
            ([NEVER, NEVER, 0], [NEVER; 3], None),
            ([NEVER, 0, 0], [NEVER; 3], None),
            // The leader is heard over a link whose round trip exceeds the lease.
            ([500, 0, NEVER], [NEVER; 3], Some(3_400)),
        ] {
            let ages = |id, _| if id == 2 { second } else { third };
            assert_eq!(resigns_after(RULES, ages), expected, "{second:?} {third:?}");
        }
    }

    #[test]
    fn a_follower_that_returns_has_time_to_send_a_request() {
        let returns = |_, now| match now {
            ..20_000 => [NEVER; 3],
            20_000..22_000 => [0, 0, NEVER],
            _ => [0, 0, 0],
        };
        assert_eq!(resigns_after(RULES, returns), None);
    }

    /// The pauses are too short for an election.
    #[test]
    fn short_pauses_of_its_heartbeats_do_not_keep_a_leader_without_a_quorum() {
        let pauses = |_, now: u64| {
            let age = (now % 2_000).saturating_sub(1_400);
            [age, age, NEVER]
        };
        assert_eq!(resigns_after(RULES, pauses), Some(3_000));
    }

    #[test]
    fn longer_election_timeouts_allow_for_rarer_contact() {
        let distant = Rules {
            lease: Duration::from_secs(2),
        };
        assert_eq!(resigns_after(distant, |_, _| [4_000, 1_500, 4_000]), None);
        assert_eq!(resigns_after(distant, |_, _| [0, 0, NEVER]), Some(6_000));
    }

    #[test]
    fn a_leader_resigns_only_for_a_clearly_better_one() {
        assert!(resigns(0, 2) && resigns(1, 5) && resigns(10, 16));
        assert!(!resigns(0, 1) && !resigns(1, 4) && !resigns(10, 15));
    }
}
