//! Applies the rules as members do, and writes as their clients do.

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
            voters: vec![(0..self.members.len()).map(id).collect()],
            sync: Duration::from_micros(self.sync_time(member)),
        }
    }

    pub(super) fn consider(&mut self, member: usize) {
        self.core(member, move |world| {
            let after = world.stand(member);
            world.at(after, Some(member), move |world| world.consider(member));
        });
    }

    /// Asks the voters if it is time. Returns when to check again.
    pub(super) fn stand(&mut self, member: usize) -> Time {
        let situation = self.situation(member);
        let vote = situation.vote;
        let leader = index(vote.leader_id.node_id.max(1));
        let has_left = !self.members[leader].is_up || self.is_silent(leader);
        let gone = has_left && !self.is_cut(member, leader);
        let turn = match self.now < self.members[member].last_until {
            _ if self.is_silent(member) => Turn::Never,
            true => Turn::Last,
            false => Turn::ById,
        };
        let Some(after) = self.rules.stands_after(&situation, gone, turn) else {
            return 200 * MS;
        };
        let left = after.saturating_sub(situation.silence);
        if !left.is_zero() && self.of(member).attempt.is_none() {
            return micros(left).max(10 * MS);
        }
        if !self.asks {
            self.elect(member);
            return TICK;
        }
        if self.of(member).attempt.is_none() {
            let number = self.draw();
            self.of(member).attempt = Some((number, Attempt::begin(&situation)));
            let deadline = micros(self.rules.attempt(&situation));
            self.at(deadline, Some(member), move |world| {
                let own = |attempt: &mut (u64, Attempt)| attempt.0 == number;
                world.of(member).attempt.take_if(own);
            });
        }
        self.ask(member);
        micros(self.rules.asks_again(&situation))
    }

    /// Asks the voters that have not agreed yet.
    pub(super) fn ask(&mut self, member: usize) {
        let last = self.last_log(member);
        let Some((number, attempt)) = &self.of(member).attempt else {
            return;
        };
        let (number, missing) = (*number, attempt.missing());
        for voter in missing.into_iter().map(index) {
            self.send(member, voter, false, move |world| {
                world.core(voter, move |world| {
                    let situation = world.situation(voter);
                    let resigned = world.is_silent(voter);
                    let agrees = world
                        .rules
                        .agrees(&situation, resigned, id(member), Some(last));
                    if !agrees {
                        return;
                    }
                    world.send(voter, member, false, move |world| {
                        world.advance(member, number, &|attempt| {
                            attempt.agreed(id(voter), Some(situation.vote));
                        });
                    });
                });
            });
        }
    }

    pub(super) fn advance(&mut self, member: usize, number: u64, answer: &dyn Fn(&mut Attempt)) {
        let situation = self.situation(member);
        let rules = self.rules;
        let Some((_, attempt)) = self
            .of(member)
            .attempt
            .as_mut()
            .filter(|own| own.0 == number)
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
                    self.send(member, voter, false, move |world| {
                        world.request_vote(voter, vote, last, move |world, granted, _| {
                            if granted {
                                world
                                    .advance(member, number, &|attempt| attempt.granted(id(voter)));
                            }
                        });
                    });
                }
            }
        }
    }

    /// Checks the leader's writes, and lets all voters try to do better.
    pub(super) fn compare(&mut self, leader: usize) {
        let (now, at, slow) = (self.now, self.instant(), self.rules.slow());
        let is_silent = self.is_silent(leader);
        let process = self.of(leader);
        process.slowness.check(at, process.slowest.get(at) > slow);
        if !process.slowness.is_lasting()
            || is_silent
            || now < process.compares_after
            || process.trial.is_some()
        {
            return;
        }
        process.trial = Some(BTreeMap::new());
        for voter in 0..self.members.len() {
            match voter == leader {
                true => self.try_commits(voter, leader),
                false => self.send(leader, voter, false, move |world| {
                    world.try_commits(voter, leader)
                }),
            }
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
        } else {
            process.compares_after = now + micros(COMPARES_AGAIN);
        }
    }

    /// Counts how many entries this member could commit.
    fn try_commits(&mut self, member: usize, leader: usize) {
        let (count, duration) = (Rc::new(Cell::new(0)), micros(self.rules.trial()));
        let end = self.now + duration;
        self.try_commit(member, end, count.clone());
        self.at(duration, Some(member), move |world| {
            let report = move |world: &mut World| {
                let all = world.members.len();
                let trial = world.of(leader).trial.as_mut();
                let is_over = trial.is_some_and(|counts| {
                    counts.insert(member, count.get());
                    counts.len() == all
                });
                if is_over {
                    world.judge(leader);
                }
            };
            match member == leader {
                true => report(world),
                false => world.send(member, leader, false, report),
            }
        });
    }

    fn try_commit(&mut self, member: usize, end: Time, count: Rc<Cell<u32>>) {
        let (begun, needed) = (self.now, self.majority() - 1);
        let answers = Rc::new(Cell::new(0));
        for other in self.others(member) {
            let (answers, count) = (answers.clone(), count.clone());
            self.send(member, other, true, move |world| {
                let sync = world.sync_time(other);
                world.at(sync, Some(other), move |world| {
                    world.send(other, member, false, move |world| {
                        answers.set(answers.get() + 1);
                        if answers.get() != needed {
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

    /// Says nothing until another member leads, or nobody wants to.
    pub(super) fn give_up(&mut self, leader: usize) {
        let duration = micros(self.rules.resignation());
        let process = &mut self.members[leader].process;
        process.held = true;
        process.silent_until = self.now + duration;
        self.at(duration, Some(leader), move |world| {
            let now = world.instant();
            let process = world.of(leader);
            process.held = false;
            process.slowness = Slowness::new(now);
        });
    }

    /// Hands over to an heir, which stands without asking.
    pub(super) fn hand_over(&mut self, leader: usize, heir: usize) {
        self.of(leader).held = true;
        let Member { process, log, .. } = &self.members[leader];
        if process.matching[heir] < log.len() {
            self.at(2 * MS, Some(leader), move |world| {
                world.hand_over(leader, heir)
            });
            return;
        }
        self.give_up(leader);
        self.send(leader, heir, false, move |world| {
            world.core(heir, move |world| world.elect(heir));
        });
    }
}

/// A member has one batch in flight, and so has the leader. A barrier comes first.
impl World {
    pub(super) fn write(&mut self, member: usize) {
        let next = (self.load as f64 * self.between(0.8, 1.2)) as Time;
        self.at(next, Some(member), move |world| world.write(member));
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
        let (now, number, majority) = (self.now, self.draw(), self.majority());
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
        let confirmed = Rc::new(Cell::new(0));
        let (asked, needed) = match leader == member {
            true => (self.others(member).collect(), majority - 1),
            false => (vec![leader], 1),
        };
        for other in asked {
            let (batch, confirmed) = (batch.clone(), confirmed.clone());
            self.send(member, other, false, move |world| {
                world.send(other, member, false, move |world| {
                    confirmed.set(confirmed.get() + 1);
                    if confirmed.get() != needed {
                    } else if leader == member {
                        world.submit(leader, batch);
                    } else {
                        // Their clocks differ, so the member tells how long the write has waited.
                        let waited = world.now - batch.since;
                        world.send(member, leader, false, move |world| {
                            let since = world.now - waited;
                            world.submit(leader, Batch { since, ..batch });
                        });
                    }
                });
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
        match member == leader {
            true => self.at(0, Some(member), answer),
            false => self.send(leader, member, false, answer),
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
        let end = self.append(leader, long);
        if let Some(proposal) = &mut self.of(leader).proposal {
            proposal.end = end;
        }
    }
}
