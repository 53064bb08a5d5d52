//! Holds the parts of the Raft state that reads need without delay: the vote, the commit index and the read leases.
//! Votes and entries wait here for the leases to expire.
//!
//! openraft's metrics show the same state slightly later, and in that gap a deposed leader could serve a read.

use std::ops::RangeBounds;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::consensus::read_lease::ReadLeases;
use crate::types::{LeaderId, Vote};

/// Written by the log store and the network, and read by `ReadIndexSource`.
#[derive(Debug, Default)]
pub(crate) struct ReadState {
    vote: Mutex<Option<Vote>>,
    vote_changed_at: Mutex<Option<Instant>>,
    membership_index: AtomicU64,
    commit_index: AtomicU64,
    /// The entry that replication has last failed to read.
    unreadable_index: Mutex<Option<u64>>,
    /// Locked after `vote`.
    leases: Mutex<ReadLeases>,
    lease_ended: Notify,
}

impl ReadState {
    /// The vote on disk; `None` while it is being replaced.
    pub(crate) fn vote(&self) -> Option<Vote> {
        *self.vote.lock()
    }

    pub(crate) fn set_vote(&self, vote: Option<Vote>) {
        *self.vote_changed_at.lock() = Some(Instant::now());
        *self.vote.lock() = vote;
    }

    /// When the vote was last set.
    pub(crate) fn vote_changed_at(&self) -> Option<Instant> {
        *self.vote_changed_at.lock()
    }

    /// The index of the last membership entry in the log; 0 if there is none, or it was truncated or purged.
    pub(crate) fn membership_index(&self) -> u64 {
        self.membership_index.load(Ordering::Acquire)
    }

    pub(crate) fn record_membership_entry(&self, index: u64) {
        self.membership_index.fetch_max(index, Ordering::Release);
    }

    /// The highest index known to be committed; 0 if none is. Raised before any peer or session is
    /// notified, so it covers everything acknowledged.
    pub(crate) fn commit_index(&self) -> u64 {
        self.commit_index.load(Ordering::Acquire)
    }

    pub(crate) fn raise_commit_index(&self, index: u64) {
        self.commit_index.fetch_max(index, Ordering::Release);
    }

    /// Records that the entries from this index on could not be read for a follower.
    pub(crate) fn record_unreadable(&self, index: u64) {
        *self.unreadable_index.lock() = Some(index);
    }

    /// Whether the entries from this index on could not be read. Each failure is reported once.
    pub(crate) fn take_unreadable(&self, index: u64) -> bool {
        let mut unreadable = self.unreadable_index.lock();
        unreadable
            .take_if(|unreadable| *unreadable == index)
            .is_some()
    }

    /// Forgets a membership entry that a truncation at `from` removed. Only a follower truncates.
    pub(crate) fn record_truncation(&self, from: u64) {
        self.forget_membership_entry(from..);
    }

    /// Forgets a membership entry that a purge removed. A leader's snapshot can replace an entry that was never committed,
    /// without a truncation. The view never shows that membership again, so reads would wait for it for ever.
    pub(crate) fn record_purge(&self, up_to: u64) {
        self.forget_membership_entry(..=up_to);
    }

    fn forget_membership_entry(&self, removed: impl RangeBounds<u64>) {
        // Fails if there is nothing to forget.
        let _ = self
            .membership_index
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |index| {
                removed.contains(&index).then_some(0)
            });
    }

    /// Holds the vote for the duration of a read lease, if the vote is for this leader. Returns whether it is.
    pub(crate) fn hold_vote(&self, leader: LeaderId) -> bool {
        // The vote stays locked, so that a change of the vote either comes first or sees the hold.
        let vote = self.vote.lock();
        let follows = vote.is_some_and(|vote| vote.leader_id == leader);
        if follows {
            self.leases().hold_vote(Instant::now());
        }
        follows
    }

    /// Withdraws the vote, and waits until it may be replaced.
    pub(crate) async fn withdraw_vote(&self) {
        self.set_vote(None);
        let held_until = self.leases().vote_blocked_until(Instant::now());
        if let Some(until) = held_until {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Records that a follower has this leader's entries before `next_index`. A late response from an earlier
    /// leadership ends no lease, because those entries may have been replaced.
    pub(crate) fn record_ack(&self, leader: LeaderId, follower: MemberId, next_index: u64) {
        let vote = self.vote.lock();
        let is_current = vote.is_some_and(|vote| vote.leader_id == leader);
        if is_current && self.leases().record_ack(follower, next_index) {
            self.lease_ended.notify_waiters();
        }
    }

    /// Waits until no member can miss this committed entry under a lease.
    pub(crate) async fn wait_for_leases_before(&self, index: u64) {
        loop {
            let ended = self.lease_ended.notified();
            let Some(until) = self.leases().entry_blocked_until(index, Instant::now()) else {
                return;
            };
            let _ = tokio::time::timeout_at(until, ended).await;
        }
    }

    pub(crate) fn leases(&self) -> MutexGuard<'_, ReadLeases> {
        self.leases.lock()
    }
}
