//! Removes obsolete data, at the leader and step by step: claims of ended attachments, and
//! attachments held only by absent members of producers whose sessions elsewhere have ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::{RegistrationDb, ReleasedCursor};
use raftlookupd_storage::registry::values::UnixMillis;

use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::view::View;
use crate::consensus::registry_state::RegistryState;
use crate::owner::GracePeriod;
use crate::read::clock::{ClusterClock, millis};
use crate::watch::alarms::Alarms;
use crate::write::proposer::Proposer;

/// Interval between checks for something to sweep. The remains are invisible in the meantime.
const SWEEP: Duration = Duration::from_millis(100);

/// The number of sweeps in one log entry.
const SWEEPS: usize = 8;

/// Interval between checks for expired producers and names.
const EXPIRE: Duration = Duration::from_secs(1);

/// There is no quorum if the leader, or its followers, were not heard for this long: three missed
/// keep-alives.
const HEARD: Duration = Duration::from_secs(3);

/// The number of rows examined in one read of the registry.
const PAGE: usize = 1000;

/// The most events in one log entry.
const AT_ONCE: usize = 256;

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
    /// Also has what the other members say about nsqds' time to return.
    pub(crate) alarms: Arc<Alarms>,
    pub(crate) proposer: Arc<Proposer>,
}

impl Expiry {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let began = Instant::now();
        let mut grace = GracePeriod::default();
        loop {
            tokio::time::sleep(EXPIRE).await;
            let length = grace.check(began.elapsed(), self.has_quorum());
            let own = length.map(|length| self.clock.now().saturating_sub(millis(length)));
            self.alarms.note_returned(self.view.me(), own);
            if self.view.leads() && self.state.read(RegistrationDb::has_absent_attachments) {
                self.expire_names().await;
                if let Some(returned_by) = self.alarms.returned_by() {
                    self.expire_producers(returned_by).await;
                }
            }
        }
    }

    fn has_quorum(&self) -> bool {
        if self.view.leads() {
            return self.view.leads_with_quorum(HEARD);
        }
        let current = self.contact.current();
        current.is_some_and(|at| at.elapsed() < HEARD)
    }

    /// Expires producers whose last session ended up to this time.
    async fn expire_producers(&self, until: UnixMillis) {
        let mut behind = None;
        loop {
            let (found, next) = self.state.read(|db| db.expirable(until, behind, PAGE));
            let events = found.into_iter();
            let events = events.map(|(producer, ended)| Event::Expire { producer, ended });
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

    /// Returns the number of events, or `None` if one was not committed. The next check finds it again.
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
