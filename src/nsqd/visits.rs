//! Visits the nsqds' HTTP ports, unless the member has `--repair-channels=off`. A visit has one of four purposes:
//!
//! - `repair` gives a topic its channels.
//! - `adoption` adds this member to the lookupds of an nsqd whose members are all away, and withdraws it again.
//! - `member_deletions` decides whether a channel that an nsqd has unregistered was deleted there for good. PURE.
//! - `restarted` finds the nsqds that have restarted while no member ran.
//!
//! They share these parts:
//!
//! - `scheduler` decides when to visit which nsqd, and `visit` carries out one of its visits.
//! - `connector` chooses the address of an nsqd, and connects there.
//! - `environment` is all that the visits need of a member that serves its registry. `live` implements it, and the tests simulate it.
//!
//! This file shares the scheduler between the connections and the visits. Lock order: the scheduler, then the owner.
//!
//! A member never deletes or empties anything on an nsqd, and creates no topic there.

mod adoption;
mod connector;
mod environment;
pub(crate) mod live;
mod member_deletions;
pub(crate) mod repair;
pub(crate) mod restarted;
mod scheduler;
mod visit;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::LogRateLimiter;
use tokio::sync::{Notify, RwLock, Semaphore, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::api::{RepairStatus, UnreachableNsqd};
use crate::metrics::{Metrics, RepairCounts};
use crate::nsqd::owner::SessionId;
use adoption::Candidates;
use environment::Environment;
use repair::{pause_file, slow_pauses};
pub(crate) use scheduler::Target;
use scheduler::{Scheduler, Time};

/// The longest time between two looks at the schedule. Only work that is due sooner has to wake the loop.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping member waits for the repairs that have paused a topic.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// How many unreachable nsqds the status names.
const MAX_NAMED_NSQDS: usize = 100;

/// The visits of one member.
pub(crate) struct Visits<E = live::LiveEnvironment> {
    environment: E,
    scheduler: Mutex<Scheduler>,
    /// Never locked together with the scheduler.
    candidates: Mutex<Candidates>,
    /// Wakes the loop that starts visits.
    schedule_changed: Notify,
    /// The revision of the notes in the scheduler, and of those that the environment was last asked to store.
    noted: watch::Sender<u64>,
    saved: watch::Sender<u64>,
    /// Each repair or adoption holds a read lock while it changes an nsqd, and a stopping member takes the write lock.
    changes: RwLock<()>,
    slow_pause_permits: Semaphore,
    started_at: Instant,
    metrics: Arc<Metrics>,
    warnings: LogRateLimiter,
}

impl<E> std::fmt::Debug for Visits<E> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Visits")
    }
}

impl<E: Environment> Visits<E> {
    /// `seed` decides the order in which the topics of an nsqd are repaired.
    pub(crate) fn new(
        environment: E,
        max_visits: usize,
        seed: u64,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        environment.set_adopts(true);
        Arc::new(Visits {
            environment,
            scheduler: Mutex::new(Scheduler::new(max_visits, seed)),
            candidates: Mutex::default(),
            schedule_changed: Notify::new(),
            noted: watch::Sender::new(0),
            saved: watch::Sender::new(0),
            changes: RwLock::new(()),
            slow_pause_permits: Semaphore::new(
                max_visits.div_ceil(slow_pauses::SLOW_SHARE_DIVISOR),
            ),
            started_at: Instant::now(),
            metrics,
            warnings: LogRateLimiter::default(),
        })
    }

    /// Handles IDENTIFY.
    pub(crate) fn open(&self, session: SessionId, target: Target) {
        self.mark_if_adopted(&target.producer_id());
        self.update(|scheduler, now| scheduler.open(now, session, target));
    }

    /// Handles UNREGISTER, before the owner does.
    pub(crate) fn unregister(&self, session: SessionId, topic: &str, channel: Option<&str>) {
        self.update(|scheduler, now| scheduler.unregister(now, session, topic, channel));
    }

    /// Handles PING, after the owner has.
    pub(crate) fn ping(&self, session: SessionId) {
        let channels = self.environment.take_channels_to_check(session);
        if !channels.is_empty() {
            self.update(|scheduler, now| scheduler.check_deletions(now, session, channels));
        }
    }

    /// Handles the end of a session, before the owner does.
    pub(crate) fn close(&self, session: SessionId) {
        if let Some(id) = self.update(|scheduler, _| scheduler.close(session)) {
            self.mark_if_adopted(&id);
        }
    }

    /// Visits nsqds for as long as the member runs.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.start_visits(),
            self.watch_queue(),
            self.watch_gaps(),
            self.save_pauses(),
            self.adopt_nsqds()
        );
    }

    /// Gives the repairs in progress time to unpause their topics, and to drop their notes.
    pub(crate) async fn stop(&self) {
        self.update(|scheduler, _| scheduler.stop());
        drop(timeout(STOP_TIMEOUT, self.changes.write()).await);
        self.wait_until_saved().await;
        for note in self.scheduler.lock().pause_notes() {
            pause_file::warn_of_pause(
                &note,
                "this member stops, and finishes the repair only at its next start",
            );
        }
    }

    pub(crate) fn counts(&self) -> RepairCounts {
        let withheld = self
            .environment
            .read_owner(|owner, _| owner.count_withheld());
        self.scheduler.lock().counts(withheld)
    }

    pub(crate) fn count_unreachable(&self) -> usize {
        self.scheduler.lock().failures().count()
    }

    pub(crate) fn status(&self) -> RepairStatus {
        let counts = self.counts();
        let scheduler = self.scheduler.lock();
        let unreachable = scheduler
            .failures()
            .take(MAX_NAMED_NSQDS)
            .map(|(target, reason)| UnreachableNsqd {
                nsqd: target.nsqd.address(),
                reason: reason.into(),
            });
        RepairStatus {
            withheld_registrations: counts.withheld,
            paused_topics: counts.paused_topics,
            unchecked_nsqds: counts.unchecked_nsqds,
            unreachable_nsqds: counts.unreachable_nsqds,
            unreachable: unreachable.collect(),
        }
    }

    fn now(&self) -> Time {
        self.started_at.elapsed()
    }

    /// Calls the scheduler, and carries out what follows from the call.
    fn update<T>(&self, change: impl FnOnce(&mut Scheduler, Time) -> T) -> T {
        let mut scheduler = self.scheduler.lock();
        let next_visit = scheduler.next_visit_at();
        let result = change(&mut scheduler, self.now());
        if scheduler.next_visit_at() != next_visit {
            self.schedule_changed.notify_one();
        }
        let revision = scheduler.pause_revision();
        self.noted
            .send_if_modified(|known| std::mem::replace(known, revision) != revision);
        result
    }

    async fn start_visits(self: &Arc<Self>) {
        let mut visits = JoinSet::new();
        loop {
            while let Some(visit) = self.update(Scheduler::start_visit) {
                visits.spawn(visit::run(self.clone(), visit));
            }
            let next_visit = self.scheduler.lock().next_visit_at();
            let idle = next_visit.map_or(MAX_IDLE_INTERVAL, |at| at.saturating_sub(self.now()));
            tokio::select! {
                biased;
                Some(ended) = visits.join_next() => resume_panic(ended),
                () = self.schedule_changed.notified() => {}
                () = sleep(idle.min(MAX_IDLE_INTERVAL)) => {}
            }
        }
    }
}

/// Stops the member if a visit has panicked. Its nsqd would never be visited, or listed, again.
fn resume_panic(ended: Result<(), JoinError>) {
    if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
        std::panic::resume_unwind(panic);
    }
}

#[cfg(test)]
mod tests;
