//! Compares the results of membership requests with what they have done, for the invariant *true results*.

use std::collections::BTreeSet;

use raftlookupd_raft::types::LeaderId;
use raftlookupd_raft::{AffectedMember, Error, MembershipChange};

use super::context::{SECOND, Time, now};
use super::entries::Membership;

/// For how long a request counts as a possible cause of a step-down. Otherwise, one request with an unknown outcome would
/// excuse all later ones.
const STEP_DOWN_WINDOW: Time = 45 * SECOND;

/// Something that a request can bring about.
pub enum Effect {
    /// A membership is committed. It is the last one in `Requests::memberships`.
    Membership,
    /// The leader steps down.
    StepDown,
}

struct Request {
    change: MembershipChange,
    began_at: Time,
    /// The position of the membership that was committed when the request began.
    first_membership: usize,
    /// The latest leader that had been elected when the request began.
    first_leader: Option<LeaderId>,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    /// It is running, or its outcome is unknown. So it can take effect at any time.
    Open,
    Succeeded,
    Refused,
}

#[derive(Default)]
pub struct Requests {
    requests: Vec<Request>,
    /// The committed memberships, in order.
    memberships: Vec<Membership>,
    /// All leaders that have been elected.
    leaders: BTreeSet<LeaderId>,
    /// For each effect, the requests that may have caused it.
    causes: Vec<Vec<usize>>,
    /// How often a leader has stepped down on request.
    pub step_downs: usize,
}

impl Requests {
    /// Returns the number of the new request.
    pub fn begin(&mut self, change: MembershipChange) -> usize {
        self.requests.push(Request {
            change,
            began_at: now(),
            first_membership: self.memberships.len().saturating_sub(1),
            first_leader: self.leaders.last().copied(),
            state: State::Open,
        });
        self.requests.len() - 1
    }

    pub fn check_result(&mut self, number: usize, result: &Result<AffectedMember, Error>) {
        let request = &mut self.requests[number];
        match result {
            Ok(member) => {
                request.state = State::Succeeded;
                let mut since = self.memberships[request.first_membership..].iter();
                let is_committed =
                    since.any(|membership| is_done(&request.change, member, membership));
                assert!(
                    is_committed,
                    "true results: `{}` has succeeded, but is not committed",
                    request.change
                );
                if let MembershipChange::TransferLeader { to } = &request.change {
                    let has_led = self.leaders.iter().any(|leader| {
                        // Only a member that is named may have been the leader already.
                        let is_new = Some(*leader) > request.first_leader
                            || to.is_some() && Some(*leader) == request.first_leader;
                        is_new && leader.node_id == member.id
                    });
                    assert!(
                        has_led && to.as_ref().is_none_or(|to| *to == member.name),
                        "true results: `{}` has succeeded, but that member has not led",
                        request.change
                    );
                }
            }
            Err(Error::NoQuorum | Error::ChangeRejected(_) | Error::UnknownMember(_)) => {
                request.state = State::Refused;
                self.check_refusals();
            }
            Err(_) => {}
        }
    }

    pub fn record_election(&mut self, leader: LeaderId) {
        self.leaders.insert(leader);
    }

    pub fn check_membership(&mut self, membership: Membership) {
        self.memberships.push(membership);
        self.check_effect(Effect::Membership);
    }

    pub fn check_effect(&mut self, effect: Effect) {
        self.step_downs += usize::from(matches!(effect, Effect::StepDown));
        let may_have_caused = |request: &Request| match (&effect, &self.memberships[..]) {
            _ if request.state == State::Succeeded => false,
            (Effect::Membership, [.., before, after]) => advances(&request.change, before, after),
            (Effect::Membership, _) => false,
            (Effect::StepDown, _) if now() > request.began_at + STEP_DOWN_WINDOW => false,
            (Effect::StepDown, _) => matches!(
                request.change,
                MembershipChange::TransferLeader { .. } | MembershipChange::Remove { .. }
            ),
        };
        let causes =
            (0..self.requests.len()).filter(|number| may_have_caused(&self.requests[*number]));
        self.causes.push(causes.collect());
        self.check_refusals();
    }

    /// An effect that no request fits is a member's own doing. Otherwise, one of those requests must not be refused.
    fn check_refusals(&self) {
        let is_refused = |number: &usize| self.requests[*number].state == State::Refused;
        for causes in self
            .causes
            .iter()
            .filter(|causes| causes.iter().all(is_refused))
        {
            if let Some(last) = causes.last() {
                panic!(
                    "true results: `{}` was refused, but takes effect",
                    self.requests[*last].change
                );
            }
        }
    }
}

/// Whether a membership shows the result that the requester got.
fn is_done(change: &MembershipChange, member: &AffectedMember, membership: &Membership) -> bool {
    let node = membership.get_node(&member.id);
    match change {
        MembershipChange::Add { address, .. } | MembershipChange::Move { address, .. } => {
            node.is_some_and(|node| node.address == *address)
        }
        MembershipChange::Remove { .. } => node.is_none(),
        MembershipChange::TransferLeader { .. } => true,
    }
}

/// Whether the step from one membership to the next is a part of this change.
fn advances(change: &MembershipChange, before: &Membership, after: &Membership) -> bool {
    let has_address = |membership: &Membership, name: &str, address: &str| {
        membership
            .nodes()
            .any(|(_, node)| node.name == name && node.address == address)
    };
    // `None` without a member of that name, and otherwise whether one is among the newest voters.
    let standing = |membership: &Membership, name: &str| {
        let voters = membership.get_joint_config().last().unwrap();
        let named = membership.nodes().filter(|(_, node)| node.name == name);
        named.map(|(id, _)| voters.contains(id)).max()
    };
    match change {
        // A replacement joins under a name that is taken, without a request.
        MembershipChange::Add { name, address } => {
            standing(before, name).is_none() && has_address(after, name, address)
        }
        MembershipChange::Move { member, address } => {
            !has_address(before, member, address) && has_address(after, member, address)
        }
        MembershipChange::Remove { member, .. } => {
            standing(after, member) < standing(before, member)
        }
        MembershipChange::TransferLeader { .. } => false,
    }
}
