//! Tracks who hears whom: when a follower last heard its leader, and whether that has announced its departure; when the
//! leader last knew that a quorum followed it, and which members do not answer; and whether it has resigned, and stays
//! silent until the others have elected another one.
//!
//! openraft reports an age as of when the metrics were published; a process suspended for an hour still reads
//! milliseconds. We keep the instant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;

use crate::types::PeerNode;

/// The announcement of a leader that is about to step down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Goodbye {
    /// The departing leader.
    pub(crate) leader: MemberId,
    /// The member that should stand for election first.
    pub(crate) heir: Option<MemberId>,
}

/// The time of the last contact with the leader, and its announcements.
#[derive(Default)]
pub(crate) struct LeaderContact {
    heard: Mutex<Option<Instant>>,
    current: Mutex<Option<Instant>>,
    isolated: Mutex<Option<MemberId>>,
    leaving: Mutex<Option<Goodbye>>,
    goodbye: Notify,
    removed: Notify,
}

impl LeaderContact {
    /// When this member last accepted a message from the leader.
    pub(crate) fn heard(&self) -> Option<Instant> {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When the local registry last included everything that a leader with a quorum had committed.
    pub(crate) fn current(&self) -> Option<Instant> {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the local registry included everything committed at that moment.
    pub(crate) fn record_current(&self, at: Instant) {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        *current = current.max(Some(at));
    }

    /// The leader, if it has last said that it has lost its quorum.
    pub(crate) fn isolated(&self) -> Option<MemberId> {
        *self.isolated.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records whether a leader says that it has lost its quorum.
    pub(crate) fn record_isolation(&self, leader: MemberId, is_isolated: bool) {
        let mut isolated = self.isolated.lock().unwrap_or_else(PoisonError::into_inner);
        *isolated = is_isolated.then_some(leader);
    }

    /// Waits until a leader announces its departure.
    pub(crate) async fn goodbye(&self) -> Goodbye {
        loop {
            let leaving = self
                .leaving
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take();
            if let Some(goodbye) = leaving {
                return goodbye;
            }
            self.goodbye.notified().await;
        }
    }

    /// Records a leader's announcement that it is about to step down.
    pub(crate) fn record_goodbye(&self, goodbye: Goodbye) {
        *self.leaving.lock().unwrap_or_else(PoisonError::into_inner) = Some(goodbye);
        self.goodbye.notify_one();
    }

    /// Waits until a leader reports that it has removed this member.
    pub(crate) async fn removal(&self) {
        self.removed.notified().await;
    }

    /// Records a leader's report that it has removed this member.
    pub(crate) fn record_removal(&self) {
        self.removed.notify_one();
    }

    /// Records that this member has just accepted a message from the leader.
    pub(crate) fn record_contact(&self) {
        let now = tokio::time::Instant::now().into_std();
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
    }
}

/// The last messages from this leader to each member.
#[derive(Debug, Default)]
pub(crate) struct QuorumContact(Mutex<BTreeMap<MemberId, Last>>);

#[derive(Debug, Default)]
struct Last {
    /// When the last message was sent that the member has accepted.
    accepted: Option<Instant>,
    /// Whether a later one was not answered.
    missed: bool,
}

impl QuorumContact {
    /// Records that a member has accepted a message that was sent at that moment.
    pub(crate) fn accepted(&self, member: MemberId, sent: Instant) {
        let mut members = self.members();
        let last = members.entry(member).or_default();
        last.accepted = last.accepted.max(Some(sent));
        last.missed = false;
    }

    /// Records that a member has not answered a message.
    pub(crate) fn missed(&self, member: MemberId) {
        self.members().entry(member).or_default().missed = true;
    }

    /// Whether a member has not answered the last message. Tells so once for each message.
    pub(crate) fn take_missed(&self, member: MemberId) -> bool {
        let mut members = self.members();
        let last = members.get_mut(&member);
        last.is_some_and(|last| std::mem::take(&mut last.missed))
    }

    /// Forgets the members that have left the cluster.
    pub(crate) fn keep(&self, nodes: &BTreeMap<MemberId, PeerNode>) {
        self.members()
            .retain(|member, _| nodes.contains_key(member));
    }

    /// When a member was last sent a message that it accepted.
    pub(crate) fn last_accepted(&self, member: MemberId) -> Option<Instant> {
        self.members().get(&member)?.accepted
    }

    /// The longest time for which this leader may have been without a quorum; `None` if it never
    /// had one.
    pub(crate) fn age(&self, me: MemberId, configs: &[BTreeSet<MemberId>]) -> Option<Duration> {
        // A joint configuration needs a majority of each voter set.
        let ages = configs.iter().map(|voters| self.age_among(me, voters));
        ages.max_by_key(|age| age.unwrap_or(Duration::MAX))?
    }

    fn age_among(&self, me: MemberId, voters: &BTreeSet<MemberId>) -> Option<Duration> {
        let members = self.members();
        let mut ages: Vec<Duration> = voters
            .iter()
            .filter_map(|voter| match *voter == me {
                true => Some(Duration::ZERO),
                false => Some(members.get(voter)?.accepted?.elapsed()),
            })
            .collect();
        ages.sort_unstable();
        ages.get(voters.len() / 2).copied()
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<MemberId, Last>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether this member has given up its leadership.
#[derive(Debug, Default)]
pub(crate) struct Resignation {
    is_silent: AtomicBool,
    stands_last: Period,
}

/// Some time from now.
#[derive(Debug, Default)]
struct Period(Mutex<Option<Instant>>);

impl Period {
    fn begin(&self, duration: Duration) {
        let end = Instant::now().checked_add(duration);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = end;
    }

    fn lasts(&self) -> bool {
        let end = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        end.is_some_and(|end| Instant::now() < end)
    }
}

impl Resignation {
    /// Stops all AppendEntries and snapshots. Stopping only the heartbeats would not be enough: openraft repeats
    /// entries that were not acknowledged, and each of them counts as a heartbeat.
    pub(crate) fn begin(&self) {
        self.is_silent.store(true, Ordering::Release);
    }

    /// Sends them again: another member leads, or none wants to.
    pub(crate) fn end(&self) {
        self.is_silent.store(false, Ordering::Release);
    }

    /// Whether this leader sends no AppendEntries.
    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Acquire)
    }

    /// Lets all other voters stand for election before this member.
    pub(crate) fn stand_last_for(&self, duration: Duration) {
        self.stands_last.begin(duration);
    }

    /// Whether all other voters stand first.
    pub(crate) fn stands_last(&self) -> bool {
        self.stands_last.lasts()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_message_is_reported_once() {
        let contact = QuorumContact::default();
        assert!(!contact.take_missed(2));
        contact.missed(2);
        assert!(!contact.take_missed(3));
        assert_eq!([(); 2].map(|()| contact.take_missed(2)), [true, false]);
        contact.missed(2);
        contact.accepted(2, Instant::now());
        assert!(!contact.take_missed(2), "it has answered since");
    }

    #[test]
    fn the_slowest_member_of_the_best_majority_counts() {
        let contact = QuorumContact::default();
        let age = |voters: &[MemberId]| contact.age_among(1, &voters.iter().copied().collect());
        assert_eq!(age(&[1]), Some(Duration::ZERO));
        assert_eq!(age(&[1, 2, 3]), None);
        let (hour, minute) = (Duration::from_secs(3600), Duration::from_secs(60));
        let now = Instant::now() + hour;
        let ago = |age: Duration| now.checked_sub(age + hour).unwrap();
        contact.accepted(2, ago(hour));
        assert!(age(&[1, 2, 3]).unwrap() >= hour);
        assert_eq!(age(&[1, 2, 3, 4, 5]), None);
        contact.accepted(3, ago(minute));
        // Answers may arrive out of order.
        contact.accepted(3, ago(hour));
        assert!((minute..hour).contains(&age(&[1, 2, 3]).unwrap()));
        assert!(age(&[1, 2, 3, 4, 5]).unwrap() >= hour);
        // A leader that is no longer a voter does not count.
        assert!(age(&[2, 3]).unwrap() >= hour);
    }
}
