//! Tests following a topic with /watch, long polls and `raftlookupd watch`, including while the leader is killed.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Duration;

use socket2::SockRef;

use crate::support::cli::spawn_cli;
use crate::support::cluster::Cluster;
use crate::support::http;
use crate::support::member::Member;
use crate::support::watcher::{Watcher, open_watch_stream};
use crate::support::{wait_for, wait_until};

#[test]
fn watchers_follow_a_topic_through_the_death_of_the_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let [second, other] = [(leader + 1) % 3, (leader + 2) % 3];
    let ports = [leader, second, other].map(|at| cluster.members[at].http_port);
    let mut watchers = ports.map(|port| Watcher::start(port, "orders", ""));
    let mut unrelated = Watcher::start(ports[2], "mails", "");
    for watcher in watchers.iter_mut().chain([&mut unrelated]) {
        let first = watcher.next_event().unwrap().lookup;
        assert_eq!(first["message"], "TOPIC_NOT_FOUND");
    }
    let mut command = spawn_cli(&ports, &["watch", "orders"]);
    let mut lines = BufReader::new(command.stdout.take().unwrap()).lines();
    let mut printed = || {
        let line = lines.next().unwrap().unwrap();
        line.split_once(' ').unwrap().1.to_string()
    };
    let listed = http::request(ports[2], "GET", "/topics?wait=1m").unwrap();
    assert_eq!(listed.json()["topics"].as_array().unwrap().len(), 0);
    let index = listed.header("X-Raftlookupd-Index").unwrap().to_string();
    let poll = std::thread::spawn(move || {
        let target = format!("/topics?wait=1m&index={index}");
        http::get_with_long_timeout(ports[2], &target).unwrap()
    });

    let _h1 = cluster.members[second].register_nsqd("h1", "orders", "");
    for watcher in &mut watchers {
        watcher.wait_for_producers(&["h1"]);
    }
    let indexes = watchers
        .each_ref()
        .map(|watcher| watcher.last_event_id.clone());
    assert_eq!(indexes[0], indexes[1], "they do not depend on the member");
    assert_eq!(poll.join().unwrap().json()["topics"][0], "orders");
    assert_eq!(printed(), "+ nsqd h1:4150");

    cluster.members[leader].kill();
    let [mut lost, mut follower, mut last] = watchers;
    assert!(
        lost.next_event().is_none(),
        "nothing was repeated before the end"
    );
    let mut resumed = Watcher::start(ports[2], "orders", &lost.last_event_id);
    let mut fresh = Watcher::start(ports[2], "orders", "");
    assert_eq!(fresh.wait_for_producers(&["h1"]), 1);
    assert!(resumed.has_no_event(), "it has this state already");
    let _h2 = cluster.members[other].register_nsqd("h2", "orders", "");
    for watcher in [&mut follower, &mut last, &mut resumed, &mut fresh] {
        assert_eq!(watcher.wait_for_producers(&["h1", "h2"]), 1);
    }
    assert_eq!(printed(), "+ nsqd h2:4150");
    assert!(unrelated.has_no_event());
    let _ = command.kill();
    let _ = command.wait();

    // A member that stops ends its streams at once.
    cluster.members[second].terminate();
    assert!(follower.next_event().is_none());
}

fn wait_for_watchers(member: &Member, count: u64) {
    wait_until(&format!("{count} clients wait for changes"), || {
        member.metric("nsqlookup_watchers") == count
    });
}

/// The next event is due, but is delayed because the last one was large. By the time it is built, the client has
/// disconnected.
#[test]
fn a_stream_ends_if_its_client_disconnects_before_a_large_event() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let mut nsqd = member.connect_nsqd("h1");
    let lines = (0..1100).map(|number| format!("REGISTER orders {number:060}"));
    for line in nsqd.pipeline_in_windows(&Vec::from_iter(lines), 100) {
        nsqd.command_with_retry(&line);
    }
    member.wait_until_committed();
    // Use several streams, because a stream may not have noticed the change yet.
    let streams: Vec<TcpStream> = (0..5)
        .map(|_| open_watch_stream(member.http_port, "orders").into_inner())
        .collect();
    wait_for_watchers(member, streams.len() as u64);
    nsqd.register_with_retry("orders", "another");
    for stream in streams {
        assert!(member.lookup("orders").is_some());
        // Closing resets the connection.
        SockRef::from(&stream)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
    }
    wait_for_watchers(member, 0);
}

#[test]
fn a_long_poll_shows_that_its_member_has_lost_the_quorum() {
    let cluster = Cluster::start(3, &[]);
    let port = cluster.members[0].http_port;
    let listed = wait_for("a read is confirmed", || {
        Some(cluster.members[0].get_with_retry("/topics?wait=1m")).filter(|it| !it.is_stale())
    });
    let index = listed.header("X-Raftlookupd-Index").unwrap();
    let target = format!("/topics?wait=3s&index={index}");
    let poll = std::thread::spawn(move || http::get_with_long_timeout(port, &target).unwrap());
    wait_for_watchers(&cluster.members[0], 1);
    for other in &cluster.members[1..] {
        other.pause();
    }
    assert!(poll.join().unwrap().is_stale());
    for other in &cluster.members[1..] {
        other.resume();
    }
}
