//! Decides when a member stands for election, and when a leader resigns. PURE.
//!
//! openraft stands for election as soon as its timer expires. A follower that was away then deposes
//! a leader that all others follow; a cluster with slow disks never elects one, since openraft drops
//! a vote that takes longer than an election timeout; and a leader that sends heartbeats but cannot
//! commit stays. So openraft's timer is off, and these rules start every election. **S** is the upper
//! bound of `--election-timeout`: openraft's lease.
//!
//! | situation | behaviour |
//! |---|---|
//! | a member hears no leader | it asks all voters (pre-vote), after [`Rules::stands_after`]: S, and a little longer if the leader may be alive. Each voter before it adds some time, so that votes are not split |
//! | no quorum has called a member for three seconds, or it cannot take writes | it stands after all others. That is no veto: a voter that has never met the member never calls it |
//! | a voter is asked | it agrees if it has heard no leader for S either, and the candidate's log is as new as its own. Its own list of voters may be out of date, and does not count. A leader refuses, unless it has resigned |
//! | disks are slow | S is at least four times the duration of a sync, so that nobody interrupts an election that waits for one |
//! | a quorum agrees | the member collects their votes first, however long their disks take, and then starts openraft's election: it repeats the requests, which no longer need the disk. Meanwhile it refuses its own vote to a lower candidate |
//! | a voter that agrees has a higher term | the member starts the election at once: it will fail, and raise its term |
//! | nobody has ever led, or there is only one voter | S is zero |
//! | a leader lacks a quorum of voters that *each* accept its messages and send it requests | it resigns (check-quorum), but only while a voter still hears it: otherwise it blocks no election |
//! | writes are slow at the leader for two seconds, also right after a transfer | each voter tries how many entries it could commit. The leader resigns if another one is clearly better, and stands last for a minute |
//! | a leader has resigned | for three seconds, it sends its followers nothing, and accepts no batches. If nobody takes over, it leads on and checks again: it may have the longest log |
//! | a leader hands over | the heir stands at once; without asking if its vote and the leader's are a majority. Until another member leads, or the attempt ends, the leader does not stand |
//!
//! The goal is liveness: if a majority of the voters run, have healthy disks and reach each other, one of them accepts
//! writes within ten seconds, whatever happened before and whatever the others do. That also takes a
//! [sync estimate](raftlookupd_storage::log::SyncEstimate) that forgets past stalls, and
//! [`must_withhold`](crate::consensus::network::must_withhold).
//!
//! Some wordings that are shorter were refuted by [`simulation`]. If members agreed before S, openraft
//! would refuse their votes. If a leader resigned whenever its writes are slow, or in favour of the member
//! with the best connection, a cluster in which all are slow would never settle. If it only stopped its
//! heartbeats, repeated entries would keep its followers. The simulation's `scripts` have the counterexamples
//! to shorter wordings of the other rules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::view::is_majority;
use crate::health::SILENT;
use crate::peer::contacts::{ContactSnapshot, LastContact};
use crate::types::{LeaderId, LogId, Vote};

#[cfg(test)]
mod simulation;

/// How much longer than a sync a voter must be without a leader before it agrees to another one. An
/// election takes three.
const SYNCS: u32 = 4;

/// The time from the end of the lease until the first member asks, if the leader is gone. The voters'
/// leases end at slightly different moments.
const AFTER_LEASE: Duration = Duration::from_millis(30);

/// A voter that has accepted no message of its leader for this long does not count for check-quorum.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader whose writes were slow for this long compares itself with the others.
const SLOW_FOR: Duration = Duration::from_secs(2);

/// Pause between two comparisons.
const COMPARES_AGAIN: Duration = Duration::from_secs(3);

/// A voter that could commit no more entries than this in a trial is not worth an election, unless the
/// leader could commit none.
const FEWEST: u32 = 4;

/// For this long, a leader that has resigned because of slow writes stands last.
pub(crate) const STANDS_LAST: Duration = Duration::from_secs(60);

/// What a member knows at one moment. Must be read behind all messages that openraft has queued:
/// otherwise, a member that was busy would miss that its leader is alive.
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

    /// Whether this member needs no other vote than that of the leader.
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

/// The rules, with their times for one S.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    /// S.
    pub(crate) lease: Duration,
}

impl Rules {
    /// The silence after which a member agrees to another leader.
    fn patience(&self, situation: &Situation) -> Duration {
        let is_alone = situation
            .voters
            .iter()
            .flatten()
            .all(|id| *id == situation.me);
        match situation.vote.leader_id.term == 0 || is_alone {
            true => Duration::ZERO,
            false => self.lease.max(situation.sync * SYNCS),
        }
    }

    /// The silence after which a member asks the voters, or `None` if it may not stand. `gone`: the
    /// leader's process has ended, or it has resigned.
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
            // Several members may stand last, so these take turns as well.
            Turn::Last | Turn::Never => others.count() + 1 + lower,
        };
        let before = u32::try_from(before).unwrap_or(u32::MAX);
        let turn = self.lease * 3 / 10 * before;
        let pause = match gone || !situation.vote.committed {
            true => AFTER_LEASE,
            false => self.lease * 5 / 8,
        };
        Some(match self.patience(situation) {
            Duration::ZERO => turn,
            patience => patience + pause + turn,
        })
    }

    /// Whether a quorum has called this member recently, or has had no time to since the member started. As a leader
    /// that followers cannot call, it would get no writes.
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

    /// Whether a peer accepts the messages of this leader.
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

    /// Whether a voter agrees that a candidate with this log stands for election. A removed member cannot disturb the
    /// cluster this way: the voters hear their leader, and have entries that it lacks.
    pub(crate) fn agrees(
        &self,
        situation: &Situation,
        resigned: bool,
        its_log: Option<LogId>,
    ) -> bool {
        let has_no_leader = match situation.leads {
            true => resigned,
            false => situation.silence >= self.patience(situation),
        };
        has_no_leader && its_log >= situation.last_log
    }

    /// Whether a member still has no leader.
    fn may_stand(&self, situation: &Situation) -> bool {
        !situation.leads && situation.silence >= self.patience(situation)
    }

    /// Pause before the voters are asked again.
    pub(crate) fn asks_again(&self, situation: &Situation) -> Duration {
        match self.patience(situation) {
            Duration::ZERO => Duration::from_millis(10),
            _ => self.lease / 8,
        }
    }

    /// Deadline for one attempt: the voters' disks may be as slow as this member's.
    pub(crate) fn attempt(&self, situation: &Situation) -> Duration {
        (2 * self.patience(situation)).max(Duration::from_secs(1))
    }

    /// A write that takes longer is slow.
    fn slow(&self) -> Duration {
        self.lease / 2
    }

    /// The duration of a trial: long enough for some round trips.
    pub(crate) fn trial(&self) -> Duration {
        self.lease * 5 / 4
    }

    /// How long a leader that has resigned waits for another one.
    pub(crate) fn resignation(&self) -> Duration {
        (4 * self.lease).max(Duration::from_secs(3))
    }
}

/// When a member stands, compared with the other voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    /// It is the leader's heir.
    First,
    ById,
    /// Any other voter would probably be a better leader.
    Last,
    /// It is handing over, and may have given its vote to the heir.
    Never,
}

/// What decides a member's [`Turn`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidacy {
    /// Whether the leader has named it as its heir.
    pub(crate) is_heir: bool,
    /// Whether it is handing over, or resigning.
    pub(crate) is_silent: bool,
    /// Whether it has resigned because of slow writes, within [`STANDS_LAST`].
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
    /// Wait for more answers.
    Wait,
    /// Request the votes of these members.
    Request(Vec<MemberId>),
    /// Start the election.
    Elect,
    /// Wait for another turn: there is a leader, or this member has voted for another candidate.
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
    /// Whether a voter that agrees has a higher vote.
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

    /// The voters that have not agreed yet.
    pub(crate) fn missing(&self) -> BTreeSet<MemberId> {
        let voters = self.voters.iter().flatten().copied();
        voters.filter(|id| !self.agreed.contains(id)).collect()
    }

    /// Records that a voter agrees.
    pub(crate) fn agreed(&mut self, voter: MemberId, its_vote: Vote) {
        self.agreed.insert(voter);
        self.is_behind |= its_vote.leader_id >= self.vote.leader_id;
    }

    /// Records that a voter has granted its vote.
    pub(crate) fn granted(&mut self, voter: MemberId) {
        self.granted.insert(voter);
    }

    /// The next step after the answers so far.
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
        match voters.is_empty() {
            true => ElectionStep::Wait,
            false => ElectionStep::Request(voters),
        }
    }

    /// The vote that it collects votes for, if it does. Meanwhile, the member must refuse its own vote to a
    /// lower candidate.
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
    /// Run a trial, and resign if [`resigns`] says so.
    Compare,
    /// Resign without a trial: it has no quorum.
    Resign,
}

/// Decides whether a leader goes on. It begins anew at the election, and at the end of each silence.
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

    /// Whether this leader has no quorum, but keeps a voter from agreeing to another leader.
    fn blocks_without_quorum(&mut self, rules: Rules, state: &LeaderState) -> bool {
        let contacts = &state.contacts;
        let voters = state.voters.iter().flatten().copied();
        let followers: Vec<MemberId> = voters.filter(|id| rules.follows(contacts, *id)).collect();
        if followers.is_empty() {
            // The first follower that returns needs time to send a request.
            self.since = contacts.now;
        }
        // The time of an accepted message is when it was sent, which over a slow link is more than a lease ago.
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

/// Decides whether a leader's writes are slow. It grows while they are, and shrinks while they are not:
/// with lost packets, some are fast by chance.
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
        self.lasts = match is_slow {
            true => (self.lasts + passed).min(SLOW_FOR),
            false => self.lasts.saturating_sub(passed),
        };
    }

    /// Whether writes have been slow for so long that the leader compares itself with the others.
    fn is_lasting(&self) -> bool {
        self.lasts >= SLOW_FOR
    }
}

/// Whether a leader resigns, given the number of entries that it and the best other voter could commit
/// in a trial.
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

    /// After how many milliseconds leader 1 of three resigns, if it does within a minute. The function returns how many
    /// milliseconds ago, at a given time, a peer has accepted a message, responded, and sent a request.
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
            // Nobody hears it, or only a member that is loading.
            ([NEVER, NEVER, 0], [NEVER; 3], None),
            ([NEVER, 0, 0], [NEVER; 3], None),
            // It is heard over a link whose round trip exceeds the lease.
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
