//! Reports the progress of a long task on standard error.

use std::time::{Duration, Instant};

use crate::cli::output::print_note;

/// The interval between progress lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one task.
pub(super) struct Progress {
    label: String,
    total: usize,
    done: usize,
    last_report: Instant,
}

impl Progress {
    pub(super) fn new(label: String, total: usize) -> Progress {
        Progress {
            label,
            total,
            done: 0,
            last_report: Instant::now(),
        }
    }

    /// Counts a finished step.
    pub(super) fn increment(&mut self) {
        self.done += 1;
        if self.last_report.elapsed() >= REPORT_INTERVAL {
            self.last_report = Instant::now();
            print_note(&format!("{}: {} of {}", self.label, self.done, self.total));
        }
    }
}
