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
//! | **Lasting commits** | No truncation, purge or start removes a committed entry before a durable snapshot has replaced it. |
//! | **One change at a time** | A leader writes a membership entry only after it has committed an entry of its own. |
//! | **Stored votes** | A member's vote never falls, not even in a restart. A member sends only under its stored vote, and neither has nor sends an entry of a later leader. |
//! | **Informed votes** | A member votes only for a log that is as new as each committed entry that has ever been durable under its id, and that it got from the entry's own leader. |
//! | **Durable truncations** | A truncation is durable before the member appends an entry or installs a snapshot. |
//! | **Consistent starts** | After a start, the log is durable and continues the registry, and the membership is the last one in that log. |
//! | **Node identity** | A node id belongs to one data path, and a member starts under it only after its admission is committed. |
//! | **Confirmed reads** | After a round has begun, a quorum of the leader's newest membership has confirmed the leader, each under its stored vote. The read index, and each read, covers what any member had applied before. |
//! | **Exclusive leases** | While a lease covers reads, no member has applied a later entry, no later leader has been elected, and a quorum of its round still holds its votes. |
//! | **True results** | A membership request that has succeeded is committed, and a transfer has made the named member lead. A request that was refused never takes effect. |
//!
//! [`entries`](super::entries) decides what is committed, [`reads`](super::reads) checks reads and leases, and
//! [`results`](super::results) checks what a request has done.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::observer::Observation;
use raftlookupd_raft::types::{Entry, LeaderId, LogId, Vote};
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::registry::values::MemberId;

use super::context::HostId;
use super::entries::Entries;
use super::reads::Reads;
use super::results::{Effect, Requests};

/// The last process of a host that has started Raft.
#[derive(Clone, Copy)]
pub struct Member {
    pub id: MemberId,
    pub vote: Vote,
    /// Differs for all starts of all hosts.
    boot: usize,
}

impl Member {
    /// Whether it leads if it has this vote.
    pub fn leads_with(self, vote: Vote) -> bool {
        vote.committed && vote.leader_id.node_id == self.id
    }
}

#[derive(Default)]
pub struct Invariants {
    pub entries: Entries,
    pub requests: Requests,
    pub reads: Reads,
    /// A host is missing until its first start on its present disk.
    pub members: BTreeMap<HostId, Member>,
    /// The hosts whose processes have not started Raft yet.
    pub loading: BTreeSet<HostId>,
    boots: usize,
    /// The instance of the data path that has each node id.
    instances: BTreeMap<MemberId, u128>,
    /// The boot in which each leader id has led.
    leaders: BTreeMap<LeaderId, usize>,
    state_hashes: BTreeMap<LogId, u128>,
}

impl Invariants {
    pub fn check(&mut self, host: HostId, observation: Observation<'_>) {
        let has_purged_early = self.entries.file_systems[host].has_purged_early();
        assert!(
            !has_purged_early,
            "lasting commits: a purge was written before its snapshot was durable"
        );
        match observation {
            Observation::Started {
                id,
                instance,
                vote,
                last_entry,
                applied,
                membership,
            } => {
                self.loading.remove(&host);
                self.boots += 1;
                let boot = self.boots;
                self.check_vote(host, Member { id, vote, boot });
                assert_not_later(last_entry, vote);
                self.check_identity(id, instance);
                self.check_loaded_state(last_entry, applied, membership);
                self.check_loaded_log(host, last_entry);
                self.reads.record_start(host, applied);
            }
            Observation::VoteStored(vote) => {
                let member = self.members[&host];
                self.check_vote(host, Member { vote, ..member });
                self.reads.record_vote(member.id, vote.leader_id);
                if member.leads_with(vote) {
                    self.reads.record_election(vote.leader_id);
                    self.requests.record_election(vote.leader_id);
                }
            }
            Observation::VoteGranted(last_entry) => self.check_candidate(host, last_entry),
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
                if self.loading.contains(&host) {
                    // A start replays its log before it reports the end of that log.
                    let is_replayed = |earlier| self.entries.contains(Some(entry), earlier);
                    self.entries.file_systems[host].record_survivors(is_replayed);
                }
                self.check_commit(entry, "applied");
                let known = *self.state_hashes.entry(entry).or_insert(state_hash);
                assert!(
                    known == state_hash,
                    "state machine safety: two registries differ after {entry}"
                );
                // No read sees what a start replays, before a leader has confirmed it.
                if !self.loading.contains(&host) {
                    self.reads.record_applied(host, entry.index);
                }
            }
            Observation::Truncated(first) => {
                assert!(
                    !self.entries.is_committed(first),
                    "lasting commits: {first} is committed, but truncated"
                );
                self.entries.file_systems[host].await_truncation(first.index);
            }
            Observation::Purged(last) => self.entries.file_systems[host].await_snapshot(last),
            Observation::SnapshotInstalled => self.check_truncation_is_durable(host),
            Observation::SteppedDownOnRequest => self.requests.check_effect(Effect::StepDown),
            Observation::LeaderConfirmed(leader) => {
                self.reads.check_confirmation(self.members[&host], leader);
            }
            Observation::ReadIndexObtained {
                leader,
                index,
                duration,
                has_lease,
            } => {
                let round = self
                    .reads
                    .check_round(&self.entries, leader, index, duration);
                if has_lease {
                    self.reads.record_lease(host, round);
                }
            }
            Observation::SnapshotReceived => {}
        }
    }

    fn check_identity(&mut self, id: MemberId, instance: u128) {
        let first = *self.instances.entry(id).or_insert(instance);
        assert!(
            first == instance,
            "node identity: two data paths have the id {id}"
        );
        let is_admitted = self.entries.memberships.iter().any(|(entry, membership)| {
            membership.get_node(&id).is_some_and(|node| node.instance == instance)
                // The first entry is the same in every log.
                && (entry.index == 0 || self.entries.is_committed(*entry))
        });
        assert!(
            is_admitted,
            "node identity: member {id} starts, but its admission is not committed"
        );
    }

    fn check_loaded_state(
        &self,
        last_entry: Option<LogId>,
        applied: Option<LogId>,
        membership: Option<LogId>,
    ) {
        let continues = applied.is_none_or(|applied| self.entries.contains(last_entry, applied));
        let last_membership = last_entry.map(|last| self.entries.known[&last].membership);
        assert!(
            continues && membership == last_membership,
            "consistent starts: {applied:?} is applied, the log ends with {last_entry:?}, and the membership is {membership:?}"
        );
    }

    fn check_loaded_log(&self, host: HostId, last_entry: Option<LogId>) {
        let file_system = &self.entries.file_systems[host];
        let is_in_log = |entry| self.entries.contains(last_entry, entry);
        file_system.record_survivors(is_in_log);
        // The member will acknowledge its whole log without another sync.
        for entry in file_system.take_unsynced_entries() {
            assert!(
                !is_in_log(entry),
                "consistent starts: {entry} is not durable"
            );
        }
        let mut stored = file_system
            .entries_on_this_disk(self.members[&host].id)
            .into_iter();
        if let Some(entry) = stored.rfind(|entry| self.entries.is_committed(*entry)) {
            assert!(
                is_in_log(entry),
                "lasting commits: a start has lost {entry}, and the log ends with {last_entry:?}"
            );
        }
    }

    /// Checks the log of a candidate that gets the vote of this host's member.
    fn check_candidate(&self, host: HostId, last_entry: Option<LogId>) {
        let id = self.members[&host].id;
        let stored = self.entries.file_systems[host].entries_of(id).into_iter();
        let mut newer = stored.filter(|entry| Some(*entry) > last_entry);
        if let Some(entry) = newer.find(|entry| self.entries.is_committed(*entry)) {
            panic!("informed votes: member {id} has stored {entry}, but votes for {last_entry:?}");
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
            // A copy of an earlier leader's entry does not count towards its commit (the paper, figure 8).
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
        if known.is_none() {
            self.reads
                .record_membership(id.leader_id, appended.membership);
        }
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

#[test]
fn the_consensus_page_names_an_invariant_for_each_departure() {
    let table = include_str!("invariants.rs");
    let page = include_str!("../../src/consensus.rs").lines();
    let rows = page.skip_while(|line| !line.contains("what must stay true"));
    let rows = Vec::from_iter(rows.skip(2).take_while(|line| line.starts_with("//! |")));
    assert!(!rows.is_empty());
    for row in rows {
        let names = Vec::from_iter(row.split("**").skip(1).step_by(2));
        let is_checked = |name| table.contains(&format!("//! | **{name}** |"));
        assert!(
            !names.is_empty() && names.into_iter().all(is_checked),
            "{row}"
        );
    }
}
