//! Decides when this member tries to adopt which nsqd, and when it withdraws. PURE.
//!
//! | the nsqd | this member |
//! |---|---|
//! | is stranded | tries it once its members have been away for 45 s, and 15 s later for each member whose turn comes first |
//! | has this member's address, and a newer session at another present member | withdraws the address after a second |
//! | the same, but that session is older than the adoption | withdraws after 65 s, because the session may be half-open |
//! | cannot be reached, or its list names no absent member | doubles the time that it has waited, by 45 s at most |
//! | has not connected to an address that was added | waits twice as long each time, and gives up after eight times |
//! | has got further members in its list | leaves its address, unless those are withdrawn within two minutes |

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::LATE_SESSION_DELAY_MS;
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::nsqd::visits::scheduler::Time;

/// Longer than a member's restart and its nsqds' reconnection, which must change no list.
pub(super) const ADOPTION_DELAY: Duration = Duration::from_secs(45);

// The registry recognizes an adoption only by the lateness of its session.
const _: () = assert!((LATE_SESSION_DELAY_MS as u128) < ADOPTION_DELAY.as_millis());

/// Long enough to try both addresses of a member.
const TURN_INTERVAL: Duration = Duration::from_secs(15);

/// A member that returns with the quorum needs a moment to be recorded as present.
const QUORUM_RETURN_DELAY: Duration = Duration::from_secs(10);

/// The other member needs a moment to commit the nsqd's channels.
const WITHDRAWAL_DELAY: Duration = Duration::from_secs(1);

/// By then, TCP keepalive has ended a session that its nsqd has given up.
const HALF_OPEN_TIMEOUT: Duration = Duration::from_secs(65);

/// By then, a later adopter has withdrawn its address. Members that are still in the list are the operator's choice.
const LATER_ADOPTER_TIMEOUT: Duration = Duration::from_secs(120);

/// How late an nsqd may act on a changed list. Each of its queued notifications can wait a second for a dead member.
const LIST_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// An adopted nsqd that restarts refuses the first attempts, which is no reason for a warning.
const FAILURE_LOG_DELAY: Duration = Duration::from_secs(30);

/// Each withdrawn address has delayed the nsqd's commands for some seconds. The last attempt comes after about three hours.
const MAX_FAILED_OFFERS: u32 = 8;

/// The cluster, as this member sees it.
#[derive(Debug)]
pub(super) struct ClusterView {
    pub(super) this_member: MemberId,
    /// Whether the registry is known to be current, and not a copy.
    pub(super) is_current: bool,
    /// In order.
    pub(super) present: Vec<MemberId>,
    pub(super) time: UnixMillis,
}

impl ClusterView {
    /// How long this member leaves an nsqd to the others. The order differs by nsqd, which spreads them over the members.
    fn turn_delay(&self, id: &ProducerId) -> Duration {
        let hash = xxh3_64_with_seed(id.broadcast_address.as_bytes(), id.tcp_port.cast_unsigned());
        let place = self
            .present
            .partition_point(|other| *other < self.this_member);
        let count = self.present.len().max(1) as u64;
        TURN_INTERVAL * ((hash % count + place as u64) % count) as u32
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Adopt,
    Withdraw,
}

/// The order to visit an nsqd. It must end with [`Candidates::finish`].
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) id: ProducerId,
    pub(super) goal: Goal,
    pub(super) this_member: MemberId,
}

/// How an attempt has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It has reached its goal.
    Done,
    /// A quorum has not confirmed that the attempt is needed and safe.
    Postponed,
    /// It has failed for this reason, and has added nothing.
    Failed(String),
    /// The nsqd has not connected to an address that was added, as this text says.
    NotConnected(String),
    /// The address stays, because somebody else has changed the list in a way that counts on it.
    Kept,
}

/// An address that this process has added to an nsqd's list.
#[derive(Debug, Clone)]
pub(super) struct Addition {
    pub(super) address: String,
    /// The whole list, as this member has left it.
    pub(super) list: Vec<String>,
    /// Identifies the nsqd's process. The next one may have the address from its configuration.
    pub(super) start_time: Option<i64>,
    pub(super) at: UnixMillis,
    pub(super) withdrawn_at: Option<Time>,
}

/// A period in which an nsqd needs a visit.
#[derive(Debug)]
struct Wait {
    goal: Goal,
    since: Time,
    due_at: Time,
    failed_offers: u32,
    has_failed: bool,
    /// Whether the current scan has found that the visit is still needed.
    is_observed: bool,
    /// Whether an attempt is queued or in progress.
    is_being_tried: bool,
}

impl Wait {
    fn start_if_due(
        &mut self,
        now: Time,
        id: &ProducerId,
        cluster: &ClusterView,
    ) -> Option<Attempt> {
        let is_due = self.due_at <= now && self.failed_offers < MAX_FAILED_OFFERS;
        (is_due && !std::mem::replace(&mut self.is_being_tried, true)).then(|| Attempt {
            id: id.clone(),
            goal: self.goal,
            this_member: cluster.this_member,
        })
    }
}

/// The nsqds that are stranded, or that have this member's address. The registry has them all, which bounds their number.
#[derive(Debug, Default)]
pub(in crate::nsqd::visits) struct Candidates {
    waits: BTreeMap<ProducerId, Wait>,
    additions: BTreeMap<ProducerId, Addition>,
    due: VecDeque<Attempt>,
}

impl Candidates {
    /// Forgets the nsqds that the last scan has not observed. Returns those that have this member's address.
    pub(super) fn begin_scan(&mut self, now: Time) -> Vec<ProducerId> {
        self.waits
            .retain(|_, wait| std::mem::take(&mut wait.is_observed) || wait.is_being_tried);
        self.additions.retain(|_, it| {
            it.withdrawn_at
                .is_none_or(|at| now < at + LIST_CHANGE_TIMEOUT)
        });
        let kept = self
            .additions
            .iter()
            .filter(|(_, it)| it.withdrawn_at.is_none());
        kept.map(|(id, _)| id.clone()).collect()
    }

    /// Handles an nsqd whose last member became away at `since`.
    pub(super) fn observe_stranded(
        &mut self,
        now: Time,
        id: &ProducerId,
        since: UnixMillis,
        cluster: &ClusterView,
    ) {
        let stranded_for = Duration::from_millis(cluster.time.saturating_sub(since));
        let remaining = ADOPTION_DELAY.saturating_sub(stranded_for);
        let turn_delay = cluster.turn_delay(id);
        let wait = self.wait_for(now, id, Goal::Adopt, remaining + turn_delay);
        if !cluster.is_current || !cluster.present.contains(&cluster.this_member) {
            wait.due_at = wait.due_at.max(now + QUORUM_RETURN_DELAY + turn_delay);
        }
        if remaining.is_zero() {
            let attempt = wait.start_if_due(now, id, cluster);
            self.due.extend(attempt);
        }
    }

    /// Handles an adopted nsqd whose newest session at another present member began at `at`.
    pub(super) fn observe_returned(
        &mut self,
        now: Time,
        id: &ProducerId,
        at: UnixMillis,
        cluster: &ClusterView,
    ) {
        let is_new = self.additions.get(id).is_some_and(|it| it.at < at);
        let delay = if is_new {
            WITHDRAWAL_DELAY
        } else {
            HALF_OPEN_TIMEOUT
        };
        let wait = self.wait_for(now, id, Goal::Withdraw, Duration::ZERO);
        if now >= wait.since + delay {
            let attempt = wait.start_if_due(now, id, cluster);
            self.due.extend(attempt);
        }
    }

    /// Continues the wait for this goal, or begins one that is due after `delay`.
    fn wait_for(&mut self, now: Time, id: &ProducerId, goal: Goal, delay: Duration) -> &mut Wait {
        let new = || Wait {
            goal,
            since: now,
            due_at: now + delay,
            failed_offers: 0,
            has_failed: false,
            is_observed: false,
            is_being_tried: false,
        };
        let wait = self.waits.entry(id.clone()).or_insert_with(new);
        if wait.goal != goal && !wait.is_being_tried {
            *wait = new();
        }
        wait.is_observed = true;
        wait
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn take_due(&mut self) -> Option<Attempt> {
        self.due.pop_front()
    }

    /// Returns whether to log the failure, which happens once while the nsqd needs the visit.
    pub(super) fn finish(&mut self, now: Time, id: &ProducerId, outcome: &Outcome) -> bool {
        let Some(wait) = self.waits.get_mut(id) else {
            return false;
        };
        let waited = now - wait.since;
        wait.is_being_tried = false;
        wait.due_at = wait.due_at.max(now + waited.min(ADOPTION_DELAY));
        match outcome {
            Outcome::Done => drop(self.waits.remove(id)),
            Outcome::Kept if waited >= LATER_ADOPTER_TIMEOUT => self.forget_addition(id),
            Outcome::Kept | Outcome::Postponed => {}
            Outcome::Failed(_) if waited < FAILURE_LOG_DELAY => {}
            Outcome::Failed(_) => return !std::mem::replace(&mut wait.has_failed, true),
            Outcome::NotConnected(_) => {
                wait.failed_offers += 1;
                wait.due_at = now + ADOPTION_DELAY * (1 << wait.failed_offers);
                return !std::mem::replace(&mut wait.has_failed, true);
            }
        }
        false
    }
}

/// The additions.
impl Candidates {
    pub(super) fn record_addition(&mut self, id: &ProducerId, addition: Addition) {
        self.additions.insert(id.clone(), addition);
    }

    /// The address that an nsqd may still have from this process.
    pub(super) fn addition(&self, id: &ProducerId) -> Option<Addition> {
        self.additions
            .get(id)
            .filter(|it| it.withdrawn_at.is_none())
            .cloned()
    }

    /// Records that a withdrawal begins, or with `None`, that it has failed.
    pub(super) fn set_withdrawn(&mut self, id: &ProducerId, at: Option<Time>) {
        if let Some(addition) = self.additions.get_mut(id) {
            addition.withdrawn_at = at;
        }
    }

    pub(super) fn forget_addition(&mut self, id: &ProducerId) {
        self.additions.remove(id);
    }

    /// What the nsqd's close would mean now; `None` if this member has not changed its list.
    pub(super) fn close_of(&self, id: &ProducerId) -> Option<Close> {
        let withdrawn_at = self.additions.get(id)?.withdrawn_at;
        Some(withdrawn_at.map_or(Close::Adopted, |_| Close::Withdrawn))
    }
}
