//! Tests that registrations at one member are visible at every member.

use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::timing::assert_within;

#[test]
fn an_nsqd_at_all_members_is_one_producer() {
    let cluster = Cluster::start(3, &[]);
    let mut sessions: Vec<_> = cluster
        .members
        .iter()
        .map(|member| member.connect_nsqd("h1"))
        .collect();
    for session in &mut sessions {
        session.register_with_retry("orders", "");
    }
    for member in &cluster.members {
        assert_eq!(member.linearizable_lookup("orders"), ["h1"]);
    }
    for (left, session) in sessions.into_iter().enumerate() {
        cluster.members[left].disconnect_nsqd(session);
        let expected: &[&str] = if left < 2 { &["h1"] } else { &[] };
        for member in &cluster.members {
            assert_eq!(member.linearizable_lookup("orders"), expected);
        }
    }
}

/// nsqadmin deletes a channel at each of its lookupds, and expects every request to succeed.
#[test]
fn a_channel_can_be_deleted_once_at_each_member() {
    let cluster = Cluster::start(3, &[]);
    let delete = |member: &Member, channel: &str| {
        let target = format!("/channel/delete?topic=orders&channel={channel}");
        let response = member.post(&target).unwrap();
        (response.status, response.body)
    };
    let ok = || (200, String::new());
    let unknown = || (404, r#"{"message":"CHANNEL_NOT_FOUND"}"#.to_string());
    let mut nsqd = cluster.members[2].register_nsqd("h1", "orders", "billing");
    for member in &cluster.members {
        assert_eq!(delete(member, "billing"), ok(), "{}", member.name);
        assert_eq!(delete(member, "unknown"), unknown(), "{}", member.name);
    }
    for member in &cluster.members {
        assert_eq!(delete(member, "billing"), unknown(), "{}", member.name);
    }
    // A recreated channel can be deleted again.
    nsqd.register_with_retry("orders", "billing");
    for member in &cluster.members {
        assert_eq!(delete(member, "billing"), ok(), "{}", member.name);
    }
    let channels = cluster.members[0].get("/channels?topic=orders").unwrap();
    assert_eq!(channels.body, r#"{"channels":[]}"#);
}

#[test]
fn an_inherited_claim_that_is_not_repeated_is_released_at_the_first_ping() {
    let mut cluster = Cluster::start(3, &[]);
    let mut nsqd = cluster.members[0].register_nsqd("h1", "kept", "");
    nsqd.register_with_retry("dropped", "");
    cluster.members[0].restart_and_wait();

    let mut nsqd = cluster.members[0].register_nsqd("h1", "kept", "");
    assert_eq!(cluster.members[1].linearizable_lookup("dropped"), ["h1"]);
    assert_eq!(nsqd.command("PING").unwrap(), "OK");
    cluster.members[1].wait_until_lists("dropped", &[]);
    assert_eq!(cluster.members[1].lookup("kept").unwrap(), ["h1"]);
}

#[test]
#[ignore = "depends on the speed of the machine: run tests/scripts/timed"]
fn a_session_with_many_topics_does_not_delay_others() {
    let cluster = Cluster::start(3, &[]);
    let member = &cluster.members[cluster.leader()];
    let mut nsqd = member.connect_nsqd("h1");
    let lines = Vec::from_iter((0..20_000).map(|number| format!("REGISTER t{number}")));
    nsqd.pipeline_in_windows(&lines, 200);
    assert_within(Duration::from_millis(200), "a PING and a lookup", || {
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        let stale = member.get("/lookup?topic=t7&consistency=stale").unwrap();
        assert!(stale.body.contains("h1"));
    });
}
