//! Tests what the log, `status` and the metrics say about nsqds whose members are all away.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::{assert_contains, wait_until};

const GAUGE: &str = r#"nsqlookup_stranded_nsqds{member="c"}"#;

/// Starts a cluster in which `b` hides the nsqds of an absent member almost at once, and `a` after five minutes.
/// The timeout is over before the absence is logged, so the same check logs the hidden nsqds, if there are any.
fn start() -> Cluster {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[1].add_flag("--inactive-producer-timeout=500ms");
    cluster.start_and_wait();
    cluster
}

#[test]
fn only_an_nsqd_without_another_member_is_reported_until_it_has_one() {
    let mut cluster = start();
    let _sessions = [(2, "h1"), (2, "h2"), (0, "h2")]
        .map(|(at, host)| cluster.members[at].register_nsqd(host, "orders", ""));
    cluster.members[2].kill();
    let [listing, hiding] = [&cluster.members[0], &cluster.members[1]];
    hiding.wait_for_log("see raftlookupd status member=c nsqds=1");
    listing.wait_for_log("stay listed for now member=c nsqds=1");
    hiding.wait_until_lists("orders", &["h2"]);
    for (member, size, consequence) in [
        (listing, "2 nsqds\n", "leaves all lookups after 5m"),
        (hiding, "2 nsqds (1 hidden)\n", "is hidden from lookups"),
    ] {
        assert_eq!(member.metric(GAUGE), 1);
        let stdout = member.cli("status").stdout;
        for text in [
            "h1:4150 is connected to no working member\n",
            size,
            consequence,
            "The other members try to adopt it",
            "uses a load balancer, you can also run raftlookupd nsqds update --yes",
        ] {
            assert_contains(&stdout, text);
        }
    }
    let status = hiding.cli("status --output=json").json();
    assert_eq!(
        status["stranded_nsqds"]["hidden"],
        json!({"count": 1, "examples": ["h1:4150"]})
    );
    assert!(!hiding.get("/cluster/health").unwrap().body.contains("h1"));

    let _session = listing.register_nsqd("h1", "orders", "");
    wait_until("no nsqd is stranded", || hiding.metric(GAUGE) == 0);
    let stdout = hiding.cli("status").stdout;
    assert!(
        !stdout.contains("no working member") && !stdout.contains("hidden"),
        "{stdout}"
    );
}

#[test]
fn a_dead_member_whose_nsqds_have_another_is_not_said_to_hide_them() {
    let mut cluster = start();
    let _sessions = [0, 2].map(|at| cluster.members[at].register_nsqd("h1", "orders", ""));
    cluster.members[2].kill();
    cluster.members[1].wait_for_log("stay listed for now member=c nsqds=0");
    wait_until("the member has been away for too long", || {
        cluster.members[1].metric(r#"nsqlookup_members_absent{state="hidden"}"#) == 1
    });
    assert_eq!(cluster.members[1].metric(GAUGE), 0);
    cluster.members[2].start();
    let log = cluster.members[1].wait_for_log("was away responds again member=c");
    assert!(!log.contains("are hidden"), "{log}");
}
