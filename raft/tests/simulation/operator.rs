//! Changes the membership like an operator, and tracks which voters the cluster may have.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_raft::{
    AffectedMember, Error, MEMBERSHIP_REQUEST_TIMEOUT, MembershipChange, NodeHandle, Status,
};
use tokio::sync::oneshot::Receiver;

use super::context::{HostId, SECOND, Time, name, now};
use super::network::{HOSTS, address, change_address};
use super::observer;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::world::World;

const CHANGE_TIMEOUT: Time = 5 * SECOND;

/// The time that the program allows for a change.
pub const HTTP_CHANGE_TIMEOUT: Time = MEMBERSHIP_REQUEST_TIMEOUT.as_millis() as Time;

pub const REMOVED_ERROR: &str = "this member was removed from the cluster";

pub type Response = Receiver<Result<AffectedMember, Error>>;

/// What the operator's requests share.
#[derive(Default)]
pub struct Operator {
    /// Whether a request with an unknown outcome is repeated at once.
    pub repeats_requests: bool,
    last_request_at: Time,
}

/// A change of the voters whose outcome is not known yet.
pub struct PendingChange {
    voters: BTreeSet<HostId>,
    /// `None` for a replacement, which needs no request.
    request: Option<MembershipChange>,
    /// `None` unless there is exactly one request, whose refusal ends the change.
    response: Option<Response>,
    requested_at: Time,
}

impl World {
    /// Asks the member `at` to add a host, and starts that host with an empty data path.
    pub fn add(&mut self, at: HostId, host: HostId) {
        // A voter may have got the host's own name in a replacement.
        let is_free = |name: &String| self.voters.iter().all(|voter| self.name(*voter) != *name);
        let name = [host]
            .into_iter()
            .chain(0..HOSTS)
            .map(name)
            .find(is_free)
            .unwrap();
        let change = MembershipChange::Add {
            name: name.clone(),
            address: address(host).to_string(),
        };
        if self.change_voters(at, host, change) {
            self.start_new_machine(host, name);
        }
    }

    /// Starts a host with an empty data path, under the name of a voter that is down.
    pub fn replace(&mut self, old: HostId, new: HostId) {
        tracing::info!("replace {} by {}", name(old), name(new));
        assert!(self.pending_change.is_none());
        self.hosts[old].is_replaced = true;
        self.pending_change = Some(PendingChange {
            voters: &self.voters ^ &BTreeSet::from([old, new]),
            request: None,
            response: None,
            requested_at: now(),
        });
        self.start_new_machine(new, self.name(old));
    }

    /// Replaces a voter by a machine that has not been used, and waits for the result. The other voters must be a quorum.
    /// Returns `false` if no machine is left.
    pub fn replace_and_wait(&mut self, old: HostId) -> bool {
        let Some(new) = (0..HOSTS).find(|host| !self.hosts[*host].is_in_use()) else {
            return false;
        };
        self.crash(old);
        self.replace(old, new);
        self.await_pending_change();
        assert!(self.voters.contains(&new), "the replacement has not ended");
        true
    }

    /// Restarts a voter at another address, and waits until the leader has recorded that.
    pub fn move_and_wait(&mut self, host: HostId) {
        tracing::info!("move {}", name(host));
        self.crash(host);
        change_address(host);
        // A copy of its old machine would return at the old address, as a clone.
        if let Some(copy) = &mut self.hosts[host].copy {
            copy.list = None;
        }
        self.correct_list(host);
        let deadline = now() + HEALTH_DELAY;
        let is_recorded = |status: Status| {
            is_listed(&status, host) && status.applied_index == status.last_log_index
        };
        while !self.leader().is_some_and(|(_, status)| is_recorded(status)) {
            assert!(now() < deadline, "the new address is not recorded");
            self.run_for(100);
        }
    }

    /// Whether this host is about to take the name of a machine that is down.
    pub fn is_replacement(&self, host: HostId) -> bool {
        let change = self.pending_change.as_ref();
        !self.voters.contains(&host)
            && change
                .is_some_and(|change| change.request.is_none() && change.voters.contains(&host))
    }

    fn start_new_machine(&mut self, host: HostId, name: String) {
        self.stop(host);
        // A member refuses to start on the data of another name.
        if name != self.name(host) {
            self.discard_copy(host);
        }
        self.hosts[host].member_name = name;
        self.wipe(host);
    }

    pub fn remove(&mut self, at: HostId, host: HostId) {
        self.request_removal(at, host, false);
    }

    pub fn request_removal(&mut self, at: HostId, host: HostId, force: bool) {
        let member = self.name(host);
        self.change_voters(at, host, MembershipChange::Remove { member, force });
    }

    pub fn transfer_leadership(&mut self, at: HostId, to: HostId) {
        // No other election is quick enough to meet a lease.
        if self.settings.read_lease {
            self.read_burst = (self.any_member(), now() + SECOND / 2);
        }
        self.request_change(
            at,
            MembershipChange::TransferLeader {
                to: Some(self.name(to)),
            },
        );
    }

    /// Requests a change that adds or removes `host`. Returns whether the request was sent.
    fn change_voters(&mut self, at: HostId, host: HostId, change: MembershipChange) -> bool {
        assert!(self.pending_change.is_none());
        self.pending_change =
            self.request_change(at, change.clone())
                .map(|response| PendingChange {
                    request: Some(change),
                    voters: &self.voters ^ &BTreeSet::from([host]),
                    response: Some(response),
                    requested_at: now(),
                });
        self.pending_change.is_some()
    }

    /// Repeats the request of the pending change, as an operator does after an unknown outcome. Returns whether there is one.
    pub fn repeat_request(&mut self, at: HostId) -> bool {
        self.update_voters();
        let Some(change) = &mut self.pending_change else {
            return false;
        };
        if let Some(request) = change.request.clone() {
            (change.response, change.requested_at) = (None, now());
            self.request_change(at, request);
        }
        true
    }

    /// Requests a change as soon as the member has started, and waits for the response.
    pub fn change(
        &mut self,
        at: HostId,
        change: MembershipChange,
    ) -> Result<AffectedMember, Error> {
        self.run_until(|world| world.inspect(at, |_| ()).is_some());
        self.wait_for(self.request_change(at, change)).unwrap()
    }

    /// Returns the reason why a change is rejected.
    pub fn rejection(&mut self, at: HostId, change: MembershipChange) -> String {
        match self.change(at, change) {
            Err(Error::ChangeRejected(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    pub fn request_change(&self, at: HostId, change: MembershipChange) -> Option<Response> {
        self.request_change_within(at, change, CHANGE_TIMEOUT)
    }

    pub fn request_change_within(
        &self,
        at: HostId,
        change: MembershipChange,
        timeout: Time,
    ) -> Option<Response> {
        let operator = self.operator.clone();
        self.request(at, |node| async move {
            let result = send(&node, &change, timeout).await;
            if !matches!(result, Err(Error::OutcomeUnknown)) || !operator.lock().repeats_requests {
                return result;
            }
            operator.lock().last_request_at = now();
            // A refusal of the second request does not say what has become of the first.
            send(&node, &change, timeout).await.or(result)
        })
    }

    /// The voters before and, if there is one, after the pending change.
    pub fn possible_voters(&self) -> impl Iterator<Item = &BTreeSet<HostId>> {
        let after = self.pending_change.as_ref().map(|change| &change.voters);
        [&self.voters].into_iter().chain(after)
    }

    /// Whether these hosts are a quorum, whatever the outcome of the pending change.
    pub fn is_quorum(&self, hosts: &[HostId]) -> bool {
        self.possible_voters().all(|voters| {
            2 * hosts.iter().filter(|host| voters.contains(host)).count() > voters.len()
        })
    }

    /// Ends the pending change if it was refused, or if the leader has committed it.
    pub fn update_voters(&mut self) {
        let leader = self.leader();
        let Some(change) = &mut self.pending_change else {
            return;
        };
        let is_committed = leader.is_some_and(|(_, status)| {
            // A removal that is interrupted can leave a learner, which the next leader promotes again.
            status.applied_index == status.last_log_index
                && has_voters(&status, &change.voters)
                && !(&self.voters - &change.voters)
                    .into_iter()
                    .any(|host| is_listed(&status, host))
        });
        if is_committed {
            self.voters = self.pending_change.take().unwrap().voters;
        } else if let Some(Ok(Err(Error::NoQuorum | Error::ChangeRejected(_)))) =
            change.response.as_mut().map(Receiver::try_recv)
        {
            self.abandon_change();
        }
    }

    /// Runs until the pending change has ended, or for as long as a recovery may take. One look is not enough, because
    /// it can fall on a write that the leader has not applied yet.
    pub fn await_pending_change(&mut self) {
        let deadline = now() + RECOVERY_TIMEOUT;
        while self.pending_change.is_some() && now() < deadline {
            self.run_for(100);
            self.update_voters();
        }
    }

    /// Ends a pending change that has left no trace. Call this only when the cluster reports that it is healthy.
    pub fn abandon_lost_change(&mut self) {
        let repeated_at = self.operator.lock().last_request_at;
        let is_expired = |change: &PendingChange| {
            now() > change.requested_at.max(repeated_at) + 2 * CHANGE_TIMEOUT
        };
        // A change that has taken effect stays pending until the leader is seen without unapplied entries.
        let has_old_voters = self
            .leader()
            .is_some_and(|(_, status)| has_voters(&status, &self.voters));
        if has_old_voters && self.pending_change.as_ref().is_some_and(is_expired) {
            self.abandon_change();
        }
    }

    fn abandon_change(&mut self) {
        let change = self.pending_change.take().unwrap();
        for host in &change.voters - &self.voters {
            self.stop(host);
            self.hosts[host].is_down = false;
        }
    }
}

/// Makes one request, and checks its result.
async fn send(
    node: &NodeHandle,
    change: &MembershipChange,
    timeout: Time,
) -> Result<AffectedMember, Error> {
    tracing::info!("cluster {change}");
    let number = observer::with(|observer| observer.invariants.requests.begin(change.clone()));
    let result = node.change_membership(change.clone(), Duration::from_millis(timeout));
    let result = result.await;
    tracing::info!("cluster {change}: {result:?}");
    observer::with(|observer| observer.check_result(number, &result));
    result
}

fn is_listed(status: &Status, host: HostId) -> bool {
    let address = address(host).to_string();
    status
        .members
        .iter()
        .any(|member| member.peer_address == address)
}

/// Whether a member's voters are exactly these hosts.
fn has_voters(status: &Status, hosts: &BTreeSet<HostId>) -> bool {
    let voters = status.members.iter().filter(|member| member.is_voter);
    let addresses: BTreeSet<String> = voters.map(|member| member.peer_address.clone()).collect();
    addresses
        == hosts
            .iter()
            .map(|host| address(*host).to_string())
            .collect()
}
