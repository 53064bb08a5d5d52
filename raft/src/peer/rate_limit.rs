//! Limits repeated log lines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Interval between two lines with the same key.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the remembered keys. At the limit, lines with new keys are dropped.
const MAX_KEYS: usize = 64;

/// Remembers when each key was last logged.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<BTreeMap<String, Instant>>);

impl LogRateLimiter {
    /// Whether a line with this key may be logged now.
    pub fn allows(&self, key: &str, now: Instant) -> bool {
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
    use super::*;

    #[test]
    fn lines_are_limited_per_key_and_in_total() {
        let limiter = LogRateLimiter::default();
        let boot_id = Instant::now();
        assert!(limiter.allows("a", boot_id));
        assert!(limiter.allows("b", boot_id));
        assert!(!limiter.allows("a", boot_id + REPEAT_INTERVAL / 2));
        assert!(limiter.allows("a", boot_id + REPEAT_INTERVAL));
        let later = boot_id + 2 * REPEAT_INTERVAL;
        let logged = (0..100).filter(|key| limiter.allows(&key.to_string(), later));
        assert_eq!(logged.count(), MAX_KEYS);
    }
}
