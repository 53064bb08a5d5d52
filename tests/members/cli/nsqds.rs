//! Tests that `raftlookupd nsqds update` does not cut an nsqd off from its lookupds, and that `nsqds check` finds one that
//! is cut off.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::Member;
use crate::support::nsqd::nsqd_http_port;
use crate::support::update_scenario::{UpdateScenario, nsqd_info};
use crate::support::{free_port, mock_http, wait_until};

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
fn a_member_that_is_known_to_be_down_is_skipped_at_once() {
    let mut scenario = UpdateScenario::new();
    scenario.members["members"][1]["tcp_address"] = json!(scenario.lookupds[3]);
    scenario.members["members"][1]["heard_ms"] = json!(60_000);
    scenario
        .update(&["--yes"], &[&[2], &[2, 0]])
        .expect_stderr(0, "skipping member b: it does not respond");
    assert_eq!(scenario.member_requests.load(Ordering::Relaxed), 1);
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
            &[&[0, 2, 3], &[0, 2, 3, 1], &[0, 2, 1], &[0, 2, 1, 3]],
        )
        .expect_stderr(1, "its previous list was restored");
}

#[test]
fn a_drop_keeps_what_somebody_else_has_added_meanwhile() {
    let mut scenario = UpdateScenario::new();
    scenario.added_meanwhile = Some(2);
    scenario
        .update(
            &["--yes", "--replace"],
            &[&[0, 3], &[0, 3, 1, 2], &[0, 1, 2]],
        )
        .expect_code(0);
}

#[test]
fn an_nsqd_on_this_machine_is_not_taken_for_a_remote_one_that_announces_loopback() {
    let mut scenario = UpdateScenario::new();
    scenario.remote_address = "192.0.2.1:2";
    scenario.info["hostname"] = json!("h2");
    scenario
        .update(&["--yes"], &[&[0]])
        .expect_stderr(1, "has the host name h2, but has registered as h1");
    // A container with a published port looks remote too, but has the registered host name.
    scenario.info = nsqd_info();
    scenario.update(&["--yes"], &[&[0], &[0, 1]]).expect_code(0);
}

#[test]
fn an_unconnected_nsqd_with_another_host_name_is_changed_only_if_it_is_named() {
    let mut scenario = UpdateScenario::new();
    let (unconnected, updated) = (&[3][..], &[3, 0, 1][..]);
    scenario
        .update(&["--yes"], &[unconnected, updated])
        .expect_code(0);
    scenario.info["hostname"] = json!("h2");
    scenario
        .update(&["--yes"], &[unconnected])
        .expect_stderr(1, "has the host name h2, but has registered as h1")
        .expect_stderr(1, "run raftlookupd nsqds update --yes 127.0.0.1:1\n");
    scenario
        .update(&["--yes", "127.0.0.1:1"], &[unconnected, updated])
        .expect_code(0);
    // A session vouches for an nsqd whose machine was renamed.
    scenario.update(&["--yes"], &[&[0], &[0, 1]]).expect_code(0);
    // At loopback, not even its name would be enough for the nsqd of another machine.
    scenario.remote_address = "192.0.2.1:2";
    let output = scenario.update(&["--yes"], &[unconnected]).expect_code(1);
    assert!(!output.stderr.contains("--yes"), "{output:?}");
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
        .expect_stderr(6, "it is the member b");
    scenario.members["leader"] = Value::Null;
    scenario
        .update(&["--drop=0.0.0.0:1", "--yes"], &[&[0, 1, 3]])
        .expect_code(6);
}

#[test]
fn an_nsqd_that_stops_during_a_command_is_no_failure_but_one_that_only_stops_responding_is() {
    let cluster = Cluster::start(2, &[]);
    let ports = [0, 1].map(|index| cluster.members[index].http_port);
    let update = &["nsqds", "update", "--yes"][..];
    for (args, last_request, stops) in [
        (&["doctor"][..], "GET /stats", true),
        (&["doctor"], "GET /stats", false),
        (update, "GET /info", true),
        (update, "GET /info", false),
        (update, "PUT /config/nsqlookupd_tcp_addresses", true),
    ] {
        let nsqd = ImitatedNsqd::start(&cluster.members[0], &[]);
        nsqd.intercept(move |_, state| {
            let has_failed = state.requests.iter().any(|request| request == last_request);
            if has_failed && stops {
                state.disconnect();
            }
            has_failed.then(|| (0, String::new()))
        });
        let output = run_cli(&ports, args);
        let text = output.stdout.clone() + &output.stderr;
        if args == update {
            assert_eq!(text.contains("it has stopped meanwhile"), stops, "{text}");
            output.expect_code((!stops).into());
        } else {
            assert_eq!(text.contains(&nsqd.address), !stops, "{text}");
        }
        nsqd.state().disconnect();
        wait_until("the nsqd is unlisted", || {
            cluster.members[0].get_with_retry("/nsqds").body == r#"{"nsqds":[]}"#
        });
    }
}

#[test]
fn the_check_fails_until_every_nsqd_is_connected_to_every_endpoint() {
    let cluster = Cluster::start(2, &[]);
    let [a, b] = [&cluster.members[0], &cluster.members[1]];
    let nodes = json!({ "producers": [{
        "remote_address": "127.0.0.1:1", "hostname": "h1", "broadcast_address": "h1", "tcp_port": 4150,
        "http_port": nsqd_http_port(), "version": "1.3.0", "tombstones": [], "topics": [],
    }] });
    let nsqlookupd = mock_http::serve(move |_, target| {
        if target.starts_with("/nodes") {
            (200, nodes.to_string())
        } else {
            (404, r#"{"message":"NOT_FOUND"}"#.into())
        }
    });
    let check = |ports: &[u16]| run_cli(ports, &["nsqds", "check"]);
    let lacks = |port| format!("h1:4150 is not connected to http://127.0.0.1:{port}\n");

    check(&[a.http_port, b.http_port]).expect_stderr(1, "no nsqd is connected");
    let only_old = check(&[a.http_port, nsqlookupd]).expect_code(1);
    assert_eq!(only_old.stdout, lacks(a.http_port));

    // b lists the nsqd, but has no connection from it.
    let all = [a.http_port, b.http_port, nsqlookupd];
    let _at_a = a.register_nsqd("h1", "orders", "");
    b.wait_until_lists("orders", &["h1"]);
    assert_eq!(check(&all).expect_code(1).stdout, lacks(b.http_port));

    let _at_b = b.register_nsqd("h1", "orders", "");
    let complete = check(&all).expect_code(0);
    assert_eq!(complete.stdout, "every endpoint has 1 nsqd\n");
    check(&[a.http_port, free_port()]).expect_code(3);
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    check(&[hanging.local_addr().unwrap().port(), a.http_port])
        .expect_stderr(3, "no response within 2s");
}

#[test]
fn a_deletion_does_not_wait_again_and_again_for_an_endpoint_that_fails() {
    let member = Member::start_single(&[]);
    let _nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    let (sender, requests) = std::sync::mpsc::channel();
    let failing = mock_http::serve(move |_, target| {
        sender.send((Instant::now(), target.to_string())).unwrap();
        (0, String::new())
    });
    let args = ["channel", "delete", "orders", "billing", "--on-nsqds"];
    run_cli(&[failing, member.http_port], &args).expect_code(0);
    let (failed_at, _) = requests.recv().unwrap();
    for (at, target) in requests.try_iter() {
        assert!(!target.starts_with("/nsqds") || at - failed_at >= Duration::from_secs(5));
    }
}
