//! Decides when a member may read without a ReadIndex round, and what must wait for such reads (compare the thesis,
//! 6.4.1). PURE.
//!
//! With `--read-lease`, a round that finds the log idle also covers the reads of the next five milliseconds. During
//! that time, no other leader can be elected, and the leader exposes no new entry that the lease holder does not know
//! of.
//!
//! | member | rule |
//! |---|---|
//! | each member of the quorum that confirms the round | *holds its vote* for [`LEASE_GUARD_DURATION`]. So does a process that starts, because its predecessor may have held the vote |
//! | the leader | *grants* a lease only if the read index is the end of its log, because a later entry may already be visible. So no grant prolongs the wait of an entry, either |
//! | the leader | neither applies a later entry nor announces its commit until the holder has acknowledged a later entry, or [`LEASE_GUARD_DURATION`] has passed |
//! | the holder, which may be the leader | reads without a round for [`LEASE_DURATION`], counted from before its request, while it has applied the read index and has no later entry |
//!
//! Each member measures durations on its own monotonic clock, and the clock rates may differ by a fifth. If a clock
//! stops, as in a paused virtual machine, the rest of a lease serves stale reads. That is why leases are off by
//! default. The model in the tests shows this, and that weaker rules fail. It has no restarts, truncations, snapshots
//! or membership changes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

/// Long enough for many round trips in a data centre, and short enough for a write to wait for a holder that has died.
const LEASE: Duration = Duration::from_millis(5);

/// How long the other members respect a lease. It is longer than the lease, because their clocks may be faster.
const RESPECTED: Duration = Duration::from_millis(7);

/// The lease that a member holds, the leases that it has granted, and the hold on its vote.
#[derive(Debug, Default)]
pub(crate) struct ReadLeases {
    /// The index of the last entry in this member's log.
    last: u64,
    pledged_until: Option<Instant>,
    held: Option<Lease>,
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

impl ReadLeases {
    /// Records the new end of the log. Must precede its acknowledgement and its commit.
    pub(crate) fn appended(&mut self, last: u64) {
        self.last = last;
    }

    /// Keeps this member's vote from changing while a lease may depend on it.
    pub(crate) fn pledge(&mut self, now: Instant) {
        self.pledged_until = Some(now + RESPECTED);
    }

    /// Until when the vote must not change; `None` if it may.
    pub(crate) fn vote_waits(&self, now: Instant) -> Option<Instant> {
        self.pledged_until.filter(|until| now < *until)
    }

    /// Grants a lease, unless an entry is in flight. A quorum must have held its votes since the holder's request.
    pub(crate) fn grant(&mut self, holder: MemberId, index: u64, now: Instant) -> bool {
        let is_at_rest = self.last <= index;
        if is_at_rest {
            self.granted.retain(|_, old| now < old.since + RESPECTED);
            self.granted.insert(holder, Lease { index, since: now });
        }
        is_at_rest
    }

    /// Records that a follower has the entries before `next_index`. Returns whether that has ended a lease.
    pub(crate) fn acknowledged(&mut self, follower: MemberId, next: u64) -> bool {
        let is_behind = |lease: &Lease| lease.index + 1 < next;
        self.granted.get(&follower).is_some_and(is_behind)
            && self.granted.remove(&follower).is_some()
    }

    /// Until when a committed entry must stay invisible, unless the holders acknowledge it; `None` if it need not wait.
    pub(crate) fn entry_waits(&self, index: u64, now: Instant) -> Option<Instant> {
        let earlier = self.granted.values().filter(|lease| lease.index < index);
        let until = earlier.map(|lease| lease.since + RESPECTED).max();
        until.filter(|until| now < *until)
    }

    /// Records this member's own lease, which it requested at `requested_at`.
    pub(crate) fn hold(&mut self, index: u64, asked: Instant) {
        self.held = Some(Lease {
            index,
            since: asked,
        });
    }

    /// Whether this member's own lease was requested at or after `time`, so that a quorum has held its votes since
    /// then.
    pub(crate) fn is_pledged_since(&self, time: Instant) -> bool {
        self.held.is_some_and(|lease| lease.since >= time)
    }

    /// Whether a read needs no round.
    pub(crate) fn covers_read(&self, applied: u64, now: Instant) -> bool {
        self.held.is_some_and(|lease| {
            now < lease.since + LEASE && (self.last..=applied).contains(&lease.index)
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
        ShowsAtOnce,
        IgnoresNewEntries,
        CountsFromTheAnswer,
        ClockStops,
    }

    #[derive(Clone, Copy)]
    enum Message {
        RequestVote { last: u64 },
        Vote,
        Append { last: u64, committed: u64 },
        Appended { last: u64 },
        AskLease { asked: Instant },
        Leased { index: u64, asked: Instant },
        AskPledge { round: Instant },
        Pledged { round: Instant },
    }

    /// A leader's confirmation round, for itself or for a follower that sent its request at the given time.
    struct Round {
        begun: Instant,
        index: u64,
        holder: Option<(usize, Instant)>,
        pledged: BTreeSet<usize>,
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
        wire: Vec<(u64, usize, usize, Vote, Message)>,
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
                wire: Vec::new(),
            }
        }

        fn is_isolated(&self, id: usize) -> bool {
            id == self.isolated.0 && self.tick < self.isolated.1
        }

        fn send(&mut self, from: usize, to: impl IntoIterator<Item = usize>, message: Message) {
            for to in to.into_iter().filter(|to| *to != from) {
                let longest = if self.random.random_bool(0.1) { 40 } else { 2 };
                let arrival = self.tick + self.random.random_range(1..=longest);
                if !self.is_isolated(from) && !self.is_isolated(to) {
                    let vote = self.members[from].vote;
                    self.wire.push((arrival, from, to, vote, message));
                }
            }
        }

        fn append(&mut self, id: usize, last: u64) {
            let member = &mut self.members[id];
            member.last = last;
            if self.flaw != Some(Flaw::IgnoresNewEntries) || member.leads_from.is_some() {
                member.leases.appended(last);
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
                    member.leases.acknowledged(from as u64, last + 1);
                }
                Message::AskLease { asked } => self.begin_round(id, Some((from, asked))),
                Message::Leased { index, asked } => match self.flaw {
                    Some(Flaw::CountsFromTheAnswer) => member.leases.hold(index, now),
                    _ => member.leases.hold(index, asked),
                },
                Message::AskPledge { round } => {
                    member.leases.pledge(now);
                    self.send(id, [from], Message::Pledged { round });
                }
                Message::Pledged { round } => {
                    if let Some(own) = member.round.as_mut().filter(|own| own.begun == round) {
                        own.pledged.insert(from);
                    }
                }
            }
        }

        fn begin_round(&mut self, id: usize, holder: Option<(usize, Instant)>) {
            let (all, member) = (self.members.len(), &mut self.members[id]);
            if member.leads_from.is_none_or(|from| member.applied < from) {
                return;
            }
            let begun = member.now;
            member.leases.pledge(begun);
            member.round = Some(Round {
                begun,
                index: member.applied,
                holder,
                pledged: [id].into_iter().chain(holder.map(|(id, _)| id)).collect(),
            });
            self.send(id, 0..all, Message::AskPledge { round: begun });
        }

        fn change_vote(&mut self, id: usize) {
            let (all, member) = (self.members.len(), &mut self.members[id]);
            let waits = member.leases.vote_waits(member.now).is_some();
            let may_vote = !waits || self.flaw == Some(Flaw::VotesAtOnce);
            let Some(vote) = member.next_vote.take_if(|_| may_vote) else {
                return;
            };
            (member.vote, member.leads_from, member.round) = (vote, None, None);
            (member.votes, member.matched) = ([id].into(), BTreeMap::new());
            let last = member.last;
            if vote.1 == id {
                self.send(id, 0..all, Message::RequestVote { last })
            } else {
                self.send(id, [vote.1], Message::Vote)
            }
        }

        fn lead(&mut self, id: usize) {
            let (all, member) = (self.members.len(), &mut self.members[id]);
            let (now, last) = (member.now, member.last);
            let is_new = member.leads_from.is_none();
            member.leads_from.get_or_insert(last + 1);
            let copies = member.matched.values().filter(|has| **has == last);
            let waits = member.leases.entry_waits(last, now).is_some();
            if copies.count() >= all / 2 && (!waits || self.flaw == Some(Flaw::ShowsAtOnce)) {
                member.applied = last;
            }
            let committed = member.applied;
            if let Some(round) = member.round.take_if(|round| round.pledged.len() > all / 2) {
                let index = round.index;
                if self.flaw == Some(Flaw::GrantsAtAnyTime) && round.holder.is_some() {
                    member.leases.appended(index);
                }
                match round.holder {
                    None => member.leases.hold(index, round.begun),
                    Some((holder, asked)) if member.leases.grant(holder as u64, index, now) => {
                        self.send(id, [holder], Message::Leased { index, asked });
                    }
                    Some(_) => {}
                }
                self.members[id].leases.appended(last);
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
            let (asked, (term, leader)) = (member.now, member.vote);
            if self.random.random_bool(0.002) {
                member.next_vote = Some((term + 1, id));
                return;
            }
            let asks = self.random.random_bool(0.06);
            if leader == id && member.votes.len() > all / 2 {
                self.lead(id);
                if asks {
                    self.begin_round(id, None);
                }
            } else if asks {
                member.leases.pledge(asked);
                self.send(id, [leader], Message::AskLease { asked });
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
                let arrived = self.wire.extract_if(.., |message| message.0 <= tick);
                for (_, from, to, vote, message) in arrived.collect::<Vec<_>>() {
                    self.receive(from, to, vote, message);
                }
                running.iter().for_each(|id| self.act(*id));
                let shown = self.members.iter().map(|member| member.applied).max();
                for member in running.iter().map(|id| &self.members[*id]) {
                    if member.leases.covers_read(member.applied, member.now) {
                        leased += 1;
                        stale += usize::from(Some(member.applied) < shown);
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
    fn shorter_rules_and_clocks_that_stop_make_reads_miss_entries() {
        use Flaw::*;
        for flaw in [
            VotesAtOnce,
            GrantsAtAnyTime,
            ShowsAtOnce,
            IgnoresNewEntries,
            CountsFromTheAnswer,
            ClockStops,
        ] {
            let is_found = (0..SEEDS).any(|seed| World::new(seed, Some(flaw)).run().1 > 0);
            assert!(is_found, "{flaw:?}");
        }
    }

    #[test]
    fn an_entry_waits_only_for_leases_granted_before_it() {
        let (mut leases, start) = (ReadLeases::default(), Instant::now());
        leases.appended(7);
        assert!(leases.grant(2, 7, start));
        leases.appended(8);
        assert!(!leases.grant(2, 7, start + LEASE));
        assert_eq!(leases.entry_waits(7, start), None);
        assert_eq!(leases.entry_waits(8, start), Some(start + RESPECTED));
        assert_eq!(leases.entry_waits(8, start + RESPECTED), None);
        assert!(!leases.acknowledged(2, 8) && !leases.acknowledged(3, 9));
        assert!(leases.acknowledged(2, 9));
        assert_eq!(leases.entry_waits(8, start), None);
    }
}
