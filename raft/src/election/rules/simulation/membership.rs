//! Adds and removes members as the leader does: through a learner, and a joint configuration.

use super::*;

/// A set of members, with one bit for each.
type Set = u16;

fn members(set: Set) -> impl Iterator<Item = usize> + Clone {
    (0..Set::BITS as usize).filter(move |member| set & 1 << member != 0)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Membership {
    /// The index of the entry that has introduced it.
    pub(super) index: usize,
    /// The voters before and after a change; the same outside of a joint configuration.
    voters: [Set; 2],
    /// Voters and learners.
    nodes: Set,
}

impl Membership {
    pub(super) fn initial(count: usize) -> Membership {
        let all = (1 << count) - 1;
        Membership {
            index: 0,
            voters: [all; 2],
            nodes: all,
        }
    }

    pub(super) fn has(self, member: usize) -> bool {
        self.nodes & 1 << member != 0
    }

    pub(super) fn is_voter(self, member: usize) -> bool {
        self.voters().any(|voter| voter == member)
    }

    pub(super) fn is_joint(self) -> bool {
        self.voters[0] != self.voters[1]
    }

    pub(super) fn voters(self) -> impl Iterator<Item = usize> {
        members(self.voters[0] | self.voters[1])
    }

    pub(super) fn voter_sets(self) -> Vec<BTreeSet<MemberId>> {
        let sets = &self.voters[usize::from(!self.is_joint())..];
        sets.iter()
            .map(|set| members(*set).map(id).collect())
            .collect()
    }

    /// The highest value that a majority of each set of voters has reached.
    pub(super) fn quorum_reached(self, value: impl Fn(usize) -> usize) -> usize {
        let [before, after] = self.voters.map(|set| {
            let mut values: Vec<usize> = members(set).map(&value).collect();
            values.sort_unstable();
            values[(values.len() - 1) / 2]
        });
        before.min(after)
    }

    pub(super) fn is_quorum(self, counts: impl Fn(usize) -> bool) -> bool {
        self.quorum_reached(|member| counts(member).into()) == 1
    }
}

impl World {
    /// The membership in a member's own log.
    pub(super) fn membership(&self, member: usize) -> Membership {
        self.members[member].log.last().unwrap().membership
    }

    /// The other members that a member knows, learners included.
    pub(super) fn peers(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        members(self.membership(member).nodes & !(1 << member))
    }

    pub(super) fn other_voters(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        self.membership(member)
            .voters()
            .filter(move |voter| *voter != member)
    }

    /// Whether a member leads, and has committed its membership.
    pub(super) fn may_change_members(&self, leader: usize) -> bool {
        let Member { is_up, process, .. } = &self.members[leader];
        *is_up
            && process.is_leader
            && !process.is_paused
            && process.committed > self.membership(leader).index
    }

    fn change_members(&mut self, leader: usize, change: impl FnOnce(&mut Membership)) {
        if self.may_change_members(leader) {
            let mut membership = self.membership(leader);
            change(&mut membership);
            membership.index = self.members[leader].log.len();
            self.append(leader, false, membership);
        }
    }

    /// Starts a spare member, and begins to make it a voter.
    pub(super) fn add(&mut self, leader: usize, member: usize) {
        self.restart(member);
        self.change_members(leader, |membership| membership.nodes |= 1 << member);
        self.run(self.now + 50 * MS);
        let membership = self.membership(leader);
        if membership.has(member) && !membership.is_joint() {
            self.change_members(leader, |membership| membership.voters[1] |= 1 << member);
        }
    }

    /// Begins to demote a voter. It keeps running as a learner.
    pub(super) fn remove(&mut self, leader: usize, member: usize) {
        if !self.membership(leader).is_joint() {
            self.change_members(leader, |membership| membership.voters[1] &= !(1 << member));
        }
    }

    /// Leaves a joint configuration, unless that would remove the leader.
    pub(super) fn complete_change(&mut self, leader: usize) {
        let membership = self.membership(leader);
        let [_, after] = membership.voters;
        if membership.is_joint() && after & 1 << leader != 0 {
            self.change_members(leader, |membership| membership.voters = [after; 2]);
        }
    }

    /// The end of the part of its log that a leader may send to a follower.
    pub(super) fn sendable(&self, leader: usize, follower: usize) -> usize {
        let Member { process, log, .. } = &self.members[leader];
        let committed = process.committed.saturating_sub(1) as u64;
        let latest = self.membership(leader).index as u64;
        (process.match_ends[follower]..log.len())
            .find(|index| {
                let membership = log[*index].membership;
                membership.index == *index
                    && must_withhold(
                        *index as u64,
                        membership.is_voter(follower),
                        committed,
                        latest,
                    )
            })
            .unwrap_or(log.len())
    }
}
