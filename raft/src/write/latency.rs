//! Detects slow writes at one member, from the latency of its own batches. PURE.
//!
//! Heartbeats are small and wait for no disk, so a leader may be followed by all members and still commit nothing. Only
//! a committed batch proves that writes work.

use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::health::WriteTimes;
use crate::timing::MIN_STORE_TIMEOUT;

/// The lower and upper bound of [`registration_timeout`]. nsqd times out after a second, which must also cover the
/// transmission of the command and the response.
const REGISTRATION_TIMEOUT_BOUNDS: [Duration; 2] = [MIN_STORE_TIMEOUT, Duration::from_millis(700)];
const _: () = assert!(MIN_STORE_TIMEOUT.as_nanos() <= REGISTRATION_TIMEOUT_BOUNDS[1].as_nanos());

/// How long a registration may take before nsqd is told that it is delayed, given the round trip time between members.
/// A registration at a follower takes two round trips.
pub fn registration_timeout(round_trip: Duration) -> Duration {
    let [min, max] = REGISTRATION_TIMEOUT_BOUNDS;
    (2 * round_trip).clamp(min, max)
}

/// An election takes less time than this, so shorter periods of slow writes end by themselves.
const MIN_SLOW_PERIOD: Duration = Duration::from_secs(2);

/// Writes have recovered when none was slow for this long.
const RECOVERY_PERIOD: Duration = Duration::from_secs(5);

/// The latency of the slowest batch is remembered for this long, and then until the next batch.
const SLOWEST_WRITE_TTL: Duration = Duration::from_secs(10);

/// A batch that starts this soon after the previous batch had to wait for it.
const BACK_TO_BACK_THRESHOLD: Duration = Duration::from_millis(5);

/// The latency of one member's batches.
#[derive(Debug)]
pub(crate) struct WriteLatency {
    /// A batch that takes longer is slow.
    slow_threshold: Duration,
    /// A batch may take this long in addition, because it can wait behind another entry, or for a connection.
    pub(crate) round_trip: Duration,
    /// The leader that commits the batches, if there is one with a quorum.
    leader: Option<MemberId>,
    /// When the batch in flight was first sent.
    in_flight_since: Option<Instant>,
    /// How long the last batch took, and when it was decided.
    last_batch: Option<(Duration, Instant)>,
    /// The slowest of the last batches, and when it was committed.
    slowest: Option<(Duration, Instant)>,
    /// The start and the latest moment of a period in which batches were slow.
    slow_period: Option<(Instant, Instant)>,
}

impl WriteLatency {
    pub(crate) fn new(timeout: Duration) -> WriteLatency {
        WriteLatency {
            slow_threshold: timeout,
            round_trip: Duration::ZERO,
            leader: None,
            in_flight_since: None,
            last_batch: None,
            slowest: None,
            slow_period: None,
        }
    }

    /// Resets the measurements when the leader changes. A new leader is not to blame for its predecessor, or for the
    /// time without a leader.
    pub(crate) fn set_leader(&mut self, leader: Option<MemberId>, now: Instant) {
        if leader.is_none() || leader != self.leader {
            *self = WriteLatency {
                leader,
                in_flight_since: self.in_flight_since.map(|_| now),
                slowest: self.slowest,
                ..WriteLatency::new(self.slow_threshold)
            };
        }
    }

    /// Records that a batch is about to be sent, for the first time or again.
    pub(crate) fn start_batch(&mut self, now: Instant) {
        self.in_flight_since.get_or_insert(now);
    }

    /// Records that the batch in flight was decided.
    pub(crate) fn finish_batch(&mut self, now: Instant) {
        let Some(started_at) = self.in_flight_since.take() else {
            return;
        };
        let elapsed = now.duration_since(started_at);
        self.last_batch = Some((elapsed, now));
        self.record_if_slow(started_at, now);
        let is_replaced = |(slowest, at): (Duration, Instant)| {
            elapsed >= slowest || now.duration_since(at) > SLOWEST_WRITE_TTL
        };
        if self.slowest.is_none_or(is_replaced) {
            self.slowest = Some((elapsed, now));
        }
    }

    /// The longest time that a write in the current batch may have waited. Writes that arrive during a batch wait for
    /// the next one.
    pub(crate) fn max_wait(&self, now: Instant) -> Duration {
        let Some(started_at) = self.in_flight_since else {
            return Duration::ZERO;
        };
        let follows = |(_, ended): &(Duration, Instant)| {
            started_at.duration_since(*ended) <= BACK_TO_BACK_THRESHOLD
        };
        let before = self.last_batch.filter(follows).map(|(elapsed, _)| elapsed);
        now.duration_since(started_at) + before.unwrap_or_default()
    }

    /// Extends or begins the slow period if the batch that started at `started_at` is slow.
    fn record_if_slow(&mut self, started_at: Instant, now: Instant) {
        if now.duration_since(started_at) <= self.slow_threshold + self.round_trip {
            return;
        }
        let since = match self.slow_period {
            Some((since, last)) if started_at.duration_since(last) < RECOVERY_PERIOD => since,
            _ => started_at,
        };
        self.slow_period = Some((since, now));
    }

    /// Summarizes the latest writes; `None` if there has been none yet.
    pub(crate) fn write_times(&mut self, now: Instant) -> Option<WriteTimes> {
        if let Some(started_at) = self.in_flight_since {
            self.record_if_slow(started_at, now);
        }
        let waits = self
            .in_flight_since
            .map(|started_at| now.duration_since(started_at));
        let elapsed = self.slowest.map(|(elapsed, _)| elapsed);
        let slow = self.slow_period.filter(|(since, last)| {
            last.duration_since(*since) >= MIN_SLOW_PERIOD
                && now.duration_since(*last) < RECOVERY_PERIOD
        });
        Some(WriteTimes {
            slowest: waits.max(elapsed)?,
            slow_for: slow.map(|(since, _)| now.duration_since(since)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_latency() -> WriteLatency {
        WriteLatency::new(registration_timeout(Duration::ZERO))
    }

    /// Batches as (begin, end) in milliseconds, and whether writes are slow at a later moment.
    fn slow_at(batches: &[(u64, u64)], at: u64) -> bool {
        let start = Instant::now();
        let moment = |millis| start + Duration::from_millis(millis);
        let mut latency = new_latency();
        for (begin, end) in batches {
            latency.start_batch(moment(*begin));
            if *end <= at {
                latency.finish_batch(moment(*end));
            }
        }
        let writes = latency.write_times(moment(at));
        writes.is_some_and(|writes| writes.slow_for.is_some())
    }

    #[test]
    fn writes_count_as_slow_only_after_a_sustained_period() {
        let never = u64::MAX;
        // An election, and two of them.
        assert!(!slow_at(&[(0, 900)], 1_000));
        assert!(!slow_at(&[(0, 600), (9_000, 9_900)], 9_900));
        // No writes, and fast ones.
        assert!(!slow_at(&[], 9_000));
        assert!(!slow_at(&[(0, 10), (5_000, 5_400)], 5_400));
        // A batch waits.
        assert!(!slow_at(&[(0, never)], 1_900));
        assert!(slow_at(&[(0, never)], 2_100));
        // All are slow, or one is fast by chance.
        assert!(slow_at(&[(0, 600), (600, 1_200), (1_200, 2_100)], 2_200));
        assert!(slow_at(&[(0, 600), (600, 620), (700, 2_100)], 2_200));
        // Writes recover after a calm period.
        assert!(slow_at(&[(0, 3_000), (3_000, 3_010)], 7_900));
        assert!(!slow_at(&[(0, 3_000), (3_000, 3_010)], 8_100));
    }

    #[test]
    fn a_leader_is_not_blamed_for_the_time_before_it() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        for (before, leader, slow) in [
            (Some(1), Some(1), true),
            (Some(1), Some(2), false),
            (None, Some(1), false),
            (None, None, false),
        ] {
            let mut latency = new_latency();
            latency.set_leader(before, at(0));
            latency.start_batch(at(0));
            latency.set_leader(before, at(9_000));
            latency.set_leader(leader, at(9_100));
            latency.finish_batch(at(9_200));
            let writes = latency.write_times(at(9_200)).unwrap();
            assert_eq!(writes.slow_for.is_some(), slow, "{before:?}, {leader:?}");
            assert_eq!(writes.slowest > Duration::from_secs(1), slow);
        }
    }

    #[test]
    fn the_registration_timeout_stays_below_the_timeout_of_nsqd() {
        let timeout =
            |round_trip| registration_timeout(Duration::from_millis(round_trip)).as_millis();
        assert_eq!([1, 250, 290, 5_000].map(timeout), [500, 500, 580, 700]);
    }

    #[test]
    fn the_slowest_of_the_last_writes_is_shown() {
        let start = Instant::now();
        let moment = |millis| start + Duration::from_millis(millis);
        let mut latency = new_latency();
        let mut slowest = |begin, end, at| {
            latency.start_batch(moment(begin));
            latency.finish_batch(moment(end));
            latency
                .write_times(moment(at))
                .map(|writes| writes.slowest.as_millis())
        };
        assert_eq!(slowest(0, 300, 300), Some(300));
        assert_eq!(slowest(400, 410, 410), Some(300));
        assert_eq!(slowest(11_000, 11_020, 90_000), Some(20));
        latency.start_batch(moment(90_000));
        assert_eq!(
            latency.write_times(moment(97_000)).unwrap().slowest,
            Duration::from_secs(7)
        );
    }

    #[test]
    fn a_write_may_have_waited_for_the_batch_before() {
        let (start, mut latency) = (Instant::now(), new_latency());
        let at = |millis| start + Duration::from_millis(millis);
        latency.start_batch(at(0));
        latency.finish_batch(at(100));
        latency.start_batch(at(101));
        assert_eq!(latency.max_wait(at(121)).as_millis(), 120);
        latency.finish_batch(at(121));
        latency.start_batch(at(500));
        assert_eq!(latency.max_wait(at(510)).as_millis(), 10);
    }
}
