//! Applies the rules as members do, and writes as their clients do.

use std::cell::RefCell;

use super::*;

impl World {
    pub(super) fn situation(&self, member: usize) -> Situation {
        let process = &self.members[member].process;
        Situation {
            me: id(member),
            leads: process.leads,
            vote: process.vote,
            silence: Duration::from_micros(self.now - process.heard),
            last_log: Some(self.last_log(member)),
            voters: self.membership(member).voter_sets(),
            sync: Duration::from_micros(self.sync_time(member)),
        }
    }

    fn contacts(&self, member: usize) -> ContactSnapshot {
        ContactSnapshot {
            now: self.instant(),
            peers: self.members[member].process.contacts.clone(),
        }
    }

    pub(super) fn keep_alive(&mut self, member: usize) {
        let process = self.of(member);
        if process.vote.committed && !process.leads {
            let leader = index(process.vote.leader_id.node_id);
            self.ping(member, leader);
        }
    }

    pub(super) fn request_reports(&mut self, member: usize) {
        for peer in self.peers(member) {
            self.ping(member, peer);
        }
    }

    /// Makes a call whose contents do not matter here.
    fn ping(&mut self, member: usize, peer: usize) {
        self.request(member, peer, false, move |world| {
            world.respond(peer, member, |_| {})
        });
    }

    pub(super) fn consider(&mut self, member: usize) {
        self.core(member, move |world| {
            let after = world.stand(member);
            world.at(after, Some(member), move |world| world.consider(member));
        });
    }

    /// Campaigns if the election timeout has expired. Returns when to check again.
    pub(super) fn stand(&mut self, member: usize) -> Time {
        let situation = self.situation(member);
        let vote = situation.vote;
        let leader = index(vote.leader_id.node_id.max(1));
        let has_ended = !self.members[leader].is_up && !self.links[member][leader].is_blocked;
        let has_resigned = self.is_silent(leader) && !self.links[leader][member].is_blocked;
        let gone = (has_ended || has_resigned) && !self.is_cut(member, leader);
        let started = self.instant_at(self.members[member].process.started);
        let candidacy = Candidacy {
            is_heir: false,
            is_silent: self.is_silent(member),
            was_slow: self.now < self.members[member].last_until,
            takes_writes: true,
            is_called: self
                .rules
                .is_called(&situation, &self.contacts(member), started),
        };
        let (now, timeout) = (self.now, micros(self.rules.attempt(&situation)));
        self.of(member)
            .attempt
            .take_if(|(begun, _)| now - *begun >= timeout);
        let Some(after) = self.rules.stands_after(&situation, gone, candidacy.turn()) else {
            return 200 * MS;
        };
        let left = after.saturating_sub(situation.silence);
        if !left.is_zero() && self.of(member).attempt.is_none() {
            return micros(left).clamp(10 * MS, LEASE);
        }
        if !self.asks {
            self.elect(member);
            return TICK;
        }
        self.of(member)
            .attempt
            .get_or_insert_with(|| (now, Attempt::begin(&situation)));
        self.ask(member);
        micros(self.rules.asks_again(&situation))
    }

    /// Requests pre-votes from the voters that have not granted one yet.
    pub(super) fn ask(&mut self, member: usize) {
        let last = self.last_log(member);
        let Some((begun, attempt)) = &self.of(member).attempt else {
            return;
        };
        let (begun, missing) = (*begun, attempt.missing());
        for voter in missing.into_iter().map(index) {
            self.request(member, voter, false, move |world| {
                world.core(voter, move |world| {
                    let situation = world.situation(voter);
                    let resigned = world.is_silent(voter);
                    let agrees = world.rules.agrees(&situation, resigned, Some(last));
                    if !agrees {
                        return;
                    }
                    world.respond(voter, member, move |world| {
                        world.advance(member, begun, &|attempt| {
                            attempt.agreed(id(voter), situation.vote);
                        });
                    });
                });
            });
        }
    }

    pub(super) fn advance(&mut self, member: usize, begun: Time, answer: &dyn Fn(&mut Attempt)) {
        let situation = self.situation(member);
        let rules = self.rules;
        let Some((_, attempt)) = self
            .of(member)
            .attempt
            .as_mut()
            .filter(|own| own.0 == begun)
        else {
            return;
        };
        answer(attempt);
        let step = attempt.next(rules, &situation);
        let vote = attempt.vote;
        match step {
            ElectionStep::Wait => {}
            ElectionStep::GiveUp => self.of(member).attempt = None,
            ElectionStep::Elect => {
                self.of(member).attempt = None;
                self.core(member, move |world| world.elect(member));
            }
            ElectionStep::Request(voters) => {
                let last = self.last_log(member);
                for voter in voters.into_iter().map(index) {
                    self.request(member, voter, false, move |world| {
                        world.request_vote(voter, vote, last, move |world, granted, _| {
                            if granted {
                                world.advance(member, begun, &|attempt| attempt.granted(id(voter)));
                            }
                        });
                    });
                }
            }
        }
    }

    /// Checks the leader's quorum and its writes.
    pub(super) fn check_leader(&mut self, leader: usize) {
        let (now, rules) = (self.instant(), self.rules);
        if self.is_silent(leader) || self.of(leader).trial.is_some() {
            return;
        }
        let state = LeaderState {
            me: id(leader),
            voters: self.membership(leader).voter_sets(),
            contacts: self.contacts(leader),
            slowest_write: self.of(leader).slowest.get(now),
        };
        match self.of(leader).check.next(rules, &state) {
            LeaderAction::Lead => {}
            LeaderAction::Compare => self.compare(leader),
            LeaderAction::Resign => self.give_up(leader),
        }
    }

    /// Runs a commit probe at all voters.
    fn compare(&mut self, leader: usize) {
        self.of(leader).trial = Some(BTreeMap::new());
        self.try_commits(leader, leader);
        for voter in self.other_voters(leader) {
            self.request(leader, voter, false, move |world| {
                world.try_commits(voter, leader)
            });
        }
        let deadline = micros(self.rules.trial()) + SECOND;
        self.at(deadline, Some(leader), move |world| world.judge(leader));
    }

    pub(super) fn judge(&mut self, leader: usize) {
        let now = self.now;
        let process = self.of(leader);
        let Some(mut counts) = process.trial.take() else {
            return;
        };
        let own = counts.remove(&leader).unwrap_or(0);
        if process.leads && resigns(own, counts.into_values().max().unwrap_or(0)) {
            self.members[leader].last_until = now + micros(STANDS_LAST);
            self.give_up(leader);
        }
    }

    /// Counts how many entries this member could commit.
    fn try_commits(&mut self, member: usize, leader: usize) {
        let (count, duration) = (Rc::new(Cell::new(0)), micros(self.rules.trial()));
        let end = self.now + duration;
        self.try_commit(member, end, count.clone());
        self.at(duration, Some(member), move |world| {
            let report = move |world: &mut World| {
                let all = world.membership(leader).voters().count();
                let trial = world.of(leader).trial.as_mut();
                let is_over = trial.is_some_and(|counts| {
                    counts.insert(member, count.get());
                    counts.len() == all
                });
                if is_over {
                    world.judge(leader);
                }
            };
            if member == leader {
                report(world)
            } else {
                world.respond(member, leader, report)
            }
        });
    }

    fn try_commit(&mut self, member: usize, end: Time, count: Rc<Cell<u32>>) {
        let begun = self.now;
        let answers = Rc::new(Responses::new(self.membership(member), member));
        for other in self.other_voters(member) {
            let (answers, count) = (answers.clone(), count.clone());
            self.request(member, other, true, move |world| {
                let sync = world.sync_time(other);
                world.at(sync, Some(other), move |world| {
                    world.respond(other, member, move |world| {
                        if !answers.completes_quorum(other) {
                            return;
                        }
                        let done = begun + world.sync_time(member).max(20 * MS);
                        let left = done.saturating_sub(world.now);
                        world.at(left, Some(member), move |world| {
                            if world.now < end {
                                count.set(count.get() + 1);
                                world.try_commit(member, end, count);
                            }
                        });
                    });
                });
            });
        }
    }

    /// Sends nothing until another member leads, or the step-down times out.
    pub(super) fn give_up(&mut self, leader: usize) {
        let duration = micros(self.rules.resignation());
        let process = &mut self.members[leader].process;
        process.held = true;
        process.silent_until = self.now + duration;
        self.at(duration, Some(leader), move |world| {
            let now = world.instant();
            let process = world.of(leader);
            process.held = false;
            process.check = LeaderCheck::new(now);
        });
    }

    /// Transfers leadership to a follower, which campaigns without a pre-vote.
    pub(super) fn hand_over(&mut self, leader: usize, heir: usize) {
        if !self.of(leader).leads {
            return;
        }
        self.of(leader).held = true;
        let Member { process, log, .. } = &self.members[leader];
        if process.matching[heir] < log.len() {
            self.at(2 * MS, Some(leader), move |world| {
                world.hand_over(leader, heir)
            });
            return;
        }
        self.give_up(leader);
        self.request(leader, heir, false, move |world| {
            world.core(heir, move |world| world.elect(heir));
        });
    }
}

/// The voters that have responded to a member, which counts itself.
struct Responses {
    membership: Membership,
    voters: RefCell<BTreeSet<usize>>,
}

impl Responses {
    fn new(membership: Membership, member: usize) -> Responses {
        Responses {
            membership,
            voters: RefCell::new(BTreeSet::from([member])),
        }
    }

    /// Records a response. Returns whether it is the one that completes a quorum.
    fn completes_quorum(&self, voter: usize) -> bool {
        let is_quorum = || {
            self.membership
                .is_quorum(|voter| self.voters.borrow().contains(&voter))
        };
        let before = is_quorum();
        self.voters.borrow_mut().insert(voter);
        !before && is_quorum()
    }
}

/// A member has one batch in flight, and so has the leader. A barrier comes first.
impl World {
    pub(super) fn write(&mut self, member: usize) {
        let next = (self.load as f64 * self.between(0.8, 1.2)) as Time;
        self.at(next, Some(member), move |world| world.write(member));
        if self.is_idle {
            return;
        }
        let done = Rc::new(Cell::new(false));
        self.members[member]
            .process
            .queue
            .push((self.now, done.clone()));
        self.at(PATIENCE, Some(member), move |world| {
            if !done.get() {
                world.failed.push((world.now, member));
            }
        });
        self.flush(member, false);
    }

    pub(super) fn flush(&mut self, member: usize, again: bool) {
        let (now, number) = (self.now, self.draw());
        let process = self.of(member);
        if !again
            && process
                .batch
                .as_ref()
                .is_some_and(|(begun, ..)| now - begun < SECOND)
        {
            return;
        }
        let in_flight = process.batch.take().map(|(_, _, writes)| writes);
        let mut writes = in_flight.unwrap_or_default();
        writes.append(&mut process.queue);
        writes.retain(|(at, _)| now - at < PATIENCE);
        let vote = process.vote;
        let (Some((first, _)), true) = (writes.first(), vote.committed) else {
            process.queue = writes;
            return;
        };
        let batch = Batch {
            from: member,
            number,
            since: *first,
        };
        process.batch = Some((now, number, writes));
        let leader = index(vote.leader_id.node_id);
        if leader == member {
            self.confirm(leader, None, move |world| world.submit(leader, batch));
            return;
        }
        self.request(member, leader, false, move |world| {
            let read_index = world.of(leader).committed;
            world.confirm(leader, Some(member), move |world| {
                world.respond(leader, member, move |world| {
                    world.forward(leader, read_index, batch)
                });
            });
        });
    }

    /// Confirms that a quorum still follows the leader. A follower that has asked for that counts as well.
    fn confirm(
        &mut self,
        leader: usize,
        follower: Option<usize>,
        then: impl FnOnce(&mut World) + Clone + 'static,
    ) {
        let confirmed = Rc::new(Responses::new(self.membership(leader), leader));
        if follower.is_some_and(|follower| confirmed.completes_quorum(follower)) {
            then(self);
            return;
        }
        for voter in self.other_voters(leader) {
            let (confirmed, then) = (confirmed.clone(), then.clone());
            self.request(leader, voter, false, move |world| {
                world.respond(voter, leader, move |world| {
                    if confirmed.completes_quorum(voter) {
                        then(world);
                    }
                });
            });
        }
    }

    /// Sends a batch to the leader, as soon as its member has the entries before the read index.
    fn forward(&mut self, leader: usize, read_index: usize, batch: Batch) {
        let (member, waited) = (batch.from, self.now - batch.since);
        if self.members[member].log.len() >= read_index {
            // Their clocks differ, so the member tells how long the write has waited.
            self.request(member, leader, false, move |world| {
                let since = world.now - waited;
                world.submit(leader, Batch { since, ..batch });
            });
        } else if waited < PATIENCE {
            self.at(5 * MS, Some(member), move |world| {
                world.forward(leader, read_index, batch)
            });
        }
    }

    pub(super) fn submit(&mut self, leader: usize, batch: Batch) {
        let process = self.of(leader);
        if !process.leads || process.held {
            self.answer(leader, &batch, false);
            return;
        }
        process.waiting.push(batch);
        self.propose(leader);
    }

    pub(super) fn answer(&mut self, leader: usize, batch: &Batch, committed: bool) {
        let (member, number) = (batch.from, batch.number);
        let answer = move |world: &mut World| world.answered(member, number, committed);
        if member == leader {
            self.at(0, Some(member), answer)
        } else {
            self.respond(leader, member, answer)
        }
    }

    pub(super) fn answered(&mut self, member: usize, number: u64, committed: bool) {
        let now = self.now;
        let process = self.of(member);
        let Some((_, _, writes)) = process.batch.take_if(|batch| batch.1 == number) else {
            return;
        };
        if !committed {
            process.queue.splice(0..0, writes);
            self.at(20 * MS, Some(member), move |world| {
                world.flush(member, false)
            });
            return;
        }
        for (at, done) in writes {
            if now - at < PATIENCE {
                done.set(true);
                self.succeeded.push((now, member));
            }
        }
        self.flush(member, false);
    }

    pub(super) fn propose(&mut self, leader: usize) {
        let (now, at) = (self.now, self.instant());
        let process = self.of(leader);
        let is_unknown = |proposal: &mut Proposal| now - proposal.begun > 2 * SECOND;
        if process.proposal.take_if(is_unknown).is_some() {
            process.slowest.undecided(at);
        }
        if !process.leads
            || process.held
            || process.proposal.is_some()
            || process.waiting.is_empty()
        {
            return;
        }
        let batches = std::mem::take(&mut process.waiting);
        let waited = batches.iter().map(|batch| now - batch.since).max();
        let since = at - Duration::from_micros(waited.unwrap_or(0));
        process.slowest.proposed(since, at);
        process.proposal = Some(Proposal {
            end: usize::MAX,
            begun: now,
            batches,
        });
        let long = self.random.random_bool(self.long);
        let end = self.append(leader, long, self.membership(leader));
        if let Some(proposal) = &mut self.of(leader).proposal {
            proposal.end = end;
        }
    }
}
