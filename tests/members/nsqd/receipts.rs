//! Tests that HTTP requests and a graceful stop wait for the commands that got `OK` on receipt.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::faults::FaultyCluster;
use crate::support::proxy::LinkState;
use crate::support::{assert_contains, wait_for, wait_until};

#[test]
fn a_request_that_cannot_wait_for_the_commit_shows_the_command_as_pending() {
    let cluster = Cluster::start(3, &[]);
    let (member, others) = cluster.members.split_first().unwrap();
    let mut nsqd = member.register_nsqd("h1", "orders", "");
    member.wait_for_log("acknowledging registrations on receipt");
    let mut attempt = 0;
    // On a busy machine, the member may notice the outage before it gets the command.
    let channel = wait_for("a REGISTER gets OK without a quorum", || {
        attempt += 1;
        others.iter().for_each(|other| other.resume());
        member.create_topic("orders");
        others.iter().for_each(|other| other.pause());
        let channel = format!("billing{attempt}");
        (nsqd.register("orders", &channel).unwrap() == "OK").then_some(channel)
    });
    // The deadline of this route comes before the timeout of the commit.
    let response = member.get_with_retry("/channels?topic=orders");
    assert_contains(&response.body, &channel);
    assert!(response.is_stale());
}

#[test]
fn a_graceful_stop_commits_what_got_ok() {
    const CHANNELS: usize = 300;
    wait_until("all channels survive the stop", || {
        let mut cluster = Cluster::start_with_leader_first(3, &[]);
        let mut nsqd = cluster.members[2].register_nsqd("h1", "orders", "");
        cluster.members[0].wait_until_lists("orders", &["h1"]);
        // The paused leader keeps the commands in the follower's queue until that follower is stopping.
        let started = Instant::now();
        cluster.members[0].pause();
        let lines = (0..CHANNELS).map(|number| format!("REGISTER orders c{number}"));
        let refused = nsqd.pipeline(lines).unwrap();
        cluster.members[2].signal("TERM");
        cluster.members[2].wait_for_log("TCP: closing");
        cluster.members[0].resume();
        assert_eq!(cluster.members[2].wait_for_exit(), Some(0));
        let elapsed = started.elapsed();
        let response =
            cluster.members[0].get_with_retry("/channels?topic=orders&consistency=linearizable");
        let is_complete = response.json()["channels"].as_array().unwrap().len() == CHANNELS;
        // A member that cannot commit for two seconds stops all the same, which can happen on a busy machine.
        let is_busy = !refused.is_empty() || elapsed >= Duration::from_secs(2);
        assert!(
            is_complete || is_busy,
            "channels were lost after {elapsed:?}"
        );
        is_complete && refused.is_empty()
    });
}

#[test]
fn a_deletion_waits_for_a_register_at_another_member_unless_that_member_is_down() {
    let members = FaultyCluster::start(&[]);
    let leader = members.cluster.leader();
    let follower = (leader + 1) % 3;
    let [near, distant] = [leader, follower].map(|index| &members.cluster.members[index]);
    let mut nsqd = distant.register_nsqd("h1", "orders", "");
    near.wait_until_lists("orders", &["h1"]);
    members.links.set_link(
        follower,
        leader,
        LinkState::Slow(Duration::from_millis(300)),
    );

    assert_eq!(nsqd.register("job", "worker").unwrap(), "OK");
    near.post_with_retry("/topic/delete?topic=job");
    assert_eq!(nsqd.register("orders", "worker").unwrap(), "OK");
    near.post_with_retry("/channel/delete?topic=orders&channel=worker");
    members.links.heal();
    // Commands are committed in order, so the first one has arrived once this one is listed.
    nsqd.register("later", "").unwrap();
    near.wait_until_lists("later", &["h1"]);
    assert_eq!(near.wait_for_topics(), ["later", "orders"]);
    assert_eq!(near.cli("channels orders").stdout, "");

    distant.pause();
    near.post_ok("/topic/delete?topic=later");
}

#[test]
fn a_client_that_runs_ahead_of_the_cluster_is_not_read_from() {
    let cluster = Cluster::start(2, &[]);
    let mut nsqd = cluster.members[0].register_nsqd("h1", "orders", "");
    cluster.members[1].pause();
    let lines = (0..2_000).map(|number| format!("REGISTER orders {number:064}"));
    let refused = nsqd.pipeline(lines).unwrap();
    // The throttled command expires, and the later ones find a member that cannot commit.
    assert!(!refused.is_empty());
    assert_eq!(nsqd.command("PING").unwrap(), "OK");
}
