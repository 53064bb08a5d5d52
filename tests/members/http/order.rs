//! Tests which requests get the nsqds of a lookup in a varying order.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

const NSQ_ACCEPT: &str = "application/vnd.nsq; version=1.0";

/// The different orders in which 60 responses list the nsqds, whose hosts have one letter.
fn orders(member: &Member, target: &str, accept: &str) -> BTreeSet<String> {
    let request = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", member.http_port)).unwrap();
        write!(stream, "GET {target} HTTP/1.0\r\nAccept: {accept}\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        let nsqds = body["producers"].as_array().unwrap().iter();
        nsqds
            .map(|nsqd| nsqd["broadcast_address"].as_str().unwrap())
            .collect()
    };
    (0..60).map(request).collect()
}

#[test]
fn only_plain_lookups_of_nsq_clients_vary_and_doubtful_nsqds_stay_last() {
    let mut cluster = Cluster::start(2, &[]);
    let _sessions = [(0, "a"), (0, "b"), (1, "c")]
        .map(|(member, host)| cluster.members[member].register_nsqd(host, "orders", ""));
    let member = &cluster.members[0];
    member.wait_until_lists("orders", &["a", "b", "c"]);
    let lookup = "/lookup?topic=orders";
    assert_eq!(
        orders(member, lookup, NSQ_ACCEPT),
        ["abc", "bca", "cab"].map(String::from).into()
    );
    for (target, accept) in [
        (lookup, "*/*"),
        ("/lookup?topic=orders&wait=1s", NSQ_ACCEPT),
        ("/nodes", NSQ_ACCEPT),
    ] {
        assert_eq!(
            orders(member, target, accept),
            ["abc".into()].into(),
            "{target}"
        );
    }

    // Without a quorum, this member cannot know whether c is still running.
    cluster.members[1].kill();
    let stale = "/lookup?topic=orders&consistency=stale";
    wait_until("c stays last", || {
        orders(&cluster.members[0], stale, NSQ_ACCEPT) == ["abc", "bac"].map(String::from).into()
    });
}
