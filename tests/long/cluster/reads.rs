//! Tests what a member serves while it is far behind the leader, and that `--read-lease` saves ReadIndex rounds. Waiting for
//! a lease to expire is tested in the crate `raft`, in virtual time, because unoptimized members need longer than a lease
//! for a write and a lookup.

use crate::support::cluster::Cluster;
use crate::support::faults::FaultyCluster;
use crate::support::member::{Member, with_commit};
use crate::support::proxy::LinkState;
use crate::support::timing::DEFAULT_ELECTION_TIMEOUT_FLAG;
use crate::support::wait_until;

/// Starts the third member, which is down, behind a long log and a narrow link.
fn start_far_behind(members: &mut FaultyCluster) {
    let mut large = members.cluster.members[0].register_nsqd("large", "large", "");
    // More than three megabytes of log, which take the narrow link half a minute.
    let topic = "t".repeat(64);
    for page in 0..100 {
        let line = |number| format!("REGISTER {topic} {page:032}{number:032}");
        large.pipeline((0..200).map(line)).unwrap();
    }
    members.cluster.members[0].wait_until_committed();
    members
        .links
        .set_links_of(2, LinkState::Narrow(100_000), LinkState::Pass);
    members.start_member(2);
}

#[test]
fn a_member_that_is_catching_up_lists_its_nsqds() {
    let mut members = FaultyCluster::start(&[DEFAULT_ELECTION_TIMEOUT_FLAG]);
    members.kill(2);
    members.cluster.members[2].wipe();
    start_far_behind(&mut members);
    let member = &members.cluster.members[2];
    wait_until("the member listens", || member.get("/ping").is_some());
    let mut new = member.connect_nsqd("new");
    new.register("orders", "").unwrap();
    wait_until("the nsqd is listed", || member.lookup("orders").is_some());
    assert_eq!(member.get("/readyz").unwrap().status, 503);
}

#[test]
fn a_member_that_is_catching_up_serves_its_older_registry_but_is_not_ready() {
    let mut members = FaultyCluster::start(&[DEFAULT_ELECTION_TIMEOUT_FLAG]);
    members.cluster.members[2].post_with_retry("/channel/create?topic=orders&channel=audit");
    members.cluster.wait_ready();
    members.cluster.members[2].terminate();
    members.kill(2);
    start_far_behind(&mut members);
    let member = &members.cluster.members[2];
    let response = member.get_with_retry("/channels?topic=orders");
    assert_eq!(response.body, r#"{"channels":["audit"]}"#);
    assert!(response.is_stale());
    assert_eq!(member.get("/readyz").unwrap().status, 503);
}

const LEASED_READS_METRIC: &str = "nsqlookup_raft_leased_reads_total";

/// Repeats a REGISTER, which with `commit` only needs a read, until the member has served one under a lease.
fn read_under_a_lease(member: &Member) {
    let mut nsqd = member.connect_nsqd(&member.name);
    wait_until(&format!("{} holds a lease", member.name), || {
        (0..20).for_each(|_| nsqd.register_with_retry("orders", ""));
        member.metric(LEASED_READS_METRIC) > 0
    });
}

/// A lease lasts for 5 ms.
#[test]
#[ignore = "depends on the speed of the machine: run tests/scripts/timed"]
fn leaders_and_followers_hold_leases_in_clusters_of_three_and_five() {
    for members in [3, 5] {
        let cluster = Cluster::start(members, &with_commit(&["--read-lease=on"]));
        cluster.members.iter().for_each(read_under_a_lease);
    }
}
