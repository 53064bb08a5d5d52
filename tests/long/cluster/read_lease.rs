//! Tests that `--read-lease` saves ReadIndex rounds. Waiting for a lease to expire is tested in the crate `raft`, in
//! virtual time, because unoptimized members need longer than a lease for a write and a lookup.

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

const LEASED_READS_METRIC: &str = "nsqlookup_raft_leased_reads_total";

/// Repeats a REGISTER, which only needs a read, until the member has served one under a lease.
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
        let cluster = Cluster::start(members, &["--read-lease=on"]);
        cluster.members.iter().for_each(read_under_a_lease);
    }
}
