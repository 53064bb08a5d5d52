//! Tests single faults: hanging and isolated members, one-way, dead and slow links.

use std::time::{Duration, Instant};

use crate::support::faults::FaultyCluster;
use crate::support::member::Member;
use crate::support::nsqd::FakeNsqd;
use crate::support::proxy::LinkState;
use crate::support::timing::assert_within;
use crate::support::wait_until;
use crate::support::workload::{NSQD_COMMAND_TIMEOUT, lists_host};

/// A PING never waits for the cluster.
const MAX_PING_TIME: Duration = Duration::from_millis(50);

/// A member waits for a quorum for 900 ms, and then gives a stale response.
const MAX_LOOKUP_TIME: Duration = Duration::from_secs(1);

/// The followers wait for 650 ms before they campaign against a leader that may be alive.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(2);

/// A majority accepts writes within this time, whatever happens to the links of the other member.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(10);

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
        LookupResult::Stale
    } else if lists_host(&response, host) {
        LookupResult::Listed
    } else {
        LookupResult::Hidden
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

/// Connects a new nsqd, whose registration must be acknowledged within this time.
#[track_caller]
fn register_within(limit: Duration, member: &Member, host: &str, topic: &str) -> FakeNsqd {
    let mut nsqd = member.connect_nsqd(host);
    assert_within(limit, "REGISTER", || nsqd.register_with_retry(topic, ""));
    nsqd
}

#[track_caller]
fn assert_same_state(faulty: &FaultyCluster) {
    let hashes = faulty.cluster.state_hashes();
    assert!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "{hashes:?}"
    );
}

#[test]
fn a_paused_leader_is_replaced_and_serves_no_wrong_reads_afterwards() {
    for round in 0..3 {
        let (faulty, leader) = start_cluster();
        let members = &faulty.cluster.members;
        let mut before = members[(leader + 1) % 3].connect_nsqd("h1");
        before.register_with_retry("before", "");
        faulty.pause(leader);
        let follower = &members[(leader + 2) % 3];
        let mut nsqd = register_within(MAX_FAILOVER_TIME, follower, "h2", "during");
        before.command_with_retry("UNREGISTER before");
        faulty.resume(leader);
        // At first, the resumed member still believes that it is the leader.
        for _ in 0..50 {
            let during = look_up(&members[leader], "during", "h2");
            assert_ne!(during, LookupResult::Hidden, "round {round}");
            let before = look_up(&members[leader], "before", "h1");
            assert_ne!(before, LookupResult::Listed, "round {round}");
        }
        wait_until("it follows", || {
            look_up(&members[leader], "during", "h2") == LookupResult::Listed
        });
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        assert_same_state(&faulty);
    }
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
    wait_until("the delete is sent, but does not arrive", || {
        let created = members[leader].post(&format!("/topic/create?topic={topic}"));
        assert_eq!(created.unwrap().status, 200);
        let slow = LinkState::Slow(LINK_DELAY);
        faulty.links.set_links_of(isolated, slow, slow);
        let deleted = std::thread::scope(|scope| {
            let delete = || members[isolated].post(&format!("/topic/delete?topic={topic}"));
            let deleted = scope.spawn(delete);
            // The barrier takes one round trip. Then the event is on its way.
            std::thread::sleep(LINK_DELAY * 5 / 2);
            faulty
                .links
                .set_links_of(isolated, LinkState::Cut, LinkState::Cut);
            deleted.join().unwrap().unwrap().status
        });
        let listed = members[leader].get(&format!("/lookup?topic={topic}"));
        let was_lost = deleted == 504 && listed.unwrap().status == 200;
        if !was_lost {
            faulty.links.heal();
            wait_until("the member is back", || {
                let read = members[isolated].get("/topics?consistency=linearizable");
                read.unwrap().status == 200
            });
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
    let mut nsqd = members[leader].connect_nsqd("h1");
    nsqd.register_with_retry("orders", "");
    faulty.links.heal();
    wait_until("the member writes again", || {
        let created = members[isolated].post("/topic/create?topic=after");
        created.unwrap().status == 200
    });
    assert_eq!(
        look_up(&members[leader], "orders", "h1"),
        LookupResult::Listed
    );
}

/// Returns how often `member` has logged that `other` is away.
fn away_count(member: &Member, other: &Member) -> usize {
    let log = member.log();
    let lines = log.lines().filter(|line| line.contains("member away: "));
    let name = format!("member={}", other.name);
    lines
        .filter(|line| line.split_whitespace().any(|word| word == name))
        .count()
}

/// A suspended process receives no keep-alives, although the others send them.
#[test]
fn a_resumed_member_does_not_report_others_as_away() {
    /// Longer than it takes to be recorded as away.
    const PAUSE_DURATION: Duration = Duration::from_secs(5);
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let [one, other] = [(leader + 1) % 3, (leader + 2) % 3];
    faulty.pause(leader);
    wait_until("its successor records that the leader is away", || {
        away_count(&members[one], &members[leader]) == 1
            && away_count(&members[other], &members[leader]) == 1
    });
    faulty.resume(leader);
    let back = |member: &Member| member.log().contains("member back");
    wait_until("it is back", || {
        back(&members[one]) && back(&members[other])
    });
    assert_eq!(away_count(&members[leader], &members[leader]), 0);
    for member in members {
        for other_index in [one, other] {
            let member_name = &member.name;
            assert_eq!(
                away_count(member, &members[other_index]),
                0,
                "{member_name}"
            );
        }
    }

    let all = || -> usize {
        let pairs = members
            .iter()
            .flat_map(|member| members.iter().map(move |of| (member, of)));
        pairs.map(|(member, of)| away_count(member, of)).sum()
    };
    let before = all();
    (0..3).for_each(|member| faulty.pause(member));
    std::thread::sleep(PAUSE_DURATION);
    (0..3).for_each(|member| faulty.resume(member));
    let started = Instant::now();
    while started.elapsed() < PAUSE_DURATION {
        register_within(MAX_RECOVERY_TIME, &members[one], "h1", "orders").disconnect();
    }
    assert_eq!(all(), before);
}

/// The tests of the batcher check, in virtual time, that the member does not wait for a timeout first.
#[test]
fn batches_sent_to_a_hanging_leader_go_to_the_next_one() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let mut nsqd = members[(leader + 1) % 3].connect_nsqd("h1");
    nsqd.register_with_retry("before", "");
    faulty.pause(leader);
    // The response depends on how long the election takes. The command is not repeated.
    nsqd.register("during", "").unwrap();
    wait_until("the registration is committed", || {
        let response =
            members[(leader + 2) % 3].get("/lookup?topic=during&consistency=linearizable");
        response.is_some_and(|response| lists_host(&response, "h1"))
    });
    faulty.resume(leader);
}

#[test]
fn an_isolated_leader_reports_no_quorum_and_the_others_continue() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let mut old = members[leader].connect_nsqd("h1");
    old.register_with_retry("before", "");
    faulty
        .links
        .set_links_of(leader, LinkState::Cut, LinkState::Cut);
    // A response that is not marked stale must include writes that were acknowledged elsewhere.
    let _nsqd = register_within(
        MAX_FAILOVER_TIME,
        &members[(leader + 1) % 3],
        "h2",
        "during",
    );
    for _ in 0..5 {
        assert_eq!(
            look_up(&members[leader], "during", "h2"),
            LookupResult::Stale
        );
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
    let response = old.register("later", "").unwrap();
    assert!(response.starts_with("E_UNAVAILABLE"), "{response}");

    faulty.links.heal();
    wait_until("it is back, and records what it could not before", || {
        let listed = |member| look_up(member, "later", "h1") == LookupResult::Listed;
        members.iter().all(listed)
    });
    let refused = members[leader].get("/lookup?topic=refused").unwrap();
    assert_eq!(refused.status, 404, "nothing half done");
    assert_eq!(
        look_up(&members[leader], "during", "h2"),
        LookupResult::Listed
    );
    assert_same_state(&faulty);
}

#[test]
fn a_leader_that_cannot_dial_others_is_replaced() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    faulty
        .links
        .set_links_of(leader, LinkState::Pass, LinkState::Cut);
    let _nsqd = register_within(
        MAX_FAILOVER_TIME,
        &members[(leader + 1) % 3],
        "h1",
        "during",
    );
    for _ in 0..5 {
        assert_ne!(
            look_up(&members[leader], "during", "h1"),
            LookupResult::Hidden
        );
    }
    faulty.links.heal();
    wait_until("it is back", || {
        look_up(&members[leader], "during", "h1") == LookupResult::Listed
    });
    assert_same_state(&faulty);
}

/// The heartbeats of the leader still arrive, so the followers see no reason for an election.
#[test]
fn a_leader_without_a_two_way_quorum_steps_down_and_serves_no_wrong_reads() {
    for is_dialled_by_one in [false, true] {
        let (faulty, leader) = start_cluster();
        let members = &faulty.cluster.members;
        let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let mut nsqd = members[follower].connect_nsqd("h1");
        nsqd.register_with_retry("orders", "");
        faulty
            .links
            .set_links_of(leader, LinkState::Cut, LinkState::Pass);
        if is_dialled_by_one {
            faulty.links.set_link(other, leader, LinkState::Pass);
            faulty.links.set_link(leader, other, LinkState::Cut);
        }
        assert_ne!(
            look_up(&members[follower], "orders", "h1"),
            LookupResult::Hidden
        );
        let _other = register_within(MAX_RECOVERY_TIME, &members[follower], "h2", "during");
        for member in members {
            assert_ne!(look_up(member, "during", "h2"), LookupResult::Hidden);
        }
        faulty.links.heal();
        nsqd.register_with_retry("after", "");
        assert_same_state(&faulty);
    }
}

#[test]
fn dead_connections_are_dropped() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let follower = (leader + 1) % 3;
    let mut nsqd = members[follower].connect_nsqd("h1");
    nsqd.register_with_retry("before", "");
    // All data is lost from now on, and these connections stay dead.
    faulty
        .links
        .set_links_of(follower, LinkState::Stall, LinkState::Stall);
    wait_until("the follower notices", || {
        look_up(&members[follower], "before", "h1") == LookupResult::Stale
    });
    faulty.links.heal();
    assert_within(MAX_RECOVERY_TIME, "the recovery", || {
        nsqd.register_with_retry("after", "");
        for member in members {
            wait_until("all is well", || {
                look_up(member, "after", "h1") == LookupResult::Listed
            });
        }
    });
    assert_same_state(&faulty);
}

#[test]
fn an_isolated_member_catches_up() {
    let (faulty, leader) = start_cluster();
    let members = &faulty.cluster.members;
    let away = (leader + 1) % 3;
    let present = (leader + 2) % 3;
    let mut gone = members[present].connect_nsqd("h1");
    gone.register_with_retry("gone", "");
    faulty
        .links
        .set_links_of(away, LinkState::Cut, LinkState::Cut);
    let mut nsqd = members[present].connect_nsqd("h2");
    for number in 0..10 {
        nsqd.register_with_retry(&format!("t{number}"), "billing");
    }
    gone.disconnect();
    assert_eq!(look_up(&members[away], "gone", "h1"), LookupResult::Stale);
    faulty.links.heal();
    wait_until("it is back", || {
        look_up(&members[away], "t9", "h2") == LookupResult::Listed
    });
    for number in 0..10 {
        let topic = format!("t{number}");
        assert_eq!(
            look_up(&members[away], &topic, "h2"),
            LookupResult::Listed,
            "{topic}"
        );
    }
    assert_eq!(look_up(&members[away], "gone", "h1"), LookupResult::Hidden);
    assert_same_state(&faulty);
}

#[test]
fn slow_links_only_add_latency() {
    let (faulty, leader) = start_cluster();
    // The round trip is longer than a heartbeat interval, which is openraft's deadline for a
    // follower.
    let slow = LinkState::Slow(Duration::from_millis(80));
    for member in 0..3 {
        faulty.links.set_links_of(member, slow, slow);
    }
    let members = &faulty.cluster.members;
    // Each connection has its own budget for waiting on slow commits.
    let mut connections = [(); 5].map(|()| members[(leader + 1) % 3].connect_nsqd("h1"));
    for (number, nsqd) in connections.iter_mut().enumerate() {
        nsqd.register_with_retry(&format!("t{number}"), "");
    }
    for member in members {
        wait_until("an answer that is not marked stale", || {
            let result = look_up(member, "t4", "h1");
            assert_ne!(result, LookupResult::Hidden);
            result == LookupResult::Listed
        });
    }
}

/// Asserts that this member responds to every command in time, and to PING immediately.
#[track_caller]
fn assert_responds_in_time(member: &Member, established: &mut FakeNsqd, state: &str) {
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
            assert!(response.starts_with("E_UNAVAILABLE"), "{line}: {response}");
        }
        let mut fresh = assert_within(NSQD_COMMAND_TIMEOUT, &format!("IDENTIFY, {state}"), || {
            member.connect_nsqd(&format!("fresh{number}"))
        });
        assert_eq!(command(MAX_PING_TIME, &mut fresh, "PING"), "OK");
    }
}

#[test]
fn nsqd_gets_its_responses_in_time_in_every_state() {
    let (mut faulty, leader) = start_cluster();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let mut nsqd = faulty.cluster.members[follower].connect_nsqd("h1");
    nsqd.register_with_retry("orders", "");

    faulty
        .links
        .set_links_of(follower, LinkState::Cut, LinkState::Cut);
    assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, "cut off");
    faulty.links.heal();
    nsqd.register_with_retry("between", "");

    faulty
        .links
        .set_links_of(follower, LinkState::Stall, LinkState::Stall);
    assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, "stalled");
    faulty.links.heal();
    nsqd.register_with_retry("again", "");

    for other in [leader, third] {
        faulty.pause(other);
    }
    assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, "paused");
    for other in [leader, third] {
        faulty.resume(other);
    }
    nsqd.register_with_retry("afterwards", "");

    for other in [leader, third] {
        faulty.kill(other);
    }
    assert_responds_in_time(&faulty.cluster.members[follower], &mut nsqd, "alone");
}
