//! Tests single faults: hanging and isolated members, one-way, dead and slow links.

use std::time::{Duration, Instant};

use crate::support::faults::Faulty;
use crate::support::load::lists;
use crate::support::member::Member;
use crate::support::nsqd::Nsqd;
use crate::support::proxy::Link;
use crate::support::{wait_for, wait_until};

/// nsqd gives a lookupd one second for each command.
const NSQD_WAITS: Duration = Duration::from_millis(900);

/// An election takes a second. Much longer to allow for a busy machine, but shorter than a hang.
const FAILOVER: Duration = Duration::from_secs(15);

/// Starts three members, and returns the leader's index.
fn start() -> (Faulty, usize) {
    let faulty = Faulty::start(&[]);
    let leader = faulty.cluster.leader();
    (faulty, leader)
}

/// Sends a default lookup, which must get a response within a second.
#[track_caller]
fn look(member: &Member, topic: &str, host: &str) -> Seen {
    let started = Instant::now();
    let answer = member.get(&format!("/lookup?topic={topic}")).unwrap();
    let took = started.elapsed();
    assert!(took < Duration::from_millis(1_500), "{took:?}");
    assert!([200, 404].contains(&answer.status), "{}", answer.head);
    if answer.is_stale() {
        Seen::Stale
    } else if lists(&answer, host) {
        Seen::Listed
    } else {
        Seen::Hidden
    }
}

/// The result of a default lookup for one nsqd.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Listed,
    Hidden,
    /// Marked stale, so it may be outdated.
    Stale,
}

/// Measures how long a new nsqd takes to register a topic at this member.
fn time_to_register(member: &Member, host: &str, topic: &str) -> (Nsqd, Duration) {
    let started = Instant::now();
    let mut nsqd = member.nsqd(host);
    nsqd.registered(topic, "");
    (nsqd, started.elapsed())
}

#[track_caller]
fn all_hold_the_same(faulty: &Faulty) {
    let hashes = faulty.cluster.state_hashes();
    assert!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "{hashes:?}"
    );
}

#[test]
fn a_paused_leader_is_replaced_and_serves_no_wrong_reads_afterwards() {
    for round in 0..3 {
        let (faulty, leader) = start();
        let members = &faulty.cluster.members;
        let mut before = members[(leader + 1) % 3].nsqd("h1");
        before.registered("before", "");
        faulty.pause(leader);
        let (mut nsqd, took) = time_to_register(&members[(leader + 2) % 3], "h2", "during");
        assert!(took < FAILOVER, "round {round}: {took:?}");
        assert_eq!(before.command("UNREGISTER before").unwrap(), "OK");
        faulty.resume(leader);
        // At first, the resumed member still believes that it is the leader.
        for _ in 0..50 {
            let during = look(&members[leader], "during", "h2");
            assert_ne!(during, Seen::Hidden, "round {round}");
            let before = look(&members[leader], "before", "h1");
            assert_ne!(before, Seen::Listed, "round {round}");
        }
        wait_until("it follows", || {
            look(&members[leader], "during", "h2") == Seen::Listed
        });
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        all_hold_the_same(&faulty);
    }
}

/// Deletes a topic at a member that is isolated during the request. Retries until the outcome is unknown to the client,
/// and the topic still exists.
fn delete_in_vain(faulty: &Faulty, lonely: usize, leader: usize, topic: &str) {
    const DELAY: Duration = Duration::from_millis(80);
    let members = &faulty.cluster.members;
    wait_until("the delete is sent, but does not arrive", || {
        let created = members[leader].post(&format!("/topic/create?topic={topic}"));
        assert_eq!(created.unwrap().status, 200);
        let slow = Link::Slow(DELAY);
        faulty.links.around(lonely, slow, slow);
        let deleted = std::thread::scope(|scope| {
            let delete = || members[lonely].post(&format!("/topic/delete?topic={topic}"));
            let deleted = scope.spawn(delete);
            // The barrier takes one round trip. Then the event is on its way.
            std::thread::sleep(DELAY * 5 / 2);
            faulty.links.around(lonely, Link::Cut, Link::Cut);
            deleted.join().unwrap().unwrap().status
        });
        let listed = members[leader].get(&format!("/channels?topic={topic}"));
        let in_vain = deleted == 504 && listed.unwrap().status == 200;
        if !in_vain {
            faulty.links.heal();
            wait_until("the member is back", || {
                let read = members[lonely].get("/topics?consistency=linearizable");
                read.unwrap().status == 200
            });
        }
        in_vain
    });
}

#[test]
fn a_delete_that_no_client_waits_for_is_not_repeated() {
    let (faulty, leader) = start();
    let members = &faulty.cluster.members;
    let lonely = (leader + 1) % 3;
    delete_in_vain(&faulty, lonely, leader, "orders");
    let mut nsqd = members[leader].nsqd("h1");
    nsqd.registered("orders", "");
    faulty.links.heal();
    wait_until("the member writes again", || {
        let created = members[lonely].post("/topic/create?topic=after");
        created.unwrap().status == 200
    });
    assert_eq!(look(&members[leader], "orders", "h1"), Seen::Listed);
}

/// Returns how often `member` has logged that `other` is away.
fn away(member: &Member, other: &Member) -> usize {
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
    const STOPPED: Duration = Duration::from_secs(5);
    let (faulty, leader) = start();
    let members = &faulty.cluster.members;
    let [one, other] = [(leader + 1) % 3, (leader + 2) % 3];
    faulty.pause(leader);
    wait_until("its successor records that the leader is away", || {
        away(&members[one], &members[leader]) == 1 && away(&members[other], &members[leader]) == 1
    });
    faulty.resume(leader);
    let back = |member: &Member| member.log().contains("member back");
    wait_until("it is back", || {
        back(&members[one]) && back(&members[other])
    });
    for member in members {
        for taken in [one, other] {
            let member_name = &member.name;
            assert_eq!(away(member, &members[taken]), 0, "{member_name}");
        }
    }

    let all = || -> usize {
        let pairs = members
            .iter()
            .flat_map(|member| members.iter().map(move |of| (member, of)));
        pairs.map(|(member, of)| away(member, of)).sum()
    };
    let before = all();
    (0..3).for_each(|member| faulty.pause(member));
    std::thread::sleep(STOPPED);
    (0..3).for_each(|member| faulty.resume(member));
    let started = Instant::now();
    while started.elapsed() < STOPPED {
        let (nsqd, _) = time_to_register(&members[one], "h1", "orders");
        nsqd.leave();
    }
    assert_eq!(all(), before);
}

/// A member resends its batch as soon as it learns of the new leader.
#[test]
fn batches_sent_to_a_hanging_leader_go_to_the_next_one() {
    for round in 0..3 {
        let (faulty, leader) = start();
        let members = &faulty.cluster.members;
        let member = &members[(leader + 1) % 3];
        let mut nsqd = member.nsqd("h1");
        nsqd.registered("before", "");
        let id = |member: &Member| member.status().unwrap()["leader"].as_u64();
        let hanging = id(member);
        faulty.pause(leader);
        let answer = nsqd.register("during", "").unwrap();
        assert!(answer.starts_with("E_UNAVAILABLE"), "{answer}");
        let known = wait_for("another leader is known", || {
            let leader = id(member);
            (leader.is_some() && leader != hanging).then(Instant::now)
        });
        let target = "/lookup?topic=during&consistency=stale";
        wait_until("it is registered", || {
            member.get(target).is_some_and(|found| lists(&found, "h1"))
        });
        let took = known.elapsed();
        assert!(took < Duration::from_millis(500), "round {round}: {took:?}");
        faulty.resume(leader);
    }
}

#[test]
fn an_isolated_leader_reports_no_quorum_and_the_others_continue() {
    let (faulty, leader) = start();
    let members = &faulty.cluster.members;
    let mut old = members[leader].nsqd("h1");
    old.registered("before", "");
    faulty.links.around(leader, Link::Cut, Link::Cut);
    // A response that is not marked stale must include writes that were acknowledged elsewhere.
    let (_nsqd, took) = time_to_register(&members[(leader + 1) % 3], "h2", "during");
    assert!(took < FAILOVER, "{took:?}");
    for _ in 0..5 {
        assert_eq!(look(&members[leader], "during", "h2"), Seen::Stale);
    }
    let strict = members[leader]
        .get("/lookup?topic=before&consistency=linearizable")
        .unwrap();
    assert_eq!(strict.status, 503, "{}", strict.body);
    let refused = members[leader].post("/topic/create?topic=refused").unwrap();
    assert_eq!(refused.status, 503, "{}", refused.body);
    let answer = old.register("later", "").unwrap();
    assert!(answer.starts_with("E_UNAVAILABLE"), "{answer}");

    faulty.links.heal();
    wait_until("it is back, and records what it could not before", || {
        let listed = |member| look(member, "later", "h1") == Seen::Listed;
        members.iter().all(listed)
    });
    let refused = members[leader].get("/lookup?topic=refused").unwrap();
    assert_eq!(refused.status, 404, "nothing half done");
    assert_eq!(look(&members[leader], "during", "h2"), Seen::Listed);
    all_hold_the_same(&faulty);
}

#[test]
fn a_leader_that_cannot_dial_others_is_replaced() {
    let (faulty, leader) = start();
    let members = &faulty.cluster.members;
    faulty.links.around(leader, Link::Pass, Link::Cut);
    let (_nsqd, took) = time_to_register(&members[(leader + 1) % 3], "h1", "during");
    assert!(took < FAILOVER, "{took:?}");
    for _ in 0..5 {
        assert_ne!(look(&members[leader], "during", "h1"), Seen::Hidden);
    }
    faulty.links.heal();
    wait_until("it is back", || {
        look(&members[leader], "during", "h1") == Seen::Listed
    });
    all_hold_the_same(&faulty);
}

/// The heartbeats of the leader still arrive, so the followers see no reason for an election.
#[test]
fn a_leader_that_lacks_a_quorum_in_both_directions_resigns_and_serves_no_wrong_reads() {
    for is_called_by_one in [false, true] {
        let (faulty, leader) = start();
        let members = &faulty.cluster.members;
        let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let mut nsqd = members[follower].nsqd("h1");
        nsqd.registered("orders", "");
        faulty.links.around(leader, Link::Cut, Link::Pass);
        if is_called_by_one {
            faulty.links.set(other, leader, Link::Pass);
            faulty.links.set(leader, other, Link::Cut);
        }
        assert_ne!(look(&members[follower], "orders", "h1"), Seen::Hidden);
        let (_other, took) = time_to_register(&members[follower], "h2", "during");
        assert!(took < FAILOVER, "{took:?}");
        for member in members {
            assert_ne!(look(member, "during", "h2"), Seen::Hidden);
        }
        faulty.links.heal();
        nsqd.registered("after", "");
        all_hold_the_same(&faulty);
    }
}

#[test]
fn dead_connections_are_dropped() {
    let (faulty, leader) = start();
    let members = &faulty.cluster.members;
    let follower = (leader + 1) % 3;
    let mut nsqd = members[follower].nsqd("h1");
    nsqd.registered("before", "");
    // All data is lost from now on, and these connections stay dead.
    faulty.links.around(follower, Link::Stall, Link::Stall);
    wait_until("the follower notices", || {
        look(&members[follower], "before", "h1") == Seen::Stale
    });
    faulty.links.heal();
    let healed = Instant::now();
    nsqd.registered("after", "");
    let took = healed.elapsed();
    assert!(took < FAILOVER, "{took:?}");
    for member in members {
        wait_until("all is well", || {
            look(member, "after", "h1") == Seen::Listed
        });
    }
    let took = healed.elapsed();
    assert!(took < FAILOVER, "{took:?}");
    all_hold_the_same(&faulty);
}

#[test]
fn an_isolated_member_catches_up() {
    let (faulty, leader) = start();
    let members = &faulty.cluster.members;
    let away = (leader + 1) % 3;
    let present = (leader + 2) % 3;
    let mut gone = members[present].nsqd("h1");
    gone.registered("gone", "");
    faulty.links.around(away, Link::Cut, Link::Cut);
    let mut nsqd = members[present].nsqd("h2");
    for number in 0..100 {
        nsqd.registered(&format!("t{number}"), "billing");
    }
    gone.leave();
    assert_eq!(look(&members[away], "gone", "h1"), Seen::Stale);
    faulty.links.heal();
    wait_until("it is back", || {
        look(&members[away], "t99", "h2") == Seen::Listed
    });
    for number in 0..100 {
        let topic = format!("t{number}");
        assert_eq!(look(&members[away], &topic, "h2"), Seen::Listed, "{topic}");
    }
    assert_eq!(look(&members[away], "gone", "h1"), Seen::Hidden);
    all_hold_the_same(&faulty);
}

#[test]
fn slow_links_only_add_latency() {
    let (faulty, leader) = start();
    // The round trip is longer than a heartbeat interval, which is openraft's deadline for a
    // follower.
    let slow = Link::Slow(Duration::from_millis(80));
    for member in 0..3 {
        faulty.links.around(member, slow, slow);
    }
    let members = &faulty.cluster.members;
    // Each connection has its own budget for waiting on slow commits.
    let mut connections = [(); 5].map(|()| members[(leader + 1) % 3].nsqd("h1"));
    for (number, nsqd) in connections.iter_mut().enumerate() {
        nsqd.registered(&format!("t{number}"), "");
    }
    for member in members {
        wait_until("an answer that is not marked stale", || {
            let seen = look(member, "t4", "h1");
            assert_ne!(seen, Seen::Hidden);
            seen == Seen::Listed
        });
    }
}

/// Asserts that this member responds to every command in time, and to PING immediately.
#[track_caller]
fn answers_in_time(member: &Member, established: &mut Nsqd, state: &str) {
    let in_time = |what: &str, most: Duration, started: Instant| {
        let took = started.elapsed();
        assert!(took < most, "{what}, {state}: {took:?}");
    };
    for number in 0..3 {
        let started = Instant::now();
        established.command("PING").unwrap();
        in_time("PING", NSQD_WAITS / 3, started);
        for line in [
            format!("REGISTER new{number} billing"),
            "REGISTER orders".to_string(),
            format!("UNREGISTER new{number} billing"),
        ] {
            let started = Instant::now();
            let answer = established.command(&line).unwrap();
            in_time(&line, NSQD_WAITS, started);
            assert!(answer.starts_with("E_UNAVAILABLE"), "{line}: {answer}");
        }
        let mut fresh = Nsqd::connect(member.tcp).unwrap();
        let started = Instant::now();
        let answer = fresh.identify(&format!("fresh{number}")).unwrap();
        in_time("IDENTIFY", NSQD_WAITS, started);
        assert!(answer.starts_with('{'), "{answer}");
        let started = Instant::now();
        fresh.command("PING").unwrap();
        in_time("the first PING", NSQD_WAITS / 3, started);
    }
}

#[test]
fn nsqd_is_answered_in_time_in_every_state() {
    let (mut faulty, leader) = start();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let mut nsqd = faulty.cluster.members[follower].nsqd("h1");
    nsqd.registered("orders", "");

    faulty.links.around(follower, Link::Cut, Link::Cut);
    answers_in_time(&faulty.cluster.members[follower], &mut nsqd, "cut off");
    faulty.links.heal();
    nsqd.registered("between", "");

    faulty.links.around(follower, Link::Stall, Link::Stall);
    answers_in_time(&faulty.cluster.members[follower], &mut nsqd, "stalled");
    faulty.links.heal();
    nsqd.registered("again", "");

    for other in [leader, third] {
        faulty.pause(other);
    }
    answers_in_time(&faulty.cluster.members[follower], &mut nsqd, "paused");
    for other in [leader, third] {
        faulty.resume(other);
    }
    nsqd.registered("afterwards", "");

    for other in [leader, third] {
        faulty.kill(other);
    }
    answers_in_time(&faulty.cluster.members[follower], &mut nsqd, "alone");
}
