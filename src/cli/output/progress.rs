//! Reports the progress of a long task on standard error.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use crate::cli::output::print_note;

/// The interval between progress lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const TERMINAL_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of one task.
pub(crate) struct Progress {
    label: String,
    total: usize,
    done: usize,
    last_report: Instant,
    interval: Duration,
}

impl Progress {
    pub(crate) fn new(label: String, total: usize) -> Progress {
        Progress {
            label,
            total,
            done: 0,
            last_report: Instant::now(),
            interval: REPORT_INTERVAL,
        }
    }

    /// Creates a progress that is reported only on a terminal.
    pub(crate) fn on_terminal(label: &str, total: usize) -> Progress {
        let interval = if std::io::stderr().is_terminal() {
            TERMINAL_REPORT_INTERVAL
        } else {
            Duration::MAX
        };
        Progress {
            interval,
            ..Progress::new(label.into(), total)
        }
    }

    /// Counts a finished step.
    pub(crate) fn increment(&mut self) {
        self.done += 1;
        self.report_if_due();
    }

    pub(crate) fn report_if_due(&mut self) {
        if self.last_report.elapsed() >= self.interval {
            self.last_report = Instant::now();
            print_note(&format!("{}: {} of {}", self.label, self.done, self.total));
        }
    }
}
