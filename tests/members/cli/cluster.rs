//! Tests which changes of the membership `raftlookupd cluster` requests.

use std::sync::mpsc;

use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::support::cli::{CommandOutput, run_cluster_command};
use crate::support::cluster::Cluster;
use crate::support::http;
use crate::support::mock_cluster::{STATUS, member, serve, serve_members, serve_members_and_nsqds};

const ADD: &str = "/cluster/add?name=c&address=127.0.0.1%3A3";
const REMOVE: &str = "/cluster/remove?name=id%3D2&force=false";

/// Runs a command against the leader `a` and these other members, and asserts that it requests exactly these changes.
#[track_caller]
fn run(args: &str, others: &[Value], changes: &[&str]) -> CommandOutput {
    let members = [&[member(1, "a", "voter")], others].concat();
    let (port, requested) = serve_members(Some(1), &members);
    let output = run_cluster_command(&[port], &Vec::from_iter(args.split(' ')));
    assert_eq!(Vec::from_iter(requested.try_iter()), changes, "{output:?}");
    output
}

#[test]
fn a_member_is_removed_only_when_its_replacement_votes() {
    let replace = "replace b c 127.0.0.1:3 --timeout=1ns";
    let others = |role| [member(2, "b", "voter"), member(3, "c", role)];
    run(replace, &[], &[]).expect_stderr(5, "there is no member b");
    run(replace, &others("announced"), &[ADD]).expect_stderr(1, "stopped waiting");
    run(replace, &others("learner"), &[]).expect_stderr(1, "stopped waiting");
    run(replace, &others("voter"), &[REMOVE]).expect_code(0);
}

#[test]
fn a_running_member_stays_while_it_is_an_nsqds_only_one() {
    let replace = "replace b c 127.0.0.1:3";
    for (command, balancer, heard_ms, nsqds_members, is_refused) in [
        ("remove b", None, 0, &["b"][..], true),
        ("remove b", None, 0, &["a", "b"], false),
        ("remove b", None, 60_000, &["b"], false),
        ("remove b", Some("balancer:4160"), 0, &["b"], false),
        (&format!("{replace} --force"), None, 0, &["b"], false),
    ] {
        let mut members =
            [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| member(id, name, "voter"));
        members
            .iter_mut()
            .for_each(|it| it["tcp_address"] = json!(balancer));
        members[1]["heard_ms"] = json!(heard_ms);
        let nsqd = json!({
            "remote_address": "", "hostname": "h1", "broadcast_address": "h1", "tcp_port": 4150, "http_port": 4151,
            "version": "1.3.0", "topology_zone": "", "topology_region": "", "members": nsqds_members,
            "absent_members": [], "adopted_from": [], "hidden": false, "connections": [], "other_connections": [],
            "remote_addresses": [], "pending": false, "pending_topics": [],
        });
        let (port, requested) = serve_members_and_nsqds(Some(1), &members, &[nsqd]);
        let output = run_cluster_command(&[port], &Vec::from_iter(command.split(' ')));
        let output = output.expect_code(if is_refused { 6 } else { 0 });
        assert!(!output.stderr.contains("--force"), "{output:?}");
        assert_eq!(
            requested.try_iter().count(),
            usize::from(!is_refused),
            "{output:?}"
        );
    }
}

#[test]
fn a_member_is_not_its_own_replacement() {
    let replace = "replace b b 127.0.0.1:3 --timeout=1ns";
    let mut others = [member(2, "b", "voter")];
    run(replace, &others, &[]).expect_stderr(6, "is still running");
    others[0]["heard_ms"] = json!(60_000);
    run(replace, &others, &[]).expect_stderr(1, "b has not joined yet");
    let with_successor = [others[0].clone(), member(3, "b", "learner")];
    run(replace, &with_successor, &[]).expect_stderr(1, "b has caught up");
}

#[test]
fn a_member_is_named_to_the_server_as_the_operator_has_written_it() {
    let others = [
        member(2, "0", "voter"),
        member(3, "2", "voter"),
        member(4, "3", "voter"),
    ];
    for (command, change) in [
        ("remove 0", "/cluster/remove?name=0&force=false"),
        ("move 0 h:9", "/cluster/move?name=0&address=h%3A9"),
        ("transfer-leader --to=0", "/cluster/transfer-leader?to=0"),
    ] {
        run(command, &others, &[change]).expect_code(0);
    }
    // A replacement takes several requests, which must all mean the same member.
    run("replace 0 3 127.0.0.1:4", &others, &[REMOVE]).expect_code(0);
    run("replace 2 d 127.0.0.1:9", &others, &[]).expect_stderr(
        6,
        "id=2 for the member named 0, or id=3 for the member named 2",
    );
}

#[test]
fn members_refuse_a_word_that_could_mean_two_of_them() {
    let cluster = Cluster::start(3, &[]);
    let member = &cluster.members[(cluster.leader() + 1) % 3];
    member.post_ok("/cluster/add?name=1&address=127.0.0.1:9");
    for target in [
        "remove?name=1",
        "move?name=1&address=127.0.0.1:8",
        "transfer-leader?to=1",
    ] {
        let response =
            http::request(member.http_port, "POST", &format!("/cluster/{target}")).unwrap();
        assert_eq!(response.status, 409, "{target}: {}", response.body);
        assert!(
            response.body.contains("id=4 for the member named 1"),
            "{}",
            response.body
        );
    }
    member
        .cli("cluster remove 1")
        .expect_stderr(6, "id=4 for the member named 1");
    member.post_ok("/cluster/transfer-leader?to=id%3D1");
    assert_eq!(cluster.leader(), 0);
    cluster.members[1].post_ok("/cluster/remove?name=id%3D4");
    cluster.wait_until_all_vote(1);
}

#[test]
fn a_new_member_with_a_port_for_clients_is_announced_with_a_warning() {
    for (port, has_warning) in [(4160, true), (4161, true), (4162, false)] {
        let change = format!("/cluster/add?name=c&address=h%3A{port}");
        let output = run(&format!("add c h:{port}"), &[], &[&change]).expect_code(0);
        assert_eq!(
            output.stderr.contains("a port for clients"),
            has_warning,
            "{output:?}"
        );
    }
}

#[test]
fn a_removal_is_forced_only_on_request() {
    run("remove id=2", &[], &[REMOVE]).expect_code(0);
    run(
        "remove 2 --force",
        &[],
        &["/cluster/remove?name=2&force=true"],
    )
    .expect_code(0);
}

#[test]
fn a_change_that_a_proxy_may_have_passed_on_is_not_repeated() {
    let (status, (sender, requests)) = (&*STATUS, mpsc::channel());
    let proxy = move |request: &str, _: &str| {
        if request.starts_with("GET") {
            return (StatusCode::OK, status.to_string());
        }
        sender.send(()).unwrap();
        (StatusCode::BAD_GATEWAY, "<html>".into())
    };
    run_cluster_command(&[serve(proxy.clone()), serve(proxy)], &["transfer-leader"])
        .expect_stderr(1, "502");
    assert_eq!(requests.try_iter().count(), 1);
}

/// Starts an endpoint of the member `name`, with this response to /cluster/health.
fn serve_health(name: &str, health: Value) -> u16 {
    let mut status = STATUS.clone();
    status["name"] = json!(name);
    status["id"] = json!(name.as_bytes()[0]);
    let members = json!({"leader": 1, "feature_level": 3, "security_flags": [], "members": [member(1, "a", "voter")]});
    serve(move |request, _| match request {
        "GET /cluster/members" => members.to_string(),
        "GET /cluster/status" => status.to_string(),
        "GET /cluster/health" => health.to_string(),
        _ => "{}".into(),
    })
}

/// A response to /cluster/health with these alarms: each a member, a type and a summary.
fn health_with(alarms: &[[&str; 3]]) -> Value {
    let complaints = Vec::from_iter(alarms.iter().map(|[_, _, summary]| summary));
    let alarms = alarms
        .iter()
        .map(|[member, kind, summary]| json!({"member": member, "type": kind, "summary": summary}));
    json!({
        "healthy": complaints.is_empty(), "quorum": true, "leader": 1, "complaints": complaints,
        "alarms": Vec::from_iter(alarms), "members": [], "writes_slow": false, "problems": [], "warnings": [],
        "notices": [],
    })
}

#[test]
fn status_adds_what_members_say_about_themselves_only_if_the_cluster_is_unhealthy() {
    let known = ["c", "no_space", "c has 2 MiB free"];
    let own = [
        ["c", "no_space", "c has 1 MiB free"],
        ["c", "rolled_back", "c was restored"],
        ["d", "forked", "hearsay about d"],
    ];
    let waiting = serve_health("b", json!({"message": "LOADING", "reason": "b waits"}));
    let cut_off = serve_health("c", health_with(&own));
    let status = |alarms| {
        let ports = [serve_health("a", health_with(alarms)), waiting, cut_off];
        let output = run_cluster_command(&ports, &["status", "--output=json"]);
        let report: Value = serde_json::from_str(&output.stdout).unwrap();
        let mut complaints: Vec<String> =
            serde_json::from_value(report["complaints"].clone()).unwrap();
        complaints.sort();
        (output, complaints)
    };
    let alarms = [known];
    let (output, complaints) = status(&alarms);
    output.expect_code(1);
    let waits = format!("http://127.0.0.1:{waiting}: b waits");
    assert_eq!(complaints, ["c has 2 MiB free", "c was restored", &waits]);
    status(&[]).0.expect_code(0);
}

#[test]
fn status_without_a_quorum_adds_who_refuses_the_other_members() {
    let ports = [("a", "x refuses a"), ("b", "a refuses b")].map(|(name, refusal)| {
        let mut health = health_with(&[]);
        health["quorum"] = json!(false);
        health["complaints"] = json!([refusal]);
        health["problems"] = json!([{
            "type": "no_quorum", "symptom": "no quorum", "silent": [], "refusals": [refusal], "connection_errors": [],
        }]);
        serve_health(name, health)
    });
    let output = run_cluster_command(&ports, &["status", "--output=json"]).expect_code(4);
    let report = output.json();
    let added = &report["complaints"].as_array().unwrap()[1..];
    assert_eq!(added, ["according to b: a refuses b"]);
}

#[test]
fn a_change_goes_to_the_next_endpoint_if_a_member_accepts_it_only_from_its_own_machine() {
    let members = [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| member(id, name, "voter"));
    let listed = json!({"leader": 1, "feature_level": 3, "security_flags": [], "members": members, "nsqds": []});
    let remote = serve(move |request, _| {
        if request.starts_with("POST") {
            let error = json!({"message": "OWN_MACHINE_ONLY", "reason": "use its own machine"});
            (StatusCode::FORBIDDEN, error.to_string())
        } else {
            (StatusCode::OK, listed.to_string())
        }
    });
    let (local, requested) = serve_members(Some(1), &members);
    let args = ["move", "c", "h:9"];
    run_cluster_command(&[remote], &args).expect_stderr(1, "use its own machine");
    run_cluster_command(&[remote, local], &args).expect_code(0);
    assert_eq!(
        Vec::from_iter(requested.try_iter()),
        ["/cluster/move?name=c&address=h%3A9"]
    );
}
