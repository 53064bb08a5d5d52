//! Checks that **a restored member rejoins, or the operator is told to empty it**, and follows that advice.
//!
//! | restored member | what may be left to the operator |
//! |---|---|
//! | has a removed id | It exits. If its list has no current voter, the other members may say so instead. |
//! | has an old list | It exits or raises an alarm, and names the way out. If its list has no current voter, it may also wait at its start. |
//! | is the only voter in its copy | It raises an alarm, and serves nothing as current once it is called. After it has followed a leader, that is excused only if it would need a snapshot. |

use raftlookupd_raft::health::Alarm;
use raftlookupd_raft::storage::event::Event;
use raftlookupd_raft::{MemberStatus, MembershipChange, NodeHandle};

use super::context::{HostId, SECOND, name, now};
use super::network::{HOSTS, address};
use super::observer::{self, OnlyVoter};
use super::operator::REMOVED_ERROR;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT, refusal_at};
use super::world::{CLIENT_TIMEOUT, World};

const SET_ASIDE_ADVICE: &str = "recover --set-aside";

impl World {
    /// Runs until a voter has shown a restored member what it lacks, or the member has set its data aside.
    pub fn run_until_told(&mut self, host: HostId) {
        let deadline = now() + RECOVERY_TIMEOUT;
        while self.hosts[host].is_restored && self.refusals_at(host).is_empty() {
            assert!(now() < deadline, "nobody calls {}", name(host));
            self.run_for(100);
        }
    }

    /// Why the process on this host refuses the voters that call it.
    fn refusals_at(&mut self, host: HostId) -> Vec<String> {
        let others = self.voters.clone().into_iter().filter(|it| *it != host);
        let refusal = |other| Some(refusal_at(&self.health(other)?, host)?.to_string());
        others.filter_map(refusal).collect()
    }

    /// Repairs all faults, and empties the data path of a restored member that cannot rejoin by itself.
    pub fn help_restored_member(&mut self, host: HostId) {
        let aimed = self.disarm();
        (0..HOSTS).for_each(|other| self.repair(other));
        let (deadline, mut was_called) = (now() + HEALTH_DELAY, false);
        while now() < deadline {
            self.run_for(SECOND);
            if observer::only_voter(host) == Some(OnlyVoter::Alone) {
                // One refusal may be from before the member's last start.
                let is_called = !self.refusals_at(host).is_empty();
                if was_called && is_called {
                    self.require_no_service(host);
                }
                was_called = is_called;
            }
        }
        if self.needs_empty_data_path(host) {
            self.stop(host);
            self.wipe(host);
            self.hosts[host].expected_error = None;
        }
        observer::with(|observer| observer.only_voters.remove(&host));
        self.arm(aimed);
    }

    /// Checks that a member confirms no read, write or change of the membership.
    fn require_no_service(&mut self, host: HostId) {
        let process = self.hosts[host].process.as_ref();
        let serves = process.and_then(|process| {
            process.spawn(|node: NodeHandle| async move {
                let write = Event::CreateTopic {
                    topic: "second".into(),
                };
                let add = MembershipChange::Add {
                    name: "second".into(),
                    address: address(HOSTS - 1).to_string(),
                };
                node.change_membership(add, CLIENT_TIMEOUT).await.is_ok()
                    || node.barrier(CLIENT_TIMEOUT).await.is_ok()
                    || node.write(write, None, CLIENT_TIMEOUT).await.is_ok()
            })
        });
        assert!(
            self.wait_for(serves) != Some(true),
            "{} leads a second cluster, although the others call it",
            name(host)
        );
    }

    /// Applies the table above, some time after the last fault.
    fn needs_empty_data_path(&mut self, host: HostId) -> bool {
        if self.hosts[host].process.is_none() {
            // Any unexpected exit has failed the history already.
            return true;
        }
        let has_old_list = self.hosts[host].has_old_list;
        let Some(alarms) = self.inspect(host, NodeHandle::alarms) else {
            let (reason, _) = self.hosts[host].startup.wait_reason().unwrap_or_default();
            let is_restored = self.hosts[host].is_restored;
            assert!(
                has_old_list && !(is_restored && self.lists_current_voter(host)),
                "{} still waits: {reason}",
                name(host)
            );
            if !is_restored {
                // It has set its data aside, and finds nobody.
                self.correct_list(host);
            }
            return reason.contains(SET_ASIDE_ADVICE);
        };
        let only_voter = observer::only_voter(host);
        if only_voter == Some(OnlyVoter::Alone) {
            self.require_no_service(host);
        }
        let has_removed_id =
            self.hosts[host].is_restored && self.hosts[host].expected_error == Some(REMOVED_ERROR);
        if has_removed_id && only_voter.is_none() {
            let refusals = self.refusals_at(host);
            assert!(
                !self.lists_current_voter(host)
                    && refusals.iter().any(|it| it.contains(SET_ASIDE_ADVICE)),
                "{} does not learn that its id was removed: {refusals:?}",
                name(host)
            );
            return true;
        }
        alarms.iter().any(|alarm| match alarm {
            Alarm::OnlyVoterRolledBack { .. } => {
                only_voter != Some(OnlyVoter::Reached) || self.is_outdated_beyond_the_log(host)
            }
            Alarm::RollbackShownByCaller { .. } => has_old_list,
            _ => false,
        })
    }

    /// Whether this host's list has the present address of another voter.
    fn lists_current_voter(&self, host: HostId) -> bool {
        let current = self.current_list(host);
        let mut listed = self.hosts[host].list.iter().flatten();
        listed.any(|(name, at)| *name != self.name(host) && current.get(name) == Some(at))
    }

    /// Whether a restored only voter knows no current member that could confirm a quorum, and lacks entries that the leader
    /// has purged. It accepts no snapshot, because it may have the only copy of some writes.
    fn is_outdated_beyond_the_log(&self, host: HostId) -> bool {
        let Some((_, leader)) = self.leader() else {
            return false;
        };
        let is_current_peer = |known: &MemberStatus| {
            known.name != self.name(host)
                && leader.members.iter().any(|member| member.id == known.id)
        };
        let status = self.status_of(host);
        !status.members.iter().any(is_current_peer) && status.last_log_index < leader.purged_index
    }
}
