//! Retries requests that a cluster cannot serve at the moment: during an election or a restart, or because of its rate
//! limit.

use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{HeaderMap, RETRY_AFTER};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{CliError, FailureKind};

/// How long a command that has begun its work waits for the cluster. An election and the restart of a member take much
/// less.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The delay after a 429 response that does not ask for a longer one.
const MIN_RATE_LIMIT_DELAY: Duration = Duration::from_secs(1);

/// Retries a request while the cluster cannot serve it, for up to `timeout`. The request must be idempotent.
pub(crate) async fn retry<T>(
    timeout: Duration,
    request: impl AsyncFn() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let started = Instant::now();
    let mut may_have_taken_effect = false;
    loop {
        let error = match request().await {
            Err(error) => error,
            done => return done,
        };
        may_have_taken_effect |= error.kind == FailureKind::OutcomeUnknown;
        if !error.kind.is_retryable() || started.elapsed() >= timeout {
            // The last attempt may have changed nothing, although an earlier one did.
            let kind = if may_have_taken_effect {
                FailureKind::OutcomeUnknown
            } else {
                error.kind
            };
            return Err(error.with_kind(kind));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// How long a response asks its client to wait; `None` unless its status is 429.
pub(crate) fn rate_limit_delay(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    (status == StatusCode::TOO_MANY_REQUESTS).then(|| {
        let seconds = headers
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        Duration::from_secs(seconds.unwrap_or_default()).clamp(MIN_RATE_LIMIT_DELAY, RETRY_TIMEOUT)
    })
}

/// Slows a client down to a rate limit. Rejected requests are retried one at a time, and new requests queue up behind
/// them. If each request retried on its own, newer requests would use up the allowance and some would starve.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// Since when every request has been refused. Locked by the request whose turn it is.
    rejected_since: Mutex<Option<Instant>>,
}

impl Throttle {
    /// Sends a request until `delay` accepts its outcome, or everything was refused for [`RETRY_TIMEOUT`]. A request
    /// that was refused had no effect, so any request may be repeated.
    pub(crate) async fn send<T>(
        &self,
        request: impl AsyncFn() -> T,
        delay: impl Fn(&T) -> Option<Duration>,
    ) -> T {
        drop(self.rejected_since.lock().await);
        let mut outcome = request().await;
        if delay(&outcome).is_none() {
            if let Ok(mut rejected_since) = self.rejected_since.try_lock() {
                *rejected_since = None;
            }
            return outcome;
        }
        let mut rejected_at = Instant::now();
        let mut rejected_since = self.rejected_since.lock().await;
        while let Some(delay) = delay(&outcome) {
            if rejected_since.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
                return outcome;
            }
            sleep_until(rejected_at + delay).await;
            outcome = request().await;
            rejected_at = Instant::now();
        }
        *rejected_since = None;
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;
    use crate::cli::client::concurrent::for_each_concurrent;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_does_not_hide_that_an_earlier_attempt_may_have_worked() {
        let kinds = [FailureKind::OutcomeUnknown, FailureKind::NotFound];
        let kinds = std::cell::RefCell::new(kinds.into_iter());
        let request = async || -> Result<(), CliError> {
            Err(CliError::new(kinds.borrow_mut().next().unwrap(), "failed"))
        };
        let error = retry(RETRY_TIMEOUT, request).await.unwrap_err();
        assert_eq!(error.kind, FailureKind::OutcomeUnknown);
    }

    fn delay(is_served: &bool) -> Option<Duration> {
        (!is_served).then_some(MIN_RATE_LIMIT_DELAY)
    }

    #[tokio::test(start_paused = true)]
    async fn many_requests_pass_a_limit_of_one_a_second() {
        let started = Instant::now();
        let shared = Rc::new((Throttle::default(), Cell::new(started)));
        let work = |_| {
            let shared = shared.clone();
            async move {
                let (throttle, allowed_at) = &*shared;
                let request = async || {
                    let is_served = Instant::now() >= allowed_at.get();
                    if is_served {
                        allowed_at.set(Instant::now() + Duration::from_secs(1));
                    }
                    is_served
                };
                Ok(throttle.send(request, delay).await)
            }
        };
        let check = |is_served: bool| {
            assert!(is_served);
            Ok(())
        };
        for_each_concurrent(0..100, work, check).await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(110));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_stop_if_the_rate_limit_never_lifts() {
        let started = Instant::now();
        assert!(!Throttle::default().send(async || false, delay).await);
        assert_eq!(started.elapsed(), RETRY_TIMEOUT);
    }

    #[test]
    fn retry_after_is_honoured_within_bounds() {
        for (value, seconds) in [("3", 3), ("0", 1), ("86400", 15), ("tomorrow", 1)] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            let delay = rate_limit_delay(StatusCode::TOO_MANY_REQUESTS, &headers);
            assert_eq!(delay, Some(Duration::from_secs(seconds)), "{value}");
            assert_eq!(rate_limit_delay(StatusCode::OK, &headers), None);
        }
    }
}
