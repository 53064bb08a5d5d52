//! Decides whether the link to a peer is broken, because new connections fail or round trips are too slow. PURE.
//!
//! A connection that is already open proves little: it survives an expired certificate, a changed secret and a lost
//! firewall rule, but the next restart or election does not.

use std::time::Duration;

use tokio::time::Instant;

use crate::timing::MIN_LINK_FAILURE_PERIOD;

/// A peer is too distant after this many slow round trips in a row. A busy member only delays some of them.
const MIN_SLOW_ROUND_TRIPS: usize = 4;

/// The outcomes of the attempts to open a connection to one peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct DialHistory {
    /// When the last attempt succeeded.
    last_success: Option<Instant>,
    /// When the first attempt after that failed.
    failing_since: Option<Instant>,
    /// The last error, if the link is broken.
    pub(crate) error: Option<String>,
}

impl DialHistory {
    /// Whether the last attempt has failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    /// Whether the attempts began to fail after this moment, and still do.
    pub(crate) fn began_failing_after(&self, moment: Instant) -> bool {
        self.failing_since > Some(moment)
    }

    /// Whether the last attempt has succeeded, at or after this moment.
    pub(crate) fn works_since(&self, moment: Instant) -> bool {
        !self.is_failing() && self.last_success >= Some(moment)
    }

    pub(crate) fn record(&mut self, outcome: Result<(), String>, now: Instant) {
        match outcome {
            Ok(()) => {
                *self = DialHistory {
                    last_success: Some(now),
                    ..DialHistory::default()
                };
            }
            Err(error) => {
                let since = *self.failing_since.get_or_insert(now);
                self.error =
                    (now.duration_since(since) >= MIN_LINK_FAILURE_PERIOD).then_some(error);
            }
        }
    }
}

/// The latest round trips to one peer, the newest first. Health and the guards all judge its distance here.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Distance([Option<Duration>; MIN_SLOW_ROUND_TRIPS]);

impl Distance {
    /// The fastest of them, because a busy member only delays some.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.0.into_iter().flatten().min()
    }

    /// Whether the last round trip took longer than the limit.
    pub(crate) fn is_suspect(&self, limit: Duration) -> bool {
        self.0[0] > Some(limit)
    }

    pub(crate) fn is_too_long(&self, limit: Duration) -> bool {
        self.0.iter().all(|round_trip| *round_trip > Some(limit))
    }

    /// Records a call. One that has failed does not count as slow, because the peer may be down.
    pub(crate) fn record(&mut self, round_trip: Option<Duration>) {
        self.0.rotate_right(1);
        self.0[0] = round_trip;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_broken_after_repeated_failures_and_until_the_first_success() {
        let (mut history, start) = (DialHistory::default(), Instant::now());
        for (millis, outcome, expected) in [
            (0, Err("refused"), None),
            (1_000, Ok(()), None),
            (5_000, Err("refused"), None),
            (6_999, Err("refused"), None),
            (7_000, Err("expired"), Some("expired")),
            (8_000, Ok(()), None),
        ] {
            let now = start + Duration::from_millis(millis);
            history.record(outcome.map_err(String::from), now);
            assert_eq!(history.error.as_deref(), expected, "at {millis} ms");
        }
    }

    #[test]
    fn a_peer_is_too_distant_after_four_slow_round_trips_and_until_the_first_fast_one() {
        let mut distance = Distance::default();
        let verdicts = "sssfsssssf".chars().map(|round_trip| {
            let limit = Duration::from_millis(250);
            distance.record(Some(if round_trip == 's' { 2 * limit } else { limit }));
            if distance.is_too_long(limit) {
                'x'
            } else {
                '.'
            }
        });
        assert_eq!(verdicts.collect::<String>(), ".......xx.");
    }
}
