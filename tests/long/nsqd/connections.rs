//! Tests several connections of one nsqd, and connections that start, register or end at a bad
//! time.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::faults::workload::NSQD_COMMAND_TIMEOUT;
use crate::support::member::Member;
use crate::support::nsqd::FakeNsqd;
use crate::support::timing::assert_within;
use crate::support::{WAIT_TIMEOUT, assert_contains, wait_for, wait_until};

/// Asserts that every member lists these producers for a topic.
#[track_caller]
fn assert_all_members_list(cluster: &Cluster, topic: &str, expected: &[&str]) {
    for member in &cluster.members {
        let listed = member.linearizable_lookup(topic);
        assert_eq!(listed, expected, "{topic}, {}", member.name);
    }
}

#[test]
fn a_topic_registered_while_another_connection_ends_stays() {
    let cluster = Cluster::start(3, &[]);
    for (number, member) in cluster.members.iter().cycle().take(30).enumerate() {
        let topic = format!("t{number}");
        let older = member.register_nsqd("h1", &topic, "billing");
        let mut newer = member.connect_nsqd("h1");
        std::thread::scope(|threads| {
            threads.spawn(|| older.disconnect());
            newer.register_with_retry(&topic, "billing");
        });
        assert_eq!(member.lookup(&topic).unwrap(), ["h1"], "{topic}");
        member.disconnect_nsqd(newer);
        assert!(member.linearizable_lookup(&topic).is_empty(), "{topic}");
    }
}

#[test]
fn two_nsqds_with_one_address_are_listed_with_the_topics_of_both() {
    let cluster = Cluster::start(3, &[]);
    let mut one = cluster.members[0].connect_nsqd("h1");
    let mut other = cluster.members[0].connect_nsqd("h1");
    for round in 0..3 {
        one.register_with_retry("orders", "");
        other.register_with_retry("mails", "");
        for nsqd in [&mut one, &mut other] {
            assert_eq!(nsqd.command("PING").unwrap(), "OK");
        }
        cluster.members[0].wait_until_committed();
        assert_all_members_list(&cluster, "orders", &["h1"]);
        assert_all_members_list(&cluster, "mails", &["h1"]);
        [&mut one, &mut other][round % 2].command_with_retry("UNREGISTER orders");
        cluster.members[0].wait_until_committed();
        // A session that has not registered the topic cannot remove it.
        let expected: &[&str] = if round % 2 == 0 { &[] } else { &["h1"] };
        assert_all_members_list(&cluster, "orders", expected);
    }
    let message = "two connections identify as the same nsqd; their registrations are combined";
    cluster.members[0].expect_log_count(message, 1);
    let surplus = cluster.members[0].metric("nsqlookup_nsqd_sessions_surplus");
    assert_eq!(surplus, 1);
    cluster.members[0].disconnect_nsqd(one);
    assert_all_members_list(&cluster, "orders", &[]);
    assert_all_members_list(&cluster, "mails", &["h1"]);
}

#[test]
fn a_silent_connection_is_closed_if_another_one_is_active() {
    let cluster = Cluster::start(3, &["--inactive-producer-timeout=3s"]);
    let member = &cluster.members[0];
    let mut silent = member.register_nsqd("h1", "orders", "");
    silent.register_with_retry("dropped", "");
    // On a busy machine, the registrations can take longer than the timeout.
    assert_eq!(silent.command("PING").unwrap(), "OK");
    let mut nsqd = member.register_nsqd("h1", "orders", "");
    wait_until("the names of both connections are listed", || {
        for connection in [&mut silent, &mut nsqd] {
            assert_eq!(connection.command("PING").unwrap(), "OK");
        }
        cluster
            .members
            .iter()
            .all(|member| member.lists("dropped", &["h1"]))
    });
    wait_until("what only the silent connection has is gone", || {
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        assert_eq!(member.lookup("orders").unwrap(), ["h1"]);
        member.lists("dropped", &[])
    });
    let ended = silent.command("PING").unwrap_err();
    let endings = [
        ErrorKind::UnexpectedEof,
        ErrorKind::ConnectionReset,
        ErrorKind::BrokenPipe,
    ];
    assert!(endings.contains(&ended.kind()), "{ended}");
    let counted = r#"nsqlookup_nsqd_session_events_total{event="presumed_dead"}"#;
    assert_eq!(member.metric(counted), 1);
    assert_eq!(member.metric("nsqlookup_nsqd_sessions_surplus"), 0);
}

#[test]
fn identify_succeeds_before_the_cluster_is_bootstrapped() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].start();
    let port = cluster.members[0].tcp_port;
    let mut nsqd = wait_for("it listens", || FakeNsqd::connect(port).ok());
    let limit = NSQD_COMMAND_TIMEOUT;
    let response = assert_within(limit, "IDENTIFY", || nsqd.identify("h1").unwrap());
    assert_contains(&response, "broadcast_address");
    nsqd.register_until_unavailable("orders", "billing");
    let response = assert_within(limit, "PING", || nsqd.command("PING").unwrap());
    assert_eq!(response, "OK");
    // nsqd requests the channels, and would trust an empty response.
    let channels = cluster.members[0].get("/channels?topic=orders").unwrap();
    assert_eq!(channels.status, 503, "{}", channels.body);

    for member in &mut cluster.members[1..] {
        member.start();
    }
    for member in &cluster.members {
        member.wait_until_lists("orders", &["h1"]);
    }
    nsqd.register_with_retry("orders", "billing");
    cluster.members[0].disconnect_nsqd(nsqd);
    assert_all_members_list(&cluster, "orders", &[]);
}

#[test]
fn a_client_with_endless_registrations_is_closed_without_affecting_others() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    cluster.kill_majority();
    let member = &cluster.members[0];
    let mut nsqd = member.connect_nsqd("h1");
    nsqd.register_until_unavailable("own0", "billing");
    let flood = member.connect_nsqd("flood");
    let sent = std::thread::scope(|threads| {
        let flooding = threads.spawn(|| register_until_closed(flood));
        let mut number = 0;
        while !flooding.is_finished() {
            for line in [
                format!("REGISTER own{} billing", number % 100),
                "PING".into(),
            ] {
                assert_within(NSQD_COMMAND_TIMEOUT, &line, || nsqd.command(&line).unwrap());
            }
            let lookup = member
                .get("/lookup?topic=orders&consistency=stale")
                .unwrap();
            assert!([200, 404].contains(&lookup.status));
            number += 1;
        }
        flooding.join().unwrap()
    });
    let message = "too many registrations from this client are waiting for a quorum";
    member.expect_log_count(message, 1);

    cluster.members[1].start_and_wait();
    cluster.members[1].wait_until_lists("own0", &["h1"]);
    nsqd.register_with_retry("after", "");
    cluster.members[0].wait_until_committed();
    let topics = cluster.members[1].get("/topics").unwrap().json();
    let topics = topics["topics"].as_array().unwrap().len();
    // Only the registrations that were in a batch when the connection ended are recorded.
    assert!(topics < 5_000, "{topics} topics of {sent}");
}

/// Returns the number of sent commands.
fn register_until_closed(mut nsqd: FakeNsqd) -> usize {
    let window = 200;
    for round in 0.. {
        let numbers = round * window..(round + 1) * window;
        let line = |number| format!("REGISTER flood{number:059} billing");
        match nsqd.pipeline(numbers.map(line)) {
            Ok(unavailable) => assert_eq!(unavailable.len(), window),
            Err(_) => return round * window,
        }
        assert!(round < 5_000, "a million is not too much");
    }
    unreachable!("it is closed before");
}

#[test]
fn only_an_unidentified_client_must_complete_its_command_within_a_minute() {
    let member = Member::start_single(&[]);
    let mut nsqd = member.register_nsqd("h1", "orders", "");
    nsqd.send(b"PI").unwrap();
    // If the nsqd had a deadline too, it would pass well before that of the stranger.
    std::thread::sleep(Duration::from_secs(1));
    let (started, minute) = (Instant::now(), Duration::from_secs(60));
    let mut stranger = FakeNsqd::connect(member.tcp_port).unwrap();
    stranger.send(b"PI").unwrap();
    stranger.set_timeout(minute + WAIT_TIMEOUT).unwrap();
    assert_eq!(
        stranger.read_response().unwrap_err().kind(),
        ErrorKind::UnexpectedEof
    );
    assert!(started.elapsed() >= minute);
    assert_eq!(nsqd.command("NG").unwrap(), "OK");
}
