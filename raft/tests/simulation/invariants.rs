//! States Raft's invariants, and checks them at each step of each member, in every history. They break long before a
//! client can notice, and much more often. Compare figure 3 of the Raft paper.
//!
//! | invariant | statement |
//! |---|---|
//! | **Election safety** | No leader id leads in two boots. |
//! | **Log matching** | Entries with the same log id have the same contents, and follow the same entry. |
//! | **Leader completeness** | A leader has every entry that an earlier leader has committed. |
//! | **State machine safety** | Only one entry is committed at each index, and all members have the same registry after it. |
//! | **Commitment** | An entry is durable at a quorum of its own membership before any member applies it, announces it as committed, or writes the next membership entry after it. |
//! | **One change at a time** | A leader writes a membership entry only after it has committed an entry of its own. |
//! | **Stored votes** | A member's vote never falls, not even in a restart. A member sends only under its stored vote, and neither has nor sends an entry of a later leader. |
//! | **Durable truncations** | A truncation is durable before the member appends an entry or installs a snapshot. |
//! | **Consistent starts** | After a start, the log continues the registry, and the membership is the last one in that log. |
//! | **True results** | A membership request that has succeeded is committed. One that was refused never takes effect. |
//!
//! [`entries`](super::entries) decides what is committed, and [`results`](super::results) what a request has done.

use std::collections::BTreeMap;

use raftlookupd_raft::observer::Observation;
use raftlookupd_raft::types::{Entry, LeaderId, LogId, Vote};
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::registry::values::MemberId;

use super::context::HostId;
use super::entries::Entries;
use super::results::{Effect, Requests};

/// The last process of a host that has started Raft.
#[derive(Clone, Copy)]
pub struct Member {
    pub id: MemberId,
    pub vote: Vote,
    /// Differs for all starts of all hosts.
    boot: usize,
}

#[derive(Default)]
pub struct Invariants {
    pub entries: Entries,
    pub requests: Requests,
    /// A host is missing until its first start on its present disk.
    pub members: BTreeMap<HostId, Member>,
    boots: usize,
    /// The boot in which each leader id has led.
    leaders: BTreeMap<LeaderId, usize>,
    state_hashes: BTreeMap<LogId, u128>,
}

impl Invariants {
    pub fn check(&mut self, host: HostId, observation: Observation<'_>) {
        match observation {
            Observation::Started {
                id,
                vote,
                last_entry,
                applied,
                membership,
            } => {
                self.boots += 1;
                self.check_vote(
                    host,
                    Member {
                        id,
                        vote,
                        boot: self.boots,
                    },
                );
                assert_not_later(last_entry, vote);
                let continues =
                    applied.is_none_or(|applied| self.entries.contains(last_entry, applied));
                let last_membership = last_entry.map(|last| self.entries.known[&last].membership);
                assert!(
                    continues && membership == last_membership,
                    "consistent starts: {applied:?} is applied, the log ends with {last_entry:?}, and the membership is {membership:?}"
                );
            }
            Observation::VoteStored(vote) => self.check_vote(
                host,
                Member {
                    vote,
                    ..self.members[&host]
                },
            ),
            Observation::Appended { previous, entry } => self.check_append(host, previous, entry),
            Observation::Sent {
                vote,
                last_entry,
                committed,
            } => {
                self.check_leads(host, vote.leader_id);
                assert_not_later(last_entry, vote);
                committed
                    .into_iter()
                    .for_each(|entry| self.check_commit(entry, "announced"));
            }
            Observation::Applied { entry, state_hash } => {
                let entry = entry.unwrap();
                self.check_commit(entry, "applied");
                let known = *self.state_hashes.entry(entry).or_insert(state_hash);
                assert!(
                    known == state_hash,
                    "state machine safety: two registries differ after {entry}"
                );
            }
            Observation::Truncated => self.entries.file_systems[host].await_truncation(),
            Observation::SnapshotInstalled => self.check_truncation_is_durable(host),
            Observation::SteppedDownOnRequest => self.requests.check_effect(Effect::StepDown),
            Observation::Purged | Observation::SnapshotReceived => {}
        }
    }

    fn check_vote(&mut self, host: HostId, member: Member) {
        let before = self
            .members
            .insert(host, member)
            .filter(|before| before.id == member.id);
        let (before, vote) = (
            before.map(|before| before.vote.leader_id),
            member.vote.leader_id,
        );
        assert!(
            before <= Some(vote),
            "stored votes: the vote falls from {before:?} to {vote}"
        );
    }

    fn check_leads(&mut self, host: HostId, leader: LeaderId) {
        let Member { id, vote, boot } = self.members[&host];
        assert!(
            vote == Vote::new_committed(leader.term, id) && leader.node_id == id,
            "stored votes: member {id} acts as the leader {leader}, but its vote is {vote}"
        );
        let first_boot = *self.leaders.entry(leader).or_insert(boot);
        assert!(
            first_boot == boot,
            "election safety: {leader} leads in two boots"
        );
    }

    fn check_append(&mut self, host: HostId, previous: Option<LogId>, entry: &Entry) {
        let (id, bytes) = (entry.log_id, encode("an entry", entry).unwrap());
        // The first entry precedes the start of Raft, and has no leader.
        if let Some(previous) = previous {
            self.check_truncation_is_durable(host);
            let member = self.members[&host];
            assert_not_later(Some(id), member.vote);
            if id.leader_id == member.vote.leader_id {
                self.entries.file_systems[host].await_entry(id, member.id, bytes.clone());
            }
            if !self.entries.known.contains_key(&id) {
                self.check_new_entry(host, previous, entry);
            }
        }
        let appended = self.entries.describe(previous, entry, bytes);
        let known = self.entries.known.get(&id);
        assert!(
            known.is_none_or(|known| *known == appended),
            "log matching: two logs differ at {id}"
        );
        self.entries.known.insert(id, appended);
    }

    fn check_new_entry(&mut self, host: HostId, previous: LogId, entry: &Entry) {
        let leader = entry.log_id.leader_id;
        self.check_leads(host, leader);
        let mut committed = self.entries.committed.iter();
        if let Some((last, _)) = committed.rfind(|(_, committer)| *committer < leader) {
            let has_it = self.entries.contains(Some(previous), *last);
            assert!(has_it, "leader completeness: {leader} lacks {last}");
        }
        if matches!(entry.payload, openraft::EntryPayload::Membership(_)) {
            self.check_commit(
                self.entries.known[&previous].membership,
                "succeeded by a membership",
            );
            let has_committed = self
                .entries
                .committed
                .iter()
                .any(|(id, _)| id.leader_id == leader);
            assert!(
                has_committed,
                "one change at a time: {leader} has not committed an entry"
            );
        }
    }

    /// Checks an entry on which a member relies as committed.
    fn check_commit(&mut self, entry: LogId, action: &str) {
        for next in self.entries.uncommitted_up_to(entry) {
            let other = self.entries.committed.get(next.index as usize);
            assert!(
                other.is_none(),
                "state machine safety: {next} is {action}, but {other:?} is committed"
            );
            let Some(committer) = self.entries.find_committer(next) else {
                panic!("commitment: {entry} is {action}, but {next} is not committed");
            };
            self.entries.committed.push((next, committer));
            if let Some(membership) = self.entries.memberships.get(&next) {
                self.requests.check_membership(membership.clone());
            }
        }
    }

    fn check_truncation_is_durable(&self, host: HostId) {
        let is_awaited = self.entries.file_systems[host].awaits_truncation();
        assert!(
            !is_awaited,
            "durable truncations: the member goes on before the sync"
        );
    }
}

fn assert_not_later(entry: Option<LogId>, vote: Vote) {
    let is_later = entry.is_some_and(|entry| entry.leader_id > vote.leader_id);
    assert!(
        !is_later,
        "stored votes: {entry:?} is of a later leader than {vote}"
    );
}
