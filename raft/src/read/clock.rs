//! Keeps the cluster's time, by which tombstones expire. The time is the same at all members, even if their wall clocks
//! differ by minutes or jump.
//!
//! The leader's time is the cluster's time. Followers adopt it with every keep-alive and every read index, and the next
//! leader continues from there. The leader slews its time towards its wall clock: the time runs faster or slower by one
//! part in [`SLEW_DIVISOR`], so it never goes back, and no timeout changes by more than that fraction. A member reads
//! its wall clock directly only when it starts, and not even then if its registry has recorded a later time: see
//! [`start_time`].

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::UnixMillis;
use tokio::time::Instant;

/// The leader's time changes its speed by at most one part in this many.
const SLEW_DIVISOR: u64 = 50;

/// A recorded time that is further ahead of the wall clock than this came from a wrong clock. Slewing back from there
/// would take more than two days.
const MAX_RECORDED_TIME_AHEAD: Duration = Duration::from_secs(60 * 60);

/// The cluster's time as known to this member. It lags by the network delay from the leader.
#[derive(Debug)]
pub(crate) struct ClusterClock(Mutex<ClockReading>);

#[derive(Debug)]
struct ClockReading {
    time: UnixMillis,
    at: Instant,
    /// The wall clock at that moment, towards which the time slews. Equal to `time` at a follower.
    wall: UnixMillis,
}

impl ClockReading {
    fn new(time: UnixMillis) -> Self {
        ClockReading {
            time,
            at: Instant::now(),
            wall: time,
        }
    }

    /// The time this long after the reading.
    fn time_after(&self, elapsed: Duration) -> UnixMillis {
        let elapsed = millis(elapsed);
        let max_slew = elapsed / SLEW_DIVISOR;
        let ahead = self.time.saturating_sub(self.wall).min(max_slew);
        let behind = self.wall.saturating_sub(self.time).min(max_slew);
        self.time
            .saturating_add(elapsed)
            .saturating_add(behind)
            .saturating_sub(ahead)
    }
}

impl ClusterClock {
    pub(crate) fn starting_at(time: UnixMillis) -> Self {
        ClusterClock(Mutex::new(ClockReading::new(time)))
    }

    pub(crate) fn now(&self) -> UnixMillis {
        let reading = self.reading();
        reading.time_after(reading.at.elapsed())
    }

    /// Adopts the time that the leader has just reported.
    pub(crate) fn adopt(&self, leader_time: UnixMillis) {
        *self.reading() = ClockReading::new(leader_time);
    }

    /// Slews the time towards the wall clock until the next call. Only the leader calls this.
    pub(crate) fn slew_towards(&self, wall: UnixMillis) {
        let mut reading = self.reading();
        let time = reading.time_after(reading.at.elapsed());
        *reading = ClockReading {
            wall,
            ..ClockReading::new(time)
        };
    }

    fn reading(&self) -> MutexGuard<'_, ClockReading> {
        self.0.lock()
    }
}

/// The time at which a member's clock starts. It is not before the last time that its registry has recorded, so that
/// the cluster's time does not go back when all members restart, unless that is more than [`MAX_RECORDED_TIME_AHEAD`]
/// ahead.
pub(crate) fn start_time(wall_clock: UnixMillis, db: &RegistrationDb) -> UnixMillis {
    let plausible = wall_clock..=wall_clock.saturating_add(millis(MAX_RECORDED_TIME_AHEAD));
    db.last_recorded_time()
        .filter(|recorded| plausible.contains(recorded))
        .unwrap_or(wall_clock)
}

/// A duration in the unit of the cluster's time.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::event::{Event, Proposal};

    use super::*;
    use crate::tests::fixtures::{create_topic, first_batch, proposal_of};

    const HOUR: u64 = 3_600_000;

    fn time_after(time: UnixMillis, wall: UnixMillis, elapsed: u64) -> UnixMillis {
        let reading = ClockReading {
            wall,
            ..ClockReading::new(time)
        };
        reading.time_after(Duration::from_millis(elapsed))
    }

    #[test]
    fn the_time_approaches_the_wall_clock() {
        let noon = 1_000 * HOUR;
        for (wall, elapsed, expected) in [
            (noon, 1_000, noon + 1_000),
            (noon + HOUR, 1_000, noon + 1_020),
            (noon - HOUR, 1_000, noon + 980),
            (noon + 15, 1_000, noon + 1_015),
            (noon - 15, 1_000, noon + 985),
            (0, 100 * HOUR, noon + 98 * HOUR),
            (u64::MAX, 49, noon + 49),
        ] {
            assert_eq!(
                time_after(noon, wall, elapsed),
                expected,
                "{wall} {elapsed}"
            );
        }
        let early = (0..200).map(|elapsed| time_after(noon, 0, elapsed));
        assert!(early.is_sorted(), "it never goes back");
    }

    #[test]
    fn the_time_starts_from_the_last_record_unless_that_is_far_ahead() {
        let (recorded, changed) = (1_000 * HOUR, 1_000 * HOUR + 30_000);
        let mut db = RegistrationDb::new();
        assert_eq!(start_time(HOUR, &db), HOUR);
        let time = Event::ClockTick {
            at: recorded,
            max_elapsed_ms: 0,
            retention_ms: 0,
        };
        db.apply(&Proposal {
            batches: Vec::new(),
            leader_events: vec![time],
        })
        .unwrap();
        assert_eq!(start_time(recorded - 1, &db), recorded);
        let mut batch = first_batch(1, vec![create_topic("orders")]);
        batch.at = changed;
        db.apply(&proposal_of(batch)).unwrap();
        for (wall_clock, expected) in [
            (changed + 1, changed + 1),
            (recorded, changed),
            (changed - HOUR, changed),
            (changed - HOUR - 1, changed - HOUR - 1),
        ] {
            assert_eq!(start_time(wall_clock, &db), expected, "{wall_clock}");
        }
    }

    #[test]
    fn a_follower_keeps_its_leaders_time() {
        let clock = ClusterClock::starting_at(HOUR);
        clock.slew_towards(2 * HOUR);
        assert!(clock.now() < HOUR + HOUR / 2);
        assert_eq!(clock.reading().wall, 2 * HOUR);
        clock.adopt(3 * HOUR);
        assert_eq!(clock.reading().wall, 3 * HOUR);
    }
}
