//! Keeps the speed of the machine out of the verdict of a test, unless the run is meant to check promised times.
//!
//! | | by default | with `CHECK_TIMES=1` |
//! |---|---|---|
//! | election timeout of members | long enough for a starved machine | the program's default |
//! | a promised time | only a hang fails | enforced |
//! | a time that is checked with [`assert_best_within`] | enforced for the best of five tries | enforced |
//!
//! `tests/scripts/timed` sets the variable, and runs optimized members, one test at a time.

use std::time::{Duration, Instant};

pub use raftlookupd_test_kit::wait::is_timed_run;

use super::WAIT_TIMEOUT;

/// Unoptimized members on a busy machine miss the default election timeout, and an unplanned election would fail any
/// request that a test sends only once.
pub const LONG_ELECTION_TIMEOUT_FLAG: &str = "--election-timeout=1s..2s";

/// For tests that are about elections, and that therefore tolerate unplanned ones.
pub const DEFAULT_ELECTION_TIMEOUT_FLAG: &str = "--election-timeout=250ms..400ms";

/// A PING never waits for the cluster.
pub const MAX_PING_TIME: Duration = Duration::from_millis(50);

/// Returns how long something may take in this run, given the time that we promise for it.
pub fn time_limit(promised: Duration) -> Duration {
    if is_timed_run() {
        promised
    } else {
        promised + WAIT_TIMEOUT
    }
}

/// Does the work, and asserts that it stays within the [`time_limit`].
#[track_caller]
pub fn assert_within<T>(promised: Duration, what: &str, work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = work();
    let (took, limit) = (started.elapsed(), time_limit(promised));
    assert!(took < limit, "{what} took {took:?}, more than {limit:?}");
    result
}

/// Enforces a promised time in every run. `measure` makes one try, and returns its time. A noisy machine delays some
/// tries, whereas a slow program delays all of them.
#[track_caller]
pub fn assert_best_within(promised: Duration, measure: impl FnMut() -> Duration) {
    let tries = if is_timed_run() { 1 } else { 5 };
    let mut times = std::iter::repeat_with(measure).take(tries);
    let is_kept = times.any(|took| {
        println!("took {took:?}");
        took < promised
    });
    assert!(is_kept, "every try took more than {promised:?}");
}
