//! Removes what only absent members still list, in small steps: producers whose sessions at the other members have
//! ended, and names that were released there.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::{RegistrationDb, ReleasedCursor};
use raftlookupd_storage::registry::values::ProducerNumber;
use tokio::time::{sleep, timeout};

use super::SCAN_PAGE_ROWS;
use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::timing::EXPIRY_INTERVAL;
use crate::write::proposer::Proposer;

const MAX_EVENTS_PER_ENTRY: usize = 256;

/// Without a pause, a fleet that stops would keep the leader scanning the registry.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Expires producers and names while this member leads.
pub(crate) struct ExpiryTask {
    pub(crate) view: ClusterView,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) proposer: Arc<Proposer>,
}

impl ExpiryTask {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        loop {
            // An nsqd can be back at its address within a second, and would then inherit its old listing. The timer is
            // for names, and for what an earlier leader has left.
            let _ = timeout(EXPIRY_INTERVAL, self.state.wait_for_expirable_producers()).await;
            if self.view.is_leader() && self.state.read(RegistrationDb::has_absent_attachments) {
                self.expire_producers().await;
                self.expire_names().await;
                sleep(MIN_SCAN_INTERVAL).await;
            }
        }
    }

    async fn expire_producers(&self) {
        let mut cursor = None;
        loop {
            let (events, next_cursor) = self.state.read(|db| producer_expiries(db, cursor));
            let Some(producers) = self.propose(events).await else {
                return;
            };
            if producers > 0 {
                tracing::info!(
                    producers,
                    "unlisted disconnected nsqds that only away or restarted members still had"
                );
            }
            cursor = next_cursor;
            if cursor.is_none() {
                return;
            }
            // Other tasks must not wait for all pages.
            tokio::task::yield_now().await;
        }
    }

    async fn expire_names(&self) {
        let mut cursor: Option<ReleasedCursor> = None;
        loop {
            let (events, next_cursor) = self.state.read(|db| name_expiries(db, cursor.as_ref()));
            if self.propose(events).await.is_none() || next_cursor.is_none() {
                return;
            }
            cursor = next_cursor;
            tokio::task::yield_now().await;
        }
    }

    /// Proposes the events, and returns their number. Returns `None` if some were not committed; the next check finds
    /// them again.
    async fn propose(&self, events: Vec<Event>) -> Option<usize> {
        for chunk in events.chunks(MAX_EVENTS_PER_ENTRY) {
            if let Err(error) = self.proposer.submit_leader_events(chunk.to_vec()).await {
                tracing::debug!(%error, "expiry not committed; retrying");
                return None;
            }
        }
        Some(events.len())
    }
}

/// The events for the next page of producers, and the next cursor if there are more.
pub fn producer_expiries(
    db: &RegistrationDb,
    cursor: Option<ProducerNumber>,
) -> (Vec<Event>, Option<ProducerNumber>) {
    let (found, next_cursor) = db.expirable_producers(cursor, SCAN_PAGE_ROWS);
    let expire = |(producer, ended)| Event::Expire { producer, ended };
    (found.into_iter().map(expire).collect(), next_cursor)
}

/// The events for the next page of released names, and the next cursor if there are more.
pub fn name_expiries(
    db: &RegistrationDb,
    cursor: Option<&ReleasedCursor>,
) -> (Vec<Event>, Option<ReleasedCursor>) {
    let (found, next_cursor) = db.expirable_names(cursor, SCAN_PAGE_ROWS);
    let events = found.into_iter().map(|found| {
        let (topic, channel) = found.name;
        Event::ExpireName {
            producer: found.producer,
            topic: topic.to_string(),
            channel: channel.as_deref().map(String::from),
            released: found.released,
        }
    });
    (events.collect(), next_cursor)
}
