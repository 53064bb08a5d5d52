//! Limits repeated log lines.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Interval between two lines with the same key.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the remembered keys. At the limit, lines with new keys are dropped.
const MAX_KEYS: usize = 64;

/// Remembers when each key was last logged.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<BTreeMap<String, Instant>>);

impl LogRateLimiter {
    /// Whether a line with this key may be logged now.
    pub fn allows(&self, key: &str) -> bool {
        let now = Instant::now();
        let mut logged = self.0.lock();
        logged.retain(|_, at| now.duration_since(*at) < REPEAT_INTERVAL);
        if logged.contains_key(key) || logged.len() >= MAX_KEYS {
            return false;
        }
        logged.insert(key.to_string(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_are_limited_per_key_and_in_total() {
        let limiter = LogRateLimiter::default();
        assert!(limiter.allows("a"));
        assert!(limiter.allows("b"));
        advance(REPEAT_INTERVAL / 2).await;
        assert!(!limiter.allows("a"));
        advance(REPEAT_INTERVAL / 2).await;
        assert!(limiter.allows("a"));
        advance(REPEAT_INTERVAL).await;
        let logged = (0..100).filter(|key| limiter.allows(&key.to_string()));
        assert_eq!(logged.count(), MAX_KEYS);
    }
}
