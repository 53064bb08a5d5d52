//! Records every entry that any member has appended, and decides which are committed from what the disks have synced.
//! Each entry names the one before it, so together they form a tree, and each log is a path from its root.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use raftlookupd_raft::types::{Entry, LeaderId, LogId, PeerNode};
use raftlookupd_storage::registry::values::MemberId;

use super::file_system::FileSystem;

pub type Membership = openraft::Membership<MemberId, PeerNode>;

#[derive(PartialEq)]
pub struct KnownEntry {
    pub previous: Option<LogId>,
    pub bytes: Vec<u8>,
    /// The last membership entry up to and including this entry.
    pub membership: LogId,
}

#[derive(Default)]
pub struct Entries {
    pub known: BTreeMap<LogId, KnownEntry>,
    pub memberships: BTreeMap<LogId, Membership>,
    /// The entries that a member has relied on as committed, by index, each with the leader that has committed it.
    pub committed: Vec<(LogId, LeaderId)>,
    pub file_systems: Vec<FileSystem>,
}

impl Entries {
    pub fn describe(
        &mut self,
        previous: Option<LogId>,
        entry: &Entry,
        bytes: Vec<u8>,
    ) -> KnownEntry {
        let membership = if let EntryPayload::Membership(membership) = &entry.payload {
            self.memberships.insert(entry.log_id, membership.clone());
            entry.log_id
        } else {
            self.known[&previous.unwrap()].membership
        };
        KnownEntry {
            previous,
            bytes,
            membership,
        }
    }

    pub fn is_known_committed(&self, entry: LogId) -> bool {
        let committed = self.committed.get(entry.index as usize);
        committed.is_some_and(|(committed, _)| *committed == entry)
    }

    /// Whether this entry is committed, even if no member has relied on that yet.
    pub fn is_committed(&self, entry: LogId) -> bool {
        match self.committed.get(entry.index as usize) {
            Some((committed, _)) => *committed == entry,
            None => self.find_committer(entry).is_some(),
        }
    }

    /// The first entry that has this member and is known to be committed.
    pub fn admission_of(&self, id: MemberId) -> Option<LogId> {
        let mut memberships = self.memberships.iter();
        let admission = memberships.find(|(entry, membership)| {
            membership.get_node(&id).is_some() && self.is_known_committed(**entry)
        });
        admission.map(|(entry, _)| *entry)
    }

    /// Whether the log that ends with `last` contains this entry.
    pub fn contains(&self, mut last: Option<LogId>, entry: LogId) -> bool {
        while let Some(later) = last.filter(|last| last.index > entry.index) {
            if self.is_known_committed(later) {
                return self.is_known_committed(entry);
            }
            last = self.known[&later].previous;
        }
        last == Some(entry)
    }

    /// The leader that has committed this entry: the first whose own entry, at or after this one, is durable at a
    /// quorum. Copies of an earlier leader's entry prove nothing by themselves (Raft paper, 5.4.2).
    pub fn find_committer(&self, entry: LogId) -> Option<LeaderId> {
        let mut candidates = self.known.range(entry..).map(|(id, _)| *id);
        let commits =
            |id: &LogId| self.contains(Some(*id), entry) && self.is_durable_at_quorum(*id);
        candidates.find(commits).map(|id| id.leader_id)
    }

    fn is_durable_at_quorum(&self, entry: LogId) -> bool {
        let file_systems = self.file_systems.iter();
        let holders: BTreeSet<MemberId> =
            file_systems.flat_map(|it| it.holders_of(entry)).collect();
        let membership = self.known[&entry].membership;
        let mut sets = self.memberships[&membership]
            .get_joint_config()
            .iter()
            .rev();
        let is_majority = |voters| has_majority(voters, &holders);
        // Once a joint configuration is committed, the leader may have gone on to the new voters alone.
        sets.next().is_some_and(is_majority)
            && (self.is_known_committed(membership) || sets.all(is_majority))
    }

    /// The entries that are not known to be committed, of the log that ends with this entry, in order.
    pub fn uncommitted_up_to(&self, last: LogId) -> Vec<LogId> {
        let log = std::iter::successors(Some(last), |id| self.known[id].previous);
        let mut entries: Vec<LogId> = log.take_while(|id| !self.is_known_committed(*id)).collect();
        entries.reverse();
        entries
    }
}

pub fn has_majority(voters: &BTreeSet<MemberId>, members: &BTreeSet<MemberId>) -> bool {
    2 * voters.intersection(members).count() > voters.len()
}
