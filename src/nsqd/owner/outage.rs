//! Holds everything that can make a response differ from the registry. In a healthy cluster, it is empty. PURE.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::ProducerId;

use super::MonotonicTime;
use super::orphans::Orphans;
use super::overdue::OverdueProducers;
use super::session::Session;

/// How long outdated claims can outlast an outage. If an nsqd reconnects before they have expired, they stay until its
/// first PING, 15 seconds later.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

/// What the owner remembers because this member cannot commit, or recently could not.
#[derive(Debug, Default)]
pub(super) struct OutageState {
    pub(super) overdue: OverdueProducers,
    pub(super) orphans: Orphans,
    /// Sessions that a snapshot has closed. Their names are served until their nsqds are back, but are never recorded.
    pub(super) closed_sessions: BTreeMap<Arc<ProducerId>, Vec<Session>>,
    /// The first and the last tick without a quorum, if the last one was recent.
    pub(super) period: Option<Range<MonotonicTime>>,
}

impl OutageState {
    /// Begins, prolongs or ends the outage. `staleness` is how far the registry may be behind; `None` without a quorum.
    pub(super) fn tick(&mut self, now: MonotonicTime, staleness: Option<Duration>) {
        self.orphans.set_staleness(now, staleness);
        let was_recovering = self.period.is_some();
        if staleness.is_some() {
            self.period
                .take_if(|period| now >= period.end + RECOVERY_PERIOD);
        } else {
            self.period.get_or_insert(now..now).end = now;
        }
        if self.period.is_some() != was_recovering {
            self.overdue.mark_changed();
        }
    }

    /// Takes over the sessions that a snapshot has closed.
    pub(super) fn on_snapshot(
        &mut self,
        now: MonotonicTime,
        sessions: impl Iterator<Item = Session>,
    ) {
        for mut session in sessions {
            session.closed_at = Some(now);
            let closed = self.closed_sessions.entry(session.producer.clone());
            closed.or_default().push(session);
        }
        self.overdue.clear();
        // The snapshot does not show whether an orphan was deleted.
        self.orphans = Orphans::default();
    }
}
