//! Tests that `raftlookupd nsqds update` does not cut an nsqd off from its lookupds.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{STATUS, member, serve};
use crate::support::cli::{CommandOutput, run_cli};
use crate::support::free_port;

/// A cluster with the members `a` and `b`, and one nsqd.
#[derive(Clone)]
struct Scenario {
    /// The addresses of `a`, `b`, a running nsqlookupd and a stopped one.
    lookupds: [String; 4],
    /// The response to /cluster/members.
    members: Value,
    /// What the nsqd says about itself.
    info: Value,
    /// Through which of the `lookupds` the nsqd really reaches `a` and `b`.
    routes: [usize; 2],
}

fn nsqd_info() -> Value {
    json!({"broadcast_address": "127.0.0.1", "tcp_port": 1, "version": "1.3.0"})
}

impl Scenario {
    fn new() -> Scenario {
        let running = || serve(|_, _| ());
        let lookupds =
            [running(), running(), running(), free_port()].map(|port| format!("127.0.0.1:{port}"));
        let mut members = [member(1, "a", "voter"), member(2, "b", "voter")];
        for (member, address) in members.iter_mut().zip(&lookupds) {
            member["tcp_address"] = json!(address);
        }
        Scenario {
            lookupds,
            members: json!({"leader": 1, "feature_level": 3, "members": members}),
            info: nsqd_info(),
            routes: [0, 1],
        }
    }

    /// Runs the command on an nsqd with the first of these lists of `lookupds`, and asserts that it gets the others.
    #[track_caller]
    fn update(&self, flags: &[&str], expected: &[&[usize]]) -> CommandOutput {
        let Scenario {
            lookupds,
            members,
            info,
            routes,
        } = self.clone();
        let addresses =
            |list: &&[usize]| Vec::from_iter(list.iter().map(|index| lookupds[*index].clone()));
        let expected = Vec::from_iter(expected.iter().map(addresses));
        let history = Arc::new(Mutex::new(expected[..1].to_vec()));

        let lists = history.clone();
        let nsqd_port = serve(move |request, body| {
            if request.starts_with("PUT") {
                lists.lock().push(serde_json::from_str(body).unwrap());
            }
            match request {
                "GET /info" => info.to_string(),
                _ => json!(lists.lock().last()).to_string(),
            }
        });
        let (lists, status) = (history.clone(), &*STATUS);
        let port = serve(move |request, _| {
            let list = lists.lock().last().unwrap().clone();
            let routes = ["a", "b"].into_iter().zip(routes);
            let connected = routes.filter(|(_, route)| list.contains(&lookupds[*route]));
            let mut nsqd = nsqd_info();
            nsqd["http_port"] = json!(nsqd_port);
            nsqd["remote_address"] = json!("127.0.0.1:2");
            nsqd["connections"] = json!([]);
            nsqd["members"] = connected.map(|(name, _)| name).collect();
            match request {
                "GET /cluster/members" => members.to_string(),
                "GET /cluster/status" => status.to_string(),
                _ => json!({"nsqds": [nsqd]}).to_string(),
            }
        });
        let output = run_cli(&[port], &[&["nsqds", "update"], flags].concat());
        assert_eq!(*history.lock(), expected, "{output:?}");
        output
    }
}

#[test]
fn only_the_requested_changes_are_made() {
    let scenario = Scenario::new();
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
    let mut scenario = Scenario::new();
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
    let mut scenario = Scenario::new();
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
    let mut scenario = Scenario::new();
    scenario.routes = [3, 1];
    scenario
        .update(
            &["--yes", "--replace"],
            &[&[0, 2, 3], &[0, 2, 3, 1], &[0, 2, 1], &[0, 2, 3, 1]],
        )
        .expect_stderr(1, "its previous list was restored");
}
