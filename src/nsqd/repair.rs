//! Gives the topics on nsqds their channels, unless the member has `--repair-channels=off`.
//!
//! nsqd accepts messages before it has greeted its lookupds, and until then it creates topics without asking for their
//! channels. The messages wait in the topic, and are lost to the other channels only when a lookup sends the first
//! consumer there. So this member *withholds* the REGISTER of a topic without a channel until the topic has the *durable*
//! (not ephemeral) channels of the registry. It delays the listing, and never the nsqd. It also closes *gaps*: declared
//! channels that an nsqd lacks although it has their topic.
//!
//! - `rules` decides whether a REGISTER is withheld, and which channels a topic gets. The owner holds what is withheld.
//! - `retirement` decides whether a channel that an nsqd has unregistered was retired, so that the owner deletes it. PURE.
//! - `scheduler` decides when to visit which nsqd. PURE.
//! - `visit` repairs the topics of one nsqd, and `slow_pauses` limits how many visits wait for a busy one.
//! - `adoption` adds this member to the lookupds of an nsqd whose members are all away, and withdraws it again.
//! - `registry` finds the channels of a topic, and the gaps.
//! - `emptied` finds the nsqds that have lost their disks while no member ran.
//! - `warnings` tells operators at which members repairs are off or fail. PURE.
//! - `environment` is all that the repair needs of the rest of the member. `live` implements it with the help of
//!   `address` and `pause_file`, and the tests simulate it.
//!
//! This file shares the scheduler between the connections and the visits. Lock order: the scheduler, then the owner.
//!
//! # Invariants
//! - A member never deletes or empties anything on an nsqd, and creates no topic there.
//! - A member notes a pause before it requests it, and unpauses only topics that it has noted, or during whose repair
//!   another member has fallen silent.
//! - An nsqd that keeps running gets no undeclared channel for a topic that was listed throughout, or that has any channel.
//! - A reconnect does not change the listing of an nsqd that is still listed.
//! - Every withheld topic is listed in the end, whatever its nsqd does. If a snapshot closes its session, that happens at
//!   once, and the repair follows when the nsqd reconnects.

mod address;
mod adoption;
pub(crate) mod emptied;
mod environment;
pub(crate) mod live;
pub(crate) mod pause_file;
mod registry;
mod retirement;
mod rules;
mod scheduler;
mod slow_pauses;
mod visit;
pub(crate) mod warnings;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::LogRateLimiter;
use tokio::sync::{Notify, RwLock, Semaphore, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::api::{RepairStatus, UnreachableNsqd};
use crate::metrics::{Metrics, RepairCounts, RepairResult};
use crate::nsqd::owner::SessionId;
use adoption::Candidates;
use environment::Environment;
use registry::GapFinder;
use rules::{Decision, decide_register};
pub(crate) use scheduler::Target;
use scheduler::{PauseNote, Scheduler, Time};

/// The longest time between two looks at the schedule. Only work that is due sooner has to wake the loop.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(1);

const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const MIN_GAP_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds the delay after a search during which the process was paused.
const MAX_GAP_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Within these bounds, the search for gaps takes one part in this many of the time.
const GAP_SCAN_SHARE_DIVISOR: u32 = 20;

/// How long a repair waits for its note to be stored. If the disk hangs, a note in memory is better than no repair.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long a stopping member waits for the repairs that have paused a topic.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// How many unreachable nsqds the status names.
const MAX_NAMED_NSQDS: usize = 100;

/// The repairs of one member.
pub(crate) struct ChannelRepair<E = live::LiveEnvironment> {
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

impl<E> std::fmt::Debug for ChannelRepair<E> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ChannelRepair")
    }
}

impl<E: Environment> ChannelRepair<E> {
    /// `seed` decides the order in which the topics of an nsqd are repaired.
    pub(crate) fn new(
        environment: E,
        max_visits: usize,
        seed: u64,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(ChannelRepair {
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

    /// Handles REGISTER. Unless it is withheld, the caller passes it to the owner.
    pub(crate) fn withholds(&self, session: SessionId, topic: &str, channel: Option<&str>) -> bool {
        // Under one lock, so that no visit ends between the decision and its effect.
        self.update(|scheduler, now| {
            let Some(nsqd) = scheduler.state_of(session) else {
                return false;
            };
            let decision = decide_register(&self.environment, session, nsqd, topic, channel);
            let prior_listing = match decision {
                Decision::Pass => None,
                Decision::PassAndVisit(prior_listing) => Some(prior_listing),
                Decision::Withhold(prior_listing) => {
                    self.environment.withhold(session, topic);
                    Some(prior_listing)
                }
                Decision::OverLimit => {
                    self.record_skipped(topic, "too many topics wait for a repair");
                    None
                }
            };
            scheduler.register(now, session, topic, channel, prior_listing);
            matches!(decision, Decision::Withhold(_))
        })
    }

    /// Lists a session's nsqd for all its withheld topics, as nsqlookupd would, and returns these topics. They are still
    /// repaired later, unless a consumer finds them first.
    fn list_unrepaired(&self, session: SessionId) -> Vec<Arc<str>> {
        let topics = self
            .environment
            .read_owner(|owner, _| owner.withheld_topics(session));
        for topic in &topics {
            self.environment.stop_withholding(session, topic);
        }
        topics
    }

    /// Handles UNREGISTER, before the owner does.
    pub(crate) fn unregister(&self, session: SessionId, topic: &str, channel: Option<&str>) {
        self.update(|scheduler, now| scheduler.unregister(now, session, topic, channel));
    }

    /// Handles PING, after the owner has.
    pub(crate) fn ping(&self, session: SessionId) {
        let channels = self.environment.take_channels_to_check(session);
        if !channels.is_empty() {
            self.update(|scheduler, now| scheduler.check_retirements(now, session, channels));
        }
    }

    /// Handles the end of a session, before the owner does.
    pub(crate) fn close(&self, session: SessionId) {
        if let Some(id) = self.update(|scheduler, _| scheduler.close(session)) {
            self.mark_if_adopted(&id);
        }
    }

    /// Takes over the pauses that an earlier process has noted.
    fn restore_pauses(&self, notes: Vec<PauseNote>) {
        self.update(|scheduler, now| scheduler.restore_pauses(now, notes));
    }

    /// Repairs channels and adopts nsqds for as long as the member runs.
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

    async fn watch_queue(&self) {
        loop {
            sleep(QUEUE_CHECK_INTERVAL).await;
            let sessions = self.scheduler.lock().overdue_sessions(self.now());
            for topic in sessions
                .into_iter()
                .flat_map(|session| self.list_unrepaired(session))
            {
                self.record_skipped(&topic, "too many nsqds wait for a repair");
            }
        }
    }

    async fn watch_gaps(&self) {
        let mut finder = GapFinder::default();
        loop {
            let started_at = Instant::now();
            let gaps = finder.find(&self.environment).await;
            self.update(|scheduler, now| scheduler.set_gaps(now, &gaps));
            drop(gaps);
            sleep(gap_scan_interval(started_at.elapsed())).await;
        }
    }

    /// Stores the notes whenever they have changed. Concurrent repairs share a write.
    async fn save_pauses(&self) {
        let mut noted = self.noted.subscribe();
        // The notes may have changed before this task began.
        drop(noted.wait_for(|noted| *noted > 0).await);
        loop {
            let (revision, notes) = {
                let scheduler = self.scheduler.lock();
                (scheduler.pause_revision(), scheduler.pause_notes())
            };
            let result = self.environment.save_pauses(notes).await;
            self.saved.send_replace(revision);
            if let Err(error) = &result
                && self.warnings.allows("save")
            {
                tracing::warn!(
                    error,
                    "cannot store which topics are paused for a repair, so a crash can leave them paused"
                );
            }
            let changed = noted.wait_for(|noted| *noted != revision);
            // A note that stays in the file would make the next process end an operator's pause.
            match result {
                Ok(()) => drop(changed.await),
                Err(_) => drop(timeout(SAVE_RETRY_DELAY, changed).await),
            }
        }
    }

    async fn wait_until_saved(&self) {
        let revision = *self.noted.borrow();
        let mut saved = self.saved.subscribe();
        let _ = timeout(SAVE_TIMEOUT, saved.wait_for(|saved| *saved >= revision)).await;
    }

    /// Reports a topic that is listed without a repair, although its nsqd may be reachable.
    fn record_skipped(&self, topic: &str, reason: &'static str) {
        self.metrics.record_repair(RepairResult::Skipped);
        if self.warnings.allows(reason) {
            tracing::warn!(
                topic,
                reason,
                "listing an nsqd for a topic without checking the topic's channels there"
            );
        }
    }
}

/// Stops the member if a visit has panicked. Its nsqd would never be visited, or listed, again.
fn resume_panic(ended: Result<(), JoinError>) {
    if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
        std::panic::resume_unwind(panic);
    }
}

/// The pause after a search for gaps that has taken this long.
fn gap_scan_interval(elapsed: Duration) -> Duration {
    (elapsed * GAP_SCAN_SHARE_DIVISOR).clamp(MIN_GAP_SCAN_INTERVAL, MAX_GAP_SCAN_INTERVAL)
}

#[cfg(test)]
mod tests;
