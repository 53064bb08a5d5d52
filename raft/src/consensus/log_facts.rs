//! Holds the parts of the Raft state that reads need without delay: the vote, the commit index and the read leases.
//! Votes and entries wait here for the leases to expire.
//!
//! openraft's metrics show the same state slightly later, and in that gap a deposed leader could serve a read.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::consensus::read_lease::ReadLeases;
use crate::types::{LeaderId, Vote};

/// Written by the log store and the network, and read by `ReadIndexSource`.
#[derive(Debug, Default)]
pub(crate) struct LogFacts {
    vote: Mutex<Option<Vote>>,
    voted: Mutex<Option<Instant>>,
    membership: AtomicU64,
    committed: AtomicU64,
    /// Locked after `vote`.
    leases: Mutex<ReadLeases>,
    lease_ended: Notify,
}

impl LogFacts {
    /// The vote on disk; `None` while it is being replaced.
    pub(crate) fn vote(&self) -> Option<Vote> {
        *self.vote.lock()
    }

    pub(crate) fn set_vote(&self, vote: Option<Vote>) {
        *self.voted.lock() = Some(Instant::now());
        *self.vote.lock() = vote;
    }

    /// When the vote was last set.
    pub(crate) fn voted(&self) -> Option<Instant> {
        *self.voted.lock()
    }

    /// The index of the last membership entry in the log; 0 if there is none, or it was truncated.
    pub(crate) fn membership_index(&self) -> u64 {
        self.membership.load(Ordering::Acquire)
    }

    pub(crate) fn appended_membership(&self, index: u64) {
        self.membership.fetch_max(index, Ordering::Release);
    }

    /// The highest index known to be committed; 0 if none is. Raised before any peer or session is
    /// notified, so it covers everything acknowledged.
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    pub(crate) fn committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::Release);
    }

    /// Forgets a membership entry that a truncation at `from` removed. Only a follower truncates.
    pub(crate) fn truncated(&self, from: u64) {
        // Fails if there is nothing to forget.
        let _ = self
            .membership
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |index| {
                (index >= from).then_some(0)
            });
    }

    /// Holds the vote for the duration of a read lease, if the vote is for this leader. Returns whether it is.
    pub(crate) fn pledge(&self, leader: LeaderId) -> bool {
        // The vote stays locked, so that a change of the vote either comes first or sees the hold.
        let vote = self.vote.lock();
        let follows = vote.is_some_and(|vote| vote.leader_id == leader);
        if follows {
            self.leases().pledge(Instant::now().into_std());
        }
        follows
    }

    /// Withdraws the vote, and waits until it may be replaced.
    pub(crate) async fn withdraw_vote(&self) {
        self.set_vote(None);
        let pledged = self.leases().vote_waits(Instant::now().into_std());
        if let Some(until) = pledged {
            tokio::time::sleep_until(until.into()).await;
        }
    }

    /// Records that a follower has this leader's entries before `next_index`. A late response from an earlier
    /// leadership ends no lease, because those entries may have been replaced.
    pub(crate) fn acknowledged(&self, leader: LeaderId, follower: MemberId, next: u64) {
        let vote = self.vote.lock();
        let is_current = vote.is_some_and(|vote| vote.leader_id == leader);
        if is_current && self.leases().acknowledged(follower, next) {
            self.lease_ended.notify_waiters();
        }
    }

    /// Waits until no member can miss this committed entry under a lease.
    pub(crate) async fn leases_end_before(&self, index: u64) {
        loop {
            let ended = self.lease_ended.notified();
            let Some(until) = self.leases().entry_waits(index, Instant::now().into_std()) else {
                return;
            };
            let _ = tokio::time::timeout_at(until.into(), ended).await;
        }
    }

    pub(crate) fn leases(&self) -> MutexGuard<'_, ReadLeases> {
        self.leases.lock()
    }
}
