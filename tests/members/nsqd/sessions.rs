//! Tests that registrations at one member are visible at every member, how long the commands of a session take, and that
//! oversized names do not reach the log. The scripts in `tests/owner/scripts/` test what a response means.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::timing::assert_within;
use crate::support::{http, wait_until};

#[test]
#[ignore = "depends on the speed of the machine: run tests/scripts/timed"]
fn a_ping_relists_an_inactive_nsqd_before_the_response() {
    /// How long a PING waits until the nsqd is listed.
    const PING_TIMEOUT: Duration = Duration::from_millis(250);
    let cluster = Cluster::start(3, &["--inactive-producer-timeout=300ms"]);
    let mut nsqd = cluster.members[0].register_nsqd("h1", "orders", "");
    let mut in_time = 0;
    wait_until("five PINGs are answered in time", || {
        cluster.members[1].wait_until_lists("orders", &[]);
        let started = Instant::now();
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        let is_listed = cluster.members[2].lists("orders", &["h1"]);
        // On a busy machine, the PING may not wait for long enough, or the nsqd is silent again.
        if started.elapsed() < PING_TIMEOUT {
            assert!(is_listed);
            in_time += 1;
        }
        in_time == 5
    });
}

#[test]
#[ignore = "depends on the speed of the machine: run tests/scripts/timed"]
fn many_topics_of_an_nsqd_are_registered_quickly() {
    let mut cluster = Cluster::start(1, &[]);
    let count = 8_000;
    // The second time, everything is recorded already.
    for _ in 0..2 {
        let mut nsqd = cluster.members[0].connect_nsqd("h1");
        let lines = Vec::from_iter((0..count).map(|number| format!("REGISTER t{number} c")));
        // Commands that time out on a busy machine are still recorded.
        nsqd.pipeline_in_windows(&lines, 200);
        nsqd.register_with_retry(&format!("t{}", count - 1), "c");
        cluster.members[0].wait_until_committed();
        let response = assert_within(Duration::from_millis(100), "the first PING", || {
            nsqd.command("PING").unwrap()
        });
        assert_eq!(response, "OK");
        cluster.members[0].restart_and_wait();
    }
    wait_until("all topics are there", || {
        let topics = cluster.members[0].get("/topics").unwrap().json();
        topics["topics"].as_array().unwrap().len() == count
    });
}

#[test]
fn requests_with_oversized_names_add_no_log_entries() {
    const REPETITIONS: u64 = 20;
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    // Wait for the member's first batch.
    let _other = member.register_nsqd("h1", "mails", "");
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

#[test]
fn an_nsqd_at_all_members_is_one_producer() {
    let cluster = Cluster::start(3, &[]);
    let sessions: Vec<_> = cluster
        .members
        .iter()
        .map(|member| member.register_nsqd("h1", "orders", ""))
        .collect();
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
    cluster.members[2].wait_until_committed();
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
    cluster.members[0].wait_until_committed();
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

#[test]
fn only_a_member_that_no_nsqd_asks_for_channels_warns_of_its_broadcast_address() {
    const WARNING: &str = "set --broadcast-address";
    let [asked, unasked] = [(); 2].map(|()| Member::start_single(&[]));
    let mut stream = TcpStream::connect(("127.0.0.1", asked.http_port)).unwrap();
    let request = "GET /channels?topic=orders HTTP/1.0\r\nUser-Agent: Go-http-client/1.1\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
    unasked.cli("doctor").expect_code(0);
    let mut nsqds = [&unasked, &asked].map(|member| member.connect_nsqd("h1"));
    for nsqd in nsqds.iter_mut().rev() {
        nsqd.command_with_retry("PING");
        // A topic counts as created only after a pause.
        std::thread::sleep(Duration::from_secs(2));
        nsqd.register("orders", "").unwrap();
    }
    wait_until("the warning", || {
        let has_warned = unasked.log().contains(WARNING);
        for nsqd in &mut nsqds {
            nsqd.command_with_retry("PING");
        }
        has_warned
    });
    unasked.expect_log_count(WARNING, 1);
    asked.expect_log_count(WARNING, 0);
}
