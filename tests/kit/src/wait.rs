//! Waits for conditions, with one generous deadline.

use std::time::{Duration, Instant};

/// Much longer than any condition takes.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether this run enforces promised times.
pub fn is_timed_run() -> bool {
    std::env::var_os("CHECK_TIMES").is_some_and(|value| value == "1")
}

/// Polls until there is a value. Panics after the deadline.
pub fn wait_for<T>(description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out waiting: {description}"
        );
        // Most conditions send a request, which takes an unoptimized member milliseconds of CPU time. So back off,
        // unless the time of the wait is being measured.
        let divisor = if is_timed_run() { 100 } else { 10 };
        let interval = started.elapsed() / divisor;
        std::thread::sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Polls until the condition is true. Panics after the deadline.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}
