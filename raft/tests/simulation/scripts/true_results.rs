//! Plays histories in which a membership request is undecided for long. It may succeed only once it is committed, and
//! may be refused only if it can no longer take effect.

use raftlookupd_raft::{AffectedMember, Error};

use super::membership::{add, move_to};
use super::steps::play_idle;
use crate::context::FOREVER;
use crate::operator::{HTTP_CHANGE_TIMEOUT, Response};
use crate::world::World;

impl World {
    fn final_result(&mut self, response: Option<Response>) -> Result<AffectedMember, Error> {
        self.run_for(HTTP_CHANGE_TIMEOUT);
        self.wait_for(response).unwrap()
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
