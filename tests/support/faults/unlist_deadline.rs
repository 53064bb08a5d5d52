//! Computes when an nsqd must be unlisted after healthy members have seen it stop, whatever the other member does. PURE.

use std::ops::Range;
use std::time::Duration;

use super::history::RunTime;
use crate::support::timing::time_limit;

/// The time to record a member as away, also if a leader has to be elected first. It pauses while there is no quorum.
const UNLIST_TIMEOUT: Duration = Duration::from_secs(8);

/// A longer time without an acknowledged registration counts as time without a quorum.
const MIN_OUTAGE_DURATION: Duration = Duration::from_secs(1);

/// The periods of a run in which nothing was committed.
#[derive(Debug, Default)]
pub struct Outages {
    periods: Vec<Range<RunTime>>,
    last_commit: RunTime,
}

impl Outages {
    /// Records that some member has acknowledged a registration. Must be called in order of time.
    pub fn record_commit(&mut self, at: RunTime) {
        if at > self.last_commit + MIN_OUTAGE_DURATION {
            self.periods.push(self.last_commit..at);
        }
        self.last_commit = at;
    }

    /// Returns the time from which an nsqd that has stopped at this time must not be listed.
    pub fn unlist_deadline(&self, stopped: RunTime) -> RunTime {
        let mut deadline = stopped + time_limit(UNLIST_TIMEOUT);
        for outage in &self.periods {
            if outage.start < deadline {
                deadline += outage.end.saturating_sub(outage.start.max(stopped));
            }
        }
        deadline
    }
}
