//! Models openraft's core, elections and replication. A member's core does one thing at a time, and handles
//! notifications (ticks and responses) before messages.

use std::collections::BTreeSet;

use super::*;

/// A later response to a heartbeat is lost.
const HEARTBEAT_TIMEOUT: Time = 500 * MS;

impl World {
    pub(super) fn enqueue_message(
        &mut self,
        member: usize,
        action: impl FnOnce(&mut World) + 'static,
    ) {
        self.process_mut(member)
            .messages
            .push_back(Box::new(action));
        self.run_core(member);
    }

    pub(super) fn enqueue_notification(
        &mut self,
        member: usize,
        action: impl FnOnce(&mut World) + 'static,
    ) {
        self.process_mut(member)
            .notifications
            .push_back(Box::new(action));
        self.run_core(member);
    }

    pub(super) fn run_core(&mut self, member: usize) {
        while !self.process_mut(member).is_busy {
            let process = self.process_mut(member);
            let next = process.notifications.pop_front();
            let Some(action) = next.or_else(|| process.messages.pop_front()) else {
                return;
            };
            action(self);
        }
    }

    /// Accepts a vote that is at least as high, and saves it. Returns whether it did.
    pub(super) fn accept_vote(
        &mut self,
        member: usize,
        vote: Vote,
        then: impl FnOnce(&mut World) + 'static,
    ) -> bool {
        let now = self.now;
        let process = self.process_mut(member);
        if (vote.leader_id, vote.committed) < (process.vote.leader_id, process.vote.committed) {
            return false;
        }
        process.last_leader_contact = now;
        process.vote = vote;
        if vote.leader_id.node_id != id(member) {
            process.votes_received = None;
            if std::mem::take(&mut process.is_leader) {
                let mut batches = std::mem::take(&mut process.waiting);
                let proposal = process.proposal.take();
                batches.extend(proposal.into_iter().flat_map(|proposal| proposal.batches));
                for batch in batches {
                    self.respond_to_batch(member, &batch, false);
                }
            }
        }
        if self.members[member].saved_vote == vote.leader_id {
            then(self);
            return true;
        }
        self.process_mut(member).is_busy = true;
        self.sync(member, now, move |world| {
            world.members[member].saved_vote = vote.leader_id;
            world.process_mut(member).is_busy = false;
            then(world);
            world.run_core(member);
        });
        true
    }

    pub(super) fn last_log(&self, member: usize) -> LogId {
        self.members[member].log.last().unwrap().id
    }

    pub(super) fn start_election(&mut self, member: usize) {
        if self.process_mut(member).is_leader || !self.membership(member).is_voter(member) {
            return;
        }
        let term = self.process_mut(member).vote.leader_id.term + 1;
        let vote = vote(term, member);
        self.process_mut(member).votes_received = Some(BTreeSet::from([member]));
        let last = self.last_log(member);
        self.accept_vote(member, vote, move |world| {
            let sent = world.now;
            for voter in world.other_voters(member) {
                world.request(member, voter, false, move |world| {
                    world.request_vote(voter, vote, last, move |world, granted, voter_vote| {
                        // openraft drops responses that take longer.
                        if world.now - sent < LEADER_LEASE - MS {
                            let response = move |world: &mut World| {
                                world.on_vote_response(member, voter, vote, granted, voter_vote);
                            };
                            world.enqueue_notification(member, response);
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
        response: impl FnOnce(&mut World, bool, Vote) + 'static,
    ) {
        self.enqueue_message(voter, move |world| {
            let candidate = index(vote.leader_id.node_id);
            let process = &world.members[voter].process;
            let is_leased =
                process.vote.committed && world.now <= process.last_leader_contact + LEADER_LEASE;
            let own = process.vote;
            let campaign = process.campaign.as_ref();
            let is_opposed = campaign.and_then(|own| own.1.early_vote()) > Some(vote.leader_id);
            let is_higher = !is_opposed
                && vote.leader_id >= own.leader_id
                && !(own.committed && vote.leader_id == own.leader_id);
            if is_leased || last < world.last_log(voter) || !is_higher {
                world.respond(voter, candidate, move |world| response(world, false, own));
                return;
            }
            world.accept_vote(voter, vote, move |world| {
                world.respond(voter, candidate, move |world| response(world, true, vote));
            });
        });
    }

    pub(super) fn on_vote_response(
        &mut self,
        member: usize,
        voter: usize,
        sent: Vote,
        granted: bool,
        voter_vote: Vote,
    ) {
        let membership = self.membership(member);
        let process = self.process_mut(member);
        let Some(votes) = process
            .votes_received
            .as_mut()
            .filter(|_| process.vote == sent)
        else {
            return;
        };
        if !granted {
            let seen = Vote {
                committed: false,
                ..voter_vote
            };
            self.accept_vote(member, seen, |_| {});
            return;
        }
        votes.insert(voter);
        if !membership.is_quorum(|voter| votes.contains(&voter)) {
            return;
        }
        let (now, at, count) = (self.now, self.instant(), self.members.len());
        let process = self.process_mut(member);
        process.votes_received = None;
        process.is_leader = true;
        process.vote.committed = true;
        process.last_leader_contact = now;
        process.match_ends = vec![0; count];
        process.in_flight = vec![None; count];
        process.proposal = None;
        process.is_paused = false;
        process.stepping_down_until = 0;
        process.probe_results = None;
        process.slowest = SlowestWrite::default();
        process.check = LeaderCheck::new(at);
        process.committed = 0;
        self.leaders.push((now, member));
        self.append(member, false, membership);
        self.flush(member, true);
    }

    // Replication: one call with entries at a time for each follower, and heartbeats beside it.

    pub(super) fn tick(&mut self, member: usize) {
        self.schedule(HEARTBEAT_INTERVAL, Some(member), move |world| {
            world.tick(member);
        });
        if !self.process_mut(member).is_leader {
            return;
        }
        self.enqueue_notification(member, move |world| {
            let process = world.process_mut(member);
            if process.is_leader && !world.is_stepping_down(member) {
                let (vote, sent) = (world.process_mut(member).vote, world.now);
                for follower in world.peers(member) {
                    world.request(member, follower, false, move |world| {
                        world.enqueue_message(follower, move |world| {
                            world.on_append_entries(follower, vote, sent, None);
                        });
                    });
                }
                world.complete_change(member);
                world.replicate(member);
            }
        });
        self.check_leader(member);
    }

    pub(super) fn is_stepping_down(&self, member: usize) -> bool {
        self.now < self.members[member].process.stepping_down_until
    }

    pub(super) fn append(
        &mut self,
        member: usize,
        is_large: bool,
        membership: Membership,
    ) -> usize {
        let leader = self.process_mut(member).vote.leader_id;
        let log = &mut self.members[member].log;
        let id = LogId::new(leader, log.len() as u64);
        log.push(Entry {
            id,
            is_large,
            membership,
        });
        let end = log.len();
        self.sync_log(member, move |world| {
            let member_state = &mut world.members[member];
            if member_state
                .log
                .get(end - 1)
                .is_some_and(|entry| entry.id == id)
            {
                member_state.durable = member_state.durable.max(end);
            }
            world.advance_commit(member);
        });
        self.replicate(member);
        end
    }

    pub(super) fn replicate(&mut self, member: usize) {
        if !self.process_mut(member).is_leader || self.is_stepping_down(member) {
            return;
        }
        for follower in self.peers(member) {
            if !self.members[follower].is_up {
                continue;
            }
            let (now, end) = (self.now, self.sendable(member, follower));
            let Member { process, log, .. } = &mut self.members[member];
            let log = &log[..end];
            let match_ends = process.match_ends[follower];
            let is_busy = process.in_flight[follower].is_some_and(|sent| now - sent < SECOND);
            if is_busy || match_ends >= log.len() {
                continue;
            }
            process.in_flight[follower] = Some(now);
            // A new leader first finds out what its followers have.
            let sent = if match_ends == 0 {
                log.len() - 1
            } else {
                match_ends
            };
            let is_large = log[sent..].iter().any(|entry| entry.is_large);
            let (log, vote) = (log.to_vec(), process.vote);
            self.request(member, follower, is_large, move |world| {
                world.enqueue_message(follower, move |world| {
                    world.on_append_entries(follower, vote, now, Some(log));
                });
            });
        }
    }

    pub(super) fn on_append_entries(
        &mut self,
        follower: usize,
        vote: Vote,
        sent: Time,
        entries: Option<Vec<Entry>>,
    ) {
        let leader = index(vote.leader_id.node_id);
        let before = self.process_mut(follower).vote;
        if !self.accept_vote(follower, vote, |_| {}) {
            self.respond(follower, leader, move |world| {
                world.enqueue_notification(leader, move |world| {
                    if world.process_mut(leader).vote == vote {
                        world.accept_vote(leader, before, |_| {});
                    }
                });
            });
            return;
        }
        if before != vote {
            self.process_mut(follower).stepping_down_until = 0;
            self.schedule(0, Some(follower), move |world| world.flush(follower, true));
        }
        let Some(log) = entries else {
            self.respond(follower, leader, move |world| {
                if world.now - sent < HEARTBEAT_TIMEOUT {
                    world.record_ack(leader, follower, sent);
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
        let response = move |world: &mut World| {
            let member = &mut world.members[follower];
            if member.log.get(end - 1) == Some(&last) {
                member.durable = member.durable.max(end);
                world.respond(follower, leader, move |world| {
                    world.on_append_response(leader, follower, vote, end, sent);
                });
            }
        };
        if has_all {
            response(self);
        } else {
            self.sync_log(follower, response);
        }
    }

    fn record_ack(&mut self, leader: usize, follower: usize, sent: Time) {
        let sent = Some(self.instant_at(sent));
        let contact = self.contact(leader, follower);
        contact.last_ack = contact.last_ack.max(sent);
    }

    pub(super) fn on_append_response(
        &mut self,
        leader: usize,
        follower: usize,
        vote: Vote,
        end: usize,
        sent: Time,
    ) {
        let process = self.process_mut(leader);
        if !process.is_leader || process.vote != vote {
            return;
        }
        process.match_ends[follower] = process.match_ends[follower].max(end);
        if process.in_flight[follower] == Some(sent) {
            process.in_flight[follower] = None;
        }
        self.record_ack(leader, follower, sent);
        self.advance_commit(leader);
        self.replicate(leader);
    }

    pub(super) fn advance_commit(&mut self, leader: usize) {
        let (membership, now) = (self.membership(leader), self.instant());
        let Member {
            process,
            log,
            durable,
            ..
        } = &mut self.members[leader];
        if !process.is_leader {
            return;
        }
        let mut ends = process.match_ends.clone();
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
        process.slowest.record_committed(now);
        for batch in &proposal.batches {
            self.respond_to_batch(leader, batch, true);
        }
        self.propose(leader);
    }
}
