//! Checks the invariants *confirmed reads* and *exclusive leases*. A client sees a stale read only if another leader has
//! committed something meanwhile, but a missing confirmation shows in any round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_raft::types::{LeaderId, LogId};
use raftlookupd_storage::registry::values::MemberId;

use super::context::{HostId, Time, now};
use super::entries::{Entries, has_majority};
use super::invariants::Member;

#[derive(Default)]
pub struct Reads {
    /// When each member has last confirmed each leader.
    confirmed_at: BTreeMap<LeaderId, BTreeMap<MemberId, Time>>,
    /// The entries that were the newest membership of each leader, each with the time from which it was.
    memberships: BTreeMap<LeaderId, Vec<(Time, LogId)>>,
    /// The last index that each host's member has applied.
    applied: BTreeMap<HostId, u64>,
    /// Each index that was the highest that any member had applied, with the time from which it was.
    highest_applied: Vec<(Time, u64)>,
    latest_leader: Option<LeaderId>,
    /// The round that has last granted a lease to each host's member.
    leases: BTreeMap<HostId, Round>,
}

/// A round that a quorum has confirmed.
pub struct Round {
    leader: LeaderId,
    voter_sets: Vec<BTreeSet<MemberId>>,
    /// The members that have confirmed the leader, and have not voted for another one since.
    holders: BTreeSet<MemberId>,
}

impl Reads {
    pub fn record_start(&mut self, host: HostId, applied: Option<LogId>) {
        self.applied.insert(host, applied.map_or(0, |id| id.index));
        self.leases.remove(&host);
    }

    pub fn record_applied(&mut self, host: HostId, index: u64) {
        self.applied.insert(host, index);
        if index > self.highest_applied() {
            self.highest_applied.push((now(), index));
        }
    }

    pub fn record_election(&mut self, leader: LeaderId) {
        self.latest_leader = self.latest_leader.max(Some(leader));
    }

    /// Records the membership of an entry that this leader has just written.
    pub fn record_membership(&mut self, leader: LeaderId, membership: LogId) {
        let memberships = self.memberships.entry(leader).or_default();
        if memberships
            .last()
            .is_none_or(|(_, last)| *last != membership)
        {
            memberships.push((now(), membership));
        }
    }

    pub fn record_lease(&mut self, host: HostId, round: Round) {
        self.leases.insert(host, round);
    }

    pub fn record_vote(&mut self, member: MemberId, candidate: LeaderId) {
        for round in self.leases.values_mut() {
            if round.leader != candidate {
                round.holders.remove(&member);
            }
        }
    }

    pub fn applied_at(&self, host: HostId) -> u64 {
        self.applied[&host]
    }

    pub fn highest_applied(&self) -> u64 {
        self.highest_applied.last().map_or(0, |(_, index)| *index)
    }

    pub fn check_confirmation(&mut self, member: Member, leader: LeaderId) {
        let Member { id, vote, .. } = member;
        assert!(
            vote.leader_id == leader,
            "confirmed reads: member {id} confirms {leader}, but its vote is {vote}"
        );
        self.confirmed_at
            .entry(leader)
            .or_default()
            .insert(id, now());
    }

    /// Checks a round that has just ended.
    pub fn check_round(
        &self,
        entries: &Entries,
        leader: LeaderId,
        index: u64,
        duration: Duration,
    ) -> Round {
        let began_at = now() - duration.as_millis() as Time;
        let confirmations = self.confirmed_at[&leader].iter();
        let confirmed: BTreeSet<MemberId> = confirmations
            .filter_map(|(id, at)| (*at >= began_at).then_some(*id))
            .collect();
        // The leader has counted the confirmations at some moment of the round.
        let memberships = self.memberships.get(&leader).map_or(&[][..], Vec::as_slice);
        let first = memberships.iter().rposition(|(since, _)| *since < began_at);
        let mut candidates = memberships[first.unwrap_or(0)..]
            .iter()
            .map(|(_, entry)| entries.memberships[entry].get_joint_config());
        let voter_sets = candidates.rfind(|sets| is_quorum(sets, &confirmed));
        let Some(voter_sets) = voter_sets.filter(|_| confirmed.contains(&leader.node_id)) else {
            panic!(
                "confirmed reads: only {confirmed:?} have confirmed {leader} since the round began"
            );
        };
        if let Some((_, applied)) = self.highest_applied.iter().rfind(|(at, _)| *at < began_at) {
            assert!(
                index >= *applied,
                "confirmed reads: the read index is {index}, but {applied} was applied before the round"
            );
        }
        Round {
            leader,
            voter_sets: voter_sets.clone(),
            holders: confirmed,
        }
    }

    /// Checks a member that serves a read. `required` is the highest index that was applied when the read began.
    pub fn check_read(&self, host: HostId, required: u64) {
        let applied = self.applied[&host];
        assert!(
            applied >= required,
            "confirmed reads: a read sees {applied}, but {required} was applied before"
        );
    }

    /// Checks a member whose lease covers reads now.
    pub fn check_lease(&self, host: HostId) {
        let (applied, highest) = (self.applied[&host], self.highest_applied());
        assert!(
            applied >= highest,
            "exclusive leases: a lease covers reads of {applied}, but {highest} is applied"
        );
        let Round {
            leader,
            voter_sets,
            holders,
        } = &self.leases[&host];
        let latest = self.latest_leader;
        assert!(
            Some(*leader) == latest,
            "exclusive leases: a lease of {leader} covers reads, but {latest:?} has been elected"
        );
        assert!(
            is_quorum(voter_sets, holders),
            "exclusive leases: a lease covers reads, but only {holders:?} still hold their votes"
        );
    }
}

fn is_quorum(voter_sets: &[BTreeSet<MemberId>], members: &BTreeSet<MemberId>) -> bool {
    voter_sets
        .iter()
        .all(|voters| has_majority(voters, members))
}
