//! Computes when an nsqd that has stopped must be unlisted, even if members are down. PURE.
//!
//! If no member has seen the nsqd stop, or its order with a restart is unknown, the nsqd has 45 s to reconnect. So it is
//! unlisted within a minute. That timeout restarts when a member starts, since the nsqd may be about to reconnect to it,
//! and it pauses while there is no quorum.
//!
//! A member that was alive after the stop may have had a newer session. If it dies before it has committed the end of its
//! session, the others therefore keep the nsqd until that member is back.

use std::ops::Range;
use std::time::Duration;

use super::history::RunTime;

const UNLIST_TIMEOUT: Duration = Duration::from_secs(60);

/// No sequence of restarts may keep an nsqd listed for longer.
const MAX_UNLIST_DELAY: Duration = Duration::from_secs(360);

/// A longer time without an acknowledged registration counts as time without a quorum.
const MIN_OUTAGE_DURATION: Duration = Duration::from_secs(1);

/// How long a member may need to commit the end of a session, because faults follow each other.
const MAX_COMMIT_DELAY: Duration = Duration::from_secs(5);

/// The events of a run that delay the unlisting. They must be recorded in order.
#[derive(Debug, Default)]
pub struct UnlistDelays {
    exits: Vec<RunTime>,
    starts: Vec<RunTime>,
    outages: Vec<Range<RunTime>>,
    last_commit: RunTime,
}

impl UnlistDelays {
    /// Records that a member's process has exited.
    pub fn record_exit(&mut self, at: RunTime) {
        self.exits.push(at);
    }

    /// Records that a member has started.
    pub fn record_start(&mut self, at: RunTime) {
        self.starts.push(at);
    }

    /// Records that some member has acknowledged a registration.
    pub fn record_commit(&mut self, at: RunTime) {
        if at > self.last_commit + MIN_OUTAGE_DURATION {
            self.outages.push(self.last_commit..at);
        }
        self.last_commit = at;
    }

    /// Returns the time from which an nsqd that has stopped at this time must not be listed.
    pub fn unlist_deadline(&self, stopped: RunTime) -> RunTime {
        let uncommitted = stopped..stopped + MAX_COMMIT_DELAY;
        let exit = self.exits.iter().rfind(|exit| uncommitted.contains(*exit));
        let back = exit.and_then(|exit| self.starts.iter().find(|start| *start > exit));
        let begin = back.copied().unwrap_or(stopped);
        let mut deadline = self.deadline_after(begin);
        for start in &self.starts {
            if (begin..deadline).contains(start) {
                deadline = self.deadline_after(*start);
            }
        }
        deadline.min(stopped + MAX_UNLIST_DELAY)
    }

    fn deadline_after(&self, begin: RunTime) -> RunTime {
        let mut end = begin + UNLIST_TIMEOUT;
        for outage in &self.outages {
            if outage.start < end {
                end += outage.end.saturating_sub(outage.start.max(begin));
            }
        }
        end
    }
}
