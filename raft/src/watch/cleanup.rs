//! Removes obsolete data at the leader, in small steps: the claims of ended attachments, and the attachments at absent
//! members of producers whose sessions at the other members have ended.
//!
//! The leader also records its time in the registry, and marks topics and channels without producers as idle. The
//! registry removes idle names when their retention has passed. The first `Time` event starts the history, as soon as
//! all members can read it.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::{RegistrationDb, ReleasedCursor};
use raftlookupd_storage::registry::values::{RegistrationKey, UnixMillis};
use tokio::time::Instant;

use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::levels::Levels;
use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::health::{RaisedAlarm, SILENT};
use crate::owner::GracePeriod;
use crate::read::clock::{ClusterClock, millis};
use crate::watch::reports::Reports;
use crate::write::proposer::Proposer;

/// Interval between checks for rows to sweep. Such rows are invisible in the meantime.
const SWEEP: Duration = Duration::from_millis(100);

/// The number of sweeps in one log entry.
const SWEEPS: usize = 8;

/// Interval between checks for expired producers and names.
const EXPIRE: Duration = Duration::from_secs(1);

/// The number of rows examined in one read of the registry.
const PAGE: usize = 1000;

const AT_ONCE: usize = 256;

/// The longest interval between two `Time` events, and between two scans for names without producers.
const INTERVAL: Duration = Duration::from_secs(60);

/// The shortest such interval, for short retentions and while many names expire.
const SHORTEST: Duration = Duration::from_millis(100);

/// Interval between attempts to start the history. A script that starts a member and creates topics expects to find
/// them in the history.
const START: Duration = Duration::from_millis(5);

/// Interval between comparisons of the leader's time with its wall clock.
const COMPARE: Duration = Duration::from_secs(1);

/// Applying an `Idle` event searches all claims of a topic for each of its names.
const MOST_MARKED: usize = 64;

/// Sweeps until the member stops.
pub(crate) async fn sweep(view: View, state: Arc<RegistryState>, proposer: Arc<Proposer>) {
    loop {
        tokio::time::sleep(SWEEP).await;
        while view.leads() && state.read(RegistrationDb::needs_sweep) {
            let sweeps = vec![Event::Sweep; SWEEPS];
            if let Err(error) = proposer.submit_own(sweeps).await {
                tracing::debug!(%error, "sweep not committed; retrying");
                break;
            }
        }
    }
}

/// Expires producers and names while this member leads.
pub(crate) struct Expiry {
    pub(crate) view: View,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) contact: Arc<LeaderContact>,
    /// Also has the grace cutoffs that the other members report.
    pub(crate) reports: Arc<Reports>,
    pub(crate) proposer: Arc<Proposer>,
}

impl Expiry {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let began = std::time::Instant::now();
        let mut grace = GracePeriod::default();
        loop {
            tokio::time::sleep(EXPIRE).await;
            let length = grace.check(began.elapsed(), self.has_quorum());
            let own = length.map(|length| self.clock.now().saturating_sub(millis(length)));
            self.reports.note_returned(self.view.me(), own);
            if self.view.leads() && self.state.read(RegistrationDb::has_absent_attachments) {
                self.expire_names().await;
                if let Some(returned_by) = self.reports.returned_by() {
                    self.expire_producers(returned_by).await;
                }
            }
        }
    }

    fn has_quorum(&self) -> bool {
        if self.view.leads() {
            return self.view.leads_with_quorum(SILENT);
        }
        self.contact
            .current()
            .is_some_and(|at| at.elapsed() < SILENT)
    }

    /// Expires producers whose last session ended up to this time.
    async fn expire_producers(&self, until: UnixMillis) {
        let mut behind = None;
        loop {
            let (found, next) = self
                .state
                .read(|db| db.expirable_producers(until, behind, PAGE));
            let events = found
                .into_iter()
                .map(|(producer, ended)| Event::Expire { producer, ended });
            let Some(producers) = self.propose(events.collect()).await else {
                return;
            };
            if producers > 0 {
                tracing::info!(
                    producers,
                    "unlisted nsqds that stopped while a member that listed them was away"
                );
            }
            behind = next;
            if behind.is_none() {
                return;
            }
            // Other tasks must not wait for all pages.
            tokio::task::yield_now().await;
        }
    }

    async fn expire_names(&self) {
        let mut behind: Option<ReleasedCursor> = None;
        loop {
            let (found, next) = self
                .state
                .read(|db| db.expirable_names(behind.as_ref(), PAGE));
            let events = found.into_iter().map(|found| Event::ExpireName {
                producer: found.producer,
                topic: found.name.0.to_string(),
                channel: found.name.1.as_deref().map(String::from),
                released: found.released,
            });
            if self.propose(events.collect()).await.is_none() || next.is_none() {
                return;
            }
            behind = next;
            tokio::task::yield_now().await;
        }
    }

    /// Proposes the events, and returns their number. Returns `None` if some were not committed; the next check finds
    /// them again.
    async fn propose(&self, events: Vec<Event>) -> Option<usize> {
        for some in events.chunks(AT_ONCE) {
            if let Err(error) = self.proposer.submit_own(some.to_vec()).await {
                tracing::debug!(%error, "expiry not committed; retrying");
                return None;
            }
        }
        Some(events.len())
    }
}

/// Slews the cluster's time towards this member's wall clock while it leads.
pub(crate) async fn approach_wall_clock(
    view: View,
    clock: Arc<ClusterClock>,
    wall_clock: fn() -> UnixMillis,
) {
    loop {
        if view.leads() {
            clock.approach(wall_clock());
        }
        tokio::time::sleep(COMPARE).await;
    }
}

/// Records the time and marks idle names while this member leads.
pub(crate) struct Timekeeping {
    pub(crate) view: View,
    pub(crate) levels: Levels,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) reports: Arc<Reports>,
    /// How long names without producers are kept; zero is indefinitely.
    pub(crate) retention: Duration,
}

impl Timekeeping {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let interval = interval(self.retention);
        self.proposer.date_own_events(millis(self.retention));
        let mut marked: Option<Instant> = None;
        let mut was_paused = false;
        loop {
            // A read-only member refuses the registrations and pins that would keep a name, so that time must not count.
            let is_paused = self.is_any_member_read_only();
            let counts = !std::mem::replace(&mut was_paused, is_paused) && !is_paused;
            if self.view.leads() {
                let longest = if counts { interval * 2 } else { Duration::ZERO };
                self.record(longest).await;
                if marked.is_none_or(|marked| marked.elapsed() >= interval) {
                    self.mark_idle().await;
                    marked = Some(Instant::now());
                }
            }
            tokio::time::sleep(self.pause(interval, is_paused)).await;
        }
    }

    fn is_any_member_read_only(&self) -> bool {
        self.reports
            .all_alarms()
            .iter()
            .any(RaisedAlarm::is_read_only)
    }

    /// The time until the next `Time` event, chosen so that names are removed on time.
    fn pause(&self, interval: Duration, is_paused: bool) -> Duration {
        let next = |db: &RegistrationDb| {
            (
                db.keeps_history(),
                db.next_removal_in_ms().filter(|_| !is_paused),
            )
        };
        match self.state.read(next) {
            (false, _) => START,
            (true, None) => interval,
            (true, Some(left)) => Duration::from_millis(left).clamp(SHORTEST, interval),
        }
    }

    /// Records the time. At most `max_elapsed` of the time since the last `Time` event counts towards the retention.
    async fn record(&self, longest: Duration) {
        let time = Event::ClockTick {
            at: self.clock.now(),
            max_elapsed_ms: millis(longest),
            retention_ms: millis(self.retention),
        };
        // Not worth a warning: during a rolling upgrade, this is the normal state.
        if self.levels.check(&time).is_ok() {
            self.propose(time).await;
        }
    }

    /// Marks names without producers, and removes the marks of names that are pinned or deleted.
    async fn mark_idle(&self) {
        if self.state.read(RegistrationDb::keeps_history)
            && self.search(RegistrationDb::unmarked_idle_names_after).await
        {
            self.search(RegistrationDb::stale_idle_marks_after).await;
        }
    }

    /// Proposes `Idle` events for all names that a scan finds. Returns `false` if the scan was interrupted.
    async fn search<C>(
        &self,
        find: impl Fn(&RegistrationDb, Option<&C>, usize) -> (Vec<RegistrationKey>, Option<C>),
    ) -> bool {
        let mut behind = None;
        loop {
            let (found, next) = self.state.read(|db| find(db, behind.as_ref(), PAGE));
            for names in found.chunks(MOST_MARKED) {
                let names = names.to_vec();
                if !self.propose(Event::UpdateIdle { names }).await {
                    return false;
                }
            }
            if next.is_none() {
                return true;
            }
            behind = next;
            // Most pages propose nothing; other tasks must not wait for all of them.
            tokio::task::yield_now().await;
        }
    }

    async fn propose(&self, event: Event) -> bool {
        let outcome = self.proposer.submit_own(vec![event]).await;
        if let Err(error) = &outcome {
            tracing::debug!(%error, "not recorded; the next interval repeats it");
        }
        outcome.is_ok()
    }
}

/// The interval between `Time` events, short enough that a retention is accurate to a tenth.
fn interval(retention: Duration) -> Duration {
    match retention {
        Duration::ZERO => INTERVAL,
        retention => (retention / 10).clamp(SHORTEST, INTERVAL),
    }
}
