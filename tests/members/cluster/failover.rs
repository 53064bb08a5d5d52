//! Tests that acknowledged registrations survive killed, restarted and wiped members.

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

#[test]
fn the_registry_survives_the_death_of_all_members() {
    let mut cluster = Cluster::start(3, &[]);
    let mut nsqd = cluster.members[1].connect_nsqd("h1");
    for number in 0..50 {
        nsqd.register_with_retry(&format!("t{number}"), "billing");
    }
    cluster.kill_all();
    cluster.start_all();
    for member in &cluster.members {
        member.wait_ready();
        // No nsqd has reconnected.
        for number in 0..50 {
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
    assert_eq!(
        cluster.members[survivor].linearizable_lookup("orders"),
        ["h1"]
    );
}

#[test]
fn a_member_that_lost_its_disk_rejoins_as_a_new_one() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=40"]);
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
        assert!(!member.log().contains("ERROR"), "{}", member.log());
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
