//! Describes which members cannot open new connections to which other members. PURE.
//!
//! A connection that is already open proves little: it survives an expired certificate, a changed secret and a lost
//! firewall rule, but the next restart or election does not.

use std::time::Duration;

use tokio::time::Instant;

/// A link is broken once all attempts to connect have failed for this long. One failure may be a lost packet, or a
/// restart.
const MIN_FAILURE_PERIOD: Duration = Duration::from_secs(2);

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
                self.error = (now.duration_since(since) >= MIN_FAILURE_PERIOD).then_some(error);
            }
        }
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
}
