//! Gives the topics on nsqds their channels.
//!
//! nsqd accepts messages before it has greeted its lookupds, and until then it creates topics without asking for their
//! channels. The messages wait in the topic, and are lost to the other channels only when a lookup sends the first
//! consumer there. So this member *withholds* the REGISTER of a topic without a channel until the topic has the *durable*
//! (not ephemeral) channels of the registry. It delays the listing, and never the nsqd. It also closes *gaps*: declared
//! channels that an nsqd lacks although it has their topic.
//!
//! - `rules` decides whether a REGISTER is withheld, and which channels a topic gets. The owner holds what is withheld.
//! - `registry` finds the channels of a topic, and the gaps.
//! - `slow_pauses` limits how many visits wait for a busy nsqd.
//! - `pause_file` stores which topics this member has paused.
//! - `warnings` tells operators at which members repairs are off or fail. PURE.
//!
//! The requests that apply these rules are part of a visit, in `visit/repair`.
//!
//! # Invariants
//! - A member notes a pause before it requests it, and unpauses only topics that it has noted, or during whose repair
//!   another member has fallen silent.
//! - An nsqd that keeps running gets no undeclared channel for a topic that was listed throughout, or that has any channel.
//! - A reconnect does not change the listing of an nsqd that is still listed.
//! - Every withheld topic is listed in the end, whatever its nsqd does. If a snapshot closes its session, that happens at
//!   once, and the repair follows when the nsqd reconnects.

pub(crate) mod pause_file;
pub(super) mod registry;
pub(super) mod rules;
pub(super) mod slow_pauses;
pub(crate) mod warnings;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Visits;
use super::environment::Environment;
use super::scheduler::PauseNote;
use crate::metrics::RepairResult;
use crate::nsqd::owner::SessionId;
use registry::GapFinder;
use rules::{Decision, decide_register};

const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const MIN_GAP_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds the delay after a search during which the process was paused.
const MAX_GAP_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Within these bounds, the search for gaps takes one part in this many of the time.
const GAP_SCAN_SHARE_DIVISOR: u32 = 20;

/// How long a repair waits for its note to be stored. If the disk hangs, a note in memory is better than no repair.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

impl<E: Environment> Visits<E> {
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
    pub(super) fn list_unrepaired(&self, session: SessionId) -> Vec<Arc<str>> {
        let topics = self
            .environment
            .read_owner(|owner, _| owner.withheld_topics(session));
        for topic in &topics {
            self.environment.stop_withholding(session, topic);
        }
        topics
    }

    /// Takes over the pauses that an earlier process has noted.
    pub(super) fn restore_pauses(&self, notes: Vec<PauseNote>) {
        self.update(|scheduler, now| scheduler.restore_pauses(now, notes));
    }

    pub(super) async fn watch_queue(&self) {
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

    pub(super) async fn watch_gaps(&self) {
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
    pub(super) async fn save_pauses(&self) {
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

    pub(super) async fn wait_until_saved(&self) {
        let revision = *self.noted.borrow();
        let mut saved = self.saved.subscribe();
        let _ = timeout(SAVE_TIMEOUT, saved.wait_for(|saved| *saved >= revision)).await;
    }

    /// Reports a topic that is listed without a repair, although its nsqd may be reachable.
    pub(super) fn record_skipped(&self, topic: &str, reason: &'static str) {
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

/// The pause after a search for gaps that has taken this long.
pub(super) fn gap_scan_interval(elapsed: Duration) -> Duration {
    (elapsed * GAP_SCAN_SHARE_DIVISOR).clamp(MIN_GAP_SCAN_INTERVAL, MAX_GAP_SCAN_INTERVAL)
}
