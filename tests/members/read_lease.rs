//! Tests `--read-lease`: reads need fewer rounds, and miss nothing.

use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::faults::Faulty;
use crate::support::load::lists;
use crate::support::member::Member;
use crate::support::proxy::Link;
use crate::support::wait_until;

const LEASED: &str = "nsqlookup_raft_leased_reads_total";

/// Repeats a REGISTER, which is a read, until a lease has proved it.
fn read_under_a_lease(member: &Member) {
    let mut nsqd = member.nsqd(&member.name);
    wait_until(&format!("{} holds a lease", member.name), || {
        (0..20).for_each(|_| nsqd.registered("orders", ""));
        member.metric(LEASED) > 0
    });
}

#[test]
fn leaders_and_followers_of_three_and_five_hold_leases() {
    for members in [3, 5] {
        let cluster = Cluster::start(members, &["--read-lease=on"]);
        cluster.members.iter().for_each(read_under_a_lease);
    }
}

#[test]
fn there_are_none_by_default() {
    let cluster = Cluster::start(3, &[]);
    for member in &cluster.members {
        let mut nsqd = member.nsqd(&member.name);
        (0..50).for_each(|_| nsqd.registered("orders", ""));
        assert_eq!(member.metric(LEASED), 0);
    }
}

/// The holder's questions are answered at once, but entries reach it long after they reach a majority.
#[test]
fn a_holder_that_is_behind_misses_no_acknowledged_registration() {
    let faulty = Faulty::start(&["--read-lease=on"]);
    let (members, leader) = (&faulty.cluster.members, faulty.cluster.leader());
    let holder = (leader + 1) % 3;
    read_under_a_lease(&members[holder]);
    let slow = Link::Slow(Duration::from_millis(15));
    faulty.links.around(holder, slow, Link::Pass);
    let (mut writer, mut reader) = (members[leader].nsqd("h1"), members[holder].nsqd("h2"));
    let (before, mut number) = (members[holder].metric(LEASED), 0);
    wait_until("enough writes have followed leased reads", || {
        number += 1;
        let topic = format!("t{number}");
        (0..3).for_each(|_| reader.registered("orders", ""));
        writer.registered(&topic, "");
        let found = members[holder].get(&format!("/lookup?topic={topic}"));
        let found = found.unwrap();
        assert!(found.is_stale() || lists(&found, "h1"), "{topic}");
        number >= 40 && members[holder].metric(LEASED) > before + 20
    });
}
