//! Tests what HTTP clients and nsqds see at a member that is isolated, or whose connections are dead. The simulation in
//! the crate `raft` tests how the members recover from these and other faults.

use std::time::Duration;

use crate::support::cli::run_cli;
use crate::support::faults::FaultyCluster;
use crate::support::faults::workload::{NSQD_COMMAND_TIMEOUT, lists_host};
use crate::support::member::Member;
use crate::support::nsqd::FakeNsqd;
use crate::support::proxy::LinkState;
use crate::support::timing::{MAX_PING_TIME, assert_within};
use crate::support::wait_until;

use LookupResult::{Hidden, Listed, Stale};

/// A member waits for a quorum for 900 ms, and then gives a stale response.
const MAX_LOOKUP_TIME: Duration = Duration::from_secs(1);

/// The followers wait for 650 ms before they campaign against a leader that may be alive.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(2);

/// Starts three members, and returns the leader's index.
fn start_cluster() -> (FaultyCluster, usize) {
    let faulty = FaultyCluster::start(&[]);
    let leader = faulty.cluster.leader();
    (faulty, leader)
}

/// Sends a default lookup, which must get a response within a second.
#[track_caller]
fn look_up(member: &Member, topic: &str, host: &str) -> LookupResult {
    let target = format!("/lookup?topic={topic}");
    let response = assert_within(MAX_LOOKUP_TIME, &target, || member.get(&target).unwrap());
    assert!([200, 404].contains(&response.status), "{}", response.head);
    if response.is_stale() {
        Stale
    } else if lists_host(&response, host) {
        Listed
    } else {
        Hidden
    }
}

/// The result of a default lookup for one nsqd.
#[derive(Debug, PartialEq, Eq)]
enum LookupResult {
    Listed,
    Hidden,
    /// Marked stale, so it may be outdated.
    Stale,
}

/// Deletes a topic at a member that is isolated during the request. Retries until the outcome is unknown to the client,
/// and the topic still exists.
fn delete_with_unknown_outcome(
    faulty: &FaultyCluster,
    isolated: usize,
    leader: usize,
    topic: &str,
) {
    const LINK_DELAY: Duration = Duration::from_millis(80);
    let members = &faulty.cluster.members;
    // On an idle machine, the event is on its way after one round trip.
    let mut isolate_after = LINK_DELAY * 5 / 2;
    wait_until("the delete is sent, but does not arrive", || {
        members[leader].create_topic(topic);
        // The barrier of the delete must not have to wait for this entry.
        members[isolated].wait_ready();
        let slow = LinkState::Slow(LINK_DELAY);
        faulty.links.set_links_of(isolated, slow, slow);
        let deleted = std::thread::scope(|scope| {
            let delete = || members[isolated].post(&format!("/topic/delete?topic={topic}"));
            let deleted = scope.spawn(delete);
            std::thread::sleep(isolate_after);
            faulty.isolate(isolated);
            deleted.join().unwrap().unwrap().status
        });
        let listed = members[leader].get(&format!("/lookup?topic={topic}"));
        let was_lost = deleted == 504 && listed.unwrap().status == 200;
        if !was_lost {
            let was_too_early = deleted == 503;
            isolate_after = isolate_after.mul_f32(if was_too_early { 1.3 } else { 0.85 });
            faulty.links.heal();
        }
        was_lost
    });
}

#[test]
fn a_delete_that_no_client_waits_for_is_not_retried() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let isolated = (leader + 1) % 3;
    delete_with_unknown_outcome(&faulty, isolated, leader, "orders");
    let _nsqd = members[leader].register_nsqd("h1", "orders", "");
    faulty.links.heal();
    members[isolated].create_topic("after");
    assert_eq!(look_up(&members[leader], "orders", "h1"), Listed);
}

#[test]
fn an_isolated_leader_reports_no_quorum_and_the_others_continue() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let mut old = members[leader].register_nsqd("h1", "before", "");
    faulty.isolate(leader);
    // A response that is not marked stale must include writes that were acknowledged elsewhere.
    let mut new = members[(leader + 1) % 3].connect_nsqd("h2");
    assert_within(MAX_FAILOVER_TIME, "REGISTER", || {
        new.register_with_retry("during", "");
        members[(leader + 1) % 3].wait_until_committed();
    });
    for _ in 0..5 {
        assert_eq!(look_up(&members[leader], "during", "h2"), Stale);
    }
    let strict = members[leader]
        .get("/lookup?topic=before&consistency=linearizable")
        .unwrap();
    assert_eq!(strict.status, 503, "{}", strict.body);
    // Until the member knows that it has no quorum, it cannot tell the outcome of a write.
    wait_until("it no longer claims to lead", || {
        members[leader].status().unwrap()["leader"].is_null()
    });
    let refused = members[leader].post("/topic/create?topic=refused").unwrap();
    assert_eq!(refused.status, 503, "{}", refused.body);
    old.register_until_unavailable("later", "");

    faulty.links.heal();
    wait_until("it is back, and records what it could not before", || {
        let listed = |member| look_up(member, "later", "h1") == Listed;
        members.iter().all(listed)
    });
    let refused = members[leader].get("/lookup?topic=refused").unwrap();
    assert_eq!(refused.status, 404, "nothing half done");
    assert_eq!(look_up(&members[leader], "during", "h2"), Listed);
    faulty.cluster.assert_same_registry();
}

/// Asserts that this member responds to every command in time, and to PING immediately.
#[track_caller]
fn assert_responds_in_time(member: &Member, established: &mut FakeNsqd, state: &str) {
    // On receipt, a member responds with `OK` until it has noticed the outage.
    let may_acknowledge = !member.args.iter().any(|flag| flag == "--nsqd-ack=commit");
    let command = |limit, nsqd: &mut FakeNsqd, line: &str| {
        assert_within(limit, &format!("{line}, {state}"), || {
            nsqd.command(line).unwrap()
        })
    };
    for number in 0..3 {
        assert_eq!(command(MAX_PING_TIME, established, "PING"), "OK");
        for line in [
            format!("REGISTER new{number} billing"),
            "REGISTER orders".to_string(),
            format!("UNREGISTER new{number} billing"),
        ] {
            let response = command(NSQD_COMMAND_TIMEOUT, established, &line);
            assert!(
                response.starts_with("E_UNAVAILABLE") || may_acknowledge && response == "OK",
                "{line}: {response}"
            );
        }
        let mut fresh = assert_within(NSQD_COMMAND_TIMEOUT, &format!("IDENTIFY, {state}"), || {
            member.connect_nsqd(&format!("fresh{number}"))
        });
        assert_eq!(command(MAX_PING_TIME, &mut fresh, "PING"), "OK");
    }
}

test_in_both_modes!(nsqd_gets_its_responses_in_time_in_every_state);

fn nsqd_gets_its_responses_in_time_in_every_state(mode_flags: &[&str]) {
    let mut faulty = FaultyCluster::start(mode_flags);
    let leader = faulty.cluster.leader();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let mut nsqd = faulty.cluster.members[follower].register_nsqd("h1", "orders", "");

    for (link, state) in [(LinkState::Cut, "cut"), (LinkState::Stall, "stalled")] {
        faulty.links.set_links_of(follower, link, link);
        assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, state);
        faulty.links.heal();
        nsqd.register_with_retry(&format!("after-{state}"), "");
        faulty.cluster.members[follower].wait_until_committed();
    }

    for other in [leader, third] {
        faulty.cluster.members[other].pause();
    }
    assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, "paused");
    for other in [leader, third] {
        faulty.cluster.members[other].resume();
    }
    nsqd.register_with_retry("afterwards", "");
    faulty.cluster.members[follower].wait_until_committed();

    for other in [leader, third] {
        faulty.kill(other);
    }
    assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, "alone");
}

#[test]
fn commands_tell_isolated_members_from_stopped_ones() {
    let (faulty, leader) = start_cluster();
    let ports = faulty.cluster.http_ports();
    for (isolated, verdict) in [((leader + 1) % 3, " is running"), (leader, " are running")] {
        faulty.isolate(isolated);
        for (command, detail) in [("status", "cut-off"), ("doctor", "according to ")] {
            wait_until("the command points to the network", || {
                let output = run_cli(&ports, &[command]);
                let text = output.stdout + &output.stderr;
                let has = |part: &str| text.contains(part);
                [verdict, detail, "Connections to "].into_iter().all(has)
                    && !["start ", "recover", "unreachable"].into_iter().any(has)
            });
        }
    }
}
