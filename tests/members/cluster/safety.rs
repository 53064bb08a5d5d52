//! Tests that a member that may have missed changes neither confirms nor restores what it knew before.

use std::thread;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::{http, wait_until};

/// Writes until these members have purged all entries that the first member has now.
fn purge_logs(members: &[Member]) {
    let last = members[0].status_field("last_log_index").as_u64();
    wait_until("the logs are purged", || {
        members[0].create_topics(0..3);
        members
            .iter()
            .all(|member| member.status_field("purged_index").as_u64() > last)
    });
}

#[test]
fn a_snapshot_ends_the_sessions_of_a_follower_that_has_missed_a_deletion() {
    let cluster = Cluster::start_with_leader_first(3, &["--snapshot-count=5"]);
    let (follower, others) = cluster.members.split_last().unwrap();
    let mut nsqd = follower.register_nsqd("h1", "orders", "");
    others[0].wait_until_lists("orders", &["h1"]);
    follower.wait_ready();
    follower.pause();
    // The leader now stops sending entries, so the deletion cannot wait in the follower's socket.
    purge_logs(others);
    others[0].post_with_retry("/topic/delete?topic=orders");
    purge_logs(others);
    follower.resume();
    follower.wait_ready();

    let is_deleted = || !follower.wait_for_topics().iter().any(|it| it == "orders");
    wait_until("the session has ended", || {
        assert!(is_deleted());
        nsqd.command("PING").is_err()
    });
    let _nsqd = follower.register_nsqd("h1", "mails", "");
    others[0].wait_until_lists("mails", &["h1"]);
    assert!(is_deleted());
}

#[test]
fn without_a_quorum_the_local_registry_confirms_nothing() {
    let cluster = Cluster::start(3, &["--nsqd-ack=commit"]);
    let (member, others) = cluster.members.split_first().unwrap();
    let mut nsqd = member.register_nsqd("h1", "orders", "");
    // The first PING ends the start of the nsqd, during which a REGISTER may be deferred.
    nsqd.command_with_retry("PING");
    member.wait_ready();
    others.iter().for_each(Member::pause);

    // For all that this member knows, the other members have deleted `orders` and created `mails`.
    let port = member.http_port;
    thread::scope(|scope| {
        for (method, target) in [
            ("GET", "/topics?consistency=linearizable"),
            ("GET", "/cluster/backup"),
            ("POST", "/topic/pin?topic=mails"),
        ] {
            scope.spawn(move || {
                let response = http::request_with_long_timeout(port, method, target);
                assert_eq!(response.unwrap().status, 503, "{target}");
            });
        }
        nsqd.register_unavailable("orders", "");
        assert!(member.get_with_retry("/topics").is_stale());
    });
}
