//! Tests when producers are listed, hidden and removed.

use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::nsqd::FakeNsqd;
use crate::support::timing::assert_within;
use crate::support::wait_until;
use crate::support::workload::NSQD_COMMAND_TIMEOUT;

fn listed() -> Option<Vec<String>> {
    Some(vec!["h1".to_string()])
}

fn hidden() -> Option<Vec<String>> {
    Some(vec![])
}

#[test]
fn an_nsqd_that_does_not_reconnect_is_detached() {
    let mut cluster = Cluster::start(3, &["--inactive-producer-timeout=2s"]);
    let mut gone = cluster.members[0].connect_nsqd("h1");
    gone.register_with_retry("orders", "");
    let mut back = cluster.members[0].connect_nsqd("h2");
    back.register_with_retry("mails", "");
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    assert_eq!(
        cluster.members[1].lookup("orders"),
        listed(),
        "right after the restart"
    );
    let mut back = cluster.members[0].connect_nsqd("h2");
    back.register_with_retry("mails", "");
    wait_until("the abandoned producer is detached", || {
        assert_eq!(back.command("PING").unwrap(), "OK");
        cluster.members[1].lookup("orders") == hidden()
    });
    assert_eq!(cluster.members[1].lookup("mails").unwrap(), ["h2"]);
    let status = cluster.members[1].status().unwrap();
    assert_eq!(status["attachments"], 1, "not hidden but gone: {status}");
    let metrics = cluster.members[0].get("/metrics").unwrap().body;
    let counted = r#"nsqlookup_nsqd_session_events_total{event="abandoned"} 1"#;
    assert!(metrics.lines().any(|line| line == counted), "{metrics}");
}

#[test]
fn the_nsqds_of_an_absent_member_are_hidden_until_it_returns() {
    let mut cluster = Cluster::start(3, &["--inactive-producer-timeout=5s"]);
    let away = (cluster.leader() + 1) % 3;
    let present = (away + 1) % 3;
    let mut nsqd = cluster.members[away].connect_nsqd("h1");
    for number in 0..20 {
        nsqd.register_with_retry(&format!("t{number}"), "");
    }
    cluster.members[present].wait_ready();
    let before = log_index(&cluster, present);
    cluster.members[away].kill();
    let absent = |kind: &str| {
        let metrics = cluster.members[present].get("/metrics").unwrap().body;
        let name = format!(r#"nsqlookup_members_absent{{state="{kind}"}} "#);
        let found = metrics.lines().find_map(|line| line.strip_prefix(&name));
        found.unwrap().to_string()
    };
    assert_eq!((absent("away"), absent("hidden")), ("0".into(), "0".into()));
    wait_until("it is recorded as away", || absent("away") == "1");
    assert_eq!(absent("hidden"), "0");
    assert_eq!(
        cluster.members[present].lookup("t7"),
        listed(),
        "the nsqd lives"
    );
    wait_until("it is away for too long", || {
        cluster.members[present].lookup("t7") == hidden()
    });
    assert_eq!(absent("hidden"), "1");
    // One event for the absence, none for hiding. On a busy machine, other members may be recorded
    // as away as well.
    let grown = log_index(&cluster, present) - before;
    assert!((1..10).contains(&grown), "{grown} entries for 20 claims");
    for text in [
        "member away: its nsqds stay listed for now",
        "member away for too long: its nsqds are hidden until it returns",
    ] {
        wait_until(text, || cluster.members[present].log().contains(text));
    }

    cluster.members[away].start();
    wait_until("it is back", || {
        cluster.members[present].lookup("t7") == listed()
    });
    wait_until("it says so", || {
        cluster.members[present].log().contains("member back")
    });
    // Its nsqd reconnects after the restart, like a real nsqd.
    let mut nsqd = FakeNsqd::connect_and_identify(cluster.members[away].tcp_port, "h1").unwrap();
    for number in 0..20 {
        nsqd.register_with_retry(&format!("t{number}"), "");
    }
    assert_eq!(cluster.members[present].lookup("t19"), listed());
}

fn log_index(cluster: &Cluster, member: usize) -> u64 {
    cluster.members[member].status().unwrap()["last_log_index"]
        .as_u64()
        .unwrap()
}

#[test]
fn without_a_quorum_reads_are_stale_and_nsqds_stay_connected() {
    let mut cluster = Cluster::start(3, &[]);
    let survivor = cluster.leader();
    let mut nsqd = cluster.members[survivor].connect_nsqd("h1");
    nsqd.register_with_retry("orders", "");
    let others: Vec<usize> = (0..3).filter(|member| *member != survivor).collect();
    for other in &others {
        cluster.members[*other].kill();
    }
    let member = &cluster.members[survivor];
    let timed = |target: &str| {
        assert_within(Duration::from_secs(1), target, || {
            member.get(target).unwrap()
        })
    };
    let stale = timed("/lookup?topic=orders");
    assert_eq!(
        (stale.status, stale.is_stale()),
        (200, true),
        "{}",
        stale.head
    );
    assert!(
        stale
            .header("X-Raftlookupd-Staleness-Ms")
            .unwrap()
            .parse::<u64>()
            .is_ok()
    );
    assert!(stale.body.contains("h1"));
    assert_eq!(
        timed("/lookup?topic=orders&consistency=linearizable").status,
        503
    );
    // Until the member knows that it has no quorum, it cannot tell the outcome of a write.
    wait_until("it no longer claims to lead", || {
        member.status().unwrap()["leader"].is_null()
    });
    let refused = member.post("/topic/create?topic=mails").unwrap();
    assert_eq!(
        (refused.status, refused.body.as_str()),
        (503, r#"{"message":"NO_QUORUM"}"#)
    );

    let response = assert_within(NSQD_COMMAND_TIMEOUT, "REGISTER", || {
        nsqd.register("later", "").unwrap()
    });
    assert!(response.starts_with("E_UNAVAILABLE"), "{response}");
    assert_eq!(nsqd.command("PING").unwrap(), "OK");
    // The registration is recorded as soon as there is a quorum, without a new connection.
    cluster.members[others[0]].start();
    wait_until("the registration arrives", || {
        cluster.members[others[0]].lookup("later") == listed()
    });
    nsqd.register_with_retry("after", "");
    let topics = cluster.members[survivor].get("/topics").unwrap();
    assert_eq!(
        topics.body, r#"{"topics":["after","later","orders"]}"#,
        "nothing half done"
    );
}
