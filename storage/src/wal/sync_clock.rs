//! Defines the clock of the log, so that a simulation can decide how long a sync takes.

use std::time::Instant;

/// Measures and schedules the syncs of a log.
pub trait SyncClock: Send + Sync {
    /// The current time.
    fn now(&self) -> Instant;

    /// Called at the start of each measured sync. It may block, and the sync then takes that much longer.
    fn before_sync(&self) {}
}
