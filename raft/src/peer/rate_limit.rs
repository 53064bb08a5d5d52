//! Limits repeated log lines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Interval between two lines with the same key.
const INTERVAL: Duration = Duration::from_secs(60);

/// Limits the remembered keys. At the limit, lines with new keys are dropped.
const MOST_KEYS: usize = 64;

/// Remembers when each key was last logged.
#[derive(Debug, Default)]
pub struct RateLimit(Mutex<BTreeMap<String, Instant>>);

impl RateLimit {
    /// Whether a line with this key may be logged now.
    pub fn allows(&self, key: &str, now: Instant) -> bool {
        let mut logged = self.0.lock();
        logged.retain(|_, at| now.duration_since(*at) < INTERVAL);
        if logged.contains_key(key) || logged.len() >= MOST_KEYS {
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
        let limit = RateLimit::default();
        let start = Instant::now();
        assert!(limit.allows("a", start));
        assert!(limit.allows("b", start));
        assert!(!limit.allows("a", start + INTERVAL / 2));
        assert!(limit.allows("a", start + INTERVAL));
        let later = start + 2 * INTERVAL;
        let logged = (0..100).filter(|key| limit.allows(&key.to_string(), later));
        assert_eq!(logged.count(), MOST_KEYS);
    }
}
