//! Enforces the main promised times in every run, even with unoptimized members. Each try has a new cluster, because a
//! member that has just seen an outage behaves differently.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::member::with_commit;
use crate::support::timing::{DEFAULT_ELECTION_TIMEOUT_FLAG, MAX_PING_TIME, assert_best_within};

/// The time from the death of the leader until a write succeeds. The election starts after 430 ms.
const MAX_FAILOVER_TIME: Duration = Duration::from_millis(600);

/// The time in which a leader stops, and another member accepts a write. No election timeout passes meanwhile.
const MAX_HANDOVER_TIME: Duration = Duration::from_millis(250);

#[test]
fn writes_resume_when_the_leader_is_killed() {
    assert_best_within(MAX_FAILOVER_TIME, || {
        let mut cluster = Cluster::start_with_leader_first(3, &[DEFAULT_ELECTION_TIMEOUT_FLAG]);
        cluster.members[1].post_with_retry("/topic/create?topic=before");
        let started = Instant::now();
        cluster.members[0].kill();
        cluster.members[1].post_with_retry("/topic/create?topic=after");
        started.elapsed()
    });
}

#[test]
fn writes_resume_when_the_leader_stops_gracefully() {
    assert_best_within(MAX_HANDOVER_TIME, || {
        let flags = with_commit(&[DEFAULT_ELECTION_TIMEOUT_FLAG]);
        let mut cluster = Cluster::start_with_leader_first(3, &flags);
        let mut nsqds = [0, 1].map(|at| cluster.members[at].connect_nsqd(&format!("h{at}")));
        nsqds[0].register_with_retry("orders", "");
        // A leader that was elected within the last 400 ms waits for the end of its own lease before it hands over.
        std::thread::sleep(Duration::from_millis(400));
        let started = Instant::now();
        assert_eq!(cluster.members[0].terminate(), Some(0));
        nsqds[1].register_with_retry("mails", "");
        started.elapsed()
    });
}

#[test]
fn a_ping_does_not_wait_for_a_quorum() {
    assert_best_within(MAX_PING_TIME, || {
        let cluster = Cluster::start_with_leader_first(3, &[DEFAULT_ELECTION_TIMEOUT_FLAG]);
        let mut nsqd = cluster.members[2].register_nsqd("h1", "orders", "");
        cluster.members[0].pause();
        cluster.members[1].pause();
        // The session has an uncommitted change, for which its PING must not wait.
        nsqd.register("mails", "").unwrap();
        let started = Instant::now();
        assert_eq!(nsqd.command("PING").unwrap(), "OK");
        started.elapsed()
    });
}
