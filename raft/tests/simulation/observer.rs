//! Passes the steps of the members to the [invariants](super::invariants), and to the [fault that is
//! aimed](super::aimed_faults) at one of them. The state is thread-local, because members report to a plain function.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_raft::observer::{Observation, delay_applying, observe};
use raftlookupd_raft::{AffectedMember, Error};

use super::aimed_faults::Aim;
use super::context::{HostId, one_in, running_host};
use super::file_system::FileSystem;
use super::invariants::{Invariants, Member};

thread_local! {
    static OBSERVER: RefCell<Observer> = RefCell::default();
}

#[derive(Default)]
pub struct Observer {
    pub invariants: Invariants,
    pub aim: Aim,
    has_forked: bool,
    /// How long a member takes to apply some of its entries.
    apply_delay: Option<Duration>,
    /// The hosts that were restored from a copy in which their member is the only voter.
    pub only_voters: BTreeMap<HostId, OnlyVoter>,
}

/// Such a member elects itself unless a peer reaches it first. The design accepts that, so its steps are not checked then.
#[derive(Clone, Copy, PartialEq)]
pub enum OnlyVoter {
    Restored,
    /// It has stored a vote for another member first.
    Reached,
    Alone,
}

impl OnlyVoter {
    /// Its state after a step. A process can end between storing a vote and reporting it, so the vote of a start counts too.
    fn after(self, observation: Observation<'_>, before: Option<Member>) -> OnlyVoter {
        match (self, observation, before) {
            (OnlyVoter::Restored, Observation::Started { id, vote, .. }, _)
            | (OnlyVoter::Restored, Observation::VoteStored(vote), Some(Member { id, .. }))
                if vote.leader_id.node_id != id =>
            {
                OnlyVoter::Reached
            }
            (OnlyVoter::Restored, Observation::VoteStored(_), _) => OnlyVoter::Alone,
            _ => self,
        }
    }
}

/// Begins to observe a new cluster, whose hosts have these file systems.
pub fn reset(file_systems: Vec<FileSystem>, apply_delay: Option<Duration>) {
    OBSERVER.set(Observer {
        apply_delay,
        ..Observer::default()
    });
    delay_applying(|| with(|observer| observer.apply_delay).filter(|_| one_in(7)));
    with(|observer| observer.invariants.entries.file_systems = file_systems);
    observe(|observation| with(|observer| observer.on_step(observation)));
}

pub fn with<T>(access: impl FnOnce(&mut Observer) -> T) -> T {
    OBSERVER.with_borrow_mut(access)
}

/// The state of a host that was restored from a copy in which its member is the only voter.
pub fn only_voter(host: HostId) -> Option<OnlyVoter> {
    with(|observer| observer.only_voters.get(&host).copied())
}

/// Stops checking the invariants, in a script that restores a quorum from old copies. The only other exemption is
/// for the steps of an [`OnlyVoter`] that has elected itself.
pub fn allow_fork_of_restored_quorum() {
    with(|observer| observer.has_forked = true);
}

/// Runs a check of the invariants, unless the script has opted out.
pub fn check(check: impl FnOnce(&Invariants)) {
    with(|observer| {
        if !observer.has_forked {
            check(&observer.invariants);
        }
    });
}

impl Observer {
    pub fn check_result(&mut self, request: usize, result: &Result<AffectedMember, Error>) {
        if !self.has_forked {
            self.invariants.requests.check_result(request, result);
        }
    }

    fn on_step(&mut self, observation: Observation<'_>) {
        let host = running_host().expect("a member takes a step outside of its tick");
        let file_system = &self.invariants.entries.file_systems[host];
        // After a power failure, the process runs until the end of its tick, without effect.
        if self.has_forked || !file_system.has_power() {
            return;
        }
        let (file_system, before) = (
            file_system.clone(),
            self.invariants.members.get(&host).copied(),
        );
        if let Some(only_voter) = self.only_voters.get_mut(&host) {
            *only_voter = only_voter.after(observation, before);
        }
        if self.only_voters.get(&host) == Some(&OnlyVoter::Alone) {
            match (observation, before) {
                // It has set its data aside, and has joined as a new member.
                (Observation::Started { id, .. }, Some(member)) if id != member.id => {
                    self.only_voters.remove(&host);
                }
                _ => return,
            }
        }
        self.invariants.check(host, observation);
        if let Some(member) = before {
            self.aim.on_step(host, member, observation, &file_system);
        }
    }
}
