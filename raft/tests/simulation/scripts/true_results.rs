//! Plays histories in which a membership request is undecided for long. It may succeed only once it is committed, and
//! may be refused only if it can no longer take effect.

use raftlookupd_raft::{AffectedMember, Error, MembershipChange};

use super::membership::{add, move_to, remove, transfer_to};
use super::play;
use super::steps::play_idle;
use crate::context::{FOREVER, HostId, SECOND, Time, between};
use crate::observer;
use crate::operator::{HTTP_CHANGE_TIMEOUT, REMOVED_ERROR, Response};
use crate::properties::HEALTH_DELAY;
use crate::world::World;

impl World {
    fn final_result(&mut self, response: Option<Response>) -> Result<AffectedMember, Error> {
        self.run_for(HTTP_CHANGE_TIMEOUT);
        self.wait_for(response).unwrap()
    }

    /// Requests a change that makes the leader hand over to the only other voter. The disk of that voter hangs after it
    /// has passed the leader's measurement, so it cannot store its own vote.
    fn hang_during_transfer(
        &mut self,
        [leader, transferee]: [HostId; 2],
        change: MembershipChange,
        duration: Time,
    ) -> Option<Response> {
        self.is_idle = true;
        self.run_for(100);
        let index = self.last_log_index(leader);
        let response = self.request_change_within(leader, change, HTTP_CHANGE_TIMEOUT);
        self.run_until(|world| world.status_of(leader).applied_index > index);
        self.slow_disk(transferee, FOREVER);
        self.run_for(duration);
        response
    }
}

/// The first attempt times out, and the second finds the entry of the first in the leader's view.
#[test]
#[ignore = "run by tests/run long"]
fn a_change_that_no_disk_has_stored_is_no_success() {
    for change in [add(4, 4), add(3, 4), move_to(3, 4)] {
        play_idle(|world, leader, _| {
            world.change(leader, add(3, 3)).unwrap();
            (0..3).for_each(|host| world.slow_disk(host, FOREVER));
            let response = world.request_change_within(leader, change.clone(), HTTP_CHANGE_TIMEOUT);
            let result = world.final_result(response);
            assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
        });
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn a_transfer_whose_election_is_late_is_not_refused() {
    for is_removal in [false, true] {
        play(|world, leader, [transferee]| {
            let change = if is_removal {
                remove(leader, false)
            } else {
                transfer_to(transferee)
            };
            world.hosts[leader].expected_error = Some(REMOVED_ERROR);
            let response = world.hang_during_transfer([leader, transferee], change, 4 * SECOND);
            assert!(response.as_ref().unwrap().is_empty(), "it has a result");
            world.repair(transferee);
            world.run_until(|world| world.leader().is_some());
            // A member that removes itself may exit before it responds.
            if let Some(Err(error)) = world.wait_for(response) {
                // The transferee hands the leadership back if it has not noticed yet that its disk works again.
                assert!(matches!(error, Error::OutcomeUnknown), "{error:?}");
                assert_eq!(world.leader_and_term().0, leader);
            }
        });
    }
}

/// Each transfer pauses writes for seconds, so the retries of one request must not start another.
#[test]
#[ignore = "run by tests/run long"]
fn a_transfer_that_nobody_has_won_is_repeated_only_by_the_next_request() {
    play(|world, leader, [transferee]| {
        let (change, term) = (transfer_to(transferee), world.term(leader));
        let response = world.hang_during_transfer([leader, transferee], change.clone(), 3 * SECOND);
        world.reset_machine(transferee);
        world.repair(transferee);
        let result = world.final_result(response);
        assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
        assert_eq!(world.leader_and_term(), (leader, term));

        world.change(leader, change).unwrap();
        assert_eq!(world.leader_and_term(), (transferee, term + 1));
    });
}

/// With these disks, the transferee is often not elected in time, and any member can win the next election.
#[test]
#[ignore = "run by tests/run long"]
fn one_request_starts_one_transfer() {
    for is_removal in [false, true] {
        for sync_time in [700, 750, 775, 800, 825, 850, 900] {
            play(|world, leader, [transferee, at]| {
                let change = if is_removal {
                    remove(leader, true)
                } else {
                    transfer_to(transferee)
                };
                world.hosts[leader].expected_error = Some(REMOVED_ERROR);
                (0..3).for_each(|host| world.slow_disk(host, sync_time));
                world.run_for(2 * SECOND);
                let response = world.request_change_within(at, change, HTTP_CHANGE_TIMEOUT);
                // The invariant *true results* checks the result.
                let _ = world.final_result(response);
                let count = observer::with(|observer| observer.invariants.requests.step_downs);
                assert!(
                    count <= 1,
                    "{count} transfers, with syncs of {sync_time} ms"
                );
            });
        }
    }
}

/// The member is a learner already, and asks for its promotion while the record of its removal waits for the disks. The
/// guard's measurement then commits that record.
#[test]
#[ignore = "run by tests/run long"]
fn a_member_whose_removal_is_in_the_log_is_not_promoted() {
    play(|world, leader, [leaving, others @ ..]: [_; 3]| {
        world.is_idle = true;
        world.run_for(100);
        // The measurement and the two entries that change the voters come first.
        let record = world.last_log_index(leader) + 4;
        world.remove(leader, leaving);
        world.run_until(|world| world.last_log_index(leader) >= record);
        for host in others {
            world.slow_disk(host, FOREVER);
        }
        world.run_for(between(8 * SECOND..=10 * SECOND));
        // The request for the promotion has just been repeated.
        let index = world.last_log_index(leader);
        world.run_until(|world| world.last_log_index(leader) > index);
        others.into_iter().for_each(|host| world.repair(host));
        for _ in 0..2 * SECOND {
            world.tick();
            assert_eq!(world.count_voters(leader), 3);
        }
        world.require_recovery(HEALTH_DELAY);
        assert!(!world.voters.contains(&leaving));
    });
}
