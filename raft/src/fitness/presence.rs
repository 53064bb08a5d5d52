//! Decides when a member last showed that it is present. PURE.
//!
//! A present member vouches for its nsqds, so it must be able to report the end of a session. It shows that in one of
//! two ways: it sends a batch, or it both calls the leader and stores entries. Answering heartbeats is not enough,
//! because a member that cannot dial out does that too, and so does one whose disk hangs.

use std::time::Duration;

use tokio::time::Instant;

/// A disk that needs longer than this for an entry counts as hanging.
const MAX_STORE_TIME: Duration = Duration::from_secs(10);

/// What a member has recently shown of its ability to commit. Only a leader sees batches and stored entries.
#[derive(Debug, Clone, Copy, Default)]
pub struct SignsOfLife {
    /// When the member last sent any request.
    pub last_request: Option<Instant>,
    /// When it last sent a batch.
    pub last_batch: Option<Instant>,
    /// When it last stored entries, or had all that were committed.
    last_stored: Option<Instant>,
    /// How long it may need for its next entries.
    store_time: Duration,
}

impl SignsOfLife {
    /// Records that the member has just acknowledged new entries, or a chunk of a snapshot.
    pub fn record_stored(&mut self, now: Instant) {
        let previous = self.last_stored.replace(now).unwrap_or(now);
        // The next entries may arrive just after a sync has begun, and then wait for two.
        self.store_time = (2 * now.duration_since(previous)).min(MAX_STORE_TIME);
    }

    /// Records that the member has just acknowledged a heartbeat, and lacks no committed entry.
    pub fn record_up_to_date(&mut self, now: Instant) {
        self.last_stored = Some(now);
    }

    /// The member's last sign of life; `None` if there is no evidence.
    pub(crate) fn latest(&self) -> Option<Instant> {
        // A slow disk gets time for the next entries. Otherwise, the entries that record its absence and its return
        // would make it go away again and again.
        let stored = self.last_stored.map(|at| at + self.store_time);
        self.last_batch.max(stored.min(self.last_request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays events such as `call@5 store@7`, in seconds, and returns the time of the last sign of life.
    fn latest(events: &str) -> Option<u64> {
        let (start, mut signs) = (Instant::now(), SignsOfLife::default());
        for (event, second) in events.split(' ').filter_map(|word| word.split_once('@')) {
            let at = start + Duration::from_secs(second.parse().unwrap());
            match event {
                "call" => signs.last_request = Some(at),
                "batch" => signs.last_batch = Some(at),
                "store" => signs.record_stored(at),
                "up-to-date" => signs.record_up_to_date(at),
                other => panic!("{other} is no event"),
            }
        }
        let latest = signs.latest()?;
        Some((latest - start).as_secs())
    }

    #[test]
    fn a_member_shows_life_with_a_batch_or_by_both_calling_and_storing() {
        for (events, expected) in [
            ("", None),
            ("call@9", None),
            ("up-to-date@9", None),
            ("batch@9", Some(9)),
            ("call@2 up-to-date@9", Some(2)),
            ("up-to-date@2 call@9", Some(2)),
            ("up-to-date@2 batch@5 call@9", Some(5)),
            ("batch@2 call@8 store@9", Some(8)),
        ] {
            assert_eq!(latest(events), expected, "{events}");
        }
    }

    #[test]
    fn a_slow_disk_gets_twice_as_long_as_it_needed_before() {
        for (events, expected) in [
            ("up-to-date@0 store@5 call@9", 9),
            ("up-to-date@0 store@4 up-to-date@20 call@60", 28),
            ("up-to-date@0 store@5 up-to-date@20 store@20 call@60", 20),
            ("up-to-date@0 store@100 call@200", 110),
        ] {
            assert_eq!(latest(events), Some(expected), "{events}");
        }
    }
}
