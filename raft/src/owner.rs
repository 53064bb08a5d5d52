//! Defines the interface to this member's sessions, which propose events and are notified of applied events.
//!
//! The component that tracks the sessions, their *owner*, is outside this crate, in `src/nsqd/`. It compares what the
//! sessions want with what the registry records. The batcher requests the difference from the owner, and the state
//! machine tells the owner what was applied.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftlookupd_storage::event::{Event, Refusal};
use raftlookupd_storage::registry::db::{Note, RegistrationDb};
use raftlookupd_storage::registry::values::{MemberId, ProducerId, UnixMillis};
use tokio::sync::Notify;

/// The nsqds that have no session, each with the time at which its last session ended.
pub type Departed = BTreeMap<Arc<ProducerId>, UnixMillis>;

/// The space left in a batch.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    /// The position in the batch of the next event.
    pub first: usize,
    /// The number of events that still fit.
    pub events: usize,
    /// The approximate total size that the names in these events may have.
    pub bytes: usize,
    /// Whether the member is read-only, and accepts only events that unlist an nsqd or one of its names.
    pub removals_only: bool,
}

/// Tracks the sessions of one member.
///
/// Each call receives the current registry: no entry is applied between a change of the registry and the call that
/// reports the change.
pub trait SessionOwner: Send {
    /// Restores the disconnects that an earlier process of this member could not commit. Called before
    /// [`on_loaded`](Self::on_loaded).
    fn remember(&mut self, _departed: Departed) {}

    /// Returns the nsqds whose last session has ended, but whose disconnect is not committed yet.
    fn departed(&self) -> Departed {
        Departed::new()
    }

    /// The registry has loaded. Sessions that are already open stay open.
    fn loaded(&mut self, member: MemberId, incarnation: u64, db: &RegistrationDb);

    /// A snapshot has replaced the registry. The skipped events are unknown, so this is like a restart: sessions end,
    /// and everything recorded belongs to earlier incarnations.
    fn replaced(&mut self, member: MemberId, incarnation: u64, db: &RegistrationDb);

    /// Returns the events for the batch with this sequence number. The result is empty if there is nothing to propose.
    fn propose(
        &mut self,
        incarnation: u64,
        sequence: u64,
        now: UnixMillis,
        room: Room,
        db: &RegistrationDb,
    ) -> Vec<Event>;

    /// Whether there is more to propose, even though the last call returned nothing.
    fn has_more(&self) -> bool;

    /// The batch is committed, and the registry has refused the listed events. The batch may not be applied locally
    /// yet.
    fn committed(&mut self, incarnation: u64, sequence: u64, refused: &[(u32, Refusal)]);

    /// Entries were applied locally, with these effects on this member. Returns whether there is something to propose
    /// now.
    fn applied(&mut self, notes: Vec<Note>, db: &RegistrationDb) -> bool;
}

/// An owner shared between threads. Always lock it before the registry, never after.
#[derive(Clone)]
pub struct SharedOwner {
    owner: Arc<Mutex<dyn SessionOwner>>,
    waker: Arc<Notify>,
}

impl SharedOwner {
    /// Wraps an owner, of which the caller may keep a reference. `waker` is notified whenever there is something to
    /// propose.
    pub fn new(owner: Arc<Mutex<dyn SessionOwner>>, waker: Arc<Notify>) -> Self {
        SharedOwner { owner, waker }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, dyn SessionOwner + 'static> {
        self.owner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn waker(&self) -> &Arc<Notify> {
        &self.waker
    }
}

impl Default for SharedOwner {
    /// The owner of a member without sessions.
    fn default() -> Self {
        SharedOwner::new(Arc::new(Mutex::new(NoSessions)), Arc::default())
    }
}

impl std::fmt::Debug for SharedOwner {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("SharedOwner")
    }
}

/// An owner without sessions.
struct NoSessions;

impl SessionOwner for NoSessions {
    fn loaded(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn replaced(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn has_more(&self) -> bool {
        false
    }
    fn propose(
        &mut self,
        _: u64,
        _: u64,
        _: UnixMillis,
        _: Room,
        _: &RegistrationDb,
    ) -> Vec<Event> {
        Vec::new()
    }
    fn committed(&mut self, _: u64, _: u64, _: &[(u32, Refusal)]) {}
    fn applied(&mut self, _: Vec<Note>, _: &RegistrationDb) -> bool {
        false
    }
}

/// How long an nsqd has to reconnect after its last session has ended or its member has restarted. nsqd 1.3.0 notices a
/// closed connection at its next PING and reconnects at the following PING. That took 29 s when measured, and takes
/// longer if other lookupds are slow.
const GRACE: Duration = Duration::from_secs(45);

/// A longer gap between two checks means that the process was suspended, and counts as time without a quorum.
const SUSPENDED: Duration = Duration::from_millis(2_500);

/// Computes the start of the reconnect grace period that ends now. PURE.
///
/// Only time with a quorum counts, because without a quorum no member can record that an nsqd has reconnected.
#[derive(Debug, Default)]
pub struct GracePeriod {
    /// The intervals without a quorum within the grace period, oldest first.
    outages: VecDeque<Range<Duration>>,
    checked: Duration,
}

impl GracePeriod {
    /// Records whether there is a quorum, and returns how long ago the grace period began: an nsqd that disconnected
    /// earlier has had enough time to reconnect. Returns `None` if this process has not had a quorum for long enough.
    /// `now` is the time since a fixed point in the life of the process.
    pub fn check(&mut self, now: Duration, has_quorum: bool) -> Option<Duration> {
        let checked = std::mem::replace(&mut self.checked, now);
        if !has_quorum || now.saturating_sub(checked) > SUSPENDED {
            match self.outages.back_mut() {
                Some(last) if last.end == checked => last.end = now,
                _ => self.outages.push_back(checked..now),
            }
        }
        let (mut begun, mut left) = (now, GRACE);
        for outage in self.outages.iter().rev() {
            let counted = begun.saturating_sub(outage.end);
            if counted >= left {
                break;
            }
            left -= counted;
            begun = outage.start;
        }
        let begun = begun.checked_sub(left)?;
        // This bounds the number of outages, because a check with a quorum lies between any two.
        self.outages.retain(|outage| outage.end > begun);
        Some(now.saturating_sub(begun))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks once a second. `outages` are seconds without a quorum.
    fn length_at(end: u64, outages: &[(u64, u64)]) -> Option<u64> {
        let mut period = GracePeriod::default();
        let mut length = None;
        for second in 0..=end {
            let has_quorum = !outages
                .iter()
                .any(|(from, to)| (*from..*to).contains(&second));
            length = period.check(Duration::from_secs(second), has_quorum);
            assert!(period.outages.len() <= 45);
        }
        length.map(|length| length.as_secs())
    }

    #[test]
    fn time_without_a_quorum_does_not_count() {
        assert_eq!(length_at(44, &[]), None);
        assert_eq!(length_at(45, &[]), Some(45));
        assert_eq!(length_at(500, &[]), Some(45));
        // An outage is counted from the check before its first second.
        assert_eq!(length_at(100, &[(70, 80)]), Some(55));
        assert_eq!(
            length_at(100, &[(60, 61), (70, 80), (99, 101)]),
            Some(45 + 1 + 10 + 2)
        );
        assert_eq!(length_at(100, &[(54, 55)]), Some(45));
        assert_eq!(length_at(30, &[(0, 30)]), None);
        assert_eq!(length_at(73, &[(0, 30)]), None);
        assert_eq!(length_at(75, &[(0, 31)]), Some(45));
    }

    #[test]
    fn a_suspended_process_gives_nobody_time() {
        let mut period = GracePeriod::default();
        assert_eq!(period.check(Duration::from_secs(3600), true), None);
        for second in 3601..3645 {
            assert_eq!(period.check(Duration::from_secs(second), true), None);
        }
        let length = period.check(Duration::from_secs(3645), true);
        assert_eq!(length, Some(GRACE));
    }
}
