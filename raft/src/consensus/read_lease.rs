//! Decides when a member may read without a ReadIndex round, and what must wait for such reads (compare the thesis,
//! 6.4.1). PURE.
//!
//! With `--read-lease`, a round that finds the log idle also covers the reads of the next five milliseconds. During
//! that time, no other leader can be elected, and the leader exposes no new entry that the lease holder does not know
//! of.
//!
//! | member | rule |
//! |---|---|
//! | each member of the quorum that confirms the round | *holds its vote* for the [guard duration](ReadLeases::guard_duration). So does a process that starts, because its predecessor may have held the vote |
//! | the leader | *grants* a lease only if the read index is the end of its log, because a later entry may already be visible. So no grant prolongs the wait of an entry, either |
//! | the leader | neither applies a later entry nor announces its commit until the holder has acknowledged a later entry, or the guard duration has passed |
//! | the holder, which may be the leader | reads without a round for [`LEASE_DURATION`], counted from before its request, while it has applied the read index and has no later entry |
//!
//! Each member measures durations on its own monotonic clock, and the clock rates may differ by a fifth. If a clock
//! stops, as in a paused virtual machine, the rest of a lease serves stale reads. That is why leases are off by
//! default. The model in the tests shows this, and that weaker rules fail. It has no restarts, truncations, snapshots
//! or membership changes.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

/// Long enough for many round trips in a data centre, and short enough for a write to wait for a holder that has died.
pub(crate) const LEASE_DURATION: Duration = Duration::from_millis(5);

/// The lease that a member holds, the leases that it has granted, and the hold on its vote.
#[derive(Debug)]
pub(crate) struct ReadLeases {
    /// It must be the same at all members. Only a simulation changes it.
    duration: Duration,
    /// The index of the last entry in this member's log.
    last_index: u64,
    vote_held_until: Option<Instant>,
    own_lease: Option<Lease>,
    /// At most one per member.
    granted: BTreeMap<MemberId, Lease>,
}

#[derive(Debug, Clone, Copy)]
struct Lease {
    /// The read index.
    index: u64,
    /// When the lease was requested (at the holder) or granted (at the leader).
    since: Instant,
}

impl Default for ReadLeases {
    fn default() -> Self {
        ReadLeases {
            duration: LEASE_DURATION,
            last_index: 0,
            vote_held_until: None,
            own_lease: None,
            granted: BTreeMap::new(),
        }
    }
}

impl ReadLeases {
    pub(crate) fn set_duration(&mut self, duration: Duration) {
        self.duration = duration;
    }

    /// How long the other members respect a lease. It is longer than the lease, because their clocks may be faster.
    fn guard_duration(&self) -> Duration {
        self.duration * 7 / 5
    }

    /// Records the new end of the log. Must precede its acknowledgement and its commit.
    pub(crate) fn set_last_index(&mut self, last_index: u64) {
        self.last_index = last_index;
    }

    /// Keeps this member's vote from changing while a lease may depend on it.
    pub(crate) fn hold_vote(&mut self, now: Instant) {
        self.vote_held_until = Some(now + self.guard_duration());
    }

    /// Until when the vote must not change; `None` if it may.
    pub(crate) fn vote_blocked_until(&self, now: Instant) -> Option<Instant> {
        self.vote_held_until.filter(|until| now < *until)
    }

    /// Grants a lease, unless an entry is in flight. A quorum must have held its votes since the holder's request.
    pub(crate) fn grant(&mut self, holder: MemberId, index: u64, now: Instant) -> bool {
        let is_log_idle = self.last_index <= index;
        if is_log_idle {
            let guard = self.guard_duration();
            self.granted.retain(|_, old| now < old.since + guard);
            self.granted.insert(holder, Lease { index, since: now });
        }
        is_log_idle
    }

    /// Records that a follower has the entries before `next_index`. Returns whether that has ended a lease.
    pub(crate) fn record_ack(&mut self, follower: MemberId, next_index: u64) -> bool {
        let is_behind = |lease: &Lease| lease.index + 1 < next_index;
        self.granted.get(&follower).is_some_and(is_behind)
            && self.granted.remove(&follower).is_some()
    }

    /// Until when a committed entry must stay invisible, unless the holders acknowledge it; `None` if it need not wait.
    pub(crate) fn entry_blocked_until(&self, index: u64, now: Instant) -> Option<Instant> {
        let earlier = self.granted.values().filter(|lease| lease.index < index);
        let until = earlier
            .map(|lease| lease.since + self.guard_duration())
            .max();
        until.filter(|until| now < *until)
    }

    /// Records this member's own lease, which it requested at `requested_at`.
    pub(crate) fn set_own_lease(&mut self, index: u64, requested_at: Instant) {
        // Rounds overlap, so an earlier one may end later.
        if self
            .own_lease
            .is_none_or(|lease| lease.since <= requested_at)
        {
            self.own_lease = Some(Lease {
                index,
                since: requested_at,
            });
        }
    }

    /// Whether this member's own lease was requested at or after `time`, so that a quorum has held its votes since
    /// then.
    pub(crate) fn has_lease_requested_since(&self, time: Instant) -> bool {
        self.own_lease.is_some_and(|lease| lease.since >= time)
    }

    /// Whether a read needs no round.
    pub(crate) fn covers_read(&self, applied: u64, now: Instant) -> bool {
        self.own_lease.is_some_and(|lease| {
            now < lease.since + self.duration && (self.last_index..=applied).contains(&lease.index)
        })
    }
}

#[cfg(test)]
mod tests {
    //! Models leases over a Raft whose logs are only lengths. Links are cut, messages are late, members are elected at
    //! random, and each clock has its own rate. A read under a lease must see every entry that any member has applied.

    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const SEEDS: u64 = 150;
    const TICKS: u64 = 1_000;
    const TICK: Duration = Duration::from_micros(250);

    /// A term and its candidate.
    type Vote = (u64, usize);

    /// What is done wrong, to show that the model detects it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Flaw {
        VotesAtOnce,
        GrantsAtAnyTime,
        AppliesAtOnce,
        IgnoresNewEntries,
        CountsFromTheResponse,
        ClockStops,
    }

    #[derive(Clone, Copy)]
    enum Message {
        RequestVote { last: u64 },
        Vote,
        Append { last: u64, committed: u64 },
        Appended { last: u64 },
        LeaseRequest { requested_at: Instant },
        LeaseResponse { index: u64, requested_at: Instant },
        HoldVoteRequest { round: Instant },
        HoldVoteResponse { round: Instant },
    }

    /// A leader's confirmation round, for itself or for a follower that sent its request at the given time.
    struct Round {
        started_at: Instant,
        index: u64,
        holder: Option<(usize, Instant)>,
        vote_holders: BTreeSet<usize>,
    }

    struct Member {
        leases: ReadLeases,
        now: Instant,
        rate: f64,
        vote: Vote,
        /// The vote that waits until the current vote is no longer held.
        next_vote: Option<Vote>,
        votes: BTreeSet<usize>,
        /// The index of its first entry, while it leads.
        leads_from: Option<u64>,
        matched: BTreeMap<usize, u64>,
        last: u64,
        applied: u64,
        round: Option<Round>,
    }

    struct World {
        flaw: Option<Flaw>,
        random: StdRng,
        tick: u64,
        members: Vec<Member>,
        /// A member that is cut off, or paused, until a tick.
        isolated: (usize, u64),
        /// Arrival, sender, receiver, the sender's vote.
        in_transit: Vec<(u64, usize, usize, Vote, Message)>,
    }

    impl World {
        fn new(seed: u64, flaw: Option<Flaw>) -> World {
            let (mut random, now) = (StdRng::seed_from_u64(seed), Instant::now());
            let member = |_| Member {
                leases: ReadLeases::default(),
                now,
                rate: random.random_range(0.85..1.15),
                vote: (0, 0),
                next_vote: None,
                votes: BTreeSet::new(),
                leads_from: None,
                matched: BTreeMap::new(),
                last: 0,
                applied: 0,
                round: None,
            };
            World {
                members: (0..3 + seed % 2 * 2).map(member).collect(),
                flaw,
                random,
                tick: 0,
                isolated: (0, 0),
                in_transit: Vec::new(),
            }
        }

        fn is_isolated(&self, id: usize) -> bool {
            id == self.isolated.0 && self.tick < self.isolated.1
        }

        fn send(&mut self, from: usize, to: impl IntoIterator<Item = usize>, message: Message) {
            for to in to.into_iter().filter(|to| *to != from) {
                let max_delay = if self.random.random_bool(0.1) { 40 } else { 2 };
                let arrival = self.tick + self.random.random_range(1..=max_delay);
                if !self.is_isolated(from) && !self.is_isolated(to) {
                    let vote = self.members[from].vote;
                    self.in_transit.push((arrival, from, to, vote, message));
                }
            }
        }

        fn append(&mut self, id: usize, last: u64) {
            let member = &mut self.members[id];
            member.last = last;
            if self.flaw != Some(Flaw::IgnoresNewEntries) || member.leads_from.is_some() {
                member.leases.set_last_index(last);
            }
        }

        fn receive(&mut self, from: usize, id: usize, vote: Vote, message: Message) {
            let member = &mut self.members[id];
            let now = member.now;
            let is_electable = match message {
                Message::RequestVote { last } => last >= member.last,
                Message::Append { .. } => true,
                _ => false,
            };
            if is_electable && vote > member.vote {
                member.next_vote = member.next_vote.max(Some(vote));
            }
            if vote != member.vote || member.next_vote.is_some() {
                return;
            }
            match message {
                Message::RequestVote { .. } => {}
                Message::Vote => drop(member.votes.insert(from)),
                Message::Append { last, committed } => {
                    member.applied = member.applied.max(committed);
                    let longer = last.max(member.last);
                    self.append(id, longer);
                    self.send(id, [from], Message::Appended { last });
                }
                Message::Appended { last } => {
                    member.matched.insert(from, last);
                    member.leases.record_ack(from as u64, last + 1);
                }
                Message::LeaseRequest { requested_at } => {
                    self.begin_round(id, Some((from, requested_at)));
                }
                Message::LeaseResponse {
                    index,
                    requested_at,
                } => match self.flaw {
                    Some(Flaw::CountsFromTheResponse) => member.leases.set_own_lease(index, now),
                    _ => member.leases.set_own_lease(index, requested_at),
                },
                Message::HoldVoteRequest { round } => {
                    member.leases.hold_vote(now);
                    self.send(id, [from], Message::HoldVoteResponse { round });
                }
                Message::HoldVoteResponse { round } => {
                    if let Some(own) = member.round.as_mut().filter(|own| own.started_at == round) {
                        own.vote_holders.insert(from);
                    }
                }
            }
        }

        fn begin_round(&mut self, id: usize, holder: Option<(usize, Instant)>) {
            let (all, member) = (self.members.len(), &mut self.members[id]);
            if member.leads_from.is_none_or(|from| member.applied < from) {
                return;
            }
            let started_at = member.now;
            member.leases.hold_vote(started_at);
            member.round = Some(Round {
                started_at,
                index: member.applied,
                holder,
                vote_holders: [id].into_iter().chain(holder.map(|(id, _)| id)).collect(),
            });
            self.send(id, 0..all, Message::HoldVoteRequest { round: started_at });
        }

        fn change_vote(&mut self, id: usize) {
            let (all, member) = (self.members.len(), &mut self.members[id]);
            let waits = member.leases.vote_blocked_until(member.now).is_some();
            let may_vote = !waits || self.flaw == Some(Flaw::VotesAtOnce);
            let Some(vote) = member.next_vote.take_if(|_| may_vote) else {
                return;
            };
            (member.vote, member.leads_from, member.round) = (vote, None, None);
            (member.votes, member.matched) = ([id].into(), BTreeMap::new());
            let last = member.last;
            if vote.1 == id {
                self.send(id, 0..all, Message::RequestVote { last });
            } else {
                self.send(id, [vote.1], Message::Vote);
            }
        }

        fn lead(&mut self, id: usize) {
            let (all, member) = (self.members.len(), &mut self.members[id]);
            let (now, last) = (member.now, member.last);
            let is_new = member.leads_from.is_none();
            member.leads_from.get_or_insert(last + 1);
            let copies = member.matched.values().filter(|has| **has == last);
            let waits = member.leases.entry_blocked_until(last, now).is_some();
            if copies.count() >= all / 2 && (!waits || self.flaw == Some(Flaw::AppliesAtOnce)) {
                member.applied = last;
            }
            let committed = member.applied;
            if let Some(round) = member
                .round
                .take_if(|round| round.vote_holders.len() > all / 2)
            {
                let index = round.index;
                if self.flaw == Some(Flaw::GrantsAtAnyTime) && round.holder.is_some() {
                    member.leases.set_last_index(index);
                }
                match round.holder {
                    None => member.leases.set_own_lease(index, round.started_at),
                    Some((holder, requested_at))
                        if member.leases.grant(holder as u64, index, now) =>
                    {
                        let lease = Message::LeaseResponse {
                            index,
                            requested_at,
                        };
                        self.send(id, [holder], lease);
                    }
                    Some(_) => {}
                }
                self.members[id].leases.set_last_index(last);
            }
            if is_new || (committed == last && self.random.random_bool(0.05)) {
                self.append(id, last + 1);
            }
            if self.random.random_bool(0.3) {
                let last = self.members[id].last;
                self.send(id, 0..all, Message::Append { last, committed });
            }
        }

        fn act(&mut self, id: usize) {
            self.change_vote(id);
            let (all, member) = (self.members.len(), &mut self.members[id]);
            if member.next_vote.is_some() {
                return;
            }
            let (requested_at, (term, leader)) = (member.now, member.vote);
            if self.random.random_bool(0.002) {
                member.next_vote = Some((term + 1, id));
                return;
            }
            let requests_lease = self.random.random_bool(0.06);
            if leader == id && member.votes.len() > all / 2 {
                self.lead(id);
                if requests_lease {
                    self.begin_round(id, None);
                }
            } else if requests_lease {
                member.leases.hold_vote(requested_at);
                self.send(id, [leader], Message::LeaseRequest { requested_at });
            }
        }

        /// Returns the number of reads under a lease, and of those that missed an entry.
        fn run(mut self) -> (usize, usize) {
            let (all, mut leased, mut stale) = (self.members.len(), 0, 0);
            for tick in 0..TICKS {
                self.tick = tick;
                if tick >= self.isolated.1 && self.random.random_bool(0.02) {
                    self.isolated = (self.random.random_range(0..all), tick + 60);
                }
                let stops = self.flaw == Some(Flaw::ClockStops);
                let running: Vec<usize> = (0..all)
                    .filter(|id| !(stops && self.is_isolated(*id)))
                    .collect();
                for id in &running {
                    let member = &mut self.members[*id];
                    member.now += TICK.mul_f64(member.rate);
                }
                let arrived = self.in_transit.extract_if(.., |message| message.0 <= tick);
                for (_, from, to, vote, message) in arrived.collect::<Vec<_>>() {
                    self.receive(from, to, vote, message);
                }
                running.iter().for_each(|id| self.act(*id));
                let max_applied = self.members.iter().map(|member| member.applied).max();
                for member in running.iter().map(|id| &self.members[*id]) {
                    if member.leases.covers_read(member.applied, member.now) {
                        leased += 1;
                        stale += usize::from(Some(member.applied) < max_applied);
                    }
                }
            }
            (leased, stale)
        }
    }

    #[test]
    fn a_read_under_a_lease_misses_nothing() {
        let mut all = 0;
        for seed in 0..SEEDS {
            let (leased, stale) = World::new(seed, None).run();
            assert_eq!(stale, 0, "seed {seed}");
            all += leased;
        }
        assert!(all > 100 * SEEDS as usize, "only {all} reads had a lease");
    }

    #[test]
    fn weaker_rules_and_stopped_clocks_cause_stale_reads() {
        use Flaw::*;
        for flaw in [
            VotesAtOnce,
            GrantsAtAnyTime,
            AppliesAtOnce,
            IgnoresNewEntries,
            CountsFromTheResponse,
            ClockStops,
        ] {
            let is_detected = (0..SEEDS).any(|seed| World::new(seed, Some(flaw)).run().1 > 0);
            assert!(is_detected, "{flaw:?}");
        }
    }

    #[test]
    fn an_older_lease_does_not_replace_a_newer_one() {
        let (mut leases, start) = (ReadLeases::default(), Instant::now());
        leases.set_own_lease(7, start + LEASE_DURATION / 2);
        leases.set_own_lease(7, start);
        assert!(leases.covers_read(7, start + LEASE_DURATION));
    }

    #[test]
    fn an_entry_waits_only_for_leases_granted_before_it() {
        let (mut leases, start) = (ReadLeases::default(), Instant::now());
        leases.set_last_index(7);
        assert!(leases.grant(2, 7, start));
        leases.set_last_index(8);
        assert!(!leases.grant(2, 7, start + LEASE_DURATION));
        assert_eq!(leases.entry_blocked_until(7, start), None);
        let end = start + Duration::from_millis(7);
        assert_eq!(leases.entry_blocked_until(8, start), Some(end));
        assert_eq!(leases.entry_blocked_until(8, end), None);
        assert!(!leases.record_ack(2, 8) && !leases.record_ack(3, 9));
        assert!(leases.record_ack(2, 9));
        assert_eq!(leases.entry_blocked_until(8, start), None);
    }
}
