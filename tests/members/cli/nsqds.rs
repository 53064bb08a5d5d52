//! Tests that `raftlookupd nsqds update` does not cut an nsqd off from its lookupds.

use serde_json::{Value, json};

use crate::support::update_scenario::{UpdateScenario, nsqd_info};

#[test]
fn only_the_requested_changes_are_made() {
    let scenario = UpdateScenario::new();
    scenario
        .update(&["--replace"], &[&[0, 3]])
        .expect_stderr(0, "use --yes");
    scenario
        .update(&["--yes", "127.0.0.1:11"], &[&[0]])
        .expect_code(5);
    scenario
        .update(&["--yes"], &[&[0, 3], &[0, 3, 1]])
        .expect_code(0);
}

#[test]
fn another_nsqd_at_the_announced_address_is_not_changed() {
    let mut scenario = UpdateScenario::new();
    for (key, value) in [
        ("broadcast_address", json!("127.0.0.2")),
        ("tcp_port", json!(2)),
        ("version", json!("1.2.1")),
    ] {
        scenario.info = nsqd_info();
        scenario.info[key] = value;
        scenario
            .update(&["--yes"], &[&[0]])
            .expect_stderr(1, "another nsqd responds");
    }
}

#[test]
fn nothing_is_dropped_unless_all_members_are_known() {
    let mut scenario = UpdateScenario::new();
    scenario.members["members"][1]["tcp_address"] = json!(scenario.lookupds[0]);
    scenario
        .update(&["--yes", "--members=1"], &[&[0, 1]])
        .expect_stderr(6, "of its own");
    scenario.members["leader"] = Value::Null;
    scenario
        .update(&["--yes", "--replace"], &[&[0, 3]])
        .expect_stderr(6, "quorum");
}

#[test]
fn an_address_is_dropped_last_and_restored_if_the_nsqd_needs_it() {
    let mut scenario = UpdateScenario::new();
    scenario.routes = [3, 1];
    scenario
        .update(
            &["--yes", "--replace"],
            &[&[0, 2, 3], &[0, 2, 3, 1], &[0, 2, 1], &[0, 2, 3, 1]],
        )
        .expect_stderr(1, "its previous list was restored");
}

#[test]
fn an_nsqd_on_this_machine_is_not_taken_for_a_remote_one_that_announces_loopback() {
    let mut scenario = UpdateScenario::new();
    scenario.remote_address = "192.0.2.1:2";
    scenario.info["hostname"] = json!("h2");
    scenario
        .update(&["--yes"], &[&[0]])
        .expect_stderr(1, "another nsqd responds");
    // A container with a published port looks remote too, but has the registered host name.
    scenario.info = nsqd_info();
    scenario.update(&["--yes"], &[&[0], &[0, 1]]).expect_code(0);
}

#[test]
fn an_uncertain_address_is_dropped_only_by_the_command_that_is_printed() {
    let mut scenario = UpdateScenario::new();
    scenario.lookupds[3] = "0.0.0.0:1".into();
    scenario
        .update(&["--yes", "--replace"], &[&[0, 1, 3]])
        .expect_stderr(0, "raftlookupd nsqds update --drop=0.0.0.0:1 --yes");
    scenario
        .update(&["--drop=0.0.0.0:1"], &[&[0, 1, 3]])
        .expect_stderr(0, "use --yes");
    scenario
        .update(&["--drop=0.0.0.0:1", "--yes"], &[&[0, 1, 2, 3], &[0, 1, 2]])
        .expect_code(0);
    let member = format!("--drop={}", scenario.lookupds[1]);
    scenario
        .update(&[&member, "--yes"], &[&[0, 1]])
        .expect_stderr(0, "it is the member b");
    scenario.members["leader"] = Value::Null;
    scenario
        .update(&["--drop=0.0.0.0:1", "--yes"], &[&[0, 1, 3]])
        .expect_code(6);
}
