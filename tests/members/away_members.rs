//! Tests nsqds that stop or unregister topics while one of their members is down. Their claims at
//! that member are removed as well, and do not return with it.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsqd::FakeNsqd;
use crate::support::timing::assert_within;
use crate::support::wait_until;

/// nsqd 1.3.0 reconnects within this time.
const NSQD_RECONNECT_DELAY: Duration = Duration::from_secs(30);

fn register_at_both(
    cluster: &Cluster,
    members: [usize; 2],
    host: &str,
    topics: &[&str],
) -> [FakeNsqd; 2] {
    members.map(|member| {
        let mut nsqd = cluster.members[member].connect_nsqd(host);
        for topic in topics {
            nsqd.register_with_retry(topic, "billing");
        }
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        nsqd
    })
}

fn lists_host(member: &Member, topic: &str, host: &str) -> bool {
    member
        .lookup(topic)
        .is_some_and(|hosts| hosts.contains(&host.to_string()))
}

/// Waits until the condition is true, which we promise within this time.
#[track_caller]
fn wait_within(promised: Duration, what: &str, condition: impl FnMut() -> bool) {
    assert_within(promised, what, || wait_until(what, condition));
}

#[test]
fn an_nsqd_that_stops_while_a_member_is_down_is_unlisted_within_a_minute() {
    let mut cluster = Cluster::start(3, &[]);
    let down = (cluster.leader() + 1) % 3;
    let (up, third) = ((down + 1) % 3, (down + 2) % 3);
    let start = |host| register_at_both(&cluster, [down, up], host, &["orders"]);
    let [_with_member, ends_at_once] = start("at-once");
    let [_with_member, ends_later] = start("later");
    let [_with_member, returns] = start("returns");
    let [_with_member, mut lives] = start("lives");
    let all = |member: &Member, hosts: &[&str]| {
        hosts.iter().all(|host| lists_host(member, "orders", host))
    };
    cluster.members[down].kill();
    // Simulates a host that dies with its member and its nsqd, before the member is recorded as away.
    ends_at_once.disconnect();
    let up_member = &cluster.members[up];
    assert!(all(up_member, &["at-once", "later", "returns", "lives"]));
    wait_until("the member is found away", || {
        up_member.log().contains("member away: ")
    });
    ends_later.disconnect();
    returns.disconnect();
    let left = Instant::now();
    let mut returned = up_member.connect_nsqd("returns");
    returned.register_with_retry("orders", "billing");
    wait_within(Duration::from_secs(60), "both are gone", || {
        assert_eq!(lives.command("PING").unwrap(), "OK");
        assert!(all(&cluster.members[third], &["returns", "lives"]));
        let later = lists_host(&cluster.members[third], "orders", "later");
        assert!(
            later || left.elapsed() > NSQD_RECONNECT_DELAY,
            "{:?}",
            left.elapsed()
        );
        !later && !lists_host(&cluster.members[third], "orders", "at-once")
    });

    cluster.members[down].start();
    cluster.members[down].wait_ready();
    for member in &cluster.members {
        let hosts = member.lookup("orders").unwrap();
        assert_eq!(hosts, ["lives", "returns"], "{}", member.name);
    }
    let mut nsqd = cluster.members[down].connect_nsqd("lives");
    nsqd.register_with_retry("orders", "billing");
    assert_eq!(nsqd.command("PING").unwrap(), "OK");
    let hosts = cluster.members[up].lookup("orders").unwrap();
    assert_eq!(hosts, ["lives", "returns"]);
}

#[test]
fn a_topic_unregistered_while_a_member_is_down_is_unlisted_within_seconds() {
    let mut cluster = Cluster::start(3, &[]);
    let down = (cluster.leader() + 1) % 3;
    let (up, third) = ((down + 1) % 3, (down + 2) % 3);
    let topics = ["at-once", "later", "kept"];
    let [_with_member, mut nsqd] = register_at_both(&cluster, [down, up], "h1", &topics);
    cluster.members[down].kill();
    nsqd.command_with_retry("UNREGISTER at-once");
    wait_within(Duration::from_secs(5), "it is gone", || {
        !lists_host(&cluster.members[third], "at-once", "h1")
    });
    // The member is known to be away, so this takes effect at once.
    nsqd.command_with_retry("UNREGISTER later billing");
    nsqd.command_with_retry("UNREGISTER later");
    for member in [up, third] {
        assert!(!lists_host(&cluster.members[member], "later", "h1"));
        assert!(lists_host(&cluster.members[member], "kept", "h1"));
    }

    cluster.members[down].start();
    cluster.members[down].wait_ready();
    let mut back = cluster.members[down].connect_nsqd("h1");
    back.register_with_retry("kept", "billing");
    assert_eq!(back.command("PING").unwrap(), "OK");
    for member in &cluster.members {
        assert!(!lists_host(member, "at-once", "h1"), "{}", member.name);
        assert!(!lists_host(member, "later", "h1"), "{}", member.name);
        assert!(lists_host(member, "kept", "h1"), "{}", member.name);
    }
    // Topics that no other member has are kept for the reconnecting nsqd.
    nsqd.disconnect();
    assert!(lists_host(&cluster.members[third], "kept", "h1"));
    back.disconnect();
    assert!(!lists_host(&cluster.members[third], "kept", "h1"));
}

#[test]
fn an_uncommitted_disconnect_survives_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let mut gone = cluster.members[0].connect_nsqd("gone");
    gone.register_with_retry("orders", "billing");
    assert_eq!(gone.command("PING").unwrap(), "OK");
    for other in [1, 2] {
        cluster.members[other].kill();
    }
    gone.disconnect_with_long_timeout();
    let record = cluster.members[0].data_path.join("departed");
    wait_until("the end is on disk", || record.exists());
    cluster.members[0].kill();
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    let restarted = Instant::now();
    wait_until("it is unlisted", || {
        !lists_host(&cluster.members[1], "orders", "gone")
    });
    // Without the record on disk, the nsqd would have 45 seconds to reconnect.
    assert!(restarted.elapsed() < NSQD_RECONNECT_DELAY);
    wait_until("the record is empty", || {
        std::fs::metadata(&record).is_ok_and(|found| found.len() < 10)
    });
}
