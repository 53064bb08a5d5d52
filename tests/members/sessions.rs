//! Tests that an `OK` means that the change is recorded, even if commands follow each other closely or arrive at a bad
//! time.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::timing::assert_within;
use crate::support::{http, wait_until};

fn lists_host(member: &Member, topic: &str, host: &str) -> bool {
    let hosts = member.lookup(topic);
    hosts.is_some_and(|hosts| hosts.iter().any(|listed| listed == host))
}

#[test]
fn a_topic_outlives_its_channel() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    // The second session finds the first one's claims.
    let mut sessions = Vec::new();
    for _ in 0..2 {
        let mut nsqd = member.connect_nsqd("h1");
        nsqd.register_with_retry("orders", "brief");
        nsqd.command_with_retry("UNREGISTER orders brief");
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        nsqd.command_with_retry("REGISTER other");
        assert!(lists_host(member, "orders", "h1"));
        sessions.push(nsqd);
    }
}

#[test]
fn a_name_registered_again_after_a_pending_release_is_listed() {
    let cluster = Cluster::start(3, &[]);
    for round in 0..6 {
        let leader = cluster.leader();
        let others = || (0..3).filter(|member| *member != leader);
        let (host, topic) = (format!("h{round}"), format!("t{round}"));
        let mut nsqd = cluster.members[leader].connect_nsqd(&host);
        nsqd.register_with_retry(&topic, "");
        for other in others() {
            cluster.members[other].pause();
        }
        let released = nsqd.command(&format!("UNREGISTER {topic}")).unwrap();
        assert!(released.starts_with("E_UNAVAILABLE"), "{released}");
        std::thread::scope(|threads| {
            threads.spawn(|| {
                // Resume the followers while the REGISTER may be waiting.
                std::thread::sleep(Duration::from_millis(40 * round));
                for other in others() {
                    cluster.members[other].resume();
                }
            });
            nsqd.register(&topic, "").unwrap();
        });
        cluster.wait_ready();
        cluster.members[leader].wait_until_nothing_is_pending();
        // A later event is only acknowledged when everything before it is committed.
        nsqd.register_with_retry(&format!("{topic}-after"), "");
        assert!(
            lists_host(&cluster.members[leader], &topic, &host),
            "round {round}"
        );
    }
}

#[test]
fn an_nsqd_does_not_wait_repeatedly_without_a_quorum() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let mut nsqd = cluster.members[leader].connect_nsqd("h1");
    nsqd.register_with_retry("before", "");
    for other in (0..3).filter(|member| *member != leader) {
        cluster.members[other].pause();
    }
    assert_within(Duration::from_secs(3), "registering all topics", || {
        for number in 0..50 {
            let response = nsqd.register(&format!("t{number}"), "").unwrap();
            assert!(response.starts_with("E_UNAVAILABLE"), "{response}");
        }
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
    });
    for other in (0..3).filter(|member| *member != leader) {
        cluster.members[other].resume();
    }
    for number in 0..50 {
        let topic = format!("t{number}");
        wait_until("what is owed is there", || {
            lists_host(&cluster.members[(leader + 1) % 3], &topic, "h1")
        });
    }
}

#[test]
#[ignore = "depends on the speed of the machine: run tests/timed"]
fn a_ping_relists_an_inactive_nsqd_before_the_response() {
    /// How long a PING waits until the nsqd is listed.
    const PING_TIMEOUT: Duration = Duration::from_millis(250);
    let cluster = Cluster::start(3, &["--inactive-producer-timeout=300ms"]);
    let mut nsqd = cluster.members[0].connect_nsqd("h1");
    nsqd.register_with_retry("orders", "");
    let mut in_time = 0;
    wait_until("five PINGs are answered in time", || {
        wait_until("the silent nsqd is hidden", || {
            !lists_host(&cluster.members[1], "orders", "h1")
        });
        let started = Instant::now();
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        let is_listed = lists_host(&cluster.members[2], "orders", "h1");
        // On a busy machine, the PING may not wait for long enough, or the nsqd is silent again.
        if started.elapsed() < PING_TIMEOUT {
            assert!(is_listed);
            in_time += 1;
        }
        in_time == 5
    });
}

#[test]
#[ignore = "depends on the speed of the machine: run tests/timed"]
fn many_topics_of_an_nsqd_are_registered_quickly() {
    let mut cluster = Cluster::start(1, &[]);
    let count = 8_000;
    // The second time, everything is recorded already.
    for _ in 0..2 {
        let mut nsqd = cluster.members[0].connect_nsqd("h1");
        for chunk in (0..count).collect::<Vec<u32>>().chunks(200) {
            let lines: String = chunk
                .iter()
                .map(|number| format!("REGISTER t{number} c\n"))
                .collect();
            nsqd.send(lines.as_bytes()).unwrap();
            for _ in chunk {
                // Commands that time out on a busy machine are still recorded.
                let response = nsqd.read_response().unwrap();
                assert!(
                    response == "OK" || response.starts_with("E_UNAVAILABLE"),
                    "{response}"
                );
            }
        }
        nsqd.register_with_retry(&format!("t{}", count - 1), "c");
        let response = assert_within(Duration::from_millis(100), "the first PING", || {
            nsqd.command("PING").unwrap()
        });
        assert_eq!(response, "OK");
        cluster.members[0].kill();
        cluster.members[0].start();
        cluster.members[0].wait_ready();
    }
    wait_until("all topics are there", || {
        let topics = cluster.members[0].get("/topics").unwrap().json();
        topics["topics"].as_array().unwrap().len() == count as usize
    });
}

#[test]
fn requests_with_oversized_names_add_no_log_entries() {
    const REPETITIONS: u64 = 20;
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    // Wait for the member's first batch.
    let mut other = member.connect_nsqd("h1");
    other.register_with_retry("mails", "");
    let last_index = || member.status().unwrap()["last_log_index"].as_u64().unwrap();
    let before = last_index();
    let long = "x".repeat(30_000);
    for _ in 0..REPETITIONS {
        for target in [
            format!("/topic/delete?topic={long}"),
            format!("/topic/tombstone?topic={long}&node=h1:4151"),
            format!("/topic/tombstone?topic=orders&node={long}"),
        ] {
            let response = http::request(member.http_port, "POST", &target).unwrap();
            assert_eq!((response.status, response.body.as_str()), (200, ""));
        }
    }
    let mut nsqd = crate::support::nsqd::FakeNsqd::connect(member.tcp_port).unwrap();
    let response = nsqd.identify(&long[..20_000]).unwrap();
    assert!(response.starts_with("E_BAD_BODY"), "{response}");
    // The leader records its time in the log periodically.
    let entries = last_index() - before;
    assert!(entries < REPETITIONS, "{entries} entries");
}
