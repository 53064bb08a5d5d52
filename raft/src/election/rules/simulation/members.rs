//! Applies the rules as members do, and writes as their clients do.

use std::cell::RefCell;

use super::*;

impl World {
    pub(super) fn election_state(&self, member: usize) -> ElectionState {
        let process = &self.members[member].process;
        ElectionState {
            own_id: id(member),
            is_leader: process.is_leader,
            vote: process.vote,
            since_leader_contact: Duration::from_micros(self.now - process.last_leader_contact),
            last_log_id: Some(self.last_log(member)),
            voters: self.membership(member).voter_sets(),
            sync_time: Duration::from_micros(self.sync_time(member)),
        }
    }

    fn contacts(&self, member: usize) -> ContactSnapshot {
        ContactSnapshot {
            now: self.instant(),
            peers: self.members[member].process.contacts.clone(),
        }
    }

    pub(super) fn keep_alive(&mut self, member: usize) {
        let process = self.process_mut(member);
        if process.vote.committed && !process.is_leader {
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
            world.respond(peer, member, |_| {});
        });
    }

    pub(super) fn run_election_timer(&mut self, member: usize) {
        self.enqueue_message(member, move |world| {
            let after = world.campaign_if_due(member);
            world.schedule(after, Some(member), move |world| {
                world.run_election_timer(member);
            });
        });
    }

    /// Campaigns if the election timeout has expired. Returns when to check again.
    pub(super) fn campaign_if_due(&mut self, member: usize) -> Time {
        let state = self.election_state(member);
        let vote = state.vote;
        let leader = index(vote.leader_id.node_id.max(1));
        let has_ended = !self.members[leader].is_up && !self.links[member][leader].is_blocked;
        let is_stepping_down =
            self.is_stepping_down(leader) && !self.links[leader][member].is_blocked;
        let gone = (has_ended || is_stepping_down) && !self.is_cut(member, leader);
        let started = self.instant_at(self.members[member].process.started);
        let candidacy = PriorityInputs {
            is_transferee: false,
            is_stepping_down: self.is_stepping_down(member),
            has_low_priority: self.now < self.members[member].low_priority_until,
            accepts_writes: true,
            is_reachable_by_quorum: self.policy.is_reachable_by_quorum(
                &state,
                &self.contacts(member),
                started,
            ),
        };
        let (now, timeout) = (self.now, micros(self.policy.campaign_timeout(&state)));
        self.process_mut(member)
            .campaign
            .take_if(|(started_at, _)| now - *started_at >= timeout);
        let Some(after) = self
            .policy
            .election_timeout(&state, gone, candidacy.priority())
        else {
            return 200 * MS;
        };
        let remaining = after.saturating_sub(state.since_leader_contact);
        if !remaining.is_zero() && self.process_mut(member).campaign.is_none() {
            return micros(remaining).clamp(10 * MS, LEADER_LEASE);
        }
        if !self.uses_pre_vote {
            self.start_election(member);
            return HEARTBEAT_INTERVAL;
        }
        self.process_mut(member)
            .campaign
            .get_or_insert_with(|| (now, Campaign::new(&state)));
        self.request_pre_votes(member);
        micros(self.policy.pre_vote_retry_interval(&state))
    }

    /// Requests pre-votes from the voters that have not granted one yet.
    pub(super) fn request_pre_votes(&mut self, member: usize) {
        let last = self.last_log(member);
        let Some((started_at, campaign)) = &self.process_mut(member).campaign else {
            return;
        };
        let (started_at, missing) = (*started_at, campaign.missing_pre_votes());
        for voter in missing.into_iter().map(index) {
            self.request(member, voter, false, move |world| {
                world.enqueue_message(voter, move |world| {
                    let state = world.election_state(voter);
                    let is_stepping_down = world.is_stepping_down(voter);
                    let granted =
                        world
                            .policy
                            .grants_pre_vote(&state, is_stepping_down, Some(last));
                    if !granted {
                        return;
                    }
                    world.respond(voter, member, move |world| {
                        world.advance_campaign(member, started_at, &|campaign| {
                            campaign.record_pre_vote(id(voter), state.vote);
                        });
                    });
                });
            });
        }
    }

    pub(super) fn advance_campaign(
        &mut self,
        member: usize,
        started_at: Time,
        response: &dyn Fn(&mut Campaign),
    ) {
        let state = self.election_state(member);
        let policy = self.policy;
        let Some((_, campaign)) = self
            .process_mut(member)
            .campaign
            .as_mut()
            .filter(|own| own.0 == started_at)
        else {
            return;
        };
        response(campaign);
        let step = campaign.next_step(policy, &state);
        let vote = campaign.vote;
        match step {
            ElectionStep::Wait => {}
            ElectionStep::GiveUp => self.process_mut(member).campaign = None,
            ElectionStep::StartElection => {
                self.process_mut(member).campaign = None;
                self.enqueue_message(member, move |world| world.start_election(member));
            }
            ElectionStep::RequestVotes(voters) => {
                let last = self.last_log(member);
                for voter in voters.into_iter().map(index) {
                    self.request(member, voter, false, move |world| {
                        world.request_vote(voter, vote, last, move |world, granted, _| {
                            if granted {
                                world.advance_campaign(member, started_at, &|campaign| {
                                    campaign.record_vote(id(voter));
                                });
                            }
                        });
                    });
                }
            }
        }
    }

    /// Checks the leader's quorum and its writes.
    pub(super) fn check_leader(&mut self, leader: usize) {
        let (now, policy) = (self.instant(), self.policy);
        if self.is_stepping_down(leader) || self.process_mut(leader).probe_results.is_some() {
            return;
        }
        let state = LeaderState {
            own_id: id(leader),
            voters: self.membership(leader).voter_sets(),
            contacts: self.contacts(leader),
            slowest_write: self.process_mut(leader).slowest.get(now),
        };
        match self.process_mut(leader).check.next_action(policy, &state) {
            LeaderAction::KeepLeading => {}
            LeaderAction::ProbeCommits => self.start_commit_probe(leader),
            LeaderAction::StepDown => self.step_down(leader),
        }
    }

    /// Runs a commit probe at all voters.
    fn start_commit_probe(&mut self, leader: usize) {
        self.process_mut(leader).probe_results = Some(BTreeMap::new());
        self.run_commit_probe(leader, leader);
        for voter in self.other_voters(leader) {
            self.request(leader, voter, false, move |world| {
                world.run_commit_probe(voter, leader);
            });
        }
        let deadline = micros(self.policy.commit_probe_duration()) + SECOND;
        self.schedule(deadline, Some(leader), move |world| {
            world.finish_commit_probe(leader);
        });
    }

    pub(super) fn finish_commit_probe(&mut self, leader: usize) {
        let now = self.now;
        let process = self.process_mut(leader);
        let Some(mut counts) = process.probe_results.take() else {
            return;
        };
        let own = counts.remove(&leader).unwrap_or(0);
        if process.is_leader && should_step_down(own, counts.into_values().max().unwrap_or(0)) {
            self.members[leader].low_priority_until = now + micros(LOW_PRIORITY_PERIOD);
            self.step_down(leader);
        }
    }

    /// Counts how many entries this member could commit.
    fn run_commit_probe(&mut self, member: usize, leader: usize) {
        let (count, duration) = (
            Rc::new(Cell::new(0)),
            micros(self.policy.commit_probe_duration()),
        );
        let end = self.now + duration;
        self.send_probe_entry(member, end, count.clone());
        self.schedule(duration, Some(member), move |world| {
            let report = move |world: &mut World| {
                let all = world.membership(leader).voters().count();
                let probe_results = world.process_mut(leader).probe_results.as_mut();
                let is_over = probe_results.is_some_and(|counts| {
                    counts.insert(member, count.get());
                    counts.len() == all
                });
                if is_over {
                    world.finish_commit_probe(leader);
                }
            };
            if member == leader {
                report(world);
            } else {
                world.respond(member, leader, report);
            }
        });
    }

    fn send_probe_entry(&mut self, member: usize, end: Time, count: Rc<Cell<u32>>) {
        let started_at = self.now;
        let responses = Rc::new(Responses::new(self.membership(member), member));
        for other in self.other_voters(member) {
            let (responses, count) = (responses.clone(), count.clone());
            self.request(member, other, true, move |world| {
                let sync = world.sync_time(other);
                world.schedule(sync, Some(other), move |world| {
                    world.respond(other, member, move |world| {
                        if !responses.completes_quorum(other) {
                            return;
                        }
                        let done = started_at + world.sync_time(member).max(20 * MS);
                        let remaining = done.saturating_sub(world.now);
                        world.schedule(remaining, Some(member), move |world| {
                            if world.now < end {
                                count.set(count.get() + 1);
                                world.send_probe_entry(member, end, count);
                            }
                        });
                    });
                });
            });
        }
    }

    /// Sends nothing until another member leads, or the step-down times out.
    pub(super) fn step_down(&mut self, leader: usize) {
        let duration = micros(self.policy.step_down_timeout());
        let process = &mut self.members[leader].process;
        process.is_paused = true;
        process.stepping_down_until = self.now + duration;
        self.schedule(duration, Some(leader), move |world| {
            let now = world.instant();
            let process = world.process_mut(leader);
            process.is_paused = false;
            process.check = LeaderCheck::new(now);
        });
    }

    /// Transfers leadership to a follower, which campaigns without a pre-vote.
    pub(super) fn transfer_leadership(&mut self, leader: usize, transferee: usize) {
        if !self.process_mut(leader).is_leader {
            return;
        }
        self.process_mut(leader).is_paused = true;
        let Member { process, log, .. } = &self.members[leader];
        if process.match_ends[transferee] < log.len() {
            self.schedule(2 * MS, Some(leader), move |world| {
                world.transfer_leadership(leader, transferee);
            });
            return;
        }
        self.step_down(leader);
        self.request(leader, transferee, false, move |world| {
            world.enqueue_message(transferee, move |world| world.start_election(transferee));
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
        let next = (self.write_interval as f64 * self.random_between(0.8, 1.2)) as Time;
        self.schedule(next, Some(member), move |world| world.write(member));
        if self.is_idle {
            return;
        }
        let done = Rc::new(Cell::new(false));
        self.members[member]
            .process
            .queue
            .push((self.now, done.clone()));
        self.schedule(CLIENT_TIMEOUT, Some(member), move |world| {
            if !done.get() {
                world.failed.push((world.now, member));
            }
        });
        self.flush(member, false);
    }

    pub(super) fn flush(&mut self, member: usize, force: bool) {
        let (now, number) = (self.now, self.next_id());
        let process = self.process_mut(member);
        if !force
            && process
                .batch
                .as_ref()
                .is_some_and(|(started_at, ..)| now - started_at < SECOND)
        {
            return;
        }
        let in_flight = process.batch.take().map(|(_, _, writes)| writes);
        let mut writes = in_flight.unwrap_or_default();
        writes.append(&mut process.queue);
        writes.retain(|(at, _)| now - at < CLIENT_TIMEOUT);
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
            self.confirm_leadership(leader, None, move |world| world.submit(leader, batch));
            return;
        }
        self.request(member, leader, false, move |world| {
            let read_index = world.process_mut(leader).committed;
            world.confirm_leadership(leader, Some(member), move |world| {
                world.respond(leader, member, move |world| {
                    world.forward(leader, read_index, batch);
                });
            });
        });
    }

    /// Confirms that a quorum still follows the leader. A follower that has asked for that counts as well.
    fn confirm_leadership(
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
        } else if waited < CLIENT_TIMEOUT {
            self.schedule(5 * MS, Some(member), move |world| {
                world.forward(leader, read_index, batch);
            });
        }
    }

    pub(super) fn submit(&mut self, leader: usize, batch: Batch) {
        let process = self.process_mut(leader);
        if !process.is_leader || process.is_paused {
            self.respond_to_batch(leader, &batch, false);
            return;
        }
        process.waiting.push(batch);
        self.propose(leader);
    }

    pub(super) fn respond_to_batch(&mut self, leader: usize, batch: &Batch, committed: bool) {
        let (member, number) = (batch.from, batch.number);
        let response = move |world: &mut World| world.on_batch_response(member, number, committed);
        if member == leader {
            self.schedule(0, Some(member), response);
        } else {
            self.respond(leader, member, response);
        }
    }

    pub(super) fn on_batch_response(&mut self, member: usize, number: u64, committed: bool) {
        let now = self.now;
        let process = self.process_mut(member);
        let Some((_, _, writes)) = process.batch.take_if(|batch| batch.1 == number) else {
            return;
        };
        if !committed {
            process.queue.splice(0..0, writes);
            self.schedule(20 * MS, Some(member), move |world| {
                world.flush(member, false);
            });
            return;
        }
        for (at, done) in writes {
            if now - at < CLIENT_TIMEOUT {
                done.set(true);
                self.succeeded.push((now, member));
            }
        }
        self.flush(member, false);
    }

    pub(super) fn propose(&mut self, leader: usize) {
        let (now, at) = (self.now, self.instant());
        let process = self.process_mut(leader);
        let is_unknown = |proposal: &mut Proposal| now - proposal.started_at > 2 * SECOND;
        if process.proposal.take_if(is_unknown).is_some() {
            process.slowest.record_uncommitted(at);
        }
        if !process.is_leader
            || process.is_paused
            || process.proposal.is_some()
            || process.waiting.is_empty()
        {
            return;
        }
        let batches = std::mem::take(&mut process.waiting);
        let waited = batches.iter().map(|batch| now - batch.since).max();
        let since = at - Duration::from_micros(waited.unwrap_or(0));
        process.slowest.record_proposed(since, at);
        process.proposal = Some(Proposal {
            end: usize::MAX,
            started_at: now,
            batches,
        });
        let is_large = self.random.random_bool(self.large_entry_share);
        let end = self.append(leader, is_large, self.membership(leader));
        if let Some(proposal) = &mut self.process_mut(leader).proposal {
            proposal.end = end;
        }
    }
}
