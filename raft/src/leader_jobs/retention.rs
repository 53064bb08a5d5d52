//! Records the leader's time in the registry, and marks topics and channels without producers as idle. The registry
//! removes idle names when their retention has passed. The first `ClockTick` event starts the history.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::RegistrationKey;
use tokio::time::Instant;

use super::SCAN_PAGE_ROWS;
use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::health::RaisedAlarm;
use crate::monitor::reports::Reports;
use crate::read::clock::{ClusterClock, millis};
use crate::write::proposer::Proposer;

/// The longest interval between two `ClockTick` events, and between two scans for names without producers.
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(60);

/// The shortest such interval, for short retentions and while many names expire.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between attempts to start the history. A script that starts a member and creates topics expects to find
/// them in the history.
const FIRST_TICK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Applying an `UpdateIdle` event searches all claims of a topic for each of its names.
const MAX_NAMES_PER_IDLE_EVENT: usize = 64;

/// Records the time and marks idle names while this member leads.
pub(crate) struct RetentionTask {
    pub(crate) view: ClusterView,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) reports: Arc<Reports>,
    /// How long names without producers are kept; zero is indefinitely.
    pub(crate) retention: Duration,
}

impl RetentionTask {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let interval = tick_interval(self.retention);
        let mut last_scan: Option<Instant> = None;
        let mut was_paused = false;
        loop {
            // A read-only member refuses the registrations and pins that would keep a name, so that time must not
            // count.
            let is_paused = self.is_any_member_read_only();
            let counts_towards_retention =
                !std::mem::replace(&mut was_paused, is_paused) && !is_paused;
            if self.view.is_leader() {
                let max_elapsed = if counts_towards_retention {
                    interval * 2
                } else {
                    Duration::ZERO
                };
                self.propose_tick(max_elapsed).await;
                if last_scan.is_none_or(|last_scan| last_scan.elapsed() >= interval) {
                    self.mark_idle().await;
                    last_scan = Some(Instant::now());
                }
            }
            tokio::time::sleep(self.next_tick_delay(interval, is_paused)).await;
        }
    }

    fn is_any_member_read_only(&self) -> bool {
        self.reports
            .all_alarms()
            .iter()
            .any(RaisedAlarm::is_read_only)
    }

    /// The time until the next `ClockTick` event, chosen so that names are removed on time.
    fn next_tick_delay(&self, interval: Duration, is_paused: bool) -> Duration {
        let next = |db: &RegistrationDb| (db.keeps_history(), db.next_removal_in_ms());
        match self.state.read(next) {
            (false, _) => FIRST_TICK_RETRY_INTERVAL,
            (true, Some(remaining)) if !is_paused => {
                Duration::from_millis(remaining).clamp(MIN_TICK_INTERVAL, interval)
            }
            (true, _) => interval,
        }
    }

    /// Records the time. At most `max_elapsed` of the time since the last `ClockTick` counts towards the retention.
    async fn propose_tick(&self, max_elapsed: Duration) {
        let time = Event::ClockTick {
            at: self.clock.now(),
            max_elapsed_ms: millis(max_elapsed),
            retention_ms: millis(self.retention),
        };
        self.propose(time).await;
    }

    /// Marks names without producers, and removes the marks of names that are pinned or deleted.
    async fn mark_idle(&self) {
        if self.state.read(RegistrationDb::keeps_history)
            && self.scan(RegistrationDb::unmarked_idle_names_after).await
        {
            self.scan(RegistrationDb::stale_idle_marks_after).await;
        }
    }

    /// Proposes `UpdateIdle` events for all names that a scan finds. Returns `false` if the scan was interrupted.
    async fn scan<C>(
        &self,
        find: impl Fn(&RegistrationDb, Option<&C>, usize) -> (Vec<RegistrationKey>, Option<C>),
    ) -> bool {
        let mut cursor = None;
        loop {
            let (found, next_cursor) = self
                .state
                .read(|db| find(db, cursor.as_ref(), SCAN_PAGE_ROWS));
            for names in found.chunks(MAX_NAMES_PER_IDLE_EVENT) {
                let names = names.to_vec();
                // Marks need memory and disk space at all members.
                if self.is_any_member_read_only()
                    || !self.propose(Event::UpdateIdle { names }).await
                {
                    return false;
                }
            }
            if next_cursor.is_none() {
                return true;
            }
            cursor = next_cursor;
            // Most pages propose nothing; other tasks must not wait for all of them.
            tokio::task::yield_now().await;
        }
    }

    async fn propose(&self, event: Event) -> bool {
        let outcome = self.proposer.submit_leader_events(vec![event]).await;
        if let Err(error) = &outcome {
            tracing::debug!(%error, "not recorded; the next interval repeats it");
        }
        outcome.is_ok()
    }
}

/// The interval between `ClockTick` events, short enough that a retention is accurate to a tenth.
fn tick_interval(retention: Duration) -> Duration {
    match retention {
        Duration::ZERO => MAX_TICK_INTERVAL,
        retention => (retention / 10).clamp(MIN_TICK_INTERVAL, MAX_TICK_INTERVAL),
    }
}
