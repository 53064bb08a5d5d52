//! Reports the progress of a long task on standard error.

use std::time::{Duration, Instant};

use crate::commands::output::note;

/// The interval between progress lines.
const INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one task.
pub(super) struct Progress {
    what: String,
    total: usize,
    done: usize,
    said: Instant,
}

impl Progress {
    pub(super) fn new(what: String, total: usize) -> Progress {
        Progress {
            what,
            total,
            done: 0,
            said: Instant::now(),
        }
    }

    /// Counts a finished step.
    pub(super) fn step(&mut self) {
        self.done += 1;
        if self.said.elapsed() >= INTERVAL {
            self.said = Instant::now();
            note(&format!("{}: {} of {}", self.what, self.done, self.total));
        }
    }
}
