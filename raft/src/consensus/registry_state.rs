//! Holds the registry in memory, with the state hashes after the latest entries, by which members are compared. The
//! state machine changes the registry; all other components read it, or watch a topic for changes. Without watchers,
//! notifications cost one atomic load per applied step.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use raftlookupd_storage::histogram::{Histogram, LATENCY_BUCKETS_MICROS};
use raftlookupd_storage::registry::db::{RegistrationDb, StepResult};
use tokio::sync::watch;

use crate::types::LogId;

/// The last applied log entry, and the state hash at that point.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct AppliedPoint {
    pub(crate) log_id: Option<LogId>,
    pub(crate) state_hash: u128,
}

/// The registry, shared by the state machine and all readers.
pub(crate) struct RegistryState {
    db: RwLock<RegistrationDb>,
    applied: watch::Receiver<AppliedPoint>,
    /// Time to apply each entry, in microseconds.
    applications: Histogram,
    trail: Mutex<Trail>,
    watched: Arc<Watched>,
    /// The last incarnation under which this process has proposed anything.
    proposed: AtomicU64,
    diverged: AtomicBool,
}

impl RegistryState {
    /// Creates the shared registry; `applied` reports the position of its state machine.
    pub(crate) fn new(db: RegistrationDb, applied: watch::Receiver<AppliedPoint>) -> Self {
        RegistryState {
            db: RwLock::new(db),
            applied,
            applications: Histogram::new(LATENCY_BUCKETS_MICROS),
            trail: Mutex::default(),
            watched: Arc::default(),
            proposed: AtomicU64::new(0),
            diverged: AtomicBool::new(false),
        }
    }

    /// Records that this process proposes under an incarnation of its member from now on.
    pub(crate) fn proposes_under(&self, incarnation: u64) {
        self.proposed.store(incarnation, Ordering::Release);
    }

    /// Whether this process has proposed anything under this incarnation.
    pub(crate) fn has_proposed_under(&self, incarnation: u64) -> bool {
        self.proposed.load(Ordering::Acquire) == incarnation
    }

    /// Runs a query. It must be short: it blocks the state machine, and with it all other readers.
    pub(crate) fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        // A panicking reader leaves the registry unchanged; a panicking writer stops the node.
        query(&self.db.read())
    }

    pub(crate) fn write<T>(&self, change: impl FnOnce(&mut RegistrationDb) -> T) -> T {
        change(&mut self.db.write())
    }

    /// Subscribes to changes of a topic, or of the list of topics.
    pub(crate) fn watch(&self, topic: Option<&str>) -> Watch {
        self.watched.watch(topic)
    }

    /// Wakes the tasks that wait for something that an applied step may have changed.
    pub(crate) fn wake(&self, step: &StepResult) {
        if !self.watched.is_idle() {
            self.read(|db| self.watched.applied(step, db));
        }
    }

    /// Wakes all tasks that wait for a change, after the registry was replaced.
    pub(crate) fn wake_all(&self) {
        self.watched.replaced();
    }

    /// Returns the histogram of the time to apply an entry.
    pub(crate) fn applications(&self) -> &Histogram {
        &self.applications
    }

    /// The last entry that is applied completely. A query may already see parts of the next one.
    pub(crate) fn point(&self) -> AppliedPoint {
        *self.applied.borrow()
    }

    /// Records the state hash at this point, for comparisons with other members.
    pub(crate) fn note(&self, point: AppliedPoint) {
        let index = point.log_id.map_or(0, |id| id.index);
        self.trail.lock().note(index, point.state_hash);
    }

    /// Returns whether the local state hash after this entry equals `state_hash`; `None` if it is no longer in the
    /// history.
    pub(crate) fn agrees(&self, index: u64, state_hash: u128) -> Option<bool> {
        self.trail.lock().agrees(index, state_hash)
    }

    /// Whether the comparisons have shown that this registry has diverged from the cluster's.
    pub(crate) fn is_diverged(&self) -> bool {
        self.diverged.load(Ordering::Relaxed)
    }

    /// Records the result of the comparisons. Returns whether it has changed.
    pub(crate) fn set_diverged(&self, diverged: bool) -> bool {
        self.diverged.swap(diverged, Ordering::Relaxed) != diverged
    }

    /// The index of the last applied entry; 0 if there is none.
    pub(crate) fn applied(&self) -> u64 {
        self.applied_log_id().map_or(0, |id| id.index)
    }

    pub(crate) fn applied_log_id(&self) -> Option<LogId> {
        self.point().log_id
    }

    /// Waits until the index is applied. Returns `false` if the state machine has stopped.
    pub(crate) async fn wait_applied(&self, index: u64) -> bool {
        let mut applied = self.applied.clone();
        let reaches = |applied: &AppliedPoint| applied.log_id.map_or(0, |id| id.index) >= index;
        applied.wait_for(reaches).await.is_ok()
    }
}

/// One entry is in flight at a time, so members that keep up are only a few entries apart.
const TRAIL_LENGTH: usize = 256;

/// Pairs of log index and state hash, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Trail(VecDeque<(u64, u128)>);

impl Trail {
    /// Records the state hash after the entry at `index`.
    pub(crate) fn note(&mut self, index: u64, state_hash: u128) {
        if self.0.len() == TRAIL_LENGTH {
            self.0.pop_front();
        }
        self.0.push_back((index, state_hash));
    }

    /// Returns whether the state hash after this entry equals `state_hash`; `None` if it is not in the history.
    pub(crate) fn agrees(&self, index: u64, state_hash: u128) -> Option<bool> {
        let mut newest_first = self.0.iter().rev();
        let (_, ours) = newest_first.find(|(noted, _)| *noted == index)?;
        Some(*ours == state_hash)
    }
}

/// The subscriptions to topics and to the list of topics.
#[derive(Debug, Default)]
pub(crate) struct Watched {
    /// The number of [`TopicWatch`]es. A task that is counted too late for a step reads the registry after that step,
    /// because the registry's lock orders the two.
    watches: AtomicUsize,
    names: Mutex<Names>,
}

/// The channels carry no values, only versions.
#[derive(Debug, Default)]
struct Names {
    /// Only topics that a task waits for.
    topics: HashMap<Arc<str>, watch::Sender<()>>,
    /// The list of topics.
    list: watch::Sender<()>,
}

/// A subscription to changes of a topic, or of the list of topics.
#[derive(Debug)]
pub struct Watch {
    watched: Arc<Watched>,
    topic: Option<Arc<str>>,
    changes: watch::Receiver<()>,
}

impl Watched {
    /// Subscribes to changes of this topic, or of the list of topics.
    pub(crate) fn watch(self: &Arc<Self>, topic: Option<&str>) -> Watch {
        let topic: Option<Arc<str>> = topic.map(Arc::from);
        let mut names = self.names.lock();
        self.watches.fetch_add(1, Ordering::Relaxed);
        let changes = match &topic {
            Some(topic) => names.topics.entry(topic.clone()).or_default().subscribe(),
            None => names.list.subscribe(),
        };
        drop(names);
        Watch {
            watched: self.clone(),
            topic,
            changes,
        }
    }

    /// Whether no task waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.watches.load(Ordering::Relaxed) == 0
    }

    /// Wakes the tasks that wait for something that this step may have changed.
    pub(crate) fn applied(&self, step: &StepResult, db: &RegistrationDb) {
        let names = self.names.lock();
        db.for_each_affected_watcher(&step.changes, &step.invalidations, &names.topics, |topic| {
            topic.send_replace(());
        });
        if db.changes_topic_list(&step.changes) {
            names.list.send_replace(());
        }
    }

    /// Wakes all tasks: the registry was replaced.
    pub(crate) fn replaced(&self) {
        let names = self.names.lock();
        for one in names.topics.values().chain([&names.list]) {
            one.send_replace(());
        }
    }
}

impl Watch {
    /// Resolves when something may have changed since the last call, or since the start. Read the
    /// registry afterwards: several changes may be reported as one, but never too early.
    pub async fn changed(&mut self) {
        // The sender exists as long as this receiver.
        if self.changes.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut names = self.watched.names.lock();
        self.watched.watches.fetch_sub(1, Ordering::Relaxed);
        if let Some(topic) = &self.topic {
            let others = names
                .topics
                .get(topic)
                .map_or(0, watch::Sender::receiver_count);
            if others <= 1 {
                names.topics.remove(topic);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
    use raftlookupd_storage::registry::db::ProposalApplier;

    use super::*;
    use crate::testing::create;

    #[test]
    fn the_last_entries_are_remembered() {
        let mut trail = Trail::default();
        assert_eq!(trail.agrees(1, 0), None);
        for index in 1..=1_000 {
            trail.note(index, u128::from(index) * 7);
        }
        assert_eq!(trail.agrees(1_000, 7_000), Some(true));
        assert_eq!(trail.agrees(999, 7_000), Some(false));
        assert_eq!(trail.agrees(745, 5_215), Some(true));
        assert_eq!(trail.agrees(744, 5_208), None);
        assert_eq!(trail.agrees(1_001, 7_007), None);
    }

    fn apply(db: &mut RegistrationDb, watched: &Watched, sequence: u64, event: Event) {
        let batch = MemberBatch {
            member: 1,
            incarnation: 1,
            sequence,
            at: 1,
            events: vec![event],
        };
        let proposal = Proposal {
            batches: vec![batch],
            leader_events: Vec::new(),
        };
        let step = ProposalApplier::new(&proposal, None).step(db).unwrap();
        assert!(step.is_last);
        watched.applied(&step, db);
    }

    fn is_woken(watch: &mut Watch) -> bool {
        let changed = std::pin::pin!(watch.changed());
        changed.poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(())
    }

    #[test]
    fn only_watchers_of_what_changed_are_woken() {
        let (watched, mut db) = (Arc::new(Watched::default()), RegistrationDb::new());
        assert!(watched.is_idle());
        let mut orders = watched.watch(Some("orders"));
        let mut again = watched.watch(Some("orders"));
        let mut mails = watched.watch(Some("mails"));
        let mut list = watched.watch(None);
        apply(&mut db, &watched, 1, create("orders"));
        assert!(is_woken(&mut orders) && is_woken(&mut again) && is_woken(&mut list));
        assert!(!is_woken(&mut orders), "it is woken once");
        assert!(!is_woken(&mut mails));
        let channel = Event::CreateChannel {
            topic: "orders".into(),
            channel: "billing".into(),
        };
        apply(&mut db, &watched, 2, channel);
        assert!(is_woken(&mut orders) && !is_woken(&mut list));
        watched.replaced();
        for watch in [&mut orders, &mut again, &mut mails, &mut list] {
            assert!(is_woken(watch));
        }
    }

    #[test]
    fn nothing_is_kept_for_topics_that_are_no_longer_watched() {
        let watched = Arc::new(Watched::default());
        let [first, mut second] = [(); 2].map(|()| watched.watch(Some("orders")));
        drop(first);
        watched.replaced();
        assert!(is_woken(&mut second));
        drop(second);
        assert!(watched.is_idle() && watched.names.lock().topics.is_empty());
    }
}
