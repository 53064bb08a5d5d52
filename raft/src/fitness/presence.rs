//! Decides when a member last showed that it is present. PURE.
//!
//! A present member vouches for its nsqds, so it must be able to report the end of a session. It shows that in one of
//! two ways: it sends a batch, or it both calls the leader and stores entries. Answering heartbeats is not enough,
//! because a member that cannot dial out does that too, and so does one whose disk hangs.

use std::time::Duration;

use tokio::time::Instant;

use super::is_running;
use crate::timing::PEER_SILENCE_TIMEOUT;

/// A disk that needs longer than this for an entry counts as hanging.
const MAX_STORE_TIME: Duration = Duration::from_secs(10);

/// What a leader knows about the time before its term.
#[derive(Debug, Clone, Copy)]
pub struct PreviousLeader {
    /// When the previous leader was last known to lead.
    pub last_contact: Instant,
    /// When a leader last had the chance to record absences. That is earlier if the previous one has led only briefly.
    pub absences_checked_at: Instant,
}

impl PreviousLeader {
    /// A leader that had led for long enough to record absences, and was last known to lead at this time.
    pub fn established_until(at: Instant) -> Self {
        PreviousLeader {
            last_contact: at,
            absences_checked_at: at,
        }
    }
}

/// What a member has recently shown of its ability to commit. Only a leader sees batches and stored entries.
#[derive(Debug, Clone, Copy, Default)]
pub struct SignsOfLife {
    /// When the member last sent any request.
    pub last_request: Option<Instant>,
    /// When it last sent a batch.
    pub last_batch: Option<Instant>,
    /// When it last stored entries, or had all that were committed.
    last_stored: Option<Instant>,
    /// How long it needed for its last entries.
    store_time: Duration,
}

impl SignsOfLife {
    /// Records that the member has just acknowledged new entries, or a chunk of a snapshot.
    pub fn record_stored(&mut self, now: Instant) {
        let previous = self.last_stored.replace(now).unwrap_or(now);
        self.store_time = now.duration_since(previous).min(MAX_STORE_TIME);
    }

    /// Records that the member has just acknowledged a heartbeat, and lacks no committed entry.
    pub fn record_up_to_date(&mut self, now: Instant) {
        self.last_stored = Some(now);
    }

    /// The member's last sign of life; `None` if there is no evidence. `elected_at` is when this leader's term began.
    pub(crate) fn latest(
        &self,
        now: Instant,
        previous_leader: Option<PreviousLeader>,
        elected_at: Option<Instant>,
    ) -> Option<Instant> {
        let previous_leader_contact = previous_leader.map(|previous| previous.last_contact);
        let checked_at = previous_leader.map(|previous| previous.absences_checked_at);
        // A slow disk gets as long for the next entries as it needed for the last ones. Otherwise, the entries that
        // record its absence and its return would make it go away again and again.
        let stored = self.last_stored.map(|at| at + self.store_time);
        // Only the previous leader saw whether the member stored entries, and it has not recorded an absence. But a disk
        // can hang unnoticed for some seconds, above all that leader's own. So a member that keeps running, and yet stores
        // nothing for this leader, has probably failed before the election.
        let keeps_running = is_running(self.last_request.map(|at| now.duration_since(at)));
        let unnoticed_hang = if keeps_running {
            MAX_STORE_TIME
        } else {
            Duration::ZERO
        };
        let stored =
            stored.max(previous_leader_contact.and_then(|at| at.checked_sub(unnoticed_hang)));
        // All members call each other. But if only the link to this member was broken, the previous leader had a later
        // call, or it would have recorded an absence.
        let unnoticed = checked_at.and_then(|at| at.checked_sub(PEER_SILENCE_TIMEOUT));
        let mut called = self.last_request.map(|at| unnoticed.unwrap_or(at).max(at));
        if called < elected_at {
            // While there was no leader, a call could report nothing.
            called = called.min(previous_leader_contact.or(called));
        }
        self.last_batch.max(stored.min(called.or(checked_at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays events such as `call@5 store@7`, in seconds, and returns the time of the last sign of life, as known
    /// at the last event.
    fn latest(events: &str) -> Option<u64> {
        let (start, mut signs, mut previous_leader) =
            (Instant::now(), SignsOfLife::default(), None);
        let (mut at, mut elected_at) = (start, None);
        for (event, second) in events.split(' ').filter_map(|word| word.split_once('@')) {
            at = start + Duration::from_secs(second.parse().unwrap());
            match event {
                "call" => signs.last_request = Some(at),
                "batch" => signs.last_batch = Some(at),
                "store" => signs.record_stored(at),
                "up-to-date" => signs.record_up_to_date(at),
                "previous-leader" => previous_leader = Some(PreviousLeader::established_until(at)),
                "brief-leader" => previous_leader.as_mut().unwrap().last_contact = at,
                "elected" => elected_at = Some(at),
                "now" => {}
                other => panic!("{other} is no event"),
            }
        }
        let latest = signs.latest(at, previous_leader, elected_at)?;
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
    fn a_slow_disk_gets_as_long_as_it_needed_before() {
        for (events, expected) in [
            ("up-to-date@0 store@5 call@9", 9),
            ("up-to-date@0 store@5 up-to-date@20 call@60", 25),
            ("up-to-date@0 store@5 up-to-date@20 store@20 call@60", 20),
            ("up-to-date@0 store@100 call@200", 110),
        ] {
            assert_eq!(latest(events), Some(expected), "{events}");
        }
    }

    #[test]
    fn a_new_leader_relies_on_the_previous_one_for_what_it_has_not_seen() {
        for (events, expected) in [
            ("previous-leader@20", 20),
            ("previous-leader@20 call@30 now@34", 20),
            ("previous-leader@20 call@30 now@32", 10),
            ("call@18 previous-leader@20 now@24", 18),
            ("previous-leader@20 call@30 elected@35 up-to-date@39", 20),
            ("previous-leader@20 elected@25 call@30 up-to-date@39", 30),
            ("call@1 previous-leader@20", 17),
            ("previous-leader@20 brief-leader@50", 20),
            ("call@19 previous-leader@20 brief-leader@50", 19),
            ("previous-leader@20 call@49 brief-leader@50 now@54", 49),
            ("previous-leader@20 up-to-date@30 call@30", 30),
        ] {
            assert_eq!(latest(events), Some(expected), "{events}");
        }
    }
}
