//! Tests that acknowledged registrations survive killed, restarted and wiped members, and that a member that may have missed
//! changes neither confirms nor restores what it knew before. The simulation in the crate `raft` has more such histories.

use std::thread;
use std::time::{Duration, Instant};

use raftlookupd_test_kit::sample;

use crate::support::cluster::Cluster;
use crate::support::member::{Member, with_commit};
use crate::support::{http, wait_until};

/// Starts three members for the tests that take `OK` for a commit.
fn start_with_commit(flags: &[&str]) -> Cluster {
    Cluster::start(3, &with_commit(flags))
}

#[test]
fn the_registry_survives_the_death_of_all_members_sampled() {
    let topics = sample::count(10, 50);
    let mut cluster = start_with_commit(&[]);
    let mut nsqd = cluster.members[1].connect_nsqd("h1");
    for number in 0..topics {
        nsqd.register_with_retry(&format!("t{number}"), "billing");
    }
    cluster.kill_all();
    cluster.start_all();
    for member in &cluster.members {
        member.wait_ready();
        // No nsqd has reconnected.
        for number in 0..topics {
            assert_eq!(member.lookup(&format!("t{number}")).unwrap(), ["h1"]);
        }
        let channels = member.get("/channels?topic=t7").unwrap();
        assert_eq!(channels.body, r#"{"channels":["billing"]}"#);
    }
}

#[test]
fn a_graceful_stop_of_the_leader_detaches_nothing() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let survivor = (leader + 1) % 3;
    let _nsqd = cluster.members[leader].register_nsqd("h1", "orders", "");
    let mut writer = cluster.members[survivor].connect_nsqd("h2");
    assert_eq!(cluster.members[leader].terminate(), Some(0));
    writer.register_with_retry("mails", "");
    cluster.members[survivor].wait_until_committed();
    assert_eq!(
        cluster.members[survivor].linearizable_lookup("orders"),
        ["h1"]
    );
}

#[test]
fn a_member_that_lost_its_disk_rejoins_as_a_new_one() {
    let mut cluster = start_with_commit(&["--snapshot-count=40"]);
    let lost = (cluster.leader() + 1) % 3;
    let present = (lost + 1) % 3;
    let old_id = cluster.members[lost].status_field("id");
    fill_log(&cluster.members[present]);
    cluster.members[lost].wipe();
    cluster.members[lost].start_and_wait();
    assert_eq!(cluster.members[lost].lookup("t150").unwrap(), ["h1"]);

    wait_until("it votes in place of what it was", || {
        let members = cluster.members[present].status_field("members");
        let members = members.as_array().unwrap();
        let is_current =
            |member: &serde_json::Value| member["voter"] == true && member["id"] != old_id;
        members.len() == 3 && members.iter().all(is_current)
    });
    assert_ne!(cluster.members[lost].status().unwrap()["id"], old_id);
    for member in &cluster.members {
        // It is not an error that the other members first looked for it under its old id.
        // A starved machine can raise a true alarm.
        let log = member.log();
        assert!(
            !log.lines()
                .any(|line| line.contains("ERROR") && !line.contains("alarm")),
            "{log}"
        );
    }
    // Its vote counts: the cluster survives the loss of another member.
    cluster.members[(present + 1) % 3].kill();
    let mut nsqd = cluster.members[lost].connect_nsqd("h2");
    wait_until("a write with the new member's vote", || {
        nsqd.register("after", "").unwrap() == "OK"
    });
}

/// Makes enough registrations, one log entry each, to have the log purged a few times.
fn fill_log(member: &Member) {
    let mut nsqd = member.connect_nsqd("h1");
    for number in 0..200 {
        nsqd.register_with_retry(&format!("t{number}"), "");
    }
    wait_until("the log was purged", || {
        // A fast member takes fewer snapshots, and may need more entries for the next one.
        nsqd.register_with_retry("t0", "extra");
        nsqd.command_with_retry("UNREGISTER t0 extra");
        member
            .status()
            .is_some_and(|status| status["purged_index"].as_u64() > Some(100))
    });
    std::mem::forget(nsqd);
}

/// nsqd 1.3.0 reconnects within this time.
const NSQD_RECONNECT_DELAY: Duration = Duration::from_secs(30);

/// An nsqd stops while the other members are down. The simulation tests how the leader removes the claims at a member
/// that is away.
#[test]
fn an_uncommitted_disconnect_survives_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let mut gone = cluster.members[0].register_nsqd("gone", "orders", "billing");
    assert_eq!(gone.command("PING").unwrap(), "OK");
    cluster.kill_majority();
    gone.disconnect_with_long_timeout();
    let record = cluster.members[0].data_path.join("departed");
    wait_until("the end is on disk", || record.exists());
    cluster.members[0].kill();
    cluster.start_and_wait();
    let restarted = Instant::now();
    cluster.members[1].wait_until_lists("orders", &[]);
    // Without the record on disk, the nsqd would have 45 seconds to reconnect.
    assert!(restarted.elapsed() < NSQD_RECONNECT_DELAY);
    wait_until("the record is empty", || {
        std::fs::metadata(&record).is_ok_and(|found| found.len() < 10)
    });
}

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
    let cluster = start_with_commit(&[]);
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
