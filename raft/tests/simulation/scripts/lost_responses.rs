//! Plays histories in which the leader's response to a forwarded change is lost. The change is made once, and is not
//! reported as refused.

use raftlookupd_raft::{AffectedMember, Error, MembershipChange};

use super::membership::{add, move_to, remove};
use super::steps::play_idle;
use crate::context::{HostId, SECOND, Time, name};
use crate::operator::{HTTP_CHANGE_TIMEOUT, REMOVED_ERROR, Response};
use crate::world::World;

/// Longer than the age at which the leader refuses a request.
const LONG_SILENCE: Time = 5_500;

/// The connection breaks while the leader makes the change, soon afterwards, or much later.
const SILENCES: [Time; 3] = [0, 100, LONG_SILENCE];

impl World {
    /// Requests a change at a follower, and runs until the leader has written the first entry for it.
    fn lose_response(&mut self, at: HostId, change: MembershipChange) -> Option<Response> {
        let (leader, status) = self.leader().unwrap();
        let response = self.request_change_within(at, change, HTTP_CHANGE_TIMEOUT);
        self.run_until(|world| world.last_log_index(leader) > status.last_log_index);
        self.network.lose_responses(at, leader);
        response
    }

    fn outcome_after(
        &mut self,
        silence: Time,
        response: Option<Response>,
    ) -> Result<AffectedMember, Error> {
        self.run_for(silence);
        assert!(response.as_ref().unwrap().is_empty(), "nothing was lost");
        self.network.reset_silenced_connections();
        self.wait_for(response).unwrap()
    }
}

#[test]
#[ignore = "run by tests/run long"]
fn each_change_of_the_members_succeeds() {
    play_idle(|world, leader, [at, _]| {
        for (id, silence) in (4..).zip(SILENCES) {
            for change in [add(3, 3), move_to(3, 4), remove(3, false)] {
                let response = world.lose_response(at, change);
                assert_eq!(world.outcome_after(silence, response).unwrap().id, id);
            }
            assert_eq!(world.status_of(leader).members.len(), 3);
        }
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_transfer_takes_one_election() {
    play_idle(|world, _, _| {
        for silence in SILENCES {
            for is_named in [false, true] {
                let (leader, before) = world.leader().unwrap();
                let (at, to) = ((leader + 1) % 3, is_named.then(|| name((leader + 2) % 3)));
                let response = world.lose_response(at, MembershipChange::TransferLeader { to });
                let elected = world.outcome_after(silence, response).unwrap();
                world.run_for(500);
                let (_, after) = world.leader().unwrap();
                assert_eq!((after.id, after.term), (elected.id, before.term + 1));
            }
        }
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_removal_is_not_repeated_for_a_namesake_at_the_next_leader() {
    play_idle(|world, leader, [at, other]| {
        world.change(leader, add(3, 3)).unwrap();
        let response = world.lose_response(at, remove(3, false));
        world.run_for(100);
        world.shut_down(leader);
        assert_eq!(world.change(other, add(3, 4)).unwrap().id, 5);
        assert_eq!(world.outcome_after(100, response).unwrap().id, 4);
        assert_eq!(world.status_of(other).members.len(), 4);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_member_that_receives_no_entries_learns_of_the_removal_from_the_leader() {
    play_idle(|world, leader, [at, _]| {
        world.hosts[at].expected_error = Some(REMOVED_ERROR);
        let response = world.lose_response(at, remove(at, true));
        world.block(leader, at);
        assert_eq!(world.outcome_after(100, response).unwrap().name, name(at));
        assert_eq!(world.count_voters(leader), 2);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_refusal_is_reported_only_if_nothing_has_changed() {
    play_idle(|world, leader, [at, other]| {
        let response = world.lose_response(at, remove(other, false));
        let refused = world.outcome_after(SECOND, response);
        assert!(
            matches!(refused, Err(Error::ChangeRejected(_))),
            "{refused:?}"
        );

        world.change(leader, add(3, 3)).unwrap();
        let response = world.lose_response(at, move_to(3, 4));
        world.change(leader, remove(3, false)).unwrap();
        let undone = world.outcome_after(100, response);
        assert!(matches!(undone, Err(Error::OutcomeUnknown)), "{undone:?}");
    });
}
