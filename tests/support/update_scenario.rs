//! Runs `raftlookupd nsqds update` against mocks, and checks which lists of lookupds it gives to the nsqd.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::cli::{CommandOutput, run_cli};
use super::free_port;
use super::mock_cluster::{STATUS, member, serve};

/// A cluster with the members `a` and `b`, and one nsqd.
#[derive(Clone)]
pub struct UpdateScenario {
    /// How often the members were listed.
    pub member_requests: Arc<AtomicUsize>,
    /// The addresses of `a`, `b`, a running nsqlookupd and a stopped one.
    pub lookupds: [String; 4],
    /// The response to /cluster/members.
    pub members: Value,
    /// What the nsqd says about itself.
    pub info: Value,
    /// Where the nsqd's connections to the members come from.
    pub remote_address: &'static str,
    /// Through which of the `lookupds` the nsqd really reaches `a` and `b`.
    pub routes: [usize; 2],
    /// One of the `lookupds`, which somebody else adds to the list right after the command's first change.
    pub added_meanwhile: Option<usize>,
}

pub fn nsqd_info() -> Value {
    json!({"broadcast_address": "127.0.0.1", "hostname": "h1", "tcp_port": 1, "version": "1.3.0"})
}

impl UpdateScenario {
    pub fn new() -> UpdateScenario {
        let running = || serve(|_, _| ());
        let lookupds =
            [running(), running(), running(), free_port()].map(|port| format!("127.0.0.1:{port}"));
        let mut members = [member(1, "a", "voter"), member(2, "b", "voter")];
        for (member, address) in members.iter_mut().zip(&lookupds) {
            member["tcp_address"] = json!(address);
        }
        UpdateScenario {
            member_requests: Arc::default(),
            lookupds,
            members: json!({"leader": 1, "feature_level": 3, "security_flags": [], "members": members}),
            info: nsqd_info(),
            remote_address: "127.0.0.1:2",
            routes: [0, 1],
            added_meanwhile: None,
        }
    }

    /// Runs the command on an nsqd with the first of these lists of `lookupds`, and asserts that it gets the others.
    #[track_caller]
    pub fn update(&self, flags: &[&str], expected: &[&[usize]]) -> CommandOutput {
        let UpdateScenario {
            member_requests,
            lookupds,
            members,
            info,
            remote_address,
            routes,
            added_meanwhile,
        } = self.clone();
        let addresses =
            |list: &&[usize]| Vec::from_iter(list.iter().map(|index| lookupds[*index].clone()));
        let expected = Vec::from_iter(expected.iter().map(addresses));
        let history = Arc::new(Mutex::new(expected[..1].to_vec()));

        let lists = history.clone();
        let added = Arc::new(Mutex::new(
            added_meanwhile.map(|index| lookupds[index].clone()),
        ));
        let nsqd_port = serve(move |request, body| {
            if request.starts_with("PUT") {
                let mut list: Vec<String> = serde_json::from_str(body).unwrap();
                list.extend(added.lock().take());
                lists.lock().push(list);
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
            nsqd["remote_address"] = json!(remote_address);
            for list in [
                "connections",
                "absent_members",
                "adopted_from",
                "remote_addresses",
                "pending_topics",
            ] {
                nsqd[list] = json!([]);
            }
            nsqd["hidden"] = json!(false);
            nsqd["pending"] = json!(false);
            nsqd["members"] = connected.map(|(name, _)| name).collect();
            match request {
                "GET /cluster/members" => {
                    member_requests.fetch_add(1, Ordering::Relaxed);
                    members.to_string()
                }
                "GET /cluster/status" => status.to_string(),
                _ => json!({"nsqds": [nsqd]}).to_string(),
            }
        });
        let output = run_cli(&[port], &[&["nsqds", "update"], flags].concat());
        assert_eq!(*history.lock(), expected, "{output:?}");
        output
    }
}
