//! Defines the interface to this member's sessions, which propose events and are notified of applied events.
//!
//! The component that tracks the sessions, their *owner*, is outside this crate, in `src/nsqd/`. It compares what the
//! sessions want with what the registry records. The batcher requests the difference from the owner, and the state
//! machine tells the owner what was applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftlookupd_storage::event::{Event, Refusal};
use raftlookupd_storage::registry::db::{Notification, RegistrationDb};
use raftlookupd_storage::registry::values::{MemberId, ProducerId, UnixMillis};
use tokio::sync::Notify;

/// The nsqds that have no session, each with the time at which its last session ended.
pub type DisconnectTimes = BTreeMap<Arc<ProducerId>, UnixMillis>;

/// Processes of other members, each named by the time of its start.
pub type StartTimes = BTreeSet<UnixMillis>;

/// What this member knows of the processes of the other members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerProcesses {
    /// The processes that the data path knew when this one started.
    pub inherited: StartTimes,
    /// Those of them that this process has verified again. Copies of data paths, single members and members that have all
    /// restarted find none.
    pub kept_running: StartTimes,
    /// When each process that this one has verified was started, on that process's own wall clock.
    pub started_at: BTreeMap<MemberId, UnixMillis>,
}

/// The space left in a batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchBudget {
    /// The position in the batch of the next event.
    pub first_position: usize,
    /// The number of events that still fit.
    pub max_events: usize,
    /// The approximate total size that the names in these events may have.
    pub max_bytes: usize,
    /// Whether the member is read-only, and accepts only events that unlist an nsqd or one of its names.
    pub removals_only: bool,
}

/// Tracks the sessions of one member.
///
/// Each call receives the current registry: no entry is applied between a change of the registry and the call that
/// reports the change.
pub trait SessionOwner: Send {
    /// Restores the disconnects that an earlier process of this member could not commit. Called before
    /// the registry is served.
    fn restore_disconnects(&mut self, _disconnects: DisconnectTimes) {}

    /// Returns the nsqds whose last session has ended, but whose disconnect is not committed yet.
    fn uncommitted_disconnects(&self) -> DisconnectTimes {
        DisconnectTimes::new()
    }

    /// The registry has loaded. Sessions that are already open stay open.
    fn on_loaded(&mut self, member: MemberId, incarnation: u64, db: &RegistrationDb);

    /// A snapshot has replaced the registry. The skipped events are unknown, so this is like a restart: sessions end,
    /// and everything recorded belongs to earlier incarnations.
    fn on_replaced(&mut self, member: MemberId, incarnation: u64, db: &RegistrationDb);

    /// Returns the events for the batch with this sequence number. The result is empty if there is nothing to propose.
    fn propose(
        &mut self,
        incarnation: u64,
        sequence: u64,
        now: UnixMillis,
        budget: BatchBudget,
        db: &RegistrationDb,
    ) -> Vec<Event>;

    /// Whether there is more to propose, even though the last call returned nothing.
    fn has_more(&self) -> bool;

    /// Whether an event that the owner has added to the batch in flight is no longer wanted. The batcher then leaves it
    /// out of retries, and the registry reports it as refused, unless an earlier attempt was committed.
    fn is_obsolete(&self, _event: &Event) -> bool {
        false
    }

    /// A deletion of this topic is about to be proposed, so it follows all REGISTERs that have arrived until now.
    fn begin_topic_deletion(&mut self, _topic: &str) {}

    /// Checks whether a REGISTER that has its response is still on its way to the log, and would undo a deletion of this
    /// name. REGISTERs are numbered, and only those up to `through` count. If there is one, returns the `through` for the
    /// next call, which leaves out the REGISTERs that arrive from now on.
    fn undecided_registers(
        &self,
        _topic: &str,
        _channel: Option<&str>,
        _through: u64,
    ) -> Option<u64> {
        None
    }

    /// The batch is committed, and the registry has refused the listed events. The batch may not be applied locally
    /// yet.
    fn on_committed(&mut self, incarnation: u64, sequence: u64, refused: &[(u32, Refusal)]);

    /// Entries were applied locally, with these effects on this member. Returns whether there is something to propose
    /// now.
    fn on_applied(&mut self, notifications: Vec<Notification>, db: &RegistrationDb) -> bool;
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
    fn on_loaded(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn on_replaced(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn has_more(&self) -> bool {
        false
    }
    fn propose(
        &mut self,
        _: u64,
        _: u64,
        _: UnixMillis,
        _: BatchBudget,
        _: &RegistrationDb,
    ) -> Vec<Event> {
        Vec::new()
    }
    fn on_committed(&mut self, _: u64, _: u64, _: &[(u32, Refusal)]) {}
    fn on_applied(&mut self, _: Vec<Notification>, _: &RegistrationDb) -> bool {
        false
    }
}
