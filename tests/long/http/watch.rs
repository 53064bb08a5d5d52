//! Tests the comments that keep a /watch stream open, which are half a minute apart, and the close in their place.

use std::io::BufRead;
use std::thread;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::watcher::{Watcher, open_watch_stream};

/// The examples in the manual reconnect after this time without data.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(45);

#[test]
fn changes_that_send_no_event_do_not_postpone_the_comment() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let mut nsqd = member.register_nsqd("h1", "orders", "billing");
    let reader = open_watch_stream(member.http_port, "orders");
    let stream = reader.get_ref();
    stream.set_read_timeout(Some(CLIENT_TIMEOUT)).unwrap();
    let mut lines = reader.lines().map_while(Result::ok);

    let next_line = thread::spawn(move || lines.find(|line| !line.is_empty()));
    while !next_line.is_finished() {
        // A durable channel stays listed, so these commands change the topic, but not the response.
        nsqd.command_with_retry("UNREGISTER orders billing");
        nsqd.register_with_retry("orders", "billing");
        thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(next_line.join().unwrap().as_deref(), Some(":"));
}

#[test]
fn a_member_without_a_quorum_closes_its_streams() {
    let mut cluster = Cluster::start(2, &[]);
    let mut watcher = Watcher::start(cluster.members[0].http_port, "orders", "");
    watcher.next_event().unwrap();
    cluster.kill_majority();
    thread::sleep(Duration::from_secs(5));
    assert!(watcher.has_no_event(), "the stream must outlast a failover");
    assert!(watcher.next_event().is_none());
}
