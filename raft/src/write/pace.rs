//! Detects slow writes at one member, from the latency of its own batches. PURE.
//!
//! Heartbeats are small and wait for no disk, so a leader may be followed by all members and still commit nothing. Only
//! a committed batch proves that writes work.

use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

use crate::health::WriteTimes;

/// The lower and upper bound of [`registration_timeout`]. nsqd times out after a second, which must also cover the
/// transmission of the command and the response.
const PATIENCE: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(700)];

/// How long a registration may take before nsqd is told that it is delayed, given the round trip time between members.
/// A registration at a follower takes two round trips.
pub fn registration_patience(round_trip: Duration) -> Duration {
    let [shortest, longest] = PATIENCE;
    (2 * round_trip).clamp(shortest, longest)
}

/// An election takes less time than this, so shorter periods of slow writes end by themselves.
const SUSTAINED: Duration = Duration::from_secs(2);

/// Writes have recovered when none was slow for this long.
const CALM: Duration = Duration::from_secs(5);

/// The latency of the slowest batch is remembered for this long, and then until the next batch.
const MEMORY: Duration = Duration::from_secs(10);

/// A batch that starts this soon after the previous batch had to wait for it.
const FOLLOWS: Duration = Duration::from_millis(5);

/// The latency of one member's batches.
#[derive(Debug)]
pub(crate) struct WritePace {
    /// A batch that takes longer is slow.
    patience: Duration,
    /// The leader that commits the batches, if there is one with a quorum.
    leader: Option<MemberId>,
    /// When the batch in flight was first sent.
    begun: Option<Instant>,
    /// How long the last batch took, and when it was decided.
    last: Option<(Duration, Instant)>,
    /// The slowest of the last batches, and when it was committed.
    slowest: Option<(Duration, Instant)>,
    /// The start and the latest moment of a period in which batches were slow.
    slow: Option<(Instant, Instant)>,
}

impl WritePace {
    pub(crate) fn new(patience: Duration) -> WritePace {
        WritePace {
            patience,
            leader: None,
            begun: None,
            last: None,
            slowest: None,
            slow: None,
        }
    }

    /// Resets the measurements when the leader changes. A new leader is not to blame for its predecessor, or for the
    /// time without a leader.
    pub(crate) fn follow(&mut self, leader: Option<MemberId>, now: Instant) {
        if leader.is_none() || leader != self.leader {
            *self = WritePace {
                leader,
                begun: self.begun.map(|_| now),
                slowest: self.slowest,
                ..WritePace::new(self.patience)
            };
        }
    }

    /// Records that a batch is about to be sent, for the first time or again.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.begun.get_or_insert(now);
    }

    /// Records that the batch in flight was decided.
    pub(crate) fn end(&mut self, now: Instant) {
        let Some(begun) = self.begun.take() else {
            return;
        };
        let took = now.duration_since(begun);
        self.last = Some((took, now));
        self.note(begun, now);
        let outlasted =
            |(slowest, at): (Duration, Instant)| took >= slowest || now.duration_since(at) > MEMORY;
        if self.slowest.is_none_or(outlasted) {
            self.slowest = Some((took, now));
        }
    }

    /// The longest time that a write in the current batch may have waited. Writes that arrive during a batch wait for
    /// the next one.
    pub(crate) fn waited(&self, now: Instant) -> Duration {
        let Some(begun) = self.begun else {
            return Duration::ZERO;
        };
        let follows = |(_, ended): &(Duration, Instant)| begun.duration_since(*ended) <= FOLLOWS;
        let before = self.last.filter(follows).map(|(took, _)| took);
        now.duration_since(begun) + before.unwrap_or_default()
    }

    /// Extends or begins the slow period if the batch that started at `started_at` is slow.
    fn note(&mut self, begun: Instant, now: Instant) {
        if now.duration_since(begun) <= self.patience {
            return;
        }
        let since = match self.slow {
            Some((since, last)) if begun.duration_since(last) < CALM => since,
            _ => begun,
        };
        self.slow = Some((since, now));
    }

    /// Summarizes the latest writes; `None` if there has been none yet.
    pub(crate) fn judge(&mut self, now: Instant) -> Option<WriteTimes> {
        if let Some(begun) = self.begun {
            self.note(begun, now);
        }
        let waits = self.begun.map(|begun| now.duration_since(begun));
        let took = self.slowest.map(|(took, _)| took);
        let slow = self.slow.filter(|(since, last)| {
            last.duration_since(*since) >= SUSTAINED && now.duration_since(*last) < CALM
        });
        Some(WriteTimes {
            slowest: waits.max(took)?,
            slow_for: slow.map(|(since, _)| now.duration_since(since)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace() -> WritePace {
        WritePace::new(registration_patience(Duration::ZERO))
    }

    /// Batches as (begin, end) in milliseconds, and whether writes are slow at a later moment.
    fn slow_at(batches: &[(u64, u64)], at: u64) -> bool {
        let start = Instant::now();
        let moment = |millis| start + Duration::from_millis(millis);
        let mut pace = pace();
        for (begin, end) in batches {
            pace.begin(moment(*begin));
            if *end <= at {
                pace.end(moment(*end));
            }
        }
        let writes = pace.judge(moment(at));
        writes.is_some_and(|writes| writes.slow_for.is_some())
    }

    #[test]
    fn writes_are_slow_once_that_lasts() {
        let never = u64::MAX;
        for (batches, at, expected, what) in [
            (&[][..], 9_000, false, "nothing was written"),
            (&[(0, 10), (5_000, 5_400)], 5_400, false, "fast"),
            (&[(0, 900)], 1_000, false, "an election"),
            (&[(0, never)], 1_900, false, "waits, but not for long"),
            (&[(0, never)], 2_100, true, "waits"),
            (
                &[(0, 600), (600, 1_200), (1_200, 2_100)],
                2_200,
                true,
                "all are slow",
            ),
            (
                &[(0, 600), (600, 620), (700, 2_100)],
                2_200,
                true,
                "one is fast by chance",
            ),
            (&[(0, 600), (9_000, 9_900)], 9_900, false, "two elections"),
            (
                &[(0, 3_000), (3_000, 3_010)],
                7_900,
                true,
                "not calm for long enough",
            ),
            (&[(0, 3_000), (3_000, 3_010)], 8_100, false, "calm again"),
        ] {
            assert_eq!(slow_at(batches, at), expected, "{what}");
        }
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
            let mut pace = pace();
            pace.follow(before, at(0));
            pace.begin(at(0));
            pace.follow(before, at(9_000));
            pace.follow(leader, at(9_100));
            pace.end(at(9_200));
            let writes = pace.judge(at(9_200)).unwrap();
            assert_eq!(writes.slow_for.is_some(), slow, "{before:?}, {leader:?}");
            assert_eq!(writes.slowest > Duration::from_secs(1), slow);
        }
    }

    #[test]
    fn nsqds_are_answered_within_their_second_wherever_members_are() {
        let patience =
            |round_trip| registration_patience(Duration::from_millis(round_trip)).as_millis();
        assert_eq!([1, 250, 290, 5_000].map(patience), [500, 500, 580, 700]);
    }

    #[test]
    fn the_slowest_of_the_last_writes_is_shown() {
        let start = Instant::now();
        let moment = |millis| start + Duration::from_millis(millis);
        let mut pace = pace();
        let mut slowest = |begin, end, at| {
            pace.begin(moment(begin));
            pace.end(moment(end));
            pace.judge(moment(at))
                .map(|writes| writes.slowest.as_millis())
        };
        assert_eq!(slowest(0, 300, 300), Some(300));
        assert_eq!(slowest(400, 410, 410), Some(300));
        assert_eq!(slowest(11_000, 11_020, 90_000), Some(20));
        pace.begin(moment(90_000));
        assert_eq!(
            pace.judge(moment(97_000)).unwrap().slowest,
            Duration::from_secs(7)
        );
    }

    #[test]
    fn a_write_may_have_waited_for_the_batch_before() {
        let (start, mut pace) = (Instant::now(), pace());
        let at = |millis| start + Duration::from_millis(millis);
        pace.begin(at(0));
        pace.end(at(100));
        pace.begin(at(101));
        assert_eq!(pace.waited(at(121)).as_millis(), 120);
        pace.end(at(121));
        pace.begin(at(500));
        assert_eq!(pace.waited(at(510)).as_millis(), 10);
    }
}
