//! Models openraft's core, elections and replication. A member's core does one thing at a time, and handles
//! notifications (ticks and responses) before messages.

use std::collections::BTreeSet;

use super::*;

/// A later response to a heartbeat is lost.
const HEARTBEAT_TIMEOUT: Time = 500 * MS;

impl World {
    pub(super) fn core(&mut self, member: usize, act: impl FnOnce(&mut World) + 'static) {
        self.of(member).messages.push_back(Box::new(act));
        self.pump(member);
    }

    pub(super) fn note(&mut self, member: usize, act: impl FnOnce(&mut World) + 'static) {
        self.of(member).notes.push_back(Box::new(act));
        self.pump(member);
    }

    pub(super) fn pump(&mut self, member: usize) {
        while !self.of(member).busy {
            let process = self.of(member);
            let next = process.notes.pop_front();
            let Some(act) = next.or_else(|| process.messages.pop_front()) else {
                return;
            };
            act(self);
        }
    }

    /// Accepts a vote that is at least as high, and saves it. Returns whether it did.
    pub(super) fn accept(
        &mut self,
        member: usize,
        vote: Vote,
        then: impl FnOnce(&mut World) + 'static,
    ) -> bool {
        let now = self.now;
        let process = self.of(member);
        if (vote.leader_id, vote.committed) < (process.vote.leader_id, process.vote.committed) {
            return false;
        }
        process.heard = now;
        process.vote = vote;
        if vote.leader_id.node_id != id(member) {
            process.candidate = None;
            if std::mem::take(&mut process.leads) {
                let mut batches = std::mem::take(&mut process.waiting);
                let proposal = process.proposal.take();
                batches.extend(proposal.into_iter().flat_map(|proposal| proposal.batches));
                for batch in batches {
                    self.answer(member, &batch, false);
                }
            }
        }
        if self.members[member].saved == vote.leader_id {
            then(self);
            return true;
        }
        self.of(member).busy = true;
        self.sync(member, now, move |world| {
            world.members[member].saved = vote.leader_id;
            world.of(member).busy = false;
            then(world);
            world.pump(member);
        });
        true
    }

    pub(super) fn last_log(&self, member: usize) -> LogId {
        self.members[member].log.last().unwrap().id
    }

    pub(super) fn elect(&mut self, member: usize) {
        if self.of(member).leads || !self.membership(member).is_voter(member) {
            return;
        }
        let term = self.of(member).vote.leader_id.term + 1;
        let vote = vote(term, member);
        self.of(member).candidate = Some(BTreeSet::from([member]));
        let last = self.last_log(member);
        self.accept(member, vote, move |world| {
            let sent = world.now;
            for voter in world.other_voters(member) {
                world.request(member, voter, false, move |world| {
                    world.request_vote(voter, vote, last, move |world, granted, its_vote| {
                        // openraft drops responses that take longer.
                        if world.now - sent < LEASE - MS {
                            let answer = move |world: &mut World| {
                                world.voted(member, voter, vote, granted, its_vote)
                            };
                            world.note(member, answer);
                        }
                    });
                });
            }
        });
    }

    /// A voter receives a request. The response arrives at the candidate.
    pub(super) fn request_vote(
        &mut self,
        voter: usize,
        vote: Vote,
        last: LogId,
        answer: impl FnOnce(&mut World, bool, Vote) + 'static,
    ) {
        self.core(voter, move |world| {
            let candidate = index(vote.leader_id.node_id);
            let process = &world.members[voter].process;
            let is_leased = process.vote.committed && world.now <= process.heard + LEASE;
            let own = process.vote;
            let attempt = process.attempt.as_ref();
            let is_opposed = attempt.and_then(|own| own.1.collects()) > Some(vote.leader_id);
            let is_higher = !is_opposed
                && vote.leader_id >= own.leader_id
                && !(own.committed && vote.leader_id == own.leader_id);
            if is_leased || last < world.last_log(voter) || !is_higher {
                world.respond(voter, candidate, move |world| answer(world, false, own));
                return;
            }
            world.accept(voter, vote, move |world| {
                world.respond(voter, candidate, move |world| answer(world, true, vote));
            });
        });
    }

    pub(super) fn voted(
        &mut self,
        member: usize,
        voter: usize,
        sent: Vote,
        granted: bool,
        its_vote: Vote,
    ) {
        let membership = self.membership(member);
        let process = self.of(member);
        let Some(votes) = process.candidate.as_mut().filter(|_| process.vote == sent) else {
            return;
        };
        if !granted {
            let seen = Vote {
                committed: false,
                ..its_vote
            };
            self.accept(member, seen, |_| {});
            return;
        }
        votes.insert(voter);
        if !membership.is_quorum(|voter| votes.contains(&voter)) {
            return;
        }
        let (now, at, count) = (self.now, self.instant(), self.members.len());
        let process = self.of(member);
        process.candidate = None;
        process.leads = true;
        process.vote.committed = true;
        process.heard = now;
        process.matching = vec![0; count];
        process.in_flight = vec![None; count];
        process.proposal = None;
        process.held = false;
        process.silent_until = 0;
        process.trial = None;
        process.slowest = SlowestWrite::default();
        process.check = LeaderCheck::new(at);
        process.committed = 0;
        self.leaders.push((now, member));
        self.append(member, false, membership);
        self.flush(member, true);
    }

    // Replication: one call with entries at a time for each follower, and heartbeats beside it.

    pub(super) fn tick(&mut self, member: usize) {
        self.at(TICK, Some(member), move |world| world.tick(member));
        if !self.of(member).leads {
            return;
        }
        self.note(member, move |world| {
            let process = world.of(member);
            if process.leads && !world.is_silent(member) {
                let (vote, sent) = (world.of(member).vote, world.now);
                for follower in world.peers(member) {
                    world.request(member, follower, false, move |world| {
                        world.core(follower, move |world| {
                            world.follow(follower, vote, sent, None)
                        });
                    });
                }
                world.complete_change(member);
                world.replicate(member);
            }
        });
        self.check_leader(member);
    }

    pub(super) fn is_silent(&self, member: usize) -> bool {
        self.now < self.members[member].process.silent_until
    }

    pub(super) fn append(&mut self, member: usize, long: bool, membership: Membership) -> usize {
        let leader = self.of(member).vote.leader_id;
        let log = &mut self.members[member].log;
        let id = LogId::new(leader, log.len() as u64);
        log.push(Entry {
            id,
            long,
            membership,
        });
        let end = log.len();
        self.sync_log(member, move |world| {
            let member_ = &mut world.members[member];
            if member_.log.get(end - 1).is_some_and(|entry| entry.id == id) {
                member_.durable = member_.durable.max(end);
            }
            world.progress(member);
        });
        self.replicate(member);
        end
    }

    pub(super) fn replicate(&mut self, member: usize) {
        if !self.of(member).leads || self.is_silent(member) {
            return;
        }
        for follower in self.peers(member) {
            if !self.members[follower].is_up {
                continue;
            }
            let (now, end) = (self.now, self.sendable(member, follower));
            let Member { process, log, .. } = &mut self.members[member];
            let log = &log[..end];
            let matching = process.matching[follower];
            let busy = process.in_flight[follower].is_some_and(|sent| now - sent < SECOND);
            if busy || matching >= log.len() {
                continue;
            }
            process.in_flight[follower] = Some(now);
            // A new leader first finds out what its followers have.
            let sent = if matching == 0 {
                log.len() - 1
            } else {
                matching
            };
            let long = log[sent..].iter().any(|entry| entry.long);
            let (log, vote) = (log.to_vec(), process.vote);
            self.request(member, follower, long, move |world| {
                world.core(follower, move |world| {
                    world.follow(follower, vote, now, Some(log))
                });
            });
        }
    }

    pub(super) fn follow(
        &mut self,
        follower: usize,
        vote: Vote,
        sent: Time,
        entries: Option<Vec<Entry>>,
    ) {
        let leader = index(vote.leader_id.node_id);
        let before = self.of(follower).vote;
        if !self.accept(follower, vote, |_| {}) {
            self.respond(follower, leader, move |world| {
                world.note(leader, move |world| {
                    if world.of(leader).vote == vote {
                        world.accept(leader, before, |_| {});
                    }
                });
            });
            return;
        }
        if before != vote {
            self.of(follower).silent_until = 0;
            self.at(0, Some(follower), move |world| world.flush(follower, true));
        }
        let Some(log) = entries else {
            self.respond(follower, leader, move |world| {
                if world.now - sent < HEARTBEAT_TIMEOUT {
                    world.accepted(leader, follower, sent);
                }
            });
            return;
        };
        let member = &mut self.members[follower];
        let (end, last) = (log.len(), log[log.len() - 1]);
        let has_all = member.log.get(end - 1) == Some(&last);
        if !has_all {
            let same = member
                .log
                .iter()
                .zip(&log)
                .take_while(|(one, other)| one == other);
            member.durable = member.durable.min(same.count());
            member.log = log;
        } else if member.durable < end {
            return;
        }
        let answer = move |world: &mut World| {
            let member = &mut world.members[follower];
            if member.log.get(end - 1) == Some(&last) {
                member.durable = member.durable.max(end);
                world.respond(follower, leader, move |world| {
                    world.acknowledged(leader, follower, vote, end, sent);
                });
            }
        };
        if has_all {
            answer(self);
        } else {
            self.sync_log(follower, answer);
        }
    }

    fn accepted(&mut self, leader: usize, follower: usize, sent: Time) {
        let sent = Some(self.instant_at(sent));
        let contact = self.contact(leader, follower);
        contact.accepted = contact.accepted.max(sent);
    }

    pub(super) fn acknowledged(
        &mut self,
        leader: usize,
        follower: usize,
        vote: Vote,
        end: usize,
        sent: Time,
    ) {
        let process = self.of(leader);
        if !process.leads || process.vote != vote {
            return;
        }
        process.matching[follower] = process.matching[follower].max(end);
        if process.in_flight[follower] == Some(sent) {
            process.in_flight[follower] = None;
        }
        self.accepted(leader, follower, sent);
        self.progress(leader);
        self.replicate(leader);
    }

    pub(super) fn progress(&mut self, leader: usize) {
        let (membership, now) = (self.membership(leader), self.instant());
        let Member {
            process,
            log,
            durable,
            ..
        } = &mut self.members[leader];
        if !process.leads {
            return;
        }
        let mut ends = process.matching.clone();
        ends[leader] = log.len();
        let end = membership.quorum_reached(|voter| ends[voter]);
        if end > 0 && log[end - 1].id.leader_id == process.vote.leader_id {
            process.committed = process.committed.max(end);
        }
        if process.committed > *durable || process.committed == 0 {
            return;
        }
        let committed = &log[..process.committed];
        let known = self.committed.len().min(committed.len());
        if let Some(last) = known.checked_sub(1) {
            assert!(
                self.committed[last] == committed[last],
                "a committed entry is lost"
            );
        }
        self.committed.extend(&committed[known..]);
        let is_decided = |proposal: &mut Proposal| process.committed >= proposal.end;
        let Some(proposal) = process.proposal.take_if(is_decided) else {
            return;
        };
        process.slowest.committed(now);
        for batch in &proposal.batches {
            self.answer(leader, batch, true);
        }
        self.propose(leader);
    }
}
