//! Decides when this member tries to adopt which nsqd, and remembers the nsqds that any member has adopted. PURE.
//!
//! The *own* members of an nsqd are those that it had when it became stranded. The registry does not record adoptions, so
//! every member infers them. It must remember them, because the nsqd's restart undoes an adoption, and the adopter then
//! removes the nsqd from the registry.
//!
//! | the nsqd | this member |
//! |---|---|
//! | is stranded at a member that this process has met, and that is behind no load balancer | tries it after 45 s, and 15 s later for each member whose turn comes first |
//! | cannot be reached, or its list names no absent member | tries it again after 45 s |
//! | has not connected to an address that was added | waits twice as long each time, and gives up after eight times |
//! | gets one new member after those 45 s, or a further one later | takes it for adopted, unless it knows better |
//! | gets members in any other way, or connects to several at once | forgets it, because it has found them by itself |
//! | leaves the registry before an adoption | forgets it |
//! | loses its adopter | treats it as stranded again. After 100 s without a sign that it runs, it no longer reports it. |
//! | has an own member that is back | forgets it once no adopter has had it for 30 s |
//! | has only own members that were removed | forgets it, because their addresses may go to another installation |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::nsqd::repair::scheduler::{Target, Time};

/// Longer than a member's restart and its nsqds' reconnection, which must change no list.
const ADOPTION_DELAY: Duration = Duration::from_secs(45);

/// Long enough to try both addresses of a member.
const TURN_INTERVAL: Duration = Duration::from_secs(15);

/// How much later than another member this one may notice that an nsqd is stranded.
const MAX_OBSERVATION_DELAY: Duration = Duration::from_secs(5);

/// A member that returns with the quorum needs a moment to be recorded as present.
const QUORUM_RETURN_DELAY: Duration = Duration::from_secs(10);

/// Until a restarted nsqd's first PING, its close at the adopter may count, so the death of its own member would remove it
/// from the registry. That member also counts as present for some more seconds.
const FORGET_DELAY: Duration = Duration::from_secs(30);

/// An nsqd connects to all its lookupds within this time.
const MAX_GREETING_MS: UnixMillis = 10_000;

/// By then, a restarted nsqd has normally been adopted again. One that has not responded has probably stopped for good, which
/// must raise no alert.
const LOST_REPORT_TIMEOUT: Duration = Duration::from_secs(100);

/// Each withdrawn address has delayed the nsqd's commands for some seconds. The last attempt comes after about three hours.
const MAX_WITHDRAWALS: u32 = 8;

/// Further nsqds stay stranded. A candidate takes about as much memory as its attachment in the registry.
const MAX_CANDIDATES: usize = 50_000;

/// The members, as this member sees them.
#[derive(Debug, Default)]
pub(super) struct ClusterView {
    pub(super) this_member: MemberId,
    /// Whether the registry is known to be current.
    pub(super) has_quorum: bool,
    /// In order.
    pub(super) present: Vec<MemberId>,
    pub(super) away: Vec<MemberId>,
    /// Those whose nsqds this member may adopt.
    pub(super) replaceable: Vec<MemberId>,
}

impl ClusterView {
    /// Whether the member has not been removed.
    fn has_member(&self, member: &MemberId) -> bool {
        self.present.contains(member) || self.away.contains(member)
    }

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

/// What the registry has about an nsqd.
#[derive(Debug)]
pub(super) struct Attachments {
    /// Each member, with the start of its last session.
    pub(super) members: BTreeMap<MemberId, UnixMillis>,
    /// The nsqd as its last session has described it, with the member of that session.
    pub(super) newest: Option<(MemberId, Target)>,
}

/// The order to try an nsqd. It must end with [`Candidates::finish`].
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) target: Target,
    pub(super) this_member: MemberId,
    /// The member that has seen the source address in `target`.
    pub(super) seen_by: MemberId,
    pub(super) own_members: Vec<MemberId>,
}

/// How an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The nsqd has connected to this member.
    Adopted,
    /// The nsqd has got a member meanwhile.
    HasMember,
    /// No quorum has confirmed that the nsqd is stranded.
    Unconfirmed,
    /// Its list names no member that is away.
    OtherLookupds,
    /// The attempt has failed otherwise before it changed the list.
    Unchanged,
    /// The nsqd has not connected to the address that was added.
    Withdrawn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// The registry has it only at members that are away.
    Stranded,
    /// It was adopted, but the registry no longer has it.
    Lost,
    /// The same, and it has probably stopped.
    Gone,
    Adopted,
    /// It was adopted, and one of its own members is back.
    Returned,
}

#[derive(Debug)]
struct Candidate {
    attempt: Attempt,
    adopters: BTreeSet<MemberId>,
    /// When one of them last had the nsqd.
    adopted_at: Option<Time>,
    status: Status,
    /// `None` while it has a present member.
    wait: Option<Wait>,
    /// Whether an attempt is queued or in progress.
    is_being_tried: bool,
}

/// A period in which an nsqd has no present member.
#[derive(Debug)]
struct Wait {
    since: Time,
    turn_delay: Duration,
    due_at: Time,
    withdrawals: u32,
    /// How the last attempt has failed, if any has.
    failure: Option<Outcome>,
}

/// The nsqds that are stranded or adopted.
#[derive(Debug, Default)]
pub(in crate::nsqd::repair) struct Candidates {
    nsqds: BTreeMap<ProducerId, Candidate>,
    due: VecDeque<Attempt>,
}

impl Candidates {
    /// In order.
    pub(super) fn ids(&self) -> Vec<ProducerId> {
        self.nsqds.keys().cloned().collect()
    }

    /// Each nsqd with its status and its own members.
    pub(super) fn statuses(
        &self,
    ) -> impl Iterator<Item = (&ProducerId, Status, impl Iterator<Item = MemberId>)> {
        let nsqds = self.nsqds.iter();
        nsqds.map(|(id, nsqd)| (id, nsqd.status, nsqd.attempt.own_members.iter().copied()))
    }

    /// Handles what the registry has about an nsqd that is known here, or was found to be stranded.
    pub(super) fn observe(
        &mut self,
        now: Time,
        id: ProducerId,
        attachments: Attachments,
        cluster: &ClusterView,
    ) {
        let has_room = self.nsqds.len() < MAX_CANDIDATES;
        let new = || Candidate::new(&attachments, cluster).filter(|_| has_room);
        let Some(mut nsqd) = self.nsqds.remove(&id).or_else(new) else {
            return;
        };
        let Some(status) = nsqd.next_status(now, &attachments.members, cluster) else {
            return;
        };
        nsqd.status = status;
        if let Some(newest) = attachments.newest {
            (nsqd.attempt.seen_by, nsqd.attempt.target) = newest;
        }
        if matches!(status, Status::Adopted | Status::Returned) {
            nsqd.wait = None;
        } else {
            let wait = nsqd
                .wait
                .get_or_insert_with(|| Wait::new(now, cluster.turn_delay(&id)));
            if wait.is_due(now, cluster) && !std::mem::replace(&mut nsqd.is_being_tried, true) {
                self.due.push_back(nsqd.attempt.clone());
            }
        }
        self.nsqds.insert(id, nsqd);
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn take_due(&mut self) -> Option<Attempt> {
        self.due.pop_front()
    }

    /// Whether an nsqd is still to be adopted, as of the last observation.
    pub(super) fn is_waiting(&self, now: Time, id: &ProducerId) -> bool {
        let wait = self.nsqds.get(id).and_then(|nsqd| nsqd.wait.as_ref());
        wait.is_some_and(|wait| wait.due_at <= now)
    }

    /// Returns whether this is the first failure since the nsqd has lost its members.
    pub(super) fn finish(&mut self, now: Time, id: &ProducerId, outcome: Outcome) -> bool {
        let Some(nsqd) = self.nsqds.get_mut(id) else {
            return false;
        };
        nsqd.is_being_tried = false;
        // The nsqd can restart before the next observation has shown the adoption.
        if outcome == Outcome::Adopted {
            nsqd.adopters.insert(nsqd.attempt.this_member);
        }
        let Some(wait) = &mut nsqd.wait else {
            return false;
        };
        wait.withdrawals += u32::from(outcome == Outcome::Withdrawn);
        let delay = match outcome {
            Outcome::Unconfirmed => QUORUM_RETURN_DELAY + wait.turn_delay,
            Outcome::Withdrawn => ADOPTION_DELAY * (1 << wait.withdrawals),
            Outcome::Adopted | Outcome::HasMember | Outcome::OtherLookupds | Outcome::Unchanged => {
                ADOPTION_DELAY
            }
        };
        wait.due_at = wait.due_at.max(now + delay);
        matches!(
            outcome,
            Outcome::OtherLookupds | Outcome::Unchanged | Outcome::Withdrawn
        ) && wait.failure.replace(outcome).is_none()
    }
}

impl Candidate {
    /// Returns `None` unless the nsqd is stranded, and may be adopted.
    fn new(attachments: &Attachments, cluster: &ClusterView) -> Option<Candidate> {
        let (seen_by, target) = attachments.newest.clone()?;
        let members = || attachments.members.keys();
        let is_candidate = members().any(|member| cluster.replaceable.contains(member))
            && !members().any(|member| cluster.present.contains(member));
        is_candidate.then(|| Candidate {
            attempt: Attempt {
                target,
                this_member: cluster.this_member,
                seen_by,
                own_members: members().copied().collect(),
            },
            adopters: BTreeSet::new(),
            adopted_at: None,
            status: Status::Stranded,
            wait: None,
            is_being_tried: false,
        })
    }

    /// Returns `None` if the nsqd is to be forgotten.
    fn next_status(
        &mut self,
        now: Time,
        attached: &BTreeMap<MemberId, UnixMillis>,
        cluster: &ClusterView,
    ) -> Option<Status> {
        self.attempt
            .own_members
            .retain(|member| cluster.has_member(member));
        let mut others = attached.clone();
        others.retain(|id, _| cluster.has_member(id) && !self.attempt.own_members.contains(id));
        if self.attempt.own_members.is_empty() || !self.are_adopters(now, &others) {
            return None;
        }
        self.adopters.extend(others.keys());
        self.adopted_at = self.adopted_at.max((!others.is_empty()).then_some(now));
        let is_present = |member: &MemberId| cluster.present.contains(member);
        if self.attempt.own_members.iter().any(is_present) {
            // The adopter's address stays in the list, and is needed again if that member fails once more.
            (now < self.adopted_at? + FORGET_DELAY).then_some(Status::Returned)
        } else if others.keys().any(is_present) {
            Some(Status::Adopted)
        } else if attached.is_empty() {
            self.status_outside_registry(now)
        } else {
            Some(Status::Stranded)
        }
    }

    /// Whether the nsqd has these sessions only because its list was changed while it ran.
    fn are_adopters(&self, now: Time, sessions: &BTreeMap<MemberId, UnixMillis>) -> bool {
        let starts = || sessions.values().copied();
        let spread = starts().max().unwrap_or(0) - starts().min().unwrap_or(0);
        match Vec::from_iter(sessions.keys())[..] {
            [] => true,
            [member] if self.adopters.contains(member) => true,
            [member] => self.wait.as_ref().is_some_and(|wait| {
                now + MAX_OBSERVATION_DELAY >= wait.since + ADOPTION_DELAY
                    && wait.failure != Some(Outcome::OtherLookupds)
                    && (*member != self.attempt.this_member || self.is_being_tried)
            }),
            // The later ones come from further adoptions, or from `nsqds update`.
            _ => spread > MAX_GREETING_MS && !self.adopters.is_empty(),
        }
    }

    fn status_outside_registry(&self, now: Time) -> Option<Status> {
        let Some(wait) = &self.wait else {
            return Some(Status::Lost);
        };
        // If the nsqd connects just as an address is withdrawn, the close of that session removes it from the registry.
        let was_changed = !self.adopters.is_empty() || self.is_being_tried || wait.withdrawals > 0;
        match wait.failure {
            _ if !was_changed => None,
            Some(Outcome::OtherLookupds) => None,
            Some(Outcome::Withdrawn) => Some(Status::Lost),
            _ if now < wait.since + LOST_REPORT_TIMEOUT => Some(Status::Lost),
            _ => Some(Status::Gone),
        }
    }
}

impl Wait {
    fn new(now: Time, turn_delay: Duration) -> Wait {
        Wait {
            since: now,
            turn_delay,
            due_at: now + ADOPTION_DELAY + turn_delay,
            withdrawals: 0,
            failure: None,
        }
    }

    fn is_due(&mut self, now: Time, cluster: &ClusterView) -> bool {
        if !cluster.has_quorum || !cluster.present.contains(&cluster.this_member) {
            self.due_at = self.due_at.max(now + QUORUM_RETURN_DELAY + self.turn_delay);
        }
        self.due_at <= now && self.withdrawals < MAX_WITHDRAWALS
    }
}
