//! Tests when producers are listed, hidden and removed.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::timing::assert_within;
use crate::support::{wait_for, wait_until};

const INACTIVE_PRODUCER_TIMEOUT: Duration = Duration::from_secs(5);

fn start_cluster_with_short_timeout() -> Cluster {
    let flag = format!("--inactive-producer-timeout={INACTIVE_PRODUCER_TIMEOUT:?}");
    Cluster::start(3, &[&flag])
}

/// Asserts that the nsqd is listed, unless the machine is so slow that its timeout may have passed since this time.
#[track_caller]
fn assert_listed_until_timeout(member: &Member, topic: &str, since: Instant) {
    let is_listed = member.lists(topic, &["h1"]);
    let may_have_expired = since.elapsed() > INACTIVE_PRODUCER_TIMEOUT;
    assert!(is_listed || may_have_expired, "{topic} is not listed");
}

#[test]
fn an_nsqd_that_does_not_reconnect_is_detached() {
    let mut cluster = start_cluster_with_short_timeout();
    let connected = Instant::now();
    let _gone = cluster.members[0].register_nsqd("h1", "orders", "");
    let _back = cluster.members[0].register_nsqd("h2", "mails", "");
    cluster.members[0].restart_and_wait();
    assert_listed_until_timeout(&cluster.members[1], "orders", connected);
    let mut back = cluster.members[0].register_nsqd("h2", "mails", "");
    wait_until("the abandoned producer is detached", || {
        assert_eq!(back.command("PING").unwrap(), "OK");
        let member = &cluster.members[1];
        // The nsqd is not merely hidden.
        member.status().unwrap()["attachments"] == 1
            && member.lists("orders", &[])
            && member.lists("mails", &["h2"])
    });
    let counted = r#"nsqlookup_nsqd_session_events_total{event="abandoned"}"#;
    assert_eq!(cluster.members[0].metric(counted), 1);
}

#[test]
fn the_nsqds_of_an_absent_member_are_hidden_until_it_returns() {
    let mut cluster = start_cluster_with_short_timeout();
    let away = (cluster.leader() + 1) % 3;
    let present = (away + 1) % 3;
    let mut nsqd = cluster.members[away].connect_nsqd("h1");
    for number in 0..20 {
        nsqd.register_with_retry(&format!("t{number}"), "");
    }
    cluster.members[away].wait_until_committed();
    let pinged = wait_for("the nsqd is active", || {
        let pinged = Instant::now();
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        let is_listed = cluster.members[present].lists("t7", &["h1"]);
        is_listed.then_some(pinged)
    });
    let before = log_index(&cluster, present);
    cluster.members[away].kill();
    let absent = |kind: &str| {
        let name = format!(r#"nsqlookup_members_absent{{state="{kind}"}}"#);
        cluster.members[present].metric(&name)
    };
    cluster.members[present].wait_for_log("member away: its nsqds stay listed for now");
    let counts = [absent("away"), absent("hidden")];
    assert!(
        counts == [1, 0] || pinged.elapsed() > INACTIVE_PRODUCER_TIMEOUT,
        "{counts:?}"
    );
    assert_listed_until_timeout(&cluster.members[present], "t7", pinged);
    wait_until("it is away for too long", || {
        cluster.members[present].lists("t7", &[]) && absent("hidden") == 1
    });
    // One event for the absence, none for hiding. On a busy machine, other members may be recorded
    // as away as well.
    let grown = log_index(&cluster, present) - before;
    assert!((1..10).contains(&grown), "{grown} entries for 20 claims");
    cluster.members[present]
        .wait_for_log("member away for too long: its nsqds are hidden until it returns");

    let restarted = Instant::now();
    cluster.members[away].start();
    cluster.members[present].wait_for_log("a member that was away responds again");
    assert_listed_until_timeout(&cluster.members[present], "t7", restarted);
    // Its nsqd reconnects after the restart, like a real nsqd.
    let connected = Instant::now();
    let _nsqd = cluster.members[away].register_nsqd("h1", "t19", "");
    assert_listed_until_timeout(&cluster.members[present], "t19", connected);
}

fn log_index(cluster: &Cluster, member: usize) -> u64 {
    cluster.members[member].status().unwrap()["last_log_index"]
        .as_u64()
        .unwrap()
}

#[test]
fn without_a_quorum_reads_are_stale_and_nsqds_stay_connected() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    let mut nsqd = cluster.members[0].register_nsqd("h1", "orders", "");
    cluster.kill_majority();
    let member = &cluster.members[0];
    let timed = |target: &str| {
        assert_within(Duration::from_secs(1), target, || {
            member.get(target).unwrap()
        })
    };
    let stale = timed("/lookup?topic=orders");
    assert!(stale.status == 200 && stale.is_stale(), "{}", stale.head);
    let staleness = stale.header("X-Raftlookupd-Staleness-Ms").unwrap();
    assert!(staleness.parse::<u64>().is_ok(), "{staleness}");
    assert!(stale.body.contains("h1"));
    let strict = timed("/lookup?topic=orders&consistency=linearizable");
    assert_eq!(strict.status, 503);
    // Until the member knows that it has no quorum, it cannot tell the outcome of a write.
    wait_until("it no longer claims to lead", || {
        member.status().unwrap()["leader"].is_null()
    });
    let refused = member.post("/topic/create?topic=mails").unwrap();
    assert_eq!(refused.status, 503);
    assert_eq!(refused.body, r#"{"message":"NO_QUORUM"}"#);

    nsqd.register_until_unavailable("later", "");
    assert_eq!(nsqd.command("PING").unwrap(), "OK");
    // The registration is recorded as soon as there is a quorum, without a new connection.
    cluster.members[1].start();
    cluster.members[1].wait_until_lists("later", &["h1"]);
    nsqd.register_with_retry("after", "");
    cluster.members[0].wait_until_committed();
    let topics = cluster.members[0].get("/topics").unwrap();
    assert_eq!(
        topics.body, r#"{"topics":["after","later","orders"]}"#,
        "nothing half done"
    );
}

#[test]
fn a_topic_that_was_unregistered_in_an_outage_is_not_listed_when_the_quorum_returns() {
    let mut cluster = Cluster::start(3, &[]);
    let mut sessions =
        [0, 1, 2].map(|at| cluster.members[at].register_nsqd("retired", "orders", ""));
    cluster.kill_majority();
    sessions[0].command("UNREGISTER orders").unwrap();
    wait_until("the member has been without a quorum for seconds", || {
        let response = cluster.members[0].get("/topics").unwrap();
        let staleness = response.header("X-Raftlookupd-Staleness-Ms");
        staleness.is_some_and(|millis| millis.parse::<u64>().unwrap() > 4_000)
    });
    // The third member stays down, so its claim lasts until the next leader has recorded it as away.
    cluster.members[1].start();
    wait_until("the registry has dropped the last claim", || {
        assert_eq!(cluster.members[0].lookup("orders"), Some(Vec::new()));
        let committed = cluster.members[0].get("/lookup?topic=orders&consistency=linearizable");
        committed.is_some_and(|it| it.status == 200 && !it.body.contains("retired"))
    });
}
