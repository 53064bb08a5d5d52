//! Tests that a command which waits in vain does not go on to its next change.

use crate::support::cli::run_cluster_command;
use crate::support::mock_cluster::{member, serve_members};
use crate::support::update_scenario::UpdateScenario;

#[test]
fn an_nsqd_that_does_not_reach_a_new_member_gets_its_list_back() {
    let mut scenario = UpdateScenario::new();
    scenario.routes = [0, 2];
    scenario
        .update(&["--yes", "--replace"], &[&[0, 3], &[0, 3, 1], &[0, 3]])
        .expect_stderr(1, "did not register with b in time");
}

#[test]
fn nothing_is_dropped_from_an_nsqd_that_does_not_reach_a_kept_member() {
    let mut scenario = UpdateScenario::new();
    scenario.routes = [0, 2];
    scenario
        .update(&["--yes", "--replace"], &[&[0, 1, 3]])
        .expect_stderr(1, "nothing was dropped");
}

#[test]
fn a_member_is_not_removed_without_a_leader_or_for_a_replacement_that_is_gone() {
    for (leader, code, cause, expected) in [
        (None, 4, "there is no quorum", &[][..]),
        (
            Some(1),
            5,
            "c is no longer a member",
            &["/cluster/add?name=c&address=127.0.0.1%3A3"],
        ),
    ] {
        let members = [member(1, "a", "voter"), member(2, "b", "voter")];
        let (port, changes) = serve_members(leader, &members);
        run_cluster_command(&[port], &["replace", "b", "c", "127.0.0.1:3"])
            .expect_stderr(code, cause);
        assert_eq!(Vec::from_iter(changes.try_iter()), expected);
    }
}
