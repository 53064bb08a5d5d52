//! Counts the requests that had to be repeated, so that retries do not hide a server that refuses requests without a
//! reason. A starved machine interrupts a healthy cluster only now and then, and each interruption affects one request.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::support::timing::is_timed_run;

/// One in this many requests of a kind may need a retry.
const MAX_RETRY_RATIO: usize = 20;

/// So many requests of a kind may always need a retry, because a run of a single script has few requests.
const MIN_ALLOWED_RETRIES: usize = 3;

#[derive(Debug, Default)]
struct Counts {
    requests: usize,
    retried: usize,
}

/// The counts for each kind of request: `V1`, or an HTTP method. The many reads must not hide refused writes.
#[derive(Debug, Default)]
pub struct Retries(Mutex<BTreeMap<String, Counts>>);

impl Retries {
    pub fn record(&self, kind: &str, was_retried: bool) {
        let mut kinds = self.0.lock();
        let counts = kinds.entry(kind.into()).or_default();
        counts.requests += 1;
        counts.retried += usize::from(was_retried);
    }

    /// Returns a failure for each kind with too many retries. A timed run allows none.
    pub fn failures(&self) -> Vec<String> {
        let kinds = self.0.lock();
        let failures = kinds
            .iter()
            .filter_map(|(kind, Counts { requests, retried })| {
                let allowed = if is_timed_run() {
                    0
                } else {
                    MIN_ALLOWED_RETRIES.max(requests / MAX_RETRY_RATIO)
                };
                (*retried > allowed).then(|| {
                    format!("{retried} of {requests} {kind} requests were refused or stale")
                })
            });
        failures.collect()
    }
}
