//! Records the leader's time in the registry, and marks topics and channels without producers, which
//! the registry removes when enough time has passed.
//!
//! The first record starts the history, as soon as all members can read it.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{Listed, UnixMillis};
use tokio::time::Instant;

use crate::cluster::levels::Levels;
use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::read::clock::{ClusterClock, millis};
use crate::write::proposer::Proposer;

/// The longest interval between two records, and between two searches for names without producers.
const INTERVAL: Duration = Duration::from_secs(60);

/// The shortest, for short retentions and while many names expire.
const SHORTEST: Duration = Duration::from_millis(100);

/// Interval between attempts to start the history: a script that starts a member and creates topics wants to find
/// them there.
const START: Duration = Duration::from_millis(5);

/// Interval between comparisons of the leader's time with its wall clock.
const COMPARE: Duration = Duration::from_secs(1);

/// The number of rows examined in one read of the registry.
const PAGE: usize = 1000;

/// The most names that one event marks. Applying it looks for each in all claims of its topic.
const AT_ONCE: usize = 64;

/// Lets the cluster's time approach this member's wall clock while it leads.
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

/// Records the time while this member leads.
pub(crate) struct Timekeeping {
    pub(crate) view: View,
    pub(crate) levels: Levels,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) proposer: Arc<Proposer>,
    /// How long names without producers are kept; zero is indefinitely.
    pub(crate) retention: Duration,
}

impl Timekeeping {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let interval = interval(self.retention);
        let mut marked: Option<Instant> = None;
        loop {
            if self.view.leads() {
                self.record(interval).await;
                if marked.is_none_or(|marked| marked.elapsed() >= interval) {
                    self.mark_idle().await;
                    marked = Some(Instant::now());
                }
            }
            tokio::time::sleep(self.pause(interval)).await;
        }
    }

    /// Until the next record: names are removed on time.
    fn pause(&self, interval: Duration) -> Duration {
        let next = |db: &RegistrationDb| (db.keeps_history(), db.next_removal());
        match self.state.read(next) {
            (false, _) => START,
            (true, None) => interval,
            (true, Some(left)) => Duration::from_millis(left).clamp(SHORTEST, interval),
        }
    }

    async fn record(&self, interval: Duration) {
        let time = Event::Time {
            at: self.clock.now(),
            longest: millis(interval * 2),
            retention: millis(self.retention),
        };
        // Not worth a warning: during a rolling upgrade, this is the normal state.
        if self.levels.check(&time).is_ok() {
            self.propose(time).await;
        }
    }

    /// Marks names without producers, and removes the marks of names that are pinned or deleted.
    async fn mark_idle(&self) {
        if self.state.read(RegistrationDb::keeps_history)
            && self.search(RegistrationDb::idle_after).await
        {
            self.search(RegistrationDb::outdated_after).await;
        }
    }

    /// Proposes to examine all names that a search finds. Returns `false` if it was interrupted.
    async fn search<C>(
        &self,
        find: impl Fn(&RegistrationDb, Option<&C>, usize) -> (Vec<Listed>, Option<C>),
    ) -> bool {
        let mut behind = None;
        loop {
            let (found, next) = self.state.read(|db| find(db, behind.as_ref(), PAGE));
            for names in found.chunks(AT_ONCE) {
                let names = names.to_vec();
                if !self.propose(Event::Idle { names }).await {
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

/// The interval for a retention: short enough to be precise to a tenth.
fn interval(retention: Duration) -> Duration {
    match retention {
        Duration::ZERO => INTERVAL,
        retention => (retention / 10).clamp(SHORTEST, INTERVAL),
    }
}
