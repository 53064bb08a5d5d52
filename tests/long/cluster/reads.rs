//! Tests what a member serves while it is far behind the leader.

use crate::support::faults::FaultyCluster;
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
    members.cluster.members[0].wait_until_nothing_is_pending();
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
