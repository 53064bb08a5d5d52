//! Decides whether a leader stays in office. PURE.
//!
//! Heartbeats do not show that a leader is of any use. The first row that applies decides:
//!
//! | situation | action |
//! |---|---|
//! | the leader lacks a quorum of voters that *each* acknowledge its messages and send it requests | it resigns (check-quorum; thesis, 6.2), but only while a voter still hears from it |
//! | new connections fail between the leader and a quorum, but work within a quorum of the other voters | it resigns after seven seconds, or as soon as its writes are slow or a self-check fails |
//! | it accepts no writes, or its registry has diverged | it hands over to a voter that can lead, if there is one |
//! | its writes or reads are slow, or it loses packets to a quorum, for two seconds, even right after a transfer | each voter measures how many entries it could commit (*commit probe*), and the leader steps down for one that is clearly faster |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use super::contact::ContactSnapshot;
use super::quorum::is_quorum;
use crate::timing::{POOR_LINKS_TIMEOUT, ack_timeout, request_timeout};

/// A leader whose writes were slow for this long starts a commit probe.
const SLOW_WRITES_THRESHOLD: Duration = Duration::from_secs(2);

/// A leader compares the round trips to each follower within this time, which spans twelve heartbeats. It is shorter than
/// [`SLOW_WRITES_THRESHOLD`], so that one lost packet alone starts no commit probe.
pub(crate) const JITTER_PERIOD: Duration = Duration::from_millis(1800);

/// The pause after the first commit probe. It is short, because a leader that loses packets passes some probes by luck.
const MIN_PROBE_BACKOFF: Duration = Duration::from_millis(250);

/// The pause doubles up to this, because all members may be slow for good.
const MAX_PROBE_BACKOFF: Duration = Duration::from_secs(3);

/// A voter that could commit no more entries than this in a probe is not worth an election, unless the leader could
/// commit none.
const MIN_PROBE_COMMITS: u32 = 4;

/// What a leader knows at one moment.
#[derive(Debug, Clone)]
pub(crate) struct LeaderState {
    pub(crate) own_id: MemberId,
    pub(crate) leader_lease: Duration,
    /// The voters; two sets during a membership change.
    pub(crate) voters: Vec<BTreeSet<MemberId>>,
    pub(crate) contacts: ContactSnapshot,
    /// Whether new connections work within a quorum of the other voters, but not between it and a quorum.
    pub(crate) has_poor_links: bool,
    /// With poor links, whether the self-check of any member fails.
    pub(crate) is_any_check_failing: bool,
    /// Why it should hand over; `None` if it need not, or has just tried.
    pub(crate) reason_to_hand_over: Option<Reason>,
    /// The duration of the slowest write of the last second.
    pub(crate) slowest_write: Duration,
    /// Whether its barrier is slow or fails. Writes over HTTP wait for a barrier first, and are then never proposed.
    pub(crate) has_slow_reads: bool,
    /// For each follower, how much longer its slowest heartbeat within [`JITTER_PERIOD`] took than its fastest.
    pub(crate) jitter: BTreeMap<MemberId, Duration>,
}

impl LeaderState {
    fn is_slow(&self) -> bool {
        let threshold = self.leader_lease / 2;
        // A leader that loses packets still commits fast, with whichever follower is not waiting for a retransmission.
        // But a follower's writes depend on its own link, so they are slow.
        let is_steady = |id| self.jitter.get(&id) < Some(&threshold);
        self.has_slow_reads || self.slowest_write > threshold || !is_quorum(&self.voters, is_steady)
    }
}

/// What a leader must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderAction {
    Stay,
    /// Run a commit probe for this long, and step down for a voter that [`is_clearly_faster`].
    Probe(Duration),
    /// Transfer the leadership. Without a successor the leader stays, because it still serves reads and deletes.
    HandOver(Reason),
    /// Step down without naming a successor, because a leader with such links cannot tell who is fit.
    Resign(Reason),
}

impl LeaderAction {
    /// Whether the leader campaigns last after this step-down. Without a quorum, it is not known to be worse than the others.
    pub(crate) fn lowers_priority(self) -> bool {
        self != LeaderAction::Resign(Reason::NoQuorum)
    }

    /// Whether this step-down ends early if no other voter is better connected. Good links cure no other reason.
    pub(crate) fn ends_once_best_connected(self) -> bool {
        self == LeaderAction::Resign(Reason::PoorLinks)
    }
}

/// Why a leader goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reason {
    #[error("no quorum is in contact with this member in both directions")]
    NoQuorum,
    #[error("new connections fail between this member and a quorum")]
    PoorLinks,
    #[error("this member's disk or memory is almost full, or its disk hangs")]
    AcceptsNoWrites,
    #[error("this member's registry has diverged from the cluster's")]
    Diverged,
}

/// What a leader remembers between its checks. It is reset at the election, and after each attempt to step down.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaderCheck {
    /// Since when the voters have had the chance to get in contact with this leader.
    since: Instant,
    last_check: Instant,
    last_well_connected: Instant,
    /// Grows while writes are slow, and shrinks while they are not, because with packet loss some are fast by chance.
    slow_time: Duration,
    next_probe_at: Instant,
    probe_backoff: Duration,
}

impl LeaderCheck {
    pub(crate) fn new(now: Instant) -> LeaderCheck {
        LeaderCheck {
            since: now,
            last_check: now,
            last_well_connected: now,
            slow_time: Duration::ZERO,
            next_probe_at: now,
            probe_backoff: MIN_PROBE_BACKOFF,
        }
    }

    /// Must be called several times a second.
    pub(crate) fn next_action(&mut self, state: &LeaderState) -> LeaderAction {
        let now = state.contacts.now;
        if self.blocks_without_quorum(state) {
            return LeaderAction::Resign(Reason::NoQuorum);
        }
        let has_been_slow = self.record_speed(now, state.is_slow());
        // The old connections may still work, but none of them can be replaced. If one is already missing, requests
        // are slow or fail, and waiting would only prolong the outage.
        if !state.has_poor_links {
            self.last_well_connected = now;
        } else if has_been_slow
            || state.is_any_check_failing
            || now > self.last_well_connected + POOR_LINKS_TIMEOUT
        {
            return LeaderAction::Resign(Reason::PoorLinks);
        }
        // Every write goes through the leader, so its full disk would make the whole cluster read-only.
        if let Some(reason) = state.reason_to_hand_over {
            return LeaderAction::HandOver(reason);
        }
        // If all members are slow, an election would only add an outage. So the leader measures before it goes.
        if has_been_slow && now >= self.next_probe_at {
            // Long enough for several round trips.
            let duration = state.leader_lease * 5 / 4;
            self.next_probe_at = now + duration + self.probe_backoff;
            self.probe_backoff = MAX_PROBE_BACKOFF.min(2 * self.probe_backoff);
            return LeaderAction::Probe(duration);
        }
        LeaderAction::Stay
    }

    /// Returns whether the leader is persistently slow.
    fn record_speed(&mut self, now: Instant, is_slow: bool) -> bool {
        let elapsed = now - std::mem::replace(&mut self.last_check, now);
        self.slow_time = if is_slow {
            (self.slow_time + elapsed).min(SLOW_WRITES_THRESHOLD)
        } else {
            self.slow_time.saturating_sub(elapsed)
        };
        if self.slow_time.is_zero() {
            self.probe_backoff = MIN_PROBE_BACKOFF;
        }
        is_slow && self.slow_time == SLOW_WRITES_THRESHOLD
    }

    /// Whether this leader has no quorum, but keeps a voter from granting pre-votes to other candidates. A leader that
    /// nobody hears blocks nobody. It stays, so that writes resume as soon as a follower returns.
    fn blocks_without_quorum(&mut self, state: &LeaderState) -> bool {
        let (contacts, lease) = (&state.contacts, state.leader_lease);
        let voters = state.voters.iter().flatten().copied();
        let followers: Vec<MemberId> = voters
            .filter(|id| contacts.is_recent(*id, |last| last.last_ack, ack_timeout(lease)))
            .collect();
        if followers.is_empty() {
            // The first follower that returns needs time to send a request.
            self.since = contacts.now;
        }
        // An acknowledgement is dated by when its message was sent, which over a slow link is more than a lease ago. So
        // use the time of the last response.
        let is_responding =
            |id: &MemberId| contacts.is_recent(*id, |last| last.last_response, lease);
        // Both directions must work for the same voter. One that only acknowledges cannot send its writes, and one that
        // only calls stores nothing.
        let is_in_contact = |id| {
            (followers.contains(&id) || contacts.is_within(self.since, ack_timeout(lease)))
                && (contacts.has_called(id, lease)
                    || contacts.is_within(self.since, request_timeout(lease)))
        };
        followers.iter().any(is_responding)
            && !is_quorum(&state.voters, |id| id == state.own_id || is_in_contact(id))
    }
}

/// Whether a voter is worth an election, given the number of entries that the leader and it could commit in a probe.
/// Without the margin, equal members would pass the leadership around.
pub(crate) fn is_clearly_faster(leader: u32, voter: u32) -> bool {
    match leader {
        0 => voter > 1,
        _ => voter > MIN_PROBE_COMMITS && u64::from(voter) * 2 > u64::from(leader) * 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fitness::contact::LastContact;

    const LEASE: Duration = Duration::from_millis(400);

    /// Leader 1 of three, which nobody hears yet.
    fn healthy(now: Instant) -> LeaderState {
        LeaderState {
            own_id: 1,
            leader_lease: LEASE,
            voters: vec![(1..=3).collect()],
            contacts: ContactSnapshot {
                now,
                peers: BTreeMap::new(),
            },
            has_poor_links: false,
            is_any_check_failing: false,
            reason_to_hand_over: None,
            slowest_write: Duration::ZERO,
            has_slow_reads: false,
            jitter: BTreeMap::new(),
        }
    }

    /// The milliseconds within twelve seconds at which a leader with this fault takes this action.
    fn times_of(action: LeaderAction, fault: impl Fn(&mut LeaderState)) -> Vec<u64> {
        let elected = Instant::now();
        let mut check = LeaderCheck::new(elected);
        let acts = |millis: &u64| {
            let mut state = healthy(elected + Duration::from_millis(*millis));
            fault(&mut state);
            check.next_action(&state) == action
        };
        (0..12_000).step_by(250).filter(acts).collect()
    }

    #[test]
    fn a_slow_leader_probes_with_growing_pauses() {
        let probe = LeaderAction::Probe(Duration::from_millis(500));
        let times = times_of(probe, |state| state.has_slow_reads = true);
        assert_eq!(times, [2_000, 2_750, 3_750, 5_250, 7_750, 11_250]);
    }

    #[test]
    fn a_leader_with_poor_links_resigns_earlier_if_requests_suffer() {
        for (is_slow, is_failing, expected) in [
            (false, false, 7_250),
            (true, false, 2_000),
            (false, true, 0),
        ] {
            let times = times_of(LeaderAction::Resign(Reason::PoorLinks), |state| {
                state.has_poor_links = true;
                (state.has_slow_reads, state.is_any_check_failing) = (is_slow, is_failing);
            });
            assert_eq!(times[0], expected);
        }
    }

    /// After how many milliseconds leader 1 of three steps down, if it does within a minute. `ages` returns how many
    /// milliseconds before a given time a peer last acknowledged a message, responded, and sent a request.
    fn steps_down_after(
        leader_lease: Duration,
        ages: impl Fn(MemberId, u64) -> [u64; 3],
    ) -> Option<u64> {
        let elected = Instant::now();
        let mut check = LeaderCheck::new(elected);
        let at = |millis| elected + Duration::from_millis(millis);
        (0..60_000).step_by(100).find(|now: &u64| {
            let contact = |id| {
                let [last_ack, last_response, last_request] =
                    ages(id, *now).map(|age| now.checked_sub(age).map(at));
                let mut contact = LastContact {
                    last_ack,
                    last_response,
                    ..LastContact::default()
                };
                contact.signs_of_life.last_request = last_request;
                (id, contact)
            };
            let mut state = healthy(at(*now));
            (state.leader_lease, state.contacts.peers) = (leader_lease, [2, 3].map(contact).into());
            check.next_action(&state) == LeaderAction::Resign(Reason::NoQuorum)
        })
    }

    const NEVER: u64 = u64::MAX;

    #[test]
    fn a_leader_needs_a_quorum_of_voters_that_are_each_in_contact_in_both_directions() {
        for (second, third, expected) in [
            ([0, 0, 0], [NEVER; 3], None),
            ([0, 0, NEVER], [0, 0, NEVER], Some(3_000)),
            ([0, 0, NEVER], [NEVER, NEVER, 0], Some(3_000)),
            // Nobody hears from the leader, or only a member that is loading.
            ([NEVER, NEVER, 0], [NEVER; 3], None),
            ([NEVER, 0, 0], [NEVER; 3], None),
            // The leader is heard over a link whose round trip exceeds the lease.
            ([500, 0, NEVER], [NEVER; 3], Some(3_400)),
        ] {
            let ages = |id, _| if id == 2 { second } else { third };
            let after = steps_down_after(LEASE, ages);
            assert_eq!(after, expected, "{second:?} {third:?}");
        }
    }

    #[test]
    fn a_follower_that_returns_has_time_to_send_a_request() {
        let returns = |_, now| match now {
            ..20_000 => [NEVER; 3],
            20_000..22_000 => [0, 0, NEVER],
            _ => [0, 0, 0],
        };
        assert_eq!(steps_down_after(LEASE, returns), None);
    }

    /// The pauses are too short for an election.
    #[test]
    fn short_pauses_of_its_heartbeats_do_not_keep_a_leader_without_a_quorum() {
        let pauses = |_, now: u64| {
            let age = (now % 2_000).saturating_sub(1_400);
            [age, age, NEVER]
        };
        assert_eq!(steps_down_after(LEASE, pauses), Some(3_000));
    }

    #[test]
    fn longer_election_timeouts_allow_for_rarer_contact() {
        let distant = Duration::from_secs(2);
        assert_eq!(
            steps_down_after(distant, |_, _| [4_000, 1_500, 4_000]),
            None
        );
        assert_eq!(steps_down_after(distant, |_, _| [0, 0, NEVER]), Some(6_000));
    }

    #[test]
    fn a_leader_steps_down_only_for_a_clearly_faster_voter() {
        assert!(is_clearly_faster(0, 2) && is_clearly_faster(1, 5) && is_clearly_faster(10, 16));
        assert!(!is_clearly_faster(0, 1) && !is_clearly_faster(1, 4) && !is_clearly_faster(10, 15));
    }

    #[test]
    fn only_a_step_down_for_poor_links_ends_early_and_only_a_lost_quorum_keeps_the_priority() {
        for (action, ends_early, lowers_priority) in [
            (LeaderAction::Resign(Reason::PoorLinks), true, true),
            (LeaderAction::Resign(Reason::NoQuorum), false, false),
            (LeaderAction::Probe(Duration::ZERO), false, true),
        ] {
            assert_eq!(action.ends_once_best_connected(), ends_early, "{action:?}");
            assert_eq!(action.lowers_priority(), lowers_priority, "{action:?}");
        }
    }
}
